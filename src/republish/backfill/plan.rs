//! Determines which rows a backfill publishes, and to which topics. It changes nothing.

use std::collections::BTreeSet;

use postgres_protocol::escape::escape_literal;
use tokio::time::Instant;
use tokio_postgres::Client;

use super::args::BackfillArgs;
use super::rollback::{self, Destination};
use super::{BackfillCounts, omission_with};
use crate::config::{Config, TableConfig};
use crate::core::outbox_config::NullKey;
use crate::core::{Diagnostic, Step, quote};
use crate::error::{Error, Result};
use crate::outbox::blanked;
use crate::outbox::reading::{self, READ_TABLE};
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::probe;
use crate::outbox::topics::topics_of_matching_rows;
use crate::output::note;
use crate::postgres::catalog::{descriptor::Descriptor, row_filters::RowFilters};
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::{CouldNot, Query, SqlSession};
use crate::state::context::Context;
use crate::state::rows::standing::Standing;
use crate::state::undelivered::not_streamed;

pub(crate) struct BackfillPlan {
    pub counts: BackfillCounts,
    pub(super) selected: Vec<TableSelection>,
    pub(super) destinations: Vec<Destination>,
    pub(super) now: Descriptor,
    /// The session that reads the rows.
    pub(super) reader: SqlSession,
}

impl BackfillPlan {
    /// Selects and counts the rows. Fails if they cannot be ordered, or converted to UTF-8.
    pub(crate) async fn read(ctx: &Context<'_>, args: &BackfillArgs) -> Result<Self> {
        let (config, client) = (ctx.config, ctx.client());
        let now = ctx.describe().await?;
        let mut selected = select(ctx, args, &now).await?;
        let mut reader = ctx.connect().await?;
        let snapshot = reading::snapshot_of(&mut reader.client, &config.tables).await?;
        for part in &mut selected {
            part.stored
                .check_order(config, &snapshot, &part.condition, |_| true)
                .await?;
        }
        snapshot.rollback().await.could_not(READ_TABLE)?;
        check_encoding(config, &mut selected).await?;
        ctx.disable_statement_timeout().await?;
        if args.include_dead_letters {
            require_rows(client, args, &selected).await?;
        }
        let counts = count(client, args, &selected).await?;
        let destinations = destinations(ctx, args, &selected).await?;
        Ok(BackfillPlan {
            counts,
            selected,
            destinations,
            now,
            reader,
        })
    }

    /// Returns the SQL condition for the rows of a table that are to be published.
    pub(crate) fn condition(&self, table: &TableConfig) -> Option<String> {
        let parts = self
            .selected
            .iter()
            .filter(|part| part.stored.name == table.name());
        parts
            .map(|part| format!("({})", part.condition))
            .reduce(|a, b| a + " OR " + &b)
    }

    /// Warns that the events can be out of order. Refuses `--not-streamed` and
    /// `--include-dead-letters` on a compacted topic.
    pub(crate) async fn check_rollback(&self, config: &Config, args: &BackfillArgs) -> Result<()> {
        // Only `repair` has `id_keys`, and it checks all its tables at once.
        if self.destinations.is_empty() || !args.selection.id_keys.is_empty() {
            return Ok(());
        }
        rollback::check(&config.kafka, &self.destinations, args.dry_run).await?;
        if args.topic.is_none() {
            rollback::warn_of_order("the republished events can");
        }
        Ok(())
    }
}

/// Returns the topics that a backfill with these arguments would publish to.
pub(crate) async fn topics(config: &Config, args: &BackfillArgs) -> Result<BTreeSet<String>> {
    let config = &args.selection.restrict(config)?;
    let ctx = &Context::open(config, &[], args.dry_run, args.wait).await?;
    let mut selected = select(ctx, args, &ctx.describe().await?).await?;
    check_encoding(config, &mut selected).await?;
    ctx.disable_statement_timeout().await?;
    let destinations = destinations(ctx, args, &selected).await?;
    Ok(destinations.into_iter().flat_map(|to| to.topics).collect())
}

/// Returns a destination for each table that has rows to publish.
async fn destinations(
    ctx: &Context<'_>,
    args: &BackfillArgs,
    selected: &[TableSelection],
) -> Result<Vec<Destination>> {
    let (client, mut destinations) = (ctx.client(), Vec::new());
    for TableSelection {
        stored,
        condition,
        keyless,
        ..
    } in selected
    {
        let StoredTable { topic, from, .. } = stored;
        if has_rows(client, stored, condition).await? {
            let release = if args.not_streamed {
                Some(not_streamed::release_step(&stored.name))
            } else {
                let name = quote::text(&stored.name);
                let leave = format!("leave the dead letters of {name} unpublished");
                args.include_dead_letters.then(|| Step::new(leave).lossy())
            };
            let is_guarded = !args.allow_rollback && !keyless;
            destinations.push(Destination {
                topics: topics_of_matching_rows(client, ctx.config, topic, from, condition).await?,
                release: release.filter(|_| is_guarded),
            });
        }
    }
    Ok(destinations)
}

