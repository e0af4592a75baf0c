//! One pass of continuous verification, which compares the rows that are new since the last one.
//!
//! Rows have no commit LSN, so they are selected by transaction id. A pass reads the topics' end
//! offsets, and then the `xmax` of a snapshot. Once all older transactions have ended, it compares
//! their rows. A transaction with a greater id commits after that snapshot, so the next pass finds
//! its records after those offsets.
//!
//! An UPDATE gives a row a new transaction id, and a recreated topic has new offsets. Before a pass
//! reports an event, it therefore searches the whole topic.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;

use super::comparison::compare;
use super::scope::{RecordScope, RecordSpan, Scope};
use super::summary::{KeptEvents, Summary};
use super::verdict::Verdict;
use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::offsets::EndOffsets;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::Selection;
use crate::outbox::topic::TopicReader;
use crate::postgres::{self, sql_error};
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
    lock(client, slot).await?;
    let passed = run_locked(config, client, rate).await;
    if let Err(e) = &passed {
        // The caller logs the error. It cannot be stored if it is that PostgreSQL is down.
        let _ = verification::record_failure(client, slot, &e.line()).await;
    }
    passed
}

async fn lock(client: &Client, slot: &str) -> Result<()> {
    let failed = |e| sql_error("could not start the verification pass", e);
    // This session is idle while another one compares.
    let settings = "SET statement_timeout = 0; SET idle_session_timeout = 0";
    client.batch_execute(settings).await.map_err(failed)?;
    let sql = "SELECT pg_try_advisory_lock(hashtextextended('outbox-tailer verify ' || $1, 0))";
    if !client
        .query_one(sql, &[&slot])
        .await
        .map_err(failed)?
        .get::<_, bool>(0)
    {
        return Err(Error::new(
            ErrorKind::Standby,
            "another worker is running a verification pass",
        ));
    }
    client
        .batch_execute(&verification::insert_sql(slot))
        .await
        .map_err(failed)
}

async fn run_locked(config: &Config, client: &Client, rate: u32) -> Result<PassReport> {
    let slot = &config.postgres.slot;
    let gone = || Error::transient(format!("replication slot {slot} is no longer set up"));
    let stored = verification::read(client, slot).await?.ok_or_else(gone)?;
    let row = position::read(client, slot).await?.ok_or_else(gone)?;
    let last_event_at = position::read_view(client, slot, |at| at)
        .await
        .and_then(|view| view.committed_at);
    let mut tables = Vec::new();
    for table in &config.tables {
        let recorded = row.descriptor.table(&table.name());
        let recorded = recorded
            .ok_or_else(|| Error::usage(format!("table {} is not set up", table.name())))?;
        tables.push(VerifiedTable::of(client, table, recorded.oid).await?);
    }
    let topics = row
        .partitions
        .keys()
        .cloned()
        .chain(config.topics())
        .collect();
    let offsets = stable_offsets(config, topics).await?;
    let (xmax, started_at) = next_transaction(client).await?;

    let mut previous = stored.cursor;
    let age = xmax - previous.verified_before;
    if previous.system_identifier != row.system_identifier || !(0..XID_RANGE_MAX).contains(&age) {
        previous = VerificationCursor::default();
    }
    let next = VerificationCursor {
        system_identifier: row.system_identifier,
        timeline: row.timeline,
        tables,
        verified_before: xmax,
        offsets,
    };
    let pass = Pass {
        config,
        client,
        rate,
        committed_before: wait_for_stream(client, slot, xmax).await?,
        previous: &previous,
        next: &next,
    };
    let report = pass.compare_and_store().await?;
    let finished = FinishedPass {
        cursor: next,
        started_at,
        compared_events: report.compared_events,
        // The last event might be a logical decoding message, which never had a row.
        had_events: last_event_at > stored.finished_at && config.prefixes.is_empty(),
    };
    unverified::recount(client, slot).await?;
    verification::finish_pass(client, slot, &finished).await?;
    Ok(report)
}

