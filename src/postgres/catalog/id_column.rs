//! Identifies the column from which a table's events take their ids, so that a replaced one is noticed
//! even if it has the old name.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::config::TableConfig;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::Xid;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IdColumn {
    pub table: u32,
    /// The column's name. For a member of a JSON column, a JSON array of that name and the member's paths.
    pub name: String,
    pub is_member: bool,
    /// The column's `attnum`.
    pub number: i16,
    pub kind: IdKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum IdKind {
    Number,
    Uuid,
    Other,
}

/// An [`IdColumn`] as it is now, with the last writers of its catalog rows.
pub(crate) struct PresentIdColumn {
    pub column: IdColumn,
    pub column_xmin: Xid,
    pub table_xmin: Xid,
}

impl IdColumn {
    /// Returns the column of each table, or `None` if the table or the column does not exist.
    pub(crate) async fn read(
        client: &impl Query,
        tables: &[TableConfig],
    ) -> Result<Vec<Option<PresentIdColumn>>> {
        let sql = "SELECT w.place, c.oid, a.attname::text, a.attnum, t.typcategory = 'N', 'uuid'::regtype IN (t.oid, t.typbasetype), a.xmin, c.xmin
                   FROM jsonb_array_elements($1) WITH ORDINALITY w (wanted, place)
                   JOIN pg_namespace n ON n.nspname = (wanted->>0)::name
                   JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = (wanted->>1)::name
                   CROSS JOIN jsonb_array_elements_text(wanted->2) WITH ORDINALITY candidate (name, rank)
                   JOIN pg_attribute a ON a.attrelid = c.oid AND a.attname = candidate.name::name AND a.attnum > 0 AND NOT a.attisdropped
                   JOIN pg_type t ON t.oid = a.atttypid
                   ORDER BY candidate.rank DESC";
        let wanted = tables.iter().map(|table| {
            let names = table.container(&table.id).map_or(&[][..], |names| &names.0);
            json!([table.schema, table.table, names])
        });
        let wanted = serde_json::Value::from_iter(wanted);
        let rows: Vec<tokio_postgres::Row> = client
            .rows("read the id columns of the outbox tables", sql, &[&wanted])
            .await?;
        let mut columns = Vec::from_iter(tables.iter().map(|_| None));
        // The first name that exists applies, so it is read last.
        for row in rows {
            let at = row.get::<_, i64>(0) as usize - 1;
            let (name, member): (String, _) = (row.get(2), tables[at].member(&tables[at].id));
            let column = IdColumn {
                table: row.get(1),
                name: member.map_or(name.clone(), |it| json!([name, it.paths]).to_string()),
                is_member: member.is_some(),
                number: row.get(3),
                kind: match (row.get(4), row.get(5)) {
                    (true, _) => IdKind::Number,
                    (_, true) => IdKind::Uuid,
                    _ => IdKind::Other,
                },
            };
            columns[at] = Some(PresentIdColumn {
                column,
                column_xmin: row.get(6),
                table_xmin: row.get(7),
            });
        }
        Ok(columns)
    }

    /// Returns the transaction that has last altered, renamed or dropped the column, unless its table is gone.
    pub(crate) async fn last_writer(&self, client: &impl Query) -> Result<Option<Xid>> {
        let sql = "SELECT xmin FROM pg_attribute WHERE attrelid = $1 AND attnum = $2";
        let what = "read the earlier id column of the outbox table";
        client
            .optional(what, sql, &[&self.table, &self.number])
            .await
    }

    /// Returns whether the rows have other ids than they had in the `earlier` column. A new name changes
    /// no id, and a cast at most its spelling. But no cast leads from a number to a UUID, or back.
    pub(crate) fn replaces(&self, earlier: &IdColumn) -> bool {
        use IdKind::{Number, Uuid};
        let is_another_column = match self.table == earlier.table {
            true if !self.is_member && !earlier.is_member => self.number != earlier.number,
            _ => self.name != earlier.name,
        };
        is_another_column || matches!((self.kind, earlier.kind), (Number, Uuid) | (Uuid, Number))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_column_or_a_uuid_for_a_number_replaces_the_ids() {
        let column = |table, name: &str, number, kind| IdColumn {
            table,
            name: name.to_owned(),
            is_member: false,
            number,
            kind,
        };
        let serial = column(1, "id", 1, IdKind::Number);
        assert!(column(1, "id", 5, IdKind::Number).replaces(&serial));
        assert!(column(1, "id", 1, IdKind::Uuid).replaces(&serial));
        assert!(column(2, "id", 1, IdKind::Uuid).replaces(&serial));
        assert!(!column(1, "renamed", 1, IdKind::Other).replaces(&serial));
        assert!(!column(2, "id", 5, IdKind::Number).replaces(&serial));
    }
}
