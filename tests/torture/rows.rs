//! Measures the worker's memory, from /proc, for one transaction of millions of rows or for a
//! backlog that grew while Kafka was down.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::eventually;
use crate::support::oracle::{Reader, Topic};
use crate::support::servers::{Kafka, Postgres};
use crate::support::tally::{Counts, NUMBERED, Tally};
use crate::support::test_env::{EVENTS, TestEnv};
use crate::support::worker::{Worker, status_bytes};

const KEYS: u64 = 1000;
/// The table has no indexes, so that millions of rows can be inserted in a minute.
const TABLE: &str = "CREATE TABLE outbox_event (
    event_id uuid NOT NULL, order_id bigint NOT NULL, revision bigint NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL);
    ALTER TABLE outbox_event REPLICA IDENTITY FULL";

fn new_env() -> TestEnv {
    let settings = [
        "max_wal_size=8GB",
        "checkpoint_timeout=1h",
        "synchronous_commit=off",
    ];
    let postgres = Postgres::start(&settings);
    let kafka = Kafka::start(&[]);
    let mut env = TestEnv::with(Arc::new(postgres), Arc::new(kafka), TABLE, &[]);
    env.exempt(
        EVENTS,
        "the tally verifies the events, because a list would not fit in memory",
    );
    env.init();
    env
}

/// Returns a statement that inserts the events numbered `from..to`.
fn insert(from: u64, to: u64) -> String {
    format!(
        "INSERT INTO outbox_event SELECT {NUMBERED}, 'OrderPaid', '{{}}'
         FROM generate_series({from}::bigint, {to} - 1) n, (SELECT {KEYS}::bigint AS keys)"
    )
}

/// Commits `rows` events in one transaction, and returns whether all arrived.
pub fn one_transaction(rows: u64) -> bool {
    let mut env = new_env();
    let worker = env.start_streaming();
    let began = Instant::now();
    env.sql(&insert(0, rows));
    report(&env, &worker, rows, began, "one_transaction")
}

/// Commits `rows` events in transactions of 100 while Kafka is down, and returns whether all
/// arrived.
pub fn backlog(rows: u64) -> bool {
    let mut env = new_env();
    let worker = env.start_streaming();
    env.kafka.stop("KILL");
    let began = Instant::now();
    env.sql(&format!(
        "DO $do$ BEGIN FOR i IN 0..{rows} - 1 BY 100 LOOP {}; COMMIT; END LOOP; END $do$",
        insert(0, 0).replace(
            "0::bigint, 0 - 1",
            &format!("i, least(i + 100, {rows}) - 1")
        )
    ));
    let says = "has not acknowledged";
    eventually("the worker has waited", || {
        (!worker.logged(says).is_empty()).then_some(())
    });
    let (peak, _) = peaks_kb(&worker);
    println!("while Kafka is down: peak_rss_kb={peak}");
    env.kafka.start_again();
    report(&env, &worker, rows, began, "backlog")
}

fn report(env: &TestEnv, worker: &Worker, rows: u64, began: Instant, name: &str) -> bool {
    let committed_s = began.elapsed().as_secs();
    let counts = read(&env.topic, rows);
    let (peak, address_space) = peaks_kb(worker);
    println!(
        "{name}={rows} committed_s={committed_s} arrived_s={} lost={} inverted={} invented={} repeats={} \
         peak_rss_kb={peak} peak_address_space_kb={address_space}",
        began.elapsed().as_secs(),
        counts.lost,
        counts.inverted,
        counts.spurious,
        counts.duplicates
    );
    if !counts.meets_guarantees() {
        println!("{:#?}", worker.log());
    }
    counts.meets_guarantees()
}

/// Reads the topic until every event has arrived, or nothing arrives for two minutes.
fn read(topic: &Topic, rows: u64) -> Counts {
    let mut reader = Reader::new(topic);
    let mut tally = Tally::new(rows, KEYS);
    let mut progress = Instant::now();
    // The server spills a large transaction to disk before it sends the first row.
    while tally.counts().lost > 0 && progress.elapsed() < Duration::from_secs(120) {
        reader.poll();
        for message in reader.messages.drain(..) {
            let revision = message.header("revision").unwrap_or_default();
            let key = message.key.as_deref().unwrap_or_default();
            tally.record(
                message.partition,
                message.id().as_bytes(),
                key,
                revision.as_bytes(),
            );
            progress = Instant::now();
        }
    }
    tally.counts()
}

/// Returns the worker's peak resident size and peak address space.
fn peaks_kb(worker: &Worker) -> (u64, u64) {
    let kb = |field| status_bytes(worker.pid(), field).unwrap_or(0) >> 10;
    (kb("VmHWM"), kb("VmPeak"))
}
