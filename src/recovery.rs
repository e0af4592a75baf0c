//! Replaces a lost replication slot, or creates the first one after a poller has stopped, and first
//! publishes the events that Kafka lacks.
//!
//! This is possible because the outbox table still has the rows. There are three steps:
//!
//! 1. Publish the stored rows that are not known to be in Kafka, key by key and in order. This can
//!    take long, so no new slot retains WAL yet.
//! 2. Create a temporary slot with an exported snapshot, and publish the snapshot's rows that were
//!    committed since step 1. The slot will stream all rows that are not in the snapshot.
//! 3. Check that the snapshot has the row of every event in the old slot. Drop that slot, give its
//!    name to the new one, and write the new position in one transaction.
//!
//! The worker stays halted until step 3 ends: first for the original cause, then because the slot
//! is missing, then because the slot is ahead of the position. A killed run leaves events in the
//! topics, where the next run finds them, and staged quarantined events, which it discards. Each key
//! keeps its order, because every run publishes in order and skips only events that are already in
//! the topic. Records from a history that the database has lost do not count: see
//! [`crate::core::fork`].
//!
//! With `recover.automatic`, a worker takes the same steps, unless [`crate::core::recovery`] leaves
//! the decision to an operator.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde_json::json;
use tokio_postgres::{Client, IsolationLevel, Transaction, TransactionBuilder};

use crate::config::{Config, qualified};
use crate::core::recovery::Decline;
use crate::core::start_check::System;
use crate::core::{Diagnostic, Lsn};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::witness::record_move;
use crate::kafka::{self, ClusterMetadata};
use crate::outbox::fingerprints::Fingerprinter;
use crate::outbox::publisher::{Publisher, producer};
use crate::outbox::reading::{self, disable_timeouts};
use crate::outbox::rows::StoredTable;
use crate::outbox::unproven::PassedWatermark;
use crate::output::note;
use crate::postgres::catalog::descriptor::{Descriptor, check_table_kinds};
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::catalog::tables::tables;
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::{self, replication, sql_error};
use crate::recovery::decline::declined;
use crate::recovery::deliveries::Deliveries;
use crate::recovery::messages::LostMessages;
use crate::recovery::skips::Skips;
use crate::setup::first_position::create_position_row;
use crate::signals::interruptible;
use crate::state::audit::AuditAction;
use crate::state::context::Context;
use crate::state::forks::Forks;
use crate::state::ownership;
use crate::state::position::{self, Seal};
use crate::state::quarantine;
use crate::state::standing::Standing;

mod automatic;
mod avro_keys;
mod candidates;
mod checks;
mod context;
mod decline;
mod deliveries;
mod evidence;
mod history;
mod messages;
mod missing;
mod old_slot;
mod options;
mod publish;
mod report;
mod sightings;
mod skips;
mod topics;

pub(crate) use automatic::AdmittedRecovery;
pub(crate) use context::RecoveryContext;
pub(crate) use options::RecoverOptions;
pub(crate) use report::RecoveryReport;

/// The rows that a stopped poller has not published.
pub(crate) struct PollerBacklog {
    /// An SQL condition that selects the rows.
    pub condition: String,
    /// None of the rows was published before this time.
    pub since: SystemTime,
    /// The epoch for the new position row, greater than any in the witness record.
    pub epoch: i64,
}

/// Publishes the backlog of a stopped poller, then creates the first slot and position row.
pub(crate) async fn start_after_poller(
    init: &mut Context<'_>,
    backlog: PollerBacklog,
) -> Result<()> {
    let args = &RecoverOptions {
        wait: init.wait.as_secs(),
        ..RecoverOptions::default()
    };
    // This text is stored in the audit record and is not printed.
    let why = Error::transient("what the poller has not published yet comes first");
    let context = RecoveryContext {
        row: None,
        witness: None,
        cause: Some(why),
        position: None,
        is_slot_intact: false,
        automatic: None,
    };
    run_recovery(init, args, &context, Some(backlog), false).await
}

