//! Adds outbox tables to an existing setup, while the worker streams the others.
//!
//! One transaction waits for the open writers, locks out new ones, adds the tables to the
//! publication, and records the new publication definition. Every row is therefore either visible
//! to that transaction or streamed. Rows that are to be published go out before it commits: most of
//! them before the lock is taken, and under the lock only those that were committed meanwhile.
//!
//! A table that matches a pattern and cannot be streamed is left out, so that one tenant does not
//! hold up the others.

use std::pin::pin;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use tokio::time::timeout;
use tokio_postgres::{Client, Transaction};

use crate::config::{Config, TableConfig};
use crate::core::plural::counted;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::reading::{Restarts, disable_timeouts};
use crate::output::{Waiter, out_sql, outln};
use crate::postgres::catalog::columns::{check_columns, check_new_tables};
use crate::postgres::catalog::descriptor::{Descriptor, describe};
use crate::postgres::{CouldNot, Query};
use crate::republish::existing_rows::{ExistingRows, about_table, faulty_table};
use crate::setup::existing_rows::{self, is_matched, restricted};
use crate::setup::locks::{COMPATIBLE_WITH_LOCK, LockRetry, lock_command, names};
use crate::setup::options::{InitOptions, Policy, SetupOutcome};
use crate::setup::publication::describe_suitable;
use crate::setup::updates::Switch;
use crate::state::audit::{self, AddTableDetail};
use crate::state::context::Context;
use crate::state::slot::position::{self, PositionRow};
use crate::state::undelivered::not_streamed;

/// How many tables that match a pattern are locked and added at a time.
const BATCH_TABLES: usize = 50;
/// How long writers are kept waiting for Kafka in one attempt.
const SEND_UNDER_LOCK: Duration = Duration::from_secs(2);
/// The minimum number of attempts to catch up with the writers, even if `--wait` has expired.
const ATTEMPTS_MIN: u32 = 3;

const ADD: &str = "add the table to the publication";

/// Removes the unsuitable new tables that match a pattern from `config`, and returns an error for
/// each. A first setup removes only those that cannot have updates, and fails for the others.
pub(crate) async fn leave_out_unsuitable(
    client: &Client,
    config: &mut Config,
) -> Result<Vec<Error>> {
    let mut errors = Vec::new();
    // The setup reports a position row that it cannot read.
    if !config.patterns.is_empty()
        && let Ok(row) = position::read_to_migrate(client, &config.postgres.slot).await
    {
        let now = describe(client, config).await?;
        for table in std::mem::take(&mut config.tables) {
            let name = table.name();
            let is_new = |row: &PositionRow| !row.descriptor.tables.contains_key(&name);
            if is_matched(&table) && row.as_ref().is_none_or(is_new) {
                let checked = async {
                    if row.is_some() {
                        check_suitable(client, &table, &now).await?;
                    }
                    Switch::for_new_tables(client, &restricted(config, vec![table.clone()])).await
                };
                match checked.await {
                    Err(e) if e.kind == ErrorKind::Usage => {
                        errors.push(about_table(e, &name));
                        continue;
                    }
                    checked => checked?,
                };
            }
            config.tables.push(table);
        }
    }
    Ok(errors)
}

async fn check_suitable(client: &Client, table: &TableConfig, now: &Descriptor) -> Result<()> {
    let name = table.name();
    let Some(found) = now.table(&name) else {
        return Ok(()); // it was dropped a moment ago
    };
    if let Some(problem) = found.problem_message(&name) {
        return Err(Error::usage(problem));
    }
    check_columns(client, std::slice::from_ref(table)).await?;
    check_new_tables(client, std::slice::from_ref(table)).await?;
    let is_foreign = "SELECT EXISTS (SELECT FROM pg_class WHERE oid = $1 AND NOT pg_has_role(relowner, 'USAGE'))";
    if !is_member(now, table)
        && client
            .one("read the table's owner", is_foreign, &[&found.oid])
            .await?
    {
        return Err(
            Error::usage(format!("cannot add table {name} to the publication"))
                .because("it belongs to another role")
                .with_hint("set OUTBOX_TAILER_DATABASE_URL to connect as its owner")
.with_hint("or, unless the worker uses this role, change the owner or make this role a member of it"),
        );
    }
    Ok(())
}

