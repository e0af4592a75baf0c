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
use tokio_postgres::IsolationLevel;
use tokio_postgres::error::SqlState;

use crate::cli::args::AcceptGapArgs;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::Lsn;
use crate::core::plural::counted;
use crate::core::quote::Command;
use crate::core::start_check::Server;
use crate::core::start_check::consistent_point::{
    self as point, ConsistencyCheck, Signal, Verdict,
};
use crate::error::{Error, Result};
use crate::outbox::slot_changes;
use crate::output::print;
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff, is_recreated};
use crate::postgres::replication::ReplicationSession;
use crate::postgres::{self, sql_error};
use crate::setup::locks::lock_out_writers;
use crate::state::acknowledged::DeliveryProof;
use crate::state::audit::AuditAction;
use crate::state::consistent_point;
use crate::state::ownership::{Ownership, OwnershipPhase};
use crate::state::position::{self, PositionRow};
use crate::state::problem::StartProblem;
use crate::state::recovery;
use crate::state::refusal::LastRefusal;
use crate::state::slot_state::SlotState;
use crate::state::snapshot::StateSnapshot;

/// A range of WAL whose events might not have been published, and the point where streaming
/// resumes.
#[derive(Debug)]
struct AcceptedGap {
    cause: String,
    /// Every event committed at or before this LSN was published.
    delivered: Lsn,
    /// The LSN at which streaming resumes. `None` means the current end of the WAL.
    resume: Option<Lsn>,
    /// The timeline to store in the position row. Storing the server's current timeline records
    /// that the gap of a copied slot was accepted.
    timeline: u32,
}

/// Moves the position past the gap at which the worker has halted, and prints how many events were
/// left out.
///
/// Returns a usage error if there is no gap, and a refusal if the slot is invalidated or missing or
/// the server is a different one.
pub(crate) async fn accept_gap(config: &Config, args: &AcceptGapArgs) -> Result<()> {
    // The worker can write its refusal into the position row after our snapshot, which causes a
    // serialization failure. Start over in that case.
    while !try_accept(config, args).await? {}
    Ok(())
}

async fn try_accept(config: &Config, args: &AcceptGapArgs) -> Result<bool> {
    let name = &config.postgres.slot;
    let mut sql = postgres::connect(&config.postgres).await?;
    let mut reader = postgres::connect(&config.postgres).await?;
    recovery::lock(&sql.client, config).await?;
    let known = GapEvidence::read(config, &sql, Duration::from_secs(args.wait)).await?;
    let failed = |e| sql_error("could not accept the gap", e);

    // All later steps share one snapshot. It is taken under the table lock, so every transaction
    // that wrote before the publication was repaired has ended.
    lock_out_writers(
        &reader.client,
        &config.tables,
        Duration::from_secs(args.wait),
    )
    .await?;
    let build = sql
        .client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead);
    let transaction = build.start().await.map_err(failed)?;
    let here = transaction
        .query_one("SELECT pg_current_wal_insert_lsn()", &[])
        .await;
    let here: Lsn = here.map_err(failed)?.get(0);
    let now = position::describe(&transaction, config).await?;
    reader
        .client
        .batch_execute("ROLLBACK")
        .await
        .map_err(failed)?;
    if let Some(ownership) = Ownership::read(&transaction, name).await?
        && ownership.phase == OwnershipPhase::Streaming
        && let pending @ 1.. = ownership.pending(&transaction).await?
    {
        return Err(Error::usage(
            Diagnostic::new(format!("{} bypassed the cutover trigger and would never be published if the gap were accepted", counted(pending, "event")))
                .with_hint("run `outbox-tailer recover` instead, which publishes such events together with those in the gap")
                .suggesting(Command::tailer("recover")),
        ));
    }
    let gap = known.gap(config, &now)?;
    let resume = gap.resume.unwrap_or(here);

    let row = &known.row;
    let delivered = SlotState {
        slot: name.clone(),
        row: row.clone(),
        confirmed: gap.delivered,
    };
    let proof = DeliveryProof::new(&reader.client, &[delivered], Duration::ZERO).await?;
    let left_out = slot_changes::record_not_streamed(
        &transaction,
        &mut reader.client,
        config,
        &now,
        gap.resume,
        proof.as_ref(),
    )
    .await?;
    let mut descriptor = now.with_partitions_traced();
    descriptor.keep_from(&row.descriptor, |name| config.is_dropped(name));
    for (key, leaf) in &row.descriptor.leaves {
        descriptor
            .leaves
            .entry(key.clone())
            .or_insert_with(|| leaf.clone()); // remember detached partitions
    }
    // The epoch is incremented, so that workers do not compare the new position with the one that
    // they remember.
    let moved =
        position::skip_gap(&transaction, name, row, resume, gap.timeline, &descriptor).await;
    if moved
        .as_ref()
        .is_err_and(|e| e.code() == Some(&SqlState::T_R_SERIALIZATION_FAILURE))
    {
        return Ok(false);
    }
    if !moved.map_err(failed)? {
        return Err(Error::transient(format!(
            "could not accept the gap: a worker has acquired replication slot {name} in the meantime"
        )));
    }
    let skips_wal = resume > gap.delivered || known.skips(resume).is_some();
    let prefixes = Vec::from_iter(row.descriptor.prefixes.keys().filter(|_| skips_wal));
    let mut detail = json!({
        "gap": gap.cause,
        "from": gap.delivered.to_string(),
        "to": resume.to_string(),
        "rows_not_streamed": left_out,
        "reason": args.reason,
    });
    if !prefixes.is_empty() {
        detail["lost_messages"] =
            json!({ "prefixes": prefixes, "after": gap.delivered.to_string() });
    }
    AuditAction::AcceptGap
        .record(&transaction, name, &detail)
        .await?;
    if args.dry_run {
        transaction.rollback().await.map_err(failed)?;
    } else {
        transaction.commit().await.map_err(failed)?;
    }
    let text = if args.json {
        format!("{detail}\n")
    } else {
        let lost = prefixes.iter().map(|prefix| {
            format!(
                "not recoverable: the messages with prefix {prefix:?} that committed in the gap after {}\n",
                gap.delivered
            )
        });
        summary(&gap, resume, left_out, args.dry_run) + &String::from_iter(lost)
    };
    print(&text).map(|_| true)
}