/// Publishes the missing events, then replaces the slot and the position row so that the worker can
/// resume.
///
/// It is safe to call again after any error. A usage error means that the operator must decide
/// something first. If the gap can have logical decoding messages, the result is never `Ok`.
pub(crate) async fn run_recovery(
    init: &mut Context<'_>,
    args: &RecoverOptions,
    context: &RecoveryContext,
    backlog: Option<PollerBacklog>,
    includes_bypassed: bool,
) -> Result<()> {
    let report = replace_slot(init, args, context, backlog, includes_bypassed).await?;
    report.print(args)?;
    let lost = report.lost_messages;
    lost.map_or(Ok(()), |lost| Err(lost.incomplete(args.dry_run)))
}

async fn replace_slot(
    init: &mut Context<'_>,
    args: &RecoverOptions,
    context: &RecoveryContext,
    backlog: Option<PollerBacklog>,
    includes_bypassed: bool,
) -> Result<RecoveryReport> {
    let config = init.config;
    let now = init.describe().await?;
    check_table_kinds(&now)?;
    if (now.publication.is_some() || now.filtered)
        && let Some(problem) = now.problem_message(&config.postgres.publication)
    {
        return Err(Error::usage(problem));
    }
    context.check_configured(&init.sql.client, &now).await?;
    context.check_publication(&init.sql.client, config).await?;
    // Before the first slot, there is no gap.
    let lost_messages = LostMessages::of(config, context).filter(|_| backlog.is_none());
    if let Some(lost) = &lost_messages
        && !(args.abandon_messages || args.dry_run)
    {
        return Err(lost.refusal(context));
    }
    let mut recovery = Recovery::prepare(&init.sql.client, config, args, context, &now).await?;
    recovery.report.lost_messages = lost_messages;
    (recovery.backlog, recovery.includes_bypassed) = (backlog, includes_bypassed);
    for table in &recovery.report.dropped_tables {
        tracing::warn!(
            table,
            "an outbox table was dropped; any of its events that were not published yet cannot be recovered"
        );
    }
    let mut reader = postgres::connect(&config.postgres).await?;
    // This only fails early. The check that allows dropping the slot comes last.
    let transaction = (reader.client.transaction().await).map_err(reading::unreadable)?;
    match recovery
        .check_old_slot(&transaction, &now, context, None)
        .await?
    {
        Err(deleted) if !recovery.is_automatic => return Err(Error::usage(deleted)),
        checked => recovery.deleted_from_slot = checked.err(),
    }
    transaction.rollback().await.map_err(reading::unreadable)?;

    interruptible(recovery.find_forks(&init.sql, context)).await?;
    let transaction = repeatable_read(&mut reader.client)
        .start()
        .await
        .map_err(reading::unreadable)?;
    disable_timeouts(&transaction).await?;
    // This runs first, because a key or an id that is not UTF-8 would make the other reads fail.
    interruptible(recovery.check_encoding()).await?;
    interruptible(recovery.find_missing(&transaction)).await?;
    if context.automatic.is_none() {
        interruptible(recovery.check_order(&transaction)).await?;
    }
    let is_other_identity = context
        .cause
        .as_ref()
        .is_some_and(|why| why.kind == ErrorKind::Refusal(Refusal::Identity));
    interruptible(recovery.report_reused_ids(&init.sql.client, is_other_identity)).await?;
    if args.dry_run {
        recovery.check_publishable()?;
        return Ok(recovery.report);
    }
    if let Some(run) = context.automatic {
        recovery.distrust_order();
        interruptible(recovery.approve_start(&init.sql.client, &transaction, context, run)).await?;
    } else if recovery.backlog.is_some() {
        note("publishing the events that the poller has not published, before streaming starts");
    } else if let Some(why) = &context.cause {
        // The hint of this error would advise running `recover`.
        note(&format!("recovering: {}", why.cause()));
    }
    if recovery.publisher.quarantined().is_some() {
        quarantine::discard_earlier_recoveries(&init.sql.client, &config.postgres.slot).await?;
    }
    interruptible(recovery.store_forks(&init.sql.client)).await?;
    interruptible(recovery.publish(&transaction)).await?;
    transaction.rollback().await.map_err(reading::unreadable)?;

    if now.publication.is_none() {
        crate::setup::publication::create(init).await?;
    }
    let mut replication =
        replication::ReplicationSession::connect(&config.postgres, &init.sql.endpoint).await?;
    let temporary = crate::setup::new_slot::TemporarySlot::create(init, &mut replication).await?;
    let transaction = temporary
        .begin_in_snapshot(&mut reader.client, init.wait)
        .await?;
    let descriptor = position::describe(&transaction, config).await?;
    if let Some(problem) = descriptor.problem_message(&config.postgres.publication) {
        return Err(Error::usage(problem));
    }
    // The snapshot has been imported, so this command may end the transaction that exported it.
    let system = replication.identify_system().await?;
    let history = replication.timeline_history(system.timeline).await?;
    // Check the rows that were committed since the first pass.
    match context.automatic {
        Some(run) => interruptible(recovery.approve_rest(&transaction, run)).await?,
        None => interruptible(recovery.check_order(&transaction)).await?,
    }
    interruptible(recovery.publish(&transaction)).await?;
    let checked = recovery.check_old_slot(&transaction, &now, context, Some(temporary.point));
    let old_slot = checked.await?.map_err(|deleted| match context.automatic {
        Some(_) => declined(Decline::DeletedRows, Some(deleted)),
        None => Error::usage(deleted),
    })?;
    recovery.mark_bypassed_rows(&transaction).await?;
    transaction.commit().await.map_err(reading::unreadable)?;

    old_slot.drop_slot(&init.sql.client).await?;
    temporary.persist(init, &mut replication).await?;
    recovery.report.position = Some(temporary.point.to_string());
    let start = ResumePoint {
        system,
        history,
        descriptor,
        point: temporary.point,
    };
    recovery
        .write_position(&mut init.sql.client, context, start)
        .await?;
    Ok(recovery.report)
}

