//! A new slot for a lost one, or for a poller that was stopped: what is missing in the topic is published first.
//!
//! An outbox can do what other change streams cannot: the rows are still there.
//!
//! 1. What the tables hold and nothing proves delivered is published, key by key and in order. No slot
//!    holds the server's log back meanwhile, however long that takes.
//! 2. A temporary slot with an exported snapshot: what was committed since and is in the snapshot is
//!    published, too. The slot will stream everything that is not in it.
//! 3. The old slot goes, the new one gets its name, and one transaction writes the new position.
//!
//! Up to the end of the third step the worker goes on refusing: first for what it refuses now, then
//! because the slot is gone, then because it is ahead of the position. A kill at any moment leaves nothing
//! behind but events in the topic, where the next run finds them. The order of a key holds through all of
//! this, because every run goes through its events in order and leaves out only what is in the topic.
//! A record of a history that the database has lost does not count: see [`crate::core::fork`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use serde_json::json;
use tokio_postgres::{Client, IsolationLevel, Transaction, TransactionBuilder};

use crate::catalog::descriptor::{Descriptor, check_table_kinds};
use crate::catalog::row_filters::RowFilters;
use crate::catalog::tables::tables;
use crate::config::{Config, qualified};
use crate::core::Lsn;
use crate::core::start_check::System;
use crate::error::{Error, Kind, Refusal, Result};
use crate::kafka::witness::tell_old_server;
use crate::kafka::{self, Preflight};
use crate::output::note;
use crate::ownership;
use crate::postgres::encoding::Encoding;
use crate::postgres::{self, replication, sql_error};
use crate::recovery::report::Report;
use crate::setup::first_position::make_row;
use crate::setup::init::Init;
use crate::signals::interruptible;
use crate::state::aside;
use crate::state::audit::Action;
use crate::state::forks::Forks;
use crate::state::position::{self, Seal};
use crate::stored::labels::Labels;
use crate::stored::publisher::{Publisher, producer};
use crate::stored::reading::{self, without_limits};
use crate::stored::rows::Stored;
use crate::stored::topic_events::Events;
use crate::stored::unproven::Passed;

mod checks;
mod ground;
mod history;
mod missing;
mod options;
mod publish;
mod report;
mod topics;

pub(crate) use ground::Ground;
pub(crate) use options::RecoverOptions;

/// Rows that a poller has not published, and nobody else before a certain time.
pub(crate) struct Behind {
    /// The condition for them.
    pub rows: String,
    pub since: SystemTime,
    /// Greater than any that the witness knows.
    pub epoch: i64,
}

/// The first start behind a poller that was stopped: the same as to recover what it has not published.
///
/// # Errors
/// As [`bring_back`].
pub(crate) async fn begin_behind(init: &mut Init<'_>, args: &RecoverOptions, behind: Behind) -> Result<()> {
    // This text is stored in the audit record and is not printed.
    let why = Error::wait("what the poller has not published yet comes first");
    let ground = Ground { row: None, witness: None, why: Some(why), position: None, is_whole: false };
    bring_back(init, args, &ground, Some(behind), false).await
}

