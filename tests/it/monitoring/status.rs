//! Tests the first line, exit code and JSON of `status` with each component down, and that it does
//! not disturb a worker. [`TestEnv::run`] enforces that the command terminates.

use std::io::{BufRead as _, BufReader};
use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use crate::support::eventually;
use crate::support::monitoring::assert_incomplete;
use crate::support::proxy::Proxy;
use crate::support::servers::{self, Postgres, free_port};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, Load, OUTBOX, TestEnv};
use crate::support::unpublishable::{insert_too_large, text_outbox};
use crate::support::worker::{self, CommandOutput};

/// Runs `status` as text and as JSON, asserts the exit code and that both agree, and returns the
/// first line and the JSON.
fn status(env: &TestEnv, arguments: &[&str], code: i32) -> (String, Value) {
    // On a busy machine any server may miss the short timeout and be reported as unreachable, so
    // retry.
    let ask = |how: &[&str]| {
        eventually("both servers respond", || {
            let output = env.run(&[how, arguments].concat());
            (code == 4 || output.code != Some(4)).then_some(output)
        })
    };
    // The probe for pending events times out if the WAL of other tests takes over a second to
    // decode, so retry.
    let (first, json) = eventually("both runs agree on whether events are pending", || {
        let output = ask(&["status"]);
        assert_eq!(
            (output.code, output.stderr.as_str()),
            (Some(code), ""),
            "{}",
            output.stdout
        );
        let first = output.stdout.lines().next().unwrap().to_owned();
        let json = document(&ask(&["status", "--json"]));
        (first.starts_with("WAITING") == (json["status"] == "waiting")).then_some((first, json))
    });
    assert_eq!(
        first.split(':').next().unwrap().to_lowercase(),
        json["status"].as_str().unwrap(),
        "{json:#}"
    );
    if json["status"] != "fine" {
        assert!(
            json["steps"][0]["text"].is_string() && json["runbook"].is_string(),
            "{json:#}"
        );
    }
    (first, json)
}

fn document(output: &CommandOutput) -> Value {
    assert_eq!(output.stdout.lines().count(), 1, "{output:#?}");
    output.json()
}

/// Returns an initialized environment whose worker listens on a known port.
fn observed() -> TestEnv {
    let mut env = TestEnv::new();
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    env.init();
    env
}

