//! Handles a publication change that is in progress: written, but not visible yet.

use std::time::Duration;

use tokio::time::Instant;
use tokio_postgres::types::ToSql;

use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::sql_error;
use crate::state::problem::StartProblem;
use crate::worker::position_writer::{AdvanceError, PositionStore, invisible_commit};

/// How long a publication change may be in progress before the WAL is searched for its commit, and
/// the interval between searches.
const WAL_SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// How long the WAL search may keep failing before the worker halts.
const WAL_SEARCH_TIMEOUT: Duration = Duration::from_secs(15);

impl PositionStore {
    /// Returns whether a publication change is written but not visible yet.
    pub(super) async fn is_changing(&mut self) -> Result<bool, AdvanceError> {
        let described: [&(dyn ToSql + Sync); 3] = [&self.publication, &self.schemas, &self.tables];
        let is_changing: bool = self
            .query_in_time(self.sql.client.query_one(&self.in_flight, &described))
            .await?
            .get(0);
        if is_changing && !self.is_synchronous_standby {
            let names = "SELECT current_setting('synchronous_standby_names')";
            let row = self
                .query_in_time(self.sql.client.query_one(names, &[]))
                .await?;
            self.note_standby(row.get(0));
        }
        if !is_changing {
            (self.change, self.held_at, self.has_seen_no_change) = (None, None, true);
        }
        Ok(is_changing)
    }

    /// Returns how far the position may move while a publication change is in progress, or the
    /// reason why it must stay.
    ///
    /// Waiting for the change could deadlock, because its commit might wait for this worker as a
    /// synchronous standby.
    pub(super) async fn safe_lsn_during_change(
        &mut self,
        lsn: Lsn,
    ) -> Result<Result<Lsn, String>, AdvanceError> {
        let now = Instant::now();
        let (since, due) = *self.change.get_or_insert((now, now + WAL_SEARCH_INTERVAL));
        let why = format!(
            "a transaction that changes publication {} is still in progress",
            self.publication
        );
        if !self.is_synchronous_standby || now < due {
            return Ok(Err(why));
        }
        if let Some(xid) = &self.held_at
            && self
                .query_in_time(invisible_commit::is_running(&self.sql.client, xid))
                .await?
        {
            return Ok(Err(why));
        }
        let looked =
            invisible_commit::first_invisible(&self.sql.client, &self.slot, self.confirmed, lsn);
        match self.query_in_time(looked).await {
            Ok(Some(first)) if first.is_change && first.writes => {
                let what = format!(
                    "a transaction that both changes publication {} and inserts rows is waiting for synchronous replication, and synchronous_standby_names matches this worker",
                    self.publication
                );
                Err(StartProblem::publication_changed(what).error().into())
            }
            Ok(Some(first)) => {
                // Waiting commits are released one at a time, so the next search is due at once.
                self.change = Some((since, now));
                self.held_at = first.is_change.then_some(first.xid);
                Ok(Ok(first.end.min(lsn)))
            }
            Ok(None) if !self.has_seen_no_change => Ok(Err(why)),
            Ok(None) => {
                self.change = Some((since, now + WAL_SEARCH_INTERVAL)); // an open transaction may take long
                Ok(Ok(lsn))
            }
            Err(AdvanceError::Sql(e)) if !self.sql.client.is_closed() => {
                let e = sql_error("could not inspect the WAL", e);
                if since.elapsed() < WAL_SEARCH_TIMEOUT {
                    self.change = Some((since, now + WAL_SEARCH_INTERVAL));
                    return Ok(Err(format!(
                        "{why}, and might be waiting for this worker as a synchronous standby: {}",
                        e.line()
                    )));
                }
                let what = format!(
                    "a transaction that changes publication {} is waiting for synchronous replication, synchronous_standby_names matches this worker, and the LSN that is safe to confirm is unknown ({})",
                    self.publication,
                    e.line()
                );
                Err(StartProblem::publication_changed(what).error().into())
            }
            Err(e) => Err(e),
        }
    }
}
