//! What the publication and its tables are, in enough detail to notice that they were changed, or
//! changed and changed back, between two looks.
//!
//! pgoutput reads the catalogs as they were when a row was written. A publication that did not
//! hold the table for a moment leaves rows out of the stream for good, on PostgreSQL 18 with a mere
//! warning. OIDs alone miss a change that is undone before the next look; the `xmin` of the catalog
//! rows does not.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use tokio_postgres::GenericClient;
use tokio_postgres::types::Json;

use crate::config::{Config, TableConfig};
use crate::error::{Error, Result};
use crate::postgres::sql_error;

mod difference;
mod suitable;

pub use difference::Difference;
pub(crate) use difference::is_made_anew;
pub(crate) use suitable::{Problem, check_table_kinds};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descriptor {
    pub publication: Option<Publication>,
    /// By configured name.
    pub tables: BTreeMap<String, Option<Table>>,
    /// Partitions at every level, by "table/OID". Kept when one is detached: its return is noticed.
    pub leaves: BTreeMap<String, Leaf>,
    /// Whether each table is meant to have a row filter, because other slots carry its other rows.
    #[serde(skip)]
    pub filtered: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Publication {
    pub oid: u32,
    pub xmin: String,
    pub insert: bool,
    pub update: bool,
    pub delete: bool,
    pub truncate: bool,
    pub via_root: bool,
    pub all_tables: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    pub oid: u32,
    /// `relkind`: r, or p for a partitioned table.
    pub kind: String,
    /// `relpersistence`: only p (permanent) is in the WAL.
    pub persistence: String,
    pub member: Option<Member>,
    /// Has children by INHERITS, which are published under their own names.
    pub children: bool,
    /// Is a partition or a child itself: its rows may come under the name of the root.
    pub child: bool,
}

/// The table's row in `pg_publication_rel`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub oid: u32,
    pub xmin: String,
    /// Has a row filter (PostgreSQL 15).
    pub filter: Option<String>,
    /// Has a column list (PostgreSQL 15).
    pub columns: Option<String>,
    /// The row excludes the table: `FOR ALL TABLES EXCEPT` (`prexcept` in the manual of PostgreSQL 19, "pg_publication_rel").
    /// The key is absent unless it is true, so that stored descriptors still compare equal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub excluded: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Leaf {
    /// `relkind`: r, or p for one that is partitioned itself. A foreign table is not in the WAL.
    pub kind: String,
    pub persistence: String,
    /// Of its row in `pg_inherits`: another one after a re-attach.
    pub xmin: String,
    /// Every row in it was streamed or is on record as not streamed: it was empty when it was first
    /// seen, or its rows were recorded then. Only in what is accepted.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub traced: bool,
}