#[apply(test)]
fn status_is_fine_with_a_running_worker_and_does_not_disturb_it() {
    let mut env = observed();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    let json = eventually("the worker reports that it is streaming", || {
        let (first, json) = status(&env, &[], 0);
        let worker = &json["worker"];
        let reported = first.starts_with("FINE: streaming, ")
            && worker["state"] == "streaming"
            && worker["slot_sample"].is_object();
        (reported && json["position"]["committed_at"].is_f64()).then_some(json)
    });
    load.stop();
    let walsender = format!(
        "SELECT active_pid FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    assert_eq!(json["slot"]["active_pid"], env.value::<i32>(&walsender));
    assert_eq!(
        (&json["slot"]["name"], &json["slot"]["wal_status"]),
        (&env.slot.clone().into(), &"reserved".into())
    );
    for figure in ["unconfirmed_bytes", "retained_bytes", "lag_seconds"] {
        assert!(json["slot"][figure].is_number(), "{figure}: {json:#}");
    }
    assert!(
        json["slot"]["headroom_bytes"].is_null(),
        "without a limit: {json:#}"
    );
    let instance: String = env.value("SELECT instance FROM outbox_tailer.position");
    assert_eq!(json["position"]["instance"], instance);
    assert!(
        json["position"]["lsn"].as_str().unwrap().contains('/'),
        "{json:#}"
    );
    assert_eq!(
        json["topics"][&env.topic.name],
        serde_json::json!({ "partitions": 6, "placed": 6 })
    );
    assert!(
        json["refusal"].is_null()
            && json["errors"]
                .as_object()
                .unwrap()
                .values()
                .all(Value::is_null)
    );
    let (_, verdict) = env.wait_delivered();
    assert_eq!(
        (verdict.duplicates, worker.stream_starts().len()),
        (0, 1),
        "the stream was disturbed"
    );
    worker.stop();
}

#[apply(test)]
fn without_a_worker_the_status_goes_from_waiting_to_lagging() {
    let mut env = observed();
    let (first, json) = status(&env, &[], 0);
    assert!(
        first.starts_with("WAITING: no worker has been connected"),
        "{first}"
    );
    assert!(
        json["worker"].is_null()
            && json["errors"]["worker"]
                .as_str()
                .unwrap()
                .contains("no worker responds")
    );
    env.insert_many(1, 2000);
    let (first, _) = eventually("the slot is read in time", || {
        Some(status(&env, &["--lag-seconds", "600"], 0))
            .filter(|(first, _)| first.contains("events are pending"))
    });
    assert!(
        first.starts_with("WAITING: events are pending, no worker has been connected"),
        "{first}"
    );
    let json = eventually("a second has passed", || {
        let output = env.run(&["status", "--json", "--lag-seconds", "1"]);
        (output.code == Some(6)).then(|| document(&output))
    });
    assert_eq!(json["status"], "lagging");
    assert!(
        json["slot"]["lag_seconds"].as_f64().unwrap() >= 1.0,
        "{json:#}"
    );
    assert!(
        json["slot"]["unconfirmed_bytes"].as_u64().unwrap() > 100_000,
        "{json:#}"
    );
    let mut worker = env.start_streaming();
    env.wait_confirmed();
    eventually("the lag is gone", || {
        let output = env.run(&["status", "--lag-seconds", "1"]);
        (output.code == Some(0)).then_some(())
    });
    worker.stop();
}

/// The WAL distance cannot reveal this case, because one event is smaller than what a healthy
/// worker leaves unconfirmed. The server never disconnects this worker.
#[apply(test)]
#[before_release]
fn a_frozen_worker_is_not_fine_with_or_without_its_page() {
    let server = Postgres::start(&["wal_sender_timeout=0", "autovacuum=off"]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    env.init();
    env.log_in_as_tailer();
    let mut worker = env.start_and_deliver(1);
    env.wait_confirmed();
    let says = |env: &TestEnv, arguments: &[&str], text: &str| {
        let arguments = [&["status"], arguments].concat();
        eventually(text, || {
            Some(env.run(&arguments)).filter(|ended| ended.stdout.starts_with(text))
        })
        .code
    };
    says(&env, &[], "FINE: streaming");
    worker.signal("STOP");
    says(&env, &[], "WAITING: the worker accepts HTTP connections");
    env.configure(set().observe("listen = 'off'"));
    env.insert(2, 1);
    assert_eq!(says(&env, &["--lag-seconds", "2"], "LAGGING"), Some(6));
    says(
        &env,
        &["--lag-seconds", "600"],
        "WAITING: events are pending, a worker is connected to the slot but has left an event unconfirmed",
    );
    worker.signal("CONT");
    env.wait_delivered();
    says(&env, &[], "FINE: streaming");
    worker.stop();
}

#[apply(test)]
fn a_recovered_position_is_not_said_to_precede_the_first_event() {
    let mut env = TestEnv::with_small_wal_limit();
    env.init();
    env.start_and_deliver(1).stop();
    env.drop_slot();
    env.run_ok(&["recover"]);
    let screen = eventually("PostgreSQL answers", || {
        Some(env.run(&["status"]).stdout).filter(|screen| screen.contains("\nposition "))
    });
    assert!(!screen.contains("before the first event"), "{screen}");
    let (overview, details) = screen.split_once("\nDetails\n").unwrap();
    assert!(
        overview.contains("\nlag ") && !overview.contains("position"),
        "{screen}"
    );
    assert!(details.starts_with("slot "), "{screen}");
}

/// The worker's HTTP port is not reachable, and its position row is always recent.
#[apply(test)]
#[before_release]
fn the_lag_of_a_remote_worker_is_detected() {
    let server = Postgres::start(&[]);
    let mut env = TestEnv::on(Arc::new(server), servers::shared_kafka());
    env.configure(set().worker("window_events = 1"));
    env.init();
    env.insert_in_transactions(1, 20_000, 1);
    env.sql("CHECKPOINT");
    let mut worker = env.start_streaming();
    let json = eventually("it has the slot for a second and is behind", || {
        let output = env.run(&["status", "--json", "--lag-seconds", "1"]);
        let json = document(&output);
        assert!(
            json["slot"]["unconfirmed_bytes"]
                .as_u64()
                .is_none_or(|bytes| bytes > 64 << 10),
            "too fast: {json:#}"
        );
        (output.code == Some(6) && json["slot"]["active_pid"].is_number()).then_some(json)
    });
    assert_eq!(json["status"], "lagging");
    worker.kill();
}

#[apply(test)]
fn a_refusal_is_shown_with_the_command_that_clears_it() {
    let limit = [("max.message.bytes", "10000")];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    );
    env.init();
    let mut worker = env.start_streaming();
    let large = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                 VALUES (7, 1, 'x', to_jsonb(repeat('x', 20000))) RETURNING event_id::text";
    let id: String = env.value(large);
    worker.wait_for_refusal("poison");
    eventually("the refusal is recorded", || {
        env.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
            .then_some(())
    });
    let (first, json) = status(&env, &[], 3);
    assert!(
        first.starts_with("REFUSED: ") && first.contains(&format!("outbox-tailer skip {id}")),
        "{first}"
    );
    assert_eq!(json["refusal"]["kind"], "poison");
    // The refusal is also shown while no worker is running.
    worker.stop();
    status(&env, &[], 3);
    assert_eq!(env.run(&["skip", &id]).code, Some(0));
    let (first, json) = status(&env, &["--lag-seconds", "600"], 0);
    assert!(json["refusal"].is_null(), "the event was skipped: {first}");
    env.skipped_ids.insert(id);

    let drop = format!("SELECT pg_drop_replication_slot('{}')", env.slot);
    env.sql(&drop);
    let (first, json) = status(&env, &[], 3);
    assert!(
        first.contains("does not exist") && first.contains("run `outbox-tailer recover`"),
        "{first}"
    );
    assert_eq!(
        (&json["refusal"]["kind"], &json["slot"]["wal_status"]),
        (&"gap".into(), &"missing".into())
    );
    let screen = eventually("PostgreSQL answers", || {
        Some(env.run(&["status"]).stdout).filter(|screen| screen.starts_with("REFUSED: "))
    });
    assert!(
        screen.contains("missing") && !screen.contains("WAL until"),
        "{screen}"
    );
    assert!(json["slot"]["lag_seconds"].is_null(), "{json:#}");
}

#[apply(test)]
#[before_release]
fn unreserved_comes_before_lost() {
    let settings = [
        "max_slot_wal_keep_size=16MB",
        "max_wal_size=1GB",
        "min_wal_size=32MB",
    ];
    let mut env = TestEnv::on(
        Arc::new(Postgres::start(&settings)),
        servers::shared_kafka(),
    );
    env.init();
    env.sql("CREATE TABLE noise (t text)");
    let (_, json) = status(&env, &[], 0);
    let headroom = json["slot"]["headroom_bytes"].as_u64().unwrap();
    assert!((1..48 << 20).contains(&headroom), "{json:#}");
    let wal_status = format!(
        "SELECT wal_status FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    eventually("the slot is unreserved", || {
        env.sql("INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 20000)");
        (env.value::<String>(&wal_status) == "unreserved").then_some(())
    });
    let (first, json) = status(&env, &[], 6);
    assert!(first.contains("may remove WAL"), "{first}");
    assert_eq!(
        (&json["slot"]["wal_status"], &json["slot"]["headroom_bytes"]),
        (&"unreserved".into(), &0.into())
    );
    eventually("the slot is lost", || {
        env.sql("INSERT INTO noise SELECT repeat('x', 900) FROM generate_series(1, 20000)");
        env.sql("CHECKPOINT");
        (env.value::<String>(&wal_status) == "lost").then_some(())
    });
    let (first, json) = status(&env, &[], 3);
    assert!(
        first.contains("is lost") && first.contains("run `outbox-tailer recover`"),
        "{first}"
    );
    assert!(json["slot"]["retained_bytes"].is_null(), "{json:#}");
    let screen = env.run(&["status"]).stdout;
    assert!(!screen.contains("would resume"), "{screen}");
    let output = env.run(&["peek"]);
    assert_eq!(
        (output.code, output.stdout.as_str()),
        (Some(3), ""),
        "{output:#?}"
    );
    assert!(output.line().contains("is lost"), "{output:#?}");
}

