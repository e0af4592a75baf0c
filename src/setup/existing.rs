//! Adopts or removes a replication slot or position row that already exists.

use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde_json::json;

use crate::core::plural::counted;
use crate::core::start_check::Slot;
use crate::error::{Error, Result};
use crate::outbox::slot_changes;
use crate::output::{out_sql, outln};
use crate::postgres::{self, replication, sql_error};
use crate::setup::first_position::create_position_row;
use crate::setup::guard::{Cleared, Step, undelivered};
use crate::setup::init::Init;
use crate::setup::publication::publication_may_be_newer;
use crate::state::audit::AuditAction;
use crate::state::not_streamed;
use crate::state::ownership;
use crate::state::position::{self, PositionRow};

impl Init<'_> {
    /// Adopts an existing slot: creates a position row at its confirmed_flush_lsn, and records the
    /// outbox rows that it will not stream.
    pub(crate) async fn adopt(&mut self, slot: &Slot) -> Result<()> {
        let name = self.slot_name().to_owned();
        let confirmed = slot.confirmed.ok_or_else(|| {
            Error::usage(format!(
                "replication slot {name} has no confirmed_flush_lsn yet"
            ))
        })?;
        let mut replication =
            replication::ReplicationSession::connect(&self.config.postgres, &self.sql.endpoint)
                .await?;
        let system = replication.identify_system().await?;
        let history = replication.timeline_history(system.timeline).await?;
        if self.args.dry_run {
            outln!("-- create the position row for replication slot {name} at {confirmed}");
            return Ok(());
        }
        let failed = |e| sql_error("could not write the position row", e);
        let transaction = self.sql.client.transaction().await.map_err(failed)?;
        let descriptor = position::describe(&transaction, self.config).await?;
        if let Some(problem) = descriptor.problem_message(&self.config.postgres.publication) {
            return Err(Error::usage(problem));
        }
        create_position_row(
            self.config,
            &transaction,
            &system,
            history,
            &descriptor,
            confirmed,
            self.epoch,
        )
        .await?;
        ownership::delete_returned(&transaction, &name).await?;
        let mut reader = postgres::connect(&self.config.postgres).await?;
        let from = Some(confirmed);
        let others = slot_changes::record_not_streamed(
            &transaction,
            &mut reader.client,
            self.config,
            &descriptor,
            from,
            None,
        )
        .await?;
        let detail = json!({ "confirmed_lsn": confirmed.to_string(), "rows_not_streamed": others });
        AuditAction::AdoptSlot
            .record(&transaction, &name, &detail)
            .await?;
        transaction.commit().await.map_err(failed)?;
        outln!(
            "adopted replication slot {name} at {confirmed}, publication {}",
            self.publication()
        );
        if others > 0 {
            outln!(
                "the replication slot will not stream {} already in the outbox; the ids are recorded in outbox_tailer.not_streamed",
                counted(others, "row")
            );
        }
        Ok(())
    }

    pub(crate) async fn warn_of_newer_publication(&self) -> Result<()> {
        let publication = self.publication();
        let slot = self.slot_name();
        if !self.args.dry_run
            && publication_may_be_newer(&self.sql.client, publication, slot).await?
        {
            outln!(
                "note: publication {publication} might have been created or altered after the position of replication slot {slot}; rows committed in between will not be streamed"
            );
        }
        Ok(())
    }

    /// Deletes the state left by an `init` that was interrupted before it created the slot.
    pub(crate) async fn delete_unfinished(&self) -> Result<()> {
        outln!("an earlier init did not finish; starting again");
        let delete = format!(
            "{};\n{}",
            position::delete_sql(self.slot_name()),
            not_streamed::delete_sql(self.slot_name())
        );
        self.execute(
            &self.sql.client,
            "could not delete the position row of the unfinished init",
            &delete,
        )
        .await
    }

    /// Drops the slot, then deletes the position row. In this order, an interruption leaves a state
    /// that `init` accepts only with `--start-over`.
    pub(crate) async fn start_over(
        &self,
        row: Option<&PositionRow>,
        slot: Option<&Slot>,
    ) -> Result<()> {
        if let Some(row) = row.filter(|_| !self.args.accept_kafka) {
            row.check_partitioner(self.config)?;
        }
        let name = escape_literal(self.slot_name());
        let was = row.map(|row| row.confirmed.to_string());
        let confirmed = slot
            .and_then(|slot| slot.confirmed)
            .map(|lsn| lsn.to_string());
        let detail = json!({ "position": was, "slot_confirmed": confirmed });
        let record = AuditAction::StartOver.insert_sql(self.slot_name(), Some(&detail));
        self.execute(
            &self.sql.client,
            "could not write the audit record",
            &record,
        )
        .await?;
        let forget = position::delete_sql(self.slot_name());
        // A slot that cannot be read is a usual reason to start over.
        let left = undelivered(&self.sql.client, self.config, Step::Seal).await?;
        if let Ok(count @ 1..) = left.in_slot {
            outln!(
                "the replication slot has {} to discard",
                counted(count, "event")
            );
        }
        if self.args.dry_run {
            if slot.is_some() {
                out_sql!("SELECT pg_drop_replication_slot({name});");
            }
            out_sql!("{forget};");
        } else {
            let cleared =
                Cleared::check(&self.sql.client, self.config, Step::GiveUp, Duration::ZERO).await?;
            let cleared = cleared.map_err(|_| Error::bug("abandoned events were counted"))?;
            cleared.drop_slot().await?;
            cleared
                .commit("could not delete the position row", &forget)
                .await?;
        }
        outln!(
            "starting over: events after {} that have not been streamed yet will never be streamed",
            was.as_deref().unwrap_or("the slot's start")
        );
        Ok(())
    }
}
