//! Derives values from the members of a row's JSON columns. The router appends them to the row, so
//! a member can be used wherever a column can.
//!
//! `postgres::catalog::members` computes the same values in SQL, for the commands that select stored rows.

use std::borrow::Cow;
use std::ops::Range;

use crate::core::convert::{self, ConvertError, JsonObject, JsonValue};
use crate::core::outbox::{BYTEA_OID, BindError, ColumnName};
use crate::core::pgoutput::{Column, Relation};
use crate::core::quote;
use crate::core::router::Unpublishable;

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
        let value = match parse(column) {
            Ok(object) => self.read(|path| object.as_ref()?.get(path), &mut None),
            Err(_) => self.read_beyond_limits(column),
        };
        value.map(Cow::into_owned)
    }

    /// Returns the member's value in a column that exceeds the parser's limits. The event is
    /// unpublishable, but PostgreSQL can still read its id. It must be skipped under that id, or
    /// `prune` would take its row for a published one.
    fn read_beyond_limits<'a>(&self, column: Option<&'a [u8]>) -> Option<Cow<'a, [u8]>> {
        self.read(|path| JsonValue::beyond_limits(column?, path), &mut None)
    }

    /// Returns the member's value in PostgreSQL's text format. If the value is invalid, `problem`
    /// is set to the end of a sentence about the member.
    fn read<'a>(
        &self,
        get: impl Fn(&[String]) -> Option<JsonValue<'a>>,
        problem: &mut Option<String>,
    ) -> Option<Cow<'a, [u8]>> {
        let mut values = self.paths.iter().filter_map(|path| get(path));
        let (json, text) = values.find_map(|value| Some((value.json(), value.text()?)))?;
        let mut invalid = |what: &str| {
            *problem = Some(format!("{what}: {}", convert::excerpt(json)));
        };
        match self.kind {
            MemberType::Json => Some(Cow::Borrowed(json)),
            // The event's id and key are stored as text when it is reported, and must match what
            // SQL computes for its row.
            MemberType::Text if text.contains(&0) => {
                invalid("contains a NUL character");
                let replaced = |byte: &u8| if *byte == 0 { b'?' } else { *byte };
                Some(text.iter().map(replaced).collect())
            }
            MemberType::Text => Some(text),
            MemberType::Bigint => {
                let number = bigint(&text);
                if number.is_none() {
                    invalid("is not a 64-bit integer");
                }
                number.map(|number| number.to_string().into_bytes().into())
            }
            MemberType::Base64 => {
                let bytes = convert::decode_base64(&text).filter(|_| json.starts_with(b"\""));
                if bytes.is_none() {
                    invalid("is not a base64 string");
                }
                bytes.map(|bytes| bytea(&bytes).into())
            }
        }
    }
}

/// Parses a column's value. NULL and JSON's null have no members.
fn parse(column: Option<&[u8]>) -> Result<Option<JsonObject<'_>>, ConvertError> {
    let text = column.filter(|text| text.trim_ascii() != b"null");
    text.map(JsonObject::parse).transpose()
}