async fn stable_offsets(config: &Config, topics: BTreeSet<String>) -> Result<EndOffsets> {
    let kafka = config.kafka.clone();
    // A topic that is left out is read from its start, and its error then fails the pass.
    let read =
        spawn_blocking(move || TopicReader::new(&kafka)?.end_offsets(&topics, |_, _| Ok(())));
    read.await
        .map_err(|e| Error::bug("the task that reads end offsets failed").with_source(e))?
}

/// Returns a transaction id from which on no transaction has ended yet, and the server's time.
async fn next_transaction(client: &Client) -> Result<(i64, SystemTime)> {
    let sql = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint, now()";
    let row = client.query_one(sql, &[]).await;
    let row = row.map_err(|e| sql_error("could not take a snapshot", e))?;
    Ok((row.get(0), row.get(1)))
}

/// Waits until the transactions before `xmax` have ended, and the worker has published their events
/// or is idle just before their end. Returns an LSN before which they committed.
///
/// There is no timeout, because a new attempt would only have later transactions to wait for.
async fn wait_for_stream(client: &Client, slot: &str, xmax: i64) -> Result<Lsn> {
    let began = Instant::now();
    let mut end = None;
    loop {
        let waiting_for = match end {
            None => {
                let (xmin, wal_end) = watermark::observe(client).await?;
                if xmin >= xmax {
                    end = Some((wal_end, Instant::now()));
                    continue;
                }
                format!("waiting for transaction {xmin} to end")
            }
            Some((wal_end, since)) => {
                let position = position::confirmed(client, slot).await?;
                let position =
                    position.ok_or_else(|| Error::transient("the position row is missing"))?;
                let behind = u64::from(wal_end).saturating_sub(position.into());
                if behind == 0
                    || (behind < IDLE_BYTES && since.elapsed() >= Duration::from_millis(500))
                {
                    return Ok(wal_end);
                }
                format!("waiting for the worker to reach LSN {wal_end}")
            }
        };
        if began.elapsed() >= REPORT_WAIT_AFTER {
            verification::record_failure(client, slot, &waiting_for).await?;
        }
        sleep((began.elapsed() / 4).clamp(Duration::from_millis(50), Duration::from_secs(5))).await;
    }
}

struct Pass<'a> {
    config: &'a Config,
    client: &'a Client,
    rate: u32,
    committed_before: Lsn,
    previous: &'a VerificationCursor,
    next: &'a VerificationCursor,
}

type RowCondition<'a> = &'a (dyn Fn(&StoredTable) -> String + Sync);

