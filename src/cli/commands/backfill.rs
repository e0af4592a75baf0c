//! `backfill`: republishes events from the outbox table, marked with a header, while the worker
//! keeps streaming.
//!
//! To preserve per-key order, it republishes only events that the worker has already published: it
//! takes a snapshot, reads the end of the WAL, and waits until the position has passed that LSN. A
//! long-lived snapshot holds back vacuum, so a new one is taken periodically, between two keys. The
//! resume point is stored in the audit record: a key before which every event is acknowledged.

use std::collections::VecDeque;
use std::pin::pin;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_postgres::{Client, IsolationLevel, Portal, Transaction};

use crate::check::Purpose;
use crate::check::hazards;
use crate::check::postgres::require_privileges;
use crate::cli::args::BackfillArgs;
use crate::config::{Config, TableConfig};
use crate::core::Lsn;
use crate::core::event::{Header, NullKey};
use crate::core::outbox::ColumnName;
use crate::core::plural::counted;
use crate::core::quote;
use crate::core::topics::TopicPattern;
use crate::error::{Error, Result};
use crate::outbox::catch_up::wait_until_published;
use crate::outbox::clearing::Clearing;
use crate::outbox::omitted::{BackfillCounts, omission};
use crate::outbox::publisher::{Publisher, producer};
use crate::outbox::reading::{self, disable_timeouts, unreadable};
use crate::outbox::records::REPUBLISHED_HEADER as HEADER;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::{Selection, selection_error};
use crate::outbox::topics::topics_of_matching_rows;
use crate::output::{ProgressMeter, Waiter, note, print};
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::event::output;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::catalog::tables::tables;
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::{self, use_walsender_search_path};
use crate::setup::errors::no_position_row;
use crate::signals::interruptible;
use crate::state::backfill::{BackfillCursor, BackfillRun};
use crate::state::{audit, expired, position};

/// How long one snapshot is used. The limit rises to ten times the time to sort the rows, if that
/// is longer.
const SNAPSHOT_TIME: Duration = Duration::from_secs(60);
/// The number of rows fetched from the server per round trip.
const FETCH: i32 = 1000;
const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// Republishes the selected events, or resumes an interrupted backfill of the same selection.
///
/// The command can safely be rerun after any error. If the selection has `id_keys`, it returns the
/// id and the key of each event that it has published. A NULL key is empty.
pub(crate) async fn backfill(
    config: &Config,
    args: &BackfillArgs,
) -> Result<Vec<(String, String)>> {
    let config = apply_table_and_topic(config, args)?;
    let sql = postgres::connect(&config.postgres).await?;
    let client = &sql.client;
    let slot = &config.postgres.slot;
    let Some(row) = position::read(client, slot).await? else {
        return Err(no_position_row(slot));
    };
    check_columns(client, &config.tables).await?;
    if !args.dry_run {
        require_privileges(&config, Purpose::Backfill).await?;
    }
    let now = position::describe(client, &config).await?;
    let mut selected = select(client, &config, args, &now).await?;
    let mut reader = postgres::connect(&config.postgres).await?;
    let order_check = reader.client.transaction().await.map_err(unreadable)?;
    disable_timeouts(&order_check).await?;
    for part in &selected {
        part.check_order(&config, &order_check).await?;
    }
    order_check.rollback().await.map_err(unreadable)?;
    check_encoding(&config, &mut selected).await?;
    let counts = count(client, args, &selected).await?;
    if args.dry_run {
        let due = |table: &TableConfig| {
            let parts = selected
                .iter()
                .filter(|part| part.stored.name == table.name());
            (parts.map(|part| format!("({})", part.condition))).reduce(|a, b| a + " OR " + &b)
        };
        hazards::warn(hazards::try_rows(&config, due).await);
        let text = if args.json {
            format!(
                "{}\n",
                json!({ "events": counts.events, "omitted": counts.omitted_json() })
            )
        } else {
            format!(
                "would publish {}\n{}",
                counted(counts.events, "event"),
                counts.omitted_lines()
            )
        };
        return print(&text).map(|_| Vec::new());
    }
    // A separate transactional id keeps this producer from fencing the running worker.
    let (producer, facts) = producer(&config, client, "/backfill").await?;
    let placement = row.placement(&config, &facts)?;
    let mut marked = config.clone();
    marked.tables.iter_mut().for_each(|table| {
        table
            .outbox
            .headers
            .push(Header::Column(HEADER.to_owned(), ColumnName::new("")))
    });
    let bound = tables(
        client,
        &marked,
        &now,
        &facts,
        &placement,
        producer.max_message_bytes,
    )
    .await?;

    if !args.not_streamed {
        lock_out_prune(client, args.wait).await?; // prune never deletes rows listed in not_streamed
    }
    let mut run =
        BackfillRun::begin(client, &config, &selection(&config, args), args.again).await?;
    run.destination.cluster = facts.cluster;
    let total = if skip_published(&run, &mut selected) {
        count(client, args, &selected).await?.events
    } else {
        counts.events
    };
    selected
        .iter_mut()
        .for_each(|part| part.stored.set_extra_value(run.id.to_string()));
    let mut publisher = Publisher::new(&config, bound, producer, Some(args.rate));
    for TableSelection {
        stored, condition, ..
    } in &selected
    {
        publisher
            .add_topics(
                topics_of_matching_rows(client, &config, &stored.topic, &stored.from, condition)
                    .await?,
            )
            .await?;
    }
    let mut backfill = Backfill {
        config: &config,
        args,
        slot,
        client,
        publisher,
        keys: VecDeque::new(),
        clearing: Clearing::default(),
        sent: Vec::new(),
        saved: Instant::now(),
        progress: ProgressMeter::new("events published", Some(total)),
        run,
    };
    interruptible(backfill.publish(&mut reader.client, &mut selected)).await?;
    backfill.report(&counts)?;
    Ok(backfill.sent)
}

