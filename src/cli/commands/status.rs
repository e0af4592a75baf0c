//! The `status` command, which prints a one-screen overview whose first line summarizes the state.
//!
//! It queries PostgreSQL, Kafka and the worker concurrently and changes nothing. Each has a short
//! timeout, after which it is reported as unreachable.

mod progress;
pub(crate) mod query;
mod screen;

use std::collections::BTreeSet;
use std::io::IsTerminal as _;
use std::time::Duration;

use progress::SlotProgress;
use query::PostgresStatus;
use tokio::time::sleep;

use crate::check::without_advice_to_run;
use crate::check::worker::WorkerReply;
use crate::check::worker::document::{SlotMetrics, WorkerState, WorkerStatus};
use crate::check::{self, standbys::FailoverRisk};
use crate::cli::args::StatusArgs;
use crate::config::Config;
use crate::core::plural::counted_as;
use crate::core::quote;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::ClusterMetadata;
use crate::kafka::topics::is_other_cluster;
use crate::output::{bytes, print_verbatim, seconds, visible};
use crate::state::ownership::{HELD_BACK, OwnershipPhase};
use crate::state::tables;
use crate::state::verification::VerificationStatus;

/// The worker's sample of the slot is ignored if it is older than this.
const FRESH_SECONDS: f64 = 15.0;

/// A healthy worker confirms an event within this time plus `worker.position_interval_ms`.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// A slot that will be invalidated within this time is reported as lagging, even if the lag is
/// small.
const LOST_SOON_SECONDS: f64 = 3600.0;
/// Longer estimates are left out of the summary, because a short sample of the WAL rate cannot
/// predict weeks.
const ESTIMATE_MAX_SECONDS: f64 = 7.0 * 86_400.0;

const DECODING_OTHER_WAL: &str =
    "PostgreSQL is decoding WAL that yields no events, such as a batch job on other tables";

/// Prints the status once, or repeatedly until Ctrl-C with `--watch`. Returns the exit code.
pub(crate) async fn status(config: &Config, args: &StatusArgs) -> Result<u8> {
    let Some(pause) = args.watch else {
        let report = StatusReport::collect(config, args).await;
        print_verbatim(&report.text(args.json))?;
        return Ok(report.summary().0.exit_code());
    };
    let in_place = !args.json && std::io::stdout().is_terminal();
    let watching = async {
        loop {
            let mut text = StatusReport::collect(config, args).await.text(args.json);
            if in_place {
                // Overwrite from the top and erase the leftovers, because clearing the screen first
                // would flicker.
                text = format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n"));
            }
            if !print_verbatim(&text)? {
                return Ok(0);
            }
            sleep(Duration::from_secs(pause)).await;
        }
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c() => Ok(0),
        ended = watching => ended,
    }
}

/// The overall state, which is the first word of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StatusLevel {
    /// Events are being published, and none is known to be missing from Kafka.
    Fine,
    /// Events are being published, but some are parked, lost or unverified. JSON and the exit code
    /// do not distinguish this from `Fine`.
    Incomplete,
    /// Publishing has stalled or cannot be verified, but not for long yet; or the worker has yet to
    /// check an altered publication, or `init` to add a table.
    Waiting,
    Lagging,
    /// PostgreSQL, Kafka or a topic is unavailable, or the worker is blocked.
    Unreachable,
    /// The worker has halted until an operator intervenes, for example because the slot is lost.
    Refused,
    ConfigError,
}

impl StatusLevel {
    fn name(self) -> &'static str {
        match self {
            StatusLevel::Fine | StatusLevel::Incomplete => "fine",
            StatusLevel::Waiting => "waiting",
            StatusLevel::Lagging => "lagging",
            StatusLevel::Unreachable => "unreachable",
            StatusLevel::Refused => "refused",
            StatusLevel::ConfigError => "mistake",
        }
    }

    fn exit_code(self) -> u8 {
        match self {
            StatusLevel::Fine | StatusLevel::Incomplete | StatusLevel::Waiting => 0,
            StatusLevel::ConfigError => 2,
            StatusLevel::Refused => 3,
            StatusLevel::Unreachable => 4,
            StatusLevel::Lagging => 6,
        }
    }
}

