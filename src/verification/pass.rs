//! One pass of verification, which compares the rows that are new since the last one.
//!
//! Rows have no commit LSN, so they are selected by transaction id. A pass reads the topics' end
//! offsets, and then the `xmax` of a snapshot. Once all older transactions have ended, it compares
//! their rows. A transaction with a greater id commits after that snapshot, so the next pass finds
//! its records after those offsets.
//!
//! Each pass scans every outbox table once, because rows have no commit LSN and `xmin`
//! cannot be indexed. Order is checked only among the events of one pass. The rows that pollers
//! have published are left out.
//!
//! The first explicit pass compares all rows. Implicit verification [starts](start_implicit) at the
//! present instead, and skips a backlog rather than exceed its limits.

mod comparison;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use rdkafka::Offset;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use super::records::{CLOCK_MARGIN_MS, RecordSpan};
use super::rows::too_many;
use crate::config::Config;
use crate::core::Lsn;
use crate::core::plural::counted;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::reading::ScanTimer;
use crate::outbox::rows::StoredTable;
use crate::outbox::topic::{Offsets, TopicReader};
use crate::postgres::catalog::row_filters::{RowFilters, STATISTICS_DELAY};
use crate::postgres::xid::FullXid;
use crate::postgres::{self, Query};
use crate::state::rows::acknowledged::Heap;
use crate::state::rows::standing::Standing;
use crate::state::rows::verification::{
    self, FinishedPass, VerificationCursor, VerificationMode, VerifiedTable,
};
use crate::state::rows::{pruning, watermark};
use crate::state::slot::position::{self, PositionRow};
use crate::state::undelivered::{lost_topics, unverified};
pub(crate) use comparison::PassReport;
use comparison::{Pass, PassTable};

/// The time after which an implicit comparison is abandoned.
const IMPLICIT_TIMEOUT: Duration = Duration::from_secs(3600);
/// An implicit pass with more rows or more new records than this is left out, which bounds its
/// temporary files.
pub(crate) const ROWS_MAX: u64 = 4_000_000;
const RECORDS_MAX: u64 = 10_000_000;
/// An implicit pass reads at least this many records per second, and all new ones within `READ_SECONDS`.
const RATE_MIN: u64 = 10_000;
const READ_SECONDS: u64 = 5;
/// After this long, `status` shows what a pass is waiting for.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(60);
/// An idle worker's position stays less than this behind the end of the WAL.
const IDLE_BYTES: u64 = 64 << 10;
/// `age()` cannot order transaction ids that are 2^31 or more apart.
const XID_RANGE_MAX: i64 = 1 << 30;

/// Runs a pass and stores its result. Fails with [`ErrorKind::Standby`] if another process runs one.
///
/// The first pass of a process searches further for the unverified events, because a wrong
/// configuration might have kept earlier passes from finding them.
pub(crate) async fn run(config: &Config, is_first: bool, timer: &ScanTimer) -> Result<PassReport> {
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
    let mode = match config.verify {
        Some(_) => VerificationMode::Explicit,
        None if verification::may_store(client).await? => VerificationMode::Implicit,
        None => return Err(verification::not_prepared()),
    };
    let name = mode.name(slot);
    verification::insert(client, &name).await?;
    let pass = run_locked(config, client, mode, is_first, timer);
    let passed = match mode {
        VerificationMode::Explicit => pass.await,
        VerificationMode::Implicit => within_implicit_limit(pass).await,
    };
    if let Err(e) = &passed {
        // The caller logs the error. It cannot be stored if it is that PostgreSQL is down.
        let _ = verification::record_failure(client, &name, &e.line()).await;
    }
    passed
}

/// Abandons a comparison that takes too long.
pub(crate) async fn within_implicit_limit<T>(
    comparison: impl Future<Output = Result<T>>,
) -> Result<T> {
    let late = |_| Error::transient("the comparison with Kafka took more than an hour");
    timeout(IMPLICIT_TIMEOUT, comparison).await.map_err(late)?
}

/// The end offsets of the topics, and a snapshot that was taken after them.
struct PassStart {
    offsets: Offsets,
    /// No transaction with this id or a greater one had ended yet.
    xmax: FullXid,
    at: SystemTime,
}

