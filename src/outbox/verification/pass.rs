//! One pass of continuous verification, which compares the rows that are new since the last one.
//!
//! Rows have no commit LSN, so they are selected by transaction id. A pass reads the topics' end
//! offsets, and then the `xmax` of a snapshot. Once all older transactions have ended, it compares
//! their rows. A transaction with a greater id commits after that snapshot, so the next pass finds
//! its records after those offsets.
//!
//! An UPDATE gives a row a new transaction id, and a recreated topic has new offsets. Before a pass
//! reports an event, it therefore searches the whole topic.
//!
//! Each pass scans every outbox table sequentially, because rows have no commit LSN and `xmin`
//! cannot be indexed. Order is checked only among the events of one pass.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use tokio_postgres::Client;

use super::records::{RecordScope, RecordSpan};
use super::rows::RowCondition;
use super::summary::{ComparedEvent, Summary};
use super::verdict::Verdict;
use super::{Scope, compare};
use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::rows::StoredTable;
use crate::outbox::topic::TopicReader;
use crate::postgres::{self, Query};
use crate::state::unverified::{self, Recheck, UnverifiedEvent};
use crate::state::verification::{self, FinishedPass, VerificationCursor, VerifiedTable};
use crate::state::{position, watermark};

/// How long to wait for an idle worker to advance its position, in addition to `worker.idle_interval_ms`.
const WORKER_WAIT: Duration = Duration::from_secs(60);
/// How long to wait for an open Kafka transaction before the pass fails and says why.
const TRANSACTION_WAIT: Duration = Duration::from_secs(15);
/// After this long, `status` shows what a pass is waiting for.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(60);
/// An idle worker's position stays less than this behind the end of the WAL.
const IDLE_BYTES: u64 = 64 << 10;
/// `age()` cannot order transaction ids that are 2^31 or more apart.
const XID_RANGE_MAX: i64 = 1 << 30;
/// The number of events that one statement stores.
const BATCH: usize = 5_000;

/// The result of a pass.
#[derive(Default)]
pub(crate) struct PassReport {
    pub compared_events: u64,
    /// The number of events that this pass could not verify, and the first of them.
    pub unverified_events: u64,
    pub first_unverified: Option<UnverifiedEvent>,
    /// How long the pass has kept PostgreSQL scanning the outbox tables.
    pub scan_time: Duration,
}

/// Runs a pass and stores its result. Fails with [`ErrorKind::Standby`] if another process runs one.
pub(crate) async fn run(config: &Config, rate: u32) -> Result<PassReport> {
    let sql = postgres::connect(&config.postgres).await?;
    let client = &sql.client;
    let slot = &config.postgres.slot;
    let what = "start the verification pass";
    // This session is idle while another one compares.
    client
        .script(
            what,
            "SET statement_timeout = 0; SET idle_session_timeout = 0",
        )
        .await?;
    let lock = "SELECT pg_try_advisory_lock(hashtextextended('outbox-tailer verify ' || $1, 0))";
    if !client.one::<bool>(what, lock, &[slot]).await? {
        return Err(Error::new(
            ErrorKind::Standby,
            "another worker is running a verification pass",
        ));
    }
    client.script(what, &verification::insert_sql(slot)).await?;
    let passed = run_locked(config, client, slot, rate).await;
    if let Err(e) = &passed {
        // The caller logs the error. It cannot be stored if it is that PostgreSQL is down.
        let _ = verification::record_failure(client, slot, &e.line()).await;
    }
    passed
}

async fn run_locked(config: &Config, client: &Client, slot: &str, rate: u32) -> Result<PassReport> {
    let gone = || Error::transient(format!("replication slot {slot} is no longer set up"));
    let stored = verification::read(client, slot).await?.ok_or_else(gone)?;
    let row = position::read(client, slot).await?.ok_or_else(gone)?;
    let last_event_at = position::read_view(client, slot, |at| at)
        .await
        .and_then(|view| view.committed_at);
    let mut tables = Vec::new();
    for table in &config.tables {
        let name = table.name();
        let oid = row.table_oid(&name)?;
        tables.push(VerifiedTable::of(client, table, oid).await?);
    }
    let topics = BTreeSet::from_iter(row.partitions.into_keys().chain(config.topics()));
    // A topic that is left out is read from its start, and its error then fails the pass.
    let offsets = TopicReader::run(&config.kafka, move |reader| {
        reader.end_offsets(&topics, |_, _| Ok(()))
    })
    .await?;
    // No transaction with this id or a greater one has ended yet.
    let sql = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint, now()";
    let (xmax, started_at): (i64, _) = client.one("take a snapshot", sql, &[]).await?;

    let mut previous = stored.cursor;
    let age = xmax - previous.verified_before;
    if previous.system_identifier != row.system_identifier || !(0..XID_RANGE_MAX).contains(&age) {
        previous = VerificationCursor::default();
    }
    let is_known = |table: &VerifiedTable| previous.tables.contains(table);
    let mut pass = Pass {
        config,
        client,
        slot,
        rate,
        committed_before: wait_for_stream(client, slot, xmax).await?,
        tables: &tables,
        new_records: if tables.iter().all(is_known) {
            RecordSpan::From(previous.offsets)
        } else {
            RecordSpan::Whole
        },
        report: PassReport::default(),
    };
    pass.recheck().await?;
    // `age()` counts back from one transaction id, which is fixed for the whole transaction.
    let [newest, oldest] =
        [xmax, previous.verified_before].map(|xid| format!("(SELECT age('{}'::xid))", xid as u32));
    let new_rows = |stored: &StoredTable| {
        if tables
            .iter()
            .any(|table| table.oid == stored.oid && is_known(table))
        {
            format!("age(r.xmin) > {newest} AND age(r.xmin) <= {oldest}")
        } else {
            // The age of a row that was frozen long ago can be negative.
            format!("age(r.xmin) NOT BETWEEN 0 AND {newest}")
        }
    };
    pass.verify(&new_rows).await?;

    let report = pass.report;
    let finished = FinishedPass {
        cursor: VerificationCursor {
            system_identifier: row.system_identifier,
            timeline: row.timeline,
            tables,
            verified_before: xmax,
            offsets,
        },
        started_at,
        compared_events: report.compared_events,
        // The last event might be a logical decoding message, which never had a row.
        had_events: last_event_at > stored.finished_at && config.prefixes.is_empty(),
    };
    unverified::recount(client, slot).await?;
    verification::finish_pass(client, slot, &finished).await?;
    Ok(report)
}

