//! The lines under "Details": LSNs, process ids, past recoveries and counts, none of which is urgent.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use strum::VariantArray as _;

use super::screen::Screen;
use crate::core::plural::counted;
use crate::output::seconds;
use crate::state::rows::pruning::{KeepReason, PruningStatus};
use crate::state::rows::verification::VerificationStatus;
use crate::state::tables;
use crate::status::facts::postgres::{PostgresStatus, duration};
use crate::status::facts::{Facts, topics::Partitions};
use crate::worker::observe::unix_seconds;
use crate::worker_status::{Quantiles, WorkerStatus};

/// The worker measures its rate every five seconds, while PostgreSQL answers.
const RATE_LIFETIME_SECONDS: f64 = 7.0;

pub(super) fn show(facts: &Facts<'_>, screen: &mut Screen) {
    if let Some(server) = facts.server() {
        show_server(facts, server, screen);
        if let Some(status) = &server.verification {
            show_verification(facts, status, screen);
        }
        if let Some(cost) = &facts.pass_cost_note() {
            screen.problem("note", cost);
        }
        if let Some(status) = &server.pruning {
            show_pruning(status, screen);
        }
    }
    if let Ok(topics) = facts.topics() {
        show_topics(facts, topics, screen);
    }
    if let Some(sender) = sender(facts) {
        screen.line("sender", sender);
    }
    match &facts.worker {
        Ok(worker) => show_worker(worker, screen),
        Err(e) => screen.line("worker", e.line()),
    }
}

fn show_server(facts: &Facts<'_>, server: &PostgresStatus, screen: &mut Screen) {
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
        format!("{}, {wal_status}{activity}", facts.config.postgres.slot),
    );
    let Some(row) = &sample.row else {
        return screen.line("position", "none");
    };
    let ago = |time| duration(server.age(time));
    let mut position = row.confirmed.to_string();
    if !sample.is_gone() {
        position += ", where a worker would resume";
    }
    // The row has no commit time after `init` or `recover`, whatever was published before.
    if let Some(at) = row.committed_at {
        position += &format!("; the last event before it was committed {} ago", ago(at));
    }
    screen.line("position", position);
    let taken = match &row.instance {
        Some(instance) => &format!("the last worker to acquire the slot was {instance}"),
        None => "no worker has acquired the slot yet",
    };
    screen.more(format!("updated {} ago; {taken}", ago(row.updated_at)));
    if let Some(last) = &server.last_recovery {
        let age = ago(UNIX_EPOCH + Duration::from_secs_f64(last.at.max(0.0)));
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

fn show_topics(facts: &Facts<'_>, topics: BTreeMap<&String, Partitions>, screen: &mut Screen) {
    for (name, Partitions { partitions, placed }) in &topics {
        let mut line = format!("topic {name}, {}", counted(partitions, "partition"));
        if placed < partitions {
            line += &format!(", of which the worker uses {placed}");
        } else if placed > partitions {
            line += &format!(" instead of the recorded {placed}");
        }
        screen.line("kafka", line);
    }
    let used = facts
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
}

fn show_verification(facts: &Facts<'_>, status: &VerificationStatus, screen: &mut Screen) {
    if let Some(until) = status.verified_until {
        let compared = counted(status.compared_events, "event");
        let age = seconds((unix_seconds(facts.at) - until).max(0.0));
        screen.line(
            "verify",
            format!("the worker has compared {compared} with Kafka; only those of the last {age} are still to be compared"),
        );
    } else {
        screen.line("verify", "no pass is complete yet");
    }
    if let Some(pause) = facts.pass_interval_seconds() {
        let pause = seconds(pause as f64);
        screen.more(format!("the interval between passes is {pause}"));
    }
    if status.nothing_to_compare {
        screen.more(
            "there is nothing to compare, because the rows are deleted before a pass reads them",
        );
    }
}

/// Describes the worker's sender, or else the one that this configuration would give it.
fn sender(facts: &Facts<'_>) -> Option<String> {
    match &facts.worker {
        Ok(worker) if !worker.sender.is_empty() => Some(match worker.sender_reason {
            Some(reason) => format!("{}, because {reason}", worker.sender),
            None => worker.sender.clone(),
        }),
        _ => Some(facts.server()?.sender?.to_string()),
    }
}

fn show_worker(worker: &WorkerStatus, screen: &mut Screen) {
    let state = worker.state.to_string().replace('_', " ");
    screen.line(
        "worker",
        format!(
            "{}, {state} for {}",
            worker.instance,
            seconds(worker.since_seconds)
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
    if let Quantiles {
        p50: Some(p50),
        p99: Some(p99),
        seconds: period,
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
