//! Samples the replication slot every few seconds on its own SQL connection, independently of the
//! stream.

use std::collections::VecDeque;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::latency::LatencyHistogram;
use super::slot::{self, IDLE_BYTES, SlotSample, WalHistory, until_lost};
use super::status::{EventCounts, SharedStatus, Status, WorkerState, unix_seconds};
use super::trend::steady_rate;
use crate::check::{
    self, Finding,
    worker::{describe_fault, is_setup_fault},
};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::postgres::catalog::updates::failing_tables;
use crate::postgres::{self, Query, SqlSession};
use crate::state::rows::pruning::PruningStatus;
use crate::state::rows::verification::{self, VerificationStatus};
use crate::state::tables::{self, Scope};
use crate::state::undelivered::not_streamed;
use crate::worker_status::{HistoryPoint, SlotMetrics};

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
/// The longest pause before a count is repeated, or before existing findings are checked again.
const RECHECK_MAX: Duration = Duration::from_secs(60);

/// The latest slot sample, and the history derived from the earlier ones.
#[derive(Default)]
pub(super) struct SamplerState {
    /// `observe.wal_budget_bytes`.
    budget_bytes: Option<u64>,
    pub sample: Option<SlotSample>,
    pub failures: u64,
    /// The error of the latest attempt to sample the slot, or empty if it succeeded.
    pub failure: String,
    /// When PostgreSQL last responded to the sampler.
    answered: Option<Instant>,
    wal_history: WalHistory,
    /// The recent samples of retained WAL, as time and bytes.
    retained: VecDeque<(SystemTime, u64)>,
    pub history: VecDeque<HistoryPoint>,
    /// The worker's counters at the recent samples, oldest first.
    counts: VecDeque<(SystemTime, EventCounts)>,
    findings: Vec<Finding>,
    /// The number of streaming sessions that had started when the check for `findings` began.
    sessions_at_check: u64,
    pub not_streamed_events: Option<u64>,
    /// The number of tables that match a pattern and that `init` has not added.
    pub unstreamed_tables: Option<u64>,
    /// The number of tables on which a publication makes the application's UPDATE fail.
    pub failing_tables: Option<u64>,
    /// The stored result of continuous verification.
    pub verification: Option<VerificationStatus>,
    /// The stored result of pruning, if the worker prunes.
    pub pruning: Option<PruningStatus>,
}

impl SamplerState {
    /// Returns the findings, without the faults from before the current session. Its start suggests
    /// that they are resolved, and their advice could do harm by now.
    pub(super) fn findings(&self, status: &Status) -> impl Iterator<Item = &Finding> {
        let is_current = self.sessions_at_check == status.sessions;
        (self.findings.iter()).filter(move |finding| is_current || !finding.is_fault())
    }

    /// Returns a reason if the worker reports being ready although PostgreSQL responds to neither
    /// the stream nor the sampler. This detects an outage sooner than the stream's own timeout.
    fn unresponsive_reason(&self, status: &Status) -> Option<String> {
        let is_silent = status.state.is_ready()
            && !self.failure.is_empty()
            && status.last_received.elapsed() > SILENT_AFTER
            && self.answered.is_none_or(|at| at.elapsed() > SILENT_AFTER);
        is_silent.then(|| format!("PostgreSQL has stopped responding: {}", self.failure))
    }

    /// Returns how long ago the end of WAL was at the LSN up to which Kafka has acknowledged
    /// everything.
    fn lag_seconds(&self, sample: &SlotSample, status: &Status) -> Option<f64> {
        let confirmed = match (&sample.row, sample.foreign_consumer()) {
            // Events that another client has consumed from the slot were not published.
            (Some(row), Some(_)) => row.confirmed,
            _ => sample.slot.as_ref()?.confirmed?,
        };
        if status.state == WorkerState::Standby && sample.may_be_idle() {
            return None; // only the streaming worker knows whether that WAL contains events
        }
        // The slot is confirmed some time after an acknowledgement. After a failover, the
        // acknowledged LSN may exceed the end of WAL.
        let acknowledged = sample.wal_end.min(status.progress.acknowledged.into());
        let mut lag = (self
            .wal_history
            .since(confirmed.max(acknowledged), SystemTime::now()))
        .or_else(|| self.wal_history.oldest_time()?.elapsed().ok())?;
        let unseen = sample.at.elapsed().unwrap_or_default();
        if !status.state.is_ready() && unseen >= STALE_AFTER {
            lag = lag.max(unseen);
        }
        Some(lag.max(status.oldest_age()).as_secs_f64())
    }

