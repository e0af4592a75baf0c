//! Reads the row filters of publications.
//!
//! Several slots can share an outbox if the publication of each filters by key. A slot is
//! responsible only for the rows that match its filter: other rows count neither as missing from it
//! nor as published by it.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_postgres::{Client, GenericClient};

use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, quote};
use crate::error::{Error, Result};
use crate::postgres::catalog::event::has_updates;
use crate::postgres::sql_error;

/// An idle session adds its updates to the statistics after 10 s (`PGSTAT_IDLE_INTERVAL` in `pgstat.c`).
pub(crate) const STATISTICS_DELAY: Duration = Duration::from_secs(12);

/// The row filter conditions by table OID. A table without an entry is published in full.
#[derive(Debug, Clone, Default)]
pub(crate) struct RowFilters(BTreeMap<u32, String>);

impl RowFilters {
    /// Reads the filters of `publications`, combined with OR for each table.
    pub(crate) async fn read(client: &impl GenericClient, publications: &[&str]) -> Result<Self> {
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
        let rows = client.query(sql, &[&publications]).await;
        let rows =
            rows.map_err(|e| sql_error("could not read the publication's row filters", e))?;
        Ok(RowFilters(
            rows.iter().map(|row| (row.get(0), row.get(1))).collect(),
        ))
    }

    /// Returns the SQL condition for the published rows of `table`. Its column names are
    /// unqualified, so they must be unambiguous in the statement.
    pub(crate) fn condition(&self, table: u32) -> String {
        self.0
            .get(&table)
            .map_or_else(|| "true".to_owned(), |filter| format!("({filter})"))
    }

    /// Returns whether rows of a table were updated while a row filter has another column than the
    /// key. It relies on the server's statistics, which a crash or a failover resets.
    ///
    /// The updates of interest are counted by `counted_at`, so a negative answer waits until then.
    pub(crate) async fn might_match_by_update(
        &self,
        client: &Client,
        table: &TableConfig,
        oid: u32,
        counted_at: Instant,
    ) -> Result<bool> {
        if !self.0.contains_key(&oid) {
            return Ok(false);
        }
        let key = table.member(&table.key).and_then(|key| key.column.as_ref());
        let sql = format!(
            "SELECT {}, EXISTS (
               SELECT FROM pg_publication_rel p, regexp_matches(p.prqual::text, ':varattno ([0-9]+)', 'g') used, pg_attribute a
               WHERE p.prrelid = $1 AND a.attrelid = $1 AND a.attnum = used[1]::integer AND a.attname::text <> ALL ($2))",
            has_updates("$1::oid")
        );
        let key = &key.unwrap_or(&table.key).0;
        loop {
            let is_final = Instant::now() >= counted_at;
            let found = client.query_one(&sql, &[&oid, key]).await;
            let found =
                found.map_err(|e| sql_error("could not read the publication's row filters", e))?;
            let (has_updates, has_other_column): (bool, bool) = (found.get(0), found.get(1));
            if has_updates || !has_other_column || is_final {
                return Ok(has_updates && has_other_column);
            }
            sleep_until(counted_at).await;
        }
    }
}

/// Returns a configuration error if row filters are in use and a key column allows NULL. A NULL key
/// matches no filter, so no slot would publish the event.
pub(crate) async fn check_keys(client: &Client, config: &Config) -> Result<()> {
    if !config.postgres.row_filter {
        let Some(table) = config.tables.iter().find(|table| table.has_other_rows) else {
            return Ok(());
        };
        let fact = format!("other_rows is set for table {}", table.name());
        return Err(Error::usage(
            Diagnostic::new(fact)
                .with_detail("without a row filter, every row is published")
                .with_hint("set postgres.row_filter, and create a publication with a row filter"),
        ));
    }
    let sql = "SELECT a.attname::text, format('ALTER TABLE %s ALTER COLUMN %I SET NOT NULL;', c.oid::regclass, a.attname),
                      a.attnotnull
               FROM pg_attribute a JOIN pg_class c ON c.oid = a.attrelid JOIN pg_namespace n ON n.oid = c.relnamespace
               WHERE n.nspname = $1 AND c.relname = $2 AND a.attname::text = ANY ($3::text[]) AND NOT a.attisdropped
               ORDER BY array_position($3::text[], a.attname::text) LIMIT 1";
    for table in config.tables.iter().filter(|table| !table.has_other_rows) {
        let found = client
            .query_opt(sql, &[&table.schema, &table.table, &table.key.0])
            .await;
        let found =
            found.map_err(|e| sql_error("could not read the columns of an outbox table", e))?;
        if let Some(row) = found.filter(|row| !row.get::<_, bool>(2)) {
            let (column, fix): (String, String) =
                (quote::text(row.get(0)).into_owned(), quote::sql(row.get(1)));
            return Err(Error::usage(
                Diagnostic::new(format!(
                    "key column {column} of table {} allows NULL",
                    table.name()
                ))
                .with_detail(
                    "an event with a NULL key matches no row filter and would be lost silently",
                )
                .with_hint(format!("run `{fix}`")),
            ));
        }
    }
    Ok(())
}
