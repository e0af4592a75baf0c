//! With `[verify]`, the worker compares new rows with their topics, and `prune` waits for that.

use std::sync::Arc;
use std::time::Duration;

use serde_json::json;

use crate::support::eventually;
use crate::support::failovers::{primary_and_standby, promote};
use crate::support::findings::{finding, fix_of};
use crate::support::monitoring::{assert_incomplete, wait_for_metric};
use crate::support::oracle::{Message, Topic};
use crate::support::pruning::{
    EAGER, calm, prune, prune_leaving_unproven, stored, watermark_passed,
};
use crate::support::servers::before_postgres_17;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, produce, recreate};
use crate::support::verification::{miss_event, next_pass, unverified_ids};

const EVERY_SECOND: &str = "interval = '1s'";

fn configure(env: &mut TestEnv, verify: &str) {
    env.configure(set().worker(format!("{EAGER}\n[verify]\n{verify}")));
}

fn verifying(mut env: TestEnv) -> TestEnv {
    configure(&mut env, EVERY_SECOND);
    env
}

#[apply(test)]
fn a_limit_on_rows_does_not_change_what_a_pass_reads() {
    let mut env = calm();
    env.exempt(EVENTS, "the events are in another table");
    env.sql(
        "CREATE TYPE kind AS ENUM ('paid');
         CREATE TABLE typed (id serial PRIMARY KEY, key numeric, kind kind, is_new boolean, payload bytea)",
    );
    let outbox = format!(
        "[[outbox]]\ntable = 'typed'\ntopic = '{}'\nid = 'id'\nkey = 'key'\npayload = 'payload'\n\
         headers = [{{ name = 'kind', column = 'kind' }}, {{ name = 'new', column = 'is_new' }}]\n",
        env.topic.name
    );
    let worker = format!("{EAGER}\nrow_bytes_max = 1_000_000\n[verify]\n{EVERY_SECOND}");
    env.configure(set().outbox(outbox).worker(worker));
    env.init();
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO typed VALUES (DEFAULT, 1.5, 'paid', true, 'bytes')");
    let result = next_pass(&mut env);
    assert_eq!(result["compared_events"], 1);
    assert_eq!(result["unverified_events"], json!({}));
    worker.stop();
}

#[apply(test)]
fn skipped_and_never_streamed_rows_are_listed_and_released_only_by_name() {
    let mut env = verifying(calm());
    env.exempt(EVENTS, "no event is published");
    env.exempt(POSITIONS, "the test advances the position");
    env.insert(1, 2);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    miss_event(&mut env);
    let mut worker = env.start_streaming();
    let skipped: String = env.value(
        "INSERT INTO outbox_event VALUES (DEFAULT, 2, 1, 'Large', to_jsonb(repeat('x', 2000000))) RETURNING event_id::text",
    );
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    env.run_ok(&["skip", &skipped]);
    watermark_passed(&mut env);
    next_pass(&mut env);
    let count = |env: &TestEnv, filter: &[&str]| {
        env.run_ok(&[&["unverified", "--json"], filter].concat())
            .json()["count"]
            .take()
    };
    assert_eq!(count(&env, &[]), 4);
    assert_eq!(
        count(&env, &["--verdict", "not_streamed", "--limit", "1"]),
        2
    );
    assert_eq!(
        count(&env, &["--table", "outbox_event", "--id", &skipped]),
        1
    );

    const RELEASE: &[&str] = &["unverified", "--release", "--reason", "a test"];
    env.assert_usage_error(
        &[RELEASE, &["--id", &skipped]].concat(),
        &["only if --verdict names them"],
    );
    let kept_after = |env: &mut TestEnv, filter: &[&str]| {
        env.run_ok(&[RELEASE, filter].concat());
        next_pass(env);
        prune(env, &["--json"]).json()["kept"].take()
    };
    assert_eq!(
        kept_after(&mut env, &[]),
        json!({ "not_streamed": 2, "skipped": 1 })
    );
    assert_eq!(
        kept_after(&mut env, &["--verdict", "not_streamed"]),
        json!({ "skipped": 1 })
    );

    // A released skip stays a skip.
    env.run_ok(&[RELEASE, &["--verdict", "skipped"]].concat());
    assert_eq!(count(&env, &[]), 0);
    assert!(
        env.run_ok(&["repair"])
            .stdout
            .contains("nothing to repair among 1 event")
    );
    assert_eq!(env.status()["owed"]["skipped_events"], 0);
    prune(&env, &[]);
    assert_eq!((stored(&mut env).len(), env.topic.count()), (0, 0));
    worker.stop();
}