fn is_member(now: &Descriptor, table: &TableConfig) -> bool {
    now.publication
        .as_ref()
        .is_some_and(|publication| publication.all_tables)
        || now
            .table(&table.name())
            .is_some_and(|found| found.member.is_some())
}

/// Removes the table that `error` is about, if it matches a pattern. Returns whether it did.
pub(super) fn leave_out(tables: &mut Vec<TableConfig>, error: &Error) -> bool {
    let before = tables.len();
    tables.retain(|table| !is_matched(table) || faulty_table(error) != Some(&*table.name()));
    tables.len() < before
}

/// Returns the groups of tables that are added in one transaction each. Those that the configuration names are
/// added together, because a worker streams only if it names the recorded ones.
fn batches(tables: &[TableConfig]) -> Vec<Vec<TableConfig>> {
    let (matched, named): (Vec<_>, Vec<_>) = tables.iter().cloned().partition(is_matched);
    let matched = matched.chunks(BATCH_TABLES).map(<[_]>::to_vec);
    let all = [named].into_iter().chain(matched);
    all.filter(|batch| !batch.is_empty()).collect()
}

/// Prints the statements of [`add`].
pub(super) async fn print(
    ctx: &Context<'_>,
    args: &InitOptions,
    tables: &[TableConfig],
) -> Result<()> {
    for batch in batches(tables) {
        let config = &restricted(ctx.config, batch);
        let switch = Switch::for_new_tables(ctx.client(), config).await?;
        print_batch(args, config, switch.as_ref());
    }
    Ok(())
}

pub(super) async fn add(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    tables: &[TableConfig],
    outcome: &mut SetupOutcome,
) -> Result<()> {
    for batch in batches(tables) {
        let mut config = restricted(ctx.config, batch);
        let mut restarts = Restarts::default();
        while !config.tables.is_empty() {
            match Box::pin(add_batch(ctx, args, &config, outcome)).await {
                Ok(()) => break,
                Err(e) if leave_out(&mut config.tables, &e) => outcome.left_out.push(e),
                Err(e) => restarts.allow(e)?,
            }
        }
        outcome
            .added
            .extend(config.tables.iter().map(|table| table.name()));
    }
    Ok(())
}

/// Adds all tables of `config`.
async fn add_batch(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    config: &Config,
    outcome: &mut SetupOutcome,
) -> Result<()> {
    let mut rows = existing_rows::publisher(config, args).await?;
    let mut was_member = false;
    if rows.is_some() {
        // Publish nothing for a table that the publication will not accept.
        let trial = ctx.sql.client.transaction().await.could_not(ADD)?;
        (_, was_member) = add_to_publication(&trial, config).await?;
        trial.rollback().await.could_not(ADD)?;
    }
    let skipped = add_under_lock(ctx, args, config, rows.as_mut()).await;
    let has_published = rows.as_ref().is_some_and(|rows| rows.published > 0);
    existing_rows::report(rows, &mut outcome.existing_rows);
    let skipped = skipped?;
    outcome.existing_rows.not_streamed += skipped;
    outln!(
        "added {} to publication {}",
        names(&config.tables).join(", "),
        ctx.publication()
    );
    if skipped > 0 {
        outln!("{}", not_streamed::announcement(skipped));
    }
    if was_member && has_published {
        outln!(
            "note: the publication already included an added table, so its rows that were committed after the worker's position will be published a second time"
        );
    }
    Ok(())
}

fn print_batch(args: &InitOptions, config: &Config, switch: Option<&Switch>) {
    let has = |policy| !args.tables_with(policy, &config.tables).is_empty();
    let rows = if has(Policy::Publish) {
        outln!("-- publish the existing rows of the added tables");
        "publish the rows that were committed meanwhile, and record"
    } else {
        "record the ids of the existing rows and"
    };
    let mut statements = vec![
        lock_command(&config.tables),
        alter_command(config, &config.tables),
    ];
    statements.extend(switch.map(|switch| switch.statement(config)));
    out_sql!(
        "BEGIN;\n{};\n-- {rows} the new publication definition\nCOMMIT;",
        statements.join(";\n")
    );
    if has(Policy::Skip) {
        outln!("-- existing rows of the added tables will not be published");
    }
}

