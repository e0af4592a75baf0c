//! One attempt to prune every outbox table. What stops one table or partition does not stop the others.

use std::collections::BTreeSet;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use super::floors::Floors;
use super::limits::{Done, PruneLimits, PruneReport};
use super::rules::{RuleContext, Stream, TableRules};
use super::{heap, wraparound};
use crate::config::{Config, TableConfig};
use crate::core::Diagnostic;
use crate::error::{Destructive, Error, ErrorKind, Result};
use crate::kafka::reading::offsets::ComparedTopics;
use crate::output::{Waiter, note};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters::STATISTICS_DELAY;
use crate::postgres::xid::FullXid;
use crate::postgres::{self, Query};
use crate::state::privileges;
use crate::state::rows::acknowledged::{DeliveryProof, SlotState};
use crate::state::rows::pruning::KeepReason;
use crate::state::rows::verification::{self, VerifiedTable};
use crate::state::rows::watermark::Watermark;
use crate::state::slot::{diagnosis, position};
use crate::state::undelivered::lost_topics::{self, TopicNotes, publishes_to};
use crate::state::undelivered::{expired, unverified};
use crate::verification::pass::run_until;

/// The lock timeout for deletes. Rows that another session has locked are left for the next pass.
const ROW_LOCK_TIMEOUT: &str = "2s";
/// The timeout for verifying with Kafka that the topics still have their events.
const KAFKA_LIMIT: Duration = Duration::from_secs(20);
/// A failure is cut here, so that the stored result still has its remedies.
const FAILURE_CHARACTERS: usize = 200;
/// The key of the advisory lock that a pass holds while it deletes rows.
pub(crate) const LOCK_KEY: &str = "hashtextextended('outbox-tailer prune', 0)";

/// Who prunes. The worker's verifier runs its passes, and the command runs one itself.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pruner {
    Worker,
    Command,
}

/// Opens a connection with no statement timeout, for scans of large tables, and a short lock
/// timeout.
pub(crate) async fn connect(config: &Config) -> Result<postgres::SqlSession> {
    let sql = postgres::connect(&config.postgres).await?;
    let set = format!("SET statement_timeout = 0; SET lock_timeout = '{ROW_LOCK_TIMEOUT}'");
    sql.client
        .script("set statement_timeout and lock_timeout", &set)
        .await?;
    Ok(sql)
}

/// Prunes every outbox table once. Does nothing if the result would be that of the pass that is `done`.
pub(crate) async fn pass(
    config: &Config,
    client: &mut Client,
    limits: &PruneLimits,
    pruner: Pruner,
    done: Option<&Done>,
    floors: &mut Floors,
) -> Result<PruneReport> {
    let mut report = PruneReport {
        dry_run: limits.dry_run,
        retention: limits.retention,
        ..PruneReport::default()
    };
    if !limits.dry_run {
        // Wait briefly for the lock, because a process that has just exited can still hold it.
        let lock = &format!("SELECT pg_advisory_lock({LOCK_KEY})");
        match client
            .run("acquire the advisory lock for pruning", lock, &[])
            .await
        {
            Err(e) if e.sqlstate() == Some(SqlState::LOCK_NOT_AVAILABLE.code()) => {
                return Err(Error::new(
                    ErrorKind::Standby,
                    "another prune or a backfill is running in this database",
                ));
            }
            locked => locked?,
        };
    }
    let own = SlotState::find(client, &config.postgres.slot).await?;
    report.expired_events = expired::total(client, &own.slot).await?;
    let proof = DeliveryProof::new(client, std::slice::from_ref(&own), limits.retention).await?;
    let watermark = proof.map(|proof| proof.watermark);
    let counted_at = Instant::now() + STATISTICS_DELAY.saturating_sub(limits.retention);
    let mut slots = Slots::read(client, own, &mut report).await?;
    let done = done.filter(|done| watermark.as_ref().is_some_and(|it| it.xid == done.xid));
    let Some(watermark) = watermark.filter(|_| done.is_none_or(|done| done.inputs.is_some()))
    else {
        return report.failure.take().map_or(Ok(report), Err);
    };
    if pruner == Pruner::Worker {
        report.inputs = slots.inputs(client, &watermark, limits.retention).await?;
    }
    if done.is_some_and(|done| done.inputs.as_ref() == Some(&report.inputs)) {
        return report.failure.take().map_or(Ok(report), Err);
    }
    report.before = Some(watermark.taken_at.clone());
    report.xid = watermark.xid;
    report.wraparound =
        wraparound::check(&*client, &config.postgres.slot, limits.retention).await?;
    let now = position::describe(client, config).await?;
    let own = &slots.streams[0].state;
    if let Some(problem) = diagnosis::publication(config, &own.row, &now).pop() {
        return Err(problem.error());
    }
    let has_kafka = slots.find_lost_topics(config, client).await?;
    let needs_pass = pruner == Pruner::Command
        && config.prune.verify
        && !slots.is_verified(config, client, &watermark).await?;
    let mut failed_pass = None;
    if needs_pass && !limits.dry_run {
        let passed = match has_kafka {
            true => Box::pin(run_until(config, &watermark, limits.retention)).await,
            false => Err(Error::transient("Kafka did not answer")),
        };
        failed_pass = passed.err().map(|e| e.diagnostic());
        slots.streams[0].verification = verification::read(client, &config.postgres.slot).await?;
    }
    report.assumes_pass = needs_pass && limits.dry_run;

    // Concurrent changes cannot invalidate the rules: any row added to these tables later is newer
    // than the watermark.
    let context = RuleContext {
        config,
        now: &now,
        watermark: &watermark,
        retention: limits.retention,
        counted_at,
        assumes_pass: report.assumes_pass,
    };
    let mut tables = Vec::new();
    for table in &config.tables {
        match slots.rules(client, &context, table).await {
            Ok(rules) => tables.extend(rules),
            Err(e) => report.fail(e),
        }
    }
    let heaps = tables.iter().flat_map(|rules| &rules.heaps);
    floors.retain(&heaps.map(|heap| heap.oid).collect());
    for rules in &tables {
        report.scan_time += rules.scan_time;
        for (_, why) in &rules.blocks {
            report.warn(&rules.table.name(), why);
            report.is_provisional = true;
        }
        for slot in rules.others_with_incomparable_rows() {
            let why = format!(
                "replication slot {slot} cannot compare some rows; release those with its configuration"
            );
            report.warn(&rules.table.name(), why);
        }
        for heap in &rules.heaps {
            if report.rows < limits.rows_max
                && let Err(e) = heap::prune(
                    client,
                    &config.postgres.slot,
                    rules,
                    heap,
                    limits,
                    floors,
                    &mut report,
                )
                .await
            {
                report.fail(e);
            }
        }
    }
    if report.keeps(KeepReason::AwaitingVerification) {
        let cause = match failed_pass {
            None => slots.obstacle(client).await?,
            failed => failed,
        };
        report.obstacle = cause.map(verification::or_prune_without_proof);
    }
    Ok(report)
}

