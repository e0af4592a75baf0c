//! Repairs a gap without an operator, if `recover.automatic` is set.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::carry_over::CarryOver;
use super::observe::status::WorkerState;
use super::task::back_off;
use crate::check::{Purpose, require_privileges, require_replication};
use crate::config::Config;
use crate::core::plural::{counted, counted_as};
use crate::core::recovery::retry_delay;
use crate::core::{Diagnostic, step::Role};
use crate::error::{DECLINE_REASON, DECLINED, Error, ErrorKind, Result};
use crate::kafka::admin::topics::MISSING_PARTITIONS;
use crate::recovery::{AdmittedRecovery, RecoveryReport};
use crate::signals;
use crate::state::tables::{Scope, expand_connecting};

/// How long a recovery may clean up after the worker was asked to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(6);
const STOP_POLL: Duration = Duration::from_millis(50);
/// How often a worker that has declined for lack of a privilege or a free slot checks again.
const PRECONDITION_POLL: Duration = Duration::from_secs(5);
/// The name of that decline.
const PRECONDITION: &str = "precondition";

/// Tries once to repair `gap`. After `Ok`, the worker runs its start check again or stops.
///
/// Returns a standby error while another process has the lock, or else `gap` with the reason
/// why an operator must recover. `failures` counts the attempts that have failed since a recovery
/// last completed.
pub(super) async fn repair(
    failures: &mut u32,
    config: &Config,
    carry: &CarryOver,
    gap: Error,
    stop: &mut watch::Receiver<bool>,
) -> Result<()> {
    let status = &carry.status;
    let attempt = Box::pin(attempt(config, carry, &gap));
    let Some(result) = until_stopped(attempt, stop).await else {
        tracing::info!("stopped before the recovery was complete; the next worker resumes it");
        return Ok(());
    };
    let pause = match result {
        Ok(Some(report)) => {
            *failures = 0;
            log(&report);
            let mut status = status.lock();
            status.hazards.add(report.hazards);
            status.recoveries.completed += 1;
            status.recoveries.published += report.published;
            status.set_state(WorkerState::Starting, "");
            return Ok(());
        }
        Ok(None) => retry_delay(0),
        Err(e) if e.kind == ErrorKind::Standby => return Err(e),
        Err(e) if matches!(e.kind, ErrorKind::Refusal(_)) => {
            status.lock().recoveries.declined += 1;
            return Err(with_decline(&gap, &e));
        }
        Err(e) => {
            let pause = retry_delay(*failures);
            *failures += 1;
            // The hints of transient errors are for the operator of a command, except those for a superuser.
            let (why, mut steps) = if e.kind == ErrorKind::Usage {
                (e.line(), Vec::new())
            } else {
                (e.cause(), e.diagnostic().steps())
            };
            steps.retain(|step| step.role() == Some(Role::Superuser));
            let failed = Diagnostic::new("automatic recovery has failed and will be retried")
                .with_detail(why)
                .with_steps(steps);
            tracing::warn!(ready = false, retry_ms = pause.as_millis(), "{failed}");
            status.lock().recoveries.failed += 1;
            status.set_state(WorkerState::Disconnected, failed);
            pause
        }
    };
    back_off(pause, stop).await;
    Ok(())
}

/// Returns `None` if there might be no gap any more.
async fn attempt(
    config: &Config,
    carry: &CarryOver,
    gap: &Error,
) -> Result<Option<RecoveryReport>> {
    let Some(recovery) = AdmittedRecovery::new(config, &carry.startup, gap).await? else {
        return Ok(None);
    };
    if let Some(timeline) = recovery.timeline_after_loss {
        carry.status.lock().lost_commits.record(timeline);
    }
    let cause = gap.cause();
    tracing::warn!(ready = false, "recovering automatically: {cause}");
    carry.status.set_state(WorkerState::Recovering, cause);
    match check_preconditions(config).await {
        // An error of the server, such as an expired password, has an SQLSTATE and is retried.
        Err(e) if e.kind == ErrorKind::Usage && e.sqlstate().is_none() => {
            let unmet = Error::new(gap.kind, e.diagnostic());
            Err(unmet.with_detail(serde_json::json!({ DECLINED: PRECONDITION })))
        }
        Err(e) => Err(e),
        Ok(()) => recovery.run().await.map(Some),
    }
}

