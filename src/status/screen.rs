//! Formats the status as text: first the verdict, the lag and what needs attention, and then the details.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io::IsTerminal as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use strum::VariantArray as _;

use super::StatusLevel::{Fine, Incomplete, Lagging, Waiting};
use super::query::{PostgresStatus, duration};
use super::{Headline, Partitions, StatusReport, advice::Advice, alarms::Alarm};
use crate::check::worker::{Quantiles, WorkerStatus};
use crate::cli::terminal::problem::{self, Fix};
use crate::config::manual_location;
use crate::core::plural::{counted, counted_as};
use crate::core::{Diagnostic, Step};
use crate::output::{bytes, seconds, visible};
use crate::state::rows::pruning::{KeepReason, PruningStatus};
use crate::state::rows::verification::VerificationStatus;
use crate::state::tables;
use crate::state::undelivered::owed::Owed;
use crate::worker::observe::unix_seconds;

/// The worker measures its rate every five seconds, while PostgreSQL answers.
const RATE_LIFETIME_SECONDS: f64 = 7.0;

impl Display for StatusReport<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Headline {
            level,
            line,
            advice,
        } = self.summary();
        let mut word = level.to_string().to_uppercase();
        if std::io::stdout().is_terminal() && std::env::var_os("NO_COLOR").is_none() {
            let color = match level {
                Fine => 32,
                Incomplete | Waiting | Lagging => 33,
                _ => 31,
            };
            word = format!("\x1b[1;{color}m{word}\x1b[0m");
        }
        let failure = self.publishing().err();
        let screen = &mut Screen::default();
        let has_failed = failure.is_some();
        match failure {
            Some(mut failure) if !problem::is_one_line() => {
                screen.headline = failure.problem.diagnostic.to_string();
                let fallback = failure.fallback_step();
                failure.problem.diagnostic = failure.problem.diagnostic.with_steps(fallback);
                writeln!(f, "{word}: {}{}", failure.lead, failure.problem)?;
            }
            _ => {
                writeln!(f, "{word}: {}", visible(&line))?;
                screen.headline = line;
                if let Some(advice) = &advice
                    && !problem::is_one_line()
                {
                    let fix = Diagnostic::default().with_steps(advice.steps.clone());
                    let runbook = problem::runbook(advice.runbook);
                    writeln!(f, "{}  runbook {runbook}", Fix(&fix))?;
                    screen.headline_steps.clone_from(&advice.steps);
                }
                writeln!(f)?;
            }
        }
        self.show_overview(has_failed, screen);
        if let Some(advice) = &advice
            && problem::is_one_line()
        {
            screen.remaining_advice(advice);
        }
        if !screen.text.is_empty() {
            screen.text.push('\n');
        }
        screen.text += "Details\n";
        self.show_details(screen);
        let sections = self.alarms().into_iter().filter_map(|alarm| alarm.runbook);
        let mut sections = sections.chain(advice.map(|advice| advice.runbook));
        if sections.any(|section| self.config.observe.runbook_link(Some(section)).is_none()) {
            screen.line("manual", format!("docs/ is in {}", manual_location()));
        }
        f.write_str(&screen.text)
    }
}

