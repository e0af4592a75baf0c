//! `recover` reports the doubts for which a worker declines, and offers a choice for each.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::{Value, json};

use super::recovers;
use crate::support::failovers::restored;
use crate::support::findings::{apply_fixes, findings};
use crate::support::proxied::hide_describe_configs;
use crate::support::pruning::{EAGER, prune, release_incomparable, watermark_passed};
use crate::support::recovery::{declines, drop_slot, log_in_as_worker, turn_on};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, POSITIONS, TestEnv};
use crate::support::topics::delete_records;

const COMPACT: &[(&str, &str)] = &[("cleanup.policy", "compact")];
const RETENTION: &[(&str, &str)] = &[("retention.ms", "604800000")];

/// The column `n` numbers the events of all keys.
const MORE_COLUMNS: &str = "ALTER TABLE outbox_event ADD n bigserial, ADD created_at timestamptz DEFAULT clock_timestamp()";

const PARTITIONED: &str = "ALTER TABLE outbox_event RENAME TO former;
    CREATE TABLE outbox_event (LIKE former INCLUDING DEFAULTS, PRIMARY KEY (order_id, revision)) PARTITION BY RANGE (order_id);
    CREATE TABLE others PARTITION OF outbox_event DEFAULT";

const COPY: &str = "INSERT INTO outbox_event SELECT * FROM former;
    ALTER SEQUENCE outbox_event_n_seq OWNED BY outbox_event.n; DROP TABLE former";

fn environment_on(postgres: Arc<Postgres>, topic: &[(&str, &str)]) -> TestEnv {
    let table = format!("{OUTBOX}; {MORE_COLUMNS}");
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), &table, topic);
    env.exempt(EVENTS, "records are deleted");
    env.exempt(POSITIONS, "the slot is replaced");
    env.configure(set().worker(EAGER));
    env
}

fn environment(topic: &[(&str, &str)]) -> TestEnv {
    environment_on(servers::shared_postgres(), topic)
}

/// Streams what `write` commits until a watermark covers it, and then drops the slot.
fn deliver_and_lose_slot(env: &mut TestEnv, write: impl FnOnce(&mut TestEnv)) {
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    watermark_passed(env);
    write(env);
    watermark_passed(env);
    worker.stop();
    drop_slot(env);
}

/// Recovers, and checks these fields of the report.
#[track_caller]
fn assert_recovers(env: &TestEnv, arguments: &[&str], expected: &Value) {
    let output = recovers(env, &[&["--json"], arguments].concat());
    let report: Value = serde_json::from_str(output.stdout.lines().last().unwrap()).unwrap();
    for (name, value) in expected.as_object().unwrap() {
        assert_eq!(report[name], *value, "{name}: {output:#?}");
    }
}

fn partition(env: &mut TestEnv, fill: &str) {
    let publication = &env.publication;
    env.sql(&format!(
        "{PARTITIONED}; ALTER PUBLICATION {publication} SET TABLE outbox_event; {fill}"
    ));
}

/// Five delivered events have expired, two were missed, and a migration has copied all seven.
fn after_a_copy() -> TestEnv {
    let mut env = environment(RETENTION);
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    delete_records(&env, 0);
    env.insert(1, 2);
    partition(&mut env, COPY);
    env
}

/// Lets the worker pass all rows, prunes, and returns the number of rows that are left.
fn rows_after_pruning(env: &mut TestEnv) -> i64 {
    let mut worker = env.start_streaming();
    watermark_passed(env);
    worker.stop();
    // Retention explains absent records only if the stream is old enough.
    env.sql("UPDATE outbox_tailer.audit SET at = at - interval '1 year'");
    let kept = env.run_retrying_timeouts(&["prune", "--retention", "0s", "--json"]);
    if kept.json()["kept"]["incomparable"].is_number() {
        release_incomparable(env);
    }
    prune(env, &[]);
    env.value("SELECT count(*) FROM outbox_event")
}