    /// Returns the values derived from the latest sample, for the metrics and `/status.json`.
    pub(super) fn slot_metrics(&self, status: &Status) -> Option<SlotMetrics> {
        let sample = self.sample.as_ref()?;
        let is_growing = self.trend(|point| point.retained_bytes) > Some(0.0);
        Some(SlotMetrics {
            age_seconds: sample.at.elapsed().unwrap_or_default().as_secs_f64(),
            wal_status: sample.wal_status().map(str::to_owned),
            active: sample.is_active(),
            unconfirmed_bytes: sample.unconfirmed_bytes(),
            retained_bytes: sample.retained_bytes(),
            lag_seconds: self.lag_seconds(sample, status),
            headroom_bytes: sample.headroom_bytes(self.budget_bytes),
            seconds_until_lost: self
                .seconds_until_lost()
                .filter(|left| is_growing || *left == 0.0),
            seconds_until_idle_timeout: sample.until_idle_timeout().map(|left| left.as_secs_f64()),
            unconfirmed_bytes_per_second: self.trend(|point| point.unconfirmed_bytes),
        })
    }

    /// Returns the rate at which a byte count has changed over the last two minutes, if it has changed steadily.
    fn trend(&self, bytes: fn(&HistoryPoint) -> Option<u64>) -> Option<f64> {
        let recent = self
            .history
            .range(self.history.len().saturating_sub(GROWTH_SAMPLES)..);
        let samples: Option<Vec<_>> = recent
            .map(|point| Some((point.at, bytes(point)?)))
            .collect();
        steady_rate(&samples?)
    }

    /// Estimates the time until the headroom is used up from the recent growth of retained WAL,
    /// however brief or uneven.
    pub(super) fn seconds_until_lost(&self) -> Option<f64> {
        let headroom = self.sample.as_ref()?.headroom_bytes(self.budget_bytes);
        let (&(from, before), &(to, after)) = (self.retained.front()?, self.retained.back()?);
        let within = to
            .duration_since(from)
            .unwrap_or_default()
            .max(Duration::from_secs(1));
        Some(
            until_lost(headroom, after.cast_signed() - before.cast_signed(), within)?.as_secs_f64(),
        )
    }

    /// Returns the latencies of the last five minutes, and the length of the period that they
    /// actually cover.
    pub(super) fn recent_latency(&self, status: &Status) -> (LatencyHistogram, Duration) {
        match self.counts.front() {
            Some((since, before)) => (
                status.counts.latency - before.latency,
                since.elapsed().unwrap_or_default(),
            ),
            None => (status.counts.latency, Duration::ZERO),
        }
    }

    fn record(&mut self, sample: SlotSample, status: &Status) {
        if let (None, Some(row)) = (&self.sample, &sample.row) {
            // Seed the history from the position row of the previous process. If that process was
            // behind, the row's update time is too recent, so use the commit time.
            let is_behind = sample.unconfirmed_bytes() >= Some(IDLE_BYTES);
            let then = row
                .committed_at
                .filter(|_| is_behind)
                .unwrap_or(row.updated_at);
            self.wal_history
                .record(then.min(sample.at), row.confirmed.min(sample.wal_end));
        }
        self.wal_history.record(sample.at, sample.wal_end);
        if let Some(retained) = sample.retained_bytes() {
            push(&mut self.retained, (sample.at, retained), GROWTH_SAMPLES);
        }
        let before = self
            .counts
            .back()
            .map(|(_, counts)| *counts)
            .unwrap_or_default();
        let latency = status.counts.latency - before.latency;
        let at = unix_seconds(sample.at);
        let seconds =
            (self.history.back()).map_or(INTERVAL.as_secs_f64(), |last| (at - last.at).max(0.1));
        let point = HistoryPoint {
            at,
            // As in `status`, a lost slot has no lag.
            lag_seconds: self
                .lag_seconds(&sample, status)
                .filter(|_| !sample.is_gone()),
            unconfirmed_bytes: sample.unconfirmed_bytes(),
            retained_bytes: sample.retained_bytes(),
            events_per_second: (status.counts.acknowledged - before.acknowledged) as f64 / seconds,
            p50_ms: latency.quantile_ms(0.5),
            p99_ms: latency.quantile_ms(0.99),
        };
        push(&mut self.history, point, POINTS);
        push(&mut self.counts, (sample.at, status.counts), RECENT_SAMPLES);
        self.sample = Some(sample);
    }
}

/// Appends an item, and keeps only the `most` newest.
fn push<T>(items: &mut VecDeque<T>, item: T, most: usize) {
    if items.len() == most {
        items.pop_front();
    }
    items.push_back(item);
}

/// The sampler, which the HTTP server on the same thread reads.
pub(super) struct Sampler {
    pub config: Config,
    pub status: SharedStatus,
    pub state: Mutex<SamplerState>,
}

