//! Compares the rows of one pass, and lists those that `prune` must keep.
//!
//! An UPDATE or a rewrite gives a row a new transaction id, so its record can precede the new ones.
//! Before an explicit pass reports an event, it therefore searches the whole topic. An implicit pass
//! looks back only a little, and calls a row missing only if the server has counted no such change.
//! The server counts late and can forget, so a search of the whole topic precedes the alarm even
//! then. In both kinds of pass, that search has a time limit.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, sleep_until, timeout};
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::reading::ScanTimer;
use crate::outbox::rows::StoredTable;
use crate::postgres::xid::FullXid;
use crate::state::audit::Destinations;
use crate::state::rows::verification::VerificationMode::{self, Explicit, Implicit};
use crate::state::rows::verification::VerifiedTable;
use crate::state::rows::watermark;
use crate::state::slot::position;
use crate::state::undelivered::unverified::{
    self, BATCH, NOT_FOUND, Recheck, UnverifiedEvent, UnverifiedFilter,
};
use crate::verification::records::{RecordScope, RecordSpan};
use crate::verification::rows::RowCondition;
use crate::verification::summary::{ComparedEvent, Summary};
use crate::verification::verdict::Verdict;
use crate::verification::{Scope, TRANSACTION_WAIT, compare};

/// How long to wait for an idle worker to advance its position, in addition to `worker.idle_interval_ms`.
const WORKER_WAIT: Duration = Duration::from_secs(60);
/// How long before an event was listed the first pass of a process searches again for its record.
const RECHECK_BEFORE: Duration = Duration::from_secs(2 * 3600);
/// How long a pass searches whole topics for the records of rows that are new.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(600);
/// An implicit pass reads at least this many records per second in that search.
const SEARCH_RATE: u32 = 50_000;

/// The result of a pass.
#[derive(Default)]
pub(crate) struct PassReport {
    pub compared_events: u64,
    /// The number of events that this pass could not verify, and the first of them.
    pub unverified_events: u64,
    pub first_unverified: Option<UnverifiedEvent>,
    /// The number of events that have no matching record, and are not known to be missing either.
    pub without_record: u64,
}

pub(super) struct PassTable {
    /// The table as the pass will record it.
    pub verified: VerifiedTable,
    pub compares_all_rows: bool,
    /// Whether `prune` might delete a row only because its record was found.
    pub needs_records: bool,
    /// Whether each new row has the id of the transaction that published it.
    pub has_original_xids: bool,
}

pub(super) struct Pass<'a> {
    pub config: &'a Config,
    pub client: &'a Client,
    pub mode: VerificationMode,
    /// The [`VerificationMode::name`] of the slot.
    pub name: &'a str,
    pub rate: u32,
    /// The limit for each comparison of rows.
    pub rows_max: Option<u64>,
    pub timer: &'a ScanTimer,
    pub committed_before: Lsn,
    /// When the server's statistics include every UPDATE of the pass's rows.
    pub counted_at: Instant,
    pub tables: &'a [PassTable],
    /// The records that the previous pass has not covered.
    pub new_records: RecordSpan,
    /// The topics that might have been recreated or truncated, so that new records precede `new_records`.
    pub recreated_topics: BTreeSet<String>,
    pub report: PassReport,
}

