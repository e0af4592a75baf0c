//! Compares the relay with a simple model on random histories: transactions, rows of other tables,
//! keepalives, acknowledgements in any order, failed deliveries, and a crash and replay at any
//! point.
//!
//! The broker model keeps a list for each partition, which a record reaches when the producer sends
//! it. A crash or a failure truncates each partition's queue at any point. Acknowledgements arrive
//! in order within a partition and in any order across partitions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use outbox_tailer::core::driver::{DeliveryError, IgnoreReason, Outcome, Report};
use outbox_tailer::core::outbox_event::{ColumnName, SharedOwnership};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::routing::RouterOptions;
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{Lsn, Outbox, Relay, RelayError, Source, Sources};
use proptest::prelude::*;
use proptest::sample::Index;

use crate::wire::{self, OTHER_OID, OUTBOX_OID};

const NOW: Duration = Duration::ZERO;
const PARTITIONS: i32 = 3;
/// The total number of partitions when each of the five keys has its own topic.
const QUEUES: usize = 5 * PARTITIONS as usize;

fn topic(name: &str) -> TopicMetadata {
    TopicMetadata {
        name: name.into(),
        partitions: PARTITIONS,
        limits: Limits {
            topic: Some(1000),
            client: 1000,
            compressed: false,
        },
    }
}

fn sources(pattern: &str) -> Sources {
    let mut outbox = Outbox::new("public", "outbox", TopicPattern::parse(pattern).unwrap());
    outbox.key = ColumnName::new("key");
    Sources::new(vec![Source::new(outbox, OUTBOX_OID)], vec![topic("t")])
}

/// Returns a relay that routes every event to one known topic.
pub fn relay() -> Relay {
    Relay::from_sources(sources("t"))
}

/// Returns a relay that routes each key to its own topic, none of which is known at the start.
fn by_column() -> Relay {
    Relay::from_sources(sources("t.{key}"))
}

/// Reports the first failed delivery.
fn fail(relay: &mut Relay, seq: u64) {
    let why = Box::new(DeliveryError::Other("timed out".to_owned()));
    relay
        .driver
        .report(Report::Failed { seq, why })
        .unwrap_err();
}

/// One item of the replication stream.
#[derive(Debug, Clone)]
enum Item {
    /// A transaction's inserts: `Some(key)` goes into the outbox, and `None` into another table.
    Transaction(Vec<Option<u8>>),
    Keepalive,
}

/// One randomly chosen action of the model.
#[derive(Debug, Clone)]
enum Step {
    /// The server sends one more message.
    Receive,
    /// The producer sends the front of one partition's queue.
    Send(Index),
    /// The broker acknowledges the oldest unacknowledged record of one partition.
    Ack(Index),
    /// The relay's confirmable position is committed.
    Persist,
    /// The process or the connection dies, and all queued records are lost.
    Crash,
    /// The producer fails one record. The flag says whether the record reached the broker anyway.
    Fail(Index, bool),
}

/// A message of the stream, with the LSN at which a restarted stream would skip it.
struct Sent {
    bytes: Option<Vec<u8>>,
    /// A restarted stream sends the message again if this LSN is beyond its start position.
    end_lsn: u64,
    keepalive: Option<u64>,
}

fn stream(history: &[Item]) -> (Vec<Sent>, Vec<(String, String, u64)>) {
    let mut out = Vec::new();
    let mut committed = Vec::new();
    let mut lsn = 1000;
    let mut id = 0;
    for item in history {
        match item {
            Item::Keepalive => out.push(Sent {
                bytes: None,
                end_lsn: lsn,
                keepalive: Some(lsn),
            }),
            Item::Transaction(inserts) => {
                let commit_lsn = lsn + 50;
                let end_lsn = lsn + 60;
                lsn = end_lsn;
                let mut push = |bytes| {
                    out.push(Sent {
                        bytes: Some(bytes),
                        end_lsn,
                        keepalive: None,
                    })
                };
                push(wire::begin(commit_lsn));
                // pgoutput repeats Relation messages after a restart, and may do so at any time.
                push(wire::relation(
                    OUTBOX_OID,
                    "outbox",
                    &["id", "key", "payload"],
                ));
                push(wire::relation(OTHER_OID, "other", &["id", "key"]));
                for insert in inserts {
                    match insert {
                        Some(key) => {
                            id += 1;
                            let id = format!("e{id}");
                            let key = format!("k{key}");
                            push(wire::insert(OUTBOX_OID, &[Some(&id), Some(&key), None]));
                            committed.push((key, id, end_lsn));
                        }
                        None => push(wire::insert(OTHER_OID, &[Some("x"), Some("y")])),
                    }
                }
                push(wire::commit(commit_lsn, end_lsn));
            }
        }
    }
    (out, committed)
}

