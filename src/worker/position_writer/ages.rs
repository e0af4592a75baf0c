//! Keeps the note of the transactions that have [updated older rows](crate::state::rows::ages) current.
//!
//! A range of transactions stays open while such updates continue, so that a busy application causes no writes.

use super::connection::Connection;
use crate::error::Result;
use crate::postgres::xid::Xid;
use crate::state::rows::ages::{RowAges, next_xid};

pub(super) struct AgeWriter {
    /// The note as it is stored, or `None` if the role may not store it.
    stored: Option<RowAges>,
    /// The transactions that the note lacks.
    updaters: Vec<Xid>,
    /// Whether the stream has shown an update since the last call of [`Self::close_if_quiet`].
    is_busy: bool,
}

impl AgeWriter {
    pub(super) fn new(stored: Option<RowAges>) -> Self {
        AgeWriter {
            stored,
            updaters: Vec::new(),
            is_busy: false,
        }
    }

    pub(super) fn add_updater(&mut self, updater: Option<u32>) {
        if let Some((ages, updater)) = self.stored.as_ref().zip(updater.map(Xid)) {
            self.is_busy = true;
            self.updaters
                .extend((!ages.covers(updater)).then_some(updater));
        }
    }

    /// Stores the new transactions. Call this before the position passes them.
    pub(super) async fn store(&mut self, connection: &Connection) -> Result<()> {
        if let Some(mut ages) = self
            .stored
            .as_ref()
            .filter(|_| !self.updaters.is_empty())
            .cloned()
        {
            let next = next_xid(connection.client()).await?;
            (self.updaters.iter()).for_each(|updater| ages.open_range(updater.before(next)));
            self.replace(connection, ages).await?;
            self.updaters.clear();
        }
        Ok(())
    }

    /// Ends the open range, unless there was an update since the last call.
    pub(super) async fn close_if_quiet(&mut self, connection: &Connection) -> Result<()> {
        let is_quiet = !std::mem::take(&mut self.is_busy);
        if let Some(mut ages) = (self.stored.as_ref())
            .filter(|it| is_quiet && it.has_open_range())
            .cloned()
        {
            ages.close_range(next_xid(connection.client()).await?);
            self.replace(connection, ages).await?;
        }
        Ok(())
    }

    async fn replace(&mut self, connection: &Connection, ages: RowAges) -> Result<()> {
        ages.store(connection.client(), &connection.slot).await?;
        self.stored = Some(ages);
        Ok(())
    }
}
