//! Renders the status as JSON.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Serialize, Serializer, ser::Error as _};

use super::facts::postgres::PostgresStatus;
use super::facts::{Facts, topics::Partitions};
use super::verdict::Verdict;
use super::verdict::headline::StatusLevel::{ConfigError, Refused};
use crate::check::slot::FailoverRisk;
use crate::core::{Diagnostic, Step};
use crate::error::{Error, ErrorKind, Result};
use crate::recovery::RecoveryProgress;
use crate::state::rows::{pruning::PruningStatus, verification::VerificationStatus};
use crate::state::slot::{position::PositionView, recovery::PastRecovery};
use crate::state::undelivered::owed::Owed;
use crate::worker::observe::unix_seconds;
use crate::worker_status::WorkerStatus;

/// Returns the document on one line.
pub(crate) fn render(facts: &Facts<'_>, verdict: &Verdict) -> Result<String> {
    let failed = |e| Error::bug("could not serialize the status as JSON").with_source(e);
    Ok(serde_json::to_string(&Document::of(facts, verdict)).map_err(failed)? + "\n")
}

/// The output of `status --json`. What a server has not reported is null.
#[derive(Serialize)]
struct Document<'a> {
    status: String,
    summary: &'a str,
    steps: Option<&'a [Step]>,
    runbook: Option<&'static str>,
    runbook_url: Option<String>,
    slot: Option<Slot<'a>>,
    position: Option<Position<'a>>,
    refusal: Option<Halt>,
    problems: Vec<NamedProblem>,
    recovery: Option<RecoveryProgress>,
    last_automatic_recovery: Option<&'a PastRecovery>,
    owed: Option<Owed>,
    parked_events: Option<u64>,
    dead_letters: Option<u64>,
    not_streamed_events: Option<u64>,
    not_streamed_is_exact: Option<bool>,
    unstreamed_tables: Option<&'a [String]>,
    dropped_tables: Option<&'a [String]>,
    topics: Option<BTreeMap<&'a String, Partitions>>,
    lost_topics: &'a BTreeSet<String>,
    verification: Option<&'a VerificationStatus>,
    verification_interval_seconds: Option<u64>,
    verification_cost: Option<Diagnostic>,
    pruning: Option<&'a PruningStatus>,
    worker: Option<Worker<'a>>,
    standbys: &'a [FailoverRisk],
    errors: Errors,
}

impl<'a> Document<'a> {
    fn of(facts: &'a Facts<'_>, verdict: &'a Verdict) -> Self {
        let advice = verdict.advice.as_ref();
        let runbook = advice.map(|advice| advice.runbook);
        let server = facts.server();
        let row = server.and_then(|server| server.sample.row.as_ref());
        let owed = facts.owed();
        let not_streamed = owed.as_ref().map(|owed| owed.not_streamed);
        Document {
            status: verdict.level.to_string(),
            summary: &verdict.line,
            steps: advice.map(|advice| advice.steps.as_slice()),
            runbook,
            runbook_url: facts.config.observe.runbook_link(runbook),
            slot: server.map(|server| Slot::of(facts, server)),
            position: row.map(Position::of),
            refusal: Halt::of(facts),
            problems: problems(verdict),
            recovery: facts.recovery(),
            last_automatic_recovery: server.and_then(|server| server.last_recovery.as_ref()),
            owed,
            parked_events: server.map(PostgresStatus::parked_events),
            dead_letters: server.and_then(|server| server.dead_letters),
            not_streamed_events: not_streamed.map(|count| count.events),
            not_streamed_is_exact: not_streamed.map(|count| count.is_exact),
            unstreamed_tables: server.map(|server| server.unstreamed_tables.as_slice()),
            dropped_tables: server.map(|server| server.dropped_tables.as_slice()),
            topics: facts.topics().ok(),
            lost_topics: &facts.lost_topics,
            verification: server.and_then(|server| server.verification.as_ref()),
            verification_interval_seconds: facts.pass_interval_seconds(),
            verification_cost: facts.pass_cost_note(),
            pruning: server.and_then(|server| server.pruning.as_ref()),
            worker: facts.worker().map(Worker),
            standbys: &facts.failover_risks,
            errors: Errors {
                postgres: facts.server.as_ref().err().map(Error::line),
                kafka: facts.kafka.as_ref().err().map(Error::line),
                worker: facts.worker.as_ref().err().map(Error::line),
            },
        }
    }
}

