//! Implements `table.expand.json.payload`: infers a Kafka Connect schema from a JSON payload as
//! Debezium does, and writes the resulting struct.

use super::document::{Children, JsonDocument, JsonKind, JsonSpan, MAX_DEPTH};
use super::format::{ConvertError, EmptyArrays, Nulls};
use super::{digits, schema, text};
use crate::core::convert::unexpanded::UnexpandedReason;
use std::borrow::Cow;
use std::collections::HashMap;

/// A parsed JSON payload with its inferred schema.
pub(super) struct Expanded<'a> {
    document: JsonDocument<'a>,
    shapes: SchemaArena,
    root: InferredSchema,
}

/// Parses a payload and infers its schema. Returns `None` if Debezium would publish the payload as
/// a plain string.
///
/// In that case `unexpanded` is set, unless the text does not even begin like an object or an
/// array.
pub(super) fn read<'a>(
    text: &'a [u8],
    unique: bool,
    nulls: Nulls,
    empty_arrays: EmptyArrays,
    unexpanded: &mut Option<UnexpandedReason>,
) -> Option<ExpandedRoot<'a>> {
    if !matches!(text.first(), Some(b'{' | b'[')) {
        return None;
    }
    let document = JsonDocument::parse(text, unique)
        .map_err(|reason| *unexpanded = Some(reason))
        .ok()?;
    let mut infer = SchemaInferrer {
        document: &document,
        nulls,
        empty_arrays,
        shapes: SchemaArena::default(),
        open: Vec::new(),
    };
    let root = infer
        .node(0)
        .map_err(|InferenceFailed| *unexpanded = Some(UnexpandedReason::NoSchema))
        .ok()?;
    let shapes = infer.shapes;
    Some(match root {
        None => ExpandedRoot::EmptyArray(text),
        Some(root) => ExpandedRoot::Value(Expanded {
            document,
            shapes,
            root,
        }),
    })
}

pub(super) enum ExpandedRoot<'a> {
    Value(Expanded<'a>),
    /// An empty top-level array, which has no schema and is published as the original string.
    EmptyArray(&'a [u8]),
}

/// The Kafka Connect schema of a JSON value. Every schema is optional, except the merged schema of
/// differing objects in an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InferredSchema {
    /// The schema of a null, if nulls are kept.
    Bytes,
    Boolean,
    Int32,
    Int64,
    Double,
    String,
    /// An array, identified by the index of its element schema in the arena.
    Array(u32),
    /// A struct, identified by its index in the arena.
    Struct(u32),
}

#[derive(Debug, Clone, Copy)]
struct StructSchema {
    first: u32,
    end: u32,
    optional: bool,
}

#[derive(Debug, Clone, Copy)]
struct FieldSchema {
    name: JsonSpan,
    shape: InferredSchema,
}

#[derive(Default)]
struct SchemaArena {
    elements: Vec<InferredSchema>,
    structs: Vec<StructSchema>,
    fields: Vec<FieldSchema>,
}

impl SchemaArena {
    fn fields(&self, of: u32) -> &[FieldSchema] {
        let StructSchema { first, end, .. } = self.structs[of as usize];
        &self.fields[first as usize..end as usize]
    }

    fn add(&mut self, fields: impl Iterator<Item = FieldSchema>, optional: bool) -> u32 {
        let first = self.fields.len() as u32;
        self.fields.extend(fields);
        self.structs.push(StructSchema {
            first,
            end: self.fields.len() as u32,
            optional,
        });
        self.structs.len() as u32 - 1
    }

    /// Returns the number of fields in a struct schema, or in the structs of an array. Other
    /// schemas have none.
    fn field_count(&self, shape: InferredSchema) -> usize {
        match shape {
            InferredSchema::Struct(of) => self.fields(of).len(),
            InferredSchema::Array(element) => self.field_count(self.elements[element as usize]),
            _ => 0,
        }
    }

    fn same(
        &self,
        document: &JsonDocument<'_>,
        one: InferredSchema,
        other: InferredSchema,
    ) -> bool {
        match (one, other) {
            (InferredSchema::Array(one), InferredSchema::Array(other)) => self.same(
                document,
                self.elements[one as usize],
                self.elements[other as usize],
            ),
            (InferredSchema::Struct(one), InferredSchema::Struct(other)) => {
                let optional = |of: u32| self.structs[of as usize].optional;
                let left = self.fields(one);
                let right = self.fields(other);
                let same = |(one, other): (&FieldSchema, &FieldSchema)| {
                    document.same_name(one.name, other.name)
                        && self.same(document, one.shape, other.shape)
                };
                optional(one) == optional(other)
                    && left.len() == right.len()
                    && left.iter().zip(right).all(same)
            }
            _ => one == other,
        }
    }
}

