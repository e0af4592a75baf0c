//! Finds out whether a publication can include updates without the application noticing.
//!
//! PostgreSQL rejects every UPDATE of a table whose updates are published and that has no usable
//! replica identity (`CheckCmdReplicaIdentity` in `execReplication.c`).

use super::descriptor::{Descriptor, PublicationDefinition, publish_option, table_parameters};
use crate::config::{Config, TableConfig};
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Step, plural::counted};
use crate::error::{Result, declare_final_inserts};
use crate::postgres::{Query, apply, from_row};

/// The most partitions that one suggested command corrects.
const PARTITIONS_SHOWN: usize = 100;

/// Lists the tables and partitions whose Updates would fail, or would not identify their rows.
/// `$1` and `$2` name the outbox tables, which need not be in the publication yet.
///
/// A partition does not inherit its table's replica identity. Its part of the table's primary key can
/// be only a unique constraint, with another primary key or none. The last column is the identity
/// that such a partition needs.
const UNSUITABLE: &str = "
WITH RECURSIVE tree AS (
  SELECT c.oid AS root, c.oid FROM unnest($1::text[], $2::text[]) AS w(schema, name) JOIN pg_namespace n ON n.nspname = w.schema,
  LATERAL (SELECT c.oid FROM pg_class c WHERE c.relname = w.name AND c.relnamespace = n.oid AND c.relkind <> 'v' LIMIT 1) c
  UNION
  SELECT root, inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid),
identity AS MATERIALIZED (
  SELECT root, c.oid, c.relreplident AS kind, i.indexrelid, columns.names, columns.is_generated
  FROM tree JOIN pg_class c ON c.oid = tree.oid AND (c.oid = root OR c.relkind = 'r' AND c.relispartition)
  LEFT JOIN pg_index i ON i.indrelid = c.oid AND i.indimmediate AND i.indisvalid
    AND CASE c.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END,
  LATERAL (SELECT array_agg(attname ORDER BY attname) AS names, bool_or(attgenerated <> '') AS is_generated
           FROM pg_attribute WHERE attrelid = c.oid AND attnum > 0 AND NOT attisdropped
             AND (c.relreplident = 'f' OR attnum = ANY ((i.indkey::int2[])[0:i.indnkeyatts - 1]))) columns)
SELECT problem, it.oid::regclass::text,
       CASE WHEN root.kind = 'f' THEN 'FULL' ELSE coalesce(
         (SELECT 'USING INDEX ' || quote_ident(c.relname) FROM pg_partition_tree(root.indexrelid) part
          JOIN pg_index i ON i.indexrelid = part.relid JOIN pg_class c ON c.oid = part.relid
          WHERE i.indrelid = it.oid AND NOT i.indisprimary), 'DEFAULT') END
FROM identity it JOIN identity root ON root.oid = it.root AND root.root = it.root,
LATERAL (SELECT CASE
  WHEN it.oid <> it.root AND ((it.kind = 'f') <> (root.kind = 'f') OR it.names IS DISTINCT FROM root.names) THEN 'partition'
  WHEN it.names IS NOT NULL AND NOT it.is_generated THEN NULL
  WHEN it.kind = 'f' THEN 'generated'
  WHEN it.kind = 'd' THEN 'key'
  ELSE 'identity' END AS problem) found
WHERE problem IS NOT NULL ORDER BY it.oid <> it.root, 2";

/// Reads the [`PublicationUse`] of publication `$1`. `$2` and `$3` name the outbox tables. A
/// publication's other dependents than tables are schemas, whose future tables are unknown.
const PUBLICATION_USE: &str = "
SELECT pubname::text AS name, pubupdate AS has_updates, pubdelete AS has_deletes, pubtruncate AS has_truncates,
       pg_has_role(pubowner, 'USAGE') AS is_owned,
       puballtables
       OR EXISTS (SELECT FROM pg_publication_rel JOIN pg_class c ON c.oid = prrelid JOIN pg_namespace n ON n.oid = c.relnamespace
                  WHERE prpubid = p.oid AND (nspname::text, relname::text) NOT IN (SELECT * FROM unnest($2::text[], $3::text[])))
       OR EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_publication'::regclass AND refobjid = p.oid
                    AND classid <> 'pg_publication_rel'::regclass) AS has_other_tables
FROM pg_publication p WHERE pubname = $1::text";