impl StatusReport<'_> {
    /// Adds the lag, what is owed, and whatever needs attention besides the headline.
    fn show_overview(&self, has_failed: bool, screen: &mut Screen) {
        // A halt that an earlier release has recorded has no hint, so print its commands separately.
        if let Some((_, refusal)) = self.refusal()
            && refusal.hint().is_none()
            && problem::is_one_line()
        {
            for command in refusal.commands() {
                screen.line("run", command);
            }
        }
        if let Err(e) = &self.kafka {
            screen.problem("kafka", &e.diagnostic());
        }
        let server = match &self.server {
            Ok(server) => server,
            Err(e) => return screen.problem("postgres", &e.diagnostic()),
        };
        if server.sample.wal_status().is_some() && !server.sample.is_gone() {
            self.show_retained(server, screen);
        }
        if let Some(owed) = self.owed().filter(|owed| !owed.is_empty()) {
            show_owed(&owed, screen);
        }
        if let Some(count @ 1..) = server.dead_letters {
            let replaced = counted_as(
                count,
                "event was replaced by a dead letter",
                "events were replaced by dead letters",
            );
            let them = if count == 1 { "it" } else { "them" };
            screen.line(
                "rejected",
                format!("{replaced}; `outbox-tailer parked` shows why, and how to publish {them}"),
            );
        }
        for alarm in self.alarms() {
            screen.alarm(&alarm);
        }
        for risk in &self.failover_risks {
            screen.line("failover", format!("{}: {}", risk.host, risk.found));
            screen.more(&risk.fix);
        }
        if let Some(change) = &server.topic_change {
            screen.problem("warning", change);
        }
        // These fail too while nothing is published, for the headline's reason.
        if !has_failed {
            if let Some(why) = server
                .verification
                .as_ref()
                .and_then(|it| it.failure.as_ref())
            {
                screen.line("verify", format!("the current pass is not complete: {why}"));
            }
            if let Some(why) = server.pruning.as_ref().and_then(|it| it.failure.as_ref()) {
                screen.line("prune", format!("the last attempt has failed: {why}"));
            }
        }
        if let Some(status) = &server.pruning {
            show_unchecked_pruning(status, screen);
        }
        if let Some(worker) = self.worker() {
            show_warnings(worker, screen);
        }
    }

    /// Adds the LSNs, process ids, past recoveries and counts, none of which is urgent.
    fn show_details(&self, screen: &mut Screen) {
        if let Some(server) = self.server() {
            self.show_server(server, screen);
            if let Some(status) = &server.verification {
                show_verification(status, screen);
            }
            if let Some(cost) = &self.pass_cost {
                screen.problem("note", cost);
            }
            if let Some(status) = &server.pruning {
                show_pruning(status, screen);
            }
        }
        if let Ok(topics) = self.topics() {
            self.show_topics(topics, screen);
        }
        match &self.worker {
            Ok(worker) => show_worker(worker, screen),
            Err(e) => screen.line("worker", e.line()),
        }
    }

    fn show_server(&self, server: &PostgresStatus, screen: &mut Screen) {
        let sample = &server.sample;
        let Some(wal_status) = sample.wal_status() else {
            return screen.line(
                "slot",
                "none (not needed while pollers deliver the outbox events)",
            );
        };
        let activity = match server.slot().map(|slot| slot.active_pid) {
            Some(Some(pid)) => format!(", active (walsender PID {pid})"),
            Some(None) => format!(", inactive for {}", server.inactivity()),
            None => String::new(),
        };
        screen.line(
            "slot",
            format!("{}, {wal_status}{activity}", self.config.postgres.slot),
        );
        let Some(row) = &sample.row else {
            return screen.line("position", "none");
        };
        let age = |time| duration(server.age(time));
        let mut position = row.confirmed.to_string();
        if !sample.is_gone() {
            position += ", where a worker would resume";
        }
        // The row has no commit time after `init` or `recover`, whatever was published before.
        if let Some(at) = row.committed_at {
            position += &format!("; the last event before it was committed {} ago", age(at));
        }
        screen.line("position", position);
        let taken = match &row.instance {
            Some(instance) => &format!("the last worker to acquire the slot was {instance}"),
            None => "no worker has acquired the slot yet",
        };
        screen.more(format!("updated {} ago; {taken}", age(row.updated_at)));
        if let Some(last) = &server.last_recovery {
            let age = age(UNIX_EPOCH + Duration::from_secs_f64(last.at.max(0.0)));
            let events = counted(last.published, "event");
            screen.line(
                "recovery",
                format!("recovered automatically {age} ago, publishing {events}"),
            );
            screen.more(format!("the cause was: {}", last.cause));
        }
        if !server.dropped_tables.is_empty() {
            let names = tables::list(&server.dropped_tables);
            screen.line(
                "dropped",
                names + "; the worker forgets a table when none of its events is pending or parked",
            );
        }
    }

    /// Adds the lines about lag, retained WAL and headroom.
    fn show_retained(&self, server: &PostgresStatus, screen: &mut Screen) {
        let sample = &server.sample;
        let lag = self
            .lag_seconds()
            .filter(|lag| *lag > 0.0 || self.progress.is_ok());
        let [lag, unconfirmed, retained] = [
            lag.map(seconds),
            sample.unconfirmed_bytes().map(bytes),
            sample.retained_bytes().map(bytes),
        ]
        .map(|text| text.unwrap_or("?".to_owned()));
        screen.line(
            "lag",
            format!("{lag} behind, {unconfirmed} unconfirmed, {retained} retained"),
        );
        let (event, reached) = self.limit();
        match server.headroom {
            None => screen.more(
                "WAL retention is unlimited and can fill the disk (max_slot_wal_keep_size is -1)",
            ),
            Some(0) => screen.more(reached),
            Some(left) => {
                let time = self
                    .seconds_until_lost()
                    .map(|left| format!(", {} at the current WAL rate", seconds(left)));
                screen.more(format!(
                    "{} more WAL until {event}{}",
                    bytes(left),
                    time.unwrap_or_default()
                ));
            }
        }
        if let Some(left) = sample.until_idle_timeout() {
            screen.more(format!("PostgreSQL will invalidate the inactive slot in {} (idle_replication_slot_timeout)", duration(left)));
        }
    }

    fn show_topics(&self, topics: BTreeMap<&String, Partitions>, screen: &mut Screen) {
        for (name, Partitions { partitions, placed }) in &topics {
            let mut line = format!("topic {name}, {}", counted(partitions, "partition"));
            if placed < partitions {
                line += &format!(", of which the worker uses {placed}");
            } else if placed > partitions {
                line += &format!(" instead of the recorded {placed}");
            }
            screen.line("kafka", line);
        }
        let used = self
            .server
            .iter()
            .flat_map(|server| server.partition_counts.keys());
        let routed = Vec::from_iter(used.filter(|topic| !topics.contains_key(topic)).cloned());
        if !routed.is_empty() {
            screen.line(
                "kafka",
                format!(
                    "topics chosen by column values so far: {} ({})",
                    routed.len(),
                    tables::list(&routed)
                ),
            );
        }
    }
}