/// Schema inference failed, because an array's elements have no common schema or an object has an
/// empty key. Debezium then leaves the whole payload unexpanded.
struct InferenceFailed;

struct SchemaInferrer<'d, 'a> {
    document: &'d JsonDocument<'a>,
    nulls: Nulls,
    empty_arrays: EmptyArrays,
    shapes: SchemaArena,
    /// The fields collected so far for the enclosing structs.
    open: Vec<FieldSchema>,
}

impl SchemaInferrer<'_, '_> {
    /// Infers the schema of a node. Returns `None` if the node is omitted from the output.
    fn node(&mut self, at: u32) -> Result<Option<InferredSchema>, InferenceFailed> {
        Ok(Some(match self.document.node(at).kind {
            JsonKind::Null if self.nulls == Nulls::OptionalBytes => InferredSchema::Bytes,
            JsonKind::Null => return Ok(None),
            JsonKind::True | JsonKind::False => InferredSchema::Boolean,
            JsonKind::Int => InferredSchema::Int32,
            JsonKind::Long => InferredSchema::Int64,
            JsonKind::BigInteger | JsonKind::Double => InferredSchema::Double,
            JsonKind::String => InferredSchema::String,
            JsonKind::Object => InferredSchema::Struct(self.object(at)?),
            JsonKind::Array => return self.array(at),
        }))
    }

    fn object(&mut self, at: u32) -> Result<u32, InferenceFailed> {
        let begin = self.open.len();
        for member in self.document.children(at) {
            let name = self.document.node(member).name;
            if let Some(shape) = self.node(member)? {
                if name.is_empty() {
                    return Err(InferenceFailed);
                }
                self.open.push(FieldSchema { name, shape });
            }
        }
        Ok(self.shapes.add(self.open.drain(begin..), true))
    }

    fn array(&mut self, at: u32) -> Result<Option<InferredSchema>, InferenceFailed> {
        let mut elements = self.document.children(at).peekable();
        let element = if elements.peek().is_none() {
            match self.empty_arrays {
                EmptyArrays::Ignore => return Ok(None),
                EmptyArrays::OptionalString => InferredSchema::String,
            }
        } else {
            self.elements(at)?
        };
        self.shapes.elements.push(element);
        Ok(Some(InferredSchema::Array(
            self.shapes.elements.len() as u32 - 1,
        )))
    }

    /// Infers the common schema of an array's elements. Except for objects, the first non-null
    /// element determines it.
    fn elements(&mut self, at: u32) -> Result<InferredSchema, InferenceFailed> {
        let kind = |at: u32| class(self.document.node(at).kind);
        let mut known = self
            .document
            .children(at)
            .filter(|&element| kind(element) != JsonKind::Null);
        let Some(sample) = known.next() else {
            // Every element is null.
            return if self.nulls == Nulls::OptionalBytes {
                Ok(InferredSchema::Bytes)
            } else {
                Err(InferenceFailed)
            };
        };
        if !known.all(|element| kind(element) == kind(sample)) {
            return Err(InferenceFailed);
        }
        if kind(sample) == JsonKind::Object {
            return self.objects(at, sample).map(InferredSchema::Struct);
        }
        self.node(sample)?.ok_or(InferenceFailed)
    }

    /// Infers a struct schema with the union of the fields of all objects in an array.
    fn objects(&mut self, at: u32, sample: u32) -> Result<u32, InferenceFailed> {
        let first = self.object(sample)?;
        let mut all: Option<FieldUnion<'_>> = None;
        for element in self.document.children(at) {
            if element == sample || self.document.node(element).kind == JsonKind::Null {
                continue;
            }
            let before = (
                self.shapes.elements.len(),
                self.shapes.structs.len(),
                self.shapes.fields.len(),
            );
            let other = self.object(element)?;
            if self.shapes.same(
                self.document,
                InferredSchema::Struct(first),
                InferredSchema::Struct(other),
            ) {
                self.shapes.elements.truncate(before.0);
                self.shapes.structs.truncate(before.1);
                self.shapes.fields.truncate(before.2);
                continue;
            }
            let all = all.get_or_insert_with(|| {
                let mut all = FieldUnion::default();
                all.add(self.document, &self.shapes, first);
                all
            });
            all.add(self.document, &self.shapes, other);
        }
        Ok(match all {
            None => first,
            Some(all) => self.shapes.add(all.fields.into_iter(), false),
        })
    }
}

