//! A cluster of three brokers, with replication factor 3 and `min.insync.replicas=2`, in which
//! brokers are killed, frozen and restarted, and lose the leadership of their partitions.

use std::sync::Arc;
use std::time::Duration;

use crate::support::oracle::{self, VISIBLE_LATER};
use crate::support::progress::{wait_for_more_events, wait_until_confirmed};
use crate::support::proxy::Proxy;
use crate::support::sender::is_builtin;
use crate::support::servers::{self, Kafka, free_port};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, Load, TestEnv};
use crate::support::timeouts::fail_timed_out;
use crate::support::{env_number, eventually};

fn cluster() -> (Vec<Arc<Kafka>>, TestEnv) {
    let brokers = Kafka::cluster(&[]);
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&brokers[0]));
    env.init();
    (brokers, env)
}

/// Waits until the partition with the fewest in-sync replicas has `replicas` of them.
fn wait_for_isr(env: &TestEnv, replicas: usize) {
    eventually("the replicas are in sync", || {
        oracle::replicas_in_sync(&env.topic).filter(|least| *least == replicas)
    });
}

fn wait_for_leadership(env: &TestEnv, broker: &Kafka, expected: bool) {
    eventually("the leaders have moved", || {
        (oracle::led_by(&env.topic, broker.port)?.is_empty() != expected).then_some(())
    });
}

