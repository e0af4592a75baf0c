//! Implements `table.expand.json.payload`: chooses a Kafka Connect schema for a JSON payload, and
//! writes the resulting struct.

use std::io::Write;

use super::document::{JsonDocument, MAX_DEPTH};
use super::format::{ConvertError, EmptyArrays, Nulls, Result};
use super::inference::{Field, Inference, Inferred, Schema, fields_of, shallow_schema};
use super::number;
use super::unexpanded::UnexpandedReason::NoSchema;
use crate::core::formats::json::Escapes::Jackson;
use crate::core::formats::json::{self, JsonKind};

/// The number of bytes by which the output may exceed four times the payload's size.
const MAX_GROWTH_BYTES: usize = 32 << 20;
/// The size of the smallest member, `"":1,`. It converts the byte limit into a limit on members,
/// which also counts omitted members.
const MIN_MEMBER_BYTES: usize = 5;

/// Why a payload cannot be written with its inferred schema.
pub(super) enum ExpandError {
    /// A value does not fit the schema, so Debezium leaves the whole payload unexpanded.
    Mismatch,
    Unpublishable(ConvertError),
}

type Expansion = Result<(), ExpandError>;

/// A parsed JSON payload with its inferred schema.
pub(super) struct Expanded<'a> {
    document: JsonDocument<'a>,
    root: Schema,
    fields: Vec<Field>,
}

/// How a value is expanded.
#[derive(Clone, Copy)]
pub(super) struct ExpandOptions {
    pub nulls: Nulls,
    pub empty_arrays: EmptyArrays,
    /// Whether the struct will be written as JSON, or else like Java's `toString()`.
    pub is_json: bool,
    /// Whether it is a record's key. A key that got other bytes would move to another partition.
    pub is_key: bool,
}

impl<'a> Expanded<'a> {
    /// Parses a payload and infers its schema. Only an object can be expanded.
    ///
    /// Published records must keep their bytes. So the merged schema replaces the sampled one only
    /// where that yields a struct with a member missing, and never in a key.
    pub(super) fn new(text: &'a [u8], is_jsonb: bool, options: ExpandOptions) -> Inferred<Self> {
        // The objects of a `jsonb` never have duplicate keys.
        let document = JsonDocument::parse(text, is_jsonb)?;
        if document.kind(0) != JsonKind::Object {
            return Err(NoSchema);
        }
        let mut inference = Inference::new(&document, options.nulls, options.empty_arrays);
        let mut root = inference.sampled()?;
        if !options.is_key && inference.drops_member(root, options.is_json) {
            let mut trial = Vec::new();
            let mut writer =
                BoundedWriter::new(&document, &inference.fields, options.is_json, &mut trial);
            if writer.value(0, root, 0).is_ok() {
                root = inference.merged()?;
            }
        }
        let fields = inference.fields;
        Ok(Expanded {
            document,
            root,
            fields,
        })
    }

    /// Writes the struct as JSON, or like Java's `toString()`. `depth` is the number of enclosing objects.
    pub(super) fn write(&self, is_json: bool, depth: usize, out: &mut Vec<u8>) -> Expansion {
        self.writer(is_json, out).value(0, self.root, depth)
    }

    /// Writes the schema without its closing brace. The names of its structs start with `column`.
    pub(super) fn write_schema(&self, column: &str, depth: usize, out: &mut Vec<u8>) -> Expansion {
        self.writer(true, out)
            .schema(self.root, &mut column.into(), Some(0), depth)
    }

    fn writer<'w>(&'w self, is_json: bool, out: &'w mut Vec<u8>) -> BoundedWriter<'w> {
        BoundedWriter::new(&self.document, &self.fields, is_json, out)
    }
}

fn beyond_limit(what: &str) -> Expansion {
    Err(ExpandError::Unpublishable(ConvertError::new(format!(
        "contains {what}, so it cannot be expanded"
    ))))
}

/// Writes a payload or its schema, with limits on the size and on the number of members.
struct BoundedWriter<'w> {
    document: &'w JsonDocument<'w>,
    fields: &'w [Field],
    out: &'w mut Vec<u8>,
    /// The maximum length of `out`.
    max_len: usize,
    members_left: usize,
    is_json: bool,
}

impl<'w> BoundedWriter<'w> {
    fn new(
        document: &'w JsonDocument<'w>,
        fields: &'w [Field],
        is_json: bool,
        out: &'w mut Vec<u8>,
    ) -> Self {
        let more = document.text(0).len() * 4 + MAX_GROWTH_BYTES;
        BoundedWriter {
            document,
            fields,
            max_len: out.len() + more,
            members_left: more / MIN_MEMBER_BYTES,
            out,
            is_json,
        }
    }

    fn enter(&self, depth: usize) -> Expansion {
        if self.is_json && depth > MAX_DEPTH {
            return beyond_limit("JSON that is nested too deeply");
        }
        Ok(())
    }

    fn count_member(&mut self) -> Expansion {
        if self.members_left == 0 || self.out.len() > self.max_len {
            return beyond_limit(
                "an array of objects with so many different fields that giving every object all of them would make the record too large",
            );
        }
        self.members_left -= 1;
        Ok(())
    }

    fn string(&mut self, raw: &[u8]) {
        if self.is_json {
            Jackson.requote(raw, self.out)
        } else {
            json::unescape(raw, self.out)
        }
    }