/// The responses of PostgreSQL, Kafka and the worker, from which the status is derived.
struct StatusReport<'a> {
    config: &'a Config,
    lag_seconds_max: f64,
    server: Result<PostgresStatus>,
    kafka: Result<ClusterMetadata>,
    worker: Result<WorkerStatus>,
    worker_is_frozen: bool,
    /// Whether the slot is advancing, or the error that prevented finding out.
    progress: Result<SlotProgress>,
    /// The refusal that the worker reports over HTTP. The worker may have been unable to record it
    /// in the position row.
    reported_refusal: Option<Error>,
    /// The standby servers on which the slot would not survive a failover.
    failover_risks: Vec<FailoverRisk>,
    /// The witness topic, if it does not exist.
    missing_witness: Option<&'a str>,
    /// Topics that have lost acknowledged events.
    lost_topics: BTreeSet<String>,
}

impl<'a> StatusReport<'a> {
    async fn collect(config: &'a Config, args: &StatusArgs) -> Self {
        let server = async {
            let server = query::postgres(config).await;
            let notes = server
                .as_ref()
                .map(|server| server.topic_notes.clone())
                .unwrap_or_default();
            (server, query::lost_topics(config, notes).await)
        };
        let ((server, mut lost_topics), kafka, worker, dangers, missing_witness) = tokio::join!(
            server,
            query::kafka(config),
            check::worker::fetch_status(config),
            query::standbys(config),
            query::missing_witness(config)
        );
        // Recorded offsets cannot be compared with those of a different cluster.
        if let (Ok(server), Ok(kafka)) = (&server, &kafka)
            && is_other_cluster(
                server.cluster.as_deref().unwrap_or_default(),
                &kafka.cluster,
            )
        {
            lost_topics.clone_from(&server.topic_notes.lost);
        }
        let has_slot = server
            .as_ref()
            .is_ok_and(|server| server.sample.slot.is_some());
        let dangers = if has_slot { dangers } else { Vec::new() };
        let lag_seconds_max = args.lag_seconds as f64;
        let mut report = StatusReport {
            failover_risks: dangers,
            missing_witness,
            lost_topics,
            ..Self::new(config, lag_seconds_max, server, kafka, worker)
        };
        // Probing decodes WAL, so skip it if the worker is known to be halted, blocked or caught
        // up.
        let keeps_up = report.worker.as_ref().is_ok_and(|worker| worker.ready)
            && report
                .worker_slot_metrics()
                .and_then(|slot| slot.lag_seconds)
                .is_some_and(|lag| lag < STALLED_AFTER.as_secs_f64());
        if let Ok(server) = &report.server
            && has_slot
            && !keeps_up
            && !server.is_recovering
            && report.refusal().is_none()
            && report.blocked_reason(server).is_none()
            && server.phase != Some(OwnershipPhase::Draining)
        {
            report.progress = progress::probe(config, &server.sample).await;
        }
        report
    }

    fn new(
        config: &'a Config,
        lag_seconds_max: f64,
        server: Result<PostgresStatus>,
        kafka: Result<ClusterMetadata>,
        reply: WorkerReply,
    ) -> Self {
        let worker = reply.status.and_then(|worker| match &server {
            // Workers of two databases may run on one machine and use the same slot name.
            Ok(server) if worker.ready && !server.was_acquired_by(&worker.instance) => Err(
                Error::transient("the worker at observe.listen belongs to another database"),
            ),
            _ => Ok(WorkerStatus {
                diagnostic: without_advice_to_run("status", worker.diagnostic),
                ..worker
            }),
        });
        let reported = worker.as_ref().ok().and_then(|worker| {
            let refusal = Refusal::from_name(worker.refusal.as_ref()?).unwrap_or(Refusal::Gap);
            Some(Error::refusal(refusal, worker.diagnostic.clone()))
        });
        StatusReport {
            config,
            lag_seconds_max,
            server,
            kafka,
            worker,
            worker_is_frozen: reply.is_frozen,
            progress: Ok(SlotProgress::Advancing),
            reported_refusal: reported,
            failover_risks: Vec::new(),
            missing_witness: None,
            lost_topics: BTreeSet::new(),
        }
    }