/// One run of the worker against the model.
struct World {
    stream: Vec<Sent>,
    committed: Vec<(String, String, u64)>,
    /// Whether a column chooses the topic.
    by_column: bool,
    /// The topics that the worker has resolved, across all restarts.
    topics: Vec<String>,
    relay: Relay,
    /// The index of the next message to receive.
    next: usize,
    start: u64,
    persisted: u64,
    /// The unsent records of each partition, as (seq, key, id).
    queues: Vec<VecDeque<(u64, String, String)>>,
    /// The records of each partition that are in its log but not yet acknowledged to this producer.
    unacked: Vec<VecDeque<u64>>,
    log: Vec<Vec<(String, String)>>,
    acked: BTreeSet<String>,
    names: BTreeMap<u64, String>,
    failed: bool,
}

impl World {
    fn new(history: &[Item], by_column: bool) -> Self {
        let (stream, committed) = stream(history);
        let partitions = if by_column {
            QUEUES
        } else {
            PARTITIONS as usize
        };
        World {
            stream,
            committed,
            by_column,
            topics: Vec::new(),
            relay: if by_column {
                self::by_column()
            } else {
                relay()
            },
            next: 0,
            start: 0,
            persisted: 0,
            queues: vec![VecDeque::new(); partitions],
            unacked: vec![VecDeque::new(); partitions],
            log: vec![Vec::new(); partitions],
            acked: BTreeSet::new(),
            names: BTreeMap::new(),
            failed: false,
        }
    }

    fn step(&mut self, step: &Step) {
        match step {
            Step::Receive => self.receive(),
            Step::Send(which) => self.send(which.index(self.queues.len())),
            Step::Ack(which) => self.ack(which.index(self.queues.len())),
            Step::Persist => self.persist(),
            Step::Crash => self.restart(),
            Step::Fail(which, arrived) => self.fail(which.index(self.queues.len()), *arrived),
        }
        self.check_confirmable();
    }

    fn receive(&mut self) {
        // The server does not resend transactions that end at or before the start position.
        while self
            .stream
            .get(self.next)
            .is_some_and(|sent| sent.keepalive.is_none() && sent.end_lsn <= self.start)
        {
            self.next += 1;
        }
        let Some(sent) = self.stream.get(self.next) else {
            return;
        };
        self.next += 1;
        let Some(bytes) = &sent.bytes else {
            let wal_end = Lsn::from(sent.keepalive.unwrap());
            return self.relay.keepalive(wal_end).unwrap();
        };
        if !self.relay.driver.has_room() {
            return; // the session reads nothing after a failed delivery
        }
        let mut outcome = self.relay.read(bytes, NOW).unwrap();
        if let Some(Outcome::NeedsTopic(name)) = outcome {
            self.relay.add_topic(topic(&name));
            if !self.topics.contains(&name) {
                self.topics.push(name);
            }
            outcome = Some(self.relay.resume(NOW));
        }
        if let Some(Outcome::Publish { seq, record }) = outcome {
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            let id = text(record.headers[0].1.unwrap());
            self.names.insert(seq, id.clone());
            let topic = self
                .topics
                .iter()
                .position(|topic| topic == record.topic)
                .unwrap_or(0);
            let queue = topic * PARTITIONS as usize + record.partition as usize;
            self.queues[queue].push_back((seq, text(record.key), id));
        }
    }

    fn send(&mut self, partition: usize) {
        if self.failed {
            return; // the session purges the producer
        }
        if let Some((seq, key, id)) = self.queues[partition].pop_front() {
            self.log[partition].push((key, id));
            self.unacked[partition].push_back(seq);
        }
    }

    fn ack(&mut self, partition: usize) {
        if let Some(seq) = self.unacked[partition].pop_front() {
            self.relay.acknowledge(seq);
            self.acked.insert(self.names[&seq].clone());
        }
    }

