//! Ordinary database work around a lost slot, and what a recovery owes the operator afterwards.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use super::history::History;
use super::ledger::{Event, Promise, Record, Row, Verdict, Violation};
use super::plan::Action::{self, *};
use super::plan::Step;
use super::schema::Trait;
use crate::support::worker::CommandOutput;

/// How long a migration waits for a command to create its slot.
const SLOT_WAIT: Duration = Duration::from_secs(1);

/// A partition that has taken events of a gap with it.
struct DepartedPartition {
    name: String,
    /// It stands in for the name of a dropped partition if no worker has recorded that yet.
    oid: u32,
    /// An LSN in the gap.
    lsn: u64,
}

/// A partition that can be attached again.
struct DetachedPartition {
    table: usize,
    period: usize,
    /// The serials of its rows.
    rows: BTreeSet<usize>,
}

/// What the work so far demands of a recovery.
#[derive(Default)]
pub struct Maintenance {
    /// The newest partition that a worker is known to have seen.
    pub known_period: usize,
    /// The serials of the rows that a migration has rewritten, and nothing has updated since.
    pub rewritten_rows: BTreeSet<usize>,
    departed: Vec<DepartedPartition>,
    detached: Vec<DetachedPartition>,
    /// The events as they were before the last command.
    before: Vec<Event>,
}

