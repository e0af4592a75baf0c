//! Relation + tuple → [`OutboxEvent`], by the configured mapping.
//!
//! A table is known by its OID, a column by its name in the latest Relation message (positions shift when a
//! column is dropped).

use crate::core::pgoutput::{Relation, Tuple, Value};
use crate::core::place::Lsn;

/// How the rows of one outbox table become events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    pub schema: String,
    pub table: String,
    /// OID of the table that the publication held when it was described.
    pub oid: u32,
    pub id: ColumnName,
    pub key: ColumnName,
    pub payload: ColumnName,
    /// In the order in which they go into the record.
    pub headers: Vec<(String, ColumnName)>,
    /// `None`: every row is ours.
    pub shared: Option<Shared>,
}

/// A table of which pollers deliver a part, or have done so.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Shared {
    /// The column in which each row says who delivers it.
    pub column: String,
    /// No row of the pollers was committed after it.
    pub fence: Lsn,
}

/// Who delivers a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    Us,
    /// The pollers, once we have finished.
    Held,
    /// The pollers; they may have done so.
    Pollers,
}

/// What the column says in a row of ours, and in one that is held: days that no poller writes. A time that
/// follows is midnight.
pub const OURS: &str = "9000-01-01";
pub const HELD: &str = "9000-01-02";

/// The names that a column may have, best first: a rename under a backlog needs both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnName(pub Vec<String>);

impl ColumnName {
    pub fn new(name: &str) -> Self {
        ColumnName(vec![name.to_owned()])
    }
}

impl std::fmt::Display for ColumnName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?}", self.0.first().map_or("", String::as_str))?;
        self.0.iter().skip(1).try_for_each(|name| write!(f, " or {name:?}"))
    }
}

/// One row of an outbox table, borrowed from the message it came in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxEvent<'a> {
    pub id: Option<&'a [u8]>,
    pub key: Option<&'a [u8]>,
    pub payload: Option<&'a [u8]>,
    /// As in [`Mapping::headers`], with room for one more.
    pub headers: Vec<(&'a str, Option<&'a [u8]>)>,
}

impl OutboxEvent<'_> {
    /// The first column whose value is no UTF-8, by the mapping that the event was picked with.
    pub fn no_text<'a>(&self, mapping: &'a Mapping) -> Option<&'a ColumnName> {
        let fixed = [(&mapping.id, self.id), (&mapping.key, self.key), (&mapping.payload, self.payload)];
        let headers = mapping.headers.iter().zip(&self.headers);
        let headers = headers.map(|((_, column), (_, value))| (column, *value));
        let is_text = |value: Option<&[u8]>| value.is_none_or(|value| std::str::from_utf8(value).is_ok());
        fixed.into_iter().chain(headers).find(|(_, value)| !is_text(*value)).map(|(column, _)| column)
    }
}

/// A mapping bound to the columns of one Relation message.
#[derive(Debug, Clone)]
pub struct Binding {
    /// The number of columns.
    width: usize,
    pub(super) id: usize,
    pub(super) key: usize,
    payload: usize,
    /// Position of each header's column; two headers may share one.
    headers: Vec<usize>,
    /// Position of the column that says who delivers the row.
    shared: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindError {
    #[error("the table has no column {0}")]
    NoColumn(ColumnName),
    #[error("the ownership column {0:?}, which marks each row as poller-owned or stream-owned, does not exist")]
    NoOwner(String),
    #[error("column {0:?} has type bytea, which cannot be published as text")]
    Bytea(String),
}

/// `pg_type.dat`: bytea.
pub(super) const BYTEA_OID: u32 = 17;
/// Of a column that is missing.
const NOWHERE: usize = usize::MAX;

impl Binding {
    /// # Errors
    /// [`BindError`] when a configured column is missing, or of a type that has no text.
    pub fn new(mapping: &Mapping, relation: &Relation) -> Result<Self, BindError> {
        let binding = Self::with_missing(mapping, relation, &[])?;
        let is_used = |at: &usize| {
            [binding.id, binding.key, binding.payload].contains(at) || binding.headers.contains(at)
        };
        match (0..binding.width).filter(is_used).find(|at| relation.columns[*at].type_oid == BYTEA_OID) {
            Some(at) => Err(BindError::Bytea(relation.columns[at].name.clone())),
            None => Ok(binding),
        }
    }

    /// `may_miss`: by header, whether its column may be missing.
    pub(super) fn with_missing(
        mapping: &Mapping,
        relation: &Relation,
        may_miss: &[bool],
    ) -> Result<Self, BindError> {
        let find = |column: &ColumnName| {
            let position = |name: &String| relation.columns.iter().position(|c| c.name == *name);
            column.0.iter().find_map(position).ok_or_else(|| BindError::NoColumn(column.clone()))
        };
        let id = find(&mapping.id)?;
        let key = find(&mapping.key)?;
        let payload = find(&mapping.payload)?;
        let header = |(at, (_, column)): (usize, &(String, ColumnName))| match find(column) {
            Err(_) if may_miss.get(at) == Some(&true) => Ok(NOWHERE),
            found => found,
        };
        let headers = mapping.headers.iter().enumerate().map(header).collect::<Result<_, _>>()?;
        let owner = |Shared { column, .. }: &Shared| {
            let at = relation.columns.iter().position(|c| c.name == *column);
            at.ok_or_else(|| BindError::NoOwner(column.clone()))
        };
        let shared = mapping.shared.as_ref().map(owner).transpose()?;
        Ok(Binding { width: relation.columns.len(), id, key, payload, headers, shared })
    }

    /// Who delivers a row.
    pub fn owner(&self, tuple: &Tuple<'_>) -> Owner {
        let Some(at) = self.shared else { return Owner::Us };
        match tuple.values().nth(at) {
            Some(Value::Text(day)) if day.starts_with(OURS.as_bytes()) => Owner::Us,
            Some(Value::Text(day)) if day.starts_with(HELD.as_bytes()) => Owner::Held,
            _ => Owner::Pollers,
        }
    }

    /// Picks the event out of a row, with the mapping that the binding was made of; `None` when the row has another number of columns than the
    /// Relation message told.
    pub fn event<'a>(&self, mapping: &'a Mapping, tuple: &Tuple<'a>) -> Option<OutboxEvent<'a>> {
        (tuple.len() == self.width).then(|| self.pick(mapping, tuple.values().map(Value::text)))
    }

    /// Picks the event out of a row's values, of which there must be one for each column.
    #[inline]
    pub(super) fn pick<'a>(
        &self,
        mapping: &'a Mapping,
        values: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> OutboxEvent<'a> {
        let mut headers = Vec::with_capacity(mapping.headers.len() + 1);
        headers.extend(mapping.headers.iter().map(|(name, _)| (name.as_str(), None)));
        let mut event = OutboxEvent { id: None, key: None, payload: None, headers };
        for (at, value) in values.enumerate() {
            let Some(text) = value else { continue };
            if at == self.id {
                event.id = Some(text);
            }
            if at == self.key {
                event.key = Some(text);
            }
            if at == self.payload {
                event.payload = Some(text);
            }
            for ((_, header), &column) in event.headers.iter_mut().zip(&self.headers) {
                if column == at {
                    *header = Some(text);
                }
            }
        }
        event
    }
}
