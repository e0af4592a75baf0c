//! Completes a parked copy with the columns that were added to its table after it was parked.

use tokio_postgres::{Client, Row};

use crate::core::event::Outbox;
use crate::core::outbox::ColumnName;
use crate::core::pgoutput::{Column, Message, Value, decode, encode};

pub(super) struct TableColumn {
    column: Column,
    /// The value in rows that are older than the column, if `is_known`.
    value: Option<String>,
    is_known: bool,
}

/// Reads a table's columns from the catalog, because the worker's role need not be able to read the rows.
///
/// ADD COLUMN keeps a constant default in `attmissingval` until the table is rewritten (PostgreSQL manual, "pg_attribute").
/// Without that, the value is known only if the column has no default of any kind.
pub(super) async fn read(
    client: &Client,
    table: u32,
) -> Result<Vec<TableColumn>, tokio_postgres::Error> {
    let sql = "SELECT attname::text, atttypid, array_to_string(attmissingval, ''),
                      atthasmissing OR NOT (atthasdef OR attnotnull OR typdefault IS NOT NULL)
               FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
               WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";
    let column = |row: &Row| TableColumn {
        column: Column {
            name: row.get(0),
            type_oid: row.get(1),
        },
        value: row.get(2),
        is_known: row.get(3),
    };
    Ok(client
        .query(sql, &[&table])
        .await?
        .iter()
        .map(column)
        .collect())
}

/// Appends to a Relation and an Insert message the required columns that they lack. Returns the first one whose value is not
/// certain, and then changes nothing.
pub(super) fn fill(
    relation: &mut Vec<u8>,
    insert: &mut Vec<u8>,
    table: &[TableColumn],
    outbox: &Outbox,
) -> Option<ColumnName> {
    let (Ok(Message::Relation(mut copy)), Ok(Message::Insert { new, .. })) =
        (decode(relation), decode(insert))
    else {
        return None;
    };
    let added = match table.split_at_checked(copy.columns.len()) {
        Some((old, added))
            if old
                .iter()
                .zip(&copy.columns)
                .all(|(now, then)| now.column.name == then.name) =>
        {
            added
        }
        _ => &[], // a column of the copy is missing, so a new column might be that one renamed
    };
    // A default cannot stand in for the id, key or payload that the event was written with.
    let is_usable = |added: &&TableColumn| {
        added.is_known
            && ![&outbox.id, &outbox.key, &outbox.payload]
                .iter()
                .filter_map(|own| outbox.member(own).map_or(Some(*own), |m| m.column.as_ref()))
                .any(|own| own.0.contains(&added.column.name))
    };
    let mut values = Vec::new();
    for (names, may_miss) in outbox.columns() {
        if may_miss
            || copy
                .columns
                .iter()
                .any(|column| names.0.contains(&column.name))
        {
            continue;
        }
        let found = names
            .0
            .iter()
            .find_map(|name| added.iter().find(|added| added.column.name == *name));
        let Some(found) = found.filter(is_usable) else {
            return Some(names);
        };
        copy.columns.push(found.column.clone());
        values.push(found.value.as_deref().map(str::as_bytes));
    }
    if !values.is_empty() {
        let stored = new.values().map(|value| {
            if let Value::Text(text) = value {
                Some(text)
            } else {
                None
            }
        });
        let mut filled = Vec::new();
        encode::insert(copy.oid, stored.chain(values), &mut filled);
        *insert = filled;
        *relation = copy.encode();
    }
    None
}
