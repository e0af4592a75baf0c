//! Deletes outbox rows that Kafka has acknowledged and that are older than the retention period.
//!
//! [`crate::state::acknowledged`] decides which rows are proven to be published. They are deleted
//! in small transactions, in page order, so that locks are short and each page is read once. An
//! expired partition is dropped as a whole if all its rows are proven.

mod heap;
pub(crate) mod limits;

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::config::Config;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::output::{Throttle, Waiter, note};
use crate::postgres::catalog::row_filters::STATISTICS_DELAY;
use crate::postgres::{self, Query};
use crate::state::acknowledged::{DeliveryProof, Heap, SlotState, VerifiedRows};
use crate::state::lost_topics::{self, TopicNotes, publishes_to};
use crate::state::tables::{self, Scope};
use crate::state::verification::VerifiedTable;
use crate::state::{diagnosis, expired, position};
use limits::{PruneLimits, PruneReport};

/// The retention period if neither `--retention` nor `prune.retention` is set.
pub(crate) const RETENTION: Duration = Duration::from_secs(7 * 24 * 3600);
/// The lock timeout for deletes. Rows that another session has locked are left for the next pass.
const ROW_LOCK_TIMEOUT: &str = "2s";
/// The timeout for verifying with Kafka that the topics still have their events.
const KAFKA_LIMIT: Duration = Duration::from_secs(20);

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
        .script("set statement_timeout and lock_timeout", &set)
        .await?;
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
        retention: limits.retention,
        ..PruneReport::default()
    };
    if !limits.dry_run {
        // Wait briefly for the lock, because a process that has just exited can still hold it.
        let lock = "SELECT pg_advisory_lock(hashtextextended('outbox-tailer prune', 0))";
        match client
            .run("acquire the advisory lock for pruning", lock, &[])
            .await
        {
            Err(e) if e.sqlstate() == Some(SqlState::LOCK_NOT_AVAILABLE.code()) => {
                return Err(Error::new(
                    ErrorKind::Standby,
                    "another prune or a backfill is running in this database",
                ));
            }
            locked => locked?,
        };
    }
    let slot_states = SlotState::all(client, &config.postgres.slot).await?;
    for slot_state in &slot_states {
        report.expired_events += expired::total(client, &slot_state.slot).await?;
    }
    let Some(mut proof) = DeliveryProof::new(client, &slot_states, limits.retention).await? else {
        return Ok(report);
    };
    let counted_at = Instant::now() + STATISTICS_DELAY.saturating_sub(limits.retention);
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
        let name = table.name();
        let lost = Vec::from_iter(lost.iter().filter(|topic| publishes_to(table, topic)));
        for topic in &lost {
            report.keep(
                &name,
                lost_topics::describe(std::slice::from_ref(table), topic),
            );
            report.is_provisional = true;
        }
        if !lost.is_empty() {
            continue;
        }
        let heaps = Heap::of(client, table, &now).await?;
        let Some(&Heap { root, .. }) = heaps.first() else {
            continue;
        };
        if let Some(verified) = &verified {
            if !verified
                .tables
                .contains(&VerifiedTable::of(client, table, root).await?)
            {
                report.keep(&name, "no verification pass has covered it yet; each slot that streams it needs a worker with verify.interval");
                report.is_provisional = true;
                continue;
            }
            report_unverified(&name, verified, &mut report);
        } else if proof
            .filters
            .might_match_by_update(client, table, root, counted_at)
            .await?
        {
            // The stream applies a row filter at the INSERT. Only verification can show that a row matched it then.
            report.keep(&name, "all events, because rows were updated, and an update into the row filter is not published; with verify.interval, prune deletes those that are in Kafka");
            continue;
        }
        let proven = proof.proven(client, table, root).await?;
        for heap in &heaps {
            if report.rows >= limits.rows_max {
                return Ok(report);
            }
            if proof.covers(heap, &now) {
                heap::prune(client, &proven, heap, limits, &mut report).await?;
            } else if heap.pages > 0 {
                // An empty partition is one that the worker has not seen yet.
                report.leave(&heap.name, "cannot determine which rows were delivered, because it already held rows when the worker first saw it, or the worker has never seen it");
            }
        }
    }
    Ok(report)
}

/// Reports the rows of a table that continuous verification does not cover.
fn report_unverified(table: &str, verified: &VerifiedRows, report: &mut PruneReport) {
    if verified.is_behind {
        report.leave(
            table,
            "any events that are newer than the last verification pass",
        );
    }
    for slot in &verified.slots_with_problems {
        report.leave(table, format!("any events that could not be verified for replication slot {slot}; `outbox-tailer unverified` lists them"));
        report.is_provisional = true;
    }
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
    let mut waiting = Waiter::new(KAFKA_LIMIT);
    for slot_state in slot_states {
        let mut notes = TopicNotes::read(client, config, &slot_state.slot).await?;
        if slot_state.row.kafka_cluster != slot_states[0].row.kafka_cluster {
            notes.marks.clear(); // this configuration names other brokers
        }
        let compared = loop {
            let compared = notes.clone().compare(config, KAFKA_LIMIT).await;
            // A topic that was just recreated has no leader yet.
            if compared.unknown.is_empty() || waiting.has_timed_out() {
                break compared;
            }
            waiting.note_once("", || {
                "waiting for Kafka to return the topics' offsets".into()
            });
            sleep(Duration::from_millis(500)).await;
        };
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
