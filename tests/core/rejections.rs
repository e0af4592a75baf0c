//! Tests of the sessions that follow a rejection: what they omit, and what they send alone.

use std::time::Duration;

use outbox_tailer::core::driver::{DeliveryError, Objection, Outcome, Report};
use outbox_tailer::core::outbox_config::OnPoison;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::Begin;
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::routing::RouterOptions;
use outbox_tailer::core::session_state::{SessionLimits, SessionState};
use outbox_tailer::core::start_check::Persisted;
use outbox_tailer::core::startup::Startup;
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{Lsn, Outbox, Relay, Source, Sources};

use crate::wire::{self, OTHER_OID, OUTBOX_OID};

const NOW: Duration = Duration::ZERO;
const COMMIT_LSN: u64 = 100;
const LIMITS: SessionLimits = SessionLimits {
    window_events: 10,
    window_bytes: 100_000,
    alone_over_bytes: 100_000,
    knows_limits: true,
    position_interval: Duration::ZERO,
    idle_interval: Duration::ZERO,
    status_interval: Duration::ZERO,
    silence_timeout: Duration::ZERO,
    shutdown_timeout: Duration::ZERO,
};

/// A worker whose sessions all read the same transaction, unless a test changes these fields.
struct Worker {
    startup: Startup<()>,
    epoch: i64,
    tables: Vec<(&'static str, u32)>,
    commit_time_micros: i64,
    dead_letter_bytes: usize,
}

impl Worker {
    fn new() -> Self {
        let mut startup = Startup::new("s", false);
        startup.decided(1, false);
        Worker {
            startup,
            epoch: 0,
            tables: vec![("outbox", OUTBOX_OID)],
            commit_time_micros: 1,
            dead_letter_bytes: 1000,
        }
    }

    fn sources(&self) -> Sources {
        let source = |&(table, oid): &(&str, u32)| {
            let mut outbox = Outbox::new("public", table, TopicPattern::constant("t"));
            outbox.key = ColumnName::new("key");
            outbox.on_poison = OnPoison::DeadLetter("dead".to_owned());
            Source::new(outbox, oid)
        };
        let topic = |name: &str, bytes| TopicMetadata {
            name: name.to_owned(),
            partitions: 1,
            limits: Limits {
                topic: Some(bytes),
                client: 100_000,
                compressed: false,
            },
        };
        let topics = vec![topic("t", 200), topic("dead", self.dead_letter_bytes)];
        Sources::new(self.tables.iter().map(source).collect(), topics)
    }

    /// Starts a session, and reads the transaction's Begin message.
    fn start(&mut self) -> SessionState {
        self.startup.begin();
        let row = Persisted {
            system_identifier: "7",
            timeline: 1,
            position: Lsn::from(1),
            epoch: self.epoch,
            instance: "a",
        };
        self.startup.row(Some(row)).unwrap();
        self.epoch += 1;
        let claim = self.startup.claimed(self.epoch, "a".to_owned(), None);
        let options = RouterOptions {
            apply_on_poison: true,
            ..RouterOptions::default()
        };
        let mut relay = Relay::with_options(self.sources(), options);
        relay.driver.waits_for_first_records = false;
        let mut session = self.startup.session_state(relay, claim, LIMITS);
        let begin = Begin {
            commit_lsn: Lsn::from(COMMIT_LSN),
            commit_time_micros: self.commit_time_micros,
            xid: 7,
        };
        let relation = wire::relation(OUTBOX_OID, "outbox", &["id", "key", "payload"]);
        for message in [relation, begin.encode()] {
            session.relay.read(&message, NOW).unwrap();
        }
        session
    }

    /// Ends a session with the failed delivery of record `seq`.
    fn fail(&mut self, mut session: SessionState, seq: u64, why: DeliveryError) {
        let why = Box::new(why);
        (session.report(Report::Failed { seq, why }, NOW)).unwrap_err();
        self.startup.ended(session.ended());
        (self.startup).set_acknowledged_prefix(session.acknowledged_prefix());
    }

