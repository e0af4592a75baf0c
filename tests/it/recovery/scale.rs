//! The work of `recover` grows no faster than the number of tables and topics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use super::recovers;
use crate::support::eventually;
use crate::support::kafka_proxy::{Action, CREATE_TOPICS, FETCH, KafkaProxy, LIST_OFFSETS};
use crate::support::oracle::Topic;
use crate::support::recovery::drop_slot;
use crate::support::servers::{self, Kafka, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};

/// A bound on the statements that do not depend on the tables or topics.
const FIXED_STATEMENTS: usize = 500;
const STATEMENTS_PER_TABLE: usize = 70;

#[derive(Debug)]
struct Work {
    statements: usize,
    /// The number of sequential and index scans of the outbox tables.
    scans: i64,
    /// The number of Kafka requests, by API key.
    requests: BTreeMap<i16, usize>,
}

/// Recovers one published and one missing event for each table and topic. Any table can route to
/// any topic, and the server is restarted, so that `recover` also searches for rows with the same
/// key and id, and for reused ids.
fn recover(kafka: Arc<Kafka>, tables: usize, topics: usize) -> Work {
    let create = |n| {
        format!(
            "CREATE TABLE t{n} (id bigserial PRIMARY KEY, aggregatetype text, aggregateid text, payload text);"
        )
    };
    // Once a table is analyzed, the planner looks up the ends of its index, which counts as a scan.
    let postgres = Arc::new(Postgres::start(&["log_statement=all", "autovacuum=off"]));
    let mut env = TestEnv::with(
        postgres,
        kafka,
        &(0..tables).map(create).collect::<String>(),
        &[],
    );
    env.exempt(EVENTS, "they are in topics of their own");
    env.exempt(
        POSITIONS,
        "recover creates a slot, and then writes the position",
    );
    let prefix = env.topic.name.clone();
    let names: Vec<String> = (0..topics).map(|n| format!("{prefix}.{n}")).collect();
    Topic::create_all(&env.brokers, &names, 1, &[]);
    let outbox = |n| {
        format!(
            "[[outbox]]\ntable = 't{n}'\npreset = 'debezium-router'\ntopic = '{prefix}.{{aggregatetype}}'\n"
        )
    };
    env.configure(set().outbox((0..tables).map(outbox).collect::<String>()));
    env.init();
    let insert = |n| {
        format!(
            "INSERT INTO t{n} (aggregatetype, aggregateid, payload) SELECT k, '{n}/' || k, 'x' FROM generate_series(0, {topics} - 1) k;"
        )
    };
    let insert: String = (0..tables).map(insert).collect();
    let published = format!("published {} events", tables * topics);
    env.sql(&insert);
    drop_slot(&mut env);
    let output = recovers(&env, &[]);
    assert!(output.stdout.contains(&published), "{output:#?}");
    env.sql(&insert);
    drop_slot(&mut env);
    env.postgres.stop("fast");
    env.postgres.start_again();
    env.client = env.connect();

    let proxy = KafkaProxy::start(&env.brokers);
    let requests = Arc::new(Mutex::new(BTreeMap::new()));
    let counted = Arc::clone(&requests);
    proxy.set_rule(move |request| {
        *counted.lock().unwrap().entry(request.api_key).or_default() += 1;
        Action::Forward
    });
    env.brokers = proxy.brokers();
    env.write_config();
    // The progress is reported once a second, so its statements depend on the machine's speed.
    let statements = |env: &TestEnv| {
        let log = env.postgres.log();
        log.matches("LOG:  ").count() - log.matches("SET application_name = ").count()
    };
    env.sql("SELECT pg_stat_reset()");
    let before = statements(&env);
    let output = recovers(&env, &[]);
    let statements = statements(&env) - before;
    assert!(output.stdout.contains(&published), "{output:#?}");
    // A backend reports its statistics when it exits.
    let sessions = "SELECT count(*) FROM pg_stat_activity WHERE application_name = 'outbox-tailer'";
    eventually("the sessions have ended", || {
        (env.value::<i64>(sessions) == 0).then_some(())
    });
    let work = Work {
        statements,
        scans: env.value("SELECT sum(seq_scan + idx_scan)::bigint FROM pg_stat_user_tables WHERE schemaname = 'public'"),
        requests: requests.lock().unwrap().clone(),
    };
    eprintln!("tables={tables} topics={topics} {work:?}");
    work
}

#[apply(test)]
#[before_release]
fn the_number_of_statements_and_requests_is_linear() {
    let work = recover(servers::shared_kafka(), 50, 20);
    // One statement for each pair of tables would add 2,450; one request for each table and topic 1,000.
    assert!(
        work.statements < FIXED_STATEMENTS + 50 * STATEMENTS_PER_TABLE
            && work.requests[&LIST_OFFSETS] < 50,
        "{work:?}"
    );
}

#[apply(test)]
#[before_release]
fn missing_topics_are_checked_and_created_in_batches() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "they are in topics of their own");
    env.exempt(
        POSITIONS,
        "recover creates a slot, and then writes the position",
    );
    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    let prefix = env.topic.name.clone();
    env.configure(set().kafka("new_topics = { partitions = 1 }").outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{prefix}.{{event_type}}'\non_poison = 'park_key'\n"
    )));
    env.init();
    drop_slot(&mut env);
    // The last two names collide with each other, although neither topic exists.
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT n, 1, CASE n WHEN 59 THEN 'a.b' WHEN 60 THEN 'a_b' ELSE n::text END, '1' FROM generate_series(1, 60) n",
    );
    let requests = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&requests);
    proxy.set_rule(move |request| {
        counted.fetch_add(
            usize::from(request.api_key == CREATE_TOPICS),
            Ordering::Relaxed,
        );
        Action::Forward
    });
    let output = recovers(&env, &[]);
    assert!(output.stdout.contains("published 59 events"), "{output:#?}");
    // A single broker rejects three replicas, so each of the four requests is repeated.
    assert_eq!(requests.load(Ordering::Relaxed), 2 * 4);
    let parked = env.run_ok(&["parked"]).stdout;
    assert!(
        parked.contains(&format!("collides with topic {prefix}.a.b")),
        "{parked}"
    );
}

#[apply(test)]
#[before_release]
fn each_of_two_hundred_tables_takes_few_statements_and_scans() {
    let work = recover(servers::shared_kafka(), 200, 1);
    // One statement or scan for each pair of tables would be 39,800.
    assert!(
        work.statements < FIXED_STATEMENTS + 200 * STATEMENTS_PER_TABLE && work.scans < 200 * 10,
        "{work:?}"
    );
    assert!(work.requests[&LIST_OFFSETS] < 50, "{work:?}");
}

#[apply(test)]
#[before_release]
fn each_of_a_thousand_topics_takes_few_requests_and_no_statement() {
    let work = recover(Arc::new(Kafka::start_for_load(&[])), 1, 1000);
    // One statement for each topic would be more than 1,000.
    assert!(
        work.statements < FIXED_STATEMENTS + STATEMENTS_PER_TABLE && work.scans < 10,
        "{work:?}"
    );
    // Topics are read in batches, but each has its own Produce and several Metadata requests.
    assert!(
        work.requests[&LIST_OFFSETS] + work.requests[&FETCH] < 600,
        "{work:?}"
    );
    assert!(
        work.requests.values().sum::<usize>() < 1000 * 10,
        "{work:?}"
    );
}
