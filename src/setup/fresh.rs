//! The first setup, when neither the replication slot nor the position row exists.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use serde_json::json;
use tokio_postgres::IsolationLevel;

use crate::config::qualified;
use crate::core::Diagnostic;
use crate::core::plural::counted_as;
use crate::error::{Error, Result};
use crate::outbox::order::{EventOrder, order_of};
use crate::output::{out_sql, outln};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::slot::read_slot;
use crate::postgres::{replication, sql_error};
use crate::setup::existing_rows::{CHOICES, NotStreamedChange, Policy};
use crate::setup::first_position::create_position_row;
use crate::setup::init::{Init, SetupOutcome};
use crate::setup::locks::{lock_command, lock_out_writers};
use crate::state::audit::AuditAction;
use crate::state::ownership::{self, POLLERS_COLUMN};
use crate::state::{not_streamed, position};

pub(crate) use crate::setup::open_transactions::{OpenTransaction, open_transactions};

impl Init<'_> {
    /// Creates the publication, the replication slot and the position row.
    pub(crate) async fn create_all(&mut self, outcome: &mut SetupOutcome) -> Result<()> {
        let made_publication = self.create_publication().await?;
        if self.args.dry_run {
            let open = open_transactions(&self.sql.client, Duration::ZERO).await?;
            if !open.is_empty() {
                let open: Vec<String> = open.into_iter().map(|open| open.description).collect();
                outln!("-- wait for these transactions to end: {}", open.join(", "));
            }
            outln!("-- on a replication connection:");
            out_sql!("{};", self.create_slot_command("<temporary>"));
            let is_published = |table| self.args.policy(table) == Policy::Publish;
            outln!(
                "-- in the temporary slot's snapshot: {}, and create the position row",
                match self.ownership_column {
                    Some(_) => "record that the pollers deliver until streaming starts",
                    None if self.config.tables.iter().any(is_published) =>
                        "publish the existing rows",
                    None => "record the ids of the existing rows, which will not be streamed",
                }
            );
            out_sql!(
                "SELECT pg_copy_logical_replication_slot('<temporary>', {});",
                escape_literal(self.slot_name())
            );
            if self.wants_failover() {
                out_sql!("{};", self.failover_command());
            }
            return Ok(());
        }
        let created = Box::pin(self.create_slot_and_position(outcome)).await;
        let slot_is_there = || async {
            Ok(read_slot(&self.sql.client, self.slot_name())
                .await?
                .is_some())
        };
        if created.is_err() && made_publication && !slot_is_there().await? {
            // Do not leave a publication without a slot behind.
            let drop = format!(
                "DROP PUBLICATION IF EXISTS {}",
                escape_identifier(self.publication())
            );
            self.execute(
                &self.sql.client,
                "could not drop the new publication after slot creation failed",
                &drop,
            )
            .await?;
        }
        created
    }

    /// Creates the publication unless a suitable one exists. Returns whether it was created.
    pub(crate) async fn create_publication(&mut self) -> Result<bool> {
        let now = self.describe().await?;
        if now.publication.is_some() || now.filtered {
            if let Some(problem) = now.problem_message(self.publication()) {
                return Err(Error::usage(problem));
            }
            outln!("kept publication {}", self.publication());
            if let Some(excess) = now.excess() {
                outln!(
                    "note: {excess}; the worker ignores and counts the changes that it does not need"
                );
            }
            if let Some(risk) = now.exclusion_risk() {
                outln!("warning: {risk}");
            }
            return Ok(false);
        }
        let tables: Vec<String> = self.config.tables.iter().map(qualified).collect();
        let (clause, members) = match tables.join(", ") {
            list if list.is_empty() => (list, "no table yet".to_owned()),
            list => (format!(" FOR TABLE {list}"), list),
        };
        let create = format!(
            "CREATE PUBLICATION {}{clause} WITH (publish = 'insert', publish_via_partition_root = true)",
            escape_identifier(self.publication())
        );
        if self.args.dry_run {
            out_sql!(
                "BEGIN;\n{};\n{create};\nCOMMIT;",
                lock_command(&self.config.tables)
            );
            return Ok(false);
        }
        let client = &self.sql.client;
        lock_out_writers(
            client,
            &self.config.tables,
            Duration::from_secs(self.args.wait),
        )
        .await?;
        let what = format!("could not create publication {}", self.publication());
        self.execute(client, &what, &format!("{create}; COMMIT"))
            .await?;
        outln!("created publication {} for {members}", self.publication());
        Ok(true)
    }

    async fn create_slot_and_position(&mut self, outcome: &mut SetupOutcome) -> Result<()> {
        let mut rows = self.existing_rows(&self.config.tables).await?;
        let mut replication =
            replication::ReplicationSession::connect(&self.config.postgres, &self.sql.endpoint)
                .await?;
        let system = replication.identify_system().await?;
        let history = replication.timeline_history(system.timeline).await?;
        let temporary = self.temporary_slot(&mut replication).await?;
        let point = temporary.point;

        let slot = self.slot_name().to_owned();
        let wait = Duration::from_secs(self.args.wait);
        let failed = |e| sql_error("could not write the position row", e);
        let transaction = self
            .sql
            .client
            .build_transaction()
            .isolation_level(IsolationLevel::RepeatableRead);
        let transaction = transaction.start().await.map_err(failed)?;
        temporary.import_snapshot(&transaction, wait).await?;
        let descriptor = position::describe(&transaction, self.config).await?;
        if let Some(problem) = descriptor.problem_message(&self.config.postgres.publication) {
            return Err(Error::usage(problem));
        }
        let mut existing = NotStreamedChange::default();
        if let Some(column) = self.ownership_column {
            let tables: Vec<u32> = descriptor
                .tables
                .values()
                .flatten()
                .map(|table| table.oid)
                .collect();
            ownership::begin(&transaction, &slot, &tables, column).await?;
        } else {
            ownership::delete_returned(&transaction, &slot).await?;
            existing =
                NotStreamedChange::apply(&transaction, self.config, self.args, &descriptor).await?;
        }
        if existing.unexpected > 0 {
            return Err(Error::usage(
                Diagnostic::new(format!("{} committed to the outbox just before the replication slot was created and would never be streamed", counted_as(existing.unexpected, "row was", "rows were")))
                    .with_hint(CHOICES),
            ));
        }
        if let Some(rows) = &mut rows {
            // This ends the transaction that exported the snapshot, which would idle meanwhile.
            replication.identify_system().await?;
            rows.observe(&descriptor)?;
            rows.publish(&transaction).await?;
        }
        create_position_row(
            self.config,
            &transaction,
            &system,
            history,
            &descriptor,
            point,
            self.epoch,
        )
        .await?;
        if let Some(rows) = &rows {
            rows.record_kafka(&transaction).await?;
        }
        outcome.add_published(rows);
        outcome.not_streamed = existing.recorded;
        let detail = json!({
            "lsn": point.to_string(),
            "rows_not_streamed": existing.net(),
            "rows_published": outcome.published,
            "expired_events": outcome.expired,
        });
        AuditAction::Init
            .record(&transaction, &slot, &detail)
            .await?;
        transaction.commit().await.map_err(failed)?;

        self.persist_slot(&mut replication, &temporary).await?;
        AuditAction::InitDone
            .record(
                &self.sql.client,
                &slot,
                &json!({ "lsn": point.to_string() }),
            )
            .await?;
        outln!("created replication slot {slot}, position {point}");
        if self.ownership_column.is_none() {
            self.warn_of_pollers(&descriptor).await?;
        }
        self.warn_of_unknown_order(&descriptor).await?;
        if existing.recorded > 0 {
            outln!("{}", not_streamed::announcement(existing.recorded));
        }
        Ok(())
    }

    /// Warns about tables whose per-key event order is uncertain. `recover` needs that order, and
    /// once the slot is lost it is too late to fix.
    async fn warn_of_unknown_order(&self, now: &Descriptor) -> Result<()> {
        for table in &self.config.tables {
            let Some(oid) = now.table(&table.name()).map(|found| found.oid) else {
                continue;
            };
            let order = order_of(&self.sql.client, table, oid).await?;
            if matches!(
                order,
                EventOrder::Unknown | EventOrder::Unreliable(..) | EventOrder::CommitTimes
            ) {
                outln!(
                    "note: `outbox-tailer recover` needs the order of the events in table {}: {order}",
                    table.name()
                );
            }
        }
        Ok(())
    }

    /// Warns about tables that appear to have pollers, which would publish every event a second
    /// time.
    async fn warn_of_pollers(&self, now: &Descriptor) -> Result<()> {
        let sql = "SELECT attrelid::regclass::text FROM pg_attribute
                   WHERE attrelid = ANY ($1) AND attname::text = $2 AND NOT attisdropped ORDER BY 1";
        let tables: Vec<u32> = now
            .tables
            .values()
            .flatten()
            .map(|table| table.oid)
            .collect();
        let marked = self
            .sql
            .client
            .query(sql, &[&tables, &POLLERS_COLUMN])
            .await;
        for table in
            marked.map_err(|e| sql_error("could not read the columns of the outbox table", e))?
        {
            outln!(
                "note: {} has a column {POLLERS_COLUMN}; if pollers deliver its events, every event will be published twice; to take over from pollers, run `outbox-tailer drop`, then `outbox-tailer cutover`",
                table.get::<_, String>(0)
            );
        }
        Ok(())
    }
}
