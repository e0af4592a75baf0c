//! The options of a recovery, and the state from which it starts.

use std::time::SystemTime;

use crate::core::{Diagnostic, Lsn, Step, fork::HistoryLoss, quote::Command};
use crate::error::{Error, ErrorKind, Refusal, Result, with_refreshed_copy_hint};
use crate::kafka::witness::WitnessRecord;
use crate::outbox::order::TransactionOrder;
use crate::postgres::{Query, catalog::descriptor::Descriptor};
use crate::recovery::omissions::UnprovenOptions;
use crate::setup::emitters;
use crate::state::context::Context;
use crate::state::slot::consistent_point;
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::position::PositionRow;
use crate::state::slot::refusal::LastRefusal;
use crate::state::slot::snapshot::StateSnapshot;

#[derive(Debug, Clone, Default, clap::Args)]
pub struct RecoverOptions {
    /// Report which events would be published and which are unrecoverable, without changing
    /// anything
    #[arg(long)]
    pub dry_run: bool,
    /// Print the result as a JSON object on the last line
    #[arg(long)]
    pub json: bool,
    /// Maximum number of events to publish per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Skip an event that cannot be published; can be repeated. Append /KEY if the ID is not unique
    #[arg(long, value_name = "EVENT_ID")]
    pub skip: Vec<String>,
    /// Search each topic from its beginning for published events; this also finds the events of old
    /// rows that were updated later
    #[arg(long, hide_short_help = true)]
    pub whole_topic: bool,
    #[command(flatten)]
    pub unproven: UnprovenOptions,
    /// Continue although unpublished rows might have been deleted, whose events are then lost
    #[arg(long, hide_short_help = true)]
    pub accept_deleted_rows: bool,
    /// Accept a different or restored PostgreSQL server in place of the recorded one
    #[arg(long, hide_short_help = true)]
    pub accept_identity: bool,
    /// Replace the slot although the logical decoding messages in the gap cannot be recovered
    #[arg(long, hide_short_help = true)]
    pub abandon_messages: bool,
    /// Order the events of a key by their transactions where no column orders them
    #[arg(long, value_name = "ORDER", hide_short_help = true)]
    pub order_by: Option<TransactionOrder>,
    /// Seconds to wait for locks and for older transactions
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

/// What a recovery starts from.
#[derive(Default)]
pub(crate) struct RecoveryPlan {
    pub args: RecoverOptions,
    pub row: Option<PositionRow>,
    pub witness: Option<WitnessRecord>,
    /// The error that keeps the worker from streaming, or `None` if there is nothing to recover.
    pub cause: Option<Error>,
    /// The LSN up to which Kafka has certainly acknowledged all events, if one is known.
    pub position: Option<Lsn>,
    /// Whether the slot could still stream from the position.
    pub is_slot_intact: bool,
    /// Set if a worker recovers by itself.
    pub automatic: Option<AutomaticRun>,
    /// Set only for the first start after a poller.
    pub backlog: Option<PollerBacklog>,
    /// Whether to publish pending poller-owned rows too. After a completed cutover, such rows have
    /// bypassed the cutover trigger and no poller will deliver them.
    pub includes_bypassed: bool,
}

/// The rows that a stopped poller has not published.
pub(crate) struct PollerBacklog {
    /// An SQL condition that selects the rows.
    pub condition: String,
    /// None of the rows was published before this time.
    pub since: SystemTime,
    /// The epoch for the new position row, greater than any in the witness record.
    pub epoch: i64,
}

/// The facts that the admission check passes to an automatic recovery.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AutomaticRun {
    pub loss: HistoryLoss,
}

fn identity_error(what: &str) -> Error {
    let accept = Step::new("to publish from this server from now on, add --accept-identity");
    let diagnostic = Diagnostic::new(what).with_detail_after("; ", "nothing was published");
    let diagnostic = with_refreshed_copy_hint(diagnostic.with_step(accept.lossy()));
    Error::refusal(Refusal::Identity, diagnostic)
}

