//! The `status` command, which prints a one-screen overview whose first line summarizes the state.
//!
//! It queries PostgreSQL, Kafka and the worker concurrently and changes nothing. Each has a short
//! timeout, after which it is reported as unreachable.

mod advice;
mod alarms;
mod json;
mod query;
mod screen;
mod unrepairable;

use std::collections::{BTreeMap, BTreeSet};
use std::{io::IsTerminal as _, time::Duration};

use futures_util::future::LocalBoxFuture;

use StatusLevel::{ConfigError, Fine, Incomplete, Lagging, Refused, Unreachable, Waiting};
use advice::Advice;
use query::{PostgresStatus, SlotProgress, duration};
use unrepairable::Unrepairable;

use crate::check::pass_cost;
use crate::check::slot::{FailoverRisk, failover_risks};
use crate::check::worker::{SlotMetrics, WorkerState, WorkerStatus, fetch_status};
use crate::cli::args::StatusArgs;
use crate::cli::terminal::problem::Problem;
use crate::config::Config;
use crate::core::{Diagnostic, Step, quote};
use crate::error::{Error, ErrorKind, OUTAGE_RUNBOOK, Refusal, Result};
use crate::kafka::ClusterMetadata;
use crate::output::{Report, bytes, print_verbatim, seconds, visible};
use crate::recovery::RecoveryProgress;
use crate::state::rows::ownership::OwnershipPhase::{Draining, Returned, Returning};
use crate::state::rows::ownership::held_back;
use crate::state::undelivered::{lost_topics, owed::Owed};
use crate::worker::observe::summary::Summary;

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
    let showing = async {
        loop {
            let report = StatusReport::collect(config, args.lag_seconds as f64).await;
            // The screen has colors, and has escaped its data itself.
            let mut text = report.render(args.json)?;
            if args.json {
                text = quote::lines(&text).into_owned();
            } else if args.watch.is_some() && std::io::stdout().is_terminal() {
                // Overwrite from the top and erase the leftovers, because clearing the screen first
                // would flicker.
                text = format!("\x1b[H{}\x1b[J", text.replace('\n', "\x1b[K\n"));
            }
            match (args.watch, print_verbatim(&text)?) {
                (None, _) => return Ok(report.exit_code()),
                (_, false) => return Ok(0),
                (Some(pause), _) => tokio::time::sleep(Duration::from_secs(pause)).await,
            }
        }
    };
    tokio::select! {
        _ = tokio::signal::ctrl_c(), if args.watch.is_some() => Ok(0),
        ended = showing => ended,
    }
}

/// Returns the head of the output, for the status page of `worker`.
pub(crate) fn for_page(config: &Config, worker: WorkerStatus) -> LocalBoxFuture<'_, Summary> {
    Box::pin(async move {
        let report = StatusReport::collect_in_worker(config, worker).await;
        let Headline {
            level,
            line,
            advice,
        } = report.summary();
        let cause = match report.publishing() {
            Ok(_) => Diagnostic::new(line),
            Err(failure) => failure.problem.diagnostic,
        };
        let runbook = advice.as_ref().map(|advice| advice.runbook);
        let mut summary = Summary {
            word: level.to_string().to_uppercase(),
            message: cause.message().to_owned(),
            detail: cause.detail().map(str::to_owned),
            runbook,
            runbook_url: config.observe.runbook_link(runbook),
            recovery: report.recovery(),
            steps: advice.map(|advice| advice.steps).unwrap_or_default(),
            other_problems: Vec::new(),
        };
        if let Err(e) = &report.kafka {
            summary.add(config, &e.diagnostic(), None);
        }
        for alarm in report.alarms() {
            summary.add(config, &alarm.diagnostic, alarm.runbook);
        }
        summary
    })
}

/// The overall state, which is the first word of the output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
enum StatusLevel {
    /// Events are being published, and none is known to be missing from Kafka.
    Fine,
    /// Events are being published, but some are parked, lost, unverified or without their final
    /// values. JSON and the exit code do not distinguish this from `Fine`.
    Incomplete,
    /// Publishing has stalled or cannot be verified, but not for long yet; or the worker has yet to
    /// check an altered publication, or `init` to add a table.
    Waiting,
    Lagging,
    /// PostgreSQL, Kafka or a topic is unavailable, or the worker is blocked.
    Unreachable,
    /// The worker has halted until an operator intervenes, for example because the slot is lost.
    Refused,
    #[strum(serialize = "mistake")]
    ConfigError,
}

/// The first line of the output, and what to do about it.
struct Headline {
    level: StatusLevel,
    line: String,
    /// `None` only for `Fine`.
    advice: Option<Advice>,
}

