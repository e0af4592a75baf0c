//! Decides what a cutover refuses, checks and changes, without I/O.

#[cfg(test)]
mod tests;

use super::args::CutoverArgs;
use super::facts::{Facts, TableFacts};
use super::{flag_rules, privileges};
use crate::core::Step;
use crate::core::plural::{counted, counted_as};
use crate::core::quote::{self, Command};
use crate::error::{Error, Result};
use crate::setup::errors::handback_unfinished;
use crate::setup::trigger::{CutoverTable, FLAG_VALUES};
use crate::state::rows::ownership::Ownership;
use crate::state::rows::ownership::OwnershipPhase::{Draining, Returning, Streaming};

#[derive(Default)]
pub(super) struct Plan {
    /// If there is any, no check or action runs.
    pub refusals: Vec<Error>,
    /// Warnings and remarks, as they are printed.
    pub notes: Vec<String>,
    /// The tables that have or had pollers.
    pub tables: Vec<CutoverTable>,
    pub checks: Vec<Check>,
    pub actions: Vec<Action>,
}

/// A test that waits, locks a table or asks Kafka. It changes nothing, so a dry run makes it too.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Check {
    /// The pollers finish the rows whose flag is neither pending nor delivered.
    RowsInProgress,
    /// The configured topics exist, or the setup creates them.
    TopicsOfNewStream,
    Topics,
    /// Warns of stored rows whose records Kafka would drop or misread.
    Hazards,
    /// The worker has published the events that precede the rows which bypassed the trigger.
    StreamCaughtUp,
    /// `--drain` would overtake no event that is in the slot or parked.
    DrainOrder,
    /// Warns of the keys in which a poller overtakes the worker.
    OvertakenKeys,
    /// `init` would accept the new stream.
    Setup,
    /// The pending rows can be published.
    PendingEvents,
    Witness,
    /// Creating the slot must wait for these anyway. Waiting first keeps [`Check::Trigger`] from blocking the application.
    OpenTransactions,
    /// The application can insert once the trigger exists.
    Trigger,
    /// Consumers would not notice the takeover, and the pollers will deliver every pending row.
    Takeover,
    /// Prints how the records differ, and refuses nothing: the newest rows are no longer the pollers'.
    Records,
}

/// A step that a real run takes, and a dry run prints.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Action {
    /// Replaces the trigger of the table with this index. No row bypasses it meanwhile, so the cutover LSN stays.
    UpdateTrigger(usize, TriggerUpdate),
    /// Gives the flagged rows their timestamp, before the slot exists and would have to decode those updates.
    SetTimestamps,
    /// Creates the publication, the slot and the position row.
    SetUp,
    /// Prints the conditions that no command can check.
    Caution,
    /// Records the rows of `--leave-unpublished`, and the delivered ones that have no record.
    RecordUnpublished,
    /// Creates the trigger, and moves the cutover LSN to that moment.
    CreateTrigger,
    /// Clears the timestamps that failed attempts have written before the trigger existed. Once a worker has
    /// streamed, such a row is one that an operator has given up.
    ClearFailedAttempts {
        unless_streamed: bool,
    },
    GrantToWorker,
    /// Waits for the pollers or drains their rows, and lets streaming start.
    TakeOver,
    /// Says that the cutover is complete, unless the slot has a gap.
    ReportComplete,
    /// Lets a worker pass the rows that bypassed the trigger, so that a handback can finish.
    UnblockHandback,
}

/// The reason for replacing a trigger that still works.
#[derive(Debug, Clone, Copy, PartialEq, strum::Display)]
pub(super) enum TriggerUpdate {
    #[strum(to_string = " with the values of delayed; keep a poller running for such rows")]
    DelayedValues,
    #[strum(to_string = ", which an earlier release had created")]
    Outdated,
    /// The trigger of an earlier release would overwrite that status.
    #[strum(to_string = ", so that the rows of --leave-unpublished keep their status")]
    LeftRows,
}

impl Plan {
    pub(super) fn new(facts: &Facts, args: &CutoverArgs) -> Self {
        let mut plan = Plan::default();
        let begun = match resumable(facts) {
            Ok(begun) => begun,
            Err(refusal) => {
                plan.refusals.push(refusal);
                return plan;
            }
        };
        // A table that has joined the stream later never had pollers.
        let is_polled =
            |it: &&TableFacts| begun.is_none_or(|begun| begun.columns.contains_key(&it.table.oid));
        let tables = Vec::from_iter(facts.tables.iter().filter(is_polled));
        plan.tables = tables.iter().map(|it| it.table.clone()).collect();
        if begun.is_some_and(|begun| begun.phase == Returning) {
            plan.unblock_handback(facts, args);
            return plan;
        }
        plan.require(refuse_row_filter(facts));
        for table in &tables {
            plan.notes.extend(left_rows(table));
            plan.require(flag_rules::check_delayed(&table.table));
            plan.notes
                .extend(flag_rules::delayed_warnings(&table.table));
        }
        match begun.filter(|_| !facts.is_first()) {
            None => plan.begin(facts, &tables, args),
            Some(begun) => plan.repeat(facts, &tables, begun, args),
        }
        plan
    }

