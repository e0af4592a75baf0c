//! The tables in which the rows of an outbox lie.

use std::collections::BTreeMap;

use tokio_postgres::GenericClient;

use crate::catalog::descriptor::Descriptor;
use crate::config::TableConfig;
use crate::error::{Error, Result};
use crate::ownership::OwnerColumn;
use crate::postgres::sql_error;
use crate::state::position::PositionRow;

/// What holds rows: a plain outbox table, or a partition of one.
#[derive(Debug, Clone)]
pub(crate) struct Heap {
    pub oid: u32,
    /// The outbox table, under which ids are on record.
    pub root: u32,
    /// Its name, for a statement.
    pub name: String,
    /// Its id column and that one's type, for a statement.
    pub id: String,
    pub id_type: String,
    /// Its size.
    pub pages: u32,
    /// Its key in [`Descriptor::leaves`]; `None` for a plain table.
    leaf: Option<String>,
    /// Tells the rows of pollers; `None`: there are none.
    pub shared: Option<OwnerColumn>,
}

impl Heap {
    /// The heaps of a table, partitions by name.
    ///
    /// # Errors
    /// A mistake when the table or its id column is not there.
    pub(crate) async fn of(
        client: &impl GenericClient,
        table: &TableConfig,
        now: &Descriptor,
    ) -> Result<Vec<Self>> {
        let name = table.name();
        let missing =
            || Error::mistake(format!("table {name} does not exist, or has no column {}", table.id));
        let described = now.table(&name).ok_or_else(missing)?;
        let mut leaves: BTreeMap<u32, Option<String>> = BTreeMap::new();
        if described.kind == "p" {
            leaves.extend(
                now.leaves_of(&name)
                    .filter(|(_, _, leaf)| leaf.kind == "r")
                    .map(|(oid, key, _)| (oid, Some(key.to_owned()))),
            );
        } else {
            leaves.insert(described.oid, None);
        }
        let sql = "SELECT c.oid, c.oid::regclass::text, id.name, id.type,
                          pg_relation_size(c.oid) / current_setting('block_size')::bigint
                   FROM pg_class c
                   LEFT JOIN LATERAL (
                     SELECT quote_ident(a.attname) AS name, format_type(a.atttypid, a.atttypmod) AS type
                     FROM pg_attribute a
                     WHERE a.attrelid = c.oid AND a.attname::text = ANY ($2::text[]) AND NOT a.attisdropped
                     ORDER BY array_position($2::text[], a.attname::text) LIMIT 1) id ON true
                   WHERE c.oid = ANY ($1::oid[]) ORDER BY 2";
        let oids: Vec<u32> = leaves.keys().copied().collect();
        let rows = client.query(sql, &[&oids, &table.id.0]).await;
        let rows = rows.map_err(|e| sql_error("could not read the partitions of the outbox table", e))?;
        let shared = OwnerColumn::of(client, described.oid).await?;
        let heap = |row: &tokio_postgres::Row| {
            let oid = row.get(0);
            Some(Heap {
                oid,
                root: described.oid,
                name: row.get(1),
                id: row.get::<_, Option<String>>(2)?,
                id_type: row.get::<_, Option<String>>(3)?,
                pages: u32::try_from(row.get::<_, Option<i64>>(4)?).unwrap_or(u32::MAX),
                leaf: leaves.get(&oid).cloned().flatten(),
                shared: shared.clone(),
            })
        };
        rows.iter().map(|row| heap(row).ok_or_else(missing)).collect()
    }

    /// Whether the slot of a position must have carried every row that is not on record.
    pub(crate) fn is_traced(&self, accepted: &PositionRow, now: &Descriptor) -> bool {
        let is_carried = accepted.descriptor.tables.values().flatten().any(|table| table.oid == self.root);
        let is_traced = |leaf: &String| now.leaves.get(leaf).is_some_and(|now| accepted.traces(leaf, now));
        is_carried && self.leaf.as_ref().is_none_or(is_traced)
    }

    pub(crate) fn is_partition(&self) -> bool {
        self.leaf.is_some()
    }
}