impl Headline {
    fn new(level: StatusLevel, line: String, advice: Advice) -> Self {
        Headline {
            level,
            line,
            advice: Some(advice),
        }
    }

    fn fine(line: String) -> Self {
        Headline {
            level: Fine,
            line,
            advice: None,
        }
    }
}

/// Why no events are being published.
struct Failure {
    level: StatusLevel,
    /// The words between the level and the cause.
    lead: &'static str,
    problem: Problem,
}

impl Failure {
    /// `outlook` continues the effect, for example with the time to invalidation.
    fn delay(diagnostic: Diagnostic, outlook: &str) -> Box<Self> {
        Box::new(Failure {
            level: Unreachable,
            lead: "",
            problem: Problem {
                diagnostic,
                effect: format!("events are delayed{outlook}"),
                runbook: Some(OUTAGE_RUNBOOK),
            },
        })
    }

    /// Returns a general step if the diagnostic has none.
    fn fallback_step(&self) -> Option<Step> {
        let lead = match self.level {
            Unreachable => {
                "restore what is unavailable, and the worker resumes by itself; to test the setup, run"
            }
            _ => "correct the cause, and then run",
        };
        let has_none = self.problem.diagnostic.steps().is_empty();
        has_none.then(|| Step::with(lead, quote::Command::tailer("check")))
    }

    fn advice(&self) -> Advice {
        let mut steps = self.problem.diagnostic.steps();
        steps.extend(self.fallback_step());
        Advice::new(steps, self.problem.runbook.unwrap_or(advice::NOT_READY))
    }

    fn line(&self) -> String {
        let Problem {
            diagnostic, effect, ..
        } = &self.problem;
        match self.level {
            Unreachable => format!("{}; {effect}", visible(&diagnostic.to_string())),
            _ => format!("{}{diagnostic}", self.lead),
        }
    }
}

/// A topic's current partition count, and the count that the partitioner uses.
#[derive(serde::Serialize)]
struct Partitions {
    partitions: i32,
    placed: i32,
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
    /// The standby servers on which the slot would not survive a failover.
    failover_risks: Vec<FailoverRisk>,
    /// The witness topic, if it does not exist.
    missing_witness: Option<&'a str>,
    /// Topics that have lost acknowledged events.
    lost_topics: BTreeSet<String>,
    /// The description and the remaining steps for each of them.
    losses: Vec<Diagnostic>,
    /// A topic that the slot has used, and that no longer exists.
    deleted_topic: Option<String>,
    unrepairable: Option<Unrepairable>,
    /// What verification passes read, if that is much.
    pass_cost: Option<Diagnostic>,
}

impl Report for StatusReport<'_> {
    fn exit_code(&self) -> u8 {
        match self.summary().level {
            Fine | Incomplete | Waiting => 0,
            ConfigError => 2,
            Refused => 3,
            Unreachable => 4,
            Lagging => 6,
        }
    }
}

/// Returns the worker's status unless it is about another database: workers of two databases may run
/// on one machine and use the same slot name.
fn own_worker(
    worker: Result<WorkerStatus>,
    server: &Result<PostgresStatus>,
) -> Result<WorkerStatus> {
    let mut worker = worker?;
    if let Ok(server) = server
        && worker.ready
        && !server.was_acquired_by(&worker)
    {
        return Err(Error::transient(
            "the worker at observe.listen belongs to another database",
        ));
    }
    worker.diagnostic = match server {
        // A halted worker still advises the recovery that is running.
        Ok(server) if server.recovery.is_some() => Diagnostic::new(worker.diagnostic.cause()),
        _ => worker.diagnostic.without_advice_to_run("status"),
    };
    Ok(worker)
}

impl<'a> StatusReport<'a> {
    async fn collect(config: &'a Config, lag_seconds_max: f64) -> Self {
        let mut worker_is_frozen = false;
        let ((server, kafka, lost_topics), worker, mut failover_risks, missing_witness, pass_cost) = tokio::join!(
            query::servers(config),
            fetch_status(config, &mut worker_is_frozen),
            failover_risks(&config.postgres, query::CONNECT_LIMIT),
            query::missing_witness(config),
            pass_cost::note(config, query::CONNECT_LIMIT)
        );
        let has_slot = server
            .as_ref()
            .is_ok_and(|server| server.sample.slot.is_some());
        failover_risks.retain(|_| has_slot);
        let report = StatusReport {
            config,
            lag_seconds_max,
            worker: own_worker(worker, &server),
            server,
            kafka,
            worker_is_frozen,
            progress: Ok(SlotProgress::Advancing),
            failover_risks,
            missing_witness,
            lost_topics,
            losses: Vec::new(),
            deleted_topic: None,
            unrepairable: None,
            pass_cost,
        };
        report.investigate().await
    }

