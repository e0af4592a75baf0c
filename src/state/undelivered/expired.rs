//! Counts the events whose timestamp was past their topic's retention when they were published. Their
//! rows can be the only copy.
//!
//! A command has its count in its audit record, or with its progress. The worker and `cutover --drain` add to
//! theirs in table `outbox_tailer.expired_events`.

use crate::core::plural::counted_as;
use crate::error::Result;
use crate::postgres::Query;
use crate::state::audit::{InitDetail, with_keys};

const COUNT: &str = "count the events with expired timestamps";

/// Who adds to a count.
#[derive(Clone, Copy, strum::IntoStaticStr)]
#[strum(serialize_all = "lowercase")]
pub(crate) enum Counter {
    Worker,
    Cutover,
}

pub(crate) async fn add(
    client: &impl Query,
    slot: &str,
    counter: Counter,
    events: u64,
) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.expired_events AS stored VALUES ($1, $2, $3)
               ON CONFLICT (slot, publisher) DO UPDATE SET events = stored.events + $3";
    let publisher: &str = counter.into();
    client
        .write(COUNT, sql, &[&slot, &publisher, &events.cast_signed()])
        .await
}

/// Returns the count of the worker and of all commands.
pub(crate) async fn total(client: &impl Query, slot: &str) -> Result<u64> {
    // Every action that publishes has the same key.
    let sql = &with_keys!(InitDetail { expired_events } =>
        "SELECT coalesce(sum(events), 0)::bigint FROM (
           SELECT slot, events FROM outbox_tailer.expired_events
           UNION ALL SELECT slot, expired_events FROM outbox_tailer.backfill
           UNION ALL SELECT slot, (detail->>'{expired_events}')::bigint FROM outbox_tailer.audit) counts
         WHERE slot = $1"
    );
    client.one(COUNT, sql, &[&slot]).await
}

/// Returns a line for a command's report, or nothing if the count is zero.
pub(crate) fn line(events: u64) -> String {
    if events == 0 {
        return String::new();
    }
    format!(
        "warning: {} published with a timestamp past the topic's retention, and Kafka can delete such records before they are consumed\n",
        counted_as(events, "event was", "events were")
    )
}
