//! Tests against a broker that denies by default, to show that the documented ACLs are sufficient.

use std::sync::{Arc, Mutex, Weak};

use serde_json::Value;

use crate::support::findings::{findings, fix_of, report_with_kafka};
use crate::support::oracle::{Topic, VISIBLE_LATER};
use crate::support::progress::wait_until_confirmed;
use crate::support::sender::is_builtin;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, OUTBOX, TestEnv};
use crate::support::users::{CREATE, DESCRIBE, DESCRIBE_CONFIGS, READ, SecuredKafka, WRITE};
use crate::support::worker::Worker;
use crate::support::{eventually, servers};

/// Returns the broker that all concurrently running tests of this file share.
fn guarded_broker() -> Arc<SecuredKafka> {
    static BROKER: Mutex<Weak<SecuredKafka>> = Mutex::new(Weak::new());
    let mut broker = BROKER
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    if let Some(broker) = broker.upgrade() {
        return broker;
    }
    let started = Arc::new(SecuredKafka::start(
        &[
            "careful", "blind", "plain", "halved", "once", "again", "new", "mute", "first",
        ],
        &[],
    ));
    *broker = Arc::downgrade(&started);
    started
}

/// Returns an environment whose worker logs in as `user` and has its own witness topic.
fn env(broker: &SecuredKafka, user: &str, topic_settings: &[(&str, &str)]) -> TestEnv {
    let postgres = servers::shared_postgres();
    let kafka = Arc::clone(&broker.kafka);
    let mut env = TestEnv::with(postgres, kafka, OUTBOX, topic_settings);
    env.settings.witness = format!("topic = '{}'", witness(&env));
    broker.log_in(&mut env, user);
    env
}

fn witness(env: &TestEnv) -> String {
    format!("witness.{}", env.database)
}

/// Retries `init`, because the broker may apply a new ACL shortly after acknowledging it.
fn init(env: &TestEnv) {
    eventually("the broker knows the rules", || {
        (env.run(&["init"]).code == Some(0)).then_some(())
    });
    env.create_observer();
}

#[apply(test)]
#[before_release]
fn the_documented_acls_suffice_for_every_command() {
    let broker = guarded_broker();
    let mut env = env(&broker, "careful", &[]);
    broker.allow(
        "careful",
        &env.topic.name,
        &[WRITE, DESCRIBE, DESCRIBE_CONFIGS],
    );
    broker.allow("careful", &witness(&env), &[READ, WRITE, DESCRIBE, CREATE]);
    init(&env);
    for _ in 0..2 {
        // On the second start there is a witness record to read.
        let mut worker = env.start_and_deliver(10);
        worker.stop();
    }
    let report = report_with_kafka(&env);
    for text in ["kafka_", "topic_denied", "is not compacted"] {
        assert!(!report.contains(text), "{report}");
    }
    wait_until_confirmed(&mut env);
}

