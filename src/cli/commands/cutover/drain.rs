//! `cutover --drain`: delivers the poller-owned rows the way a poller does: lock pending rows,
//! publish them in order, wait for the acknowledgements, mark them, commit. A poller that is still
//! running causes duplicates, though no loss or reordering, so the drain stops as soon as another
//! session marks rows.

use std::pin::pin;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_postgres::Client;
use tokio_postgres::error::SqlState;

use crate::config::{Config, qualified};
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::outbox::publisher::{Publisher, producer};
use crate::outbox::reading::{self, disable_timeouts, unreadable};
use crate::outbox::rows::StoredTable;
use crate::outbox::topics::topics_of_matching_rows;
use crate::output::{ProgressMeter, print};
use crate::postgres::catalog::tables::tables;
use crate::postgres::sql_error;
use crate::setup::locks::{COMPATIBLE_WITH_UPDATE, LockRetry};
use crate::setup::trigger::CutoverTable;
use crate::state::expired;
use crate::state::lost_topics::{self, TopicNotes};
use crate::state::ownership::Ownership;
use crate::state::position;

/// The number of events per transaction, which bounds the duplicates after an interrupted run.
const BATCH: usize = 1000;
/// How long to watch for running pollers before publishing. Most pollers poll at least this often.
const POLLER_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes all `total` pending rows and marks them as delivered. Returns the number published.
///
/// Returns a refusal for an unpublishable event, and a usage error if a poller is still running.
pub(crate) async fn deliver(
    config: &Config,
    client: &mut Client,
    targets: &[CutoverTable],
    ownership: &Ownership,
    total: u64,
) -> Result<u64> {
    let mut others = PollerDetector {
        pending: total,
        checked_at: Instant::now(),
        count_duration: Duration::ZERO,
    };
    let slot = &config.postgres.slot;
    let row = position::read(client, slot).await?;
    let row = row.ok_or_else(|| {
        Error::transient(format!(
            "the position row of replication slot {slot} was deleted during the cutover"
        ))
    })?;
    let now = position::describe(client, config).await?;
    let (producer, facts) = producer(config, client, "").await?;
    let placement = row.placement(config, &facts)?;
    let bound = tables(
        client,
        config,
        &now,
        &facts,
        &placement,
        producer.max_message_bytes,
    )
    .await?;
    // A marked row is never published again. So record its destination as the worker does, which
    // keeps `prune` from deleting it if that is replaced.
    position::record_kafka(client, slot, &facts.cluster, &placement).await?;
    let offsets = producer.watch_offsets(&TopicNotes::read(client, config, slot).await?.marks);
    let mut publisher = Publisher::new(config, bound, producer, None);
    let mut tables = Vec::new();
    for target in targets {
        let configured = config
            .tables
            .iter()
            .find(|table| qualified(table) == target.table);
        let table = configured.ok_or_else(|| {
            Error::bug("a table with a cutover trigger is missing from the configuration")
        })?;
        let stored = StoredTable::read(client, slot, table, target.oid).await?;
        let order_check = client.transaction().await.map_err(unreadable)?;
        disable_timeouts(&order_check).await?;
        stored
            .check_order(config, &order_check, &target.column.is_pending(), |_| true)
            .await?;
        order_check.rollback().await.map_err(unreadable)?;
        let topics = topics_of_matching_rows(
            client,
            config,
            &stored.topic,
            &stored.from,
            &target.column.is_pending(),
        )
        .await?;
        publisher.add_topics(topics).await?;
        tables.push((stored, target));
    }
    sleep_until(others.checked_at + POLLER_INTERVAL).await;
    others.check(client, ownership).await?;
    let mut progress = ProgressMeter::new("events delivered", Some(total));
    for (stored, target) in tables {
        // A leftover poller or the application can hold a row lock for a long time, so wait without
        // a limit.
        let mut retry = LockRetry::new(Duration::MAX);
        loop {
            let expired_before = publisher.expired();
            match deliver_batch(client, &mut publisher, &stored, target).await? {
                DrainOutcome::Delivered(marked) => {
                    let new = offsets.unstored();
                    let noted = lost_topics::store(client, slot, &new).await;
                    noted.map_err(|e| sql_error("could not store the offsets of the topics", e))?;
                    offsets.stored(&new);
                    if let events @ 1.. = publisher.expired() - expired_before {
                        expired::add_drained(client, slot, events).await?;
                    }
                    progress.update(publisher.rows());
                    others.pending = others.pending.saturating_sub(marked);
                    others.check(client, ownership).await?;
                }
                DrainOutcome::Blocked(e) => {
                    retry
                        .blocked(client, &config.tables, COMPATIBLE_WITH_UPDATE, e)
                        .await?
                }
                DrainOutcome::Empty => break,
            }
        }
    }
    others.count_duration = Duration::ZERO;
    others.check(client, ownership).await?;
    print(&expired::line(publisher.expired()))?;
    Ok(publisher.rows())
}

