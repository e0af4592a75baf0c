//! Formats the status as text and as JSON.

use std::fmt::{Display, Write as _};
use std::io::IsTerminal as _;
use std::time::{Duration, SystemTime};

use serde_json::{Map, Value, json};

use super::query::PostgresStatus;
use super::{StatusLevel, StatusReport};
use crate::check::standbys::FailoverRisk;
use crate::check::worker::document::WorkerStatus;
use crate::core::plural::{counted, counted_as};
use crate::error::{Error, ErrorKind};
use crate::kafka::ClusterMetadata;
use crate::output::{bytes, seconds, visible};
use crate::state::verification::VerificationStatus;
use crate::state::{lost_topics, not_streamed, tables};

impl StatusReport<'_> {
    pub(super) fn document(&self) -> Value {
        let (level, summary) = self.summary();
        let server = self.server();
        let sample = server.map(|server| &server.sample);
        let budget = self.config.observe.wal_budget_bytes;
        let slot = sample.map(|sample| {
            json!({
                "name": self.config.postgres.slot,
                "wal_status": sample.wal_status(),
                "active_pid": sample.slot.as_ref().and_then(|slot| slot.active_pid),
                "unconfirmed_bytes": sample.unconfirmed_bytes(),
                "retained_bytes": sample.retained_bytes(),
                "lag_seconds": self.lag_seconds(),
                "headroom_bytes": sample.headroom_bytes(budget),
                "seconds_until_lost": self.seconds_until_lost(),
                "seconds_until_idle_timeout": sample.until_idle_timeout().map(|left| left.as_secs_f64()),
            })
        });
        let since_1970 = |at: SystemTime| {
            at.duration_since(SystemTime::UNIX_EPOCH)
                .unwrap_or_default()
                .as_secs_f64()
        };
        let position = sample.and_then(|sample| sample.row.as_ref()).map(|row| {
            json!({
                "lsn": row.confirmed.to_string(),
                "committed_at": row.committed_at.map(since_1970),
                "updated_at": since_1970(row.updated_at),
                "instance": row.instance,
                "epoch": row.epoch,
            })
        });
        let refusal = self.refusal().and_then(|e| match e.kind {
            ErrorKind::Refusal(refusal) => {
                Some(json!({ "kind": refusal.name(), "message": e.line(), "diagnostic": e.diagnostic() }))
            }
            _ => None,
        });
        let topic = |(name, partitions, placed): (&str, i32, i32)| {
            (
                name.to_owned(),
                json!({ "partitions": partitions, "placed": placed }),
            )
        };
        let topics = self
            .kafka
            .as_ref()
            .ok()
            .map(|kafka| self.topics(kafka).map(topic).collect::<Map<_, _>>());
        let mut worker = self.worker.as_ref().ok().map(|worker| json!(worker));
        if let Some(Value::Object(worker)) = &mut worker {
            worker.retain(|name, _| name != "history" && name != "last_events"); // only the status page needs these
        }
        let danger = |danger: &FailoverRisk| json!({ "host": danger.host, "found": danger.problem, "fix": danger.fix });
        let dangers: Vec<Value> = self.failover_risks.iter().map(danger).collect();
        let not_streamed = server.and_then(|server| server.not_streamed);
        let error = |error: Option<&Error>| error.map(Error::line);
        json!({
            "status": level.name(),
            "summary": summary,
            "slot": slot,
            "position": position,
            "refusal": refusal,
            "recovering": server.map(|server| server.is_recovering),
            "last_automatic_recovery": server.and_then(|server| server.last_recovery.as_ref()),
            "parked_events": server.map(|server| server.parked),
            "not_streamed_events": not_streamed.map(|count| count.events),
            "not_streamed_is_exact": not_streamed.map(|count| count.is_exact),
            "unstreamed_tables": server.map(|server| &server.unstreamed_tables),
            "dropped_tables": server.map(|server| &server.dropped_tables),
            "topics": topics,
            "lost_topics": self.lost_topics,
            "verification": self.verification(),
            "worker": worker,
            "standbys": dangers,
            "errors": {
                "postgres": error(self.server.as_ref().err()),
                "kafka": error(self.kafka.as_ref().err()),
                "worker": error(self.worker.as_ref().err()),
            },
        })
    }

    /// Returns each topic's name, its current partition count, and the count that the partitioner
    /// uses.
    fn topics<'a>(
        &'a self,
        kafka: &'a ClusterMetadata,
    ) -> impl Iterator<Item = (&'a str, i32, i32)> {
        let placed = self.server().map(|server| &server.partition_counts);
        kafka.topics.iter().map(move |(name, facts)| {
            let placed = placed.and_then(|placed| placed.get(name)).copied();
            (
                name.as_str(),
                facts.partitions,
                placed.unwrap_or(facts.partitions),
            )
        })
    }

    pub(super) fn screen(&self) -> String {
        let (level, summary) = self.summary();
        let mut screen = Screen(format!("{}: {}\n\n", colored(level), visible(&summary)));
        // A refusal recorded by an earlier release has no hint, so print its commands separately.
        if let Some(refusal) = self
            .refusal()
            .map(Error::diagnostic)
            .filter(|refusal| refusal.hint().is_none())
        {
            refusal
                .commands()
                .iter()
                .for_each(|command| screen.line("run", command));
        }
        match &self.server {
            Ok(server) => self.show_server(server, &mut screen),
            Err(e) => screen.line("postgres", e.line()),
        }
        match &self.kafka {
            Ok(kafka) => self.show_topics(kafka, &mut screen),
            Err(e) => screen.line("kafka", e.line()),
        }
        for topic in &self.lost_topics {
            let entries = Vec::from_iter(self.config.entries().cloned());
            screen.line("kafka", lost_topics::describe(&entries, topic));
        }
        if let Some(verification) = self.verification() {
            show_verification(verification, &mut screen);
        }
        match &self.worker {
            Ok(worker) => show_worker(worker, &mut screen),
            Err(e) => screen.line("worker", e.line()),
        }
        for danger in &self.failover_risks {
            screen.line("standby", format!("{}: {}", danger.host, danger.problem));
            screen.line("", &danger.fix);
        }
        screen.0
    }

    fn show_server(&self, server: &PostgresStatus, screen: &mut Screen) {
        let sample = &server.sample;
        let Some(wal_status) = sample.wal_status() else {
            return screen.line(
                "slot",
                "none (not needed while pollers deliver the outbox events)",
            );
        };
        let holder = match (
            sample.slot.as_ref().and_then(|slot| slot.active_pid),
            server.inactivity(),
        ) {
            (Some(pid), _) => format!("active (walsender PID {pid})"),
            (None, away) => {
                format!(
                    "inactive for {}",
                    away.map_or("?".to_owned(), |away| away.to_string())
                )
            }
        };
        screen.line(
            "slot",
            format!("{}, {wal_status}, {holder}", self.config.postgres.slot),
        );
        if !sample.is_gone() {
            self.show_retained(server, screen);
        }
        let Some(row) = &sample.row else {
            return screen.line("position", "none");
        };
        let since = |at: SystemTime| ago(sample.at.duration_since(at).unwrap_or_default());
        // The row has no commit time after `init` or `recover`, whatever was published before.
        let event = row.committed_at.map(|at| {
            format!(
                ", the last event before this LSN was committed {} ago",
                since(at)
            )
        });
        screen.line(
            "position",
            format!("{}{}", row.confirmed, event.unwrap_or_default()),
        );
        let taken = match &row.instance {
            Some(instance) => {
                format!(
                    "the last worker to acquire the slot was {}, epoch {}",
                    visible(instance),
                    row.epoch
                )
            }
            None => "no worker has acquired the slot yet".to_owned(),
        };
        screen.line(
            "",
            format!("updated {} ago; {taken}", since(row.updated_at)),
        );
        if let Some(last) = &server.last_recovery {
            let at = SystemTime::UNIX_EPOCH + Duration::from_secs_f64(last.at.max(0.0));
            let events = counted(last.published, "event");
            let line = format!(
                "recovered automatically {} ago, publishing {events}",
                since(at)
            );
            screen.line("recovery", line);
            screen.line("", &last.cause);
        }
        if !server.dropped_tables.is_empty() {
            let names = tables::list(&server.dropped_tables);
            screen.line("dropped", format!("{names}; the worker forgets a table when none of its events is pending or parked"));
        }
        if let Some(count) = server.not_streamed.filter(|count| count.events > 0) {
            screen.line("left out", count);
            screen.line("", not_streamed::HINT);
        }
    }

    /// Adds the lines about lag, retained WAL and headroom.
    fn show_retained(&self, server: &PostgresStatus, screen: &mut Screen) {
        let sample = &server.sample;
        let size = |n: Option<u64>| n.map_or("?".to_owned(), bytes);
        let lag = self
            .lag_seconds()
            .filter(|lag| *lag > 0.0 || self.progress.is_ok())
            .map_or("?".to_owned(), seconds);
        let unconfirmed = size(sample.unconfirmed_bytes());
        let retained = size(sample.retained_bytes());
        screen.line(
            "",
            format!("{lag} behind, {unconfirmed} unconfirmed, {retained} retained"),
        );
        match sample.headroom_bytes(self.config.observe.wal_budget_bytes) {
            None => screen.line(
                "",
                "WAL retention is unlimited and can fill the disk (max_slot_wal_keep_size is -1)",
            ),
            Some(0) => screen.line("", self.limit_reached()),
            Some(left) => {
                let left = bytes(left);
                let lost = self.seconds_until_lost();
                let lost = lost.map_or(String::new(), |s| {
                    format!(", {} at the current WAL rate", seconds(s))
                });
                screen.line(
                    "",
                    format!("{left} more WAL until {}{lost}", self.limit_description()),
                );
            }
        }
        if let Some(left) = sample.until_idle_timeout() {
            screen
                .line("", format!("PostgreSQL will invalidate the inactive slot in {} (idle_replication_slot_timeout)", ago(left)));
        }
    }

    fn show_topics(&self, kafka: &ClusterMetadata, screen: &mut Screen) {
        for (name, partitions, placed) in self.topics(kafka) {
            let grown = if placed == partitions {
                String::new()
            } else {
                format!(", of which the partitioner uses {placed}")
            };
            screen.line(
                "kafka",
                format!("topic {name}, {}{grown}", counted(partitions, "partition")),
            );
        }
        let Ok(server) = &self.server else { return };
        let used = server.partition_counts.keys();
        let routed = Vec::from_iter(
            used.filter(|topic| !kafka.topics.contains_key(*topic))
                .cloned(),
        );
        if !routed.is_empty() {
            let (count, names) = (routed.len(), tables::list(&routed));
            screen.line(
                "kafka",
                format!("topics chosen by column values so far: {count} ({names})"),
            );
        }
    }
}