/// Lists the tables whose UPDATE fails, each as a [`Failure`]. It covers the tables of publication `$1`,
/// and the outbox tables in any.
///
/// From version 18 on, a generated column in the identity must be published too.
/// A row filter may use only the identity's columns (`pub_rf_contains_invalid_column`).
const FAILING: &str = "
WITH published AS (
  SELECT t.pubname, p.pubdelete, to_jsonb(p)->>'pubgencols' AS generated, c.oid, n.nspname::text AS schema, c.relname::text AS name, c.relreplident,
    ARRAY(SELECT attname FROM pg_publication_rel r, regexp_matches(to_jsonb(r)->>'prqual', ':varattno ([0-9]+)', 'g') number, pg_attribute
          WHERE prpubid = p.oid AND prrelid = c.oid AND attrelid = c.oid AND attnum = number[1]::int2) AS filtered
  FROM pg_publication p JOIN pg_publication_tables t ON t.pubname = p.pubname
  JOIN pg_namespace n ON n.nspname = t.schemaname
  JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
  WHERE p.pubupdate OR p.pubdelete)
SELECT DISTINCT leaf.oid::regclass::text AS table, published.pubname::text AS publication, NOT published.pubdelete AS has_only_updates,
       filter.is_invalid AS is_filtered, published.relreplident = 'f' AND leaf.relreplident <> 'f' AS needs_full
FROM published
CROSS JOIN LATERAL (SELECT published.oid AS relid UNION SELECT relid::oid FROM pg_partition_tree(published.oid)) tree
JOIN pg_class leaf ON leaf.oid = tree.relid AND leaf.relkind = 'r'
LEFT JOIN pg_index i ON i.indrelid = leaf.oid AND i.indimmediate AND i.indisvalid
  AND CASE leaf.relreplident WHEN 'd' THEN i.indisprimary WHEN 'i' THEN i.indisreplident END
CROSS JOIN LATERAL (SELECT leaf.relreplident <> 'f' AND EXISTS (
  SELECT FROM pg_attribute WHERE attrelid = leaf.oid AND attname = ANY (filtered)
    AND attnum <> ALL ((indkey::int2[])[0:indnkeyatts - 1])) AS is_invalid) filter
WHERE (published.pubname = $1 OR (published.schema, published.name) IN (SELECT * FROM unnest($2::text[], $3::text[])))
  AND (filter.is_invalid OR leaf.relreplident <> 'f' AND i.indrelid IS NULL OR EXISTS (
    SELECT FROM pg_attribute WHERE attrelid = leaf.oid AND NOT attisdropped AND attgenerated::text NOT IN ('', generated)
      AND (leaf.relreplident = 'f' OR attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1]))))
ORDER BY 1 LIMIT 20";

/// A publication's operations and tables, and whether the role may change them.
#[apply(from_row)]
pub(crate) struct PublicationUse {
    pub name: String,
    pub has_updates: bool,
    pub has_deletes: bool,
    pub has_truncates: bool,
    pub is_owned: bool,
    /// Whether it has tables that are no outbox, whose UPDATE statements could fail.
    pub has_other_tables: bool,
}

impl PublicationUse {
    pub(crate) async fn read(client: &impl Query, config: &Config) -> Result<Option<Self>> {
        let (schemas, tables) = table_parameters(&config.tables);
        let name = &config.postgres.publication;
        (client.optional(
            "read the publication",
            PUBLICATION_USE,
            &[name, &schemas, &tables],
        ))
        .await
    }

    /// Returns whether it has operations that the worker ignores, and so serves another consumer too.
    pub(crate) fn has_other_operations(&self) -> bool {
        self.has_deletes || self.has_truncates
    }

    /// Returns the statement that adds updates to its operations.
    pub(crate) fn add_updates(&self) -> String {
        format!(
            "ALTER PUBLICATION {} SET (publish = 'insert, update{}{}');",
            quote::quoted_identifier(&self.name),
            if self.has_deletes { ", delete" } else { "" },
            if self.has_truncates { ", truncate" } else { "" },
        )
    }
}

/// Says why a publication must not include the updates of these tables, and how to change that.
pub(crate) async fn unsuitable_table(
    client: &impl Query,
    tables: &[TableConfig],
) -> Result<Option<Diagnostic>> {
    let (schemas, tables) = table_parameters(tables);
    let what = "read the replica identities of the outbox tables";
    let found: Vec<(String, String, String)> =
        client.rows(what, UNSUITABLE, &[&schemas, &tables]).await?;
    // The tables come first, so if the first is a partition, all are.
    Ok(found.first().map(|(problem, table, _)| {
        let name = quote::text(table);
        let set = |statements: &str| {
            let lead = "unless another publication needs the present identity, run";
            Step::with(lead, Command::sql(statements))
        };
        let set_default = set(&set_identity(table, "DEFAULT"));
        let add_key = Step::new("give it a primary key that is not deferrable and has no generated column");
        let ensure_key = || add_key.clone().followed_by(", unless it has one");
        let (why, steps) = match &**problem {
            "key" => (
                format!("table {name} has no primary key, or one that is deferrable or has a generated column"),
                vec![add_key],
            ),
            "generated" => (
                format!("table {name} has REPLICA IDENTITY FULL and a generated column, with which PostgreSQL 18 and later reject every UPDATE"),
                vec![ensure_key(), set_default],
            ),
            "partition" => {
                let shown = found.iter().take(PARTITIONS_SHOWN);
                let statements = shown.map(|(_, partition, needed)| set_identity(partition, needed));
                let others = match found.len() - 1 {
                    0 => String::new(),
                    more => format!(", like {}", counted(more, "other partition")),
                };
                (
                    format!("partition {name} has another replica identity or primary key than its table{others}"),
                    vec![set(&Vec::from_iter(statements).join(" "))],
                )
            }
            _ => (
                format!("table {name} has no usable replica identity"),
                vec![ensure_key(), set_default],
            ),
        };
        Diagnostic::new(why).with_steps(steps)
    }))
}

