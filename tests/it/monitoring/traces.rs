//! Checks the spans that the worker exports, and that no event depends on the collector.

use std::fs;
use std::net::TcpStream;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::UNIX_EPOCH;

use opentelemetry_proto::tonic::common::v1::any_value::Value::StringValue;
use opentelemetry_proto::tonic::trace::v1::Span;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use serde_json::{Value, json};

use crate::support::collector::{Answer, Collector, TRACEPARENT, start_traced};
use crate::support::kafka_proxy::{Action, KafkaProxy};
use crate::support::monitoring::{scrape, wait_for_metric, wait_for_readyz};
use crate::support::servers::{self, ROOT};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, TestEnv};
use crate::support::worker::{self, Worker};
use crate::support::{Defer, eventually};

/// Creates an outbox whose events have a sampled context by default.
fn traced_outbox() -> TestEnv {
    let mut env = TestEnv::new();
    env.sql(&format!(
        "ALTER TABLE outbox_event ADD traceparent text DEFAULT '{TRACEPARENT}'"
    ));
    let outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\norder = 'revision'
         headers = [{{ name = 'traceparent', column = 'traceparent' }}, {{ name = 'tracestate', value = 'shop=1' }}]\n",
        env.topic.name
    );
    env.configure(set().outbox(outbox));
    env.init();
    env
}

fn attribute<'a>(span: &'a Span, key: &str) -> Option<&'a str> {
    let found = span.attributes.iter().find(|pair| pair.key == key)?;
    match found.value.as_ref()?.value.as_ref()? {
        StringValue(text) => Some(text.as_str()),
        _ => None,
    }
}

fn now_ns() -> u64 {
    UNIX_EPOCH.elapsed().unwrap().as_nanos() as u64
}

/// Inserts five events of one key, of which only the last has a valid and sampled context.
fn insert_contexts(env: &mut TestEnv) {
    let unsampled = TRACEPARENT.replace("-01", "-00");
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, traceparent)
         SELECT 1, (SELECT count(*) FROM outbox_event) + n, 'OrderPaid', to_jsonb(n), context
         FROM unnest(ARRAY[NULL, 'invalid', repeat('-', 100000), '{unsampled}', '{TRACEPARENT}']) WITH ORDINALITY AS c (context, n)"
    ));
}

