//! Rows that are not streamed and payloads that are not expanded are counted, logged and shown.

mod released;

use outbox_tailer::core::fork::is_random_id;
use serde_json::Value;

use crate::support::eventually;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::{insert, text_outbox};
use crate::support::worker::Worker;

fn json(env: &TestEnv, command: &str) -> Value {
    env.run(&[command, "--json"]).json()
}

fn wait_for_metric(worker: &mut Worker, line: &str) {
    eventually(line, || {
        worker
            .get("/metrics")
            .1
            .contains(&format!("\noutbox_tailer_{line}\n"))
            .then_some(())
    });
}

#[apply(test)]
#[before_release]
fn the_rows_of_a_table_that_is_added_from_now_are_reported() {
    let mut env = text_outbox("");
    let before = env.run(&["check"]);
    assert!(
        !before.stdout.contains("not_streamed")
            && !env.run(&["status"]).stdout.contains("not_streamed")
    );
    env.insert(1, 1);
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'x', '{}')");
    let rows: i64 = env.value("SELECT count(*) FROM outbox_event");
    env.settings.outbox += &format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\n",
        env.topic.name
    );
    env.write_config();
    let added = env.run_ok(&["init", "--from-now"]).stdout;
    assert!(
        added.contains(&format!(
            "{rows} rows that are already in the outbox table will not be published"
        )),
        "{added}"
    );
    // The server's unlimited WAL is a warning.
    assert_eq!([before.code, env.run(&["check"]).code], [Some(6); 2]);

    let is_reported = |env: &TestEnv, events: i64| {
        let status = eventually("PostgreSQL answers", || {
            Some(json(env, "status")).filter(|s| s["slot"].is_object())
        });
        assert_eq!(status["not_streamed_events"], events, "{status:#}");
        assert_eq!(status["not_streamed_is_exact"], true);
        assert_eq!(
            env.run(&["status"])
                .stdout
                .contains(&format!("{events} events were not streamed")),
            events > 0
        );
        let check = json(env, "check");
        let note = check["notes"]
            .as_array()
            .unwrap()
            .iter()
            .find(|note| note["name"] == "not_streamed");
        assert_eq!(note.is_some(), events > 0, "{check:#}");
    };
    is_reported(&env, rows);
    // The worker's documented grants include only the columns without keys.
    let role = env.log_in_as_tailer();
    is_reported(&env, rows);
    let mut worker = env.start_streaming();
    wait_for_metric(&mut worker, &format!("not_streamed_events {rows}.0"));

    env.log_in_as("postgres");
    env.run_ok(&["backfill", "--not-streamed"]);
    is_reported(&env, 0);
    env.log_in_as(&role);
    is_reported(&env, 0);
    wait_for_metric(&mut worker, "not_streamed_events 0.0");
    worker.stop();
}

/// Returns whether `status` and `check`, which must both count the rows, advise publishing them.
fn advises_backfill(env: &TestEnv) -> bool {
    let advises = |list: &Value| {
        let found = list
            .as_array()?
            .iter()
            .find(|it| it["name"] == "not_streamed")?;
        let mut steps = found["steps"].as_array()?.iter();
        let step = steps.find(|step| step.to_string().contains("backfill"));
        assert!(step.is_none_or(|step| step["gives_up"] == true), "{found}");
        Some(step.is_some())
    };
    let in_status = advises(&env.status()["problems"]).unwrap();
    let in_check = eventually("`check` counts the rows", || {
        advises(&json(env, "check")["notes"])
    });
    assert_eq!(in_status, in_check);
    in_status
}

