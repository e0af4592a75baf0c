//! Compares the rows of one pass, and records those that `prune` must keep.
//!
//! An UPDATE or a rewrite gives a row a new transaction id, so its record can precede the new ones.
//! If a row lacks a record, a pass therefore looks back a little, which finds a row that was updated
//! soon after its INSERT. Only then does it search the whole topics.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::Client;

use super::backlog::{BacklogStep, RowCounts, STEP_ROWS};
use super::outcome::{Outcome, RowFacts, shows_record};
use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::reading::ScanTimer;
use crate::outbox::rows::StoredTable;
use crate::outbox::topic::Offsets;
use crate::postgres::time::now_ms;
use crate::postgres::xid::FullXid;
use crate::state::audit::Destinations;
use crate::state::milestones;
use crate::state::rows::condition::Condition;
use crate::state::rows::standing::Standing;
use crate::state::rows::verification::{self, VerificationCursor, VerifiedTable};
use crate::state::rows::watermark;
use crate::state::slot::position;
use crate::state::undelivered::lost_topics;
use crate::state::undelivered::unverified::{self, BATCH, NOT_FOUND, Recheck, UnverifiedEvent};
use crate::verification::records::{CLOCK_MARGIN_MS, RecordScope, RecordSpan};
use crate::verification::rows::{RowCondition, too_many};
use crate::verification::summary::{ComparedEvent, Summary};
use crate::verification::verdict::Verdict;
use crate::verification::{Scope, TRANSACTION_WAIT, compare};

/// How long to wait for an idle worker to advance its position, in addition to `worker.idle_interval_ms`.
const WORKER_WAIT: Duration = Duration::from_secs(60);
/// How long before an event was listed the first pass of a process searches again for its record.
const RECHECK_BEFORE: Duration = Duration::from_secs(2 * 3600);
/// How long a pass searches whole topics for the records of rows that are new.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(600);
/// Without `verify.interval`, a pass reads at least this many old records per second.
const SEARCH_RATE: u32 = 50_000;
/// More new rows than this become backlog, which bounds the temporary files.
const NEW_ROWS_MAX: u64 = 4 * STEP_ROWS;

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
    /// See [`RowFacts::might_be_unstreamed`].
    pub might_be_unstreamed: bool,
    /// Whether each new row has the id of the transaction that published it.
    pub has_original_xids: bool,
}

pub(super) struct Pass<'a> {
    pub config: &'a Config,
    pub client: &'a Client,
    /// The slot's [`verification::VerificationRow::name`].
    pub name: &'a str,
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
#[derive(Clone, Copy, PartialEq, Eq)]
enum Occasion {
    /// They were written since the previous pass.
    New,
    /// They were postponed, and have been published since.
    Due,
    Backlog,
}

/// The records that one comparison reads.
enum Search {
    Span(RecordSpan),
    /// The new records, and some before them.
    LookBack,
    /// The whole topics. Only in the topics without such offsets can an old record have been removed.
    Whole(Offsets),
}