    /// Collects only what determines the level. A worker that is ready watches Kafka itself, so it
    /// needs no further clients.
    async fn collect_in_worker(config: &'a Config, worker: WorkerStatus) -> Self {
        let ((server, kafka, lost_topics), missing_witness) = if worker.ready {
            let server = Box::pin(query::postgres_in_time(config)).await;
            let lost = server
                .iter()
                .flat_map(|it| it.topic_notes.lost.clone())
                .collect();
            ((server, Ok(ClusterMetadata::default()), lost), None)
        } else {
            tokio::join!(
                Box::pin(query::servers(config)),
                query::missing_witness(config)
            )
        };
        let report = StatusReport {
            config,
            lag_seconds_max: StatusArgs::LAG_SECONDS as f64,
            worker: own_worker(Ok(worker), &server),
            server,
            kafka,
            worker_is_frozen: false,
            progress: Ok(SlotProgress::Advancing),
            failover_risks: Vec::new(),
            missing_witness,
            lost_topics,
            losses: Vec::new(),
            deleted_topic: None,
            unrepairable: None,
            pass_cost: None,
        };
        report.investigate().await
    }

    /// Runs the queries that only some responses call for.
    async fn investigate(mut self) -> Self {
        let config = self.config;
        if let Ok(server) = &self.server {
            (self.deleted_topic, self.losses, self.unrepairable) = tokio::join!(
                query::deleted_topic(config, server, &self.kafka, &self.lost_topics),
                lost_topics::describe_remaining(config, &self.lost_topics, query::TIME_LIMIT),
                Unrepairable::find(config, server)
            );
        }
        // The usual advice for a missing topic is for one that never existed.
        if let (Err(missing), Some(create)) = (&self.kafka, self.recreating_step()) {
            let other = "if it was not deleted, correct kafka.brokers and restart the worker";
            let missing = Error::transient(missing.cause());
            self.kafka = Err(missing.with_step(create).with_hint(other));
        }
        // Probing decodes WAL, so skip it if the worker is known to be halted, blocked or caught up.
        let lag = self.worker_slot_metrics().and_then(|slot| slot.lag_seconds);
        let keeps_up = self.worker().is_some_and(|worker| worker.ready)
            && lag.is_some_and(|lag| lag < STALLED_AFTER.as_secs_f64());
        if let Ok(server) = &self.server
            && server.slot().is_some()
            && !keeps_up
            && server.recovery.is_none()
            && !self.is_stopped(server)
            && server.phase != Some(Draining)
        {
            self.progress = query::probe(config, &server.sample).await;
        }
        self
    }

    fn server(&self) -> Option<&PostgresStatus> {
        self.server.as_ref().ok()
    }

    fn worker(&self) -> Option<&WorkerStatus> {
        self.worker.as_ref().ok()
    }

    fn recovery(&self) -> Option<RecoveryProgress> {
        self.server()?.recovery
    }

    /// Returns the step that creates the deleted topic again, if there is one.
    fn recreating_step(&self) -> Option<Step> {
        let topic = self.deleted_topic.as_ref()?;
        let partitions = *self.server()?.partition_counts.get(topic)?;
        Some(advice::recreate_topic(self.config, topic, partitions))
    }

    /// Begins the steps of `problem` with [`Self::recreating_step`], unless they have it.
    fn after_recreating(&self, problem: Diagnostic) -> Diagnostic {
        match self.recreating_step() {
            Some(step) if !problem.steps().contains(&step) => {
                problem.with_step_before(step, |_| true)
            }
            _ => problem,
        }
    }

    /// Returns what the slot still owes, with the lost topics that no worker has recorded yet.
    fn owed(&self) -> Option<Owed> {
        Some(Owed {
            lost_topics: self.lost_topics.clone(),
            ..self.server()?.owed.clone()?
        })
    }

    fn topics(&self) -> Result<BTreeMap<&String, Partitions>, &Error> {
        let topics = self.kafka.as_ref()?.topics.iter().map(|(name, topic)| {
            let partitions = topic.partitions;
            let recorded = self
                .server()
                .and_then(|server| server.partition_counts.get(name));
            (
                name,
                Partitions {
                    partitions,
                    placed: *recorded.unwrap_or(&partitions),
                },
            )
        });
        Ok(topics.collect())
    }

