//! Compares the rows of one pass, and records those that `prune` must keep.
//!
//! An UPDATE or a rewrite gives a row a new transaction id, so its record can precede the new ones.
//! If a row lacks a record, a pass therefore looks back a little, which finds a row that was updated
//! soon after its INSERT. Only then does it search the whole topics.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::Client;

use super::backlog::{BacklogStep, RowCounts, STEP_ROWS};
use crate::config::Config;
use crate::core::{Lsn, quote};
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::reading::ScanTimer;
use crate::outbox::rows::StoredTable;
use crate::outbox::topic::Offsets;
use crate::postgres::time::now_ms;
use crate::postgres::xid::FullXid;
use crate::state::audit::Destinations;
use crate::state::milestones;
use crate::state::rows::ages::RowAges;
use crate::state::rows::condition::Condition;
use crate::state::rows::pruning::KeepReason;
use crate::state::rows::standing::Standing;
use crate::state::rows::verification::{self, VerificationCursor, VerifiedTable};
use crate::state::rows::watermark;
use crate::state::slot::position::{self, PositionRow};
use crate::state::undelivered::lost_topics;
use crate::state::undelivered::unverified::{self, BATCH, NOT_FOUND, Recheck, UnverifiedEvent};
use crate::verification::detached::DetachedPartition;
use crate::verification::judgement::{CLOCK_MARGIN_MS, Fate, Judgement};
use crate::verification::listed::ListedEvents;
use crate::verification::records::{RecordScope, RecordSpan};
use crate::verification::rows::{OldRows, PassFacts, RowCondition, too_many};
use crate::verification::summary::{ComparedEvent, Summary};
use crate::verification::unlisting::clear;
use crate::verification::verdict::Verdict;
use crate::verification::{Scope, TRANSACTION_WAIT, compare};

/// How long to wait for an idle worker to advance its position, in addition to `worker.idle_interval_ms`.
const WORKER_WAIT: Duration = Duration::from_secs(60);
/// How long before an event was listed the first pass of a process searches again for its record.
const RECHECK_BEFORE: Duration = Duration::from_secs(2 * 3600);
/// How long a pass searches whole topics for the records of rows that are new.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Without `verify.rate`, a pass reads at least this many old records per second.
const SEARCH_RATE: u32 = 50_000;
/// More new rows than this become backlog, which bounds the temporary files.
pub(crate) const NEW_ROWS_MAX: u64 = 4 * STEP_ROWS;

/// The result of a pass.
#[derive(Default)]
pub(crate) struct PassReport {
    pub compared_events: u64,
    /// The number of events that this pass could not verify, and the first of them.
    pub unverified_events: u64,
    pub first_unverified: Option<UnverifiedEvent>,
    /// The number of events that can no longer be compared.
    pub incomparable_events: u64,
}

pub(super) struct PassTable {
    /// The table as the pass will record it.
    pub verified: VerifiedTable,
    /// The transactions of the incomparable rows that `verified` does not have yet.
    pub incomparable: Option<Range<FullXid>>,
    /// See [`PassFacts::might_be_unstreamed`].
    pub might_be_unstreamed: bool,
    /// Whether, by the server's statistics, each new row has the id of the transaction that published it.
    pub has_original_xids: bool,
}

pub(super) struct Pass<'a> {
    pub config: &'a Config,
    pub client: &'a Client,
    pub slot: &'a str,
    pub rate: u32,
    pub timer: &'a ScanTimer,
    pub committed_before: Lsn,
    /// When the server's statistics include every UPDATE of the pass's rows.
    pub counted_at: Instant,
    pub tables: Vec<PassTable>,
    /// Where the records begin that the previous pass has not covered.
    pub previous_offsets: Offsets,
    /// The cursor after this pass. [`Self::advance`] adds the tables.
    pub cursor: VerificationCursor,
    pub report: PassReport,
}

/// Why a pass compares rows.
#[derive(Clone, Copy)]
enum Occasion<'a> {
    /// They were written since the previous pass.
    New,
    /// They were postponed, and have been published since.
    Due,
    /// They are listed for an operator.
    Listed,
    /// They are in the backlog. Those up to this transaction were another publisher's.
    Backlog(Option<FullXid>),
    /// Their partition has left its table.
    /// The flag says that no pass has run before, so that they can have any age.
    Detached(&'a DetachedPartition, bool),
}

