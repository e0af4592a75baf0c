//! Implements `table.expand.json.payload`: infers a Kafka Connect schema from a JSON payload as
//! Debezium does, and writes the resulting struct.

use std::collections::HashMap;
use std::io::Write;

use super::document::{JsonDocument, MAX_DEPTH};
use super::format::{ConvertError, EmptyArrays, Nulls, Result};
use super::number;
use super::unexpanded::UnexpandedReason::{self, NoSchema};
use crate::core::formats::bytes::parse;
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

/// The Kafka Connect schema of a JSON value. The numbers are indexes in [`Expanded::fields`].
#[derive(Clone, Copy, PartialEq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
enum Schema {
    /// The schema of a null, if nulls are kept.
    Bytes,
    Boolean,
    Int32,
    Int64,
    Double,
    String,
    Array(u32),
    /// Every schema is optional, except the merged schema of differing objects in an array.
    Struct {
        fields: (u32, u32),
        is_optional: bool,
    },
}

/// A field of a struct, or the elements of an array.
#[derive(Clone, Copy)]
struct Field {
    /// A member of the document that has the field's name.
    member: u32,
    schema: Schema,
}

/// A parsed JSON payload with its inferred schema.
pub(super) struct Expanded<'a> {
    document: JsonDocument<'a>,
    root: Schema,
    fields: Vec<Field>,
}

/// Inference fails if an array's elements have no common schema, or an object has an empty key.
/// Debezium then leaves the whole payload unexpanded.
type Inferred<T> = Result<T, UnexpandedReason>;

impl<'a> Expanded<'a> {
    /// Parses a payload and infers its schema. Only an object can be expanded.
    pub(super) fn new(
        text: &'a [u8],
        is_jsonb: bool,
        nulls: Nulls,
        empty_arrays: EmptyArrays,
    ) -> Inferred<Self> {
        // The objects of a `jsonb` never have duplicate keys.
        let document = JsonDocument::parse(text, is_jsonb)?;
        if document.kind(0) != JsonKind::Object {
            return Err(NoSchema);
        }
        let mut inference = Inference {
            document: &document,
            nulls,
            empty_arrays,
            fields: Vec::new(),
            open: Vec::new(),
        };
        let (root, fields) = (inference.object(0)?, inference.fields);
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
        let more = self.document.text(0).len() * 4 + MAX_GROWTH_BYTES;
        BoundedWriter {
            document: &self.document,
            fields: &self.fields,
            max_len: out.len() + more,
            members_left: more / MIN_MEMBER_BYTES,
            out,
            is_json,
        }
    }
}

/// Returns the fields of a struct schema. Other schemas have none.
fn fields_of(schema: Schema, all: &[Field]) -> &[Field] {
    match schema {
        Schema::Struct {
            fields: (first, end),
            ..
        } => &all[first as usize..end as usize],
        _ => &[],
    }
}

/// Returns the schema of a scalar, and otherwise one that only shows the kind of the node.
fn shallow_schema(document: &JsonDocument<'_>, at: usize) -> Schema {
    match document.kind(at) {
        JsonKind::Null => Schema::Bytes,
        JsonKind::Boolean => Schema::Boolean,
        // Jackson uses the smallest type that fits. Nine digits always fit in 32 bits.
        JsonKind::Integer if document.text(at).len() <= 9 => Schema::Int32,
        JsonKind::Integer => match parse::<i64>(document.text(at)).map(i32::try_from) {
            Some(Ok(_)) => Schema::Int32,
            Some(Err(_)) => Schema::Int64,
            None => Schema::Double,
        },
        JsonKind::Real => Schema::Double,
        JsonKind::String | JsonKind::Plain => Schema::String,
        JsonKind::Array => Schema::Array(0),
        JsonKind::Object => Schema::Struct {
            fields: (0, 0),
            is_optional: true,
        },
    }
}

struct Inference<'a> {
    document: &'a JsonDocument<'a>,
    nulls: Nulls,
    empty_arrays: EmptyArrays,
    fields: Vec<Field>,
    /// The fields collected so far for the enclosing structs.
    open: Vec<Field>,
}

