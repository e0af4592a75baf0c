//! A worker that starts before the cutover, with `worker.wait_for_takeover`.

use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use crate::support::servers::{shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::worker::{self, Worker};

const TABLE: &str = "CREATE TABLE outbox (id bigserial PRIMARY KEY, key text NOT NULL, payload text NOT NULL, published_at timestamptz)";
const WRITE: &str = "INSERT INTO outbox (key, payload) SELECT 'k' || n, gen_random_uuid() FROM generate_series(1, 20) n";
const GO_AHEAD: [&str; 2] = ["cutover", "--consumers-caught-up"];

/// Returns an outbox with 20 events that a poller has published with `partitioner`, and a worker that stands by.
fn polled_with(partitioner: &str) -> (TestEnv, Worker) {
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), TABLE, &[]);
    env.exempt(EVENTS, "the test counts the records itself");
    let outbox = format!(
        "[[outbox]]\ntable = 'outbox'\ntopic = '{}'\nid = 'id'\nkey = 'key'\npayload = 'payload'\nheaders = []",
        env.topic.name
    );
    env.configure(set().worker("wait_for_takeover = true").outbox(outbox));
    env.sql(WRITE);
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.brokers)
        .set("enable.idempotence", "true")
        .set("partitioner", partitioner)
        .create()
        .unwrap();
    let claim = "UPDATE outbox SET published_at = now() RETURNING key, payload";
    for row in env.client.query(claim, &[]).unwrap() {
        let record = BaseRecord::to(&env.topic.name)
            .key(row.get::<_, &str>(0))
            .payload(row.get::<_, &str>(1));
        producer.send(record).unwrap();
    }
    producer.flush(Duration::from_secs(120)).unwrap();
    let mut worker = env.start();
    worker.wait_for_log("no takeover has begun");
    (env, worker)
}

#[apply(test)]
fn a_worker_with_its_own_role_waits_for_the_cutover_and_init_does_nothing() {
    let (mut env, mut first) = polled_with("murmur2");
    first.stop();
    let init = env.run_ok(&["init", "--from-now"]);
    assert!(init.stdout.contains("nothing to do"), "{init:#?}");
    assert!(env.inventory().is_empty());
    let status = env.run(&["status"]);
    assert!(status.stdout.starts_with("WAITING"), "{status:#?}");

    // This role gets its privileges only from the cutover.
    let role = format!("tailer_{}", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN REPLICATION"));
    let url = env.settings.url.replace("postgres@", &format!("{role}@"));
    let variables = [("OUTBOX_TAILER_DATABASE_URL", &*url)];
    let mut worker = Worker::start_in(&variables, &env.config, &[]);
    worker.wait_for_log("no takeover has begun");
    assert_eq!(worker.get("/readyz?standby=ok").0, 200);

    env.sql(WRITE);
    let cutover = ["cutover", "--worker-role", &role, "--wait", "100"];
    let cutover = worker::spawn(&env.config, &cutover);
    worker.wait_for_log("the cutover is not complete");
    env.sql("UPDATE outbox SET published_at = now() WHERE published_at IS NULL");
    let output = worker::finish(cutover);
    assert_eq!(output.code, Some(0), "{output:#?}");
    env.sql(WRITE);
    assert_eq!(env.topic.wait_for_count(40).len(), 40);
    assert!(worker.halts().is_empty());
    assert!(env.run_ok(&["init"]).stdout.contains("kept publication"));
}

#[apply(test)]
fn a_waiting_worker_needs_a_go_ahead_after_a_cutover_that_moves_keys() {
    let (mut env, mut worker) = polled_with("consistent");
    env.assert_usage_error(&GO_AHEAD, &["the cutover is not complete"]);
    let cutover = env.run_ok(&["cutover", "--accept-differences", "--wait", "100"]);
    assert!(cutover.stderr.contains(GO_AHEAD[1]), "{cutover:#?}");
    let again = env.run_ok(&["cutover", "--wait", "100"]);
    let is_safe = again.stderr.contains(GO_AHEAD[1]) && !again.stdout.contains("start the worker");
    assert!(is_safe, "{again:#?}");
    env.sql(WRITE);
    worker.wait_for_log("the cutover moves keys");
    let status = env.run(&["status"]);
    assert!(status.stdout.contains(GO_AHEAD[1]), "{status:#?}");
    assert!(worker.stream_starts().is_empty());
    env.run_ok(&GO_AHEAD);
    assert_eq!(env.topic.wait_for_count(40).len(), 40);
}
