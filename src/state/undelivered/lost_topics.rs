//! Topics that have lost acknowledged events, and the stored offsets by which [`crate::kafka::reading::offsets`] detects that.
//!
//! A watermark proves that Kafka acknowledged a row, not that Kafka still has it. So `prune` deletes nothing from the tables of
//! a lost topic until an operator accepts the loss.

mod marks;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::config::{Config, TableConfig};
use crate::core::Step;
use crate::core::quote::Command;
use crate::core::{Diagnostic, outbox_config::OnPoison};
use crate::error::{Destructive, Result};
use crate::kafka::admin::topics::is_other_cluster;
use crate::kafka::client::REQUEST_TIMEOUT;
use crate::kafka::existing_topics;
use crate::kafka::reading::offsets::checks::compare_all;
use crate::kafka::reading::offsets::last_records::{self, LastRecords};
use crate::kafka::reading::offsets::{ComparedTopics, PartitionOffsets, UnstoredOffsets};
use crate::postgres::xid::FullXid;
use crate::postgres::{self, Query};
use crate::state::audit::{
    AcceptLostTopicDetail, AuditAction, BackfillDetail, BackfillSelection, actions_sql, with_keys,
};
use crate::state::dating::{self, DATE_ANEW};
use crate::state::tables::{self, Scope};

const RECORD: &str = "record which topics have lost events";

/// The time limit of each step of [`check_last_records`] that asks Kafka.
const CHECK_LIMIT: Duration = Duration::from_secs(30);

/// More tables than this share one step, whose command has a placeholder.
const BACKFILL_STEPS_MAX: usize = 5;

/// The stored offsets and recorded losses of a slot's topics.
#[derive(Debug, Clone, Default)]
pub(crate) struct TopicNotes {
    /// The end offset that each partition is known to have reached.
    pub marks: PartitionOffsets,
    /// They count only for the topics in `marks`.
    last_records: LastRecords,
    /// The losses that are recorded and that no operator has accepted.
    pub lost: BTreeSet<String>,
}

impl TopicNotes {
    /// Reads what a slot has stored about the topics that the configured tables publish to.
    pub(crate) async fn read(client: &impl Query, config: &Config, slot: &str) -> Result<Self> {
        let mut notes = Self::read_all(client, slot).await?;
        let is_used = |topic: &str| config.entries().any(|table| publishes_to(table, topic));
        notes.marks.retain(|topic, _| is_used(topic));
        notes.lost.retain(|topic| is_used(topic));
        Ok(notes)
    }

    /// Reads what a slot has stored about all topics.
    pub(crate) async fn read_all(client: &impl Query, slot: &str) -> Result<Self> {
        // A loss is recorded before its offsets are deleted, so this order cannot miss both.
        let (marks, last_records) = marks::read(client, slot).await?;
        let sql = "SELECT topic FROM outbox_tailer.lost_topic WHERE slot = $1";
        let what = "read the list of topics that have lost events";
        let lost = BTreeSet::from_iter(client.rows::<String>(what, sql, &[&slot]).await?);
        Ok(Self {
            marks,
            last_records,
            lost,
        })
    }

    /// Returns the recorded losses, and those that Kafka shows now although they are not recorded
    /// yet. A last record that cannot be read, as without the Read ACL, does not count. If the
    /// whole read fails or hangs, its topics are unknown.
    pub(crate) async fn compare(self, config: &Config, limit: Duration) -> ComparedTopics {
        let began = Instant::now();
        let mut compared = self.compare_offsets(config, limit).await;
        let left = limit.saturating_sub(began.elapsed());
        let known = self.to_read(&compared);
        let topics = Vec::from_iter(known.keys().cloned());
        let records = last_records::compare(&config.kafka, known, left);
        // A read that works ends by itself, with the request that it has begun.
        match tokio::time::timeout(left + REQUEST_TIMEOUT, records).await {
            Ok(Ok(records)) => compared.lost.extend(records.lost),
            _ => compared.unknown.extend(topics),
        }
        compared
    }