impl Inference<'_> {
    /// Infers the schema of a node. Returns `None` if the node is omitted from the output.
    fn node(&mut self, at: usize) -> Inferred<Option<Schema>> {
        Ok(match shallow_schema(self.document, at) {
            Schema::Bytes if self.nulls == Nulls::Ignore => None,
            Schema::Struct { .. } => Some(self.object(at)?),
            Schema::Array(_) => self.elements(at)?.map(|schema| {
                self.fields.push(Field { member: 0, schema });
                Schema::Array(self.fields.len() as u32 - 1)
            }),
            scalar => Some(scalar),
        })
    }

    fn object(&mut self, at: usize) -> Inferred<Schema> {
        let begin = self.open.len();
        for member in self.document.children(at) {
            if let Some(schema) = self.node(member)? {
                self.document.raw_name(member).first().ok_or(NoSchema)?;
                self.open.push(Field {
                    member: member as u32,
                    schema,
                });
            }
        }
        Ok(self.close_struct(begin, true))
    }

    /// Creates a struct schema from the open fields from `begin` on.
    fn close_struct(&mut self, begin: usize, is_optional: bool) -> Schema {
        let first = self.fields.len() as u32;
        self.fields.extend(self.open.drain(begin..));
        Schema::Struct {
            fields: (first, self.fields.len() as u32),
            is_optional,
        }
    }

    /// Infers the common schema of an array's elements. Except for objects, the first non-null
    /// element determines it.
    fn elements(&mut self, array: usize) -> Inferred<Option<Schema>> {
        let document = self.document;
        let Some(first) = document.children(array).next() else {
            return Ok((self.empty_arrays == EmptyArrays::OptionalString).then_some(Schema::String));
        };
        let known = || {
            document
                .children(array)
                .filter(|at| document.kind(*at) != JsonKind::Null)
        };
        let sample = known().next().unwrap_or(first);
        let kind = shallow_schema(document, sample);
        if known().any(|at| shallow_schema(document, at) != kind) {
            return Err(NoSchema);
        }
        let schema = self.node(sample)?.ok_or(NoSchema)?;
        match schema {
            Schema::Struct { .. } => self.merge(schema, known().skip(1)).map(Some),
            _ => Ok(Some(schema)),
        }
    }

    /// Returns a struct schema with the fields of `first` and of all `objects`. If a field has several
    /// schemas, Debezium picks an arbitrary non-null one; this picks the one that keeps the most fields.
    fn merge(&mut self, first: Schema, objects: impl Iterator<Item = usize>) -> Inferred<Schema> {
        let (begin, mut indexes) = (self.open.len(), HashMap::new());
        for object in objects {
            let before = self.fields.len();
            let other = self.object(object)?;
            if self.same(first, other) {
                self.fields.truncate(before);
                continue;
            }
            let earlier = if indexes.is_empty() {
                fields_of(first, &self.fields)
            } else {
                &[]
            };
            for field in earlier.iter().chain(fields_of(other, &self.fields)) {
                let index = *indexes
                    .entry(self.document.name(field.member as usize))
                    .or_insert(self.open.len());
                match self.open.get(index) {
                    None => self.open.push(*field),
                    Some(known)
                        if known.schema == Schema::Bytes
                            || self.width(known.schema) < self.width(field.schema) =>
                    {
                        self.open[index].schema = field.schema;
                    }
                    Some(_) => {}
                }
            }
        }
        Ok(if indexes.is_empty() {
            first
        } else {
            self.close_struct(begin, false)
        })
    }

    /// Returns the number of fields in a struct schema, or in the structs of an array.
    fn width(&self, schema: Schema) -> usize {
        match schema {
            Schema::Array(element) => self.width(self.fields[element as usize].schema),
            _ => fields_of(schema, &self.fields).len(),
        }
    }

    fn same(&self, one: Schema, other: Schema) -> bool {
        match (one, other) {
            (Schema::Array(one), Schema::Array(other)) => self.same(
                self.fields[one as usize].schema,
                self.fields[other as usize].schema,
            ),
            (
                Schema::Struct { is_optional, .. },
                Schema::Struct {
                    is_optional: is_other_optional,
                    ..
                },
            ) => {
                let (left, right) = (fields_of(one, &self.fields), fields_of(other, &self.fields));
                is_optional == is_other_optional
                    && left.len() == right.len()
                    && left.iter().zip(right).all(|(one, other)| {
                        self.document
                            .same_name(one.member as usize, other.member as usize)
                            && self.same(one.schema, other.schema)
                    })
            }
            _ => one == other,
        }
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

impl BoundedWriter<'_> {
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
