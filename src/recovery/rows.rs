//! The outbox rows that a recovery works on, and what is known about their delivery.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime};

use tokio::time::Instant;
use tokio_postgres::{Client, Transaction};

use crate::config::{Config, qualified};
use crate::core::{Sources, Step, quote::Command};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::kafka::witness::{self, WitnessRecord};
use crate::outbox::blanked;
use crate::outbox::order::TransactionOrder;
use crate::outbox::reading::Scan;
use crate::outbox::records::{Digest, digest_of};
use crate::outbox::reused_ids::{ReusedIds, find_reused_ids, numbered_tables};
use crate::outbox::topic::{high_watermarks, wait_until_stable};
use crate::outbox::topics::routed_topics;
use crate::outbox::{
    fingerprints::Fingerprinter, order::EventOrder, rows::StoredTable, unproven::PassedWatermark,
};
use crate::output::note;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::row_filters::{RowFilters, STATISTICS_DELAY};
use crate::recovery::deliveries::{Deliveries, Delivery};
use crate::recovery::withheld::{EntryMatcher, WithheldRows};
use crate::recovery::{plan::RecoveryPlan, progress::ProgressTracker, skips::Skips};
use crate::state::context::Context;
use crate::state::rows::standing::Standing;
use crate::state::slot::forks::Forks;
use crate::state::slot::snapshot;
use crate::state::undelivered::not_streamed::released::{self, ReleasedRows};
use crate::state::undelivered::not_streamed::{self, Entries};
use crate::state::undelivered::{quarantine, withheld};

pub(super) struct OutboxRows<'a> {
    pub config: &'a Config,
    pub plan: &'a RecoveryPlan,
    pub progress: ProgressTracker,
    pub tables: Vec<StoredTable>,
    /// For each table, how to recognize its events in a topic.
    pub labels: Vec<Fingerprinter>,
    pub passed: Option<PassedWatermark>,
    /// Where the database might have lost published events. Records from a lost history prove no
    /// delivery.
    pub forks: Forks,
    /// Whether Kafka has events that the position row does not show as published.
    pub is_witness_ahead: bool,
    /// The witness record, if it claims to name the last published event.
    exact_witness: Option<WitnessRecord>,
    /// Whether the server is on another timeline than the position row.
    pub was_promoted: bool,
    /// When PostgreSQL's statistics include every UPDATE from before the recovery.
    counted_at: Instant,
    pub events: Deliveries,
    pub skips: Skips<'a>,
    pub withheld: WithheldRows,
    /// By table OID, the SQL condition for the keys that can still have a missing event. Without one,
    /// any key can.
    pub key_conditions: BTreeMap<u32, String>,
    /// The topics to which the unproven events are routed.
    pub topics: BTreeSet<String>,
    /// The partition count that the partitioner has used so far, by topic.
    pub recorded_partitions: BTreeMap<String, i32>,
}

impl<'a> OutboxRows<'a> {
    /// Describes the tables, and finds the newest watermark that the stream has passed.
    pub(super) async fn read(
        ctx: &Context<'a>,
        plan: &'a RecoveryPlan,
        now: &Descriptor,
        sources: &Sources,
        progress: &ProgressTracker,
    ) -> Result<Self> {
        let (config, client, slot) = (ctx.config, ctx.client(), ctx.slot_name());
        let filters = RowFilters::of(client, ctx.config).await?;
        let oids = Vec::from_iter(sources.tables.iter().map(|source| source.oid));
        let (mut tables, mut labels) = (Vec::new(), Vec::new());
        for (table, source) in config.tables.iter().zip(&sources.tables) {
            let mut table = StoredTable::read(client, slot, table, source.oid)
                .await?
                .with_row_filters(&filters);
            if let replaced @ Some(_) = replaced_table(plan, &oids, &table) {
                let event = &table.standings.event;
                table.standings.released =
                    ReleasedRows::read(client, &[slot], event, replaced).await?;
            }
            labels.push(Fingerprinter::new(source, &table));
            tables.push(table);
        }
        if let Some(order) = plan.args.order_by {
            choose_order(client, &mut tables, order).await?;
        }
        let passed = match plan.position {
            Some(position) => {
                PassedWatermark::find(client, slot, position, plan.unproven_relations(now)).await?
            }
            None => None,
        };
        Ok(OutboxRows {
            config,
            plan,
            progress: progress.clone(),
            tables,
            labels,
            passed,
            forks: Forks::default(),
            is_witness_ahead: false,
            exact_witness: None,
            was_promoted: false,
            counted_at: Instant::now() + STATISTICS_DELAY,
            events: Deliveries::default(),
            skips: Skips::new(&plan.args.skip, config.tables.len()),
            withheld: WithheldRows::default(),
            key_conditions: BTreeMap::new(),
            topics: BTreeSet::new(),
            recorded_partitions: plan
                .row
                .as_ref()
                .map(|row| row.partitions.clone())
                .unwrap_or_default(),
        })
    }