impl Pass<'_> {
    /// Compares the events again that earlier passes could not verify.
    pub(super) async fn recheck(&mut self, searches_old_records: bool) -> Result<()> {
        let Pass { client, name, .. } = *self;
        let listed = |recheck: Recheck| {
            move |table: &StoredTable| recheck.rows(name, table.oid, &table.id, &table.key)
        };
        if let Some(oldest) = Recheck::Repairable.oldest(client, name).await? {
            let mut spans = vec![self.new_records.clone()];
            spans.extend(searches_old_records.then(|| old_records(oldest)));
            let rows = listed(Recheck::Repairable);
            for span in spans {
                let summary = self.compare(&rows, span, false, |_| true).await?;
                self.unlist(summary, Verdict::is_found).await?;
            }
            if let Some(summary) = self.search_recreated_topics(&rows, |_| true).await {
                self.unlist(summary, Verdict::is_found).await?;
            }
            self.recheck_rerouted().await?;
        }
        unverified::mark_due(client, name).await?;
        if Recheck::Due.oldest(client, name).await?.is_some() {
            self.verify(&listed(Recheck::Due), false).await?;
            unverified::delete_due(client, name).await?;
        }
        Ok(())
    }

    /// Unlists the events that were missing only because a worker used a new topic or format before
    /// `init` recorded it. Those that were missing before that stay listed.
    async fn recheck_rerouted(&mut self) -> Result<()> {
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
            let span = self.new_records.clone();
            let summary = self.compare(&rows, span, false, |_| true).await?;
            self.unlist(summary, is_rerouted).await?;
        }
        Ok(())
    }

    /// Deletes the entries whose rows are all cleared, and returns the number of those rows.
    async fn unlist(&self, summary: Summary, is_cleared: fn(Verdict) -> bool) -> Result<u64> {
        let events = summary.into_cleared(is_cleared)?;
        let entries = events.map(|event| Ok(self.entry(event?)));
        unverified::delete_all(self.client, self.name, entries).await
    }

    /// Compares rows, and stores those that `prune` must keep. `are_new` says that they were
    /// written since the previous pass.
    pub(super) async fn verify(&mut self, rows: RowCondition<'_>, are_new: bool) -> Result<()> {
        let summary = self.compare_until_final(rows, are_new).await?;
        self.report.compared_events += summary.count(|_| true);
        if self.mode == Explicit {
            self.report.without_record +=
                summary.count(|verdict| verdict.precedes_change() && verdict.lacks_record());
        }
        let is_complete = summary.is_read_from_origin;
        // Whether a row without a record is missing, by table. It is determined when needed.
        let mut is_conclusive = vec![is_complete.then_some(true); self.tables.len()];
        let (listed_since, _) = watermark::observe(self.client).await?;
        let mut entries = Vec::new();
        for event in summary.into_kept()? {
            let event = event?;
            let (verdict, table) = (event.verdict, &self.tables[event.table_index]);
            let needs_operator = match (self.mode, &mut is_conclusive[event.table_index]) {
                (Explicit, _) => verdict.needs_operator(),
                (Implicit, _) if verdict != Verdict::Missing => false,
                (Implicit, Some(known)) => *known,
                (Implicit, unknown) => {
                    *unknown.insert(are_new && self.has_original_xids(event.table_index).await?)
                }
            };
            let mut entry = self.entry(event);
            if needs_operator {
                self.report.unverified_events += 1;
                self.report.first_unverified.get_or_insert(entry.clone());
            } else if !matches!(verdict, Verdict::Parked | Verdict::NotStreamed) {
                if verdict.is_found() {
                    continue;
                }
                self.report.without_record +=
                    u64::from(self.mode == Implicit && verdict.lacks_record());
                if !table.needs_records {
                    continue;
                }
                entry.verdict = NOT_FOUND.into();
            }
            entries.push(entry);
            if entries.len() == BATCH {
                unverified::store(self.client, self.name, &entries).await?;
                entries.clear();
            }
        }
        unverified::store(self.client, self.name, &entries).await?;
        if self.mode == Implicit && !is_complete && self.report.unverified_events > 0 {
            self.search_whole_topics(listed_since).await?;
        }
        Ok(())
    }

    /// Unlists those of the events that transactions from `xid` on have listed as missing whose records
    /// are anywhere in their topics. If the search fails or takes too long, they all stay missing.
    async fn search_whole_topics(&mut self, xid: FullXid) -> Result<()> {
        let Pass { client, name, .. } = *self;
        let listed = Recheck::MissingSince(xid);
        let rows = |table: &StoredTable| listed.rows(name, table.oid, &table.id, &table.key);
        let scope = self.scope(&rows, RecordSpan::Whole, false, |_| true);
        let Some(summary) = self.search_in_time(scope).await else {
            return Ok(());
        };
        let found = self.unlist(summary, Verdict::is_found).await?;
        let report = &mut self.report;
        report.unverified_events = report.unverified_events.saturating_sub(found);
        let (_, mut first) = UnverifiedFilter::default()
            .select(client, name, 1, false)
            .await?;
        report.first_unverified = first.pop().filter(|_| report.unverified_events > 0);
        Ok(())
    }

    /// Compares rows with all records of the recreated topics, and the recent ones of the others.
    /// Returns `None` if there is no such topic, or as [`Self::search_in_time`] does.
    async fn search_recreated_topics(
        &self,
        rows: RowCondition<'_>,
        keep: fn(Verdict) -> bool,
    ) -> Option<Summary> {
        if self.recreated_topics.is_empty() {
            return None;
        }
        let mut scope = self.scope(rows, self.new_records.clone(), true, keep);
        scope.records.whole_topics = self.recreated_topics.clone();
        self.search_in_time(scope).await
    }

    /// Runs a comparison that reads whole topics. Warns and returns `None` if it fails or takes too long.
    async fn search_in_time(&self, mut scope: Scope<'_>) -> Option<Summary> {
        if self.mode == Implicit {
            scope.records.rate = Some(self.rate.max(SEARCH_RATE));
        }
        let late = |_| Err(Error::transient("the topics are too long"));
        let search = Box::pin(compare(self.config, scope));
        let searched = timeout(SEARCH_TIMEOUT, search).await.unwrap_or_else(late);
        if let Err(e) = &searched {
            let why = e.line();
            tracing::warn!("could not search the whole topics for missing events: {why}");
        }
        searched.ok()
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

    /// Compares rows until each has a final verdict.
    async fn compare_until_final(&self, rows: RowCondition<'_>, are_new: bool) -> Result<Summary> {
        let new_records = &self.new_records;
        let summary = self.compare_published(rows, new_records, false).await?;
        if summary.count(Verdict::needs_operator) == 0 || matches!(new_records, RecordSpan::Whole) {
            return Ok(summary);
        }
        if self.mode == Implicit {
            drop(summary);
            let is_provisional = |verdict| {
                matches!(
                    verdict,
                    Verdict::OpenTransaction | Verdict::NotSetUp | Verdict::Pending
                )
            };
            if let Some(summary) = self.search_recreated_topics(rows, might_be_listed).await
                && summary.count(is_provisional) == 0
            {
                return Ok(summary);
            }
            return self.compare_published(rows, new_records, true).await;
        }
        let mut search = Box::pin(self.compare_published(rows, &RecordSpan::Whole, false));
        // The search may be abandoned only if, without finding a record, it would give the same verdicts.
        if are_new && !summary.has_unread_explanations {
            if let Ok(searched) = timeout(SEARCH_TIMEOUT, &mut search).await {
                return searched;
            }
            // The search must continue meanwhile: it can hold a lock that a migration waits for.
            let are_original = tokio::select! {
                searched = &mut search => return searched,
                are_original = self.have_all_original_xids() => are_original?,
            };
            if are_original {
                tracing::warn!(
                    "stopped searching the whole topics for unverified events after ten minutes"
                );
                return Ok(summary);
            }
        }
        drop(summary);
        search.await
    }

    async fn have_all_original_xids(&self) -> Result<bool> {
        for index in 0..self.tables.len() {
            if !self.has_original_xids(index).await? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Compares rows, and again if the worker had yet to publish some of them.
    async fn compare_published(
        &self,
        rows: RowCondition<'_>,
        span: &RecordSpan,
        looks_back: bool,
    ) -> Result<Summary> {
        let mut has_waited = false;
        loop {
            let summary = self
                .compare(rows, span.clone(), looks_back, might_be_listed)
                .await?;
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

    async fn compare(
        &self,
        rows: RowCondition<'_>,
        span: RecordSpan,
        looks_back: bool,
        keep: fn(Verdict) -> bool,
    ) -> Result<Summary> {
        compare(self.config, self.scope(rows, span, looks_back, keep)).await
    }

    fn scope<'s>(
        &'s self,
        rows: RowCondition<'s>,
        span: RecordSpan,
        looks_back: bool,
        keep: fn(Verdict) -> bool,
    ) -> Scope<'s> {
        Scope {
            condition: Some(rows),
            rows_max: self.rows_max,
            timer: Some(self.timer),
            committed_before: Some(self.committed_before),
            records: RecordScope {
                span,
                looks_back,
                judges_whole_topics: self.mode == Explicit,
                rate: Some(self.rate),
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
}

fn might_be_listed(verdict: Verdict) -> bool {
    match verdict {
        Verdict::Pollers | Verdict::DeadLetter => false,
        _ => verdict.needs_operator() || !verdict.is_found(),
    }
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
