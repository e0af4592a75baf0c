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
//! With `recover.automatic`, a worker takes the same steps, unless [`crate::core::recovery`] or the
//! [`assessment`] leaves the decision to an operator.
//!
//! # Cost
//!
//! A recovery scans the table several times, and sorts the rows after the last watermark. It also looks for missing
//! revisions. That is cheap with a B-tree index that begins with the key and the revision, on the table or on each
//! partition. The key must have a built-in type. Without such an index, PostgreSQL sorts the whole table. It can
//! also do so if a revision is missing, to learn whether the application skips revisions.
//!
//! Step 2 sorts only the rows of the keys that have a new one. It sorts them all again if a checksum shows that the
//! older rows have changed since step 1, such as by an UPDATE or an attached partition.

use std::collections::HashSet;

use serde_json::json;
use tokio_postgres::Client;

use crate::core::recovery::Decline;
use crate::error::{Error, Refusal, Result};
use crate::kafka::producer::previous_prefix::PreviousPrefix;
use crate::kafka::witness::{EPOCHS, record_move};
use crate::outbox::reading::{
    DataFiles, READ_TABLE, Restarts, disable_timeouts, lock_tables, yield_to_migrations,
};
use crate::output::{Report, note};
use crate::postgres::catalog::descriptor::{Descriptor, check_table_kinds};
use crate::postgres::{CouldNot, repeatable_read};
use crate::setup::preconditions::refuse_new_partitioned;
use crate::setup::updates;
use crate::setup::{new_slot::TemporarySlot, position::create_position_row, publication};
use crate::signals::interruptible;
use crate::state::audit::{self, RecoverDetail};
use crate::state::context::Context;
use crate::state::rows::ownership;
use crate::state::slot::position;
use crate::state::slot::recovery::{delete_foreign_watermarks, move_not_streamed};
use crate::state::slot::updates::Intent;
use crate::state::undelivered::{self, not_streamed, quarantine};

mod assessment;
mod automatic;
mod baseline;
mod compaction;
mod deliveries;
mod evidence;
mod filters;
mod memory;
mod missing;
mod old_slot;
mod omissions;
mod partitions;
mod plan;
mod progress;
mod publish;
mod report;
mod reporter;
mod restarts;
mod rows;
mod sightings;
mod skips;
mod topics;
mod uncertain;
mod withheld;

use assessment::{Assessment, Doubt, declined};
use baseline::Baseline;
use evidence::Examination;
use progress::ProgressTracker;
use report::{AUDITED_GAPS, LostMessages};
use {publish::Republisher, rows::OutboxRows};

pub(crate) use automatic::AdmittedRecovery;
pub(crate) use omissions::UnprovenOptions;
pub(crate) use partitions::find_departed;
pub(crate) use plan::{PollerBacklog, RecoverOptions, RecoveryPlan};
pub(crate) use progress::{RecoveryPhase, RecoveryProgress};
pub(crate) use report::RecoveryReport;
pub(crate) use reporter::{ProgressReporter, running_recovery};

/// Publishes the backlog of a stopped poller, then creates the first slot and position row.
pub(crate) async fn start_after_poller(
    ctx: &mut Context<'_>,
    backlog: PollerBacklog,
) -> Result<()> {
    let mut plan = RecoveryPlan {
        // This text is stored in the audit record and is not printed.
        cause: Some(Error::transient(
            "what the poller has not published yet comes first",
        )),
        backlog: Some(backlog),
        ..RecoveryPlan::default()
    };
    plan.args.wait = ctx.wait.as_secs();
    run_recovery(ctx, &plan, ProgressReporter::local("backlog")).await
}

/// Publishes the missing events, then replaces the slot and the position row so that the worker can
/// resume.
///
/// It is safe to call again after any error. A usage error means that the operator must decide
/// something first. If the gap can have logical decoding messages, the result is never `Ok`.
pub(crate) async fn run_recovery(
    ctx: &mut Context<'_>,
    plan: &RecoveryPlan,
    reporter: ProgressReporter,
) -> Result<()> {
    let mut restarts = Restarts::default();
    let report = loop {
        match replace_slot(ctx, plan, &reporter.tracker).await {
            Ok(report) => break report,
            Err(error) => restarts.allow(error)?,
        }
    };
    drop(reporter);
    report.emit(plan.args.json)?;
    report
        .lost_messages
        .map_or(Ok(()), |lost| Err(lost.incomplete(plan.args.dry_run)))
}

