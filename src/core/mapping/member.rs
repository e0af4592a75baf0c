//! Derives values from the members of a row's JSON columns. The router appends them to the row, so
//! a member can be used wherever a column can. A key that has a template follows them.
//!
//! `postgres::catalog::members` computes the same values in SQL, for the commands that select stored rows.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use crate::core::formats::bytes::{self, count_digits};
use crate::core::formats::convert::{ConvertError, JsonObject, JsonValue};
use crate::core::mapping::key_template::KeyTemplate;
use crate::core::mapping::outbox_event::{BYTEA_OID, BindError, ColumnName};
use crate::core::text::quote;
use crate::core::wal::pgoutput::{Column, Relation, texts};

/// A named value inside a column that holds a JSON object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    pub name: String,
    /// The column that holds the object. Without one, the member is always NULL.
    pub column: Option<ColumnName>,
    /// The paths to try, each with one name for each level of nesting. The first that leads to a
    /// value other than null is used.
    pub paths: Vec<Vec<String>>,
    pub kind: MemberType,
}

/// How a member's JSON value becomes a column value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(
    feature = "worker",
    derive(serde::Deserialize),
    serde(rename_all = "snake_case")
)]
pub enum MemberType {
    /// A string's content, or the JSON text of any other value, as with PostgreSQL's `->>`.
    #[default]
    Text,
    /// A 64-bit integer, which may be written as a string.
    Bigint,
    /// The JSON text, in which a string keeps its quotes.
    Json,
    /// The bytes that a string encodes in base64.
    Base64,
}

/// Identifies the rows that are meant to be published later, which the worker cannot wait for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delayed {
    pub column: ColumnName,
    /// The column's values that mark such a row. If there are none, every value but NULL does.
    pub values: Vec<String>,
}

impl MemberType {
    /// Returns the OID of the corresponding column type, from `pg_type.dat`.
    pub fn type_oid(self) -> u32 {
        match self {
            MemberType::Text => 25,
            MemberType::Bigint => 20,
            MemberType::Json => 114,
            MemberType::Base64 => BYTEA_OID,
        }
    }
}

impl Member {
    /// Returns the key of a table that has no key column.
    pub fn no_key() -> Self {
        Member {
            name: "(no key)".to_owned(),
            column: None,
            paths: Vec::new(),
            kind: MemberType::Text,
        }
    }

    /// Returns the member's value in PostgreSQL's text format, given the text of its column. A
    /// value that cannot be read is `None`.
    pub fn value_in(&self, column: Option<&[u8]>) -> Option<Vec<u8>> {
        self.read(column, &parse(column), &mut None)
            .map(Cow::into_owned)
    }

    /// Returns the member's value in PostgreSQL's text format, given its column's text and that text
    /// parsed. If the value is invalid, `problem` is set to the end of a sentence about the member.
    fn read<'a>(
        &self,
        column: Option<&'a [u8]>,
        parsed: &Parsed<'a>,
        problem: &mut Option<String>,
    ) -> Option<Cow<'a, [u8]>> {
        *problem = parsed
            .as_ref()
            .err()
            .map(|why| format!("cannot be read, because the column {why}"));
        let mut values = self.paths.iter().filter_map(|path| match parsed {
            Ok(object) => object.as_ref()?.get(path),
            // In a column that exceeds the parser's limits, PostgreSQL can still read the event's id.
            // The event must be skipped under that id, or `prune` would take its row for a published one.
            Err(_) => JsonValue::beyond_limits(column?, path),
        });
        let (json, text) = values.find_map(|json| Some((json, json.text()?)))?;
        let mut invalid = |what: &str| {
            problem.get_or_insert(what.to_owned());
            None
        };
        match self.kind {
            MemberType::Json => Some(json.0.into()),
            // The event's id and key are stored as text when it is reported, and must match what
            // SQL computes for its row.
            MemberType::Text if text.contains(&0) => {
                invalid("contains a NUL character");
                Some(
                    text.iter()
                        .map(|byte| if *byte == 0 { b'?' } else { *byte })
                        .collect(),
                )
            }
            MemberType::Text => Some(text),
            MemberType::Bigint => bigint(&text).or_else(|| invalid("is not a 64-bit integer")),
            MemberType::Base64 => json
                .base64()
                .map(|bytes| bytea(&bytes))
                .or_else(|| invalid("is not a base64 string")),
        }
    }
}

/// A parsed column. NULL and JSON's null have no members.
type Parsed<'a> = Result<Option<JsonObject<'a>>, ConvertError>;

