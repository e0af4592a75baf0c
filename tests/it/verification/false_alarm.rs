//! Ordinary changes list no event, and make no command publish one again.

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::pruning::{
    EAGER, calm, prune, prune_leaving_unproven, stored, watermark_passed,
};
use crate::support::recovery::drop_slot;
use crate::support::schema_4;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::topics::delete_records;
use crate::support::verification::{next_pass, unverified_ids};

/// Returns an outbox that also has the column `number`, from a sequence.
fn numbered(settings: &str) -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the test changes rows and records");
    env.exempt(POSITIONS, "the slot is replaced");
    env.sql("ALTER TABLE outbox_event ADD number bigserial UNIQUE");
    configure_outbox(&mut env, settings);
    env
}

fn configure_outbox(env: &mut TestEnv, settings: &str) {
    let topic = &env.topic.name;
    let outbox = format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\n{settings}\n");
    env.configure(set().outbox(outbox));
}

/// Runs a worker until it has delivered three more events of a key.
fn deliver(env: &mut TestEnv, key: i64) {
    let mut worker = env.start_streaming();
    env.insert(key, 3);
    watermark_passed(env);
    worker.stop();
    env.wait_slot_released();
}

fn kept(env: &TestEnv) -> Value {
    prune_leaving_unproven(env, &["--json"]).json()["kept"].take()
}

#[apply(test)]
fn a_new_header_excuses_only_the_headers_of_older_records() {
    let mut env = numbered("");
    env.init();
    deliver(&mut env, 1);
    let changed: String = env.value(
        "UPDATE outbox_event SET payload = '\"other\"' WHERE revision = 1 RETURNING event_id::text",
    );
    configure_outbox(&mut env, "headers = [{ name = 'n', column = 'number' }]");
    deliver(&mut env, 2);

    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), [&*changed]);
    assert_eq!(unverified_ids(&env), [changed]);
}

#[apply(test)]
fn other_decimals_or_another_time_precision_list_no_event() {
    let mut env = numbered("");
    env.sql("ALTER TABLE outbox_event ADD amount numeric(10, 2) DEFAULT 19.90, ADD day date DEFAULT current_date");
    let formats = "payload_format = 'json'\nenvelope = [{ name = 'amount', column = 'amount' }]
                   header_format = 'connect'\nheaders = [{ name = 'day', column = 'day' }]";
    let mut settings = formats.to_owned();
    configure_outbox(&mut env, &settings);
    env.init();
    deliver(&mut env, 1);
    for (key, setting) in [
        (2, "decimals = 'string'"),
        (3, "time_precision = 'isostring'"),
    ] {
        settings += &format!("\n{setting}");
        configure_outbox(&mut env, &settings);
        deliver(&mut env, key);
    }
    // The first events have another value, and the next ones only other headers.
    assert_eq!(kept(&env), json!({ "incomparable": 3 }));
    assert!(unverified_ids(&env).is_empty());
}

#[apply(test)]
fn an_upgrade_dates_no_change_of_the_records_and_keeps_the_dates_of_earlier_ones() {
    let mut env = numbered("");
    env.init();
    deliver(&mut env, 1);
    configure_outbox(&mut env, "headers = [{ name = 'n', column = 'number' }]");
    deliver(&mut env, 2);
    let stored_mapping =
        "SELECT m::text FROM outbox_tailer.mapping m WHERE headers_before IS NOT NULL";
    let before: String = env.value(stored_mapping);
    env.sql(schema_4::DOWNGRADE_TO_5);
    env.run_ok(&["init"]);
    // A command needs no new worker.
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    deliver(&mut env, 3);
    assert_eq!(env.value::<String>(stored_mapping), before);
}

#[apply(test)]
fn only_a_pass_with_the_workers_list_of_id_columns_follows_a_migration() {
    let add = "ALTER TABLE outbox_event ADD uuid uuid DEFAULT gen_random_uuid()";
    let drop = "ALTER TABLE outbox_event DROP number";
    for (ids, migration, new_id) in [
        ("['uuid', 'number']", add, "'uuid'"),
        ("['number', 'event_id']", drop, "'event_id'"),
    ] {
        let mut env = numbered(&format!("id = {ids}"));
        env.init();
        let mut worker = env.start_streaming();
        env.insert(1, 3);
        watermark_passed(&mut env);
        env.sql(migration);
        env.insert(2, 2);
        watermark_passed(&mut env);

        configure_outbox(&mut env, &format!("id = {new_id}"));
        let other = env.run_retrying_timeouts(&["prune", "--retention", "0s"]);
        let problem = "the worker has other settings";
        assert!(other.stderr.contains(problem), "{other:#?}");
        assert_eq!(stored(&mut env).len(), 5);

        configure_outbox(&mut env, &format!("id = {ids}"));
        assert_eq!(kept(&env), json!({ "incomparable": 3 }), "{ids}");
        assert!(unverified_ids(&env).is_empty());
        assert_eq!(worker.stream_starts().len(), 1);
        worker.stop();
    }
}