/// Detects a poller that is still running. No new pending rows appear after the cutover LSN, so if
/// the pending count drops by more than this command has marked, another session has marked rows.
struct PollerDetector {
    pending: u64,
    checked_at: Instant,
    /// How long the last count took. Without an index it scans the whole table, so counts are
    /// spaced out.
    count_duration: Duration,
}

impl PollerDetector {
    async fn check(&mut self, client: &Client, ownership: &Ownership) -> Result<()> {
        if self.checked_at.elapsed() < self.count_duration * 10 {
            return Ok(());
        }
        let began = Instant::now();
        let pending = ownership.pending(client).await?;
        if pending < self.pending {
            return Err(Error::usage(
                Diagnostic::new("a poller is still running during --drain")
                    .with_detail(format!("another session marked {} as delivered, so events might be duplicated, but none is lost", counted(self.pending - pending, "event")))
                    .with_hint("stop all pollers and run this command again"),
            ));
        }
        *self = PollerDetector {
            pending,
            checked_at: Instant::now(),
            count_duration: began.elapsed(),
        };
        Ok(())
    }
}

enum DrainOutcome {
    /// This many rows were published and marked as delivered.
    Delivered(u64),
    /// Another session has locked some of the rows, so nothing was published.
    Blocked(tokio_postgres::Error),
    Empty,
}

async fn deliver_batch(
    client: &mut Client,
    publisher: &mut Publisher,
    table: &StoredTable,
    target: &CutoverTable,
) -> Result<DrainOutcome> {
    let pending = target.column.is_pending();
    let first = format!("LIMIT {BATCH} FOR UPDATE OF r");
    // An id need not be unique, so the rows are marked by their location, which the lock keeps fixed.
    let select = table.select_with(", r.tableoid, r.ctid::text", &pending);
    let select = format!("{select} {first}");
    let lock = format!(
        "SET LOCAL lock_timeout = '800ms'; {} {first}; SET LOCAL lock_timeout TO DEFAULT",
        table.in_order("", &pending)
    );
    let mark = format!(
        "UPDATE {} r SET {} = now() WHERE r.ctid = ANY ($2::text[]::tid[])
           AND (r.tableoid, r.ctid) IN (SELECT * FROM unnest($1::oid[], $2::text[]::tid[]))",
        target.table,
        target.column.quoted()
    );
    let transaction = client.transaction().await.map_err(unreadable)?;
    disable_timeouts(&transaction).await?;
    // Lock all rows before publishing any, so that a lock timeout on a later row cannot cause
    // duplicates.
    if let Err(e) = transaction.batch_execute(&lock).await {
        transaction.rollback().await.map_err(unreadable)?;
        return if e.code() == Some(&SqlState::LOCK_NOT_AVAILABLE) {
            Ok(DrainOutcome::Blocked(e))
        } else {
            Err(unreadable(e))
        };
    }
    let (mut heaps, mut ctids) = (Vec::<u32>::new(), Vec::<String>::new());
    {
        let mut rows = pin!(reading::rows(&transaction, &select).await?);
        while let Some(row) = reading::next(&mut rows).await? {
            publisher.publish(table, &row).await?;
            heaps.push(row.get(table.columns.len()));
            ctids.push(row.get(table.columns.len() + 1));
        }
    }
    publisher.flush().await?;
    let failed = |e| sql_error("could not mark the published events as delivered", e);
    let marked = transaction
        .execute(&mark, &[&heaps, &ctids])
        .await
        .map_err(failed)?;
    transaction.commit().await.map_err(failed)?;
    if marked == 0 && !ctids.is_empty() {
        return Err(Error::bug(
            "could not mark the published events as delivered: no row was updated",
        ));
    }
    Ok(if ctids.is_empty() {
        DrainOutcome::Empty
    } else {
        DrainOutcome::Delivered(marked)
    })
}