/// An expression that gives the descriptor as jsonb. Parameters: `$1` publication (text), `$2`
/// schemas and `$3` tables (text arrays of one length).
///
/// Only catalogs are read, so any role may run it. `to_jsonb(row)` reads the columns that
/// PostgreSQL 14 does not have yet.
pub(crate) const DESCRIPTOR_SQL: &str = "
jsonb_build_object(
  'publication', (
    SELECT jsonb_build_object('oid', p.oid::bigint, 'xmin', p.xmin::text, 'insert', p.pubinsert,
             'update', p.pubupdate, 'delete', p.pubdelete, 'truncate', p.pubtruncate,
             'via_root', p.pubviaroot, 'all_tables', p.puballtables)
    FROM pg_publication p WHERE p.pubname = $1::text),
  'tables', (
    SELECT jsonb_object_agg(w.schema || '.' || w.name,
      CASE WHEN c.oid IS NOT NULL THEN
        jsonb_build_object('oid', c.oid::bigint, 'kind', c.relkind, 'persistence', c.relpersistence,
          'children', c.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits i WHERE i.inhparent = c.oid),
          'child', EXISTS (SELECT FROM pg_inherits i WHERE i.inhrelid = c.oid),
          'member', (SELECT jsonb_build_object('oid', r.oid::bigint, 'xmin', r.xmin::text,
                              'filter', to_jsonb(r)->>'prqual', 'columns', to_jsonb(r)->>'prattrs')
                            || CASE WHEN to_jsonb(r)->>'prexcept' = 'true' THEN jsonb_build_object('excluded', true) ELSE '{}' END
                     FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
                     WHERE p.pubname = $1::text AND r.prrelid = c.oid)) END)
    FROM unnest($2::text[], $3::text[]) AS w(schema, name)
    LEFT JOIN (pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace)
           ON n.nspname = w.schema AND c.relname = w.name),
  'leaves', (
    WITH RECURSIVE tree AS (
      SELECT w.schema || '.' || w.name AS root, i.inhrelid, i.xmin::text AS xmin
      FROM unnest($2::text[], $3::text[]) AS w(schema, name)
      JOIN pg_namespace n ON n.nspname = w.schema
      JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name AND c.relkind = 'p'
      JOIN pg_inherits i ON i.inhparent = c.oid AND NOT i.inhdetachpending
      UNION ALL
      SELECT tree.root, i.inhrelid, i.xmin::text
      FROM tree JOIN pg_inherits i ON i.inhparent = tree.inhrelid AND NOT i.inhdetachpending)
    SELECT coalesce(jsonb_object_agg(tree.root || '/' || tree.inhrelid,
             jsonb_build_object('kind', c.relkind, 'persistence', c.relpersistence, 'xmin', tree.xmin)), '{}')
    FROM tree JOIN pg_class c ON c.oid = tree.inhrelid))";

/// Whether a change of the publication, of its tables' membership or of their partitions is still
/// under way: its commit may wait for synchronous replication, decoded already and not visible yet.
///
/// Such a change has put its transaction into the `xmax` of the rows it replaces; a lock on the
/// publication is not enough to go by, because `ALTER PUBLICATION ... SET (...)` takes none.
/// Parameters as for [`DESCRIPTOR_SQL`]. Must be a statement of its own, before the comparison.
pub(crate) const IN_FLIGHT_SQL: &str = "
WITH RECURSIVE horizon AS (SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint AS next),
wanted AS (
  SELECT c.oid FROM unnest($2::text[], $3::text[]) AS w(schema, name)
  JOIN pg_namespace n ON n.nspname = w.schema
  JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name),
tree AS (
  SELECT i.inhrelid, i.xmax FROM wanted JOIN pg_inherits i ON i.inhparent = wanted.oid
  UNION ALL
  SELECT i.inhrelid, i.xmax FROM tree JOIN pg_inherits i ON i.inhparent = tree.inhrelid),
touched AS (
  SELECT p.xmax::text::bigint AS xid FROM pg_publication p WHERE p.pubname = $1::text
  UNION ALL
  SELECT r.xmax::text::bigint FROM pg_publication_rel r JOIN pg_publication p ON p.oid = r.prpubid
  WHERE p.pubname = $1::text
  UNION ALL
  SELECT tree.xmax::text::bigint FROM tree),
widened AS (
  -- 32 bits to 64: the nearest to the next one. A running transaction may be newer than that, which
  -- is one after the newest that has ended.
  SELECT next + (xid - (next & 4294967295) + 6442450944) % 4294967296 - 2147483648 AS xid
  FROM touched, horizon WHERE xid <> 0)
SELECT EXISTS (SELECT FROM widened WHERE xid > 0 AND pg_xact_status(xid::text::xid8) = 'in progress')";

impl Descriptor {
    /// Whether the slot of a position with this description carries all of a table, as it is now.
    pub fn carries(&self, table: &Table) -> bool {
        let filter = |table: &Table| table.member.as_ref().and_then(|member| member.filter.clone());
        self.tables.values().flatten().any(|was| was.oid == table.oid && filter(was) == filter(table))
    }

    pub fn table(&self, name: &str) -> Option<&Table> {
        self.tables.get(name)?.as_ref()
    }