fn parse(column: Option<&[u8]>) -> Parsed<'_> {
    let text = column.filter(|text| text.trim_ascii() != b"null");
    text.map(|text| JsonObject::parse(text, true)).transpose()
}

/// Returns the text output of the `bigint` that `text` denotes.
fn bigint<'a>(text: &[u8]) -> Option<Cow<'a, [u8]>> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    let number: i64 = bytes::parse(text)
        .filter(|_| digits.len() <= 19 && count_digits(digits) == digits.len())?;
    Some(number.to_string().into_bytes().into())
}

/// Returns the text output of a `bytea`.
fn bytea<'a>(bytes: &[u8]) -> Cow<'a, [u8]> {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let digits = |byte: &u8| [byte >> 4, byte & 15].map(|digit| HEX[usize::from(digit)]);
    let digits = bytes.iter().flat_map(digits);
    b"\\x".iter().copied().chain(digits).collect()
}

const PAYLOAD_IS_MISSING: &str =
    "is missing, although it is the payload (missing_columns = \"ignore\" publishes a null value)";

/// A table's members, its key's template and its condition for delayed rows, bound to one Relation message.
pub(in crate::core) struct BoundMembers {
    /// Each member, with the index of its column.
    members: Vec<(Member, Option<usize>)>,
    /// The member that is the payload and nothing else. If it cannot be read, its whole column
    /// takes its place, so that the dead letter has the event's content.
    payload: Option<usize>,
    /// Whether an object without that member has a null payload, instead of being unpublishable.
    may_lack_payload: bool,
    /// The template, with the index of each of its columns among the row's columns and members.
    key: Option<(KeyTemplate, Vec<usize>)>,
    /// The condition, with the index of its column among the row's columns and members.
    delayed: Option<(Delayed, usize)>,
    column_count: usize,
}

/// The members of one row.
#[derive(Default)]
pub(in crate::core) struct MemberValues {
    bytes: Vec<u8>,
    ranges: Vec<Option<Range<usize>>>,
    /// The first reason why the event is unpublishable.
    pub problem: Option<String>,
    /// Whether the row has a JSON object in which no path of the payload exists.
    pub lacks_payload: bool,
}

impl BoundMembers {
    /// Binds the members and the `key`, and adds a column for each to `relation`. `payload` is the member
    /// that is only used as the payload, if there is one. Returns `None` if there is nothing to bind.
    pub(in crate::core) fn bind(
        members: &[Member],
        payload: Option<&Member>,
        may_lack_payload: bool,
        key: Option<KeyTemplate>,
        delayed: Option<&Delayed>,
        relation: &mut Relation,
    ) -> Result<Option<Box<Self>>, BindError> {
        let (column_count, mut bound) = (relation.columns.len(), Vec::new());
        for member in members {
            bound.push((
                member.clone(),
                member
                    .column
                    .as_ref()
                    .map(|column| column.find(relation))
                    .transpose()?,
            ));
        }
        // A member hides a column of the same name. No configured name can contain NUL.
        for column in &mut relation.columns {
            if members.iter().any(|member| member.name == column.name) {
                column.name.push('\0');
            }
        }
        relation.columns.extend(members.iter().map(|member| Column {
            name: member.name.clone(),
            type_oid: member.kind.type_oid(),
        }));
        let key = key.map(|key| bind_key(key, relation)).transpose()?;
        let is_needed = !members.is_empty() || key.is_some() || delayed.is_some();
        let bound = BoundMembers {
            members: bound,
            key,
            payload: members.iter().position(|member| Some(member) == payload),
            may_lack_payload,
            delayed: delayed.cloned().zip(
                delayed
                    .map(|delayed| delayed.column.find(relation))
                    .transpose()?,
            ),
            column_count,
        };
        Ok(is_needed.then(|| bound.into()))
    }

