//! Captures the definition of the publication and its tables, in enough detail to detect a change
//! between two reads even if it was reverted.
//!
//! pgoutput uses the catalogs as they were when a row was written. If a table is briefly missing
//! from the publication, the rows written meanwhile are never streamed, and PostgreSQL 18 only logs
//! a warning. OIDs do not reveal a change that was reverted before the next read, but the `xmin` of
//! the catalog rows does.

use std::collections::{BTreeMap, HashSet};

use postgres_protocol::escape::escape_literal;
use serde::{Deserialize, Serialize};
use tokio_postgres::types::Json;

use crate::config::{Config, TableConfig};
use crate::core::Diagnostic;
use crate::core::quote::quoted_identifier;
use crate::error::{Error, Result};
use crate::postgres::Query;
use crate::postgres::xid::nearest_full_xid;

mod difference;
mod validation;

pub use difference::DescriptorDiff;
pub(crate) use difference::{Rename, is_recreated};
pub(crate) use validation::{Defect, PublicationProblem, check_table_kinds};

/// A snapshot of the catalog entries of the publication and the outbox tables. The position row
/// stores the accepted one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Descriptor {
    pub publication: Option<PublicationDefinition>,
    /// The outbox tables by configured name. The value is `None` if the table does not exist.
    pub tables: BTreeMap<String, Option<TableDefinition>>,
    /// The partitions at every level, keyed by "table/OID". A detached partition keeps its entry,
    /// so that re-attaching it is detected. The key "/OID" only records that a table was a partition.
    pub leaves: BTreeMap<String, PartitionDefinition>,
    /// The id of each prefix whose logical decoding messages are published. These come from the
    /// configuration, because no catalog has them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub prefixes: BTreeMap<String, u32>,
    /// Whether each table is expected to have a row filter, because other slots publish its
    /// remaining rows.
    #[serde(skip)]
    pub filtered: bool,
    /// Each key of `tables`, in which either part may contain a dot, as a suggested SQL statement
    /// quotes it. It is not stored, because only the current definition is checked for problems.
    #[serde(skip)]
    quoted_names: BTreeMap<String, String>,
    /// Whether the server supports `FOR ALL TABLES EXCEPT` (PostgreSQL 19). It is not stored.
    #[serde(skip)]
    pub supports_except: bool,
    /// Why a table that is missing from the publication cannot join it while that includes updates.
    /// It is not stored.
    #[serde(skip)]
    pub unsuitable: Option<Diagnostic>,
    /// Whether the user has chosen to do without updates. It is not stored.
    #[serde(skip)]
    pub may_end_updates: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicationDefinition {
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
pub struct TableDefinition {
    pub oid: u32,
    /// `pg_class.relkind`: `r` for an ordinary table, `p` for a partitioned table.
    pub kind: String,
    /// `pg_class.relpersistence`. Only `p` (permanent) tables are WAL-logged.
    pub persistence: String,
    pub member: Option<PublicationMember>,
    /// Whether the table has INHERITS children, whose rows are published under their own names.
    pub children: bool,
    /// Whether the table is itself a partition or child, so that its rows might be published under
    /// the root table's name.
    pub child: bool,
}

/// The table's row in `pg_publication_rel`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicationMember {
    pub oid: u32,
    pub xmin: String,
    /// The table's row filter in the publication, if any (PostgreSQL 15 and later).
    pub filter: Option<String>,
    /// The table's column list in the publication, if any (PostgreSQL 15 and later).
    pub columns: Option<String>,
    /// Whether the row excludes the table with `FOR ALL TABLES EXCEPT` (`prexcept` in the manual of
    /// PostgreSQL 19, "pg_publication_rel"). The key is serialized only if true, so that stored
    /// descriptors still compare equal.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub excluded: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionDefinition {
    /// `pg_class.relkind`: `r`, or `p` if the partition is itself partitioned. A foreign table is
    /// not WAL-logged.
    pub kind: String,
    pub persistence: String,
    /// The `xmin` of the partition's row in `pg_inherits`, which changes when the partition is
    /// re-attached.
    pub xmin: String,
    /// Whether every row in the partition is accounted for: the partition was empty when first
    /// seen, or its existing rows were recorded as not streamed. Only the accepted descriptor has
    /// this flag set.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub traced: bool,
    /// The qualified name. A worker adds this and the fields below to the accepted descriptor, so
    /// that they are known after the partition is dropped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The latest Unix time at which the partition's time range can end, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ends_at: Option<i64>,
    /// Whether the partition was detached, and the position has passed all of its events.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_former: bool,
}