fn summary(gap: &AcceptedGap, resume: Lsn, left_out: u64, dry_run: bool) -> String {
    let (accepted, resumes, are) = if dry_run {
        ("would accept", "would resume", "would be")
    } else {
        ("accepted", "resumes", "are")
    };
    let rows = match left_out {
        0 => "every event in the outbox is already published or will still be streamed".to_owned(),
        n => format!(
            "{} in the outbox might not have been published and will not be streamed; the ids {are} recorded in outbox_tailer.not_streamed",
            counted(n, "event")
        ),
    };
    format!(
        "{accepted} the gap: {}\nstreaming {resumes} at {resume}: {rows}\n",
        gap.cause
    )
}

/// The state of the slot, the position row and the witness record, from which the gap is
/// determined.
struct GapEvidence {
    server: Server,
    confirmed: Lsn,
    row: PositionRow,
    /// Why the slot and the position disagree, and the LSN up to which events are still known to be
    /// published.
    mismatch: Option<(String, Lsn)>,
    /// The result of the search for the slot's consistent point.
    search: Signal,
}

impl GapEvidence {
    async fn read(config: &Config, sql: &postgres::SqlSession, wait: Duration) -> Result<Self> {
        let name = &config.postgres.slot;
        let mut replication = ReplicationSession::connect(&config.postgres, &sql.endpoint).await?;
        let snapshot = StateSnapshot::of(&sql.client, config, Some(&mut replication)).await?;
        drop(replication);
        if let Some(pid) = snapshot.slot.as_ref().and_then(|slot| slot.active_pid) {
            return Err(Error::usage(format!(
                "there is no gap to accept: replication slot {name} is in use (PID {pid})"
            )));
        }
        let snapshot = snapshot.require_witness()?;
        let problem = match snapshot.start() {
            Err(problem)
                if !matches!(
                    problem,
                    StartProblem::SlotAhead(_) | StartProblem::ModifiedExternally(_)
                ) =>
            {
                return Err(problem.error());
            }
            start => start.err(),
        };
        let StateSnapshot {
            server,
            slot,
            row,
            witness,
            has_persistent_refusal: has_lasting_refusal,
            ..
        } = snapshot;
        let (Some(row), Some(confirmed)) = (row, slot.and_then(|slot| slot.confirmed)) else {
            return Err(Error::bug(
                "the start check passed although the replication slot or its position row is missing",
            ));
        };
        let witness = witness
            .flatten()
            .filter(|witness| witness.timeline == server.system.timeline);
        let witnessed = witness.map_or(Lsn::from(0), |witness| witness.position);
        let by_hand = row
            .refusal
            .as_ref()
            .filter(|_| has_lasting_refusal)
            .map(|record| record.error().cause());
        let torn = match (problem, by_hand) {
            (Some(StartProblem::SlotAhead(what)), None) => Some((what, row.confirmed)),
            // Neither the slot nor the position row can be trusted, so only the witness record
            // counts.
            (Some(StartProblem::SlotAhead(what)), Some(_)) => Some((what, witnessed)),
            (Some(StartProblem::ModifiedExternally(what)), _) | (_, Some(what)) => {
                Some((what, witnessed.max(confirmed)))
            }
            _ => None,
        };
        let search = consistent_point::locate(config, sql, wait).await?;
        Ok(GapEvidence {
            server,
            confirmed,
            row,
            mismatch: torn,
            search,
        })
    }

