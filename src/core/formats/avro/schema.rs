//! A schema that is prepared for encoding and decoding.

use super::ambiguity::confusable;
use super::binary::{read_long, write_bytes, write_long};
use super::decode::decode;
use super::encode::Encoder;
use super::failure::shortened;
use super::limits::{MAX_BYTES, MAX_DIGITS, steps_for};
use super::node::{TypeNode, rank};
use super::types::AvroType;
use crate::core::formats::json::JsonKind;

/// The first byte of a record in Confluent's wire format.
const MAGIC: u8 = 0;
/// The size of that byte and the schema id.
const HEADER_BYTES: usize = 5;

/// Returns the schema id of a record, or `None` if it is not in Confluent's wire format.
pub fn schema_id(record: &[u8]) -> Option<u32> {
    Some(u32::from_be_bytes(
        *record.strip_prefix(&[MAGIC])?.first_chunk()?,
    ))
}

/// Replaces `out` with the header of the record for `input`, unless that is too large, and the
/// position of its branch in a union.
fn write_header(
    id: u32,
    position: Option<usize>,
    input: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), String> {
    if input.len() > MAX_BYTES {
        return Err(format!("$: the size exceeds {} MiB", MAX_BYTES >> 20));
    }
    out.clear();
    out.push(MAGIC);
    out.extend(id.to_be_bytes());
    if let Some(position) = position {
        write_long(position as i64, out);
    }
    Ok(())
}

/// An Avro schema that encodes plain JSON.
///
/// Each method that encodes replaces `out` with the record, and returns the number of objects that
/// fit several branches of a union. An error is a message in which any data is shortened and escaped.
///
/// ```
/// use outbox_tailer::core::avro::{AvroSchema, AvroType};
///
/// let schema = AvroSchema::new(vec![AvroType::Array(1), AvroType::Long])?;
/// let mut record = Vec::new();
/// schema.encode_json(7, b"[3, 1]", &mut record)?;
/// assert_eq!(record, [0, 0, 0, 0, 7, 4, 6, 2, 0]);
/// assert_eq!(schema.decode(&record)?, "[3,1]");
/// # Ok::<(), String>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AvroSchema {
    /// The first node is the root.
    nodes: Vec<TypeNode>,
    /// Whether the root is `bytes`, and is written without its length, as Confluent's serializers do.
    pub(crate) omits_length: bool,
    /// Whether a rule in the registry requires encryption, which the encoder does not perform.
    pub wants_encryption: bool,
}

impl AvroSchema {
    /// Prepares the schema whose root is `types[0]`.
    ///
    /// An invalid default is not an error here, because registries accept it. It fails the events
    /// that need it.
    pub fn new(types: Vec<AvroType>) -> Result<Self, String> {
        if types.is_empty() {
            return Err("the schema is empty".into());
        }
        for definition in &types {
            validate(definition, &types)?;
        }
        let mut nodes = Vec::from_iter(types.iter().map(|of| TypeNode::new(of, &types)));
        encode_defaults(&types, &mut nodes)?;
        Ok(AvroSchema {
            nodes,
            omits_length: types[0].binary_size() == Some(None),
            wants_encryption: false,
        })
    }

    /// Returns whether the root is `bytes` or a logical type of it, which has two encodings.
    pub fn is_bytes(&self) -> bool {
        self.nodes[0].definition.binary_size() == Some(None)
    }

    pub fn has_length_prefix(&self) -> bool {
        self.is_bytes() && !self.omits_length
    }

    /// Returns the schema that writes the length of a root of `bytes`, as earlier releases did.
    #[must_use]
    pub fn with_length_prefix(&self) -> Self {
        AvroSchema {
            omits_length: false,
            ..self.clone()
        }
    }

    /// Describes some pairs of branches that one object can fit. With `is_root_named`, those of a
    /// union at the root are left out.
    pub fn confusable_branches(&self, is_root_named: bool) -> Vec<String> {
        confusable(&self.nodes, is_root_named)
    }

