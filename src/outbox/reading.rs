//! Reads stored rows in the text format that logical replication would send.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use postgres_protocol::escape::escape_identifier;
use serde_json::Value;
use tokio::time::sleep;
use tokio_postgres::types::{FromSql, ToSql, Type};
use tokio_postgres::{Client, IsolationLevel, Portal, Row, RowStream, Transaction};

use crate::config::{TableConfig, qualified};
use crate::error::{Cause, Error, Result};
use crate::output::note;
use crate::postgres::catalog::descriptor::table_parameters;
use crate::postgres::page_ranges::{IN_PAGES, PageRanges, bounds};
use crate::postgres::repeated::RepeatedStatement;
use crate::postgres::{CouldNot, Query, rows_as_streamed};

/// The purpose of most statements on an outbox table, for [`Query`].
pub(crate) const READ_TABLE: &str = "read the outbox table";

/// The rows of a query, which arrive at the pace of the caller.
pub(crate) struct Scan(Pin<Box<RowStream>>);

impl Scan {
    /// Runs a query without parameters.
    pub(crate) async fn start(transaction: &Transaction<'_>, sql: &str) -> Result<Self> {
        let portal = transaction.bind(sql, &[]).await.could_not(READ_TABLE)?;
        Self::of_portal(transaction, portal).await
    }

    async fn of_portal(transaction: &Transaction<'_>, portal: Portal) -> Result<Self> {
        let rows = rows_as_streamed(transaction, portal).await;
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

/// Adds up how long PostgreSQL has scanned tables, whether or not the work succeeds.
#[derive(Default)]
pub(crate) struct ScanTimer {
    microseconds: AtomicU64,
}

impl ScanTimer {
    fn add(&self, time: Duration) {
        let time = time.as_micros() as u64;
        self.microseconds.fetch_add(time, Ordering::Relaxed);
    }

    /// Returns the time so far, and starts again at zero.
    pub(crate) fn take(&self) -> Duration {
        Duration::from_micros(self.microseconds.swap(0, Ordering::Relaxed))
    }
}

/// The rows of a query on one table, in one [`snapshot`]. The table is unlocked between its
/// ranges of pages, and a rewrite meanwhile gives an error that [`Restarts`] accepts.
pub(crate) struct ScanInParts<'a> {
    snapshot: &'a Transaction<'a>,
    table: &'a TableConfig,
    statement: RepeatedStatement,
    /// The parameters of each remaining part.
    parts: std::vec::IntoIter<Vec<String>>,
    timer: Option<&'a ScanTimer>,
    current: Option<(Scan, Instant)>,
}

impl<'a> ScanInParts<'a> {
    /// `sql` must end with its WHERE clause. Without `ranges`, the whole table is one part.
    pub(crate) fn new(
        snapshot: &'a Transaction<'a>,
        table: &'a TableConfig,
        sql: &str,
        ranges: Option<&PageRanges>,
        timer: Option<&'a ScanTimer>,
    ) -> Self {
        let (sql, parts) = match ranges {
            None => (sql.to_owned(), vec![Vec::new()]),
            Some(PageRanges { pages, .. }) => {
                let parts = pages.iter().map(|pages| bounds(pages.clone()).to_vec());
                (format!("{sql} AND {IN_PAGES}"), parts.collect())
            }
        };
        ScanInParts {
            snapshot,
            table,
            statement: RepeatedStatement::new(sql),
            parts: parts.into_iter(),
            timer,
            current: None,
        }
    }