#[derive(Serialize)]
struct Slot<'a> {
    name: &'a str,
    wal_status: Option<&'a str>,
    active_pid: Option<i32>,
    unconfirmed_bytes: Option<u64>,
    retained_bytes: Option<u64>,
    lag_seconds: Option<f64>,
    headroom_bytes: Option<u64>,
    seconds_until_lost: Option<f64>,
    seconds_until_idle_timeout: Option<f64>,
}

impl<'a> Slot<'a> {
    fn of(facts: &'a Facts<'_>, server: &'a PostgresStatus) -> Self {
        let sample = &server.sample;
        Slot {
            name: &facts.config.postgres.slot,
            wal_status: sample.wal_status(),
            active_pid: server.slot().and_then(|slot| slot.active_pid),
            unconfirmed_bytes: sample.unconfirmed_bytes(),
            retained_bytes: sample.retained_bytes(),
            lag_seconds: facts.lag_seconds(),
            headroom_bytes: server.headroom,
            seconds_until_lost: facts.seconds_until_lost(),
            seconds_until_idle_timeout: sample.until_idle_timeout().map(|left| left.as_secs_f64()),
        }
    }
}

/// The position row, with its times in Unix seconds.
#[derive(Serialize)]
struct Position<'a> {
    lsn: String,
    committed_at: Option<f64>,
    updated_at: f64,
    instance: Option<&'a str>,
    epoch: i64,
}

impl<'a> Position<'a> {
    fn of(row: &'a PositionView) -> Self {
        Position {
            lsn: row.confirmed.to_string(),
            committed_at: row.committed_at.map(unix_seconds),
            updated_at: unix_seconds(row.updated_at),
            instance: row.instance.as_deref(),
            epoch: row.epoch,
        }
    }
}

#[derive(Serialize)]
struct Halt {
    kind: &'static str,
    diagnostic: Diagnostic,
}

impl Halt {
    fn of(facts: &Facts<'_>) -> Option<Self> {
        let (ErrorKind::Refusal(refusal), diagnostic) = facts.refusal()? else {
            return None;
        };
        let kind = refusal.name();
        Some(Halt { kind, diagnostic })
    }
}

#[derive(Serialize)]
struct NamedProblem {
    name: &'static str,
    #[serde(flatten)]
    diagnostic: Diagnostic,
}

/// Returns why no events are being published, and then the alarms.
fn problems(verdict: &Verdict) -> Vec<NamedProblem> {
    let named = |name, diagnostic: &Diagnostic| NamedProblem {
        name,
        diagnostic: diagnostic.clone().printable(),
    };
    let failure = verdict.failure.iter().map(|failure| {
        let name = match failure.level {
            Refused => "halt",
            ConfigError => "configuration",
            _ => "outage",
        };
        named(name, &failure.diagnostic)
    });
    let alarms = verdict.alarms.iter();
    let alarms = alarms.map(|alarm| named(alarm.name, &alarm.diagnostic));
    failure.chain(alarms).collect()
}

/// The worker's `/status.json`, without the keys that only the status page needs.
struct Worker<'a>(&'a WorkerStatus);

impl Serialize for Worker<'_> {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let mut status = serde_json::to_value(self.0).map_err(S::Error::custom)?;
        if let Some(keys) = status.as_object_mut() {
            keys.retain(|name, _| name != "history" && name != "last_events");
        }
        status.serialize(to)
    }
}

/// Why each source of facts has not responded.
#[derive(Serialize)]
struct Errors {
    postgres: Option<String>,
    kafka: Option<String>,
    worker: Option<String>,
}
