//! Extracts an [`OutboxEvent`] from a pgoutput tuple, using the configured column mapping.
//!
//! A table is identified by its OID. A column is identified by its name in the latest Relation
//! message, because column indexes shift when a column is dropped.

use crate::core::wal::event_position::Lsn;
use crate::core::wal::pgoutput::{Relation, Tuple, Value};

/// The columns of one outbox table that hold an event's id, key, payload and headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mapping {
    pub schema: String,
    pub table: String,
    /// The table's OID when the publication definition was recorded.
    pub oid: u32,
    pub id: ColumnName,
    pub key: ColumnName,
    pub payload: ColumnName,
    /// The name and column of each header, in record order.
    pub headers: Vec<(String, ColumnName)>,
    /// The cutover state if the table is shared with pollers, or `None` if the stream publishes
    /// every row.
    pub shared: Option<SharedOwnership>,
}

impl Mapping {
    /// Returns the id, key and payload columns, followed by those of the headers.
    pub(in crate::core) fn columns(&self) -> impl Iterator<Item = &ColumnName> {
        [&self.id, &self.key, &self.payload]
            .into_iter()
            .chain(self.headers.iter().map(|(_, column)| column))
    }
}

/// The cutover state of an outbox table in which some rows are, or were, delivered by pollers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedOwnership {
    /// The ownership column, which marks each row as poller-owned or stream-owned.
    pub column: String,
    /// The cutover LSN: no poller-owned row was committed after it.
    pub fence: Lsn,
}

/// Whether the stream or the pollers deliver an outbox row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    /// The row is stream-owned.
    Us,
    /// The row was written during a handback. The pollers deliver it once the stream has published
    /// all earlier rows.
    Held,
    /// The row is poller-owned, and the pollers might already have delivered it.
    Pollers,
}

/// The value of the ownership column in a stream-owned row: a date that no poller writes. In a
/// timestamp column, the time of day is midnight.
pub const STREAM_OWNED: &str = "9000-01-01";
/// The value of the ownership column in a row that is held for the pollers during a handback.
pub const HELD_FOR_POLLERS: &str = "9000-01-02";

/// The alternative names of a column, in order of preference. A column that is renamed while the
/// slot has a backlog appears in the WAL under both names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ColumnName(pub Vec<String>);

impl ColumnName {
    pub fn new(name: &str) -> Self {
        ColumnName(vec![name.to_owned()])
    }

    /// Returns the index of the column in `relation`.
    pub(in crate::core) fn find(&self, relation: &Relation) -> Result<usize, BindError> {
        let position = |name: &String| {
            relation
                .columns
                .iter()
                .position(|column| column.name == *name)
        };
        self.0
            .iter()
            .find_map(position)
            .ok_or_else(|| BindError::NoColumn(self.clone()))
    }
}

impl std::fmt::Display for ColumnName {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(|name| format!("{name:?}"))).join(" or "))
    }
}

/// The id, key, payload and headers of one outbox row, borrowed from its pgoutput message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutboxEvent<'a> {
    pub id: Option<&'a [u8]>,
    pub key: Option<&'a [u8]>,
    pub payload: Option<&'a [u8]>,
    /// The headers in the order of [`Mapping::headers`]. The vector has spare capacity for the id
    /// header.
    pub headers: Vec<(&'a str, Option<&'a [u8]>)>,
}

impl OutboxEvent<'_> {
    /// Returns the first column whose value is not valid UTF-8. `mapping` must be the one that the
    /// event was extracted with.
    pub fn first_non_utf8_column<'a>(&self, mapping: &'a Mapping) -> Option<&'a ColumnName> {
        let values = [self.id, self.key, self.payload]
            .into_iter()
            .chain(self.headers.iter().map(|(_, value)| *value));
        let (column, _) = mapping
            .columns()
            .zip(values)
            .find(|(_, value)| str::from_utf8(value.unwrap_or_default()).is_err())?;
        Some(column)
    }
}

/// A mapping bound to the columns of one Relation message.
#[derive(Debug, Clone)]
pub struct Binding {
    pub(in crate::core) id: usize,
    pub(in crate::core) key: usize,
    payload: usize,
    /// The index of each header's column. Two headers may share a column.
    headers: Vec<usize>,
    /// The index of the ownership column, if the table is shared with pollers.
    shared: Option<usize>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindError {
    #[error("the table has no column {0}")]
    NoColumn(ColumnName),
    #[error(
        "the ownership column {0:?}, which shows whether the pollers or the worker publish a row, does not exist"
    )]
    NoOwner(String),
}

/// The OID of type `bytea`, from `pg_type.dat`.
pub(in crate::core) const BYTEA_OID: u32 = 17;
/// The index that stands for an optional column which the table lacks.
const MISSING: usize = usize::MAX;

impl Binding {
    /// Finds the mapping's columns in `relation`. Those of the first `optional` headers may be missing.
    pub(in crate::core) fn new(
        mapping: &Mapping,
        relation: &Relation,
        optional: usize,
    ) -> Result<Self, BindError> {
        let headers = mapping.headers.iter().enumerate().map(|(at, (_, column))| {
            match column.find(relation) {
                Err(_) if at < optional => Ok(MISSING),
                found => found,
            }
        });
        let owner = |SharedOwnership { column, .. }: &_| {
            ColumnName::new(column)
                .find(relation)
                .or(Err(BindError::NoOwner(column.clone())))
        };
        Ok(Binding {
            id: mapping.id.find(relation)?,
            key: mapping.key.find(relation)?,
            payload: mapping.payload.find(relation)?,
            headers: headers.collect::<Result<_, _>>()?,
            shared: mapping.shared.as_ref().map(owner).transpose()?,
        })
    }

    /// Returns whether the stream or the pollers deliver a row, according to its ownership column.
    pub fn owner(&self, tuple: &Tuple<'_>) -> Owner {
        let Some(at) = self.shared else {
            return Owner::Us;
        };
        match tuple.values().nth(at) {
            Some(Value::Text(day)) if day.starts_with(STREAM_OWNED.as_bytes()) => Owner::Us,
            Some(Value::Text(day)) if day.starts_with(HELD_FOR_POLLERS.as_bytes()) => Owner::Held,
            _ => Owner::Pollers,
        }
    }

    /// Extracts the event from a row's values, of which there must be one for each column.
    #[inline]
    pub(in crate::core) fn extract<'a>(
        &self,
        mapping: &'a Mapping,
        values: impl Iterator<Item = Option<&'a [u8]>>,
    ) -> OutboxEvent<'a> {
        let mut headers = Vec::with_capacity(mapping.headers.len() + 1);
        headers.extend(
            mapping
                .headers
                .iter()
                .map(|(name, _)| (name.as_str(), None)),
        );
        let mut event = OutboxEvent {
            id: None,
            key: None,
            payload: None,
            headers,
        };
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
