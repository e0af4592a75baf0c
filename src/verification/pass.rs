//! One pass of verification, which compares the rows that no pass has compared.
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
//! Older rows are the *backlog*: those before the first pass, those of a new table or partition, and
//! new ones that are too many for one comparison. A pass works it off in steps, and stores each.
//!
//! The command `prune` does not wait for the worker. Its pass adds the rows before a confirmed
//! watermark to the backlog.
//!
//! A pass starts again after a rewrite of the table. After a failed pass, the next one covers its rows too.
//!
//! # Searching for a record
//!
//! An updated row seems new, but its record is further back. So a pass that lacks a record first looks back by
//! twice the number of new records, and at least 1,000 for each partition. It searches the whole topic only if that
//! fails. If no table was updated or rewritten, that search only guards against late statistics. It then takes at
//! most ten minutes, and neither retention nor compaction of older records explains the absence. The same holds for
//! any row that the stream shows to be new. PostgreSQL's statistics count every UPDATE alike, so the worker stores
//! the ranges of transactions that have updated older rows. A range stays open while such updates continue. If
//! compaction might explain an absence, the pass also reads the other rows of that key.
//!
//! Later passes clear a listed event if its record arrives. After a restart, the worker also searches from two
//! hours before the oldest event was listed. They search a lost topic from its start, until the first pass after
//! the loss is accepted.

mod backlog;
mod comparison;

use std::collections::BTreeSet;
use std::time::{Duration, Instant, SystemTime};

use rdkafka::Offset;
use tokio::time::{sleep, timeout};
use tokio_postgres::Client;

use super::judgement::CLOCK_MARGIN_MS;
use super::rows::too_many;
use super::schedule::read_rate;
use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::reading::ScanTimer;
use crate::outbox::rows::StoredTable;
use crate::outbox::topic::{Offsets, TopicReader};
use crate::output::{Waiter, seconds};
use crate::postgres::catalog::row_filters::{RowFilters, STATISTICS_DELAY};
use crate::postgres::time::now_ms;
use crate::postgres::xid::FullXid;
use crate::postgres::{self, Query, SqlSession};
use crate::state::privileges;
use crate::state::rows::acknowledged::Heap;
use crate::state::rows::verification::{
    self, FinishedPass, VerificationCursor, VerificationRow, VerifiedTable,
};
use crate::state::rows::watermark::{self, Watermark};
use crate::state::slot::mappings::Mappings;
use crate::state::slot::position::{self, PositionRow};
use crate::state::undelivered::lost_topics;
pub(crate) use backlog::STEP_ROWS;
pub(crate) use comparison::{NEW_ROWS_MAX, PassReport};
use comparison::{Pass, PassTable};

/// The command `prune` abandons its pass after this long. Its next run continues the backlog.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(3600);
/// After this long, `status` shows what a pass is waiting for.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(60);
/// An idle worker's position stays less than this behind the end of the WAL.
const IDLE_BYTES: u64 = 64 << 10;
/// `age()` cannot order transaction ids that are 2^31 or more apart.
const XID_RANGE_MAX: i64 = 1 << 30;

/// The key of the advisory lock that a pass of slot `$1` holds.
const LOCK_KEY: &str = "hashtextextended('outbox-tailer verify ' || $1, 0)";
const START: &str = "start the verification pass";

/// Runs a worker's pass and stores its result. Fails with [`ErrorKind::Standby`] if another process runs one.
///
/// The first pass of a process searches further for the unverified events, because a wrong
/// configuration might have kept earlier passes from finding them.
pub(crate) async fn run(config: &Config, is_first: bool, timer: &ScanTimer) -> Result<PassReport> {
    let client = &connect(config).await?.client;
    let lock = format!("SELECT pg_try_advisory_lock({LOCK_KEY})");
    if !client
        .one::<bool>(START, &lock, &[&config.postgres.slot])
        .await?
    {
        return Err(Error::new(
            ErrorKind::Standby,
            "another process is running a verification pass",
        ));
    }
    let stored = read_or_insert(client, config).await?;
    let passed = compare_new_rows(config, client, stored, is_first, timer).await;
    if let Err(e) = &passed {
        // The caller logs the error. It cannot be stored if it is that PostgreSQL is down.
        let _ = verification::record_failure(client, &config.postgres.slot, &e.line()).await;
    }
    passed
}