#[apply(test)]
#[before_release]
fn with_exactly_once_check_reports_a_missing_transactional_id_acl() {
    let broker = guarded_broker();
    // Each trial needs a user who has no such ACL yet.
    let user = if is_builtin() { "again" } else { "once" };
    let mut env = env(&broker, user, &[]);
    env.settings.kafka.push_str("\ndelivery = 'exactly_once'");
    env.write_config();
    broker.allow(user, &env.topic.name, &[WRITE, DESCRIBE, DESCRIBE_CONFIGS]);
    broker.allow(user, &witness(&env), &[READ, WRITE, DESCRIBE, CREATE]);
    let denied = || {
        let found = env.run(&["check", "--json"]).stdout;
        assert!(
            !found.contains("transactions_silent"),
            "the cluster's first transaction timed out: {found}"
        );
        found.contains("transactions_denied")
    };
    eventually("the fault is found before `init`", || {
        denied().then_some(())
    });
    broker.allow_transactions(user, "outbox-tailer");
    eventually("the finding is gone", || (!denied()).then_some(()));
    init(&env);
    let mut worker = env.start_and_deliver(10);
    let found = env.run(&["check", "--json"]).stdout;
    assert!(!found.contains("transactions_"), "{found}");
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    assert_eq!(
        worker.stream_starts().len(),
        1,
        "check has fenced the worker"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn with_exactly_once_a_missing_write_acl_is_named_and_the_worker_stays_unready() {
    let broker = guarded_broker();
    let mut env = env(&broker, "mute", &[]);
    env.settings.kafka.push_str("\ndelivery = 'exactly_once'");
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", servers::free_port())));
    env.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    let topics = [env.topic.name.clone(), witness(&env)];
    broker.allow("mute", &topics[0], &[WRITE, DESCRIBE, DESCRIBE_CONFIGS]);
    broker.allow("mute", &topics[1], &[READ, WRITE, DESCRIBE, CREATE]);
    broker.allow_transactions("mute", "outbox-tailer");
    init(&env);
    let mut worker = env.start_and_deliver(1);
    for topic in &topics {
        broker.change_write("mute", topic, false);
        let grant = format!("--operation Write --topic {topic}");
        eventually("the broker denies a write", || {
            env.insert(1, 1);
            (!worker.logged(&grant).is_empty()).then_some(())
        });
        let attempts = worker.logged("session ended").len();
        let of_events = format!("--operation Write --topic {}", topics[0]);
        let blamed = worker.logged(&of_events).len();
        eventually("two more attempts, neither of which is ready", || {
            assert_eq!(worker.get("/readyz").0, 503);
            (worker.logged("session ended").len() >= attempts + 2).then_some(())
        });
        if *topic == topics[1] {
            // A denied witness fails the commit, and no event.
            assert_eq!(worker.logged(&of_events).len(), blamed);
            assert!(worker.halts().is_empty(), "{:#?}", worker.halts());
        }
        for command in ["status", "check"] {
            eventually("the command names the ACL", || {
                env.run(&[command]).stdout.contains(&grant).then_some(())
            });
        }
        broker.change_write("mute", topic, true);
        assert_eq!(env.wait_delivered().1.duplicates, 0);
    }
    assert!(worker.logged("Purged").is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_acls_that_init_suggests_for_the_witness_are_enough() {
    let broker = guarded_broker();
    let env = env(&broker, "first", &[]);
    broker.allow(
        "first",
        &env.topic.name,
        &[WRITE, DESCRIBE, DESCRIBE_CONFIGS],
    );
    let advice = eventually("only the witness is denied", || {
        Some(env.run(&["init"]).stderr).filter(|text| text.contains(&witness(&env)))
    });
    let operations = [
        ("Read", READ),
        ("Write", WRITE),
        ("Describe", DESCRIBE),
        ("Create", CREATE),
    ];
    for (name, operation) in operations {
        assert!(advice.contains(&format!("--operation {name} ")), "{advice}");
        broker.allow("first", &witness(&env), &[operation]);
    }
    init(&env);
}

#[apply(test)]
#[before_release]
fn a_limit_that_the_user_may_not_read_is_left_to_the_broker() {
    let broker = guarded_broker();
    let mut env = env(&broker, "blind", &[("max.message.bytes", "3000000")]);
    broker.allow("blind", &env.topic.name, &[WRITE, DESCRIBE]);
    broker.allow("blind", &witness(&env), &[READ, WRITE, DESCRIBE, CREATE]);
    init(&env);
    let mut worker = env.start_streaming();
    let large = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                 VALUES (1, 1, 'Large', to_jsonb(repeat('x', 2000000)))";
    env.sql(large);
    env.insert(1, 10);
    env.wait_delivered();
    worker.wait_for_log("DescribeConfigs ACL is required");
    // The refusal for an event that is too large for the topic identifies that event.
    env.sql(
        &large
            .replace("(1, 1,", "(2, 1,")
            .replace("2000000", "4000000"),
    );
    let message = worker.wait_for_refusal("poison");
    for text in [
        "key 2",
        "max.message.bytes is unknown",
        "outbox-tailer skip",
    ] {
        assert!(message.contains(text), "{message}");
    }
    worker.kill();
    env.exempt(EVENTS, "the last event is refused");
}

#[apply(test)]
#[before_release]
fn init_needs_no_create_acl_for_an_existing_witness_topic() {
    let broker = guarded_broker();
    let mut env = env(&broker, "plain", &[]);
    broker.allow(
        "plain",
        &env.topic.name,
        &[WRITE, DESCRIBE, DESCRIBE_CONFIGS],
    );
    broker.allow("plain", &witness(&env), &[READ, WRITE, DESCRIBE]);
    let output = eventually("the broker knows the rules", || {
        Some(env.run_retrying_timeouts(&["init"]))
            .filter(|output| !output.stderr.contains("Describe and Write ACLs"))
    });
    assert_eq!(output.code, Some(2), "{output:#?}");
    assert!(output.line().contains("create it manually"), "{output:#?}");
    env.assert_usage_error(&["init", "--dry-run"], &["create it manually"]);
    let _witness = Topic::create(
        &env.kafka.brokers(),
        &witness(&env),
        1,
        &[("cleanup.policy", "compact")],
    );
    let outbox = env.settings.outbox.clone();
    let letters = format!("{}.dead", env.topic.name);
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{}'\non_poison = 'dead_letter'\ndead_letter_topic = '{letters}'\n",
        env.topic.name
    )));
    let denied = env.run(&["init", "--dry-run"]);
    assert!(
        denied.code == Some(4) && denied.line().contains("not authorized to describe"),
        "{denied:#?}"
    );
    assert!(
        denied
            .line()
            .contains(&format!("--operation DescribeConfigs --topic {letters}`")),
        "{denied:#?}"
    );
    broker.allow("plain", &letters, &[WRITE, DESCRIBE]);
    eventually("the rule is known", || {
        (env.run(&["init", "--dry-run"]).code == Some(2)).then_some(())
    });
    for arguments in [&["init", "--dry-run"][..], &["init"]] {
        env.assert_usage_error(
            arguments,
            &[&format!("creation of dead-letter topic {letters}")],
        );
    }
    env.configure(set().outbox(outbox));
    init(&env);
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
fn the_acl_for_topics_chosen_by_a_column_uses_their_prefix() {
    let broker = guarded_broker();
    let mut env = env(&broker, "new", &[]);
    env.configure(
        set().outbox("[[outbox]]\ntable = 'outbox_event'\ntopic = 'billing.{event_type}'\n"),
    );
    let denied = eventually("the user may write nowhere", || {
        findings(&env, &[])
            .into_iter()
            .find(|found| found["name"] == "kafka_write")
    });
    let fix = fix_of(&denied);
    assert!(
        fix.contains("--topic billing. --resource-pattern-type prefixed") && !fix.contains('{'),
        "{fix}"
    );
}

/// A denied write is retried indefinitely, but the retries must not duplicate the events of other
/// topics.
#[apply(test)]
#[before_release]
fn retrying_a_denied_topic_or_witness_publishes_no_duplicates() {
    let broker = guarded_broker();
    let mut env = env(&broker, "halved", &[]);
    env.exempt(EVENTS, "some are in a topic of their own");
    let other = Topic::create(
        &env.kafka.brokers(),
        &format!("{}.other", env.topic.name),
        2,
        &[],
    );
    env.sql("CREATE TABLE outbox (id bigserial PRIMARY KEY, aggregateid text, payload text, topic text)");
    env.settings.outbox =
        "[[outbox]]\ntable = 'outbox'\npreset = 'debezium'\nheaders = []\ntopic = '{topic}'\n"
            .to_owned();
    env.settings.observe = format!("listen = '127.0.0.1:{}'", servers::free_port()); // `check` asks the worker
    env.write_config();
    for topic in [&env.topic.name, &other.name] {
        broker.allow("halved", topic, &[WRITE, DESCRIBE, DESCRIBE_CONFIGS]);
    }
    broker.allow("halved", &witness(&env), &[READ, WRITE, DESCRIBE, CREATE]);
    init(&env);
    let mut worker = env.start_streaming();
    let allowed = env.topic.name.clone();
    let denied = other.name.clone();
    let insert = |topic: &str, count: u32| {
        format!(
            "INSERT INTO outbox (aggregateid, payload, topic) SELECT n, 'x', '{topic}' FROM generate_series(1, {count}) n"
        )
    };
    env.sql(&[insert(&allowed, 20), insert(&denied, 5)].join(";"));
    env.topic.wait_for_count(20);
    other.wait_for_count(5);
    // Only some commands need the Read ACL on the event topics.
    for (command, is_missing) in [("status", false), ("handback", true)] {
        let found = findings(&env, &["--for", command]);
        assert_eq!(
            found.iter().any(|found| found["name"] == "kafka_read"),
            is_missing,
            "{command}: {found:#?}"
        );
    }

    let attempts = |worker: &Worker| worker.logged("session ended").len();
    let few_more = |worker: &Worker| {
        let before = attempts(worker);
        eventually("three more attempts", || {
            (attempts(worker) >= before + 3).then_some(())
        });
    };
    broker.change_write("halved", &denied, false);
    // Use separate transactions, because the position advances only over whole transactions.
    for sql in [
        insert(&allowed, 50),
        insert(&denied, 1),
        insert(&allowed, 50),
    ] {
        env.sql(&sql);
    }
    worker.wait_for_log("not authorized to write to topic");
    few_more(&worker);
    let stands = env.topic.count();
    few_more(&worker);
    assert_eq!(
        env.topic.count(),
        stands,
        "a retry has published duplicates"
    );
    let before = attempts(&worker);
    eventually("three more attempts, none of which is ready", || {
        assert_eq!(worker.get("/readyz").0, 503);
        (attempts(&worker) >= before + 3).then_some(())
    });
    let message =
        worker.logged("trying again: this Kafka user is not authorized to write to topic");
    assert!(
        message
            .last()
            .is_some_and(|message| message["ready"] == false),
        "{message:?}"
    );
    eventually("it is blocked", || {
        let status: Value = serde_json::from_str(&worker.get("/status.json").1).unwrap();
        (status["state"] == "blocked").then_some(())
    });
    let found = findings(&env, &[]);
    let fix = found
        .iter()
        .find(|found| found["name"] == "worker_blocked")
        .map(fix_of);
    assert!(
        fix.as_ref()
            .is_some_and(|fix| fix.contains("--operation Write --topic")),
        "{found:#?}"
    );
    broker.change_write("halved", &denied, true);
    other.wait_for_count(6);
    worker.wait_for_log("Kafka accepts events again");
    eventually("all are there", || (env.topic.count() >= 120).then_some(()));

    broker.change_write("halved", &witness(&env), false);
    env.sql(&insert(&allowed, 50));
    worker.wait_for_log("could not write to witness topic");
    eventually("check names the missing ACL", || {
        let found = findings(&env, &[]);
        let blocked = found
            .iter()
            .find(|found| found["name"] == "worker_blocked")?;
        let fix = fix_of(blocked);
        fix.contains(&format!("--operation Write --topic {}", witness(&env)))
            .then_some(())
    });
    eventually("the attempts end before anything is published", || {
        let stands = env.topic.count();
        std::thread::sleep(std::time::Duration::from_secs(3)); // several attempts
        (env.topic.count() == stands).then_some(())
    });
    broker.change_write("halved", &witness(&env), true);
    env.sql(&insert(&allowed, 1));
    env.wait_confirmed();
    worker.stop();
    other.delete();
}
