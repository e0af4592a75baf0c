//! Implements `table.expand.json.payload`: infers a Kafka Connect schema from a JSON payload as
//! Debezium does, and writes the resulting struct.

use super::document::{Children, DEPTH, Document, Kind, Span};
use super::form::{ConvertError, EmptyArrays, Nulls};
use super::{digits, schema, text};
use crate::core::convert::unexpanded::Reason;
use std::borrow::Cow;
use std::collections::HashMap;

/// A parsed JSON payload with its inferred schema.
pub(super) struct Expanded<'a> {
    document: Document<'a>,
    shapes: Shapes,
    root: Shape,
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
    unexpanded: &mut Option<Reason>,
) -> Option<Root<'a>> {
    if !matches!(text.first(), Some(b'{' | b'[')) {
        return None;
    }
    let document = Document::parse(text, unique).map_err(|reason| *unexpanded = Some(reason)).ok()?;
    let mut infer =
        Infer { document: &document, nulls, empty_arrays, shapes: Shapes::default(), open: Vec::new() };
    let root = infer.node(0).map_err(|Mixed| *unexpanded = Some(Reason::NoSchema)).ok()?;
    let shapes = infer.shapes;
    Some(match root {
        None => Root::EmptyArray(text),
        Some(root) => Root::Value(Expanded { document, shapes, root }),
    })
}

