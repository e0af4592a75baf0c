//! The faults of PostgreSQL and Kafka, and their effect on the ledger.

use super::history::History;
use super::ledger::{Backup, Event, Promise, Record, Row, Verdict};
use super::plan::Action::{self, *};
use super::topics::LIMIT_BYTES;
use crate::support::eventually;

const ADVANCE: &str = "pg_replication_slot_advance(slot_name, pg_current_wal_lsn())";

impl History<'_> {
    pub fn drop_slot(&mut self) {
        self.damage_slot("pg_drop_replication_slot(slot_name)");
    }

    pub fn advance_slot(&mut self) {
        self.damage_slot(ADVANCE);
        // Otherwise a crash would undo the advance.
        self.client.batch_execute("CHECKPOINT").unwrap();
    }

    /// Advances the position row together with the slot, which no worker can notice.
    pub fn advance_unnoticed(&mut self) -> Verdict {
        if self.position().is_none() || !self.has_slot() {
            return Ok(());
        }
        self.advance_slot();
        let sql = "UPDATE outbox_tailer.position SET confirmed_lsn = confirmed_flush_lsn
                   FROM pg_replication_slots WHERE slot = slot_name AND slot = current_database()";
        self.client.batch_execute(sql).unwrap();
        // The killed worker can have published some of them.
        self.read_topics(true)?;
        self.change(Event::is_in_gap, |e| {
            (e.promise, e.is_ordered) = (Promise::Missed, false);
        });
        Ok(())
    }

    /// Applies an SQL function to the slot, after which it has none of the events so far.
    fn damage_slot(&mut self, call: &str) {
        self.stop_worker(Kill);
        let sql =
            format!("SELECT {call} FROM pg_replication_slots WHERE slot_name = current_database()");
        eventually("the slot is free", || self.client.batch_execute(&sql).ok());
        self.read_parked();
        self.change(|e| e.backup == Backup::Slot, |e| e.backup = Backup::None);
    }

    /// Stops PostgreSQL without a checkpoint, and starts it again. A worker keeps running.
    pub fn crash(&mut self) {
        self.server.stop("immediate");
        self.server.start_again();
        self.open = None;
        self.idle.clear();
        self.client = self.connect();
        // The WAL after the last commit can be lost.
        let end = self.lsn();
        self.change(|e| e.lsn > end, |e| e.lsn = end);
    }

    pub fn raise_limits(&mut self) {
        self.topics.iter_mut().for_each(|topic| topic.raise_limit());
        self.restart_worker();
    }

    /// Lets retention delete the old records of a topic.
    pub fn expire(&mut self, topic: usize) -> Verdict {
        self.read_topics(true)?;
        let followed = &mut self.topics[topic];
        followed.expire();
        if !followed.is_trimmed() {
            return Ok(());
        }
        self.may_raise_alarm = true;
        for event in self.events.iter_mut().filter(|e| e.topic == topic) {
            // A pass might have found the record before it was lost. See "Kafka loses a few records" in Caveats.
            let is_absent = event.promise == Promise::Missed
                || matches!(event.record, Record::Present | Record::Unnoticed);
            if is_absent && !followed.has(event.serial) {
                event.record = Record::Expired;
            }
        }
        Ok(())
    }

    /// Takes the step `RecreateTopic` or `TruncateTopic`.
    pub fn lose_records(&mut self, action: Action, topic: usize) -> Verdict {
        let was_running = self.stop_worker(Stop);
        self.read_topics(true)?;
        self.judge()?;
        if action == RecreateTopic {
            self.topics[topic].recreate(LIMIT_BYTES);
        } else {
            self.topics[topic].truncate();
        }
        self.may_raise_alarm = true;
        self.read_rows();
        let followed = &self.topics[topic];
        let streamed = self.offsets_since + 1..=self.caught_up;
        let is_lost =
            |e: &Event| e.topic == topic && e.record == Record::Present && !followed.has(e.serial);
        let has_offset = |e: &Event| e.backup == Backup::Slot && streamed.contains(&e.lsn);
        let is_noticed = self.events.iter().any(|e| is_lost(e) && has_offset(e));
        for event in self.events.iter_mut().filter(|e| is_lost(e)) {
            // The rows of the pollers are pruned without a comparison.
            event.record = if event.row != Row::Stored || event.is_marked {
                Record::Forgotten
            } else if is_noticed {
                Record::Erased
            } else if followed.explains_absence() {
                Record::Expired
            } else {
                Record::Unnoticed
            };
        }
        if was_running {
            self.start_worker();
        }
        Ok(())
    }

    /// Notes that the stored offsets are gone, or no longer show a loss. The rows of lost records must
    /// still be kept, because a comparison with Kafka finds them missing.
    pub fn discard_offsets(&mut self) {
        for event in &mut self.events {
            if event.record == Record::Erased {
                event.record = if self.topics[event.topic].explains_absence() {
                    Record::Expired
                } else {
                    Record::Unnoticed
                };
            }
        }
        self.offsets_since = self.lsn();
    }
}
