//! Finds out whether a publication can include updates without the application noticing.
//!
//! PostgreSQL rejects every UPDATE of a table whose updates are published and that has no usable
//! replica identity (`CheckCmdReplicaIdentity` in `execReplication.c`).

use super::descriptor::{Descriptor, PublicationDefinition, publish_option, table_parameters};
use crate::config::Config;
use crate::core::quote::{self, Command};
use crate::core::{Diagnostic, Step};
use crate::error::Result;
use crate::postgres::Query;

/// Returns the first obstacle, and its table if it has one. `$1` is the publication, and `$2` and
/// `$3` name the outbox tables, which need not be in it yet.
///
/// The partitions have their table's primary key, but not its replica identity. A publication's
/// other dependents than tables are schemas, whose future tables are unknown.
const OBSTACLE: &str = "
WITH outbox AS (
  SELECT c.oid FROM unnest($2::text[], $3::text[]) AS w(schema, name) JOIN pg_namespace n ON n.nspname = w.schema,
  LATERAL (SELECT c.oid FROM pg_class c WHERE c.relname = w.name AND c.relnamespace = n.oid LIMIT 1) c),
p AS (SELECT oid, puballtables FROM pg_publication WHERE pubname = $1::text)
SELECT kind, name FROM (
  SELECT 1, 'others', '' FROM p
  WHERE puballtables
     OR EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid NOT IN (SELECT oid FROM outbox))
     OR EXISTS (SELECT FROM pg_depend WHERE refclassid = 'pg_publication'::regclass AND refobjid = p.oid
                  AND classid <> 'pg_publication_rel'::regclass)
  UNION ALL
  SELECT 2, 'key', oid::regclass::text FROM outbox WHERE NOT EXISTS (
    SELECT FROM pg_index i WHERE indrelid = outbox.oid AND indisprimary AND indimmediate AND indisvalid
      AND NOT EXISTS (SELECT FROM pg_attribute WHERE attrelid = indrelid AND attgenerated <> ''
                        AND attnum = ANY ((indkey::int2[])[0:indnkeyatts - 1])))
  UNION ALL
  SELECT 3, 'identity', oid::regclass::text FROM pg_class WHERE relreplident <> 'd' AND oid IN (
    WITH RECURSIVE tree AS (SELECT oid FROM outbox UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid)
    SELECT oid FROM tree)) found (rank, kind, name)
ORDER BY rank, name LIMIT 1";

/// Lists the tables whose UPDATE fails, each with the publication at fault, whether that has only
/// inserts and updates, and whether its row filter is the cause. It covers the tables of publication `$1`, and the outbox tables in any.
///
/// From version 18 on, a generated column in the identity must be published too.
/// A row filter may use only the identity's columns (`pub_rf_contains_invalid_column`).
const FAILING: &str = "
WITH published AS (
  SELECT t.pubname, p.pubdelete, to_jsonb(p)->>'pubgencols' AS generated, c.oid, n.nspname::text AS schema, c.relname::text AS name,
    ARRAY(SELECT attname FROM pg_publication_rel r, regexp_matches(to_jsonb(r)->>'prqual', ':varattno ([0-9]+)', 'g') number, pg_attribute
          WHERE prpubid = p.oid AND prrelid = c.oid AND attrelid = c.oid AND attnum = number[1]::int2) AS filtered
  FROM pg_publication p JOIN pg_publication_tables t ON t.pubname = p.pubname
  JOIN pg_namespace n ON n.nspname = t.schemaname
  JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
  WHERE p.pubupdate OR p.pubdelete)
SELECT DISTINCT leaf.oid::regclass::text, published.pubname::text, NOT published.pubdelete, filter.is_invalid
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

/// Says why the publication must not include updates, and how to change that.
pub(crate) async fn obstacle(client: &impl Query, config: &Config) -> Result<Option<Diagnostic>> {
    if config.postgres.row_filter {
        let why = "the publication has a row filter, which can turn a later UPDATE into an INSERT";
        return Ok(Some(Diagnostic::new(why)));
    }
    first_obstacle(client, config, &config.postgres.publication).await
}