#[apply(test)]
fn a_restored_dump_publishes_nothing_until_its_identity_is_accepted() {
    let mut env = environment(&[]);
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    env.move_to(Arc::new(restored(&env, "--create")));
    env.insert(1, 3);
    let message = env.start().wait_for_refusal("identity");
    assert!(message.contains("--start-over --from-now"), "{message}");
    for command in [&["recover"][..], &["recover", "--dry-run"], &["accept-gap"]] {
        let refused = env.run_retrying_timeouts(command);
        assert!(
            refused.code == Some(3) && refused.stderr.contains("--accept-identity"),
            "{refused:#?}"
        );
    }
    assert_eq!(env.topic.count(), 5);
    assert_recovers(&env, &["--accept-identity"], &json!({ "published": 3 }));
}

#[apply(test)]
fn a_copy_on_the_same_server_publishes_nothing_until_its_identity_is_accepted() {
    let mut env = environment(&[]);
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    // This is how the state looks once a dump has been restored under another name.
    env.sql(
        "UPDATE outbox_tailer.position SET database = 'production';
         CREATE TEMPORARY TABLE dump AS TABLE outbox_tailer.watermark;
         DELETE FROM outbox_tailer.watermark;
         INSERT INTO outbox_tailer.watermark TABLE dump",
    );
    env.insert(1, 3);
    env.assert_usage_error(&["recover"], &["database production", "--accept-identity"]);
    assert_eq!(env.topic.count(), 5);
    assert_recovers(&env, &["--accept-identity"], &json!({ "published": 3 }));
}

#[apply(test)]
fn recover_prints_every_doubt_and_continues_if_none_needs_a_choice() {
    let mut env = environment(&[]);
    env.sql("ALTER TABLE outbox_event ADD step int DEFAULT 1");
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\norder = 'step'\n"
    )));
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 1));
    env.sql("TRUNCATE outbox_event; UPDATE outbox_tailer.position SET database = 'production'");
    env.insert(2, 2);
    for arguments in [
        &["--json", "--dry-run"][..],
        &["--json", "--accept-deleted-rows"],
    ] {
        let output = recovers(&env, arguments);
        let report: Value = serde_json::from_str(output.stdout.lines().last().unwrap()).unwrap();
        let doubts = report["doubts"].as_array().unwrap();
        let reasons = Vec::from_iter(doubts.iter().map(|doubt| &doubt["reason"]));
        assert_eq!(reasons[..2], ["unknown_order", "other_database"]);
        for doubt in doubts {
            let finding = doubt["finding"].as_str().unwrap();
            assert!(output.stderr.contains(finding), "{output:#?}");
        }
    }
    assert_eq!(env.topic.count(), 3);
}

/// Returns the revision of each key's last record.
fn last_revisions(env: &mut TestEnv) -> BTreeMap<String, i64> {
    let mut revisions = BTreeMap::new();
    for message in env.topic.read() {
        let id = message.id();
        let sql = format!("SELECT revision FROM outbox_event WHERE event_id = '{id}'");
        revisions.insert(message.key(), env.value(&sql));
    }
    revisions
}

/// Keys 1 and 2 have only their third event in the topic, as after compaction. Then the slot is lost.
fn compacted() -> TestEnv {
    let mut env = environment(COMPACT);
    let insert = |revisions: &str| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT key, revision, 'E', '{{}}' FROM generate_series(1, 2) key, generate_series({revisions}) revision"
        )
    };
    deliver_and_lose_slot(&mut env, |env| env.sql(&insert("3, 3")));
    env.sql(&insert("1, 2"));
    env
}

#[apply(test)]
fn a_key_of_a_compacted_topic_is_not_rolled_back() {
    let mut env = compacted();
    // A watermark proves the last event of key 1, and only the topic that of key 2.
    env.sql_counted("UPDATE outbox_event SET payload = payload WHERE order_id = 2");
    // The search starts after the existing records.
    env.sql("UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = taken_at + interval '3 hours' WHERE lsn = (SELECT min(lsn) FROM outbox_tailer.watermark)");
    env.insert(2, 1);
    env.insert(3, 2);
    let expected = json!({ "published": 3, "superseded": 4, "keys_out_of_order": 0, "doubts": [] });
    let planned = recovers(&env, &["--dry-run"]).stdout;
    for text in [
        "would publish 3 events",
        "4 events are omitted",
        "(such as 1, 2)",
    ] {
        assert!(planned.contains(text), "{planned}");
    }
    assert_recovers(&env, &["--repeat-unproven"], &expected);
    let last = [("1", 3), ("2", 4), ("3", 2)].map(|(key, revision)| (key.to_owned(), revision));
    assert_eq!(last_revisions(&mut env), last.into());
}

