//! Tests that the application can still insert once the cutover trigger exists.
//!
//! A stored event, if possible a delivered one, is deleted and inserted again as a pending one, first without the trigger and then with it, each time in
//! a subtransaction that is rolled back. If only the second INSERT fails, the trigger is the cause. The server's
//! statistics count these deletes all the same: see [`crate::state::rows::deletes`].

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, SimpleQueryMessage};

use super::shared::triggers_sql;
use crate::error::{Error, ErrorKind, Result};
use crate::output::note;
use crate::postgres::{Query, SqlResult, errors::server_text};
use crate::setup::locks::lock_out_writers;
use crate::setup::trigger::{
    CutoverTable, TriggerMode, dependents::dependents, has_cutover_trigger,
};
use crate::state::context::Context;

/// The timeout for each statement of a trial. It is short because the application's writes wait for
/// the table lock meanwhile.
const STATEMENT_TIMEOUT_MS: u32 = 2000;
/// Well below the default `deadlock_timeout`, so that in a deadlock the trial is cancelled, not an
/// application transaction.
const LOCK_TIMEOUT_MS: u32 = 100;
/// The limit for the search for a pending row, which can be a scan of the whole table.
const SEARCH_TIMEOUT_MS: u32 = 200;
const TEST_TRIGGER: &str = "test the cutover trigger";

/// Creates and tests the triggers in a transaction that is rolled back. A dry run asks for the table lock only once.
pub(super) async fn rehearse(ctx: &Context<'_>, tables: &[CutoverTable]) -> Result<()> {
    let client = ctx.client();
    for table in tables {
        let set_time = |which| (which, format!("{} = now()", table.column.quoted()));
        if let Some(update) = table.only_flagged().map(set_time) {
            try_update(client, table, update, "the delivered rows").await?;
        }
        if let Some(update) = table.leave_with_status() {
            let rows = "the rows that --leave-unpublished leaves with their status";
            try_update(client, table, update, rows).await?;
        }
    }
    let wait = if ctx.dry_run {
        Duration::ZERO
    } else {
        ctx.wait
    };
    match lock_out_writers(client, &ctx.config.tables, wait).await {
        Err(e) if ctx.dry_run && e.kind == ErrorKind::Transient => {
            note(&format!(
                "warning: could not test an INSERT with the cutover trigger: {}",
                e.line()
            ));
            return Ok(());
        }
        locked => locked?,
    }
    // IF NOT EXISTS would need the CREATE privilege on the database even if the schema exists.
    if client
        .one(
            TEST_TRIGGER,
            "SELECT to_regnamespace('outbox_tailer') IS NULL",
            &[],
        )
        .await?
    {
        client
            .script(TEST_TRIGGER, "CREATE SCHEMA outbox_tailer")
            .await?;
    }
    let untested = create_triggers(client, tables).await;
    client.script(TEST_TRIGGER, "ROLLBACK").await?;
    for table in untested? {
        check_untested(client, table).await?;
    }
    Ok(())
}

/// Creates the triggers and tests an INSERT into each table. The caller's transaction must have locked writers out, and
/// must not commit after an error. Returns the tables that could not be tested.
pub(super) async fn create_triggers<'a>(
    client: &Client,
    tables: &'a [CutoverTable],
) -> Result<Vec<&'a CutoverTable>> {
    let mut trials = Vec::new();
    for table in tables {
        if !has_cutover_trigger(client, table.oid).await? {
            trials.push((table, working_insert(client, table).await?));
        }
    }
    client
        .script(
            "create the cutover trigger",
            &triggers_sql(tables, TriggerMode::StreamOwned),
        )
        .await?;
    let mut untested = Vec::new();
    for (table, insert) in trials {
        if let Some(insert) = insert
            && is_conclusive(
                attempt(client, STATEMENT_TIMEOUT_MS, &insert).await?,
                format!(
                    "the cutover trigger would make INSERTs into {} fail",
                    table.table
                ),
            )?
        {
            continue;
        }
        untested.push(table);
    }
    Ok(untested)
}

/// Tests an UPDATE that sets the ownership column of some `rows`, which no poller selects.
async fn try_update(
    client: &Client,
    target: &CutoverTable,
    (which, set): (String, String),
    rows: &str,
) -> Result<()> {
    let (table, time) = (&target.table, target.column.quoted());
    let update = format!(
        "WITH one AS (SELECT tableoid, ctid FROM {table} r WHERE {which} LIMIT 1 FOR UPDATE SKIP LOCKED)
         UPDATE {table} r SET {set} WHERE r.ctid = (SELECT ctid FROM one) AND r.tableoid = (SELECT tableoid FROM one)"
    );
    let what = "test an UPDATE of the outbox table";
    client.script(what, "BEGIN").await?;
    let updated = attempt(client, STATEMENT_TIMEOUT_MS, &update).await?;
    client.script(what, "ROLLBACK").await?;
    is_conclusive(
        updated,
        format!("column {time} cannot be set in {rows} of {table}"),
    )
    .map(drop)
}

