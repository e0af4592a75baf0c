//! Keeps the stored transactions that have [updated older rows](crate::state::rows::ages) current.
//!
//! A range of transactions stays open while such updates continue, so that a busy application causes no writes.

use super::connection::Connection;
use crate::error::Result;
use crate::postgres::xid::Xid;
use crate::state::rows::ages::{RowAges, next_xid};

pub(super) struct AgeWriter {
    stored: RowAges,
    /// The transactions that are not stored yet.
    updaters: Vec<Xid>,
    /// Whether the stream has shown an update since the last call of [`Self::close_if_quiet`].
    is_busy: bool,
}

impl AgeWriter {
    pub(super) fn new(stored: RowAges) -> Self {
        AgeWriter {
            stored,
            updaters: Vec::new(),
            is_busy: false,
        }
    }

    pub(super) fn add_updater(&mut self, updater: Option<u32>) {
        if let Some(updater) = updater.map(Xid) {
            self.is_busy = true;
            self.updaters
                .extend((!self.stored.covers(updater)).then_some(updater));
        }
    }

    /// Stores the new transactions. Call this before the position passes them.
    pub(super) async fn store(&mut self, connection: &Connection) -> Result<()> {
        if !self.updaters.is_empty() {
            let mut ages = self.stored.clone();
            let next = next_xid(connection.client()).await?;
            (self.updaters.iter()).for_each(|updater| ages.open_range(updater.before(next)));
            ages.shrink(connection.client(), &connection.slot).await?;
            self.replace(connection, ages).await?;
            self.updaters.clear();
        }
        Ok(())
    }

    /// Ends the open range, unless there was an update since the last call.
    pub(super) async fn close_if_quiet(&mut self, connection: &Connection) -> Result<()> {
        let is_quiet = !std::mem::take(&mut self.is_busy);
        if is_quiet && self.stored.has_open_range() {
            let mut ages = self.stored.clone();
            ages.close_range(next_xid(connection.client()).await?);
            self.replace(connection, ages).await?;
        }
        Ok(())
    }

    async fn replace(&mut self, connection: &Connection, ages: RowAges) -> Result<()> {
        ages.store(connection.client(), &connection.slot).await?;
        self.stored = ages;
        Ok(())
    }
}
