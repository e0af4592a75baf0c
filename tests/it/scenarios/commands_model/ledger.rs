//! The writers' record of each committed event, and the judge that compares it with the servers.

use std::collections::{BTreeSet, HashMap};
use std::fmt;

use postgres::error::SqlState;

use super::history::History;
use super::schema::{TABLES, Trait};
use super::topics::{LIMIT_BYTES, serial_in};

/// Serials exceed every id, so that a payload can be recognized among the other values of a row.
pub const FIRST_SERIAL: usize = 10_000;
/// The number of spaces after the serial in an oversized payload.
pub const PADDING_BYTES: usize = 2 * LIMIT_BYTES;

/// What the manual promises for an event, beyond keeping its row while it is not in Kafka.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promise {
    /// The event is not the stream's: its table is not streamed, or it is a draft or the pollers'.
    Nothing,
    Delivery,
    /// A command has counted it as not streamed. `backfill --not-streamed` publishes it.
    NotStreamed,
    /// The operator has given it up, or a newer event has replaced it in a compacted topic.
    GivenUp,
    /// The test has made the stream miss it, which only a comparison with Kafka can notice.
    Missed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Row {
    Stored,
    /// The application has deleted it.
    Deleted,
    /// It is gone, although the application has not deleted it.
    Pruned,
}

/// Where an event was put besides its row. Only a fault that the test injects resets this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Backup {
    None,
    Slot,
    Parked,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Record {
    Never,
    Present,
    /// Retention has deleted it, or can explain its absence.
    Expired,
    /// Its topic has lost it, and ends before the stored offset.
    Erased,
    /// Its topic has lost it, and possibly only a comparison of the row with Kafka shows that.
    Unnoticed,
    /// Its topic has lost it, and the row was gone or the pollers' by then, or the loss was accepted.
    Forgotten,
}

#[derive(Debug, Clone)]
pub struct Event {
    /// The payload, which is unique in a history.
    pub serial: usize,
    pub table: usize,
    pub topic: usize,
    pub key: &'static str,
    /// How often its key had been created again.
    pub incarnation: usize,
    pub id: String,
    /// An LSN shortly after the commit.
    pub lsn: u64,
    pub promise: Promise,
    pub row: Row,
    pub backup: Backup,
    pub record: Record,
    pub is_oversized: bool,
    pub is_draft: bool,
    pub was_draft: bool,
    /// Whether it must arrive before the later events of its key. An event that the stream has left
    /// out need not, because only a later command can publish it.
    pub is_ordered: bool,
    /// Whether the manual allows a duplicate even with `exactly_once`.
    pub may_repeat: bool,
    /// The number of its first record among all that were read, unless a backfill came first.
    pub arrival: Option<usize>,
    /// The number of its last record among all that were read.
    pub last_arrival: Option<usize>,
    /// How often a backfill has published it while Kafka had it.
    pub backfilled_copies: usize,
    /// Whether it was published again while Kafka had it, other than by a backfill.
    pub is_repeated: bool,
    /// Whether the operator has skipped it. Pruning keeps such a row, unless a poller's mark is on it.
    pub is_skipped: bool,
    /// Whether the dead-letter topic has its payload.
    pub is_dead_letter: bool,
    /// Whether the database has a copy of its payload besides the row.
    pub is_parked: bool,
    /// Whether its `published_at` is NULL.
    pub is_pending: bool,
    /// Whether its `published_at` says that it is delivered.
    pub is_marked: bool,
    /// Whether a poller has published it, because it had bypassed the cutover trigger.
    pub has_escaped: bool,
    /// Whether a command has since warned that its key might be rolled back.
    pub is_warned_of: bool,
}

impl Event {
    /// Returns whether the stream has yet to publish the event. The manual excuses one case: the
    /// application has deleted the row, and no slot had the event or that slot was lost.
    pub fn is_due(&self) -> bool {
        let is_excused = self.row == Row::Deleted && self.backup == Backup::None;
        self.promise == Promise::Delivery && self.is_unpublished() && !is_excused
    }

    /// Returns whether the event is undelivered, and only its row has it.
    pub fn is_in_gap(&self) -> bool {
        self.is_due() && self.backup == Backup::None && !self.is_parked
    }

    /// Returns whether the event was inserted after another one of its table, topic and key. The
    /// `order` column does not compare the events of two incarnations.
    pub fn follows(&self, other: &Event) -> bool {
        (self.table, self.topic, self.key) == (other.table, other.topic, other.key)
            && self.incarnation == other.incarnation
            && self.serial > other.serial
    }

    pub fn is_unpublished(&self) -> bool {
        self.record == Record::Never && !self.is_dead_letter
    }

    pub fn is_lost(&self) -> bool {
        matches!(self.record, Record::Erased | Record::Unnoticed)
    }

    /// Returns whether the row exists and matches the filter, and the event is neither in Kafka now, nor expired, nor parked.
    pub fn is_missing(&self) -> bool {
        let has_record = matches!(self.record, Record::Present | Record::Expired);
        self.row == Row::Stored
            && !self.is_draft
            && !has_record
            && !self.is_parked
            && !self.is_dead_letter
    }

