//! Topics whose names come from a column of the outbox row.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::support::eventually;
use crate::support::findings::{findings, fix_of, names};
use crate::support::kafka_proxy::{Action, KafkaProxy, METADATA, rewrite_metadata};
use crate::support::oracle::Topic;
use crate::support::proxy::Proxy;
use crate::support::routed::{TABLE, insert, routed_env};
use crate::support::servers::{self, Kafka};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv, unique};
use crate::support::timeouts::fail_timed_out;

fn topic(env: &TestEnv, name: &str, partitions: i32) -> Topic {
    Topic::create(&env.topic.brokers, name, partitions, &[])
}

#[apply(test)]
fn events_are_routed_by_a_column_and_wait_for_a_missing_topic() {
    let (mut env, prefix) = routed_env("");
    let name = |kind: &str| format!("{prefix}.{kind}");
    let mut orders = topic(&env, &name("Order"), 3);
    let mut worker = env.start();
    worker.wait_until_streaming();
    insert(&mut env, "Order", 0..20);
    insert(&mut env, "customer", 0..5);
    insert(&mut env, "Order", 20..40);
    let said = worker.wait_for_log("an event has been waiting").to_string();
    assert!(
        said.contains(&format!("topic {prefix}.customer does not exist")),
        "{said}"
    );
    assert!(said.contains("of unconfirmed WAL"), "{said}");
    assert_eq!(
        orders.wait_for_count(20).len(),
        20,
        "no event may overtake the one that waits"
    );
    eventually("the readiness probe reports the wait", || {
        let (code, body) = worker.get("/readyz");
        (code == 503 && body.contains("an event has been waiting")).then_some(())
    });
    let customers = topic(&env, &name("customer"), 2);
    assert_eq!(customers.wait_for_count(5).len(), 5);
    assert_eq!(orders.wait_for_count(40).len(), 40);
    assert_eq!(worker.wait_for_log("is now available")["ready"], true);
    // Keys keep their partitions, also in the next session, which resolves both topics at startup.
    orders.grow(6);
    worker.stop();
    let mut worker = env.start();
    worker.wait_until_streaming();
    eventually("the worker knows the topic", || {
        worker
            .get("/metrics")
            .1
            .contains(&name("customer"))
            .then_some(())
    });
    insert(&mut env, "Order", 0..20);
    let messages = orders.wait_for_count(60);
    assert_eq!(messages.len(), 60, "there must be no duplicates");
    assert!(
        messages.iter().all(|message| message.partition < 3),
        "{messages:?}"
    );
    worker.stop();
    for topic in [orders, customers] {
        topic.delete();
    }
}

#[apply(test)]
fn check_suggests_a_grant_if_its_role_cannot_read_the_topic_column() {
    let (mut env, prefix) = routed_env("");
    insert(&mut env, "refund", 0..1);
    env.log_in_as_tailer();
    let blind = env.run(&["check", "--json"]).json();
    let note = blind["notes"]
        .as_array()
        .unwrap()
        .iter()
        .find(|note| note["name"] == "topics_unchecked");
    env.sql(&fix_of(note.unwrap_or_else(|| panic!("{blind:#}"))));
    eventually("check reports the missing topic", || {
        let found = env.run(&["check"]).stdout;
        assert!(!found.contains("topics_unchecked"), "{found}");
        found.contains(&format!("{prefix}.refund")).then_some(())
    });
}

#[apply(test)]
fn missing_topics_are_created_up_to_topics_max() {
    let (mut env, prefix) = routed_env(
        "topics_max = 3\nnew_topics = { partitions = 4, settings = { 'retention.ms' = '3600000' } }",
    );
    let mut worker = env.start_streaming();
    let created = ["a", "b", "d"].map(|kind| {
        // The topics of an earlier session count once, although their rows are still stored.
        if kind == "b" {
            worker.stop();
            worker = env.start_streaming();
        }
        insert(&mut env, kind, 0..10);
        let topic = Topic::at(&env.topic.brokers, &format!("{prefix}.{kind}"), 4);
        assert_eq!(topic.wait_for_count(10).len(), 10);
        topic
    });
    insert(&mut env, "c", 0..1);
    let why = worker.wait_for_refusal("kafka");
    assert!(
        why.contains(&format!(
            "topic {prefix}.c would exceed kafka.topics_max (3)"
        )),
        "{why}"
    );
    assert!(!Topic::at(&env.topic.brokers, &format!("{prefix}.c"), 1).exists());
    for topic in created {
        topic.delete();
    }
}

