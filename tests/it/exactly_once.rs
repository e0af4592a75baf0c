//! With `delivery = "exactly_once"`, a `read_committed` consumer sees no duplicates. The tests'
//! consumers use that level.

use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use crate::quarantine::configure_on_poison;
use crate::support::test_env::{TestEnv, EVENTS, Load, POSITIONS, Invariant};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::servers::{self, Postgres};
use crate::support::worker::Worker;

/// The reason to exempt `Rule::PositionBehindTopic`: Kafka confirms a commit before its records
/// become visible.
pub const VISIBLE_LATER: &str = "committed records become visible after a short delay";

fn set_delivery(bed: &mut TestEnv, delivery: &str) {
    bed.settings.kafka = format!("delivery = '{delivery}'");
    bed.write_config();
}

fn new_env() -> TestEnv {
    init_exactly_once(TestEnv::new())
}

fn init_exactly_once(mut bed: TestEnv) -> TestEnv {
    set_delivery(&mut bed, "exactly_once");
    bed.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    bed.init();
    bed
}

/// Returns an environment with a small in-flight window, which forces a Kafka commit whenever it is
/// full.
fn with_small_transactions() -> TestEnv {
    let mut bed = TestEnv::new();
    bed.settings.worker = "window_events = 1000".to_owned();
    init_exactly_once(bed)
}

/// Waits until every event is in the topic and confirmed, and asserts that there are no duplicates.
fn assert_delivered_once(bed: &mut TestEnv) {
    let (messages, verdict) = bed.wait_delivered();
    assert_eq!(verdict.duplicates, 0, "of {} messages", messages.len());
    bed.wait_confirmed();
}

/// The next worker skips the events that Kafka already has, although the position row is behind.
#[apply(test)]
fn a_kill_before_the_position_is_written_causes_no_duplicates() {
    let mut bed = new_env();
    let mut worker = bed.start_and_deliver(10);
    let mut other = bed.connect();
    let mut lock = other.transaction().unwrap();
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE").unwrap();
    bed.insert(1, 50);
    bed.wait_delivered();
    worker.kill();
    let waiting = "FROM pg_stat_activity WHERE wait_event_type = 'Lock' AND datname = current_database()";
    bed.sql(&format!("SELECT pg_terminate_backend(pid) {waiting}"));
    eventually("the blocked position write is terminated", || {
        (bed.value::<i64>(&format!("SELECT count(*) {waiting}")) == 0).then_some(())
    });
    lock.rollback().unwrap();
    let mut next = bed.start_streaming();
    next.wait_for_log("skipping events that are already published");
    bed.insert(1, 5);
    assert_delivered_once(&mut bed);
    next.stop();
}