#[apply(test)]
fn prune_keeps_a_missing_event_until_it_is_repaired_or_released() {
    let mut env = calm();
    env.exempt(EVENTS, "the test edits the topic");
    env.exempt(POSITIONS, "the test edits the topic");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    env.insert(2, 2);
    let (lost, left): (Vec<Message>, Vec<Message>) = env
        .topic
        .wait_for_count(5)
        .into_iter()
        .partition(|message| message.key() == "2");
    let mut lost = Vec::from_iter(lost.iter().map(Message::id));
    lost.sort();
    delete_records(&env, 0);
    produce(&env.topic, &left);
    watermark_passed(&mut env);
    worker.stop();

    configure(&mut env, EVERY_SECOND);
    let owner = env.settings.url.clone();
    env.log_in_as_tailer();
    let grants = finding(&env, "run", "privileges").unwrap();
    env.sql(&fix_of(&grants));
    let mut worker = env.start_streaming();
    let result = next_pass(&mut env);
    assert_eq!(result["unverified_events"], json!({ "missing": 2 }));
    assert_eq!(result["compared_events"], 5);
    worker.wait_for_log("2 events could not be verified");
    wait_for_metric(
        &mut worker,
        "unverified_events{verdict=\"missing\"}",
        |count| count == 2.0,
    );
    assert_incomplete(&env, "2 events could not be verified");
    assert!(finding(&env, "run", "unverified_events").is_some());
    assert_eq!(unverified_ids(&env), lost);

    env.settings.url = owner;
    env.write_config();
    watermark_passed(&mut env);
    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), lost);

    env.run_ok(&["repair", "--id", &lost[0]]);
    assert_eq!(
        next_pass(&mut env)["unverified_events"],
        json!({ "missing": 1 })
    );
    prune_leaving_unproven(&env, &[]);
    assert_eq!(Vec::from_iter(stored(&mut env)), lost[1..]);

    let release = ["unverified", "--release", "--reason", "a test"];
    let output = env.run(&[&release[..], &["--verdict", "retention"]].concat());
    assert_eq!(output.code, Some(2), "{output:#?}");
    env.run_ok(&release);
    let audited = "SELECT detail->'events'->0->>'id' FROM outbox_tailer.audit WHERE action = 'release-unverified'";
    assert_eq!(env.value::<String>(audited), lost[1]);
    assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_updated_row_is_found_among_the_old_records() {
    let mut env = verifying(calm());
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 2);
    next_pass(&mut env);
    next_pass(&mut env);
    env.sql("UPDATE outbox_event SET revision = revision");
    let result = next_pass(&mut env);
    assert_eq!(
        (&result["compared_events"], &result["unverified_events"]),
        (&json!(4), &json!({}))
    );

    env.sql("BEGIN; DELETE FROM outbox_event; COMMIT");
    // Only a pass with a new event has that result, so the application keeps writing.
    let mut writer = env.connect();
    let cancel = writer.cancel_token();
    let _stop = crate::support::Defer(|| _ = cancel.cancel_query(postgres::NoTls));
    let write = "DO $$ BEGIN FOR n IN 2..4000 LOOP
                   INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (n, 1, 'T', '1');
                   DELETE FROM outbox_event; COMMIT; PERFORM pg_sleep(0.1);
                 END LOOP; END $$";
    std::thread::spawn(move || writer.batch_execute(write));
    eventually("there is nothing to compare", || {
        (next_pass(&mut env)["nothing_to_compare"] == true).then_some(())
    });
    eventually("status says so", || {
        env.run(&["status"])
            .stdout
            .contains("nothing to compare")
            .then_some(())
    });
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_event_that_was_sought_in_the_wrong_topic_clears_once_it_is_found() {
    let mut env = calm();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 2);
    watermark_passed(&mut env);
    worker.stop();
    configure(&mut env, EVERY_SECOND);
    env.run_ok(&["init"]);
    let wrong = Topic::create(&env.kafka.brokers(), &format!("{}_wrong", env.slot), 1, &[]);
    let outbox = format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\n",
        wrong.name
    );
    for (outbox, expected) in [(&*outbox, json!({ "missing": 2 })), ("", json!({}))] {
        env.configure(set().outbox(outbox));
        let mut worker = env.start_streaming();
        next_pass(&mut env);
        assert_eq!(next_pass(&mut env)["unverified_events"], expected);
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn the_advised_command_clears_the_events_of_corrected_rows() {
    let mut env = calm();
    env.init();
    env.start_and_deliver(2).stop();
    configure(&mut env, EVERY_SECOND);
    env.run_ok(&["init"]);
    env.sql_counted("UPDATE outbox_event SET payload = jsonb_build_array(payload)");
    let mut worker = env.start_streaming();
    assert_eq!(
        next_pass(&mut env)["unverified_events"],
        json!({ "cannot_tell": 2 })
    );
    let advice = env.status()["problems"].to_string();
    let (before_release, _) = advice.split_once("--release").unwrap();
    assert!(before_release.contains("outbox-tailer repair"), "{advice}");
    worker.stop();

    env.sql("UPDATE outbox_event SET payload = payload->0");
    assert!(env.run_ok(&["unverified"]).stdout.contains("to clear"));
    env.run_ok(&["repair"]);
    assert!(unverified_ids(&env).is_empty());
    assert_eq!(env.topic.count(), 2);
}

#[apply(test)]
#[before_release]
fn a_listed_event_is_found_below_the_old_offsets_of_a_recreated_topic() {
    for is_accepted in [false, true] {
        let mut env = verifying(calm());
        env.exempt(EVENTS, "the test recreates the topic");
        env.exempt(POSITIONS, "the test advances the position");
        recreate(&mut env, 1);
        env.init();
        let missed = miss_event(&mut env);
        env.insert(1, 3);
        let mut worker = env.start_streaming();
        env.topic.wait_for_count(3);
        next_pass(&mut env);
        next_pass(&mut env);
        assert_eq!(unverified_ids(&env), [&*missed]);

        // No pass may see the topic while it is shorter than before.
        env.sql(&format!(
            "SELECT pg_advisory_lock(hashtextextended('outbox-tailer verify {}', 0))",
            env.slot
        ));
        recreate(&mut env, 1);
        env.run_ok(&["backfill"]);
        assert_eq!(env.topic.read()[0].id(), missed);
        if is_accepted {
            env.run_ok(&["init", "--accept-lost-topic", &env.topic.name]);
        }
        env.sql("SELECT pg_advisory_unlock_all()");
        assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn events_that_are_published_late_are_verified_then() {
    let mut env = verifying(calm());
    env.exempt(EVENTS, "events are parked and backfilled");
    env.topic.set("max.message.bytes", "10000");
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\non_poison = 'park_key'\n",
        env.topic.name
    )));
    env.insert(1, 2);
    env.init_with(&["--from-now"]);
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'T', to_jsonb(repeat('x', 20000)))");
    let listed = "SELECT coalesce(string_agg(reason, ' ' ORDER BY reason), '') FROM outbox_tailer.unverified";
    assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    assert_eq!(
        env.value::<String>(listed),
        "not_streamed not_streamed parked"
    );

    env.topic.set("max.message.bytes", "100000");
    eventually("the parked event is published", || {
        env.run(&["parked", "--retry"]);
        (env.topic.count() > 0).then_some(())
    });
    env.run_ok(&["backfill", "--not-streamed", "--from-revision", "2"]);
    // This stands for a backfill whose record is lost.
    env.sql("DELETE FROM outbox_tailer.not_streamed");
    next_pass(&mut env);
    assert_eq!(
        next_pass(&mut env)["unverified_events"],
        json!({ "missing": 1 })
    );
    watermark_passed(&mut env);
    prune_leaving_unproven(&env, &[]);
    assert_eq!(
        env.value::<String>(
            "SELECT string_agg(order_id || '/' || revision, ' ') FROM outbox_event"
        ),
        "1/1"
    );
    worker.stop();
}

