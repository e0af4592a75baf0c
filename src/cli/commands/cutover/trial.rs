//! Tests that the application can still insert once the cutover trigger exists.
//!
//! A stored event is deleted and inserted again as a pending one, first without the trigger and then with it, each time in
//! a subtransaction that is rolled back. If only the second INSERT fails, the trigger is the cause.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};

use crate::cli::args::CutoverArgs;
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::output::{note, visible};
use crate::postgres::errors::server_text;
use crate::postgres::sql_error;
use crate::setup::init::Init;
use crate::setup::locks::lock_out_writers;
use crate::setup::trigger::dependents::dependents;
use crate::setup::trigger::{CutoverTable, TriggerMode, has_cutover_trigger};

/// The timeout for each statement of a trial. It is short because the application's writes wait for
/// the table lock meanwhile.
const STATEMENT_TIMEOUT_MS: u32 = 2000;
/// Well below the default `deadlock_timeout`, so that in a deadlock the trial is cancelled, not an
/// application transaction.
const LOCK_TIMEOUT_MS: u32 = 100;
/// The limit for the search for a pending row, which can be a scan of the whole table.
const SEARCH_TIMEOUT_MS: u32 = 200;

/// Returns the statements that create the triggers.
pub(crate) fn statements(tables: &[CutoverTable]) -> String {
    tables
        .iter()
        .map(|table| table.create_trigger_sql(TriggerMode::StreamOwned))
        .collect::<Vec<_>>()
        .join(";\n")
}

/// Creates and tests the triggers in a transaction that is rolled back. A dry run asks for the table lock only once.
pub(crate) async fn rehearse(
    init: &Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
) -> Result<()> {
    let client = &init.sql.client;
    for table in tables {
        try_update(client, table).await?;
    }
    let wait = Duration::from_secs(if args.dry_run { 0 } else { args.wait });
    match lock_out_writers(client, &init.config.tables, wait).await {
        Err(e) if args.dry_run && e.kind == ErrorKind::Transient => {
            note(&format!(
                "warning: could not test an INSERT with the cutover trigger: {}",
                e.line()
            ));
            return Ok(());
        }
        locked => locked?,
    }
    let failed = |e| sql_error("could not test the cutover trigger", e);
    // IF NOT EXISTS would need the CREATE privilege on the database even if the schema exists.
    let is_missing = client
        .query_one("SELECT to_regnamespace('outbox_tailer') IS NULL", &[])
        .await;
    if is_missing.map_err(failed)?.get(0) {
        client
            .batch_execute("CREATE SCHEMA outbox_tailer")
            .await
            .map_err(failed)?;
    }
    let untested = create_triggers(client, tables).await;
    client.batch_execute("ROLLBACK").await.map_err(failed)?;
    for table in untested? {
        check_untested(client, table).await?;
    }
    Ok(())
}

/// Creates the triggers and tests an INSERT into each table. The caller's transaction must have locked writers out, and
/// must not commit after an error. Returns the tables that could not be tested.
pub(crate) async fn create_triggers<'a>(
    client: &Client,
    tables: &'a [CutoverTable],
) -> Result<Vec<&'a CutoverTable>> {
    let mut trials = Vec::new();
    for table in tables {
        if !has_cutover_trigger(client, table.oid).await? {
            trials.push((table, working_insert(client, table).await?));
        }
    }
    let created = client.batch_execute(&statements(tables)).await;
    created.map_err(|e| sql_error("could not create the cutover trigger", e))?;
    let mut untested = Vec::new();
    for (table, insert) in trials {
        let Some(insert) = insert else {
            untested.push(table);
            continue;
        };
        match attempt(client, STATEMENT_TIMEOUT_MS, &insert).await? {
            Ok(_) => {}
            Err(e) if is_transient(&e) => untested.push(table),
            Err(e) => {
                return Err(rejected(
                    &format!(
                        "the cutover trigger would make INSERTs into {} fail",
                        table.table
                    ),
                    &e,
                ));
            }
        }
    }
    Ok(untested)
}