/// librdkafka keeps a batch for a partition that was ever paused, instead of failing it when the topic disappears.
#[apply(test)]
#[before_release]
fn a_topic_that_is_deleted_under_the_worker_is_created_again() {
    let (mut env, prefix) = routed_env("new_topics = { partitions = 1 }");
    let mut worker = env.start_streaming();
    let topic = Topic::at(&env.topic.brokers, &format!("{prefix}.a"), 1);
    insert(&mut env, "a", 0..100);
    topic.wait_for_count(100);
    env.wait_confirmed();
    topic.delete();
    eventually("the topic is gone", || (!topic.exists()).then_some(()));
    insert(&mut env, "a", 100..110);
    eventually("the topic is created again", || {
        topic.exists().then_some(())
    });
    assert_eq!(topic.wait_for_count(10).len(), 10);
    worker.stop();
    topic.delete();
}

#[apply(test)]
fn init_creates_the_configured_topics_if_new_topics_is_set() {
    let mut env = TestEnv::new();
    let name = unique();
    env.settings.kafka = "new_topics = { partitions = 4 }".to_owned();
    env.settings.outbox = format!("[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{name}'\n");
    env.exempt(EVENTS, "they are in a topic of their own");
    env.write_config();
    let created = Topic::at(&env.topic.brokers, &name, 4);
    let dry = env.run_ok(&["init", "--dry-run"]);
    assert!(
        dry.stdout
            .contains(&format!("-- create topic {name} in Kafka")),
        "{dry:#?}"
    );
    assert!(!created.exists());
    let init = env.run_ok(&["init", "--wait", "100"]);
    assert!(
        init.stdout.contains(&format!("created topic {name}")),
        "{init:#?}"
    );
    let mut worker = env.start();
    env.insert(1, 10);
    assert_eq!(created.wait_for_count(10).len(), 10);
    worker.stop();
    created.delete();
}

/// Runs `init` for a new event topic, dead-letter topic and witness topic. Returns the replication
/// of each, and what `init` has logged.
fn create_topics(env: &mut TestEnv, new_topics: &str) -> ([(usize, usize); 3], String) {
    let names = [unique(), unique(), unique()];
    let [events, dead_letters, witness] = &names;
    env.exempt(EVENTS, "there are none");
    env.settings.kafka = format!("new_topics = {{ {new_topics} }}");
    env.settings.witness = format!("topic = '{witness}'");
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{events}'\non_poison = 'dead_letter'\ndead_letter_topic = '{dead_letters}'\n"
    );
    env.write_config();
    let init = env.run_ok(&["init", "--wait", "100"]);
    let replication = |name: String| Topic::at(&env.topic.brokers, &name, 1).replication();
    (names.map(replication), init.stderr)
}

#[apply(test)]
#[before_release]
fn new_topics_get_three_replicas_on_three_brokers() {
    let cluster = Kafka::cluster(&[
        servers::LONG_SESSION,
        "default.replication.factor=1",
        "min.insync.replicas=1",
    ]);
    for (new_topics, events) in [
        ("partitions = 2", (3, 2)),
        ("replication_factor = 2", (2, 1)),
    ] {
        let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&cluster[0]));
        let (replication, log) = create_topics(&mut env, new_topics);
        assert_eq!(replication, [events, (3, 2), (3, 2)], "{log}");
        assert!(!log.contains("defaults"), "{log}");
    }

    cluster[2].stop("TERM");
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&cluster[0]));
    let (replication, log) = create_topics(&mut env, "partitions = 2");
    assert_eq!(replication, [(3, 2); 3], "{log}");
}

