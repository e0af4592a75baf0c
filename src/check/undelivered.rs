//! Reports the events that are parked, left out or unverified, and whether the worker could recover
//! those of a lost slot by itself.

use std::time::Duration;

use tokio::time::timeout;

use super::kinds::{Fault, Note, Warning};
use super::{grants::Purpose, server::Server};
use crate::config::WitnessConfig;
use crate::core::{Diagnostic, Step, plural::counted_as, quote::Command, step::Role};
use crate::error::{ErrorKind, Result};
use crate::kafka::workarounds::watchdog::reading;
use crate::outbox::order::ORDER_HINT;
use crate::outbox::reused_ids::numbered_tables;
use crate::outbox::topic::{ReadStart, TopicReader};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::prune::wraparound;
use crate::state::privileges;
use crate::state::rows::deletes::unexplained_deletes;
use crate::state::rows::verification;
use crate::state::rows::watermark;
use crate::state::slot::position::PositionRow;
use crate::state::slot::recovery::RecoveryFacts;
use crate::state::undelivered::{not_streamed, quarantine};
use crate::verification::advice;

const REMOVE_CAUSE: &str = "remove the cause, after which the worker continues by itself";
const READ_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn check(server: &Server, purpose: Purpose) -> Result<()> {
    let Server {
        config, findings, ..
    } = server;
    let (client, slot) = (&server.sql.client, &config.postgres.slot);
    if let parked @ 1.. = quarantine::count_parked(client, slot).await? {
        let found = Diagnostic::new(counted_as(parked, "event is", "events are") + " parked")
            .with_detail(
                "an unpublishable event is held back together with all later events of its key",
            )
            .with_step(Step::run(Command::tailer("parked")).followed_by(" to see the cause"))
            .with_step(Step::with(
                "fix it, then run",
                Command::tailer("parked --retry"),
            ));
        findings.explain(
            Warning::Parked,
            &found,
            "an operator's decision on the parked events",
        );
    }

    // This is only a note: an operator has chosen to leave these events out, or Debezium has published them.
    let count = not_streamed::count(client, slot).await?;
    if let Some(found) = not_streamed::describe(client, &config.postgres, count).await {
        let mut found = advice::revise_not_streamed(config, found).await;
        if found.steps().is_empty() {
            found = found.with_hint("docs/operations.md#rows-that-were-never-streamed");
        }
        let needed = "nothing, if these events were delivered in another way or are not wanted";
        findings.explain(Note::NotStreamed, &found, needed);
    }

    if purpose == Purpose::Run
        && let Some(found) = watermark::check_age(client, config).await?
    {
        let needed = "rows that are less than 2^32 transactions old";
        findings.explain(Note::NeverPruned, &found, needed);
    }
    if matches!(purpose, Purpose::Run | Purpose::Prune)
        && let Some(found) = wraparound::check_configured(client, config).await?
    {
        let needed = "a retention in which the server uses fewer than 2^32 transaction ids";
        findings.explain(Warning::RetentionTooLong, &found, needed);
    }

    let row = verification::read(client, slot).await?;
    let status = row.map(|row| row.status);
    if let Some(status) = &status
        && let Some(problem) = advice::describe_unverified(config, status).await
    {
        findings.explain(
            Warning::UnverifiedEvents,
            &problem,
            "a record in Kafka for each event, or an operator's decision",
        );
    }
    let prunes = match purpose {
        Purpose::Run => config.prune.retention.is_some(),
        _ => purpose == Purpose::Prune,
    };
    if prunes && !config.prune.verify {
        findings.add(
            Note::VerificationOff,
            "prune deletes rows without proof that their records are in the topic, because prune.verify is false",
            "nothing, if you can afford to lose an event that the stream has missed",
            "remove that setting",
        );
    }
    let needs_proof = prunes && config.prune.verify;
    let mut obstacles = Vec::new();
    // The command needs no privileges if a worker runs the passes.
    if needs_proof && !config.verifies() {
        let denied = privileges::require_to_verify(client).await.err();
        obstacles.extend(denied.map(|e| e.diagnostic()));
    }
    if let Some(failure) = status
        .and_then(|status| status.failure)
        .filter(|_| config.verifies())
    {
        let failure = format!("the current verification pass is not complete: {failure}");
        obstacles.push(Diagnostic::new(failure).with_hint(REMOVE_CAUSE));
    }
    if needs_proof && let Some(other) = verification::slot_without_passes(client, slot).await? {
        obstacles.push(verification::describe_slot_without_passes(&other));
    }
    for mut obstacle in obstacles {
        if needs_proof {
            obstacle = verification::or_prune_without_proof(obstacle);
        }
        let needed = "complete passes, because prune deletes only proven rows";
        findings.explain(Warning::VerificationDelayed, &obstacle, needed);
    }
    Ok(())
}