/// Returns statements that successfully insert a pending copy of an existing row, or `None` if no
/// row can be copied.
async fn working_insert(client: &Client, target: &CutoverTable) -> Result<Option<String>> {
    let table = &target.table;
    let sql = "SELECT attname::text FROM pg_attribute
               WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";
    let names: Vec<String> = client
        .rows("read the columns of the outbox table", sql, &[&target.oid])
        .await?;
    // The values turn row `r` into a pending event.
    let value = |name: &String| match &target.flag {
        _ if name == target.column.name() => "NULL".to_owned(),
        Some(flag) if flag.column == *name => escape_literal(&flag.pending),
        _ => format!("r.{}", escape_identifier(name)),
    };
    let values = Vec::from_iter(names.iter().map(value)).join(", ");
    let columns = Vec::from_iter(names.iter().map(|name| escape_identifier(name))).join(", ");
    let (is_delivered, is_pending) = (target.is_delivered(), target.is_pending());
    let (delivered, any) = (&*is_delivered, ("true", STATEMENT_TIMEOUT_MS));
    for (condition, timeout_ms) in [
        (delivered, STATEMENT_TIMEOUT_MS),
        (&is_pending, SEARCH_TIMEOUT_MS),
        any,
        any,
    ] {
        if condition != delivered && !lock_out_pollers(client, table).await? {
            break;
        }
        let find = format!(
            "SELECT tableoid, ctid, ROW(r.*) FROM {table} r WHERE {condition} LIMIT 1 FOR UPDATE SKIP LOCKED"
        );
        let found = attempt(client, timeout_ms, &find)
            .await?
            .unwrap_or_default();
        let Some(found) = found.iter().find_map(|answer| match answer {
            SimpleQueryMessage::Row(row) => Some(row),
            _ => None,
        }) else {
            continue;
        };
        let [partition, ctid, row] =
            [0, 1, 2].map(|at| escape_literal(found.get(at).unwrap_or_default()));
        // The search has released the row again. A poller that locks it next would wait for our table lock while the
        // DELETE waits for the poller.
        let lock = format!(
            "SELECT FROM {table} WHERE ctid = {ctid} AND tableoid = {partition} FOR UPDATE SKIP LOCKED"
        );
        if client
            .run("lock an outbox row for the test INSERT", &lock, &[])
            .await?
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

/// Makes the pollers wait until the transaction ends. One that uses SKIP LOCKED would otherwise pass over
/// the locked row, and send later events of its key first. Returns `false` if a poller has rows locked.
async fn lock_out_pollers(client: &Client, table: &str) -> Result<bool> {
    let usual: String = client.one(TEST_TRIGGER, "SHOW lock_timeout", &[]).await?;
    let lock = format!(
        "SAVEPOINT pollers; SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}; LOCK TABLE {table} IN EXCLUSIVE MODE;
         SET LOCAL lock_timeout = {}; RELEASE pollers",
        escape_literal(&usual)
    );
    let is_locked = client.batch_execute(&lock).await.is_ok();
    if !is_locked {
        let undo = "ROLLBACK TO pollers; RELEASE pollers";
        client.script(TEST_TRIGGER, undo).await?;
    }
    Ok(is_locked)
}

/// Runs statements, including their deferred constraints, in a subtransaction and rolls it back.
/// The inner result is theirs.
async fn attempt(
    client: &Client,
    timeout_ms: u32,
    statements: &str,
) -> Result<SqlResult<Vec<SimpleQueryMessage>>> {
    let begin = format!(
        "SAVEPOINT trial; SET LOCAL statement_timeout = {timeout_ms}; SET LOCAL lock_timeout = {LOCK_TIMEOUT_MS}"
    );
    client.script(TEST_TRIGGER, &begin).await?;
    let answers = client
        .simple_query(&format!("{statements}; SET CONSTRAINTS ALL IMMEDIATE"))
        .await;
    client
        .script(TEST_TRIGGER, "ROLLBACK TO trial; RELEASE trial")
        .await?;
    Ok(answers)
}

/// Returns `true` if a trial has succeeded, and `false` if it was cancelled. Any other error is
/// reported as `problem`, without the server's DETAIL, which would quote the event's payload.
fn is_conclusive<T>(outcome: SqlResult<T>, problem: String) -> Result<bool> {
    let Err(e) = outcome else {
        return Ok(true);
    };
    if let Some(
        &SqlState::LOCK_NOT_AVAILABLE
        | &SqlState::QUERY_CANCELED
        | &SqlState::T_R_DEADLOCK_DETECTED,
    ) = e.code()
    {
        return Ok(false);
    }
    Err(Error::usage(problem)
        .because(
            e.as_db_error()
                .map_or(e.to_string(), |e| server_text(e.message())),
        )
        .with_hint(
            "change the table so that PostgreSQL allows this write, and run this command again",
        )
        .with_hint("or, if --column or --flag names the wrong column, correct it"))
}

/// Checks a table on which no INSERT could be tested. Fails if the catalogs show an object that
/// depends on the columns that the trigger writes.
async fn check_untested(client: &Client, target: &CutoverTable) -> Result<()> {
    let table = &target.table;
    let mut columns = vec![target.column.name()];
    columns.extend(target.flag.iter().map(|flag| &*flag.column));
    if let Some(dependent) = dependents(client, target.oid, &columns).await?.first() {
        return Err(
            Error::usage(format!("could not test the cutover trigger on {table}"))
                .because(format!(
                    "{dependent}, and the table has no event with which an INSERT could be tested"
                ))
                .with_hint("try again once the table has an event, and no poller holds one locked"),
        );
    }
    // `tgtype` (pg_trigger.h): 2 is BEFORE, 4 is INSERT.
    let sql = "SELECT min(tgname::text) FROM pg_trigger WHERE NOT tgisinternal AND tgenabled <> 'D' AND tgtype & 6 = 4
                 AND tgrelid IN (SELECT $1::oid UNION SELECT relid::oid FROM pg_partition_tree($1::oid))";
    let trigger: Option<String> = client
        .one("read the triggers of the outbox table", sql, &[&target.oid])
        .await?;
    if let Some(trigger) = trigger {
        note(&format!(
            "warning: {table} has no event with which an INSERT could be tested; check that trigger {trigger:?} accepts a new row that is already marked as delivered"
        ));
    }
    Ok(())
}
