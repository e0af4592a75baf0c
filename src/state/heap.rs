//! Lists the physical tables that store the rows of an outbox table.

use std::collections::BTreeMap;

use tokio_postgres::GenericClient;

use crate::config::TableConfig;
use crate::error::{Error, Result};
use crate::postgres::catalog::delayed;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::sql_error;
use crate::state::position::PositionRow;

/// A relation that stores rows: an unpartitioned outbox table, or a leaf partition of one.
#[derive(Debug, Clone)]
pub(crate) struct Heap {
    pub oid: u32,
    /// The OID of the outbox table, under which `outbox_tailer.not_streamed` records ids.
    pub root: u32,
    /// The relation's name, quoted for SQL.
    pub name: String,
    /// The relation's size in pages.
    pub pages: u32,
    /// The partition's key in the publication definition, or `None` for an unpartitioned table.
    leaf: Option<String>,
    is_delayed: Option<String>,
}

impl Heap {
    /// Returns the heaps of an outbox table, ordered by name. Fails if the table does not exist.
    pub(crate) async fn of(
        client: &impl GenericClient,
        table: &TableConfig,
        now: &Descriptor,
    ) -> Result<Vec<Self>> {
        let name = table.name();
        let missing = || Error::usage(table.not_found());
        let described = now.table(&name).ok_or_else(missing)?;
        let mut leaves: BTreeMap<u32, Option<String>> = BTreeMap::new();
        if described.kind == "p" {
            leaves.extend(
                now.partitions_of(&name)
                    .filter(|(_, _, leaf)| leaf.kind == "r")
                    .map(|(oid, key, _)| (oid, Some(key.to_owned()))),
            );
        } else {
            leaves.insert(described.oid, None);
        }
        let sql = "SELECT oid, oid::regclass::text, pg_relation_size(oid) / current_setting('block_size')::bigint
                   FROM pg_class WHERE oid = ANY ($1::oid[]) ORDER BY 2";
        let oids: Vec<u32> = leaves.keys().copied().collect();
        let rows = client.query(sql, &[&oids]).await;
        let rows =
            rows.map_err(|e| sql_error("could not read the partitions of the outbox table", e))?;
        let members = MemberSql::read(client, table).await?;
        let is_delayed = delayed::condition(client, table, &members).await?;
        let heap = |row: &tokio_postgres::Row| {
            let oid = row.get(0);
            Some(Heap {
                oid,
                root: described.oid,
                name: row.get(1),
                pages: u32::try_from(row.get::<_, Option<i64>>(2)?).unwrap_or(u32::MAX),
                leaf: leaves.get(&oid).cloned().flatten(),
                is_delayed: is_delayed.clone(),
            })
        };
        rows.iter()
            .map(|row| heap(row).ok_or_else(missing))
            .collect()
    }

    /// Returns whether the slot must have streamed every row of this heap, except those recorded as
    /// not streamed.
    pub(crate) fn is_traced(&self, accepted: &PositionRow, now: &Descriptor) -> bool {
        let is_carried = accepted
            .descriptor
            .tables
            .values()
            .flatten()
            .any(|table| table.oid == self.root);
        let is_traced = |leaf: &String| {
            now.leaves
                .get(leaf)
                .is_some_and(|now| accepted.traces(leaf, now))
        };
        is_carried && self.leaf.as_ref().is_none_or(is_traced)
    }

    /// Returns the SQL condition, never NULL, for a row that is meant for later.
    pub(crate) fn is_delayed(&self) -> &str {
        self.is_delayed.as_deref().unwrap_or("false")
    }

    pub(crate) fn is_partition(&self) -> bool {
        self.leaf.is_some()
    }
}
