//! Completes a parked copy with the columns that were added to its table after it was parked.

use tokio_postgres::{Client, Row};

use crate::core::event::Outbox;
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
pub(super) async fn read(client: &Client, table: u32) -> Result<Vec<TableColumn>, tokio_postgres::Error> {
    let sql = "SELECT attname::text, atttypid, array_to_string(attmissingval, ''),
                      atthasmissing OR NOT (atthasdef OR attnotnull OR typdefault IS NOT NULL)
               FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
               WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";
    let column = |row: &Row| TableColumn {
        column: Column { name: row.get(0), type_oid: row.get(1) },
        value: row.get(2),
        is_known: row.get(3),
    };
    Ok(client.query(sql, &[&table]).await?.iter().map(column).collect())
}

/// Appends to a Relation and an Insert message each required column that they lack, if its value is certain.
pub(super) fn fill(relation: &mut Vec<u8>, insert: &mut Vec<u8>, table: &[TableColumn], outbox: &Outbox) {
    let (Ok(Message::Relation(mut copy)), Ok(Message::Insert { new, .. })) =
        (decode(relation), decode(insert))
    else {
        return;
    };
    // If a column of the copy is gone, one that looks new may be that column renamed.
    let Some((old, added)) = table.split_at_checked(copy.columns.len()) else { return };
    if old.iter().zip(&copy.columns).any(|(now, then)| now.column.name != then.name) {
        return;
    }
    let mut values: Vec<_> =
        new.values().map(|value| if let Value::Text(text) = value { Some(text) } else { None }).collect();
    for (names, may_miss) in outbox.columns() {
        if may_miss || copy.columns.iter().any(|column| names.0.contains(&column.name)) {
            continue;
        }
        // A default cannot stand in for the id, key or payload that the event was written with.
        let is_usable = |added: &&TableColumn| {
            added.is_known
                && ![&outbox.id, &outbox.key, &outbox.payload]
                    .iter()
                    .any(|own| own.0.contains(&added.column.name))
        };
        let found = names.0.iter().find_map(|name| added.iter().find(|added| added.column.name == *name));
        if let Some(added) = found.filter(is_usable) {
            copy.columns.push(added.column.clone());
            values.push(added.value.as_deref().map(str::as_bytes));
        }
    }
    if values.len() > old.len() {
        let mut filled = Vec::new();
        encode::insert(copy.oid, values.into_iter(), &mut filled);
        *insert = filled;
        *relation = copy.encode();
    }
}
