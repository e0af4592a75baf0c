//! Decides what a setup refuses, checks and changes, without I/O.

#[cfg(test)]
mod tests;

use super::errors::slot_in_use;
use super::options::InitOptions;
use super::sources::SourceChanges;
use crate::config::accept::Acceptable;
use crate::config::{Config, TableConfig};
use crate::core::{Step, quote::Command, start_check::Slot};
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::{Descriptor, Rename};
use crate::state::slot::diagnosis::{self, StartProblem};
use crate::state::slot::position::PositionRow;

/// What exists before a setup.
pub(super) struct Facts {
    pub database: String,
    pub slot: Option<Slot>,
    /// Its tables have their new names already.
    pub row: Option<PositionRow>,
    pub renames: Vec<Rename>,
    /// Whether the setup that wrote the position row has finished.
    pub was_completed: bool,
    /// The present definition of the publication and the configured tables.
    pub now: Descriptor,
}

pub(crate) struct Plan {
    pub(super) facts: Facts,
    /// The configured tables that the slot does not stream yet.
    pub(super) new_tables: Vec<TableConfig>,
    /// The changes to a stream that is kept.
    pub changes: SourceChanges,
    pub(super) checks: Vec<Check>,
    pub(super) actions: Vec<Action>,
}

/// A test that reads the rows, other streams or Kafka. It changes nothing.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Check {
    /// No other slot streams a table to the same topic.
    SecondSlot,
    /// The columns of the new tables have types that can be published.
    NewTables,
    /// No new table would share ids with another on its topic.
    SharedIds,
    /// The rows of all tables can be published or left out, as the options say.
    RowsOfAllTables,
    /// The same for the added tables. One that matches a pattern is left out if it fails.
    RowsOfAddedTables,
    /// Not every role can emit the messages of a new prefix.
    NewPrefixes,
    UpdatesOfNewSlot,
    UpdatesOfKeptSlot,
    /// Kafka would create the missing topics.
    NewTopics,
    /// The rows are routed to no more topics than `kafka.topics_max`.
    TopicCount,
}

/// A step that a real run takes, and a dry run prints. They follow the creation of the topics and the schema.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Action {
    /// Drops the slot and the position row.
    StartOver,
    /// Deletes the position row of a setup that was interrupted before it had created the slot.
    ForgetUnfinished,
    /// Creates the publication unless a suitable one exists, the slot and the position row.
    CreateStream,
    /// Creates the position row of a slot that exists.
    AdoptSlot,
    /// Records the new names of renamed tables.
    RenameTables,
    RemoveSources,
    AddTables,
    /// Turns the publication's updates on or off, if that is called for.
    AdjustUpdates,
    AddPrefixes,
    /// Says that the stream was kept, unless a table or a prefix has changed.
    ReportKept,
    /// Completes a setup that was interrupted after it had created the slot.
    FinishInterrupted,
    /// Records the topic settings, and forgets the progress of publishing existing rows.
    RecordTopics,
}

impl Plan {
    /// Fails if the options do not suit the slot, the position row and the publication that exist.
    pub(super) fn new(config: &Config, facts: Facts, args: &InitOptions) -> Result<Self> {
        refuse_options(config, &facts, args)?;
        refuse_state(config, &facts, args)?;
        refuse_publication(config, &facts, args)?;
        let (row, has_slot) = (facts.row.as_ref(), facts.slot.is_some());
        let mut changes = SourceChanges::default();
        let mut actions = match row {
            Some(row) if args.start_over && !args.accept_kafka => {
                row.check_partitioner(config)?;
                vec![Action::StartOver, Action::CreateStream]
            }
            _ if args.start_over => vec![Action::StartOver, Action::CreateStream],
            None if has_slot => vec![Action::AdoptSlot, Action::AdjustUpdates],
            None => vec![Action::CreateStream],
            Some(_) if !has_slot => vec![Action::ForgetUnfinished, Action::CreateStream],
            Some(row) => {
                changes = SourceChanges::find(config, row, &facts.now)?;
                keep_stream(&changes, facts.was_completed)
            }
        };
        if !facts.renames.is_empty() {
            actions.insert(0, Action::RenameTables);
        }
        actions.push(Action::RecordTopics);
        let mut new_tables = config.tables.clone();
        new_tables.retain(|table| match row {
            Some(row) => !row.descriptor.tables.contains_key(&table.name()),
            None => !has_slot,
        });
        Ok(Plan {
            checks: checks(&facts, args, &actions),
            facts,
            new_tables,
            changes,
            actions,
        })
    }

    /// Returns whether the setup creates a slot, which waits for every open transaction.
    pub(super) fn creates_slot(&self) -> bool {
        self.actions.contains(&Action::CreateStream)
    }

    /// Returns the position row that an action on a kept stream relies on.
    pub(super) fn row(&self) -> Result<&PositionRow> {
        (self.facts.row.as_ref())
            .ok_or_else(|| Error::bug("the plan changes a stream that does not exist"))
    }

    /// Returns the slot that [`Action::AdoptSlot`] adopts.
    pub(super) fn slot(&self) -> Result<&Slot> {
        (self.facts.slot.as_ref())
            .ok_or_else(|| Error::bug("the plan adopts a replication slot that does not exist"))
    }

    /// Returns the line of [`Action::ReportKept`], unless there are changes. A check can leave all added tables out.
    pub(super) fn kept(&self, config: &Config) -> Option<String> {
        let (postgres, row) = (&config.postgres, self.facts.row.as_ref()?);
        self.changes.is_empty().then(|| {
            format!(
                "kept publication {}, replication slot {}, position {}",
                postgres.publication, postgres.slot, row.confirmed
            )
        })
    }