/// Reports each thing that could make an automatic recovery decline, or else notes that there is none.
/// `row` is `None` before `init`. [`super::grants`] checks the privileges.
pub(super) async fn automatic_recovery(
    server: &Server,
    now: &Descriptor,
    row: Option<&PositionRow>,
    unordered: &[String],
    has_kafka: bool,
) -> Result<()> {
    let Server {
        config, findings, ..
    } = server;
    let client = &server.sql.client;
    let needed = "a setup in which the worker can recover by itself; until then, an operator must repair a lost slot with `outbox-tailer recover`";
    let earlier_findings = findings.list().len();
    if let Some(refusal) = row.and_then(|row| row.refusal.as_ref())
        && refusal.is_declined()
    {
        findings.explain(
            Fault::RecoveryDeclined,
            &refusal.error().diagnostic(),
            needed,
        );
    }
    if !config.prefixes.is_empty() {
        findings.add(
            Warning::RecoveryUnavailable,
            "an [[outbox]] has a prefix: automatic recovery declines, because it cannot recover logical decoding messages",
            needed,
            "publish the prefix through a slot of its own, or turn recover.automatic off",
        );
    }
    let oids = Vec::from_iter(server.tables(now).into_iter().map(|(_, oid)| oid));
    if let Some(tables) = some_of(unordered) {
        findings.add(Warning::RecoveryOrder, format!(
            "no column reliably orders the events of each key in {tables}: automatic recovery declines if a key has several missing events"
        ), needed, ORDER_HINT);
    }
    let facts = match row {
        Some(_) => Some(RecoveryFacts::read(client, config).await?),
        None => None,
    };
    let may_be_pruned = |_| facts.as_ref().is_some_and(|facts| facts.may_be_pruned);
    let position = row.map(|row| row.confirmed);
    if let Some(deletes) =
        unexplained_deletes(client, config, &oids, position, may_be_pruned).await?
    {
        let oids = Vec::from_iter(deletes.lasting.iter().map(u32::to_string)).join(",");
        // `init` stores the count with which a stream begins.
        let step = match (oids.is_empty(), row) {
            (false, Some(_)) => Step::sql(&format!("SELECT pg_stat_reset_single_table_counters(t) FROM unnest('{{{oids}}}'::oid[]) t; -- as a superuser, once nothing but prune deletes rows")).by(Role::Superuser),
            _ => Step::new("let nothing but prune delete rows; earlier deletes no longer count once the worker has passed its next watermark"),
        };
        let problem = format!("{deletes}: automatic recovery would decline");
        findings.add(Warning::RecoveryDeletes, problem, needed, step);
    }
    match facts {
        Some(RecoveryFacts {
            database: Some(name),
            ..
        }) if name != server.database => findings.add(
            Warning::RecoveryUnavailable,
            format!(
                "the position row was created in database {name}, so this database counts as a copy"
            ),
            needed,
            Step::with("when the slot is lost, run", Command::tailer("recover"))
                .followed_by(" once"),
        ),
        Some(facts) if facts.started >= config.recover.max_per_day => findings.add(
            Warning::RecoveryUnavailable,
            counted_as(
                facts.started,
                "automatic recovery has",
                "automatic recoveries have",
            ) + " started in the last 24 hours, and recover.max_per_day allows no more",
            needed,
            "find out what drops or invalidates the slot",
        ),
        _ => {}
    }
    if config.witness == WitnessConfig::None {
        findings.add(
            Warning::RecoveryWitness,
            "witness.kind is none: a restarted worker would take a restored copy for the original database, and recover from it",
            needed,
            Step::with("remove kind = \"none\" from [witness], and run", Command::tailer("init")),
        );
    }
    // Only a fetch shows that the Read ACL is missing, so an empty topic passes. The Kafka checks report
    // any other failure.
    let topics = config.tables.iter().filter_map(|table| table.topic.fixed());
    let starts = topics
        .map(|topic| (topic.to_owned(), ReadStart::Last(1)))
        .collect();
    let kafka = config.kafka.clone();
    let read = move || TopicReader::new(&kafka)?.read(&starts, |_| {}, |_, e| Err(e));
    if has_kafka
        && let Ok(Ok(Err(e))) = timeout(READ_TIMEOUT, reading("reads the topics", read)).await
        && e.kind == ErrorKind::Usage
    {
        findings.explain(Warning::RecoveryRead, &e.diagnostic(), needed);
    }
    if findings.list().len() == earlier_findings {
        let numbered = numbered_tables(client, config).await?;
        let mut found = "the worker will recover a lost slot by itself".to_owned();
        if let Some(tables) = some_of(&Vec::from_iter(numbered.iter().map(|table| table.name()))) {
            found += &format!(
                ", except after a failover that loses published events, because the ids of {tables} could then be issued again"
            );
        }
        findings.add(
            Note::AutomaticRecovery,
            found,
            "that only prune deletes outbox rows; for the worker, SELECT on the outbox tables and their id sequences, SELECT on outbox_tailer.not_streamed, INSERT on outbox_tailer.audit, TEMPORARY on the database, and the Read ACL on the topics",
            "docs/operations.md#automatic-recovery",
        );
    }
    Ok(())
}

fn some_of(tables: &[String]) -> Option<String> {
    Some(match tables.split_first()? {
        (only, []) => format!("table {only}"),
        (first, rest) => format!("table {first} and {} more", rest.len()),
    })
}
