//! With `delivery = "exactly_once"`, a `read_committed` consumer sees no duplicates. The tests'
//! consumers use that level.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::support::eventually;
use crate::support::oracle::{Topic, VISIBLE_LATER};
use crate::support::proxied::behind_proxy;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, Load, POSITIONS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, wait_for_parked};
use crate::support::worker::Worker;

fn set_delivery(env: &mut TestEnv, delivery: &str) {
    env.configure(set().kafka(format!("delivery = '{delivery}'")));
}

fn new_env() -> TestEnv {
    init_exactly_once(TestEnv::new())
}

fn init_exactly_once(mut env: TestEnv) -> TestEnv {
    set_delivery(&mut env, "exactly_once");
    env.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    env.init();
    env
}

/// Returns an environment with a small in-flight window, which forces a Kafka commit whenever it is
/// full.
fn with_small_transactions() -> TestEnv {
    let mut env = TestEnv::new();
    env.settings.worker = "window_events = 1000".to_owned();
    init_exactly_once(env)
}

/// Waits until every event is in the topic and confirmed, and asserts that there are no duplicates.
fn assert_delivered_once(env: &mut TestEnv) {
    let (messages, verdict) = env.wait_delivered();
    assert_eq!(verdict.duplicates, 0, "of {} messages", messages.len());
    env.wait_confirmed();
}

/// The next worker skips the events that Kafka already has, although the position row is behind,
/// and the witness topic's leader first reports an old end offset.
#[apply(test)]
fn a_kill_before_the_position_is_written_causes_no_duplicates() {
    let (mut env, proxy) = behind_proxy(TestEnv::new(), true);
    let mut worker = env.start_and_deliver(10);
    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE")
        .unwrap();
    env.insert(1, 50);
    env.wait_delivered();
    worker.kill();
    let waiting =
        "FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
    env.sql(&format!("SELECT pg_terminate_backend(pid) {waiting}"));
    eventually("the blocked position write is terminated", || {
        (env.value::<i64>(&format!("SELECT count(*) {waiting}")) == 0).then_some(())
    });
    lock.rollback().unwrap();
    proxy.outdate_first_end_offsets();
    let mut next = env.start_streaming();
    env.insert(1, 5);
    assert_delivered_once(&mut env);
    next.wait_for_log("skipping events that are already published");
    next.stop();
}

