//! Rows that are not streamed and payloads that are not expanded are counted, logged and shown.

use serde_json::Value;

use crate::quoting::{insert, text_outbox};
use crate::support::test_env::TestEnv;
use crate::support::eventually;
use crate::support::worker::Worker;

fn json(bed: &TestEnv, command: &str) -> Value {
    serde_json::from_str(&bed.run(&[command, "--json"]).stdout).unwrap()
}

fn wait_for_metric(worker: &mut Worker, line: &str) {
    eventually(line, || {
        worker.get("/metrics").1.contains(&format!("\noutbox_tailer_{line}\n")).then_some(())
    });
}

#[apply(test)]
fn the_rows_of_a_table_that_is_added_from_now_are_reported() {
    let mut bed = text_outbox("");
    let before = bed.run(&["check"]);
    assert!(!before.stdout.contains("not_streamed") && !bed.run(&["status"]).stdout.contains("not_streamed"));
    bed.insert(1, 1);
    bed.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'x', '{}')");
    let rows: i64 = bed.value("SELECT count(*) FROM outbox_event");
    bed.settings.outbox += &format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\n", bed.topic.name);
    bed.write_config();
    let added = bed.run_ok(&["init", "--from-now"]).stdout;
    assert!(
        added.contains(&format!("{rows} rows that are already in the outbox table will not be published")),
        "{added}"
    );
    assert_eq!(bed.run(&["check"]).code, before.code);

    let is_reported = |bed: &TestEnv, events: i64, is_exact: bool| {
        let status =
            eventually("PostgreSQL answers", || Some(json(bed, "status")).filter(|s| s["slot"].is_object()));
        assert_eq!(status["not_streamed_events"], events, "{status:#}");
        assert_eq!(status["not_streamed_is_exact"], is_exact);
        assert_eq!(
            bed.run(&["status"]).stdout.contains(&format!("{events} events were not streamed")),
            events > 0
        );
        let check = json(bed, "check");
        let note = check["notes"].as_array().unwrap().iter().find(|note| note["name"] == "not_streamed");
        assert_eq!(note.is_some(), events > 0, "{check:#}");
    };
    is_reported(&bed, rows, true);
    // The worker's documented grants do not include the table.
    let role = bed.log_in_as_tailer();
    is_reported(&bed, rows, false);
    let mut worker = bed.start_streaming();
    wait_for_metric(&mut worker, &format!("not_streamed_events {rows}.0"));

    bed.log_in_as("postgres");
    bed.run_ok(&["backfill", "--not-streamed"]);
    is_reported(&bed, 0, true);
    bed.log_in_as(&role);
    is_reported(&bed, 0, false);
    wait_for_metric(&mut worker, "not_streamed_events 0.0");
    worker.stop();
}

#[apply(test)]
fn a_payload_that_cannot_be_expanded_keeps_its_bytes_and_is_reported() {
    let nested = |levels: usize| format!("{}1{}", "{\"a\":".repeat(levels), "}".repeat(levels));
    let cases = [
        ("too_deep", nested(1001), "nested too deeply"),
        ("too_long", format!("{{\"a\":0.{}}}", "1".repeat(1000)), "more than 1000 digits"),
        ("invalid_json", "{\"a\":".to_owned(), "not valid JSON"),
        ("no_schema", "{\"a\":[1,\"b\"]}".to_owned(), "mixes types"),
    ];
    let mut bed = text_outbox("payload_format = 'expanded'");
    let mut worker = bed.start_streaming();
    insert(&mut bed, "at_the_limit", "k", &nested(1000));
    insert(&mut bed, "text", "k", "no object");
    cases.iter().for_each(|(id, payload, _)| insert(&mut bed, id, "k", payload));
    let messages = bed.topic.wait_for_count(2 + cases.len());
    assert_eq!(messages[0].value(), nested(1000));
    for ((_, payload, _), message) in cases.iter().zip(&messages[2..]) {
        assert_eq!(message.value(), Value::from(payload.as_str()).to_string());
    }
    assert!(worker.get("/metrics").1.contains("unexpanded_payloads_total"));
    for (reason, _, why) in &cases {
        wait_for_metric(&mut worker, &format!("unexpanded_payloads_total{{reason=\"{reason}\"}} 1"));
        let line = worker.wait_for_log(&format!("the payload of event {reason} of public.texts"));
        assert!(line["level"] == "WARN" && line["message"].as_str().unwrap().contains(why), "{line}");
    }
    eventually("status shows them", || {
        bed.run(&["status"]).stdout.contains("4 payloads were published as a string").then_some(())
    });
    let backfill = bed.run_ok(&["backfill", "--id", "too_deep"]);
    assert!(backfill.stderr.contains("nested too deeply"), "{backfill:#?}");
    worker.stop();
}
