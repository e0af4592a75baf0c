//! What needs an operator's attention, whether or not events are being published.

use super::advice;
use super::headline::StatusLevel::{self, Fine, Incomplete, Waiting};
use crate::core::plural::{counted, counted_as};
use crate::core::{Diagnostic, Step, quote::Command};
use crate::error::Destructive;
use crate::state::rows::ownership;
use crate::state::rows::ownership::OwnershipPhase::{Returned, Returning};
use crate::state::tables;
use crate::status::facts::Facts;

pub(crate) struct Alarm {
    /// The name under `problems` in JSON.
    pub name: &'static str,
    /// The level to which it lowers `Fine`.
    pub level: StatusLevel,
    /// What the summary says about it.
    pub remark: Option<String>,
    pub diagnostic: Diagnostic,
    /// Its section in the manual, which it must have unless `level` is `Fine`.
    pub runbook: Option<&'static str>,
}

/// Returns the alarms, the most urgent first.
pub(super) fn find(facts: &Facts<'_>) -> Vec<Alarm> {
    // All of it comes from PostgreSQL, or is reported only for a slot that exists.
    let Ok(server) = &facts.server else {
        return Vec::new();
    };
    let mut alarms = Vec::new();
    let mut add = |name, level, remark, diagnostic, runbook| {
        alarms.push(Alarm {
            name,
            level,
            remark,
            diagnostic,
            runbook,
        });
    };
    if matches!(server.phase, Some(Returning | Returned)) && server.slot().is_some() {
        // The summary begins with it.
        add("handback", Fine, None, ownership::held_back(), None);
    }
    if let Some(table) = server.failing_tables.first() {
        let remark = Some(table.message().to_owned());
        add(
            "updates_fail",
            Waiting,
            remark,
            table.clone(),
            Some(advice::UPDATES_FAIL),
        );
    }
    if let Some(unstreamed) = tables::describe_unstreamed(&server.unstreamed_tables) {
        add(
            "unstreamed_tables",
            Waiting,
            Some(unstreamed.to_string()),
            unstreamed,
            Some(advice::UNSTREAMED_TABLES),
        );
    }
    if let count @ 1.. = server.parked_events() {
        let parked = parked(count);
        let remark = format!(
            "{}, run `outbox-tailer parked` for details",
            parked.message()
        );
        add(
            "parked",
            Incomplete,
            Some(remark),
            parked,
            Some(advice::PARKED),
        );
    }
    let mut remark = lost_topics_remark(facts);
    for loss in &facts.losses {
        add(
            "lost_topic",
            Incomplete,
            remark.take(),
            facts.after_recreating(loss.clone()),
            Some(advice::LOST_TOPIC),
        );
    }
    if let Some(problem) = &facts.unverified {
        add(
            "unverified",
            Incomplete,
            Some(problem.message().to_owned()),
            problem.clone(),
            Some(advice::UNVERIFIED),
        );
    }
    // While UPDATE statements fail, that alarm has the same cause and the more urgent steps.
    if let Some(warning) = server
        .missing_updates
        .as_ref()
        .filter(|_| server.failing_tables.is_empty())
    {
        let remark = Some(warning.message().to_owned());
        add(
            "updates_missing",
            Fine,
            remark,
            warning.clone(),
            Some(advice::UPDATES_MISSING),
        );
    }
    let faults = facts.worker().map(|it| it.faults()).unwrap_or_default();
    let count = counted(faults.len(), "fault");
    let mut remark = Some(format!("the worker has found {count} in its setup"));
    for fault in faults {
        add("setup", Fine, remark.take(), fault, Some(advice::FAULTS));
    }
    if let Some(found) = facts.worker().and_then(|it| it.lost_commits.as_ref()) {
        let remark = found.message().to_owned();
        add(
            "lost_commits",
            Fine,
            Some(remark),
            found.clone(),
            Some(advice::LOST_COMMITS),
        );
    }
    if let Some(risk) = facts.failover_risks.first() {
        let lost = format!("a failover to {} may lose the slot", risk.host);
        let check = Step::run(Command::tailer("check")).followed_by(" for details");
        let remark = format!("{lost}, {}", check.text());
        add(
            "failover",
            Fine,
            Some(remark),
            Diagnostic::new(lost).with_step(check),
            None,
        );
    }
    if let Some(found) = &server.not_streamed {
        add("not_streamed", Fine, None, found.clone(), None);
    }
    if let Some(found) = facts.worker().and_then(|it| it.pool_failure.as_ref()) {
        let remark = found.message().to_owned();
        add("one_producer", Fine, Some(remark), found.clone(), None);
    }
    if let Some(found) = facts.worker().and_then(|it| it.trace_failure.as_ref()) {
        let remark = found.message().to_owned();
        add("traces", Fine, Some(remark), found.clone(), None);
    }
    if let Some(found) = &server.retention_too_long {
        let remark = found.message().to_owned();
        add(
            "retention_too_long",
            Fine,
            Some(remark),
            found.clone(),
            None,
        );
    }
    if let Some(found) = &server.never_pruned {
        let remark = found.message().to_owned();
        add("never_pruned", Fine, Some(remark), found.clone(), None);
    }
    alarms
}

fn lost_topics_remark(facts: &Facts<'_>) -> Option<String> {
    let topic = facts.lost_topics.first()?;
    let which = match facts.lost_topics.len() - 1 {
        0 => "has",
        more => &format!("and {more} more have"),
    };
    Some(format!(
        "topic {topic} {which} lost acknowledged events, so their outbox rows are not pruned"
    ))
}

fn parked(count: u64) -> Diagnostic {
    let lead = "fix the cause that `outbox-tailer parked` shows, and run";
    Diagnostic::new(counted_as(count, "event is parked", "events are parked"))
        .with_step(Step::with(lead, Command::tailer("parked --retry")))
        .with_step(Destructive::GiveUpParked.step("or, as a last resort"))
}