    /// Determines which rows are the skipped and quarantined events.
    pub(super) async fn assign_withheld(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        let slot = &self.config.postgres.slot;
        let successors = quarantine::replaced_tables(transaction, slot).await?;
        for (table, settings) in self.tables.iter().zip(&self.config.tables) {
            let replaced = successors
                .iter()
                .find_map(|(old, new)| (*new == table.oid).then_some(*old));
            let entries =
                withheld::read(transaction, slot, &table.name, table.oid, replaced).await?;
            let matcher = EntryMatcher {
                transaction,
                table,
                settings,
                passed: self.passed.as_ref(),
            };
            self.withheld.assign(&matcher, entries).await?;
        }
        Ok(())
    }

    /// Returns whether `not_streamed` has entries of a table whose name another one has taken.
    pub(super) async fn has_entries_of_replaced_table(
        &self,
        transaction: &Transaction<'_>,
    ) -> Result<bool> {
        let recorded = |table: &StoredTable| self.plan.row.as_ref()?.descriptor.table(&table.name);
        let replaced = (self.tables.iter())
            .filter_map(|table| Some(recorded(table)?.oid).filter(|oid| *oid != table.oid));
        let replaced = Vec::from_iter(replaced);
        not_streamed::has_entries(transaction, &self.config.postgres.slot, &replaced).await
    }

    /// Returns the entries in `not_streamed` of the table that `table` has replaced, if there are any.
    pub(super) async fn replaced_entries(
        &self,
        transaction: &Transaction<'_>,
        table: &StoredTable,
    ) -> Result<Option<Entries>> {
        let Some(replaced) = replaced_table(self.plan, &self.oids(), table) else {
            return Ok(None);
        };
        let mut event = table.standings.event.clone();
        event.table = replaced;
        Entries::read(transaction, &[&self.config.postgres.slot], &event).await
    }

    /// Gives the released entries of each replaced table to the table that has its name now.
    pub(super) async fn move_released(&self, transaction: &Transaction<'_>) -> Result<()> {
        let (slot, oids) = (&self.config.postgres.slot, self.oids());
        for table in &self.tables {
            if table.standings.released.is_some()
                && let Some(replaced) = replaced_table(self.plan, &oids, table)
            {
                released::move_to_table(transaction, slot, replaced, table.oid).await?;
            }
        }
        Ok(())
    }

    /// Returns the events that were never streamed, and whose rows were copied to another table.
    pub(super) async fn find_copied_not_streamed(
        &self,
        transaction: &Transaction<'_>,
    ) -> Result<Vec<Digest>> {
        let mut events = Vec::new();
        for table in &self.tables {
            let Some(entries) = self.replaced_entries(transaction, table).await? else {
                continue;
            };
            let sql = format!(
                "SELECT {} FROM {} WHERE EXISTS (SELECT {} AND ({}))",
                table.standings.event.digest(),
                table.from,
                entries.of_row,
                entries.existed()
            );
            let mut scan = Scan::start(transaction, &sql).await?;
            while let Some(row) = scan.next().await? {
                events.push(digest_of(&row, 0));
            }
        }
        Ok(events)
    }

