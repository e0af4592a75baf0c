//! Handles a refusal: logs it, stores it in the position row for commands, and waits for an
//! operator.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, Refusal, Result};
use crate::postgres;
use crate::state::audit;
use crate::state::rows::ownership::Ownership;
use crate::state::slot::{position, refusal};
use crate::state::undelivered::parked;

/// How often a halted worker checks whether an operator has run a command or removed the cause.
pub(super) const HALTED_POLL_INTERVAL: Duration = Duration::from_secs(2);
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct Halt<'a> {
    pub config: &'a Config,
    pub refusal: Refusal,
    pub error: &'a Error,
    /// The id of the newest audit record when the worker halted, if it could be read.
    pub seen: Option<i64>,
    /// The cutover LSN with which the worker has halted.
    pub cutover_lsn: Option<Lsn>,
    /// Whether the refusal has been stored in the position row.
    pub is_recorded: bool,
}

impl Halt<'_> {
    /// Keeps the worker alive but not ready until an operator has recorded a decision, or has moved the
    /// cutover LSN.
    pub(super) async fn wait_for_decision(&mut self, stop: &mut watch::Receiver<bool>) {
        // Store the refusal before logging it, because an operator might run a command at once. The
        // timeout keeps a database outage from delaying the log line.
        let mut polled = (timeout(RECORD_TIMEOUT, self.record_and_poll()).await)
            .unwrap_or_else(|_| Err(Error::transient("PostgreSQL did not answer in time")));
        let mut detail = self.error.detail.clone();
        if let Some(fields) = detail.as_object_mut() {
            fields.remove("why"); // the message has it
        }
        tracing::error!(ready = false, refusal = self.refusal.name(), %detail, "the worker halts: {}", self.error.line());
        while !*stop.borrow() {
            match polled {
                Ok(true) => {
                    return tracing::info!(
                        "an operator has run an outbox-tailer command; checking whether the worker can resume"
                    );
                }
                Ok(false) => {}
                Err(e) => {
                    tracing::debug!("could not check for an operator's command: {}", e.line())
                }
            }
            // That might free space to park the unpublishable event, or let `cutover --drain` keep a
            // key's order.
            if matches!(self.refusal, Refusal::Poison | Refusal::Fence)
                && let Ok(sql) = postgres::connect(&self.config.postgres).await
                && let Ok(true) = parked::has_request(&sql.client, &self.config.postgres.slot).await
            {
                return tracing::info!(
                    "an operator has asked to retry or skip parked events; checking whether the worker can resume"
                );
            }
            if timeout(HALTED_POLL_INTERVAL, stop.changed()).await.is_ok() {
                return;
            }
            polled = self.record_and_poll().await;
        }
    }

    /// Stores the refusal in the position row if necessary, and returns whether the worker should try
    /// again.
    pub(super) async fn record_and_poll(&mut self) -> Result<bool> {
        let sql = postgres::connect(&self.config.postgres).await?;
        let slot = &self.config.postgres.slot;
        let (last, _) = audit::last_decision(&sql.client, slot, i64::MAX).await?;
        // A cutover clears the refusal of a row that precedes its new LSN.
        if matches!(self.refusal, Refusal::Fence | Refusal::Columns)
            && self.cutover_lsn.is_some()
            && let Some(now) = Ownership::read(&sql.client, slot).await?
            && now.cutover_lsn != self.cutover_lsn
        {
            return Ok(true);
        }
        let is_decided = self.is_recorded && self.seen.is_some_and(|seen| seen != last);
        // This worker must not write to a newer version's schema, or to a sealed database.
        if !is_decided && !matches!(self.refusal, Refusal::Schema | Refusal::Sealed) {
            let record = refusal::refusal_record(self.refusal, self.error, self.seen);
            // Another worker clears the refusal when it tries to start, so it is written again.
            self.is_recorded |=
                position::record_refusal(&sql.client, slot, &record, self.is_recorded).await?;
        }
        Ok(*self.seen.get_or_insert(last) != last)
    }
}