fn bigint(text: &[u8]) -> Option<i64> {
    let digits = text.strip_prefix(b"-").unwrap_or(text);
    if digits.len() > 19 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Returns the text output of a `bytea`.
fn bytea(bytes: &[u8]) -> Vec<u8> {
    const HEX: &[u8; 16] = b"0123456789abcdef";
    let digits = |byte: &u8| [byte >> 4, byte & 15].map(|digit| HEX[usize::from(digit)]);
    let digits = bytes.iter().flat_map(digits);
    b"\\x".iter().copied().chain(digits).collect()
}

/// A table's members and its condition for delayed rows, bound to one Relation message.
pub(super) struct BoundMembers {
    /// Each member, with the index of its column.
    members: Vec<(Member, Option<usize>)>,
    /// The member that is the payload and nothing else. If it cannot be read, its whole column
    /// takes its place, so that the dead letter has the event's content.
    payload: Option<usize>,
    /// The condition, with the index of its column among the row's columns and members.
    delayed: Option<(Delayed, usize)>,
    column_count: usize,
}

/// The members of one row.
#[derive(Default)]
pub(super) struct MemberValues {
    bytes: Vec<u8>,
    ranges: Vec<Option<Range<usize>>>,
    /// The first reason why the event is unpublishable.
    problem: Option<String>,
    /// Whether the row has a JSON object in which no path of the payload exists.
    pub lacks_payload: bool,
}

impl BoundMembers {
    /// Binds the members, and returns them with a relation that has a further column for each.
    /// `payload` names the member that is only used as the payload, if there is one.
    pub(super) fn bind(
        members: &[Member],
        payload: Option<&str>,
        delayed: Option<&Delayed>,
        relation: &Relation,
    ) -> Result<(Self, Relation), BindError> {
        let find = |column: &ColumnName, relation: &Relation| {
            let position = |name: &String| relation.columns.iter().position(|c| c.name == *name);
            let at = column.0.iter().find_map(position);
            at.ok_or_else(|| BindError::NoColumn(column.clone()))
        };
        let mut extended = relation.clone();
        // A member hides a column of the same name. No configured name can contain NUL.
        for column in &mut extended.columns {
            if members.iter().any(|member| member.name == column.name) {
                column.name.push('\0');
            }
        }
        let mut bound = Vec::new();
        for member in members {
            let at = member.column.as_ref().map(|column| find(column, relation));
            bound.push((member.clone(), at.transpose()?));
            extended.columns.push(Column {
                name: member.name.clone(),
                type_oid: member.kind.type_oid(),
            });
        }
        let delayed = match delayed {
            Some(delayed) => Some((delayed.clone(), find(&delayed.column, &extended)?)),
            None => None,
        };
        let bound = BoundMembers {
            members: bound,
            payload: members.iter().position(|m| Some(&*m.name) == payload),
            delayed,
            column_count: relation.columns.len(),
        };
        Ok((bound, extended))
    }

    /// Returns the value of one member. `column` returns a value of the row by its index.
    pub(super) fn one<'a>(
        &self,
        index: usize,
        column: impl Fn(usize) -> Option<&'a [u8]>,
    ) -> Option<Vec<u8>> {
        let (member, at) = &self.members[index];
        member.value_in(at.and_then(column))
    }

    /// Reads all members of a row into `values`, parsing each JSON column once.
    pub(super) fn read<'a>(
        &self,
        column: impl Fn(usize) -> Option<&'a [u8]>,
        values: &mut MemberValues,
    ) {
        values.bytes.clear();
        values.ranges.clear();
        values.problem = None;
        values.lacks_payload = false;
        let mut objects = Vec::new();
        for (index, (member, at)) in self.members.iter().enumerate() {
            let (Some(name), Some(at)) = (&member.column, *at) else {
                values.push(None);
                continue;
            };
            let parsed = objects.iter().position(|(known, _)| *known == at);
            let parsed = parsed.unwrap_or_else(|| {
                objects.push((at, parse(column(at))));
                objects.len() - 1
            });
            let mut problem = None;
            let mut value = match &objects[parsed].1 {
                Ok(None) => None,
                Ok(Some(object)) => {
                    let value = member.read(|path| object.get(path), &mut problem);
                    if value.is_none() && self.payload == Some(index) {
                        let mut paths = member.paths.iter();
                        values.lacks_payload = paths.all(|path| object.get(path).is_none());
                    }
                    value
                }
                Err(why) => {
                    problem = Some(format!("cannot be read, because the column {why}"));
                    member.read_beyond_limits(column(at))
                }
            };
            if let Some(problem) = problem {
                let problem = format!("member {:?} of column {name} {problem}", member.name);
                values.problem.get_or_insert(problem);
                if self.payload == Some(index) {
                    value = column(at).map(|whole| match member.kind {
                        MemberType::Base64 => Cow::Owned(bytea(whole)),
                        _ => Cow::Borrowed(whole),
                    });
                }
            }
            values.push(value.as_deref());
        }
        if let Some((delayed, at)) = &self.delayed {
            let value = match at.checked_sub(self.column_count) {
                Some(member) => values.iter().nth(member).flatten(),
                None => column(*at),
            };
            let problem = value.and_then(|value| delayed.problem(value));
            values.problem = values.problem.take().or(problem);
        }
    }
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
        self.bytes.extend_from_slice(value.unwrap_or_default());
        self.ranges.push(value.map(|_| from..self.bytes.len()));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Option<&[u8]>> {
        let ranges = self.ranges.iter().cloned();
        ranges.map(|range| range.map(|range| &self.bytes[range]))
    }

    /// Returns why the event is unpublishable, if a member is invalid or the row is delayed.
    pub(super) fn problem(&self) -> Option<Unpublishable> {
        self.problem.clone().map(Unpublishable::Refused)
    }
}