#[apply(test)]
#[before_release]
fn postgresql_that_is_down_or_unresponsive_is_reported() {
    let mut env = TestEnv::new();
    env.init();
    let url = env.settings.url.clone();
    let proxy = Proxy::start(env.postgres.port);
    for port in [free_port(), proxy.port] {
        env.configure(set().url(url.replace(&env.postgres.port.to_string(), &port.to_string())));
        proxy.black_hole();
        let (first, json) = eventually("Kafka answers in time", || {
            Some(status(&env, &[], 4)).filter(|(_, json)| json["topics"].is_object())
        });
        assert!(
            first.starts_with("UNREACHABLE: ") && first.contains("PostgreSQL"),
            "{first}"
        );
        assert!(
            json["slot"].is_null() && json["errors"]["postgres"].is_string(),
            "{json:#}"
        );
        assert_eq!(
            json["topics"][&env.topic.name]["partitions"], 6,
            "Kafka is still queried: {json:#}"
        );
    }
}

#[apply(test)]
#[before_release]
fn kafka_that_is_down_or_unresponsive_is_reported() {
    let mut env = TestEnv::new();
    env.init();
    let proxy = Proxy::start(env.kafka.port);
    proxy.black_hole();
    for port in [free_port(), proxy.port] {
        env.brokers = format!("127.0.0.1:{port}");
        env.write_config();
        let (first, json) = eventually("PostgreSQL answers in time", || {
            let (first, json) = status(&env, &[], 4);
            (!first.contains("PostgreSQL") && json["errors"]["postgres"].is_null())
                .then_some((first, json))
        });
        assert!(
            first.starts_with("UNREACHABLE: ")
                && first.contains(&format!("Kafka at {}", env.brokers)),
            "{first}"
        );
        assert!(
            json["topics"].is_null() && json["slot"]["wal_status"] == "reserved",
            "{json:#}"
        );
    }
}

