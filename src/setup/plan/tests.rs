//! Plans setups from constructed facts, and compares whole messages.

use clap::Parser;
use serde_json::json;

use super::Action::*;
use super::{Check, Facts, Plan};
use crate::config::{Config, Overrides, parse};
use crate::core::{Lsn, start_check::Slot};
use crate::postgres::catalog::descriptor::{Descriptor, PublicationMember};
use crate::setup::options::InitOptions;
use crate::state::slot::position::PositionRow;

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    options: InitOptions,
}

/// Returns a configuration with these tables, after the TOML `settings`.
fn config(tables: &[&str], settings: &str) -> Config {
    let outbox = |name| format!("[[outbox]]\ntable = 'public.{name}'\ntopic = 'events'\n");
    let file = format!(
        "postgres = {{ url = 'postgres://u@h/shop', slot = 's', publication = 'p' }}
         kafka.brokers = 'k'\n{settings}\n{}",
        String::from_iter(tables.iter().map(outbox))
    );
    parse(
        Some(&file),
        String::new(),
        std::iter::empty(),
        &Overrides::default(),
    )
    .unwrap()
}

/// Describes a suitable publication of these tables.
fn descriptor(tables: &[&str]) -> Descriptor {
    let table = |name: &&str| {
        let (oid, key) = (name.as_bytes()[0], format!("public.{name}"));
        let member = json!({ "oid": oid, "xmin": "1" });
        let table = json!({ "oid": oid, "kind": "r", "persistence": "p", "member": member, "children": false, "child": false });
        (key, table)
    };
    let publication = json!({
        "oid": 1, "xmin": "1", "insert": true, "update": true, "delete": false, "truncate": false, "via_root": true, "all_tables": false
    });
    let tables = serde_json::Map::from_iter(tables.iter().map(table));
    serde_json::from_value(json!({ "publication": publication, "tables": tables, "leaves": {} }))
        .unwrap()
}

/// Returns the facts of a complete stream of the tables `recorded`, whose configuration now has `tables`.
fn stream(recorded: &[&str], tables: &[&str]) -> Facts {
    let slot = Slot {
        plugin: Some("pgoutput".into()),
        slot_type: "logical".into(),
        database: Some("shop".into()),
        temporary: false,
        two_phase: false,
        active_pid: None,
        holder: None,
        wal_status: Some("reserved".into()),
        invalidation_reason: None,
        confirmed: Some(Lsn::from(16)),
    };
    let row = PositionRow {
        system_identifier: "1".into(),
        timeline: 1,
        publication: "p".into(),
        descriptor: descriptor(recorded),
        confirmed: Lsn::from(16),
        epoch: 1,
        instance: None,
        written_by: None,
        kafka_cluster: None,
        partitions: Default::default(),
        partitioners: Vec::new(),
        sender: None,
        refusal: None,
        seal: None,
    };
    Facts {
        database: "shop".into(),
        slot: Some(slot),
        row: Some(row),
        renames: Vec::new(),
        was_completed: true,
        now: descriptor(tables),
    }
}

fn plan_for(config: &Config, facts: Facts, options: &str) -> Result<Plan, String> {
    let words = ["init"].into_iter().chain(options.split_whitespace());
    Plan::new(config, facts, &CommandLine::parse_from(words).options).map_err(|e| e.line())
}

/// Plans a setup of one table, after a `change` to its complete stream.
fn plan(options: &str, change: fn(&mut Facts)) -> Result<Plan, String> {
    let mut facts = stream(&["a"], &["a"]);
    change(&mut facts);
    plan_for(&config(&["a"], ""), facts, options)
}

fn refusal(options: &str, change: fn(&mut Facts)) -> String {
    plan(options, change).err().unwrap()
}

fn fresh(facts: &mut Facts) {
    (facts.slot, facts.row, facts.was_completed) = (None, None, false);
    facts.now.publication = None;
}

fn without_slot(facts: &mut Facts) {
    facts.slot = None;
}

fn without_row(facts: &mut Facts) {
    (facts.row, facts.was_completed) = (None, false);
}