/// Maps JSON kinds that share a schema to one kind: both booleans, and big integers and doubles.
fn class(kind: JsonKind) -> JsonKind {
    match kind {
        JsonKind::False => JsonKind::True,
        JsonKind::BigInteger => JsonKind::Double,
        kind => kind,
    }
}

#[derive(Default)]
struct FieldUnion<'a> {
    fields: Vec<FieldSchema>,
    indexes: HashMap<Cow<'a, [u8]>, usize>,
}

impl<'a> FieldUnion<'a> {
    /// Merges the fields of one object. If a field has several schemas, Debezium picks an arbitrary
    /// non-null one; this picks the one that keeps the most fields.
    fn add(&mut self, document: &JsonDocument<'a>, shapes: &SchemaArena, object: u32) {
        for field in shapes.fields(object) {
            let index = *self
                .indexes
                .entry(document.name(field.name))
                .or_insert(self.fields.len());
            match self.fields.get_mut(index) {
                None => self.fields.push(*field),
                Some(known)
                    if known.shape == InferredSchema::Bytes
                        || shapes.field_count(known.shape) < shapes.field_count(field.shape) =>
                {
                    known.shape = field.shape;
                }
                Some(_) => {}
            }
        }
    }
}

/// The reason why a payload cannot be expanded. A Debezium task fails on the same payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExpandError {
    Array,
    BigInteger,
    Types,
    Deep,
    Large,
}

impl From<ExpandError> for ConvertError {
    fn from(failure: ExpandError) -> Self {
        let what = match failure {
            ExpandError::Array => "contains a JSON array instead of an object",
            ExpandError::BigInteger => "contains an integer that does not fit in 64 bits",
            ExpandError::Types => {
                "contains an array of objects in which one field has values of different types"
            }
            ExpandError::Deep => "contains JSON that is nested too deeply",
            ExpandError::Large => {
                "contains an array of objects with so many different fields that giving every object all of them would make the record too large"
            }
        };
        ConvertError::new(format!(
            "{what}, so it cannot be expanded (a Debezium task fails on it too)"
        ))
    }
}

/// The number of bytes by which the output may exceed four times the payload's size.
const MAX_GROWTH_BYTES: usize = 32 << 20;
/// The size of the smallest member, `"":1,`. It converts the byte limit into a limit on members,
/// which also counts omitted members.
const MIN_MEMBER_BYTES: usize = 5;

/// An output buffer with limits on its size and on the number of members.
struct BoundedWriter<'w> {
    out: &'w mut Vec<u8>,
    /// The maximum length of `out`.
    max_len: usize,
    members_left: usize,
    json: bool,
}

