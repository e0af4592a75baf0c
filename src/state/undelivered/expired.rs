//! Counts the events whose timestamp was past their topic's retention when they were published. Their
//! rows can be the only copy.
//!
//! A command puts its count in its audit record. The worker's role cannot write one, and keeps a note.

use crate::core::plural::counted_as;
use crate::error::Result;
use crate::postgres::Query;
use crate::state::audit::writer::WRITER_KEY_SQL;
use crate::state::audit::{CutoverDetail, with_keys};
use crate::state::notes::NoteKind;

const STREAMED: &str = "streamed";

const COUNT: &str = "count the events with expired timestamps";

async fn streamed(client: &impl Query, slot: &str) -> Result<u64> {
    let notes = NoteKind::Expired.read(client, slot).await?;
    let count = notes.get(STREAMED).and_then(|count| count.parse().ok());
    Ok(count.unwrap_or(0))
}

/// Adds to the worker's count.
pub(crate) async fn add_streamed(client: &impl Query, slot: &str, events: u64) -> Result<()> {
    let count = streamed(client, slot).await? + events;
    NoteKind::Expired
        .write(client, slot, [(STREAMED, count)])
        .await
}

/// Adds to the count of the slot's last cutover.
pub(crate) async fn add_drained(client: &impl Query, slot: &str, events: u64) -> Result<()> {
    let sql = &with_keys!(CutoverDetail { expired_events } =>
        "UPDATE outbox_tailer.audit
         SET detail = detail || {writer} || jsonb_build_object('{expired_events}', coalesce((detail->>'{expired_events}')::bigint, 0) + $2)
         WHERE id = (SELECT max(id) FROM outbox_tailer.audit WHERE slot = $1 AND action = 'cutover')",
        writer = WRITER_KEY_SQL
    );
    client
        .write(COUNT, sql, &[&slot, &events.cast_signed()])
        .await
}

/// Returns the count of the worker and of all commands.
pub(crate) async fn total(client: &impl Query, slot: &str) -> Result<u64> {
    // Every action that publishes has the same key.
    let sql = &with_keys!(CutoverDetail { expired_events } =>
        "SELECT coalesce(sum((detail->>'{expired_events}')::bigint), 0)::bigint FROM outbox_tailer.audit WHERE slot = $1"
    );
    Ok(client.one::<u64>(COUNT, sql, &[&slot]).await? + streamed(client, slot).await?)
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
