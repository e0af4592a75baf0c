//! Samples the replication slot every few seconds on its own SQL connection, independently of the
//! stream.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use tokio::time::{sleep, timeout};

use crate::check::worker::document::{HistoryPoint, SlotMetrics};
use crate::check::{self, Finding};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::postgres::{self, SqlSession};
use crate::state::not_streamed::{self, NotStreamedCount};
use crate::state::tables::{self, Scope};
use crate::state::verification::{self, VerificationStatus};
use crate::worker::observe::latency::LatencyHistogram;
use crate::worker::observe::slot::{self, IDLE_BYTES, SlotSample, WalHistory, until_lost};
use crate::worker::observe::trend::steady_rate;
use crate::worker::observe::{SharedStatus, StatusSnapshot, WorkerState};

const INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for taking one sample, including `CONNECT_TIMEOUT`.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// PostgreSQL counts as unreachable once neither the stream nor the sampler has had a response for
/// this long.
const SILENT_AFTER: Duration = Duration::from_secs(7);
/// Once the latest sample is older than this, its age is a lower bound of the lag, unless the
/// worker is publishing.
const STALE_AFTER: Duration = Duration::from_secs(15);
/// The number of points in the status page's charts, which is one hour.
const POINTS: usize = 720;
/// The number of samples over which growth rates are measured, which is two minutes.
const GROWTH_SAMPLES: usize = 24;
/// The number of samples that the recent latency covers, which is five minutes.
const RECENT_SAMPLES: usize = 60;
/// `not_streamed` is counted again after this many times the duration of the previous count, which bounds the load.
const RECOUNT_FACTOR: u32 = 1000;
/// The same for the tables that match a pattern, which takes a scan of `pg_class`.
const REMATCH_FACTOR: u32 = 50;
const FINDINGS_INTERVAL: Duration = Duration::from_secs(600);

/// The latest slot sample, and the history derived from the earlier ones.
#[derive(Debug, Default)]
pub(crate) struct SamplerState {
    pub sample: Option<SlotSample>,
    pub failures: u64,
    /// The error of the latest attempt to sample the slot, or empty if it succeeded.
    pub failure: String,
    /// When PostgreSQL last responded to the sampler.
    pub answered: Option<Instant>,
    wal_history: WalHistory,
    /// The recent samples of retained WAL, as time and bytes.
    retained: VecDeque<(SystemTime, u64)>,
    pub history: VecDeque<HistoryPoint>,
    /// The latency histogram and acknowledged count at the previous chart point.
    counted: (LatencyHistogram, u64),
    /// Copies of the cumulative latency histogram at the recent samples, oldest first.
    latencies: VecDeque<(SystemTime, LatencyHistogram)>,
    pub findings: Vec<Finding>,
    pub not_streamed: Option<NotStreamedCount>,
    /// The number of tables that match a pattern and that `init` has not added.
    pub unstreamed_tables: Option<u64>,
    /// The stored result of continuous verification, and the configured interval.
    pub verification: Option<(VerificationStatus, Duration)>,
}

impl SamplerState {
    /// Returns a reason if the worker reports being ready although PostgreSQL responds to neither
    /// the stream nor the sampler. This detects an outage sooner than the stream's own timeout.
    pub(crate) fn unresponsive_reason(&self, snapshot: &StatusSnapshot) -> Option<String> {
        let is_silent = snapshot.state.is_ready()
            && !self.failure.is_empty()
            && snapshot.last_received.elapsed() > SILENT_AFTER
            && self.answered.is_none_or(|at| at.elapsed() > SILENT_AFTER);
        is_silent.then(|| format!("PostgreSQL has stopped responding: {}", self.failure))
    }