#[test]
fn a_first_setup_checks_everything_and_creates_the_stream() {
    use Check::*;
    let plan = plan("", fresh).unwrap();
    assert_eq!(plan.actions, [CreateStream, RecordTopics]);
    assert_eq!(
        plan.checks,
        [
            SecondSlot,
            NewTables,
            SharedIds,
            RowsOfAllTables,
            NewPrefixes,
            UpdatesOfNewSlot,
            NewTopics,
            TopicCount
        ]
    );
}

#[test]
fn an_accepted_finding_omits_only_its_own_check() {
    let checks = plan("--accept shared-ids", fresh).unwrap().checks;
    assert!(checks.contains(&Check::SecondSlot) && !checks.contains(&Check::SharedIds));
    let checks = plan("--accept second-slot", fresh).unwrap().checks;
    assert!(!checks.contains(&Check::SecondSlot) && checks.contains(&Check::SharedIds));
}

#[test]
fn a_complete_stream_is_kept() {
    let plan = plan("", |_| ()).unwrap();
    assert_eq!(plan.actions, [AdjustUpdates, ReportKept, RecordTopics]);
    let kept = plan.kept(&config(&["a"], "")).unwrap();
    assert_eq!(
        kept,
        "kept publication p, replication slot s, position 0/10"
    );
    assert!(plan.new_tables.is_empty() && !plan.creates_position_row());
}

#[test]
fn a_table_is_removed_before_another_is_added() {
    let config = config(&["a", "c"], "");
    let plan = plan_for(&config, stream(&["a", "b"], &["a", "c"]), "").unwrap();
    assert_eq!(plan.actions[..2], [RemoveSources, AddTables]);
    assert_eq!(plan.changes.removed[0].name(), "public.b");
    assert_eq!(plan.changes.added[0].name(), "public.c");
    assert!(plan.checks.contains(&Check::RowsOfAddedTables));
    assert_eq!(plan.kept(&config), None);
}

#[test]
fn an_interrupted_setup_is_finished_or_begun_again() {
    let after_slot = plan("", |it| it.was_completed = false).unwrap();
    assert!(after_slot.actions.contains(&FinishInterrupted));
    let before_slot = plan("", |it| (it.slot, it.was_completed) = (None, false)).unwrap();
    assert_eq!(
        before_slot.actions,
        [ForgetUnfinished, CreateStream, RecordTopics]
    );
}

#[test]
fn a_lost_slot_is_replaced_only_on_request() {
    assert_eq!(
        refusal("", without_slot),
        "replication slot s does not exist, but its position row does; run `outbox-tailer recover`; or, to abandon the events that were not streamed yet, add --start-over --from-now"
    );
    let plan = plan("--start-over", without_slot).unwrap();
    assert_eq!(plan.actions, [StartOver, CreateStream, RecordTopics]);
}

#[test]
fn a_lost_slot_is_left_to_automatic_recovery() {
    let mut facts = stream(&["a"], &["a"]);
    without_slot(&mut facts);
    let refusal = plan_for(&config(&["a"], "recover.automatic = true"), facts, "");
    assert_eq!(
        refusal.err().unwrap(),
        "replication slot s does not exist, but its position row does; a running worker recovers by itself (recover.automatic), so run this command again afterwards; if it has declined, `outbox-tailer status` says why"
    );
}

#[test]
fn a_foreign_slot_is_adopted_only_on_request() {
    assert_eq!(
        refusal("", without_row),
        "replication slot s already exists and was not created by outbox-tailer; to take over the slot at its confirmed_flush_lsn, run `outbox-tailer init --adopt-slot s`; if it belongs to a Debezium connector, instead run `outbox-tailer adopt CONNECTOR_FILE`"
    );
    let plan = plan("--adopt-slot s", without_row).unwrap();
    assert_eq!(plan.actions, [AdoptSlot, AdjustUpdates, RecordTopics]);
    assert!(plan.creates_position_row() && !plan.creates_slot());
}