#[apply(test)]
#[before_release]
fn recover_asks_if_it_is_unknown_which_event_of_a_compacted_key_is_later() {
    let mut env = compacted();
    env.sql("ALTER TABLE outbox_event ADD step int DEFAULT 1");
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\norder = 'step'\n"
    )));
    let expected = ["4 events are not in topic", "compaction", "--omit-unproven"];
    env.assert_usage_error(&["recover"], &expected);
    let expected = json!({ "published": 0, "superseded": 0, "not_streamed": 4 });
    assert_recovers(&env, &["--omit-unproven"], &expected);
}

/// What both questions about a key that might have been created again say.
const RECREATED_KEY_ADVICE: &[&str] = &[
    "the deletion would come last",
    "created again, or if in doubt, add --omit-unproven",
    "emit the current state of their keys again, above their highest revisions",
    "overlapped or used a savepoint",
    "roll its key back",
];

/// A compacted topic has revision 3 of a key that is created again during the gap. No index keeps
/// revisions from being repeated.
fn after_a_key_is_created_again() -> TestEnv {
    let mut env = environment_on(Arc::new(Postgres::start(&[])), COMPACT);
    env.sql("ALTER TABLE outbox_event DROP CONSTRAINT outbox_order_revision_key");
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\norder = 'revision'\n"
    )));
    let insert =
        "INSERT INTO outbox_event (order_id, event_type, payload, revision) VALUES (1, 'E', '{}',";
    deliver_and_lose_slot(&mut env, |env| env.sql(&format!("{insert} 3)")));
    env.sql(&format!("{insert} 1); {insert} 2)"));
    env
}

#[apply(test)]
fn recover_asks_about_a_compacted_key_that_was_created_again() {
    let mut env = after_a_key_is_created_again();
    let expected = [&["2 events are not in topic"][..], RECREATED_KEY_ADVICE].concat();
    env.assert_usage_error(&["recover"], &expected);
    turn_on(&mut env, "");
    declines(&mut env, "created again").stop();
    let expected = json!({ "published": 2, "superseded": 0 });
    assert_recovers(&env, &["--repeat-unproven"], &expected);
    assert_eq!(last_revisions(&mut env)["1"], 2);
}

#[apply(test)]
fn recover_asks_about_a_compacted_key_that_was_deleted_and_created_again_in_the_gap() {
    let mut env = environment(COMPACT);
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\norder = 'revision'\n"
    )));
    deliver_and_lose_slot(&mut env, |_| {});
    // Key 2 is merely new.
    for (key, revision) in [(1, 3), (1, 1), (1, 2), (2, 1), (2, 2)] {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ({key}, {revision}, 'E', '{{}}')"
        ));
    }
    env.assert_usage_error(
        &["recover"],
        &[&["3 events have a key that"][..], RECREATED_KEY_ADVICE].concat(),
    );
    let expected = json!({ "published": 2, "not_streamed": 3 });
    assert_recovers(&env, &["--omit-unproven"], &expected);
}

#[apply(test)]
fn a_revision_that_might_be_old_or_repeated_is_kept() {
    let mut env = after_a_key_is_created_again();
    env.sql_counted(UPDATE);
    let output = recovers(&env, &["--dry-run"]);
    assert!(!format!("{output:?}").contains("backfill"), "{output:#?}");
    let expected = json!({ "published": 0, "superseded": 0, "not_streamed": 2 });
    assert_recovers(&env, &[], &expected);
    assert_eq!(rows_after_pruning(&mut env), 2);
}

