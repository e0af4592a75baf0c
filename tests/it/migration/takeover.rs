//! The comparison with a poller's records, and a takeover that its consumers do not notice.

mod after_id;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use postgres::Client;
use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use crate::support::servers::{self, ROOT, shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::{Defer, eventually};

const UUID: &str = "uuid DEFAULT gen_random_uuid()";
const WITH_MESSAGE_ID: &str = "order_id::text, payload::text, 'message-id', event_id::text";
const ACCEPT: &str = "--accept-differences";
const MARK: &str = "UPDATE outbox_event SET published_at = now() WHERE published_at IS NULL";

/// Sends records and waits for their acknowledgement. Each has a key, a value, and the name and the
/// value of each header.
type SendRecords = Box<dyn FnMut(&[Vec<String>]) + Send>;

fn librdkafka(env: &TestEnv, partitioner: &str) -> SendRecords {
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.brokers)
        .set("enable.idempotence", "true")
        .set("partitioner", partitioner)
        .create()
        .unwrap();
    let topic = env.topic.name.clone();
    Box::new(move |records| {
        for fields in records {
            let headers = fields[2..]
                .chunks(2)
                .fold(OwnedHeaders::new(), |all, pair| {
                    all.insert(Header {
                        key: &pair[0],
                        value: Some(&pair[1]),
                    })
                });
            let record = BaseRecord::to(&topic).key(&fields[0]).payload(&fields[1]);
            producer.send(record.headers(headers)).unwrap();
        }
        producer.flush(Duration::from_secs(120)).unwrap();
    })
}

fn java(env: &TestEnv) -> SendRecords {
    let fetched = servers::run(Command::new(format!("{ROOT}/scripts/kafka.sh")).arg("fetch"));
    let mut child = servers::jdk("java")
        .args(["-XX:TieredStopAtLevel=1", "-cp"])
        .arg(format!("{}/*", fetched.lines().last().unwrap()))
        .arg(format!("{ROOT}/tests/it/migration/takeover/Send.java"))
        .args([&env.brokers, &env.topic.name])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = child.stdin.take().unwrap();
    let mut output = BufReader::new(child.stdout.take().unwrap()).lines();
    std::thread::spawn(move || child.wait()); // it exits at the end of its input
    Box::new(move |records| {
        for fields in records {
            writeln!(input, "{}", fields.join("\t")).unwrap();
            assert!(output.any(|line| line.unwrap() == "sent"));
        }
    })
}

fn shop(id_type: &str) -> TestEnv {
    let table = format!(
        "CREATE TABLE outbox_event (event_id {id_type}, order_id bigint, customer text, revision bigint,
           event_type text, payload jsonb, published_at timestamptz, sent boolean DEFAULT false);
         CREATE SEQUENCE revisions START 1000"
    );
    let mut env = TestEnv::with(shared_postgres(), shared_kafka(), &table, &[]);
    env.exempt(EVENTS, "the records have the poller's keys and headers");
    env
}

fn insert(events: u32) -> String {
    format!(
        "INSERT INTO outbox_event (order_id, customer, revision, event_type, payload)
         SELECT n % 20, 'c' || n % 13, n, 'Type' || n % 3, jsonb_build_object('revision', n)
         FROM (SELECT nextval('revisions') n FROM generate_series(1, {events})) numbers"
    )
}

/// Publishes the rows that the statement `claim` marks or deletes. `record` is the SQL for their fields.
fn poll(client: &mut Client, claim: &str, record: &str, send: &mut SendRecords) {
    let sql = format!(
        "WITH claimed AS ({claim} RETURNING *) SELECT ARRAY[{record}] FROM claimed ORDER BY revision"
    );
    let mut transaction = client.transaction().unwrap();
    let rows = transaction.query(&sql, &[]).unwrap();
    send(&Vec::from_iter(rows.iter().map(|row| row.get(0))));
    transaction.commit().unwrap();
}

/// Returns an outbox whose 40 events a poller has published with librdkafka's default partitioner.
fn after_poller(claim: &str) -> TestEnv {
    let mut env = shop("bigserial PRIMARY KEY");
    env.sql(&insert(40));
    let mut send = librdkafka(&env, "consistent_random");
    poll(&mut env.client, claim, WITH_MESSAGE_ID, &mut send);
    env
}

/// Runs a command that must refuse the takeover and change nothing, and returns its standard error.
#[track_caller]
fn refused(env: &mut TestEnv, arguments: &[&str]) -> String {
    let before = env.inventory();
    let output = env.run_retrying_timeouts(arguments);
    assert!(
        output.code == Some(2) && output.stderr.contains("--accept "),
        "{output:#?}"
    );
    assert_eq!(env.inventory(), before);
    output.stderr
}