    /// Returns the SQL condition that a watermark proves the delivery of row `r`.
    pub(super) fn is_covered(&self) -> String {
        (self.passed.as_ref()).map_or("false".into(), PassedWatermark::covers)
    }

    /// Returns the SQL condition for the rows that must be published unless Kafka has them.
    pub(super) fn unproven(&self, table: &StoredTable) -> String {
        let is_covered = self.is_covered();
        let unproven = table.standings.any(&is_covered, |standing| match standing {
            Standing::Unproven => true,
            Standing::Bypassed => self.plan.includes_bypassed,
            Standing::Parked
            | Standing::Skipped
            | Standing::PartialDeadLetter
            | Standing::Pollers
            | Standing::NotStreamed
            | Standing::DeadLetter
            | Standing::Released
            | Standing::Polled
            | Standing::Disputed
            | Standing::Acknowledged => false,
        });
        let unproven = self.withheld.correct(table, unproven, &is_covered);
        let unproven = match &self.plan.backlog {
            Some(backlog) => format!("{unproven} AND {}", backlog.condition),
            None => unproven,
        };
        match self.key_conditions.get(&table.oid) {
            Some(has_key) => format!("({unproven}) AND {has_key}"),
            None => unproven,
        }
    }

    /// Works like [`Self::unproven`], but excludes the rows that cannot be converted to UTF-8.
    pub(super) fn condition(&self, table: &StoredTable) -> String {
        table.without_unconvertible(&self.unproven(table))
    }

    /// Returns whether a blank payload in the table with this index needs the operator's decision.
    pub(super) async fn may_be_blanked(&self, client: &Client, at: usize) -> Result<bool> {
        let (slot, settings) = (&self.config.postgres.slot, &self.config.tables[at]);
        // A stopped poller would have published its backlog as it is now.
        Ok(self.plan.backlog.is_none()
            && blanked::is_possible(client, slot, settings, &self.tables[at], self.counted_at)
                .await?)
    }

    /// Fails if a key has several missing events whose order is unknown. Call it before anything is
    /// published.
    pub(super) async fn check_order(&mut self, transaction: &Transaction<'_>) -> Result<()> {
        for at in 0..self.tables.len() {
            let is_missing = |event| {
                !self.skips.events.contains(&event)
                    && self.events.of(event) != Some(Delivery::Delivered)
            };
            let condition = self.condition(&self.tables[at]);
            let checked = self.tables[at]
                .check_order(self.config, transaction, &condition, is_missing)
                .await;
            match checked {
                Err(e) if e.kind == ErrorKind::Usage && e.sqlstate().is_none() => {
                    return Err(self.offer_orders(transaction, &self.tables[at], e).await?);
                }
                checked => checked?,
            }
        }
        Ok(())
    }

    /// Adds the options that would order the table's events to `error`.
    async fn offer_orders(
        &self,
        transaction: &Transaction<'_>,
        table: &StoredTable,
        mut error: Error,
    ) -> Result<Error> {
        let has_order_column = (self.config.tables.iter())
            .any(|settings| settings.name() == table.name && settings.order.is_some());
        // `cutover` has no such option.
        if has_order_column || self.plan.backlog.is_some() {
            return Ok(error);
        }
        for order in TransactionOrder::available(transaction).await? {
            if self.plan.args.order_by != Some(*order) {
                let recover = Command::tailer("recover").flag(order.option());
                let step = Step::with("or run", recover)
                    .followed_by(&format!(" to order them by {order}"));
                error = error.with_step(step.lossy());
            }
        }
        Ok(error)
    }

    /// Makes the order check stricter than for an operator, who vouches for the `order` column.
    pub(super) fn distrust_order(&mut self) {
        for table in &mut self.tables {
            table.order_source = match &table.order_source {
                EventOrder::Configured { column, .. } => EventOrder::Column(column.clone()),
                EventOrder::Unreliable(..) => EventOrder::Unknown,
                other => other.clone(),
            };
        }
    }

    pub(super) fn oids(&self) -> Vec<u32> {
        self.tables.iter().map(|table| table.oid).collect()
    }