impl PassStart {
    async fn read(config: &Config, client: &Client, row: &PositionRow) -> Result<Self> {
        let topics = BTreeSet::from_iter(row.partitions.keys().cloned().chain(config.topics()));
        // A topic that is left out is read from its start, and its error then fails the pass.
        let offsets = TopicReader::run(&config.kafka, move |reader| {
            reader.end_offsets(&topics, |_, _| Ok(()))
        })
        .await?;
        let sql = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint, now()";
        let (xmax, at) = client.one("take a snapshot", sql, &[]).await?;
        Ok(PassStart { offsets, xmax, at })
    }

    /// Returns the number of offsets that the topics have gained since `earlier`.
    fn records_since(&self, earlier: &Offsets) -> u64 {
        let sum = |offsets: &Vec<i64>| offsets.iter().sum::<i64>();
        let gained = |(topic, ends)| (sum(ends) - earlier.get(topic).map_or(0, sum)).max(0);
        self.offsets.iter().map(gained).sum::<i64>().unsigned_abs()
    }

    /// Returns where the topics that `earlier` lacks ended at a time, in milliseconds since 1970.
    async fn new_topics(&self, config: &Config, earlier: &Offsets, at_ms: i64) -> Result<Offsets> {
        let mut topics = self.offsets.clone();
        topics.retain(|topic, _| !earlier.contains_key(topic));
        if topics.is_empty() {
            return Ok(topics);
        }
        TopicReader::run(&config.kafka, move |reader| {
            let partitioned = topics.iter().map(|(topic, ends)| (&**topic, ends.len()));
            let firsts = reader.offsets(&Vec::from_iter(partitioned), |_| Offset::Offset(at_ms))?;
            for (topic, ends) in &mut topics {
                let partitions = ends.iter_mut().zip(&firsts[topic]);
                for (end, &first) in partitions.filter(|(_, first)| **first >= 0) {
                    *end = first.min(*end);
                }
            }
            Ok(topics)
        })
        .await
    }

    /// Fetches from the end of one topic of the tables, so that a pass which cannot read Kafka fails
    /// before it scans them. That is a topic without end offsets, or else one with new records.
    async fn try_kafka(&self, config: &Config, earlier: &Offsets) -> Result<()> {
        let tables = &config.tables;
        let mut fixed = tables.iter().filter_map(|table| table.topic.fixed());
        let left_out = fixed.find(|topic| !self.offsets.contains_key(*topic));
        let grown = self.offsets.iter().find_map(|(topic, ends)| {
            let is_used = tables.iter().any(|table| table.topic.may_route_to(topic));
            (is_used && earlier.get(topic) != Some(ends)).then_some(topic.as_str())
        });
        let Some(topic) = left_out.or(grown).map(str::to_owned) else {
            return Ok(());
        };
        TopicReader::run(&config.kafka, move |reader| {
            let ends = reader.end_offsets([&topic], |_, e| Err(e))?;
            let next = ends[&topic].first().map(|&end| end..end + 1);
            reader.read_ranges(&topic, next.as_slice(), |_| Ok(()))
        })
        .await
    }

    fn finish(self, row: PositionRow, tables: Vec<VerifiedTable>) -> FinishedPass {
        FinishedPass {
            cursor: VerificationCursor {
                system_identifier: row.system_identifier,
                timeline: row.timeline,
                tables,
                verified_before: self.xmax,
                offsets: self.offsets,
            },
            started_at: self.at,
            compared_events: 0,
            had_events: false,
        }
    }
}

/// Lets implicit verification cover the rows that are written from now on, and no earlier ones.
pub(crate) async fn start_implicit(config: &Config, client: &Client) -> Result<()> {
    let slot = &config.postgres.slot;
    let row = position::require(client, slot).await?;
    let stored = verification::read(client, slot).await?;
    let mut tables = Vec::new();
    for table in &config.tables {
        if let Some(recorded) = row.descriptor.table(&table.name()) {
            tables.push(VerifiedTable::of(client, table, recorded.oid).await?);
        }
    }
    let start = PassStart::read(config, client, &row).await?;
    for table in &mut tables {
        let recorded = stored.as_ref().and_then(|row| row.cursor.table(table));
        table.has_updates |= recorded.is_some_and(|table| table.has_updates);
        table.inherit(None, start.xmax);
    }
    let name = VerificationMode::Implicit.name(slot);
    verification::insert(client, &name).await?;
    verification::finish_pass(client, &name, &start.finish(row, tables)).await
}