/// Adds the printed settings to the sections that their comments name.
fn paste(env: &mut TestEnv, printed: &str) {
    let section = |title: &str| {
        let lines = printed
            .lines()
            .skip_while(|line| !line.starts_with(title))
            .skip(1);
        Vec::from_iter(
            lines.take_while(|line| line.starts_with("  ") && !line.starts_with("  # in ")),
        )
        .join("\n")
    };
    let (topic, outbox) = (&env.topic.name, section("  # in the [[outbox]]"));
    let outbox = format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\n{outbox}");
    env.configure(set().kafka(section("  # in [kafka]")).outbox(outbox));
}

/// Follows the dry run's advice, and cuts over while the application and the poller run.
fn cut_over(mut env: TestEnv, mut send: SendRecords, claim: &str, record: &str, flags: &[&str]) {
    env.sql(&insert(40));
    poll(&mut env.client, claim, record, &mut send);
    let dry_run = [&["cutover", "--dry-run"], flags].concat();
    let before = refused(&mut env, &dry_run);
    assert!(
        before.contains(r#"! header "message-id" disappears (40 records)"#),
        "{before}"
    );
    assert!(before.contains("then repeat this dry run\n"), "{before}");
    paste(&mut env, &before);
    let after = env.run_ok(&dry_run).stderr;
    assert!(
        after.contains("note: compared 40 ") && !after.contains("warning: "),
        "{after}"
    );

    let stop = AtomicBool::new(false);
    let repeat = |work: &mut dyn FnMut()| {
        while !stop.load(Relaxed) {
            work();
            std::thread::sleep(Duration::from_millis(100)); // sets the rate
        }
    };
    let [mut application, mut poller] = [env.connect(), env.connect()];
    let _worker = std::thread::scope(|threads| {
        let _stop = Defer(|| stop.store(true, Relaxed));
        threads.spawn(|| repeat(&mut || application.batch_execute(&insert(1)).unwrap()));
        threads.spawn(|| repeat(&mut || poll(&mut poller, claim, record, &mut send)));
        env.run_ok(&[&["cutover", "--wait", "100"], flags].concat());
        env.start_streaming()
    });
    env.sql(&insert(40));

    let ids: BTreeSet<String> = env.texts("SELECT event_id::text FROM outbox_event");
    assert_eq!(env.topic.wait_for_count(ids.len()).len(), ids.len());
    // The consumer must recognize the worker's duplicate of a record of the poller.
    let first: String =
        env.value("SELECT event_id::text FROM outbox_event ORDER BY revision LIMIT 1");
    env.run_ok(&["backfill", "--id", &first]);

    let (mut applied, mut keys) = (BTreeSet::new(), BTreeMap::new());
    for record in env.topic.wait_for_count(ids.len() + 1) {
        if applied.insert(record.header("message-id").unwrap()) {
            let value: serde_json::Value = serde_json::from_str(&record.value()).unwrap();
            let revision = value["revision"].as_i64().unwrap();
            if let Some((partition, last)) = keys.insert(record.key(), (record.partition, revision))
            {
                assert!(
                    partition == record.partition && last < revision,
                    "{record:?}"
                );
            }
        }
    }
    assert_eq!(applied, ids);
}

#[apply(test)]
#[before_release]
fn consumers_of_a_librdkafka_poller_apply_each_event_once() {
    let env = shop("bigserial PRIMARY KEY");
    let send = librdkafka(&env, "consistent_random");
    let record = "customer, payload::text, 'message-id', event_id::text, 'type', event_type";
    cut_over(env, send, MARK, record, &["--no-flag"]);
}

#[apply(test)]
#[before_release]
fn consumers_of_a_java_poller_apply_each_event_once() {
    let env = shop(&format!("{UUID} PRIMARY KEY"));
    let send = java(&env);
    let record = "order_id::text, replace(payload::text, ' ', ''), 'message-id', event_id::text, 'revision', customer";
    cut_over(env, send, MARK, record, &["--no-flag"]);
}

#[apply(test)]
fn consumers_of_a_poller_with_a_flag_and_no_index_apply_each_event_once() {
    let mut env = shop(UUID);
    env.configure(set().without_updates());
    let send = librdkafka(&env, "fnv1a");
    let claim = "UPDATE outbox_event SET sent = true WHERE NOT sent";
    cut_over(env, send, claim, WITH_MESSAGE_ID, &["--flag", "sent"]);
}

#[apply(test)]
fn init_refuses_moved_keys_after_a_poller_that_deletes_its_rows() {
    let mut env = after_poller("DELETE FROM outbox_event");
    for printed in [&["init", "--dry-run"][..], &["init"]].map(|init| refused(&mut env, init)) {
        for expected in [
            "keys will move",
            "\n  partitioner = \"crc32\"",
            r#""message-id""#,
        ] {
            assert!(printed.contains(expected), "{expected}: {printed}");
        }
    }
    env.run_ok(&["init", ACCEPT, "--wait", "100"]);
    assert!(!env.run_ok(&["init"]).stdout.contains("compared"));
}

#[apply(test)]
#[before_release]
fn init_beside_a_poller_advises_cutover_before_it_publishes() {
    let mut env = after_poller(MARK);
    let refused = env
        .assert_usage_error(&["init"], &["--publish-existing"])
        .stderr;
    let first = refused.split("--publish-existing").next().unwrap();
    assert!(
        first.contains("if pollers mark rows") && first.contains("cutover"),
        "{refused}"
    );
    let warning = "every event will be published twice";
    let printed = self::refused(&mut env, &["init", "--from-now"]);
    assert!(printed.contains(warning), "{printed}");
    let dry_run = ["init", "--publish-existing", "--dry-run", ACCEPT];
    assert!(env.run_ok(&dry_run).stderr.contains(warning));
    env.sql("ALTER TABLE outbox_event ALTER published_at SET DEFAULT now()");
    assert!(!env.run_ok(&dry_run).stderr.contains(warning));
    env.sql("ALTER TABLE outbox_event ALTER published_at DROP DEFAULT");
    let real = env
        .run_ok(&["init", "--publish-existing", ACCEPT, "--wait", "100"])
        .stdout;
    let (before, _) = real.split_once("published 40 existing rows").unwrap();
    assert!(before.contains(warning), "{real}");
    // Other settings would not match the records that this run has published.
    assert!(
        before.contains("disappears") && !real.contains("id_header = "),
        "{real}"
    );

    // The advice still works once the application has written.
    env.sql(&insert(3));
    let drop = ["drop", "--give-up-undelivered", &env.slot];
    assert!(before.contains(&drop.join(" ")), "{real}");
    env.run_ok(&drop);
    let drained = env.run_ok(&["cutover", "--no-flag", "--drain", ACCEPT, "--wait", "100"]);
    assert!(
        drained.stdout.contains("delivered 3 events"),
        "{drained:#?}"
    );
    assert!(!drained.stderr.contains("id_header = "), "{drained:#?}");
}

#[apply(test)]
fn only_the_first_cutover_refuses_what_consumers_would_notice() {
    let mut env = after_poller(MARK);
    let cutover = ["cutover", "--no-flag", "--wait", "100"];
    for arguments in [cutover, ["cutover", "--after-id", "40", "--wait=100"]] {
        let printed = refused(&mut env, &arguments);
        let error = printed.lines().last().unwrap();
        assert!(
            error.contains("keys can move") && error.contains(r#""message-id" disappears"#),
            "{printed}"
        );
    }
    env.run_ok(&[&cutover[..], &[ACCEPT]].concat());
    env.sql(
        r#"ALTER TABLE outbox_event DISABLE TRIGGER "~outbox_tailer", ADD deliver_at timestamptz"#,
    );
    env.run_ok(&cutover);
}

#[apply(test)]
fn cutover_says_what_becomes_of_pollers_alerts_and_cleanups() {
    let mut env = after_poller(MARK);
    let printed = env
        .run_ok(&["cutover", "--no-flag", "--dry-run", ACCEPT])
        .stderr;
    for expected in [
        r#"pollers must select rows by column "published_at""#,
        "oldest pending row",
        "stops deleting",
        "IS NOT NULL",
    ] {
        assert!(printed.contains(expected), "{expected}: {printed}");
    }
    let printed = refused(&mut env, &["cutover", "--after-id", "40", "--dry-run"]);
    assert!(printed.contains(r#"id_header = "message-id""#), "{printed}");
    assert!(printed.contains("then repeat this dry run\n"), "{printed}");
}

#[apply(test)]
fn the_comparison_finds_old_rows_through_the_index_and_never_scans_the_table() {
    let mut env = after_poller(MARK);
    // The published rows are now far from the table's end.
    env.sql("ALTER TABLE outbox_event SET (fillfactor = 10)");
    env.sql(&insert(20_000));
    let compares = |env: &TestEnv, expected: &str| {
        eventually("Kafka answers in time", || {
            let printed = env
                .run_ok(&["init", "--from-now", "--dry-run", ACCEPT])
                .stderr;
            let summary = printed
                .lines()
                .find(|line| line.contains("newest 40 records"))?;
            assert!(summary.contains(expected), "{printed}");
            Some(())
        });
    };
    compares(&env, "compared 40 of");
    env.sql("ALTER TABLE outbox_event DROP CONSTRAINT outbox_event_pkey");
    env.configure(set().without_updates());
    compares(&env, "compared no records");
}