fn show_owed(owed: &Owed, screen: &mut Screen) {
    screen.line("owed", format!("Kafka might lack: {owed}"));
    if owed.skipped_events > 0 {
        screen.more("a skipped event needs no action; `outbox-tailer backfill --id EVENT_ID --include-skipped` would publish it, late");
    }
    if owed.kept_dead_letters > 0 {
        screen.more(
            "a kept dead letter was too large for its topic; `outbox-tailer parked` lists it",
        );
    }
}

fn show_unchecked_pruning(status: &PruningStatus, screen: &mut Screen) {
    if let Some(why) = &status.unchecked {
        screen.line(
            "prune",
            format!("rows are deleted without comparing them with Kafka: {why}"),
        );
    }
    if status.skipped_backlogs > 0 {
        let backlogs = counted(status.skipped_backlogs, "large backlog");
        screen.line(
            "prune",
            format!("verification has skipped {backlogs}, whose rows are deleted without comparing them with Kafka"),
        );
    }
}

fn show_pruning(status: &PruningStatus, screen: &mut Screen) {
    if let Some(left) = status.begins_in_seconds {
        let why = "when the oldest watermark is older than prune.retention";
        screen.line(
            "prune",
            format!("can begin in {}, {why}", seconds(left as f64)),
        );
    }
    for reason in KeepReason::VARIANTS {
        if let Some(&rows) = status.kept.get(reason.name()) {
            let rows = counted(rows, "old row");
            let why = match reason {
                // Their alarm has the step, if it applies.
                KeepReason::NotStreamed => reason.describe().cause(),
                _ => reason.describe().to_string(),
            };
            screen.line("prune", format!("keeps {rows}: {why}"));
        }
    }
    if status.without_record > 0 {
        let events = counted(status.without_record, "event");
        screen.line(
            "prune",
            format!("no record was found for {events}, which retention, compaction or a later change can explain"),
        );
    }
}

fn show_verification(status: &VerificationStatus, screen: &mut Screen) {
    if let Some(until) = status.verified_until {
        let compared = counted(status.compared_events, "event");
        let age = seconds((unix_seconds(SystemTime::now()) - until).max(0.0));
        screen.line(
            "verify",
            format!("the worker has compared {compared} with Kafka; only those of the last {age} are still to be compared"),
        );
    } else {
        screen.line("verify", "no pass is complete yet");
    }
    if status.nothing_to_compare {
        screen.more(
            "there is nothing to compare, because the rows are deleted before a pass reads them",
        );
    }
}

