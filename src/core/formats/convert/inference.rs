//! Infers the Kafka Connect schema of a JSON document, in one of two ways.
//!
//! - [`Inference::sampled`] is Debezium's up to 3.7. Where the elements of an array have differing
//!   objects or arrays inside, it takes the schema of one of them, which can lack members of the others.
//! - [`Inference::merged`] is that of Debezium 3.8. Its schema has every member.

use std::borrow::Cow;
use std::collections::HashMap;

use super::document::JsonDocument;
use super::format::{EmptyArrays, Nulls};
use super::unexpanded::UnexpandedReason::{self, NoSchema};
use crate::core::formats::bytes::parse;
use crate::core::formats::json::JsonKind;

/// The Kafka Connect schema of a JSON value. The numbers are indexes in a list of [`Field`]s.
#[derive(Clone, Copy, PartialEq, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(super) enum Schema {
    /// The schema of a null, if nulls are kept.
    Bytes,
    Boolean,
    Int32,
    Int64,
    Double,
    String,
    Array(u32),
    /// Every schema is optional, except that which [`Inference::sampled`] gives differing objects in an array.
    Struct {
        fields: (u32, u32),
        is_optional: bool,
    },
}

/// A field of a struct, or the elements of an array.
#[derive(Clone, Copy)]
pub(super) struct Field {
    /// A member of the document that has the field's name.
    pub member: u32,
    pub schema: Schema,
}

/// Inference fails if an array's elements have no common schema, or an object has an empty key.
/// Debezium then leaves the whole payload unexpanded.
pub(super) type Inferred<T> = Result<T, UnexpandedReason>;

/// Returns the fields of a struct schema. Other schemas have none.
pub(super) fn fields_of(schema: Schema, all: &[Field]) -> &[Field] {
    match schema {
        Schema::Struct {
            fields: (first, end),
            ..
        } => &all[first as usize..end as usize],
        _ => &[],
    }
}

/// Returns the schema of a scalar, and otherwise one that only shows the kind of the node.
pub(super) fn shallow_schema(document: &JsonDocument<'_>, at: usize) -> Schema {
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

/// The schema of each field, by its struct's range of fields and by its name.
type FieldIndex<'a> = HashMap<(u32, u32), HashMap<Cow<'a, [u8]>, Schema>>;

pub(super) struct Inference<'a> {
    document: &'a JsonDocument<'a>,
    nulls: Nulls,
    empty_arrays: EmptyArrays,
    /// The fields to which the inferred schemas refer.
    pub fields: Vec<Field>,
    /// The fields collected so far for the enclosing structs.
    open: Vec<Field>,
    /// Whether one struct's schema was taken for objects that might have other members.
    is_partial: bool,
}

impl<'a> Inference<'a> {
    pub(super) fn new(
        document: &'a JsonDocument<'a>,
        nulls: Nulls,
        empty_arrays: EmptyArrays,
    ) -> Self {
        Inference {
            document,
            nulls,
            empty_arrays,
            fields: Vec::new(),
            open: Vec::new(),
            is_partial: false,
        }
    }

    /// Infers the schema of the document, which must be an object, as Debezium 3.7 does.
    pub(super) fn sampled(&mut self) -> Inferred<Schema> {
        self.object(0)
    }

    /// Infers the schema of the document, which must be an object, as Debezium 3.8 does.
    pub(super) fn merged(&mut self) -> Inferred<Schema> {
        self.union_of_objects(&[0])
    }

    /// Returns whether the result of [`Self::sampled`] lacks a member that the output should have.
    /// Java's `toString()` has no nulls, even if they are kept.
    pub(super) fn drops_member(&self, root: Schema, is_json: bool) -> bool {
        self.is_partial && self.lacks_member(0, root, is_json, &mut FieldIndex::new())
    }

    fn lacks_member(
        &self,
        at: usize,
        schema: Schema,
        is_json: bool,
        index: &mut FieldIndex<'a>,
    ) -> bool {
        let document = self.document;
        if !matches!(document.kind(at), JsonKind::Array | JsonKind::Object) {
            return false;
        }
        for child in document.children(at) {
            let found = match schema {
                Schema::Array(element) => Some(self.fields[element as usize].schema),
                Schema::Struct { fields, .. } if document.kind(at) == JsonKind::Object => {
                    let named =
                        |field: &Field| (document.name(field.member as usize), field.schema);
                    let by_name = || fields_of(schema, &self.fields).iter().map(named).collect();
                    let schemas = index.entry(fields).or_insert_with(by_name);
                    schemas.get(&document.name(child)).copied()
                }
                _ => return false, // a mismatch, which writing detects
            };
            let is_lacking = match found {
                Some(schema) => self.lacks_member(child, schema, is_json, index),
                None => self.is_kept(child) && (is_json || document.kind(child) != JsonKind::Null),
            };
            if is_lacking {
                return true;
            }
        }
        false
    }