/// A compacted topic has the event with number 2. The one with number 1 has committed during the
/// gap. `meanwhile` runs between the two.
fn after_a_slow_writer(meanwhile: &str) -> TestEnv {
    let policy = [("cleanup.policy", "compact,delete")];
    let mut env = environment_on(Arc::new(Postgres::start(&[])), &policy);
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\norder = 'n'\n"
    )));
    env.sql("SELECT nextval('outbox_event_n_seq')");
    deliver_and_lose_slot(&mut env, |env| {
        env.insert(1, 1);
        env.sql_counted(meanwhile);
    });
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload, n) VALUES (1, 2, 'E', '{}', 1)");
    env
}

const UPDATE: &str = "UPDATE outbox_event SET payload = payload";

#[apply(test)]
fn recover_asks_if_a_lower_number_might_have_committed_later() {
    let mut env = after_a_slow_writer("");
    env.assert_usage_error(&["recover"], &["1 event is not in topic", "order"]);
    let expected = json!({ "published": 1, "superseded": 0 });
    assert_recovers(&env, &["--repeat-unproven"], &expected);
}

#[apply(test)]
fn a_row_that_is_taken_for_an_updated_one_is_kept() {
    let mut env = after_a_slow_writer(UPDATE);
    env.insert(2, 1);
    turn_on(&mut env, "");
    log_in_as_worker(&mut env);
    declines(&mut env, "might have committed after that one").stop();
    let found = findings(&env, &["--for", "recover"]);
    apply_fixes(&env.postgres.url(&env.database), &found, &["privileges"]);
    let expected = json!({ "published": 1, "superseded": 0, "not_streamed": 1 });
    assert_recovers(&env, &[], &expected);
    env.log_in_as("postgres");
    assert_eq!(rows_after_pruning(&mut env), 1);
}

#[apply(test)]
fn a_late_commit_is_kept_after_a_rewrite_or_a_copy() {
    for is_copy in [false, true] {
        let mut env = after_a_slow_writer("");
        match is_copy {
            true => partition(&mut env, COPY),
            false => env.sql("ALTER TABLE outbox_event ADD r float DEFAULT random()"),
        }
        let expected = json!({ "published": 0, "superseded": 0, "not_streamed": 1 });
        assert_recovers(&env, &[], &expected);
        assert_eq!(rows_after_pruning(&mut env), 1);
    }
}

#[apply(test)]
#[before_release]
fn an_updated_row_of_a_compacted_key_counts_as_delivered_before_a_lower_bound() {
    let env = after_a_slow_writer(UPDATE);
    delete_records(&env, 0);
    let expected =
        json!({ "published": 0, "assumed_delivered": 1, "not_streamed": 0, "doubts": [] });
    assert_recovers(&env, &["--since", "3"], &expected);
}

#[apply(test)]
#[before_release]
fn recover_asks_if_it_is_unknown_whether_a_topic_is_compacted() {
    let mut env = compacted();
    hide_describe_configs(&mut env);
    let expected = ["4 events are not in topic", "cleanup policy"];
    env.assert_usage_error(&["recover"], &expected);
    assert_recovers(&env, &["--repeat-unproven"], &json!({ "published": 4 }));
}

#[apply(test)]
fn a_lower_bound_keeps_expired_events_from_being_repeated() {
    let mut env = after_a_copy();
    let choices = [
        "7 events are not",
        "--since",
        "--repeat-unproven",
        "--omit-unproven",
    ];
    env.assert_usage_error(&["recover"], &choices);
    for (value, column, problem) in [
        ("6", "created_at", "cannot be compared with"),
        ("6'; --", "n", "cannot be compared with"),
        ("6", "no such column", "does not exist"),
    ] {
        let arguments = ["recover", "--since", value, "--since-column", column];
        env.assert_usage_error(&arguments, &[problem]);
    }
    let expected = json!({ "published": 2, "assumed_delivered": 5, "not_streamed": 0 });
    assert_recovers(&env, &["--since", "6", "--since-column", "n"], &expected);
    assert_eq!(env.topic.read().len(), 2);
    assert_eq!(rows_after_pruning(&mut env), 0);
}