    /// Runs a session in which the broker acknowledges events with these payloads, and rejects a batch
    /// of the next three.
    fn reject_after(&mut self, acknowledged: &[&str]) {
        let mut session = self.start();
        for payload in acknowledged {
            let seq = read(&mut session, payload).unwrap();
            session.relay.acknowledge(seq);
        }
        let batch = [(); 3].map(|()| read(&mut session, "{}").unwrap());
        self.fail(session, batch[1], invalid());
    }
}

fn invalid() -> DeliveryError {
    DeliveryError::Rejected {
        objection: Objection::Other,
        event_id: "1".to_owned(),
        key: None,
        bytes: 1,
        reason: "invalid".to_owned(),
    }
}

/// Reads the next event, and returns the sequence number of its record unless it is omitted.
fn read(session: &mut SessionState, payload: &str) -> Option<u64> {
    let insert = wire::insert(OUTBOX_OID, &[Some("1"), Some("k"), Some(payload)]);
    match session.relay.read(&insert, NOW).unwrap().unwrap() {
        Outcome::Publish { seq, .. } | Outcome::DeadLetter { seq, .. } => Some(seq),
        Outcome::Ignored(_) => None,
        other => panic!("{other:?}"),
    }
}

#[test]
fn the_prefix_is_omitted_unless_something_has_changed() {
    let omitted_after = |change: fn(&mut Worker)| {
        let mut worker = Worker::new();
        worker.reject_after(&["{}", "{}"]);
        change(&mut worker);
        let mut session = worker.start();
        (0..4)
            .filter(|_| read(&mut session, "{}").is_none())
            .count()
    };
    assert_eq!(omitted_after(|_| {}), 2);
    // The earlier session has ignored the rows of this table, so they are not acknowledged.
    assert_eq!(omitted_after(|it| it.tables.push(("other", OTHER_OID))), 0);
    // A restored copy has another transaction at the same LSN.
    assert_eq!(omitted_after(|it| it.commit_time_micros += 1), 0);
    assert_eq!(omitted_after(|it| it.startup.decided(2, false)), 0);
    assert_eq!(omitted_after(|it| drop(it.start())), 0);
}

#[test]
fn the_prefix_is_omitted_after_every_rejection_and_after_no_other_failure() {
    for (why, omitted) in [
        (invalid(), 1),
        (DeliveryError::Clock("invalid timestamp".to_owned()), 1),
        (DeliveryError::Untaken("policy violation".to_owned()), 1),
        (DeliveryError::Other("unknown topic".to_owned()), 0),
    ] {
        let mut worker = Worker::new();
        let mut session = worker.start();
        let [acknowledged, failed, _] = [(); 3].map(|()| read(&mut session, "{}").unwrap());
        session.relay.acknowledge(acknowledged);
        worker.fail(session, failed, why);
        let mut session = worker.start();
        assert_eq!(usize::from(read(&mut session, "{}").is_none()), omitted);
    }
}

#[test]
fn an_omitted_dead_letter_is_stored_as_it_was_sent() {
    let mut worker = Worker::new();
    let payloads = ["x".repeat(300), "x".repeat(3000)];
    worker.reject_after(&[&payloads[0], &payloads[1]]);
    worker.dead_letter_bytes = 10_000; // the second payload would fit now
    let mut session = worker.start();
    for payload in &payloads {
        assert_eq!(read(&mut session, payload), None);
    }
    let stored = (session.relay.quarantine()).events_before(Lsn::from(COMMIT_LSN + 1));
    let has_copy = Vec::from_iter(stored.iter().map(|entry| entry.messages.is_some()));
    assert_eq!(has_copy, [false, true]);
    for entry in stored {
        let why = entry.why.as_deref().unwrap();
        assert!(why.contains("max.message.bytes is 200"), "{why}");
    }
}

#[test]
fn records_are_sent_alone_across_sessions_until_the_last_suspect() {
    let mut worker = Worker::new();
    worker.reject_after(&[]);
    let mut session = worker.start();
    let seq = read(&mut session, "{}").unwrap();
    worker.fail(session, seq, DeliveryError::Other("timed out".to_owned()));

    let mut session = worker.start();
    let is_alone = [(); 5].map(|()| {
        let seq = read(&mut session, "{}").unwrap();
        let is_alone = !session.relay.driver.has_room();
        session.relay.acknowledge(seq);
        is_alone
    });
    assert_eq!(is_alone, [true, true, true, false, false]);
}
