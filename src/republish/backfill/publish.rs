//! Publishes the rows of a backfill while the worker keeps streaming.
//!
//! To preserve per-key order, it republishes only events that the worker has already published: it
//! takes a snapshot, reads the end of the WAL, and waits until the position has passed that LSN. A
//! long-lived snapshot holds back vacuum, so a new one is taken periodically, between two keys. The
//! resume point is stored in the audit record: a key before which every event is acknowledged.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use serde_json::json;
use tokio_postgres::{Client, Portal, Transaction};

use super::args::BackfillArgs;
use super::dead_letters::DeadLetterRelease;
use super::plan::{BackfillPlan, TableSelection, count};
use super::{BackfillCounts, Clearing, PLACE};
use crate::config::Config;
use crate::core::{Lsn, outbox_config::Header, outbox_event::ColumnName, plural::counted, quote};
use crate::error::Result;
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::reading::{self, READ_TABLE, Restarts, Scan};
use crate::outbox::records::REPUBLISHED_HEADER as HEADER;
use crate::outbox::selection::Selection;
use crate::output::{ProgressMeter, note, print};
use crate::postgres::catalog::event::output;
use crate::postgres::{CouldNot, Query, use_walsender_search_path};
use crate::prune;
use crate::republish::publisher::Publisher;
use crate::signals::interruptible;
use crate::state::audit::{BackfillCursor, BackfillRun, BackfillSelection};
use crate::state::context::Context;
use crate::state::slot::position::PositionRow;
use crate::state::undelivered::{expired, skips};

/// How long one snapshot is used. The limit rises to ten times the time to sort the rows, if that
/// is longer.
const SNAPSHOT_TIME: Duration = Duration::from_secs(60);
/// The number of rows fetched from the server per round trip.
const FETCH: i32 = 1000;
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Publishes the planned rows, except those that an interrupted run has published, and prints a report.
/// If the selection has `id_keys`, returns the id and the key of each published event.
pub(crate) async fn publish(
    ctx: &Context<'_>,
    args: &BackfillArgs,
    row: &PositionRow,
    mut plan: BackfillPlan,
) -> Result<Vec<(String, String)>> {
    let (config, client) = (ctx.config, ctx.client());
    let mut marked = config.clone();
    for table in &mut marked.tables {
        table
            .outbox
            .headers
            .push(Header::Column(HEADER.into(), ColumnName::new("")));
    }
    // A separate transactional id keeps this producer from fencing the running worker.
    let (mut publisher, cluster, _) = Publisher::open(
        &marked,
        client,
        "/backfill",
        Some(row),
        &plan.now,
        Some(args.rate),
    )
    .await?;
    if args.topic.is_some() {
        publisher.store_no_offsets();
    }
    plan.check_rollback(config, args).await?;

    // This lock keeps `prune` from deleting the rows, which it never does to those listed in not_streamed.
    let lock = &format!(
        "SELECT pg_try_advisory_lock_shared({})",
        prune::pass::LOCK_KEY
    );
    let waiting = ctx.waiter();
    while !args.not_streamed && !client.one::<bool>(READ_TABLE, lock, &[]).await? {
        let given_up =
            "`outbox-tailer prune` is running and might delete the rows selected for this backfill";
        waiting
            .pause(Duration::from_millis(100), || given_up)
            .await?;
    }
    // Only the run that has sent a row can release its dead letter.
    let again = args.again || args.releases_dead_letters();
    let mut run = BackfillRun::begin(client, config, selection(config, args), again).await?;
    run.destination.cluster = cluster;
    let total = if skip_published(&run, &mut plan.selected) {
        count(client, args, &plan.selected).await?.events
    } else {
        plan.counts.events
    };
    for part in &mut plan.selected {
        part.stored.extra_value = Some(run.id.to_string());
    }
    for destination in plan.destinations {
        publisher.add_topics(destination.topics).await?;
    }
    let mut backfill = Backfill {
        ctx,
        args,
        publisher,
        keys: VecDeque::new(),
        clearing: Clearing::default(),
        dead_letters: args.releases_dead_letters().then(Default::default),
        sent: Vec::new(),
        saved: Instant::now(),
        progress: ProgressMeter::new("events published", Some(total)),
        run,
    };
    interruptible(backfill.publish(&mut plan.reader.client, &mut plan.selected)).await?;
    backfill.report(&plan.counts)?;
    Ok(backfill.sent)
}

/// Removes from `selected` the rows that an interrupted run has already published. Returns whether
/// there was a resume point.
fn skip_published(run: &BackfillRun, selected: &mut Vec<TableSelection>) -> bool {
    if run.is_resumed {
        let from = match &run.cursor {
            None => "the beginning".to_owned(),
            Some(BackfillCursor { at: None, .. }) => "the events without a key".to_owned(),
            Some(BackfillCursor {
                at: Some(id),
                keyless: true,
                ..
            }) => {
                format!(
                    "event {} (among the events without a key)",
                    quote::value(id)
                )
            }
            Some(BackfillCursor { at: Some(key), .. }) => format!("key {}", quote::value(key)),
        };
        note(&format!(
            "backfill {} did not finish; resuming from {from} (--again would begin a new backfill)",
            run.id
        ));
    }
    if let Some(cursor) = &run.cursor
        && let Some(at) = selected
            .iter()
            .position(|part| part.stored.name == cursor.table && part.keyless == cursor.keyless)
    {
        selected.drain(..at); // the interrupted run finished these
        selected[0].from.clone_from(&cursor.at);
        return true;
    }
    false
}

