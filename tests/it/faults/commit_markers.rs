//! A Kafka transaction ends while its partitions have no leader. Kafka 4.3.0 to 4.4.0 then omit
//! the commit or abort markers (KAFKA-20734), which the manual states as a limit.

use std::process::Command;
use std::sync::Arc;

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, END_TXN, KafkaProxy};
use crate::support::oracle::{self, EndOffsets, Topic};
use crate::support::proxied::{Flag, behind_proxy};
use crate::support::pruning::{eager, prune_leaving_unproven, stored, watermark_passed};
use crate::support::servers::{self, Kafka, LONG_SESSION, free_port};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::verification::verify;

#[derive(Clone, Copy)]
enum Ending {
    /// The worker commits, while the witness topic has no leader either.
    Commit,
    /// The worker is killed, and the coordinator aborts its transaction after the timeout.
    Abort,
}

/// Publishes two events, and ends the transaction of the second while the only replica of its topic
/// is down. Returns that broker, which runs again. The worker does not.
fn end_without_leader(ending: Ending, start: fn(&[&str]) -> Kafka) -> (TestEnv, Kafka) {
    let voters = format!("controller.quorum.voters=1@127.0.0.1:{}", free_port());
    let coordinator = Arc::new(start(&[&voters, LONG_SESSION]));
    let new_env = || TestEnv::on(servers::shared_postgres(), Arc::clone(&coordinator));
    // This creates `__transaction_state` while there is only one broker.
    behind_proxy(new_env(), true).0.start_and_deliver(1).stop();
    let leader = start(&[&voters, "node.id=2", "process.roles=broker"]);

    let mut env = eager(new_env());
    env.exempt(EVENTS, "each test checks the topic once it is readable");
    env.topic = Topic::create_on(&coordinator.brokers(), "events", 2);
    let witness_broker = match ending {
        Ending::Commit => 2,
        Ending::Abort => 1,
    };
    let witness = Topic::create_on(&coordinator.brokers(), "witness", witness_broker);
    witness.set("cleanup.policy", "compact");
    let proxy = KafkaProxy::start(&[coordinator.brokers(), leader.brokers()].join(","));
    env.brokers = proxy.brokers();
    env.configure(
        set()
            .kafka("delivery = 'exactly_once'")
            .witness("topic = 'witness'"),
    );
    env.init();
    let mut worker = env.start_and_deliver(1);

    let [sent, held, release] = <[Flag; 3]>::default();
    let flags = (held.clone(), release.clone());
    proxy.set_rule(move |request| {
        let (held, release) = &flags;
        if request.batch_for("events").is_some() {
            sent.raise();
        } else if request.api_key == END_TXN && sent.is_raised() {
            held.raise();
            release.wait("the leader has stopped");
        }
        Action::Forward
    });
    env.insert(1, 1);
    held.wait("the worker commits");
    if let Ending::Abort = ending {
        worker.kill();
    }
    leader.stop("TERM");
    let has_leader = || oracle::led_by(&env.topic, leader.port).is_some();
    eventually("the topic has no leader", || (!has_leader()).then_some(()));
    match ending {
        Ending::Commit => {
            release.raise();
            env.wait_confirmed();
            worker.kill();
        }
        Ending::Abort => {
            let (stable, high) = (
                EndOffsets::new(&witness),
                EndOffsets::high_watermarks(&witness),
            );
            eventually("the witness topic has the abort marker", || {
                (stable.now()? == high.now()?).then_some(())
            });
            release.raise();
        }
    }
    leader.start_again();
    (env, leader)
}