    /// Returns the value of one member, or of the key that follows them. `column` returns a value of
    /// the row by its index.
    pub(in crate::core) fn one<'a>(
        &self,
        index: usize,
        column: impl Fn(usize) -> Option<&'a [u8]>,
    ) -> Option<Vec<u8>> {
        if let Some((member, at)) = self.members.get(index) {
            return member.value_in(at.and_then(column));
        }
        let mut values = MemberValues::default();
        self.read(column, &mut values);
        values.get(index).map(Vec::from)
    }

    /// Reads all members of a row into `values`, parsing each JSON column once.
    #[inline(never)]
    pub(in crate::core) fn read<'a>(
        &self,
        column: impl Fn(usize) -> Option<&'a [u8]>,
        values: &mut MemberValues,
    ) {
        values.bytes.clear();
        values.ranges.clear();
        (values.problem, values.lacks_payload) = (None, false);
        let mut objects = BTreeMap::new();
        for (index, (member, at)) in self.members.iter().enumerate() {
            let (text, mut problem) = (at.and_then(&column), None);
            let parsed = objects.entry(at).or_insert_with(|| parse(text));
            let mut value = member.read(text, parsed, &mut problem);
            let is_payload = self.payload == Some(index);
            if is_payload && let (None, None, Ok(Some(object))) = (&problem, &value, &parsed) {
                values.lacks_payload = member.paths.iter().all(|path| object.get(path).is_none());
                if values.lacks_payload && !self.may_lack_payload {
                    problem = Some(PAYLOAD_IS_MISSING.into());
                }
            }
            if let (Some(problem), Some(name)) = (problem, &member.column) {
                values.problem.get_or_insert(format!(
                    "member {:?} of column {name} {problem}",
                    member.name
                ));
                if is_payload {
                    value = text.map(|whole| {
                        if member.kind == MemberType::Base64 {
                            bytea(whole)
                        } else {
                            whole.into()
                        }
                    });
                }
            }
            values.push(value.as_deref());
        }
        if let Some((template, parts)) = &self.key {
            let parts = parts.iter().map(|at| self.value(*at, &column, values));
            let key = key_of(template, parts);
            values.push(key.as_deref());
        }
        if let (Some((delayed, at)), None) = (&self.delayed, &values.problem) {
            let value = self.value(*at, &column, values);
            values.problem = value.and_then(|value| delayed.problem(value));
        }
    }

    /// Returns the value at an index among the row's columns and members.
    fn value<'a: 'v, 'v>(
        &self,
        at: usize,
        column: impl Fn(usize) -> Option<&'a [u8]>,
        members: &'v MemberValues,
    ) -> Option<&'v [u8]> {
        match at.checked_sub(self.column_count) {
            Some(member) => members.get(member),
            None => column(at),
        }
    }
}

/// Finds the template's columns in `relation`, and adds the key's own column.
fn bind_key(
    template: KeyTemplate,
    relation: &mut Relation,
) -> Result<(KeyTemplate, Vec<usize>), BindError> {
    let find = |name: &String| ColumnName::new(name).find(relation);
    let parts = template
        .columns()
        .iter()
        .map(find)
        .collect::<Result<_, _>>()?;
    relation.columns.push(Column {
        name: template.name().to_owned(),
        type_oid: MemberType::Text.type_oid(),
    });
    Ok((template, parts))
}

/// Builds a key. If a part cannot be converted to UTF-8, the whole key is marked as such a value.
fn key_of<'a>(
    template: &KeyTemplate,
    parts: impl Iterator<Item = Option<&'a [u8]>> + Clone,
) -> Option<Vec<u8>> {
    let key = template.key(parts.clone().map(|part| part.map(texts::unmarked)))?;
    let is_marked = parts
        .flatten()
        .any(|part| texts::unmarked(part).len() < part.len());
    Some(if is_marked { texts::marked(&key) } else { key })
}

impl Delayed {
    fn problem(&self, value: &[u8]) -> Option<String> {
        let mut listed = self.values.iter();
        let is_listed = listed.any(|listed| comparable(listed.as_bytes()) == comparable(value));
        (self.values.is_empty() || is_listed).then(|| {
            format!(
                "the event is meant for later ({} is {}), and the worker cannot delay it; before you skip it, make sure that something else will send it",
                self.column,
                quote::value(&String::from_utf8_lossy(value))
            )
        })
    }
}

/// Removes the padding of a `char(n)`, and spells a boolean as PostgreSQL prints it.
fn comparable(value: &[u8]) -> &[u8] {
    match value.trim_ascii_end() {
        b"true" => b"t",
        b"false" => b"f",
        other => other,
    }
}

impl MemberValues {
    fn push(&mut self, value: Option<&[u8]>) {
        let from = self.bytes.len();
        self.bytes.extend(value.unwrap_or_default());
        self.ranges.push(value.and(Some(from..self.bytes.len())));
    }

    fn get(&self, index: usize) -> Option<&[u8]> {
        Some(&self.bytes[self.ranges[index].clone()?])
    }

    pub(in crate::core) fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        self.ranges
            .iter()
            .map(|range| Some(&self.bytes[range.clone()?]))
    }
}