    /// Returns how long ago the end of WAL was at the LSN up to which Kafka has acknowledged
    /// everything.
    pub(crate) fn lag(&self, snapshot: &StatusSnapshot) -> Option<Duration> {
        let sample = self.sample.as_ref()?;
        let slot = sample.slot.as_ref()?;
        // Events that another client has consumed from the slot were not published, so use the
        // position row instead.
        let ours = sample
            .row
            .as_ref()
            .filter(|_| sample.foreign_consumer().is_some());
        let confirmed = ours.map_or(slot.confirmed, |row| Some(row.confirmed))?;
        if snapshot.state == WorkerState::Standby && sample.may_be_idle() {
            return None; // only the streaming worker knows whether that WAL contains events
        }
        // The slot is confirmed some time after an acknowledgement. After a failover, the
        // acknowledged LSN may exceed the end of WAL.
        let acknowledged = snapshot.progress.acknowledged.min(sample.wal_end);
        let now = SystemTime::now();
        let lag = self.wal_history.since(confirmed.max(acknowledged), now);
        let lag = lag.or_else(|| now.duration_since(self.wal_history.oldest_time()?).ok())?;
        let unseen = now.duration_since(sample.at).unwrap_or_default();
        let unseen = if snapshot.state.is_ready() || unseen < STALE_AFTER {
            Duration::ZERO
        } else {
            unseen
        };
        Some(
            lag.max(unseen)
                .max(Duration::from_secs_f64(snapshot.oldest_seconds())),
        )
    }

    /// Returns the values derived from the latest sample, for the metrics and `/status.json`.
    pub(crate) fn slot_metrics(
        &self,
        snapshot: &StatusSnapshot,
        budget_bytes: Option<u64>,
    ) -> Option<SlotMetrics> {
        let sample = self.sample.as_ref()?;
        let is_growing = self
            .trend(|point| point.retained_bytes)
            .is_some_and(|rate| rate > 0.0);
        let until_lost = self
            .until_lost(budget_bytes)
            .filter(|left| is_growing || left.is_zero());
        Some(SlotMetrics {
            age_seconds: sample.at.elapsed().unwrap_or_default().as_secs_f64(),
            wal_status: sample.wal_status().map(str::to_owned),
            active: sample.is_active(),
            unconfirmed_bytes: sample.unconfirmed_bytes(),
            retained_bytes: sample.retained_bytes(),
            lag_seconds: self.lag(snapshot).map(|lag| lag.as_secs_f64()),
            headroom_bytes: sample.headroom_bytes(budget_bytes),
            seconds_until_lost: until_lost.map(|left| left.as_secs_f64()),
            seconds_until_idle_timeout: sample.until_idle_timeout().map(|left| left.as_secs_f64()),
            unconfirmed_bytes_per_second: self.trend(|point| point.unconfirmed_bytes),
        })
    }

    /// Returns the rate at which a byte count has changed over the last two minutes, if it has changed steadily.
    fn trend(&self, bytes: fn(&HistoryPoint) -> Option<u64>) -> Option<f64> {
        let recent = self
            .history
            .range(self.history.len().saturating_sub(GROWTH_SAMPLES)..);
        steady_rate(
            &recent
                .map(|point| Some((point.at, bytes(point)?)))
                .collect::<Option<Vec<_>>>()?,
        )
    }

    /// Estimates the time until the headroom is used up from the recent growth of retained WAL,
    /// however brief or uneven.
    pub(crate) fn until_lost(&self, budget_bytes: Option<u64>) -> Option<Duration> {
        let headroom = self.sample.as_ref()?.headroom_bytes(budget_bytes);
        let first = self.retained.front()?;
        let last = self.retained.back()?;
        let within = last
            .0
            .duration_since(first.0)
            .unwrap_or_default()
            .max(Duration::from_secs(1));
        until_lost(
            headroom,
            last.1.cast_signed() - first.1.cast_signed(),
            within,
        )
    }

    /// Returns the latencies of the last five minutes, and the length of the period that they
    /// actually cover.
    pub(crate) fn recent_latency(&self, snapshot: &StatusSnapshot) -> (LatencyHistogram, Duration) {
        let (since, before) = self
            .latencies
            .front()
            .copied()
            .unwrap_or((SystemTime::now(), LatencyHistogram::default()));
        (
            snapshot.counts().latency - before,
            SystemTime::now().duration_since(since).unwrap_or_default(),
        )
    }

    fn record(&mut self, sample: SlotSample, snapshot: &StatusSnapshot) {
        if let (true, Some(row)) = (self.wal_history.is_empty(), &sample.row) {
            // Seed the history from the position row of the previous process. If that process was
            // behind, the row's update time is too recent, so use the commit time.
            let idle = sample
                .unconfirmed_bytes()
                .is_none_or(|bytes| bytes < IDLE_BYTES);
            let then = if idle {
                row.updated_at
            } else {
                row.committed_at.unwrap_or(row.updated_at)
            };
            self.wal_history
                .record(then.min(sample.at), row.confirmed.min(sample.wal_end));
        }
        self.wal_history.record(sample.at, sample.wal_end);
        if let Some(retained) = sample.retained_bytes() {
            self.retained.push_back((sample.at, retained));
            if self.retained.len() > GROWTH_SAMPLES {
                self.retained.pop_front();
            }
        }
        self.sample = Some(sample);
        self.add_chart_point(snapshot);
    }

