//! Computes the fingerprint that identifies a stored event's record: a hash of its topic, key and
//! id, as the worker encodes them.

use std::borrow::Cow;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Row;

use crate::core::convert::{self, Column, Format, Written};
use crate::core::event::NullKey;
use crate::core::outbox::ColumnName;
use crate::core::{Outbox, Source};
use crate::stored::rows::StoredTable;
use crate::stored::topic_events::{Digest, fingerprint};

/// Computes record fingerprints for the rows of one table, without building whole records.
pub(crate) struct Fingerprinter {
    outbox: Outbox,
    has_ids: bool,
    id: Column,
    key: Column,
    /// Reusable buffers for the encoded id and key.
    buffers: [Vec<u8>; 2],
}

impl Fingerprinter {
    pub(crate) fn new(source: &Source) -> Self {
        let find = |names: &ColumnName| {
            let found = names
                .0
                .iter()
                .find_map(|name| source.columns.iter().find(|c| c.name == *name));
            found.cloned().unwrap_or_default()
        };
        let Source {
            outbox, columns, ..
        } = source;
        Fingerprinter {
            has_ids: outbox.has_ids(columns),
            id: find(&outbox.id),
            key: find(&outbox.key),
            outbox: outbox.clone(),
            buffers: Default::default(),
        }
    }

    /// Returns whether the table's records carry an event id by which they can be found.
    pub(crate) fn has_ids(&self) -> bool {
        self.has_ids
    }

    /// Returns the SQL select list that [`Fingerprinter::read`] needs: the key, the id, then the
    /// topic columns.
    pub(crate) fn columns(&self, table: &StoredTable) -> Vec<String> {
        let topic = self
            .outbox
            .topic
            .columns()
            .map(|column| format!("r.{}", escape_identifier(column)));
        [table.key.clone(), table.id.clone()]
            .into_iter()
            .chain(topic)
            .collect()
    }

    /// Returns the topic and the fingerprint of a row's record, or `None` if the row is
    /// unpublishable. `first` is the index in `row` of the first of [`Fingerprinter::columns`].
    pub(crate) fn read(&mut self, row: &Row, first: usize) -> Option<(Cow<'_, str>, Digest)> {
        let Fingerprinter {
            outbox,
            id,
            key,
            buffers: [id_buffer, key_buffer],
            ..
        } = self;
        let value = |at: usize| row.get::<_, Option<&[u8]>>(first + at);
        if value(1).is_none() || (value(0).is_none() && outbox.null_key == NullKey::Refuse) {
            return None;
        }
        let topic = outbox.topic.topic((2..).map(value)).ok()?;
        let key = encode(outbox.key_form, key, value(0), key_buffer)?;
        let id = encode(outbox.header_form, id, value(1), id_buffer)?;
        let label = fingerprint(&topic, key, id);
        Some((topic, label))
    }
}

/// Encodes a value as it would appear in a record. Returns `None` if it cannot be converted to that
/// format.
fn encode<'a>(
    format: Format,
    column: &Column,
    value: Option<&'a [u8]>,
    buffer: &'a mut Vec<u8>,
) -> Option<Option<&'a [u8]>> {
    buffer.clear();
    match convert::write(format, column, value, buffer).ok()? {
        Written::Null => Some(None),
        Written::AsIs => Some(value),
        Written::Appended => Some(Some(buffer)),
    }
}
