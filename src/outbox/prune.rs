//! Deletes outbox rows that Kafka has acknowledged and that are older than the retention period.
//!
//! [`crate::state::acknowledged`] decides which rows are proven to be published. They are deleted
//! in small transactions, in page order, so that locks are short and each page is read once. An
//! expired partition is dropped as a whole if all its rows are proven.

pub(crate) mod limits;
mod references;
mod rows;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::sleep;
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::config::{Config, TableConfig};
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::outbox::prune::limits::{LOCKED, PruneLimits, PruneReport, has_sqlstate, lock};
use crate::outbox::prune::references::References;
use crate::outbox::prune::rows::delete_rows;
use crate::output::Throttle;
use crate::output::note;
use crate::postgres::catalog::row_filters::STATISTICS_DELAY;
use crate::postgres::{self, sql_error};
use crate::state::acknowledged::{DeliveryProof, VerifiedRows};
use crate::state::diagnosis;
use crate::state::heap::Heap;
use crate::state::lost_topics::{self, TopicNotes, publishes_to};
use crate::state::slot_state::SlotState;
use crate::state::tables::{self, Scope};
use crate::state::verification::VerifiedTable;
use crate::state::{expired, position};

/// The retention period if neither `--retention` nor `prune.retention` is set.
pub(crate) const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The lock timeout for deletes. Rows that another session has locked are left for the next pass.
const ROW_LOCK_TIMEOUT: &str = "2s";
/// The lock timeout for dropping a partition. It is short because writers queue behind the lock
/// request on the parent table.
const PARTITION_LOCK_TIMEOUT: &str = "300ms";
const PARTITION_TRIES: u32 = 5;
/// The timeout for scanning a locked partition, which blocks its writers. After a timeout, its rows
/// are deleted in batches instead.
const PARTITION_SCAN_TIMEOUT: &str = "10s";
/// The timeout for DETACH PARTITION, which blocks all partitions while the server checks foreign
/// keys that reference this one.
const DETACH_TIMEOUT: &str = "1s";

/// The timeout for verifying with Kafka that the topics still have their events.
const KAFKA_LIMIT: Duration = Duration::from_secs(20);

/// Errors after which a partition is kept instead of dropped: a timeout, another owner, or
/// dependent objects or rows.
const UNDROPPABLE: &[SqlState] = &[
    SqlState::QUERY_CANCELED,
    SqlState::INSUFFICIENT_PRIVILEGE,
    SqlState::DEPENDENT_OBJECTS_STILL_EXIST,
    SqlState::FOREIGN_KEY_VIOLATION,
];

/// Prunes in the background of the worker, each time a newer watermark passes the retention period.
/// Errors are logged and retried, so it never returns.
pub(crate) async fn keep_pruning(config: Config, retention: Duration) -> Result<()> {
    let limits = PruneLimits {
        retention,
        rows_max: u64::MAX,
        batch_rows: 1_000,
        pause: Duration::from_millis(100),
        dry_run: false,
    };
    let interval = (retention / 20).clamp(Duration::from_secs(1), Duration::from_secs(60));
    let mut done = None;
    let mut kept = BTreeSet::new();
    let mut failures = Throttle::default();
    loop {
        sleep(interval).await;
        let passed = async {
            let mut sql = connect(&config).await?;
            let config = tables::expand(&sql.client, &config, Scope::Streamed).await?;
            pass(&config, &mut sql.client, &limits, done).await
        };
        match passed.await {
            Ok(report) => {
                if report.rows > 0 || !report.partitions.is_empty() {
                    tracing::info!(rows = report.rows, partitions = ?report.partitions, expired_events = report.expired_events, "pruned delivered events from the outbox");
                }
                if report.before.is_some() {
                    done = (!report.is_provisional).then_some(report.xid);
                    for text in report.kept.difference(&kept) {
                        tracing::warn!("could not prune some delivered events: {text}");
                    }
                    kept = report.kept;
                }
                failures.reset();
            }
            Err(e) if e.kind == ErrorKind::Standby => {}
            // The worker repairs the gap, or reports why it does not.
            Err(e) if config.recover.automatic && e.kind == ErrorKind::Refusal(Refusal::Gap) => {}
            Err(e) if failures.allows(&e.line()) => {
                tracing::warn!("could not prune the outbox: {}", e.line())
            }
            Err(_) => {}
        }
    }
}