/// Runs a pass for the command `prune`, up to a confirmed watermark that is at least `age` old.
pub(crate) async fn run_until(config: &Config, watermark: &Watermark, age: Duration) -> Result<()> {
    let client = &connect(config).await?.client;
    let pass = async {
        let lock = format!("SELECT pg_try_advisory_lock({LOCK_KEY})");
        let mut waiting = Waiter::new(COMMAND_TIMEOUT);
        while !client
            .one::<bool>(START, &lock, &[&config.postgres.slot])
            .await?
        {
            if waiting.needs_note(Duration::from_secs(5)) {
                waiting.note_once("", || "waiting for the worker's verification pass".into());
            }
            sleep(Duration::from_millis(200)).await;
        }
        let stored = read_or_insert(client, config).await?;
        compare_old_rows(config, client, stored, watermark, age).await
    };
    let limit = seconds(COMMAND_TIMEOUT.as_secs_f64());
    let late = |_| {
        Error::transient(format!("the comparison with Kafka took more than {limit}"))
            .with_hint("run this command again, which continues it")
    };
    timeout(COMMAND_TIMEOUT, pass).await.map_err(late)?
}

async fn connect(config: &Config) -> Result<SqlSession> {
    let sql = postgres::connect(&config.postgres).await?;
    // This session is idle while another one compares.
    let no_timeouts = "SET statement_timeout = 0; SET idle_session_timeout = 0";
    sql.client.script(START, no_timeouts).await?;
    privileges::require_to_verify(&sql.client).await?;
    Ok(sql)
}

fn not_set_up(slot: &str) -> Error {
    Error::transient(format!("replication slot {slot} is no longer set up"))
}

async fn read_or_insert(client: &Client, config: &Config) -> Result<VerificationRow> {
    let slot = &config.postgres.slot;
    verification::insert(client, slot).await?;
    let stored = verification::read(client, slot).await?;
    stored.ok_or_else(|| not_set_up(slot))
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
        let (xmax, at) = snapshot(client).await?;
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
}

/// Returns the cursor, or an empty one if its transaction ids mean nothing at `xmax` on this server.
fn usable(cursor: VerificationCursor, row: &PositionRow, xmax: FullXid) -> VerificationCursor {
    let age = xmax - cursor.verified_before;
    match cursor.system_identifier == row.system_identifier && (0..XID_RANGE_MAX).contains(&age) {
        true => cursor,
        false => VerificationCursor::default(),
    }
}

async fn compare_new_rows(
    config: &Config,
    client: &Client,
    stored: VerificationRow,
    is_first: bool,
    timer: &ScanTimer,
) -> Result<PassReport> {
    let slot = &config.postgres.slot;
    let row = position::read(client, slot).await?;
    let row = row.ok_or_else(|| not_set_up(slot))?;
    let last_event_at = position::read_view(client, slot, |at| at)
        .await
        .and_then(|view| view.committed_at);
    let start = PassStart::read(config, client, &row).await?;
    let counted_at = tokio::time::Instant::now() + STATISTICS_DELAY;
    let mut previous = usable(stored.cursor, &row, start.xmax);
    let committed_before = wait_for_stream(client, slot, start.xmax).await?;
    // A record that is lost before this is missing below, and the next pass notices a later loss.
    lost_topics::check_last_records(client, config, slot).await?;
    let mappings = Mappings::read(client, config, &row).await?;
    mappings.store_id_columns(client, slot).await?;
    // A partition that is not among these is created by a transaction of a later pass.
    let tables = read_tables(config, client, &row, &previous).await?;

    if let Some(at) = stored.status.verified_until {
        let at_ms = (at * 1000.0) as i64 - CLOCK_MARGIN_MS;
        let new_topics = start.new_topics(config, &previous.offsets, at_ms).await?;
        previous.offsets.extend(new_topics);
    }
    start.try_kafka(config, &previous.offsets).await?;
    let period = (stored.status.verified_until).map(|at| now_ms() as f64 / 1000.0 - at);
    let rate = read_rate(start.records_since(&previous.offsets), period);
    let mut pass = Pass {
        config,
        client,
        slot,
        rate: config.verify.and_then(|it| it.rate).unwrap_or(rate),
        timer,
        committed_before,
        counted_at,
        tables,
        previous_offsets: previous.offsets.clone(),
        cursor: VerificationCursor {
            system_identifier: row.system_identifier.clone(),
            timeline: row.timeline,
            tables: Vec::new(),
            verified_before: start.xmax,
            offsets: start.offsets,
        },
        report: PassReport::default(),
    };
    pass.recheck(previous.verified_before, is_first).await?;
    // `age()` counts back from one transaction id, which is fixed for the whole transaction.
    let [newest, oldest] = [start.xmax, previous.verified_before]
        .map(|xid| format!("(SELECT age('{}'::xid))", xid.xid().0));
    let new_rows = |_: &StoredTable| format!("age(r.xmin) > {newest} AND age(r.xmin) <= {oldest}");
    let is_backlog = previous.verified_before == FullXid::ZERO
        || match pass.verify_new(&new_rows).await {
            Err(error) if too_many(&error) => true,
            verified => verified.map(|()| false)?,
        };
    if is_backlog {
        pass.add_to_backlog(previous.verified_before);
    }
    pass.work_off_backlog(i64::MAX).await?;
    pass.compare_detached(&row, &previous).await?;
    // The last event might be a logical decoding message, which never had a row.
    let had_events = last_event_at > stored.finished_at && config.prefixes.is_empty();
    finish(pass, start.at, had_events).await
}

