//! Continues after the broker has rejected a record or a batch, as the worker's next session does: with a new producer, from the
//! oldest unacknowledged row. The worker reads those rows from the WAL again; here they are kept in memory, up to a window of bytes.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::SystemTime;

use super::{Publisher, new_line};
use crate::core::aside::{Aside, Way};
use crate::core::line::Fault;
use crate::core::{Lsn, Place, Poison};
use crate::error::Result;
use crate::kafka::{self, Producer};
use crate::postgres;
use crate::state::aside;

/// A stored row as pgoutput's Relation and Insert messages.
pub(super) struct QueuedRow {
    pub table: u32,
    pub relation: Arc<[u8]>,
    pub insert: Vec<u8>,
}

/// What outlives a producer.
#[derive(Default)]
pub(super) struct Resend {
    /// The rows that the current producer has not been given.
    pub pending: VecDeque<QueuedRow>,
    /// The rows that it has been given, from the oldest unacknowledged one on, with their numbers.
    sent: VecDeque<(u64, QueuedRow)>,
    sent_bytes: usize,
    /// The number of rows that earlier producers have delivered.
    pub delivered: u64,
    /// A delivery has failed, and a new producer can get past that.
    pub is_needed: bool,
    /// The events that the broker has rejected and to which `on_poison` applies.
    rejected: Vec<Poison>,
    /// Batch sizes for topics that have rejected larger batches.
    batch_limits: BTreeMap<String, usize>,
    /// The rows up to this number are sent one by one.
    suspects_until: u64,
    /// The parked events and dead letters among the acknowledged rows. `None` if `on_poison` does not apply.
    set_aside: Option<Vec<Arc<Aside>>>,
}

impl Publisher {
    /// Applies each table's `on_poison`, given what the database has set aside. Call it before the first row.
    pub(crate) async fn apply_on_poison(&mut self) -> Result<()> {
        self.resend.set_aside = Some(Vec::new());
        self.replace_line().await
    }

    /// Returns the parked events and dead letters among the acknowledged rows, which the caller has to store.
    pub(crate) fn set_aside(&self) -> &[Arc<Aside>] {
        self.resend.set_aside.as_deref().unwrap_or_default()
    }

    /// Sends nothing more. Further rows are only routed, to find those that cannot be published.
    pub(crate) async fn stop_sending(&mut self) -> Result<()> {
        if !self.only_checks {
            if let Err(e) = self.drain().await {
                tracing::debug!("the rows in flight were not all delivered: {}", e.line());
            }
            self.only_checks = true;
            self.fenced = None;
            self.pace = None;
            self.replace_line().await?;
        }
        Ok(())
    }

    /// Sends the pending rows. `drains`: also waits until all are acknowledged.
    pub(super) async fn send_pending(&mut self, drains: bool) -> Result<()> {
        loop {
            let sent = self.try_send_pending(drains).await;
            match sent {
                Err(e) if self.resend.is_needed => {
                    tracing::info!("resending with a new producer: {}", e.line());
                    let (config, id) = (&self.config, self.producer.transactional_id());
                    (self.producer, _) =
                        Producer::with_transactions(&config.kafka, &config.worker, config.topics(), id)
                            .await?;
                    // The new epoch aborts the open transaction.
                    self.fenced = self.fenced.map(|_| false);
                    self.replace_line().await?;
                }
                sent => return sent,
            }
        }
    }

