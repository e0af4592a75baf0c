//! Compares the worker's metrics and health endpoints with the state of PostgreSQL and Kafka.

use std::net::TcpStream;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::eventually;
use crate::support::monitoring::{scrape, wait_for_metric, wait_for_readyz};
use crate::support::progress::wait_until_confirmed;
use crate::support::proxied::kafka_through_a_proxy;
use crate::support::servers::{self, Postgres, signal_all};
use crate::support::settings::set;
use crate::support::test_env::{Load, TestEnv};
use crate::support::worker::Worker;

fn slot_value(env: &mut TestEnv, what: &str) -> f64 {
    let slot = env.slot.clone();
    env.value(&format!(
        "SELECT ({what})::float8 FROM pg_replication_slots WHERE slot_name = '{slot}'"
    ))
}

/// Keeps the worker from streaming until `outbox_tailer.hidden` has its old name again.
fn hide_position_and_disconnect(env: &mut TestEnv) {
    // After the commit, a failed update of the position could end the session first.
    env.sql("BEGIN; ALTER TABLE outbox_tailer.position RENAME TO hidden");
    env.terminate("walsender");
    env.sql("COMMIT");
}

#[apply(test)]
#[before_release]
fn the_metrics_agree_with_those_of_the_servers() {
    let (mut env, proxy) = kafka_through_a_proxy();
    env.configure(set().observe("listen = '127.0.0.1:0'\nwal_budget_bytes = 10_000_000_000"));
    let mut worker = env.start_streaming();
    for key in 1..=10 {
        env.insert(key, 5);
    }
    env.sql("UPDATE outbox_event SET event_type = 'OrderSeen' WHERE order_id = 1");
    env.wait_delivered();
    env.wait_confirmed();
    let all = wait_for_metric(&mut worker, "events_acknowledged_total", |n| n == 50.0);
    assert_eq!(all["events_published_total"], 50.0);
    assert_eq!(all["commit_to_acknowledgement_seconds_count"], 50.0);
    assert_eq!(
        (all["in_flight_events"], all["events_repeated_total"]),
        (0.0, 0.0)
    );
    assert_eq!(
        all[&format!("topic_partitions{{topic=\"{}\"}}", env.topic.name)],
        6.0
    );
    let confirmed = slot_value(&mut env, "confirmed_flush_lsn - '0/0'");
    wait_for_metric(&mut worker, "position_lsn{position=\"confirmed\"}", |lsn| {
        lsn >= confirmed
    });

    // Block Kafka under load, so that the slot stalls while the WAL grows.
    proxy.black_hole();
    env.insert_in_transactions(7, 30_000, 100);
    let compared = [
        (
            "slot_unconfirmed_bytes",
            "pg_current_wal_lsn() - confirmed_flush_lsn",
        ),
        ("slot_retained_bytes", "pg_current_wal_lsn() - restart_lsn"),
        (
            "slot_headroom_bytes",
            "10000000000 - (pg_current_wal_lsn() - restart_lsn)",
        ),
    ];
    // Other tests write to the same server, so compare with a range.
    let before = compared.map(|(_, sql)| slot_value(&mut env, sql));
    let sampled = scrape(&mut worker)["slot_sampled_timestamp_seconds"];
    let all = wait_for_metric(&mut worker, "slot_sampled_timestamp_seconds", |at| {
        at > sampled
    });
    for ((figure, sql), before) in compared.into_iter().zip(before) {
        let reported = all[figure];
        let after = slot_value(&mut env, sql);
        let least = before.min(after) * 0.9;
        let most = before.max(after) * 1.1;
        assert!(
            (least..=most).contains(&reported),
            "{figure}: {reported}, the server says {before} to {after}"
        );
    }
    assert_eq!(all["slot_wal_status{wal_status=\"reserved\"}"], 1.0);
    assert_eq!(all["slot_active"], 1.0);
    assert!(all["in_flight_events"] > 0.0 && all["oldest_unacknowledged_seconds"] > 0.0);
    proxy.heal();
    assert_eq!(wait_until_confirmed(&mut env), 0);
    let all = wait_for_metric(&mut worker, "events_acknowledged_total", |n| n == 30_050.0);
    assert_eq!(all["oldest_unacknowledged_seconds"], 0.0);
    worker.stop();
}