    /// Plans a cutover whose trigger has never existed.
    fn begin(&mut self, facts: &Facts, tables: &[&TableFacts], args: &CutoverArgs) {
        if args.flag.flag.is_none() && !args.no_flag {
            self.require(flag_rules::refuse_previous_flag(
                facts.previous_flag.as_deref(),
            ));
            let likely = tables.iter().filter_map(|it| it.likely_flag.as_ref());
            for column in likely.filter(|_| facts.previous_flag.is_none()) {
                self.notes.push(format!(
                    "warning: if the pollers select pending rows by column {column}, name it with --flag, or every event will be published twice; {FLAG_VALUES}"
                ));
            }
        }
        for TableFacts { table, flag, .. } in tables {
            match flag
                .as_ref()
                .map(|flag| flag_rules::check_values(table, flag))
            {
                Some(Ok(warning)) => self.notes.extend(warning),
                Some(Err(refusal)) => self.refusals.push(refusal),
                None => {}
            }
        }
        self.require_privileges(facts, true, args.drain);

        let is_fresh = !facts.has_slot && facts.row.is_none();
        self.checks
            .extend(self.has_flag().then_some(Check::RowsInProgress));
        self.checks
            .extend([Check::TopicsOfNewStream, Check::Hazards, Check::Setup]);
        self.checks
            .extend(args.drain.then_some(Check::PendingEvents));
        // A real run finds an unusable witness in its first step.
        self.checks.extend(match args.dry_run {
            true => Some(Check::Witness),
            false => is_fresh.then_some(Check::OpenTransactions),
        });
        self.checks.extend([Check::Trigger, Check::Takeover]);

        self.actions
            .extend(self.has_flag().then_some(Action::SetTimestamps));
        self.actions.extend([Action::SetUp, Action::Caution]);
        self.finish(true, false);
    }

    /// Plans a run after the trigger was created. It finishes that cutover, or repairs it after a bypass.
    fn repeat(
        &mut self,
        facts: &Facts,
        tables: &[&TableFacts],
        begun: &Ownership,
        args: &CutoverArgs,
    ) {
        if !args.no_flag && tables.iter().any(|it| it.table.flag.is_none()) {
            // The flag is stored with the trigger, and is lost with it.
            self.require(flag_rules::refuse_previous_flag(
                facts.previous_flag.as_deref(),
            ));
        } else if args.no_flag && self.has_flag() {
            self.notes.push("warning: --no-flag has no effect, because the cutover trigger keeps the flag that it was created with".to_owned());
        }
        self.refusals
            .extend(facts.updates_obstacle.clone().map(Error::usage));
        self.checks.extend([Check::Topics, Check::Hazards]);

        // Even if a poller has since delivered the row that bypassed the trigger, the worker needs a
        // new cutover LSN to get past it.
        let is_intact = !facts.has_halted_at_bypass() && tables.iter().all(|it| it.has_trigger);
        for (at, table) in tables.iter().enumerate().filter(|_| is_intact) {
            self.actions
                .extend(trigger_update(table).map(|why| Action::UpdateTrigger(at, why)));
        }
        let updates_trigger = !self.actions.is_empty();
        let is_streaming = begun.phase == Streaming;
        if is_streaming && is_intact {
            // The cutover LSN must not move under a running worker. That would end its session, and
            // duplicate the events in flight.
            match (facts.bypassing_rows, facts.active_pid) {
                (0, _) => {
                    if updates_trigger {
                        self.require_privileges(facts, true, false);
                    }
                    self.actions
                        .extend([Action::ReportComplete, Action::GrantToWorker]);
                    return;
                }
                (rows, Some(pid)) => self.refusals.push(bypassed_beside_worker(rows, pid)),
                (_, None) => {}
            }
        }
        let needs_trigger = is_streaming || !is_intact;
        self.require_privileges(facts, needs_trigger || updates_trigger, args.drain);
        self.checks
            .extend(is_streaming.then_some(Check::StreamCaughtUp));
        self.checks
            .extend((is_streaming && args.drain).then_some(Check::DrainOrder));
        self.checks
            .extend(needs_trigger.then_some(Check::OvertakenKeys));
        self.checks
            .extend(args.drain.then_some(Check::PendingEvents));
        self.checks.extend(needs_trigger.then_some(Check::Trigger));
        self.checks.push(Check::Records);
        self.finish(needs_trigger, true);
    }