#[test]
fn a_slot_in_use_is_neither_adopted_nor_dropped() {
    fn in_use(facts: &mut Facts) {
        facts.slot.as_mut().unwrap().active_pid = Some(9);
    }
    let foreign = |it: &mut Facts| {
        in_use(it);
        without_row(it);
    };
    assert_eq!(
        refusal("--start-over", in_use),
        "replication slot s is in use (PID 9); stop the worker or other client that is using it first"
    );
    assert_eq!(
        refusal("--adopt-slot s", foreign),
        refusal("--start-over", in_use)
    );
    assert!(plan("", in_use).is_ok());
}

#[test]
fn an_option_without_its_object_is_refused() {
    assert_eq!(
        refusal("--start-over", fresh),
        "cannot apply --start-over: neither replication slot s nor its position row exists"
    );
    assert_eq!(
        refusal("--adopt-slot s", fresh),
        "cannot apply --adopt-slot: replication slot s does not exist"
    );
    assert_eq!(
        refusal("--adopt-slot other", without_row),
        "--adopt-slot other does not match the configured replication slot s; set postgres.slot or --slot to other"
    );
}

#[test]
fn no_option_uses_a_slot_of_another_kind() {
    let other = |it: &mut Facts| it.slot.as_mut().unwrap().plugin = Some("test_decoding".into());
    assert_eq!(
        refusal("", other),
        "replication slot s uses plugin test_decoding, but pgoutput is required; choose another name for postgres.slot"
    );
    assert_eq!(refusal("--start-over", other), refusal("", other));
}

#[test]
fn an_existing_publication_that_would_leave_rows_out_is_not_altered() {
    fn member(now: &mut Descriptor) -> &mut Option<PublicationMember> {
        &mut now
            .tables
            .get_mut("public.a")
            .unwrap()
            .as_mut()
            .unwrap()
            .member
    }
    let refusal = |change: fn(&mut Descriptor)| {
        let mut facts = stream(&["a"], &["a"]);
        (facts.slot, facts.row) = (None, None);
        change(&mut facts.now);
        let line = plan_for(&config(&["a"], ""), facts, "").err().unwrap();
        let last =
            "; then run this command again, which does not alter an existing publication itself";
        line.strip_suffix(last).unwrap().to_owned()
    };
    let add_again = r#"to fix it, run `ALTER PUBLICATION "p" DROP TABLE public.a; ALTER PUBLICATION "p" ADD TABLE public.a;`"#;
    assert_eq!(
        refusal(|it| it.publication.as_mut().unwrap().insert = false),
        r#"publication p does not publish inserts (it publishes update); to fix it, run `ALTER PUBLICATION "p" SET (publish = 'insert, update');`"#
    );
    assert_eq!(
        refusal(|it| *member(it) = None),
        r#"table public.a is not in publication p; to fix it, run `ALTER PUBLICATION "p" ADD TABLE public.a;`"#
    );
    assert_eq!(
        refusal(|it| member(it).as_mut().unwrap().filter = Some("x".into())),
        format!(
            "publication p has a row filter on table public.a, so other rows would never be published (set postgres.row_filter if other slots publish them); {add_again}"
        )
    );
    assert_eq!(
        refusal(|it| member(it).as_mut().unwrap().columns = Some("1".into())),
        format!(
            "publication p has a column list on table public.a, so a required column might not be replicated; {add_again}"
        )
    );
}

#[test]
fn a_dropped_publication_is_not_created_again() {
    let refusal = refusal("", |it| it.now.publication = None);
    assert!(
        refusal.starts_with("publication p no longer exists")
            && refusal.ends_with("run `outbox-tailer recover`"),
        "{refusal}"
    );
}

#[test]
fn starting_over_keeps_the_partitioner_unless_another_is_accepted() {
    let config = config(&["a"], "kafka.partitioner = 'crc32'");
    let plan = |options| plan_for(&config, stream(&["a"], &["a"]), options);
    assert_eq!(
        plan("--start-over").err().unwrap(),
        "kafka.partitioner is crc32, but the stream uses murmur2: keys would move to other partitions, where new events can overtake unconsumed ones; set it to murmur2 again, at least until a lost slot is replaced, and restart the worker; if this change is intended, run `outbox-tailer init --accept-kafka`, which lets new events overtake the unconsumed ones of their key"
    );
    assert!(plan("--start-over --accept-kafka").is_ok());
}