#[apply(test)]
fn kills_under_load_cause_no_duplicates() {
    let mut env = new_env();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    for kill in 0..6_u64 {
        let mut worker = env.start_streaming();
        let before = env.topic.read().len();
        eventually("events flow", || {
            (env.topic.read().len() > before).then_some(())
        });
        std::thread::sleep(Duration::from_millis(kill * 37)); // varies the time of the kill
        worker.kill();
    }
    let mut worker = env.start_streaming();
    load.stop();
    assert_delivered_once(&mut env);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_kill_during_a_large_transaction_causes_no_duplicates() {
    let mut env = with_small_transactions();
    let mut worker = env.start_streaming();
    env.insert_many(1, 30_000);
    eventually("a part of it is committed in Kafka", || {
        (env.topic.count() > 0).then_some(())
    });
    worker.kill();
    assert!(
        env.topic.read().len() < 30_000,
        "all events were published in one Kafka transaction"
    );
    let mut next = env.start_streaming();
    assert_delivered_once(&mut env);
    next.stop();
}

/// The added table's rows are interleaved with the first table's, and are not published because
/// they predate its addition.
#[apply(test)]
#[before_release]
fn a_table_added_during_a_large_transaction_does_not_shift_event_positions() {
    let mut env = with_small_transactions();
    env.sql("CREATE TABLE other_event (LIKE outbox_event INCLUDING ALL)");
    let others = Topic::create(
        &env.kafka.brokers(),
        &format!("{}.others", env.topic.name),
        1,
        &[],
    );
    let insert_other = |order: u32| {
        format!(
            "INSERT INTO other_event (order_id, revision, event_type, payload)
             SELECT {order}, n, 'Other', '{{}}' FROM generate_series(1, 1000) n"
        )
    };
    let mut worker = env.start_streaming();
    env.sql("BEGIN");
    for batch in 1..=20 {
        env.insert_many(batch.into(), 1500);
        env.sql(&insert_other(batch));
    }
    env.sql("COMMIT");
    eventually("a part of it is committed in Kafka", || {
        (env.topic.count() > 0).then_some(())
    });
    worker.kill();
    assert!(
        env.topic.read().len() < 30_000,
        "all events were published in one Kafka transaction"
    );
    let table =
        |name: &str, topic: &str| format!("[[outbox]]\ntable = '{name}'\ntopic = '{topic}'\n");
    env.configure(
        set().outbox(table("other_event", &others.name) + &table("outbox_event", &env.topic.name)),
    );
    env.run_ok(&["init", "--from-now"]);
    let mut next = env.start_streaming();
    assert_delivered_once(&mut env);
    env.exempt(EVENTS, "from here on, some are in a topic of their own");
    env.sql(&insert_other(21));
    others.wait_for_count(1000);
    next.stop();
    others.delete();
}

/// The first worker is presumed dead, and then resumes with events still buffered.
#[apply(test)]
#[before_release]
fn a_replaced_worker_publishes_nothing_more() {
    let mut env = new_env();
    let mut first = env.start_and_deliver(10);
    env.insert_many(1, 20_000);
    first.signal("STOP");
    env.terminate("walsender");
    let mut second = env.start_streaming();
    env.insert(2, 10);
    assert_delivered_once(&mut env);
    first.signal("CONT");
    first.wait_for_log("waiting: ");
    env.insert(2, 10);
    assert_delivered_once(&mut env);
    first.kill();
    second.stop();
}

#[apply(test)]
#[before_release]
fn delivery_can_be_switched_back_and_forth_under_load() {
    let mut env = new_env();
    let load = Load::start(&env, 2, Duration::from_millis(2));
    for delivery in [
        "exactly_once",
        "at_least_once",
        "exactly_once",
        "at_least_once",
        "exactly_once",
    ] {
        set_delivery(&mut env, delivery);
        let mut worker = env.start_streaming();
        let before = env.topic.read().len();
        eventually("events flow", || {
            (env.topic.read().len() > before + 20).then_some(())
        });
        worker.stop();
        assert!(worker.halts().is_empty());
    }
    let mut worker = env.start_streaming();
    load.stop();
    assert_delivered_once(&mut env); // a clean stop causes no duplicates in either mode
    worker.stop();
}

#[apply(test)]
fn exactly_once_requires_a_kafka_witness() {
    let mut env = new_env();
    env.configure(set().witness("kind = 'none'"));
    env.assert_usage_error(&["run"], &["exactly_once", "witness.kind = \"kafka\""]);
}

/// Copies a running server as a file system snapshot would, by freezing its processes during the
/// copy.
fn snapshot(server: &Postgres) -> Postgres {
    let file = std::fs::read_to_string(server.data.join("postmaster.pid")).unwrap();
    let postmaster = file.lines().next().unwrap().to_owned();
    let children = Command::new("pgrep")
        .args(["-P", &postmaster])
        .output()
        .unwrap();
    let children = String::from_utf8(children.stdout).unwrap();
    let signal = |name: &str| {
        let processes = [&*postmaster].into_iter().chain(children.lines());
        assert!(
            Command::new("kill")
                .args(["-s", name])
                .args(processes)
                .status()
                .unwrap()
                .success()
        );
    };
    signal("STOP");
    let copy = Postgres::copy_of(server);
    signal("CONT");
    std::fs::remove_file(copy.data.join("postmaster.pid")).unwrap();
    copy
}

/// The position row and the witness position match. Only the last published event shows that the
/// history has diverged.
#[apply(test)]
#[before_release]
fn a_copy_that_lacks_the_last_event_halts_the_worker_and_no_event_is_skipped() {
    let mut env = init_exactly_once(TestEnv::on(
        Arc::new(Postgres::start(&[])),
        servers::shared_kafka(),
    ));
    env.exempt(POSITIONS, "the copy's positions are older");
    env.exempt(EVENTS, "the copy lacks events");
    let mut worker = env.start_and_deliver(10);
    let copy = snapshot(&env.postgres);
    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE")
        .unwrap();
    env.insert(1, 5);
    env.wait_delivered();
    worker.kill();
    drop(lock);
    env.postgres.stop("immediate");
    copy.start_again();
    env.move_to(Arc::new(copy));
    let before = env.topic.read().len();
    env.insert(3, 200);
    let mut worker = env.start();
    let said = worker.wait_for_refusal("identity");
    assert!(
        said.contains("last published event") || said.contains("the server's WAL ends"),
        "{said}"
    );
    assert_eq!(env.topic.read().len(), before);
    worker.kill();
    env.run_ok(&["recover", "--accept-identity", "--wait", "60"]);
    let mut worker = env.start_streaming();
    eventually("the copy's own events are there", || {
        (env.topic
            .read()
            .iter()
            .filter(|message| message.key() == "3")
            .count()
            == 200)
            .then_some(())
    });
    worker.stop();
}

/// A parked event was not published although later events were, so a restart must not skip it.
#[apply(test)]
#[before_release]
fn a_parked_event_survives_a_kill_and_is_delivered_once() {
    let mut env = crate::support::unpublishable::small_limit("");
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    configure_on_poison(&mut env, "park_key");
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position passes quarantined events",
    );
    env.init();
    env.log_in_as_tailer();
    let mut worker = env.start_and_deliver(2);
    crate::support::unpublishable::insert_large(&mut env);
    env.insert(2, 3);
    env.insert(1, 3);
    eventually("the other key continues", || {
        (env.topic.read().len() == 5).then_some(())
    });
    worker.kill();
    let mut worker = env.start_streaming();
    env.topic.set("max.message.bytes", "1000000");
    eventually("it is delivered", || {
        env.run(&["parked", "--retry"])
            .stdout
            .contains("no events are parked or dead-lettered")
            .then_some(())
    });
    env.insert(2, 2);
    assert_delivered_once(&mut env);
    worker.stop();
}

