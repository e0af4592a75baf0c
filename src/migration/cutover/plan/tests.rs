//! Plans cutovers from constructed facts, and compares whole messages.

use clap::Parser;

use super::Action::*;
use super::{Action, Check, Plan, TriggerUpdate};
use crate::config::sample_table;
use crate::core::{Diagnostic, Lsn};
use crate::migration::cutover::args::CutoverArgs;
use crate::migration::cutover::facts::{
    Facts, FlagFacts, FlagsFound, RowFacts, StampedRows, TableFacts,
};
use crate::setup::trigger::{CutoverTable, FlagColumn};
use crate::state::rows::ownership::OwnershipPhase::{
    self, Draining, Returned, Returning, Streaming,
};
use crate::state::rows::ownership::{OwnerColumn, Ownership};

const OID: u32 = 7;
const STATUS: &str = "--flag status --pending NEW --delivered SENT";

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    args: CutoverArgs,
}

/// The options of a run, and what it finds.
struct Case {
    args: CutoverArgs,
    facts: Facts,
}

impl Case {
    /// A table with pollers, on which no command has run.
    fn first(options: &str) -> Self {
        let words = ["cutover"].into_iter().chain(options.split_whitespace());
        let args = CommandLine::parse_from(words).args;
        let facts = Facts {
            slot_name: "orders".into(),
            tables: vec![table(OID, args.flag.to_flag())],
            ..Facts::default()
        };
        Case { args, facts }
    }

    /// The same table after a cutover that has created its trigger.
    fn repeated(options: &str, phase: OwnershipPhase) -> Self {
        let mut case = Case::first(options);
        case.table().has_trigger = true;
        case.facts.has_slot = true;
        case.facts.row = Some(RowFacts {
            table_oids: vec![OID],
            has_halted_at_bypass: false,
        });
        case.facts.ownership = Some(Ownership {
            slot: "orders".into(),
            phase,
            cutover_lsn: Some(Lsn::from(100)),
            consumers_caught_up: false,
            columns: [(OID, OwnerColumn("published_at".into()))].into(),
        });
        case
    }

    fn with(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }

    fn halted_at_bypass(self) -> Self {
        self.with(|it| it.row().has_halted_at_bypass = true)
    }

    fn table(&mut self) -> &mut TableFacts {
        &mut self.facts.tables[0]
    }

    fn flag(&mut self) -> &mut FlagFacts {
        self.table().flag.as_mut().unwrap()
    }

    fn row(&mut self) -> &mut RowFacts {
        self.facts.row.as_mut().unwrap()
    }

    fn refusals(&self) -> Vec<String> {
        let plan = Plan::new(&self.facts, &self.args);
        plan.refusals.iter().map(|it| it.line()).collect()
    }

    fn plan(&self) -> Plan {
        assert_eq!(self.refusals(), [""; 0]);
        Plan::new(&self.facts, &self.args)
    }
}

fn table(oid: u32, flag: Option<FlagColumn>) -> TableFacts {
    TableFacts {
        has_trigger: false,
        is_trigger_outdated: false,
        likely_flag: None,
        left_rows: None,
        flag: flag.as_ref().map(|_| FlagFacts {
            is_pending_by_default: true,
            ..FlagFacts::default()
        }),
        table: CutoverTable::for_test(sample_table().unwrap(), oid, flag),
    }
}

const TAKE_OVER_AGAIN: [Action; 4] = [RecordUnpublished, CreateTrigger, GrantToWorker, TakeOver];

#[test]
fn a_first_cutover_tests_the_trigger_and_the_records_before_any_change() {
    use Check::*;
    let plan = Case::first("").plan();
    assert_eq!(
        plan.checks,
        [
            TopicsOfNewStream,
            Hazards,
            Setup,
            OpenTransactions,
            Trigger,
            Takeover
        ]
    );
    assert_eq!(
        plan.actions,
        [
            SetUp,
            Caution,
            RecordUnpublished,
            CreateTrigger,
            GrantToWorker,
            TakeOver
        ]
    );
    assert_eq!(plan.notes, [""; 0]);
}