#[apply(test)]
fn the_advised_lower_bound_includes_a_long_transaction() {
    let mut env = after_a_copy();
    // The last event is from a transaction that began while the worker was still streaming.
    env.sql("UPDATE outbox_event SET created_at = created_at - CASE n WHEN 7 THEN interval '10 minutes' WHEN 6 THEN '0' ELSE '1 day' END");
    let since = |value| ["--since-column", "created_at", "--since", value];
    let now: String = env.value("SELECT now()::text");
    let late = recovers(&env, &[&since(&now)[..], &["--dry-run"]].concat());
    assert!(late.stderr.contains("--since is later than"), "{late:#?}");

    let refused = env.run(&["recover"]);
    let (_, advice) = refused.stderr.split_once("add --since '").expect("a value");
    let (advised, _) = advice.split_once('\'').unwrap();
    let output = recovers(&env, &since(advised));
    assert!(!output.stderr.contains("is later than"), "{output:#?}");
    assert_eq!(env.topic.read().len(), 2);
}

#[apply(test)]
fn omitted_events_are_listed_and_kept_for_backfill() {
    let mut env = after_a_copy();
    let expected = json!({ "published": 0, "not_streamed": 7 });
    assert_recovers(&env, &["--omit-unproven"], &expected);
    drop_slot(&mut env);
    assert_recovers(&env, &[], &json!({ "published": 0 }));
    assert_eq!(rows_after_pruning(&mut env), 7);
    let mut worker = env.start_streaming();
    env.run_ok(&["backfill", "--not-streamed", "--wait", "100"]);
    worker.stop();
    assert_eq!(env.topic.read().len(), 7);
}

#[apply(test)]
fn events_that_were_never_streamed_stay_listed_when_their_table_is_copied() {
    let mut env = environment(&[]);
    env.insert(1, 3);
    deliver_and_lose_slot(&mut env, |env| env.insert(2, 1));
    env.insert(2, 1);
    partition(&mut env, COPY);
    assert_recovers(&env, &[], &json!({ "published": 1, "not_streamed": 3 }));
    assert_eq!(rows_after_pruning(&mut env), 3);
    let mut worker = env.start_streaming();
    env.run_ok(&["backfill", "--not-streamed", "--wait", "100"]);
    worker.stop();
    assert_eq!(env.topic.read().len(), 5);
    assert_eq!(
        env.value::<i64>("SELECT count(*) FROM outbox_tailer.not_streamed"),
        0
    );
}

#[apply(test)]
#[before_release]
fn a_lower_bound_lists_the_events_that_are_certainly_missing() {
    let mut env = environment(&[]);
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    env.insert(1, 3);
    let expected = json!({ "published": 1, "assumed_delivered": 0, "not_streamed": 2 });
    assert_recovers(&env, &["--since", "8", "--since-column", "n"], &expected);
}

#[apply(test)]
fn a_lower_bound_never_counts_a_row_of_the_gap_as_delivered() {
    let mut env = environment(RETENTION);
    env.sql("ALTER TABLE outbox_event ALTER created_at TYPE timestamp");
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    delete_records(&env, 0);
    env.insert(1, 3);
    let since = |value| ["--since", value, "--since-column", "created_at"];
    for value in ["2999-01-31 12:00Z", "2999-01-31 12:00-05"] {
        let arguments = [&["recover"][..], &since(value)].concat();
        env.assert_usage_error(&arguments, &["has no time zone"]);
    }
    let expected = json!({ "published": 0, "assumed_delivered": 0, "not_streamed": 3 });
    assert_recovers(&env, &since("2999-01-31 12:00"), &expected);
    // The watermarks date the five delivered rows. If those were recent, `prune` would keep them as missing.
    env.sql("UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = taken_at - interval '1 year'");
    assert_eq!(rows_after_pruning(&mut env), 3);
}