/// The one broker is listed three times, and so rejects three replicas.
#[apply(test)]
fn new_topics_get_the_defaults_if_three_replicas_are_rejected() {
    let mut env = TestEnv::new();
    let proxy = KafkaProxy::start(&env.kafka.brokers());
    proxy.set_rule(|request| {
        let ports = [request.port; 3];
        match request.api_key {
            METADATA => Action::Rewrite(Box::new(move |response, version| {
                rewrite_metadata(response, version, &ports, 1)
            })),
            _ => Action::Forward,
        }
    });
    env.brokers = proxy.brokers();
    let (replication, log) = create_topics(&mut env, "partitions = 1");
    assert_eq!(replication, [(1, 1); 3]);
    assert_eq!(log.matches("has the brokers' defaults").count(), 3, "{log}");
}

#[apply(test)]
#[before_release]
fn init_creates_no_topic_if_kafka_would_reject_one() {
    let mut env = TestEnv::new();
    let name = unique();
    let [witness, letters, events] =
        ["witness", "dead", "events"].map(|what| format!("{name}.{what}"));
    env.settings.witness = format!("topic = '{witness}'");
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{events}'\non_poison = 'dead_letter'\ndead_letter_topic = '{letters}'\n"
    );
    env.exempt(EVENTS, "they are in a topic of their own");
    let topics = [witness, letters, events].map(|name| Topic::at(&env.topic.brokers, &name, 1));
    let wrong = [
        "replication_factor = 9",
        "settings = { 'retention.ms' = 'a week' }",
    ];
    for new_topics in wrong {
        env.configure(set().kafka(format!("new_topics = {{ {new_topics} }}")));
        let expected = [
            &format!("rejects the creation of topic {name}.events: "),
            "correct kafka.new_topics",
        ];
        env.assert_usage_error(&["init", "--dry-run"], &expected);
        env.assert_usage_error(&["init"], &expected);
        let found = findings(&env, &[]);
        let missing: Vec<&Value> = found
            .iter()
            .filter(|found| found["name"] == "topic_missing")
            .collect();
        assert!(
            missing.len() == 1 && missing[0]["found"].to_string().contains(expected[0]),
            "{found:#?}"
        );
        let fix = fix_of(missing[0]);
        assert!(
            fix.contains("--replication-factor 1"),
            "there is one broker: {fix}"
        );
        let last = found
            .iter()
            .rfind(|found| found["severity"] == "fault")
            .unwrap();
        assert_eq!(
            last["name"], "not_set_up",
            "the other faults must be fixed before `init`: {found:#?}"
        );
    }
    assert!(!topics.iter().any(Topic::exists));
    env.configure(set().kafka("new_topics = {}"));
    assert!(
        !names(&findings(&env, &[])).contains(&"topic_missing"),
        "`init` will create them"
    );
    env.init();
    assert!(topics.iter().all(Topic::exists));
    for topic in &topics[1..] {
        topic.delete();
        eventually("it is gone", || (!topic.exists()).then_some(()));
    }
    let found = findings(&env, &[]);
    let fixes = found
        .iter()
        .filter(|found| found["name"] == "topic_missing")
        .map(fix_of);
    let fixes: Vec<_> = fixes.collect();
    assert!(
        fixes.len() == 2 && fixes.iter().all(|fix| fix.contains("`outbox-tailer init`")),
        "{fixes:?}"
    );
    let stdout = env.run_ok(&["init"]).stdout;
    assert_eq!(
        stdout
            .lines()
            .filter(|line| line.starts_with("created ") && line.contains("topic"))
            .count(),
        2,
        "{stdout}"
    );
    assert!(topics.iter().all(Topic::exists));
    topics[1].delete();
    eventually("it is gone", || (!topics[1].exists()).then_some(()));
    env.sql(&format!("DROP PUBLICATION {}", env.publication));
    assert_eq!(env.run(&["init"]).code, Some(3));
    assert!(!topics[1].exists(), "a refused `init` must create nothing");
    topics.iter().for_each(Topic::delete);
}