    /// Returns the worker's slot metrics if they are recent. They are preferred because the worker
    /// has measured rates over time. A standby worker's are ignored, because it does not know what
    /// Kafka has acknowledged.
    fn worker_slot_metrics(&self) -> Option<&SlotMetrics> {
        let worker = self.worker()?;
        let metrics = worker.slot_sample.as_ref()?;
        // Discard the sample if the slot was dropped or recreated after it was taken.
        let is_gone = |wal_status: &str| matches!(wal_status, "lost" | "missing");
        if let (Ok(server), Some(then)) = (&self.server, &metrics.wal_status)
            && server.sample.wal_status().is_none_or(is_gone) != is_gone(then)
        {
            return None;
        }
        (worker.state != WorkerState::Standby && metrics.age_seconds < FRESH_SECONDS)
            .then_some(metrics)
    }

    /// Returns `None` if the lag is unknown, or the slot is gone.
    fn lag_seconds(&self) -> Option<f64> {
        if self.server().is_some_and(|server| server.sample.is_gone()) {
            return None;
        }
        let reported = self.worker_slot_metrics().and_then(|slot| slot.lag_seconds);
        let estimate = reported.or_else(|| Some(self.server()?.lag()?.as_secs_f64()));
        match self.progress {
            Ok(SlotProgress::Pending(age)) => Some(age.as_secs_f64().max(estimate.unwrap_or(0.0))),
            _ => estimate,
        }
    }

    /// Returns whether the lag has reached `--lag-seconds`, or is unknown.
    fn is_lagging(&self) -> bool {
        self.lag_seconds()
            .is_none_or(|lag| lag >= self.lag_seconds_max)
    }

    /// Estimates the time until the slot's WAL headroom is used up. Returns `None` if there is no
    /// risk or no reliable estimate.
    fn seconds_until_lost(&self) -> Option<f64> {
        // Ignore the worker's report of exhausted headroom if the slot has headroom again.
        let has_headroom = self
            .server()
            .is_some_and(|server| server.headroom > Some(0));
        if let Some(left) = self
            .worker_slot_metrics()
            .and_then(|slot| slot.seconds_until_lost)
            && (left > 0.0 || !has_headroom)
        {
            return Some(left);
        }
        let server = self.server()?;
        // This estimate assumes that the slot stands still.
        let left = server.until_lost()?;
        let advances = server.sample.is_active()
            && matches!(self.progress, Ok(SlotProgress::Advancing))
            && !self.is_stopped(server);
        ((!advances || left.is_zero()) && self.is_lagging()).then_some(left.as_secs_f64())
    }

    fn is_stopped(&self, server: &PostgresStatus) -> bool {
        self.refusal().is_some() || self.blocked_reason(server).is_some()
    }

    /// Returns why the worker has halted or is about to.
    fn refusal(&self) -> Option<(ErrorKind, Diagnostic)> {
        let error = match &self.server {
            Ok(server) if server.recovery.is_some() => return None,
            Ok(PostgresStatus {
                refusal: Some(refusal),
                ..
            }) => refusal,
            // The worker may have been unable to record its refusal in the position row. That does not count
            // while another worker is publishing, or after a handback, which the worker has yet to notice.
            Ok(server) if !server.sample.is_active() && server.phase != Some(Returned) => {
                let worker = self.worker()?;
                let refusal = Refusal::from_name(worker.refusal.as_ref()?).unwrap_or(Refusal::Gap);
                &Error::refusal(refusal, worker.diagnostic.clone())
            }
            Err(e) if matches!(e.kind, ErrorKind::Refusal(_)) => e,
            _ => return None,
        };
        Some((error.kind, error.diagnostic()))
    }

    /// Describes what happens when the headroom is used up, and a slot that has none left. Without a
    /// server-side limit, which is assumed for an unknown slot, only the configured budget is exceeded.
    fn limit(&self) -> (&'static str, &'static str) {
        const OVER_BUDGET: &str = "observe.wal_budget_bytes is exceeded";
        match self.server().and_then(PostgresStatus::slot) {
            Some(slot) if slot.safe_wal_bytes.is_none() => (OVER_BUDGET, OVER_BUDGET),
            _ => (
                "the slot is invalidated",
                "the slot has no WAL headroom left",
            ),
        }
    }

    /// Describes [`Self::seconds_until_lost`] if it is below `max`. Zero is not an estimate: it means
    /// that the limit has already been reached.
    fn time_left(&self, max: f64) -> Option<String> {
        let left = self.seconds_until_lost().filter(|left| *left < max)?;
        let (event, reached) = self.limit();
        Some(if left > 0.0 {
            format!("{} until {event} at the current WAL rate", seconds(left))
        } else {
            reached.to_owned()
        })
    }

