//! Adds prefixes of logical decoding messages to an existing setup, and removes them.
//!
//! The position row records the prefixes with the publication definition, so a worker with other
//! prefixes cannot move the position past their messages.

use std::collections::BTreeMap;
use std::time::Duration;

use serde_json::{Value, json};
use tokio_postgres::error::SqlState;

use crate::core::event::prefix_name;
use crate::core::plural::counted;
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, Result};
use crate::output::outln;
use crate::postgres::encoding::AS_STORED_SQL;
use crate::postgres::sql_error;
use crate::setup::init::{Init, SetupOutcome};
use crate::setup::open_transactions::wait_for_emitters;
use crate::setup::tables::store_descriptor;
use crate::state::audit::AuditAction;
use crate::state::position::{self, PositionRow};
use crate::state::{consistent_point, quarantine};

/// Counts the transactional messages with prefix `$3` in slot `$1`. A message has `M`, its flags and
/// its LSN before the prefix (PostgreSQL manual, "Logical Replication Message Formats").
const PENDING_SQL: &str = "
SELECT count(*) FROM pg_logical_slot_peek_binary_changes($1::text::name, NULL, NULL,
                       'proto_version', '1', 'publication_names', quote_ident($2), 'messages', 'true')
WHERE substr(data, 1, 2) = decode('4d01', 'hex') AND substr(data, 11, length($3::bytea)) = $3";

/// The id of each recorded prefix.
type Prefixes = BTreeMap<String, u32>;

fn failed(e: tokio_postgres::Error) -> Error {
    sql_error("could not record the prefixes in the position row", e)
}

impl Init<'_> {
    /// Removes the recorded prefixes that are no longer configured. Returns whether there were any.
    pub(super) async fn remove_prefixes(
        &mut self,
        row: &PositionRow,
        outcome: &mut SetupOutcome,
    ) -> Result<bool> {
        let configured = self.config.prefix_ids();
        let mut removed = row.descriptor.prefixes.clone();
        removed.retain(|prefix, _| !configured.contains_key(prefix));
        for (prefix, id) in &removed {
            outcome.removed.push(prefix_name(prefix));
            if self.args.dry_run {
                outln!("-- remove prefix {prefix:?}, if none of its messages is unpublished");
            } else {
                self.remove_prefix(row, prefix, *id).await?;
            }
        }
        Ok(!removed.is_empty())
    }

    /// Records the configured prefixes that are new. Returns whether there were any.
    pub(super) async fn add_prefixes(
        &mut self,
        row: &PositionRow,
        outcome: &mut SetupOutcome,
    ) -> Result<bool> {
        let mut added = self.config.prefix_ids();
        added.retain(|prefix, _| !row.descriptor.prefixes.contains_key(prefix));
        for (prefix, id) in &added {
            outcome.added.push(prefix_name(prefix));
            if self.args.dry_run {
                outln!("-- record prefix {prefix:?} in the position row");
                continue;
            }
            let add = |prefixes: &mut Prefixes, from: Lsn| {
                prefixes.insert(prefix.clone(), *id);
                json!({ "prefix": prefix, "from": from.to_string() })
            };
            let from = self
                .change_prefixes(row, AuditAction::AddPrefix, add)
                .await?;
            outln!(
                "added prefix {prefix:?}: its messages that commit after position {from} will be published"
            );
        }
        Ok(!added.is_empty())
    }

    async fn remove_prefix(&mut self, row: &PositionRow, prefix: &str, id: u32) -> Result<()> {
        let settings = &self.config.postgres;
        let slot = &settings.slot;
        let cannot = || Diagnostic::new(format!("cannot remove prefix {prefix:?}"));
        if quarantine::table_exists(&self.sql.client).await? {
            let parked = quarantine::parked_tables(&self.sql.client, slot).await;
            if parked.map_err(failed)?.contains(&id) {
                let hint = "restore its [[outbox]] section, and retry or skip them with `outbox-tailer parked`";
                let problem = cannot().with_detail("some of its events are parked");
                return Err(Error::usage(problem.with_hint(hint)));
            }
        }
        if !self.args.abandon_messages {
            wait_for_emitters(&self.sql.client, Duration::from_secs(self.args.wait)).await?;
        }
        // The count below would miss messages that the slot skips. It reports a slot in use itself.
        match consistent_point::find_gap(self.config, row.confirmed).await {
            Ok(Some(refusal)) => return Err(refusal),
            Err(e) if e.sqlstate() != Some(SqlState::OBJECT_IN_USE.code()) => return Err(e),
            _ => {}
        }
        // An asynchronous commit can be decoded only after the WAL is flushed.
        let flushed = position::flush_wal(&self.sql.client, slot).await;
        flushed.map_err(failed)?;
        let reading = self.sql.client.transaction().await.map_err(failed)?;
        let unlimited = format!("SET LOCAL statement_timeout = 0; {AS_STORED_SQL}");
        reading.batch_execute(&unlimited).await.map_err(failed)?;
        let terminated = [prefix.as_bytes(), &[0]].concat();
        let pending = reading
            .query_one(PENDING_SQL, &[slot, &settings.publication, &terminated])
            .await;
        let pending = pending.map_err(|e| match e.code() {
            Some(&SqlState::OBJECT_IN_USE) => Error::usage(
                cannot()
                    .with_detail(format!("replication slot {slot} is in use"))
                    .with_hint("let the worker catch up, stop it, and run this command again"),
            ),
            _ => sql_error("could not read the replication slot", e),
        });
        let pending: i64 = pending?.get(0);
        reading.rollback().await.map_err(failed)?;
        let messages = counted(pending, "message");
        if pending > 0 && !self.args.abandon_messages {
            return Err(Error::usage(
                cannot()
                    .with_detail(format!("the replication slot still holds {messages} with that prefix"))
                    .with_hint("run the worker with the old configuration until it has caught up, or add --abandon-messages to lose those that are unpublished"),
            ));
        }
        let remove = |prefixes: &mut Prefixes, _| {
            prefixes.remove(prefix);
            json!({ "prefix": prefix, "abandoned_messages": pending })
        };
        self.change_prefixes(row, AuditAction::RemovePrefix, remove)
            .await?;
        outln!("removed prefix {prefix:?}: its messages are ignored from now on");
        if pending > 0 {
            outln!("abandoned {messages} that might not have been published");
        }
        Ok(())
    }

    /// Changes the recorded prefixes while the position row is locked, and returns its position.
    /// `change` also receives that position, and returns the detail of the audit record.
    async fn change_prefixes(
        &mut self,
        row: &PositionRow,
        action: AuditAction,
        change: impl FnOnce(&mut Prefixes, Lsn) -> Value,
    ) -> Result<Lsn> {
        let slot = &self.config.postgres.slot;
        let transaction = self.sql.client.transaction().await.map_err(failed)?;
        let mut recorded = position::lock_descriptor(&transaction, slot).await?;
        let locked = position::read(&transaction, slot).await?;
        let confirmed = locked.map_or(row.confirmed, |locked| locked.confirmed);
        let detail = change(&mut recorded.prefixes, confirmed);
        store_descriptor(&transaction, slot, &recorded, action, &detail).await?;
        transaction.commit().await.map_err(failed)?;
        Ok(confirmed)
    }
}