#[apply(test)]
#[before_release]
fn an_upgrade_without_the_slot_is_recovered_from_a_time_on() {
    let mut env = environment_on(Arc::new(Postgres::start_version("16", &[])), &[]);
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\ntimestamp_column = 'created_at'\n"
    )));
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    delete_records(&env, 0);
    let since: String = env.value("SELECT clock_timestamp()::text");
    env.insert(1, 2);
    env.postgres.stop("fast");
    env.move_to(Arc::new(Postgres::upgraded(&env.postgres, &[])));
    let rule = "--since with a value from before any transaction of the gap began";
    env.assert_usage_error(&["recover", "--accept-identity"], &[rule]);
    let arguments = ["--accept-identity", "--since", &since, "--omit-unproven"];
    assert_recovers(
        &env,
        &arguments,
        &json!({ "published": 2, "not_streamed": 5 }),
    );
}

#[apply(test)]
fn a_table_that_has_become_a_partition_keeps_its_proof() {
    let mut env = environment(RETENTION);
    env.insert(9, 1); // it precedes the slot
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 5));
    delete_records(&env, 0);
    env.insert(1, 2);
    let attach = "ALTER TABLE former DROP CONSTRAINT outbox_event_pkey, DROP CONSTRAINT outbox_order_revision_key;
                  ALTER TABLE outbox_event ATTACH PARTITION former FOR VALUES FROM (0) TO (10)";
    partition(&mut env, attach);
    env.insert(1, 1);
    env.insert(20, 1);
    assert_recovers(&env, &[], &json!({ "published": 4, "doubts": [] }));
    assert_eq!(rows_after_pruning(&mut env), 1);
}

/// Returns an outbox whose topic is not compacted, and has revisions 1 and 2 of key 1. The slot is lost.
fn after_two_revisions() -> TestEnv {
    let mut env = environment(&[]);
    deliver_and_lose_slot(&mut env, |env| env.insert(1, 2));
    env
}

/// Commits each key and revision in a transaction of its own.
fn write_revisions(env: &mut TestEnv, rows: &[(i64, i64)]) {
    for (key, revision) in rows {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ({key}, {revision}, 'E', '{{}}')"
        ));
    }
}

#[apply(test)]
fn restarted_revisions_stop_a_recovery_if_a_record_or_a_row_shows_them() {
    let without_header = "headers = []\norder = 'revision'";
    for (change, settings) in [
        ("DELETE FROM outbox_event", ""),
        (
            "ALTER TABLE outbox_event DROP CONSTRAINT outbox_order_revision_key",
            without_header,
        ),
    ] {
        let mut env = after_two_revisions();
        let topic = &env.topic.name;
        env.configure(set().outbox(format!(
            "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'\n{settings}"
        )));
        env.sql(change);
        write_revisions(&mut env, &[(1, 3), (1, 1), (2, 1), (2, 2)]);
        let accept = "--accept-deleted-rows";
        let says = [&["2 events have a key that"][..], RECREATED_KEY_ADVICE].concat();
        env.assert_usage_error(&["recover", accept], &says);
        assert_eq!(env.topic.count(), 2);
        let expected = json!({ "published": 2, "not_streamed": 2 });
        assert_recovers(&env, &[accept, "--omit-unproven"], &expected);
    }
}

#[apply(test)]
fn revisions_that_restart_within_one_transaction_stop_a_recovery() {
    let mut env = after_two_revisions();
    env.sql("DELETE FROM outbox_event");
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         VALUES (1, 3, 'E', '{}'), (1, 1, 'E', '{}'), (2, 1, 'E', '{}'), (2, 2, 'E', '{}')",
    );
    let arguments = ["recover", "--accept-deleted-rows"];
    env.assert_usage_error(&arguments, &["2 events have a key that"]);
}

#[apply(test)]
fn overlapping_transactions_do_not_stop_a_recovery() {
    let mut env = after_two_revisions();
    // Revision 2 has the older transaction id, as if its writer had waited for the key's lock.
    write_revisions(&mut env, &[(2, 2), (2, 1), (1, 3)]);
    assert_recovers(&env, &[], &json!({ "published": 3, "doubts": [] }));
}
