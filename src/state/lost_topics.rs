//! Topics that have lost acknowledged events, and the stored offsets by which [`crate::kafka::offsets`] detects that.
//!
//! A watermark proves that Kafka acknowledged a row, not that Kafka still has it. So `prune` deletes nothing from the tables of
//! a lost topic until an operator accepts the loss.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::notes::NoteKind;
use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, event::OnPoison};
use crate::error::{Destructive, Result};
use crate::kafka::offsets::checks::{ComparedTopics, compare_all};
use crate::kafka::offsets::{OffsetMark, UnstoredOffsets};
use crate::postgres::Query;

/// The stored offsets and recorded losses of a slot's topics.
#[derive(Debug, Clone, Default)]
pub(crate) struct TopicNotes {
    pub marks: BTreeMap<String, OffsetMark>,
    /// The losses that a worker has recorded and no operator has accepted.
    pub lost: BTreeSet<String>,
}

impl TopicNotes {
    /// Reads the notes of a slot about the topics that the configured tables publish to.
    pub(crate) async fn read(client: &impl Query, config: &Config, slot: &str) -> Result<Self> {
        let mut notes = Self::read_all(client, slot).await?;
        let is_used = |topic: &str| config.entries().any(|table| publishes_to(table, topic));
        notes.marks.retain(|topic, _| is_used(topic));
        notes.lost.retain(|topic| is_used(topic));
        Ok(notes)
    }

    /// Reads all notes of a slot. A role without access to the watermarks gets none; it cannot prune either.
    pub(crate) async fn read_all(client: &impl Query, slot: &str) -> Result<Self> {
        let marks = match NoteKind::Offset.read(client, slot).await {
            // insufficient_privilege
            Err(e) if e.sqlstate() == Some("42501") => {
                return Ok(Self::default());
            }
            marks => marks?,
        };
        let lost = NoteKind::Lost.read(client, slot).await?;
        let marks = marks.into_iter().filter_map(|(topic, value)| {
            let (partition, end) = value.split_once('/')?;
            let mark = OffsetMark {
                partition: partition.parse().ok()?,
                end: end.parse().ok()?,
            };
            Some((topic, mark))
        });
        Ok(Self {
            marks: marks.collect(),
            lost: lost.into_keys().collect(),
        })
    }

    /// Returns the recorded losses, and those that Kafka shows now although no worker has recorded them yet.
    pub(crate) async fn compare(mut self, config: &Config, limit: Duration) -> ComparedTopics {
        self.marks.retain(|topic, _| !self.lost.contains(topic));
        let unknown = self.marks.keys().cloned().collect();
        let compared = compare_all(&config.kafka, self.marks, limit).await;
        let mut compared = compared.unwrap_or(ComparedTopics {
            lost: BTreeSet::new(),
            unknown,
        });
        compared.lost.extend(self.lost);
        compared
    }
}

/// Returns whether events or dead letters of the table can go to the topic.
pub(crate) fn publishes_to(table: &TableConfig, topic: &str) -> bool {
    table.topic.may_route_to(topic) || has_dead_letters(std::slice::from_ref(table), topic)
}

/// Returns whether the topic is the dead-letter topic of one of the tables.
pub(crate) fn has_dead_letters(tables: &[TableConfig], topic: &str) -> bool {
    tables
        .iter()
        .any(|table| matches!(&table.on_poison, OnPoison::DeadLetter(letters) if letters == topic))
}

/// Describes the loss and the operator's two choices.
pub(crate) fn describe(tables: &[TableConfig], topic: &str) -> Diagnostic {
    let hint = if has_dead_letters(tables, topic) {
        "backfill does not republish dead letters, so their outbox rows are the last copy: list them with `outbox-tailer parked` and save those that you need"
    } else {
        "republish the events with `outbox-tailer backfill` if you need them"
    };
    let message = format!(
        "topic {topic} has lost events that Kafka had acknowledged (it was deleted, recreated or truncated), so prune keeps their outbox rows"
    );
    let mut diagnostic = Diagnostic::new(message);
    let has_messages = |table: &TableConfig| table.prefix.is_some() && publishes_to(table, topic);
    if tables.iter().any(has_messages) {
        diagnostic = diagnostic
            .with_detail("logical decoding messages have no rows, and cannot be republished");
    }
    Destructive::AcceptLostTopic(topic).suggest(diagnostic.with_hint(hint), "after that")
}

/// Stores new losses and acknowledged offsets. Losses are written first, so that a crash cannot
/// leave only the lower offset.
pub(crate) async fn store(client: &impl Query, slot: &str, new: &UnstoredOffsets) -> Result<()> {
    let lost = Vec::from_iter(new.lost.keys().map(String::as_str));
    NoteKind::Lost
        .write(client, slot, lost.iter().zip(std::iter::repeat("")))
        .await?;
    NoteKind::Offset.delete(client, slot, &lost).await?;
    let marks = new
        .marks
        .iter()
        .map(|(topic, mark)| (topic, format!("{}/{}", mark.partition, mark.end)));
    NoteKind::Offset
        .write(client, slot, Vec::from_iter(marks))
        .await
}

/// Deletes the recorded loss of a topic, and its stored offset unless `keep_mark` says that it
/// belongs to the current topic.
pub(crate) async fn accept(
    client: &impl Query,
    slot: &str,
    topic: &str,
    keep_mark: bool,
) -> Result<()> {
    if !keep_mark {
        NoteKind::Offset.delete(client, slot, &[topic]).await?;
    }
    NoteKind::Lost.delete(client, slot, &[topic]).await
}

/// Deletes the stored offsets of all topics, because those of another Kafka cluster cannot be
/// compared with them.
pub(crate) async fn delete_offsets(client: &impl Query, slot: &str) -> Result<()> {
    let marks = NoteKind::Offset.read(client, slot).await?;
    let topics = Vec::from_iter(marks.keys().map(String::as_str));
    NoteKind::Offset.delete(client, slot, &topics).await
}

/// Returns whether a worker might have read the stored offsets.
///
/// If not, none can until the caller's transaction ends: a starting worker acquires the slot and
/// updates the position row before it reads them.
pub(crate) async fn has_worker(transaction: &impl Query, slot: &str) -> Result<bool> {
    let what = "determine whether a worker is running";
    let lock = "SELECT FROM outbox_tailer.position WHERE slot = $1 FOR SHARE";
    transaction.run(what, lock, &[&slot]).await?;
    let active = "SELECT FROM pg_replication_slots WHERE slot_name = $1 AND active";
    Ok(transaction.run(what, active, &[&slot]).await? > 0)
}