    /// Fails one record. With librdkafka's gapless guarantee, only the first failed record can have
    /// arrived, and nothing follows it.
    fn fail(&mut self, partition: usize, arrived: bool) {
        if self.failed {
            return;
        }
        if let Some((seq, key, id)) = self.queues[partition].pop_front() {
            if arrived {
                self.log[partition].push((key, id));
            }
            fail(&mut self.relay, seq);
            self.failed = true;
        }
    }

    fn persist(&mut self) {
        if let Some(position) = self.relay.confirmable() {
            self.persisted = self.persisted.max(position.lsn.into());
        }
    }

    fn restart(&mut self) {
        self.relay = if self.by_column { by_column() } else { relay() };
        (self.next, self.start, self.failed) = (0, self.persisted, false);
        self.queues.iter_mut().for_each(VecDeque::clear);
        self.unacked.iter_mut().for_each(VecDeque::clear);
        self.names.clear();
    }

    /// No LSN may be confirmed before every event committed at or below it is acknowledged.
    fn check_confirmable(&self) {
        let Some(position) = self.relay.confirmable() else {
            return;
        };
        let lsn: u64 = position.lsn.into();
        assert!(
            self.stream.iter().any(|sent| sent.end_lsn == lsn),
            "{lsn} is not the end of a commit"
        );
        for (_, id, end_lsn) in &self.committed {
            assert!(
                *end_lsn > lsn || self.acked.contains(id),
                "{lsn} is confirmable, {id} (end {end_lsn}) is not acknowledged"
            );
        }
    }

    fn finish(&mut self) {
        if self.failed {
            self.restart();
        }
        while self.next < self.stream.len() {
            self.receive();
        }
        for partition in 0..self.queues.len() {
            while !self.queues[partition].is_empty() {
                self.send(partition);
            }
            while !self.unacked[partition].is_empty() {
                self.ack(partition);
            }
        }
        self.check_confirmable();
        self.persist();
        let last = self.committed.last().map_or(0, |(_, _, end_lsn)| *end_lsn);
        assert!(
            self.persisted >= last,
            "everything is acknowledged, and {} < {last}",
            self.persisted
        );
        assert_eq!(self.relay.driver.progress().in_flight_events(), 0);
        assert_eq!(self.relay.driver.progress().in_flight_bytes(), 0);
        self.check_order();
    }

    /// Checks that each key's events first appear in the log in commit order, and that the log has
    /// no other events.
    fn check_order(&self) {
        let mut wanted: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (key, id, _) in &self.committed {
            wanted.entry(key).or_default().push(id);
        }
        let mut found: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (key, id) in self.log.iter().flatten() {
            let ids = found.entry(key).or_default();
            if !ids.contains(&id.as_str()) {
                ids.push(id);
            }
        }
        assert_eq!(found, wanted);
    }
}

fn item() -> impl Strategy<Value = Item> {
    let insert = prop_oneof![4 => (0u8..5).prop_map(Some), 1 => Just(None)];
    prop_oneof![
        4 => prop::collection::vec(insert, 0..5).prop_map(Item::Transaction),
        1 => Just(Item::Keepalive),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => Just(Step::Receive),
        4 => any::<Index>().prop_map(Step::Send),
        4 => any::<Index>().prop_map(Step::Ack),
        2 => Just(Step::Persist),
        1 => Just(Step::Crash),
        1 => (any::<Index>(), any::<bool>()).prop_map(|(which, arrived)| Step::Fail(which, arrived)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(3_000))]
    #[test]
    fn nothing_is_lost_invented_inverted_or_confirmed_too_early(
        history in prop::collection::vec(item(), 1..10),
        steps in prop::collection::vec(step(), 0..120),
        by_column in any::<bool>(),
    ) {
        let mut world = World::new(&history, by_column);
        for step in &steps {
            world.step(step);
        }
        world.finish();
    }
}

/// Feeds messages to a relay, and stops at the first error or unpublishable event.
fn feed(relay: &mut Relay, messages: &[Vec<u8>]) -> Result<(), RelayError> {
    for bytes in messages {
        if let Some(Outcome::Unpublishable(event)) = relay.read(bytes, NOW)? {
            return Err(RelayError::Poison(event));
        }
    }
    Ok(())
}

fn outbox() -> Vec<u8> {
    wire::relation(OUTBOX_OID, "outbox", &["id", "key", "payload"])
}