fn show_verification(status: &VerificationStatus, screen: &mut Screen) {
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs_f64();
    let progress = status
        .verified_until
        .map_or("no pass is complete yet".to_owned(), |until| {
            let compared = counted(status.compared_events, "event");
            format!(
                "compared {compared} with Kafka, up to {} ago",
                seconds((now - until).max(0.0))
            )
        });
    screen.line("verify", progress);
    if status.nothing_to_compare {
        screen.line(
            "",
            "there is nothing to compare, because the rows are deleted before a pass reads them",
        );
    }
    if let Some(failure) = &status.failure {
        screen.line("", format!("the current pass is not complete: {failure}"));
    }
    if let Some(problem) = status.problem() {
        screen.line("", problem);
    }
}

fn show_worker(worker: &WorkerStatus, screen: &mut Screen) {
    let state = worker.state.name().replace('_', " ");
    screen.line(
        "worker",
        format!(
            "{}, {state} for {}",
            worker.instance,
            seconds(worker.since_seconds)
        ),
    );
    if !worker.diagnostic.message().is_empty() {
        screen.line("", &worker.diagnostic);
    }
    // The first point is taken at the start, before any event.
    let last = worker.history.iter().skip(1).next_back();
    let rate = last.map_or(String::new(), |point| {
        format!("{:.1} events/s, ", point.events_per_second)
    });
    let time = |ms: f64| {
        if ms < 1000.0 {
            format!("{ms:.1} ms")
        } else {
            seconds(ms / 1000.0)
        }
    };
    // Workers of earlier releases report latency only since their start, which is not shown because
    // it may be outdated.
    let recent = &worker.recent_latency_ms;
    let from_commit = match (
        recent.p50.map(time),
        recent.p99.map(time),
        recent.seconds.map(seconds),
    ) {
        (Some(p50), Some(p99), Some(within)) => {
            format!(
                ", commit-to-acknowledgement latency {p50} (p50), {p99} (p99) in the last {within}"
            )
        }
        _ => String::new(),
    };
    screen.line(
        "",
        format!("{rate}{} in flight{from_commit}", worker.in_flight_events),
    );
    for (count, noun, outcome) in [
        (worker.left_to_pollers, "event", "left to the pollers"),
        (
            worker.unexpanded_payloads,
            "payload",
            "published as a string instead of expanded",
        ),
        (
            worker.ambiguous_objects,
            "object",
            "published as one of several fitting branches of an Avro union",
        ),
        (
            worker.non_transactional_messages,
            "non-transactional message",
            "not published",
        ),
    ] {
        if let Some(count @ 1..) = count {
            let subject = counted_as(count, &format!("{noun} was"), &format!("{noun}s were"));
            screen.line("", format!("{subject} {outcome}; see the worker's log"));
        }
    }
    for hazard in worker.hazards.values() {
        screen.line("warning", hazard);
    }
    // `check` also examines Kafka and runs later, so a count would differ from its own.
    if !worker.findings.is_empty() {
        screen.line(
            "",
            "the worker has found problems; run `outbox-tailer check` for details",
        );
    }
}

