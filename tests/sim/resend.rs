//! Runs the decisions of a publisher of stored rows, with the real driver, against a broker that
//! rejects batches and events. The publisher does not know the broker's size limit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, PoisonError};
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::driver::{
    DeliveryError, DeliveryFault, Driver, Goal, NextStep, Objection, Outcome, Report,
};
use outbox_tailer::core::outbox_config::OnPoison;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::{Column, Relation};
use outbox_tailer::core::quarantine::{Quarantine, QuarantinedEvent};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::resend::{AfterError, QuarantinedRows, QueuedRow, Resend};
use outbox_tailer::core::routing::{Router, RouterOptions};
use outbox_tailer::core::row::{Event, EventOrigin, RawRow};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::window::WindowLimits;
use outbox_tailer::core::{Outbox, Source, Sources};

use crate::{RUN_LOCK, variable, with_seed};

const EVENTS: &str = "events";
const LETTERS: &str = "letters";
const TABLE: u32 = 7;
const ROWS: u64 = 40;
const BROKER_LIMIT: usize = 1000;
const CLIENT_LIMIT: usize = 10_000;
const NOW: Duration = Duration::ZERO;

/// A row, whose id is its number.
struct StoredRow {
    key: u8,
    payload_bytes: usize,
    /// Whether the topic for events rejects any batch that has it.
    is_invalid: bool,
}

impl StoredRow {
    fn is_unpublishable(&self) -> bool {
        self.is_invalid || self.payload_bytes >= BROKER_LIMIT
    }
}

#[derive(Clone, Copy)]
struct SentRecord {
    seq: u64,
    row: u64,
    topic: &'static str,
    partition: i32,
    bytes: usize,
}

struct Settings {
    on_poison: OnPoison,
    applies_on_poison: bool,
    exactly_once: bool,
    /// The in-flight window, in events and bytes.
    window: (usize, usize),
}

impl Settings {
    fn policy(&self) -> &OnPoison {
        match self.applies_on_poison {
            true => &self.on_poison,
            false => &OnPoison::Stop,
        }
    }

    fn driver(&self) -> Driver {
        let mut outbox = Outbox::new("public", "outbox", TopicPattern::parse(EVENTS).unwrap());
        outbox.key = ColumnName::new("key");
        outbox.on_poison = self.on_poison.clone();
        let topics = [EVENTS, LETTERS].map(|name| TopicMetadata {
            name: name.into(),
            partitions: 3,
            limits: Limits {
                topic: None,
                client: CLIENT_LIMIT,
                compressed: false,
            },
        });
        let sources = Sources::new(vec![Source::new(outbox, TABLE)], topics.into());
        let options = RouterOptions {
            apply_on_poison: self.applies_on_poison,
            ..RouterOptions::default()
        };
        let limits = WindowLimits {
            events: self.window.0,
            bytes: self.window.1,
            alone_over_bytes: CLIENT_LIMIT,
            knows_topic_limits: false,
        };
        let mut driver = Driver::new(Router::new(sources, options), Some(limits));
        if self.exactly_once {
            driver.window.use_transactions(Duration::from_secs(1));
        }
        driver
    }
}

struct History {
    rng: Rng,
    settings: Settings,
    rows: BTreeMap<u64, StoredRow>,
    resend: Resend,
    driver: Driver,
    producers: u64,
    in_flight: Vec<SentRecord>,
    /// The records in both topics, without those of aborted transactions.
    log: Vec<SentRecord>,
    /// How many of them consumers can read.
    committed: usize,
    /// The rows whose quarantined events the database has.
    staged: Vec<u64>,
    occurred: BTreeSet<&'static str>,
}

