//! Resumes after the broker has rejected a record or a batch, as the worker's next session does:
//! with a new producer, from the oldest unacknowledged row. The worker rereads those rows from the
//! WAL; here they are kept in memory. Together with the quarantined events that are not staged yet,
//! they are limited to the in-flight window's size in bytes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::SystemTime;

use tokio_postgres::Transaction;

use super::{Publisher, new_driver};
use crate::config::Config;
use crate::core::driver::{DeliveryFault, Goal};
use crate::core::quarantine::{Disposition, QuarantinedEvent};
use crate::core::row::{RawRow, RowFormat};
use crate::core::{EventPosition, UnpublishableEvent};
use crate::error::{Error, Result};
use crate::kafka::{self, Producer};
use crate::postgres::{self, SqlSession};
use crate::state::undelivered::quarantine;

pub(super) struct QueuedRow {
    pub format: Arc<RowFormat>,
    pub values: Vec<Option<Vec<u8>>>,
}

impl QueuedRow {
    /// Returns the memory that the values occupy.
    fn bytes(&self) -> usize {
        size_of_val(&*self.values) + self.values.iter().flatten().map(Vec::len).sum::<usize>()
    }
}

/// The publisher's state that survives the replacement of its producer.
#[derive(Default)]
pub(super) struct Resend {
    /// The rows that the current producer has not been given.
    pub pending: VecDeque<QueuedRow>,
    /// The rows given to the current producer, from the oldest unacknowledged one on, each with its
    /// event if that was quarantined.
    sent: VecDeque<(QueuedRow, Option<Arc<QuarantinedEvent>>)>,
    sent_bytes: usize,
    /// Whether a delivery has failed in a way that a new producer can recover from.
    pub is_needed: bool,
    /// The events that the broker has rejected and to which `on_poison` applies.
    rejected: Vec<UnpublishableEvent>,
    /// Batch sizes for topics that have rejected larger batches.
    batch_limits: BTreeMap<String, usize>,
    /// Rows up to this number are sent one at a time, to find the event that made a batch fail.
    one_by_one_until: u64,
    /// `None` if `on_poison` does not apply.
    quarantined: Option<Staging>,
}

impl Publisher {
    /// Enables each table's `on_poison` policy, starting from the quarantined events in the
    /// database. Call this before the first row.
    pub(crate) async fn apply_on_poison(&mut self) -> Result<()> {
        self.resend.quarantined = Some(Staging::new(&self.config.postgres.slot));
        self.replace_driver().await
    }

    /// Returns the parked events and dead letters among the acknowledged rows, which the caller has
    /// to commit, or `None` if `on_poison` does not apply.
    pub(crate) fn quarantined(&self) -> Option<&Staging> {
        self.resend.quarantined.as_ref()
    }

    /// Assigns the events that were quarantined since the last call to the slot, and returns their
    /// number. The publisher must have been flushed, and is unusable unless `transaction` commits.
    pub(crate) async fn commit_quarantined(
        &mut self,
        transaction: &Transaction<'_>,
    ) -> Result<u64> {
        let slot = &self.config.postgres.slot;
        let Some(staging) = &mut self.resend.quarantined else {
            return Ok(0);
        };
        let events = staging.events().count() as u64;
        if events > 0 {
            staging.commit_with(transaction, slot).await?;
            *staging = Staging::new(slot);
        }
        Ok(events)
    }

    /// Discards the rows that wait to be sent again. After an unpublishable event that is necessary
    /// to continue: the event can be such a row, and the rows behind it would take its number.
    pub(crate) fn discard_pending(&mut self) {
        self.resend.pending.clear();
    }

    /// Stops sending. Further rows are only routed, to find those that are unpublishable.
    pub(crate) async fn stop_sending(&mut self) -> Result<()> {
        if !self.only_checks {
            if let Err(e) = self.wait(Goal::Drained, None).await {
                tracing::debug!("the rows in flight were not all delivered: {}", e.line());
            }
            self.only_checks = true;
            self.fenced = None;
            self.pace = None;
            self.replace_driver().await?;
        }
        Ok(())
    }