impl History<'_> {
    /// Rewrites a table when the running command has just taken its snapshot.
    pub fn rewrite_beside(&mut self, step: Step) -> Result<(), postgres::Error> {
        self.commit();
        if step.choice.is_multiple_of(2) {
            let (began, known) = (Instant::now(), self.slots());
            while self.slots().is_subset(&known) && began.elapsed() < SLOT_WAIT {
                std::thread::sleep(Duration::from_millis(2)); // the window is short
            }
        } else {
            std::thread::sleep(Duration::from_millis(100)); // randomizes the moment of the rewrite
        }
        let action = Rewrite;
        self.modify(Step { action, ..step })
    }

    fn slots(&mut self) -> BTreeSet<String> {
        let sql = "SELECT slot_name::text FROM pg_replication_slots
                   WHERE database = current_database() AND confirmed_flush_lsn IS NOT NULL";
        let rows = self.client.query(sql, &[]).unwrap();
        rows.iter().map(|row| row.get(0)).collect()
    }

    /// Writes the watermarks again, as a dump or logical replication does. One cluster has only one
    /// range of transaction ids, so they also get a snapshot that covers the unpublished rows.
    pub fn copy_watermarks(&mut self) {
        if self.position().is_some() {
            self.stop_worker(Kill);
            let sql = "UPDATE outbox_tailer.watermark SET snapshot = pg_current_snapshot()";
            self.client.batch_execute(sql).unwrap();
        }
    }

    /// Replaces the partition that takes new rows, and notes whether a recovery has to name it.
    pub fn remove_partition(&mut self, step: Step) -> Verdict {
        self.commit();
        self.stop_worker(Kill);
        self.read_topics(true)?;
        let (period, in_gap) = (self.period, self.serials(Event::is_in_gap));
        let name = format!("t{}_{period}", step.table);
        let sql = "SELECT $1::text::regclass::oid";
        let oid = self.client.query_one(sql, &[&name]).unwrap().get(0);
        self.read_rows();
        let stored = self.serials(|e| e.row == Row::Stored);
        self.modify(step).unwrap();
        if step.is_variant() {
            self.maintenance.detached.push(DetachedPartition {
                table: step.table,
                period,
                rows: &stored - &self.serials(|e| e.row == Row::Stored),
            });
        }
        let is_lost = |e: &Event| in_gap.contains(&e.serial) && !e.is_due();
        if period <= self.maintenance.known_period && self.events.iter().any(is_lost) {
            let lsn = self.lsn();
            let departed = DepartedPartition { name, oid, lsn };
            self.maintenance.departed.push(departed);
        }
        Ok(())
    }

    /// Attaches the detached partitions that `text` names, and returns whether there was one.
    pub fn attach_partitions(&mut self, text: &str) -> bool {
        let name = |it: &DetachedPartition| format!("t{}_{}", it.table, it.period);
        let is_named =
            |it: &mut DetachedPartition| text.contains(&format!("{} (detached", name(it)));
        let named = Vec::from_iter(self.maintenance.detached.extract_if(.., is_named));
        for partition in &named {
            let (
                DetachedPartition {
                    table,
                    period,
                    rows,
                },
                name,
            ) = (partition, name(partition));
            self.commit();
            self.log(&format!("  attaching {name}"));
            // A migration can have changed the type of the key meanwhile.
            let sql = "SELECT atttypid::regtype::text FROM pg_attribute WHERE attrelid = $1::text::regclass AND attname = 'key'";
            let key_type: String = self
                .client
                .query_one(sql, &[&format!("t{table}")])
                .unwrap()
                .get(0);
            let sql = format!(
                "ALTER TABLE {name} ALTER key TYPE {key_type};
                 ALTER TABLE t{table} ATTACH PARTITION {name} FOR VALUES IN (-{period})"
            );
            self.client.batch_execute(&sql).unwrap();
            self.change(|e| rows.contains(&e.serial), |e| e.row = Row::Stored);
            self.maintenance.departed.retain(|it| it.name != name);
        }
        !named.is_empty()
    }

    /// Replaces a table with a copy while the slot is lost.
    pub fn replace_table(&mut self, table: usize) {
        self.commit();
        self.drop_slot();
        let mut sql = format!(
            "CREATE TABLE copy (LIKE t{table} INCLUDING ALL); INSERT INTO copy TABLE t{table};"
        );
        if self.schema.has(Trait::Sequences) {
            sql += &format!("ALTER SEQUENCE t{table}_id_seq OWNED BY copy.id;");
        }
        sql += &format!("DROP TABLE t{table}; ALTER TABLE copy RENAME TO t{table};");
        if self.published_tables().contains(&table) {
            sql += &format!("ALTER PUBLICATION {} ADD TABLE t{table}", self.name);
        }
        self.client.batch_execute(&sql).unwrap();
        self.note_rewrite(table);
    }

    pub fn note_rewrite(&mut self, table: usize) {
        self.rewritten.insert(table);
        let rows = self.serials(|e| e.table == table && e.row == Row::Stored);
        self.maintenance.rewritten_rows.extend(rows);
    }

    /// Gives up the events that the manual lets a recovery omit from a compacted topic: a higher
    /// revision of their key is published, and an index makes the revisions unique. With any other
    /// order, such an event can be its key's current state.
    pub fn excuse_superseded(&mut self) {
        if self.schema.has(Trait::Compacted) && self.schema.has(Trait::Revisions) {
            let superseded = self.serials(|e| {
                let mut later = self.events.iter().filter(|later| later.follows(e));
                e.is_in_gap() && later.any(|later| later.record != Record::Never)
            });
            self.change(
                |e| superseded.contains(&e.serial),
                |e| (e.promise, e.is_ordered) = (Promise::GivenUp, false),
            );
        }
    }

    /// Remembers the ledger at the start of a command.
    pub fn note_command_start(&mut self) {
        self.maintenance.before = self.events.clone();
    }

    /// Returns one of the choices for a `recover` that has asked about unproven events.
    pub fn choose_for_unproven(&mut self, line: &str, question: &str) -> String {
        let is_open = |option| question.contains(option) && !line.contains(option);
        match self.serial % 3 {
            0 if is_open("--repeat-unproven") => "--repeat-unproven".to_owned(),
            2 if is_open("--since") => {
                self.commit();
                let due = self.serials(Event::is_due);
                let due = Vec::from_iter(due.iter().map(|serial| serial.to_string()));
                let sql = "SELECT to_json(coalesce(min(created_at), now())) #>> '{}'
                           FROM (TABLE t0 UNION ALL TABLE t1) r WHERE rtrim(payload) = ANY ($1)";
                let since: String = self.client.query_one(sql, &[&due]).unwrap().get(0);
                format!("--since {since} --since-column created_at")
            }
            _ => "--omit-unproven".to_owned(),
        }
    }

    /// Checks what a recovery has said and repeated, and notes what a command has left out.
    pub fn judge_maintenance(
        &mut self,
        action: Action,
        line: &str,
        output: &CommandOutput,
    ) -> Verdict {
        if output.code == Some(0) && output.stderr.contains("recovering: ") {
            self.judge_doubts(output)?;
            self.judge_expired(line)?;
        }
        let position = self.position();
        let is_open = |it: &DepartedPartition| position.is_some_and(|position| position <= it.lsn);
        self.maintenance.departed.retain(is_open);
        if matches!(action, Recover | RecoverSkipping | Unseal | AcceptGap)
            && output.code != Some(2)
        {
            self.change(
                |e| e.is_in_gap() && e.is_draft,
                |e| e.promise = Promise::GivenUp,
            );
        }
        // Without being asked, a recovery lists only the events that might roll a compacted key back.
        let may_list = matches!(action, Recover | RecoverSkipping | Unseal)
            && self.schema.has(Trait::Compacted)
            && position.is_some();
        if may_list || line.contains("--omit-unproven") || line.contains("--since") {
            let is_listed = self.read_not_streamed();
            self.change(
                |e| e.promise == Promise::Delivery && is_listed(e),
                Event::leave_out,
            );
        }
        Ok(())
    }

    fn judge_doubts(&mut self, output: &CommandOutput) -> Verdict {
        let mut departed = self.maintenance.departed.iter();
        let says = |text: &str| output.stderr.contains(text);
        let is_named = |it: &DepartedPartition| says(&it.name) || says(&format!("OID {} ", it.oid));
        if let Some(DepartedPartition { name, .. }) = departed.find(|it| !is_named(it)) {
            return Err(Violation {
                rule: "recover has not named a partition that took events with it",
                detail: name.clone(),
            });
        }
        let is_mentioned = says("the row filter");
        self.forbid(
            "recover has not mentioned a row that left the filter",
            |e| !is_mentioned && e.is_in_gap() && e.is_draft,
        )
    }

    /// Checks that a recovery has not sent expired events again where the manual rules that out.
    fn judge_expired(&mut self, line: &str) -> Verdict {
        self.read_topics(true)?;
        let Maintenance {
            before,
            rewritten_rows,
            ..
        } = &self.maintenance;
        let resent = before
            .iter()
            .zip(&self.events)
            .filter(|(then, now)| then.record == Record::Expired && now.record == Record::Present);
        let resent = Vec::from_iter(resent.map(|(_, now)| now));

        let has_chosen = line.contains("--repeat-unproven") || line.contains("--since");
        let unasked = resent.iter().filter(|e| {
            let is_in_doubt =
                rewritten_rows.contains(&e.serial) && self.topics[e.topic].is_trimmed();
            is_in_doubt && !has_chosen && !e.is_marked
        });
        let unasked = Vec::from_iter(unasked.map(|e| e.serial));
        let is_overtaken = |e: &Event| {
            before.iter().zip(&self.events).any(|(then, now)| {
                let is_delivered = then.record == Record::Present && now.row == Row::Stored;
                now.follows(e) && is_delivered && now.is_ordered && !now.is_repeated
            })
        };
        let rolled_back = resent
            .iter()
            .filter(|e| self.schema.has(Trait::Compacted) && is_overtaken(e));
        let rolled_back = Vec::from_iter(rolled_back.map(|e| e.serial));

        self.forbid("recover has sent rewritten history again unasked", |e| {
            unasked.contains(&e.serial)
        })?;
        self.forbid("recover has rolled back a key of a compacted topic", |e| {
            rolled_back.contains(&e.serial)
        })
    }

    /// Checks that no worker has recovered by itself although a partition has taken events with it.
    pub fn judge_departed(&self, position: u64) -> Verdict {
        let mut departed = self.maintenance.departed.iter();
        match departed.find(|it| it.lsn < position) {
            Some(DepartedPartition { name, .. }) => Err(Violation {
                rule: "the position has passed a partition that took events with it",
                detail: name.clone(),
            }),
            None => Ok(()),
        }
    }
}