/// Follows the manual's steps, and returns the saved records of the topic `events`.
fn abort_hanging_transactions(kafka: &Kafka) -> String {
    let run = |name: &str, arguments: &str| {
        let mut tool = Command::new(format!("{}/scripts/kafka.sh", servers::ROOT));
        tool.args(["tool", name, "--bootstrap-server", &kafka.brokers()]);
        servers::run(tool.args(arguments.split(' ')))
    };
    let table = run(
        "transactions",
        "find-hanging --broker-id 2 --max-transaction-timeout 0",
    );
    let mut saved = String::new();
    for row in table.lines().skip(1) {
        let [topic, partition, _, _, _, offset, ..] = Vec::from_iter(row.split_whitespace())[..]
        else {
            panic!("{table}");
        };
        if topic == "events" {
            let end = run(
                "get-offsets",
                &format!("--topic-partitions {topic}:{partition}"),
            );
            let end: i64 = end.trim().rsplit(':').next().unwrap().parse().unwrap();
            let count = end - offset.parse::<i64>().unwrap();
            let arguments = format!(
                "--topic {topic} --partition {partition} --offset {offset} --isolation-level read_uncommitted \
                 --formatter-property print.offset=true --formatter-property print.key=true --formatter-property print.headers=true --max-messages {count} --timeout-ms 60000"
            );
            saved += &run("console-consumer", &arguments);
        }
        run(
            "transactions",
            &format!("abort --topic {topic} --partition {partition} --start-offset {offset}"),
        );
    }
    saved
}

#[apply(test)]
#[before_release]
fn kafka_4_2_completes_the_commit_when_the_leader_returns() {
    let (mut env, _leader) = end_without_leader(Ending::Commit, Kafka::start_keeping_markers);
    env.wait_delivered();
    env.start_and_deliver(1).stop();
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    assert!(!env.run(&["check"]).stdout.contains("KAFKA-20734"));
}

/// This fails once the tests' broker has the fix. Then delete [`Kafka::start_keeping_markers`].
#[apply(test)]
#[before_release]
fn an_event_without_its_commit_marker_is_kept_found_and_repaired() {
    let (mut env, leader) = end_without_leader(Ending::Commit, Kafka::start_in_cluster);
    let saved = abort_hanging_transactions(&leader);
    let lost: String = env.value("SELECT event_id::text FROM outbox_event WHERE revision = 2");
    assert!(saved.contains(&lost), "{saved}");

    let mut worker = env.start_streaming();
    assert!(env.run(&["check"]).stdout.contains("KAFKA-20734"));
    watermark_passed(&mut env);
    prune_leaving_unproven(&env, &[]);
    assert!(stored(&mut env).contains(&lost));
    assert_eq!(verify(&env, &[], 3)["verdicts"]["missing"], 1);
    env.run_ok(&["repair"]);
    assert_eq!(env.topic.wait_for([&lost]).len(), 2);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn kafka_4_2_completes_the_abort_when_the_leader_returns() {
    let (mut env, _leader) = end_without_leader(Ending::Abort, Kafka::start_keeping_markers);
    env.start_and_deliver(1).stop();
    assert_eq!(env.wait_delivered().1.duplicates, 0);
}

/// This also fails once the tests' broker has the fix.
#[apply(test)]
#[before_release]
fn an_event_without_its_abort_marker_is_duplicated_and_counted() {
    let (mut env, _leader) = end_without_leader(Ending::Abort, Kafka::start_in_cluster);
    let mut worker = env.start_streaming();
    assert_eq!(env.wait_delivered().1.duplicates, 1);
    assert_eq!(verify(&env, &[], 0)["duplicates"], 1);
    assert!(env.run(&["check"]).stdout.contains("duplicate them"));
    worker.stop();
}

/// This also fails once the tests' broker has another minor version.
#[apply(test)]
fn check_and_the_worker_name_the_affected_version() {
    const AFFECTED: &str = "a broker runs Kafka 4.3 or 4.4";
    let mut env = TestEnv::new();
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.init();
    assert!(env.run(&["check"]).stdout.contains(AFFECTED));
    let mut worker = env.start_streaming();
    worker.wait_for_log(AFFECTED);
    worker.stop();
}