    /// Sends the pending rows. If `drains` is set, also waits until all are acknowledged, and
    /// stages the quarantined ones.
    pub(super) async fn send_pending(&mut self, drains: bool) -> Result<()> {
        loop {
            match self.try_send_pending(drains).await {
                Err(e) if self.resend.is_needed => {
                    tracing::info!("resending with a new producer: {}", e.line());
                    let config = &self.config;
                    self.offsets.end_client(config, &self.producer).await;
                    let id = self.producer.transactional_id();
                    (self.producer, _) = Producer::connect(config, id).await?;
                    // The new epoch aborts the open transaction.
                    self.fenced = self.fenced.map(|_| false);
                    self.replace_driver().await?;
                }
                Err(e) if self.driver.has_failed() && self.fenced == Some(true) => {
                    // Consumers of committed records would wait until the transaction times out.
                    self.fenced = Some(false);
                    self.producer.purge();
                    self.producer.abort().await;
                    self.offsets.store(&self.config, &self.producer).await;
                    return Err(e);
                }
                Err(e) => {
                    self.offsets.store(&self.config, &self.producer).await;
                    return Err(e);
                }
                sent => return sent,
            }
        }
    }

    async fn try_send_pending(&mut self, drains: bool) -> Result<()> {
        let (window_events, window_bytes) = kafka::window(&self.config);
        loop {
            self.forget_acknowledged();
            let (events, bytes) = self.quarantined().map_or((0, 0), |staging| {
                (staging.unstaged.len(), staging.unstaged_bytes)
            });
            let is_full = events >= window_events || self.resend.sent_bytes + bytes > window_bytes;
            if is_full || drains && self.resend.pending.is_empty() {
                self.wait(Goal::Drained, None).await?;
                self.forget_acknowledged();
                if let Some(staging) = &mut self.resend.quarantined {
                    staging.stage(&self.config, self.only_checks).await?;
                }
            }
            let Some(row) = self.resend.pending.pop_front() else {
                return Ok(());
            };
            if self.rows >= self.resend.one_by_one_until {
                self.driver.window.resume_batching();
            }
            let values = Vec::from_iter(row.values.iter().map(Option::as_deref));
            match self
                .submit(
                    &row.format,
                    RawRow::Values(&values),
                    SystemTime::now(),
                    Goal::Room,
                )
                .await
            {
                Ok(quarantined) => {
                    // The copy is kept with its row, so the driver can free its own.
                    if let Some(event) = &quarantined {
                        self.driver.quarantine.mark_staged(event.place);
                    }
                    self.resend.sent_bytes += row.bytes();
                    self.resend.sent.push_back((row, quarantined));
                }
                Err(e) => {
                    // After a failed delivery, the fault lies with an earlier row.
                    if self.driver.has_failed() {
                        self.resend.pending.push_front(row);
                    }
                    return Err(e);
                }
            }
        }
    }

    fn forget_acknowledged(&mut self) {
        let unacknowledged = self.rows - self.acknowledged();
        let resend = &mut self.resend;
        for (row, event) in resend
            .sent
            .drain(..resend.sent.len() - unacknowledged as usize)
        {
            resend.sent_bytes -= row.bytes();
            if let (Some(event), Some(staging)) = (event, &mut resend.quarantined) {
                staging.add(event);
            }
        }
    }

    /// Records what the next producer has to do differently after a failed delivery.
    pub(super) fn prepare_resend(&mut self, fault: &DeliveryFault) {
        match (fault, self.producer.rejected_size()) {
            (DeliveryFault::ToSetAside(poison), _) if self.resend.quarantined.is_some() => {
                self.resend.rejected.push((**poison).clone())
            }
            // Repeated halving ends with batches that fit, or with a single event that does not.
            (DeliveryFault::Batch(_), Some((topic, limit))) => {
                let rejected = limit.min(self.driver.progress().in_flight_bytes());
                self.resend
                    .batch_limits
                    .insert(topic.to_owned(), rejected / 2);
            }
            (DeliveryFault::Batch(_), None) => self.resend.one_by_one_until = self.rows,
            _ => return,
        }
        self.resend.is_needed = true;
    }

