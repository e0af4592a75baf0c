//! Publishes the missing events.

use std::collections::{BTreeMap, BTreeSet};

use tokio_postgres::{Client, Transaction};

use crate::core::{Diagnostic, Step};
use crate::core::{outbox_config::OnPoison, pgoutput::texts::marked, quarantine::Disposition};
use crate::error::{Cause, Destructive, Error, Result};
use crate::outbox::{blanked, reading::Scan, records::digest_of};
use crate::output::note;
use crate::postgres::{catalog::descriptor::Descriptor, encoding::Utf8Converter};
use crate::recovery::{plan::RecoveryPlan, report::RecoveryReport, rows::OutboxRows, skips::Skips};
use crate::republish::publisher::Publisher;
use crate::state::context::Context;

/// One run reports at most this many unpublishable events.
const NAMED_MAX: usize = 1000;

pub(super) struct Republisher {
    pub publisher: Publisher,
    pub cluster: String,
    /// The partition counts of the configured topics.
    pub placement: BTreeMap<String, i32>,
    /// The keys, with their table OID, of which an event was published after a later one.
    keys_out_of_order: BTreeSet<(u32, Vec<u8>)>,
    /// `None` if the database stores UTF-8.
    encoding: Option<Utf8Converter>,
    /// The unpublishable events that `on_poison` does not quarantine, by the name that `--skip`
    /// takes.
    unpublishable: BTreeMap<String, Error>,
}

impl Republisher {
    pub(super) async fn open(
        ctx: &Context<'_>,
        plan: &RecoveryPlan,
        now: &Descriptor,
    ) -> Result<Self> {
        if let Some(row) = &plan.row {
            row.check_partitioner(ctx.config)?; // fails even if Kafka is down
        }
        let (publisher, cluster, placement) = Publisher::open(
            ctx.config,
            ctx.client(),
            "",
            plan.row.as_ref(),
            now,
            plan.args.rate,
        )
        .await?;
        Ok(Republisher {
            publisher,
            cluster,
            placement,
            keys_out_of_order: BTreeSet::new(),
            encoding: None,
            unpublishable: BTreeMap::new(),
        })
    }

    /// Finds the events with text that the server cannot convert to UTF-8, and excludes them from
    /// all reads but the one that publishes.
    pub(super) async fn check_encoding(&mut self, rows: &mut OutboxRows<'_>) -> Result<()> {
        self.encoding = Utf8Converter::of(&rows.config.postgres).await?;
        for (at, settings) in rows.config.tables.iter().enumerate() {
            let Some(encoding) = &self.encoding else {
                break;
            };
            let condition = rows.condition(&rows.tables[at]);
            let table = &mut rows.tables[at];
            for unconvertible in table
                .find_unconvertible(rows.config, encoding, &condition)
                .await?
            {
                let (id, event) = (&unconvertible.id, unconvertible.digest);
                let key = Some(&*unconvertible.key).filter(|key| !key.contains('\\'));
                if unconvertible.withheld(table).is_some() {
                    rows.skips.events.insert(event);
                } else if !rows.skips.resolve(&table.name, id, key, event)
                    && settings.on_poison == OnPoison::Stop
                {
                    self.note_unpublishable(&rows.skips, unconvertible.refusal(&table.name))?;
                }
                table.exclude(unconvertible);
            }
        }
        Ok(())
    }

