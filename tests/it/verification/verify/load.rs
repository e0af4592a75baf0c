//! Comparisons with Kafka hold up no migration, and read no more than they need.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, SystemTime};

use postgres::Client;
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, FETCH, KafkaProxy};
use crate::support::pruning::{EAGER, calm, eager, prune, stored, watermark_passed};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::users::{DESCRIBE, DESCRIBE_CONFIGS, READ, SecuredKafka, WRITE};
use crate::support::verification::next_pass;

const LOCK: &str = "BEGIN; LOCK outbox_event";

fn logging_server() -> Arc<Postgres> {
    Arc::new(Postgres::start(&["log_statement=all", "autovacuum=off"]))
}

fn wait_for_lock_request(env: &mut TestEnv, mode: &str) {
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pg_locks WHERE relation = 'outbox_event'::regclass AND NOT granted AND mode = '{mode}')"
    );
    eventually(mode, || env.value::<bool>(&sql).then_some(()));
}

/// Lets the next reader of the locked outbox proceed until it releases its lock. Returns the session
/// that has locked the table again.
fn admit_one_read(env: &mut TestEnv, mut holder: Client) -> Client {
    wait_for_lock_request(env, "AccessShareLock");
    let mut next = env.connect();
    let next = thread::spawn(move || next.batch_execute(LOCK).map(|()| next));
    wait_for_lock_request(env, "AccessExclusiveLock");
    holder.batch_execute("COMMIT").unwrap();
    next.join().unwrap().unwrap()
}

#[apply(test)]
#[before_release]
fn a_migration_waits_for_one_range_of_a_pass_which_then_starts_again() {
    let mut env = eager(TestEnv::on(logging_server(), servers::shared_kafka()));
    // Each row takes a page.
    env.sql(
        "ALTER TABLE outbox_event SET (fillfactor = 10), ADD padding text DEFAULT repeat('x', 800)",
    );
    env.init();
    let mut worker = env.start_streaming();
    env.insert_many(1, 2500);
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.run_ok(&["init"]);

    let mut migration = env.connect();
    migration.batch_execute(LOCK).unwrap();
    let mut worker = env.start();
    let compared = "SELECT coalesce(max(compared_events), 0) FROM outbox_tailer.verification";
    while !env.postgres.log().contains("$2 = '(1024,0)'") {
        assert_eq!(env.value::<i64>(compared), 0, "the scan had no ranges");
        migration = admit_one_read(&mut env, migration);
    }
    assert!(!env.postgres.log().contains("$1 = '(1024,0)'"));
    migration
        .batch_execute("ALTER TABLE outbox_event ADD noise float8 DEFAULT random(); COMMIT")
        .unwrap();
    let result = next_pass(&mut env);
    assert_eq!(result["compared_events"], 2500, "{result:#}");
    assert_eq!(result["unverified_events"], serde_json::json!({}));
    worker.stop();
}

#[apply(test)]
fn the_command_prune_begins_to_read_at_its_oldest_row() {
    const OLD_BYTES: usize = 500_000;
    let mut env = calm();
    env.exempt(EVENTS, "the topic has an older record");
    env.exempt(POSITIONS, "the topic has an older record");
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.topic.brokers)
        .create()
        .unwrap();
    let an_hour_ago = SystemTime::UNIX_EPOCH.elapsed().unwrap() - Duration::from_secs(3600);
    let payload = vec![0; OLD_BYTES];
    let old = BaseRecord::<(), Vec<u8>>::to(&env.topic.name)
        .payload(&payload)
        .timestamp(an_hour_ago.as_millis() as i64);
    producer.send(old).map_err(|(e, _)| e).unwrap();
    producer.flush(Duration::from_secs(60)).unwrap();
    env.init_with(&["--accept-differences"]);
    let mut worker = env.start_streaming();
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    let fetched = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&fetched);
    proxy.set_rule(move |request| {
        let counter = Arc::clone(&counter);
        match request.api_key {
            FETCH => Action::Rewrite(Box::new(move |response, _| {
                counter.fetch_add(response.len(), Ordering::Relaxed);
                response.to_vec()
            })),
            _ => Action::Forward,
        }
    });
    env.brokers = proxy.brokers();
    env.write_config();
    env.insert_many(1, 60);
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    let fetched = fetched.load(Ordering::Relaxed);
    assert!((1..OLD_BYTES).contains(&fetched), "{fetched} bytes");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_pass_that_may_not_read_the_topic_scans_no_table() {
    let broker = SecuredKafka::start(&["writer"], &[]);
    let mut env = TestEnv::on(logging_server(), Arc::clone(&broker.kafka));
    let verifying = format!("{EAGER}\n[verify]\ninterval = '1s'");
    env.settings.witness = "kind = 'none'".to_owned();
    env.configure(set().worker(&verifying));
    broker.allow(
        "writer",
        &env.topic.name,
        &[WRITE, DESCRIBE, DESCRIBE_CONFIGS],
    );
    env.init();
    env.configure(set().worker(EAGER));
    env.start_and_deliver(5).stop();
    env.wait_slot_released();

    let start = env.postgres.log().len();
    env.configure(set().worker(verifying));
    broker.log_in(&mut env, "writer");
    let mut worker = env.start_streaming();
    worker.wait_for_log("not authorized to read topic");
    let has_scanned = |env: &TestEnv| {
        let is_scan = |sql: &str| sql.contains("r.xmin") && sql.contains("payload");
        env.postgres.log()[start..].split("LOG:").any(is_scan)
    };
    assert!(!has_scanned(&env));
    broker.allow("writer", &env.topic.name, &[READ]);
    assert!(next_pass(&mut env)["failure"].is_null());
    assert!(has_scanned(&env));
    worker.stop();
}