async fn replace_slot(
    ctx: &mut Context<'_>,
    plan: &RecoveryPlan,
    progress: &ProgressTracker,
) -> Result<RecoveryReport> {
    let (config, client, args) = (ctx.config, ctx.client(), &plan.args);
    // A rewrite can change the columns and every row's `xmin`, so all steps must see the same files.
    let files = DataFiles::read(client, &config.tables).await?;
    let now = ctx.describe().await?;
    check_table_kinds(&now)?;
    refuse_new_partitioned(ctx).await?;
    if now.publication.is_some() || now.filtered {
        publication::require_suitable(&now, config)?;
    }
    plan.check_configured(ctx, &now).await?;
    updates::require(ctx, Intent::Recover).await?;
    let mut report = RecoveryReport {
        dry_run: args.dry_run,
        slot: ctx.slot_name().to_owned(),
        dropped_tables: config.matches.dropped_names(),
        // Before the first slot, there is no gap.
        lost_messages: LostMessages::of(config, plan).filter(|_| plan.backlog.is_none()),
        ..RecoveryReport::default()
    };
    if let Some(lost) = &report.lost_messages
        && !(args.abandon_messages || args.dry_run)
    {
        return Err(lost.refusal(plan));
    }
    let mut sender = Republisher::open(ctx, plan, &now).await?;
    let rows = &mut OutboxRows::read(ctx, plan, &now, &sender.publisher.sources, progress).await?;
    for (settings, table) in config.tables.iter().zip(&rows.tables) {
        // This only fails early.
        (args.unproven.precedes_bound(client, settings, table)).await?;
    }
    sender.publisher.apply_on_poison().await?;
    for table in &report.dropped_tables {
        tracing::warn!(
            table,
            "an outbox table was dropped; any of its events that were not published yet cannot be recovered"
        );
    }
    progress.enter(RecoveryPhase::Read);
    let mut reader = ctx.connect().await?;
    // This only fails early. The check that allows dropping the slot comes last.
    let transaction = reader.client.transaction().await.could_not(READ_TABLE)?;
    let mut assessment = Assessment::default();
    if let Err(deleted) = old_slot::check(rows, &transaction, &now, None).await? {
        if plan.automatic.is_none() {
            return Err(Error::usage(deleted));
        }
        assessment.add(Doubt::new(Decline::DeletedRows, deleted));
    }
    transaction.rollback().await.could_not(READ_TABLE)?;

    interruptible(async {
        if !args.dry_run {
            // This aborts any transaction that a killed worker or `recover` left open, so none can
            // commit after the topics are read.
            sender.publisher.fence().await?;
            if let Some(record) = &plan.witness
                && let Some(previous) = PreviousPrefix::of(&config.kafka, Some(record))
            {
                previous.fence(config, &record.system_identifier).await?;
            }
        }
        match plan.backlog {
            Some(_) => Ok(()), // this slot has published nothing yet
            None => rows.find_forks(ctx).await,
        }
    })
    .await?;
    let transaction = repeatable_read(&mut reader.client, READ_TABLE).await?;
    disable_timeouts(&transaction).await?;
    // This runs first, because a key or an id that is not UTF-8 would make the other reads fail.
    interruptible(sender.check_encoding(rows)).await?;
    files.check_unchanged(&interruptible(lock_tables(&transaction, &config.tables)).await?)?;
    let search = missing::find_missing(
        rows,
        client,
        &transaction,
        &now,
        &mut report,
        &mut assessment,
    );
    let omitted = interruptible(search).await?;
    if plan.automatic.is_some() {
        report.log_missing();
    }
    let search = yield_to_migrations(&transaction, rows.search_reused_ids(client));
    for found in interruptible(search).await? {
        if found.is_suspected()
            || found.incomplete.is_some()
            || plan.is_caused_by(Refusal::Identity)
        {
            report.reused_ids.push(found);
        }
    }
    progress.enter(RecoveryPhase::Order);
    let mut examination = Examination {
        rows,
        report: &report,
        transaction: &transaction,
        now: &now,
    };
    interruptible(examination.assess(client, &mut assessment)).await?;
    report.doubts = assessment;
    if args.dry_run {
        return sender.check_publishable().map(|()| report);
    }
    let moves_entries = rows.has_entries_of_replaced_table(&transaction).await?;
    if moves_entries || !omitted.is_empty() {
        not_streamed::require_writable(&transaction).await?;
    }
    if plan.backlog.is_some() {
        note("publishing the events that the poller has not published, before streaming starts");
    } else if let (Some(cause), None) = (&plan.cause, plan.automatic) {
        // The hint of this error would advise running `recover`.
        note(&format!("recovering: {}", cause.cause()));
    }
    if sender.publisher.quarantined().is_some() {
        quarantine::discard_earlier_recoveries(client, ctx.slot_name()).await?;
    }
    interruptible(rows.store_forks(client)).await?;
    interruptible(sender.publish(rows, client, &transaction, &mut report)).await?;
    let baseline = interruptible(Baseline::read(rows, &transaction)).await?;
    for table in rows.tables.iter().filter(|_| moves_entries) {
        if let Some(former) = plan.former_table(&now, &table.name) {
            move_not_streamed(&transaction, ctx.slot_name(), former, table.oid).await?;
        } else if let Some(entries) = rows.replaced_entries(&transaction, table).await? {
            // The copied rows are among the omitted ones, unless Kafka has them.
            entries.delete_for_rows(&transaction, &table.from).await?;
        }
    }
    rows.move_released(&transaction).await?;
    let record = omissions::record(&transaction, ctx.slot_name(), &rows.tables, &omitted);
    interruptible(record).await?;
    transaction.commit().await.could_not(READ_TABLE)?;

    progress.enter(RecoveryPhase::Slot);
    if now.publication.is_none() {
        publication::create(ctx, Intent::Recover).await?;
    }
    updates::adjust_for_recovery(ctx).await?;
    let mut temporary = TemporarySlot::create(ctx).await?;
    let transaction = temporary
        .begin_in_snapshot(&mut reader.client, ctx.wait)
        .await?;
    files.check_unchanged(&interruptible(lock_tables(&transaction, &config.tables)).await?)?;
    let descriptor = publication::describe_suitable(&transaction, config).await?;
    // The snapshot has been imported, so this command may end the transaction that exported it.
    temporary.system = temporary.replication.identify_system().await?;
    temporary.history = temporary
        .replication
        .timeline_history(temporary.system.timeline)
        .await?;
    interruptible(baseline.narrow(rows, &transaction)).await?;
    // Check the rows that were committed since the first pass.
    let mut examination = Examination {
        rows,
        report: &report,
        transaction: &transaction,
        now: &descriptor,
    };
    interruptible(examination.reassess()).await?;
    interruptible(sender.publish(rows, client, &transaction, &mut report)).await?;
    let old_slot = old_slot::check(rows, &transaction, &now, Some(temporary.point))
        .await?
        .map_err(|deleted| match plan.automatic {
            Some(_) => declined(Decline::DeletedRows, Some(deleted)),
            None => Error::usage(deleted),
        })?;
    if plan.includes_bypassed {
        rows.mark_bypassed(&transaction).await?;
    }

    old_slot.drop_slot(client).await?;
    temporary.persist(ctx).await?;
    report.position = Some(temporary.point.to_string());
    write_position(
        &mut ctx.sql.client,
        rows,
        sender,
        &report,
        descriptor,
        temporary,
    )
    .await?;
    // A row that bypassed the trigger may count as delivered only once its parked copy is the slot's.
    transaction.commit().await.could_not(READ_TABLE)?;
    Ok(report)
}