fn repeatable_read(client: &mut Client) -> TransactionBuilder<'_> {
    client
        .build_transaction()
        .isolation_level(IsolationLevel::RepeatableRead)
}

/// The server and the LSN at which streaming resumes.
struct ResumePoint {
    system: System,
    history: Vec<(u32, Lsn)>,
    descriptor: Descriptor,
    point: Lsn,
}

struct Recovery<'a> {
    config: &'a Config,
    args: &'a RecoverOptions,
    tables: Vec<StoredTable>,
    /// For each table, how to recognize its events in a topic.
    labels: Vec<Fingerprinter>,
    passed: Option<PassedWatermark>,
    /// Set only for the first start after a poller.
    backlog: Option<PollerBacklog>,
    /// Whether to publish pending poller-owned rows too. After a completed cutover, such rows have
    /// bypassed the cutover trigger and no poller will deliver them.
    includes_bypassed: bool,
    /// The handover seal. A complete seal proves that the rows stored at that time were published.
    seal: Option<Seal>,
    forks: Forks,
    /// Whether Kafka has events that the position row does not show as published.
    is_witness_ahead: bool,
    events: Deliveries,
    skips: Skips<'a>,
    /// The topics to which the unproven events are routed.
    topics: BTreeSet<String>,
    publisher: Publisher,
    /// The keys, with their table OID, of which an event was published after a later one.
    keys_out_of_order: BTreeSet<(u32, Vec<u8>)>,
    /// `None` if the database stores UTF-8.
    encoding: Option<Utf8Converter>,
    /// The unpublishable events that `on_poison` does not quarantine, by the name that `--skip`
    /// takes.
    unpublishable: BTreeMap<String, Error>,
    cluster: String,
    /// The partition count that the partitioner has used so far, by topic.
    recorded_partitions: BTreeMap<String, i32>,
    placement: BTreeMap<String, i32>,
    report: RecoveryReport,
    /// Whether a worker recovers by itself. It collects the next two problems instead of failing.
    is_automatic: bool,
    /// The message that the slot has events whose rows were deleted.
    deleted_from_slot: Option<Diagnostic>,
    /// The message that it is unknown whether some events were published.
    uncertain: Option<String>,
}