    async fn try_send_pending(&mut self, drains: bool) -> Result<()> {
        let (_, window_bytes) = kafka::window(&self.config.kafka, &self.config.worker);
        loop {
            self.take_reports()?;
            if self.line.is_commit_due(self.began.elapsed()) {
                self.commit(None).await?;
            }
            self.forget_acknowledged();
            if self.resend.sent_bytes > window_bytes || drains && self.resend.pending.is_empty() {
                self.drain().await?;
                self.forget_acknowledged();
            }
            if self.resend.pending.is_empty() {
                return Ok(());
            }
            self.have_room().await?;
            self.fence().await?;
            if self.rows >= self.resend.suspects_until {
                self.line.relay.driver.window.resume_batching();
            }
            let Some(row) = self.resend.pending.pop_front() else { return Ok(()) };
            if self.described.replace(row.table) != Some(row.table) {
                self.describe(&row.relation)?;
            }
            let published = self.transaction(&row.insert, SystemTime::now()).await;
            self.resend.sent_bytes += row.insert.len();
            self.resend.sent.push_back((self.rows, row));
            published?;
        }
    }

    fn forget_acknowledged(&mut self) {
        let acknowledged = self.acknowledged();
        let Resend { sent, sent_bytes, set_aside, .. } = &mut self.resend;
        for (_, row) in sent.drain(..sent.partition_point(|(number, _)| *number <= acknowledged)) {
            *sent_bytes -= row.insert.len();
        }
        if let Some(set_aside) = set_aside {
            let next = Lsn::from(acknowledged + 1);
            // A row's number is no LSN: the stored place is one that no stream has.
            let place = Place { commit_lsn: Lsn::from(0), ordinal: 0 };
            let passed = self.line.relay.asides().passed(next);
            self.line.relay.persisted(next);
            set_aside.extend(
                passed.into_iter().map(|aside| Arc::new(Aside { place, ..Arc::unwrap_or_clone(aside) })),
            );
        }
    }

    /// Notes what the next producer has to do differently after a failed delivery.
    pub(super) fn learn_from(&mut self, fault: &Fault) {
        match (fault, self.producer.rejected_size()) {
            (Fault::ToSetAside(poison), _) => self.resend.rejected.push((**poison).clone()),
            // Halving ends at batches that fit, or at one event that does not.
            (Fault::Batch(_), Some((topic, limit))) => {
                let rejected = limit.min(self.line.relay.in_flight_bytes());
                self.resend.batch_limits.insert(topic.to_owned(), rejected / 2);
            }
            (Fault::Batch(_), None) => self.resend.suspects_until = self.rows,
            _ => return,
        }
        self.resend.is_needed = true;
    }

    /// Starts again at the oldest unacknowledged row.
    async fn replace_line(&mut self) -> Result<()> {
        self.forget_acknowledged();
        self.rows = self.acknowledged();
        self.described = None;
        let resend = &mut self.resend;
        resend.delivered = self.rows;
        resend.sent_bytes = 0;
        resend.is_needed = false;
        resend.sent.drain(..).rev().for_each(|(_, row)| resend.pending.push_front(row));
        let applies_on_poison = resend.set_aside.is_some();
        self.line = new_line(
            &self.config,
            &self.sources,
            &mut self.producer,
            applies_on_poison,
            self.fenced.is_some(),
        );
        for (topic, why) in &self.rejected_topics {
            self.line.relay.driver.router.reject_topic(topic.clone(), why.clone());
        }
        for (topic, bytes) in &resend.batch_limits {
            self.producer.limit_batches(topic, *bytes);
            self.line.limit_batches(topic, *bytes);
        }
        if resend.suspects_until > self.rows {
            self.line.go_one_by_one();
        }
        let Some(set_aside) = &resend.set_aside else { return Ok(()) };
        let sql = postgres::connect(&self.config.postgres).await?;
        let mut asides =
            aside::read(&sql.client, &self.config.postgres.slot, self.config.worker.set_aside).await?;
        for aside in set_aside {
            match aside.way {
                Way::Parked => asides.remember(aside.table, aside.key.clone(), aside.bytes),
                Way::DeadLetter => asides.remember_letter(aside.commit_time_micros, aside.bytes),
            }
        }
        for poison in &resend.rejected {
            asides.remember_refused(poison.place, poison.event_id.clone(), poison.why.to_string());
        }
        self.line.relay.remember(asides);
        Ok(())
    }
}