    /// Returns the recorded and configured topics to which these tables can have routed events.
    pub(super) fn topics_of(&self, tables: &[&StoredTable]) -> BTreeSet<String> {
        let known = self
            .recorded_partitions
            .keys()
            .cloned()
            .chain(self.config.topics());
        known
            .filter(|topic| tables.iter().any(|table| table.topic.may_route_to(topic)))
            .collect()
    }

    /// Returns the topics to which events of the outbox tables might have been routed.
    async fn event_topics(&self) -> Result<BTreeSet<String>> {
        let mut topics = routed_topics(self.config).await?;
        topics.extend(self.topics_of(&Vec::from_iter(&self.tables)));
        let is_routed = |topic: &&String| {
            self.tables
                .iter()
                .any(|table| table.topic.may_route_to(topic))
        };
        topics.extend(self.topics.iter().filter(is_routed).cloned());
        Ok(topics)
    }

    /// Returns the time from which the topics are searched. `otherwise` applies without a watermark.
    pub(super) fn search_start(&self, otherwise: Option<SystemTime>) -> Option<SystemTime> {
        let since = self
            .passed
            .as_ref()
            .map_or(otherwise, |passed| passed.since);
        since.filter(|_| !self.plan.args.whole_topic)
    }

    /// Waits until no open Kafka transaction hides a record that is in these topics now.
    ///
    /// Fails after `--wait`, unless the caller `may_republish` what stays hidden.
    pub(super) async fn wait_for_transactions(
        &self,
        topics: &BTreeSet<String>,
        may_republish: bool,
    ) -> Result<()> {
        let (kafka, args) = (&self.config.kafka, &self.plan.args);
        let ends = high_watermarks(kafka, topics.clone(), BTreeSet::new()).await?;
        let limit = Duration::from_secs(if args.dry_run { 0 } else { args.wait });
        match wait_until_stable(kafka, ends, limit).await? {
            None => {}
            Some(open) if args.dry_run => {
                note(&format!("{open}; hidden events are counted as missing"))
            }
            Some(open) if may_republish => {
                note(&format!("{open}; hidden events are published again"))
            }
            Some(open) => {
                return Err(Error::transient("could not determine which events are missing from Kafka")
                    .because(format!("{open}; nothing was published"))
                    .with_hint("run this command again after the broker has aborted the transaction (after its producer's transaction.timeout.ms), or raise --wait"));
            }
        }
        Ok(())
    }

    /// Reads the last witness record of the fenced producers. The `earlier` one was read before fencing.
    ///
    /// Waits if an open transaction hides it, because it would outrank the record that [`Self::store_forks`] writes.
    async fn final_witness(&self, earlier: &WitnessRecord) -> Result<Option<WitnessRecord>> {
        let read = || witness::read_final(self.config, &earlier.system_identifier);
        match read().await {
            Ok(record) => Ok(record),
            Err(_) if self.plan.args.dry_run => Ok(Some(WitnessRecord {
                in_transaction: false,
                ..earlier.clone()
            })),
            Err(_) => {
                let topic = self.config.witness.topic().map(str::to_owned);
                self.wait_for_transactions(&BTreeSet::from_iter(topic), false)
                    .await?;
                read().await
            }
        }
    }

    /// Determines the forks. Call it once the earlier producers are fenced.
    pub(super) async fn find_forks(&mut self, ctx: &Context<'_>) -> Result<()> {
        let (client, row) = (ctx.client(), self.plan.row.as_ref());
        let (_, server) = snapshot::connect(&self.config.postgres, &ctx.sql).await?;
        let mut witness = self.plan.witness.clone();
        if let Some(record) = &self.plan.witness
            && (record.in_transaction || self.config.kafka.exactly_once)
        {
            witness = self.final_witness(record).await?;
            self.exact_witness = witness.clone().filter(|record| record.in_transaction);
        }
        let is_older_copy = self.plan.is_caused_by(Refusal::Identity);
        self.forks = Forks::find(
            client,
            ctx.slot_name(),
            &server,
            row,
            witness.as_ref(),
            is_older_copy,
        )
        .await?;
        self.was_promoted = row.is_some_and(|row| row.timeline != server.system.timeline);
        let published = witness.and_then(|witness| witness.published).zip(row);
        self.is_witness_ahead =
            published.is_some_and(|(last, row)| last.at.commit_lsn >= row.confirmed);
        Ok(())
    }