    /// The partitions of a table at every level: OID, key and leaf.
    pub fn leaves_of(&self, table: &str) -> impl Iterator<Item = (u32, &str, &Leaf)> {
        self.leaves.iter().filter_map(move |(key, leaf)| {
            let oid = key.strip_prefix(table)?.strip_prefix('/')?.parse().ok()?;
            Some((oid, key.as_str(), leaf))
        })
    }

    /// Every row that is in the partitions now is delivered, still to come in the stream, or on record.
    pub fn trace(mut self) -> Self {
        self.leaves.values_mut().for_each(|leaf| leaf.traced = true);
        self
    }

    /// Whether one table is in both.
    pub fn shares_table(&self, other: &Descriptor) -> bool {
        let oids = |descriptor: &Descriptor| {
            descriptor.tables.values().flatten().map(|table| table.oid).collect::<BTreeSet<_>>()
        };
        !oids(self).is_disjoint(&oids(other))
    }
}

impl Publication {
    fn operations(&self) -> String {
        let all = [
            ("insert", self.insert),
            ("update", self.update),
            ("delete", self.delete),
            ("truncate", self.truncate),
        ];
        let names: Vec<&str> = all.into_iter().filter(|(_, on)| *on).map(|(name, _)| name).collect();
        if names.is_empty() { "nothing".to_owned() } else { names.join(", ") }
    }
}

impl Leaf {
    /// Whether it is the same partition, never detached since.
    pub fn is_same(&self, now: &Leaf) -> bool {
        (&self.kind, &self.persistence, &self.xmin) == (&now.kind, &now.persistence, &now.xmin)
    }

    fn is_logged(&self) -> bool {
        matches!(self.kind.as_str(), "r" | "p") && self.persistence == "p"
    }
}

/// The parameters of [`DESCRIPTOR_SQL`] after the publication.
pub(crate) fn table_parameters(tables: &[TableConfig]) -> (Vec<String>, Vec<String>) {
    tables.iter().map(|t| (t.schema.clone(), t.table.clone())).unzip()
}

/// Reads what the publication and the configured tables are now.
pub(crate) async fn describe(client: &impl GenericClient, config: &Config) -> Result<Descriptor> {
    let (schemas, tables) = table_parameters(&config.tables);
    let sql = format!("SELECT {DESCRIPTOR_SQL}");
    let row = client
        .query_one(&sql, &[&config.postgres.publication, &schemas, &tables])
        .await
        .map_err(|e| sql_error("could not read the publication definition", e))?;
    let Json(now): Json<Descriptor> = row.try_get(0).map_err(|e| Error::bug("could not parse the publication definition").because(e))?;
    Ok(Descriptor { filtered: config.postgres.row_filter, ..now })
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn descriptor() -> Descriptor {
        let publication = Publication {
            oid: 1,
            xmin: "700".into(),
            insert: true,
            update: false,
            delete: false,
            truncate: false,
            via_root: true,
            all_tables: false,
        };
        let member = Member { oid: 2, xmin: "700".into(), filter: None, columns: None, excluded: false };
        let table = Table {
            oid: 3,
            kind: "p".into(),
            persistence: "p".into(),
            member: Some(member),
            children: false,
            child: false,
        };
        let leaf = Leaf { kind: "r".into(), persistence: "p".into(), xmin: "690".into(), traced: true };
        Descriptor {
            publication: Some(publication),
            tables: [("public.o".to_owned(), Some(table))].into(),
            leaves: [("public.o/4".to_owned(), leaf)].into(),
            filtered: false,
        }
    }

    #[test]
    fn a_table_with_another_filter_was_not_carried_whole() {
        let accepted = descriptor();
        let mut table = accepted.table("public.o").unwrap().clone();
        assert!(accepted.carries(&table));
        table.member.as_mut().unwrap().filter = Some("even".into());
        assert!(!accepted.carries(&table));
        assert!(!accepted.carries(&Table { oid: 9, ..descriptor().table("public.o").unwrap().clone() }));
    }
}