/// Publishes what is missing, and lets the stream go on after it.
///
/// # Errors
/// A mistake when a decision is needed first; a refusal for an event that cannot be published; a wait when a server does
/// not answer. It can be run again after any of them.
pub(crate) async fn bring_back(
    init: &mut Init<'_>,
    args: &RecoverOptions,
    ground: &Ground,
    behind: Option<Behind>,
    astray: bool,
) -> Result<()> {
    let config = init.config;
    let now = init.describe().await?;
    check_table_kinds(&now)?;
    if (now.publication.is_some() || now.filtered)
        && let Some(problem) = now.unsuitable(&config.postgres.publication)
    {
        return Err(Error::mistake(problem));
    }
    ground.check_configured(&init.sql.client, &now).await?;
    ground.check_publication(&init.sql.client, config).await?;
    let mut recovery = Recovery::prepare(&init.sql.client, config, args, ground, &now).await?;
    (recovery.behind, recovery.astray) = (behind, astray);
    let mut reader = postgres::connect(&config.postgres).await?;
    if let Some(position) = ground.position.filter(|_| ground.is_whole) {
        recovery.look_into_slot(&mut reader.client, &now, ground, position).await?;
    }

    interruptible(recovery.find_forks(&init.sql, ground)).await?;
    let transaction = in_one_snapshot(&mut reader.client).start().await.map_err(reading::unreadable)?;
    without_limits(&transaction).await?;
    // First, because a key or an id that is not UTF-8 would end the other reads.
    interruptible(recovery.check_texts()).await?;
    interruptible(recovery.look_for_missing(&transaction)).await?;
    interruptible(recovery.check_order(&transaction)).await?;
    let is_other_identity =
        ground.why.as_ref().is_some_and(|why| why.kind == Kind::Refusal(Refusal::Identity));
    interruptible(recovery.report_reused_ids(&init.sql.client, is_other_identity)).await?;
    if args.dry_run {
        recovery.check_publishable()?;
        return recovery.report.print(args);
    }
    if recovery.behind.is_some() {
        note("publishing the events that the poller has not published, before streaming starts");
    } else if let Some(why) = &ground.why {
        // The hint of this error would advise running `recover`.
        note(&format!("recovering: {}", why.cause()));
    }
    interruptible(recovery.store_forks(&init.sql.client)).await?;
    interruptible(recovery.publish(&transaction)).await?;
    transaction.rollback().await.map_err(reading::unreadable)?;

    if now.publication.is_none() {
        init.make_publication().await?;
    }
    let mut replication = replication::Session::connect(&config.postgres, &init.sql.endpoint).await?;
    let temporary = init.temporary_slot(&mut replication).await?;
    let transaction = in_one_snapshot(&mut reader.client).start().await.map_err(reading::unreadable)?;
    temporary.enter(&transaction, Duration::from_secs(args.wait)).await?;
    let descriptor = position::describe(&transaction, config).await?;
    if let Some(problem) = descriptor.unsuitable(&config.postgres.publication) {
        return Err(Error::mistake(problem));
    }
    // The snapshot is ours now; this ends the transaction that has exported it.
    let system = replication.identify_system().await?;
    let history = replication.timeline_history(system.timeline).await?;
    interruptible(recovery.check_order(&transaction)).await?; // of what has come meanwhile
    interruptible(recovery.publish(&transaction)).await?;
    recovery.mark_astray(&transaction).await?;
    transaction.commit().await.map_err(reading::unreadable)?;

    let drop = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1";
    let dropped = init.sql.client.execute(drop, &[&config.postgres.slot]).await;
    dropped.map_err(|e| sql_error("could not drop the old replication slot", e))?;
    init.name_slot(&mut replication, &temporary).await?;
    recovery.report.position = Some(temporary.point.to_string());
    let start = Start { system, history, descriptor, point: temporary.point };
    recovery.go_on_from(&mut init.sql.client, ground, start).await?;
    recovery.report.print(args)
}

fn in_one_snapshot(client: &mut Client) -> TransactionBuilder<'_> {
    client.build_transaction().isolation_level(IsolationLevel::RepeatableRead)
}

/// Where the stream goes on.
struct Start {
    system: System,
    history: Vec<(u32, Lsn)>,
    descriptor: Descriptor,
    point: Lsn,
}

struct Recovery<'a> {
    config: &'a Config,
    args: &'a RecoverOptions,
    tables: Vec<Stored>,
    /// Of each table.
    labels: Vec<Labels>,
    passed: Option<Passed>,
    /// At the first start.
    behind: Option<Behind>,
    /// Whether what is pending was written past the trigger of a cutover, and nobody else delivers it.
    astray: bool,
    /// What each table held when the position was sealed was delivered.
    seal: Option<Seal>,
    forks: Forks,
    events: Events,
    /// Those that the events lead to.
    topics: BTreeSet<String>,
    publisher: Publisher,
    /// `None` if the database stores UTF-8.
    encoding: Option<Encoding>,
    /// The events that `on_poison` does not get past, by the name that `--skip` takes.
    unpublishable: BTreeMap<String, Error>,
    cluster: String,
    /// Over how many partitions keys were placed so far, by topic.
    recorded: BTreeMap<String, i32>,
    placement: BTreeMap<String, i32>,
    report: Report,
}

impl<'a> Recovery<'a> {
    async fn prepare(
        client: &Client,
        config: &'a Config,
        args: &'a RecoverOptions,
        ground: &Ground,
        now: &Descriptor,
    ) -> Result<Self> {
        let slot = &config.postgres.slot;
        let (producer, facts) = producer(config, client, "").await?;
        let recorded = ground.row.as_ref().map(|row| (row.kafka_cluster.as_deref(), row.partitions.clone()));
        let (cluster, partitions) = recorded.unwrap_or_default();
        let placement = kafka::check_placement(cluster, &partitions, &facts)?;
        let bound = tables(client, config, now, &facts, &placement, producer.max_message_bytes).await?;
        let filters = RowFilters::read(client, &[&config.postgres.publication]).await?;
        let mut stored = Vec::new();
        for (table, bound) in config.tables.iter().zip(&bound.tables) {
            stored.push(Stored::read(client, slot, table, bound.oid).await?.carried(&filters));
        }
        let passed = match ground.position {
            Some(position) => Passed::by(client, slot, position, ground.doubtful(now)).await?,
            None => None,
        };
        let Preflight { cluster, .. } = facts;
        let labels = bound.tables.iter().map(Labels::of).collect();
        let mut publisher = Publisher::new(config, bound, producer, args.rate);
        if aside::is_there(client).await? {
            publisher.apply_on_poison().await?;
        }
        Ok(Recovery {
            labels,
            tables: stored,
            passed,
            behind: None,
            astray: false,
            seal: ground.row.as_ref().and_then(|row| row.seal.clone()),
            forks: Forks::default(),
            events: Events::default(),
            topics: BTreeSet::new(),
            publisher,
            encoding: None,
            unpublishable: BTreeMap::new(),
            cluster,
            recorded: partitions,
            placement,
            report: Report { dry_run: args.dry_run, slot: slot.clone(), ..Report::default() },
            config,
            args,
        })
    }