#[test]
fn a_dry_run_has_the_same_actions_and_waits_for_no_transaction() {
    let (real, dry) = (Case::first("").plan(), Case::first("--dry-run").plan());
    assert_eq!(real.actions, dry.actions);
    assert!(dry.checks.contains(&Check::Witness) && !dry.checks.contains(&Check::OpenTransactions));
}

#[test]
fn flagged_rows_get_their_timestamps_before_the_slot_exists() {
    let plan = Case::first(STATUS).plan();
    let clear = ClearFailedAttempts {
        unless_streamed: false,
    };
    assert_eq!(plan.checks[0], Check::RowsInProgress);
    assert_eq!(
        plan.actions,
        [
            SetTimestamps,
            SetUp,
            Caution,
            RecordUnpublished,
            CreateTrigger,
            clear,
            GrantToWorker,
            TakeOver
        ]
    );
}

#[test]
fn a_cutover_that_was_interrupted_before_its_trigger_begins_again() {
    let mut case = Case::repeated("", Draining);
    case.facts.ownership.as_mut().unwrap().cutover_lsn = None;
    let plan = case.plan();
    assert_eq!(plan.actions, Case::first("").plan().actions);
    assert!(plan.checks.contains(&Check::Takeover));
}

#[test]
fn a_cutover_that_was_interrupted_after_its_trigger_keeps_the_cutover_lsn() {
    let plan = Case::repeated("", Draining).plan();
    assert_eq!(plan.checks, [Check::Topics, Check::Hazards, Check::Records]);
    assert_eq!(plan.actions, [RecordUnpublished, GrantToWorker, TakeOver]);
}

#[test]
fn a_complete_cutover_changes_only_an_outdated_trigger() {
    let case = Case::repeated("", Streaming).with(|it| it.facts.active_pid = Some(9));
    assert_eq!(case.plan().actions, [ReportComplete, GrantToWorker]);
    let outdated = case.with(|it| it.table().is_trigger_outdated = true);
    let update = UpdateTrigger(0, TriggerUpdate::Outdated);
    assert_eq!(
        outdated.plan().actions,
        [update, ReportComplete, GrantToWorker]
    );
}

#[test]
fn each_sign_of_a_bypass_moves_the_cutover_lsn_once_the_stream_has_caught_up() {
    let complete = || Case::repeated("--drain", Streaming);
    for case in [
        complete().with(|it| it.table().has_trigger = false),
        complete().with(|it| it.facts.bypassing_rows = 1),
        complete().halted_at_bypass(),
    ] {
        use Check::*;
        let plan = case.plan();
        assert_eq!(plan.actions, TAKE_OVER_AGAIN);
        assert_eq!(
            plan.checks,
            [
                Topics,
                Hazards,
                StreamCaughtUp,
                DrainOrder,
                OvertakenKeys,
                PendingEvents,
                Trigger,
                Records
            ]
        );
    }
}

#[test]
fn rows_that_bypassed_the_trigger_are_not_taken_over_beside_a_worker() {
    let case = Case::repeated("", Streaming)
        .with(|it| (it.facts.bypassing_rows, it.facts.active_pid) = (2, Some(9)));
    assert_eq!(
        case.refusals(),
        [
            "2 events are pending after bypassing the cutover trigger: such rows were inserted while the trigger did not fire, and this command can take them over only while no worker is streaming; stop the worker (backend PID 9) and run this command again; then start the worker"
        ]
    );
}

#[test]
fn a_table_that_never_had_pollers_gets_no_trigger() {
    let mut case = Case::repeated("", Streaming);
    case.facts.tables.push(table(8, None));
    assert_eq!(
        case.refusals(),
        [
            r#"replication slot orders was created without table "public"."outbox_event"; cut that table over with its own slot, publication and configuration"#
        ]
    );
    case.row().table_oids.push(8);
    let plan = case.plan();
    assert_eq!(
        (plan.tables.len(), plan.actions),
        (1, vec![ReportComplete, GrantToWorker])
    );
}

