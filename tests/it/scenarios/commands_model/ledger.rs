//! The writers' record of each committed event, and the judge that compares it with the servers.

use std::collections::HashMap;
use std::fmt;

use serde_json::Value;

use super::history::History;
use super::schema::TABLES;
use crate::support::eventually;
use crate::support::worker;

/// What the manual promises for an event, beyond keeping its row while it is not in Kafka.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Promise {
    /// The event is not the stream's: its table is not streamed, or it is a draft or the pollers'.
    Nothing,
    Delivery,
    /// A command has counted it as not streamed. `backfill --not-streamed` publishes it.
    NotStreamed,
    /// A command has named it as given up, so not even its row has to be kept.
    GivenUp,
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
    /// The test has recreated its topic, and the manual says that `prune` notices that.
    Erased,
    /// The test has recreated its topic, and the row was gone by then, or the loss was accepted or is
    /// documented as undetectable.
    Forgotten,
}

#[derive(Debug, Clone)]
pub struct Event {
    /// The payload, which is unique in a history.
    pub serial: usize,
    pub table: usize,
    pub topic: usize,
    pub key: &'static str,
    pub id: String,
    /// An LSN shortly after the commit.
    pub lsn: u64,
    pub promise: Promise,
    pub row: Row,
    pub backup: Backup,
    pub record: Record,
    pub is_oversized: bool,
    pub is_draft: bool,
    /// Whether `parked` listed it when it last ran.
    pub is_parked: bool,
    /// Whether its `published_at` is NULL.
    pub is_pending: bool,
    /// Whether its `published_at` says that it is delivered.
    pub is_marked: bool,
}

impl Event {
    /// Returns whether the stream has yet to publish the event. The manual excuses one case: the
    /// application has deleted the row, and no slot had the event or that slot was lost.
    pub fn is_due(&self) -> bool {
        let is_excused = self.row == Row::Deleted && self.backup == Backup::None;
        self.promise == Promise::Delivery && self.record == Record::Never && !is_excused
    }

    /// Returns whether the row exists, and the event is neither in its topic now nor parked.
    pub fn is_missing(&self) -> bool {
        self.row == Row::Stored && self.record != Record::Present && !self.is_parked
    }

    /// Returns whether a line of `parked --json` can refer to this event.
    pub fn is_listed_as(&self, entry: &Value) -> bool {
        entry["table"] == format!("public.t{}", self.table)
            && entry["key"] == self.key
            && entry["event_id"] == self.id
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

        self.forbid(
            "a row was deleted although its event is not in Kafka",
            |e| {
                let is_absent = matches!(e.record, Record::Never | Record::Erased);
                e.row == Row::Pruned && is_absent && e.promise != Promise::GivenUp && !e.is_parked
            },
        )?;
        self.forbid(
            "a row was marked as delivered although its event is not",
            |e| {
                let was_named = matches!(e.promise, Promise::NotStreamed | Promise::GivenUp);
                e.is_marked && e.record == Record::Never && !was_named
            },
        )?;
        // A running command can move the position past events that it has yet to report.
        let position = self
            .position()
            .filter(|_| self.command.is_none())
            .unwrap_or(0);
        self.forbid("the position has passed an unpublished event", |e| {
            e.lsn <= position && e.is_due() && !e.is_parked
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
            // The list comes first, because a retry moves events from there to the topics.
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

    pub fn change(&mut self, selects: impl Fn(&Event) -> bool, change: impl FnMut(&mut Event)) {
        self.events
            .iter_mut()
            .filter(|event| selects(event))
            .for_each(change);
    }

    pub fn read_topics(&mut self, to_end: bool) -> Verdict {
        for (topic, followed) in self.topics.iter().enumerate() {
            for serial in followed.read(to_end) {
                let mut events = self.events.iter_mut();
                let event = events.find(|e| (e.serial, e.topic) == (serial, topic));
                let spurious = || Violation {
                    rule: "a topic has an event that was not committed for it",
                    detail: format!("serial {serial} in topic {topic}"),
                };
                event.ok_or_else(spurious)?.record = Record::Present;
            }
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

    /// Runs `parked`, notes its list in the ledger, and returns it.
    pub fn read_parked(&mut self) -> Vec<Value> {
        let output = eventually("`parked` lists the events", || {
            Some(worker::run(&self.config, &["parked", "--json"])).filter(|o| o.code != Some(4))
        });
        let entries = output
            .stdout
            .lines()
            .map(|line| serde_json::from_str(line).unwrap());
        let entries = Vec::<Value>::from_iter(entries);
        self.change(|_| true, |e| e.is_parked = false);
        for entry in &entries {
            // Events can share their table, key and id, and then each might be the one.
            let is_meant = |e: &Event| e.is_listed_as(entry);
            let is_certain = self.events.iter().filter(|e| is_meant(e)).count() == 1;
            self.change(is_meant, |e| {
                e.is_parked = true;
                e.backup = if is_certain { Backup::Parked } else { e.backup };
            });
        }
        entries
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

    /// Notices events that are no longer parked.
    pub fn recheck_parked(&mut self) {
        if self.events.iter().any(|event| event.is_parked) {
            self.read_parked();
        }
    }

    /// Notes that the detection of lost topics can no longer be relied on. The manual excuses it once
    /// something other than the worker has written to the topic.
    pub fn forget_erased(&mut self) {
        self.change(
            |e| e.record == Record::Erased,
            |e| e.record = Record::Forgotten,
        );
        self.streamed_since = self.lsn();
    }
}
