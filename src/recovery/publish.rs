//! Publishes the missing events.

use std::pin::pin;

use tokio_postgres::Transaction;

use crate::core::pgoutput::texts::marked;
use crate::core::quarantine::Disposition;
use crate::core::{Diagnostic, quote};
use crate::error::{Error, Result};
use crate::outbox::digest::digest_of;
use crate::outbox::reading;
use crate::outbox::schemas::WITHOUT_SCHEMA;
use crate::output::{ProgressMeter, note};
use crate::recovery::Recovery;

/// One run reports at most this many unpublishable events.
const NAMED_MAX: usize = 1000;

impl Recovery<'_> {
    /// Publishes the undelivered rows that the transaction sees, and waits until Kafka has
    /// acknowledged them.
    pub(super) async fn publish(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        self.publisher
            .add_topics(std::mem::take(&mut self.topics))
            .await?;
        if !self.unpublishable.is_empty() {
            self.publisher.stop_sending().await?;
        }
        let before = self.publisher.rows();
        let mut progress =
            ProgressMeter::new("published", Some(self.events.missing()).filter(|n| *n > 0));
        // The numbers of the rows that precede a delivered event of their key, with that key.
        let mut overtaken = Vec::new();
        self.events.rewind();
        for at in 0..self.tables.len() {
            let table = &self.tables[at];
            let digest = format!(", {}", table.standings.event.digest());
            let sql = table.select_with_unconvertible(&digest, &self.unproven(table));
            let mut rows = pin!(reading::rows(transaction, &sql).await?);
            // The key of the last event published here, and the number of its first row since a
            // delivered one.
            let mut run: Option<(Vec<u8>, u64)> = None;
            while let Some(row) = reading::next(&mut rows).await? {
                let committed = self.publisher.commit_if_due().await;
                self.note_failure(committed).await?;
                let table = &self.tables[at];
                let key = table.key_of(&row);
                // Set if the row is in the database's encoding, because a value cannot be converted.
                let encoding = (self.encoding.as_ref()).filter(|_| row.get(table.columns.len()));
                let event = digest_of(&row, table.columns.len() + 1);
                if self.skips.events.contains(&event) {
                    continue;
                }
                run.take_if(|(last_key, _)| Some(&last_key[..]) != key);
                if !self.events.take(event) {
                    if let Some((key, first)) = run.take() {
                        overtaken.push((first..=self.publisher.rows(), (table.oid, key)));
                    }
                    continue;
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
                self.note_failure(published).await?;
                if self.unpublishable.is_empty() {
                    progress.update(self.publisher.rows().saturating_sub(before));
                }
            }
        }
        while let Err(error) = self.publisher.flush().await {
            self.note_failure(Err(error)).await?;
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
        self.report.keys_out_of_order = self.keys_out_of_order.len() as u64;
        self.report.published = self.publisher.rows() - events().count() as u64;
        self.report.expired_events = self.publisher.expired();
        self.report.hazards = self.publisher.hazards.clone();
        self.report.unpublishable = count(Disposition::Parked, true);
        self.report.parked = count(Disposition::Parked, false);
        self.report.dead_letters = count(Disposition::DeadLetter, true);
        Ok(())
    }

    /// Records an unpublishable event and stops sending. The remaining rows are still checked, so
    /// that one run reports all such events.
    async fn note_failure(&mut self, result: Result<()>) -> Result<()> {
        let Err(error) = result else { return Ok(()) };
        self.note_unpublishable(error)?;
        self.publisher.stop_sending().await
    }

    /// Remembers the event that `error` names. Any other error is returned.
    pub(super) fn note_unpublishable(&mut self, error: Error) -> Result<()> {
        let (Some(table), Some(id)) = (
            error.detail["table"].as_str(),
            error.detail["event_id"].as_str(),
        ) else {
            return Err(self.with_skip_hint(error));
        };
        self.unpublishable
            .entry(self.skips.name(table, id))
            .or_insert(error);
        if self.unpublishable.len() < NAMED_MAX {
            Ok(())
        } else {
            self.check_publishable()
        }
    }

    /// Says how to skip the event if the registry has no schema for it. The error stays transient.
    pub(super) fn with_skip_hint(&self, error: Error) -> Error {
        let event = &error.detail[WITHOUT_SCHEMA];
        let (Some(table), Some(id)) = (event[0].as_str(), event[1].as_str()) else {
            return error;
        };
        let skip = quote::option("--skip", self.skips.name(table, id));
        let hint = format!("or, to skip this event permanently, add {skip}");
        Error::new(error.kind, error.diagnostic().with_hint(hint))
    }

    /// Fails if events cannot be published, and says how to skip them.
    pub(super) fn check_publishable(&self) -> Result<()> {
        let Some(first) = self.unpublishable.values().next() else {
            return Ok(());
        };
        let skips = Vec::from_iter(
            self.unpublishable
                .keys()
                .map(|name| quote::option("--skip", name)),
        )
        .join(" ");
        let count = self.unpublishable.len();
        if count == 1 {
            let hint = format!(
                "remove the cause and run this command again, or, to skip this event permanently, add {skips}"
            );
            return Err(Error::new(
                first.kind,
                first.diagnostic().with_hint_after("; ", hint),
            ));
        }
        self.unpublishable
            .values()
            .for_each(|error| note(&error.line()));
        let at_least = if count < NAMED_MAX { "" } else { "at least " };
        let diagnostic = Diagnostic::new(format!("{at_least}{count} events cannot be published"));
        Err(Error::new(
            first.kind,
            diagnostic.with_hint_after("; ", format!("remove the causes and run this command again, or, to skip them permanently, add {skips}")),
        ))
    }
}