/// Returns the rows of each outbox table that the command-line arguments select.
async fn select(
    client: &Client,
    config: &Config,
    args: &BackfillArgs,
    now: &Descriptor,
) -> Result<Vec<TableSelection>> {
    let filters = RowFilters::read(client, &[&config.postgres.publication]).await?;
    let mut selected = Vec::new();
    for table in &config.tables {
        let missing = || Error::usage(format!("table {} does not exist", table.name()));
        let oid = now.table(&table.name()).ok_or_else(missing)?.oid;
        for keyless in [false, true] {
            // An event with a NULL key can have been published only if `null_key` is `spread`.
            if keyless && table.null_key != NullKey::Spread {
                continue;
            }
            let stored = StoredTable::read(client, &config.postgres.slot, table, oid)
                .await?
                .with_row_filters(&filters);
            let mut selection = Selection::from(args.selection.clone())
                .condition(client, &stored)
                .await?;
            let probe = format!("SELECT FROM {} WHERE {selection}", stored.from);
            client.prepare(&probe).await.map_err(selection_error)?;
            if args.not_streamed {
                selection = match &stored.standings.not_streamed {
                    Some(entries) => format!("{selection} AND EXISTS (SELECT {})", entries.of_row),
                    None => "false".to_owned(),
                };
            }
            let has_key = format!(
                "{} IS {}NULL",
                stored.key,
                if keyless { "" } else { "NOT " }
            );
            // An event with a NULL id can never have been published.
            let is_due = |standing| omission(standing, args.include_skipped).is_none();
            let condition = format!(
                "{} IS NOT NULL AND {has_key} AND {selection} AND NOT {} AND {}",
                stored.id,
                stored.is_delayed,
                stored.standings.any("true", is_due)
            );
            if table.null_key == NullKey::Spread {
                selection = format!("{selection} AND {has_key}");
            }
            let stored = if keyless { stored.keyless() } else { stored };
            selected.push(TableSelection {
                stored,
                selection,
                condition,
                keyless,
                from: None,
            });
        }
    }
    Ok(selected)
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
            "backfill {} did not finish; resuming from {from} (use --again to start over)",
            run.id
        ));
    }
    let Some(place) = &run.cursor else {
        return false;
    };
    let is_there =
        |part: &TableSelection| part.stored.name == place.table && part.keyless == place.keyless;
    let Some(at) = selected.iter().position(is_there) else {
        return false;
    };
    selected.drain(..at); // the interrupted run finished these
    selected[0].from.clone_from(&place.at);
    true
}

/// Rejects selected rows that the server cannot convert to UTF-8. Rows that an operator has skipped
/// are excluded instead, because the worker never published them either.
async fn check_encoding(config: &Config, selected: &mut [TableSelection]) -> Result<()> {
    let Some(encoding) = Utf8Converter::of(&config.postgres).await? else {
        return Ok(());
    };
    for part in selected {
        for unconvertible in part
            .stored
            .find_unconvertible(config, &encoding, &part.condition())
            .await?
        {
            if unconvertible.withheld(&part.stored).is_none() {
                let refusal = unconvertible.refusal(&part.stored.name);
                return Err(Error::new(
                    refusal.kind,
                    refusal
                        .diagnostic()
                        .with_hint("correct the row, or exclude it from the backfill's selection"),
                ));
            }
            part.stored.exclude(unconvertible);
        }
    }
    Ok(())
}

