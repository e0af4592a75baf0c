//! Runs the passes of continuous verification in the background of the worker.

use std::time::{Duration, Instant};

use tokio::time::sleep;

use super::observe::status::{SharedStatus, WorkerState};
use super::pass_interval::IntervalChooser;
use crate::config::{Config, PassInterval};
use crate::core::plural::counted;
use crate::core::quote;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::reading::ScanTimer;
use crate::output::{Throttle, seconds};
use crate::postgres;
use crate::state::rows::pruning::KeepReason;
use crate::state::rows::verification;
use crate::state::slot::position;
use crate::state::tables::{self, Scope};
use crate::verification::pass::{self, PassReport};
use crate::verification::schedule::{EVENTS_PER_PASS, Schedule};

/// How often the verifier checks the worker's state.
const TICK: Duration = Duration::from_millis(250);

/// Starts the verifier if the worker verifies. It has a thread of
/// its own, because hashing and sorting would delay the stream.
pub(crate) fn start(config: &Config, status: &SharedStatus) -> Result<()> {
    let Some(interval) = config.verify.map(|verify| verify.interval) else {
        return Ok(());
    };
    let failed = |e| Error::bug("could not start the verification thread").with_source(e);
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(failed)?;
    let config = config.clone();
    let status = status.clone();
    let verify = move || runtime.block_on(keep_verifying(&config, interval, &status));
    let thread = std::thread::Builder::new().name("verifier".to_owned());
    thread.spawn(verify).map(drop).map_err(failed)
}

async fn keep_verifying(config: &Config, interval: PassInterval, status: &SharedStatus) {
    let mut failures = Throttle::default();
    let mut session = 0;
    let mut chooser = IntervalChooser::new(config, interval);
    let mut schedule = Schedule::new(chooser.interval, Instant::now());
    let mut incidents_before_last_pass = 0;
    let mut is_first = true;
    let (mut acknowledged_at_last_pass, mut detaches_at_last_pass) = (0, 0);
    loop {
        sleep(TICK).await;
        let snapshot = status.snapshot();
        // A standby worker cannot be late with its passes.
        if snapshot.state == WorkerState::Standby {
            status.lock().pass_interval = None;
        }
        // A worker is also ready while it retries parked events before its first session.
        if !snapshot.state.is_ready() || snapshot.sessions == 0 {
            continue;
        }
        if snapshot.sessions != session {
            session = snapshot.sessions;
            let age = age_of_last_pass(config).await.unwrap_or_default();
            schedule.resume(age, Instant::now());
        }
        chooser.refresh(&snapshot).await;
        schedule.interval = chooser.interval;
        status.lock().pass_interval = Some(schedule.actual_interval());
        let acknowledged = snapshot.counts.acknowledged;
        let has_many_events = interval == PassInterval::Auto
            && acknowledged >= acknowledged_at_last_pass + EVENTS_PER_PASS;
        let is_early = has_many_events || snapshot.detaches != detaches_at_last_pass;
        let has_incident = snapshot.incidents != incidents_before_last_pass;
        if !schedule.is_due(has_incident, Instant::now()) && !is_early {
            continue;
        }
        let began = Instant::now();
        (acknowledged_at_last_pass, detaches_at_last_pass) = (acknowledged, snapshot.detaches);
        let timer = ScanTimer::default();
        let run = async |config: &Config| pass::run(config, is_first, &timer).await;
        let stretched = match tables::with_expanded(config, Scope::Streamed, run).await {
            Ok(report) => {
                log(&report);
                failures.reset();
                is_first = false;
                incidents_before_last_pass = snapshot.incidents;
                schedule.passed(began.elapsed(), timer.take(), Instant::now())
            }
            Err(e) => {
                if e.kind != ErrorKind::Standby && failures.allows(&e.line()) {
                    tracing::warn!("could not verify the published events: {}", e.line());
                }
                schedule.failed(timer.take(), Instant::now())
            }
        };
        if let Some(pause) = stretched {
            tracing::info!(
                "stretching the pause before the next verification pass to {}, because the last two scans of the outbox were slow",
                seconds(pause.as_secs_f64())
            );
        }
    }
}

/// Returns how long ago the last pass ended, whichever worker ran it. One before a failover does not count.
async fn age_of_last_pass(config: &Config) -> Result<Option<Duration>> {
    let sql = postgres::connect(&config.postgres).await?;
    let slot = &config.postgres.slot;
    let row = position::read(&sql.client, slot).await?;
    let stored = verification::read(&sql.client, slot).await?;
    if let Some((row, stored)) = row.zip(stored)
        && row.system_identifier == stored.cursor.system_identifier
        && row.timeline == stored.cursor.timeline
        && let Some(at) = stored.finished_at
    {
        return Ok(Some(at.elapsed().unwrap_or_default()));
    }
    Ok(None)
}

fn log(report: &PassReport) {
    let compared = report.compared_events;
    if report.incomparable_events > 0 {
        tracing::warn!(
            "prune keeps the rows of {}: {}",
            counted(report.incomparable_events, "event"),
            KeepReason::Incomparable.describe()
        );
    }
    match &report.first_unverified {
        Some(first) => tracing::error!(
            compared,
            unverified = report.unverified_events,
            "{} could not be verified in Kafka, such as event {} of {} ({}); {}",
            counted(report.unverified_events, "event"),
            quote::value(&first.id),
            quote::text(&first.table),
            first.reason.as_deref().unwrap_or(&first.verdict),
            verification::list_step().text(),
        ),
        None if report.incomparable_events > 0 => tracing::info!(
            compared,
            incomparable = report.incomparable_events,
            "compared new events with Kafka, and cannot rule out a loss"
        ),
        None if compared > 0 => {
            tracing::info!(compared, "compared new events with Kafka and found no loss")
        }
        None => tracing::debug!("found no new events to verify"),
    }
}