async fn run_locked(
    config: &Config,
    client: &Client,
    mode: VerificationMode,
    is_first: bool,
    timer: &ScanTimer,
) -> Result<PassReport> {
    let slot = &config.postgres.slot;
    let gone = || Error::transient(format!("replication slot {slot} is no longer set up"));
    let stored = verification::read(client, slot).await?.ok_or_else(gone)?;
    if stored.status.mode != mode {
        return Err(Error::usage(
            "continuous verification is on in the database, but this configuration has no verify.interval",
        ));
    }
    let name = &stored.name;
    let row = position::read(client, slot).await?.ok_or_else(gone)?;
    let last_event_at = position::read_view(client, slot, |at| at)
        .await
        .and_then(|view| view.committed_at);
    let start = PassStart::read(config, client, &row).await?;
    let counted_at = tokio::time::Instant::now() + STATISTICS_DELAY;

    let mut previous = stored.cursor;
    let age = start.xmax - previous.verified_before;
    if previous.system_identifier != row.system_identifier || !(0..XID_RANGE_MAX).contains(&age) {
        if mode == VerificationMode::Implicit {
            start_implicit(config, client).await?;
            return Ok(PassReport::default());
        }
        previous = VerificationCursor::default();
    }
    let committed_before = wait_for_stream(client, slot, name, start.xmax).await?;
    // A record that is lost before this is missing below, and the next pass notices a later loss.
    lost_topics::check_last_records(client, config, slot).await?;
    let topics = previous.offsets.keys().cloned().collect();
    let recreated_topics =
        lost_topics::with_outdated_offsets(client, slot, topics, previous.verified_before).await?;
    // A partition that is not among these is created by a transaction of a later pass.
    let tables = read_tables(config, client, &row, &previous, mode).await?;
    // `age()` counts back from one transaction id, which is fixed for the whole transaction.
    let [newest, oldest] = [start.xmax, previous.verified_before]
        .map(|xid| format!("(SELECT age('{}'::xid))", xid.xid().0));
    let new_rows = format!("age(r.xmin) > {newest} AND age(r.xmin) <= {oldest}");

    if let (VerificationMode::Implicit, Some(at)) = (mode, stored.status.verified_until) {
        let at_ms = (at * 1000.0) as i64 - CLOCK_MARGIN_MS;
        let new_topics = start.new_topics(config, &previous.offsets, at_ms).await?;
        previous.offsets.extend(new_topics);
    }
    start.try_kafka(config, &previous.offsets).await?;
    let records = start.records_since(&previous.offsets);
    let (rate, rows_max) = match config.verify {
        Some(verify) => (verify.rate, None),
        None => {
            let rate = RATE_MIN.max(records / READ_SECONDS);
            let rows_max = if records > RECORDS_MAX { 0 } else { ROWS_MAX };
            (rate.try_into().unwrap_or(u32::MAX), Some(rows_max))
        }
    };
    let mut pass = Pass {
        config,
        client,
        mode,
        name,
        rate,
        rows_max: None,
        timer,
        committed_before,
        counted_at,
        tables: &tables,
        new_records: match tables.iter().any(|table| table.compares_all_rows) {
            true => RecordSpan::Whole,
            false => RecordSpan::From(previous.offsets),
        },
        recreated_topics,
        report: PassReport::default(),
    };
    if stored.status.unverified_total() > 0 {
        unverified::polled::clear(config, name).await?;
    }
    pass.recheck(is_first).await?;
    let rows = |stored: &StoredTable| {
        let is_this = |table: &&PassTable| table.verified.oid == stored.oid;
        let by_age = match tables.iter().find(is_this) {
            // The age of a row that was frozen long ago can be negative.
            Some(table) if table.compares_all_rows => {
                format!("age(r.xmin) NOT BETWEEN 0 AND {newest}")
            }
            _ => new_rows.clone(),
        };
        if !stored.standings.had_pollers() {
            return by_age;
        }
        // Whether `prune` deletes a row that a poller has published does not depend on its record.
        let is_compared = |standing| standing != Standing::Polled;
        format!("{by_age} AND {}", stored.standings.any("true", is_compared))
    };
    pass.rows_max = rows_max;
    if let Err(error) = pass.verify(&rows, true).await {
        let Some(rows) = too_many(&error) else {
            return Err(error);
        };
        let mut tables = Vec::from_iter(tables.iter().map(|table| table.verified.clone()));
        for table in &mut tables {
            table.skip(previous.verified_before..start.xmax);
        }
        pruning::add_skipped_backlog(client, slot).await?;
        verification::finish_pass(client, name, &start.finish(row, tables)).await?;
        // The next pass has other rows. A long pause would only let a new backlog grow.
        timer.take();
        return Err(Error::transient(format!(
            "at least {} and {} are too many for one pass, so those rows are not compared",
            counted(rows, "new row"),
            counted(records, "new record")
        )));
    }

    let report = pass.report;
    for (table, PassTable { verified, .. }) in config.tables.iter().zip(&tables) {
        unverified::delete_stale(client, name, table, verified.oid).await?;
    }
    unverified::recount(client, name).await?;
    let tables = Vec::from_iter(tables.into_iter().map(|table| table.verified));
    let finished = FinishedPass {
        compared_events: report.compared_events,
        // The last event might be a logical decoding message, which never had a row.
        had_events: last_event_at > stored.finished_at && config.prefixes.is_empty(),
        ..start.finish(row, tables)
    };
    verification::finish_pass(client, name, &finished).await?;
    if mode == VerificationMode::Explicit {
        verification::reset_implicit(client, slot).await?;
    }
    pruning::add_without_record(client, slot, report.without_record).await?;
    Ok(report)
}