/// Takes a session-level advisory lock that keeps `prune` from deleting rows during the backfill.
async fn lock_out_prune(client: &Client, wait: u64) -> Result<()> {
    let waiting = Waiter::new(Duration::from_secs(wait));
    let lock = "SELECT pg_try_advisory_lock_shared(hashtextextended('outbox-tailer prune', 0))";
    while !client
        .query_one(lock, &[])
        .await
        .map_err(unreadable)?
        .get::<_, bool>(0)
    {
        let given_up = || {
            "`outbox-tailer prune` is running and might delete the rows selected for this backfill"
                .to_owned()
        };
        waiting.pause(Duration::from_millis(100), given_up).await?;
    }
    Ok(())
}

/// Returns a copy of the configuration with `--table` and `--topic` applied.
fn apply_table_and_topic(config: &Config, args: &BackfillArgs) -> Result<Config> {
    let selection = Selection::from(args.selection.clone());
    selection.note_uncovered(config, "backfill")?;
    let mut config = selection.restrict(config)?;
    if let Some(topic) = &args.topic {
        for table in &mut config.tables {
            table.outbox.topic = TopicPattern::constant(topic);
        }
    }
    Ok(config)
}

/// Returns the selection arguments as JSON. A run resumes an earlier one only if this value is
/// equal.
fn selection(config: &Config, args: &BackfillArgs) -> Value {
    let tables: Vec<String> = config.tables.iter().map(|table| table.name()).collect();
    let rows = &args.selection;
    let mut selection = json!({
        "tables": tables, "topic": args.topic, "keys": rows.key, "from_key": rows.from_key, "to_key": rows.to_key,
        "ids": rows.id, "from_revision": rows.from_revision, "to_revision": rows.to_revision,
        "since": rows.since, "until": rows.until, "time_column": rows.time_column, "not_streamed": args.not_streamed,
    });
    if args.include_skipped {
        selection["include_skipped"] = true.into();
    }
    selection
}

/// The selected rows of one table: either those with a key, or those with a NULL key, which are
/// published last.
struct TableSelection {
    stored: StoredTable,
    /// The rows that the arguments select, including those that are omitted.
    selection: String,
    condition: String,
    keyless: bool,
    /// The key to resume from, or the event id for rows without a key.
    from: Option<String>,
}

impl TableSelection {
    fn condition(&self) -> String {
        self.remaining(&self.condition)
    }

    /// Restricts a condition to the rows that an interrupted run has not published yet.
    fn remaining(&self, condition: &str) -> String {
        let key = &self.stored.key;
        match &self.from {
            None => condition.to_owned(),
            Some(from) => format!("{condition} AND {key} >= {}", escape_literal(from)),
        }
    }

    async fn check_order(&self, config: &Config, transaction: &Transaction<'_>) -> Result<()> {
        self.stored
            .check_order(config, transaction, &self.condition(), |_| true)
            .await
    }
}

async fn count(
    client: &Client,
    args: &BackfillArgs,
    selected: &[TableSelection],
) -> Result<BackfillCounts> {
    client
        .batch_execute("SET statement_timeout = 0")
        .await
        .map_err(unreadable)?;
    let mut counts = BackfillCounts::default();
    for part in selected {
        counts
            .add(
                client,
                &part.stored,
                &part.remaining(&part.selection),
                args.include_skipped,
            )
            .await?;
    }
    Ok(counts)
}