    fn text(&self, as_json: bool) -> String {
        if as_json {
            format!("{}\n", quote::lines(&self.document().to_string()))
        } else {
            self.screen()
        }
    }

    /// Returns the worker's slot metrics if they are recent. They are preferred because the worker
    /// has measured rates over time. A standby worker's are ignored, because it does not know what
    /// Kafka has acknowledged.
    fn worker_slot_metrics(&self) -> Option<&SlotMetrics> {
        let worker = self
            .worker
            .as_ref()
            .ok()
            .filter(|worker| worker.state != WorkerState::Standby)?;
        let sample = worker
            .slot_sample
            .as_ref()
            .filter(|sample| sample.age_seconds < FRESH_SECONDS)?;
        // Discard the sample if the slot was dropped or recreated after it was taken.
        let is_gone = |wal_status: &str| ["lost", "missing"].contains(&wal_status);
        let now = self
            .server()
            .map(|server| server.sample.wal_status().is_none_or(is_gone));
        let then = sample.wal_status.as_deref().map(is_gone);
        now.zip(then)
            .is_none_or(|(now, then)| now == then)
            .then_some(sample)
    }

    /// Returns `None` if the lag is unknown, or the slot is gone.
    fn lag_seconds(&self) -> Option<f64> {
        let server = self.server();
        if server.is_some_and(|server| server.sample.is_gone()) {
            return None;
        }
        let estimate = self
            .worker_slot_metrics()
            .and_then(|slot| slot.lag_seconds)
            .or_else(|| Some(server?.lag()?.as_secs_f64()));
        match self.progress {
            Ok(SlotProgress::Pending(age)) => Some(age.as_secs_f64().max(estimate.unwrap_or(0.0))),
            _ => estimate,
        }
    }

    /// Estimates the time until the slot's WAL headroom is used up. Returns `None` if there is no
    /// risk or no reliable estimate.
    fn seconds_until_lost(&self) -> Option<f64> {
        let from_checkpoint = || {
            let server = self.server()?;
            // This estimate assumes that the slot stands still.
            let advances = server.sample.is_active()
                && matches!(self.progress, Ok(SlotProgress::Advancing))
                && self.blocked_reason(server).is_none()
                && self.refusal().is_none();
            let left = server.until_lost(self.config.observe.wal_budget_bytes);
            let left = left.filter(|left| !advances || left.is_zero())?;
            self.lag_seconds()
                .is_none_or(|lag| lag >= self.lag_seconds_max)
                .then_some(left.as_secs_f64())
        };
        // Ignore the worker's report of exhausted headroom if the slot has headroom again.
        let budget = self.config.observe.wal_budget_bytes;
        let headroom = self
            .server()
            .and_then(|server| server.sample.headroom_bytes(budget));
        let is_current = |seconds: &f64| *seconds > 0.0 || headroom.is_none_or(|bytes| bytes == 0);
        self.worker_slot_metrics()
            .and_then(|slot| slot.seconds_until_lost)
            .filter(is_current)
            .or_else(from_checkpoint)
    }

    fn refusal(&self) -> Option<&Error> {
        match &self.server {
            Ok(server) if server.is_recovering => None,
            Ok(server) if server.refusal.is_some() => server.refusal.as_ref(),
            // After a handback, the worker may still report a refusal until it notices that it is
            // on standby.
            Ok(server) if server.phase == Some(OwnershipPhase::Returned) => None,
            Ok(server) if !server.sample.is_active() => self.reported_refusal.as_ref(),
            Ok(_) => None, // another worker is publishing
            Err(e) => matches!(e.kind, ErrorKind::Refusal(_)).then_some(e),
        }
    }