impl Expanded<'_> {
    /// Writes the struct as JSON, or like Java's `toString()` if `json` is false. `depth` is the
    /// number of enclosing objects.
    pub(super) fn write(
        &self,
        json: bool,
        depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), ExpandError> {
        if let InferredSchema::Array(_) = self.root {
            return Err(ExpandError::Array);
        }
        self.value(0, self.root, depth, &mut self.writer(json, out))
    }

    fn writer<'w>(&self, json: bool, out: &'w mut Vec<u8>) -> BoundedWriter<'w> {
        let more = self.document.text(self.document.node(0).text).len() * 4 + MAX_GROWTH_BYTES;
        BoundedWriter {
            max_len: out.len() + more,
            members_left: more / MIN_MEMBER_BYTES,
            out,
            json,
        }
    }

    fn value(
        &self,
        at: u32,
        shape: InferredSchema,
        depth: usize,
        to: &mut BoundedWriter<'_>,
    ) -> Result<(), ExpandError> {
        let node = self.document.node(at);
        let raw = || self.document.text(node.text);
        match (node.kind, shape) {
            (JsonKind::Null, _) => to.out.extend_from_slice(b"null"),
            (JsonKind::True, InferredSchema::Boolean) => to.out.extend_from_slice(b"true"),
            (JsonKind::False, InferredSchema::Boolean) => to.out.extend_from_slice(b"false"),
            (JsonKind::Int, InferredSchema::Int32) if raw() == b"-0" => to.out.push(b'0'),
            (JsonKind::Int, InferredSchema::Int32) | (JsonKind::Long, InferredSchema::Int64) => {
                to.out.extend_from_slice(raw())
            }
            (JsonKind::Double, InferredSchema::Double) => to.double(raw()),
            (JsonKind::String, InferredSchema::String) => to.string(raw()),
            (JsonKind::Array, InferredSchema::Array(element)) => {
                self.array(at, self.shapes.elements[element as usize], depth + 1, to)?;
            }
            (JsonKind::Object, InferredSchema::Struct(of)) => self.object(at, of, depth + 1, to)?,
            (JsonKind::BigInteger, _) => return Err(ExpandError::BigInteger),
            _ => return Err(ExpandError::Types),
        }
        Ok(())
    }

    fn array(
        &self,
        at: u32,
        element: InferredSchema,
        depth: usize,
        to: &mut BoundedWriter<'_>,
    ) -> Result<(), ExpandError> {
        let required = matches!(element, InferredSchema::Struct(of) if !self.shapes.structs[of as usize].optional);
        to.enter(depth)?;
        to.out.push(b'[');
        for (index, child) in self.document.children(at).enumerate() {
            if index > 0 {
                to.out.extend_from_slice(if to.json { b"," } else { b", " });
            }
            if required && self.document.node(child).kind == JsonKind::Null {
                return Err(ExpandError::Types);
            }
            self.value(child, element, depth, to)?;
        }
        to.out.push(b']');
        Ok(())
    }

    fn object(
        &self,
        at: u32,
        of: u32,
        depth: usize,
        to: &mut BoundedWriter<'_>,
    ) -> Result<(), ExpandError> {
        to.enter(depth)?;
        to.out
            .extend_from_slice(if to.json { b"{" } else { b"Struct{" });
        let mut members = MemberLookup::new(&self.document, at);
        let mut first = true;
        for field in self.shapes.fields(of) {
            to.member()?;
            let member = members.find(field.name);
            let is_null =
                member.is_none_or(|member| self.document.node(member).kind == JsonKind::Null);
            if is_null && !to.json {
                continue;
            }
            if !std::mem::take(&mut first) {
                to.out.push(b',');
            }
            to.name(self.document.text(field.name));
            match member {
                Some(member) => self.value(member, field.shape, depth, to)?,
                None => to.out.extend_from_slice(b"null"),
            }
        }
        to.out.push(b'}');
        Ok(())
    }

    /// Writes the Kafka Connect schema of the payload. The names of its structs start with
    /// `column`.
    pub(super) fn schema(
        &self,
        column: &str,
        field: Option<&str>,
        depth: usize,
        out: &mut Vec<u8>,
    ) -> Result<(), ExpandError> {
        let mut path = column.as_bytes().to_vec();
        let mut to = self.writer(true, out);
        self.schema_of(self.root, &mut path, Some(0), depth, &mut to)?;
        schema::end(field, to.out);
        Ok(())
    }

    /// Writes a schema without its closing brace. A struct is named by its field path,
    /// `path[begin..]`. Structs in nested arrays have no name.
    fn schema_of(
        &self,
        shape: InferredSchema,
        path: &mut Vec<u8>,
        begin: Option<usize>,
        depth: usize,
        to: &mut BoundedWriter<'_>,
    ) -> Result<(), ExpandError> {
        to.enter(depth + 1)?;
        let name: &[u8] = match shape {
            InferredSchema::Bytes => b"bytes",
            InferredSchema::Boolean => b"boolean",
            InferredSchema::Int32 => b"int32",
            InferredSchema::Int64 => b"int64",
            InferredSchema::Double => b"double",
            InferredSchema::String => b"string",
            InferredSchema::Array(element) => {
                let element = self.shapes.elements[element as usize];
                to.out.extend_from_slice(b"{\"type\":\"array\",\"items\":");
                let begin = begin.filter(|_| matches!(element, InferredSchema::Struct(_)));
                self.schema_of(element, path, begin, depth + 1, to)?;
                to.out.extend_from_slice(b"},\"optional\":true");
                return Ok(());
            }
            InferredSchema::Struct(of) => return self.schema_of_struct(of, path, begin, depth, to),
        };
        to.out.extend_from_slice(b"{\"type\":\"");
        to.out.extend_from_slice(name);
        to.out.extend_from_slice(b"\",\"optional\":true");
        Ok(())
    }

    fn schema_of_struct(
        &self,
        of: u32,
        path: &mut Vec<u8>,
        begin: Option<usize>,
        depth: usize,
        to: &mut BoundedWriter<'_>,
    ) -> Result<(), ExpandError> {
        to.enter(depth + 2)?;
        to.out
            .extend_from_slice(b"{\"type\":\"struct\",\"fields\":[");
        let length = path.len();
        // A blank name is omitted from the path.
        let begin_inside = begin
            .filter(|begin| !path[*begin..].iter().all(|byte| *byte <= b' '))
            .unwrap_or(length);
        for (index, field) in self.shapes.fields(of).iter().enumerate() {
            to.member()?;
            if index > 0 {
                to.out.push(b',');
            }
            if begin_inside < length {
                path.push(b'.');
            }
            path.extend_from_slice(&self.document.name(field.name));
            self.schema_of(field.shape, path, Some(begin_inside), depth + 2, to)?;
            path.truncate(length);
            to.out.extend_from_slice(b",\"field\":");
            to.string(self.document.text(field.name));
            to.out.push(b'}');
        }
        let optional: &[u8] = if self.shapes.structs[of as usize].optional {
            b"true"
        } else {
            b"false"
        };
        to.out.extend_from_slice(b"],\"optional\":");
        to.out.extend_from_slice(optional);
        if let Some(begin) = begin {
            to.out.extend_from_slice(b",\"name\":");
            text::json_string(&path[begin..], to.out);
        }
        Ok(())
    }
}

