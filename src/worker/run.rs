//! The worker's main loop: starts sessions, handles the way each one ends, and backs off between
//! them.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use crate::config::{Config, WitnessConfig};
use crate::error::{ErrorKind, Refusal, Result};
use crate::outbox::prune;
use crate::output::Throttle;
use crate::postgres::{self, tls};
use crate::signals;
use crate::state::quarantine;
use crate::worker::hangup;
use crate::worker::memory::CrossSessionState;
use crate::worker::observe::entries::EntryCounter;
use crate::worker::observe::{self, SharedStatus, WorkerState};
use crate::worker::recovery::{AutomaticRecovery, preconditions_met};
use crate::worker::refused::{store_refusal, wait_for_decision};
use crate::worker::schemas::new_version_registered;
use crate::worker::session::SessionOutcome;
use crate::worker::size_limits::limit_raised;
use crate::worker::start::start;
use crate::worker::task::AbortOnDrop;
use crate::worker::verifier;

const BACKOFF_MIN: Duration = Duration::from_millis(100);

/// Runs the worker until `stop` becomes true.
///
/// Fails on a configuration error before the first session, or on a refusal if `exit_on_refusal` is
/// set.
pub(crate) async fn run(config: &Config, mut stop: watch::Receiver<bool>) -> Result<()> {
    announce(config);
    postgres::login::limit_retries();
    let shared_status = SharedStatus::new();
    if config.recover.automatic {
        shared_status.count_recoveries(|_| {});
    }
    shared_status.add_entry_counts(&mut EntryCounter::new(config)); // so that each starts at zero
    observe::start(config, &shared_status)?;
    verifier::start(config, &shared_status)?;
    let _heartbeat = AbortOnDrop(tokio::spawn(heartbeat(Arc::clone(&shared_status))));
    let pruning =
        |retention| AbortOnDrop(tokio::spawn(prune::keep_pruning(config.clone(), retention)));
    let _pruning = config.prune.retention.map(pruning);
    let mut memory = CrossSessionState::new(config);
    // Once startup has succeeded, configuration errors are retried, because no operator is likely
    // to be watching.
    let mut has_started = false;
    let mut backoff = BACKOFF_MIN;
    let mut recovery = AutomaticRecovery::default();
    let mut wait_log = Throttle::default();
    while !*stop.borrow() {
        let error = match attempt(config, &shared_status, &mut memory, &mut stop).await {
            Ok(SessionAttempt::Stopped) => return Ok(()),
            Ok(SessionAttempt::Ended(outcome)) => {
                has_started = true;
                // Each event that the broker rejects ends a session, and one transaction can have
                // many, so do not back off.
                if outcome.advanced || outcome.rejected_event.is_some() {
                    backoff = BACKOFF_MIN;
                }
                if outcome.advanced {
                    wait_log.reset(); // the next error is unrelated to the previous one
                }
                match outcome.result {
                    // The next start checks whether the change excluded rows from the stream.
                    Err(error) if error.kind == ErrorKind::Refusal(Refusal::Publication) => {
                        tracing::info!(
                            "checking the WAL for rows that a publication change excluded from the stream: {}",
                            error.diagnostic().message()
                        );
                        memory.startup.changed = Some(error);
                        continue;
                    }
                    Ok(()) if outcome.restart_requested => continue,
                    Ok(()) => return Ok(()),
                    Err(error) => error,
                }
            }
            Err(error) => error,
        };
        let error = if config.recover.automatic && error.kind == ErrorKind::Refusal(Refusal::Gap) {
            has_started = true;
            match recovery
                .repair(config, &shared_status, &memory.startup, error, &mut stop)
                .await
            {
                Ok(()) => continue,
                Err(error) => error,
            }
        } else {
            error
        };
        shared_status.record_failure(&error);
        if memory
            .blocked_reason
            .as_ref()
            .is_some_and(|why| why.to_string() == error.line())
        {
            shared_status.set_state(WorkerState::Blocked, error.diagnostic());
        }
        // A standby worker has passed the startup checks too.
        has_started |= error.kind == ErrorKind::Standby;
        match error.kind {
            ErrorKind::Usage if !has_started => return Err(error),
            ErrorKind::Refusal(refusal) => {
                if config.worker.exit_on_refusal {
                    store_refusal(config, refusal, &error, memory.startup.decision()).await;
                    return Err(error);
                }
                let seen = memory.startup.decision();
                tokio::select! {
                    () = limit_raised(&config.kafka, &error) => {}
                    () = wait_for_decision(config, refusal, &error, seen, &mut stop) => {}
                    () = preconditions_met(config, &error) => {}
                    () = new_version_registered(config, &error) => {}
                }
                // The slot and the position row might be missing while the operator's command runs.
                has_started = true;
                wait_log.reset();
                backoff = BACKOFF_MIN;
            }
            ErrorKind::Usage | ErrorKind::Transient | ErrorKind::Standby | ErrorKind::Bug => {
                if wait_log.allows(&error.line()) {
                    tracing::warn!(
                        ready = false,
                        retry_ms = backoff.as_millis(),
                        "waiting: {}",
                        error.line()
                    );
                }
                // Jitter keeps two workers from retrying in lockstep.
                let pause = backoff.mul_f64(0.5 + fastrand::f64() / 2.0);
                backoff = (backoff * 2).min(config.worker.reconnect_max);
                tokio::select! {
                    _ = stop.wait_for(|stop| *stop) => {}
                    () = tokio::time::sleep(pause) => {}
                }
            }
        }
    }
    Ok(())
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
    if tls::accepts_any_public_certificate(&config.postgres.tls) {
        tracing::warn!(
            "{}: {}",
            tls::ANY_PUBLIC_CERTIFICATE,
            tls::ANY_PUBLIC_CERTIFICATE_HINT
        );
    }
    if config.witness == WitnessConfig::None {
        tracing::warn!(
            "witness.kind is none: if a failover or a restore loses events, the worker can detect that only if it is not restarted in between"
        );
    }
}