impl Pass<'_> {
    /// Compares the events again that the passes before transaction `since` could not verify.
    pub(super) async fn recheck(
        &mut self,
        since: FullXid,
        searches_old_records: bool,
    ) -> Result<()> {
        let Pass { client, name, .. } = *self;
        let listed = |recheck: Recheck| {
            move |table: &StoredTable| recheck.rows(name, table.oid, &table.id, &table.key)
        };
        if let Some(oldest) = Recheck::Repairable.oldest(client, name).await? {
            // In a topic that was recreated or truncated, new records can precede the offsets.
            let mut offsets = self.previous_offsets.clone();
            let (slot, topics) = (
                &self.config.postgres.slot,
                offsets.keys().cloned().collect(),
            );
            let outdated = lost_topics::with_outdated_offsets(client, slot, topics, since).await?;
            offsets.retain(|topic, _| !outdated.contains(topic));
            let mut searches = vec![Search::Span(RecordSpan::From(offsets))];
            searches.extend(searches_old_records.then(|| Search::Span(old_records(oldest))));
            let rows = listed(Recheck::Repairable);
            for search in searches {
                let summary = compare(self.config, self.scope(&rows, &search, |_| true)).await?;
                let found = summary.into_cleared(shows_record(self.config.prune.compare_values))?;
                let entries = found.map(|event| Ok(self.entry(event?)));
                unverified::delete_all(client, name, entries).await?;
            }
            self.recheck_rerouted().await?;
        }
        unverified::mark_due(client, name).await?;
        for (table, PassTable { verified, .. }) in self.config.tables.iter().zip(&self.tables) {
            unverified::mark_due_by_key(client, name, table, verified.oid).await?;
        }
        if Recheck::Due.oldest(client, name).await?.is_some() {
            let summary = self
                .search_backwards(&listed(Recheck::Due), Occasion::Due)
                .await?;
            self.store(summary, Occasion::Due).await?;
            unverified::delete_due(client, name).await?;
        }
        Ok(())
    }

    /// Calls the events incomparable that were missing only because a worker used a new topic or format
    /// before `init` recorded it. Those that were missing before that stay missing.
    async fn recheck_rerouted(&self) -> Result<()> {
        let Pass {
            config,
            client,
            name,
            ..
        } = *self;
        let slot = &config.postgres.slot;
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
                .oldest(client, name)
                .await?
                .is_some()
        {
            let rows = |table: &StoredTable| match switched.get(&table.name) {
                Some(&xid) => {
                    Recheck::MissingSince(xid).rows(name, table.oid, &table.id, &table.key)
                }
                None => "false".to_owned(),
            };
            let is_rerouted =
                |verdict| matches!(verdict, Verdict::EarlierTopic | Verdict::EarlierFormat);
            let summary = compare(config, self.scope(&rows, &self.new_records(), |_| true)).await?;
            let mut rerouted = summary.into_cleared(is_rerouted)?.peekable();
            while rerouted.peek().is_some() {
                let batch = rerouted.by_ref().take(BATCH);
                let batch = batch.map(|event| Ok(self.incomparable_entry(event?)));
                unverified::store(client, name, &batch.collect::<Result<Vec<_>>>()?).await?;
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
            let mut summary = self.compare_published(&rows, &likely, true).await?;
            if summary.count(Verdict::lacks_record) > 0 {
                drop(summary);
                let older = Search::Span(RecordSpan::Until(until_ms));
                summary = self.compare_published(&rows, &older, false).await?;
                if summary.has(Verdict::Missing) && until_ms < now_ms() {
                    drop(summary);
                    let whole = Search::Span(RecordSpan::Whole);
                    summary = self.compare_published(&rows, &whole, false).await?;
                }
            }
            self.store(summary, Occasion::Backlog).await?;
        }
        for table in &mut self.tables {
            table.verified.cover(step.until);
        }
        Ok(())
    }

    /// Stores the cursor, with the incomparable rows so far.
    pub(super) async fn advance(&mut self) -> Result<()> {
        let Pass { client, name, .. } = *self;
        for table in &mut self.tables {
            if let Some(xids) = table.incomparable.take() {
                let release =
                    verification::last_release(client, &self.config.postgres.slot).await?;
                table.verified.incomparable.add(xids, release);
            }
        }
        self.cursor.tables = self
            .tables
            .iter()
            .map(|table| table.verified.clone())
            .collect();
        unverified::recount(client, name).await?;
        verification::advance(client, name, &self.cursor).await
    }

    /// Records the rows that `prune` must keep.
    async fn store(&mut self, summary: Summary, occasion: Occasion) -> Result<()> {
        let Pass {
            config,
            client,
            name,
            ..
        } = *self;
        self.report.compared_events += summary.count(|_| true);
        let takeover = match occasion {
            Occasion::Backlog => milestones::takeover(client, &config.postgres.slot).await?,
            _ => None,
        };
        let mut entries = Vec::new();
        for event in summary.into_kept()? {
            let event = event?;
            let table = &mut self.tables[event.table_index];
            let xid = event.xmin.before(self.cursor.verified_before);
            let facts = RowFacts {
                can_be_old: occasion != Occasion::New || !table.has_original_xids,
                precedes_takeover: Some(xid) <= takeover && event.verdict != Verdict::Unpublishable,
                might_be_unstreamed: table.might_be_unstreamed,
            };
            match Outcome::of(event.verdict, facts, config.prune.compare_values) {
                Outcome::Settled => {}
                Outcome::Postponed => entries.push(self.entry(event)),
                // The cursor has passed such a row already, so only its entry keeps it.
                Outcome::Incomparable if occasion == Occasion::Due => {
                    self.report.incomparable_events += 1;
                    entries.push(self.incomparable_entry(event));
                }
                Outcome::Incomparable => {
                    self.report.incomparable_events += 1;
                    let known = table.incomparable.get_or_insert(xid..xid + 1);
                    *known = known.start.min(xid)..known.end.max(xid + 1);
                }
                Outcome::Unverified => {
                    let entry = self.entry(event);
                    self.report.unverified_events += 1;
                    self.report.first_unverified.get_or_insert(entry.clone());
                    entries.push(entry);
                }
            }
            if entries.len() == BATCH {
                unverified::store(client, name, &std::mem::take(&mut entries)).await?;
            }
        }
        unverified::store(client, name, &entries).await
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

    /// Compares rows with the new records, and with ever older ones while a row lacks its record.
    async fn search_backwards(
        &mut self,
        rows: RowCondition<'_>,
        occasion: Occasion,
    ) -> Result<Summary> {
        let is_new = occasion == Occasion::New;
        let is_found = shows_record(self.config.prune.compare_values);
        let summary = self
            .compare_published(rows, &self.new_records(), is_new)
            .await?;
        if summary.count(|verdict| verdict.lacks_record() && !is_found(verdict)) == 0 {
            return Ok(summary);
        }
        drop(summary);
        let summary = self
            .compare_published(rows, &Search::LookBack, false)
            .await?;
        if !summary.has(Verdict::Missing) && !summary.has(Verdict::Retention) {
            return Ok(summary);
        }
        let mut offsets = self.previous_offsets.clone();
        for (index, table) in self.config.tables.iter().enumerate() {
            self.tables[index].has_original_xids = self.has_original_xids(index).await?;
            if !is_new || !self.tables[index].has_original_xids {
                offsets.retain(|topic, _| !table.topic.may_route_to(topic));
            }
        }
        let are_all_new = is_new && self.tables.iter().all(|table| table.has_original_xids);
        let whole = Search::Whole(offsets);
        let search = self.compare_published(rows, &whole, false);
        if !are_all_new {
            drop(summary);
            return search.await;
        }
        // The server counts updates late, and can forget them. Otherwise this search finds nothing.
        timeout(SEARCH_TIMEOUT, search).await.unwrap_or_else(|_| {
            tracing::warn!(
                "stopped searching the whole topics for missing events after ten minutes"
            );
            Ok(summary)
        })
    }

    /// Compares rows, and again if the worker had yet to publish some of them. With `is_limited`, it
    /// fails if they are [`too_many`].
    async fn compare_published(
        &self,
        rows: RowCondition<'_>,
        search: &Search,
        is_limited: bool,
    ) -> Result<Summary> {
        let mut has_waited = false;
        loop {
            let scope = Scope {
                rows_max: is_limited.then_some(NEW_ROWS_MAX),
                ..self.scope(rows, search, might_be_kept)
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
        keep: fn(Verdict) -> bool,
    ) -> Scope<'s> {
        let span = match search {
            Search::Span(span) => span.clone(),
            Search::LookBack => RecordSpan::From(self.previous_offsets.clone()),
            Search::Whole(offsets) => RecordSpan::From(offsets.clone()),
        };
        let is_recent = matches!(search, Search::Span(RecordSpan::From(_)) | Search::LookBack);
        let rate = match is_recent || self.config.verify.is_some() {
            true => self.rate,
            false => self.rate.max(SEARCH_RATE),
        };
        Scope {
            condition: Some(rows),
            timer: Some(self.timer),
            committed_before: Some(self.committed_before),
            records: RecordScope {
                span,
                looks_back: matches!(search, Search::LookBack),
                reads_whole_topics: matches!(search, Search::Whole(_)),
                rate: Some(rate),
                ..RecordScope::default()
            },
            wait: TRANSACTION_WAIT,
            keep: Some(keep),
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

/// Returns whether a verdict can have another outcome than [`Outcome::Settled`].
fn might_be_kept(verdict: Verdict) -> bool {
    let worst = RowFacts {
        might_be_unstreamed: true,
        ..RowFacts::default()
    };
    Outcome::of(verdict, worst, true) != Outcome::Settled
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