    /// Works like [`TopicNotes::compare`], but reads no records, and so misses a refilled partition.
    pub(crate) async fn compare_offsets(&self, config: &Config, limit: Duration) -> ComparedTopics {
        let mut marks = self.marks.clone();
        marks.retain(|topic, _| !self.lost.contains(topic));
        let unknown = marks.keys().cloned().collect();
        let compared = compare_all(&config.kafka, marks, limit).await;
        let mut compared = compared.unwrap_or(ComparedTopics {
            lost: BTreeSet::new(),
            unknown,
        });
        compared.lost.extend(self.lost.iter().cloned());
        compared
    }

    /// Returns the last records of the topics whose offsets were found intact.
    fn to_read(&self, offsets: &ComparedTopics) -> LastRecords {
        let mut records = self.last_records.clone();
        records.retain(|topic, _| self.marks.contains_key(topic) && offsets.is_intact(topic));
        records
    }
}

/// Records a loss for each topic that is shorter than it was, or no longer has the records that the
/// last call has stored. Then stores the last committed record of each partition of the others.
///
/// A topic that cannot be checked keeps its stored records for the next call.
pub(crate) async fn check_last_records(
    client: &impl Query,
    config: &Config,
    slot: &str,
) -> Result<()> {
    let kafka = &config.kafka;
    let notes = TopicNotes::read(client, config, slot).await?;
    let mut topics = Vec::from_iter(notes.marks.keys().cloned());
    topics.retain(|topic| !notes.lost.contains(topic));
    if topics.is_empty() {
        return Ok(());
    }
    // The new records are read first, so that any loss affects either them or the comparison.
    let known = notes.last_records.clone();
    let mut newer = last_records::find_newer(kafka, topics, known, CHECK_LIMIT).await?;
    let offsets = notes.compare_offsets(config, CHECK_LIMIT).await;
    let records = last_records::compare(kafka, notes.to_read(&offsets), CHECK_LIMIT).await?;
    newer.retain(|topic, _| offsets.is_intact(topic) && records.is_intact(topic));
    let mut lost = &(&offsets.lost | &records.lost) - &notes.lost;
    if lost.is_empty() && newer.is_empty() {
        return Ok(());
    }

    // A broker may learn of a topic late, so a missing one is left to the worker, which asks twice.
    let found = existing_topics(kafka, Vec::from_iter(lost.iter().cloned())).await?;
    lost.retain(|topic| found.topics.contains_key(topic));
    let sql = "SELECT kafka_cluster FROM outbox_tailer.position WHERE slot = $1 AND kafka_cluster IS NOT NULL";
    let cluster: Option<String> = client
        .optional("read the position row", sql, &[&slot])
        .await?;
    if cluster.is_some_and(|cluster| is_other_cluster(&cluster, &found.cluster)) {
        return Ok(());
    }
    // Another process can have recorded or accepted a loss meanwhile.
    let now = TopicNotes::read(client, config, slot).await?;
    let is_unchanged = |topic: &String| {
        now.marks.contains_key(topic)
            && !now.lost.contains(topic)
            && now.last_records.get(topic) == notes.last_records.get(topic)
    };
    lost.retain(is_unchanged);
    newer.retain(|topic, _| is_unchanged(topic));
    record_losses(
        client,
        slot,
        &Vec::from_iter(lost.iter().map(String::as_str)),
    )
    .await?;
    marks::store_last_records(client, slot, &newer).await
}