/// An SQL expression that returns the [`Descriptor`] as jsonb. `$1` is the publication (text); `$2`
/// and `$3` are the schema and table names (text arrays of equal length).
///
/// It reads only catalogs, so any role can run it. `to_jsonb(row)` accesses the columns that
/// PostgreSQL 14 lacks. Each table is looked up in a subquery of its own, because the plan of a join
/// can take quadratic time if many schemas have a table of the same name.
const DESCRIPTOR_SQL: &str = "
jsonb_build_object(
  'publication', (
    SELECT jsonb_build_object('oid', p.oid::bigint, 'xmin', p.xmin::text, 'insert', p.pubinsert,
             'update', p.pubupdate, 'delete', p.pubdelete, 'truncate', p.pubtruncate,
             'via_root', p.pubviaroot, 'all_tables', p.puballtables)
    FROM pg_publication p WHERE p.pubname = $1::text),
  'tables', (
    SELECT coalesce(jsonb_object_agg(w.schema || '.' || w.name,
      CASE WHEN c.oid IS NOT NULL THEN
        jsonb_build_object('oid', c.oid::bigint, 'kind', c.relkind, 'persistence', c.relpersistence,
          'children', c.relkind = 'r' AND EXISTS (SELECT FROM pg_inherits i WHERE i.inhparent = c.oid),
          'child', EXISTS (SELECT FROM pg_inherits i WHERE i.inhrelid = c.oid),
          'member', (SELECT jsonb_build_object('oid', r.oid::bigint, 'xmin', r.xmin::text,
                              'filter', r.fields->>'prqual', 'columns', r.fields->>'prattrs')
                            || CASE WHEN r.fields->>'prexcept' = 'true' THEN jsonb_build_object('excluded', true) ELSE '{}' END
                     FROM (SELECT r.oid, r.xmin, to_jsonb(r) AS fields FROM pg_publication_rel r WHERE r.prrelid = c.oid
                             AND r.prpubid = (SELECT p.oid FROM pg_publication p WHERE p.pubname = $1::text) LIMIT 1) r)) END), '{}')
    FROM unnest($2::text[], $3::text[]) AS w(schema, name)
    LEFT JOIN pg_namespace n ON n.nspname = w.schema
    LEFT JOIN LATERAL (SELECT c.oid, c.relkind, c.relpersistence FROM pg_class c WHERE c.relname = w.name AND c.relnamespace = n.oid LIMIT 1) c ON true),
  'leaves', (
    WITH RECURSIVE tree AS (
      SELECT w.schema || '.' || w.name AS root, i.inhrelid, i.xmin::text AS xmin
      FROM unnest($2::text[], $3::text[]) AS w(schema, name)
      JOIN pg_namespace n ON n.nspname = w.schema
      JOIN LATERAL (SELECT c.oid, c.relkind FROM pg_class c WHERE c.relname = w.name AND c.relnamespace = n.oid LIMIT 1) c ON c.relkind = 'p'
      JOIN pg_inherits i ON i.inhparent = c.oid AND NOT i.inhdetachpending
      UNION ALL
      SELECT tree.root, i.inhrelid, i.xmin::text
      FROM tree JOIN pg_inherits i ON i.inhparent = tree.inhrelid AND NOT i.inhdetachpending)
    SELECT coalesce(jsonb_object_agg(tree.root || '/' || tree.inhrelid,
             jsonb_build_object('kind', c.relkind, 'persistence', c.relpersistence, 'xmin', tree.xmin)), '{}')
    FROM tree JOIN pg_class c ON c.oid = tree.inhrelid))";