#[test]
fn a_keepalive_inside_a_transaction_does_not_advance_the_position() {
    let mut relay = relay();
    feed(&mut relay, &[wire::begin(50), outbox()]).unwrap();
    relay.keepalive(Lsn::from(70)).unwrap();
    assert_eq!(relay.confirmable(), None);
    feed(&mut relay, &[wire::commit(50, 60)]).unwrap();
    assert_eq!(relay.confirmable().map(|p| p.lsn), Some(Lsn::from(60)));
}

#[test]
fn after_a_failed_delivery_nothing_is_published_and_only_what_came_before_is_confirmable() {
    let mut relay = relay();
    let row = |id| wire::insert(OUTBOX_OID, &[Some(id), Some("k"), None]);
    feed(
        &mut relay,
        &[wire::begin(10), outbox(), row("a"), wire::commit(10, 20)],
    )
    .unwrap();
    feed(
        &mut relay,
        &[wire::begin(50), outbox(), row("b"), wire::commit(50, 60)],
    )
    .unwrap();
    fail(&mut relay, 2);
    assert!(!relay.driver.has_room());
    relay.keepalive(Lsn::from(90)).unwrap();
    assert_eq!(relay.confirmable(), None);
    relay.acknowledge(0);
    assert_eq!(relay.confirmable().map(|p| p.lsn), Some(Lsn::from(20)));
    assert_eq!(relay.driver.progress().in_flight_events(), 1);
}

#[test]
#[should_panic(expected = "after a failed delivery")]
fn no_event_is_published_after_a_failed_one() {
    let mut relay = relay();
    feed(
        &mut relay,
        &[
            wire::begin(50),
            outbox(),
            wire::insert(OUTBOX_OID, &[Some("a"), Some("k"), None]),
        ],
    )
    .unwrap();
    fail(&mut relay, 0);
    let next = wire::insert(OUTBOX_OID, &[Some("b"), Some("k"), None]);
    let _ = relay.read(&next, NOW);
}

#[test]
fn a_row_is_published_under_the_former_name_of_its_own_table_only() {
    for (oid, is_published) in [(OUTBOX_OID, true), (OTHER_OID, false)] {
        let options = RouterOptions {
            former_names: [(oid, "public.outbox_old".to_owned())].into(),
            ..RouterOptions::default()
        };
        let mut relay = Relay::with_options(sources("t"), options);
        let former = wire::relation(OUTBOX_OID, "outbox_old", &["id", "key", "payload"]);
        feed(&mut relay, &[wire::begin(50), former]).unwrap();
        let row = wire::insert(OUTBOX_OID, &[Some("a"), Some("k"), None]);
        let outcome = relay.read(&row, NOW);
        assert_eq!(
            matches!(outcome, Ok(Some(Outcome::Publish { .. }))),
            is_published
        );
    }
}

#[test]
fn columns_are_matched_by_name_and_a_renamed_or_replaced_table_is_an_error() {
    let mut relay = relay();
    let reordered = wire::relation(OUTBOX_OID, "outbox", &["payload", "key", "id"]);
    feed(&mut relay, &[wire::begin(50), reordered]).unwrap();
    let row = wire::insert(OUTBOX_OID, &[Some("p"), Some("k"), Some("a")]);
    let Some(Outcome::Publish { record, .. }) = relay.read(&row, NOW).unwrap() else {
        panic!("not published")
    };
    assert_eq!((record.key, record.value), (&b"k"[..], Some(&b"p"[..])));
    let renamed = wire::relation(OUTBOX_OID, "outbox_old", &["payload", "key", "id"]);
    assert!(matches!(
        feed(&mut relay, &[renamed, row]),
        Err(RelayError::Renamed { .. })
    ));
    let swapped = wire::relation(OTHER_OID, "outbox", &["id", "key", "payload"]);
    feed(&mut relay, &[swapped]).unwrap();
    let row = wire::insert(OTHER_OID, &[Some("a"), Some("k"), None]);
    assert!(matches!(
        relay.read(&row, NOW),
        Err(RelayError::Swapped {
            expected: OUTBOX_OID,
            ..
        })
    ));
}

