//! Creates a replication slot as a temporary slot, and copies it to the permanent one once the rest
//! of the setup is committed.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::{Instant, sleep};
use tokio_postgres::Transaction;
use tokio_postgres::types::PgLsn;

use crate::core::Diagnostic;
use crate::error::{Error, Result};
use crate::outbox::reading::disable_timeouts;
use crate::output::Waiter;
use crate::postgres::{replication, sql_error};
use crate::setup::init::Init;
use crate::setup::open_transactions::{OpenTransaction, open_transactions};
use crate::signals::interrupted;

/// A temporary replication slot, which the server drops when its session ends.
pub(crate) struct TemporarySlot {
    pub name: String,
    /// The slot's consistent point, where streaming starts.
    pub point: PgLsn,
    /// The name of the exported snapshot, which is valid until the replication session's next
    /// command.
    pub snapshot: String,
}

impl TemporarySlot {
    /// Imports the slot's snapshot, so that `transaction` sees exactly the rows that the slot will
    /// not stream. This must be the transaction's first statement.
    ///
    /// The snapshot is built from the WAL, where a commit appears shortly before other backends see
    /// it. Reading in that interval would set hint bits that permanently mark the transaction's
    /// rows as aborted, so this waits for such transactions.
    pub(crate) async fn import_snapshot(
        &self,
        transaction: &Transaction<'_>,
        wait: Duration,
    ) -> Result<()> {
        let failed = |e| sql_error("could not import the replication slot's snapshot", e);
        let enter = format!(
            "SET TRANSACTION SNAPSHOT {}",
            escape_literal(&self.snapshot)
        );
        transaction.batch_execute(&enter).await.map_err(failed)?;
        disable_timeouts(transaction).await?;
        let ending = "SELECT min(xid) FROM pg_current_snapshot() seen,
                        generate_series(pg_snapshot_xmin(seen)::text::bigint, pg_snapshot_xmax(seen)::text::bigint - 1) xid
                      WHERE pg_visible_in_snapshot(xid::text::xid8, seen) AND pg_xact_status(xid::text::xid8) = 'in progress'";
        let deadline = Instant::now() + wait;
        while let Some(xid) = transaction
            .query_one(ending, &[])
            .await
            .map_err(failed)?
            .get::<_, Option<i64>>(0)
        {
            if Instant::now() >= deadline {
                return Err(Error::transient(
                    Diagnostic::new("could not create the replication slot")
                        .with_detail(format!("transaction {xid} has written its commit record but is still in progress"))
                        .with_hint("check whether it is waiting for a synchronous standby server"),
                ));
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    }
}

impl Init<'_> {
    /// Waits for the transactions that are open now, because slot creation blocks until they end.
    /// Nothing has been created at this point, so a timeout leaves nothing to clean up.
    pub(crate) async fn wait_for_open_transactions(&self) -> Result<()> {
        let failed = |e| sql_error("could not read the open transactions", e);
        let client = &self.sql.client;
        // Allocate a transaction id as the bound, because a snapshot's xmax is not above the newest
        // open transaction.
        let next = client
            .query_one("SELECT pg_current_xact_id()::text", &[])
            .await;
        let next: String = next.map_err(failed)?.get(0);
        let have_ended = "SELECT pg_snapshot_xmin(pg_current_snapshot()) >= $1::text::xid8";
        let mut waiting = self.waiting();
        while !client
            .query_one(have_ended, &[&next])
            .await
            .map_err(failed)?
            .get::<_, bool>(0)
        {
            if waiting.has_timed_out() || waiting.needs_note(Duration::from_secs(1)) {
                self.report_open_transactions(&mut waiting).await?;
            }
            sleep(Duration::from_millis(50)).await;
        }
        Ok(())
    }

    fn waiting(&self) -> Waiter {
        Waiter::new(Duration::from_secs(self.args.wait.max(1))) // a busy server always has an open transaction
    }

    /// Prints the open transactions that block slot creation, or fails if the wait has timed out.
    async fn report_open_transactions(&self, waiting: &mut Waiter) -> Result<()> {
        let open = open_transactions(&self.sql.client, Duration::ZERO).await?;
        let list =
            |of: fn(&OpenTransaction) -> &str| open.iter().map(of).collect::<Vec<_>>().join(", ");
        let ends = list(|open| &open.end);
        let what = list(|open| &open.description);
        if waiting.has_timed_out() {
            let slot = self.slot_name();
            let wait = self.args.wait;
            let what = if open.is_empty() {
                "a transaction"
            } else {
                &what
            };
            return Err(Error::transient(
                Diagnostic::new(format!("could not create replication slot {slot}"))
                    .with_detail(format!("gave up after {wait} s waiting for {what}"))
                    .with_hint("end that transaction, or run this command again once it has ended"),
            ));
        }
        if !open.is_empty() {
            waiting.note_once(&ends, || {
                format!("waiting for older transactions to end: {what}")
            });
        }
        Ok(())
    }

    pub(crate) fn create_slot_command(&self, name: &str) -> String {
        let name = escape_identifier(name);
        if self.sql.version >= 150_000 {
            format!("CREATE_REPLICATION_SLOT {name} TEMPORARY LOGICAL pgoutput (SNAPSHOT 'export')")
        } else {
            format!("CREATE_REPLICATION_SLOT {name} TEMPORARY LOGICAL pgoutput EXPORT_SNAPSHOT")
        }
    }

    /// Creates a temporary slot. Transactions committed before its consistent point are in its
    /// snapshot, and all later ones are streamed.
    pub(crate) async fn temporary_slot(
        &self,
        replication: &mut replication::ReplicationSession,
    ) -> Result<TemporarySlot> {
        // Discover a missing history file now. Once the slot exists, that error would drop it.
        let timeline = replication.identify_system().await?.timeline;
        replication.timeline_history(timeline).await?;
        // Slot names are cluster-wide, so a random name keeps concurrent `init` runs in different
        // databases apart.
        let name = format!("outbox_tailer_init_{:016x}", fastrand::u64(..));
        let created = self.create_slot(replication, &name).await?;
        let field = |i: usize| created.get(i).cloned().flatten();
        let created = || {
            Some(TemporarySlot {
                name,
                point: field(1)?.parse().ok()?,
                snapshot: field(2)?,
            })
        };
        created().ok_or_else(|| Error::bug("unexpected response to CREATE_REPLICATION_SLOT"))
    }

    /// Runs `CREATE_REPLICATION_SLOT`, which waits for every open transaction. Aborts it on a
    /// timeout or an interrupt.
    async fn create_slot(
        &self,
        replication: &mut replication::ReplicationSession,
        name: &str,
    ) -> Result<Vec<Option<String>>> {
        let command = self.create_slot_command(name);
        let walsender = replication.backend_pid;
        let mut waiting = self.waiting();
        let what = format!("could not create replication slot {}", self.slot_name());
        let mut creating = std::pin::pin!(replication.query(&what, &command));
        let mut interrupted = std::pin::pin!(interrupted()); // also catches signals during queries
        loop {
            let keep_waiting = tokio::select! {
                rows = &mut creating => {
                    return rows?.into_iter().next().ok_or_else(|| Error::bug("CREATE_REPLICATION_SLOT returned no row"));
                }
                () = &mut interrupted => Err(Error::transient(format!("could not create replication slot {}: interrupted", self.slot_name()))),
                () = sleep(Duration::from_secs(1)) => self.report_open_transactions(&mut waiting).await,
            };
            if let Err(given_up) = keep_waiting {
                // A walsender that waits for a transaction does not notice a disconnect.
                // Terminating it also drops its temporary slot.
                let end = "SELECT pg_terminate_backend($1, 5000)";
                let ended = self.sql.client.execute(end, &[&walsender]).await;
                ended.map_err(|e| {
                    sql_error(
                        "could not terminate the walsender that is creating the replication slot",
                        e,
                    )
                })?;
                return Err(given_up);
            }
        }
    }

    /// Copies the temporary slot to the configured permanent slot, and drops the temporary one.
    pub(crate) async fn persist_slot(
        &self,
        replication: &mut replication::ReplicationSession,
        temporary: &TemporarySlot,
    ) -> Result<()> {
        let slot = self.slot_name();
        let copy = "SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, false)";
        self.sql
            .client
            .execute(copy, &[&temporary.name, &slot])
            .await
            .map_err(|e| sql_error(&format!("could not create replication slot {slot}"), e))?;
        if self.wants_failover() {
            let command = self.failover_command();
            replication
                .query(
                    "could not enable failover for the replication slot",
                    &command,
                )
                .await?;
        }
        // Drop it explicitly, because the server would drop it only shortly after this process
        // exits.
        let drop = format!(
            "DROP_REPLICATION_SLOT {}",
            escape_identifier(&temporary.name)
        );
        replication
            .query("could not drop the temporary replication slot", &drop)
            .await?;
        Ok(())
    }

    pub(crate) fn wants_failover(&self) -> bool {
        self.sql.version >= 170_000 && self.config.postgres.failover != Some(false)
    }

    pub(crate) fn failover_command(&self) -> String {
        format!(
            "ALTER_REPLICATION_SLOT {} (FAILOVER true)",
            escape_identifier(self.slot_name())
        )
    }
}