impl RecoveryPlan {
    /// Reads the state and determines what has to be recovered. Fails if `recover` must not run
    /// with these options.
    pub(crate) async fn read(ctx: &Context<'_>, args: &RecoverOptions) -> Result<Self> {
        let name = ctx.slot_name();
        let mut snapshot = StateSnapshot::of(
            ctx.client(),
            ctx.config,
            Some(&mut ctx.replication().await?),
        )
        .await?;
        if let Some(slot) = &snapshot.slot
            && let Some(what) = slot.kind_mismatch(name, &snapshot.server.database)
        {
            let problem = Diagnostic::new(what).with_detail_after("; ", "the slot was not changed");
            return Err(Error::usage(problem).with_hint("choose another name for postgres.slot"));
        }
        let seal = snapshot
            .row
            .as_ref()
            .and_then(|row| diagnosis::seal(name, row));
        let is_sealed = seal.is_some();
        let mut unusable_witness = None;
        if args.accept_identity {
            // A witness record that cannot be parsed is overwritten, even if nothing else is wrong.
            unusable_witness = snapshot
                .witness_error
                .take_if(|e| matches!(e.kind, ErrorKind::Refusal(_)));
        } else if let Some(seal) = seal {
            return Err(seal.error());
        }
        let snapshot = snapshot.require_witness()?;
        // A recovery records the configured prefixes. Without a row, the earlier ones are unknown.
        if let Some(row) = &snapshot.row {
            emitters::refuse_new_prefix(ctx.client(), ctx.config, Some(row)).await?;
        }
        let start = snapshot.holder().map_or_else(|| snapshot.start(), Err);
        let is_slot_intact = start.is_ok();
        let refusal = snapshot.row.as_ref().and_then(|row| row.refusal.as_ref());
        // An externally modified position row proves nothing.
        let is_modified = matches!(start, Err(StartProblem::ModifiedExternally(_)))
            || refusal.is_some_and(LastRefusal::is_persistent);
        let cause = match start {
            Err(StartProblem::InUse(what)) => {
                return Err(Error::usage(format!(
                    "{what}: a worker is streaming, so there is nothing to recover"
                ))
                .with_step(Step::with(
                    "if events seem to be missing, look for them with",
                    Command::tailer("verify"),
                )));
            }
            Err(
                problem @ (StartProblem::NotSetUp(_)
                | StartProblem::Pollers(_)
                | StartProblem::NotReady(_)),
            ) => return Err(problem.error()),
            Err(StartProblem::Identity(what)) if !args.accept_identity => {
                return Err(identity_error(&what));
            }
            // A seal takes precedence over any problem with the slot.
            _ if is_sealed => Some(Error::transient("the stream was sealed")),
            Err(problem) => Some(problem.error()),
            Ok(_) if refusal.is_some_and(LastRefusal::is_last_event_missing) => {
                if !args.accept_identity {
                    return Err(identity_error(
                        "the replication stream does not contain the last published event",
                    ));
                }
                refusal.map(LastRefusal::error)
            }
            Ok(start) => match other_refusal(&snapshot, refusal) {
                // If no worker has started since a failover, the gap has not been detected yet.
                None => consistent_point::find_gap(ctx.config, start.from).await?,
                refusal => refusal,
            },
        };
        // The position is meaningless on another server, but the watermarks of a sealed slot stay
        // valid on any server that has the same data files.
        let is_same_wal = snapshot.row.as_ref().is_some_and(|row| {
            row.system_identifier == snapshot.server.system.identifier
                || row.seal.as_ref().is_some_and(|seal| seal.same_files)
        });
        let plan = Self::new(snapshot, args.clone(), cause.or(unusable_witness));
        Ok(RecoveryPlan {
            position: plan.position.filter(|_| is_same_wal && !is_modified),
            is_slot_intact,
            ..plan
        })
    }

    /// Creates a plan that trusts the position row and the witness record.
    pub(super) fn new(
        snapshot: StateSnapshot<'_>,
        args: RecoverOptions,
        cause: Option<Error>,
    ) -> Self {
        let (row, witness) = (snapshot.row, snapshot.witness.flatten());
        let position = row.as_ref().map(|row| {
            witness
                .iter()
                .fold(row.confirmed, |lsn, witness| lsn.min(witness.position))
        });
        RecoveryPlan {
            args,
            row,
            witness,
            cause,
            position,
            ..Self::default()
        }
    }

    pub(super) fn is_caused_by(&self, refusal: Refusal) -> bool {
        self.cause
            .as_ref()
            .is_some_and(|cause| cause.kind == ErrorKind::Refusal(refusal))
    }

    /// Returns the OIDs of the tables and partitions that might have rows which were never
    /// streamed, although they precede the position.
    pub(super) fn unproven_relations(&self, now: &Descriptor) -> Vec<u32> {
        let Some(row) = &self.row else {
            return Vec::new();
        };
        let mut doubtful = Vec::new();
        for (name, table) in &now.tables {
            let Some(table) = table else { continue };
            let is_carried = row.carries(table);
            if !is_carried {
                doubtful.push(table.oid);
            }
            let former = self.former_table(now, name);
            for (oid, key, leaf) in now.partitions_of(name) {
                let was_streamed = is_carried
                    || former == Some(oid)
                    || former.is_some() && row.descriptor.leaves.contains_key(key);
                if !was_streamed || row.was_detached(key, leaf) {
                    doubtful.push(oid);
                }
            }
        }
        doubtful
    }