async fn compare_old_rows(
    config: &Config,
    client: &Client,
    stored: VerificationRow,
    watermark: &Watermark,
    age: Duration,
) -> Result<()> {
    let row = position::require(client, &config.postgres.slot).await?;
    let (xmax, now) = snapshot(client).await?;
    let previous = usable(stored.cursor, &row, xmax);
    let mut pass = Pass {
        config,
        client,
        slot: &config.postgres.slot,
        rate: u32::MAX,
        timer: &ScanTimer::default(),
        committed_before: watermark.lsn,
        counted_at: tokio::time::Instant::now(),
        tables: read_tables(config, client, &row, &previous).await?,
        previous_offsets: previous.offsets.clone(),
        cursor: VerificationCursor {
            system_identifier: row.system_identifier.clone(),
            timeline: row.timeline,
            tables: Vec::new(),
            verified_before: watermark.xid.max(previous.verified_before),
            offsets: previous.offsets.clone(),
        },
        report: PassReport::default(),
    };
    pass.recheck(previous.verified_before, true).await?;
    if watermark.xid > previous.verified_before {
        pass.add_to_backlog(previous.verified_before);
    }
    let until_ms = now_ms().saturating_sub(age.as_millis() as i64);
    pass.work_off_backlog(until_ms).await?;
    pass.compare_detached(&row, &previous).await?;
    finish(pass, now - age, false).await.map(drop)
}

/// Returns the `xmax` and the time of a new snapshot.
async fn snapshot(client: &Client) -> Result<(FullXid, SystemTime)> {
    let sql = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint, now()";
    client.one("take a snapshot", sql, &[]).await
}

async fn finish(
    mut pass: Pass<'_>,
    started_at: SystemTime,
    had_events: bool,
) -> Result<PassReport> {
    pass.advance().await?;
    let finished = FinishedPass {
        started_at,
        compared_events: pass.report.compared_events,
        had_events,
    };
    verification::finish_pass(pass.client, pass.slot, &finished).await?;
    Ok(pass.report)
}

/// Reads the configured tables, and determines what has happened to them since the `previous` pass.
async fn read_tables(
    config: &Config,
    client: &Client,
    row: &PositionRow,
    previous: &VerificationCursor,
) -> Result<Vec<PassTable>> {
    let now = position::describe(client, config).await?;
    let filters = RowFilters::of(client, config).await?;
    let mut tables = Vec::new();
    for table in &config.tables {
        let oid = row.table_oid(&table.name())?;
        let mut verified = VerifiedTable::of(client, table, oid).await?;
        let recorded = previous.table(&verified);
        verified.inherit(recorded, previous.verified_before);
        if let Some(with_any_id) = previous.tables.iter().find(|table| table.oid == oid) {
            verified.had_other_id = with_any_id.had_other_id || recorded.is_none();
            verified.detached.clone_from(&with_any_id.detached);
        }
        let mut untraced = Heap::of(client, table, &now).await?;
        untraced.retain(|heap| !heap.is_traced(row, &now));
        // A table or partition that arrives with rows can have been copied from another one.
        verified.has_changed_xids = recorded.is_none_or(|recorded| {
            let is_new = |heap: &Heap| recorded.heap(heap.oid).is_none();
            verified.is_changed_since(recorded) || untraced.iter().any(is_new)
        });
        tables.push(PassTable {
            incomparable: None,
            might_be_unstreamed: !untraced.is_empty()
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
async fn wait_for_stream(client: &Client, slot: &str, xmax: FullXid) -> Result<Lsn> {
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