/// The slots that stream the configured tables.
struct Slots {
    /// The usable ones, starting with the configured slot.
    streams: Vec<Stream>,
    /// The name and the tables of each slot that is missing, has a gap or has halted.
    unusable: Vec<(String, Descriptor)>,
    /// The topics that have lost events, for each of `streams`.
    lost: Vec<BTreeSet<String>>,
}

impl Slots {
    async fn read(client: &Client, own: SlotState, report: &mut PruneReport) -> Result<Self> {
        let others = own.others(client).await?;
        let mut states = vec![own];
        let mut unusable = Vec::new();
        for (name, row) in others {
            report.expired_events += expired::total(client, &name).await?;
            match SlotState::find(client, &name).await {
                Ok(state) => states.push(state),
                Err(e) => {
                    report.fail(e);
                    unusable.push((name, row.descriptor));
                }
            }
        }
        let mut streams = Vec::new();
        for state in states {
            streams.push(Stream {
                verification: verification::read(client, &state.slot).await?,
                state,
            });
        }
        Ok(Slots {
            streams,
            unusable,
            lost: Vec::new(),
        })
    }

    /// Returns whether a pass of the configured slot could prove no further row before the watermark.
    async fn is_verified(
        &self,
        config: &Config,
        client: &Client,
        watermark: &Watermark,
    ) -> Result<bool> {
        let own = &self.streams[0];
        let stored = own.verification.as_ref();
        let Some(stored) = stored.filter(|_| own.verified_before() >= watermark.xid) else {
            return Ok(false);
        };
        for table in &config.tables {
            let oid = own.state.row.table_oid(&table.name())?;
            let mut present = VerifiedTable::of(client, table, oid).await?;
            present.inherit(stored.cursor.table(&present), FullXid::MAX);
            if present.has_backlog()
                || unverified::has_entries(client, &own.state.slot, oid).await?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Describes everything that can let more rows before the watermark be deleted, or changes why they are not.
    /// Passes and other slots do not, once they have come that far.
    async fn inputs(
        &self,
        client: &Client,
        watermark: &Watermark,
        retention: Duration,
    ) -> Result<String> {
        let mut inputs = vec![json!(unverified::version(client).await?)];
        for (index, stream) in self.streams.iter().enumerate() {
            let tables = stream
                .verification
                .iter()
                .flat_map(|row| &row.cursor.tables);
            let covered = tables.map(|table| json!([table.heaps, table.incomparable]));
            inputs.extend(covered);
            inputs.push(json!(stream.verified_before().min(watermark.xid)));
            if index > 0 {
                let proof =
                    DeliveryProof::new(client, std::slice::from_ref(&stream.state), retention)
                        .await?;
                inputs.push(json!(
                    proof.map(|proof| proof.watermark.xid.min(watermark.xid))
                ));
            }
        }
        let is_waiting = |stream: &Stream| stream.verified_before() < watermark.xid;
        if self.streams.iter().any(is_waiting) {
            inputs.push(json!(self.obstacle(client).await?.map(|it| it.to_string())));
        }
        Ok(json!(inputs).to_string())
    }

    /// Returns why passes do not reach the rows that wait for them, unless they are merely not due yet.
    async fn obstacle(&self, client: &Client) -> Result<Option<Diagnostic>> {
        let own = &self.streams[0];
        if let Some(other) = verification::slot_without_passes(client, &own.state.slot).await? {
            return Ok(Some(verification::describe_slot_without_passes(&other)));
        }
        if let Err(e) = privileges::require_to_verify(client).await {
            return Ok(Some(e.diagnostic()));
        }
        Ok(self.streams.iter().find_map(|stream| {
            let failure = stream.verification.as_ref()?.status.failure.as_ref()?;
            let failure = String::from_iter(failure.chars().take(FAILURE_CHARACTERS));
            let slot = &stream.state.slot;
            Some(format!("the pass of replication slot {slot} is not complete: {failure}").into())
        }))
    }

    /// Finds the topics that have lost events, and returns whether Kafka has answered for any of the others.
    ///
    /// Kafka is asked because no worker may have run since the loss. If it does not answer, the recorded losses decide.
    async fn find_lost_topics(&mut self, config: &Config, client: &Client) -> Result<bool> {
        let mut has_kafka = true;
        let mut waiting = Waiter::new(KAFKA_LIMIT);
        let own = &self.streams[0].state;
        for Stream { state, .. } in &self.streams {
            let mut notes = match state.slot == own.slot {
                true => TopicNotes::read(client, config, &state.slot).await?,
                false => TopicNotes::read_all(client, &state.slot).await?,
            };
            if state.row.kafka_cluster != own.row.kafka_cluster {
                notes.marks.clear(); // this configuration names other brokers
            }
            let ComparedTopics { lost, unknown } = loop {
                let compared = notes.clone().compare(config, KAFKA_LIMIT).await;
                // A topic that was just recreated has no leader yet.
                if compared.unknown.is_empty() || waiting.has_timed_out() {
                    break compared;
                }
                waiting.note_once("", || {
                    "waiting for Kafka to return the topics' offsets".into()
                });
                sleep(Duration::from_millis(500)).await;
            };
            if let Some(topic) = unknown.first() {
                note(&format!(
                    "could not verify with Kafka that topic {topic} still has its events; no loss is recorded, so its proven rows are pruned"
                ));
                has_kafka &= state.slot != own.slot || unknown.len() < notes.marks.len();
            }
            self.lost.push(lost);
        }
        Ok(has_kafka)
    }

    /// Returns the rules for one table, which only the slots that stream it can restrict.
    async fn rules<'a>(
        &self,
        client: &Client,
        context: &RuleContext<'_>,
        table: &'a TableConfig,
    ) -> Result<Option<TableRules<'a>>> {
        let oid = context
            .now
            .table(&table.name())
            .map_or(0, |table| table.oid);
        let has_table = |tables: &Descriptor| tables.by_oid(oid).is_some();
        let mut streams = vec![&self.streams[0]];
        let mut blocks = Vec::new();
        for topic in self.lost[0]
            .iter()
            .filter(|topic| publishes_to(table, topic))
        {
            let why = lost_topics::describe(std::slice::from_ref(table), topic);
            blocks.push((KeepReason::LostTopic, why.to_string()));
        }
        for (stream, lost) in self.streams.iter().zip(&self.lost).skip(1) {
            if has_table(&stream.state.row.descriptor) {
                streams.push(stream);
                // Only the other slot's configuration knows which of its tables publish to the topic.
                for topic in lost {
                    let why = describe_other_loss(topic, &stream.state.slot);
                    blocks.push((KeepReason::LostTopic, why.to_string()));
                }
            }
        }
        for (slot, _) in self.unusable.iter().filter(|(_, tables)| has_table(tables)) {
            let why =
                format!("replication slot {slot} streams this table too, and cannot continue");
            blocks.push((KeepReason::OtherSlot, why));
        }
        let mut rules = TableRules::read(client, context, table, &streams).await?;
        if let Some(rules) = &mut rules {
            rules.blocks.splice(..0, blocks);
        }
        Ok(rules)
    }
}

fn describe_other_loss(topic: &str, slot: &str) -> Diagnostic {
    Diagnostic::new(format!(
        "topic {topic} has lost events of replication slot {slot}, which streams this table too"
    ))
    .with_hint("with that slot's configuration, republish them if they are needed")
    .with_step(Destructive::AcceptLostTopic(topic).step("after that, with the same configuration"))
}