    /// Summarizes everything. The advice is for whatever has determined the level.
    fn summary(&self) -> Headline {
        let mut summary = match self.publishing() {
            Ok(summary) => summary,
            Err(failure) => Headline::new(failure.level, failure.line(), failure.advice()),
        };
        for alarm in self.alarms() {
            if let Some(remark) = alarm.remark {
                summary.line += &format!("; {remark}");
            }
            if summary.level == Fine && alarm.level != Fine {
                let steps = alarm.diagnostic.steps();
                summary.level = alarm.level;
                summary.advice = alarm.runbook.map(|runbook| Advice::new(steps, runbook));
            }
        }
        summary
    }

    /// Returns the level and a summary of how events are being published, or why they are not.
    fn publishing(&self) -> Result<Headline, Box<Failure>> {
        if let Ok(server) = &self.server {
            let refusal = server.refusal.as_ref();
            if let Some(progress) = server.recovery {
                if let Err(e) = &self.kafka {
                    let waiting = format!(", and a recovery is in {progress}");
                    return Err(Failure::delay(e.diagnostic(), &waiting));
                }
                let cause = refusal
                    .map(|refusal| format!("; the cause was: {}", refusal.diagnostic().message()))
                    .unwrap_or_default();
                let blocking = server.blocking.as_ref();
                let obstacle = blocking
                    .map(|open| {
                        format!(
                            ", but that waits for an open transaction: {}",
                            open.description
                        )
                    })
                    .unwrap_or_default();
                return Ok(Headline::new(
                    Waiting,
                    format!(
                        "the replication slot is being recovered ({progress}){obstacle}{cause}"
                    ),
                    Advice::recovering(self.config).after_ending(blocking),
                ));
            }
            // The worker waits to try another recovery.
            if let Ok(
                worker @ WorkerStatus {
                    state: WorkerState::Disconnected,
                    recoveries: Some(_),
                    ..
                },
            ) = &self.worker
                && refusal.is_some_and(|refusal| refusal.kind == ErrorKind::Refusal(Refusal::Gap))
            {
                return Err(Failure::delay(worker.diagnostic.clone(), ""));
            }
        }
        if let Some((kind, refusal)) = self.refusal() {
            let lead = match &self.server {
                Ok(server) if server.sample.is_active() => {
                    "the worker will halt at its next check: "
                }
                _ => "publishing is halted: ",
            };
            let mut refusal = refusal.without_advice_to_run("status");
            if self.worker.is_err() && self.server().is_some_and(|it| it.is_refusal_recorded) {
                refusal = refusal.with_step_before(advice::start_after_halt(), Step::gives_up);
            }
            return Err(Box::new(Failure {
                level: Refused,
                lead,
                problem: Problem::of_halt(kind, refusal),
            }));
        }
        let lost = self
            .time_left(ESTIMATE_MAX_SECONDS)
            .map(|left| format!(", {left}"))
            .unwrap_or_default();
        let obstacle = match (&self.server, &self.kafka) {
            (Err(e), _) | (_, Err(e)) if e.kind == ErrorKind::Usage => {
                return Err(Box::new(Failure {
                    level: ConfigError,
                    lead: "",
                    problem: Problem {
                        effect: "a worker cannot start with this configuration".to_owned(),
                        runbook: Some(advice::CONFIGURATION),
                        ..Problem::of_command(e)
                    },
                }));
            }
            (Err(e), _) | (_, Err(e)) => e.diagnostic(),
            (Ok(server), _) if server.phase == Some(Returned) && server.slot().is_none() => {
                let line = "pollers deliver the outbox events: it was handed back to them, so no replication slot is needed";
                return Ok(Headline::fine(line.to_owned()));
            }
            (Ok(server), _) => match self.blocked_reason(server) {
                Some(obstacle) => obstacle,
                None => return Ok(self.lag_summary(server, &lost)),
            },
        };
        let mut failure = Failure::delay(self.after_recreating(obstacle), &lost);
        if self.deleted_topic.is_some() {
            failure.problem.runbook = Some(advice::LOST_TOPIC);
        }
        Err(failure)
    }

    /// Returns why publishing is blocked although PostgreSQL and Kafka both respond.
    fn blocked_reason(&self, server: &PostgresStatus) -> Option<Diagnostic> {
        if let Some(topic) = self.missing_witness {
            let missing = Diagnostic::new(format!("witness topic {topic} does not exist"));
            return Some(missing.run(quote::Command::tailer("init")));
        }
        if let Ok(worker) = &self.worker
            && (worker.state == WorkerState::Blocked
                || (worker.state == WorkerState::Disconnected
                    && (!server.sample.is_active() || server.was_acquired_by(worker))))
        {
            return Some(worker.diagnostic.clone());
        }
        let other = server.sample.foreign_consumer()?;
        Some(Diagnostic::new(format!(
            "the replication slot is in use by {other}, which is not an outbox-tailer worker"
        )))
    }

