//! Creates a replication slot as a temporary slot, and copies it to the permanent one once the rest
//! of the setup is committed.

use std::pin::pin;
use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::sleep;
use tokio_postgres::{Client, Transaction, error::SqlState};

use crate::core::{Lsn, start_check::System};
use crate::error::{Error, Result};
use crate::outbox::reading::disable_timeouts;
use crate::output::Waiter;
use crate::postgres::{Query, repeatable_read, replication::ReplicationSession};
use crate::setup::open_transactions::{report_blockers, slot_waiter};
use crate::signals::interrupted;
use crate::state::context::Context;

/// A temporary replication slot, which the server drops when its session ends. Transactions
/// committed before its consistent point are in its snapshot, and all later ones are streamed.
pub(crate) struct TemporarySlot {
    name: String,
    pub replication: ReplicationSession,
    /// The server that has the slot, and its earlier timelines.
    pub system: System,
    pub history: Vec<(u32, Lsn)>,
    /// The slot's consistent point, where streaming starts.
    pub point: Lsn,
    /// The name of the exported snapshot, which is valid until the replication session's next
    /// command.
    snapshot: String,
}

impl TemporarySlot {
    /// Creates the slot, which waits for every open transaction. Aborts on a timeout or an
    /// interrupt.
    pub(crate) async fn create(ctx: &Context<'_>) -> Result<Self> {
        let mut replication = ctx.replication().await?;
        // Discover a missing history file now. Once the slot exists, that error would drop it.
        let system = replication.identify_system().await?;
        let history = replication.timeline_history(system.timeline).await?;
        // Slot names are cluster-wide, so a random name keeps concurrent `init` runs in different
        // databases apart.
        let name = format!("outbox_tailer_init_{:016x}", fastrand::u64(..));
        let command = create_command(ctx, &name);
        let walsender = replication.backend_pid;
        let mut waiting = slot_waiter(ctx);
        let what = format!("could not create replication slot {}", ctx.slot_name());
        let mut creating = Box::pin(replication.query(&what, &command));
        let mut interrupted = pin!(interrupted()); // also catches signals during queries
        let rows = loop {
            let keep_waiting = tokio::select! {
                rows = &mut creating => break rows?,
                () = &mut interrupted => Err(Error::transient(format!("{what}: interrupted"))),
                () = sleep(Duration::from_secs(1)) => report_blockers(ctx, &mut waiting).await,
            };
            if let Err(given_up) = keep_waiting {
                // A walsender that waits for a transaction does not notice a disconnect.
                // Terminating it also drops its temporary slot.
                let what = "terminate the walsender that is creating the replication slot";
                ctx.client()
                    .run(what, "SELECT pg_terminate_backend($1, 5000)", &[&walsender])
                    .await?;
                return Err(given_up);
            }
        };
        drop(creating);
        if let Some([_, Some(point), Some(snapshot), ..]) = rows.first().map(Vec::as_slice)
            && let Ok(point) = point.parse()
        {
            return Ok(TemporarySlot {
                name,
                replication,
                system,
                history,
                point,
                snapshot: snapshot.clone(),
            });
        }
        Err(Error::bug("unexpected response to CREATE_REPLICATION_SLOT"))
    }

    /// Begins a transaction that sees exactly the rows that the slot will not stream.
    ///
    /// The snapshot is built from the WAL, where a commit appears shortly before other backends see
    /// it. Reading in that interval would set hint bits that permanently mark the transaction's
    /// rows as aborted, so this waits for such transactions.
    pub(crate) async fn begin_in_snapshot<'c>(
        &self,
        client: &'c mut Client,
        wait: Duration,
    ) -> Result<Transaction<'c>> {
        let what = "import the replication slot's snapshot";
        let transaction = repeatable_read(client, what).await?;
        let import = format!(
            "SET TRANSACTION SNAPSHOT {}",
            escape_literal(&self.snapshot)
        );
        let imported = transaction.script(what, &import).await;
        imported.map_err(explain_ended_session)?;
        disable_timeouts(&transaction).await?;
        let ending = "SELECT min(xid) FROM pg_current_snapshot() seen,
                        generate_series(pg_snapshot_xmin(seen)::text::bigint, pg_snapshot_xmax(seen)::text::bigint - 1) xid
                      WHERE pg_visible_in_snapshot(xid::text::xid8, seen) AND pg_xact_status(xid::text::xid8) = 'in progress'";
        let waiting = Waiter::new(wait);
        while let Some(xid) = transaction.one::<Option<i64>>(what, ending, &[]).await? {
            if waiting.has_timed_out() {
                return Err(Error::transient("could not create the replication slot")
                    .because(format!(
                        "transaction {xid} has written its commit record but is still in progress"
                    ))
                    .with_hint("check whether it is waiting for a synchronous standby server"));
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(transaction)
    }

    /// Copies the slot to the configured permanent slot, and drops it.
    pub(crate) async fn persist(&mut self, ctx: &Context<'_>) -> Result<()> {
        let slot = ctx.slot_name();
        let copy = "SELECT pg_copy_logical_replication_slot($1::text::name, $2::text::name, false)";
        ctx.client()
            .run(
                &format!("create replication slot {slot}"),
                copy,
                &[&self.name, &slot],
            )
            .await
            .map_err(explain_ended_session)?;
        enable_failover(ctx, &mut self.replication).await?;
        // Drop it explicitly, because the server would drop it only shortly after this process
        // exits.
        let drop = format!("DROP_REPLICATION_SLOT {}", escape_identifier(&self.name));
        self.replication
            .query("could not drop the temporary replication slot", &drop)
            .await?;
        Ok(())
    }
}

/// Explains the error of a statement that uses a temporary slot or its snapshot, if those are gone.
fn explain_ended_session(error: Error) -> Error {
    // Older servers report a missing snapshot as an invalid parameter.
    let gone = [
        SqlState::UNDEFINED_OBJECT,
        SqlState::INVALID_PARAMETER_VALUE,
    ];
    if !gone
        .iter()
        .any(|code| error.sqlstate() == Some(code.code()))
    {
        return error;
    }
    Error::transient(error.diagnostic())
        .because("the replication connection has ended, and its temporary slot with it")
        .with_hint("run this command again")
}

pub(super) fn create_command(ctx: &Context<'_>, name: &str) -> String {
    let export = match ctx.sql.version {
        150_000.. => "(SNAPSHOT 'export')",
        _ => "EXPORT_SNAPSHOT",
    };
    format!(
        "CREATE_REPLICATION_SLOT {} TEMPORARY LOGICAL pgoutput {export}",
        escape_identifier(name)
    )
}

/// Returns the command that enables failover for the slot, if that is supported and wanted.
pub(super) fn failover_command(ctx: &Context<'_>) -> Option<String> {
    let slot = escape_identifier(ctx.slot_name());
    (ctx.sql.version >= 170_000 && ctx.config.postgres.failover != Some(false))
        .then(|| format!("ALTER_REPLICATION_SLOT {slot} (FAILOVER true)"))
}

pub(super) async fn enable_failover(
    ctx: &Context<'_>,
    replication: &mut ReplicationSession,
) -> Result<()> {
    if let Some(command) = failover_command(ctx) {
        replication
            .query(
                "could not enable failover for the replication slot",
                &command,
            )
            .await?;
    }
    Ok(())
}