/// Tests the UPDATE that sets the delivery timestamp of rows that are flagged as delivered.
async fn try_update(client: &Client, target: &CutoverTable) -> Result<()> {
    let Some(delivered) = target.only_flagged() else {
        return Ok(());
    };
    let table = &target.table;
    let time = target.column.quoted();
    let update = format!(
        "WITH one AS (SELECT tableoid, ctid FROM {table} r WHERE {delivered} LIMIT 1 FOR UPDATE SKIP LOCKED)
         UPDATE {table} r SET {time} = now() WHERE r.ctid = (SELECT ctid FROM one) AND r.tableoid = (SELECT tableoid FROM one)"
    );
    let failed = |e| sql_error("could not test an UPDATE of the outbox table", e);
    client.batch_execute("BEGIN").await.map_err(failed)?;
    let updated = attempt(client, STATEMENT_TIMEOUT_MS, &update).await?;
    client.batch_execute("ROLLBACK").await.map_err(failed)?;
    match updated {
        Err(e) if !is_transient(&e) => Err(rejected(
            &format!("column {time} cannot be set in the delivered rows of {table}"),
            &e,
        )),
        _ => Ok(()),
    }
}

/// Returns statements that successfully insert a pending copy of an existing row, or `None` if no
/// row can be copied.
async fn working_insert(client: &Client, target: &CutoverTable) -> Result<Option<String>> {
    let table = &target.table;
    let (columns, values) = pending_columns(client, target).await?;
    let pending = (target.is_pending(), SEARCH_TIMEOUT_MS);
    let any = ("true".to_owned(), STATEMENT_TIMEOUT_MS);
    for (condition, timeout_ms) in [&pending, &any, &any] {
        let find = format!(
            "SELECT tableoid, ctid, ROW(r.*) FROM {table} r WHERE {condition} LIMIT 1 FOR UPDATE SKIP LOCKED"
        );
        let Ok(found) = attempt(client, *timeout_ms, &find).await? else {
            continue;
        };
        let [partition, ctid, row] = &*found else {
            continue;
        };
        let [partition, ctid, row] = [partition, ctid, row].map(|value| escape_literal(value));
        // The search has released the row again. A poller that locks it next would wait for our table lock while the
        // DELETE waits for the poller.
        let lock = format!(
            "SELECT FROM {table} WHERE ctid = {ctid} AND tableoid = {partition} FOR UPDATE SKIP LOCKED"
        );
        if client
            .execute(&lock, &[])
            .await
            .map_err(|e| sql_error("could not lock an outbox row for the test INSERT", e))?
            == 0
        {
            continue;
        }
        // The application's triggers expect the default search_path, so these statements qualify
        // every name.
        let path = "SET LOCAL search_path = \"$user\", public";
        let delete = format!(
            "DELETE FROM {table} WHERE ctid OPERATOR(pg_catalog.=) {ctid} AND tableoid OPERATOR(pg_catalog.=) {partition}"
        );
        let insert = format!(
            "INSERT INTO {table} ({columns}) OVERRIDING SYSTEM VALUE
             SELECT {values} FROM pg_catalog.unnest(ARRAY[{row}::{table}]) r"
        );
        // A table may forbid DELETE, and then a copy is still possible unless it has a unique index.
        for statements in [
            format!("{path}; {delete}; {insert}"),
            format!("{path}; {insert}"),
        ] {
            if attempt(client, STATEMENT_TIMEOUT_MS, &statements)
                .await?
                .is_ok()
            {
                return Ok(Some(statements));
            }
        }
    }
    Ok(None)
}