/// Writes the new position row and the audit records in one transaction. The worker resumes
/// once that commits.
async fn write_position(
    client: &mut Client,
    rows: &OutboxRows<'_>,
    mut sender: Republisher,
    report: &RecoveryReport,
    descriptor: Descriptor,
    TemporarySlot {
        system,
        history,
        point,
        ..
    }: TemporarySlot,
) -> Result<()> {
    let (config, plan) = (rows.config, rows.plan);
    let (slot, old, what) = (
        &config.postgres.slot,
        plan.row.as_ref(),
        "write the position row",
    );
    let transaction = client.transaction().await.could_not(what)?;
    // A worker might have tried to start, and raised the epoch, during the recovery.
    let current = position::read(&transaction, slot).await?;
    let epochs = [
        current.map(|row| row.epoch),
        old.map(|row| row.epoch),
        plan.witness.as_ref().map(|witness| witness.epoch),
    ];
    let newest = epochs
        .into_iter()
        .flatten()
        .filter(|epoch| EPOCHS.contains(epoch))
        .max();
    let mut first_epoch = 0;
    if let Some(backlog) = &plan.backlog {
        first_epoch = backlog.epoch;
        ownership::delete_returned(&transaction, slot).await?;
    }
    let epoch = newest.map_or(first_epoch, |epoch| epoch + 1);
    if let Some(row) = old
        && plan.automatic.is_some()
    {
        // On the same database the watermarks stay valid, and the next recovery needs them.
        if !position::skip_gap(&transaction, slot, row, point, system.timeline, &descriptor).await?
        {
            return Err(Error::transient(
                "another worker or a command changed the position row during the recovery",
            ));
        }
    } else {
        position::delete(&transaction, slot).await?;
        if plan.args.accept_identity {
            if let Some(row) = old
                && row.seal.is_some()
            {
                record_move(config, &row.system_identifier, &system.identifier, epoch).await;
            }
            // The witness record might be ahead of this server's history, so it is overwritten too.
            create_position_row(
                config,
                &transaction,
                &system,
                history,
                &descriptor,
                point,
                epoch,
            )
            .await?;
        } else {
            // The witness record is older. The worker updates it before it confirms anything to
            // the slot.
            let is_same_cluster = old.is_some_and(|row| row.system_identifier == system.identifier);
            delete_foreign_watermarks(&transaction, slot, is_same_cluster, point).await?;
            position::insert_keeping_watermarks(
                &transaction,
                config,
                &system,
                &descriptor,
                point,
                epoch,
            )
            .await?;
        }
    }
    // This includes the topics that this run discovered, so that no key changes partition.
    let mut partitions = rows.recorded_partitions.clone();
    partitions.extend(sender.placement);
    partitions.extend(sender.publisher.partition_counts.clone());
    position::record_kafka(&transaction, slot, &sender.cluster, &partitions).await?;
    let mut descriptor = descriptor.with_partitions_traced();
    if let Some(passed) = &rows.passed {
        // A watermark proves nothing about rows that a partition held before it was attached, so a
        // partition that was not traced stays so, unless all its rows were searched for.
        let mut accounted = HashSet::<u32>::from_iter(passed.reattached.iter().copied());
        accounted.extend(old.iter().flat_map(|row| row.descriptor.table_oids()));
        let partitions = (descriptor.tables.keys()).flat_map(|name| descriptor.partitions_of(name));
        let accounted = partitions.filter(|(oid, ..)| accounted.contains(oid));
        let accounted = HashSet::<String>::from_iter(accounted.map(|(_, key, _)| key.to_owned()));
        for (name, leaf) in &mut descriptor.leaves {
            leaf.traced = accounted.contains(name) || old.is_some_and(|row| row.traces(name, leaf));
        }
    }
    if let Some(row) = old {
        // The parked events of dropped tables can still be retried, and the worker then forgets them.
        descriptor.keep_from(&row.descriptor, |name| config.is_dropped(name));
    }
    position::accept(&transaction, slot, &descriptor).await?;
    // On another server, an OID might be that of an unrelated table.
    if let Some(row) = old
        && !config.patterns.is_empty()
        && row.system_identifier == system.identifier
    {
        position::keep_former_partitions(&transaction, slot, &row.descriptor).await?;
    }
    sender.publisher.commit_quarantined(&transaction).await?;
    undelivered::skips::record(&transaction, slot, &rows.skips.audit_records()).await?;
    let detail = RecoverDetail {
        position: report.position.clone(),
        position_before: old.map(|row| row.confirmed.to_string()),
        why: plan.cause.as_ref().map(Error::line),
        published: report.published,
        expired_events: report.expired_events,
        superseded: report.superseded,
        since: plan.args.unproven.since.clone(),
        assumed_delivered: report.assumed_delivered,
        rows_not_streamed: report.not_streamed,
        doubts: json!(report.doubts),
        dropped_tables: report.dropped_tables.clone(),
        lost_messages: json!(report.lost_messages),
        automatic: plan.automatic.is_some(),
        missing: json!(Vec::from_iter(report.missing.iter().take(AUDITED_GAPS))),
    };
    audit::record(&transaction, slot, &detail).await?;
    transaction.commit().await.could_not(what)
}