/// A query that returns whether a change to the publication, its table list or the partitions is
/// still in progress. A commit that waits for synchronous replication can be decoded before it is
/// visible.
///
/// The query checks the `xmax` of the catalog rows that such a change replaces. Checking locks is
/// not enough, because `ALTER PUBLICATION ... SET (...)` takes none on the publication. The
/// parameters are those of [`DESCRIPTOR_SQL`]. Run it as a separate statement, before comparing
/// descriptors.
pub(crate) fn ddl_in_progress_sql() -> String {
    let widened = nearest_full_xid("xid");
    format!("
WITH RECURSIVE wanted AS (
  SELECT c.oid FROM unnest($2::text[], $3::text[]) AS w(schema, name)
  JOIN pg_namespace n ON n.nspname = w.schema,
  LATERAL (SELECT c.oid FROM pg_class c WHERE c.relname = w.name AND c.relnamespace = n.oid LIMIT 1) c),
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
widened AS (SELECT {widened} AS xid FROM touched WHERE xid <> 0)
SELECT EXISTS (SELECT FROM widened WHERE xid > 0 AND pg_xact_status(xid::text::xid8) = 'in progress')")
}

impl Descriptor {
    /// Adds the quoted names of the tables that this definition was read for.
    pub(crate) fn with_quoted_names(mut self, tables: &[TableConfig]) -> Self {
        for table in tables {
            let parts = [&*table.schema, &table.table].map(quoted_identifier);
            self.quoted_names.insert(table.name(), parts.join("."));
        }
        self
    }

    /// Returns whether this descriptor includes `table` with the same row filter, so that its slot
    /// has streamed all rows that `table` now publishes.
    pub fn covers(&self, table: &TableDefinition) -> bool {
        self.by_oid(table.oid)
            .is_some_and(|was| was.filter() == table.filter())
    }

    pub(crate) fn has_row_filter(&self) -> bool {
        self.existing().any(|table| table.filter().is_some())
    }

    /// Returns whether the stream has updates that can be applied to its rows. With a row filter they
    /// cannot, because the filter can turn an UPDATE into an INSERT.
    pub(crate) fn has_updates(&self) -> bool {
        self.publication.as_ref().is_some_and(|it| it.update) && !self.has_row_filter()
    }

    fn existing(&self) -> impl Iterator<Item = &TableDefinition> {
        self.tables.values().flatten()
    }

    pub(crate) fn by_oid(&self, oid: u32) -> Option<&TableDefinition> {
        self.existing().find(|table| table.oid == oid)
    }

    pub(crate) fn table_oids(&self) -> Vec<u32> {
        self.existing().map(|table| table.oid).collect()
    }

    /// Returns the names of the tables for which `other` has no entry.
    pub(crate) fn tables_not_in(&self, other: &Self) -> impl Iterator<Item = &String> {
        self.tables
            .keys()
            .filter(|name| !other.tables.contains_key(*name))
    }

    pub fn table(&self, name: &str) -> Option<&TableDefinition> {
        self.tables.get(name)?.as_ref()
    }

    /// Returns the OID of a table, or a usage error if it does not exist.
    pub(crate) fn require_oid(&self, name: &str) -> Result<u32> {
        let missing = || Error::usage(format!("table {name} does not exist"));
        Ok(self.table(name).ok_or_else(missing)?.oid)
    }

    /// Returns a copy without the selected tables and their partitions.
    pub(crate) fn without(&self, is_omitted: impl Fn(&str) -> bool) -> Self {
        let mut rest = self.clone();
        rest.tables.retain(|name, _| !is_omitted(name));
        rest.leaves.retain(|leaf, _| !is_omitted(root_of(leaf)));
        rest
    }

    /// Copies the selected tables and their partitions from `other`.
    pub(crate) fn keep_from(&mut self, other: &Descriptor, is_kept: impl Fn(&str) -> bool) {
        let kept = other.without(|name| !is_kept(name));
        self.tables.extend(kept.tables);
        self.leaves.extend(kept.leaves);
    }

    /// Returns the partitions of `table` at every level, as (OID, map key, definition).
    pub fn partitions_of(
        &self,
        table: &str,
    ) -> impl Iterator<Item = (u32, &str, &PartitionDefinition)> {
        self.leaves.iter().filter_map(move |(key, leaf)| {
            let oid = key.strip_prefix(table)?.strip_prefix('/')?.parse().ok()?;
            Some((oid, key.as_str(), leaf))
        })
    }

    /// Returns the partitions that have left their table according to `now`, and whose events the
    /// position might not have passed, as (OID, map key, definition).
    pub(crate) fn departed_partitions(
        &self,
        now: &Descriptor,
    ) -> Vec<(u32, &str, &PartitionDefinition)> {
        let tables: HashSet<u32> = HashSet::from_iter(now.table_oids());
        let attached: HashSet<u32> = now.leaves.keys().filter_map(|key| oid_of(key)).collect();
        let departed = self.leaves.iter().filter_map(|(key, leaf)| {
            let (oid, root) = (oid_of(key)?, self.table(root_of(key))?);
            let is_read = attached.contains(&oid) || tables.contains(&oid);
            let has_left = tables.contains(&root.oid) && !is_read;
            (has_left && !leaf.is_former).then_some((oid, key.as_str(), leaf))
        });
        departed.collect()
    }

    /// Marks all partitions as accounted for: each row in them is published, still to be streamed,
    /// or recorded as not streamed.
    pub fn with_partitions_traced(mut self) -> Self {
        self.leaves.values_mut().for_each(|leaf| leaf.traced = true);
        self
    }

    /// Returns whether the two descriptors have a table in common.
    pub fn shares_table(&self, other: &Descriptor) -> bool {
        let oids: HashSet<u32> = HashSet::from_iter(other.table_oids());
        self.existing().any(|table| oids.contains(&table.oid))
    }
}

impl TableDefinition {
    pub(crate) fn filter(&self) -> Option<&String> {
        self.member.as_ref()?.filter.as_ref()
    }
}

impl PublicationDefinition {
    fn operations(&self) -> String {
        let all = [
            ("insert", self.insert),
            ("update", self.update),
            ("delete", self.delete),
            ("truncate", self.truncate),
        ];
        let names = Vec::from_iter(
            all.into_iter()
                .filter_map(|(name, is_on)| is_on.then_some(name)),
        );
        if names.is_empty() {
            "nothing".to_owned()
        } else {
            names.join(", ")
        }
    }
}

/// Returns the `publish` option of a publication that has only the operations that the worker uses.
pub(crate) fn publish_option(has_updates: bool) -> &'static str {
    if has_updates {
        "publish = 'insert, update'"
    } else {
        "publish = 'insert'"
    }
}