#[apply(test)]
fn a_sampled_event_gets_a_span_on_request_and_its_record_is_unchanged() {
    let mut env = traced_outbox();
    let collector = Collector::start();
    let endpoint = collector.endpoint();
    let inherited = [("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint.as_str())];
    let mut untraced = Worker::start_in(&inherited, &env.config, &[]);
    insert_contexts(&mut env);
    env.wait_confirmed();
    untraced.stop();
    assert_eq!(collector.request_count(), 0);

    let before_commit = now_ns();
    insert_contexts(&mut env);
    let after_commit = now_ns();
    let login = (
        "OTEL_EXPORTER_OTLP_HEADERS",
        "authorization=Bearer%20S3cr3t",
    );
    let mut worker = start_traced(&env, &endpoint, &[login]);
    let (records, _) = env.wait_delivered();
    for (off, on) in records[..5].iter().zip(&records[5..]) {
        assert_eq!((&off.key, &off.value), (&on.key, &on.value));
        assert_eq!(off.headers[1..], on.headers[1..]); // the first is the id
    }
    wait_for_metric(&mut worker, "spans_exported_total", |spans| spans > 0.0);
    worker.stop();
    env.run_ok(&["verify"]);
    assert_eq!(collector.last_headers()["authorization"], "Bearer S3cr3t");
    assert!(!format!("{:?}", worker.log()).contains("S3cr3t"));

    assert_eq!(collector.span_count(), 1);
    let span = collector.spans().remove(0);
    assert_eq!(span.name, format!("send {}", env.topic.name));
    assert_eq!(span.kind, SpanKind::Client as i32);
    assert_eq!(span.trace_id, [0x11_u8; 16]);
    assert_eq!(span.parent_span_id, [0x22_u8; 8]);
    assert_eq!(span.links[0].span_id, span.parent_span_id);
    assert_eq!(span.trace_state, "shop=1");
    let times = [
        before_commit,
        span.start_time_unix_nano,
        after_commit,
        span.events[0].time_unix_nano,
        span.end_time_unix_nano,
        now_ns(),
    ];
    assert!(times.is_sorted(), "{times:?}");
    let (id, partition) = (records[9].id(), records[9].partition.to_string());
    for (key, value) in [
        ("messaging.system", "kafka"),
        ("messaging.destination.name", env.topic.name.as_str()),
        ("messaging.destination.partition.id", partition.as_str()),
        ("messaging.message.id", id.as_str()),
        ("outbox_tailer.table", "public.outbox_event"),
    ] {
        assert_eq!(attribute(&span, key), Some(value), "{key}");
    }
    assert_eq!(attribute(&span, "error.type"), None);
}

#[apply(test)]
fn a_ratio_sampler_omits_spans_but_no_events() {
    let mut env = traced_outbox();
    // The sampler selects the traces with the lowest ids.
    let omitted = TRACEPARENT.replace("11", "ff");
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, traceparent)
         VALUES (1, 1, 'OrderPaid', '1', '{omitted}'), (1, 2, 'OrderPaid', '2', DEFAULT)"
    ));
    let collector = Collector::start();
    let half = [
        ("OTEL_TRACES_SAMPLER", "traceidratio"),
        ("OTEL_TRACES_SAMPLER_ARG", "0.5"),
    ];
    let mut worker = start_traced(&env, &collector.endpoint(), &half);
    env.wait_delivered();
    wait_for_metric(&mut worker, "spans_exported_total", |spans| spans > 0.0);
    assert_eq!(scrape(&mut worker)["spans_dropped_total"], 0.0);
    worker.stop();
    let traces = Vec::from_iter(collector.spans().into_iter().map(|span| span.trace_id));
    assert_eq!(traces, [[0x11_u8; 16]]);
}

#[apply(test)]
#[before_release]
fn a_failing_collector_delays_no_event_shutdown_or_takeover() {
    let mut env = traced_outbox();
    let collector = Collector::counting();
    // A worker that waited for a hanging request would exceed the test's time limits.
    let limits = [
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "1000000"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "100"),
    ];
    let mut worker = start_traced(&env, &collector.endpoint(), &limits);
    for (answer, dropped, requests) in [
        (Answer::Reject(429), 1.0, 4),
        (Answer::Reject(503), 2.0, 8),
        (Answer::RejectOneSpan, 3.0, 9),
    ] {
        collector.set_answer(answer);
        env.insert(1, 1);
        wait_for_metric(&mut worker, "spans_dropped_total", |spans| spans == dropped);
        assert_eq!(collector.request_count(), requests);
    }
    worker.wait_for_log("the collector answered 429");
    assert!(worker.get("/status.json").1.contains("spans were dropped"));

    collector.set_answer(Answer::Accept);
    env.insert(1, 1);
    wait_for_metric(&mut worker, "spans_exported_total", |spans| spans == 1.0);

    collector.set_answer(Answer::Hang);
    env.insert_many(1, 1000);
    env.wait_confirmed();
    assert_eq!(scrape(&mut worker)["spans_dropped_total"], 903.0);
    wait_for_readyz(&mut worker, 200, "");

    let short_timeout = [("OTEL_EXPORTER_OTLP_TIMEOUT", "300")];
    let mut successor = start_traced(&env, &collector.endpoint(), &short_timeout);
    worker.stop();
    assert_eq!(
        worker.logged("dropped 100 trace spans at shutdown").len(),
        1
    );
    env.insert(1, 1);
    successor.wait_for_log("the collector did not respond within 300 ms");

    drop(collector);
    env.insert(1, 1);
    wait_for_metric(&mut successor, "spans_dropped_total", |spans| spans == 2.0);
    env.wait_delivered();
    successor.stop();
}