#[apply(test)]
fn a_new_id_column_that_is_null_in_the_published_rows_lists_no_event() {
    let mut env = numbered("id = ['uuid', 'number']");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    watermark_passed(&mut env);
    env.sql(
        "ALTER TABLE outbox_event ADD uuid uuid;
         ALTER TABLE outbox_event ALTER uuid SET DEFAULT gen_random_uuid()",
    );
    env.insert(2, 2);
    watermark_passed(&mut env);

    prune(&env, &[]);
    assert_eq!(stored(&mut env).len(), 3);
    assert!(unverified_ids(&env).is_empty());
    worker.stop();
}

#[apply(test)]
fn the_worker_keeps_pruning_through_the_recipe_for_a_new_primary_key() {
    let mut env = numbered("id = ['uuid', 'number']");
    let pruning = format!("{EAGER}\n[verify]\ninterval = '1s'\n[prune]\nretention = '1s'");
    env.configure(set().worker(pruning));
    env.init();
    let mut worker = env.start_streaming();
    let mut dates = Vec::new();
    for migration in [
        "ADD uuid uuid DEFAULT gen_random_uuid()",
        "DROP number, ALTER uuid SET NOT NULL",
    ] {
        env.sql(&format!("ALTER TABLE outbox_event {migration}"));
        env.insert(dates.len() as i64, 2);
        eventually("the worker has pruned the new events", || {
            watermark_passed(&mut env);
            stored(&mut env).is_empty().then_some(())
        });
        let date = "SELECT id_before FROM outbox_tailer.mapping WHERE id_column = 'uuid'";
        dates.push(env.value::<i64>(date));
    }
    assert_eq!(dates[0], dates[1]);
    assert_eq!((env.topic.count(), worker.stream_starts().len()), (4, 1));
    worker.stop();
}

#[apply(test)]
fn blanked_rows_with_records_are_pruned_and_not_recovered() {
    for id in ["event_id", "number"] {
        let mut env = numbered(&format!("id = '{id}'"));
        env.init();
        deliver(&mut env, 1);
        env.sql_counted("UPDATE outbox_event SET payload = '{}'");
        env.sql("SELECT pg_stat_reset()"); // as a crash does
        drop_slot(&mut env);
        env.insert(2, 1);
        env.run_ok(&["recover", "--wait", "100"]);
        assert_eq!(env.topic.count(), 4, "{id}");

        deliver(&mut env, 3);
        prune(&env, &[]);
        assert!(stored(&mut env).is_empty(), "{id}");
    }
}

#[apply(test)]
fn rows_from_before_a_new_id_column_are_incomparable_and_their_release_is_counted() {
    let mut env = numbered("id = 'number'");
    env.init();
    deliver(&mut env, 1);
    configure_outbox(&mut env, "id = 'event_id'");
    deliver(&mut env, 2);

    assert_eq!(kept(&env), json!({ "incomparable": 3 }));
    assert!(unverified_ids(&env).is_empty());
    let mut worker = env.start_streaming();
    env.run_ok(&["repair"]);
    worker.stop();
    assert_eq!(env.topic.count(), 6);

    let release = ["unverified", "--release", "--incomparable", "--reason", "t"];
    let released = env.run_ok(&release).stdout;
    assert!(released.starts_with("released 3 rows"), "{released}");
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
}

#[apply(test)]
fn records_that_expired_while_the_worker_was_stopped_raise_no_alarm() {
    let mut env = numbered("");
    let verifying = format!("{EAGER}\n[verify]\ninterval = '1s'");
    env.configure(set().worker(&verifying));
    env.init();
    let mut worker = env.start_streaming();
    env.insert_many(1, 60);
    next_pass(&mut env);
    next_pass(&mut env);
    worker.stop();
    env.configure(set().worker(EAGER));
    deliver(&mut env, 1);

    delete_records(&env, 0);
    env.topic.set("retention.ms", "1000");
    eventually("the new retention applies", || {
        let report = env.run(&["verify"]).stdout;
        report.contains("63 cannot tell").then_some(())
    });
    env.configure(set().worker(verifying));
    let mut worker = env.start_streaming();
    assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    worker.wait_for_log("cannot rule out a loss");
    worker.stop();
    assert_eq!(kept(&env), json!({ "incomparable": 3 }));
}

#[apply(test)]
fn the_deletes_of_a_poller_before_init_do_not_stop_a_recovery() {
    let mut env = numbered("");
    env.insert(1, 3);
    env.sql_counted("DELETE FROM outbox_event");
    env.init();
    drop_slot(&mut env);
    env.insert(2, 1);
    env.run_ok(&["recover", "--wait", "100"]);
    assert_eq!(env.topic.count(), 1);
}