/// Opens a connection with no statement timeout, for scans of large tables, and a short lock
/// timeout.
pub(crate) async fn connect(config: &Config) -> Result<postgres::SqlSession> {
    let sql = postgres::connect(&config.postgres).await?;
    let set = format!("SET statement_timeout = 0; SET lock_timeout = '{ROW_LOCK_TIMEOUT}'");
    sql.client
        .batch_execute(&set)
        .await
        .map_err(|e| sql_error("could not set statement_timeout and lock_timeout", e))?;
    Ok(sql)
}

/// Prunes every outbox table once. Does nothing if the newest eligible watermark has the
/// transaction id `done`.
pub(crate) async fn pass(
    config: &Config,
    client: &mut Client,
    limits: &PruneLimits,
    done: Option<i64>,
) -> Result<PruneReport> {
    let mut report = PruneReport {
        dry_run: limits.dry_run,
        ..PruneReport::default()
    };
    if !limits.dry_run {
        // Wait briefly for the lock, because a process that has just exited can still hold it.
        let lock = "SELECT pg_advisory_lock(hashtextextended('outbox-tailer prune', 0))";
        client
            .execute(lock, &[])
            .await
            .map_err(|e| match e.code() {
                Some(&SqlState::LOCK_NOT_AVAILABLE) => Error::new(
                    ErrorKind::Standby,
                    "another prune or a backfill is running in this database",
                ),
                _ => sql_error("could not acquire the advisory lock for pruning", e),
            })?;
    }
    let slot_states = SlotState::all(client, &config.postgres.slot).await?;
    for slot_state in &slot_states {
        report.expired_events += expired::total(client, &slot_state.slot).await?;
    }
    let Some(mut proof) = DeliveryProof::new(client, &slot_states, limits.retention).await? else {
        return Ok(report);
    };
    let counted_at =
        tokio::time::Instant::now() + STATISTICS_DELAY.saturating_sub(limits.retention);
    let verified = proof
        .require_verification(client, config.verify.is_some())
        .await?;
    if done == Some(proof.watermark.xid) {
        return Ok(report);
    }
    report.before = Some(proof.watermark.taken_at.clone());
    report.xid = proof.watermark.xid;
    let now = position::describe(client, config).await?;
    if let Some(problem) = diagnosis::publication(config, &slot_states[0].row, &now).pop() {
        return Err(problem.error());
    }
    let lost = lost_topics(config, client, &slot_states).await?;
    // Concurrent changes cannot invalidate the proof: any row added to these tables later is newer
    // than the watermark.
    for table in &config.tables {
        if keeps_table(table, &lost, &mut report) {
            continue;
        }
        let heaps = Heap::of(client, table, &now).await?;
        if let Some((verified, heap)) = verified.as_ref().zip(heaps.first())
            && !is_verified(
                table,
                &VerifiedTable::of(client, table, heap.root).await?,
                verified,
                &mut report,
            )
        {
            continue;
        }
        let Some(root) = heaps.first().map(|heap| heap.root) else {
            continue;
        };
        // The stream applies a row filter at the INSERT. Only verification can show that a row matched it then.
        if verified.is_none()
            && proof
                .filters
                .might_match_by_update(client, table, root, counted_at)
                .await?
        {
            let text = format!(
                "{}: all events, because rows were updated, and an update into the row filter is not published; with verify.interval, prune deletes those that are in Kafka",
                table.name()
            );
            report.kept.insert(text.clone());
            report.left.push(text);
            continue;
        }
        let proven = proof.proven(client, table, root).await?;
        for heap in &heaps {
            if report.rows >= limits.rows_max {
                return Ok(report);
            }
            if !proof.covers(heap, &now) {
                if heap.pages == 0 {
                    continue; // an empty partition that the worker has not seen yet
                }
                report.left.push(format!(
                    "{}: cannot determine which rows were delivered, because it already held rows when the worker first saw it, or the worker has never seen it",
                    heap.name
                ));
                continue;
            }
            if heap.is_partition() && is_expired(client, heap, limits.retention).await? {
                match drop_partition(client, &proven, heap, limits).await? {
                    DropOutcome::Dropped(rows) => {
                        report.rows += rows;
                        report.partitions.push(heap.name.clone());
                        continue;
                    }
                    DropOutcome::Locked => {
                        report.left.push(format!("{}: the partition is locked by another session and could not be dropped", heap.name));
                        continue;
                    }
                    DropOutcome::Kept => {}
                }
            }
            delete_rows(client, &proven, heap, limits, &mut report).await?;
        }
    }
    Ok(report)
}

