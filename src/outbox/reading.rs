//! Reads stored rows in the text format that logical replication would send.

use std::collections::BTreeMap;
use std::pin::Pin;

use futures_util::TryStreamExt as _;
use postgres_protocol::escape::escape_identifier;
use serde_json::{Value, json};
use tokio_postgres::types::{FromSql, Type};
use tokio_postgres::{Client, IsolationLevel, Portal, Row, RowStream, Transaction};

use crate::config::{TableConfig, qualified};
use crate::error::{Error, Result};
use crate::output::note;
use crate::postgres::{CouldNot, Query, rows_as_streamed};

/// The purpose of most statements on an outbox table, for [`Query`].
pub(crate) const READ_TABLE: &str = "read the outbox table";

/// The rows of a query, which arrive at the pace of the caller.
pub(crate) struct Scan(Pin<Box<RowStream>>);

impl Scan {
    /// Runs a query without parameters.
    pub(crate) async fn start(transaction: &Transaction<'_>, sql: &str) -> Result<Self> {
        let rows = rows_as_streamed(transaction, sql).await;
        Ok(Scan(Box::pin(rows.could_not(READ_TABLE)?)))
    }

    /// Fetches up to `limit` rows of a portal, or all if that is 0.
    pub(crate) async fn fetch(
        transaction: &Transaction<'_>,
        portal: &Portal,
        limit: i32,
    ) -> Result<Self> {
        let rows = transaction.query_portal_raw(portal, limit).await;
        Ok(Scan(Box::pin(rows.could_not(READ_TABLE)?)))
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Row>> {
        self.0.try_next().await.could_not(READ_TABLE)
    }
}

/// Returns the planner's estimate of the number of rows that a query returns.
pub(crate) async fn estimate(client: &Transaction<'_>, sql: &str) -> Result<u64> {
    let explain = format!("EXPLAIN (FORMAT JSON) {sql}");
    let plan: Value = client.one(READ_TABLE, &explain, &[]).await?;
    Ok(plan[0]["Plan"]["Plan Rows"].as_f64().unwrap_or(0.0) as u64)
}

/// Begins a read-only transaction with one snapshot and no timeouts.
pub(crate) async fn snapshot(client: &mut Client) -> Result<Transaction<'_>> {
    let builder = client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead);
    let snapshot = builder
        .read_only(true)
        .start()
        .await
        .could_not(READ_TABLE)?;
    disable_timeouts(&snapshot).await?;
    Ok(snapshot)
}

/// Works like [`snapshot`], and also calls [`lock_tables`].
pub(crate) async fn snapshot_of<'c>(
    client: &'c mut Client,
    tables: &[TableConfig],
) -> Result<Transaction<'c>> {
    let snapshot = snapshot(client).await?;
    let mut restarts = Restarts::default();
    while let Err(error) = lock_tables(&snapshot, tables).await {
        restarts.allow(error)?;
        snapshot.script(READ_TABLE, "ROLLBACK AND CHAIN").await?;
        disable_timeouts(&snapshot).await?;
    }
    Ok(snapshot)
}

/// Keeps these tables and their partitions from being rewritten until the transaction ends. Fails,
/// with an error that [`Restarts`] accepts, if one was rewritten since the snapshot was taken: it
/// would appear empty (PostgreSQL's manual, "Caveats" under concurrency control).
///
/// Another session that reads the tables afterwards waits behind any queued `ALTER TABLE`, and so do
/// the application's writes, until that session's `lock_timeout` ends the command.
pub(crate) async fn lock_tables(
    transaction: &Transaction<'_>,
    tables: &[TableConfig],
) -> Result<DataFiles> {
    // Unlike LOCK TABLE, this is allowed with privileges on columns alone.
    let lock = |table| format!("SELECT FROM {} LIMIT 0;", qualified(table));
    let locks = String::from_iter(tables.iter().map(lock));
    transaction.script(READ_TABLE, &locks).await?;
    let seen = DataFiles::query(transaction, tables, "relfilenode").await?;
    let current = DataFiles::read(transaction, tables).await?;
    seen.check_unchanged(&current)?;
    Ok(current)
}

/// The name and the filenode of tables and partitions, by OID. A rewrite changes the filenode.
pub(crate) struct DataFiles(BTreeMap<u32, (String, Option<u32>)>);