    pub(crate) async fn next(&mut self) -> Result<Option<Row>> {
        loop {
            if let Some((rows, began)) = &mut self.current {
                if let Some(row) = rows.next().await? {
                    return Ok(Some(row));
                }
                if let Some(timer) = self.timer {
                    timer.add(began.elapsed());
                }
                self.current = None;
                unlock(self.snapshot).await?;
            }
            let Some(part) = self.parts.next() else {
                return Ok(None);
            };
            lock_briefly(self.snapshot, self.table).await?;
            let began = Instant::now();
            let params = Vec::from_iter(part.iter().map(|bound| bound as &(dyn ToSql + Sync)));
            let portal = self.statement.bind(self.snapshot, &params).await;
            let portal = portal.could_not(READ_TABLE)?;
            self.current = Some((Scan::of_portal(self.snapshot, portal).await?, began));
        }
    }
}

/// Works like [`lock_tables`], but only while `read` runs. The settings that it changes end with it too.
pub(crate) async fn while_locked<T>(
    snapshot: &Transaction<'_>,
    table: &TableConfig,
    read: impl Future<Output = Result<T>>,
) -> Result<T> {
    lock_briefly(snapshot, table).await?;
    let result = read.await?;
    unlock(snapshot).await?;
    Ok(result)
}

async fn lock_briefly(snapshot: &Transaction<'_>, table: &TableConfig) -> Result<()> {
    snapshot.script(READ_TABLE, "SAVEPOINT locks").await?;
    let tables = std::slice::from_ref(table);
    lock_tables(snapshot, tables).await.map(drop)
}

/// A rollback to a savepoint releases the locks taken since (PostgreSQL's manual, "Explicit Locking").
async fn unlock(snapshot: &Transaction<'_>) -> Result<()> {
    let sql = "ROLLBACK TO locks; RELEASE locks";
    snapshot.script(READ_TABLE, sql).await
}

/// Returns the planner's estimate of the number of rows that a query returns.
pub(crate) async fn estimate(client: &Transaction<'_>, sql: &str) -> Result<u64> {
    let explain = format!("EXPLAIN (FORMAT JSON) {sql}");
    let plan: Value = client.one(READ_TABLE, &explain, &[]).await?;
    Ok(plan[0]["Plan"]["Plan Rows"].as_f64().unwrap_or(0.0) as u64)
}

/// Begins a read-only transaction with one snapshot and no timeouts. Its reads of an outbox table
/// count only after [`lock_tables`].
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
/// with an error that [`Restarts`] accepts, if one was rewritten, replaced or detached since the snapshot
/// was taken: it would appear empty (PostgreSQL's manual, "Caveats" under concurrency control).
///
/// Another session that reads the tables afterwards would wait behind a queued `ALTER TABLE`, and so
/// would the application's writes. Use the transaction's own session, or [`yield_to_migrations`].
pub(crate) async fn lock_tables(
    transaction: &Transaction<'_>,
    tables: &[TableConfig],
) -> Result<DataFiles> {
    // Unlike LOCK TABLE, this is allowed with privileges on columns alone.
    let lock = |table| format!("SELECT FROM {} LIMIT 0;", qualified(table));
    let locks = String::from_iter(tables.iter().map(lock));
    transaction.script(READ_TABLE, &locks).await?;
    let seen = DataFiles::read(transaction, tables).await?;
    let current = DataFiles::current(transaction, tables).await?;
    seen.check_unchanged(&current)?;
    Ok(current)
}

/// Runs `work`, which reads the tables in another session than `holder`, the one that has locked
/// them. If a statement waits for those locks meanwhile, it abandons `work` and fails with an error
/// that [`Restarts`] accepts. PostgreSQL cannot detect that deadlock.
pub(crate) async fn yield_to_migrations<T>(
    holder: &Transaction<'_>,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    let sql = "SELECT relation::regclass::text FROM pg_locks
               WHERE CASE WHEN locktype = 'relation' AND NOT granted THEN pg_backend_pid() = ANY (pg_blocking_pids(pid)) END LIMIT 1";
    let migration = async {
        loop {
            sleep(MIGRATION_POLL_INTERVAL).await;
            if let Some(table) = holder.optional::<String>(READ_TABLE, sql, &[]).await? {
                return Err(changed(&table, "was about to be altered"));
            }
        }
    };
    tokio::select! {
        done = Box::pin(work) => done,
        failed = migration => failed,
    }
}

/// The name and the filenode of tables and partitions, by OID. A rewrite changes the filenode.
pub(crate) struct DataFiles(BTreeMap<u32, (String, u32)>);

impl DataFiles {
    /// Reads the catalogs as the client's snapshot shows them.
    pub(crate) async fn read(client: &impl Query, tables: &[TableConfig]) -> Result<Self> {
        let sql = "WITH RECURSIVE tree (oid, kind) AS (
                     SELECT c.oid, c.relkind FROM unnest($1::text[], $2::text[]) w (schema, name)
                     JOIN pg_namespace n ON nspname = w.schema,
                     LATERAL (SELECT oid, relkind FROM pg_class WHERE relname = w.name AND relnamespace = n.oid LIMIT 1) c
                     UNION ALL
                     SELECT c.oid, c.relkind FROM tree JOIN pg_inherits ON inhparent = tree.oid AND NOT inhdetachpending
                     JOIN pg_class c ON c.oid = inhrelid WHERE kind = 'p')
                   SELECT oid, format('%s.%I', relnamespace::regnamespace, relname), relfilenode
                   FROM tree JOIN pg_class USING (oid) WHERE kind = 'r'";
        Self::query(client, sql, tables).await
    }

    /// Reads the files that a query would scan, whatever its snapshot.
    async fn current(client: &impl Query, tables: &[TableConfig]) -> Result<Self> {
        let sql = "SELECT member::oid, member::text, pg_relation_filenode(member)
                   FROM unnest($1::text[], $2::text[]) w (schema, name), to_regclass(format('%I.%I', schema, name)) root
                   LEFT JOIN pg_partition_tree(root) ON true, coalesce(relid, root) member
                   WHERE pg_relation_filenode(member) IS NOT NULL";
        Self::query(client, sql, tables).await
    }

    async fn query(client: &impl Query, sql: &str, tables: &[TableConfig]) -> Result<Self> {
        let (schemas, names) = table_parameters(tables);
        let rows: Vec<(_, _, _)> = client.rows(READ_TABLE, sql, &[&schemas, &names]).await?;
        let files = rows
            .into_iter()
            .map(|(oid, name, file)| (oid, (name, file)));
        Ok(DataFiles(files.collect()))
    }

    /// Fails, with an error that [`Restarts`] accepts, unless each relation has the same file in `later`.
    pub(crate) fn check_unchanged(&self, later: &Self) -> Result<()> {
        for (oid, (name, file)) in &self.0 {
            match later.0.get(oid) {
                None => return Err(changed(name, "was detached, dropped or replaced")),
                Some((_, later)) if later != file => {
                    return Err(changed(name, "was rewritten or truncated"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }
}

fn changed(table: &str, how: &str) -> Error {
    Error::transient(format!("table {table} {how} while it was being read"))
        .with_hint("try again when the migration has finished")
        .with_cause(Cause::ConcurrentMigration)
}

const RESTARTS_MAX: u32 = 3;
const MIGRATION_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Counts how often a read has started again because of a table rewrite.
#[derive(Default)]
pub(crate) struct Restarts(u32);

impl Restarts {
    /// Returns whether a new snapshot can avoid this error.
    pub(crate) fn can_avoid(error: &Error) -> bool {
        error.typed_cause() == Some(&Cause::ConcurrentMigration)
    }

    /// Returns the error, unless the caller should start again with a new snapshot.
    pub(crate) fn allow(&mut self, error: Error) -> Result<()> {
        if !Self::can_avoid(&error) || self.0 == RESTARTS_MAX {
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