#[apply(test)]
#[before_release]
fn a_worker_that_cannot_create_a_topic_waits_for_it_and_is_not_ready() {
    let (mut env, prefix) = routed_env("");
    env.configure(set().kafka("new_topics = { replication_factor = 9 }"));
    assert!(names(&findings(&env, &[])).contains(&"new_topics"));
    let expected = [
        "rejects the creation of any topic",
        "correct kafka.new_topics",
    ];
    env.assert_usage_error(&["init", "--start-over"], &expected);
    let mut worker = env.start();
    worker.wait_until_streaming();
    insert(&mut env, "a", 0..10);
    let message = worker.wait_for_log("an event has been waiting").to_string();
    assert!(
        message.contains(&format!("rejects the creation of topic {prefix}.a")),
        "{message}"
    );
    eventually("the worker has retried", || {
        let (code, body) = worker.get("/readyz");
        let waited = body.split_once("waiting for this topic for ")?.1;
        (code == 503
            && !["0.", "1.", "2."]
                .iter()
                .any(|short| waited.starts_with(short)))
        .then_some(())
    });
    let created = topic(&env, &format!("{prefix}.a"), 2);
    assert_eq!(created.wait_for_count(10).len(), 10);
    assert_eq!(worker.stream_starts().len(), 1, "{:?}", worker.log());
    worker.stop();
    created.delete();
}

#[apply(test)]
#[before_release]
fn a_topic_that_is_deleted_while_streaming_is_reported_and_nothing_is_lost() {
    let (mut env, prefix) = routed_env("");
    let name = format!("{prefix}.Order");
    let orders = topic(&env, &name, 1);
    let mut worker = env.start();
    insert(&mut env, "Order", 0..5);
    orders.wait_for_count(5);
    orders.delete();
    eventually("it is deleted", || (!orders.exists()).then_some(()));
    insert(&mut env, "Order", 5..10);
    let said = worker
        .wait_for_log("has not acknowledged the oldest event")
        .to_string();
    assert!(
        said.contains(&format!("topic {name} no longer exists")),
        "{said}"
    );
    let recreated = topic(&env, &name, 1);
    let keys: Vec<String> = recreated
        .wait_for_count(5)
        .iter()
        .map(|message| message.key())
        .collect();
    assert_eq!(keys[keys.len() - 5..], ["5", "6", "7", "8", "9"]);
    worker.stop();
    recreated.delete();
}

#[apply(test)]
#[before_release]
fn topics_of_stored_rows_are_resolved_by_init_check_and_the_first_event() {
    let (mut env, prefix) = routed_env("");
    let name = |kind: &str| format!("{prefix}.{kind}");
    let topics = ["a", "b"].map(|kind| topic(&env, &name(kind), 2));
    for kind in ["a", "b", "c"] {
        insert(&mut env, kind, 0..1);
    }
    let message = env.run_ok(&["init"]).stdout;
    assert!(
        message.contains(&format!("routed to topic {prefix}.c, which does not exist")),
        "{message}"
    );
    assert!(!message.contains(&name("a")), "{message}");
    let missing = format!("topic {prefix}.c does not exist, but rows in the outbox");
    let found = eventually("check reports the missing topic", || {
        Some(env.run(&["check"])).filter(|found| found.stdout.contains(&missing))
    });
    assert_eq!(found.code, Some(3), "{}", found.stdout);
    let last = topic(&env, &name("c"), 2);
    let mut worker = env.start();
    for topic in topics.iter().chain([&last]) {
        topic.wait_for_count(1);
    }
    worker.stop();
    let resolved = worker.logged("the first event to this topic");
    if resolved.len() == 3 {
        drop(env); // dropped in a panic, an environment without event checks would forbid the retry
        fail_timed_out("the worker did not prefetch the other topics within its two seconds");
    }
    // The newest topic can need a request of its own, if it had no leader yet.
    assert!(
        (1..3).contains(&resolved.len()),
        "the other topics are resolved together with the first: {resolved:#?}"
    );
    // `--accept-kafka` also updates the partition counts of the topics that rows were routed to.
    let placed = "SELECT count(*) FROM outbox_tailer.position p, jsonb_object_keys(p.partitions)";
    assert_eq!(env.value::<i64>(placed), 3);
    last.delete();
    eventually("it is gone", || (!last.exists()).then_some(()));
    env.run_ok(&["init", "--accept-kafka"]);
    assert_eq!(env.value::<i64>(placed), 2);
    topics.iter().for_each(Topic::delete);
}