/// Returns those of the topics whose offsets from before transaction `xid` might denote other records
/// now. Their loss is recorded or was accepted since, or a command has discarded the evidence.
pub(crate) async fn with_outdated_offsets(
    client: &impl Query,
    slot: &str,
    mut topics: BTreeSet<String>,
    xid: FullXid,
) -> Result<BTreeSet<String>> {
    // A loss that is accepted between the two queries is in both results.
    let lost = TopicNotes::read_all(client, slot).await?.lost;
    let sql = with_keys!(AcceptLostTopicDetail { topic } =>
        "SELECT detail->>'{topic}' FROM outbox_tailer.audit a WHERE slot = $1 AND action IN ({can_end_loss}) AND {latest} >= $2",
        latest = dating::latest("a"),
        can_end_loss = actions_sql(AuditAction::can_end_loss)
    );
    let what = "read the accepted losses from outbox_tailer.audit";
    let accepted: Vec<Option<String>> = client.rows(what, &sql, &[&slot, &xid.0]).await?;
    if !accepted.contains(&None) {
        topics.retain(|topic| lost.contains(topic) || accepted.contains(&Some(topic.clone())));
    }
    Ok(topics)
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

/// Describes the loss and all of its steps.
pub(crate) fn describe(tables: &[TableConfig], topic: &str) -> Diagnostic {
    describe_after(tables, topic, &[])
}

/// Describes the loss of each topic with the steps that remain. It has all steps if the servers do
/// not show within `limit` which are done.
pub(crate) async fn describe_remaining(
    config: &Config,
    topics: &BTreeSet<String>,
    limit: Duration,
) -> Vec<Diagnostic> {
    if topics.is_empty() {
        return Vec::new();
    }
    let read = async {
        let sql = postgres::connect(&config.postgres).await?;
        let (client, slot) = (&sql.client, &config.postgres.slot);
        let streamed = tables::expand(client, config, Scope::Streamed).await?;
        let tables = Vec::from_iter(streamed.outboxes().cloned());
        let mut found = BTreeMap::new();
        for topic in topics {
            found.insert(topic, backfilled_tables(client, slot, topic).await?);
        }
        found.retain(|_, tables| !tables.is_empty());
        // A topic can have lost the backfill too, without a worker to record that.
        let mut notes = TopicNotes::read_all(client, slot).await?;
        notes.lost.clear();
        notes.marks.retain(|topic, _| found.contains_key(topic));
        let lost_again = notes.compare_offsets(config, limit / 2).await.lost;
        found.retain(|topic, _| !lost_again.contains(*topic));
        Result::<_>::Ok((tables, found))
    };
    let (tables, backfilled) = match tokio::time::timeout(limit, Box::pin(read)).await {
        Ok(Ok(found)) => found,
        _ => (config.entries().cloned().collect(), BTreeMap::new()),
    };
    let describe = |topic: &String| {
        let done = backfilled.get(topic).map_or(&[][..], Vec::as_slice);
        describe_after(&tables, topic, done)
    };
    topics.iter().map(describe).collect()
}

/// Describes the loss, given the names of the tables that were `backfilled` since.
fn describe_after(tables: &[TableConfig], topic: &str, backfilled: &[String]) -> Diagnostic {
    let is_affected = |table: &&TableConfig| table.prefix.is_none() && publishes_to(table, topic);
    let affected = tables.iter().filter(is_affected).map(|table| table.name());
    let (done, left): (Vec<_>, Vec<_>) = affected.partition(|name| backfilled.contains(name));
    let (remedies, condition) = if has_dead_letters(tables, topic) {
        let lead = "a plain backfill omits dead letters, so their outbox rows are the last copy: list them with";
        let list = Step::with(lead, Command::tailer("parked"));
        (
            vec![list.followed_by(" and save those that you need")],
            "after that",
        )
    } else if !left.is_empty() {
        (
            backfill_steps(&left),
            "once verify finds the events, or if you do not need them",
        )
    } else if !done.is_empty() {
        let lead = "the backfill is complete; to check that Kafka has the events, run";
        (
            vec![Step::with(lead, Command::tailer("verify"))],
            "if no event is missing",
        )
    } else {
        let emit = "if you need the events, have the application emit them again";
        (vec![Step::new(emit)], "after that")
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
    Destructive::AcceptLostTopic(topic).suggest(diagnostic.with_steps(remedies), condition)
}

/// Returns the steps that republish the rows of these tables, and no others.
fn backfill_steps(tables: &[String]) -> Vec<Step> {
    let step = |lead, table: &str| {
        Step::with(lead, Command::tailer("backfill").option("--table", table)).giving_up(
            "puts the table's rows behind newer events, repeats those that Kafka has, and can roll back the keys of a compacted topic",
        )
    };
    // The name of a pattern selects no table.
    if tables.len() > BACKFILL_STEPS_MAX || tables.iter().any(|name| name.contains('*')) {
        let lead = "if you need the events, republish each table that publishes to this topic with";
        return vec![step(lead, "TABLE")];
    }
    let lead = "if you need the events, republish them with";
    tables.iter().map(|table| step(lead, table)).collect()
}

/// Stores new losses and acknowledged offsets. Losses are written first, so that a crash cannot
/// leave only the lower offset.
pub(crate) async fn store(client: &impl Query, slot: &str, new: &UnstoredOffsets) -> Result<()> {
    let lost = Vec::from_iter(new.lost.keys().map(String::as_str));
    record_losses(client, slot, &lost).await?;
    marks::store_ends(client, slot, &new.ends).await
}

/// Dates an earlier loss anew, because [`backfilled_tables`] needs the last one.
async fn record_losses(client: &impl Query, slot: &str, topics: &[&str]) -> Result<()> {
    if topics.is_empty() {
        return Ok(());
    }
    let sql = format!(
        "INSERT INTO outbox_tailer.lost_topic (slot, topic) SELECT $1, unnest($2::text[])
         ON CONFLICT (slot, topic) DO UPDATE SET {DATE_ANEW}"
    );
    client.write(RECORD, &sql, &[&slot, &topics]).await?;
    marks::delete(client, slot, Some(topics)).await
}

async fn delete_losses(client: &impl Query, slot: &str, topics: &[&str]) -> Result<()> {
    let sql = "DELETE FROM outbox_tailer.lost_topic WHERE slot = $1 AND topic = ANY ($2)";
    client.write(RECORD, sql, &[&slot, &topics]).await
}

/// Returns the tables of which a backfill of all rows has finished since a loss of the topic was last
/// recorded.
pub(crate) async fn backfilled_tables(
    client: &impl Query,
    slot: &str,
    topic: &str,
) -> Result<Vec<String>> {
    let sql = with_keys!(BackfillDetail { selection }, BackfillSelection { tables, topic } =>
        "SELECT DISTINCT jsonb_array_elements_text(detail->'{selection}'->'{tables}')
         FROM outbox_tailer.backfill b JOIN outbox_tailer.audit USING (id) JOIN outbox_tailer.lost_topic l ON l.slot = b.slot
         WHERE b.slot = $1 AND l.topic = $2 AND is_done AND {finished} > {lost}
           AND coalesce(detail->'{selection}'->>'{topic}', $2) = $2
           AND NOT EXISTS (SELECT FROM jsonb_each(detail->'{selection}') criterion
                           WHERE criterion.key NOT IN ('{tables}', '{topic}') AND criterion.value::text NOT IN ('null', '[]', 'false'))
         ORDER BY 1",
        finished = dating::exact("b"),
        lost = dating::latest("l"),
    );
    let what = "read the finished backfills";
    client.rows(what, &sql, &[&slot, &topic]).await
}

/// Deletes the recorded loss and the last records of a topic, and its stored offsets unless
/// `keep_mark` says that they belong to the current topic. The caller must write the audit record.
pub(crate) async fn accept(
    client: &impl Query,
    slot: &str,
    topic: &str,
    keep_mark: bool,
) -> Result<()> {
    if keep_mark {
        marks::delete_last_records(client, slot, topic).await?;
    } else {
        marks::delete(client, slot, Some(&[topic])).await?;
    }
    delete_losses(client, slot, &[topic]).await
}

/// Forgets the offsets and losses of topics whose events are all about to be published again.
pub(crate) async fn forget(
    client: &impl Query,
    slot: &str,
    topics: BTreeSet<String>,
) -> Result<()> {
    let names = Vec::from_iter(topics.iter().map(String::as_str));
    marks::delete(client, slot, Some(&names)).await?;
    delete_losses(client, slot, &names).await
}

/// Deletes the stored offsets and last records of all topics, because those of another Kafka
/// cluster cannot be compared with them.
pub(crate) async fn delete_offsets(client: &impl Query, slot: &str) -> Result<()> {
    marks::delete(client, slot, None).await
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