async fn check_preconditions(config: &Config) -> Result<()> {
    let mut config = expand_connecting(config, Scope::Streamed).await?;
    // A recovery needs none of the privileges for pruning and verification.
    (config.prune.retention, config.verify) = (None, None);
    require_privileges(&config, Purpose::Run).await?;
    require_replication(&config).await
}

/// Returns once the privileges or free slots whose lack has caused `refusal` are there. Never
/// returns for another refusal.
pub(crate) async fn preconditions_met(config: &Config, refusal: &Error) {
    if refusal.detail[DECLINED] != PRECONDITION {
        return std::future::pending().await;
    }
    loop {
        sleep(PRECONDITION_POLL).await;
        if check_preconditions(config).await.is_ok() {
            tracing::info!("the preconditions of automatic recovery are now met");
            return;
        }
    }
}

/// Runs `work`, or returns `None` if the worker is asked to stop first.
async fn until_stopped<T>(
    work: impl Future<Output = Result<T>>,
    stop: &mut watch::Receiver<bool>,
) -> Option<Result<T>> {
    let mut work = pin!(work);
    tokio::select! {
        biased;
        _ = stop.wait_for(|stop| *stop) => {}
        done = &mut work => return Some(done),
    }
    // Let the work clean up: a walsender that is creating a slot must be terminated. Only some
    // steps listen for the signal, so it is repeated.
    let deadline = Instant::now() + STOP_TIMEOUT;
    while Instant::now() < deadline {
        signals::notify_waiters();
        if let Ok(done) = timeout(STOP_POLL, &mut work).await {
            return done.ok().map(Ok);
        }
    }
    None
}

/// Returns the refusal `gap`, extended by the reason why it was not repaired.
fn with_decline(gap: &Error, decline: &Error) -> Error {
    let (found, why) = (gap.diagnostic(), decline.diagnostic());
    let name = decline.detail[DECLINED].as_str();
    let reason = why.cause();
    let steps = match name {
        Some(PRECONDITION) => {
            let mut steps = why.steps();
            let last = steps.pop();
            steps.extend(
                last.map(|step| step.followed_by(", after which the worker recovers by itself")),
            );
            steps
        }
        Some(_) => [why.steps(), found.steps()].concat(),
        // The steps of other errors name options of the command, which reports them again.
        None => found.steps(),
    };
    let diagnostic = Diagnostic::new(found.cause())
        .with_detail_after("; ", format!("automatic recovery has declined: {reason}"))
        .with_steps(steps);
    let mut detail = gap.detail.as_object().cloned().unwrap_or_default();
    // The worker tries again once the topic has those partitions.
    if let Some(missing) = decline.detail.get(MISSING_PARTITIONS) {
        detail.insert(MISSING_PARTITIONS.to_owned(), missing.clone());
    }
    let name = name.unwrap_or(match decline.kind {
        ErrorKind::Refusal(refusal) => refusal.name(),
        _ => "",
    });
    detail.insert(DECLINED.to_owned(), name.into());
    detail.insert(DECLINE_REASON.to_owned(), reason.into());
    Error::new(gap.kind, diagnostic).with_detail(detail.into())
}

fn log(report: &RecoveryReport) {
    tracing::warn!(
        published = report.published,
        delivered = report.delivered,
        unproven = report.unproven,
        superseded = report.superseded,
        parked = report.parked + report.unpublishable,
        dead_letters = report.dead_letters,
        position = report.position,
        "recovered automatically: published {} missing from Kafka, and created a new replication slot; {} already delivered",
        counted(report.published, "event"),
        counted_as(report.delivered, "other event was", "other events were")
    );
    if report.superseded > 0 {
        tracing::warn!(
            "{} omitted: {}",
            counted_as(report.superseded, "event was", "events were"),
            report.superseded_reason()
        );
    }
    if report.keys_out_of_order > 0 {
        tracing::error!(
            "{} now out of order: a later event with the same key was already in Kafka",
            counted_as(report.keys_out_of_order, "key is", "keys are")
        );
    }
}