/// Returns the topics that have lost events of any slot that streams the tables.
///
/// Kafka is asked because no worker may have run since the loss. If it does not answer, the recorded losses decide.
async fn lost_topics(
    config: &Config,
    client: &Client,
    slot_states: &[SlotState],
) -> Result<BTreeSet<String>> {
    let mut lost = BTreeSet::new();
    for slot_state in slot_states {
        let mut notes = TopicNotes::read(client, config, &slot_state.slot).await?;
        if slot_state.row.kafka_cluster != slot_states[0].row.kafka_cluster {
            notes.marks.clear(); // this configuration names other brokers
        }
        let compared = notes.compare(config, KAFKA_LIMIT).await;
        if let Some(topic) = compared.unknown.first() {
            let text = format!(
                "could not verify with Kafka that topic {topic} still has its events; no loss is recorded, so its rows are pruned"
            );
            note(&text);
        }
        lost.extend(compared.lost);
    }
    Ok(lost)
}

/// Returns whether the table publishes to a lost topic, and reports why it is kept.
fn keeps_table(table: &TableConfig, lost: &BTreeSet<String>, report: &mut PruneReport) -> bool {
    let before = report.left.len();
    for topic in lost.iter().filter(|topic| publishes_to(table, topic)) {
        let text = format!(
            "{}: {}",
            table.name(),
            lost_topics::describe(std::slice::from_ref(table), topic)
        );
        report.kept.insert(text.clone());
        report.left.push(text);
        report.is_provisional = true;
    }
    report.left.len() > before
}

/// Returns whether continuous verification covers any rows of a table, and reports those that it does not.
fn is_verified(
    table: &TableConfig,
    identity: &VerifiedTable,
    verified: &VerifiedRows,
    report: &mut PruneReport,
) -> bool {
    let name = table.name();
    if !verified.tables.contains(identity) {
        let text = format!(
            "{name}: no verification pass has covered it yet; each slot that streams it needs a worker with verify.interval"
        );
        report.kept.insert(text.clone());
        report.left.push(text);
        report.is_provisional = true;
        return false;
    }
    if verified.is_behind {
        report.left.push(format!(
            "{name}: any events that are newer than the last verification pass"
        ));
    }
    for slot in &verified.slots_with_problems {
        report.left.push(format!("{name}: any events that could not be verified for replication slot {slot}; `outbox-tailer unverified` lists them"));
        report.is_provisional = true;
    }
    true
}