/// Returns the rows of each outbox table that the command-line arguments select.
async fn select(
    ctx: &Context<'_>,
    args: &BackfillArgs,
    now: &Descriptor,
) -> Result<Vec<TableSelection>> {
    let client = ctx.client();
    let filters = RowFilters::of(client, ctx.config).await?;
    let mut selected = Vec::new();
    for table in &ctx.config.tables {
        let name = table.name();
        let oid = now.require_oid(&name)?;
        // An event with a NULL key can have been published only if `null_key` is `spread`.
        let has_keyless = table.null_key == NullKey::Spread;
        for keyless in [false].into_iter().chain(has_keyless.then_some(true)) {
            let mut stored = StoredTable::read(client, ctx.slot_name(), table, oid)
                .await?
                .with_row_filters(&filters);
            let StoredTable {
                id,
                key,
                is_delayed,
                standings,
                ..
            } = &stored;
            let mut selection = args.selection.condition(client, &stored).await?;
            probe(client, &stored, "", &selection).await?;
            if args.not_streamed {
                selection = match &standings.not_streamed {
                    Some(entries) => format!("{selection} AND EXISTS (SELECT {})", entries.of_row),
                    None => "false".into(),
                };
            }
            // A released row can have the id and the key of an event that `--not-streamed` or `repair` selects.
            if args.not_streamed || !args.selection.id_keys.is_empty() {
                let is_owed = standings.any("true", |standing| standing != Standing::Released);
                selection += &format!(" AND {is_owed}");
            }
            if args.not_streamed && args.selection.id.is_empty() {
                selection = without_blanked(ctx, table, &stored, selection).await?;
            }
            let has_key = format!("{key} IS {}NULL", if keyless { "" } else { "NOT " });
            let is_due = standings.any("true", |standing| omission_with(args, standing).is_none());
            // An event with a NULL id can never have been published.
            let condition = format!(
                "{id} IS NOT NULL AND {has_key} AND {selection} AND NOT {is_delayed} AND {is_due}"
            );
            if has_keyless {
                selection += &format!(" AND {has_key}");
            }
            if keyless {
                // These events have no order, so their ids track the progress.
                (stored.key, stored.key_at) = (id.clone(), stored.id_at);
                stored.sequence = None;
            }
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

/// Narrows the condition for never streamed rows to those that no UPDATE can have blanked. A recovery leaves
/// blanked rows among them, and `status` advises this backfill.
async fn without_blanked(
    ctx: &Context<'_>,
    settings: &TableConfig,
    table: &StoredTable,
    selection: String,
) -> Result<String> {
    let (client, is_blank) = (ctx.client(), blanked::is_blank(&table.standings.event));
    if !blanked::is_possible(client, ctx.slot_name(), settings, table, Instant::now()).await? {
        return Ok(selection);
    }
    ctx.disable_statement_timeout().await?;
    if has_rows(client, table, &format!("{selection} AND {is_blank}")).await? {
        let left_out = Diagnostic::new(format!("leaving out the rows with a blank payload, because rows of table {} get updated", table.name))
            .with_hint("to publish one that was committed blank, add its --id, which `outbox-tailer unverified` lists")
            .with_step(not_streamed::release_step(&table.name));
        note(&format!("note: {left_out}"));
    }
    Ok(format!("{selection} AND NOT {is_blank}"))
}

/// Fails with a usage error if an `--id` selects no row, as after `prune` has deleted that of a dead letter.
async fn require_rows(
    client: &Client,
    args: &BackfillArgs,
    selected: &[TableSelection],
) -> Result<()> {
    let mut found = BTreeSet::new();
    for TableSelection {
        stored, selection, ..
    } in selected
    {
        if has_rows(client, stored, selection).await? {
            found.extend(args.selection.matched(client, stored, selection).await?);
        }
    }
    let absent =
        (args.selection.values()).filter(|value| value.0 == "id" && !found.contains(value));
    let absent = Vec::from_iter(absent.map(|(_, id)| quote::value(&id)));
    if absent.is_empty() {
        return Ok(());
    }
    let message = format!("no selected row has the id {}", absent.join(" or "));
    Err(Error::usage(message)
        .because("backfill reads the outbox table, and neither dead letters nor their kept copies")
        .with_hint("if the row was deleted, let the application write the event again"))
}

async fn has_rows(client: &Client, table: &StoredTable, condition: &str) -> Result<bool> {
    let from = &table.from;
    let sql = format!("SELECT EXISTS (SELECT FROM {from} WHERE {condition})");
    client.one(READ_TABLE, &sql, &[]).await
}

/// Rejects selected rows that the server cannot convert to UTF-8. Rows that an operator has skipped
/// are excluded instead, because the worker never published them either.
async fn check_encoding(config: &Config, selected: &mut [TableSelection]) -> Result<()> {
    let Some(encoding) = Utf8Converter::of(&config.postgres).await? else {
        return Ok(());
    };
    for TableSelection {
        stored, condition, ..
    } in selected
    {
        for event in stored
            .find_unconvertible(config, &encoding, condition)
            .await?
        {
            if event.withheld(stored).is_none() {
                return Err(event
                    .refusal(&stored.name)
                    .with_hint("correct the row, or exclude it from the backfill's selection"));
            }
            stored.exclude(event);
        }
    }
    Ok(())
}

/// The selected rows of one table: either those with a key, or those with a NULL key, which are
/// published last.
pub(super) struct TableSelection {
    pub stored: StoredTable,
    /// The rows that the arguments select, including those that are omitted.
    selection: String,
    pub condition: String,
    pub keyless: bool,
    /// The key to resume from, or the event id for rows without a key.
    pub from: Option<String>,
}

impl TableSelection {
    /// Restricts a condition to the rows that an interrupted run has not published yet.
    pub(super) fn remaining(&self, condition: &str) -> String {
        let key = &self.stored.key;
        match &self.from {
            None => condition.to_owned(),
            Some(from) => format!("{condition} AND {key} >= {}", escape_literal(from)),
        }
    }
}

pub(super) async fn count(
    client: &Client,
    args: &BackfillArgs,
    selected: &[TableSelection],
) -> Result<BackfillCounts> {
    let mut counts = BackfillCounts::new();
    for part in selected {
        counts
            .add(client, &part.stored, &part.remaining(&part.selection), args)
            .await?;
    }
    Ok(counts)
}