fn ago(time: Duration) -> String {
    seconds(time.as_secs_f64())
}

struct Screen(String);

impl Screen {
    fn line(&mut self, label: &str, text: impl Display) {
        let text = text.to_string();
        let text = visible(&text);
        let is_repeated =
            text.len() > 60 && self.0.lines().take(1).any(|first| first.contains(&*text));
        let text = if is_repeated { "see above" } else { &text };
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "{label:<10}{text}");
    }
}

fn colored(level: StatusLevel) -> String {
    let word = match level {
        StatusLevel::Incomplete => "incomplete",
        _ => level.name(),
    };
    let word = word.to_uppercase();
    let colour = match level {
        StatusLevel::Fine => 32,
        StatusLevel::Incomplete | StatusLevel::Waiting | StatusLevel::Lagging => 33,
        StatusLevel::Unreachable | StatusLevel::Refused | StatusLevel::ConfigError => 31,
    };
    let paints = std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none();
    if paints {
        format!("\x1b[1;{colour}m{word}\x1b[0m")
    } else {
        word
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_rate_is_shown_only_once_it_was_measured() {
        let shown = |rates: &[f64]| {
            let history: Vec<Value> = rates
                .iter()
                .map(|rate| json!({ "events_per_second": rate }))
                .collect();
            let mut screen = Screen(String::new());
            show_worker(
                &serde_json::from_value(json!({ "history": history })).unwrap(),
                &mut screen,
            );
            screen.0
        };
        assert!(!shown(&[]).contains("events/s") && !shown(&[0.0]).contains("events/s"));
        assert!(shown(&[0.0, 35.0]).contains("35.0 events/s, 0 in flight"));
    }
}
