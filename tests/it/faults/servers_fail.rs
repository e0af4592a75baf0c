//! Tests crashes, hangs, disconnections and restarts of the worker, PostgreSQL and Kafka.

use std::sync::Arc;
use std::time::{Duration, Instant};

use outbox_tailer::core::Lsn;
use outbox_tailer::core::start_check::Checkpoint;
use outbox_tailer::internal::{WitnessSink, WitnessWriter, config};

use crate::support::cost::RSS_LIMIT;
use crate::support::findings::finding;
use crate::support::monitoring::wait_for_metric;
use crate::support::oracle::{self, Committed, Topic};
use crate::support::progress::{wait_for_more_events, wait_until_confirmed, wait_until_sent};
use crate::support::servers::{self, Kafka, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, Load, TestEnv};
use crate::support::worker::Worker;
use crate::support::{env_number, eventually};

/// The time after which a shutdown counts as hung. A normal shutdown takes far less.
const HANG: Duration = Duration::from_secs(30);

fn own_postgres(settings: &[&str]) -> TestEnv {
    TestEnv::on(Arc::new(Postgres::start(settings)), servers::shared_kafka())
}

fn own_kafka() -> TestEnv {
    TestEnv::on(servers::shared_postgres(), Arc::new(Kafka::start(&[])))
}