    /// Describes what happens when the headroom is used up. Without a server-side limit, only the
    /// configured budget is exceeded.
    fn limit_description(&self) -> &'static str {
        if self.has_server_limit() {
            "the slot is invalidated"
        } else {
            "observe.wal_budget_bytes is exceeded"
        }
    }

    /// Describes a result of [`Self::seconds_until_lost`]. Zero is not an estimate: it means that
    /// the limit has already been reached.
    fn time_left(&self, left: f64) -> String {
        if left > 0.0 {
            let limit = self.limit_description();
            format!("{} until {limit} at the current WAL rate", seconds(left))
        } else {
            self.limit_reached().to_owned()
        }
    }

    /// Returns whether PostgreSQL limits the slot's WAL, which is assumed if the slot is unknown.
    fn has_server_limit(&self) -> bool {
        let server = self.server();
        let slot = server.and_then(|server| server.sample.slot.as_ref());
        slot.is_none_or(|slot| slot.safe_wal_bytes.is_some())
    }

    /// Describes a slot that has no headroom left.
    fn limit_reached(&self) -> &'static str {
        if self.has_server_limit() {
            "the slot has no WAL headroom left"
        } else {
            self.limit_description()
        }
    }

    /// Returns the level and the summary for the first line of the output.
    fn summary(&self) -> (StatusLevel, String) {
        let (mut level, mut line) = self.publishing_summary();
        let mut append = |instead_of_fine, remark: String| {
            line = format!("{line}; {remark}");
            if level == StatusLevel::Fine {
                level = instead_of_fine;
            }
        };
        if let Ok(server) = &self.server {
            if let Some(unstreamed) = tables::describe_unstreamed(&server.unstreamed_tables) {
                append(StatusLevel::Waiting, unstreamed.to_string());
            }
            if server.parked > 0 {
                let parked = counted_as(server.parked, "event is", "events are");
                append(
                    StatusLevel::Incomplete,
                    format!("{parked} parked, run `outbox-tailer parked` for details"),
                );
            }
        }
        if let Some(topic) = self.lost_topics.first() {
            let which = match self.lost_topics.len() - 1 {
                0 => "has",
                more => &format!("and {more} more have"),
            };
            append(
                StatusLevel::Incomplete,
                format!(
                    "topic {topic} {which} lost acknowledged events, so their outbox rows are not pruned"
                ),
            );
        }
        if let Some(problem) = self.verification().and_then(VerificationStatus::problem) {
            append(StatusLevel::Incomplete, problem.message().to_owned());
        }
        if let Some(FailoverRisk { host, .. }) = self.failover_risks.first() {
            append(
                StatusLevel::Fine,
                format!(
                    "a failover to {host} may lose the slot, run `outbox-tailer check` for details"
                ),
            );
        }
        (level, line)
    }

    /// Returns the response of PostgreSQL, if there was one.
    fn server(&self) -> Option<&PostgresStatus> {
        self.server.as_ref().ok()
    }

    fn verification(&self) -> Option<&VerificationStatus> {
        self.server()?.verification.as_ref()
    }

    /// Returns the level and a summary of whether events are being published, and if not, why.
    fn publishing_summary(&self) -> (StatusLevel, String) {
        if let Some(recovery) = self.recovery_summary() {
            return recovery;
        }
        if let Some(refusal) = self.refusal() {
            let streams = self
                .server
                .as_ref()
                .is_ok_and(|server| server.sample.is_active());
            let what = if streams {
                "the worker will halt at its next check"
            } else {
                "publishing is halted"
            };
            return (
                StatusLevel::Refused,
                format!(
                    "{what}: {}",
                    without_advice_to_run("status", refusal.diagnostic())
                ),
            );
        }
        let lost = self
            .seconds_until_lost()
            .filter(|left| *left < ESTIMATE_MAX_SECONDS);
        let lost = lost.map_or(String::new(), |left| format!(", {}", self.time_left(left)));
        let server = match (&self.server, &self.kafka) {
            (Err(e), _) | (_, Err(e)) if e.kind == ErrorKind::Usage => {
                return (StatusLevel::ConfigError, e.line());
            }
            // The error's causes are printed in the details below the summary.
            (Err(e), _) | (_, Err(e)) => {
                return (
                    StatusLevel::Unreachable,
                    format!("{}; events are delayed{lost}", visible(&e.to_string())),
                );
            }
            (Ok(server), Ok(_)) => server,
        };
        let sample = &server.sample;
        if server.phase == Some(OwnershipPhase::Returned) && sample.slot.is_none() {
            return (StatusLevel::Fine, "pollers deliver the outbox events: it was handed back to them, so no replication slot is needed".to_owned());
        }
        match self.blocked_reason(server) {
            Some(obstacle) => (
                StatusLevel::Unreachable,
                format!("{obstacle}; events are delayed{lost}"),
            ),
            None => self.lag_summary(server, &lost),
        }
    }

    /// Returns the summary while the slot is being recovered, or a worker waits to try again.
    fn recovery_summary(&self) -> Option<(StatusLevel, String)> {
        let server = self.server()?;
        if server.is_recovering {
            let cause = server.refusal.as_ref().map(Error::cause);
            let cause = cause.map_or(String::new(), |cause| format!(": {cause}"));
            let line = format!("the replication slot is being recovered{cause}");
            return Some((StatusLevel::Waiting, line));
        }
        let worker = self.worker.as_ref().ok()?;
        let is_gap = server.refusal.as_ref()?.kind == ErrorKind::Refusal(Refusal::Gap);
        (is_gap && worker.recoveries.is_some() && worker.state == WorkerState::Disconnected).then(
            || {
                let line = format!("{}; events are delayed", worker.diagnostic);
                (StatusLevel::Unreachable, line)
            },
        )
    }

    /// Returns why publishing is blocked although PostgreSQL and Kafka both respond.
    fn blocked_reason(&self, server: &PostgresStatus) -> Option<String> {
        if let Some(topic) = self.missing_witness {
            return Some(format!(
                "witness topic {topic} does not exist; run `outbox-tailer init`"
            ));
        }
        let sample = &server.sample;
        if let Ok(worker) = &self.worker
            && (worker.state == WorkerState::Blocked
                || (worker.state == WorkerState::Disconnected
                    && (!sample.is_active() || server.was_acquired_by(&worker.instance))))
        {
            return Some(visible(&worker.diagnostic.to_string()).into_owned());
        }
        sample.foreign_consumer().map(|other| {
            format!(
                "the replication slot is in use by {}, which is not an outbox-tailer worker",
                visible(other)
            )
        })
    }

    /// Returns the level and summary based on lag and on the slot's limits. `lost` is the formatted
    /// time to invalidation.
    fn lag_summary(&self, server: &PostgresStatus, lost: &str) -> (StatusLevel, String) {
        let sample = &server.sample;
        let inactivity = server.inactivity();
        let stalled = self.stalled(server);
        let holder = stalled.as_deref().unwrap_or("streaming");
        let holder = if self.is_decoding_other_wal(server) {
            DECODING_OTHER_WAL
        } else {
            holder
        };
        let lag = self.lag_seconds();
        let behind = lag.map_or("lag unknown".to_owned(), |lag| {
            format!("{} behind", seconds(lag))
        });
        let danger = match server.phase {
            Some(OwnershipPhase::Returning | OwnershipPhase::Returned) => Some(HELD_BACK.to_owned()),
            _ if sample.wal_status() == Some("unreserved") => Some("the slot has exceeded max_slot_wal_keep_size, and the next checkpoint may remove WAL that it still needs".to_owned()),
            _ => self.seconds_until_lost().filter(|left| *left < LOST_SOON_SECONDS).map(|left| self.time_left(left)),
        };
        if let Some(danger) = danger {
            return (
                StatusLevel::Lagging,
                format!("{danger}; {behind}, {holder}"),
            );
        }
        // Every worker restart leaves the slot inactive briefly, so warn only after half of the
        // timeout.
        let half = sample
            .idle_timeout
            .map_or(0.0, |timeout| timeout.as_secs_f64() / 2.0);
        if let Some(left) = sample.until_idle_timeout().map(|left| left.as_secs_f64())
            && left < half.min(LOST_SOON_SECONDS)
        {
            let when = if left > 0.0 {
                format!("in {}", seconds(left))
            } else {
                "at its next checkpoint".to_owned()
            };
            let why = "because it is inactive (idle_replication_slot_timeout)";
            return (
                StatusLevel::Lagging,
                format!("PostgreSQL will invalidate the slot {when} {why}; start a worker"),
            );
        }
        // Without a worker, the lag stays zero until WAL is written, so the time of inactivity
        // counts too.
        let late = |seconds: f64| seconds >= self.lag_seconds_max;
        if lag.is_none_or(late)
            || inactivity.is_some_and(|away| !away.at_most && late(away.since.as_secs_f64()))
        {
            let left = bytes(sample.unconfirmed_bytes().unwrap_or(0));
            return (
                StatusLevel::Lagging,
                format!("{behind}, {left} of WAL unconfirmed, {holder}{lost}"),
            );
        }
        if let Some(altered) = &server.altered {
            return (StatusLevel::Waiting, altered.line());
        }
        match (&stalled, &self.progress) {
            (None, _) => (StatusLevel::Fine, format!("{holder}, {behind}")),
            (Some(_), Ok(SlotProgress::Pending(_))) => (
                StatusLevel::Waiting,
                format!("events are pending, {holder}"),
            ),
            (Some(_), _) => (StatusLevel::Waiting, holder.to_owned()),
        }
    }

    /// Returns whether the lag is the server's: the worker has nothing to do although it is behind,
    /// while its walsender is busy.
    fn is_decoding_other_wal(&self, server: &PostgresStatus) -> bool {
        let is_idle = |worker: &WorkerStatus| worker.ready && worker.in_flight_events == 0;
        let noticeable = STALLED_AFTER.as_secs_f64().min(self.lag_seconds_max);
        server.sample.decoding.is_busy
            && self.worker.as_ref().is_ok_and(is_idle)
            && self.lag_seconds().is_some_and(|lag| lag >= noticeable)
    }

    /// Returns why publishing has stalled or cannot be verified, or `None` if the slot is
    /// advancing.
    fn stalled(&self, server: &PostgresStatus) -> Option<String> {
        match server.inactivity() {
            Some(_) if server.phase == Some(OwnershipPhase::Draining) => {
                return Some("the cutover is waiting for the pollers to deliver the remaining poller-owned rows".to_owned());
            }
            Some(away) => {
                return Some(format!(
                    "no worker has been connected to the slot for {away}"
                ));
            }
            None => {}
        }
        let intervals = &self.config.worker;
        let was_confirmed_lately = || {
            let row = server.sample.row.as_ref()?;
            let is_recent = row.updated_at.elapsed().unwrap_or_default()
                < intervals.idle_interval + STALLED_AFTER;
            Some(is_recent && server.sample.slot.as_ref()?.confirmed? >= row.confirmed)
        };
        match (
            &self.progress,
            self.worker.as_ref().map(|worker| worker.state),
        ) {
            (_, Ok(state @ (WorkerState::Starting | WorkerState::Stopping))) => {
                Some(format!("the worker is {}", state.name()))
            }
            (Ok(SlotProgress::Advancing), _) => None,
            _ if self.worker_is_frozen => {
                Some("the worker accepts HTTP connections but does not respond".to_owned())
            }
            (Ok(SlotProgress::Pending(age)), _)
                if *age >= intervals.position_interval + STALLED_AFTER =>
            {
                Some(format!(
                    "a worker is connected to the slot but has left an event unconfirmed for {}",
                    seconds(age.as_secs_f64())
                ))
            }
            (Err(e), _) if was_confirmed_lately() != Some(true) => Some(format!(
                "a worker is connected to the slot, but its progress could not be determined: {}",
                e.line()
            )),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::{Value, json};

    use super::*;
    use crate::config::{Overrides, parse};

    const KEEPS_UP: u64 = 2_999_000;

    fn summarize(server: PostgresStatus, worker: Value) -> (StatusLevel, String) {
        probed(server, worker, Ok(SlotProgress::Advancing))
    }

    fn probed(
        server: PostgresStatus,
        worker: Value,
        progress: Result<SlotProgress>,
    ) -> (StatusLevel, String) {
        let status =
            serde_json::from_value(worker).map_err(|_| Error::transient("no worker responds"));
        let text = "postgres.url = 'postgres://u@h/d'\nkafka.brokers = 'k'";
        let config = parse(
            Some(text),
            String::new(),
            std::iter::empty(),
            &Overrides::default(),
        )
        .unwrap();
        let kafka = ClusterMetadata {
            cluster: String::new(),
            topics: BTreeMap::new(),
        };
        let reply = WorkerReply {
            status,
            is_frozen: false,
        };
        StatusReport {
            progress,
            ..StatusReport::new(&config, 60.0, Ok(server), Ok(kafka), reply)
        }
        .summary()
    }

    fn sampled(state: &str, age_seconds: u32, lag_seconds: u32) -> Value {
        json!({ "state": state, "slot_sample": { "age_seconds": age_seconds, "lag_seconds": lag_seconds } })
    }

    #[test]
    fn the_workers_lag_is_ignored_if_it_is_stale_or_from_a_standby_worker() {
        let level = |worker| summarize(query::tests::server(KEEPS_UP, Some(1)), worker).0;
        assert_eq!(level(sampled("streaming", 3, 61)), StatusLevel::Lagging);
        assert_eq!(level(sampled("streaming", 60, 61)), StatusLevel::Fine);
        assert_eq!(level(sampled("standby", 3, 61)), StatusLevel::Fine);
    }

    #[test]
    fn lag_is_attributed_to_decoding_only_if_the_walsender_is_busy_and_the_worker_idle() {
        let is_attributed = |is_busy, in_flight_events: u32, lag_seconds| {
            let mut server = query::tests::server(KEEPS_UP, Some(1));
            server.sample.decoding.is_busy = is_busy;
            server.sample.row.as_mut().unwrap().instance = Some("/1".to_owned());
            let mut worker = sampled("catching_up", 3, lag_seconds);
            worker["ready"] = json!(true);
            worker["in_flight_events"] = json!(in_flight_events);
            summarize(server, worker).1.contains(DECODING_OTHER_WAL)
        };
        assert!(is_attributed(true, 0, 90) && is_attributed(true, 0, 15));
        assert!(!is_attributed(false, 0, 90));
        assert!(!is_attributed(true, 500, 90));
        assert!(!is_attributed(true, 0, 1));
    }

    #[test]
    fn the_reason_of_a_blocked_worker_is_shown() {
        let blocked = json!({ "state": "blocked", "reason": "the position row is locked" });
        let (level, line) = summarize(query::tests::server(KEEPS_UP, Some(1)), blocked);
        assert_eq!(level, StatusLevel::Unreachable);
        assert!(
            line.starts_with("the position row is locked; events are delayed"),
            "{line}"
        );
    }

    #[test]
    fn a_foreign_slot_consumer_is_reported_and_another_databases_worker_is_ignored() {
        let holds = |holder: &str| {
            let mut server = query::tests::server(KEEPS_UP, Some(1));
            server.sample.slot.as_mut().unwrap().holder = Some(holder.to_owned());
            server
        };
        let (level, line) = summarize(holds("pg_recvlogical"), Value::Null);
        assert!(
            level == StatusLevel::Unreachable && line.contains("in use by pg_recvlogical"),
            "{line}"
        );
        let mut elsewhere = sampled("streaming", 3, 600);
        elsewhere["ready"] = json!(true);
        assert_eq!(
            summarize(holds("outbox-tailer"), elsewhere).0,
            StatusLevel::Fine
        );
    }

    #[test]
    fn a_slot_close_to_invalidation_is_lagging() {
        let mut soon = sampled("streaming", 3, 0);
        soon["slot_sample"]["seconds_until_lost"] = json!(52.0);
        let (level, line) = summarize(query::tests::server(KEEPS_UP, Some(1)), soon);
        assert!(
            level == StatusLevel::Lagging && line.starts_with("52 s until the slot is invalidated"),
            "{line}"
        );
    }

    #[test]
    fn exhausted_headroom_is_not_shown_as_an_estimate() {
        for state in ["streaming", "blocked"] {
            let mut server = query::tests::server(KEEPS_UP, Some(1));
            server.sample.slot.as_mut().unwrap().safe_wal_bytes = Some(0);
            let mut worker = sampled(state, 3, 0);
            worker["reason"] = json!("stuck");
            worker["slot_sample"]["seconds_until_lost"] = json!(0.0);
            let (_, line) = summarize(server, worker);
            assert!(
                line.contains("no WAL headroom left") && !line.contains("WAL rate"),
                "{line}"
            );
        }
    }

    #[test]
    fn the_wal_rate_predicts_invalidation_only_for_a_slot_that_stands_still() {
        let line = |progress| {
            probed(
                query::tests::server(500_000, Some(1)),
                Value::Null,
                Ok(progress),
            )
            .1
        };
        assert!(line(SlotProgress::Pending(Duration::from_secs(100))).contains("invalidated"));
        assert!(!line(SlotProgress::Advancing).contains("invalidated"));
    }

    #[test]
    fn the_workers_advice_to_run_status_is_not_shown() {
        let hint = "see `outbox-tailer status`";
        let blocked = json!({ "state": "blocked", "reason": format!("stuck; {hint}"), "message": "stuck", "hint": hint });
        let (_, line) = summarize(query::tests::server(KEEPS_UP, Some(1)), blocked);
        assert!(line.starts_with("stuck") && !line.contains(hint), "{line}");
    }

    #[test]
    fn a_sample_from_before_the_slot_was_recreated_is_ignored() {
        let mut before = sampled("streaming", 3, 600);
        before["slot_sample"]["wal_status"] = json!("missing");
        before["slot_sample"]["seconds_until_lost"] = json!(0.0);
        assert_eq!(
            summarize(query::tests::server(KEEPS_UP, Some(1)), before).0,
            StatusLevel::Fine
        );
        // The old slot had exhausted the WAL budget, but the new one has headroom.
        let mut before = sampled("streaming", 3, 0);
        before["slot_sample"]["wal_status"] = json!("reserved");
        before["slot_sample"]["seconds_until_lost"] = json!(0.0);
        assert_eq!(
            summarize(query::tests::server(KEEPS_UP, Some(1)), before).0,
            StatusLevel::Fine
        );
    }

    #[test]
    fn a_missing_slot_is_fine_after_a_handback() {
        let mut server = query::tests::server(KEEPS_UP, None);
        (server.sample.slot, server.phase) = (None, Some(OwnershipPhase::Returned));
        let refused = json!({ "state": "refused", "refusal": "gap", "reason": "the slot is gone" });
        let (level, line) = summarize(server, refused);
        assert!(
            level == StatusLevel::Fine && line.starts_with("pollers deliver the outbox"),
            "{line}"
        );
    }

    #[test]
    fn the_status_is_fine_only_while_events_are_published() {
        let level =
            |pid, worker, progress| probed(query::tests::server(KEEPS_UP, pid), worker, progress).0;
        let pending = |age| Ok(SlotProgress::Pending(Duration::from_secs(age)));
        assert_eq!(
            level(None, Value::Null, Ok(SlotProgress::Idle)),
            StatusLevel::Waiting
        );
        assert_eq!(
            level(
                Some(1),
                json!({ "state": "starting" }),
                Ok(SlotProgress::Idle)
            ),
            StatusLevel::Waiting
        );
        let levels = [1, 11, 61].map(|age| level(Some(1), Value::Null, pending(age)));
        assert_eq!(
            levels,
            [
                StatusLevel::Fine,
                StatusLevel::Waiting,
                StatusLevel::Lagging
            ]
        );
        let mut unconfirmed = query::tests::server(KEEPS_UP, Some(1));
        unconfirmed.sample.row.as_mut().unwrap().confirmed = (KEEPS_UP + 1).into();
        assert_eq!(
            probed(
                unconfirmed,
                Value::Null,
                Err(Error::transient("no free slot"))
            )
            .0,
            StatusLevel::Waiting
        );
    }

    #[test]
    fn a_refusal_counts_unless_another_worker_streams() {
        let refused =
            json!({ "state": "refused", "refusal": "identity", "reason": "another server" });
        let (level, line) = summarize(query::tests::server(KEEPS_UP, None), refused.clone());
        assert_eq!(level, StatusLevel::Refused);
        assert!(line.ends_with("another server"), "{line}");
        assert_eq!(
            summarize(query::tests::server(KEEPS_UP, Some(1)), refused).0,
            StatusLevel::Fine
        );
    }
}