/// Updates the liveness heartbeat every second, to show that the worker's thread is not stuck.
async fn heartbeat(shared_status: Arc<SharedStatus>) -> Result<()> {
    loop {
        shared_status.heartbeat();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

enum SessionAttempt {
    /// The worker was asked to stop before streaming began.
    Stopped,
    Ended(Box<SessionOutcome>),
}

async fn attempt(
    config: &Config,
    shared_status: &Arc<SharedStatus>,
    memory: &mut CrossSessionState,
    stop: &mut watch::Receiver<bool>,
) -> Result<SessionAttempt> {
    let hangups = signals::hangups();
    let session = tokio::select! {
        _ = stop.changed() => return Ok(SessionAttempt::Stopped),
        prepared = start(config, shared_status, memory) => prepared?,
    };
    let mut outcome =
        hangup::run_session(session, config, memory, shared_status, stop, hangups).await;
    memory.record_outcome(&outcome);
    if let (Some(oversized), Err(error)) = (&outcome.oversized, &outcome.result)
        && error.kind == ErrorKind::Refusal(Refusal::Poison)
    {
        outcome.result = oversized.refusal(&config.kafka).await.map_or(Ok(()), Err);
        outcome.restart_requested = true;
    }
    if let Some(unpublishable) = &outcome.rejected_event {
        let sql = postgres::connect(&config.postgres).await?;
        quarantine::record_rejection(&sql.client, &config.postgres.slot, unpublishable).await?;
    }
    if let Some(event) = &outcome.blocked {
        let stored = async {
            event
                .store(
                    &postgres::connect(&config.postgres).await?.client,
                    &config.postgres.slot,
                )
                .await
        };
        if let Err(e) = stored.await {
            tracing::warn!(
                "`outbox-tailer skip` will not be able to find the blocked event: {}",
                e.line()
            );
        }
    }
    if outcome.result.is_ok() && outcome.undelivered > 0 && !outcome.restart_requested {
        tracing::warn!(
            undelivered = outcome.undelivered,
            "stopped before Kafka acknowledged all events; the remaining ones are published at the next start"
        );
    }
    Ok(SessionAttempt::Ended(Box::new(outcome)))
}