    /// Replaces the driver, and requeues the rows from the oldest unacknowledged one on.
    async fn replace_driver(&mut self) -> Result<()> {
        self.forget_acknowledged();
        self.rows = self.acknowledged();
        let resend = &mut self.resend;
        resend.sent_bytes = 0;
        resend.is_needed = false;
        while let Some((row, _)) = resend.sent.pop_back() {
            resend.pending.push_front(row);
        }
        let producer = (!self.only_checks).then_some(&mut self.producer);
        let schemas = std::mem::take(&mut self.driver.router.schemas);
        self.driver = new_driver(
            &self.config,
            &self.sources,
            producer,
            resend.quarantined.is_some(),
        );
        self.driver.router.schemas = schemas;
        for (topic, why) in &self.rejected_topics {
            self.driver.router.reject_topic(topic.clone(), why.clone());
        }
        for (topic, bytes) in &resend.batch_limits {
            self.producer.limit_batches(topic, *bytes);
            self.driver.limit_batches(topic, *bytes);
        }
        if resend.one_by_one_until > self.rows {
            self.driver.window.send_one_by_one();
        }
        let Some(staging) = &resend.quarantined else {
            return Ok(());
        };
        let sql = postgres::connect(&self.config.postgres).await?;
        let (slot, limit) = (
            &self.config.postgres.slot,
            self.config.worker.quarantine_limit,
        );
        let successors = quarantine::replaced_tables(&sql.client, slot).await?;
        let mut quarantine =
            quarantine::read_replacing(&sql.client, slot, limit, &successors).await?;
        for event in staging.events() {
            match event.way {
                Disposition::Parked => {
                    quarantine.record_parked(event.table, event.key.clone(), event.bytes)
                }
                Disposition::DeadLetter => {
                    quarantine.record_dead_letter(event.commit_time_micros, event.bytes)
                }
            }
        }
        for event in &resend.rejected {
            quarantine.record_rejection(event.place, event.event_id.clone(), event.why.to_string());
        }
        self.driver.quarantine = quarantine;
        Ok(())
    }
}

/// Holds the events that a recovery has quarantined until it commits. Like the worker, it stages
/// them in the database whenever they fill the in-flight window. They are in row order.
#[derive(Default)]
pub(crate) struct Staging {
    /// The name under which the events are staged. It contains the time, so it is computed once.
    name: String,
    sql: Option<SqlSession>,
    /// The events whose copies are no longer in memory.
    staged: Vec<Arc<QuarantinedEvent>>,
    unstaged: Vec<Arc<QuarantinedEvent>>,
    unstaged_bytes: usize,
    /// The numbers of the rows that became dead letters, in ascending order.
    dead_letter_rows: Vec<u64>,
}

impl Staging {
    fn new(slot: &str) -> Self {
        Staging {
            name: quarantine::recovery_staging_name(slot),
            ..Self::default()
        }
    }

    fn add(&mut self, mut event: Arc<QuarantinedEvent>) {
        if event.way == Disposition::DeadLetter {
            self.dead_letter_rows.push(event.place.commit_lsn.into());
        }
        // A row number is not an LSN, so store an event position that no streamed event can have.
        Arc::make_mut(&mut event).place = EventPosition {
            commit_lsn: 0.into(),
            ordinal: 0,
        };
        self.unstaged_bytes += event.bytes as usize;
        self.unstaged.push(event);
    }

    /// Returns all events. Those that are staged have no `messages`.
    pub(crate) fn events(&self) -> impl Iterator<Item = &QuarantinedEvent> {
        self.staged.iter().chain(&self.unstaged).map(Arc::as_ref)
    }

    /// Returns whether the row with this number, counted from 1, became a dead letter.
    pub(crate) fn is_dead_letter(&self, row: u64) -> bool {
        self.dead_letter_rows.binary_search(&row).is_ok()
    }

    /// Writes the events that exist only in memory to the database, where they stay invisible until
    /// [`Staging::commit_with`], and frees their copies. After `only_checks`, nothing can be committed.
    async fn stage(&mut self, config: &Config, only_checks: bool) -> Result<()> {
        if !only_checks && !self.unstaged.is_empty() {
            let sql = match self.sql.take().filter(|sql| !sql.client.is_closed()) {
                Some(sql) => sql,
                None => postgres::connect(&config.postgres).await?,
            };
            quarantine::insert(&self.sql.insert(sql).client, &self.name, &self.unstaged).await?;
        }
        self.unstaged_bytes = 0;
        for mut event in self.unstaged.drain(..) {
            Arc::make_mut(&mut event).messages = None;
            self.staged.push(event);
        }
        Ok(())
    }

    /// Assigns all events to the slot, in the transaction that writes its new position. The
    /// publisher must have been flushed.
    pub(crate) async fn commit_with(
        &self,
        transaction: &Transaction<'_>,
        slot: &str,
    ) -> Result<()> {
        if quarantine::adopt(transaction, &self.name, slot).await? != self.events().count() as u64 {
            let message =
                "quarantined events were deleted from outbox_tailer.set_aside during the recovery";
            return Err(Error::transient(message).because("another session removed the copies, but the rows are still in the outbox table").with_hint("run this command again"));
        }
        Ok(())
    }
}
