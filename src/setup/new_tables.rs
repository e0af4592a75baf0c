//! Adds outbox tables to an existing setup, while the worker streams the others.
//!
//! One transaction waits for the open writers, locks out new ones, adds the tables to the
//! publication, and records the new publication definition. Every row is therefore either visible
//! to that transaction or streamed. Rows that are to be published go out before it commits: most of
//! them before the lock is taken, and under the lock only those that were committed meanwhile.

use std::pin::pin;
use std::time::Duration;

use postgres_protocol::escape::escape_identifier;
use serde_json::json;
use tokio::time::timeout;
use tokio_postgres::Transaction;

use crate::config::{Config, TableConfig, qualified};
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::outbox::existing_rows::{ExistingRows, faulty_table};
use crate::outbox::reading::disable_timeouts;
use crate::output::{Waiter, out_sql, outln};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::sql_error;
use crate::setup::existing_rows::{
    CHOICES, NotStreamedChange, Policy, fail_with_all, is_matched, restricted,
};
use crate::setup::init::{Init, SetupOutcome};
use crate::setup::locks::{COMPATIBLE_WITH_LOCK, LockRetry, lock_command, lock_tables};
use crate::setup::tables::store_descriptor;
use crate::state::audit::AuditAction;
use crate::state::{not_streamed, position};

/// How many tables that match a pattern are locked and added at a time.
const BATCH_TABLES: usize = 50;
/// How long writers are kept waiting for Kafka in one attempt.
const SEND_UNDER_LOCK: Duration = Duration::from_secs(2);
/// The minimum number of attempts to catch up with the writers, even if `--wait` has expired.
const ATTEMPTS_MIN: u32 = 3;

fn failed(e: tokio_postgres::Error) -> Error {
    sql_error("could not add the table to the publication", e)
}

/// Removes the table that `error` is about, if it matches a pattern, so that one tenant does
/// not hold up the others. Returns whether it did.
fn leave_out(tables: &mut Vec<TableConfig>, error: &Error) -> bool {
    let before = tables.len();
    tables.retain(|table| !is_matched(table) || faulty_table(error) != Some(&*table.name()));
    tables.len() < before
}