impl Pass<'_> {
    async fn compare_and_store(&self) -> Result<PassReport> {
        let client = self.client;
        let slot = &self.config.postgres.slot;
        let mut report = PassReport {
            compared_events: 0,
            unverified_events: 0,
            first_unverified: None,
            scan_time: Duration::ZERO,
        };
        let listed = |recheck: Recheck| {
            move |table: &StoredTable| recheck.rows(slot, table.oid, &table.id, &table.key)
        };
        if Recheck::Repairable.has_any(client, slot).await? {
            let (summary, mut found) = self
                .compare(
                    &listed(Recheck::Repairable),
                    self.new_records(),
                    Verdict::has_record,
                )
                .await?;
            report.scan_time += summary.scan_time;
            while let Some(events) = self.next_batch(&mut found)? {
                unverified::delete(client, slot, &events).await?;
            }
        }
        unverified::mark_due(client, slot).await?;
        if Recheck::Due.has_any(client, slot).await? {
            self.verify(&listed(Recheck::Due), &mut report).await?;
            unverified::delete_due(client, slot).await?;
        }
        self.verify(&|table| self.new_rows(table.oid), &mut report)
            .await?;
        Ok(report)
    }

    /// Returns the SQL condition for the rows that the previous pass has not covered.
    fn new_rows(&self, table: u32) -> String {
        // `age()` counts back from one transaction id, which is fixed for the whole transaction.
        let age = |xid: i64| format!("(SELECT age('{}'::xid))", xid as u32);
        let newest = age(self.next.verified_before);
        let is_known =
            |known: &VerifiedTable| known.oid == table && self.next.tables.contains(known);
        if self.previous.tables.iter().any(is_known) {
            format!(
                "age(r.xmin) > {newest} AND age(r.xmin) <= {}",
                age(self.previous.verified_before)
            )
        } else {
            // The age of a row that was frozen long ago can be negative.
            format!("age(r.xmin) NOT BETWEEN 0 AND {newest}")
        }
    }

    fn new_records(&self) -> RecordSpan {
        if self
            .next
            .tables
            .iter()
            .all(|table| self.previous.tables.contains(table))
        {
            RecordSpan::From(self.previous.offsets.clone())
        } else {
            RecordSpan::Whole
        }
    }

    /// Compares rows until each has a final verdict, and stores those that `prune` must keep.
    async fn verify(&self, rows: RowCondition<'_>, report: &mut PassReport) -> Result<()> {
        let slot = &self.config.postgres.slot;
        let must_keep = |verdict: Verdict| {
            verdict.needs_operator() || matches!(verdict, Verdict::Parked | Verdict::NotStreamed)
        };
        let mut span = self.new_records();
        let mut has_waited = false;
        let (summary, mut kept) = loop {
            let (summary, kept) = self.compare(rows, span.clone(), must_keep).await?;
            report.scan_time += summary.scan_time;
            let has = |verdict| summary.verdicts.contains_key(&verdict);
            if has(Verdict::OpenTransaction) {
                return Err(Error::transient(
                    "an open Kafka transaction hides the end of a topic",
                ));
            } else if has(Verdict::NotSetUp) || (has(Verdict::Pending) && has_waited) {
                return Err(Error::transient("the position row changed during the pass"));
            } else if has(Verdict::Pending) {
                wait_until_published(
                    self.client,
                    slot,
                    self.committed_before,
                    WORKER_WAIT + self.config.worker.idle_interval,
                )
                .await?;
                has_waited = true;
            } else if summary.count(Verdict::needs_operator) > 0
                && !matches!(span, RecordSpan::Whole)
            {
                span = RecordSpan::Whole;
            } else {
                break (summary, kept);
            }
        };
        report.compared_events += summary.count(|_| true);
        report.unverified_events += summary.count(Verdict::needs_operator);
        while let Some(events) = self.next_batch(&mut kept)? {
            unverified::store(self.client, slot, &events).await?;
            let first = events
                .into_iter()
                .find(|event| event.verdict != Verdict::Parked.class());
            report.first_unverified = report.first_unverified.take().or(first);
        }
        Ok(())
    }

    async fn compare(
        &self,
        rows: RowCondition<'_>,
        span: RecordSpan,
        keep: fn(Verdict) -> bool,
    ) -> Result<(Summary, KeptEvents)> {
        let selection = Selection::default();
        let scope = Scope {
            condition: rows,
            committed_before: Some(self.committed_before),
            records: RecordScope {
                span,
                rate: Some(self.rate),
                ..RecordScope::default()
            },
            keep,
            ..Scope::new(&selection, TRANSACTION_WAIT)
        };
        compare(self.config, scope).await
    }

    fn next_batch(&self, kept: &mut KeptEvents) -> Result<Option<Vec<UnverifiedEvent>>> {
        let mut events = Vec::new();
        while events.len() < BATCH
            && let Some(event) = kept.next()?
        {
            let (verdict, reason, _) = event.verdict.describe();
            events.push(UnverifiedEvent {
                table_oid: self.next.tables[event.table].oid,
                table: self.config.tables[event.table].name(),
                id: event.id,
                key: event.key,
                verdict: verdict.to_owned(),
                reason: reason.map(str::to_owned),
            });
        }
        Ok(Some(events).filter(|events| !events.is_empty()))
    }
}