/// Returns the column list of an INSERT, and the values that turn row `r` into a pending event.
async fn pending_columns(client: &Client, target: &CutoverTable) -> Result<(String, String)> {
    let sql = "SELECT attname::text FROM pg_attribute
               WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";
    let rows = client
        .query(sql, &[&target.oid])
        .await
        .map_err(|e| sql_error("could not read the columns of the outbox table", e))?;
    let pair = |name: &str| {
        let value = match &target.flag {
            _ if name == target.column.name() => "NULL".to_owned(),
            Some(flag) if flag.column == name => escape_literal(&flag.pending),
            _ => format!("r.{}", escape_identifier(name)),
        };
        (escape_identifier(name), value)
    };
    let (columns, values): (Vec<_>, Vec<_>) = rows.iter().map(|row| pair(row.get(0))).unzip();
    Ok((columns.join(", "), values.join(", ")))
}

/// Runs statements, including their deferred constraints, in a subtransaction and rolls it back.
/// The inner result holds the values that they selected, or their error.
async fn attempt(
    client: &Client,
    timeout_ms: u32,
    statements: &str,
) -> Result<Result<Vec<String>, tokio_postgres::Error>> {
    let failed = |e| sql_error("could not test the cutover trigger", e);
    let begin = format!(
        "SAVEPOINT trial; SET LOCAL statement_timeout = {timeout_ms}; SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}"
    );
    client.batch_execute(&begin).await.map_err(failed)?;
    let answers = client
        .simple_query(&format!("{statements}; SET CONSTRAINTS ALL IMMEDIATE"))
        .await;
    client
        .batch_execute("ROLLBACK TO trial; RELEASE trial")
        .await
        .map_err(failed)?;
    let values = |answer: &SimpleQueryMessage| match answer {
        SimpleQueryMessage::Row(row) => (0..row.len())
            .filter_map(|at| row.get(at))
            .map(str::to_owned)
            .collect(),
        _ => Vec::new(),
    };
    Ok(answers.map(|answers| answers.iter().flat_map(values).collect()))
}

fn is_transient(e: &tokio_postgres::Error) -> bool {
    let transient = [
        SqlState::LOCK_NOT_AVAILABLE,
        SqlState::QUERY_CANCELED,
        SqlState::T_R_DEADLOCK_DETECTED,
    ];
    e.code().is_some_and(|code| transient.contains(code))
}

/// Builds the error for a failed trial statement. It omits the server's DETAIL, which would quote
/// the event's payload.
fn rejected(what: &str, e: &tokio_postgres::Error) -> Error {
    let why = e
        .as_db_error()
        .map_or_else(|| e.to_string(), |e| server_text(e.message()));
    Error::usage(
        Diagnostic::new(what)
            .with_detail(why)
            .with_hint("change the table, or correct --column and --flag"),
    )
}

/// Checks a table on which no INSERT could be tested. Fails if the catalogs show an object that
/// depends on the columns that the trigger writes.
async fn check_untested(client: &Client, target: &CutoverTable) -> Result<()> {
    let table = &target.table;
    let flag = target.flag.as_ref().map(|flag| &*flag.column);
    let columns: Vec<&str> = [target.column.name()].into_iter().chain(flag).collect();
    if let Some(dependent) = dependents(client, target.oid, &columns).await?.first() {
        return Err(Error::usage(
            Diagnostic::new(format!("could not test the cutover trigger on {table}"))
                .with_detail(format!(
                    "{dependent}, and the table has no event with which an INSERT could be tested"
                ))
                .with_hint("try again while an event is pending"),
        ));
    }
    // `tgtype` (pg_trigger.h): 2 is BEFORE, 4 is INSERT.
    let sql = "SELECT min(tgname::text) FROM pg_trigger WHERE NOT tgisinternal AND tgenabled <> 'D' AND tgtype & 6 = 4
                 AND tgrelid IN (SELECT $1::oid UNION SELECT relid::oid FROM pg_partition_tree($1::oid))";
    let row = client.query_one(sql, &[&target.oid]).await;
    if let Some(trigger) = row
        .map_err(|e| sql_error("could not read the triggers of the outbox table", e))?
        .get::<_, Option<&str>>(0)
    {
        note(&visible(&format!(
            "warning: {table} has no event with which an INSERT could be tested; check that trigger {trigger:?} accepts a new row that is already marked as delivered"
        )));
    }
    Ok(())
}