    /// Returns the level and summary based on lag and on the slot's limits. `lost` is the formatted
    /// time to invalidation.
    fn lag_summary(&self, server: &PostgresStatus, lost: &str) -> Headline {
        let sample = &server.sample;
        let lag = self.lag_seconds();
        let stalled = self.stalled(server);
        // The lag is the server's if the worker has nothing to do although it is behind, while its
        // walsender is busy.
        let activity = if sample.decoding.is_busy
            && self
                .worker()
                .is_some_and(|worker| worker.ready && worker.in_flight_events == 0)
            && lag >= Some(STALLED_AFTER.as_secs_f64().min(self.lag_seconds_max))
        {
            DECODING_OTHER_WAL
        } else {
            stalled.as_deref().unwrap_or("streaming")
        };
        let behind = lag.map_or("lag unknown".to_owned(), |lag| seconds(lag) + " behind");
        let remedy = || match (sample.is_active(), server.phase) {
            (false, Some(Draining)) => Advice::draining(),
            (false, _) => Advice::no_worker(),
            _ if stalled.is_some() && activity != DECODING_OTHER_WAL => Advice::stalled(),
            _ => Advice::lag(),
        };
        let has_server_limit = server
            .slot()
            .is_some_and(|slot| slot.safe_wal_bytes.is_some());
        let time_left = self.time_left(LOST_SOON_SECONDS);
        let blocking = server.blocking.as_ref();
        // A slot that is not being read releases no WAL when a transaction ends.
        let cause = blocking.or(server.retaining.as_ref().filter(|_| stalled.is_none()));
        let danger = match (server.phase, sample.wal_status()) {
            (Some(Returning | Returned), _) => Some((
                held_back().to_string(),
                Advice::new(held_back().steps(), advice::HANDBACK),
            )),
            (_, Some("unreserved")) => Some((
                "the slot has exceeded max_slot_wal_keep_size, and the next checkpoint may remove WAL that it still needs".to_owned(),
                remedy().with_unreserved_slot().after_ending(cause),
            )),
            _ => time_left.map(|left| (left, remedy().with_little_headroom(has_server_limit).after_ending(cause))),
        };
        if let Some((danger, advice)) = danger {
            return Headline::new(Lagging, format!("{danger}; {behind}, {activity}"), advice);
        }
        // Every worker restart leaves the slot inactive briefly, so warn only after half of the timeout.
        if let Some((left, timeout)) = sample.until_idle_timeout().zip(sample.idle_timeout)
            && left < timeout / 2
            && left.as_secs_f64() < LOST_SOON_SECONDS
        {
            let when = if left.is_zero() {
                "at its next checkpoint"
            } else {
                &format!("in {}", duration(left))
            };
            return Headline::new(
                Lagging,
                format!(
                    "PostgreSQL will invalidate the slot {when} because it is inactive (idle_replication_slot_timeout); start a worker"
                ),
                remedy(),
            );
        }
        // Without a worker, the lag stays zero until WAL is written, so the time of inactivity counts too.
        let inactive = server
            .slot()
            .and_then(|slot| slot.inactive)
            .filter(|_| !sample.is_active());
        if self.is_lagging()
            || inactive.is_some_and(|time| time.as_secs_f64() >= self.lag_seconds_max)
        {
            let left = bytes(sample.unconfirmed_bytes().unwrap_or(0));
            return Headline::new(
                Lagging,
                format!("{behind}, {left} of WAL unconfirmed, {activity}{lost}"),
                remedy().after_ending(blocking),
            );
        }
        match (&server.altered, &stalled, &self.progress) {
            (Some(altered), ..) => {
                let mut advice = Advice::new(altered.diagnostic().steps(), advice::NOT_READY);
                // A worker that is checking the WAL does not have the slot yet.
                if !sample.is_active() && self.worker.is_err() {
                    advice.steps.splice(..0, Advice::no_worker().steps);
                }
                Headline::new(Waiting, altered.line(), advice)
            }
            (_, None, _) => Headline::fine(format!("{activity}, {behind}")),
            (.., Ok(SlotProgress::Pending(_))) => {
                Headline::new(Waiting, format!("events are pending, {activity}"), remedy())
            }
            _ => Headline::new(Waiting, activity.to_owned(), remedy()),
        }
    }