#[apply(test)]
fn a_collectors_reason_is_logged_and_its_pause_holds_back_later_spans() {
    let mut env = traced_outbox();
    let collector = Collector::counting();
    let login = (
        "OTEL_EXPORTER_OTLP_HEADERS",
        "authorization=Bearer%20S3cr3t",
    );
    for (answer, requests) in [(Answer::SlowDown(3000), 1), (Answer::RejectOneSpan, 3)] {
        collector.set_answer(answer);
        let mut worker = start_traced(&env, &collector.endpoint(), &[login]);
        env.insert(1, 1);
        wait_for_metric(&mut worker, "spans_dropped_total", |spans| spans == 1.0);
        env.insert(1, 1);
        env.wait_confirmed();
        eventually("the requests arrive", || {
            (collector.request_count() >= requests).then_some(())
        });
        worker.stop(); // would export the second span
        assert_eq!(collector.request_count(), requests);
        assert!(!worker.logged("token *** is over its quota").is_empty());
    }
}

#[apply(test)]
fn a_platforms_trace_variables_leave_the_export_on() {
    let mut env = traced_outbox();
    let collector = Collector::counting();
    let variables = [
        ("OTEL_TRACES_SAMPLER", "xray"),
        ("OTEL_EXPORTER_OTLP_TIMEOUT", "0"),
        ("OTEL_BSP_SCHEDULE_DELAY", "0"),
    ];
    let mut worker = start_traced(&env, &collector.endpoint(), &variables);
    worker.wait_until_streaming();
    assert_eq!(worker.logged("OTEL_TRACES_SAMPLER is ignored").len(), 1);
    env.insert(1, 1);
    wait_for_metric(&mut worker, "spans_exported_total", |spans| spans == 1.0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_unusable_trace_variable_causes_only_a_warning() {
    let mut env = traced_outbox();
    let collector = Collector::counting();
    let grpc = ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc");
    let mut check = worker::program(&env.config, &["check"]);
    check.envs([("OUTBOX_TAILER_OBSERVE_TRACES", "true"), grpc]);
    let findings = String::from_utf8(check.output().unwrap().stdout).unwrap();
    assert!(findings.contains("warning  trace_settings"), "{findings}");

    let mut worker = start_traced(&env, &collector.endpoint(), &[grpc]);
    worker.wait_for_log("OTEL_EXPORTER_OTLP_PROTOCOL must be http/protobuf");
    env.insert(1, 1);
    env.wait_delivered();
    worker.stop();
    assert_eq!(collector.request_count(), 0);
}

#[apply(test)]
#[before_release]
fn only_a_committed_kafka_transaction_has_successful_spans() {
    const NOT_ENOUGH_REPLICAS: i16 = 19;
    let mut env = traced_outbox();
    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.configure(set().worker("idle_interval_ms = 600000")); // no transaction without events
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "committed records become visible after a short delay",
    );
    let collector = Collector::start();
    let mut worker = start_traced(&env, &collector.endpoint(), &[]);
    env.insert(1, 1);
    let first = eventually("the first span arrives", || collector.spans().pop());
    assert_eq!(attribute(&first, "error.type"), None);
    env.wait_confirmed();

    // The broker acknowledges the next event, but not the witness record of its transaction.
    let topic = env.topic.name.clone();
    let is_sent = Arc::new(AtomicBool::new(false));
    let sent = Arc::clone(&is_sent);
    proxy.set_rule(move |request| {
        if request.batch_for(&topic).is_some() {
            sent.store(true, Ordering::SeqCst);
        } else if !request.batches.is_empty() {
            return Action::Reject(NOT_ENOUGH_REPLICAS);
        }
        Action::Forward
    });
    env.insert(1, 1);
    eventually("the event is sent", || {
        is_sent.load(Ordering::SeqCst).then_some(())
    });
    env.terminate("walsender");
    let second = eventually("the session ends", || collector.spans().get(1).cloned());
    assert_eq!(attribute(&second, "error.type"), Some("unacknowledged"));

    proxy.set_rule(|_| Action::Forward);
    env.wait_delivered();
    worker.stop();
}

fn no_otelcol() -> Option<String> {
    servers::unavailable("install/otelcol.sh", &["fetch"])
}

#[apply(test)]
#[before_release]
#[unless(no_otelcol)]
fn the_opentelemetry_collector_receives_spans_over_mutual_tls() {
    let folder = servers::folder("otelcol");
    let [certificate, key, output] =
        ["tls.crt", "tls.key", "spans.json"].map(|name| folder.join(name).display().to_string());
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    fs::write(&certificate, identity.cert.pem()).unwrap();
    fs::write(&key, identity.signing_key.serialize_pem()).unwrap();
    let address = format!("127.0.0.1:{}", servers::free_port());
    let tls = json!({ "cert_file": certificate, "key_file": key, "client_ca_file": certificate });
    let config = json!({
        "receivers": { "otlp": { "protocols": { "http": { "endpoint": address, "tls": tls } } } },
        "exporters": { "file": { "path": output } },
        "service": {
            "pipelines": { "traces": { "receivers": ["otlp"], "exporters": ["file"] } },
            "telemetry": { "metrics": { "level": "none" }, "logs": { "level": "warn" } },
        },
    });
    let mut otelcol = Command::new(format!("{ROOT}/scripts/install/otelcol.sh"))
        .args(["run", "--config=env:CONFIG"])
        .env("CONFIG", config.to_string())
        .spawn()
        .unwrap();
    let _stop = Defer(move || {
        let _ = otelcol.kill();
        let _ = otelcol.wait();
    });
    eventually("the collector listens", || {
        TcpStream::connect(&address).ok()
    });

    let mut env = traced_outbox();
    let variables = [
        ("OTEL_EXPORTER_OTLP_CERTIFICATE", certificate.as_str()),
        (
            "OTEL_EXPORTER_OTLP_CLIENT_CERTIFICATE",
            certificate.as_str(),
        ),
        ("OTEL_EXPORTER_OTLP_CLIENT_KEY", key.as_str()),
        ("OTEL_RESOURCE_ATTRIBUTES", "team=shop"),
    ];
    let mut worker = start_traced(&env, &format!("https://{address}"), &variables);
    env.insert_many(1, 1000);
    let (records, _) = env.wait_delivered();
    let written = eventually("the collector has written every span", || {
        let text = fs::read_to_string(&output).ok()?;
        let is_complete = text.ends_with('\n') && text.matches("parentSpanId").count() >= 1000;
        is_complete.then_some(text)
    });
    worker.stop();
    assert!(records.iter().all(|record| written.contains(&record.id())));

    let request: Value = serde_json::from_str(written.lines().next().unwrap()).unwrap();
    let batch = &request["resourceSpans"][0];
    let resource = batch["resource"]["attributes"].as_array().unwrap();
    for (key, value) in [("service.name", "outbox-tailer"), ("team", "shop")] {
        let expected = json!({ "key": key, "value": { "stringValue": value } });
        assert!(resource.contains(&expected), "{resource:?}");
    }
    let span = &batch["scopeSpans"][0]["spans"][0];
    assert_eq!(span["name"], format!("send {}", env.topic.name));
    assert_eq!(span["kind"], SpanKind::Client as i32);
    assert_eq!(span["traceId"], "1".repeat(32));
    assert_eq!(span["parentSpanId"], "2".repeat(16));
    assert_eq!(span["links"][0]["spanId"], span["parentSpanId"]);
    assert_eq!(span["events"][0]["name"], "enqueued");
}
