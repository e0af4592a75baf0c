//! Records the watermarks that `prune` relies on.

use std::time::{Duration, Instant};

use super::connection::Connection;
use crate::core::Lsn;
use crate::state::rows::watermark;

#[derive(Default)]
pub(super) struct Watermarks {
    interval: Duration,
    /// The LSN of the last watermark, and when it was requested.
    last: Option<(Lsn, Instant)>,
    has_warned: bool,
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
        let lsn = db
            .run(watermark::take(db.client, db.slot))
            .await
            .unwrap_or_else(|e| {
                if !std::mem::replace(&mut self.has_warned, true) {
                    tracing::warn!(
                        "`outbox-tailer prune` will find nothing to delete: {}",
                        e.line()
                    );
                }
                Lsn::from(0)
            });
        self.last = Some((lsn, asked));
    }
}