impl Init<'_> {
    /// Checks the existing rows of tables that are to be added. Returns the errors of the tables
    /// that it has removed from the list.
    pub(crate) async fn leave_out_unordered(
        &self,
        added: &mut Vec<TableConfig>,
    ) -> Result<Vec<Error>> {
        let unordered = self.check_existing_rows(added).await?.into_iter();
        let (left_out, fatal): (Vec<Error>, Vec<Error>) =
            unordered.partition(|error| leave_out(added, error));
        fail_with_all(fatal).map(|()| left_out)
    }

    /// Adds the tables. Those that the configuration names are added together, because a worker
    /// streams only if it names the recorded ones.
    pub(crate) async fn add_tables(
        &mut self,
        added: &[TableConfig],
        outcome: &mut SetupOutcome,
    ) -> Result<()> {
        let (matched, named): (Vec<_>, Vec<_>) = added.iter().cloned().partition(is_matched);
        let matched = matched.chunks(BATCH_TABLES).map(<[_]>::to_vec);
        for mut batch in [named].into_iter().chain(matched) {
            while !batch.is_empty() {
                match Box::pin(self.add_batch(&batch, outcome)).await {
                    Ok(()) => break,
                    Err(e) if leave_out(&mut batch, &e) => outcome.left_out.push(e),
                    Err(e) => return Err(e),
                }
            }
        }
        Ok(())
    }

    async fn add_batch(&mut self, added: &[TableConfig], outcome: &mut SetupOutcome) -> Result<()> {
        let config = restricted(self.config, added.to_vec());
        if self.args.dry_run {
            self.print_addition(&config);
            outcome.added.extend(added.iter().map(|table| table.name()));
            return Ok(());
        }
        let mut rows = self.existing_rows(added).await?;
        let mut was_member = false;
        if rows.is_some() {
            // Publish nothing for a table that the publication will not accept.
            let trial = self.sql.client.transaction().await.map_err(failed)?;
            was_member = add_to_publication(&trial, &config).await?.1;
            trial.rollback().await.map_err(failed)?;
        }
        let skipped = self.add_under_lock(&config, rows.as_mut()).await;
        let has_published = rows.as_ref().is_some_and(|rows| rows.published > 0);
        outcome.add_published(rows);
        let skipped = skipped?;
        outcome.not_streamed += skipped;
        outcome.added.extend(added.iter().map(|table| table.name()));
        outln!(
            "added {} to publication {}",
            names(added).join(", "),
            self.publication()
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

    fn print_addition(&self, config: &Config) {
        let has = |policy| !self.args.tables_with(policy, &config.tables).is_empty();
        let rows = if has(Policy::Publish) {
            outln!("-- publish the existing rows of the added tables");
            "publish the rows that were committed meanwhile, and record"
        } else {
            "record the ids of the existing rows and"
        };
        out_sql!(
            "BEGIN;\n{};\n{};\n-- {rows} the new publication definition\nCOMMIT;",
            lock_command(&config.tables),
            alter_command(config, &config.tables)
        );
        if has(Policy::Skip) {
            outln!("-- existing rows of the added tables will not be published");
        }
    }

    /// Adds all tables of `config`, and returns the number of rows that were recorded as not
    /// streamed.
    async fn add_under_lock(
        &mut self,
        config: &Config,
        mut rows: Option<&mut ExistingRows>,
    ) -> Result<u64> {
        let wait = Duration::from_secs(self.args.wait);
        let client = &mut self.sql.client;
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
                    Diagnostic::new("could not catch up with the writers of the added tables")
                        .with_detail("new rows arrive faster than Kafka acknowledges them")
                        .with_hint("run this command again to resume, with a longer --wait"),
                ));
            }
            let transaction = client.transaction().await.map_err(failed)?;
            if let Err(e) = lock_tables(&transaction, &config.tables, retry).await {
                transaction.rollback().await.map_err(failed)?;
                retry
                    .blocked(client, &config.tables, COMPATIBLE_WITH_LOCK, e)
                    .await?;
                continue;
            }
            disable_timeouts(&transaction).await?;
            let (now, _) = add_to_publication(&transaction, config).await?;
            let skipped = NotStreamedChange::apply(&transaction, config, self.args, &now).await?;
            if skipped.unexpected > 0 {
                let fact = format!(
                    "the added tables already contain {} that would never be streamed",
                    counted(skipped.unexpected, "row")
                );
                return Err(Error::usage(Diagnostic::new(fact).with_hint(CHOICES)));
            }
            if let Some(rows) = &mut rows {
                attempts += 1;
                rows.observe(&now)?;
                if !rows.read_rest(&transaction).await? {
                    transaction.rollback().await.map_err(failed)?;
                    continue;
                }
                let mut sending = pin!(rows.send());
                let Ok(sent) = timeout(SEND_UNDER_LOCK, &mut sending).await else {
                    transaction.rollback().await.map_err(failed)?;
                    sending.await?;
                    continue;
                };
                sent?;
            }
            let detail = json!({
                "tables": names(&config.tables),
                "rows_not_streamed": skipped.net(),
                "rows_published": rows.as_ref().map_or(0, |rows| rows.published),
                "expired_events": rows.as_ref().map_or(0, |rows| rows.expired()),
            });
            record_tables(&transaction, &config.postgres.slot, now, &detail).await?;
            transaction.commit().await.map_err(failed)?;
            return Ok(skipped.recorded);
        }
    }
}

fn names(tables: &[TableConfig]) -> Vec<String> {
    tables.iter().map(qualified).collect()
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
    let all_tables = before.publication.as_ref().is_some_and(|p| p.all_tables);
    let mut missing = config.tables.clone();
    missing.retain(|table| {
        let found = before.table(&table.name());
        !all_tables && found.is_none_or(|found| found.member.is_none())
    });
    if !missing.is_empty() {
        let alter = alter_command(config, &missing);
        transaction.batch_execute(&alter).await.map_err(failed)?;
    }
    let now = position::describe(transaction, config).await?;
    match now.problem_message(&config.postgres.publication) {
        Some(problem) => Err(Error::usage(problem)),
        None => Ok((now, missing.len() < config.tables.len())),
    }
}

/// Adds the tables of `added` to the recorded definition. The entries of the other tables stay as
/// they are, so that the worker still checks every change to them.
async fn record_tables(
    transaction: &Transaction<'_>,
    slot: &str,
    added: Descriptor,
    detail: &serde_json::Value,
) -> Result<()> {
    let mut recorded = position::lock_descriptor(transaction, slot).await?;
    let added = added.with_partitions_traced();
    recorded.tables.extend(added.tables);
    recorded.leaves.extend(added.leaves);
    store_descriptor(transaction, slot, &recorded, AuditAction::AddTable, detail).await
}
