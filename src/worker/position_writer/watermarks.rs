//! Records the watermarks that `prune` relies on, and notes the age of catalog rows.

use std::time::{Duration, Instant};

use super::connection::Connection;
use crate::core::Lsn;
use crate::state::chronology::catalog;
use crate::state::rows::watermark;

/// No server uses 2^32 transaction ids in this time.
const CATALOG_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(super) struct Watermarks {
    interval: Duration,
    /// The LSN of the last watermark, and when it was requested.
    last: Option<(Lsn, Instant)>,
    has_warned: bool,
    catalog_noted_at: Option<Instant>,
}

impl Watermarks {
    pub(super) fn new(interval: Duration) -> Self {
        Watermarks {
            interval,
            ..Self::default()
        }
    }

    /// Returns whether the interval is over, and the position has passed the previous watermark.
    pub(super) fn is_due(&self, position: Lsn) -> bool {
        self.last
            .is_none_or(|(lsn, at)| position >= lsn && at.elapsed() >= self.interval)
    }

    /// Records a watermark. Streaming does not depend on it, so a failure is logged once and retried later.
    pub(super) async fn record(&mut self, connection: &Connection) {
        let asked = Instant::now();
        let db = connection.to("record a watermark");
        let lsn = match db.run(watermark::take(db.client, db.slot)).await {
            Ok(lsn) => {
                self.note_catalog(connection).await;
                lsn
            }
            Err(e) => {
                if !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(
                        "`outbox-tailer prune` will find nothing to delete: {}",
                        e.line()
                    );
                }
                Lsn::from(0)
            }
        };
        self.last = Some((lsn, asked));
    }

    async fn note_catalog(&mut self, connection: &Connection) {
        let is_recent = |at: Instant| at.elapsed() < CATALOG_INTERVAL;
        if self.catalog_noted_at.is_some_and(is_recent) {
            return;
        }
        self.catalog_noted_at = Some(Instant::now());
        let db = connection.to("record the age of the catalog rows");
        if let Err(e) = db.run(catalog::record(db.client, db.slot)).await {
            tracing::warn!("{}", e.line());
        }
    }
}
