//! Compares the rows of one pass, and lists those that `prune` must keep.
//!
//! An UPDATE or a rewrite gives a row a new transaction id, so its record can precede the new ones.
//! Before an explicit pass reports an event, it therefore searches the whole topic. An implicit pass
//! looks back only a little, and calls a row missing only if its record cannot be further back.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::{Instant, sleep_until};
use tokio_postgres::Client;

use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::rows::StoredTable;
use crate::outbox::verification::records::{RecordScope, RecordSpan};
use crate::outbox::verification::rows::RowCondition;
use crate::outbox::verification::summary::{ComparedEvent, Summary};
use crate::outbox::verification::verdict::Verdict;
use crate::outbox::verification::{Scope, TRANSACTION_WAIT, compare};
use crate::state::position::{self, destinations::Destinations};
use crate::state::unverified::{self, BATCH, NOT_FOUND, Recheck, UnverifiedEvent};
use crate::state::verification::VerificationMode::{self, Explicit, Implicit};
use crate::state::verification::VerifiedTable;

/// How long to wait for an idle worker to advance its position, in addition to `worker.idle_interval_ms`.
const WORKER_WAIT: Duration = Duration::from_secs(60);
/// How long before an event was listed as missing an implicit pass searches again for its record.
const RECHECK_BEFORE: Duration = Duration::from_secs(2 * 3600);

/// The result of a pass.
#[derive(Default)]
pub(crate) struct PassReport {
    pub compared_events: u64,
    /// The number of events that this pass could not verify, and the first of them.
    pub unverified_events: u64,
    pub first_unverified: Option<UnverifiedEvent>,
    /// The number of events that have no matching record, and are not known to be missing either.
    pub without_record: u64,
    /// How long the pass has kept PostgreSQL scanning the outbox tables.
    pub scan_time: Duration,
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
    pub committed_before: Lsn,
    /// When the server's statistics include every UPDATE of the pass's rows.
    pub counted_at: Instant,
    pub tables: &'a [PassTable],
    /// The records that the previous pass has not covered.
    pub new_records: RecordSpan,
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
            spans.extend(searches_old_records.then(|| self.old_records(oldest)));
            for span in spans {
                let rows = listed(Recheck::Repairable);
                let found = self.compare(&rows, span, false, Verdict::is_found).await?;
                self.unlist(found).await?;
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

    /// Unlists the events that were missing only because a worker used a new topic before `init`
    /// recorded it. Those that were missing from the earlier topic stay listed.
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
            let is_rerouted = |verdict| verdict == Verdict::EarlierTopic;
            let span = self.new_records.clone();
            let rerouted = self.compare(&rows, span, false, is_rerouted).await?;
            self.unlist(rerouted).await?;
        }
        Ok(())
    }

    /// Deletes the entries of the events that a comparison has kept.
    async fn unlist(&self, summary: Summary) -> Result<()> {
        let mut kept = summary.into_kept()?.peekable();
        while kept.peek().is_some() {
            let events = kept.by_ref().take(BATCH);
            let entries = events.map(|event| Ok(self.entry(event?)));
            let entries = entries.collect::<Result<Vec<_>>>()?;
            unverified::delete(self.client, self.name, &entries).await?;
        }
        Ok(())
    }

    /// Returns where the record of an event can be that was listed at `listed_at` or later.
    fn old_records(&self, listed_at: SystemTime) -> RecordSpan {
        let since = listed_at.duration_since(UNIX_EPOCH).unwrap_or_default();
        match self.mode {
            Explicit => RecordSpan::Whole,
            Implicit => RecordSpan::Between {
                since_ms: since.saturating_sub(RECHECK_BEFORE).as_millis() as i64,
                until_ms: i64::MAX,
                further: 0,
            },
        }
    }

    /// Compares rows, and stores those that `prune` must keep. `are_new` says that they were
    /// written since the previous pass.
    pub(super) async fn verify(&mut self, rows: RowCondition<'_>, are_new: bool) -> Result<()> {
        let summary = self.compare_until_final(rows).await?;
        self.report.compared_events += summary.count(|_| true);
        let is_complete = summary.is_read_from_origin;
        // Whether a row without a record is missing, by table. It is determined when needed.
        let mut is_conclusive = vec![is_complete.then_some(true); self.tables.len()];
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
                self.report.without_record += u64::from(verdict.lacks_record());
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
        unverified::store(self.client, self.name, &entries).await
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
    async fn compare_until_final(&mut self, rows: RowCondition<'_>) -> Result<Summary> {
        let might_be_listed = |verdict: Verdict| match verdict {
            Verdict::Pollers | Verdict::DeadLetter => false,
            _ => verdict.needs_operator() || !verdict.is_found(),
        };
        let mut is_widened = matches!(self.new_records, RecordSpan::Whole);
        let mut has_waited = false;
        loop {
            let span = match self.mode {
                Explicit if is_widened => RecordSpan::Whole,
                _ => self.new_records.clone(),
            };
            let summary = self
                .compare(rows, span, is_widened, might_be_listed)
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
            } else if summary.count(Verdict::needs_operator) > 0 && !is_widened {
                is_widened = true;
            } else {
                return Ok(summary);
            }
        }
    }

    async fn compare(
        &mut self,
        rows: RowCondition<'_>,
        span: RecordSpan,
        looks_back: bool,
        keep: fn(Verdict) -> bool,
    ) -> Result<Summary> {
        let scope = Scope {
            condition: Some(rows),
            committed_before: Some(self.committed_before),
            records: RecordScope {
                span,
                looks_back,
                rate: Some(self.rate),
                ..RecordScope::default()
            },
            wait: TRANSACTION_WAIT,
            keep: Some(keep),
            ..Scope::default()
        };
        let summary = compare(self.config, scope).await?;
        self.report.scan_time += summary.scan_time;
        Ok(summary)
    }

    fn entry(&self, event: ComparedEvent) -> UnverifiedEvent {
        let oid = self.tables[event.table_index].verified.oid;
        event.into_entry(oid)
    }
}
