//! Reads the row filters of publications.
//!
//! Several slots can share an outbox if the publication of each filters by key. A slot is
//! responsible only for the rows that match its filter: other rows count neither as missing from it
//! nor as published by it.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::{Instant, sleep_until};

use super::event::has_updates;
use crate::config::{Config, TableConfig};
use crate::core::Step;
use crate::core::quote::{self, Command};
use crate::error::{Error, Result};
use crate::postgres::Query;

const READ: &str = "read the publication's row filters";

/// An idle session adds its updates to the statistics after 10 s (`PGSTAT_IDLE_INTERVAL` in `pgstat.c`).
pub(crate) const STATISTICS_DELAY: Duration = Duration::from_secs(12);

/// The row filter conditions by table OID. A table without an entry is published in full.
#[derive(Debug, Clone, Default)]
pub(crate) struct RowFilters(BTreeMap<u32, String>);

impl RowFilters {
    /// Reads the filters of the configured publication.
    pub(crate) async fn of(client: &impl Query, config: &Config) -> Result<Self> {
        Self::read(client, &[&config.postgres.publication]).await
    }

    /// Reads the filters of `publications`, combined with OR for each table.
    pub(crate) async fn read(client: &impl Query, publications: &[&str]) -> Result<Self> {
        // The `rowfilter` column exists from PostgreSQL 15 on. A row for which the filter is NULL
        // is not published. The EXISTS condition avoids the costly view if there is no filter at all.
        let sql = "SELECT c.oid, string_agg('(' || f.filter || ') IS TRUE', ' OR ')
                   FROM pg_publication_tables t
                   CROSS JOIN LATERAL (SELECT to_jsonb(t)->>'rowfilter') f(filter)
                   JOIN pg_namespace n ON n.nspname = t.schemaname
                   JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = t.tablename
                   WHERE t.pubname::text = ANY ($1::text[])
                     AND EXISTS (SELECT FROM pg_publication_rel r WHERE to_jsonb(r)->>'prqual' IS NOT NULL)
                   GROUP BY c.oid HAVING bool_and(f.filter IS NOT NULL)";
        Ok(Self(BTreeMap::from_iter(
            client.rows(READ, sql, &[&publications]).await?,
        )))
    }

    /// Returns the SQL condition for the published rows of `table`. Its column names are
    /// unqualified, so they must be unambiguous in the statement.
    pub(crate) fn condition(&self, table: u32) -> String {
        self.0
            .get(&table)
            .map_or_else(|| "true".to_owned(), |filter| format!("({filter})"))
    }

    /// Returns whether a row filter of the table has a column that is not the key's, so that an UPDATE
    /// can make a row match it that was never published.
    pub(crate) async fn has_other_columns(
        &self,
        client: &impl Query,
        table: &TableConfig,
        oid: u32,
    ) -> Result<bool> {
        if !self.0.contains_key(&oid) {
            return Ok(false);
        }
        let parts = table.key_parts();
        let columns = parts.iter().filter_map(|part| table.container(part));
        let key = Vec::from_iter(columns.flat_map(|column| &column.0));
        let sql = "SELECT EXISTS (
                     SELECT FROM pg_publication_rel p, regexp_matches(p.prqual::text, ':varattno ([0-9]+)', 'g') used, pg_attribute a
                     WHERE p.prrelid = $1 AND a.attrelid = $1 AND a.attnum = used[1]::integer AND a.attname::text <> ALL ($2))";
        client.one(READ, sql, &[&oid, &key]).await
    }
}

/// Returns whether rows of a table were updated. It relies on the server's statistics, which a crash
/// or a failover resets.
///
/// The updates of interest are counted by `counted_at`, so a negative answer waits until then.
pub(crate) async fn was_updated(
    client: &impl Query,
    oid: u32,
    counted_at: Instant,
) -> Result<bool> {
    let sql = format!("SELECT {}", has_updates("$1::oid"));
    loop {
        let is_final = Instant::now() >= counted_at;
        let has_updates = client
            .one("read the statistics of the outbox table", &sql, &[&oid])
            .await?;
        if has_updates || is_final {
            return Ok(has_updates);
        }
        sleep_until(counted_at).await;
    }
}

/// Returns a configuration error if row filters are in use and a key column allows NULL. A NULL key
/// matches no filter, so no slot would publish the event.
pub(crate) async fn check_keys(client: &impl Query, config: &Config) -> Result<()> {
    let sql = "SELECT attname, format('ALTER TABLE %s ALTER COLUMN %I SET NOT NULL;', attrelid::regclass, attname), attnotnull
               FROM pg_attribute JOIN pg_class c ON c.oid = attrelid JOIN pg_namespace n ON n.oid = relnamespace
               WHERE nspname = $1 AND relname = $2 AND attname::text = ANY ($3::text[]) AND NOT attisdropped
               ORDER BY array_position($3::text[], attname::text) LIMIT 1";
    for table in &config.tables {
        let name = table.name();
        if table.has_other_rows && !config.postgres.row_filter {
            return Err(Error::usage(format!("other_rows is set for table {name}"))
                .because("it declares that the table also has rows that are not events, but without a row filter those are published too")
                .with_hint("set postgres.row_filter, and create a publication with a row filter that selects the events")
                .with_hint("or remove other_rows if every row is an event"));
        }
        if !config.postgres.row_filter || table.has_other_rows {
            continue;
        }
        for part in table.key_parts() {
            let what = "read the columns of an outbox table";
            let found: Option<(String, String, bool)> = client
                .optional(what, sql, &[&table.schema, &table.table, &part.0])
                .await?;
            if let Some((column, fix, false)) = found {
                return Err(Error::usage(format!(
                    "key column {} of table {name} allows NULL",
                    quote::text(&column)
                ))
                .because(
                    "an event with a NULL key matches no row filter and would be lost silently",
                )
                .with_step(Step::run(Command::sql(&fix))));
            }
        }
    }
    Ok(())
}
