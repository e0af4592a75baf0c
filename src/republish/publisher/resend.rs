//! Carries out the decisions of `core::resend`: replaces the producer after a failed
//! delivery, and stores the quarantined events.

use std::sync::Arc;
use std::time::SystemTime;

use tokio_postgres::Transaction;

use super::{Publisher, new_driver};
use crate::config::Config;
use crate::core::driver::Goal;
use crate::core::quarantine::QuarantinedEvent;
use crate::core::resend::{AfterError, QuarantinedRows};
use crate::core::row::RawRow;
use crate::error::{Error, Result};
use crate::kafka::{self, Producer};
use crate::postgres::{self, SqlSession};
use crate::state::undelivered::quarantine;

impl Publisher {
    /// Enables each table's `on_poison` policy, starting from the quarantined events in the
    /// database. Call this before the first row.
    pub(crate) async fn apply_on_poison(&mut self) -> Result<()> {
        self.begin_staging();
        self.replace_driver().await
    }

    fn begin_staging(&mut self) {
        self.resend.quarantined = Some(QuarantinedRows::default());
        self.staging = Staging::default();
    }

    /// Returns the parked events and dead letters among the acknowledged rows, which the caller has
    /// to commit, or `None` if `on_poison` does not apply.
    pub(crate) fn quarantined(&self) -> Option<&QuarantinedRows> {
        self.resend.quarantined.as_ref()
    }

    /// Assigns the events that were quarantined since the last call to the slot, and returns their
    /// number. The publisher must have been flushed, and is unusable unless `transaction` commits.
    pub(crate) async fn commit_quarantined(
        &mut self,
        transaction: &Transaction<'_>,
    ) -> Result<u64> {
        let slot = &self.config.postgres.slot;
        let events = self.quarantined().map_or(0, |rows| rows.events().count()) as u64;
        if events > 0 {
            self.staging.commit(transaction, slot, events).await?;
            self.begin_staging();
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
        while let Err(e) = self.try_send_pending(drains).await {
            let has_fenced = self.fenced == Some(true);
            match self.resend.after_error(&self.driver, has_fenced) {
                AfterError::Resend => {
                    tracing::info!("resending with a new producer: {}", e.line());
                    let config = &self.config;
                    self.offsets.end_client(config, &self.producer).await;
                    let id = self.producer.transactional_id();
                    (self.producer, _) = Producer::connect(config, id).await?;
                    // The new epoch aborts the open transaction.
                    self.fenced = self.fenced.map(|_| false);
                    self.replace_driver().await?;
                }
                AfterError::Abort => {
                    self.fenced = Some(false);
                    self.producer.purge();
                    self.producer.abort().await;
                    self.offsets.store(&self.config, &self.producer).await;
                    return Err(e);
                }
                AfterError::Fail => {
                    self.offsets.store(&self.config, &self.producer).await;
                    return Err(e);
                }
            }
        }
        Ok(())
    }

    async fn try_send_pending(&mut self, drains: bool) -> Result<()> {
        let window = kafka::window(&self.config);
        loop {
            if self.resend.must_drain(&self.driver, window, drains) {
                self.wait(Goal::Drained, None).await?;
                if let Some(rows) = self.resend.drained(&self.driver) {
                    // After `only_checks`, nothing can be committed.
                    if !self.only_checks && !rows.unstaged().is_empty() {
                        self.staging.stage(&self.config, rows.unstaged()).await?;
                    }
                    rows.mark_staged();
                }
            }
            let Some(row) = self.resend.next_row(&mut self.driver) else {
                return Ok(());
            };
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
                Ok(quarantined) => self.resend.submitted(&mut self.driver, row, quarantined),
                Err(e) => {
                    self.resend.not_submitted(&self.driver, row);
                    return Err(e);
                }
            }
        }
    }

    /// Replaces the driver, and requeues the rows from the oldest unacknowledged one on.
    async fn replace_driver(&mut self) -> Result<()> {
        let applies_on_poison = self.quarantined().is_some();
        let producer = (!self.only_checks).then_some(&mut self.producer);
        let driver = new_driver(&self.config, &self.sources, producer, applies_on_poison);
        self.resend.replace_driver(&mut self.driver, driver);
        for (topic, why) in &self.rejected_topics {
            self.driver.router.reject_topic(topic.clone(), why.clone());
        }
        for (topic, bytes) in self.resend.batch_limits() {
            self.producer.limit_batches(topic, *bytes);
        }
        if !applies_on_poison {
            return Ok(());
        }
        let sql = postgres::connect(&self.config.postgres).await?;
        let (slot, limit) = (
            &self.config.postgres.slot,
            self.config.worker.quarantine_limit,
        );
        let successors = quarantine::replaced_tables(&sql.client, slot).await?;
        let stored = quarantine::read_replacing(&sql.client, slot, limit, &successors).await?;
        self.resend.restore_quarantine(&mut self.driver, stored);
        Ok(())
    }
}

/// Holds quarantined events in the database, where they stay invisible until [`Staging::commit`].
pub(super) struct Staging {
    /// The time that tells these events from those of another run.
    began: SystemTime,
    sql: Option<SqlSession>,
}

impl Default for Staging {
    fn default() -> Self {
        Staging {
            began: SystemTime::now(),
            sql: None,
        }
    }
}

impl Staging {
    async fn stage(&mut self, config: &Config, events: &[Arc<QuarantinedEvent>]) -> Result<()> {
        let sql = match self.sql.take().filter(|sql| !sql.client.is_closed()) {
            Some(sql) => sql,
            None => postgres::connect(&config.postgres).await?,
        };
        let (slot, by) = (
            &config.postgres.slot,
            quarantine::StagedBy::Recovery(self.began),
        );
        quarantine::stage(&self.sql.insert(sql).client, slot, by, events).await
    }

    /// Assigns the staged events to the slot. Fails unless there are as many as `expected`.
    async fn commit(&self, transaction: &Transaction<'_>, slot: &str, expected: u64) -> Result<()> {
        if quarantine::adopt(transaction, slot, self.began).await? != expected {
            let message =
                "quarantined events were deleted from outbox_tailer.set_aside during the recovery";
            return Err(Error::transient(message).because("another session removed the copies, but the rows are still in the outbox table").with_hint("run this command again"));
        }
        Ok(())
    }
}