#[apply(test)]
fn rows_deleted_in_the_same_transaction_are_published_and_check_reports_the_risk() {
    let (mut env, prefix) = routed_env("");
    let orders = topic(&env, &format!("{prefix}.Order"), 1);
    let mut worker = env.start_streaming();
    for _ in 0..3 {
        env.sql("BEGIN; INSERT INTO outbox (aggregatetype, aggregateid, payload) VALUES ('Order', 1, 'x'); DELETE FROM outbox; COMMIT");
    }
    assert_eq!(orders.wait_for_count(3).len(), 3);
    // A session reports its statistics at the latest when it ends.
    env.client = env.connect();
    eventually("check sees the statistics", || {
        let found = env.run(&["check"]).stdout;
        found
            .contains("every inserted row was deleted (3 rows)")
            .then_some(())
    });
    worker.stop();
    orders.delete();
}

#[apply(test)]
#[before_release]
fn init_waits_until_the_broker_knows_the_created_topics() {
    let controller = Kafka::start_in_cluster(&[
        "process.roles=controller",
        "node.id=2",
        "controller.quorum.voters=2@127.0.0.1:{port}",
        "listeners=CONTROLLER://127.0.0.1:{port}",
        "broker.session.timeout.ms=60000",
    ]);
    let proxy = Proxy::start(controller.port);
    let broker = Kafka::start_in_cluster(&[
        "process.roles=broker",
        &format!("controller.quorum.voters=2@127.0.0.1:{}", proxy.port),
        "controller.quorum.fetch.timeout.ms=60000",
        "controller.quorum.request.timeout.ms=60000",
        "broker.session.timeout.ms=60000",
    ]);
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::new(broker));
    env.exempt(EVENTS, "no events are written");
    env.configure(set().kafka("new_topics = {}").outbox("[[outbox]]\ntable = 'public.outbox_event'\ntopic = 'events'\non_poison = 'dead_letter'\ndead_letter_topic = 'dead'\n"));
    env.init();
    for name in ["events", "dead"] {
        let topic = Topic::at(&env.topic.brokers, name, 1);
        topic.delete();
        eventually("it is gone", || (!topic.exists()).then_some(()));
        proxy.delay(Duration::from_millis(700));
        env.run_ok(&["init"]);
        assert!(topic.exists(), "{name}");
        proxy.delay(Duration::ZERO);
    }
}

#[apply(test)]
fn init_counts_the_topics_before_it_creates_the_slot_and_names_a_missing_one() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "nothing is published");
    env.sql(TABLE);
    insert(&mut env, "a", 0..1);
    insert(&mut env, "b", 0..1);
    let outbox = "[[outbox]]\ntable = 'outbox'\npreset = 'debezium-router'\n";
    env.configure(set().outbox(outbox.to_owned()).kafka("topics_max = 1"));
    env.assert_usage_error(&["init", "--from-now"], &["topics_max"]);
    env.configure(set().outbox(format!("{outbox}topic = 'missing'")));
    let done = env.run_ok(&["init", "--from-now", "--wait", "100"]);
    assert!(
        done.stderr.contains("topic missing does not exist"),
        "{done:#?}"
    );
}