    /// Returns whether an update has made the row match the row filter.
    pub fn is_promoted(&self) -> bool {
        self.was_draft && !self.is_draft
    }

    /// Notes that a command has counted the event as not streamed.
    pub fn leave_out(&mut self) {
        (self.promise, self.is_ordered) = (Promise::NotStreamed, false);
    }

    fn payload(&self) -> String {
        self.serial.to_string() + &" ".repeat(usize::from(self.is_oversized) * PADDING_BYTES)
    }

    /// Returns the table, key and id, by which the commands name an event.
    pub fn name(&self) -> (usize, &str, &str) {
        (self.table, self.key, &self.id)
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "serial {} (t{}, key {}, id {})",
            self.serial, self.table, self.key, self.id
        )
    }
}

#[derive(Debug)]
pub struct Violation {
    pub rule: &'static str,
    pub detail: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.rule, self.detail)
    }
}

pub type Verdict = Result<(), Violation>;

impl History<'_> {
    /// Checks the rules that hold after every step.
    pub fn judge(&mut self) -> Verdict {
        self.read_rows();
        self.read_parked();
        self.judge_pruning()?;
        self.judge_second_slot()?;
        self.judge_parking()?;
        if self.command.is_some() {
            return Ok(()); // it has yet to report what it has skipped, given up or repeated
        }
        self.forbid(
            "a row was marked as delivered although its event is not",
            |e| {
                let was_named = matches!(e.promise, Promise::NotStreamed | Promise::GivenUp);
                // `recover` also marks a row that bypassed the trigger if it parks the event.
                e.is_marked && e.is_unpublished() && !was_named && !e.is_parked
            },
        )?;
        let position = self.position().unwrap_or(0);
        self.forbid("the position has passed an unpublished event", |e| {
            e.lsn <= position && e.is_due() && !e.is_parked
        })?;
        self.judge_departed(position)?;
        self.judge_order()?;
        self.judge_duplicates()
    }

    /// Checks that a row is deleted only with proof. Retention does not excuse an event that Kafka never had.
    fn judge_pruning(&mut self) -> Verdict {
        self.forbid(
            "a row was deleted although its event is not in Kafka",
            |e| {
                let has_arrived = e.last_arrival.is_some();
                let is_absent = match e.record {
                    Record::Expired => !has_arrived,
                    record => record == Record::Never || e.is_lost(),
                };
                let is_released = e.promise == Promise::GivenUp && (!e.is_skipped || e.is_marked);
                e.row == Row::Pruned && is_absent && !is_released && !e.is_dead_letter
            },
        )
    }

    /// Checks that only oversized events, and the others of their keys, are set aside.
    fn judge_parking(&mut self) -> Verdict {
        let parks = self.schema.has(Trait::ParkKey);
        let oversized = self.events.iter().filter(|e| parks && e.is_oversized);
        let keys = Vec::from_iter(oversized.map(|e| (e.table, e.key)));
        self.forbid("an event was set aside without cause", |e| {
            let has_cause = e.is_oversized || keys.contains(&(e.table, e.key));
            (e.is_parked || e.is_dead_letter) && !has_cause
        })
    }

    /// Checks the order of each key's first records. A recovery can sort rows by a sequence, so two
    /// events whose transactions overlap can arrive either way.
    fn judge_order(&mut self) -> Verdict {
        let overtakes = |later: &Event, e: &Event| {
            later.follows(e)
                && later.is_ordered
                && later.arrival.is_some_and(|at| Some(at) < e.arrival)
        };
        let late = self.events.iter().enumerate().filter(|(at, e)| {
            e.is_ordered && self.events[*at..].iter().any(|later| overtakes(later, e))
        });
        let late = Vec::from_iter(late.map(|(_, e)| e.serial));
        self.forbid("an event arrived after a later one of its key", |e| {
            late.contains(&e.serial)
        })
    }

    /// Checks that `exactly_once` repeats no more events than recoveries have reported as unproven.
    fn judge_duplicates(&mut self) -> Verdict {
        if self.is_recovery_interrupted {
            self.change(|e| e.is_repeated, |e| e.may_repeat = true);
        }
        let repeated = self
            .events
            .iter()
            .filter(|e| e.is_repeated && !e.may_repeat);
        let repeated = Vec::from_iter(repeated.map(|e| e.serial));
        if !self.schema.has(Trait::ExactlyOnce) {
            return Ok(());
        }
        self.allow(self.unproven, "exactly_once has repeated an event", |e| {
            repeated.contains(&e.serial)
        })
    }

    /// Fails if `is_wrong` holds for an event, even with the latest parked events and records.
    pub fn forbid(&mut self, rule: &'static str, is_wrong: impl Fn(&Event) -> bool) -> Verdict {
        self.allow(0, rule, is_wrong)
    }

    /// Fails if `is_counted` holds for more than `count` events.
    pub fn allow(
        &mut self,
        count: usize,
        rule: &'static str,
        is_counted: impl Fn(&Event) -> bool,
    ) -> Verdict {
        let found = |events: &[Event]| {
            let found = events.iter().filter(|event| is_counted(event));
            Vec::from_iter(found.map(|e| {
                let Event { promise, row, backup, record, .. } = e;
                format!("\n  {e}: promise {promise:?}, row {row:?}, backup {backup:?}, record {record:?}")
            }))
        };
        self.read_topics(false)?;
        if found(&self.events).len() > count {
            // The copies come first, because a retry moves events from there to the topics.
            self.read_parked();
        }
        if found(&self.events).len() > count {
            self.read_topics(true)?;
        }
        let found = found(&self.events);
        if found.len() > count {
            return Err(Violation {
                rule,
                detail: found.concat(),
            });
        }
        Ok(())
    }

    pub fn serials(&self, selects: impl Fn(&Event) -> bool) -> BTreeSet<usize> {
        let selected = self.events.iter().filter(|event| selects(event));
        selected.map(|event| event.serial).collect()
    }

    pub fn change(&mut self, selects: impl Fn(&Event) -> bool, change: impl FnMut(&mut Event)) {
        self.events
            .iter_mut()
            .filter(|event| selects(event))
            .for_each(change);
    }

    pub fn read_topics(&mut self, to_end: bool) -> Verdict {
        for (topic, followed) in self.topics.iter_mut().enumerate() {
            for record in followed.read(to_end) {
                let serial = serial_in(&record);
                let mut events = self.events.iter_mut();
                let event = events.find(|e| (Some(e.serial), e.topic) == (serial, topic));
                let event = event.ok_or_else(|| Violation {
                    rule: "a topic has an event that was not committed for it",
                    detail: format!("serial {serial:?} in topic {topic}"),
                })?;
                self.arrivals += 1;
                if record.header("backfill").is_none() {
                    match event.record {
                        Record::Never => event.arrival = Some(self.arrivals),
                        Record::Present => event.is_repeated = true,
                        _ => {}
                    }
                } else if event.record == Record::Present {
                    event.backfilled_copies += 1;
                }
                event.last_arrival = Some(self.arrivals);
                event.record = Record::Present;
            }
        }
        let letters = self.dead_letters.as_mut().map(|topic| topic.read(to_end));
        for letter in letters.unwrap_or_default() {
            self.change(
                |e| Some(e.serial) == serial_in(&letter),
                |e| (e.is_dead_letter, e.is_ordered) = (true, false),
            );
        }
        Ok(())
    }

    pub fn read_rows(&mut self) {
        let select = TABLES.map(|table| {
            format!(
                "SELECT rtrim(payload)::int, published_at IS NULL, (published_at < '9000-01-01Z') IS TRUE FROM t{table}"
            )
        });
        let rows = self.client.query(&select.join(" UNION ALL "), &[]).unwrap();
        let rows = rows
            .iter()
            .map(|row| (row.get::<_, i32>(0) as usize, (row.get(1), row.get(2))));
        let rows = HashMap::<usize, (bool, bool)>::from_iter(rows);
        for event in self
            .events
            .iter_mut()
            .filter(|event| event.row == Row::Stored)
        {
            match rows.get(&event.serial) {
                Some(marks) => (event.is_pending, event.is_marked) = *marks,
                None => event.row = Row::Pruned,
            }
        }
    }

    /// Notes the events whose payload is among the bytes of `outbox_tailer.set_aside`. What the
    /// commands say about that table excuses nothing.
    pub fn read_parked(&mut self) {
        if self.schema.halts() {
            return;
        }
        let sql = "SELECT message FROM outbox_tailer.set_aside WHERE message IS NOT NULL";
        let copies = match self.client.query(sql, &[]) {
            Err(e) if e.code() == Some(&SqlState::UNDEFINED_TABLE) => Vec::new(),
            rows => rows.unwrap(),
        };
        for event in &mut self.events {
            // In pgoutput's Insert message, a value follows its length.
            let payload = event.payload();
            let value = [&(payload.len() as u32).to_be_bytes(), payload.as_bytes()].concat();
            let has_value = |copy: &[u8]| copy.windows(value.len()).any(|bytes| bytes == value);
            event.is_parked = copies.iter().any(|row| has_value(row.get(0)));
            if event.is_parked {
                event.backup = Backup::Parked;
                event.is_ordered &= !self.schema.has_dead_letters();
            }
        }
    }

    /// Returns whether an event is in the table in which the commands name those that are not streamed.
    pub fn read_not_streamed(&mut self) -> impl Fn(&Event) -> bool + use<> {
        let sql =
            "SELECT table_oid::regclass::text, event_id, coalesce(to_jsonb(n)->>'event_key', '')
                   FROM outbox_tailer.not_streamed n WHERE slot = current_database()";
        let rows = self.client.query(sql, &[]).unwrap();
        move |e| {
            rows.iter().any(|row| {
                let [table, id, key]: [&str; 3] = [0, 1, 2].map(|at| row.get(at));
                table == format!("t{}", e.table)
                    && id == e.id
                    && (key.is_empty() || key == format!("key={}", e.key))
            })
        }
    }
}