#[apply(test)]
fn a_missing_topic_and_a_missing_init_are_reported() {
    let env = TestEnv::new();
    let (first, _) = status(&env, &[], 2);
    assert!(
        first.starts_with("MISTAKE: ") && first.contains("outbox-tailer init"),
        "{first}"
    );
    let mut env = TestEnv::new();
    env.init();
    env.topic.delete();
    eventually("the topic is gone", || (!env.topic.exists()).then_some(()));
    let missing = format!("topic {} does not exist", env.topic.name);
    eventually(&missing, || {
        status(&env, &[], 4).0.contains(&missing).then_some(())
    });
}

#[apply(test)]
fn the_workers_role_is_enough() {
    let mut env = TestEnv::new();
    env.init();
    env.insert(1, 2);
    env.log_in_as_tailer();
    let (_, json) = status(&env, &[], 0);
    assert!(json["position"].is_object(), "{json:#}");
    let output = env.run(&["peek", "--json"]);
    assert_eq!(
        (output.code, output.stdout.lines().count()),
        (Some(0), 2),
        "{output:#?}"
    );
}

#[apply(test)]
#[before_release]
fn status_and_peek_work_on_older_servers() {
    for version in ["14", "15", "16", "17"] {
        let mut env = TestEnv::on(
            Arc::new(Postgres::start_version(version, &[])),
            servers::shared_kafka(),
        );
        env.init();
        env.insert(1, 2);
        let (_, json) = status(&env, &[], 0);
        assert!(
            json["slot"]["lag_seconds"].is_number(),
            "{version}: {json:#}"
        );
        let output = env.run(&["peek", "--json"]);
        assert_eq!(
            (output.code, output.stdout.lines().count()),
            (Some(0), 2),
            "{version}: {output:#?}"
        );
    }
}