impl Sampler {
    pub(super) fn new(config: Config, status: SharedStatus) -> Self {
        let state = Mutex::new(SamplerState {
            budget_bytes: config.observe.wal_budget_bytes,
            ..SamplerState::default()
        });
        Sampler {
            config,
            status,
            state,
        }
    }

    /// Returns the worker's status, changed to `Disconnected` if neither the stream nor the sampler
    /// gets a response from PostgreSQL.
    pub(super) fn snapshot(&self) -> Status {
        let mut status = self.status.snapshot();
        if let Some(silence) = self.state.lock().unresponsive_reason(&status) {
            (status.state, status.reason) = (WorkerState::Disconnected, silence.into());
        }
        status
    }

    /// Samples the slot until the thread ends.
    pub(super) async fn run(&self) {
        let (config, slot) = (&self.config, &self.config.postgres.slot);
        let mut session = None;
        let mut was_silent = false;
        let [mut next_count, mut next_match, mut next_identities] = [Instant::now(); 3];
        loop {
            let sample = self.take_sample(&mut session).await;
            was_silent = self.record(sample, was_silent);
            if let Some(SqlSession { client, .. }) = &session {
                let began = Instant::now();
                if began >= next_count {
                    if let Some(count) = answer(not_streamed::count(client, slot)).await {
                        self.state.lock().not_streamed_events = Some(count.events);
                    }
                    next_count = began + (began.elapsed() * RECOUNT_FACTOR).min(RECHECK_MAX);
                }
                let began = Instant::now();
                if began >= next_match {
                    let expanded = answer(tables::expand(client, config, Scope::Streamed)).await;
                    self.state.lock().unstreamed_tables =
                        expanded.map(|config| config.matches.unstreamed.len() as u64);
                    next_match = began + (began.elapsed() * REMATCH_FACTOR).min(RECHECK_MAX);
                }
                if Instant::now() >= next_identities {
                    let failing = answer(failing_tables(client, config)).await;
                    self.state.lock().failing_tables = failing.map(|tables| tables.len() as u64);
                    next_identities = Instant::now() + RECHECK_MAX;
                }
                if let Some(row) = answer(verification::read(client, slot)).await {
                    let mut state = self.state.lock();
                    let before_first_pass = config.verify.map(|_| VerificationStatus::default());
                    let status = row.map(|row| row.status);
                    state.verification = status
                        .filter(|status| status.is_relevant(config))
                        .or(before_first_pass);
                }
                if config.prune.retention.is_some()
                    && let Some(pruning) = answer(PruningStatus::read(client, slot)).await
                {
                    self.state.lock().pruning = Some(pruning.unwrap_or_default());
                }
            }
            sleep(INTERVAL).await;
        }
    }

    /// Records the result of an attempt, and returns whether PostgreSQL counts as unreachable.
    fn record(&self, sample: Result<SlotSample>, was_silent: bool) -> bool {
        let (status, mut state) = (self.status.snapshot(), self.state.lock());
        // An error such as "too many clients" is still a response.
        if sample
            .as_ref()
            .err()
            .is_none_or(|error| error.sqlstate().is_some())
        {
            state.answered = Some(Instant::now());
        }
        match sample {
            Ok(sample) => {
                state.failure.clear();
                state.record(sample, &status);
            }
            Err(error) => {
                state.failures += 1;
                state.failure = error.line();
            }
        }
        let silence = state.unresponsive_reason(&status);
        match &silence {
            Some(silence) if !was_silent => tracing::warn!(ready = false, "{silence}"),
            None if was_silent && status.state.is_ready() => {
                tracing::info!(ready = true, "PostgreSQL is responding again")
            }
            _ => {}
        }
        silence.is_some()
    }

    /// Takes a sample. `session` is kept only if that succeeds.
    async fn take_sample(&self, session: &mut Option<SqlSession>) -> Result<SlotSample> {
        let mut settings = self.config.postgres.clone();
        let mut limit = ANSWER_TIMEOUT;
        if session.is_none() {
            limit += settings.password_timeout();
        }
        // Divide the timeout, so that one unreachable host leaves time for the others. Every other
        // failure, allow the full timeout in case the network is slow.
        let hosts = match self.state.lock().failures % 2 {
            0 => settings.url.get_hosts().len().max(1) as u32,
            _ => 1,
        };
        settings.connect_timeout = settings.connect_timeout.min(CONNECT_TIMEOUT / hosts);
        let sampled = async {
            let sql = match session.take() {
                Some(sql) => sql,
                None => postgres::connect(&settings).await?,
            };
            let sample = slot::read(&sql.client, &settings.slot).await?;
            // A session outlives a role that is dropped when its credentials expire, and can then
            // read only the system views.
            let has_usage = "SELECT has_schema_privilege(to_regnamespace('outbox_tailer'), 'USAGE') IS NOT FALSE";
            if sample.row.is_some()
                || sql
                    .client
                    .one("check privileges", has_usage, &[])
                    .await
                    .unwrap_or(false)
            {
                *session = Some(sql);
            }
            Ok(sample)
        };
        let silent =
            |_| Error::transient("timed out while querying the replication slot in PostgreSQL");
        timeout(limit, sampled).await.map_err(silent)?
    }