    /// Returns a result for each table with numeric ids, if the database might have lost history.
    pub(super) async fn search_reused_ids(&self, client: &Client) -> Result<Vec<ReusedIds>> {
        let since = self.search_start(None);
        let forks = self.forks.recent(since);
        if forks.is_empty() {
            return Ok(Vec::new());
        }
        let tables = numbered_tables(client, self.config).await?;
        if tables.is_empty() {
            return Ok(Vec::new());
        }
        let topics = self.event_topics().await?;
        Ok(find_reused_ids(self.config, tables, forks, &topics, since).await)
    }

    /// Stores the new forks with the current end offsets. Call it before anything is published.
    ///
    /// The witness record will not name the recovered events, so it must stop ruling out their loss in a
    /// failover. The forks are stored first, even if there are none, so that a rerun does not need that record.
    pub(super) async fn store_forks(&mut self, client: &Client) -> Result<()> {
        if self.forks.has_new() {
            let ends = high_watermarks(
                &self.config.kafka,
                self.topics.clone(),
                self.event_topics().await?,
            )
            .await?;
            self.forks.set_end_offsets(&ends);
        }
        if self.forks.has_new() || self.exact_witness.is_some() {
            self.forks.store(client, &self.config.postgres.slot).await?;
        }
        if let Some(mut record) = self.exact_witness.take() {
            record.in_transaction = false;
            witness::write_once(self.config, &record).await?;
        }
        Ok(())
    }

    /// Marks the rows that bypassed the cutover trigger as delivered.
    ///
    /// This must run in the transaction whose snapshot was published, so that it marks no later
    /// row. The worker halts at those.
    pub(super) async fn mark_bypassed(&self, transaction: &Transaction<'_>) -> Result<()> {
        for (stored, table) in self.tables.iter().zip(&self.config.tables) {
            if let Some(column) = &stored.standings.owner_column {
                // The subquery selects the rows that were published, which excludes those of other
                // slots.
                let mark = format!(
                    "UPDATE {} SET {} = now() WHERE (tableoid, ctid) IN
                       (SELECT r.tableoid, r.ctid FROM {} WHERE {} AND {})",
                    qualified(table),
                    column.quoted(),
                    stored.from,
                    column.is_pending(),
                    stored
                        .standings
                        .any("false", |standing| standing != Standing::NotStreamed)
                );
                let what =
                    "update the ownership column of the rows that bypassed the cutover trigger";
                transaction.run(what, &mark, &[]).await?;
            }
        }
        Ok(())
    }
}

/// Returns the OID of the table whose name `table` has taken, unless that is one of the `configured` ones.
fn replaced_table(plan: &RecoveryPlan, configured: &[u32], table: &StoredTable) -> Option<u32> {
    let recorded = plan.row.as_ref()?.descriptor.table(&table.name)?;
    Some(recorded.oid).filter(|oid| !configured.contains(oid))
}

/// Applies `--order-by`. Fails if the server does not offer that order.
async fn choose_order(
    client: &Client,
    tables: &mut [StoredTable],
    order: TransactionOrder,
) -> Result<()> {
    let option = order.option();
    if !TransactionOrder::available(client).await?.contains(&order) {
        let other = TransactionOrder::TransactionId;
        return Err(Error::usage(format!("{option} is not possible"))
            .because(
                "track_commit_timestamp is off, and turning it on affects only later transactions",
            )
            .with_step(
                Step::new(format!(
                    "use {} to order the events by {other}",
                    other.option()
                ))
                .lossy(),
            ));
    }
    for table in tables {
        let is_chosen = table.choose_order(order);
        let (name, source) = (&table.name, &table.order_source);
        note(&match is_chosen {
            true => format!("table {name}: {source}"),
            false => format!("{option} does not apply to table {name}: {source}"),
        });
    }
    Ok(())
}