/// The server is idle, so that the worker does not notice the change for a while.
#[apply(test)]
fn a_changed_publication_is_reported_while_the_worker_still_streams() {
    let mut env = TestEnv::on(servers::shared_postgres(), servers::shared_kafka());
    env.init();
    let mut worker = env.start_and_deliver(1);
    let publication = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} DROP TABLE outbox_event"
    ));
    let (first, json) = status(&env, &[], 3);
    assert!(
        first.contains("was removed from publication") && first.contains("outbox-tailer recover"),
        "{first}"
    );
    assert_eq!(json["refusal"]["kind"], "publication");
    worker.kill();
}

#[apply(test)]
#[before_release]
fn the_status_is_fine_after_a_handback() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &[],
    );
    env.sql("ALTER TABLE outbox_event ADD published_at timestamptz");
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position begins before the last events of the pollers",
    );
    env.create_observer_now();
    env.run_ok(&["cutover", "--drain", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.run_ok(&["handback", "--wait", "100"]);
    let (first, json) = status(&env, &[], 0);
    assert!(
        first.starts_with("FINE: pollers deliver the outbox"),
        "{first}"
    );
    assert!(
        json["slot"]["wal_status"].is_null() && json["slot"]["headroom_bytes"].is_null(),
        "{json:#}"
    );
    worker.stop();
    status(&env, &[], 0);
}

#[apply(test)]
fn watch_repeats_until_its_output_is_closed() {
    let mut env = TestEnv::new();
    env.init();
    let mut watching = worker::spawn(&env.config, &["status", "--json", "--watch", "0"]);
    let lines = BufReader::new(watching.stdout.take().unwrap()).lines();
    // Allow for some iterations that time out and report `unreachable`.
    let looks = lines.map(|line| serde_json::from_str::<Value>(&line.unwrap()).unwrap());
    assert_eq!(
        looks
            .take(30)
            .filter(|look| look["status"] == "waiting")
            .take(3)
            .count(),
        3
    );
    // The pipe has been closed by now.
    assert_eq!(watching.wait().unwrap().code(), Some(0));
}

#[apply(test)]
fn the_status_is_incomplete_while_an_event_is_parked() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    insert_too_large(&mut env, "1", "a");
    assert_incomplete(&env, "1 event is parked");
    worker.stop();
}

fn no_gdb() -> Option<String> {
    let found = std::process::Command::new("gdb").arg("--version").output();
    found.err().map(|e| format!("gdb cannot be run: {e}"))
}

/// During a Kafka outage, librdkafka's threads outlive `main`, and would crash in a freed OpenSSL.
#[apply(test)]
#[before_release]
#[unless(no_gdb)]
fn openssl_is_not_freed_at_exit() {
    let mut env = TestEnv::new();
    env.init();
    let status = worker::program(&env.config, &["status"]);
    let output = std::process::Command::new("gdb")
        .args(["-batch", "-readnever", "-ex", "set breakpoint pending on"])
        .args(["-ex", "break OPENSSL_cleanup", "-ex", "run", "--args"])
        .arg(status.get_program())
        .args(status.get_args())
        .env_clear()
        .env("PATH", std::env::var_os("PATH").unwrap())
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(printed.contains(") exited "), "{output:#?}");
}