    fn add_chart_point(&mut self, snapshot: &StatusSnapshot) {
        let (Some(sample), counts) = (&self.sample, snapshot.counts()) else {
            return;
        };
        let latency = counts.latency - self.counted.0;
        let at = sample
            .at
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap_or_default()
            .as_secs_f64();
        let seconds = self
            .history
            .back()
            .map_or(INTERVAL.as_secs_f64(), |last| (at - last.at).max(0.1));
        let point = HistoryPoint {
            at,
            lag_seconds: self.lag(snapshot).map(|lag| lag.as_secs_f64()),
            unconfirmed_bytes: sample.unconfirmed_bytes(),
            retained_bytes: sample.retained_bytes(),
            events_per_second: (counts.acknowledged - self.counted.1) as f64 / seconds,
            p50_ms: latency.quantile_ms(0.5),
            p99_ms: latency.quantile_ms(0.99),
        };
        self.counted = (counts.latency, counts.acknowledged);
        self.latencies.push_back((sample.at, counts.latency));
        if self.latencies.len() > RECENT_SAMPLES {
            self.latencies.pop_front();
        }
        self.history.push_back(point);
        if self.history.len() > POINTS {
            self.history.pop_front();
        }
    }
}

/// The sampler's state, shared with the HTTP server on the same thread.
#[derive(Debug, Default)]
pub(crate) struct Sampler(Mutex<SamplerState>);

