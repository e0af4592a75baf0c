//! `accept-gap`: an operator decides to resume streaming although events might be missing from the
//! stream.
//!
//! A gap arises when the slot was advanced or recreated, the position row was modified externally,
//! the publication or a partition changed, or a copied slot skips commits. Streaming resumes at the
//! first LSN from which the slot is complete. The ids of outbox rows that were neither published
//! nor remain in the slot are recorded in `outbox_tailer.not_streamed`, in the transaction that
//! stores the new position. `prune` keeps those rows, so they can still be published from the
//! table.

use std::time::Duration;

use serde_json::json;
use tokio_postgres::error::SqlState;

use crate::cli::args::AcceptGapArgs;
use crate::config::Config;
use crate::core::Step;
use crate::core::start_check::consistent_point::{
    ConsistencyCheck, ConsistencyGap, Signal, Verdict,
};
use crate::core::{Lsn, plural::counted, quote::Command};
use crate::error::{Error, Result, updates_missing};
use crate::outbox::reading::{Restarts, lock_tables};
use crate::outbox::{slot_changes, unproven::PassedWatermark};
use crate::output::print;
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff, is_recreated};
use crate::postgres::{CouldNot, Query, repeatable_read};
use crate::recovery::find_departed;
use crate::setup::locks::lock_out_writers;
use crate::state::audit::{self, AcceptGapDetail, MessageGap};
use crate::state::context::{Context, Lock};
use crate::state::rows::acknowledged::{DeliveryProof, SlotState};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::slot::consistent_point;
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::position::{self, PositionRow};
use crate::state::slot::snapshot::StateSnapshot;
use crate::worker::publication::has_excluded_updates;

/// Moves the position past the gap at which the worker has halted, and prints how many events were
/// left out.
///
/// Returns a usage error if there is no gap, and a refusal if the slot is invalidated or missing or
/// the server is a different one.
pub(crate) async fn accept_gap(config: &Config, args: &AcceptGapArgs) -> Result<()> {
    // The worker can write its refusal into the position row after our snapshot, which causes a
    // serialization failure. Start over in that case.
    let mut restarts = Restarts::default();
    loop {
        match try_accept(config, args).await {
            Ok(true) => return Ok(()),
            Ok(false) => {}
            Err(error) => restarts.allow(error)?,
        }
    }
}

/// Fails if the worker would publish rows from the slot that lack their updates.
async fn refuse_rows_without_updates(ctx: &Context<'_>, row: &PositionRow) -> Result<()> {
    let (client, config, now) = (ctx.client(), ctx.config, ctx.describe().await?);
    let accepted = row.descriptor.without(|name| config.is_dropped(name));
    let instead = |e: Error| e.with_step(Step::with("or instead run", Command::tailer("recover")));
    if diagnosis::slot_lacks_updates(config, row, &now)
        || (has_excluded_updates(client, config, &accepted, &now).await).map_err(instead)?
    {
        let what = format!(
            "replication slot {} has rows without the updates of their transactions",
            ctx.slot_name()
        );
        return Err(Error::usage(updates_missing(what.into()).diagnostic()));
    }
    Ok(())
}