    /// Determines the gap, given the current publication definition `now`.
    fn gap(&self, config: &Config, now: &Descriptor) -> Result<AcceptedGap> {
        let name = &config.postgres.slot;
        let publication = &config.postgres.publication;
        let position = self.row.confirmed;
        let torn = self.mismatch.clone();
        let accepted = &self.row.descriptor.without(|name| config.is_dropped(name));
        if !accepted.tables.keys().eq(now.tables.keys()) {
            return Err(Error::usage(
                Diagnostic::new(format!("the configured outbox tables differ from those recorded for replication slot {name}"))
                    .with_hint("run `outbox-tailer init` to apply the change")
                    .suggesting(Command::tailer("init")),
            ));
        }
        if let Some(what) = accepted.prefix_change(now) {
            return Err(Error::usage(
                StartProblem::PrefixMismatch(what).error().diagnostic(),
            ));
        }
        let changed = match accepted.difference(now, publication) {
            DescriptorDiff::Changed(what) => Some(what.to_string()),
            DescriptorDiff::None | DescriptorDiff::NewPartitions(_) => None,
        };
        if let Some(problem) = now.problem_message(publication) {
            return Err(Error::usage(
                problem.with_hint("then run this command again"),
            ));
        }
        let delivered = torn.as_ref().map_or(position, |(_, delivered)| *delivered);
        let from = delivered.max(self.confirmed);
        let timeline = self.row.timeline;
        // Logical decoding uses historical catalogs, in which a recreated publication or table does
        // not exist yet.
        let resume = (!is_recreated(accepted, now)).then_some(from);
        if let Some(skips) = self.skips(from) {
            let resume = match skips {
                point::ConsistencyGap::Skipped(Some(at)) => resume.map(|_| at),
                // Rows that the slot does not decode are recorded wherever their transaction commits.
                point::ConsistencyGap::Partial(_) => resume,
                _ => None,
            };
            let causes = [
                torn.map(|(what, _)| what),
                changed,
                Some(skips.explain(name, from).cause().to_owned()),
            ];
            let what = causes.into_iter().flatten().collect::<Vec<_>>().join("; ");
            return Ok(AcceptedGap {
                cause: what,
                delivered,
                resume,
                timeline: self.server.system.timeline,
            });
        }
        if torn.is_none() && changed.is_none() {
            // A table rename is visible only in the WAL. Skip just the transaction that wrote under
            // the other name.
            let record = self.row.refusal.as_ref();
            let renamed = record.and_then(LastRefusal::renamed_at);
            if let Some(at) = renamed.filter(|at| *at >= position) {
                let what = record
                    .map(LastRefusal::message)
                    .unwrap_or_default()
                    .to_owned();
                return Ok(AcceptedGap {
                    cause: what,
                    delivered: position,
                    resume: Some(Lsn::from(u64::from(at) + 1)),
                    timeline,
                });
            }
        }
        let Some(what) = torn.as_ref().map(|(what, _)| what).or(changed.as_ref()) else {
            return Err(Error::usage(format!(
                "replication slot {name} has no gap: a worker can resume streaming at {position}"
            )));
        };
        Ok(AcceptedGap {
            cause: what.clone(),
            delivered,
            resume,
            timeline,
        })
    }

    /// Returns why the slot does not decode everything that commits at or after `from`.
    fn skips(&self, from: Lsn) -> Option<point::ConsistencyGap> {
        match ConsistencyCheck::new(from, self.row.timeline, self.server.system.timeline)
            .evaluate(self.search)?
        {
            Verdict::Gap(gap) => Some(gap),
            Verdict::Complete => None,
        }
    }
}