/// Waits until the transactions before `xmax` have ended, and the worker has published their events
/// or is idle just before their end. Returns an LSN before which they committed.
///
/// There is no timeout, because a new attempt would only have later transactions to wait for.
async fn wait_for_stream(client: &Client, slot: &str, xmax: i64) -> Result<Lsn> {
    let began = Instant::now();
    let pause = async |waiting_for: String| {
        if began.elapsed() >= REPORT_WAIT_AFTER {
            verification::record_failure(client, slot, &waiting_for).await?;
        }
        sleep((began.elapsed() / 4).clamp(Duration::from_millis(50), Duration::from_secs(5))).await;
        Ok::<_, Error>(())
    };
    let wal_end = loop {
        match watermark::observe(client).await? {
            (xmin, wal_end) if xmin >= xmax => break wal_end,
            (xmin, _) => pause(format!("waiting for transaction {xmin} to end")).await?,
        }
    };
    let since = Instant::now();
    loop {
        let position = position::confirmed(client, slot)
            .await?
            .ok_or_else(|| Error::transient("the position row is missing"))?;
        let behind = u64::from(wal_end).saturating_sub(position.into());
        if behind == 0 || (behind < IDLE_BYTES && since.elapsed().as_millis() >= 500) {
            return Ok(wal_end);
        }
        pause(format!("waiting for the worker to reach LSN {wal_end}")).await?;
    }
}

struct Pass<'a> {
    config: &'a Config,
    client: &'a Client,
    slot: &'a str,
    rate: u32,
    committed_before: Lsn,
    tables: &'a [VerifiedTable],
    /// The records that the previous pass has not covered.
    new_records: RecordSpan,
    report: PassReport,
}

impl Pass<'_> {
    /// Compares the events again that earlier passes could not verify.
    async fn recheck(&mut self) -> Result<()> {
        let Pass { client, slot, .. } = *self;
        let listed = |recheck: Recheck| {
            move |table: &StoredTable| recheck.rows(slot, table.oid, &table.id, &table.key)
        };
        if Recheck::Repairable.has_any(client, slot).await? {
            let found = self
                .compare(
                    &listed(Recheck::Repairable),
                    self.new_records.clone(),
                    Verdict::has_record,
                )
                .await?;
            let mut found = found.into_kept()?;
            while let Some(events) = self.next_batch(&mut found)? {
                unverified::delete(client, slot, &events).await?;
            }
        }
        unverified::mark_due(client, slot).await?;
        if Recheck::Due.has_any(client, slot).await? {
            self.verify(&listed(Recheck::Due)).await?;
            unverified::delete_due(client, slot).await?;
        }
        Ok(())
    }

    /// Compares rows until each has a final verdict, and stores those that `prune` must keep.
    async fn verify(&mut self, rows: RowCondition<'_>) -> Result<()> {
        let must_keep = |verdict: Verdict| {
            verdict.needs_operator() || matches!(verdict, Verdict::Parked | Verdict::NotStreamed)
        };
        let mut span = self.new_records.clone();
        let mut has_waited = false;
        let mut kept = loop {
            let summary = self.compare(rows, span.clone(), must_keep).await?;
            let unverified = summary.count(Verdict::needs_operator);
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
                wait_until_published(self.client, self.slot, self.committed_before, wait).await?;
                has_waited = true;
            } else if unverified > 0 && !matches!(span, RecordSpan::Whole) {
                span = RecordSpan::Whole;
            } else {
                self.report.compared_events += summary.count(|_| true);
                self.report.unverified_events += unverified;
                break summary.into_kept()?;
            }
        };
        while let Some(events) = self.next_batch(&mut kept)? {
            unverified::store(self.client, self.slot, &events).await?;
            if self.report.first_unverified.is_none() {
                self.report.first_unverified = events
                    .into_iter()
                    .find(|event| event.verdict != Verdict::Parked.class());
            }
        }
        Ok(())
    }

    async fn compare(
        &mut self,
        rows: RowCondition<'_>,
        span: RecordSpan,
        keep: fn(Verdict) -> bool,
    ) -> Result<Summary> {
        let scope = Scope {
            condition: Some(rows),
            committed_before: Some(self.committed_before),
            records: RecordScope {
                span,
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

    fn next_batch(
        &self,
        kept: impl Iterator<Item = Result<ComparedEvent>>,
    ) -> Result<Option<Vec<UnverifiedEvent>>> {
        let mut events = Vec::new();
        for event in kept.take(BATCH) {
            let ComparedEvent {
                table,
                table_index,
                id,
                key,
                verdict,
                ..
            } = event?;
            let (class, reason, _) = verdict.describe();
            events.push(UnverifiedEvent {
                table_oid: self.tables[table_index].oid,
                table,
                id,
                key: key.unwrap_or_default(),
                verdict: class.into(),
                reason: reason.map(Into::into),
            });
        }
        Ok((!events.is_empty()).then_some(events))
    }
}
