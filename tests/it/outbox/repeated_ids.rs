//! Ids repeat across keys, tables and topics, and no command takes one event for another.

use serde_json::Value;

use crate::support::oracle::Topic;
use crate::support::outboxes::{REVISIONS, by_revision};
use crate::support::pruning::{EAGER, prune, prune_what_is_proven, watermark_passed};
use crate::support::recovery::drop_slot;
use crate::support::servers::{self, no_row_filters};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, produce};
use crate::support::unpublishable::wait_for_parked;
use crate::support::verification::{next_pass, unverified_ids};
use crate::support::worker::Worker;

fn environment(tables: &str) -> TestEnv {
    let postgres = servers::shared_postgres();
    let limit = [("max.message.bytes", "100000")];
    let mut env = TestEnv::with(postgres, servers::shared_kafka(), tables, &limit);
    env.exempt(EVENTS, "the payloads identify the events");
    env.exempt(POSITIONS, "the slot is replaced");
    env.configure(
        set()
            .worker(EAGER)
            .outbox(by_revision("outbox_event", &env.topic.name)),
    );
    env
}

/// Inserts an event whose id is 1.
fn write(env: &mut TestEnv, key: i64, payload: &str) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, payload) VALUES ({key}, 1, '{payload}')"
    ));
}

fn published(env: &TestEnv) -> Vec<String> {
    let mut values = Vec::from_iter(env.topic.read().iter().map(|record| record.value()));
    values.sort_unstable();
    values
}

/// Prunes all that was delivered until now, and returns the beginnings of the other payloads.
fn kept(env: &mut TestEnv) -> Vec<String> {
    watermark_passed(env);
    prune_what_is_proven(env);
    env.value("SELECT array(SELECT left(payload, 20) FROM outbox_event ORDER BY 1)")
}

fn lose_slot(env: &mut TestEnv, mut worker: Worker) {
    worker.stop();
    drop_slot(env);
}

fn recover(env: &TestEnv, arguments: &[&str]) -> Value {
    let output = env.run_ok(&[&["recover", "--json", "--wait", "100"], arguments].concat());
    output.json()
}

#[apply(test)]
fn a_row_that_was_not_streamed_stands_for_no_other_row() {
    let mut env = environment(REVISIONS);
    write(&mut env, 1, "old of 1");
    write(&mut env, 2, "old of 2");
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    write(&mut env, 3, "streamed");
    env.run_ok(&["backfill", "--not-streamed", "--key", "1"]);
    let repaired = env.run_ok(&["repair", "--wait", "100"]).stdout;
    assert!(repaired.contains("the topics lack 1 event"), "{repaired}");
    env.sql("UPDATE outbox_event SET event_type = 'F' WHERE order_id = 2");
    assert_eq!(kept(&mut env), ["old of 2"]);
    assert_eq!(published(&env), ["old of 1", "streamed"]);

    worker.stop();
    env.wait_slot_released();
    write(&mut env, 4, "in the gap");
    let slot = env.slot.clone();
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())"
    ));
    write(&mut env, 5, "after the gap");
    env.run_ok(&["accept-gap", "--wait", "100"]);
    let worker = env.start_streaming();
    assert_eq!(kept(&mut env), ["in the gap", "old of 2"]);

    lose_slot(&mut env, worker);
    env.sql("TRUNCATE outbox_event");
    write(&mut env, 2, "new of 2");
    assert_eq!(recover(&env, &["--accept-deleted-rows"])["published"], 1);
    assert_eq!(
        published(&env),
        ["after the gap", "new of 2", "old of 1", "streamed"]
    );
}

#[apply(test)]
fn equal_rows_stay_listed_as_not_streamed_if_only_one_is_published() {
    let mut env = environment(
        "CREATE TABLE outbox_event (order_id bigint NOT NULL, revision bigint, event_type text, payload text, at timestamptz);
         INSERT INTO outbox_event VALUES (1, 1, 'E', 'equal', '2020-01-01'), (1, 1, 'E', 'equal', '2022-01-01')",
    );
    env.configure(set().without_updates());
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let first = ["--time-column", "at", "--until", "2021-01-01"];
    env.run_ok(&[&["backfill", "--not-streamed"], &first[..]].concat());
    assert_eq!(published(&env), ["equal"]);
    watermark_passed(&mut env);
    assert_eq!(prune(&env, &["--json"]).json()["kept"]["not_streamed"], 2);
    worker.stop();
}

#[apply(test)]
fn a_record_proves_only_the_row_with_its_topic_and_value() {
    let other = "CREATE TABLE other (LIKE outbox_event INCLUDING DEFAULTS)";
    let mut env = environment(&format!("{REVISIONS}; {other}"));
    env.configure(set().without_updates());
    let second = format!("{}.second", env.topic.name);
    let second = Topic::create(&env.topic.brokers, &second, 1, &[]);
    let topic = env.topic.name.clone();
    let (start, end) = topic.split_at(topic.len() - 1);
    env.settings.outbox += &by_revision("other", &format!("{start}{{event_type}}"));
    env.write_config();
    env.run_ok(&["init", "--wait", "100"]);
    let worker = env.start_streaming();
    for (key, payload) in [(1, "pruned"), (2, "kept"), (3, "equal")] {
        write(&mut env, key, payload);
    }
    watermark_passed(&mut env);
    env.sql("DELETE FROM outbox_event WHERE order_id = 1");
    watermark_passed(&mut env);
    lose_slot(&mut env, worker);
    env.sql(&format!("INSERT INTO other VALUES (1, 1, '{end}', 'of 1'), (2, 1, '{end}', 'of 2'), (3, 1, '{end}', 'equal'), (3, 1, '{end}.second', 'equal')"));
    // The record of this row is in the topic, although no watermark covers the row any more.
    env.sql("UPDATE outbox_event SET payload = payload WHERE order_id = 2");
    let report = recover(&env, &["--accept-deleted-rows"]);
    let counts = ["published", "unproven", "delivered"].map(|name| report[name].as_u64());
    assert_eq!(counts, [4, 1, 1].map(Some), "{report}");
    assert_eq!(
        published(&env),
        ["equal", "equal", "kept", "of 1", "of 2", "pruned"]
    );
    assert_eq!(second.count(), 1);
}