/// Returns the number of rows that were recorded as not streamed.
async fn add_under_lock(
    ctx: &mut Context<'_>,
    args: &InitOptions,
    config: &Config,
    mut rows: Option<&mut ExistingRows>,
) -> Result<u64> {
    let (slot, wait) = (ctx.slot_name(), ctx.wait);
    let client = &mut ctx.sql.client;
    // The first pass can take long, and does not count as waiting.
    let mut timers = None;
    let mut attempts = 0;
    loop {
        if let Some(rows) = &mut rows {
            rows.catch_up(client).await?;
        }
        let (retry, waiting) =
            timers.get_or_insert_with(|| (LockRetry::new(wait), Waiter::new(wait)));
        if attempts >= ATTEMPTS_MIN && waiting.has_timed_out() {
            return Err(Error::transient(
                "could not catch up with the writers of the added tables",
            )
            .because("new rows arrive faster than Kafka acknowledges them")
            .with_hint("run this command again to resume, with a longer --wait"));
        }
        let transaction = client.transaction().await.could_not(ADD)?;
        if let Err(e) = transaction
            .batch_execute(&retry.limited(&lock_command(&config.tables)))
            .await
        {
            transaction.rollback().await.could_not(ADD)?;
            retry
                .blocked(client, &config.tables, COMPATIBLE_WITH_LOCK, e)
                .await?;
            continue;
        }
        disable_timeouts(&transaction).await?;
        let (now, _) = add_to_publication(&transaction, config).await?;
        let skipped = existing_rows::record_not_streamed(&transaction, config, args, &now).await?;
        if skipped.unexpected > 0 {
            let rows = counted(skipped.unexpected, "row");
            return Err(Error::usage(format!(
                "the added tables already contain {rows} that would never be streamed"
            ))
            .with_steps(existing_rows::choices()));
        }
        let (mut published, mut expired) = (0, 0);
        if let Some(rows) = &mut rows {
            attempts += 1;
            rows.observe(&now)?;
            if !rows.read_rest(&transaction).await? {
                transaction.rollback().await.could_not(ADD)?;
                continue;
            }
            {
                let mut sending = pin!(rows.send());
                let Ok(sent) = timeout(SEND_UNDER_LOCK, &mut sending).await else {
                    transaction.rollback().await.could_not(ADD)?;
                    sending.await?;
                    continue;
                };
                sent?;
            }
            (published, expired) = (rows.published, rows.expired());
        }
        let detail = AddTableDetail {
            tables: names(&config.tables),
            rows_not_streamed: skipped.net,
            rows_published: published,
            expired_events: expired,
        };
        // A table might have lost its key since the first check, and its UPDATE statements must not fail.
        let switch = Switch::for_new_tables(&transaction, config).await?;
        if let Some(switch) = &switch {
            switch.record(&transaction, config).await?;
        }
        // The entries of the other tables stay as they are, so that the worker still checks every
        // change to them.
        let mut recorded = position::lock_descriptor(&transaction, slot).await?;
        let added = now.with_partitions_traced();
        recorded.tables.extend(added.tables);
        recorded.leaves.extend(added.leaves);
        position::accept(&transaction, slot, &recorded).await?;
        audit::record(&transaction, slot, &detail).await?;
        transaction.commit().await.could_not(ADD)?;
        switch.inspect(|switch| switch.announce(config));
        return Ok(skipped.recorded);
    }
}

fn alter_command(config: &Config, tables: &[TableConfig]) -> String {
    format!(
        "ALTER PUBLICATION {} ADD TABLE {}",
        escape_identifier(&config.postgres.publication),
        names(tables).join(", ")
    )
}

/// Adds the tables of `config` that the publication lacks, and fails unless it is then suitable for
/// all of them. Returns their definition, and whether it already had any of them.
async fn add_to_publication(
    transaction: &Transaction<'_>,
    config: &Config,
) -> Result<(Descriptor, bool)> {
    let before = position::describe(transaction, config).await?;
    let mut missing = config.tables.clone();
    missing.retain(|table| !is_member(&before, table));
    if !missing.is_empty() {
        transaction
            .script(ADD, &alter_command(config, &missing))
            .await?;
    }
    let now = describe_suitable(transaction, config).await?;
    Ok((now, missing.len() < config.tables.len()))
}
