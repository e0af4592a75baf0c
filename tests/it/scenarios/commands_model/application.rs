//! The application and its pollers. They enter each commit and each delete in the ledger.

use postgres::Client;

use super::history::History;
use super::ledger::{Backup, Event, PADDING_BYTES, Promise, Record, Row};
use super::plan::{Action, Step};
use super::schema::{TABLES, Trait, create_partition};
use crate::support::oracle::Message;

/// An open transaction of the application.
pub struct Transaction {
    client: Client,
    events: Vec<Event>,
}

impl History<'_> {
    /// Takes one of the steps that insert events. It has no effect if it times out on a lock.
    pub fn write(&mut self, step: Step) -> Result<(), postgres::Error> {
        let mut client = self.idle.pop().unwrap_or_else(|| self.connect());
        let table = format!("t{}", step.table);
        client.batch_execute("BEGIN; SET LOCAL lock_timeout = '2s'")?;
        let mut triggers = Vec::<String>::new();
        if step.action == Action::Bypass {
            self.commit();
            let enable =
                "SELECT format('ALTER TABLE %s ENABLE ALWAYS TRIGGER %I', $1::text, tgname)
                          FROM pg_trigger WHERE tgrelid = $1::text::regclass";
            triggers.extend(
                client
                    .query(enable, &[&table])?
                    .iter()
                    .map(|row| row.get(0)),
            );
            client.batch_execute(&format!("ALTER TABLE {table} DISABLE TRIGGER USER"))?;
        }
        if step.action == Action::RecreateKey {
            let key = (step.table, step.key());
            self.revisions
                .retain(|(table, _, of), _| (*table, *of) != key);
            *self.incarnations.entry(key).or_default() += 1;
        }
        let mut events = vec![self.insert(&mut client, step)?];
        let ordinary = Step {
            action: Action::Write,
            ..step
        };
        match step.action {
            Action::Write => {
                let choice = step.choice ^ 1;
                events.push(self.insert(&mut client, Step { choice, ..step })?);
            }
            Action::WriteOversized => events.push(self.insert(&mut client, ordinary)?),
            Action::WriteAndUpdate => {
                let serial = events[0].serial;
                let update = |to: &str, from: &str| {
                    format!("UPDATE {table} SET payload = '{to}' WHERE payload = '{from}';")
                };
                let serial = serial.to_string();
                client.batch_execute(&(update("0", &serial) + &update(&serial, "0")))?;
            }
            Action::WriteAndDelete => {
                let serial = events[0].serial;
                client.batch_execute(&format!("DELETE FROM {table} WHERE payload = '{serial}'"))?;
                events[0].row = Row::Deleted;
            }
            _ => client.batch_execute(&triggers.join(";"))?,
        }
        let transaction = Transaction { client, events };
        if step.action == Action::Begin && self.open.is_none() {
            self.open = Some(transaction);
        } else {
            self.enter(transaction);
        }
        Ok(())
    }

    fn insert(&mut self, client: &mut Client, step: Step) -> Result<Event, postgres::Error> {
        let Step { action, table, .. } = step;
        let key = step.key();
        let topic = if self.schema.has(Trait::TopicByColumn) {
            usize::from(step.is_variant())
        } else {
            table % self.topics.len()
        };
        let revision = self.revisions.entry((table, topic, key)).or_default();
        *revision += 1;
        let (mut id, mut version) = ("DEFAULT".to_owned(), 0);
        if self.schema.has(Trait::Revisions) {
            id = revision.to_string();
        } else if self.schema.has(Trait::Versions) {
            version = *revision;
        }
        self.serial += 1;
        let (serial, period) = (self.serial, self.period);
        let is_oversized = action == Action::WriteOversized;
        let is_draft = action == Action::WriteDraft;
        let padding = usize::from(is_oversized) * PADDING_BYTES;
        let insert = format!(
            "INSERT INTO t{table} (id, kind, key, payload, draft, period, version)
             VALUES ({id}, {topic}, '{key}', '{serial}' || repeat(' ', {padding}), {is_draft}, -{period}, {version})
             RETURNING id::text, (published_at = '9000-01-01Z') IS TRUE"
        );
        let row = client.query_one(&insert, &[])?;
        Ok(Event {
            serial,
            table,
            topic,
            key,
            incarnation: *self.incarnations.entry((table, key)).or_default(),
            id: row.get(0),
            lsn: 0,
            // The cutover trigger marks the rows that the worker publishes.
            promise: if row.get(1) || (action == Action::Bypass && self.is_cut_over) {
                Promise::Delivery
            } else {
                Promise::Nothing
            },
            row: Row::Stored,
            // The worker does not publish an event that has bypassed the trigger.
            backup: if action == Action::Bypass {
                Backup::None
            } else {
                Backup::Slot
            },
            record: Record::Never,
            is_oversized,
            is_draft,
            was_draft: is_draft,
            is_ordered: !is_draft && action != Action::Bypass,
            may_repeat: false,
            is_skipped: false,
            arrival: None,
            last_arrival: None,
            backfilled_copies: 0,
            is_repeated: false,
            is_dead_letter: false,
            is_parked: false,
            is_pending: false,
            is_marked: false,
            has_escaped: false,
            is_warned_of: false,
        })
    }

    /// Commits the open transaction, if there is one.
    pub fn commit(&mut self) {
        if let Some(transaction) = self.open.take() {
            self.enter(transaction);
        }
    }

    fn enter(&mut self, Transaction { mut client, events }: Transaction) {
        let has_slot = self.has_slot();
        client.batch_execute("COMMIT").unwrap();
        self.idle.push(client);
        let lsn = self.lsn();
        for mut event in events {
            event.lsn = lsn;
            if self.streamed.contains(&event.table) && !event.is_draft {
                event.promise = Promise::Delivery;
            }
            if !has_slot {
                event.backup = Backup::None;
            }
            self.log(&format!("  committed {event}"));
            self.events.push(event);
        }
    }

    /// Takes one of the steps that change stored rows. It has no effect if it times out on a lock.
    pub fn modify(&mut self, step: Step) -> Result<(), postgres::Error> {
        let (table, key) = (step.table, step.key());
        if matches!(
            step.action,
            Action::Truncate | Action::Rewrite | Action::AddPartitions
        ) {
            self.commit();
        }
        let delete = |table: usize, condition: &str| {
            format!("DELETE FROM t{table} WHERE {condition} RETURNING rtrim(payload)::int")
        };
        let statements = match step.action {
            Action::Update => vec![format!(
                "UPDATE t{table} SET note = note + 1 WHERE key = '{key}'"
            )],
            Action::Promote => vec![format!("UPDATE t{table} SET draft = false WHERE draft")],
            Action::Demote => vec![format!(
                "UPDATE t{table} SET draft = true WHERE key = '{key}'"
            )],
            Action::RemovePartition => {
                let partition = format!("t{table}_{}", self.period);
                let remove = match step.is_variant() {
                    true => format!("ALTER TABLE t{table} DETACH PARTITION {partition}"),
                    false => format!("DROP TABLE {partition}"),
                };
                let rows = format!("SELECT rtrim(payload)::int FROM {partition}");
                let next = TABLES.map(|t| create_partition(t, self.period + 1));
                [next, [rows, remove]].concat()
            }
            Action::AddPartitions => TABLES
                .map(|t| create_partition(t, self.period + 1))
                .to_vec(),
            Action::Rewrite if step.is_variant() => vec![format!(
                "ALTER TABLE t{table} ALTER key TYPE varchar USING key || ''"
            )],
            Action::Rewrite => vec![format!(
                "ALTER TABLE t{table} ALTER note TYPE int USING note + 1"
            )],
            Action::Delete => vec![delete(table, &format!("key = '{key}'"))],
            Action::DeleteOversized => TABLES.map(|t| delete(t, "length(payload) > 100")).to_vec(),
            _ => vec![
                format!("LOCK t{table}"),
                format!("SELECT rtrim(payload)::int FROM t{table}"),
                format!("TRUNCATE t{table} RESTART IDENTITY"),
            ],
        };
        let mut transaction = self.client.transaction()?;
        transaction.batch_execute("SET LOCAL lock_timeout = '2s'")?;
        let mut deleted = Vec::new();
        for statement in statements {
            let rows = transaction.query(&statement, &[])?;
            deleted.extend(rows.iter().map(|row| row.get::<_, i32>(0) as usize));
        }
        transaction.commit().unwrap();
        self.change(|e| deleted.contains(&e.serial), |e| e.row = Row::Deleted);
        if matches!(
            step.action,
            Action::Update | Action::Promote | Action::Demote
        ) {
            self.maintenance.rewritten_rows.clear();
        }
        match step.action {
            Action::Promote => self.change(|e| e.table == table, |e| e.is_draft = false),
            Action::Demote => self.change(
                |e| (e.table, e.key, e.row) == (table, key, Row::Stored),
                |e| (e.is_draft, e.was_draft, e.is_ordered) = (true, true, false),
            ),
            Action::Truncate => self.revisions.retain(|(of, ..), _| *of != table),
            Action::Rewrite => self.note_rewrite(table),
            Action::AddPartitions | Action::RemovePartition => self.period += 1,
            _ => {}
        }
        Ok(())
    }

    /// Publishes and marks the pending rows. The pollers omit the padding of an oversized payload.
    pub fn poll(&mut self) {
        if !self.has_pollers {
            return;
        }
        self.read_rows();
        let pending = self
            .events
            .iter()
            .filter(|e| e.row == Row::Stored && e.is_pending);
        let pending = Vec::from_iter(pending.cloned());
        if pending.is_empty() {
            return;
        }
        for event in pending {
            self.topics[event.topic].append(&[Message {
                partition: 0,
                offset: 0,
                key: Some(event.key.into()),
                value: Some(event.serial.to_string().into()),
                headers: vec![("id".to_owned(), Some(event.id.into()))],
                timestamp_ms: None,
            }]);
            let mark = format!(
                "UPDATE t{} SET published_at = now() WHERE rtrim(payload) = '{}'",
                event.table, event.serial
            );
            self.client.batch_execute(&mark).unwrap();
            self.change(
                |e| e.serial == event.serial && e.promise == Promise::Delivery,
                |e| e.has_escaped = true,
            );
        }
        // The pollers can refill a topic beyond its stored offset.
        self.discard_offsets();
    }
}