#[apply(test)]
fn a_skip_names_one_event_and_can_be_undone() {
    let mut env = environment(REVISIONS);
    env.run_ok(&["init", "--wait", "100"]);
    drop_slot(&mut env);
    write(&mut env, 1, &"large ".repeat(20_000));
    write(&mut env, 2, "valid");
    let says = ["names several events", "--skip 1/1 or --skip 1/2"];
    env.assert_usage_error(&["recover", "--skip", "1"], &says);
    assert_eq!(recover(&env, &["--skip", "1/1"])["published"], 1);
    let mut worker = env.start_streaming();
    write(&mut env, 3, "later");
    assert_eq!(kept(&mut env), ["large large large la"]);

    env.topic.set("max.message.bytes", "1000000");
    let story = env
        .run_retrying_timeouts(&["locate", "--id", "1", "--key", "1"])
        .stdout;
    let undo = story
        .split('`')
        .find(|part| part.contains("--include-skipped"));
    let undo = Vec::from_iter(undo.expect(&story).split(' ').skip(1));
    env.run_ok(&["backfill", "--id", "1", "--key", "1"]);
    assert_eq!(env.topic.count(), 2);
    env.run_ok(&undo);
    assert_eq!(env.topic.count(), 3);
    assert_eq!(kept(&mut env), [""; 0]);
    worker.stop();
}

#[apply(test)]
#[unless(no_row_filters)]
fn a_row_that_was_updated_into_the_row_filter_is_kept() {
    let mut env = environment(REVISIONS);
    let publication = env.publication.clone();
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR TABLE outbox_event WHERE (event_type = 'E') WITH (publish = 'insert')"
    ));
    env.settings.postgres = "row_filter = true\nupdates = false".to_owned();
    env.settings.outbox += "other_rows = true\n";
    env.write_config();
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    write(&mut env, 1, "streamed");
    assert_eq!(kept(&mut env), [""; 0]);
    // This session has just reported its statistics, so it reports the update only after ten idle seconds.
    let mut writer = env.postgres.connect(&env.database);
    for statement in [
        "INSERT INTO outbox_event VALUES (2, 1, 'Draft', 'draft'); SELECT pg_stat_force_next_flush()",
        "UPDATE outbox_event SET event_type = 'E'",
    ] {
        writer.batch_execute(statement).unwrap();
    }
    assert_eq!(kept(&mut env), ["draft"]);
    worker.stop();
}

#[apply(test)]
fn parked_and_deleted_events_are_told_from_others_with_their_id() {
    let mut env = environment(REVISIONS);
    env.settings.outbox += "on_poison = 'park_key'\n";
    env.write_config();
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    write(&mut env, 1, "delivered");
    for key in [2, 3] {
        write(&mut env, key, &"large ".repeat(20_000));
    }
    wait_for_parked(&mut env, 2);
    let names = ["public.outbox_event/1/2", "public.outbox_event/1/3"];
    env.assert_usage_error(&["parked", "--give-up", "1"], &names);
    for name in names {
        env.run_ok(&["parked", "--give-up", name]);
    }
    watermark_passed(&mut env);
    worker.stop();
    env.wait_slot_released();

    // Only the slot has this event, although a row has its id and key.
    env.sql("DELETE FROM outbox_event WHERE order_id = 1");
    write(&mut env, 1, "only in the slot");
    env.sql("UPDATE outbox_event SET payload = 'another' WHERE order_id = 1");
    let plan = env.run_ok(&["init", "--start-over", "--from-now", "--dry-run"]);
    assert!(plan.stdout.contains("has 1 event to discard"), "{plan:#?}");
    let publication = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')"
    ));
    env.assert_usage_error(&["recover"], &["1 event is in replication slot"]);
}

#[apply(test)]
fn a_missing_row_stays_listed_although_another_with_its_id_and_key_is_found() {
    let mut env = environment(REVISIONS);
    env.sql("ALTER TABLE outbox_event DROP CONSTRAINT outbox_event_pkey");
    env.configure(set().without_updates());
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    write(&mut env, 1, "found");
    write(&mut env, 1, "lost");
    let records = env.topic.wait_for_count(2);
    delete_records(&env, 0);
    watermark_passed(&mut env);
    worker.stop();
    env.wait_slot_released();

    env.settings.worker += "\n[verify]\ninterval = '1s'";
    env.write_config();
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    assert_eq!(unverified_ids(&env), ["1"]);
    produce(&env.topic, &records[..1]);
    next_pass(&mut env);
    next_pass(&mut env);
    assert_eq!(kept(&mut env), ["found", "lost"]);
    worker.stop();
}