    /// Returns the position in the root union, if there is one, and the type of the record with this
    /// name. The namespace can be omitted if the rest is unique.
    pub fn find_record(&self, name: &[u8]) -> Option<(Option<usize>, usize)> {
        let named = |is_short: bool| {
            self.branches(0)
                .filter(move |(.., definition)| match definition {
                    AvroType::Record { name: full, .. } => (full.as_bytes().strip_suffix(name))
                        .is_some_and(|rest| rest.is_empty() || (is_short && rest.ends_with(b"."))),
                    _ => false,
                })
        };
        let (position, of_type, _) = named(false)
            .next()
            .or_else(|| named(true).next().filter(|_| named(true).count() == 1))?;
        Some((position, of_type))
    }

    /// Returns the position, index and definition of each branch of a union, or else just the type.
    fn branches(&self, of_type: usize) -> impl Iterator<Item = (Option<usize>, usize, &AvroType)> {
        let (branches, own) = match &self.nodes[of_type].definition {
            AvroType::Union(branches) => (&branches[..], None),
            definition => (&[][..], Some((None, of_type, definition))),
        };
        let branches = branches.iter().enumerate();
        branches
            .map(|(position, &at)| (Some(position), at, &self.nodes[at].definition))
            .chain(own)
    }

    /// Works like [`encode_json`](Self::encode_json), but only as the record that
    /// [`find_record`](Self::find_record) finds.
    pub fn encode_record(&self, id: u32, name: &[u8], json: &[u8], out: &mut Vec<u8>) -> Written {
        let Some((position, of_type)) = self.find_record(name) else {
            let name = shortened(name);
            return Err(format!(
                "$: payload_record gives \"{name}\", which names no single record at the root of the schema"
            ));
        };
        self.encode(id, json, (position, of_type), false, out)
            .or_else(|error| {
                // The object might be wrapped in the name of the same record.
                let wrapped = self.encode_json(id, json, out).ok().filter(|_| {
                    read_long(&mut &out[HEADER_BYTES..]) == position.map(|at| at as i64)
                });
                wrapped.ok_or(error)
            })
    }

    /// Encodes a JSON value.
    pub fn encode_json(&self, id: u32, json: &[u8], out: &mut Vec<u8>) -> Written {
        self.encode(id, json, (None, 0), false, out)
    }

    /// Encodes the text of a column that is not of a JSON type. The text is read as JSON only if the
    /// schema is a record, an array, a map, or a union of those.
    ///
    /// If the schema of a key is a record with one field, text that does not begin with a brace is
    /// the value of that field.
    pub fn encode_text(&self, id: u32, text: &[u8], is_key: bool, out: &mut Vec<u8>) -> Written {
        let is_field = is_key && !text.trim_ascii_start().starts_with(b"{");
        let of_type = if is_field { self.key_type() } else { 0 };
        let node = &self.nodes[of_type];
        if node.candidates(JsonKind::Plain).is_empty()
            && rank(&node.definition, JsonKind::Plain).is_none()
        {
            return self.encode_json(id, text, out);
        }
        self.encode(id, text, (None, of_type), true, out)
    }

    /// Encodes raw bytes. They become a `bytes`, a `fixed` or a binary UUID if the schema has one of
    /// their size, even in a union with a string. Otherwise they are read as
    /// [text](Self::encode_text).
    pub fn encode_bytes(&self, id: u32, bytes: &[u8], is_key: bool, out: &mut Vec<u8>) -> Written {
        let (mut has_fixed, mut has_string) = (false, false);
        for (position, _, definition) in self.branches(if is_key { self.key_type() } else { 0 }) {
            has_fixed |= matches!(definition, AvroType::Bytes(Some(_)));
            has_string |= *definition == AvroType::String;
            let size = match *definition {
                AvroType::Bytes(size) if size.is_none_or(|size| size == bytes.len()) => size,
                AvroType::BinaryUuid(size) if bytes.len() == 16 => size,
                _ => continue,
            };
            write_header(id, position, bytes, out)?;
            match size {
                None if !self.omits_length => write_bytes(bytes, out),
                _ => out.extend_from_slice(bytes),
            }
            return Ok(0);
        }
        // As text, bytes that begin with `\x` would be taken for the hex format of a `fixed`.
        if has_fixed && !has_string && bytes.starts_with(b"\\x") {
            return Err(format!("$: no fixed has a size of {} bytes", bytes.len()));
        }
        self.encode_text(id, bytes, is_key, out)
    }