#[apply(test)]
fn kills_at_random_moments_lose_and_reorder_nothing() {
    let seed = env_number("OUTBOX_SEED", fastrand::u64(..));
    eprintln!("OUTBOX_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let mut env = TestEnv::new();
    // Keep events in flight for a while, so that some kills interrupt them.
    env.configure(set().properties("\"linger.ms\" = 20"));
    env.init();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    let kills = env_number("OUTBOX_KILLS", 8);
    for kill in 0..kills {
        let mut worker = env.start();
        if kill % 4 != 0 {
            worker.wait_until_streaming();
        }
        if kill % 2 == 1 {
            wait_for_more_events(&env, 20); // these kills happen while events are in flight
        }
        std::thread::sleep(Duration::from_millis(random.u64(0..400))); // the random moment
        worker.kill();
    }
    load.stop();
    let mut worker = env.start_streaming();
    let repeats = wait_until_confirmed(&mut env);
    eprintln!(
        "kills={kills} events={} lost=0 inverted=0 repeats={repeats}",
        env.committed().events.len()
    );
    assert!(repeats > 0, "no kill came while events were in flight");
    worker.stop();
}

#[apply(test)]
fn sigterm_while_idle_causes_no_duplicates() {
    let mut env = TestEnv::new();
    env.init();
    for _ in 0..2 {
        let mut worker = env.start_and_deliver(20);
        worker.stop();
    }
    let mut worker = env.start_streaming();
    env.insert(1, 1);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

#[apply(test)]
fn sigterm_under_load_loses_nothing() {
    let mut env = TestEnv::new();
    env.init();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    for _ in 0..3 {
        let mut worker = env.start_streaming();
        wait_for_more_events(&env, 200);
        worker.stop();
        assert!(
            worker.logged("stopped before").is_empty(),
            "Kafka was available to acknowledge everything"
        );
    }
    load.stop();
    let mut worker = env.start_streaming();
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn sigterm_while_kafka_is_down_ends_in_time_and_reports_undelivered_events() {
    const SHUTDOWN: Duration = Duration::from_millis(1500);
    let mut env = own_kafka();
    env.configure(set().worker(format!("shutdown_timeout_ms = {}", SHUTDOWN.as_millis())));
    env.init();
    let mut worker = env.start_and_deliver(10);
    env.kafka.stop("KILL");
    env.insert(1, 100);
    wait_for_metric(&mut worker, "in_flight_events", |n| n == 100.0);
    worker.signal("TERM");
    let status = worker.wait_for(HANG);
    assert_eq!(status.code(), Some(0), "{:#?}", worker.log());
    let message = worker.logged("stopped before Kafka acknowledged");
    assert_eq!(message.len(), 1, "{:#?}", worker.log());
    assert_eq!(message[0]["undelivered"], 100);
    let end = env.committed().events.last().unwrap().end_lsn;
    assert!(
        env.positions().1 < end,
        "the position does not pass undelivered events"
    );
    env.kafka.start_again();
    let mut worker = env.start_streaming();
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_second_signal_forces_the_exit() {
    let mut env = own_kafka();
    env.configure(set().worker("shutdown_timeout_ms = 600000"));
    env.init();
    let mut worker = env.start_streaming();
    env.kafka.stop("KILL");
    env.insert(1, 100);
    wait_for_metric(&mut worker, "in_flight_events", |n| n > 0.0);
    worker.signal("TERM");
    worker.wait_for_log("stopping");
    worker.signal("INT");
    assert_eq!(worker.wait_for(HANG).code(), Some(5));
    env.kafka.start_again();
    let mut worker = env.start_streaming();
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_immediate_shutdown_of_postgresql_under_load_loses_nothing() {
    let mut env = own_postgres(&[]);
    env.exempt(
        &[Invariant::SlotForward],
        "a crash resets the slot to its last saved state",
    );
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    for round in 2..=4 {
        wait_for_more_events(&env, 200);
        env.postgres.stop("immediate");
        env.postgres.start_again();
        worker.wait_for_session(round);
    }
    env.client = env.connect();
    wait_for_more_events(&env, 100);
    load.stop();
    wait_until_confirmed(&mut env);
    assert!(worker.halts().is_empty());
    worker.stop();
}

#[apply(test)]
fn terminated_sessions_are_reopened() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    for (round, kind) in (2..).zip(["walsender", "client backend", "walsender", "client backend"]) {
        wait_for_more_events(&env, 100);
        env.terminate(kind);
        worker.wait_for_session(round);
    }
    load.stop();
    wait_until_confirmed(&mut env);
    worker.stop();
}

/// With this setting, no timeout on either side ends a replication connection during a test.
const NO_SENDER_TIMEOUT: &str = "wal_sender_timeout=1h";

/// Restarts a server that has [`NO_SENDER_TIMEOUT`] with a fast shutdown, which never completes if
/// the worker holds it up.
fn fast_restart(env: &mut TestEnv, worker: &mut Worker) {
    env.postgres.stop("fast");
    env.postgres.start_again();
    env.client = env.connect();
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
}

#[apply(test)]
#[before_release]
fn a_fast_shutdown_does_not_wait_for_an_idle_worker() {
    let mut env = own_postgres(&[NO_SENDER_TIMEOUT]);
    env.init();
    let mut worker = env.start_and_deliver(10);
    fast_restart(&mut env, &mut worker);
    worker.wait_for_session(2);
    env.insert(1, 10);
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_fast_shutdown_does_not_wait_for_a_backlog() {
    let mut env = own_postgres(&[NO_SENDER_TIMEOUT]);
    // Slow the worker down, so that the shutdown happens in the middle of the backlog.
    env.configure(
        set()
            .properties("\"linger.ms\" = 50")
            .worker("window_events = 200"),
    );
    env.init();
    env.insert_in_transactions(1, 20_000, 10);
    let mut worker = env.start_streaming();
    eventually("some of it is in Kafka", || {
        (env.topic.count() > 1000).then_some(())
    });
    fast_restart(&mut env, &mut worker);
    let published = worker.wait_for_log("session ended")["published"]
        .as_i64()
        .unwrap();
    assert!(published < 20_000, "the shutdown came after the backlog");
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_fast_shutdown_does_not_wait_while_kafka_is_down() {
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&[NO_SENDER_TIMEOUT])),
        Arc::new(Kafka::start(&[])),
    );
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.wait_delivered();
    env.kafka.stop("KILL");
    env.insert(1, 1000);
    wait_until_sent(&mut env);
    fast_restart(&mut env, &mut worker);
    env.kafka.start_again();
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_worker_survives_a_kafka_outage_after_sigterm() {
    outage("TERM");
}

#[apply(test)]
#[before_release]
fn the_worker_survives_a_kafka_outage_after_sigkill() {
    outage("KILL");
}

/// Stops Kafka with `signal` for longer than every configured timeout.
fn outage(signal: &str) {
    let outage = Duration::from_secs(env_number("OUTBOX_OUTAGE_S", 14));
    let postgres = Postgres::start(&["wal_sender_timeout=13s"]);
    let mut env = TestEnv::on(Arc::new(postgres), Arc::new(Kafka::start(&[])));
    env.configure(
        set().properties(
            "\"socket.timeout.ms\" = 2000\n\"topic.metadata.propagation.max.ms\" = 2000",
        ),
    );
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    wait_for_more_events(&env, 200);
    env.kafka.stop(signal);
    let stopped = Instant::now();
    env.insert_in_transactions(1, 30_000, 1000);
    std::thread::sleep(outage.saturating_sub(stopped.elapsed())); // the outage
    env.kafka.start_again();
    let back = Instant::now();
    load.stop();
    let repeats = wait_until_confirmed(&mut env);
    let caught_up = back.elapsed();
    let peak = worker.peak_rss_bytes();
    eprintln!(
        "outage_s={} signal={signal} events={} lost=0 inverted=0 repeats={repeats} caught_up_s={} peak_kb={}",
        outage.as_secs(),
        env.committed().events.len(),
        caught_up.as_secs(),
        peak >> 10
    );
    assert!(peak < RSS_LIMIT, "the worker took {peak} bytes");
    let log = env.postgres.log();
    assert!(!log.contains("replication timeout"), "{log}");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_worker_survives_a_frozen_broker() {
    let postgres = Postgres::start(&["wal_sender_timeout=10s"]);
    let mut env = TestEnv::on(Arc::new(postgres), Arc::new(Kafka::start(&[])));
    env.configure(set().properties("\"socket.timeout.ms\" = 2000"));
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    wait_for_more_events(&env, 200);
    env.kafka.signal("STOP");
    std::thread::sleep(Duration::from_secs(11)); // longer than both time-outs
    env.kafka.signal("CONT");
    wait_for_more_events(&env, 200);
    load.stop();
    wait_until_confirmed(&mut env);
    let log = env.postgres.log();
    assert!(!log.contains("replication timeout"), "{log}");
    worker.stop();
}

/// A fenced broker lists no brokers in its metadata, and librdkafka can then lose it permanently.
/// This broker is fenced for a second at a time, because its session timeout is shorter than its
/// heartbeat interval.
#[apply(test)]
#[before_release]
fn the_worker_survives_a_fenced_broker() {
    let mut env = own_kafka();
    // Turn off librdkafka's occasional recovery, and make its statistics report the loss quickly.
    env.configure(
        set().properties(
            "\"metadata.recovery.strategy\" = \"none\"\n\"statistics.interval.ms\" = 500",
        ),
    );
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    wait_for_more_events(&env, 100);
    env.kafka.stop("TERM"); // after a clean shutdown the broker can register again immediately
    start_fenced(&env.kafka);
    worker.wait_for_log("lost all its brokers");
    assert_witness_write_fails(&env);
    env.kafka.stop("TERM");
    env.kafka.start_again();
    wait_for_more_events(&env, 100);
    load.stop();
    wait_until_confirmed(&mut env);
    worker.stop();
}

/// The statistics of a transactional client that has lost its brokers still list its coordinator.
#[apply(test)]
#[before_release]
fn a_transactional_client_that_has_lost_its_brokers_is_replaced() {
    let kafka = Arc::new(Kafka::start_keeping_markers(&[]));
    let mut env = TestEnv::on(servers::shared_postgres(), kafka);
    env.exempt(EVENTS, crate::support::oracle::VISIBLE_LATER);
    env.configure(
        set()
            .kafka("delivery = 'exactly_once'")
            .properties("'metadata.recovery.strategy' = 'none'\n'statistics.interval.ms' = 500"),
    );
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(20));
    wait_for_more_events(&env, 20);
    env.kafka.stop("TERM");
    start_fenced(&env.kafka);
    eventually("the client loses its brokers", || {
        let message = [
            "lost all its brokers",
            "still cannot be delivered: no answer from Kafka",
        ];
        message
            .iter()
            .any(|text| !worker.logged(text).is_empty())
            .then_some(())
    });
    env.kafka.stop("TERM");
    env.kafka.start_again();
    wait_for_more_events(&env, 20);
    load.stop();
    wait_until_confirmed(&mut env);
    worker.stop();
}

/// Asserts that the witness writer detects the lost brokers too. It has its own client, which the
/// session does not monitor.
fn assert_witness_write_fails(env: &TestEnv) {
    let config = config::load(
        Some(&env.config),
        [].into_iter(),
        &config::Overrides::default(),
    )
    .unwrap();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut notary = WitnessWriter::start(
            WitnessSink::new(&config).unwrap().unwrap(),
            "another".to_owned(),
            false,
        );
        let error = loop {
            notary
                .requests
                .send(Box::new(Checkpoint {
                    lsn: Lsn::from(1),
                    ..Checkpoint::empty()
                }))
                .await
                .unwrap();
            let written =
                tokio::time::timeout(Duration::from_secs(60), notary.results.recv()).await;
            if let Err(error) = written.expect("the witness write hangs").unwrap() {
                break error;
            }
        };
        assert!(
            error.line().contains("lost all its brokers"),
            "{}",
            error.line()
        );
    });
}

fn start_fenced(kafka: &Kafka) {
    kafka.start_again_with(&[
        "broker.heartbeat.interval.ms=4000",
        "broker.session.timeout.ms=3000",
    ]);
}

#[apply(test)]
fn the_worker_waits_until_a_deleted_topic_is_recreated() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the topic's records are deleted with it");
    env.configure(set().properties("\"topic.metadata.propagation.max.ms\" = 2000"));
    env.init();
    let mut worker = env.start_and_deliver(50);
    let (confirmed, _) = env.positions();
    env.topic.delete();
    eventually("the topic is gone", || (!env.topic.exists()).then_some(()));
    env.insert(1, 50);
    let message = worker.wait_for_log(" exist"); // "no longer exists" or "does not exist", depending on which check runs first
    assert_eq!(message["ready"], false);
    let after = Committed {
        events: env
            .committed()
            .events
            .into_iter()
            .filter(|e| e.end_lsn > confirmed)
            .collect(),
    };
    assert_eq!(after.events.len(), 50);
    assert!(env.positions().0 < after.events[0].end_lsn);
    env.topic = Topic::create(&env.topic.brokers, &env.topic.name, 6, &[]);
    let messages = env.topic.wait_for(after.ids());
    oracle::check(&after, &messages);
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn a_second_worker_waits_and_takes_over() {
    let mut env = TestEnv::new();
    env.init();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    let mut active = env.start_streaming();
    for round in 0..4 {
        let mut waiting = env.start();
        let message = waiting.wait_for_log("in use by another worker");
        assert_eq!(message["ready"], false);
        assert_eq!(message["level"], "INFO");
        assert!(!waiting.logged("this is a standby worker").is_empty());
        let sql = format!(
            "SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{}'",
            env.slot
        );
        let pid: i32 = env.value(&sql);
        assert!(
            message["message"]
                .as_str()
                .unwrap()
                .contains(&format!("PID {pid}")),
            "{message}"
        );
        wait_for_more_events(&env, 100);
        assert!(waiting.stream_starts().is_empty());
        if round % 2 == 0 {
            active.kill()
        } else {
            active.stop()
        }
        waiting.wait_until_streaming();
        wait_for_more_events(&env, 100);
        active = waiting;
    }
    load.stop();
    wait_until_confirmed(&mut env);
    active.stop();
}

/// One such login failure is a changed password that the password file does not contain yet.
#[apply(test)]
#[before_release]
fn a_standby_worker_survives_a_login_failure_that_is_fatal_at_startup() {
    let mut env = TestEnv::new();
    let role = format!("{}_worker", env.database);
    env.sql(&format!("CREATE ROLE {role} LOGIN SUPERUSER"));
    env.log_in_as(&role);
    env.init();
    let mut active = env.start_streaming();
    let mut second = env.start();
    second.wait_for_log("in use by another worker");
    env.sql(&format!("ALTER ROLE {role} NOLOGIN"));
    let failure = second.wait_for_log("not permitted to log in");
    assert_eq!(failure["level"], "WARN");
    env.sql(&format!("ALTER ROLE {role} LOGIN"));
    active.stop();
    second.wait_until_streaming();
    env.insert(1, 5);
    wait_until_confirmed(&mut env);
    second.stop();
}

#[apply(test)]
#[before_release]
fn a_frozen_worker_that_resumes_after_a_takeover_changes_neither_epoch_nor_order() {
    let mut env = TestEnv::new();
    // Keep many events in flight, so that the frozen worker has records to send when it resumes.
    env.configure(set().properties("\"linger.ms\" = 20"));
    env.init();
    let load = Load::start(&env, 4, Duration::ZERO);
    let mut first = env.start_streaming();
    for _ in 0..3 {
        wait_for_more_events(&env, 200);
        first.signal("STOP");
        env.terminate("walsender");
        let second = env.start_streaming();
        wait_for_more_events(&env, 200);
        let epoch: i64 = env.value("SELECT epoch FROM outbox_tailer.position");
        first.signal("CONT");
        first.wait_for_log("waiting: ");
        wait_for_more_events(&env, 200);
        assert_eq!(
            env.value::<i64>("SELECT epoch FROM outbox_tailer.position"),
            epoch
        );
        assert_eq!(first.stream_starts().len(), 1);
        let is_fine = |message: &str| {
            message.contains("in use")
                || message.contains("no answer from Kafka")
                || message.contains("could not read witness topic")
        };
        assert!(
            second
                .logged("waiting")
                .iter()
                .all(|line| is_fine(line["message"].as_str().unwrap()))
        );
        first.kill();
        first = second;
    }
    load.stop();
    wait_until_confirmed(&mut env);
    first.stop();
}

#[apply(test)]
fn a_read_only_default_does_not_stop_the_confirmation() {
    let mut env = own_postgres(&[]);
    env.init();
    let mut worker = env.start_streaming();
    env.reload("SET default_transaction_read_only = on");
    eventually("the setting is in force", || {
        let setting = env
            .connect()
            .query_one("SHOW default_transaction_read_only", &[])
            .unwrap();
        (setting.get::<_, String>(0) == "on").then_some(())
    });
    env.sql("SET default_transaction_read_only = off");
    env.insert(1, 20);
    env.wait_delivered();
    env.wait_confirmed();
    // The same must hold for sessions that start while the setting is on.
    env.terminate("client backend");
    worker.wait_for_session(2);
    env.insert(1, 20);
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
fn the_worker_never_stands_in_for_a_synchronous_standby() {
    const SAYS: &str = "synchronous_standby_names is *, which also matches the worker";
    let mut env = own_postgres(&[]);
    env.sql("SET synchronous_commit = local");
    let require = |env: &mut TestEnv, names: &str| {
        env.reload(&format!("SET synchronous_standby_names = '{names}'"));
        eventually("the setting is in force", || {
            (env.value::<String>("SHOW synchronous_standby_names") == names).then_some(())
        });
        env.sql("CHECKPOINT"); // no commit waits before the checkpointer has seen the setting
    };
    env.init();
    let mut worker = env.start_and_deliver(10);

    require(&mut env, "*");
    let mut writer = env.connect();
    let commit = std::thread::spawn(move || {
        let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, 1, 'OrderPaid', '{}')";
        writer.batch_execute(insert).unwrap();
    });
    let waits = "SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'SyncRep'";
    eventually("the worker has left, and the commit waits", || {
        assert!(!commit.is_finished(), "the worker has released the commit");
        (!worker.logged(SAYS).is_empty() && env.value::<bool>(waits)).then_some(())
    });
    worker.stop();
    // The position row might be past the commit, and a new stream would confirm it first.
    let mut worker = env.start();
    worker.wait_for_log(SAYS);
    let (code, reason) = worker.get("/readyz");
    assert!(code == 503 && reason.contains(SAYS), "{reason}");
    env.wait_slot_released();
    env.assert_usage_error(&["init"], &[SAYS, "by name"]);
    let found = finding(&env, "run", "synchronous_standby").unwrap();
    assert_eq!(found["severity"], "fault");
    assert!(worker.stream_starts().is_empty() && env.value::<bool>(waits));

    require(&mut env, "");
    commit.join().unwrap();
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_locked_position_row_delays_only_the_confirmation() {
    let mut env = own_postgres(&[]); // the lock would block slot creation on a shared server
    env.init();
    let mut worker = env.start_and_deliver(10);
    let before = env.positions();
    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    lock.execute("SELECT FROM outbox_tailer.position FOR UPDATE", &[])
        .unwrap();
    env.insert(1, 100);
    env.wait_delivered();
    worker.wait_for_log("the position row cannot be updated");
    assert_eq!(env.positions(), before);
    env.insert(1, 100);
    env.wait_delivered();
    lock.rollback().unwrap();
    assert_eq!(wait_until_confirmed(&mut env), 0);
    worker.stop();
}

#[apply(test)]
fn the_worker_waits_while_a_privilege_on_the_position_table_is_revoked() {
    let mut env = TestEnv::new();
    env.init();
    env.settings.worker = "idle_interval_ms = 600000".to_owned(); // no idle position writes
    let role = env.log_in_as_tailer();
    let mut worker = env.start_and_deliver(10);
    let before = env.positions();
    env.sql(&format!(
        "REVOKE UPDATE ON outbox_tailer.position FROM {role}"
    ));
    env.insert(1, 100);
    env.wait_delivered();
    let message = worker.wait_for_log("permission denied");
    assert_eq!(message["ready"], false);
    assert_eq!(env.positions(), before);
    env.sql(&format!("GRANT UPDATE ON outbox_tailer.position TO {role}"));
    env.insert(1, 10);
    wait_until_confirmed(&mut env);
    worker.stop();
    env.sql(&format!("DROP OWNED BY {role}; DROP ROLE {role}"));
}

#[apply(test)]
#[before_release]
fn a_small_producer_queue_and_an_unavailable_broker_only_delay_the_stream() {
    let mut env = own_kafka();
    env.configure(set().properties("\"queue.buffering.max.messages\" = 1000"));
    env.init();
    env.insert_in_transactions(1, 10_000, 100);
    env.kafka.stop("KILL");
    let mut worker = env.start();
    worker.wait_for_log("no answer from Kafka");
    worker.signal("TERM");
    assert_eq!(worker.wait_for(HANG).code(), Some(0));

    let mut worker = env.start();
    worker.wait_for_log("no answer from Kafka");
    env.kafka.start_again();
    worker.wait_until_streaming();
    // Stop Kafka again, this time with a full producer queue.
    eventually("some of it arrives", || {
        (env.topic.count() > 1000).then_some(())
    });
    env.kafka.stop("KILL");
    env.kafka.start_again();
    wait_until_confirmed(&mut env);
    assert!(worker.peak_rss_bytes() < RSS_LIMIT);
    worker.stop();
}