    /// Publishes the undelivered rows that the transaction sees, and waits until Kafka has
    /// acknowledged them.
    pub(super) async fn publish(
        &mut self,
        rows: &mut OutboxRows<'_>,
        client: &Client,
        transaction: &Transaction<'_>,
        report: &mut RecoveryReport,
    ) -> Result<()> {
        self.publisher
            .add_topics(std::mem::take(&mut rows.topics))
            .await?;
        if !self.unpublishable.is_empty() {
            self.publisher.stop_sending().await?;
        }
        let (before, missing) = (self.publisher.rows(), rows.events.missing());
        // The numbers of the rows that precede a delivered event of their key, with that key.
        let mut overtaken = Vec::new();
        rows.events.rewind();
        for (at, table) in rows.tables.iter().enumerate() {
            let event = &table.standings.event;
            let more = format!(", {}, {}", event.digest(), blanked::is_blank(event));
            let sql = table.select_with_unconvertible(&more, &rows.unproven(table));
            let mut allows_blank = rows.plan.args.unproven.repeat_unproven;
            let mut scan = Scan::start(transaction, &sql).await?;
            // The key of the last event published here, and the number of its first row since a
            // delivered one.
            let mut run: Option<(Vec<u8>, u64)> = None;
            while let Some(row) = scan.next().await? {
                let committed = self.publisher.commit_if_due().await;
                self.note_failure(&rows.skips, committed).await?;
                let key = table.key_of(&row);
                // Set if the row is in the database's encoding, because a value cannot be converted.
                let encoding = self
                    .encoding
                    .as_ref()
                    .filter(|_| row.get(table.columns.len()));
                let event = digest_of(&row, table.columns.len() + 1);
                if rows.skips.events.contains(&event) {
                    continue;
                }
                run.take_if(|(last_key, _)| Some(&last_key[..]) != key);
                if !rows.events.take(event) {
                    if let Some((key, first)) = run.take() {
                        overtaken.push((first..=self.publisher.rows(), (table.oid, key)));
                    }
                    continue;
                }
                // The doubts have covered only the rows from before the recovery.
                if row.get(table.columns.len() + 2) && !allows_blank {
                    if rows.may_be_blanked(client, at).await? {
                        return Err(blanked_meanwhile(&table.name));
                    }
                    allows_blank = true;
                }
                run = run.or_else(|| Some((key?.to_vec(), self.publisher.rows() + 1)));
                let mut values = Vec::new();
                for value in table.values(&row) {
                    values.push(match (value, encoding) {
                        (Some(stored), Some(encoding)) if !stored.is_ascii() => {
                            let text = encoding.text(stored).await?;
                            Some(text.map_or_else(|| marked(stored), String::into_bytes))
                        }
                        _ => value.map(<[u8]>::to_vec),
                    });
                }
                let published = self.publisher.publish_values(table, values).await;
                self.note_failure(&rows.skips, published).await?;
                if self.unpublishable.is_empty() {
                    let done = self.publisher.rows().saturating_sub(before);
                    rows.progress.set_published(done, missing);
                }
            }
        }
        while let Err(error) = self.publisher.flush().await {
            self.note_failure(&rows.skips, Err(error)).await?;
        }
        self.check_publishable()?;
        let quarantined = self.publisher.quarantined();
        // A dead letter is not in its key's topic, so it cannot be out of order there.
        let is_dead_letter = |row| quarantined.is_some_and(|events| events.is_dead_letter(row));
        for (mut rows, key) in overtaken {
            if !rows.all(is_dead_letter) {
                self.keys_out_of_order.insert(key);
            }
        }
        let events = || quarantined.iter().flat_map(|staging| staging.events());
        let count = |way, has_reason| {
            events()
                .filter(|event| event.way == way && event.why.is_some() == has_reason)
                .count() as u64
        };
        report.keys_out_of_order = self.keys_out_of_order.len() as u64;
        report.published = self.publisher.rows() - events().count() as u64;
        report.expired_events = self.publisher.expired();
        report.hazards = self.publisher.hazards.clone();
        report.unpublishable = count(Disposition::Parked, true);
        report.parked = count(Disposition::Parked, false);
        report.dead_letters = count(Disposition::DeadLetter, true);
        Ok(())
    }

    /// Records an unpublishable event and stops sending. The remaining rows are still checked, so
    /// that one run reports all such events.
    async fn note_failure(&mut self, skips: &Skips<'_>, result: Result<()>) -> Result<()> {
        let Err(error) = result else { return Ok(()) };
        self.note_unpublishable(skips, error)?;
        self.publisher.stop_sending().await
    }

    /// Remembers the event that `error` names. Any other error is returned.
    fn note_unpublishable(&mut self, skips: &Skips<'_>, error: Error) -> Result<()> {
        match error.typed_cause() {
            Some(Cause::UnpublishableRow {
                table, event_id, ..
            }) => {
                let name = skips.name(table, event_id);
                self.unpublishable.entry(name).or_insert(error);
                if self.unpublishable.len() < NAMED_MAX {
                    Ok(())
                } else {
                    self.check_publishable()
                }
            }
            // This error stays transient.
            Some(Cause::NoSchema { table, event_id }) => {
                let name = skips.name(table, event_id);
                Err(Error::new(error.kind, error.diagnostic())
                    .or_give_up("or, as a last resort", Destructive::SkipRows(vec![&name])))
            }
            _ => Err(error),
        }
    }

    /// Fails if events cannot be published, and says how to skip them.
    pub(super) fn check_publishable(&self) -> Result<()> {
        let Some(first) = self.unpublishable.values().next() else {
            return Ok(());
        };
        let problem = match self.unpublishable.len() {
            1 => first.diagnostic(),
            count => {
                self.unpublishable
                    .values()
                    .for_each(|error| note(&error.line()));
                let at_least = if count < NAMED_MAX { "" } else { "at least " };
                Diagnostic::new(format!("{at_least}{count} events cannot be published"))
                    .with_detail("the lines above give the reason for each")
            }
        };
        let names = self.unpublishable.keys().map(String::as_str).collect();
        Err(Error::new(first.kind, problem)
            .with_hint("once the row, the limit or the schema is corrected, run this command again")
            .or_give_up("or, as a last resort", Destructive::SkipRows(names)))
    }
}

/// Returns the error for a blank payload that has appeared since the topics were searched. The next run searches
/// them for that event too.
fn blanked_meanwhile(table: &str) -> Error {
    let repeat =
        "or, only if the application commits events with a blank payload, add --repeat-unproven";
    Error::transient(format!(
        "a row of table {table} got a blank payload during the recovery"
    ))
    .with_hint("pause the job that blanks payloads, and run `outbox-tailer recover` again")
    .with_step(Step::new(repeat).lossy())
}