#[apply(test)]
fn a_backfill_is_not_advised_for_rows_that_predate_the_stream() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "no worker runs");
    env.exempt(POSITIONS, "the slot is advanced");
    env.insert(1, 3);
    let (slot, publication) = (env.slot.clone(), env.publication.clone());
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR TABLE outbox_event WITH (publish = 'insert, update')"
    ));
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
    ));
    env.run_ok(&["init", "--adopt-slot", &slot]);
    assert!(!advises_backfill(&env));
    assert_eq!(env.status()["owed"]["not_streamed_events"], 3);
    env.log_in_as_tailer();
    assert!(!advises_backfill(&env));
    env.log_in_as("postgres");

    for (action, detail, is_advised) in [
        ("add-table", r#"{"rows_not_streamed": 1}"#, false),
        ("recover", r#"{"rows_not_streamed": 0}"#, false),
        ("recover", r#"{"rows_not_streamed": 1}"#, true),
        (
            "adopt-slot",
            r#"{"rows_not_streamed": 1, "split_from": "other"}"#,
            true,
        ),
        ("start-over", "{}", true),
        // This leaves more entries than the records explain.
        ("remove-table", r#"{"rows_not_streamed": -1}"#, true),
    ] {
        let id: i64 = env.value(&format!(
            "INSERT INTO outbox_tailer.audit (slot, action, detail) VALUES ('{slot}', '{action}', '{detail}') RETURNING id"
        ));
        assert_eq!(advises_backfill(&env), is_advised, "{action} {detail}");
        env.sql(&format!("DELETE FROM outbox_tailer.audit WHERE id = {id}"));
    }

    env.insert(2, 1);
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_flush_lsn())"
    ));
    env.run_ok(&["accept-gap", "--reason", "a test"]);
    assert!(advises_backfill(&env));
}

#[apply(test)]
fn a_payload_that_cannot_be_expanded_keeps_its_bytes_and_is_reported() {
    let nested = |levels: usize| format!("{}1{}", "{\"a\":".repeat(levels), "}".repeat(levels));
    let cases = [
        ("too_deep", nested(1001), "nested too deeply"),
        (
            "too_long",
            format!("{{\"a\":0.{}}}", "1".repeat(1000)),
            "more than 1000 digits",
        ),
        ("invalid_json", "{\"a\":".to_owned(), "not valid JSON"),
        (
            "no_schema",
            r#"{"a":[{"price":10},{"price":10.5}]}"#.to_owned(),
            "mixes types",
        ),
    ];
    let mut env = text_outbox("payload_format = 'expanded'");
    let mut worker = env.start_streaming();
    insert(&mut env, "at_the_limit", "k", &nested(1000));
    insert(&mut env, "text", "k", "no object");
    cases
        .iter()
        .for_each(|(id, payload, _)| insert(&mut env, id, "k", payload));
    let messages = env.topic.wait_for_count(2 + cases.len());
    assert_eq!(messages[0].value(), nested(1000));
    for ((_, payload, _), message) in cases.iter().zip(&messages[2..]) {
        assert_eq!(message.value(), Value::from(payload.as_str()).to_string());
    }
    assert!(
        worker
            .get("/metrics")
            .1
            .contains("unexpanded_payloads_total")
    );
    for (reason, _, why) in &cases {
        wait_for_metric(
            &mut worker,
            &format!("unexpanded_payloads_total{{reason=\"{reason}\"}} 1"),
        );
        let line = worker.wait_for_log(&format!("the payload of event {reason} of public.texts"));
        assert!(
            line["level"] == "WARN" && line["message"].as_str().unwrap().contains(why),
            "{line}"
        );
    }
    eventually("status shows them", || {
        env.run(&["status"])
            .stdout
            .contains("4 payloads were published as a string")
            .then_some(())
    });
    let backfill = env.run_ok(&["backfill", "--id", "too_deep"]);
    assert!(
        backfill.stderr.contains("nested too deeply"),
        "{backfill:#?}"
    );
    worker.stop();
}

/// The entry of an event with a random id has no key.
#[apply(test)]
fn a_uuid_column_has_the_same_random_ids_as_a_text_column() {
    for id_type in ["uuid", "text"] {
        let mut env = TestEnv::new();
        env.sql(&format!(
            "ALTER TABLE outbox_event ALTER event_id TYPE {id_type};
             INSERT INTO outbox_event (event_id, order_id, revision, event_type, payload)
             SELECT format('3f2b8c1e-7a4d-%se9b-%sc3a-5d6e7f809a1b', to_hex(n / 16), to_hex(n % 16))::{id_type}, n, 1, 'T', '1'
             FROM generate_series(0, 255) n"
        ));
        env.init_with(&["--from-now"]);
        let sql = "SELECT event_id, event_key = '' FROM outbox_tailer.not_streamed";
        let entries = env.client.query(sql, &[]).unwrap();
        assert_eq!(entries.len(), 256);
        for entry in entries {
            let (id, is_random): (&str, bool) = (entry.get(0), entry.get(1));
            assert_eq!(is_random, is_random_id(id.as_bytes()), "{id_type} {id}");
        }
    }
}
