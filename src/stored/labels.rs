//! What the record of a stored event is found by: its topic, its key and its id, in the bytes that the worker writes.

use std::borrow::Cow;

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Row;

use crate::core::convert::{self, Column, Form, Written};
use crate::core::event::NullKey;
use crate::core::outbox::ColumnName;
use crate::core::{Outbox, Source};
use crate::stored::rows::Stored;
use crate::stored::topic_events::{Digest, label};

/// Writes of the rows of a table only what their records are found by.
pub(crate) struct Labels {
    outbox: Outbox,
    has_ids: bool,
    id: Column,
    key: Column,
    /// Room for both.
    made: [Vec<u8>; 2],
}

impl Labels {
    pub(crate) fn of(source: &Source) -> Self {
        let find = |names: &ColumnName| {
            let found = names.0.iter().find_map(|name| source.columns.iter().find(|c| c.name == *name));
            found.cloned().unwrap_or_default()
        };
        let Source { outbox, columns, .. } = source;
        Labels {
            has_ids: outbox.has_ids(columns),
            id: find(&outbox.id),
            key: find(&outbox.key),
            outbox: outbox.clone(),
            made: Default::default(),
        }
    }

    /// Whether a record can be found by its id at all.
    pub(crate) fn has_ids(&self) -> bool {
        self.has_ids
    }

    /// Returns the columns that [`Labels::read`] needs, for a statement: key and id come first.
    pub(crate) fn columns(&self, table: &Stored) -> Vec<String> {
        let topic = self.outbox.topic.columns().map(|column| format!("r.{}", escape_identifier(column)));
        [table.key.clone(), table.id.clone()].into_iter().chain(topic).collect()
    }

    /// The topic of a row's record, and what it is found by there; `None` where it cannot be published as it is. `first`: the
    /// place of the first of the columns.
    pub(crate) fn read(&mut self, row: &Row, first: usize) -> Option<(Cow<'_, str>, Digest)> {
        let Labels { outbox, id, key, made: [made_id, made_key], .. } = self;
        let value = |at: usize| row.get::<_, Option<&[u8]>>(first + at);
        if value(1).is_none() || (value(0).is_none() && outbox.null_key == NullKey::Refuse) {
            return None;
        }
        let topic = outbox.topic.topic((2..).map(value)).ok()?;
        let key = written(outbox.key_form, key, value(0), made_key)?;
        let id = written(outbox.header_form, id, value(1), made_id)?;
        let label = label(&topic, key, id);
        Some((topic, label))
    }
}

/// `None`: it has no such form.
fn written<'a>(
    form: Form,
    column: &Column,
    value: Option<&'a [u8]>,
    made: &'a mut Vec<u8>,
) -> Option<Option<&'a [u8]>> {
    made.clear();
    match convert::write(form, column, value, made).ok()? {
        Written::Null => Some(None),
        Written::AsIs => Some(value),
        Written::Appended => Some(Some(made)),
    }
}