/// Works like [`obstacle`], but considers only the tables themselves.
pub(crate) async fn unsuitable_table(
    client: &impl Query,
    config: &Config,
) -> Result<Option<Diagnostic>> {
    first_obstacle(client, config, "").await
}

/// Sets [`Descriptor::must_end_updates`], so that the advice to add a table is safe to follow.
pub(crate) async fn examine_missing_tables(
    client: &impl Query,
    config: &Config,
    mut now: Descriptor,
) -> Result<Descriptor> {
    let is_ours = |it: &PublicationDefinition| it.update && !it.delete && !it.all_tables;
    if now.publication.as_ref().is_some_and(is_ours)
        && now.tables.values().flatten().any(|it| it.member.is_none())
    {
        now.must_end_updates = unsuitable_table(client, config).await?.is_some();
    }
    Ok(now)
}

async fn first_obstacle(
    client: &impl Query,
    config: &Config,
    publication: &str,
) -> Result<Option<Diagnostic>> {
    let (schemas, tables) = table_parameters(&config.tables);
    let what = "read the primary keys of the outbox tables";
    let found: Option<(String, String)> = client
        .optional(what, OBSTACLE, &[&publication, &schemas, &tables])
        .await?;
    Ok(found.map(|(kind, table)| {
        let name = quote::text(&table);
        let (why, fix) = match &*kind {
            "key" => (
                format!("table {name} has no primary key, or one that is deferrable or has a generated column"),
                Step::new("give it a primary key without those"),
            ),
            "identity" => (
                format!("table {name} does not have the default replica identity"),
                Step::with(
                    "unless another publication needs that identity, run",
                    Command::sql(&format!("ALTER TABLE {table} REPLICA IDENTITY DEFAULT;")),
                ),
            ),
            _ => (
                format!("publication {publication} is not limited to the outbox tables"),
                Step::new("give the worker a publication that lists only those"),
            ),
        };
        let then = Step::with("then run", Command::tailer("init"));
        Diagnostic::new(why).with_steps([fix, then])
    }))
}

/// Describes the first tables on which a publication makes the application's UPDATE fail.
pub(crate) async fn failing_tables(
    client: &impl Query,
    config: &Config,
) -> Result<Vec<Diagnostic>> {
    let (schemas, tables) = table_parameters(&config.tables);
    let own = &config.postgres.publication;
    let what = "read the tables' replica identities";
    let found: Vec<(String, String, bool, bool)> = client
        .rows(what, FAILING, &[own, &schemas, &tables])
        .await?;
    let describe = |(table, publication, has_only_updates, is_filtered): (
        String,
        String,
        bool,
        bool,
    )| {
        let (statements, changes) = match has_only_updates {
            true => ("UPDATE", "updates"),
            false => ("UPDATE or DELETE", "updates or deletes"),
        };
        let (cause, fix) = match is_filtered {
            true => (
                "its row filter uses a column outside the replica identity",
                "remove that filter from the publication",
            ),
            false => (
                "it has no usable replica identity",
                "give it a primary key that is not deferrable and has no generated column, and the default replica identity",
            ),
        };
        let alter = format!(
            "ALTER PUBLICATION {} SET ({});",
            quote::quoted_identifier(own),
            publish_option(false)
        );
        let turn_off = (has_only_updates && publication == *own).then(|| {
            [
                Step::with(
                    "or, to publish rows as they were inserted, run",
                    Command::tailer("init"),
                ),
                Step::with(
                    "if that does not turn updates off, run",
                    Command::sql(&alter),
                ),
            ]
        });
        let (table, publication) = (quote::text(&table), quote::text(&publication));
        Diagnostic::new(format!(
            "the application's {statements} statements fail on table {table}: {cause}, and publication {publication} publishes {changes}"
        ))
        .with_step(Step::new(fix))
        .with_steps(turn_off.into_iter().flatten())
    };
    Ok(found.into_iter().map(describe).collect())
}