/// Reads the configured tables, and determines what has happened to them since the `previous` pass.
async fn read_tables(
    config: &Config,
    client: &Client,
    row: &PositionRow,
    previous: &VerificationCursor,
    mode: VerificationMode,
) -> Result<Vec<PassTable>> {
    let now = position::describe(client, config).await?;
    let filters = RowFilters::of(client, config).await?;
    let mut tables = Vec::new();
    for table in &config.tables {
        let oid = row.table_oid(&table.name())?;
        let mut verified = VerifiedTable::of(client, table, oid).await?;
        let recorded = previous.table(&verified);
        let compares_all_rows = mode == VerificationMode::Explicit && recorded.is_none();
        let since = match compares_all_rows {
            true => FullXid::ZERO,
            false => previous.verified_before,
        };
        verified.inherit(recorded, since);
        let mut untraced = Heap::of(client, table, &now).await?;
        untraced.retain(|heap| !heap.is_traced(row, &now));
        // A table or partition that arrives with rows can have been copied from another one.
        verified.has_changed_xids = recorded.is_none_or(|recorded| {
            let is_new = |heap: &Heap| recorded.heap(heap.oid).is_none();
            verified.is_changed_since(recorded) || untraced.iter().any(is_new)
        });
        tables.push(PassTable {
            compares_all_rows,
            needs_records: !untraced.is_empty()
                || filters.has_other_columns(client, table, oid).await?,
            has_original_xids: !verified.has_changed_xids
                && !recorded.is_some_and(|recorded| recorded.has_changed_xids),
            verified,
        });
    }
    Ok(tables)
}

/// Waits until the transactions before `xmax` have ended, and the worker has published their events
/// or is idle just before their end. Returns an LSN before which they committed.
///
/// There is no timeout, because a new attempt would only have later transactions to wait for.
async fn wait_for_stream(client: &Client, slot: &str, name: &str, xmax: FullXid) -> Result<Lsn> {
    let began = Instant::now();
    let pause = async |waiting_for: String| {
        if began.elapsed() >= REPORT_WAIT_AFTER {
            verification::record_failure(client, name, &waiting_for).await?;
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