impl DataFiles {
    pub(crate) async fn read(client: &impl Query, tables: &[TableConfig]) -> Result<Self> {
        Self::query(client, tables, "pg_relation_filenode(oid)").await
    }

    async fn query(client: &impl Query, tables: &[TableConfig], filenode: &str) -> Result<Self> {
        let sql = format!(
            "SELECT oid, oid::regclass::text, {filenode} FROM pg_class WHERE relkind = 'r' AND oid IN (
               SELECT coalesce(relid, to_regclass(name)) FROM unnest($1::text[]) name
               LEFT JOIN pg_partition_tree(to_regclass(name)) ON true)"
        );
        let names = Vec::from_iter(tables.iter().map(qualified));
        let rows: Vec<(_, _, _)> = client.rows(READ_TABLE, &sql, &[&names]).await?;
        let files = rows
            .into_iter()
            .map(|(oid, name, file)| (oid, (name, file)));
        Ok(DataFiles(files.collect()))
    }

    /// Fails, with an error that [`Restarts`] accepts, if a relation has another file in `later`.
    pub(crate) fn check_unchanged(&self, later: &Self) -> Result<()> {
        for (oid, (name, file)) in &self.0 {
            if later.0.get(oid).is_some_and(|(_, later)| later != file) {
                return Err(Error::transient(format!(
                    "table {name} was rewritten or truncated while it was being read"
                ))
                .with_hint("try again when the migration has finished")
                .with_detail(json!({ REWRITTEN: name })));
            }
        }
        Ok(())
    }
}

/// The key in an error's detail that names a rewritten table.
const REWRITTEN: &str = "rewritten_table";
const RESTARTS_MAX: u32 = 3;

/// Counts how often a read has started again because of a table rewrite.
#[derive(Default)]
pub(crate) struct Restarts(u32);

impl Restarts {
    /// Returns the error, unless the caller should start again with a new snapshot.
    pub(crate) fn allow(&mut self, error: Error) -> Result<()> {
        if error.detail[REWRITTEN].is_null() || self.0 == RESTARTS_MAX {
            return Err(error);
        }
        self.0 += 1;
        note(&format!("{}; starting again", error.cause()));
        Ok(())
    }
}

/// Disables the server's timeouts for this transaction, because rows are read only as fast as Kafka
/// accepts them.
pub(crate) async fn disable_timeouts(client: &impl Query) -> Result<()> {
    let sql = "SELECT set_config(name, '0', true) FROM pg_settings
               WHERE name IN ('statement_timeout', 'idle_in_transaction_session_timeout', 'transaction_timeout')";
    client.write(READ_TABLE, sql, &[]).await
}

/// Returns SQL for the bytes that pgoutput would send for `value`. They come from the type's output
/// function, from which a cast to text can differ (boolean, inet, char). NULL stays NULL.
pub(crate) fn text(value: &str) -> String {
    format!("CASE WHEN {value} IS DISTINCT FROM NULL THEN textsend(format('%s', {value})) END")
}

/// Returns SQL for a column of the table with the alias `r`.
pub(crate) fn column(name: &str) -> String {
    format!("r.{}", escape_identifier(name))
}

/// Returns the select list for the [`text`] of these columns.
pub(crate) fn select_list<'a>(names: impl Iterator<Item = &'a str>) -> String {
    Vec::from_iter(names.map(|name| text(&column(name)))).join(", ")
}

pub(crate) fn is_integer(kind: &Type) -> bool {
    matches!(*kind, Type::INT2 | Type::INT4 | Type::INT8)
}

/// Returns a column's value as the server sent it in binary format, whatever its type.
pub(crate) fn bytes(row: &Row, at: usize) -> Option<&[u8]> {
    row.get::<_, Option<RawValue<'_>>>(at).map(|value| value.0)
}

struct RawValue<'a>(&'a [u8]);

impl<'a> FromSql<'a> for RawValue<'a> {
    fn from_sql(_: &Type, raw: &'a [u8]) -> Result<Self, Box<dyn std::error::Error + Sync + Send>> {
        Ok(RawValue(raw))
    }

    fn accepts(_: &Type) -> bool {
        true
    }
}
