//! Decides whether events are being published.

use super::advice::{self, Advice};
use super::failure::Failure;
use super::headline::{Headline, StatusLevel::Waiting};
use super::lag;
use crate::core::Step;
use crate::error::{COLUMN_RUNBOOK, ErrorKind, Refusal};
use crate::output::bytes;
use crate::state::rows::ownership::OwnershipPhase::Returned;
use crate::status::facts::Facts;
use crate::worker_status::{WorkerState, WorkerStatus};

/// Longer estimates are left out of the summary, because a short sample of the WAL rate cannot
/// predict weeks.
const ESTIMATE_MAX_SECONDS: f64 = 7.0 * 86_400.0;

/// Returns the level and a summary of how events are being published, or why they are not.
pub(super) fn judge(facts: &Facts<'_>) -> Result<Headline, Box<Failure>> {
    if let Ok(server) = &facts.server {
        let refusal = server.refusal.as_ref();
        if let Some(progress) = server.recovery {
            if let Err(e) = &facts.kafka {
                let waiting = format!(", and a recovery is in {progress}");
                return Err(Failure::delay(e.diagnostic(), &waiting));
            }
            let cause = refusal
                .map(|refusal| format!("; the cause was: {}", refusal.diagnostic().message()))
                .unwrap_or_default();
            let blocking = server.blocking.as_ref();
            let obstacle = blocking
                .map(|open| {
                    format!(
                        ", but that waits for an open transaction: {}",
                        open.description
                    )
                })
                .unwrap_or_default();
            return Ok(Headline::new(
                Waiting,
                format!("the replication slot is being recovered ({progress}){obstacle}{cause}"),
                Advice::recovering(facts.config).after_ending(blocking),
            ));
        }
        // The worker waits to try another recovery.
        if let Ok(
            worker @ WorkerStatus {
                state: WorkerState::Disconnected,
                recoveries: Some(_),
                ..
            },
        ) = &facts.worker
            && refusal.is_some_and(|refusal| refusal.kind == ErrorKind::Refusal(Refusal::Gap))
        {
            return Err(Failure::delay(worker.diagnostic.clone(), ""));
        }
    }
    if let Some((kind, refusal)) = facts.refusal() {
        let lead = match &facts.server {
            Ok(server) if server.sample.is_active() => "the worker will halt at its next check: ",
            _ => "publishing is halted: ",
        };
        let mut refusal = refusal.without_advice_to_run("status");
        if facts.worker.is_err() && facts.server().is_some_and(|it| it.is_refusal_recorded) {
            refusal = refusal.with_step_before(advice::start_after_halt(), Step::gives_up);
        }
        return Err(Failure::halt(lead, kind, refusal));
    }
    let lost = facts
        .time_left(ESTIMATE_MAX_SECONDS)
        .map(|left| format!(", {left}"))
        .unwrap_or_default();
    let obstacle = match (&facts.server, &facts.kafka) {
        (Err(e), _) | (_, Err(e)) if e.kind == ErrorKind::Usage => {
            return Err(Failure::configuration(e.diagnostic()));
        }
        // The takeover can still create a missing topic.
        (Err(e), _) if e.kind == ErrorKind::Standby => {
            let takeover = e.diagnostic();
            let advice = Advice::new(takeover.steps(), "docs/migration.md#without-a-pause");
            return Ok(Headline::new(Waiting, takeover.cause(), advice));
        }
        (Err(e), _) | (_, Err(e)) => e.diagnostic(),
        (Ok(server), _) if server.phase == Some(Returned) && server.slot().is_none() => {
            let line = "pollers deliver the outbox events: it was handed back to them, so no replication slot is needed";
            return Ok(Headline::fine(line.to_owned()));
        }
        (Ok(_), _) if let Some(worker) = worker_without_column(facts) => {
            let mut failure = Failure::configuration(worker.diagnostic.clone());
            failure.effect = format!("events wait in the replication slot{lost}");
            failure.runbook = Some(COLUMN_RUNBOOK);
            return Err(failure);
        }
        (Ok(server), _) => match facts.blocked_reason(server) {
            Some(obstacle) => obstacle,
            None => return Ok(lag::judge(facts, server, &lost)),
        },
    };
    let outlook = format!("{}{lost}", room_in_slot(facts));
    let mut failure = Failure::delay(facts.after_recreating(obstacle), &outlook);
    if facts.deleted_topic.is_some() {
        failure.runbook = Some(advice::LOST_TOPIC);
    }
    Err(failure)
}

/// Says that delayed events are safe, and for how much more WAL. It is empty if the slot is unknown or lost.
fn room_in_slot(facts: &Facts<'_>) -> String {
    let Some(server) = facts.server().filter(|it| !it.sample.is_gone()) else {
        return String::new();
    };
    let room = match server.headroom {
        Some(0) => String::new(),
        Some(left) => format!(", which has room for {} more WAL", bytes(left)),
        None => ", whose WAL only the disk limits".to_owned(),
    };
    format!(" and wait in the replication slot{room}")
}

/// Returns the worker's status if it waits for a configured column. That is no outage.
fn worker_without_column<'a>(facts: &'a Facts<'_>) -> Option<&'a WorkerStatus> {
    let worker = facts.worker.as_ref().ok()?;
    (worker.runbook.as_deref() == Some(COLUMN_RUNBOOK)).then_some(worker)
}
