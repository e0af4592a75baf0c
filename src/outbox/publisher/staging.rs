//! Holds the events that a recovery has quarantined until it commits. Like the worker, it stages
//! them in the database whenever they fill the in-flight window.

use std::sync::Arc;

use tokio_postgres::Transaction;

use crate::config::Config;
use crate::core::EventPosition;
use crate::core::quarantine::{Disposition, QuarantinedEvent};
use crate::error::{Error, Result};
use crate::postgres::{self, SqlSession};
use crate::state::quarantine;

/// The parked events and dead letters among a publisher's acknowledged rows, in row order.
#[derive(Default)]
pub(crate) struct Staging {
    sql: Option<SqlSession>,
    /// The events whose copies are no longer in memory.
    staged: Vec<Arc<QuarantinedEvent>>,
    unstaged: Vec<Arc<QuarantinedEvent>>,
    unstaged_bytes: usize,
    /// The numbers of the rows that became dead letters, in ascending order.
    dead_letter_rows: Vec<u64>,
}

impl Staging {
    pub(super) fn add(&mut self, mut event: Arc<QuarantinedEvent>) {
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

    /// Returns the number and the bytes of the events that exist only in memory.
    pub(super) fn unstaged(&self) -> (usize, usize) {
        (self.unstaged.len(), self.unstaged_bytes)
    }

    /// Writes the events that exist only in memory to the database, where they stay invisible until
    /// [`Staging::commit_with`].
    pub(super) async fn write(&mut self, config: &Config) -> Result<()> {
        if self.unstaged.is_empty() {
            return Ok(());
        }
        let sql = match self.sql.take().filter(|sql| !sql.client.is_closed()) {
            Some(sql) => sql,
            None => postgres::connect(&config.postgres).await?,
        };
        let name = quarantine::recovery_staging_name(&config.postgres.slot);
        quarantine::insert(&self.sql.insert(sql).client, &name, &self.unstaged).await
    }

    /// Frees the copies that are in memory. Unless they were written, the recovery cannot commit.
    pub(super) fn free_copies(&mut self) {
        self.unstaged_bytes = 0;
        for mut event in self.unstaged.drain(..) {
            Arc::make_mut(&mut event).messages = None;
            self.staged.push(event);
        }
    }

    /// Assigns all events to the slot, in the transaction that writes its new position. The
    /// publisher must have been flushed.
    pub(crate) async fn commit_with(
        &self,
        transaction: &Transaction<'_>,
        slot: &str,
    ) -> Result<()> {
        let name = quarantine::recovery_staging_name(slot);
        if quarantine::adopt(transaction, &name, slot).await? != self.events().count() as u64 {
            let message =
                "quarantined events were deleted from outbox_tailer.set_aside during the recovery";
            return Err(Error::transient(message).with_hint("run this command again"));
        }
        Ok(())
    }
}