    /// Adds the actions with which every incomplete cutover ends.
    fn finish(&mut self, needs_trigger: bool, is_repeated: bool) {
        let clear = Action::ClearFailedAttempts {
            unless_streamed: is_repeated,
        };
        self.actions.push(Action::RecordUnpublished);
        self.actions
            .extend(needs_trigger.then_some(Action::CreateTrigger));
        self.actions.extend(self.has_flag().then_some(clear));
        self.actions
            .extend([Action::GrantToWorker, Action::TakeOver]);
    }

    fn unblock_handback(&mut self, facts: &Facts, args: &CutoverArgs) {
        self.require_privileges(facts, true, args.drain);
        self.checks.extend(args.drain.then_some(Check::DrainOrder));
        self.checks.push(Check::OvertakenKeys);
        self.actions.push(Action::UnblockHandback);
    }

    fn require_privileges(&mut self, facts: &Facts, changes_triggers: bool, drains: bool) {
        let mut missing = match changes_triggers {
            true => facts.missing.to_change_triggers.clone(),
            false => facts.missing.to_set_up.clone(),
        };
        if drains {
            missing.extend_from_slice(&facts.missing.to_drain);
        }
        self.require(privileges::require(&missing));
    }

    fn require(&mut self, condition: Result<()>) {
        self.refusals.extend(condition.err());
    }

    fn has_flag(&self) -> bool {
        self.tables.iter().any(|table| table.flag.is_some())
    }
}

/// Returns the state of an earlier run that this one continues, and fails if the state rules out a
/// cutover. An unfinished handback does, unless it waits for a worker that has halted at a bypass.
fn resumable(facts: &Facts) -> Result<Option<&Ownership>> {
    let name = &facts.slot_name;
    if let Some(other) = &facts.other_owner {
        return Err(Error::usage(format!(
            "replication slot {other} has already taken over this outbox from its pollers"
        )));
    }
    match &facts.ownership {
        Some(begun) if matches!(begun.phase, Draining | Streaming) => {
            for TableFacts { table, .. } in &facts.tables {
                if let Some(column) = begun.columns.get(&table.oid)
                    && *column != table.column
                {
                    return Err(Error::usage("--column differs from the ownership column with which this cutover was started")
                        .with_hint(format!("use {}", quote::option("--column", column.name()))));
                }
                if facts
                    .row
                    .iter()
                    .all(|row| !row.table_oids.contains(&table.oid))
                {
                    return Err(Error::usage(format!(
                        "replication slot {name} was created without table {}",
                        table.table
                    ))
                    .with_hint(
                        "cut that table over with its own slot, publication and configuration",
                    ));
                }
            }
            Ok(Some(begun))
        }
        Some(begun) if begun.phase == Returning && facts.has_halted_at_bypass() => Ok(Some(begun)),
        Some(begun) if begun.phase == Returning || facts.row.is_some() => {
            Err(handback_unfinished())
        }
        _ if facts.row.is_some() && facts.has_slot => Err(Error::usage(
            "there is nothing to take over from pollers",
        )
        .because(format!(
            "replication slot {name} was created by init and has streamed every new event since"
        ))
        .with_hint("if no pollers deliver this outbox, no cutover is needed")
        .with_step(Step::with(
            "if they do, stop the worker and remove its replication slot with",
            Command::tailer("drop"),
        ))
        .with_hint("then run this command again")),
        _ => Ok(None),
    }
}

fn refuse_row_filter(facts: &Facts) -> Result<()> {
    if !facts.has_row_filter {
        return Ok(());
    }
    Err(Error::usage("cutover does not support postgres.row_filter")
        .because("a single replication slot must take over the whole outbox")
        .with_hint("remove postgres.row_filter and the publication's row filter, and run this command again")
        .with_step(Step::with("once the pollers are gone, run", Command::tailer("cutover --for-good")))
        .with_hint("only then split the outbox with row filters"))
}

fn bypassed_beside_worker(rows: u64, pid: i32) -> Error {
    let events = counted_as(rows, "event is", "events are");
    Error::usage(format!("{events} pending after bypassing the cutover trigger"))
        .because("such rows were inserted while the trigger did not fire, and this command can take them over only while no worker is streaming")
        .with_hint(format!("stop the worker (backend PID {pid}) and run this command again"))
        .with_hint("then start the worker")
}

fn left_rows(facts: &TableFacts) -> Option<String> {
    Some(format!(
        "--leave-unpublished selects {} of table {}",
        counted(facts.left_rows?, "pending event"),
        quote::text(&facts.table.config.name())
    ))
}

fn trigger_update(facts: &TableFacts) -> Option<TriggerUpdate> {
    let table = &facts.table;
    if table.installed_delayed != table.delayed {
        Some(TriggerUpdate::DelayedValues)
    } else if facts.is_trigger_outdated {
        Some(TriggerUpdate::Outdated)
    } else {
        table.leave_with_status().map(|_| TriggerUpdate::LeftRows)
    }
}