    /// In the transaction whose snapshot was published: what is written past the trigger later, the stream
    /// refuses.
    async fn mark_astray(&self, transaction: &Transaction<'_>) -> Result<()> {
        let columns = self.tables.iter().zip(&self.config.tables).filter(|_| self.astray);
        for (stored, table) in columns {
            let Some(column) = &stored.shared else { continue };
            let (table, name, pending) = (qualified(table), column.quoted(), column.is_pending());
            // Those that were published: the rows of other slots are not in there.
            let Stored { id, from, on_record, .. } = stored;
            let mark = format!(
                "UPDATE {table} r SET {name} = now() WHERE {pending} AND {id} IN
                   (SELECT {id} FROM {from} WHERE {pending} AND NOT {on_record})"
            );
            let marked = transaction.execute(&mark, &[]).await;
            marked.map_err(|e| sql_error("could not update the ownership column of the rows that bypassed the cutover trigger", e))?;
        }
        Ok(())
    }

    /// Writes down where the stream goes on; from then on the worker does.
    async fn go_on_from(&self, client: &mut Client, ground: &Ground, start: Start) -> Result<()> {
        let slot = &self.config.postgres.slot;
        let failed = |e| sql_error("could not write the position row", e);
        let Start { system, history, descriptor, point } = start;
        let transaction = client.transaction().await.map_err(failed)?;
        // A worker may have tried again meanwhile.
        let row = position::read(&transaction, slot).await?;
        let epochs = [row.as_ref(), ground.row.as_ref()].map(|row| row.map(|row| row.epoch));
        let epochs = epochs.into_iter().chain([ground.witness.as_ref().map(|witness| witness.epoch)]);
        let first = self.behind.as_ref().map_or(0, |behind| behind.epoch);
        let epoch = epochs.flatten().max().map_or(first, |epoch| epoch + 1);
        if self.behind.is_some() {
            ownership::forget_returned(&transaction, slot).await?;
        }
        position::forget(&transaction, slot).await.map_err(failed)?;
        if self.args.accept_identity {
            if let Some(row) = ground.row.as_ref().filter(|row| row.seal.is_some()) {
                tell_old_server(self.config, &row.system_identifier, &system.identifier, epoch).await;
            }
            // The witness may hold more than this history has.
            make_row(self.config, &transaction, &system, history, &descriptor, point, epoch).await?;
        } else {
            // What the witness holds is older; the worker writes it before it tells the slot anything.
            position::insert(&transaction, self.config, &system, &descriptor, point, epoch).await?;
        }
        position::record_kafka(&transaction, slot, &self.cluster, &self.placed()).await?;
        let descriptor = self.traced(ground, descriptor);
        position::accept(&transaction, slot, &descriptor).await.map_err(failed)?;
        aside::keep(&transaction, slot, self.publisher.set_aside()).await?;
        for (table, id) in &self.report.left_out {
            // As `skip` does, at a place that no stream has.
            let detail = json!({ "table": table, "event_id": id, "commit_lsn": "0/0", "ordinal": 0, "reason": "recover --skip" });
            Action::Skip.record(&transaction, slot, &detail).await?;
        }
        let detail = json!({
            "position": point.to_string(),
            "position_before": ground.row.as_ref().map(|row| row.confirmed.to_string()),
            "why": ground.why.as_ref().map(Error::line),
            "published": self.report.published,
            "missing": self.report.missing.iter().take(1000).collect::<Vec<_>>(),
        });
        Action::Recover.record(&transaction, slot, &detail).await?;
        transaction.commit().await.map_err(failed)
    }

    /// Keys stay where they are, also in the topics that were met on the way.
    fn placed(&self) -> BTreeMap<String, i32> {
        let all = [&self.recorded, &self.placement, self.publisher.placed()];
        all.into_iter().flatten().map(|(topic, partitions)| (topic.clone(), *partitions)).collect()
    }

    /// A watermark says nothing about rows that were in a partition before it was attached: what is not
    /// known of one stays unknown.
    fn traced(&self, ground: &Ground, descriptor: Descriptor) -> Descriptor {
        let mut descriptor = descriptor.trace();
        if self.passed.is_some() {
            for (name, leaf) in &mut descriptor.leaves {
                leaf.traced = ground.row.as_ref().is_some_and(|row| row.traces(name, leaf));
            }
        }
        descriptor
    }
}
