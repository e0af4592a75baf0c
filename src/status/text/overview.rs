//! The lines under the headline: the lag, what is owed, and whatever else needs attention.

use super::screen::Screen;
use crate::core::plural::counted_as;
use crate::output::{bytes, seconds};
use crate::state::undelivered::owed::Owed;
use crate::status::facts::Facts;
use crate::status::facts::postgres::{PostgresStatus, duration};
use crate::status::verdict::Verdict;
use crate::worker_status::WorkerStatus;

pub(super) fn show(facts: &Facts<'_>, verdict: &Verdict, screen: &mut Screen) {
    // The line of a halt that an earlier release has recorded can lack its commands.
    if let Some((_, refusal)) = facts.refusal()
        && screen.is_one_line
    {
        for step in refusal.steps() {
            if let Some(command) = step.command()
                && !refusal.line().contains(step.text())
            {
                screen.line("run", command);
            }
        }
    }
    if let Err(e) = &facts.kafka {
        screen.problem("kafka", &e.diagnostic());
    }
    let server = match &facts.server {
        Ok(server) => server,
        Err(e) => return screen.problem("postgres", &e.diagnostic()),
    };
    if server.sample.wal_status().is_some() && !server.sample.is_gone() {
        show_retained(facts, server, screen);
    }
    if let Some(owed) = facts.owed().filter(|owed| !owed.is_empty()) {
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
    for alarm in &verdict.alarms {
        screen.alarm(alarm);
    }
    for risk in &facts.failover_risks {
        screen.line("failover", format!("{}: {}", risk.host, risk.found));
        screen.more(&risk.fix);
    }
    if let Some(change) = &server.topic_change {
        screen.problem("warning", change);
    }
    // These fail too while nothing is published, for the headline's reason.
    if verdict.failure.is_none() {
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
    if let Some(worker) = facts.worker() {
        show_warnings(worker, screen);
    }
}

/// Adds the lines about lag, retained WAL and headroom.
fn show_retained(facts: &Facts<'_>, server: &PostgresStatus, screen: &mut Screen) {
    let sample = &server.sample;
    let lag = facts
        .lag_seconds()
        .filter(|lag| *lag > 0.0 || facts.progress.is_ok());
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
    let (event, reached) = facts.limit();
    match server.headroom {
        None => screen.more(
            "WAL retention is unlimited and can fill the disk (max_slot_wal_keep_size is -1)",
        ),
        Some(0) => screen.more(reached),
        Some(left) => {
            let time = facts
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
        screen.more(format!(
            "PostgreSQL will invalidate the inactive slot in {} (idle_replication_slot_timeout)",
            duration(left)
        ));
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
        if count > 0 {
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
