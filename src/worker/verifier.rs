//! Runs the passes of continuous verification in the background of the worker.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::observe::status::SharedStatus;
use crate::config::Config;
use crate::core::plural::counted;
use crate::core::quote;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::reading::ScanTimer;
use crate::output::Throttle;
use crate::postgres;
use crate::state::tables::{self, Scope};
use crate::state::{position, verification};
use crate::verification::pass::{self, PassReport};

/// How often the verifier checks the worker's state.
const TICK: Duration = Duration::from_millis(250);
/// A failed pass is retried after this long, unless the interval is shorter or its scans were long.
const RETRY_AFTER: Duration = Duration::from_secs(60);
/// Passes start at least this many times their scan time apart, but need not be further apart than `PERIOD_MAX`.
const PERIOD_PER_SCAN: u32 = 20;
const PERIOD_MAX: Duration = Duration::from_secs(1800);
/// The interval of implicit verification is half the retention period, within these limits.
const IMPLICIT_INTERVAL_MIN: Duration = Duration::from_secs(1);
const IMPLICIT_INTERVAL_MAX: Duration = Duration::from_secs(600);
/// An implicit pass starts early after this many events, so that it keeps up with a fast stream.
const EVENTS_PER_PASS: u64 = pass::ROWS_MAX / 4;

/// Starts the verifier if the worker verifies, explicitly or because it prunes. It has a thread of
/// its own, because hashing and sorting would delay the stream.
pub(crate) fn start(config: &Config, status: &SharedStatus) -> Result<()> {
    let interval = match (config.verify, config.prune.retention) {
        (Some(verify), _) => verify.interval,
        (None, Some(retention)) if config.verifies_implicitly() => {
            (retention / 2).clamp(IMPLICIT_INTERVAL_MIN, IMPLICIT_INTERVAL_MAX)
        }
        _ => return Ok(()),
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

async fn keep_verifying(config: &Config, interval: Duration, status: &SharedStatus) {
    let mut failures = Throttle::default();
    let mut session = 0;
    let mut due = Instant::now();
    let mut is_first = true;
    let mut acknowledged_at_last_pass = 0;
    loop {
        sleep(TICK).await;
        let snapshot = status.snapshot();
        if !snapshot.state.is_ready() {
            continue;
        }
        if snapshot.sessions != session {
            session = snapshot.sessions;
            due = Instant::now()
                + time_to_next_pass(config, interval)
                    .await
                    .unwrap_or_default();
        }
        let acknowledged = snapshot.counts.acknowledged;
        let is_early =
            config.verify.is_none() && acknowledged >= acknowledged_at_last_pass + EVENTS_PER_PASS;
        if Instant::now() < due && !is_early {
            continue;
        }
        let began = Instant::now();
        acknowledged_at_last_pass = acknowledged;
        let timer = ScanTimer::default();
        let run = async |config: &Config| pass::run(config, is_first, &timer).await;
        let pause = match tables::with_expanded(config, Scope::Streamed, run).await {
            Ok(report) => {
                log(&report);
                failures.reset();
                is_first = false;
                pause_after(interval, began.elapsed(), timer.take())
            }
            Err(e) => {
                if e.kind != ErrorKind::Standby && failures.allows(&e.line()) {
                    tracing::warn!("could not verify the published events: {}", e.line());
                }
                pause_after_failure(interval, timer.take())
            }
        };
        due = Instant::now() + pause;
    }
}

/// Returns the pause after a pass. Each pass scans whole tables, so a short interval must not keep
/// PostgreSQL scanning a large one all the time.
fn pause_after(interval: Duration, pass_time: Duration, scan_time: Duration) -> Duration {
    let period = (scan_time * PERIOD_PER_SCAN).min(PERIOD_MAX);
    interval.max(period.saturating_sub(pass_time))
}

fn pause_after_failure(interval: Duration, scan_time: Duration) -> Duration {
    pause_after(interval.min(RETRY_AFTER), Duration::ZERO, scan_time)
}

/// Continues the schedule of the last pass, whichever worker ran it. After a failover, a pass is due at once.
async fn time_to_next_pass(config: &Config, interval: Duration) -> Result<Duration> {
    let sql = postgres::connect(&config.postgres).await?;
    let slot = &config.postgres.slot;
    let row = position::read(&sql.client, slot).await?;
    let stored = verification::read(&sql.client, slot).await?;
    if let Some((row, stored)) = row.zip(stored)
        && row.system_identifier == stored.cursor.system_identifier
        && row.timeline == stored.cursor.timeline
        && let Some(at) = stored.finished_at
    {
        return Ok(interval.saturating_sub(at.elapsed().unwrap_or_default()));
    }
    Ok(Duration::ZERO)
}

fn log(report: &PassReport) {
    let compared = report.compared_events;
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
        None if compared > 0 => {
            tracing::info!(compared, "compared new events with Kafka and found no loss")
        }
        None => tracing::debug!("found no new events to verify"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_scan_stretches_a_short_interval() {
        let pause = |interval, pass, scan| {
            let [interval, pass, scan] = [interval, pass, scan].map(Duration::from_secs);
            pause_after(interval, pass, scan).as_secs()
        };
        assert_eq!(pause(600, 5, 2), 600);
        assert_eq!(pause(1, 5, 2), 35);
        assert_eq!(pause(1, 100, 2), 1);
        assert_eq!(pause(1, 300, 200), 1500);
    }

    #[test]
    fn a_failed_pass_waits_a_minute_or_twenty_times_its_scans() {
        let pause = |interval, scan| {
            pause_after_failure(Duration::from_secs(interval), Duration::from_secs(scan)).as_secs()
        };
        assert_eq!(pause(600, 0), 60);
        assert_eq!(pause(600, 10), 200);
        assert_eq!(pause(600, 300), 1800);
        assert_eq!(pause(1, 0), 1);
    }
}