async fn try_accept(config: &Config, args: &AcceptGapArgs) -> Result<bool> {
    // A dry run takes the same steps and locks, and then rolls back.
    let mut ctx = Context::open(config, &[Lock::Recovery], false, args.wait).await?;
    let mut reader = ctx.connect().await?;
    let (name, what) = (ctx.slot_name(), "accept the gap");
    let known = GapEvidence::read(&ctx).await?;
    let (row, delivered) = (&known.row, known.delivered);
    refuse_rows_without_updates(&ctx, row).await?;

    // All later steps share one snapshot. It is taken under the table lock, so every transaction
    // that wrote before the publication was repaired has ended.
    lock_out_writers(&reader.client, &config.tables, ctx.wait).await?;
    let transaction = repeatable_read(&mut ctx.sql.client, what).await?;
    let here = transaction
        .one(what, "SELECT pg_current_wal_insert_lsn()", &[])
        .await?;
    let now = position::describe(&transaction, config).await?;
    reader.client.script(what, "ROLLBACK").await?;
    // An earlier request would wait behind a migration that waits for the other session.
    lock_tables(&transaction, &config.tables).await?;
    if let Some(ownership) = Ownership::read(&transaction, name).await?
        && ownership.phase == OwnershipPhase::Streaming
        && let pending @ 1.. = ownership.pending(&transaction).await?
    {
        return Err(Error::usage(format!(
            "{} bypassed the cutover trigger and would never be published if the gap were accepted",
            counted(pending, "event")
        ))
        .with_step(
            Step::with("instead, run", Command::tailer("recover"))
                .followed_by(", which publishes such events together with those in the gap"),
        ));
    }
    let gap = known.gap(config, &now)?;
    let resume = gap.resume.unwrap_or(here);

    let state = SlotState {
        slot: name.to_owned(),
        row: row.clone(),
        confirmed: delivered,
    };
    let proof = DeliveryProof::new(&reader.client, &[state], Duration::ZERO).await?;
    let left_out = slot_changes::record_not_streamed(
        &transaction,
        &mut reader.client,
        config,
        &now,
        gap.resume,
        proof.as_ref(),
    )
    .await?;
    let passed = PassedWatermark::find(&reader.client, name, delivered, Vec::new()).await?;
    let departed = find_departed(&transaction, &row.descriptor, &now, passed.as_ref()).await?;
    let mut descriptor = now.with_partitions_traced();
    descriptor.keep_from(&row.descriptor, |name| config.is_dropped(name));
    for (key, leaf) in row.descriptor.leaves.clone() {
        descriptor.leaves.entry(key).or_insert(leaf); // remember detached partitions
    }
    // The epoch is incremented, so that workers do not compare the new position with the one that
    // they remember.
    let moved =
        position::skip_gap(&transaction, name, row, resume, gap.timeline, &descriptor).await;
    if moved
        .as_ref()
        .is_err_and(|e| e.sqlstate() == Some(SqlState::T_R_SERIALIZATION_FAILURE.code()))
    {
        return Ok(false);
    }
    if !moved? {
        return Err(Error::transient(format!(
            "could not accept the gap: a worker has acquired replication slot {name} in the meantime"
        )));
    }
    let skips_wal = resume > delivered || known.skips(resume).is_some();
    let prefixes = Vec::from_iter(row.descriptor.prefixes.keys().filter(|_| skips_wal));
    let detail = AcceptGapDetail {
        gap: gap.cause.clone(),
        from: delivered.to_string(),
        to: resume.to_string(),
        rows_not_streamed: left_out,
        reason: args.reason.clone(),
        lost_messages: (!prefixes.is_empty()).then(|| MessageGap {
            prefixes: prefixes.iter().copied().cloned().collect(),
            after: delivered.to_string(),
        }),
        departed_partitions: departed.as_ref().map(|departed| departed.cause()),
    };
    audit::record(&transaction, name, &detail).await?;
    let (accepted, resumes, are) = if args.dry_run {
        transaction.rollback().await.could_not(what)?;
        ("would accept", "would resume", "would be")
    } else {
        transaction.commit().await.could_not(what)?;
        ("accepted", "resumes", "are")
    };
    let rows = match left_out {
        0 => "every event in the outbox is already published or will still be streamed".to_owned(),
        n => format!(
            "{} in the outbox might not have been published and will not be streamed; the ids {are} recorded in outbox_tailer.not_streamed",
            counted(n, "event")
        ),
    };
    let mut text = format!(
        "{accepted} the gap: {}\nstreaming {resumes} at {resume}: {rows}\n",
        gap.cause
    );
    if let Some(departed) = departed {
        text += &format!("not recorded: {}\n", departed.cause());
    }
    for prefix in prefixes {
        text += &format!(
            "not recoverable: the messages with prefix {prefix:?} that committed in the gap after {delivered}\n"
        );
    }
    print(&if args.json {
        format!("{}\n", json!(detail))
    } else {
        text
    })?;
    Ok(true)
}

/// Why events might not have been published, and where streaming resumes.
struct Gap {
    cause: String,
    /// The LSN at which streaming resumes. `None` means the current end of the WAL.
    resume: Option<Lsn>,
    /// The timeline to store in the position row. Storing the server's current timeline records
    /// that the gap of a copied slot was accepted.
    timeline: u32,
}

/// The state of the slot, the position row and the witness record, from which the gap is
/// determined.
struct GapEvidence {
    /// The server's current timeline.
    timeline: u32,
    /// The slot's confirmed_flush_lsn.
    confirmed: Lsn,
    row: PositionRow,
    /// Why the slot and the position disagree.
    mismatch: Option<String>,
    /// Every event committed at or before this LSN was published.
    delivered: Lsn,
    /// The result of the search for the slot's consistent point.
    search: Signal,
}