#[test]
fn an_unfinished_handback_is_unblocked_only_for_a_halted_worker() {
    for phase in [Returning, Returned] {
        assert_eq!(
            Case::repeated("", phase).refusals(),
            [
                "the handback of the outbox to the pollers has not finished; run `outbox-tailer handback` to finish it first, which also drops the replication slot"
            ]
        );
    }
    let plan = Case::repeated("--drain", Returning)
        .halted_at_bypass()
        .plan();
    assert_eq!(plan.checks, [Check::DrainOrder, Check::OvertakenKeys]);
    assert_eq!(plan.actions, [UnblockHandback]);
}

#[test]
fn the_stream_of_another_slot_or_of_init_is_not_taken_over() {
    let taken = Case::first("").with(|it| it.facts.other_owner = Some("billing".into()));
    assert_eq!(
        taken.refusals(),
        ["replication slot billing has already taken over this outbox from its pollers"]
    );
    let of_init = Case::repeated("", Streaming).with(|it| it.facts.ownership = None);
    assert_eq!(
        of_init.refusals(),
        [
            "there is nothing to take over from pollers: replication slot orders was created by init and has streamed every new event since; if no pollers deliver this outbox, no cutover is needed; if they do, stop the worker and remove its replication slot with `outbox-tailer drop`; then run this command again"
        ]
    );
}

#[test]
fn a_repeated_cutover_keeps_its_column() {
    let case = Case::repeated("", Draining)
        .with(|it| it.table().table.column = OwnerColumn("sent_at".into()));
    assert_eq!(
        case.refusals(),
        [
            "--column differs from the ownership column with which this cutover was started; use --column published_at"
        ]
    );
}