impl PartitionDefinition {
    /// Returns whether `now` is the same partition and has not been detached in between.
    pub fn is_same(&self, now: &PartitionDefinition) -> bool {
        (&self.kind, &self.persistence, &self.xmin) == (&now.kind, &now.persistence, &now.xmin)
    }

    fn problem_message(&self, name: &str) -> Option<String> {
        let is_logged = matches!(&*self.kind, "r" | "p") && self.persistence == "p";
        (!is_logged)
            .then(|| format!("partition {name} is not WAL-logged, so its rows are not replicated"))
    }
}

/// Returns the table's name in a key of [`Descriptor::leaves`].
fn root_of(leaf: &str) -> &str {
    leaf.rsplit_once('/').map_or(leaf, |(table, _)| table)
}

/// Returns the partition's OID in a key of [`Descriptor::leaves`].
fn oid_of(leaf: &str) -> Option<u32> {
    leaf.rsplit_once('/')?.1.parse().ok()
}

/// Returns parameters `$2` and `$3` of [`DESCRIPTOR_SQL`]: the schema names and the table names.
pub(crate) fn table_parameters(tables: &[TableConfig]) -> (Vec<String>, Vec<String>) {
    tables
        .iter()
        .map(|t| (t.schema.clone(), t.table.clone()))
        .unzip()
}

/// Returns [`DESCRIPTOR_SQL`] with the configured prefixes, as the position row stores them.
pub(crate) fn descriptor_with_prefixes_sql(config: &Config) -> String {
    if config.prefixes.is_empty() {
        return DESCRIPTOR_SQL.to_owned();
    }
    let prefixes = serde_json::json!({ "prefixes": config.prefix_ids() }).to_string();
    format!("{DESCRIPTOR_SQL} || {}::jsonb", escape_literal(&prefixes))
}

/// Reads the current definition of the publication and the configured tables.
pub(crate) async fn describe(client: &impl Query, config: &Config) -> Result<Descriptor> {
    let (schemas, tables) = table_parameters(&config.tables);
    let sql = format!(
        "SELECT {DESCRIPTOR_SQL}, current_setting('server_version_num')::integer >= 190000"
    );
    let (Json::<Descriptor>(now), supports_except) = client
        .one(
            "read the publication definition",
            &sql,
            &[&config.postgres.publication, &schemas, &tables],
        )
        .await?;
    Ok(Descriptor {
        filtered: config.postgres.row_filter,
        prefixes: config.prefix_ids(),
        supports_except,
        ..now.with_quoted_names(&config.tables)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    pub(crate) fn descriptor() -> Descriptor {
        let publication = PublicationDefinition {
            oid: 1,
            xmin: "700".into(),
            insert: true,
            update: false,
            delete: false,
            truncate: false,
            via_root: true,
            all_tables: false,
        };
        let member = PublicationMember {
            oid: 2,
            xmin: "700".into(),
            filter: None,
            columns: None,
            excluded: false,
        };
        let table = TableDefinition {
            oid: 3,
            kind: "p".into(),
            persistence: "p".into(),
            member: Some(member),
            children: false,
            child: false,
        };
        let leaf = PartitionDefinition {
            kind: "r".into(),
            persistence: "p".into(),
            xmin: "690".into(),
            traced: true,
            ..PartitionDefinition::default()
        };
        Descriptor {
            publication: Some(publication),
            tables: [("public.o".to_owned(), Some(table))].into(),
            leaves: [("public.o/4".to_owned(), leaf)].into(),
            prefixes: BTreeMap::new(),
            filtered: false,
            quoted_names: [("public.o".into(), r#""public"."o""#.into())].into(),
            supports_except: false,
            unsuitable: None,
            may_end_updates: false,
        }
    }

    #[test]
    fn a_table_with_another_filter_or_oid_is_not_covered() {
        let accepted = descriptor();
        let mut table = accepted.table("public.o").unwrap().clone();
        assert!(accepted.covers(&table));
        table.member.as_mut().unwrap().filter = Some("even".into());
        assert!(!accepted.covers(&table));
        assert!(!accepted.covers(&TableDefinition {
            oid: 9,
            ..descriptor().table("public.o").unwrap().clone()
        }));
    }
}