    pub(super) fn creates_position_row(&self) -> bool {
        self.creates_slot() || self.actions.contains(&Action::AdoptSlot)
    }
}

fn keep_stream(changes: &SourceChanges, was_completed: bool) -> Vec<Action> {
    let mut actions = Vec::new();
    // Remove first: that step can fail until a worker has caught up, and nothing has been changed by then.
    actions.extend(changes.removes_any().then_some(Action::RemoveSources));
    actions.extend((!changes.added.is_empty()).then_some(Action::AddTables));
    actions.push(Action::AdjustUpdates);
    actions.push(match changes.new_prefixes.is_empty() {
        true => Action::ReportKept,
        false => Action::AddPrefixes,
    });
    actions.extend((!was_completed).then_some(Action::FinishInterrupted));
    actions
}

fn checks(facts: &Facts, args: &InitOptions, actions: &[Action]) -> Vec<Check> {
    let is_cutover = args.ownership_column.is_some();
    let creates_slot = actions.contains(&Action::CreateStream);
    let is_accepted = |name| args.accepted.includes(name);
    let all = [
        (
            Check::SecondSlot,
            facts.row.is_none() && !is_accepted(Acceptable::SecondSlot),
        ),
        (Check::NewTables, true),
        // The pollers have already published such ids.
        (
            Check::SharedIds,
            !is_cutover && !is_accepted(Acceptable::SharedIds),
        ),
        (Check::RowsOfAllTables, creates_slot),
        (
            Check::RowsOfAddedTables,
            actions.contains(&Action::AddTables),
        ),
        (Check::NewPrefixes, true),
        (Check::UpdatesOfNewSlot, creates_slot),
        (Check::UpdatesOfKeptSlot, !creates_slot),
        (Check::NewTopics, true),
        // A cutover counts the topics when it compares the records.
        (Check::TopicCount, !is_cutover && !args.dry_run),
    ];
    all.into_iter()
        .filter_map(|(check, applies)| applies.then_some(check))
        .collect()
}

fn refuse_options(config: &Config, facts: &Facts, args: &InitOptions) -> Result<()> {
    let (name, slot) = (&config.postgres.slot, &facts.slot);
    if let Some(adopted) = &args.adopt_slot {
        if adopted != name {
            return Err(Error::usage(format!(
                "--adopt-slot {adopted} does not match the configured replication slot {name}"
            ))
            .with_hint(format!("set postgres.slot or --slot to {adopted}")));
        }
        if slot.is_none() {
            return Err(Error::usage(format!(
                "cannot apply --adopt-slot: replication slot {adopted} does not exist"
            )));
        }
    }
    if args.start_over && facts.row.is_none() && slot.is_none() {
        return Err(Error::usage(format!(
            "cannot apply --start-over: neither replication slot {name} nor its position row exists"
        )));
    }
    Ok(())
}

fn refuse_state(config: &Config, facts: &Facts, args: &InitOptions) -> Result<()> {
    let Facts {
        database, row, now, ..
    } = facts;
    let (name, slot) = (&config.postgres.slot, facts.slot.as_ref());
    // What halts a worker is a usage error here if another option or slot name avoids it.
    let usage = |problem: StartProblem| Error::usage(problem.error().diagnostic());
    match diagnosis::existing(name, slot, row.is_some(), database) {
        None => {}
        Some(problem @ StartProblem::SlotKind { .. }) => return Err(usage(problem)),
        Some(_) if args.start_over => {}
        // An interrupted setup leaves a position row whose slot never existed.
        Some(StartProblem::SlotMissing(_)) if !facts.was_completed => {}
        Some(StartProblem::SlotMissing(what) | StartProblem::SlotLost(what))
            if config.recover.automatic =>
        {
            return Err(Error::transient(what)
                .with_hint("a running worker recovers by itself (recover.automatic), so run this command again afterwards")
                .with_step(Step::with("if it has declined,", Command::tailer("status")).followed_by(" says why")));
        }
        Some(problem @ StartProblem::SlotMissing(_)) => {
            return Err(usage(problem).with_step(Step::new("or, to abandon the events that were not streamed yet, add --start-over --from-now").lossy()));
        }
        // Without its publication the slot cannot be adopted, which is reported below.
        Some(StartProblem::PositionMissing { .. })
            if args.adopt_slot.is_some() || now.publication.is_none() => {}
        Some(problem @ StartProblem::PositionMissing { .. }) => return Err(usage(problem)),
        Some(problem) => return Err(problem.error()),
    }
    if (row.is_none() || args.start_over)
        && let Some(pid) = slot.and_then(|slot| slot.active_pid)
    {
        return Err(slot_in_use(name, pid));
    }
    Ok(())
}

fn refuse_publication(config: &Config, facts: &Facts, args: &InitOptions) -> Result<()> {
    let Facts { slot, row, now, .. } = facts;
    // Like a first setup, `--start-over` accepts any suitable existing publication.
    let needs_new_row = row.is_none() || args.start_over;
    match (
        now.problem_message(&config.postgres.publication),
        &now.publication,
    ) {
        (Some(problem), None) if now.filtered => return Err(Error::usage(problem)),
        (Some(problem), Some(_)) if needs_new_row => {
            return Err(Error::usage(problem).with_hint(
                "then run this command again, which does not alter an existing publication itself",
            ));
        }
        _ => {}
    }
    if slot.is_some()
        && row.is_none()
        && let Some(problem) = diagnosis::missing_publication(config, false, now)
    {
        return Err(problem.error());
    }
    Ok(())
}