impl GapEvidence {
    async fn read(ctx: &Context<'_>) -> Result<Self> {
        let snapshot = StateSnapshot::of(
            ctx.client(),
            ctx.config,
            Some(&mut ctx.replication().await?),
        )
        .await?;
        if let Some(pid) = snapshot.slot.as_ref().and_then(|slot| slot.active_pid) {
            return Err(Error::usage(format!(
                "there is no gap to accept: replication slot {} is in use (PID {pid})",
                ctx.slot_name()
            ))
            .with_step(Step::with(
                "to see whether that is a worker, and its state, run",
                Command::tailer("status"),
            )));
        }
        let snapshot = snapshot.require_witness()?;
        let (slot_ahead, modified) = match snapshot.start() {
            Ok(_) => (None, None),
            Err(StartProblem::SlotAhead(what)) => (Some(what), None),
            Err(StartProblem::ModifiedExternally(what)) => (None, Some(what)),
            Err(problem) => return Err(problem.error()),
        };
        let (Some(row), Some(confirmed)) =
            (snapshot.row, snapshot.slot.and_then(|slot| slot.confirmed))
        else {
            return Err(Error::bug(
                "the start check passed although the replication slot or its position row is missing",
            ));
        };
        let timeline = snapshot.server.system.timeline;
        let witness = snapshot
            .witness
            .flatten()
            .filter(|witness| witness.timeline == timeline);
        let witnessed = witness.map_or(0.into(), |witness| witness.position);
        let persistent = row
            .refusal
            .as_ref()
            .filter(|_| snapshot.has_persistent_refusal);
        let modified = modified.or(persistent.map(|refusal| refusal.error().cause()));
        let delivered = match (&slot_ahead, &modified) {
            (_, None) => row.confirmed,
            (None, Some(_)) => witnessed.max(confirmed),
            // Neither the slot nor the position row can be trusted, so only the witness record
            // counts.
            (Some(_), Some(_)) => witnessed,
        };
        Ok(GapEvidence {
            search: consistent_point::locate(ctx.config, &ctx.sql, ctx.wait).await?,
            mismatch: slot_ahead.or(modified),
            timeline,
            confirmed,
            row,
            delivered,
        })
    }

    /// Determines the gap, given the current publication definition `now`.
    fn gap(&self, config: &Config, now: &Descriptor) -> Result<Gap> {
        let (name, publication) = (&config.postgres.slot, &config.postgres.publication);
        let accepted = &self.row.descriptor.without(|name| config.is_dropped(name));
        if !accepted.tables.keys().eq(now.tables.keys()) {
            return Err(Error::usage(format!("the configured outbox tables differ from those recorded for replication slot {name}"))
                .with_step(Step::run(Command::tailer("init")).followed_by(" to apply the change")));
        }
        if let Some(what) = accepted.prefix_change(now) {
            return Err(Error::usage(
                StartProblem::PrefixMismatch(what).error().diagnostic(),
            ));
        }
        if let Some(problem) = now.problem_message(publication) {
            return Err(Error::usage(problem).with_hint("then run this command again"));
        }
        let mut causes = Vec::from_iter(self.mismatch.clone());
        if let DescriptorDiff::Changed(what) = accepted.difference(now, publication) {
            causes.push(what.to_string());
        }
        let (position, mut timeline) = (self.row.confirmed, self.row.timeline);
        let from = self.delivered.max(self.confirmed);
        // Logical decoding uses historical catalogs, in which a recreated publication or table does
        // not exist yet.
        let mut resume = (!is_recreated(accepted, now)).then_some(from);
        let cause = if let Some(skips) = self.skips(from) {
            timeline = self.timeline;
            resume = match skips {
                ConsistencyGap::Skipped(at) => resume.and(at),
                // Rows that the slot does not decode are recorded wherever their transaction commits.
                ConsistencyGap::Partial(_) => resume,
                _ => None,
            };
            causes.push(skips.explain(name, from).cause().to_owned());
            causes.join("; ")
        } else if let Some(cause) = causes.into_iter().next() {
            cause
        } else if let Some(refusal) = &self.row.refusal
            && let Some(at) = refusal.renamed_at()
            && at >= position
        {
            // A table rename is visible only in the WAL. Skip just the transaction that wrote under
            // the other name.
            resume = Some(Lsn::from(u64::from(at) + 1));
            refusal.message().to_owned()
        } else {
            return Err(Error::usage(format!(
                "replication slot {name} has no gap: a worker can resume streaming at {position}"
            )));
        };
        Ok(Gap {
            cause,
            resume,
            timeline,
        })
    }

    /// Returns why the slot does not decode everything that commits at or after `from`.
    fn skips(&self, from: Lsn) -> Option<ConsistencyGap> {
        match ConsistencyCheck::new(from, self.row.timeline, self.timeline).evaluate(self.search)? {
            Verdict::Gap(gap) => Some(gap),
            Verdict::Complete => None,
        }
    }
}