#[apply(test)]
fn duplicates_and_latencies_agree_with_the_topic() {
    let mut env = TestEnv::new();
    // Delay position writes, so that acknowledged events are published again after a reconnect.
    env.configure(set().worker("position_interval_ms = 600000"));
    env.init();
    let mut worker = env.start_streaming();
    let began = Instant::now();
    (1..=20).for_each(|key| env.insert(key, 1));
    let all = wait_for_metric(&mut worker, "events_acknowledged_total", |n| n == 20.0);
    let sum = all["commit_to_acknowledgement_seconds_sum"];
    let took = began.elapsed().as_secs_f64();
    assert!(
        sum > 0.0 && sum < 20.0 * took,
        "{sum} s for 20 events in {took} s"
    );
    env.terminate("walsender");
    worker.wait_for_session(2);
    let all = wait_for_metric(&mut worker, "events_acknowledged_total", |n| n >= 40.0);
    let (_, verdict) = env.wait_delivered();
    assert!(verdict.duplicates > 0);
    assert_eq!(all["events_repeated_total"], verdict.duplicates as f64);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn limits_positions_and_partitions_agree_with_those_of_the_servers() {
    let settings = [
        "max_slot_wal_keep_size=2GB",
        "idle_replication_slot_timeout=1h",
    ];
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&settings)),
        servers::shared_kafka(),
    );
    env.init();
    let mut worker = env.start_and_deliver(50);
    let end = slot_value(&mut env, "pg_current_wal_lsn() - '0/0'");
    let all = wait_for_metric(&mut worker, "slot_active", |active| active == 1.0); // the first sample may predate the stream
    for position in ["received", "published", "acknowledged", "confirmed"] {
        let reported = all[&format!("position_lsn{{position=\"{position}\"}}")];
        assert!(
            reported <= end + 1e6 && reported > 0.0,
            "{position}: {reported}, the WAL ends at {end}"
        );
    }
    let close = |reported: f64, is: f64| {
        assert!(
            (reported - is).abs() <= is / 10.0,
            "{reported}, the server says {is}"
        )
    };
    close(
        all["slot_safe_wal_bytes"],
        slot_value(&mut env, "safe_wal_size"),
    );
    close(
        all["slot_headroom_bytes"],
        slot_value(&mut env, "safe_wal_size"),
    );
    assert_eq!(
        all["slot_seconds_until_idle_timeout"],
        f64::INFINITY,
        "a worker has the slot"
    );

    env.topic.grow(9);
    let topic = format!("{{topic=\"{}\"}}", env.topic.name);
    let all = wait_for_metric(&mut worker, &format!("topic_partitions{topic}"), |n| {
        n == 9.0
    });
    assert_eq!(all[&format!("topic_placed_partitions{topic}")], 6.0);

    hide_position_and_disconnect(&mut env);
    let all = wait_for_metric(
        &mut worker,
        "slot_seconds_until_idle_timeout",
        f64::is_finite,
    );
    let left = "3600 - extract(epoch FROM now() - inactive_since)";
    close(
        all["slot_seconds_until_idle_timeout"],
        slot_value(&mut env, left),
    );
    env.sql("ALTER TABLE outbox_tailer.hidden RENAME TO position");
    wait_for_readyz(&mut worker, 200, "streaming");
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_old_transaction_retains_wal_that_is_confirmed() {
    // Use a dedicated server, because the open transaction would keep other tests from creating
    // slots.
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.configure(set().worker("idle_interval_ms = 100"));
    env.init();
    let mut worker = env.start_streaming();
    let mut old = env.connect();
    old.batch_execute("BEGIN; CREATE TABLE held (n int)")
        .unwrap();
    env.sql("CREATE TABLE noise (t text)");
    // The server moves restart_lsn only with a running-xacts record.
    let all = eventually("more is retained than unconfirmed", || {
        env.sql("INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 2000)");
        let all = scrape(&mut worker);
        (all["slot_retained_bytes"] > 10e6 && all["slot_unconfirmed_bytes"] < 4e6).then_some(all)
    });
    assert_eq!(all["ready"], 1.0);
    old.batch_execute("ROLLBACK").unwrap();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_lag_grows_while_disconnected_but_not_with_the_wal_of_other_tables() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.init();
    let mut worker = env.start_and_deliver(1);
    // The worker skips the WAL of other tables at once. The slot is confirmed lazily, but that must
    // not count as lag.
    env.sql("CREATE TABLE noise (t text)");
    let before = wait_for_metric(&mut worker, "slot_sampled_timestamp_seconds", |at| at > 0.0)["slot_sampled_timestamp_seconds"];
    eventually("the WAL of others is sampled three times", || {
        env.sql("INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 5000)");
        let all = scrape(&mut worker);
        (all["slot_sampled_timestamp_seconds"] > before + 10.0 && all["slot_lag_seconds"] < 9.0)
            .then_some(())
    });
    hide_position_and_disconnect(&mut env);
    wait_for_readyz(&mut worker, 503, "disconnected: ");
    env.sql("INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 5000)");
    let all = wait_for_metric(&mut worker, "slot_lag_seconds", |lag| lag > 6.0);
    assert_eq!((all["ready"], all["slot_active"]), (0.0, 0.0));
    env.sql("ALTER TABLE outbox_tailer.hidden RENAME TO position");
    wait_for_readyz(&mut worker, 200, "streaming");
    wait_for_metric(&mut worker, "slot_lag_seconds", |lag| lag < 6.0);
    assert!(scrape(&mut worker)["reconnects_total"] >= 1.0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn readiness_names_the_unreachable_server_and_recovers_automatically() {
    let (mut env, proxy) = kafka_through_a_proxy();
    let load = Load::start(&env, 1, Duration::from_millis(5));
    let mut worker = env.start_streaming();
    wait_for_readyz(&mut worker, 200, "streaming");
    assert_eq!(worker.get("/healthz"), (200, "alive\n".to_owned()));
    proxy.black_hole();
    wait_for_readyz(&mut worker, 503, "blocked: no answer from Kafka");
    assert_eq!(worker.get("/healthz").0, 200, "a restart would not help");
    proxy.heal();
    wait_for_readyz(&mut worker, 200, "streaming");
    load.stop();
    env.wait_delivered();
    env.wait_confirmed();
    // The outage is also detected while no event is in flight.
    proxy.black_hole();
    wait_for_readyz(&mut worker, 503, "blocked: no answer from Kafka");
    proxy.heal();
    wait_for_readyz(&mut worker, 200, "streaming");
    wait_until_confirmed(&mut env);
    worker.stop();

    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.init();
    let mut worker = env.start_streaming();
    env.postgres.stop("fast");
    wait_for_readyz(
        &mut worker,
        503,
        "disconnected: could not connect to PostgreSQL",
    );
    let failures = scrape(&mut worker)["slot_sample_failures_total"];
    wait_for_metric(&mut worker, "slot_sample_failures_total", |n| n > failures);
    env.postgres.start_again();
    wait_for_readyz(&mut worker, 200, "streaming");
    env.client = env.connect();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_suspended_postgresql_is_reported_before_the_stream_times_out() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.init();
    let mut worker = env.start_streaming();
    wait_for_metric(&mut worker, "slot_sampled_timestamp_seconds", |at| at > 0.0);
    signal_all(&env.postgres, "STOP");
    let reported = std::panic::catch_unwind(AssertUnwindSafe(|| {
        wait_for_readyz(
            &mut worker,
            503,
            "disconnected: PostgreSQL has stopped responding",
        );
        worker.wait_for_log("PostgreSQL has stopped responding: ")
    }));
    signal_all(&env.postgres, "CONT"); // otherwise the server could not be shut down
    reported.unwrap();
    wait_for_readyz(&mut worker, 200, "streaming");
    worker.wait_for_log("PostgreSQL is responding again");
    assert_eq!(
        worker.logged("PostgreSQL has stopped responding: ").len(),
        1
    );
    assert!(worker.stream_starts().len() == 1, "one session");
    worker.stop();
}

#[apply(test)]
fn a_deleted_topic_is_reported_within_seconds() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_and_deliver(1);
    env.exempt(
        crate::support::test_env::EVENTS,
        "the topic is deleted with what it held",
    );
    env.topic.delete();
    wait_for_readyz(&mut worker, 503, "blocked: topic ");
    worker.kill();
}

#[apply(test)]
fn a_standby_worker_is_alive_and_names_the_active_worker() {
    let mut env = TestEnv::new();
    env.settings.worker = "idle_interval_ms = 100".to_owned(); // keep up with the WAL of other tests
    env.write_config();
    env.init();
    let mut active = env.start_streaming();
    let mut standby = env.start();
    wait_for_readyz(&mut standby, 503, "standby: ");
    let says = eventually("the standby could take over", || {
        let (ready, says) = standby.get("/readyz?standby=ok");
        (ready == 200).then_some(says)
    });
    let instance: String = env.value("SELECT instance FROM outbox_tailer.position");
    assert!(says.contains(&instance), "{says} does not name {instance}");
    assert_eq!(standby.get("/healthz").0, 200);
    let all = wait_for_metric(&mut standby, "slot_sampled_timestamp_seconds", |at| {
        at > 0.0
    });
    assert_eq!(all["state{state=\"standby\"}"], 1.0);
    // A standby worker reports NaN while little WAL is unconfirmed, because only the streaming
    // worker knows the lag then.
    wait_for_metric(&mut standby, "slot_lag_seconds", f64::is_nan);
    active.stop();
    wait_for_readyz(&mut standby, 200, "streaming");
    standby.stop();
}

#[apply(test)]
fn a_standby_that_could_not_take_over_is_not_ready() {
    let mut env = TestEnv::new();
    env.init();
    let mut active = env.start_streaming();
    let says = |standby: &mut Worker, code: u16, text: &str| {
        eventually(text, || {
            let (ready, says) = standby.get("/readyz?standby=ok");
            (ready == code && says.contains(text)).then_some(())
        });
    };
    // A standby worker must detect the problems that it would hit on taking over: a missing topic,
    // witness topic or column.
    let topic = env.topic.name.clone();
    let outbox =
        |topic: &str| format!("[[outbox]]\ntable = 'public.outbox_event'\ntopic = '{topic}'");
    env.configure(set().outbox(outbox("not-there")));
    let mut standby = env.start();
    says(&mut standby, 503, "topic not-there does not exist");
    standby.kill();
    env.configure(set().outbox(outbox(&topic)).witness("topic = 'no-witness'"));
    let mut standby = env.start();
    says(&mut standby, 503, "witness topic no-witness does not exist");
    standby.kill();
    env.configure(
        set()
            .witness("")
            .outbox(outbox(&topic) + "\nkey = 'nobody'"),
    );
    let mut standby = env.start();
    assert_eq!(standby.wait().code(), Some(2), "{:#?}", standby.log());
    env.configure(set().outbox(""));
    let mut standby = env.start();
    says(&mut standby, 200, "standby: ");
    // The active worker was not disturbed by any of this.
    env.insert(1, 5);
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    assert_eq!(active.stream_starts().len(), 1);
    active.stop();
    standby.wait_until_streaming();
    standby.stop();
}

#[apply(test)]
fn a_listen_address_in_use_does_not_delay_events() {
    let mut env = TestEnv::new();
    env.init();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    env.configure(set().observe(format!("listen = '{}'", taken.local_addr().unwrap())));
    let mut worker = env.start_streaming();
    worker.wait_for_log("observe.listen is already in use");
    env.insert(1, 5);
    wait_until_confirmed(&mut env);
    drop(taken);
    wait_for_readyz(&mut worker, 200, "streaming");
    worker.stop();
    env.configure(set().observe("listen = '192.0.2.1:9464'"));
    env.assert_usage_error(&["run"], &["192.0.2.1:9464", "observe.listen", "off"]);
}

#[apply(test)]
#[before_release]
fn http_clients_cannot_exhaust_the_workers_file_descriptors() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let address = worker.address();
    let idle: Vec<TcpStream> = (0..500)
        .map(|_| TcpStream::connect(&address).unwrap())
        .collect();
    // Count only sockets. The worker inherits the pipes of every Kafka client that another test had
    // open when it was started, because librdkafka creates them without close-on-exec
    // (`rd_pipe_nonblocking` in rdposix.h).
    let sockets = std::fs::read_dir(format!("/proc/{}/fd", worker.pid()))
        .unwrap()
        .filter_map(|file| std::fs::read_link(file.ok()?.path()).ok())
        .filter(|file| file.to_string_lossy().starts_with("socket:"))
        .count();
    assert!(sockets < 100, "{sockets} sockets are open");
    env.terminate("walsender");
    worker.wait_for_session(2);
    env.insert(1, 5);
    wait_until_confirmed(&mut env);
    drop(idle);
    wait_for_readyz(&mut worker, 200, "streaming");
    worker.stop();
}