#[test]
fn an_earlier_flag_must_be_repeated_or_declined() {
    let had_flag = |it: &mut Case| it.facts.previous_flag = Some(STATUS.into());
    let after_handback = |options| {
        let case = Case::repeated(options, Returned).with(had_flag);
        case.with(|it| (it.facts.row, it.facts.has_slot) = (None, false))
    };
    let lost_trigger = |options| {
        let case = Case::repeated(options, Streaming).with(had_flag);
        case.with(|it| it.table().has_trigger = false)
    };
    for case in [
        &after_handback as &dyn Fn(&'static str) -> Case,
        &lost_trigger,
    ] {
        assert_eq!(
            case("").refusals(),
            [
                "the previous cutover used --flag status --pending NEW --delivered SENT; pass these options again, or --no-flag if the pollers now select rows by the timestamp column; or, if that column and the pollers are gone for good, run this command with only --for-good, after which no handback is possible"
            ]
        );
        assert!(case(STATUS).plan().actions.contains(&CreateTrigger));
        assert!(case("--no-flag").plan().actions.contains(&CreateTrigger));
    }
}

#[test]
fn a_column_that_looks_like_a_flag_causes_a_warning_unless_an_option_settles_it() {
    let notes = |options| {
        let case = Case::first(options).with(|it| it.table().likely_flag = Some("status".into()));
        case.plan().notes
    };
    assert_eq!(
        notes(""),
        [
            "warning: if the pollers select pending rows by column status, name it with --flag, or every event will be published twice; unless the --flag column is a boolean, also give its values with --pending and --delivered"
        ]
    );
    assert_eq!([notes("--no-flag"), notes(STATUS)].concat(), [""; 0]);
}

#[test]
fn flag_values_that_the_table_contradicts_are_refused() {
    let other =
        Case::first(STATUS).with(|it| it.flag().found = FlagsFound::Only("'DONE', 'OPEN'".into()));
    assert_eq!(
        other.refusals(),
        [
            r#"no row of "public"."outbox_event" has 'NEW' or 'SENT' in column "status": the values found are 'DONE', 'OPEN'; specify the pollers' values with --pending and --delivered"#
        ]
    );
    let stamped = StampedRows {
        count: 3,
        values: "'NEW'".into(),
    };
    let stamped = Case::first(STATUS).with(|it| it.flag().stamped = Some(stamped));
    assert_eq!(
        stamped.refusals(),
        [
            r#"3 events are undelivered according to column "status" ('NEW'), but delivered according to column "published_at"; check whether --pending and --delivered are swapped; if not, add a timestamp column that nothing else uses, and name it in --column; or, to give such a row up, set "status" = 'SENT', "published_at" = now(), which lets prune delete it unpublished"#
        ]
    );
    let empty = Case::first("--flag status").with(|it| {
        *it.flag() = FlagFacts {
            found: FlagsFound::NoRows,
            default: Some("'NEW'::text".into()),
            ..FlagFacts::default()
        };
    });
    assert_eq!(
        empty.refusals(),
        [
            r#"column "status" of "public"."outbox_event" is no boolean, but --pending is false and --delivered is true: its default is 'NEW'::text; specify the pollers' values with --pending and --delivered"#
        ]
    );
}

#[test]
fn a_pending_value_that_nothing_confirms_causes_a_warning() {
    let case = Case::first(STATUS).with(|it| it.flag().is_pending_by_default = false);
    assert_eq!(
        case.plan().notes,
        [
            r#"warning: no row has "status" = 'NEW', and that is not the column's default; check that the pollers select this value, because `outbox-tailer handback` writes it into pending rows"#
        ]
    );
    assert_eq!(
        case.with(|it| it.flag().has_pending_row = true)
            .plan()
            .notes,
        [""; 0]
    );
}

#[test]
fn delayed_rows_need_a_status_of_their_own_and_an_unconstrained_column() {
    let pending = Case::first(STATUS).with(|it| it.table().table.delayed = vec!["NEW".into()]);
    assert_eq!(
        pending.refusals(),
        [
            r#"cannot leave the delayed rows of "public"."outbox_event" to the pollers: delayed includes the --pending or the --delivered value; list only the values of rows that are meant for later"#
        ]
    );
    let constrained = Case::first(STATUS).with(|it| it.table().table.is_constrained = true);
    assert_eq!(
        constrained.refusals(),
        [
            r#"cannot leave the delayed rows of "public"."outbox_event" to the pollers: a CHECK constraint involves the ownership column, and might reject the marker that such a row gets; drop the constraint"#
        ]
    );
}

#[test]
fn only_the_privileges_of_the_planned_changes_are_required() {
    let not_owner = |it: &mut Case| {
        it.facts.missing.to_change_triggers = vec!["ownership of table t".into()];
        it.facts.missing.to_drain = vec!["UPDATE on table t".into()];
    };
    assert_eq!(
        Case::repeated("", Draining).with(not_owner).refusals(),
        [""; 0]
    );
    assert_eq!(
        Case::repeated("--drain", Streaming)
            .with(not_owner)
            .refusals(),
        [""; 0]
    );
    let refusals = Case::first("--drain").with(not_owner).refusals();
    let expected = "permission denied: the role lacks ownership of table t, UPDATE on table t";
    assert!(refusals[0].starts_with(expected), "{refusals:?}");
}

#[test]
fn independent_refusals_are_reported_together() {
    let case = Case::repeated("", Draining).with(|it| {
        it.facts.has_row_filter = true;
        it.facts.updates_obstacle = Some(Diagnostic::new("the table has no key"));
    });
    assert_eq!(
        case.refusals(),
        [
            "cutover does not support postgres.row_filter: a single replication slot must take over the whole outbox; remove postgres.row_filter and the publication's row filter, and run this command again; once the pollers are gone, run `outbox-tailer cutover --for-good`; only then split the outbox with row filters",
            "the table has no key"
        ]
    );
}