#[test]
fn a_missing_column_a_null_key_and_a_large_record_stop_the_stream_and_name_the_event() {
    let check = |columns: &[&str], row: &[Option<&str>], expected: &[&str]| {
        let mut relay = relay();
        let messages = [
            wire::begin(50),
            wire::relation(OUTBOX_OID, "outbox", columns),
            wire::insert(OUTBOX_OID, row),
        ];
        let text = feed(&mut relay, &messages)
            .expect_err("should stop")
            .to_string();
        for part in expected {
            assert!(text.contains(part), "{text:?} does not contain {part:?}");
        }
        assert_eq!(relay.confirmable(), None);
    };
    check(
        &["id", "key"],
        &[Some("a"), Some("k")],
        &["public.outbox", "0/32", "no column \"payload\""],
    );
    check(
        &["id", "key", "payload"],
        &[Some("a"), None, None],
        &["event a", "public.outbox", "key is NULL"],
    );
    check(
        &["id", "key", "payload"],
        &[None, Some("k"), None],
        &["event 0/32#0", "id is NULL"],
    );
    let large = "x".repeat(1000);
    let expected = ["event a", "key k", "10", "max.message.bytes is 1000"];
    check(
        &["id", "key", "payload"],
        &[Some("a"), Some("k"), Some(&large)],
        &expected,
    );
}

#[test]
fn out_of_order_messages_are_errors() {
    let row = wire::insert(OUTBOX_OID, &[Some("a"), Some("k"), None]);
    for messages in [
        vec![row.clone()],
        vec![wire::begin(50), row.clone()],
        vec![wire::begin(50), wire::begin(60)],
        vec![wire::commit(50, 60)],
        vec![wire::begin(50), wire::commit(51, 60)],
        vec![
            wire::begin(50),
            outbox(),
            wire::insert(OUTBOX_OID, &[Some("a")]),
        ],
    ] {
        assert!(
            matches!(feed(&mut relay(), &messages), Err(RelayError::Protocol(_))),
            "{messages:?}"
        );
    }
}

#[test]
fn an_event_that_an_operator_skips_counts_as_delivered() {
    let place = outbox_tailer::core::EventPosition {
        commit_lsn: Lsn::from(50),
        ordinal: 1,
    };
    let options = RouterOptions {
        skips: [(place, "b".to_owned())].into(),
        ..RouterOptions::default()
    };
    let mut relay = Relay::with_options(sources("t"), options);
    feed(&mut relay, &[wire::begin(50), outbox()]).unwrap();
    let row = |id: &str| wire::insert(OUTBOX_OID, &[Some(id), Some("k"), None]);
    assert!(matches!(
        relay.read(&row("a"), NOW).unwrap(),
        Some(Outcome::Publish { .. })
    ));
    assert!(matches!(
        relay.read(&row("b"), NOW).unwrap(),
        Some(Outcome::Ignored(IgnoreReason::Skipped(at))) if at == place
    ));
    feed(&mut relay, &[wire::commit(50, 60)]).unwrap();
    relay.acknowledge(0);
    assert_eq!(relay.confirmable().map(|p| p.lsn), Some(Lsn::from(60)));
    assert_eq!(relay.ignored().skipped, 1);
}

#[test]
fn poller_owned_rows_are_ignored_before_the_cutover_lsn_and_an_error_after_it() {
    let mut sources = sources("t");
    sources.tables[0].shared = Some(SharedOwnership {
        column: "who".into(),
        fence: Lsn::from(60),
    });
    let mut relay = Relay::from_sources(sources);
    let relation = wire::relation(OUTBOX_OID, "outbox", &["id", "key", "payload", "who"]);
    let row = |who| wire::insert(OUTBOX_OID, &[Some("a"), Some("k"), None, who]);
    let stream_owned = [row(Some("9000-01-01 00:00:00+00")), row(Some("9000-01-01"))];
    let poller_owned = [
        row(None),
        row(Some("2026-01-01")),
        row(Some("9000-01-02 00:00:00")),
    ];
    feed(
        &mut relay,
        &[
            vec![wire::begin(50), relation],
            stream_owned.to_vec(),
            poller_owned.to_vec(),
        ]
        .concat(),
    )
    .unwrap();
    assert_eq!(
        (
            relay.driver.progress().in_flight_events(),
            relay.ignored().pollers
        ),
        (2, 3)
    );
    feed(
        &mut relay,
        &[
            wire::commit(50, 59),
            wire::begin(60),
            poller_owned[2].clone(),
            stream_owned[0].clone(),
        ],
    )
    .unwrap();
    assert_eq!(
        (
            relay.driver.progress().in_flight_events(),
            relay.ignored().pollers
        ),
        (3, 4)
    );
    for row in &poller_owned[..2] {
        let refused = relay.read(row, NOW).expect_err("should stop");
        assert!(matches!(refused, RelayError::Unfenced { .. }), "{refused}");
    }
}