/// The witness record lists the parked events, which are stored only at the end of their transaction.
#[apply(test)]
#[before_release]
fn an_event_after_70_000_parked_ones_in_its_transaction_is_published() {
    let mut env = crate::support::unpublishable::small_limit("");
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    env.settings.worker = "set_aside_max_events = 100000".to_owned();
    configure_on_poison(&mut env, "park_key");
    env.exempt(EVENTS, "most are parked");
    env.init();
    let mut worker = env.start_streaming();
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 1 + n / 70000, n, 'Paid', to_jsonb(repeat('x', (n = 1)::int * 200000))
         FROM generate_series(1, 70000) n",
    );
    assert_eq!(env.topic.wait_for_count(1)[0].key(), "2");
    wait_for_parked(&mut env, 69_999);
    worker.kill();
    env.start_streaming().stop();
    assert_eq!(env.topic.read().len(), 1);
}

#[apply(test)]
fn a_witness_record_that_is_too_large_halts_the_worker_until_the_limit_is_raised() {
    let mut env = crate::support::unpublishable::small_limit("");
    let name = format!("witness.{}", env.database);
    let settings = [("cleanup.policy", "compact"), ("max.message.bytes", "2000")];
    let witness = Topic::create(&env.brokers, &name, 1, &settings);
    env.configure(
        set()
            .kafka("delivery = 'exactly_once'")
            .witness(format!("topic = '{name}'")),
    );
    configure_on_poison(&mut env, "park_key");
    env.exempt(EVENTS, "half are parked");
    env.init();
    let mut worker = env.start_streaming();
    // The keys alternate irregularly, because the witness stores a regular sequence in a few bytes.
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 1 + (n > 1)::int * (hashint4(n) & 1), n, 'Paid', to_jsonb(repeat('x', (n = 1)::int * 200000))
         FROM generate_series(1, 4000) n",
    );
    let parked: i64 = env.value("SELECT count(*) FROM outbox_event WHERE order_id = 1");
    let delivered = 4000 - parked as usize;
    let message = worker.wait_for_refusal("kafka");
    assert!(
        message.contains("max.message.bytes of the witness topic"),
        "{message}"
    );
    worker.stop();
    witness.set("max.message.bytes", "1000000");
    let mut worker = env.start();
    assert_eq!(env.topic.wait_for_count(delivered)[0].key(), "2");
    wait_for_parked(&mut env, parked);
    worker.stop();
    assert_eq!(env.topic.read().len(), delivered);
}

/// A killed worker's open transaction blocks `read_committed` consumers until the next worker
/// fences it.
#[apply(test)]
#[before_release]
fn an_open_transaction_ends_with_the_next_start() {
    let mut env = TestEnv::new();
    // The broker must not abort the transaction during the test.
    env.settings.properties = "'transaction.timeout.ms' = 900000".to_owned();
    let mut env = init_exactly_once(env);
    let mut worker: Worker = env.start_and_deliver(1);
    env.insert_many(1, 30_000);
    eventually("a part is there", || {
        (env.topic.read().len() > 1).then_some(())
    });
    worker.kill();
    let mut next = env.start_streaming();
    assert_delivered_once(&mut env);
    next.stop();
}

#[apply(test)]
fn status_reports_a_slot_that_was_advanced_past_the_witness() {
    let mut env = TestEnv::new();
    env.configure(set().kafka("delivery = 'exactly_once'"));
    env.init();
    env.start_and_deliver(2).stop();
    env.wait_slot_released();
    assert_ne!(env.run(&["status"]).code, Some(3));
    env.exempt(
        crate::support::test_env::POSITIONS,
        "the slot is advanced by hand",
    );
    env.sql("CREATE TABLE other (n int)");
    let slot = env.slot.clone();
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_flush_lsn())"
    ));
    eventually("status reports the gap", || {
        (env.run(&["status"]).code == Some(3)).then_some(())
    });
}