    /// Returns the type of the root's only field, or else the root. The encoding of a record is only
    /// that of its fields.
    fn key_type(&self) -> usize {
        match &self.nodes[0].definition {
            AvroType::Record { fields, .. } if fields.len() == 1 => fields[0].of_type,
            _ => 0,
        }
    }

    /// Returns whether the schema is a string, or a union of a string and null.
    pub fn is_string(&self) -> bool {
        let branches = self.branches(0).map(|(.., definition)| definition);
        branches
            .filter(|branch| **branch != AvroType::Null)
            .eq([&AvroType::String])
    }

    /// Encodes JSON, or one scalar without quotes if `is_plain` is set. If the type is a branch of the
    /// root, its position comes first.
    fn encode(
        &self,
        id: u32,
        text: &[u8],
        (position, of_type): (Option<usize>, usize),
        is_plain: bool,
        out: &mut Vec<u8>,
    ) -> Written {
        str::from_utf8(text)
            .map_err(|e| format!("$: invalid UTF-8 at byte {}", e.valid_up_to() + 1))?;
        write_header(id, position, text, out)?;
        let mut steps = steps_for(text.len());
        let encoder = Encoder::new(&self.nodes, text, &mut steps, out);
        let result = if is_plain {
            encoder.plain(of_type).and(Ok(0))
        } else {
            encoder.json(of_type)
        };
        let ambiguous = result.map_err(|failure| failure.explain(&self.nodes, text, is_plain))?;
        if self.omits_length {
            let mut datum = &out[HEADER_BYTES..];
            read_long(&mut datum);
            out.drain(HEADER_BYTES..out.len() - datum.len());
        }
        Ok(ambiguous)
    }

    /// Decodes a record, including its header, to plain JSON.
    pub fn decode(&self, record: &[u8]) -> Result<String, String> {
        schema_id(record).ok_or("the record is not in Confluent's wire format")?;
        let datum = &record[HEADER_BYTES..];
        if !self.omits_length {
            return decode(&self.nodes, datum);
        }
        let mut prefixed = Vec::new();
        write_bytes(datum, &mut prefixed);
        decode(&self.nodes, &prefixed)
    }
}

type Written = Result<u32, String>;

/// Checks the invariants on which the encoder and the decoder rely.
fn validate(definition: &AvroType, types: &[AvroType]) -> Result<(), String> {
    let children = definition.children();
    let problem = match *definition {
        _ if children.iter().any(|at| *at >= types.len()) => "a type is not defined",
        AvroType::Union(_)
            if children
                .iter()
                .any(|at| matches!(types[*at], AvroType::Union(_))) =>
        {
            "a union contains a union"
        }
        AvroType::Decimal {
            precision,
            scale,
            size,
        } if precision.max(scale).max(size.unwrap_or(0)) > MAX_DIGITS => {
            &format!("the precision or size of a decimal exceeds {MAX_DIGITS}")
        }
        _ => return Ok(()),
    };
    Err(problem.into())
}

/// Encodes the value that each field has if its member is absent: its default, or else null if its
/// type allows that.
fn encode_defaults(types: &[AvroType], nodes: &mut [TypeNode]) -> Result<(), String> {
    let mut pending = Vec::new();
    for (record, definition) in types.iter().enumerate() {
        if let AvroType::Record { fields, .. } = definition {
            pending.extend(fields.iter().enumerate().map(|field| (record, field)));
        }
    }
    let mut steps = steps_for(0);
    // A default that is a record may omit fields whose own defaults are not encoded yet.
    loop {
        let mut waiting = Vec::new();
        for &(record, (position, field)) in &pending {
            let text = field.default.as_deref().unwrap_or("null");
            let mut encoded = Vec::new();
            let fits = text.len() <= MAX_BYTES
                && Encoder::new(nodes, text.as_bytes(), &mut steps, &mut encoded)
                    .default(field.of_type);
            steps = steps.saturating_sub(text.len() + encoded.len());
            if steps == 0 {
                let name = shortened(&field.name);
                return Err(format!(
                    "the defaults exceed the work limit at field {name}"
                ));
            } else if fits {
                nodes[record].defaults[position] = Some(encoded);
            } else if field.default.is_some() {
                waiting.push((record, (position, field)));
            }
        }
        if waiting.len() == pending.len() {
            return Ok(());
        }
        pending = waiting;
    }
}