#[apply(test)]
fn kills_under_load_cause_no_duplicates() {
    let mut bed = new_env();
    let load = Load::start(&bed, 3, Duration::from_millis(1));
    for kill in 0..6_u64 {
        let mut worker = bed.start_streaming();
        let before = bed.topic.read().len();
        eventually("events flow", || (bed.topic.read().len() > before).then_some(()));
        std::thread::sleep(Duration::from_millis(kill * 37)); // varies the time of the kill
        worker.kill();
    }
    let mut worker = bed.start_streaming();
    load.stop();
    assert_delivered_once(&mut bed);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_kill_during_a_large_transaction_causes_no_duplicates() {
    let mut bed = with_small_transactions();
    let mut worker = bed.start_streaming();
    bed.insert_many(1, 30_000);
    eventually("a part of it is committed in Kafka", || (bed.topic.count() > 0).then_some(()));
    worker.kill();
    assert!(bed.topic.read().len() < 30_000, "all events were published in one Kafka transaction");
    let mut next = bed.start_streaming();
    assert_delivered_once(&mut bed);
    next.stop();
}

/// The added table's rows are interleaved with the first table's, and are not published because
/// they predate its addition.
#[apply(test)]
#[before_release]
fn a_table_added_during_a_large_transaction_does_not_shift_event_positions() {
    let mut bed = with_small_transactions();
    bed.sql("CREATE TABLE other_event (LIKE outbox_event INCLUDING ALL)");
    let others = Topic::create(&bed.kafka.brokers(), &format!("{}.others", bed.topic.name), 1, &[]);
    let insert_other = |order: u32| {
        format!(
            "INSERT INTO other_event (order_id, revision, event_type, payload)
             SELECT {order}, n, 'Other', '{{}}' FROM generate_series(1, 1000) n"
        )
    };
    let mut worker = bed.start_streaming();
    bed.sql("BEGIN");
    for batch in 1..=20 {
        bed.insert_many(batch.into(), 1500);
        bed.sql(&insert_other(batch));
    }
    bed.sql("COMMIT");
    eventually("a part of it is committed in Kafka", || (bed.topic.count() > 0).then_some(()));
    worker.kill();
    assert!(bed.topic.read().len() < 30_000, "all events were published in one Kafka transaction");
    let table = |name: &str, topic: &str| format!("[[outbox]]\ntable = '{name}'\ntopic = '{topic}'\n");
    bed.settings.outbox = table("other_event", &others.name) + &table("outbox_event", &bed.topic.name);
    bed.write_config();
    bed.run_ok(&["init", "--from-now"]);
    let mut next = bed.start_streaming();
    assert_delivered_once(&mut bed);
    bed.exempt(EVENTS, "from here on, some are in a topic of their own");
    bed.sql(&insert_other(21));
    others.wait_for_count(1000);
    next.stop();
    others.delete();
}

/// The first worker is presumed dead, and then resumes with events still buffered.
#[apply(test)]
fn a_replaced_worker_publishes_nothing_more() {
    let mut bed = new_env();
    let mut first = bed.start_and_deliver(10);
    bed.insert_many(1, 20_000);
    first.signal("STOP");
    bed.terminate("walsender");
    let mut second = bed.start_streaming();
    bed.insert(2, 10);
    assert_delivered_once(&mut bed);
    first.signal("CONT");
    first.wait_for_log("waiting: ");
    bed.insert(2, 10);
    assert_delivered_once(&mut bed);
    first.kill();
    second.stop();
}

#[apply(test)]
fn delivery_can_be_switched_back_and_forth_under_load() {
    let mut bed = new_env();
    let load = Load::start(&bed, 2, Duration::from_millis(2));
    for delivery in ["exactly_once", "at_least_once", "exactly_once", "at_least_once", "exactly_once"] {
        set_delivery(&mut bed, delivery);
        let mut worker = bed.start_streaming();
        let before = bed.topic.read().len();
        eventually("events flow", || (bed.topic.read().len() > before + 20).then_some(()));
        worker.stop();
        assert!(worker.logged("refused: ").is_empty());
    }
    let mut worker = bed.start_streaming();
    load.stop();
    assert_delivered_once(&mut bed); // a clean stop causes no duplicates in either mode
    worker.stop();
}

#[apply(test)]
fn exactly_once_requires_a_kafka_witness() {
    let mut bed = new_env();
    bed.settings.witness = "kind = 'none'".to_owned();
    bed.write_config();
    bed.assert_usage_error(&["run"], &["exactly_once", "witness.kind = \"kafka\""]);
}

/// Copies a running server as a file system snapshot would, by freezing its processes during the
/// copy.
fn snapshot(server: &Postgres) -> Postgres {
    let file = std::fs::read_to_string(server.data.join("postmaster.pid")).unwrap();
    let postmaster = file.lines().next().unwrap().to_owned();
    let children = Command::new("pgrep").args(["-P", &postmaster]).output().unwrap();
    let children = String::from_utf8(children.stdout).unwrap();
    let signal = |name: &str| {
        let processes = [&*postmaster].into_iter().chain(children.lines());
        assert!(Command::new("kill").args(["-s", name]).args(processes).status().unwrap().success());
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
    let mut bed = init_exactly_once(TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka()));
    bed.exempt(POSITIONS, "the copy's positions are older");
    bed.exempt(EVENTS, "the copy lacks events");
    let mut worker = bed.start_and_deliver(10);
    let copy = snapshot(&bed.postgres);
    let mut other = bed.connect();
    let mut lock = other.transaction().unwrap();
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE").unwrap();
    bed.insert(1, 5);
    bed.wait_delivered();
    worker.kill();
    drop(lock);
    bed.postgres.stop("immediate");
    copy.start_again();
    bed.move_to(Arc::new(copy));
    let before = bed.topic.read().len();
    bed.insert(3, 200);
    let mut worker = bed.start();
    let said = worker.wait_for_refusal("identity");
    assert!(said.contains("last published event") || said.contains("the server's WAL ends"), "{said}");
    assert_eq!(bed.topic.read().len(), before);
    worker.kill();
    bed.run_ok(&["recover", "--accept-identity", "--wait", "60"]);
    let mut worker = bed.start_streaming();
    eventually("the copy's own events are there", || {
        (bed.topic.read().iter().filter(|message| message.key() == "3").count() == 200).then_some(())
    });
    worker.stop();
}

/// A parked event was not published although later events were, so a restart must not skip it.
#[apply(test)]
fn a_parked_event_survives_a_kill_and_is_delivered_once() {
    let mut bed = crate::refusals::small_limit("");
    bed.settings.kafka = "delivery = 'exactly_once'".to_owned();
    configure_on_poison(&mut bed, "park_key");
    bed.exempt(&[Invariant::PositionBehindTopic], "the position passes quarantined events");
    bed.init();
    bed.log_in_as_tailer();
    let mut worker = bed.start_and_deliver(2);
    crate::refusals::insert_large(&mut bed);
    bed.insert(2, 3);
    bed.insert(1, 3);
    eventually("the other key continues", || (bed.topic.read().len() == 5).then_some(()));
    worker.kill();
    let mut worker = bed.start_streaming();
    bed.topic.set("max.message.bytes", "1000000");
    eventually("it is delivered", || {
        bed.run(&["parked", "--retry"]).stdout.contains("no events are parked or dead-lettered").then_some(())
    });
    bed.insert(2, 2);
    assert_delivered_once(&mut bed);
    worker.stop();
}

/// A killed worker's open transaction blocks `read_committed` consumers until the next worker
/// fences it.
#[apply(test)]
#[before_release]
fn an_open_transaction_ends_with_the_next_start() {
    let mut bed = TestEnv::new();
    // The broker must not abort the transaction during the test.
    bed.settings.properties = "'transaction.timeout.ms' = 900000".to_owned();
    let mut bed = init_exactly_once(bed);
    let mut worker: Worker = bed.start_and_deliver(1);
    bed.insert_many(1, 30_000);
    eventually("a part is there", || (bed.topic.read().len() > 1).then_some(()));
    worker.kill();
    let mut next = bed.start_streaming();
    assert_delivered_once(&mut bed);
    next.stop();
}
