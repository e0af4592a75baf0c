//! `cutover --drain`: delivers the poller-owned rows the way a poller does: lock pending rows,
//! publish them in order, wait for the acknowledgements, mark them, commit. A poller that is still
//! running causes duplicates, though no loss or reordering, so the drain stops as soon as another
//! session marks rows.
//!
//! A poller that polls less often than the initial watch lasts is noticed only after publishing has
//! begun, so some events can be duplicated.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};
use tokio_postgres::error::SqlState;
use tokio_postgres::{Client, Transaction};

use super::shared::position_row;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::outbox::reading::{READ_TABLE, Scan, disable_timeouts};
use crate::outbox::{rows::StoredTable, topics::topics_of_matching_rows};
use crate::output::{ProgressMeter, print};
use crate::postgres::{CouldNot, Query};
use crate::republish::publisher::Publisher;
use crate::setup::locks::{COMPATIBLE_WITH_UPDATE, LockRetry};
use crate::setup::trigger::CutoverTable;
use crate::state::context::Context;
use crate::state::rows::ownership::Ownership;
use crate::state::slot::position;
use crate::state::undelivered::expired;

/// Selects and locks the events of one transaction. Their number bounds the duplicates after an
/// interrupted run.
const BATCH: &str = "LIMIT 1000 FOR UPDATE OF r";
/// How long to watch for running pollers before publishing. Most pollers poll at least this often.
const POLLER_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes all `total` pending rows and marks them as delivered. Returns the number published.
///
/// Returns a refusal for an unpublishable event, and a usage error if a poller is still running.
pub(super) async fn deliver(
    ctx: &mut Context<'_>,
    tables: &[CutoverTable],
    ownership: &Ownership,
    total: u64,
) -> Result<u64> {
    let began = Instant::now();
    let row = position_row(ctx, "cutover").await?;
    let now = ctx.describe().await?;
    let (config, slot) = (ctx.config, ctx.slot_name());
    let client = &mut ctx.sql.client;
    let (mut publisher, cluster, counts) =
        Publisher::open(config, client, "", Some(&row), &now, None).await?;
    // A marked row is never published again. So record its destination as the worker does, which
    // keeps `prune` from deleting it if that is replaced.
    position::record_kafka(client, slot, &cluster, &counts).await?;
    let mut checked = Vec::new();
    for table in tables {
        let mut stored = StoredTable::read(client, slot, &table.config, table.oid).await?;
        let pending = table.column.is_pending();
        let transaction = begin(client).await?;
        stored
            .check_order(config, &transaction, &pending, |_| true)
            .await?;
        transaction.rollback().await.could_not(READ_TABLE)?;
        let topics =
            topics_of_matching_rows(client, config, &stored.topic, &stored.from, &pending).await?;
        publisher.add_topics(topics).await?;
        checked.push((table, stored, pending));
    }
    sleep_until(began + POLLER_INTERVAL).await;
    let mut detector = PollerDetector {
        ownership,
        pending: total,
        next_check: began,
    };
    detector.check(client).await?;
    let mut progress = ProgressMeter::new("events delivered", Some(total));
    for (table, stored, pending) in checked {
        // A leftover poller or the application can hold a row lock for a long time, so wait without
        // a limit.
        let mut retry = LockRetry::new(Duration::MAX);
        // Lock all rows before publishing any, so that a lock timeout on a later row cannot cause
        // duplicates.
        let lock = format!(
            "SET LOCAL lock_timeout = '800ms'; {} {BATCH}; SET LOCAL lock_timeout TO DEFAULT",
            stored.in_order("", &pending)
        );
        loop {
            let transaction = begin(client).await?;
            if let Err(e) = transaction.batch_execute(&lock).await {
                transaction.rollback().await.could_not(READ_TABLE)?;
                if e.code() != Some(&SqlState::LOCK_NOT_AVAILABLE) {
                    return Err(e).could_not(READ_TABLE);
                }
                retry
                    .blocked(client, &config.tables, COMPATIBLE_WITH_UPDATE, e)
                    .await?;
                continue;
            }
            let expired_before = publisher.expired();
            let marked @ 1.. = deliver_batch(transaction, &mut publisher, &stored, table).await?
            else {
                break;
            };
            if let events @ 1.. = publisher.expired() - expired_before {
                expired::add(client, slot, expired::Counter::Cutover, events).await?;
            }
            progress.update(publisher.rows());
            detector.pending = detector.pending.saturating_sub(marked);
            if Instant::now() >= detector.next_check {
                detector.check(client).await?;
            }
        }
    }
    detector.check(client).await?;
    print(&expired::line(publisher.expired()))?;
    Ok(publisher.rows())
}

/// Begins a transaction without timeouts.
pub(super) async fn begin(client: &mut Client) -> Result<Transaction<'_>> {
    let transaction = client.transaction().await.could_not(READ_TABLE)?;
    disable_timeouts(&transaction).await?;
    Ok(transaction)
}

/// Publishes the rows that the transaction has locked, marks them and commits. Returns how many it
/// has marked, which is 0 only if none was pending.
async fn deliver_batch(
    transaction: Transaction<'_>,
    publisher: &mut Publisher,
    stored: &StoredTable,
    table: &CutoverTable,
) -> Result<u64> {
    // An id need not be unique, so the rows are marked by their location, which the lock keeps fixed.
    let select = stored.select_with(", r.tableoid, r.ctid::text", &table.column.is_pending());
    let mut rows = Scan::start(&transaction, &format!("{select} {BATCH}")).await?;
    let (mut heaps, mut ctids) = (Vec::<u32>::new(), Vec::<String>::new());
    while let Some(row) = rows.next().await? {
        publisher.publish(stored, &row).await?;
        heaps.push(row.get("tableoid"));
        ctids.push(row.get("ctid"));
    }
    publisher.flush().await?;
    let located = "r.ctid = ANY ($2::text[]::tid[])
           AND (r.tableoid, r.ctid) IN (SELECT * FROM unnest($1::oid[], $2::text[]::tid[]))";
    let what = "mark the published events as delivered";
    let update = format!(
        "UPDATE {} r SET {} WHERE {located}",
        table.table,
        table.set_delivered()
    );
    let marked = transaction.run(what, &update, &[&heaps, &ctids]).await?;
    transaction.commit().await.could_not(what)?;
    if marked == 0 && !ctids.is_empty() {
        return Err(Error::bug(format!("could not {what}: no row was updated")));
    }
    Ok(marked)
}

/// Detects a poller that is still running. No new pending rows appear after the cutover LSN, so if
/// the pending count drops by more than this command has marked, another session has marked rows.
struct PollerDetector<'a> {
    ownership: &'a Ownership,
    pending: u64,
    /// Without an index, a count scans the whole table, so the counts between batches are spaced out.
    next_check: Instant,
}

impl PollerDetector<'_> {
    async fn check(&mut self, client: &Client) -> Result<()> {
        let began = Instant::now();
        let pending = self.ownership.pending(client).await?;
        if pending < self.pending {
            let marked = counted(self.pending - pending, "event");
            return Err(Error::usage("a poller is still running during --drain")
                .because(format!("another session marked {marked} as delivered, so events might be duplicated, but none is lost"))
                .with_hint("stop all pollers and run this command again"));
        }
        self.pending = pending;
        self.next_check = began + began.elapsed() * 11;
        Ok(())
    }
}