impl BoundedWriter<'_> {
    fn enter(&self, depth: usize) -> Result<(), ExpandError> {
        if self.json && depth > MAX_DEPTH {
            Err(ExpandError::Deep)
        } else {
            Ok(())
        }
    }

    fn member(&mut self) -> Result<(), ExpandError> {
        self.members_left = self.members_left.checked_sub(1).ok_or(ExpandError::Large)?;
        if self.out.len() > self.max_len {
            Err(ExpandError::Large)
        } else {
            Ok(())
        }
    }

    fn string(&mut self, raw: &[u8]) {
        if self.json {
            self.out.push(b'"');
            text::rewrite_json(raw, self.out);
            self.out.push(b'"');
        } else {
            text::decode_json(raw, '?', self.out);
        }
    }

    fn name(&mut self, raw: &[u8]) {
        self.string(raw);
        self.out.push(if self.json { b':' } else { b'=' });
    }

    fn double(&mut self, raw: &[u8]) {
        let value = std::str::from_utf8(raw)
            .ok()
            .and_then(|text| text.parse().ok())
            .unwrap_or(f64::NAN);
        let quote: &[u8] = if self.json && !value.is_finite() {
            b"\""
        } else {
            b""
        };
        self.out.extend_from_slice(quote);
        digits::double(value, self.out);
        self.out.extend_from_slice(quote);
    }
}

/// Looks up the members of an object by key. It is fastest when keys are requested in source order,
/// which is the usual case.
struct MemberLookup<'d, 'a> {
    document: &'d JsonDocument<'a>,
    object: u32,
    next: std::iter::Peekable<Children<'d, 'a>>,
    /// An index by key, which is built when a key of a large object is requested out of order.
    by_key: Option<HashMap<Cow<'a, [u8]>, u32>>,
}

impl<'d, 'a> MemberLookup<'d, 'a> {
    fn new(document: &'d JsonDocument<'a>, object: u32) -> Self {
        MemberLookup {
            document,
            object,
            next: document.children(object).peekable(),
            by_key: None,
        }
    }

    fn find(&mut self, name: JsonSpan) -> Option<u32> {
        let document = self.document;
        let is_it = |member: &u32| document.same_name(document.node(*member).name, name);
        while let Some(member) = self.next.peek() {
            if is_it(member) {
                return self.next.next();
            }
            // Skip nulls and empty arrays, which the schema might omit.
            if !document.is_empty(*member) {
                break;
            }
            self.next.next();
        }
        let member = self.search(name)?;
        self.next = document.children_after(self.object, member).peekable();
        Some(member)
    }

    fn search(&mut self, name: JsonSpan) -> Option<u32> {
        const FEW: usize = 8;
        let document = self.document;
        let mut all = document.children(self.object);
        let few = all
            .by_ref()
            .take(FEW)
            .find(|member| document.same_name(document.node(*member).name, name));
        if few.is_some() || all.next().is_none() {
            return few;
        }
        let all = || {
            document
                .children(self.object)
                .map(|member| (document.name(document.node(member).name), member))
        };
        self.by_key
            .get_or_insert_with(|| all().collect())
            .get(&document.name(name))
            .copied()
    }
}
