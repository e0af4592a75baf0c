//! Writes quarantined events to the database ahead of the position. They take effect in the
//! statement that moves the position past them.

use std::sync::Arc;

use super::connection::Operation;
use crate::core::pgoutput::texts;
use crate::core::quarantine::{Disposition, QuarantinedEvent};
use crate::core::{EventPosition, Lsn};
use crate::error::Result;
use crate::state::undelivered::quarantine::{self, StagedBy};

pub(super) struct Staging {
    by: StagedBy,
    last: Option<EventPosition>,
}

impl Staging {
    pub(super) fn new(epoch: i64) -> Self {
        Staging {
            by: StagedBy::Worker(epoch),
            last: None,
        }
    }

    /// Stages the events that are not staged yet.
    pub(super) async fn stage(
        &mut self,
        db: Operation<'_>,
        events: &[Arc<QuarantinedEvent>],
    ) -> Result<()> {
        let mut next = events.partition_point(|event| Some(event.place) <= self.last);
        while next < events.len() {
            next += db
                .run(quarantine::stage_batch(
                    db.client,
                    db.slot,
                    self.by,
                    &events[next..],
                ))
                .await?;
            self.last = Some(events[next - 1].place);
        }
        Ok(())
    }
}

/// Logs the events before `position`, except those that are only parked behind an earlier event
/// with the same key.
pub(super) fn log_committed(events: &[Arc<QuarantinedEvent>], position: Lsn) {
    for event in events
        .iter()
        .filter(|event| event.place.commit_lsn < position)
    {
        let Some(why) = &event.why else { continue };
        let then = match event.way {
            Disposition::Parked if event.key.is_none() => {
                "it was parked; see `outbox-tailer parked`"
            }
            Disposition::Parked => {
                "it was parked, and later events with the same key are parked behind it; see `outbox-tailer parked`"
            }
            Disposition::DeadLetter => "it was sent to the dead-letter topic",
        };
        let key = event.key.as_deref().map(texts::display);
        tracing::warn!(
            table = event.table_name,
            event_id = event.event_id,
            key = key.as_deref(),
            "an event cannot be published: {why}; {then}"
        );
    }
}