/// Each broker in turn fails under load and returns as a leader, so its partitions move twice. The
/// session must survive, and duplicates are allowed only after the producer has bumped its epoch.
#[apply(test)]
#[before_release]
fn leaders_killed_frozen_and_restarted_in_turn_lose_and_duplicate_nothing() {
    const TERM: usize = 0;
    const KILL: usize = 1;
    let (brokers, mut env) = cluster();
    // Every sample asks each partition's leader for its end offset.
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "a resumed or new leader may report a stale end offset",
    );
    // Makes librdkafka log its epoch bumps. The built-in sender has none.
    if !is_builtin() {
        env.configure(set().properties("debug = 'eos'"));
    }
    let mut worker = env.start_with(&["--log", "debug"]);
    worker.wait_until_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(2));
    // After nine rounds, every broker has had every fault.
    for round in 0..usize::try_from(env_number("OUTBOX_BROKER_FAULTS", 3)).unwrap() {
        let broker = &brokers[round % 3];
        let fault = (round + round / 3) % 3;
        wait_for_leadership(&env, broker, true);
        wait_for_more_events(&env, 100);
        match fault {
            TERM => broker.stop("TERM"),
            KILL => broker.stop("KILL"),
            _ => broker.signal("STOP"),
        }
        wait_for_leadership(&env, broker, false);
        wait_for_more_events(&env, 100);
        match fault {
            TERM | KILL => broker.start_again(),
            _ => broker.signal("CONT"),
        }
        wait_for_isr(&env, 3);
    }
    wait_for_more_events(&env, 100);
    load.stop();
    let repeats = wait_until_confirmed(&mut env);
    assert!(
        worker.logged("session ended").is_empty(),
        "{:#?}",
        worker.logged("session ended")
    );
    // After an epoch bump, librdkafka resends unacknowledged records as new ones
    // (`rd_kafka_toppar_pid_change`).
    let epochs = worker.logged("-> DrainBump");
    assert!(
        repeats == 0 || !epochs.is_empty(),
        "{repeats} duplicates, although the producer is idempotent"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn without_enough_replicas_nothing_is_acknowledged_or_confirmed() {
    // Killing two of three brokers would also lose the controller quorum, so the topic requires all
    // three replicas instead.
    let (brokers, mut env) = cluster();
    env.topic.set("min.insync.replicas", "3");
    let mut worker = env.start_and_deliver(10);
    brokers[2].stop("KILL");
    wait_for_isr(&env, 2);
    // The missing acknowledgement must be reported even if it began during a complete outage.
    let rest = &brokers[..2];
    rest.iter().for_each(|broker| broker.signal("STOP"));
    env.insert(1, 100);
    worker.wait_for_log("no answer from Kafka");
    // The event must already be overdue when the brokers answer again.
    eventually("the oldest event is late", || {
        let metrics = worker.get("/metrics").1;
        let late = metrics
            .lines()
            .find_map(|line| line.strip_prefix("outbox_tailer_oldest_unacknowledged_seconds "))?;
        (late.parse::<f64>().unwrap() > 10.0).then_some(())
    });
    rest.iter().for_each(|broker| broker.signal("CONT"));
    let message = worker.wait_for_log("has not acknowledged the oldest event");
    assert_eq!(message["ready"], false);
    let end = env.committed().events.last().unwrap().end_lsn;
    assert!(env.positions().1 < end);
    brokers[2].start_again();
    worker.wait_for_log("Kafka acknowledges events again");
    eventually("it is ready", || {
        (worker.get("/readyz").0 == 200).then_some(())
    });
    wait_until_confirmed(&mut env);
    worker.stop();
}

/// A client reports an error for a stopped bootstrap server, although it needs only the others.
#[apply(test)]
#[before_release]
fn commands_and_starts_succeed_while_one_broker_is_down() {
    let (brokers, mut env) = cluster();
    env.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    env.brokers = Vec::from_iter(brokers.iter().map(|b| format!("127.0.0.1:{}", b.port))).join(",");
    env.configure(
        set()
            .kafka("delivery = 'exactly_once'")
            .worker("idle_interval_ms = 100"),
    );
    env.start_and_deliver(5).stop();
    brokers[2].stop("TERM");
    wait_for_isr(&env, 2);
    for _ in 0..3 {
        let mut worker = env.start_and_deliver(5);
        assert!(
            worker.logged("could not read").is_empty(),
            "{:#?}",
            worker.log()
        );
        for command in [
            "verify",
            "locate --key 1",
            "repair",
            "status",
            "check",
            "peek",
            "parked",
            "init",
            "prune --retention 1d",
            "backfill --key 1 --dry-run",
        ] {
            let output = env.run(&Vec::from_iter(command.split(' ')));
            // `status` gives each server only a few seconds.
            if command == "status" && output.code == Some(4) {
                fail_timed_out(&format!("{command}: {output:#?}"));
            }
            assert!(matches!(output.code, Some(0 | 6)), "{command}: {output:#?}");
        }
        worker.stop();
    }
    env.insert(1, 5);
    env.drop_slot();
    env.run_ok(&["recover", "--wait", "100"]);
    env.wait_delivered();
}

/// Starts a broker that is also the controller, and a second one that reaches it through a proxy.
fn brokers_with_a_proxied_controller() -> (Proxy, [Arc<Kafka>; 2]) {
    let controller = free_port();
    let proxy = Proxy::start(controller);
    let start = |id: u8, voter: u16, role: &str| {
        Arc::new(Kafka::start_in_cluster(&[
            &format!("node.id={id}"),
            &format!("controller.quorum.voters=1@127.0.0.1:{voter}"),
            "default.replication.factor=2",
            "leader.imbalance.check.interval.seconds=1",
            role,
        ]))
    };
    let advertised = format!(
        "advertised.listeners=PLAINTEXT://127.0.0.1:{{port}},CONTROLLER://127.0.0.1:{}",
        proxy.port
    );
    let brokers = [
        start(1, controller, &advertised),
        start(2, proxy.port, "process.roles=broker"),
    ];
    (proxy, brokers)
}

/// Returns whether the client id in a request's header ends with 2, as those of broker 2 do.
fn is_from_broker_2(request: &[u8]) -> bool {
    let length = request.get(13).copied().map_or(0, usize::from);
    length > 0 && request.get(13 + length) == Some(&b'2')
}

/// Such a broker tells clients that it still leads its partitions, with the end offsets of that moment.
#[apply(test)]
#[before_release]
fn a_broker_that_is_cut_off_from_the_controller_causes_no_stall_and_no_false_alarm() {
    let (proxy, brokers) = brokers_with_a_proxied_controller();
    let mut env = TestEnv::on(servers::shared_postgres(), Arc::clone(&brokers[0]));
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the fenced broker reports stale end offsets",
    );
    env.brokers = format!("{},{}", brokers[1].brokers(), brokers[0].brokers());
    env.settings.worker = "idle_interval_ms = 100\nwatermark_interval_ms = 100".to_owned();
    // The witness has a producer of its own. Kafka chooses the leader of a new topic at random.
    let compacted = [("cleanup.policy", "compact")];
    let create = |n| oracle::Topic::create(&env.brokers, &format!("witness-{n}"), 1, &compacted);
    let is_on_broker_2 = |topic: &oracle::Topic| {
        oracle::led_by(topic, brokers[1].port).is_some_and(|led| !led.is_empty())
    };
    let witness = (0..50).map(create).find(is_on_broker_2).unwrap();
    env.configure(set().witness(format!("topic = '{}'", witness.name)));
    env.init();
    let write = |env: &mut TestEnv| (1..=20).for_each(|key| env.insert(key, 1));
    let mut worker = env.start_streaming();
    wait_for_leadership(&env, &brokers[1], true);
    write(&mut env);
    env.wait_confirmed();

    proxy.reject(is_from_broker_2);
    wait_for_leadership(&env, &brokers[1], false);
    for _ in 0..3 {
        write(&mut env);
        env.wait_confirmed();
        for command in ["verify", "status", "repair --dry-run"] {
            let output = env.run(&Vec::from_iter(command.split(' ')));
            let alarms = ["has lost", "lost events", "missing"];
            assert!(
                !alarms.iter().any(|alarm| output.stdout.contains(alarm)),
                "{command}: {output:#?}"
            );
        }
        assert!(worker.logged("has lost").is_empty(), "{:#?}", worker.log());
        worker.stop();
        worker = env.start_streaming();
    }
    proxy.heal();
    wait_for_leadership(&env, &brokers[1], true);
    wait_until_confirmed(&mut env);
    env.run_ok(&["verify"]);
    worker.stop();
}