    fn value(&mut self, at: usize, schema: Schema, depth: usize) -> Expansion {
        let (text, own) = (self.document.text(at), shallow_schema(self.document, at));
        match (self.document.kind(at), schema) {
            (JsonKind::Null, _) => self.out.extend(text),
            (JsonKind::Array, Schema::Array(element)) => {
                self.array(at, self.fields[element as usize].schema, depth + 1)?
            }
            (JsonKind::Object, Schema::Struct { .. }) => self.object(at, schema, depth + 1)?,
            // The integer does not fit in 64 bits.
            (JsonKind::Integer, _) if own == Schema::Double => return Err(ExpandError::Mismatch),
            _ if own != schema => return Err(ExpandError::Mismatch),
            (JsonKind::Real, _) => number::write_float::<f64>(text, self.is_json, self.out)
                .map_err(ExpandError::Unpublishable)?,
            (JsonKind::String, _) => self.string(&text[1..text.len() - 1]),
            _ if text == b"-0" => self.out.push(b'0'),
            _ => self.out.extend(text),
        }
        Ok(())
    }

    fn array(&mut self, at: usize, element: Schema, depth: usize) -> Expansion {
        self.enter(depth)?;
        self.out.push(b'[');
        for (index, child) in self.document.children(at).enumerate() {
            if index > 0 {
                self.out
                    .extend_from_slice(if self.is_json { b"," } else { b", " });
            }
            if let (
                Schema::Struct {
                    is_optional: false, ..
                },
                JsonKind::Null,
            ) = (element, self.document.kind(child))
            {
                return Err(ExpandError::Mismatch);
            }
            self.value(child, element, depth)?;
        }
        self.out.push(b']');
        Ok(())
    }

    fn object(&mut self, at: usize, schema: Schema, depth: usize) -> Expansion {
        const FEW: usize = 8;
        self.enter(depth)?;
        self.out
            .extend_from_slice(if self.is_json { b"{" } else { b"Struct{" });
        let (document, start) = (self.document, self.out.len());
        let (mut rest, mut sorted) = (document.children(at).peekable(), None);
        for field in fields_of(schema, self.fields) {
            self.count_member()?;
            let name = field.member as usize;
            let is_it = |member: &usize| document.same_name(*member, name);
            // The fields are usually in source order, except that they might omit nulls and empty arrays.
            while rest
                .next_if(|member| {
                    !is_it(member) && matches!(document.text(*member), b"null" | b"[]")
                })
                .is_some()
            {}
            let member = rest.next_if(is_it).or_else(|| {
                if document.children(at).nth(FEW).is_none() {
                    return document.children(at).find(is_it);
                }
                let (sorted, name) = (
                    sorted.get_or_insert_with(|| document.sorted_members(at)),
                    document.name(name),
                );
                Some(
                    sorted[sorted
                        .binary_search_by(|(known, _)| known.cmp(&name))
                        .ok()?]
                    .1,
                )
            });
            let member = member.filter(|member| document.kind(*member) != JsonKind::Null);
            if member.is_none() && !self.is_json {
                continue;
            }
            if self.out.len() > start {
                self.out.push(b',');
            }
            self.string(document.raw_name(name));
            self.out.push(if self.is_json { b':' } else { b'=' });
            match member {
                Some(member) => self.value(member, field.schema, depth)?,
                None => self.out.extend(b"null"),
            }
        }
        self.out.push(b'}');
        Ok(())
    }

    /// Writes a schema without its closing brace. A struct is named by its field path,
    /// `path[begin..]`. Structs in nested arrays have no name.
    fn schema(
        &mut self,
        schema: Schema,
        path: &mut Vec<u8>,
        begin: Option<usize>,
        depth: usize,
    ) -> Expansion {
        self.enter(depth + 1)?;
        let _ = write!(self.out, r#"{{"type":"{}","#, <&str>::from(schema));
        if let Schema::Array(element) = schema {
            let element = self.fields[element as usize].schema;
            self.out.extend(br#""items":"#);
            self.schema(
                element,
                path,
                begin.filter(|_| matches!(element, Schema::Struct { .. })),
                depth + 1,
            )?;
            self.out.extend(b"},");
        }
        let Schema::Struct { is_optional, .. } = schema else {
            self.out.extend(br#""optional":true"#);
            return Ok(());
        };
        self.enter(depth + 2)?;
        self.out.extend(br#""fields":["#);
        let length = path.len();
        // A blank name is omitted from the path.
        let begin_inside = begin.filter(|begin| path[*begin..].iter().any(|byte| *byte > b' '));
        for (index, field) in fields_of(schema, self.fields).iter().enumerate() {
            self.count_member()?;
            if index > 0 {
                self.out.push(b',');
            }
            let name = self.document.raw_name(field.member as usize);
            path.extend(begin_inside.and(Some(b'.')));
            json::unescape(name, path);
            self.schema(field.schema, path, begin_inside.or(Some(length)), depth + 2)?;
            path.truncate(length);
            self.out.extend(br#","field":"#);
            self.string(name);
            self.out.push(b'}');
        }
        let _ = write!(self.out, r#"],"optional":{is_optional}"#);
        if let Some(begin) = begin {
            self.out.extend(br#","name":"#);
            Jackson.quote(&path[begin..], self.out);
        }
        Ok(())
    }
}