struct Backfill<'a> {
    config: &'a Config,
    args: &'a BackfillArgs,
    slot: &'a str,
    client: &'a Client,
    publisher: Publisher,
    /// Keys whose events are not all acknowledged yet, each with the number of events published
    /// before it.
    keys: VecDeque<(u64, String)>,
    /// With `--not-streamed`, the entries of the published events.
    clearing: Clearing,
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
        let mut at = 0;
        // Tables share one snapshot, and one wait for the worker, until `SNAPSHOT_TIME` has passed.
        while at < selected.len() {
            let transaction = reader
                .build_transaction()
                .isolation_level(IsolationLevel::RepeatableRead);
            let transaction = transaction
                .read_only(true)
                .start()
                .await
                .map_err(unreadable)?;
            disable_timeouts(&transaction).await?;
            // Read after the snapshot was taken, so every row in the snapshot committed before this
            // LSN.
            let end = transaction
                .query_one("SELECT pg_current_wal_insert_lsn()", &[])
                .await;
            let end: Lsn = end.map_err(unreadable)?.get(0);
            self.run.boundary.get_or_insert_with(|| end.to_string());
            // The worker does not publish to a separate `--topic`, so there is no order to
            // preserve.
            if self.args.topic.is_none() {
                // Publishing ahead of the worker could reorder the events of a key.
                let wait = Duration::from_secs(self.args.wait);
                wait_until_published(self.client, self.slot, end, wait).await?;
            }
            let taken = Instant::now();
            while let Some(part) = selected.get_mut(at) {
                part.check_order(self.config, &transaction).await?; // also covers rows added since the first check
                let mut entries = String::new();
                if self.args.not_streamed {
                    entries = self.clearing.begin(&transaction, &part.stored).await?;
                }
                let statement = transaction
                    .prepare(&part.stored.select_with(&entries, &part.condition()))
                    .await;
                let portal = transaction
                    .bind(&statement.map_err(unreadable)?, &[])
                    .await
                    .map_err(unreadable)?;
                use_walsender_search_path(&transaction, true)
                    .await
                    .map_err(unreadable)?;
                part.from = self.publish_snapshot(&transaction, &portal, part).await?;
                use_walsender_search_path(&transaction, false)
                    .await
                    .map_err(unreadable)?;
                if part.from.is_some() {
                    break;
                }
                self.publisher.flush().await?;
                self.clear_not_streamed(&part.stored).await?;
                if self.args.include_skipped && self.args.topic.is_none() {
                    self.undo_skips(part).await?;
                }
                self.keys.clear(); // the next table has its own keys
                at += 1;
                if taken.elapsed() > SNAPSHOT_TIME {
                    break;
                }
            }
        }
        self.run
            .finish(self.client, self.published(), self.expired())
            .await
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
            let mut rows = pin!(
                transaction
                    .query_portal_raw(portal, FETCH)
                    .await
                    .map_err(unreadable)?
            );
            let mut is_over = true;
            while let Some(row) = reading::next(&mut rows).await? {
                is_over = false;
                if next.is_some() {
                    continue; // discard the rest of the fetched batch
                }
                let until = *until.get_or_insert_with(|| {
                    Instant::now() + SNAPSHOT_TIME.max(began.elapsed() * 10)
                });
                let found = table.key_of(&row).unwrap_or_default();
                if key.as_ref().is_none_or(|key| key != found) {
                    // A key that is not valid UTF-8 cannot serve as a resume point.
                    if let Ok(text) = std::str::from_utf8(found) {
                        if key.is_some() && Instant::now() > until {
                            next = Some(text.to_owned());
                            continue;
                        }
                        self.keys
                            .push_back((self.publisher.rows(), text.to_owned()));
                    }
                    key = Some(found.to_vec());
                }
                let id = table.id_of(&row).unwrap_or_default();
                self.publisher.publish(table, &row).await?;
                if !self.args.selection.id_keys.is_empty() {
                    let text = |bytes| String::from_utf8_lossy(bytes).into_owned();
                    self.sent
                        .push((text(id), text(if part.keyless { &[] } else { found })));
                }
                if self.args.not_streamed {
                    self.clearing.sent(self.publisher.rows(), &row);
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
        self.progress.update(self.publisher.acknowledged());
        if self.saved.elapsed() < SAVE_INTERVAL {
            return Ok(());
        }
        self.clear_not_streamed(&part.stored).await?;
        let acknowledged = self.publisher.acknowledged();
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
            .extend(self.publisher.offsets().marks);
        let place = self.keys.front().map(|(_, key)| BackfillCursor {
            table: part.stored.name.clone(),
            keyless: part.keyless,
            at: Some(key.clone()),
        });
        self.run
            .save(
                self.client,
                place.as_ref(),
                self.published(),
                self.expired(),
            )
            .await
    }

    async fn clear_not_streamed(&mut self, table: &StoredTable) -> Result<()> {
        let acknowledged = self.publisher.acknowledged();
        self.clearing.clear(self.client, table, acknowledged).await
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
            ids.condition(self.client, table).await?
        );
        audit::undo_skips(self.client, self.slot, &table.name, &rows).await
    }

    fn report(&self, counts: &BackfillCounts) -> Result<()> {
        let published = self.published();
        let run = &self.run;
        let boundary = run.boundary.as_deref().unwrap_or("the beginning");
        let text = if self.args.json {
            let omitted = counts.omitted_json();
            let report = json!({ "backfill": run.id, "published": published, "expired_events": self.expired(), "boundary": run.boundary, "omitted": omitted });
            format!("{report}\n")
        } else {
            let omitted = counts.omitted_lines();
            let except = if omitted.is_empty() {
                ""
            } else {
                " except for the omitted rows"
            };
            format!(
                "published {} from the outbox with header {HEADER}: {}; this covers every selected event committed before {boundary}{except}, and the worker streams later ones\n{omitted}{}",
                counted(published, "event"),
                run.id,
                expired::line(self.expired())
            )
        };
        print(&text).map(drop)
    }
}