fn show_worker(worker: &WorkerStatus, screen: &mut Screen) {
    let state = worker.state.to_string().replace('_', " ");
    let sender = worker.sender.as_ref().map(|it| format!(", sender {it}"));
    screen.line(
        "worker",
        format!(
            "{}, {state} for {}{}",
            worker.instance,
            seconds(worker.since_seconds),
            sender.unwrap_or_default()
        ),
    );
    if !screen.headline.contains(worker.diagnostic.message()) {
        screen.more(&worker.diagnostic);
    }
    let mut load = format!("{} in flight", worker.in_flight_events);
    // The first point is taken at the start, before any event.
    let is_current =
        (worker.slot_sample.iter()).any(|sample| sample.age_seconds < RATE_LIFETIME_SECONDS);
    if worker.ready
        && is_current
        && let Some(point) = worker.history.iter().skip(1).next_back()
    {
        load = format!("{:.1} events/s, {load}", point.events_per_second);
    }
    // Workers of earlier releases report latency only since their start, which is not shown because
    // it may be outdated.
    if let Quantiles {
        p50: Some(p50),
        p99: Some(p99),
        seconds: Some(period),
    } = worker.recent_latency_ms
    {
        let [p50, p99] = [p50, p99].map(|ms| {
            if ms < 1000.0 {
                format!("{ms:.1} ms")
            } else {
                seconds(ms / 1000.0)
            }
        });
        load += &format!(
            ", commit-to-acknowledgement latency {p50} (p50), {p99} (p99) in the last {}",
            seconds(period)
        );
    }
    screen.more(load);
    // `check` also examines Kafka and runs later, so a count would differ from its own.
    if !worker.findings.is_empty() {
        screen.more("the worker has findings about its setup, which `outbox-tailer check` shows");
    }
}

fn show_warnings(worker: &WorkerStatus, screen: &mut Screen) {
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
            screen.line(
                "warning",
                format!("{subject} {outcome}; see the worker's log"),
            );
        }
    }
    for hazard in worker.hazards.values() {
        screen.line("warning", hazard);
    }
}

/// The lines below the headline.
#[derive(Default)]
struct Screen {
    headline: String,
    /// The steps that are numbered under the headline.
    headline_steps: Vec<Step>,
    text: String,
}

impl Screen {
    fn line(&mut self, label: &str, text: impl Display) {
        self.text += &format!("{label:<10}{}\n", visible(&text.to_string()));
    }

    /// Adds a problem with its steps, unless the headline has all of that.
    fn problem(&mut self, label: &str, problem: &Diagnostic) {
        if self.headline.contains(&problem.to_string()) {
            return;
        }
        if problem::is_one_line() {
            return self.line(label, problem);
        }
        self.line(label, problem.cause());
        self.text += &Fix(problem).to_string();
    }

    /// Adds an alarm with its steps and its link, unless those are under the headline.
    fn alarm(&mut self, alarm: &Alarm) {
        let found = &alarm.diagnostic;
        if self.headline.contains(&found.to_string()) {
            return;
        }
        if found.steps() == self.headline_steps {
            return self.line("attention", found.cause());
        }
        self.problem("attention", found);
        if let Some(runbook) = alarm.runbook
            && !problem::is_one_line()
        {
            self.text += &format!("  runbook {}\n", problem::runbook(runbook));
        }
    }

    /// Adds a line for each step that is not shown yet, and one for the link.
    fn remaining_advice(&mut self, advice: &Advice) {
        for step in &advice.steps {
            if !self.headline.contains(step.text()) && !self.text.contains(step.text()) {
                self.line("fix", step.text());
            }
        }
        self.text += &format!("runbook   {}\n", problem::runbook(advice.runbook));
    }

    /// Adds a line under the previous label.
    fn more(&mut self, text: impl Display) {
        self.line("", text);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn kept_rows_bring_no_advice_to_backfill() {
        let mut status = PruningStatus::default();
        status
            .kept
            .insert(KeepReason::NotStreamed.name().to_owned(), 2);
        let mut screen = Screen::default();
        show_pruning(&status, &mut screen);
        assert_eq!(screen.text, "prune     keeps 2 old rows: never streamed\n");
    }

    #[test]
    fn a_rate_is_shown_only_if_it_is_current() {
        let shown = |rates: &[f64], ready: bool, age_seconds: u32| {
            let history = Vec::from_iter(
                rates
                    .iter()
                    .map(|rate| json!({ "events_per_second": rate })),
            );
            let worker = json!({ "history": history, "ready": ready, "slot_sample": { "age_seconds": age_seconds } });
            let mut screen = Screen::default();
            show_worker(&serde_json::from_value(worker).unwrap(), &mut screen);
            screen.text
        };
        assert!(shown(&[0.0, 35.0], true, 3).contains("35.0 events/s, 0 in flight"));
        for text in [
            shown(&[], true, 3),
            shown(&[0.0], true, 3),
            shown(&[0.0, 35.0], false, 3),
            shown(&[0.0, 35.0], true, 13),
        ] {
            assert!(!text.contains("events/s"), "{text}");
        }
    }
}
