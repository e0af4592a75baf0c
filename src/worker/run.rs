//! The worker's main loop: starts sessions, handles the way each one ends, and backs off between
//! them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_postgres::error::SqlState;

use super::carry_over::CarryOver;
use super::destination::partitions_restored;
use super::observe::status::{SharedStatus, WorkerState};
use super::observe::summary::Summarize;
use super::recovery::{preconditions_met, repair};
use super::refused::Halt;
use super::schemas::new_version_registered;
use super::session::outcome::SessionOutcome;
use super::size_limits::{batches_may_grow, limit_raised};
use super::start::start;
use super::task::{back_off, spawn};
use super::{observe, verifier};
use crate::config::{Config, WitnessConfig};
use crate::error::{Cause, Error, ErrorKind, Refusal, Result};
use crate::kafka::client::certificate::ClientCertificate;
use crate::output::Throttle;
use crate::postgres;
use crate::prune::background::keep_pruning;
use crate::signals;
use crate::traces::export::Traces;
use crate::traces::queue::SpanQueue;

const BACKOFF_MIN: Duration = Duration::from_millis(100);
const CERTIFICATE_RENEWED: &str = "reconnecting with the renewed Kafka client certificate";

/// Runs the worker until `stop` becomes true.
///
/// Fails on a configuration error before the first session, or on a refusal if `exit_on_refusal` is
/// set.
pub(crate) async fn run(
    config: &Config,
    summarize: Summarize,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    announce(config);
    run_unannounced(config, summarize, stop).await
}

/// Works like [`run`], but does not log the settings or warn of those that are unfit for production.
pub(crate) async fn run_unannounced(
    config: &Config,
    summarize: Summarize,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    postgres::login::limit_retries();
    let status = SharedStatus::new(config);
    observe::start(config, &status, summarize)?;
    verifier::start(config, &status)?;
    let span_stats = status.lock().spans.clone();
    let traces = Traces::start(config, span_stats);
    let span_queue = traces.as_ref().map(Traces::queue);
    let result = Box::pin(run_sessions(config, status, span_queue, stop)).await;
    // The slot is free by now, so the collector cannot delay a takeover.
    if let Some(traces) = traces {
        traces.finish().await;
    }
    result
}

async fn run_sessions(
    config: &Config,
    status: SharedStatus,
    span_queue: Option<Arc<SpanQueue>>,
    mut stop: watch::Receiver<bool>,
) -> Result<()> {
    let _heartbeat = spawn(heartbeat(status.clone()));
    let _pruning = config.prune.retention.map(|retention| {
        let status = status.clone();
        spawn(keep_pruning(config.clone(), retention, move || {
            latest_session(&status)
        }))
    });
    let mut carry = CarryOver::new(config, status.clone(), span_queue);
    // Once startup has succeeded, configuration errors are retried, because no operator is likely
    // to be watching.
    let mut has_started = false;
    let mut backoff = BACKOFF_MIN;
    let mut failed_recoveries = 0;
    let mut wait_log = Throttle::default();
    let mut hangups = signals::hangups();
    while !*stop.borrow() {
        if hangups.has_changed().unwrap_or(false) {
            hangups.mark_unchanged();
            carry.startup.set_acknowledged_prefix(None);
            status.lock().pool_failure = None;
            status.lock().has_reduced_requests = false;
        }
        let mut is_blocked = false;
        let mut error = match run_session(config, &mut carry, &mut stop).await {
            Ok(None) => return Ok(()),
            Ok(Some(outcome)) => {
                has_started = true;
                is_blocked = carry.blocked_reason.is_some();
                // Each event that the broker rejects ends a session, and one transaction can have
                // many, so do not back off.
                if outcome.advanced || outcome.rejected_event.is_some() {
                    backoff = BACKOFF_MIN;
                }
                if outcome.advanced {
                    wait_log.reset(); // the next error is unrelated to the previous one
                }
                match outcome.error {
                    // The next start checks whether the change excluded rows from the stream.
                    Some(error) if error.kind == ErrorKind::Refusal(Refusal::Publication) => {
                        tracing::info!(
                            "checking the WAL for rows that a publication change excluded from the stream: {}",
                            error.diagnostic().message()
                        );
                        carry.startup.changed = Some(error);
                        continue;
                    }
                    Some(error) => error,
                    None if outcome.restart_requested => continue,
                    None => return Ok(()),
                }
            }
            Err(error) => error,
        };
        if config.recover.automatic && error.kind == ErrorKind::Refusal(Refusal::Gap) {
            has_started = true;
            match repair(&mut failed_recoveries, config, &carry, error, &mut stop).await {
                Ok(()) => continue,
                Err(unrepaired) => error = unrepaired,
            }
        }
        // Another worker was quicker to take the free slot.
        if carry.standby_checked.is_some()
            && error.sqlstate() == Some(SqlState::OBJECT_IN_USE.code())
        {
            (error.kind, carry.slot_watch.is_in_use) = (ErrorKind::Standby, true);
        }
        status.lock().record_failure(&error);
        if is_blocked && error.kind == ErrorKind::Transient {
            status.set_state(WorkerState::Blocked, error.diagnostic());
        }
        // A standby worker has passed the startup checks too.
        let is_standby = error.kind == ErrorKind::Standby;
        has_started |= is_standby;
        if !is_standby {
            carry.slot_watch.end();
        }
        match error.kind {
            ErrorKind::Usage
                if !has_started && error.typed_cause() != Some(&Cause::EarlierSchema) =>
            {
                return Err(error);
            }
            ErrorKind::Refusal(refusal) => {
                let mut halt = Halt {
                    config,
                    refusal,
                    error: &error,
                    seen: carry.startup.decision(),
                    cutover_lsn: carry.cutover_lsn.take(),
                    is_recorded: false,
                };
                if config.worker.exit_on_refusal {
                    if let Err(e) = halt.record_and_poll().await {
                        tracing::warn!("could not record why the worker halted: {}", e.line());
                    }
                    return Err(error);
                }
                tokio::select! {
                    () = limit_raised(&config.kafka, &error) => {}
                    () = partitions_restored(&config.kafka, &error) => {}
                    () = halt.wait_for_decision(&mut stop) => {}
                    () = preconditions_met(config, &error) => {}
                    () = new_version_registered(config, &error) => {}
                }
                // The slot and the position row might be missing while the operator's command runs.
                has_started = true;
                wait_log.reset();
                backoff = BACKOFF_MIN;
            }
            _ => {
                if wait_log.allows(&error.line()) {
                    log_wait(&error, backoff);
                }
                tokio::select! {
                    () = back_off(backoff, &mut stop) => {}
                    () = carry.slot_watch.released(&config.postgres), if is_standby => {}
                    () = carry.takeover_watch.advanced(config) => backoff = BACKOFF_MIN,
                }
                backoff = (backoff * 2).min(config.worker.reconnect_max);
            }
        }
    }
    Ok(())
}