    /// Returns whether [`Self::unproven_relations`] might have rows that were published long ago.
    /// The new siblings of a table that has become a partition do not: it has kept its rows.
    pub(super) fn has_lost_proof(&self, now: &Descriptor) -> bool {
        let Some(row) = &self.row else { return false };
        now.tables.iter().any(|(name, table)| {
            let is_replaced = table.as_ref().is_some_and(|table| !row.carries(table));
            let mut partitions = now.partitions_of(name);
            is_replaced && self.former_table(now, name).is_none()
                || partitions.any(|(_, key, leaf)| row.was_detached(key, leaf))
        })
    }

    /// Returns whether a table is new or a partition was detached, so that rows of any age can have
    /// escaped the stream.
    pub(super) fn has_unstreamed_relation(&self, now: &Descriptor) -> bool {
        let Some(row) = &self.row else { return true };
        now.tables.keys().any(|name| {
            let mut partitions = now.partitions_of(name);
            row.descriptor.table(name).is_none()
                || partitions.any(|(_, key, leaf)| row.was_detached(key, leaf))
        })
    }

    /// Returns the OID of the recorded table `name`, if it has become a partition of the table that
    /// has this name and its row filter now.
    pub(super) fn former_table(&self, now: &Descriptor, name: &str) -> Option<u32> {
        let row = self.row.as_ref().filter(|_| self.position.is_some())?;
        let (former, table) = (row.descriptor.table(name)?, now.table(name)?);
        let is_partition = now.partitions_of(name).any(|(oid, ..)| oid == former.oid);
        (is_partition && former.filter() == table.filter()).then_some(former.oid)
    }

    /// Fails if the configuration lacks a table or the publication of the slot that still exists.
    pub(super) async fn check_configured(&self, ctx: &Context<'_>, now: &Descriptor) -> Result<()> {
        let Some(row) = &self.row else { return Ok(()) };
        // Replacing the slot would lose the table's events.
        let exists = "SELECT EXISTS (SELECT FROM pg_class WHERE oid = $1)";
        for (name, table) in &row.descriptor.tables {
            if let Some(table) = table
                && self.position.is_some()
                && !now.tables.contains_key(name)
                && now.by_oid(table.oid).is_none()
                && ctx
                    .client()
                    .one("read the system catalogs", exists, &[&table.oid])
                    .await?
            {
                return Err(Error::usage(format!("table {name} is published through this replication slot but is no longer configured"))
                    .with_hint("restore its [[outbox]] section and run this command again")
                    .with_step(Step::with("afterwards, remove the section and run", Command::tailer("init"))));
            }
        }
        // A mistyped name would create a second publication and switch to it. A renamed publication
        // is accepted.
        let (configured, recorded) = (ctx.publication(), &row.publication);
        let exists = "SELECT EXISTS (SELECT FROM pg_publication WHERE pubname::text = $1)";
        if configured != recorded
            && ctx
                .client()
                .one("read the publications", exists, &[recorded])
                .await?
        {
            return Err(Error::usage(format!(
                "postgres.publication is {configured}, but replication slot {} was set up with publication {recorded}",
                ctx.slot_name()
            ))
            .with_hint("correct postgres.publication"));
        }
        Ok(())
    }
}

/// Returns the reason why the worker halts although the slot and the position are consistent.
fn other_refusal(snapshot: &StateSnapshot<'_>, record: Option<&LastRefusal>) -> Option<Error> {
    for problem in snapshot.problems() {
        match problem {
            StartProblem::Recorded(_) => {}
            // The operator has chosen not to wait until the worker has checked the WAL.
            StartProblem::PublicationAltered(what) => {
                return Some(StartProblem::PublicationChanged(what).error());
            }
            problem => return Some(problem.error()),
        }
    }
    // The worker detects these problems only while it streams, so its record is the only
    // evidence.
    let shows_in_stream = [
        Refusal::Gap,
        Refusal::Publication,
        Refusal::Columns,
        Refusal::Fence,
    ];
    record
        .filter(|record| shows_in_stream.iter().any(|kind| record.is(*kind)))
        .map(LastRefusal::error)
}