fn set_identity(table: &str, identity: &str) -> String {
    format!("ALTER TABLE {table} REPLICA IDENTITY {identity};")
}

/// Sets [`Descriptor::unsuitable`], so that the advice to add a table is safe to follow.
pub(crate) async fn examine_missing_tables(
    client: &impl Query,
    config: &Config,
    mut now: Descriptor,
) -> Result<Descriptor> {
    now.may_end_updates = config.postgres.updates == Some(false);
    let lists_updates = |it: &PublicationDefinition| it.update && !it.all_tables;
    let is_missing = |table: &&TableConfig| {
        (now.table(&table.name())).is_some_and(|found| found.member.is_none())
    };
    if now.publication.as_ref().is_some_and(lists_updates) {
        let missing = Vec::from_iter(config.tables.iter().filter(is_missing).cloned());
        if !missing.is_empty() {
            now.unsuitable = unsuitable_table(client, &missing).await?;
        }
    }
    Ok(now)
}

#[apply(from_row)]
struct Failure {
    table: String,
    /// The publication at fault.
    publication: String,
    /// Whether it has only inserts and updates.
    has_only_updates: bool,
    /// Whether its row filter is the cause.
    is_filtered: bool,
    /// Whether the table is a partition that lacks its table's `REPLICA IDENTITY FULL`.
    needs_full: bool,
}

/// Describes the first tables on which a publication makes the application's UPDATE fail.
pub(crate) async fn failing_tables(
    client: &impl Query,
    config: &Config,
) -> Result<Vec<Diagnostic>> {
    let (schemas, tables) = table_parameters(&config.tables);
    let own = &config.postgres.publication;
    let what = "read the tables' replica identities";
    let found: Vec<Failure> = client
        .rows(what, FAILING, &[own, &schemas, &tables])
        .await?;
    let describe = |Failure {
                        table,
                        publication,
                        has_only_updates,
                        is_filtered,
                        needs_full,
                    }| {
        let (statements, changes) = match has_only_updates {
            true => ("UPDATE", "updates"),
            false => ("UPDATE or DELETE", "updates or deletes"),
        };
        let unusable = "it has no usable replica identity";
        let (cause, fix) = match (is_filtered, needs_full) {
            (true, _) => (
                "its row filter uses a column outside the replica identity",
                Step::new("remove that filter from the publication"),
            ),
            (_, true) => (
                unusable,
                Step::run(Command::sql(&set_identity(&table, "FULL"))),
            ),
            _ => (
                unusable,
                Step::new(
                    "give it a primary key that is not deferrable and has no generated column, and the default replica identity",
                ),
            ),
        };
        let alter = format!(
            "ALTER PUBLICATION {} SET ({});",
            quote::quoted_identifier(own),
            publish_option(false)
        );
        let turn_off = match config.postgres.updates {
            _ if !has_only_updates || publication != *own => vec![],
            Some(false) => vec![
                Step::with("or run", Command::tailer("init")),
                Step::with(
                    "if that does not turn updates off, run",
                    Command::sql(&alter),
                ),
            ],
            _ => vec![
                Step::with("or, to end that at once, run", Command::sql(&alter)).followed_by(
                    ", and the worker will then halt until you correct the table and recover",
                ),
                declare_final_inserts("restart the worker after that statement"),
            ],
        };
        let (table, publication) = (quote::text(&table), quote::text(&publication));
        Diagnostic::new(format!(
            "the application's {statements} statements fail on table {table}: {cause}, and publication {publication} publishes {changes}"
        ))
        .with_detail("that includes INSERT ... ON CONFLICT DO UPDATE, and the changes that a foreign key cascades")
        .with_step(fix)
        .with_steps(turn_off)
    };
    Ok(found.into_iter().map(describe).collect())
}
