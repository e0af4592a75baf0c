//! Prunes in the background of the worker, and records the result for `status` and the metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::{Instant, sleep};

use super::floors::Floors;
use super::limits::{PruneLimits, PruneReport};
use super::pass::{KafkaCheck, connect, pass};
use crate::config::Config;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::output::Throttle;
use crate::postgres;
use crate::postgres::xid::FullXid;
use crate::state::rows::pruning::{PruningStatus, record_deletes};
use crate::state::tables::{self, Scope};

/// Tables whose rows must be checked again are scanned at most this part of the time.
const PAUSE_PER_SCAN: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(1800);

/// Returns how long rows wait for implicit verification while that makes no progress. A pass that is
/// merely slow gets more time than one that fails.
fn patience(retention: Duration, has_failed: bool) -> Duration {
    let at_least = Duration::from_secs(if has_failed { 30 } else { 600 });
    retention.clamp(at_least, Duration::from_secs(3600))
}

/// Prunes each time a newer watermark passes the retention period. Errors are logged and retried, so
/// it never returns.
///
/// `latest_session` numbers the worker's streaming sessions. It returns `None` in a standby worker,
/// which leaves pruning to the active one.
pub(crate) async fn keep_pruning(
    config: Config,
    retention: Duration,
    latest_session: impl Fn() -> Option<u64>,
) -> Result<()> {
    let interval = (retention / 20).clamp(Duration::from_secs(1), Duration::from_secs(60));
    let mut pause = interval;
    let mut done = None;
    let mut floors = Floors::default();
    let mut log = PruneLog::default();
    // For each slot whose passes are behind: how far they have come, and since when.
    let mut stalled = BTreeMap::<String, (FullXid, Instant)>::new();
    loop {
        sleep(std::mem::replace(&mut pause, interval)).await;
        let Some(session) = latest_session() else {
            // The active worker replaces the stored result meanwhile.
            (done, log.stored) = (None, None);
            continue;
        };
        floors.enter_session(session);
        let mut waits_for = |slot: &str, verified_before, has_failed| {
            let now = (verified_before, Instant::now());
            let known = stalled.entry(slot.to_owned()).or_insert(now);
            if known.0 != verified_before {
                *known = now;
            }
            known.1.elapsed() < patience(retention, has_failed)
        };
        let check = KafkaCheck::Wait(&mut waits_for);
        match attempt(&config, retention, check, done, &mut floors).await {
            Ok(report) if report.before.is_none() => log.replace_failure(&config, None).await,
            Ok(report) => {
                let is_done = !report.is_provisional && report.failure.is_none();
                done = is_done.then_some(report.xid);
                pause = interval.max(PAUSE_MAX.min(report.scan_time * PAUSE_PER_SCAN));
                log.record(&config, report).await;
            }
            Err(e) if e.kind == ErrorKind::Standby => {}
            // The worker repairs the gap, or reports why it does not.
            Err(e) if config.recover.automatic && e.kind == ErrorKind::Refusal(Refusal::Gap) => {}
            Err(e) => {
                done = None;
                log.replace_failure(&config, Some(&e)).await;
            }
        }
    }
}

async fn attempt(
    config: &Config,
    retention: Duration,
    check: KafkaCheck<'_>,
    done: Option<FullXid>,
    floors: &mut Floors,
) -> Result<PruneReport> {
    let limits = PruneLimits {
        retention,
        rows_max: u64::MAX,
        batch_rows: 1_000,
        pause: Duration::from_millis(100),
        dry_run: false,
    };
    let mut sql = connect(config).await?;
    let config = tables::expand(&sql.client, config, Scope::Streamed).await?;
    let report = pass(&config, &mut sql.client, &limits, check, done, floors).await?;
    if report.rows > 0 {
        // If this fails, the report is still logged, and the next pass tries again.
        let _ = record_deletes(&sql.client, &config.postgres.slot).await;
    }
    Ok(report)
}

/// Makes one of the worker's attempts, for tests that run no worker. `waits` says whether rows still
/// wait for implicit passes that are behind.
pub fn prune_as_worker(
    config: &Config,
    retention: Duration,
    waits: bool,
) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let mut waits_for = |_: &str, _: FullXid, _: bool| waits;
        let check = KafkaCheck::Wait(&mut waits_for);
        let report = attempt(config, retention, check, None, &mut Floors::default()).await?;
        report.failure.map_or(Ok(()), Err)
    })
}

/// Logs and stores what has changed since the previous attempt.
#[derive(Default)]
struct PruneLog {
    /// `None` until a result is stored.
    stored: Option<PruningStatus>,
    kept: BTreeSet<String>,
    has_wraparound: bool,
    failures: Throttle,
}

impl PruneLog {
    async fn record(&mut self, config: &Config, report: PruneReport) {
        if report.rows > 0 || !report.partitions.is_empty() {
            tracing::info!(rows = report.rows, partitions = ?report.partitions, expired_events = report.expired_events, "pruned delivered events from the outbox");
        }
        for text in report.warnings.difference(&self.kept) {
            tracing::warn!("could not prune some delivered events: {text}");
        }
        self.kept = report.warnings;
        if let Some(warning) = report.wraparound.as_ref().filter(|_| !self.has_wraparound) {
            tracing::warn!("{warning}");
        }
        self.has_wraparound = report.wraparound.is_some();
        let was_unchecked = self
            .stored
            .as_ref()
            .is_some_and(|was| was.unchecked.is_some());
        if let Some(why) = report.unchecked.as_ref().filter(|_| !was_unchecked) {
            tracing::warn!("pruning without comparing the rows with Kafka: {why}");
        }
        let status = PruningStatus {
            kept: report.kept,
            failure: self.log_failure(report.failure.as_ref()),
            unchecked: report.unchecked,
            ..PruningStatus::default()
        };
        self.store(config, status).await;
    }

    /// Records an attempt that has not scanned the tables.
    async fn replace_failure(&mut self, config: &Config, error: Option<&Error>) {
        let status = PruningStatus {
            failure: self.log_failure(error),
            ..self.stored.clone().unwrap_or_default()
        };
        self.store(config, status).await;
    }

    fn log_failure(&mut self, error: Option<&Error>) -> Option<String> {
        let Some(line) = error.map(Error::line) else {
            self.failures.reset();
            return None;
        };
        if self.failures.allows(&line) {
            tracing::warn!("could not prune the outbox: {line}");
        }
        Some(line)
    }

    async fn store(&mut self, config: &Config, status: PruningStatus) {
        if self.stored.as_ref() == Some(&status) {
            return;
        }
        let stored = async {
            let sql = postgres::connect(&config.postgres).await?;
            status.store(&sql.client, &config.postgres.slot).await
        };
        // The worker reports an unreachable server and a missing privilege, and the next attempt tries again.
        if stored.await.is_ok() {
            self.stored = Some(status);
        }
    }
}