    /// Periodically runs the PostgreSQL checks of `check`, for the status page and for `status`.
    pub(super) async fn refresh_findings(&self) {
        let mut logged = Vec::new();
        sleep(INTERVAL).await; // do not compete with the startup queries
        loop {
            let sessions = self.status.lock().sessions;
            let is_same_session = || self.status.lock().sessions == sessions;
            let findings = check::for_worker(&self.config).await;
            let faults = Vec::from_iter(findings.iter().filter(|it| it.is_fault()).cloned());
            // A worker that is not ready logs the reason itself.
            if is_same_session() && self.status.lock().state.is_ready() {
                faults
                    .iter()
                    .filter(|it| !logged.contains(*it))
                    .for_each(log_fault);
                logged.clone_from(&faults);
            }
            // Recheck sooner while there are findings, because an operator may be fixing them.
            let pause = if findings.is_empty() {
                FINDINGS_INTERVAL
            } else {
                RECHECK_MAX
            };
            {
                let mut state = self.state.lock();
                (state.findings, state.sessions_at_check) = (findings, sessions);
            }
            let new_session_hides_faults = async {
                sleep(INTERVAL).await;
                while faults.is_empty() || is_same_session() {
                    sleep(INTERVAL).await;
                }
            };
            let _ = timeout(pause, new_session_hides_faults).await;
        }
    }
}

fn log_fault(fault: &Finding) {
    if is_setup_fault(fault.name) {
        let described = describe_fault(fault.name, &fault.found).with_steps(fault.steps.clone());
        tracing::warn!("{described}");
    }
}

/// Returns the result of a query, unless it fails or takes too long.
async fn answer<T, E>(query: impl Future<Output = Result<T, E>>) -> Option<T> {
    timeout(ANSWER_TIMEOUT, query).await.ok()?.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_hidden_once_another_session_has_started() {
        use crate::check::kinds::{Fault, Warning};
        let seen = SamplerState {
            findings: vec![
                Finding::new(Fault::SlotMissing, "", "", ""),
                Finding::new(Warning::SecondSlot, "", "", ""),
            ],
            ..SamplerState::default()
        };
        let mut status = Status::default();
        assert_eq!(seen.findings(&status).count(), 2);
        status.sessions += 1;
        let names = Vec::from_iter(seen.findings(&status).map(|finding| finding.name));
        assert_eq!(names, ["second_slot"]);
    }

    #[test]
    fn recent_latency_excludes_older_events() {
        let mut status = Status::default();
        (0..1000).for_each(|_| status.counts.latency.record(20_000_000)); // a backlog, hours ago
        let mut seen = SamplerState::default();
        seen.counts
            .push_back((SystemTime::now() - Duration::from_secs(300), status.counts));
        (0..10).for_each(|_| status.counts.latency.record(1_500));
        let (recent, within) = seen.recent_latency(&status);
        assert_eq!((recent.count(), within.as_secs()), (10, 300));
        assert!(recent.quantile_ms(0.99).unwrap() <= 2.0);
    }

    #[test]
    fn the_chart_has_no_lag_once_the_slot_is_lost() {
        for (wal_status, has_lag) in [("reserved", true), ("lost", false)] {
            let mut sample = slot::tests::sample();
            sample.slot.as_mut().unwrap().wal_status = Some(wal_status.to_owned());
            let mut seen = SamplerState::default();
            seen.record(sample, &Status::default());
            assert_eq!(seen.history[0].lag_seconds.is_some(), has_lag);
        }
    }

    #[test]
    fn estimates_appear_after_a_minute_of_steady_growth() {
        let snapshot = Status::default();
        let mut seen = SamplerState {
            budget_bytes: Some(760_000),
            ..SamplerState::default()
        };
        let mut estimates = Vec::new();
        for seconds in (0..=60).step_by(5) {
            let mut sample = slot::tests::sample();
            sample.at += Duration::from_secs(seconds);
            sample.wal_end = (1_000_000 + 1000 * seconds).into();
            seen.record(sample, &snapshot);
            let figures = seen.slot_metrics(&snapshot).unwrap();
            estimates.push((
                figures.seconds_until_lost,
                figures.unconfirmed_bytes_per_second,
            ));
        }
        assert_eq!(estimates.pop(), Some((Some(100.0), Some(1000.0))));
        assert_eq!(estimates, [(None, None); 12]);
    }
}