fn selection(config: &Config, args: &BackfillArgs) -> BackfillSelection {
    let rows = args.selection.clone();
    BackfillSelection {
        tables: config.tables.iter().map(|table| table.name()).collect(),
        topic: args.topic.clone(),
        keys: rows.key,
        from_key: rows.from_key,
        to_key: rows.to_key,
        ids: rows.id,
        from_revision: rows.from_revision,
        to_revision: rows.to_revision,
        since: rows.since,
        until: rows.until,
        time_column: rows.time_column,
        not_streamed: args.not_streamed,
        include_skipped: args.include_skipped,
        include_dead_letters: args.include_dead_letters,
    }
}

struct Backfill<'a> {
    ctx: &'a Context<'a>,
    args: &'a BackfillArgs,
    publisher: Publisher,
    /// Keys whose events are not all acknowledged yet, each with the number of events published
    /// before it.
    keys: VecDeque<(u64, String)>,
    /// With `--not-streamed`, the entries of the published events.
    clearing: Clearing,
    dead_letters: Option<DeadLetterRelease>,
    /// The id and the key of each published event, if the selection has `id_keys`.
    sent: Vec<(String, String)>,
    run: BackfillRun,
    saved: Instant,
    progress: ProgressMeter,
}

impl Backfill<'_> {
    async fn publish(
        &mut self,
        reader: &mut Client,
        selected: &mut [TableSelection],
    ) -> Result<()> {
        let mut left = VecDeque::from_iter(&mut *selected);
        let mut restarts = Restarts::default();
        while !left.is_empty() {
            let snapshot = reading::snapshot(reader).await?;
            match self.publish_tables(&snapshot, &mut left).await {
                Ok(()) => restarts = Restarts::default(),
                Err(error) => restarts.allow(error)?,
            }
        }
        if let Some(letters) = &mut self.dead_letters {
            let ids = &self.args.selection.id;
            // Each table has one part with keys.
            for part in selected.iter().filter(|part| !part.keyless) {
                letters.release(self.ctx, &part.stored, ids).await?;
            }
        }
        self.run
            .finish(self.ctx.client(), self.published(), self.expired())
            .await
    }

    /// Publishes tables, and removes them from `left`, until [`SNAPSHOT_TIME`] has passed. They share
    /// one snapshot and one wait for the worker.
    async fn publish_tables(
        &mut self,
        snapshot: &Transaction<'_>,
        left: &mut VecDeque<&mut TableSelection>,
    ) -> Result<()> {
        let Backfill { ctx, args, .. } = *self;
        let client = ctx.client();
        // Read after the snapshot was taken, so every row in the snapshot committed before this
        // LSN.
        let end: Lsn = snapshot
            .one(READ_TABLE, "SELECT pg_current_wal_insert_lsn()", &[])
            .await?;
        self.run.boundary.get_or_insert(end.to_string());
        // The worker does not publish to a separate `--topic`, so there is no order to
        // preserve.
        if args.topic.is_none() {
            // Publishing ahead of the worker could reorder the events of a key.
            wait_until_published(client, ctx.slot_name(), end, ctx.wait).await?;
        }
        // No migration has to wait for the worker too.
        reading::lock_tables(snapshot, &ctx.config.tables).await?;
        let taken = Instant::now();
        while let Some(part) = left.front_mut()
            && taken.elapsed() <= SNAPSHOT_TIME
        {
            let condition = part.remaining(&part.condition);
            part.stored
                .check_order(ctx.config, snapshot, &condition, |_| true)
                .await?; // also covers rows added since the first check
            let table = &part.stored;
            let mut entries = String::new();
            if args.not_streamed {
                entries = self.clearing.begin(snapshot, table).await?;
            } else if self.dead_letters.is_some() {
                entries = format!(", {PLACE}");
            }
            let portal = snapshot
                .bind(&table.select_with(&entries, &condition), &[])
                .await
                .could_not(READ_TABLE)?;
            use_walsender_search_path(snapshot, true)
                .await
                .could_not(READ_TABLE)?;
            part.from = self.publish_snapshot(snapshot, &portal, part).await?;
            use_walsender_search_path(snapshot, false)
                .await
                .could_not(READ_TABLE)?;
            if part.from.is_some() {
                break;
            }
            self.publisher.flush().await?;
            self.clearing
                .clear(client, table, self.publisher.acknowledged())
                .await?;
            self.keys.clear(); // the next table has its own keys
            if args.include_skipped && args.topic.is_none() {
                // The other session reads the table, so this one must release its locks.
                snapshot.script(READ_TABLE, "ROLLBACK AND CHAIN").await?;
                self.undo_skips(part).await?;
                left.pop_front();
                break;
            }
            left.pop_front();
        }
        Ok(())
    }

    /// Publishes rows until the snapshot's time is up. Returns the key to resume from, or `None` if
    /// no rows are left.
    async fn publish_snapshot(
        &mut self,
        transaction: &Transaction<'_>,
        portal: &Portal,
        part: &TableSelection,
    ) -> Result<Option<String>> {
        let table = &part.stored;
        let began = Instant::now();
        let mut key = None::<Vec<u8>>;
        let mut next = None;
        let mut until = None;
        loop {
            let mut rows = Scan::fetch(transaction, portal, FETCH).await?;
            let mut is_over = true;
            while let Some(row) = rows.next().await? {
                is_over = false;
                if next.is_some() {
                    continue; // discard the rest of the fetched batch
                }
                let until = *until.get_or_insert_with(|| {
                    Instant::now() + SNAPSHOT_TIME.max(began.elapsed() * 10)
                });
                let found = table.key_of(&row).unwrap_or_default();
                if key.as_deref() != Some(found) {
                    // A key that is not valid UTF-8 cannot serve as a resume point.
                    if let Ok(text) = str::from_utf8(found) {
                        if key.is_some() && Instant::now() > until {
                            next = Some(text.to_owned());
                            continue;
                        }
                        self.keys
                            .push_back((self.publisher.rows(), text.to_owned()));
                    }
                    key = Some(found.to_vec());
                }
                self.publisher.publish(table, &row).await?;
                if !self.args.selection.id_keys.is_empty() {
                    let id = reading::bytes(&row, table.id_at).unwrap_or_default();
                    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
                    self.sent
                        .push((text(id), text(if part.keyless { &[] } else { found })));
                }
                if self.args.not_streamed {
                    self.clearing.sent(self.publisher.rows(), &row);
                } else if let Some(letters) = &mut self.dead_letters {
                    letters.sent(&row);
                }
                self.save_resume_point(part).await?;
            }
            if is_over || next.is_some() {
                return Ok(next);
            }
        }
    }

    fn expired(&self) -> u64 {
        self.run.expired + self.publisher.expired()
    }

    fn published(&self) -> u64 {
        self.run.published + self.publisher.acknowledged()
    }

    /// Reports progress, and periodically stores the first key that is not fully acknowledged as
    /// the resume point.
    async fn save_resume_point(&mut self, part: &TableSelection) -> Result<()> {
        let acknowledged = self.publisher.acknowledged();
        self.progress.update(acknowledged);
        if self.saved.elapsed() < SAVE_INTERVAL {
            return Ok(());
        }
        self.clearing
            .clear(self.ctx.client(), &part.stored, acknowledged)
            .await?;
        while self
            .keys
            .get(1)
            .is_some_and(|(before, _)| *before <= acknowledged)
        {
            self.keys.pop_front();
        }
        self.saved = Instant::now();
        self.run
            .destination
            .offsets
            .extend(self.publisher.offsets());
        let place = self.keys.front().map(|(_, key)| BackfillCursor {
            table: part.stored.name.clone(),
            keyless: part.keyless,
            at: Some(key.clone()),
        });
        self.run
            .save(
                self.ctx.client(),
                place.as_ref(),
                self.published(),
                self.expired(),
            )
            .await
    }

    /// Lets the skipped events that Kafka has acknowledged count as published.
    async fn undo_skips(&self, part: &TableSelection) -> Result<()> {
        let table = &part.stored;
        let ids = Selection {
            id: self.args.selection.id.clone(),
            ..Selection::default()
        };
        let event = &table.standings.event;
        let rows = format!(
            "SELECT {}, {}, ({}) IS TRUE FROM {} WHERE {}",
            output(&event.id),
            output(&event.key),
            part.condition,
            table.from,
            ids.condition(self.ctx.client(), table).await?
        );
        skips::undo(self.ctx.client(), self.ctx.slot_name(), &table.name, &rows).await
    }

    fn report(&self, counts: &BackfillCounts) -> Result<()> {
        let (published, expired) = (self.published(), self.expired());
        let BackfillRun { id, boundary, .. } = &self.run;
        let text = if self.args.json {
            let mut report = json!({ "backfill": id, "published": published, "expired_events": expired, "boundary": boundary, "omitted": counts.omitted });
            if let Some(letters) = &self.dead_letters {
                report["dead_letters"] = json!(letters);
            }
            format!("{report}\n")
        } else if published == 0 && !counts.omitted_lines().is_empty() {
            format!(
                "published 0 events, because every selected row was omitted\n{}",
                counts.omitted_lines()
            )
        } else {
            let omitted = counts.omitted_lines();
            let letters = self.dead_letters.as_ref().map(DeadLetterRelease::lines);
            let rest = boundary.as_ref().map_or(String::new(), |lsn| {
                format!("rows that were committed after LSN {lsn} are left to the worker\n")
            });
            format!(
                "published {} from the outbox; each has the header {HEADER}={id}, which identifies this run\n{rest}{omitted}{}{}",
                counted(published, "event"),
                expired::line(expired),
                letters.unwrap_or_default()
            )
        };
        print(&text).map(drop)
    }
}