#[apply(test)]
fn a_known_loss_outlasts_another_id_column_and_a_dropped_slot() {
    let mut env = calm();
    env.exempt(EVENTS, "the test edits the topic");
    env.exempt(POSITIONS, "the slot is dropped");
    let identify_by = |env: &mut TestEnv, id: &str, verify: &str| {
        env.settings.outbox = format!(
            "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\nid = '{id}'\n",
            env.topic.name
        );
        configure(env, verify);
    };
    // This id is too long for a B-tree index, even when compressed.
    env.sql("ALTER TABLE outbox_event ADD long_id text");
    identify_by(&mut env, "long_id", "");
    env.init();
    let mut worker = env.start_streaming();
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, long_id)
             SELECT 1, 1, 'T', '1', string_agg(md5(n::text), '') FROM generate_series(1, 200) n",
    );
    watermark_passed(&mut env);
    worker.stop();
    delete_records(&env, 0);
    identify_by(&mut env, "long_id", EVERY_SECOND);
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    assert_eq!(
        next_pass(&mut env)["unverified_events"],
        json!({ "missing": 1 })
    );
    worker.stop();

    for id in ["long_id", "event_id"] {
        identify_by(&mut env, id, EVERY_SECOND);
        let mut worker = env.start_streaming();
        next_pass(&mut env);
        worker.stop();
        prune_leaving_unproven(&env, &[]);
        assert_eq!(stored(&mut env).len(), 1);
    }
    env.wait_slot_released();
    let dropped = env.run_ok(&["drop"]).stdout;
    assert!(
        dropped.contains("1 event could not be verified"),
        "{dropped}"
    );
    assert_eq!(unverified_ids(&env).len(), 1);
    let output = env.run(&["unverified", "--verdict", "misssing"]);
    assert!(
        output.code == Some(2) && output.stderr.contains("missing"),
        "{output:#?}"
    );
}