impl<'a> Recovery<'a> {
    async fn prepare(
        client: &Client,
        config: &'a Config,
        args: &'a RecoverOptions,
        context: &RecoveryContext,
        now: &Descriptor,
    ) -> Result<Self> {
        let slot = &config.postgres.slot;
        if let Some(row) = &context.row {
            row.check_partitioner(config)?;
        }
        let (producer, facts) = producer(config, client, "").await?;
        let recorded = context
            .row
            .as_ref()
            .map(|row| (row.kafka_cluster.as_deref(), row.partitions.clone()));
        let (cluster, partitions) = recorded.unwrap_or_default();
        let placement = kafka::check_partition_counts(cluster, &partitions, &facts)?;
        let bound = tables(
            client,
            config,
            now,
            &facts,
            &placement,
            producer.max_message_bytes,
        )
        .await?;
        let filters = RowFilters::read(client, &[&config.postgres.publication]).await?;
        let mut stored = Vec::new();
        for (table, bound) in config.tables.iter().zip(&bound.tables) {
            stored.push(
                StoredTable::read(client, slot, table, bound.oid)
                    .await?
                    .with_row_filters(&filters),
            );
        }
        let passed = match context.position {
            Some(position) => {
                PassedWatermark::find(client, slot, position, context.unproven_relations(now))
                    .await?
            }
            None => None,
        };
        let ClusterMetadata { cluster, .. } = facts;
        let sources = bound.tables.iter().zip(&stored);
        let labels = sources
            .map(|(source, table)| Fingerprinter::new(source, table))
            .collect();
        let mut publisher = Publisher::new(config, bound, producer, args.rate);
        if quarantine::table_exists(client).await? {
            publisher.apply_on_poison().await?;
        }
        Ok(Recovery {
            labels,
            tables: stored,
            passed,
            backlog: None,
            includes_bypassed: false,
            seal: context.row.as_ref().and_then(|row| row.seal.clone()),
            forks: Forks::default(),
            is_witness_ahead: false,
            events: Deliveries::default(),
            skips: Skips::new(&args.skip, config.tables.len()),
            topics: BTreeSet::new(),
            publisher,
            keys_out_of_order: BTreeSet::new(),
            encoding: None,
            unpublishable: BTreeMap::new(),
            cluster,
            recorded_partitions: partitions,
            placement,
            report: RecoveryReport {
                dry_run: args.dry_run,
                slot: slot.clone(),
                dropped_tables: config.matches.dropped_names(),
                ..RecoveryReport::default()
            },
            is_automatic: context.automatic.is_some(),
            deleted_from_slot: None,
            uncertain: None,
            config,
            args,
        })
    }

    /// Marks the rows that bypassed the cutover trigger as delivered.
    ///
    /// This must run in the transaction whose snapshot was published, so that it marks no later
    /// row. The worker halts at those.
    async fn mark_bypassed_rows(&self, transaction: &Transaction<'_>) -> Result<()> {
        let columns = self
            .tables
            .iter()
            .zip(&self.config.tables)
            .filter(|_| self.includes_bypassed);
        for (stored, table) in columns {
            let Some(column) = &stored.standings.owner_column else {
                continue;
            };
            let table = qualified(table);
            let name = column.quoted();
            let pending = column.is_pending();
            // The subquery selects the rows that were published, which excludes those of other
            // slots.
            let is_owed =
                (stored.standings).any("false", |standing| standing != Standing::NotStreamed);
            let mark = format!(
                "UPDATE {table} SET {name} = now() WHERE (tableoid, ctid) IN
                   (SELECT r.tableoid, r.ctid FROM {} WHERE {pending} AND {is_owed})",
                stored.from
            );
            let marked = transaction.execute(&mark, &[]).await;
            marked.map_err(|e| sql_error("could not update the ownership column of the rows that bypassed the cutover trigger", e))?;
        }
        Ok(())
    }

