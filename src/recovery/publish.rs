//! Publishes what is missing.

use std::pin::pin;
use std::sync::Arc;
use std::time::SystemTime;

use tokio_postgres::{Row, Transaction};

use crate::core::aside::{Aside, Way};
use crate::core::event::OnPoison;
use crate::core::quote;
use crate::core::{Lsn, Place};
use crate::error::{Error, Result};
use crate::output::Progress;
use crate::postgres::time::postgres_micros;
use crate::recovery::Recovery;
use crate::stored::reading;
use crate::stored::rows::Stored;
use crate::stored::topic_events::Name;

impl Recovery<'_> {
    /// Publishes what the transaction sees and is not delivered, and waits until Kafka has it.
    pub(super) async fn publish(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        self.publisher.meet(std::mem::take(&mut self.topics)).await?;
        let before = self.publisher.rows();
        let mut progress = Progress::new("published", Some(self.events.count(false)).filter(|n| *n > 0));
        for (table, configured) in self.tables.iter().zip(&self.config.tables) {
            let parks = configured.on_poison == OnPoison::ParkKey;
            let sql = table.select(&self.condition(table));
            let mut rows = pin!(reading::rows(transaction, &sql).await?);
            // The key of the last event that was published here, until a later one of it is found delivered.
            let mut open: Option<Vec<u8>> = None;
            while let Some(row) = reading::next(&mut rows).await? {
                self.publisher.commit_in_time().await?;
                let (id, key) = (table.id_of(&row).unwrap_or_default(), table.key_of(&row));
                if table.is_skipped(id) {
                    continue;
                }
                if !self.args.skip.is_empty() {
                    let id = String::from_utf8_lossy(id).into_owned();
                    if self.args.skip.contains(&self.name_to_skip(&table.name, &id)) {
                        self.report.left_out.insert((table.name.clone(), id));
                        continue;
                    }
                }
                let event = Name { table: table.oid, key: key.unwrap_or_default(), id };
                if self.events.is_delivered(event) {
                    if open.is_some() && open.as_deref() == key {
                        self.report.keys_out_of_order += 1;
                        open = None;
                    }
                    continue;
                }
                let is_parked = |key: &[u8]| self.parked_keys.contains(&(table.oid, key.to_vec()));
                if !self.parked_keys.is_empty() && key.is_some_and(is_parked) {
                    self.behind_parked.push(Arc::new(waiting(table, &row)));
                    self.events.published(event);
                    continue;
                }
                match self.publisher.publish(table, &row).await {
                    // What only the broker refuses has ended the producer.
                    Err(e) if parks && self.publisher.is_at_work() && e.detail["why"].is_string() => {
                        let why = e.detail["why"].as_str().map(str::to_owned);
                        self.parked_keys.extend(key.map(|key| (table.oid, key.to_vec())));
                        self.behind_parked.push(Arc::new(Aside { why, ..waiting(table, &row) }));
                        self.events.published(event);
                        continue;
                    }
                    published => published.map_err(|e| self.way_past(e))?,
                }
                self.events.published(event);
                if open.as_deref() != key {
                    open = key.map(<[u8]>::to_vec);
                }
                progress.tell(self.publisher.rows() - before);
            }
        }
        self.publisher.settle().await.map_err(|e| self.way_past(e))?;
        let unpublishable = self.behind_parked.iter().filter(|aside| aside.why.is_some()).count();
        self.report.published = self.publisher.rows() - unpublishable as u64;
        self.report.unpublishable = unpublishable as u64;
        self.report.parked = (self.behind_parked.len() - unpublishable) as u64;
        Ok(())
    }

    /// Says how to go past an event that cannot be published.
    pub(super) fn way_past(&self, error: Error) -> Error {
        let (Some(table), Some(id)) = (error.detail["table"].as_str(), error.detail["event_id"].as_str())
        else {
            return error;
        };
        let skip = quote::option("--skip", self.name_to_skip(table, id));
        Error::new(error.kind, format!("{}; to leave it out for good, add {skip}", error.line()))
    }

    /// Two tables may count their ids alike.
    pub(super) fn name_to_skip(&self, table: &str, id: &str) -> String {
        if self.tables.len() == 1 { id.to_owned() } else { format!("{table}/{id}") }
    }
}

/// An event that is parked. Its place is one that no stream has.
fn waiting(table: &Stored, row: &Row) -> Aside {
    let mut message = Vec::new();
    table.insert(row, &mut message);
    Aside {
        row: 0,
        table: table.oid,
        table_name: table.name.clone(),
        place: Place { commit_lsn: Lsn::from(0), ordinal: 0 },
        commit_time_micros: postgres_micros(SystemTime::now()),
        event_id: String::from_utf8_lossy(table.id_of(row).unwrap_or_default()).into_owned(),
        key: table.key_of(row).map(<[u8]>::to_vec),
        way: Way::Parked,
        why: None,
        bytes: message.len() as u64,
        messages: Some((table.relation().encode(), message)),
    }
}