#[apply(test)]
#[before_release]
fn kills_under_load_raise_no_alarm_and_every_event_is_compared_once() {
    for delivery in ["at_least_once", "exactly_once"] {
        let mut env = calm();
        env.settings.kafka = format!("delivery = '{delivery}'");
        configure(&mut env, EVERY_SECOND);
        env.init();
        // On a busy machine, a heavier load makes each pass longer than the last.
        let load = Load::start(&env, 2, Duration::from_millis(100));
        let mut worker = env.start_streaming();
        next_pass(&mut env);
        worker.kill();
        env.wait_slot_released();
        let mut worker = env.start_streaming();
        next_pass(&mut env);
        load.stop();
        env.wait_delivered();
        let result = next_pass(&mut env);
        assert_eq!(result["unverified_events"], json!({}));
        assert_eq!(result["compared_events"], stored(&mut env).len());
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
#[unless(before_postgres_17)]
fn a_failover_starts_a_pass_and_a_restart_does_not() {
    let (mut env, standby) = primary_and_standby(&[
        "hot_standby_feedback=on",
        "primary_slot_name=standby",
        "sync_replication_slots=on",
    ]);
    env.reload("SET synchronized_standby_slots = 'standby'");
    configure(&mut env, "interval = '1d'");
    env.run_ok(&["init"]);
    let mut worker = env.start_streaming();
    let passed =
        "SELECT EXISTS (SELECT FROM outbox_tailer.verification WHERE finished_at IS NOT NULL)";
    let mut replica = standby.connect(&env.database);
    eventually("the standby has the first pass", || {
        replica
            .query_one(passed, &[])
            .ok()?
            .get::<_, bool>(0)
            .then_some(())
    });
    worker.stop();
    env.insert(1, 3);
    let mut worker = env.start_streaming();
    env.topic.wait_for_count(3);
    env.wait_slot_synced(&standby);
    let compared = "SELECT coalesce(max(compared_events), 0) FROM outbox_tailer.verification";
    assert_eq!(env.value::<i64>(compared), 0);
    worker.stop();

    promote(&mut env, standby);
    env.move_to(Arc::clone(&env.postgres));
    let mut worker = env.start_streaming();
    let events: i64 = env.value("SELECT count(*) FROM outbox_event");
    eventually("a pass has run", || {
        (env.value::<i64>(compared) == events).then_some(())
    });
    worker.stop();
}