    /// Writes the new position row and the audit records in one transaction. The worker resumes
    /// once that commits.
    async fn write_position(
        &self,
        client: &mut Client,
        context: &RecoveryContext,
        start: ResumePoint,
    ) -> Result<()> {
        let slot = &self.config.postgres.slot;
        let failed = |e| sql_error("could not write the position row", e);
        let ResumePoint {
            system,
            history,
            descriptor,
            point,
        } = start;
        let transaction = client.transaction().await.map_err(failed)?;
        // A worker might have tried to start, and raised the epoch, during the recovery.
        let row = position::read(&transaction, slot).await?;
        let epochs = [row.as_ref(), context.row.as_ref()].map(|row| row.map(|row| row.epoch));
        let epochs = epochs
            .into_iter()
            .chain([context.witness.as_ref().map(|witness| witness.epoch)]);
        let first = self.backlog.as_ref().map_or(0, |behind| behind.epoch);
        let epoch = epochs.flatten().max().map_or(first, |epoch| epoch + 1);
        if self.backlog.is_some() {
            ownership::delete_returned(&transaction, slot).await?;
        }
        let kept = context.row.as_ref().filter(|_| self.is_automatic);
        if kept.is_none() {
            position::delete(&transaction, slot).await.map_err(failed)?;
        }
        if let Some(row) = kept {
            // On the same database the watermarks stay valid, and the next recovery needs them.
            let moved =
                position::skip_gap(&transaction, slot, row, point, system.timeline, &descriptor);
            if !moved.await.map_err(failed)? {
                return Err(Error::transient(
                    "another worker or a command changed the position row during the recovery",
                ));
            }
        } else if self.args.accept_identity {
            if let Some(row) = context.row.as_ref().filter(|row| row.seal.is_some()) {
                record_move(
                    self.config,
                    &row.system_identifier,
                    &system.identifier,
                    epoch,
                )
                .await;
            }
            // The witness record might be ahead of this server's history, so it is overwritten too.
            create_position_row(
                self.config,
                &transaction,
                &system,
                history,
                &descriptor,
                point,
                epoch,
            )
            .await?;
        } else {
            // The witness record is older. The worker updates it before it confirms anything to the
            // slot.
            position::insert(
                &transaction,
                self.config,
                &system,
                &descriptor,
                point,
                epoch,
            )
            .await?;
        }
        position::record_kafka(&transaction, slot, &self.cluster, &self.partition_counts()).await?;
        let mut descriptor = self.traced(context, descriptor);
        if let Some(row) = &context.row {
            // Their parked events can still be retried, and the worker then forgets them.
            descriptor.keep_from(&row.descriptor, |name| self.config.is_dropped(name));
        }
        position::accept(&transaction, slot, &descriptor)
            .await
            .map_err(failed)?;
        // On another server, an OID might be that of an unrelated table.
        if let Some(row) = &context.row
            && !self.config.patterns.is_empty()
            && row.system_identifier == system.identifier
        {
            position::keep_former_partitions(&transaction, slot, &row.descriptor)
                .await
                .map_err(failed)?;
        }
        if let Some(quarantined) = self.publisher.quarantined() {
            quarantined.commit_with(&transaction, slot).await?;
        }
        for detail in self.skips.audit_records() {
            AuditAction::Skip
                .record(&transaction, slot, &detail)
                .await?;
        }
        let detail = json!({
            "position": point.to_string(),
            "position_before": context.row.as_ref().map(|row| row.confirmed.to_string()),
            "why": context.cause.as_ref().map(Error::line),
            "published": self.report.published,
            "expired_events": self.report.expired_events,
            "dropped_tables": self.report.dropped_tables,
            "lost_messages": self.report.lost_messages,
            "automatic": self.is_automatic,
            "missing": self.report.missing.iter().take(1000).collect::<Vec<_>>(),
        });
        AuditAction::Recover
            .record(&transaction, slot, &detail)
            .await?;
        transaction.commit().await.map_err(failed)
    }

    /// Returns the partition count of each topic, including the topics that this run discovered, so
    /// that no key changes partition.
    fn partition_counts(&self) -> BTreeMap<String, i32> {
        let all = [
            &self.recorded_partitions,
            &self.placement,
            self.publisher.partition_counts(),
        ];
        all.into_iter()
            .flatten()
            .map(|(topic, partitions)| (topic.clone(), *partitions))
            .collect()
    }

    /// Returns the publication definition to store, in which a partition that was not traced stays
    /// so.
    ///
    /// A watermark proves nothing about rows that a partition held before it was attached.
    fn traced(&self, context: &RecoveryContext, descriptor: Descriptor) -> Descriptor {
        let mut descriptor = descriptor.with_partitions_traced();
        if self.passed.is_some() {
            for (name, leaf) in &mut descriptor.leaves {
                leaf.traced = context
                    .row
                    .as_ref()
                    .is_some_and(|row| row.traces(name, leaf));
            }
        }
        descriptor
    }
}