impl History {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let settings = Settings {
            on_poison: match rng.u8(..5) {
                0 => OnPoison::Stop,
                1 | 2 => OnPoison::ParkKey,
                _ => OnPoison::DeadLetter(LETTERS.into()),
            },
            applies_on_poison: rng.u8(..5) > 0,
            exactly_once: rng.bool(),
            window: (rng.usize(1..20), rng.usize(500..8000)),
        };
        let one_in = rng.u8(8..60);
        let mut row = || StoredRow {
            key: rng.u8(b'a'..b'h'),
            payload_bytes: match rng.u8(..one_in) {
                0 => BROKER_LIMIT,
                _ => rng.usize(1..300),
            },
            is_invalid: rng.u8(..one_in) == 0,
        };
        let mut resend = Resend::default();
        resend.quarantined = settings.applies_on_poison.then(QuarantinedRows::default);
        History {
            rows: (1..=ROWS).map(|number| (number, row())).collect(),
            driver: settings.driver(),
            rng,
            settings,
            resend,
            producers: 1,
            in_flight: Vec::new(),
            log: Vec::new(),
            committed: 0,
            staged: Vec::new(),
            occurred: BTreeSet::new(),
        }
    }

    fn run(&mut self) {
        let columns = ["id", "key", "payload"].map(|name| Column {
            name: name.into(),
            type_oid: 25,
        });
        let relation = Relation {
            oid: TABLE,
            schema: "public".into(),
            name: "outbox".into(),
            columns: columns.into(),
        };
        let format = Arc::new(self.driver.router.bind(relation).unwrap().unwrap());
        let result = (1..=ROWS).try_for_each(|number| {
            let row = &self.rows[&number];
            let payload = vec![b'1'; row.payload_bytes];
            let values = [number.to_string().into_bytes(), vec![row.key], payload];
            self.resend.pending.push_back(QueuedRow {
                format: format.clone(),
                values: values.map(Some).into(),
            });
            let flushes = number == ROWS || self.rng.u8(..20) == 0;
            self.send_pending(flushes)
        });
        self.check(result);
    }

    fn send_pending(&mut self, flushes: bool) -> Result<(), DeliveryFault> {
        while let Err(fault) = self.try_send_pending(flushes) {
            let next = (self.resend).after_error(&self.driver, self.settings.exactly_once);
            if next != AfterError::Fail {
                self.log.truncate(self.committed);
            }
            if next != AfterError::Resend {
                return Err(fault);
            }
            self.producers += 1;
            assert!(self.producers < 4 * ROWS, "new producers make no progress");
            let driver = &mut self.driver;
            self.resend.replace_driver(driver, self.settings.driver());
            self.resend
                .restore_quarantine(driver, Quarantine::default());
        }
        Ok(())
    }

    fn try_send_pending(&mut self, flushes: bool) -> Result<(), DeliveryFault> {
        let window = self.settings.window;
        loop {
            if self.resend.must_drain(&self.driver, window, flushes) {
                self.wait(Goal::Drained)?;
                if let Some(rows) = self.resend.drained(&self.driver) {
                    for event in rows.unstaged() {
                        self.staged.push(event.event_id.parse().unwrap());
                    }
                    rows.mark_staged();
                }
            }
            let kept = self.resend.acknowledged(&self.driver) + 1..=self.resend.rows;
            let kept_bytes: usize = kept.map(|row| self.rows[&row].payload_bytes).sum();
            assert!(kept_bytes <= window.1, "the kept rows exceed the window");
            let Some(row) = self.resend.next_row(&mut self.driver) else {
                return Ok(());
            };
            match self.submit(&row) {
                Ok(quarantined) => self.resend.submitted(&mut self.driver, row, quarantined),
                Err(fault) => {
                    self.resend.not_submitted(&self.driver, row);
                    return Err(fault);
                }
            }
        }
    }

    fn submit(&mut self, row: &QueuedRow) -> Result<Option<Arc<QuarantinedEvent>>, DeliveryFault> {
        let number = self.resend.rows + 1;
        let values = Vec::from_iter(row.values.iter().map(Option::as_deref));
        let id = String::from_utf8_lossy(values[0].unwrap());
        assert!(id == number.to_string(), "row {id} replaces row {number}");
        let origin = EventOrigin::stored(number, 0);
        let event = Event::new(&row.format, RawRow::Values(&values), origin).unwrap();
        let quarantined = loop {
            self.wait(Goal::Room)?;
            let (seq, record, topic, quarantined) = match self.driver.submit(&event, NOW) {
                Outcome::Publish { seq, record } => (seq, record, EVENTS, None),
                Outcome::DeadLetter { seq, record, event } => (seq, record, LETTERS, Some(event)),
                Outcome::Parked(event) => break Some(event),
                Outcome::Blocked { .. } => continue,
                other => panic!("{other:?}"),
            };
            self.in_flight.push(SentRecord {
                seq,
                row: number,
                topic,
                partition: record.partition,
                bytes: record.batch_bytes,
            });
            break quarantined;
        };
        self.resend.rows += 1;
        Ok(quarantined)
    }

    fn wait(&mut self, goal: Goal) -> Result<(), DeliveryFault> {
        if !self.in_flight.is_empty() && self.rng.u8(..8) == 0 {
            self.answer_a_batch()?;
        }
        loop {
            match self.driver.next_step(goal, NOW) {
                NextStep::Done => return Ok(()),
                NextStep::AwaitReport => self.answer_a_batch()?,
                NextStep::Commit => {
                    self.committed = self.log.len();
                    self.driver.window.committed();
                }
                NextStep::Failed => panic!("a failed driver is used again"),
            }
        }
    }

    /// Takes the oldest batch of a random partition. Also returns the limit for its size.
    fn take_batch(&mut self) -> (Vec<SentRecord>, usize) {
        let chosen = self.in_flight[self.rng.usize(..self.in_flight.len())];
        let limit = self.resend.batch_limits().get(chosen.topic);
        let limit = limit.copied().unwrap_or(CLIENT_LIMIT);
        let (mut batch, mut bytes) = (Vec::new(), 0);
        self.in_flight.retain(|record| {
            if (record.topic, record.partition) != (chosen.topic, chosen.partition) {
                return true;
            }
            bytes += record.bytes;
            let fits = batch.is_empty() || bytes <= limit;
            batch.extend(fits.then_some(*record));
            !fits
        });
        (batch, limit)
    }

    fn answer_a_batch(&mut self) -> Result<(), DeliveryFault> {
        let (batch, limit) = self.take_batch();
        let SentRecord {
            seq, row, topic, ..
        } = batch[0];
        let bytes: usize = batch.iter().map(|record| record.bytes).sum();
        let size = bytes > BROKER_LIMIT;
        let is_invalid = topic == EVENTS && batch.iter().any(|it| self.rows[&it.row].is_invalid);
        let why = Box::new(if size || is_invalid {
            DeliveryError::Rejected {
                objection: if size {
                    Objection::Size
                } else {
                    Objection::Other
                },
                event_id: row.to_string(),
                key: None,
                bytes,
                reason: "rejected".into(),
            }
        } else if self.rng.u16(..500) == 0 {
            DeliveryError::Other("timed out".into())
        } else {
            self.log.extend(&batch);
            if !self.settings.exactly_once {
                self.committed = self.log.len();
            }
            return (batch.iter()).try_for_each(|it| self.driver.report(Report::Acked(it.seq)));
        });
        let fault = self.driver.report(Report::Failed { seq, why }).unwrap_err();
        self.occurred.insert(match fault {
            DeliveryFault::Batch(_) if size => "large batch",
            DeliveryFault::Batch(_) => "invalid batch",
            DeliveryFault::ToSetAside(_) if topic == LETTERS => "rejected dead letter",
            DeliveryFault::ToSetAside(_) => "quarantined event",
            DeliveryFault::Event(_) => "unpublishable event",
            _ => "timeout",
        });
        let rejected_size = size.then_some((topic, limit));
        (self.resend).delivery_failed(&self.driver, &fault, rejected_size);
        self.in_flight.clear();
        Err(fault)
    }

    /// Checks that each row is where its table's policy puts it, and that each key is in order.
    fn check(&self, result: Result<(), DeliveryFault>) {
        let policy = self.settings.policy();
        let acknowledged = self.resend.acknowledged(&self.driver);
        match &result {
            Ok(()) => assert!(acknowledged == ROWS, "only {acknowledged} rows were sent"),
            Err(DeliveryFault::Delivery(_)) => {}
            Err(DeliveryFault::Event(event) | DeliveryFault::ToSetAside(event))
                if *policy == OnPoison::Stop
                    && self.rows[&event.event_id.parse::<u64>().unwrap()].is_unpublishable() => {}
            Err(fault) => panic!("the publisher gives up after {fault:?}"),
        }
        assert!(self.committed == self.log.len(), "a transaction stays open");

        let (mut quarantined, mut parked_keys) = (Vec::new(), BTreeSet::new());
        let mut last_offsets = BTreeMap::new();
        for (&number, row) in &self.rows {
            if row.is_unpublishable() && *policy == OnPoison::ParkKey {
                parked_keys.insert(row.key);
            }
            let topic = match row.is_unpublishable() {
                _ if parked_keys.contains(&row.key) => None,
                true => Some(LETTERS),
                false => Some(EVENTS),
            };
            let offsets = (0..self.log.len()).filter(|at| self.log[*at].row == number);
            let offsets = Vec::from_iter(offsets);
            let is_in_place = offsets.iter().all(|at| Some(self.log[*at].topic) == topic);
            assert!(
                is_in_place,
                "row {number} is published, but belongs in {topic:?}"
            );
            let is_due = topic.is_some() && number <= acknowledged;
            assert!(!is_due || !offsets.is_empty(), "row {number} is lost");
            let may_repeat = !self.settings.exactly_once;
            assert!(
                may_repeat || offsets.len() <= 1,
                "row {number} is duplicated"
            );
            if topic != Some(EVENTS) {
                quarantined.push(number);
            } else if let Some(&first) = offsets.first() {
                let previous = last_offsets.insert(row.key, first);
                assert!(previous < Some(first), "row {number} is out of order");
            }
            if let (Ok(()), Some(rows)) = (&result, &self.resend.quarantined) {
                assert_eq!(rows.is_dead_letter(number), topic == Some(LETTERS));
            }
        }
        if result.is_err() {
            quarantined.truncate(self.staged.len());
        }
        assert_eq!(self.staged, quarantined, "the quarantined rows");
    }
}

#[test]
fn every_history_of_resent_rows_satisfies_the_invariants() {
    let _guard = RUN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let (first, seeds) = (variable("SEED", 1), variable("SEEDS", 5_000).div_ceil(5));
    let mut occurred = BTreeSet::new();
    for seed in first..first + seeds {
        let mut history = History::new(seed);
        with_seed(seed, || history.run());
        occurred.append(&mut history.occurred);
    }
    println!("sim: resent rows: seeds={seeds} first={first}");
    assert!(
        seeds < 500 || occurred.len() == 6,
        "only these faults occurred: {occurred:?}"
    );
}