    /// Returns whether a node is anything but a null or an empty array that expansion discards.
    fn is_kept(&self, at: usize) -> bool {
        match self.document.kind(at) {
            JsonKind::Null => self.nulls != Nulls::Ignore,
            JsonKind::Array if self.empty_arrays == EmptyArrays::Ignore => {
                self.document.children(at).next().is_some()
            }
            _ => true,
        }
    }

    /// Returns the schema that all `nodes` have in common. Each of them must be kept.
    fn union(&mut self, mut nodes: Vec<usize>) -> Inferred<Schema> {
        let document = self.document;
        nodes.retain(|at| document.kind(*at) != JsonKind::Null);
        let kind = (nodes.first()).map_or(Schema::Bytes, |at| shallow_schema(document, *at));
        if nodes.iter().any(|at| shallow_schema(document, *at) != kind) {
            return Err(NoSchema);
        }
        match kind {
            Schema::Struct { .. } => self.union_of_objects(&nodes),
            Schema::Array(_) => self.union_of_arrays(&nodes),
            scalar => Ok(scalar),
        }
    }

    fn union_of_objects(&mut self, objects: &[usize]) -> Inferred<Schema> {
        let (begin, groups) = (self.open.len(), self.members_by_name(objects));
        for members in groups {
            self.document.raw_name(members[0]).first().ok_or(NoSchema)?;
            let member = members[0] as u32;
            let schema = self.union(members)?;
            self.open.push(Field { member, schema });
        }
        Ok(self.close_struct(begin, true))
    }

    /// Groups the kept members of `objects` by name, in the order in which the names first appear.
    fn members_by_name(&self, objects: &[usize]) -> Vec<Vec<usize>> {
        let (mut groups, mut indexes) = (Vec::<Vec<usize>>::new(), HashMap::new());
        let members = objects.iter().flat_map(|at| self.document.children(*at));
        for member in members.filter(|member| self.is_kept(*member)) {
            let index = *indexes
                .entry(self.document.name(member))
                .or_insert(groups.len());
            match groups.get_mut(index) {
                Some(group) => group.push(member),
                None => groups.push(vec![member]),
            }
        }
        groups
    }

    fn union_of_arrays(&mut self, arrays: &[usize]) -> Inferred<Schema> {
        let elements = self.kept_elements(arrays)?;
        let schema = if elements.is_empty() {
            Schema::String
        } else {
            self.union(elements)?
        };
        Ok(self.array_of(schema))
    }

    /// Returns the kept elements of `arrays`. Fails if an array has only elements that are discarded.
    fn kept_elements(&self, arrays: &[usize]) -> Inferred<Vec<usize>> {
        let mut elements = Vec::new();
        for &array in arrays {
            let before = elements.len();
            elements.extend(self.document.children(array).filter(|at| self.is_kept(*at)));
            if elements.len() == before && self.document.children(array).next().is_some() {
                return Err(NoSchema);
            }
        }
        Ok(elements)
    }

    fn array_of(&mut self, schema: Schema) -> Schema {
        self.fields.push(Field { member: 0, schema });
        Schema::Array(self.fields.len() as u32 - 1)
    }

    /// Infers the schema of a node. Returns `None` if the node is omitted from the output.
    fn node(&mut self, at: usize) -> Inferred<Option<Schema>> {
        Ok(match shallow_schema(self.document, at) {
            Schema::Bytes if self.nulls == Nulls::Ignore => None,
            Schema::Struct { .. } => Some(self.object(at)?),
            Schema::Array(_) => self.elements(at)?.map(|schema| self.array_of(schema)),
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
            Schema::Array(inner) => {
                self.is_partial |=
                    matches!(self.fields[inner as usize].schema, Schema::Struct { .. });
                Ok(Some(schema))
            }
            _ => Ok(Some(schema)),
        }
    }

    /// Returns a struct schema with the fields of `first` and of all `objects`. If a field has several
    /// schemas, Debezium 3.7 picks an arbitrary non-null one; this picks the one that keeps the most fields.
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
                self.is_partial |= index < self.open.len() && self.has_struct(field.schema);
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

    /// Returns whether a schema is a struct, or an array that contains structs.
    fn has_struct(&self, schema: Schema) -> bool {
        match schema {
            Schema::Array(element) => self.has_struct(self.fields[element as usize].schema),
            _ => matches!(schema, Schema::Struct { .. }),
        }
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
