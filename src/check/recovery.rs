//! Checks beforehand whether the worker would be able to recover a lost slot by itself.
//! [`crate::check::grants`] checks its privileges.

use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::check::finding::{Finding, Severity};
use crate::check::server::InspectedServer;
use crate::config::{Config, WitnessConfig};
use crate::core::Diagnostic;
use crate::core::plural::counted_as;
use crate::error::{ErrorKind, Result};
use crate::outbox::deletes::unexplained_deletes;
use crate::outbox::order::{EventOrder, ORDER_HINT, order_of};
use crate::outbox::reused_ids::numbered_tables;
use crate::outbox::topic::{ReadStart, TopicReader};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::state::position::PositionRow;
use crate::state::recovery::RecoveryFacts;

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const NEEDED: &str = "a worker that can recover a lost slot by itself (recover.automatic)";

/// Returns a finding for each thing that could make an automatic recovery decline, or else a note
/// that there is none. `row` is `None` before `init`.
pub(crate) async fn check(
    server: &InspectedServer<'_>,
    now: &Descriptor,
    row: Option<&PositionRow>,
    has_kafka: bool,
) -> Result<Vec<Finding>> {
    let config = server.config;
    let client = &server.sql.client;
    let mut findings = Vec::new();
    if let Some(refusal) = row.and_then(|row| row.refusal.as_ref())
        && refusal.is_declined()
    {
        let declined = refusal.error().diagnostic();
        findings.push(Finding::of(
            Severity::Fault,
            "recovery_declined",
            &declined,
            NEEDED,
        ));
    }
    if !config.prefixes.is_empty() {
        findings.push(Finding::warning(
            "recovery_unavailable",
            "an [[outbox]] has a prefix: automatic recovery declines, because it cannot recover logical decoding messages",
            NEEDED,
            "publish the prefix through a slot of its own, or turn recover.automatic off",
        ));
    }
    let mut oids = Vec::new();
    let mut unordered = Vec::new();
    for table in &config.tables {
        let Some(found) = now.table(&table.name()) else {
            continue;
        };
        oids.push(found.oid);
        // Another check reports a missing column.
        let order = order_of(client, table, found.oid).await;
        if table.has_key() && matches!(order, Ok(EventOrder::Unknown | EventOrder::Unreliable(..)))
        {
            unordered.push(table.name());
        }
    }
    if !unordered.is_empty() {
        let found = format!(
            "no column reliably orders the events of each key in {}: automatic recovery declines if a key has several missing events",
            some_of(&unordered)
        );
        findings.push(Finding::warning(
            "recovery_order",
            found,
            NEEDED,
            ORDER_HINT,
        ));
    }
    let facts = match row {
        Some(_) => Some(RecoveryFacts::read(client, config).await?),
        None => None,
    };
    if !facts.as_ref().is_some_and(|facts| facts.may_be_pruned) {
        let deletes = unexplained_deletes(client, &oids).await?;
        if let Some(first) = deletes.first() {
            let oids = Vec::from_iter(deletes.iter().map(|found| found.oid.to_string())).join(",");
            let fix = format!(
                "SELECT pg_stat_reset_single_table_counters(t) FROM unnest('{{{oids}}}'::oid[]) t; -- as a superuser, once nothing but prune deletes rows"
            );
            let found = format!("{first}: automatic recovery would decline");
            findings.push(Finding::warning("recovery_deletes", found, NEEDED, fix));
        }
    }
    findings.extend(facts.and_then(|facts| spent(server, &facts)));
    if config.witness == WitnessConfig::None {
        findings.push(Finding::warning(
            "recovery_witness",
            "witness.kind is none: a restarted worker would take a restored copy for the original database, and recover from it",
            NEEDED,
            "remove kind = \"none\" from [witness], and run `outbox-tailer init`",
        ));
    }
    if has_kafka {
        findings.extend(unreadable_topic(config).await);
    }
    if findings.is_empty() {
        findings.push(ready(server).await?);
    }
    Ok(findings)
}

/// Replaces the advice to run `recover` in the findings about a lost slot.
pub(crate) fn advise_waiting(findings: &mut [Finding]) {
    for finding in findings {
        if matches!(finding.name, "slot_missing" | "slot_lost" | "gap") {
            finding.fix =
                "start a worker if none is running: it recovers by itself (recover.automatic)"
                    .to_owned();
            finding.commands.clear();
        }
    }
}

/// Returns a warning if the position row or the recent recoveries rule out another one.
fn spent(server: &InspectedServer<'_>, facts: &RecoveryFacts) -> Option<Finding> {
    let why = match &facts.database {
        Some(name) if *name != server.database => Diagnostic::new(format!(
            "the position row was created in database {name}, so this database counts as a copy"
        ))
        .with_hint("when the slot is lost, run `outbox-tailer recover` once"),
        _ if facts.started >= server.config.recover.max_per_day => Diagnostic::new(format!(
            "{} started in the last 24 hours, and recover.max_per_day allows no more",
            counted_as(
                facts.started,
                "automatic recovery has",
                "automatic recoveries have"
            )
        ))
        .with_hint("find out what drops or invalidates the slot"),
        _ => return None,
    };
    Some(Finding::of(
        Severity::Warning,
        "recovery_unavailable",
        &why,
        NEEDED,
    ))
}

/// Reads the last record of each partition. Only a fetch shows that the Read ACL is missing, so an
/// empty topic passes.
async fn unreadable_topic(config: &Config) -> Option<Finding> {
    let topics = config.tables.iter().filter_map(|table| table.topic.fixed());
    let starts = topics
        .map(|topic| (topic.to_owned(), ReadStart::Last(1)))
        .collect();
    let kafka = config.kafka.clone();
    let read = move || TopicReader::new(&kafka)?.read(&starts, |_| {}, |_, e| Err(e));
    let read = timeout(READ_TIMEOUT, spawn_blocking(read))
        .await
        .ok()?
        .ok()?;
    // The Kafka checks report any other failure.
    let denied = read.err().filter(|e| e.kind == ErrorKind::Usage)?;
    Some(Finding::of(
        Severity::Warning,
        "recovery_read",
        &denied.diagnostic(),
        NEEDED,
    ))
}

async fn ready(server: &InspectedServer<'_>) -> Result<Finding> {
    let numbered = numbered_tables(&server.sql.client, server.config).await?;
    let names = Vec::from_iter(numbered.iter().map(|table| table.name()));
    let except = if names.is_empty() {
        String::new()
    } else {
        format!(
            ", except after a failover that loses published events, because the ids of {} could then be issued again",
            some_of(&names)
        )
    };
    Ok(Finding::new(
        Severity::Note,
        "automatic_recovery",
        format!("the worker will recover a lost slot by itself{except}"),
        "that only prune deletes outbox rows; for the worker, SELECT on the outbox tables and their id sequences, SELECT on outbox_tailer.not_streamed, INSERT on outbox_tailer.audit, TEMPORARY on the database, and the Read ACL on the topics",
        "docs/operations.md#automatic-recovery",
    ))
}

fn some_of(tables: &[String]) -> String {
    match tables {
        [] => String::new(),
        [only] => format!("table {only}"),
        [first, rest @ ..] => format!("table {first} and {} more", rest.len()),
    }
}