/// Returns whether a partition's time range ended before the retention period began, so that it
/// receives no more rows. One extra day allows for writers in other time zones.
async fn is_expired(client: &Client, heap: &Heap, retention: Duration) -> Result<bool> {
    let sql = "SELECT coalesce(CASE WHEN a.atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)
                 THEN (regexp_match(pg_get_expr(c.relpartbound, c.oid), 'TO \\(''([^'']+)'''))[1]::timestamptz
                        < now() - make_interval(days => 1, secs => $2) END, false)
               FROM pg_class c JOIN pg_inherits i ON i.inhrelid = c.oid
               JOIN pg_partitioned_table p ON p.partrelid = i.inhparent AND p.partstrat = 'r'
               JOIN pg_attribute a ON a.attrelid = p.partrelid AND a.attnum = p.partattrs[0]
               WHERE c.oid = $1";
    let row = client
        .query_opt(sql, &[&heap.oid, &retention.as_secs_f64()])
        .await;
    Ok(row
        .map_err(|e| sql_error("could not read the partition's bounds", e))?
        .is_some_and(|row| row.get(0)))
}

/// The result of an attempt to drop a whole partition.
enum DropOutcome {
    Dropped(u64),
    /// The partition has rows that must be kept, or this role cannot drop it.
    Kept,
    Locked,
}

async fn drop_partition(
    client: &mut Client,
    is_proven: &str,
    heap: &Heap,
    limits: &PruneLimits,
) -> Result<DropOutcome> {
    let references = References::to(client, heap).await?;
    for _ in 0..PARTITION_TRIES {
        match try_drop(client, is_proven, heap, &references, limits).await {
            Ok(whole) => return Ok(whole),
            Err(e) if has_sqlstate(&e, LOCKED) => sleep(limits.pause).await,
            Err(e) if has_sqlstate(&e, UNDROPPABLE) => return Ok(DropOutcome::Kept),
            Err(e) => {
                return Err(sql_error(
                    &format!("could not drop partition {}", heap.name),
                    e,
                ));
            }
        }
    }
    Ok(DropOutcome::Locked)
}

async fn try_drop(
    client: &mut Client,
    is_proven: &str,
    heap: &Heap,
    references: &References,
    bounds: &PruneLimits,
) -> Result<DropOutcome, tokio_postgres::Error> {
    let scan = format!(
        "SELECT count(*), coalesce(bool_and({is_proven} AND NOT {} AND ({}) IS NULL), true) FROM ONLY {} r",
        heap.is_delayed(),
        references.referencing_key_sql(),
        heap.name
    );
    // Check without a lock first: most partitions that must be kept contain a row that will never
    // be proven.
    let proven = |row: &tokio_postgres::Row| {
        let rows: u64 = row.get::<_, i64>(0).unsigned_abs();
        (row.get::<_, bool>(1) && rows <= bounds.rows_max).then_some(rows)
    };
    let seen = proven(&client.query_one(&scan, &[]).await?);
    if seen.is_none() || bounds.dry_run {
        return Ok(seen.map_or(DropOutcome::Kept, DropOutcome::Dropped));
    }
    let transaction = client.transaction().await?;
    let limits = format!(
        "SET LOCAL lock_timeout = '{PARTITION_LOCK_TIMEOUT}'; SET LOCAL statement_timeout = '{PARTITION_SCAN_TIMEOUT}'"
    );
    transaction.batch_execute(&limits).await?;
    // The SHARE lock blocks writers until the transaction ends.
    if !lock(&transaction, heap, "SHARE").await? {
        return Ok(DropOutcome::Kept);
    }
    let Some(rows) = proven(&transaction.query_one(&scan, &[]).await?) else {
        return Ok(DropOutcome::Kept);
    };
    // Foreign keys that reference the partition would block DROP TABLE. Detaching removes them,
    // provided that no row is referenced.
    if references.exist() {
        let parent = "SELECT inhparent::regclass::text FROM pg_inherits WHERE inhrelid = $1";
        let parent: String = transaction.query_one(parent, &[&heap.oid]).await?.get(0);
        let detach = format!(
            "SET LOCAL statement_timeout = '{DETACH_TIMEOUT}'; ALTER TABLE {parent} DETACH PARTITION {}",
            heap.name
        );
        transaction.batch_execute(&detach).await?;
    }
    transaction
        .batch_execute(&format!("DROP TABLE {}", heap.name))
        .await?;
    transaction.commit().await?;
    Ok(DropOutcome::Dropped(rows))
}