pub(super) enum Root<'a> {
    Value(Expanded<'a>),
    /// An empty top-level array, which has no schema and is published as the original string.
    EmptyArray(&'a [u8]),
}

/// The Kafka Connect schema of a JSON value. Every schema is optional, except the merged schema of
/// differing objects in an array.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Shape {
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
struct Struct {
    first: u32,
    end: u32,
    optional: bool,
}

#[derive(Debug, Clone, Copy)]
struct Field {
    name: Span,
    shape: Shape,
}

#[derive(Default)]
struct Shapes {
    elements: Vec<Shape>,
    structs: Vec<Struct>,
    fields: Vec<Field>,
}

impl Shapes {
    fn fields(&self, of: u32) -> &[Field] {
        let Struct { first, end, .. } = self.structs[of as usize];
        &self.fields[first as usize..end as usize]
    }

    fn add(&mut self, fields: impl Iterator<Item = Field>, optional: bool) -> u32 {
        let first = self.fields.len() as u32;
        self.fields.extend(fields);
        self.structs.push(Struct { first, end: self.fields.len() as u32, optional });
        self.structs.len() as u32 - 1
    }

    /// Returns the number of fields in a struct schema, or in the structs of an array. Other
    /// schemas have none.
    fn width(&self, shape: Shape) -> usize {
        match shape {
            Shape::Struct(of) => self.fields(of).len(),
            Shape::Array(element) => self.width(self.elements[element as usize]),
            _ => 0,
        }
    }

    fn same(&self, document: &Document<'_>, one: Shape, other: Shape) -> bool {
        match (one, other) {
            (Shape::Array(one), Shape::Array(other)) => {
                self.same(document, self.elements[one as usize], self.elements[other as usize])
            }
            (Shape::Struct(one), Shape::Struct(other)) => {
                let optional = |of: u32| self.structs[of as usize].optional;
                let (ours, theirs) = (self.fields(one), self.fields(other));
                let same = |(one, other): (&Field, &Field)| {
                    document.same_name(one.name, other.name) && self.same(document, one.shape, other.shape)
                };
                optional(one) == optional(other)
                    && ours.len() == theirs.len()
                    && ours.iter().zip(theirs).all(same)
            }
            _ => one == other,
        }
    }
}

/// Schema inference failed, because an array's elements have no common schema or an object has an
/// empty key. Debezium then leaves the whole payload unexpanded.
struct Mixed;

struct Infer<'d, 'a> {
    document: &'d Document<'a>,
    nulls: Nulls,
    empty_arrays: EmptyArrays,
    shapes: Shapes,
    /// The fields collected so far for the enclosing structs.
    open: Vec<Field>,
}

impl Infer<'_, '_> {
    /// Infers the schema of a node. Returns `None` if the node is omitted from the output.
    fn node(&mut self, at: u32) -> Result<Option<Shape>, Mixed> {
        Ok(Some(match self.document.node(at).kind {
            Kind::Null if self.nulls == Nulls::OptionalBytes => Shape::Bytes,
            Kind::Null => return Ok(None),
            Kind::True | Kind::False => Shape::Boolean,
            Kind::Int => Shape::Int32,
            Kind::Long => Shape::Int64,
            Kind::BigInteger | Kind::Double => Shape::Double,
            Kind::String => Shape::String,
            Kind::Object => Shape::Struct(self.object(at)?),
            Kind::Array => return self.array(at),
        }))
    }

    fn object(&mut self, at: u32) -> Result<u32, Mixed> {
        let begin = self.open.len();
        for member in self.document.children(at) {
            let name = self.document.node(member).name;
            if let Some(shape) = self.node(member)? {
                if name.is_empty() {
                    return Err(Mixed);
                }
                self.open.push(Field { name, shape });
            }
        }
        Ok(self.shapes.add(self.open.drain(begin..), true))
    }

    fn array(&mut self, at: u32) -> Result<Option<Shape>, Mixed> {
        let mut elements = self.document.children(at).peekable();
        let element = if elements.peek().is_none() {
            match self.empty_arrays {
                EmptyArrays::Ignore => return Ok(None),
                EmptyArrays::OptionalString => Shape::String,
            }
        } else {
            self.elements(at)?
        };
        self.shapes.elements.push(element);
        Ok(Some(Shape::Array(self.shapes.elements.len() as u32 - 1)))
    }

    /// Infers the common schema of an array's elements. Except for objects, the first non-null
    /// element determines it.
    fn elements(&mut self, at: u32) -> Result<Shape, Mixed> {
        let kind = |at: u32| class(self.document.node(at).kind);
        let mut known = self.document.children(at).filter(|&element| kind(element) != Kind::Null);
        let Some(sample) = known.next() else {
            // Every element is null.
            return if self.nulls == Nulls::OptionalBytes { Ok(Shape::Bytes) } else { Err(Mixed) };
        };
        if !known.all(|element| kind(element) == kind(sample)) {
            return Err(Mixed);
        }
        if kind(sample) == Kind::Object {
            return self.objects(at, sample).map(Shape::Struct);
        }
        self.node(sample)?.ok_or(Mixed)
    }

    /// Infers a struct schema with the union of the fields of all objects in an array.
    fn objects(&mut self, at: u32, sample: u32) -> Result<u32, Mixed> {
        let first = self.object(sample)?;
        let mut all: Option<Union<'_>> = None;
        for element in self.document.children(at) {
            if element == sample || self.document.node(element).kind == Kind::Null {
                continue;
            }
            let before = (self.shapes.elements.len(), self.shapes.structs.len(), self.shapes.fields.len());
            let other = self.object(element)?;
            if self.shapes.same(self.document, Shape::Struct(first), Shape::Struct(other)) {
                self.shapes.elements.truncate(before.0);
                self.shapes.structs.truncate(before.1);
                self.shapes.fields.truncate(before.2);
                continue;
            }
            let all = all.get_or_insert_with(|| {
                let mut all = Union::default();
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
fn class(kind: Kind) -> Kind {
    match kind {
        Kind::False => Kind::True,
        Kind::BigInteger => Kind::Double,
        kind => kind,
    }
}

#[derive(Default)]
struct Union<'a> {
    fields: Vec<Field>,
    places: HashMap<Cow<'a, [u8]>, usize>,
}

impl<'a> Union<'a> {
    /// Merges the fields of one object. If a field has several schemas, Debezium picks an arbitrary
    /// non-null one; this picks the one that keeps the most fields.
    fn add(&mut self, document: &Document<'a>, shapes: &Shapes, object: u32) {
        for field in shapes.fields(object) {
            let place = *self.places.entry(document.name(field.name)).or_insert(self.fields.len());
            match self.fields.get_mut(place) {
                None => self.fields.push(*field),
                Some(known)
                    if known.shape == Shape::Bytes
                        || shapes.width(known.shape) < shapes.width(field.shape) =>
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
pub(super) enum Failure {
    Array,
    BigInteger,
    Types,
    Deep,
    Large,
}

impl From<Failure> for ConvertError {
    fn from(failure: Failure) -> Self {
        let what = match failure {
            Failure::Array => "contains a JSON array instead of an object",
            Failure::BigInteger => "contains an integer that does not fit in 64 bits",
            Failure::Types => "contains an array of objects in which one field has values of different types",
            Failure::Deep => "contains JSON that is nested too deeply",
            Failure::Large => {
                "contains an array of objects with so many different fields that giving every object all of them would make the record too large"
            }
        };
        ConvertError::new(format!("{what}, so it cannot be expanded (a Debezium task fails on it too)"))
    }
}

/// The number of bytes by which the output may exceed four times the payload's size.
const GROWTH: usize = 32 << 20;
/// The size of the smallest member, `"":1,`. It converts the byte limit into a limit on members,
/// which also counts omitted members.
const MEMBER: usize = 5;

/// An output buffer with limits on its size and on the number of members.
struct Writer<'w> {
    out: &'w mut Vec<u8>,
    /// The maximum length of `out`.
    most: usize,
    members: usize,
    json: bool,
}

impl Expanded<'_> {
    /// Writes the struct as JSON, or like Java's `toString()` if `json` is false. `depth` is the
    /// number of enclosing objects.
    pub(super) fn write(&self, json: bool, depth: usize, out: &mut Vec<u8>) -> Result<(), Failure> {
        if let Shape::Array(_) = self.root {
            return Err(Failure::Array);
        }
        self.value(0, self.root, depth, &mut self.writer(json, out))
    }

    fn writer<'w>(&self, json: bool, out: &'w mut Vec<u8>) -> Writer<'w> {
        let more = self.document.text(self.document.node(0).text).len() * 4 + GROWTH;
        Writer { most: out.len() + more, members: more / MEMBER, out, json }
    }

    fn value(&self, at: u32, shape: Shape, depth: usize, to: &mut Writer<'_>) -> Result<(), Failure> {
        let node = self.document.node(at);
        let raw = || self.document.text(node.text);
        match (node.kind, shape) {
            (Kind::Null, _) => to.out.extend_from_slice(b"null"),
            (Kind::True, Shape::Boolean) => to.out.extend_from_slice(b"true"),
            (Kind::False, Shape::Boolean) => to.out.extend_from_slice(b"false"),
            (Kind::Int, Shape::Int32) if raw() == b"-0" => to.out.push(b'0'),
            (Kind::Int, Shape::Int32) | (Kind::Long, Shape::Int64) => to.out.extend_from_slice(raw()),
            (Kind::Double, Shape::Double) => to.double(raw()),
            (Kind::String, Shape::String) => to.string(raw()),
            (Kind::Array, Shape::Array(element)) => {
                self.array(at, self.shapes.elements[element as usize], depth + 1, to)?;
            }
            (Kind::Object, Shape::Struct(of)) => self.object(at, of, depth + 1, to)?,
            (Kind::BigInteger, _) => return Err(Failure::BigInteger),
            _ => return Err(Failure::Types),
        }
        Ok(())
    }

    fn array(&self, at: u32, element: Shape, depth: usize, to: &mut Writer<'_>) -> Result<(), Failure> {
        let required = matches!(element, Shape::Struct(of) if !self.shapes.structs[of as usize].optional);
        to.enter(depth)?;
        to.out.push(b'[');
        for (place, child) in self.document.children(at).enumerate() {
            if place > 0 {
                to.out.extend_from_slice(if to.json { b"," } else { b", " });
            }
            if required && self.document.node(child).kind == Kind::Null {
                return Err(Failure::Types);
            }
            self.value(child, element, depth, to)?;
        }
        to.out.push(b']');
        Ok(())
    }

    fn object(&self, at: u32, of: u32, depth: usize, to: &mut Writer<'_>) -> Result<(), Failure> {
        to.enter(depth)?;
        to.out.extend_from_slice(if to.json { b"{" } else { b"Struct{" });
        let mut members = Members::new(&self.document, at);
        let mut first = true;
        for field in self.shapes.fields(of) {
            to.member()?;
            let member = members.find(field.name);
            let is_null = member.is_none_or(|member| self.document.node(member).kind == Kind::Null);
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
    ) -> Result<(), Failure> {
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
        shape: Shape,
        path: &mut Vec<u8>,
        begin: Option<usize>,
        depth: usize,
        to: &mut Writer<'_>,
    ) -> Result<(), Failure> {
        to.enter(depth + 1)?;
        let name: &[u8] = match shape {
            Shape::Bytes => b"bytes",
            Shape::Boolean => b"boolean",
            Shape::Int32 => b"int32",
            Shape::Int64 => b"int64",
            Shape::Double => b"double",
            Shape::String => b"string",
            Shape::Array(element) => {
                let element = self.shapes.elements[element as usize];
                to.out.extend_from_slice(b"{\"type\":\"array\",\"items\":");
                let begin = begin.filter(|_| matches!(element, Shape::Struct(_)));
                self.schema_of(element, path, begin, depth + 1, to)?;
                to.out.extend_from_slice(b"},\"optional\":true");
                return Ok(());
            }
            Shape::Struct(of) => return self.schema_of_struct(of, path, begin, depth, to),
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
        to: &mut Writer<'_>,
    ) -> Result<(), Failure> {
        to.enter(depth + 2)?;
        to.out.extend_from_slice(b"{\"type\":\"struct\",\"fields\":[");
        let length = path.len();
        // A blank name is omitted from the path.
        let begin_inside =
            begin.filter(|begin| !path[*begin..].iter().all(|byte| *byte <= b' ')).unwrap_or(length);
        for (place, field) in self.shapes.fields(of).iter().enumerate() {
            to.member()?;
            if place > 0 {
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
        let optional: &[u8] = if self.shapes.structs[of as usize].optional { b"true" } else { b"false" };
        to.out.extend_from_slice(b"],\"optional\":");
        to.out.extend_from_slice(optional);
        if let Some(begin) = begin {
            to.out.extend_from_slice(b",\"name\":");
            text::json_string(&path[begin..], to.out);
        }
        Ok(())
    }
}

impl Writer<'_> {
    fn enter(&self, depth: usize) -> Result<(), Failure> {
        if self.json && depth > DEPTH { Err(Failure::Deep) } else { Ok(()) }
    }

    fn member(&mut self) -> Result<(), Failure> {
        self.members = self.members.checked_sub(1).ok_or(Failure::Large)?;
        if self.out.len() > self.most { Err(Failure::Large) } else { Ok(()) }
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
        let value = std::str::from_utf8(raw).ok().and_then(|text| text.parse().ok()).unwrap_or(f64::NAN);
        let quote: &[u8] = if self.json && !value.is_finite() { b"\"" } else { b"" };
        self.out.extend_from_slice(quote);
        digits::double(value, self.out);
        self.out.extend_from_slice(quote);
    }
}

/// Looks up the members of an object by key. It is fastest when keys are requested in source order,
/// which is the usual case.
struct Members<'d, 'a> {
    document: &'d Document<'a>,
    object: u32,
    next: std::iter::Peekable<Children<'d, 'a>>,
    /// An index by key, which is built when a key of a large object is requested out of order.
    places: Option<HashMap<Cow<'a, [u8]>, u32>>,
}

impl<'d, 'a> Members<'d, 'a> {
    fn new(document: &'d Document<'a>, object: u32) -> Self {
        Members { document, object, next: document.children(object).peekable(), places: None }
    }

    fn find(&mut self, name: Span) -> Option<u32> {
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

    fn search(&mut self, name: Span) -> Option<u32> {
        const FEW: usize = 8;
        let document = self.document;
        let mut all = document.children(self.object);
        let few = all.by_ref().take(FEW).find(|member| document.same_name(document.node(*member).name, name));
        if few.is_some() || all.next().is_none() {
            return few;
        }
        let all = || {
            document.children(self.object).map(|member| (document.name(document.node(member).name), member))
        };
        self.places.get_or_insert_with(|| all().collect()).get(&document.name(name)).copied()
    }
}