/// Returns the number of the latest streaming session, or `None` if this is or might become a standby worker.
fn latest_session(status: &SharedStatus) -> Option<u64> {
    let status = status.lock();
    match (status.state, status.sessions) {
        (WorkerState::Standby, _) | (WorkerState::Starting, 0) => None,
        (_, session) => Some(session),
    }
}

fn log_wait(error: &Error, backoff: Duration) {
    let (reason, retry_ms) = (error.line(), backoff.as_millis());
    if error.kind == ErrorKind::Standby {
        tracing::info!(
            ready = false,
            retry_ms,
            "waiting: {reason}; meanwhile, this is a standby worker"
        );
    } else {
        tracing::warn!(ready = false, retry_ms, "waiting: {reason}");
    }
}

fn announce(config: &Config) {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        instance = config.worker.instance,
        slot = config.postgres.slot,
        publication = config.postgres.publication,
        kafka = config.kafka.brokers,
        "outbox-tailer is starting"
    );
    if config.witness == WitnessConfig::None {
        tracing::warn!(
            "witness.kind is none: if a failover or a restore loses events, the worker can detect that only if it is not restarted in between"
        );
    }
}

/// Updates the liveness heartbeat every second, to show that the worker's thread is not stuck.
async fn heartbeat(status: SharedStatus) {
    loop {
        status.lock().heartbeat.restart();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Starts a session and runs it. Returns `None` if the worker was asked to stop before streaming
/// began.
///
/// An outdated session is ended gracefully, so that the next one has the current credentials and
/// size limits.
async fn run_session(
    config: &Config,
    carry: &mut CarryOver,
    stop: &mut watch::Receiver<bool>,
) -> Result<Option<SessionOutcome>> {
    let mut hangups = signals::hangups();
    let certificate = ClientCertificate::read(&config.kafka).await;
    let (session, size_limits) = tokio::select! {
        _ = stop.changed() => return Ok(None),
        started = Box::pin(start(config, carry)) => started?,
    };
    carry.slot_watch.end();
    let may_grow = batches_may_grow(&config.kafka, size_limits, !carry.batch_limits.is_empty());
    let (end, is_ending) = watch::channel(false);
    let interruption = async {
        tokio::select! {
            biased;
            _ = stop.changed() => "",
            _ = hangups.changed() => "reconnecting after SIGHUP",
            () = certificate.renewed(&config.kafka) => {
                tracing::info!("{CERTIFICATE_RENEWED}");
                CERTIFICATE_RENEWED
            }
            () = may_grow => "reconnecting to send larger batches",
        }
    };
    let status = carry.status.clone();
    let mut running = Box::pin(session.run(carry, is_ending));
    let mut outcome = tokio::select! {
        biased;
        why = interruption => {
            let _ = end.send(true);
            let mut outcome = running.await;
            outcome.restart_requested = !*stop.borrow();
            if outcome.restart_requested {
                status.set_state(WorkerState::Starting, why);
            }
            outcome
        }
        outcome = &mut running => outcome,
    };
    outcome.record(config).await?;
    Ok(Some(outcome))
}