/// The records that one comparison reads.
enum Search {
    Span(RecordSpan),
    /// The new records, and some before them.
    LookBack,
    /// The whole topics, in which only the record of an old row can precede the new ones.
    Whole,
    /// The same, with the other rows of the keys. That takes longest, and only compaction calls for it.
    WholeKeys,
}

impl Search {
    /// Returns the search of the whole topics that can change the result of a narrower one, if there is one.
    fn after(summary: &Summary, open: &[Verdict]) -> Option<Self> {
        match summary.lacks_proof_for(&[Verdict::Compaction]) {
            true => Some(Search::WholeKeys),
            false => summary.lacks_proof_for(open).then_some(Search::Whole),
        }
    }
}

impl Pass<'_> {
    /// Compares the events again that the passes before transaction `since` could not verify.
    pub(super) async fn recheck(
        &mut self,
        since: FullXid,
        searches_old_records: bool,
    ) -> Result<()> {
        let Pass { client, slot, .. } = *self;
        if let Some(oldest) = Recheck::Repairable.oldest(client, slot).await? {
            // In a topic that was recreated or truncated, new records can precede the offsets.
            let mut offsets = self.previous_offsets.clone();
            let topics = offsets.keys().cloned().collect();
            let outdated = lost_topics::with_outdated_offsets(client, slot, topics, since).await?;
            offsets.retain(|topic, _| !outdated.contains(topic));
            let mut searches = vec![Search::Span(RecordSpan::From(offsets))];
            searches.extend(searches_old_records.then(|| Search::Span(old_records(oldest))));
            let list = ListedEvents::read(client, self.config).await?;
            let rows = |table: &StoredTable| list.rows(Recheck::Repairable, table);
            for search in searches {
                let scope = self.scope(&rows, &search, Occasion::Listed);
                clear(&list, client, compare(self.config, scope).await?).await?;
            }
            self.recheck_rerouted().await?;
        }
        unverified::mark_due(client, slot).await?;
        for (table, PassTable { verified, .. }) in self.config.tables.iter().zip(&self.tables) {
            unverified::mark_due_by_key(client, slot, table, verified.oid).await?;
        }
        if Recheck::Due.oldest(client, slot).await?.is_some() {
            let rows = |it: &StoredTable| Recheck::Due.rows(slot, it.oid, &it.id, Some(&it.key));
            let summary = self.search_backwards(&rows, Occasion::Due).await?;
            self.store(summary, Occasion::Due).await?;
            unverified::delete_due(client, slot).await?;
        }
        Ok(())
    }

    /// Calls the events incomparable that were missing only because a worker used a new topic or format
    /// before `init` recorded it. Those that were missing before that stay missing.
    async fn recheck_rerouted(&self) -> Result<()> {
        let Pass {
            config,
            client,
            slot,
            ..
        } = *self;
        let row = position::require(client, slot).await?;
        let recorded = Destinations::read(client, slot).await?;
        let earlier = recorded.earlier(client, config, &row).await?;
        let switched = config
            .tables
            .iter()
            .filter_map(|table| Some((table.name(), earlier.switched_at(table)?)));
        let switched = BTreeMap::from_iter(switched);
        if let Some(&first) = switched.values().min()
            && Recheck::MissingSince(first)
                .oldest(client, slot)
                .await?
                .is_some()
        {
            let rows = |table: &StoredTable| match switched.get(&table.name) {
                Some(&xid) => {
                    Recheck::MissingSince(xid).rows(slot, table.oid, &table.id, Some(&table.key))
                }
                None => "false".to_owned(),
            };
            let is_rerouted = |it: Judgement| {
                matches!(it.verdict, Verdict::EarlierTopic | Verdict::EarlierFormat)
            };
            let scope = self.scope(&rows, &self.new_records(), Occasion::Listed);
            let summary = compare(config, scope).await?;
            let mut rerouted = summary.into_cleared(is_rerouted)?.peekable();
            while rerouted.peek().is_some() {
                let batch = rerouted.by_ref().take(BATCH);
                let batch = batch.map(|event| Ok(self.incomparable_entry(event?)));
                unverified::store(client, slot, &batch.collect::<Result<Vec<_>>>()?).await?;
            }
        }
        Ok(())
    }

    /// Compares the rows that were written since the previous pass. Fails if they are [`too_many`].
    pub(super) async fn verify_new(&mut self, rows: RowCondition<'_>) -> Result<()> {
        let rows = |table: &StoredTable| without_polled(table, rows(table));
        let summary = self.search_backwards(&rows, Occasion::New).await?;
        self.store(summary, Occasion::New).await
    }

    /// Leaves the rows from transaction `since` on to [`Self::work_off_backlog`].
    pub(super) fn add_to_backlog(&mut self, since: FullXid) {
        for table in &mut self.tables {
            table.verified.skip(since..self.cursor.verified_before);
        }
    }

    /// Compares the rows of the backlog, which were committed before `until_ms`.
    pub(super) async fn work_off_backlog(&mut self, until_ms: i64) -> Result<()> {
        let Pass { config, client, .. } = *self;
        if !self.tables.iter().any(|table| table.verified.has_backlog()) {
            return Ok(());
        }
        let until = self.cursor.verified_before;
        match self
            .verify_step(&BacklogStep { until, parts: 1 }, until_ms)
            .await
        {
            Err(error) if too_many(&error) => {}
            done => return done,
        }
        let mut counts = RowCounts::default();
        for (table, PassTable { verified, .. }) in config.tables.iter().zip(&self.tables) {
            let rows = backlog_of(verified, until);
            counts.add(client, table, verified.oid, &rows).await?;
        }
        let watermarks = watermark::times(client, &config.postgres.slot).await?;
        for step in counts.steps(until) {
            let next = watermarks.iter().find(|(xmax, _)| *xmax >= step.until);
            self.verify_step(&step, next.map_or(until_ms, |(_, at_ms)| *at_ms))
                .await?;
            self.advance().await?;
        }
        Ok(())
    }

    /// Compares rows that were probably committed before `until_ms`.
    ///
    /// The first search begins at the oldest row, and the second at the start of the topics. Newer
    /// records are read only if a row is then missing, so rows whose records have expired cost no read.
    async fn verify_step(&mut self, step: &BacklogStep, until_ms: i64) -> Result<()> {
        let backlog = self.tables.iter().map(|table| &table.verified);
        let backlog = BTreeMap::from_iter(backlog.map(|it| (it.oid, backlog_of(it, step.until))));
        let until_ms = until_ms.saturating_add(CLOCK_MARGIN_MS);
        let takeover = milestones::takeover(self.client, &self.config.postgres.slot).await?;
        let occasion = Occasion::Backlog(takeover);
        for part in 0..step.parts {
            let rows = |table: &StoredTable| {
                let mut rows = backlog
                    .get(&table.oid)
                    .unwrap_or(&Condition::FALSE)
                    .to_string();
                if step.parts > 1 {
                    let hash = unverified::hash(&table.id);
                    rows += &format!(" AND abs({hash} % {}) = {part}", step.parts);
                }
                without_polled(table, rows)
            };
            let likely = Search::Span(RecordSpan::FromOldestRow { until_ms });
            let mut summary = self
                .compare_published(&rows, &likely, occasion, true)
                .await?;
            if !summary.unproven.is_empty() {
                drop(summary);
                let older = Search::Span(RecordSpan::Until(until_ms));
                summary = self
                    .compare_published(&rows, &older, occasion, false)
                    .await?;
                let open: &[_] = if until_ms < now_ms() {
                    &[Verdict::Missing]
                } else {
                    &[]
                };
                summary = self.search_whole(summary, open, &rows, occasion).await?;
            }
            self.store(summary, occasion).await?;
        }
        for table in &mut self.tables {
            table.verified.cover(step.until);
        }
        Ok(())
    }

    /// Stores the cursor, with the incomparable rows so far.
    pub(super) async fn advance(&mut self) -> Result<()> {
        let Pass { client, slot, .. } = *self;
        for table in &mut self.tables {
            if let Some(xids) = table.incomparable.take() {
                let release = verification::last_release(client, slot).await?;
                table.verified.incomparable.add(xids, release);
            }
        }
        self.cursor.tables = self
            .tables
            .iter()
            .map(|table| table.verified.clone())
            .collect();
        unverified::recount(client, slot).await?;
        verification::advance(client, slot, &self.cursor).await
    }

    /// Compares the rows that no pass has reached in the partitions that have left their tables. `previous` is
    /// the cursor before this pass. Call it after the scans, which would miss a partition that leaves meanwhile.
    pub(super) async fn compare_detached(
        &mut self,
        row: &PositionRow,
        previous: &VerificationCursor,
    ) -> Result<()> {
        let Pass { config, client, .. } = *self;
        let (mut since, until) = (previous.verified_before, self.cursor.verified_before);
        let is_first = since == FullXid::ZERO;
        if is_first {
            let set_up = milestones::set_up(client, &config.postgres.slot).await?;
            since = set_up.unwrap_or(until);
        }
        for (at, table) in config.tables.iter().enumerate() {
            let verified = &self.tables[at].verified;
            let recorded = previous.tables.iter().find(|it| it.oid == verified.oid);
            let name = table.name();
            let mut departed =
                BTreeSet::from_iter(row.descriptor.partitions_of(&name).map(|(oid, ..)| oid));
            let heaps = recorded
                .into_iter()
                .chain([verified])
                .flat_map(|it| &it.heaps);
            departed.extend(
                heaps
                    .map(|heap| heap.oid)
                    .filter(|oid| *oid != verified.oid),
            );
            if departed.is_empty() {
                continue;
            }
            let now = VerifiedTable::of(client, table, verified.oid).await?;
            let mut others = self
                .tables
                .iter()
                .map(|it| &it.verified)
                .filter(|it| it.oid != now.oid);
            let elsewhere = BTreeSet::from_iter(
                others
                    .by_ref()
                    .flat_map(|it| &it.heaps)
                    .map(|heap| heap.oid),
            );
            departed.retain(|oid| now.heap(*oid).is_none() && !elsewhere.contains(oid));
            let mut finished = &verified.detached & &departed;
            for partition in
                DetachedPartition::find(client, table, &(&departed - &finished)).await?
            {
                let rows = partition.uncompared_rows(recorded, since, until);
                if rows != Condition::FALSE {
                    let occasion = Occasion::Detached(&partition, is_first);
                    self.compare_partition(&partition, &rows, occasion).await?;
                }
                finished.extend(partition.is_finished_before(until).then_some(partition.oid));
            }
            self.tables[at].verified.detached = finished;
        }
        Ok(())
    }

    /// Lists the missing events of a detached partition. It only warns if the partition cannot be read.
    async fn compare_partition(
        &mut self,
        partition: &DetachedPartition,
        rows: &Condition,
        occasion: Occasion<'_>,
    ) -> Result<()> {
        let rows = |table: &StoredTable| without_polled(table, rows.to_string());
        let compared = match partition.is_readable {
            true => self.search_backwards(&rows, occasion).await,
            false => Err(Error::usage("this role may not read it")),
        };
        let name = format!("{}.{}", partition.schema, partition.name);
        let (name, listed) = (quote::text(&name), self.report.unverified_events);
        match compared {
            Ok(summary) => self.store(summary, occasion).await?,
            Err(e) if e.kind == ErrorKind::Usage => tracing::warn!(
                "could not compare the last rows of detached partition {name} with Kafka: {}; to compare them, attach it again and run `outbox-tailer verify`",
                e.cause()
            ),
            Err(e) => return Err(e),
        }
        if self.report.unverified_events > listed {
            tracing::error!(
                "detached partition {name} has events that are not in Kafka, so do not drop it"
            );
        }
        Ok(())
    }

    /// Records the rows that `prune` must keep, unless their standing shows that.
    async fn store(&mut self, summary: Summary, occasion: Occasion<'_>) -> Result<()> {
        let Pass { client, slot, .. } = *self;
        self.report.compared_events += summary.count(|_| true);
        let mut entries = Vec::new();
        for event in summary.into_kept()? {
            let event = event?;
            match (event.fate, occasion) {
                (Fate::Report, _) => {
                    let entry = self.entry(event);
                    self.report.unverified_events += 1;
                    self.report.first_unverified.get_or_insert(entry.clone());
                    entries.push(entry);
                }
                // `prune` does not delete these rows.
                (_, Occasion::Detached(..)) => {}
                // The cursor has passed such a row already, so only its entry keeps it.
                (Fate::Keep(KeepReason::Incomparable), Occasion::Due) => {
                    self.report.incomparable_events += 1;
                    entries.push(self.incomparable_entry(event));
                }
                (Fate::Keep(KeepReason::Incomparable), _) => {
                    self.report.incomparable_events += 1;
                    let xid = event.xmin.before(self.cursor.verified_before);
                    let table = &mut self.tables[event.table_index];
                    let known = table.incomparable.get_or_insert(xid..xid + 1);
                    *known = known.start.min(xid)..known.end.max(xid + 1);
                }
                _ if event.verdict.is_postponed() => entries.push(self.entry(event)),
                _ => {}
            }
            if entries.len() == BATCH {
                unverified::store(client, slot, &std::mem::take(&mut entries)).await?;
            }
        }
        unverified::store(client, slot, &entries).await
    }

    /// Confirms [`PassTable::has_original_xids`] once the statistics have caught up.
    async fn has_original_xids(&self, index: usize) -> Result<bool> {
        let PassTable {
            verified,
            has_original_xids,
            ..
        } = &self.tables[index];
        if !has_original_xids {
            return Ok(false);
        }
        sleep_until(self.counted_at).await;
        let now = VerifiedTable::of(self.client, &self.config.tables[index], verified.oid).await?;
        Ok(!now.is_changed_since(verified))
    }

    /// Returns whether the statistics have forgotten an UPDATE among the new rows. Call it before the cursor advances.
    async fn has_uncounted_update(&self) -> Result<bool> {
        let Pass { client, slot, .. } = *self;
        let row = position::require(client, slot).await?;
        let ages = RowAges::read(client, slot, &row).await?;
        let ages = ages.with_statistics(client, slot).await?;
        let stored = verification::read(client, slot).await?;
        let since = stored.map_or(FullXid::ZERO, |row| row.cursor.verified_before);
        Ok(ages.has_uncounted_update(since..self.cursor.verified_before))
    }

    /// Compares rows with the new records, and with ever older ones while a row lacks its record.
    async fn search_backwards(
        &mut self,
        rows: RowCondition<'_>,
        occasion: Occasion<'_>,
    ) -> Result<Summary> {
        const OPEN: &[Verdict] = &[Verdict::Missing, Verdict::Retention];
        let is_new = matches!(occasion, Occasion::New);
        let summary = self
            .compare_published(rows, &self.new_records(), occasion, is_new)
            .await?;
        if summary.unproven.is_empty() {
            return Ok(summary);
        }
        drop(summary);
        let summary = self
            .compare_published(rows, &Search::LookBack, occasion, false)
            .await?;
        let Some(whole) = Search::after(&summary, OPEN) else {
            return Ok(summary);
        };
        for index in 0..self.tables.len() {
            self.tables[index].has_original_xids = self.has_original_xids(index).await?;
        }
        let are_all_new = is_new
            && self.tables.iter().all(|table| table.has_original_xids)
            && !self.has_uncounted_update().await?;
        if !are_all_new || matches!(whole, Search::WholeKeys) {
            return self.search_whole(summary, OPEN, rows, occasion).await;
        }
        let search = self.compare_published(rows, &whole, occasion, false);
        // The server counts updates late, and can forget them. Otherwise this search finds nothing.
        timeout(SEARCH_TIMEOUT, search).await.unwrap_or_else(|_| {
            tracing::warn!(
                "stopped searching the whole topics for missing events after ten minutes"
            );
            Ok(summary)
        })
    }

    /// Returns the result of searching the whole topics, if that can change a verdict of `summary` that is
    /// `open` or compaction.
    async fn search_whole(
        &self,
        mut summary: Summary,
        mut open: &[Verdict],
        rows: RowCondition<'_>,
        occasion: Occasion<'_>,
    ) -> Result<Summary> {
        while let Some(search) = Search::after(&summary, open) {
            drop(summary);
            summary = self
                .compare_published(rows, &search, occasion, false)
                .await?;
            if matches!(search, Search::WholeKeys) {
                break;
            }
            open = &[];
        }
        Ok(summary)
    }

    /// Compares rows, and again if the worker had yet to publish some of them. With `is_limited`, it
    /// fails if they are [`too_many`].
    async fn compare_published(
        &self,
        rows: RowCondition<'_>,
        search: &Search,
        occasion: Occasion<'_>,
        is_limited: bool,
    ) -> Result<Summary> {
        let mut has_waited = false;
        loop {
            let scope = Scope {
                rows_max: is_limited.then_some(NEW_ROWS_MAX),
                ..self.scope(rows, search, occasion)
            };
            let summary = Box::pin(compare(self.config, scope)).await?;
            if summary.has(Verdict::OpenTransaction) {
                return Err(Error::transient(
                    "an open Kafka transaction hides the end of a topic",
                ));
            } else if summary.has(Verdict::NotSetUp)
                || (summary.has(Verdict::Pending) && has_waited)
            {
                return Err(Error::transient("the position row changed during the pass"));
            } else if summary.has(Verdict::Pending) {
                let wait = WORKER_WAIT + self.config.worker.idle_interval;
                let slot = &self.config.postgres.slot;
                wait_until_published(self.client, slot, self.committed_before, wait).await?;
                has_waited = true;
            } else {
                return Ok(summary);
            }
        }
    }

    fn new_records(&self) -> Search {
        Search::Span(RecordSpan::From(self.previous_offsets.clone()))
    }

    fn scope<'s>(
        &'s self,
        rows: RowCondition<'s>,
        search: &Search,
        occasion: Occasion<'s>,
    ) -> Scope<'s> {
        let span = match search {
            Search::Span(span) => span.clone(),
            _ => RecordSpan::From(self.previous_offsets.clone()),
        };
        let facts = |table: &PassTable| PassFacts {
            old_rows: match occasion {
                Occasion::New if table.has_original_xids => OldRows::Uncounted,
                Occasion::New | Occasion::Detached(_, false) => OldRows::Changed,
                _ => OldRows::All,
            },
            might_be_unstreamed: table.might_be_unstreamed,
            takeover: match occasion {
                Occasion::Backlog(takeover) => takeover,
                _ => None,
            },
        };
        let is_recent = matches!(search, Search::Span(RecordSpan::From(_)) | Search::LookBack);
        let is_written = self.config.verify.is_some_and(|it| it.rate.is_some());
        let rate = match is_recent || is_written {
            true => self.rate,
            false => self.rate.max(SEARCH_RATE),
        };
        Scope {
            condition: Some(rows),
            reads_whole_keys: matches!(search, Search::WholeKeys),
            detached: match occasion {
                Occasion::Detached(partition, _) => Some(partition),
                _ => None,
            },
            facts: (self.tables.iter())
                .map(|it| (it.verified.oid, facts(it)))
                .collect(),
            timer: Some(self.timer),
            committed_before: Some(self.committed_before),
            records: RecordScope {
                span,
                looks_back: matches!(search, Search::LookBack),
                reads_whole_topics: matches!(search, Search::Whole | Search::WholeKeys),
                rate: Some(rate),
                ..RecordScope::default()
            },
            wait: TRANSACTION_WAIT,
            keep: match occasion {
                Occasion::Listed => Some(|_| true),
                _ => Some(|it| it.lacks_proof() || it.verdict.is_postponed()),
            },
            ..Scope::default()
        }
    }

    fn entry(&self, event: ComparedEvent) -> UnverifiedEvent {
        let oid = self.tables[event.table_index].verified.oid;
        event.into_entry(oid)
    }

    fn incomparable_entry(&self, event: ComparedEvent) -> UnverifiedEvent {
        UnverifiedEvent {
            verdict: NOT_FOUND.into(),
            ..self.entry(event)
        }
    }
}

/// Returns the condition for the rows of a table's backlog below a transaction id.
fn backlog_of(table: &VerifiedTable, until: FullXid) -> Condition {
    let heaps = Vec::from_iter(table.heaps.iter().map(|heap| heap.oid));
    Condition::precedes(until).and(&!table.is_outside_backlog(&heaps))
}

/// Narrows an SQL condition. Whether `prune` deletes a poller's row does not depend on its record.
fn without_polled(table: &StoredTable, rows: String) -> String {
    if !table.standings.had_pollers() {
        return rows;
    }
    let is_compared = |standing| standing != Standing::Polled;
    format!("{rows} AND {}", table.standings.any("true", is_compared))
}

/// Returns where to search again for the events that were listed at `listed_at` or later. `repair`
/// searches the rest.
fn old_records(listed_at: SystemTime) -> RecordSpan {
    let since = listed_at.duration_since(UNIX_EPOCH).unwrap_or_default();
    RecordSpan::Between {
        since_ms: since.saturating_sub(RECHECK_BEFORE).as_millis() as i64,
        until_ms: i64::MAX,
        further: 0,
    }
}
