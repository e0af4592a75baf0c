//! Prunes in the background of the worker, and records the result for `status` and the metrics.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::sleep;

use super::floors::Floors;
use super::limits::{Done, PruneLimits, PruneReport};
use super::pass::{Pruner, connect, pass};
use crate::config::Config;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::output::Throttle;
use crate::postgres;
use crate::state::rows::pruning::{PruningStatus, record_deletes};
use crate::state::tables::{self, Scope};

/// Tables whose rows must be checked again are scanned at most this part of the time.
const PAUSE_PER_SCAN: u32 = 20;
const PAUSE_MAX: Duration = Duration::from_secs(1800);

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
    loop {
        sleep(std::mem::replace(&mut pause, interval)).await;
        let Some(session) = latest_session() else {
            // The active worker replaces the stored result meanwhile.
            (done, log.stored) = (None, None);
            continue;
        };
        floors.enter_session(session);
        match attempt(&config, retention, done.as_ref(), &mut floors).await {
            Ok(report) if report.before.is_none() && done.is_some() => {}
            Ok(report) if report.before.is_none() => log.replace_failure(&config, None).await,
            Ok(report) => {
                done = report.done();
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
    done: Option<&Done>,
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
    let report = pass(
        &config,
        &mut sql.client,
        &limits,
        Pruner::Worker,
        done,
        floors,
    )
    .await?;
    if report.rows > 0 {
        // If this fails, the report is still logged, and the next pass tries again.
        let _ = record_deletes(&sql.client, &config.postgres.slot).await;
    }
    Ok(report)
}

/// Makes one of the worker's attempts, for tests that run no worker.
pub fn prune_as_worker(config: &Config, retention: Duration) -> LocalBoxFuture<'_, Result<()>> {
    Box::pin(async move {
        let report = attempt(config, retention, None, &mut Floors::default()).await?;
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
        let failure = report
            .failure
            .as_ref()
            .map(Error::line)
            .or(report.waiting());
        self.kept = report.warnings;
        if let Some(warning) = report.wraparound.as_ref().filter(|_| !self.has_wraparound) {
            tracing::warn!("{warning}");
        }
        self.has_wraparound = report.wraparound.is_some();
        let status = PruningStatus {
            kept: report.kept,
            failure: self.log_failure(failure),
            ..PruningStatus::default()
        };
        self.store(config, status).await;
    }

    /// Records an attempt that has not scanned the tables.
    async fn replace_failure(&mut self, config: &Config, error: Option<&Error>) {
        let status = PruningStatus {
            failure: self.log_failure(error.map(Error::line)),
            ..self.stored.clone().unwrap_or_default()
        };
        self.store(config, status).await;
    }

    fn log_failure(&mut self, failure: Option<String>) -> Option<String> {
        let Some(line) = failure else {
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
