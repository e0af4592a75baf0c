//! Lists the physical tables that store the rows of an outbox table.

use std::collections::BTreeMap;

use tokio_postgres::GenericClient;

use crate::catalog::delayed;
use crate::catalog::descriptor::Descriptor;
use crate::catalog::members::MemberSql;
use crate::config::TableConfig;
use crate::core::member::MemberType;
use crate::error::{Error, Result};
use crate::ownership::OwnerColumn;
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
    /// The SQL expression for the event id, on the alias `r`.
    pub id: String,
    /// The name of the id's column or member.
    pub id_name: String,
    pub id_type: String,
    /// The relation's size in pages.
    pub pages: u32,
    /// The partition's key in the publication definition, or `None` for an unpartitioned table.
    leaf: Option<String>,
    /// The ownership column, or `None` if the table is not shared with pollers.
    pub owner_column: Option<OwnerColumn>,
    is_delayed: Option<String>,
}

impl Heap {
    /// Returns the heaps of an outbox table, ordered by name. Fails if the table or its id column
    /// does not exist.
    pub(crate) async fn of(
        client: &impl GenericClient,
        table: &TableConfig,
        now: &Descriptor,
    ) -> Result<Vec<Self>> {
        let name = table.name();
        let missing = || {
            Error::usage(table.with_preset_hint(
                &table.id,
                format!("table {name} does not exist, or has no column {}", table.id),
            ))
        };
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
        let sql = "SELECT c.oid, c.oid::regclass::text, id.name, id.type,
                          pg_relation_size(c.oid) / current_setting('block_size')::bigint
                   FROM pg_class c
                   LEFT JOIN LATERAL (
                     SELECT a.attname::text AS name, format_type(a.atttypid, a.atttypmod) AS type
                     FROM pg_attribute a
                     WHERE a.attrelid = c.oid AND a.attname::text = ANY ($2::text[]) AND NOT a.attisdropped
                     ORDER BY array_position($2::text[], a.attname::text) LIMIT 1) id ON true
                   WHERE c.oid = ANY ($1::oid[]) ORDER BY 2";
        let oids: Vec<u32> = leaves.keys().copied().collect();
        let rows = client.query(sql, &[&oids, &table.id.0]).await;
        let rows =
            rows.map_err(|e| sql_error("could not read the partitions of the outbox table", e))?;
        let shared = OwnerColumn::of(client, described.oid).await?;
        let members = MemberSql::read(client, table).await?;
        let is_delayed = delayed::condition(client, table, &members).await?;
        let heap = |row: &tokio_postgres::Row| {
            let oid = row.get(0);
            let (id_name, id_type) = match table.member(&table.id) {
                Some(id) if id.kind == MemberType::Bigint => (id.name.clone(), "bigint"),
                Some(id) => (id.name.clone(), "text"),
                None => (row.get::<_, Option<_>>(2)?, row.get::<_, Option<_>>(3)?),
            };
            Some(Heap {
                oid,
                root: described.oid,
                name: row.get(1),
                id: members.value(&id_name),
                id_name,
                id_type: id_type.to_owned(),
                pages: u32::try_from(row.get::<_, Option<i64>>(4)?).unwrap_or(u32::MAX),
                leaf: leaves.get(&oid).cloned().flatten(),
                owner_column: shared.clone(),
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
