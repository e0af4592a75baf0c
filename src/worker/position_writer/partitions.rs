//! Follows the partitions of the outbox tables as they are created, detached and dropped.
//!
//! The slot still has the events of a partition that is gone, so it is forgotten only once the
//! position has passed them.

use std::time::{Duration, Instant};

use super::connection::Operation;
use crate::config::Config;
use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::catalog::descriptor::describe;
use crate::state::slot::position::partitions;

/// How often the recorded partitions are compared with the catalogs.
const COMPARE_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(super) struct SessionPartitions {
    compared: Option<Instant>,
    /// The keys of the partitions that are gone, and an LSN after all of their events.
    departed: Option<(Vec<String>, Lsn)>,
    /// Whether one that was forgotten still exists, so that verification should compare its last rows.
    pub has_detach: bool,
}

impl SessionPartitions {
    /// Returns whether a partition waits for the position to move, which it otherwise does not on an
    /// idle server.
    pub(super) fn awaits(&self, position: Lsn) -> bool {
        (self.departed.as_ref()).is_some_and(|(_, end)| position < *end)
    }

    /// Describes the new partitions in the position row, and forgets those that `confirmed` has passed.
    pub(super) async fn refresh(
        &mut self,
        db: Operation<'_>,
        config: &Config,
        epoch: i64,
        confirmed: Lsn,
    ) -> Result<()> {
        if let Some((keys, _)) = self.departed.take_if(|(_, end)| *end <= confirmed) {
            let forget = partitions::forget(db.client, db.slot, epoch, &keys);
            self.has_detach |= db.run(forget).await?;
            tracing::info!(
                partitions = ?keys,
                "forgot detached or dropped partitions, of which no event is left to publish"
            );
        }
        if (self.compared).is_some_and(|at| at.elapsed() < COMPARE_INTERVAL) {
            return Ok(());
        }
        self.compared = Some(Instant::now());
        let Some(recorded) = db.run(partitions::read(db.client, db.slot)).await? else {
            return Ok(());
        };
        let now = db.run(describe(db.client, config)).await?;
        let is_new =
            |key: &&str| (recorded.leaves.get(*key)).is_some_and(|leaf| leaf.name.is_none());
        let new = Vec::from_iter(now.leaves.keys().map(String::as_str).filter(is_new));
        if !new.is_empty() {
            db.run(partitions::describe(db.client, db.slot, epoch, &new))
                .await?;
        }
        let departed = recorded.departed_partitions(&now);
        if !departed.is_empty() && self.departed.is_none() {
            let keys = departed.into_iter().map(|(_, key, _)| key.to_owned());
            let end = db.one("SELECT pg_current_wal_insert_lsn()", &[]).await?;
            self.departed = Some((keys.collect(), end));
        }
        Ok(())
    }
}