impl Sampler {
    pub(crate) fn state(&self) -> MutexGuard<'_, SamplerState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Samples the slot until the thread ends.
    pub(crate) async fn run(self: Arc<Self>, config: Config, shared_status: Arc<SharedStatus>) {
        let mut session = None;
        let mut was_silent = false;
        let mut next_count = Instant::now();
        let mut next_match = Instant::now();
        loop {
            let failures = self.state().failures;
            match take_sample(&config, &mut session, failures).await {
                Ok(sample) => {
                    let mut seen = self.state();
                    seen.failure.clear();
                    seen.answered = Some(Instant::now());
                    seen.record(sample, &shared_status.snapshot());
                }
                Err(error) => {
                    session = None;
                    let mut seen = self.state();
                    seen.failures += 1;
                    seen.failure = error.line();
                    if error.sqlstate().is_some() {
                        seen.answered = Some(Instant::now()); // an error such as "too many clients" is still a response
                    }
                }
            }
            let snapshot = shared_status.snapshot();
            let silence = self.state().unresponsive_reason(&snapshot);
            match &silence {
                Some(silence) if !was_silent => tracing::warn!(ready = false, "{silence}"),
                None if was_silent && snapshot.state.is_ready() => {
                    tracing::info!(ready = true, "PostgreSQL is responding again");
                }
                _ => {}
            }
            was_silent = silence.is_some();
            if let Some(sql) = session.as_ref().filter(|_| Instant::now() >= next_count) {
                let began = Instant::now();
                let count = timeout(
                    ANSWER_TIMEOUT,
                    not_streamed::count(&sql.client, &config.postgres.slot),
                );
                if let Ok(Ok(count)) = count.await {
                    self.state().not_streamed = Some(count);
                }
                next_count = began + (began.elapsed() * RECOUNT_FACTOR).min(FINDINGS_INTERVAL / 10);
            }
            if let Some(sql) = session.as_ref().filter(|_| Instant::now() >= next_match) {
                let began = Instant::now();
                let expanded = tables::expand(&sql.client, &config, Scope::Streamed);
                let expanded = timeout(ANSWER_TIMEOUT, expanded)
                    .await
                    .ok()
                    .and_then(Result::ok);
                self.state().unstreamed_tables =
                    expanded.map(|config| config.matches.unstreamed.len() as u64);
                next_match = began + (began.elapsed() * REMATCH_FACTOR).min(FINDINGS_INTERVAL / 10);
            }
            if let Some((sql, verify)) = session.as_ref().zip(config.verify) {
                let row = timeout(
                    ANSWER_TIMEOUT,
                    verification::read(&sql.client, &config.postgres.slot),
                );
                if let Ok(Ok(row)) = row.await {
                    self.state().verification = Some((
                        row.map(|row| row.status).unwrap_or_default(),
                        verify.interval,
                    ));
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Periodically runs the PostgreSQL checks of `check`, for the status page.
    pub(crate) async fn refresh_findings(self: Arc<Self>, config: Config) {
        sleep(INTERVAL).await; // do not compete with the startup queries
        loop {
            let findings = check::postgres::for_worker(&config).await;
            // Recheck sooner while there are findings, because an operator may be fixing them.
            let pause = if findings.is_empty() {
                FINDINGS_INTERVAL
            } else {
                FINDINGS_INTERVAL / 10
            };
            self.state().findings = findings;
            sleep(pause).await;
        }
    }
}

async fn take_sample(
    config: &Config,
    session: &mut Option<SqlSession>,
    failures: u64,
) -> Result<SlotSample> {
    let limit = match session {
        Some(_) => ANSWER_TIMEOUT,
        None => ANSWER_TIMEOUT + config.postgres.password_timeout(),
    };
    let asked = async {
        let sql = match session.take() {
            Some(sql) => sql,
            None => {
                let mut settings = config.postgres.clone();
                // Divide the timeout, so that one unreachable host leaves time for the others.
                // Every other failure, allow the full timeout in case the network is slow.
                let hosts = u32::try_from(settings.url.get_hosts().len())
                    .unwrap_or(u32::MAX)
                    .max(1);
                let hosts = if failures % 2 == 1 { 1 } else { hosts };
                settings.connect_timeout = settings.connect_timeout.min(CONNECT_TIMEOUT / hosts);
                postgres::connect(&settings).await?
            }
        };
        let sample = slot::read(&sql.client, &config.postgres.slot).await?;
        if sample.row.is_some() || has_privileges(&sql).await {
            *session = Some(sql);
        }
        Ok(sample)
    };
    let silent =
        |_| Error::transient("timed out while querying the replication slot in PostgreSQL");
    timeout(limit, asked).await.map_err(silent)?
}

/// Returns whether the session can still use the worker's schema, if there is one. A session outlives a role that is dropped when
/// its credentials expire, and can then read only the system views.
async fn has_privileges(sql: &SqlSession) -> bool {
    let query =
        "SELECT has_schema_privilege(to_regnamespace('outbox_tailer'), 'USAGE') IS NOT FALSE";
    let row = sql.client.query_one(query, &[]).await;
    row.is_ok_and(|row| row.get(0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::observe::{EventCounts, StreamProgress};

    #[test]
    fn recent_latency_excludes_older_events() {
        let shared_status = SharedStatus::new();
        let mut latency = LatencyHistogram::default();
        (0..1000).for_each(|_| latency.record(20_000_000)); // a backlog, hours ago
        let mut seen = SamplerState::default();
        seen.latencies
            .push_back((SystemTime::now() - Duration::from_secs(300), latency));
        (0..10).for_each(|_| latency.record(1_500));
        shared_status.set_progress(StreamProgress {
            counts: EventCounts {
                latency,
                ..EventCounts::default()
            },
            ..StreamProgress::default()
        });
        let (recent, within) = seen.recent_latency(&shared_status.snapshot());
        assert_eq!((recent.count(), within.as_secs()), (10, 300));
        assert!(recent.quantile_ms(0.99).unwrap() <= 2.0);
    }

    #[test]
    fn estimates_appear_after_a_minute_of_steady_growth() {
        let snapshot = SharedStatus::new().snapshot();
        let mut seen = SamplerState::default();
        let mut estimates = Vec::new();
        for seconds in (0..=60).step_by(5) {
            let mut sample = slot::tests::sample();
            sample.at += Duration::from_secs(seconds);
            sample.wal_end = (1_000_000 + 1000 * seconds).into();
            seen.record(sample, &snapshot);
            let figures = seen.slot_metrics(&snapshot, Some(760_000)).unwrap();
            estimates.push((
                figures.seconds_until_lost,
                figures.unconfirmed_bytes_per_second,
            ));
        }
        assert_eq!(estimates.pop(), Some((Some(100.0), Some(1000.0))));
        assert_eq!(estimates, [(None, None); 12]);
    }
}