    /// Returns why publishing has stalled or cannot be verified, or `None` if the slot is advancing.
    fn stalled(&self, server: &PostgresStatus) -> Option<String> {
        let is_inactive = !server.sample.is_active();
        let intervals = &self.config.worker;
        let was_confirmed_lately = server.sample.row.as_ref().is_some_and(|row| {
            row.updated_at.elapsed().unwrap_or_default() < intervals.idle_interval + STALLED_AFTER
                && server.slot().and_then(|slot| slot.confirmed) >= Some(row.confirmed)
        });
        Some(
            match (&self.progress, self.worker().map(|worker| worker.state)) {
                _ if is_inactive && server.phase == Some(Draining) => {
                    "the cutover is waiting for the pollers to deliver their remaining rows"
                        .to_owned()
                }
                _ if is_inactive => format!(
                    "no worker has been connected to the slot for {}",
                    server.inactivity()
                ),
                (_, Some(state @ (WorkerState::Starting | WorkerState::Stopping))) => {
                    format!("the worker is {state}")
                }
                (Ok(SlotProgress::Advancing), _) => return None,
                _ if self.worker_is_frozen => {
                    "the worker accepts HTTP connections but does not respond".to_owned()
                }
                (Ok(SlotProgress::Pending(age)), _)
                    if *age >= intervals.position_interval + STALLED_AFTER =>
                {
                    format!(
                        "a worker is connected to the slot but has left an event unconfirmed for {}",
                        duration(*age)
                    )
                }
                (Err(e), _) if !was_confirmed_lately => {
                    format!(
                        "a worker is connected to the slot, but its progress could not be determined: {}",
                        e.line()
                    )
                }
                _ => return None,
            },
        )
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::config::{Overrides, parse};
    use crate::setup::open_transactions::OpenTransaction;

    const KEEPS_UP: u64 = 2_999_000;

    fn summarize(server: PostgresStatus, worker: Value) -> (StatusLevel, String) {
        probed(server, worker, Ok(SlotProgress::Advancing))
    }

    /// Returns the level and the line, and checks that every level but `Fine` has a step and a link.
    fn probed(
        server: PostgresStatus,
        worker: Value,
        progress: Result<SlotProgress>,
    ) -> (StatusLevel, String) {
        inspect(server, worker, progress, |report| {
            let Headline { level, line, .. } = report.summary();
            let screen = report.to_string();
            let (head, _) = screen.split_once("\n\n").unwrap();
            for label in ["\n  fix     1. ", "\n  runbook docs/"] {
                assert_eq!(head.contains(label), level != Fine, "{screen}");
            }
            (level, line)
        })
    }

    fn inspect<T>(
        server: PostgresStatus,
        worker: Value,
        progress: Result<SlotProgress>,
        read: impl FnOnce(StatusReport<'_>) -> T,
    ) -> T {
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
        let server = Ok(server);
        read(StatusReport {
            config: &config,
            lag_seconds_max: 60.0,
            worker: own_worker(status, &server),
            server,
            kafka: Ok(kafka),
            worker_is_frozen: false,
            progress,
            failover_risks: Vec::new(),
            missing_witness: None,
            lost_topics: BTreeSet::new(),
            losses: Vec::new(),
            deleted_topic: None,
            unrepairable: None,
            pass_cost: None,
        })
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
    fn the_limit_is_raised_before_a_worker_is_started_if_the_slot_is_unreserved() {
        let mut server = query::tests::server(KEEPS_UP, None);
        server.sample.slot.as_mut().unwrap().wal_status = Some("unreserved".to_owned());
        inspect(server, Value::Null, Ok(SlotProgress::Idle), |report| {
            let Advice { steps, runbook } = report.summary().advice.unwrap();
            assert!(steps[0].text().contains("raise max_slot_wal_keep_size"));
            assert!(steps[1].text().starts_with("start a worker"));
            assert!(runbook.ends_with("outboxslotunreserved"));
        });
    }

    #[test]
    fn ending_a_transaction_comes_first_only_if_it_is_the_cause() {
        let comes_first = |wal_status: &str, pid, is_blocking| {
            let mut server = query::tests::server(KEEPS_UP, pid);
            server.sample.slot.as_mut().unwrap().wal_status = Some(wal_status.to_owned());
            server.retaining = Some(OpenTransaction::default());
            server.blocking = bool::then(is_blocking, OpenTransaction::default);
            let mut worker = sampled("streaming", 3, 90);
            worker["slot_sample"]["seconds_until_lost"] = json!(86_400.0);
            inspect(server, worker, Ok(SlotProgress::Advancing), |report| {
                report.summary().advice.unwrap().steps[0] == OpenTransaction::default().step()
            })
        };
        assert!(comes_first("unreserved", Some(1), false));
        assert!(!comes_first("unreserved", None, false));
        assert!(!comes_first("reserved", Some(1), false));
        assert!(comes_first("reserved", Some(1), true));
    }

    #[test]
    fn a_lost_topic_has_its_own_link_except_in_an_outage() {
        let server = query::tests::server(KEEPS_UP, Some(1));
        inspect(
            server,
            Value::Null,
            Ok(SlotProgress::Advancing),
            |mut report| {
                let link = |report: &StatusReport<'_>| report.summary().advice.unwrap().runbook;
                let loss = lost_topics::describe(&[], "orders");
                report.lost_topics.insert("orders".to_owned());
                report.losses.push(loss);
                assert_eq!(link(&report), advice::LOST_TOPIC);
                assert_eq!(report.to_string().matches("\n  fix ").count(), 1);
                report.kafka = Err(Error::transient("unavailable"));
                assert_eq!(link(&report), OUTAGE_RUNBOOK);
                report.deleted_topic = Some("orders".to_owned());
                assert_eq!(link(&report), advice::LOST_TOPIC);
            },
        );
    }

    #[test]
    fn lost_commits_are_shown_without_changing_the_level() {
        let mut worker = sampled("streaming", 3, 0);
        worker["lost_commits"] = json!(Diagnostic::new("commits are lost"));
        let (level, line) = summarize(query::tests::server(KEEPS_UP, Some(1)), worker);
        assert!(
            level == Fine && line.ends_with("; commits are lost"),
            "{line}"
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
            server.headroom = server.sample.headroom_bytes(None);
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
        let steps = json!([{ "text": hint, "command": "outbox-tailer status" }]);
        let blocked = json!({ "state": "blocked", "reason": format!("stuck; {hint}"), "message": "stuck", "hint": hint, "steps": steps });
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
    fn a_running_recovery_is_shown_and_no_second_one_is_advised() {
        let mut server = query::tests::server(KEEPS_UP, None);
        server.recovery = Some(RecoveryProgress::default());
        let halt = Diagnostic::new("the slot is gone").run(quote::Command::tailer("recover"));
        let mut worker = json!(halt);
        (worker["state"], worker["refusal"]) = (json!("refused"), json!("gap"));
        inspect(server, worker, Ok(SlotProgress::Idle), |report| {
            let screen = report.to_string();
            assert!(
                screen.contains("being recovered (phase 1 of 6, "),
                "{screen}"
            );
            assert!(!screen.contains("outbox-tailer recover"), "{screen}");
            assert_eq!(report.summary().level, Waiting);
        });
    }

    #[test]
    fn only_the_faults_of_a_streaming_worker_are_shown_and_they_leave_the_level() {
        let faults = |ready: bool, severity: &str, name: &str| {
            let mut server = query::tests::server(KEEPS_UP, Some(1));
            server.sample.row.as_mut().unwrap().instance = Some("/1".to_owned());
            let mut worker = sampled("streaming", 3, 0);
            worker["ready"] = json!(ready);
            worker["findings"] = json!([{ "severity": severity, "name": name, "found": "x" }]);
            inspect(server, worker, Ok(SlotProgress::Advancing), |report| {
                assert_eq!(report.summary().level, Fine);
                report.alarms().len()
            })
        };
        assert_eq!(faults(true, "fault", "privileges"), 1);
        assert_eq!(faults(false, "fault", "privileges"), 0);
        assert_eq!(faults(true, "warning", "privileges"), 0);
        assert_eq!(faults(true, "fault", "postgres_unreachable"), 0);
    }

    #[test]
    fn an_unfinished_cutover_gets_no_unconditional_advice_to_start_a_worker() {
        let advice = |phase| {
            let mut server = query::tests::server(KEEPS_UP, None);
            server.phase = phase;
            inspect(server, Value::Null, Ok(SlotProgress::Idle), |report| {
                let steps = report.summary().advice.unwrap().steps;
                let about_workers = steps.iter().find(|step| step.text().contains("worker"));
                about_workers.unwrap().text().to_owned()
            })
        };
        assert!(advice(None).starts_with("start a worker"));
        let step = advice(Some(Draining));
        let (warned, otherwise) = step.split_once("; otherwise ").expect(&step);
        assert!(warned.starts_with("if cutover has warned") && warned.contains("start no worker"));
        assert!(otherwise.contains("a worker running"), "{step}");
    }

    #[test]
    fn a_missing_slot_is_fine_after_a_handback() {
        let mut server = query::tests::server(KEEPS_UP, None);
        (server.sample.slot, server.phase) = (None, Some(Returned));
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
