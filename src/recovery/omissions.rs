//! The operator's choices for events that might have been published before their topic lost them.

use std::fmt::Write as _;
use std::time::SystemTime;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Transaction;

use crate::config::TableConfig;
use crate::core::outbox_config::Time;
use crate::core::{Step, quote};
use crate::error::{Error, Result};
use crate::outbox::reading::{self, READ_TABLE};
use crate::outbox::{records::Digest, rows::StoredTable};
use crate::postgres::Query;
use crate::state::undelivered::not_streamed;

// A doc comment here would become part of `--help`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct UnprovenOptions {
    /// Also publish old events that might already have been published, at the risk of duplicates, and payloads
    /// that might have been blanked
    #[arg(long, hide_short_help = true)]
    pub repeat_unproven: bool,
    /// Leave such events unpublished, and record them for `backfill --not-streamed`
    #[arg(long, hide_short_help = true, conflicts_with = "repeat_unproven")]
    pub omit_unproven: bool,
    /// Publish only the missing events from this time or number on; earlier ones count as delivered if
    /// their records might have expired, and are otherwise recorded for `backfill --not-streamed`
    #[arg(long, hide_short_help = true, value_name = "VALUE")]
    pub since: Option<String>,
    /// Column that --since refers to [default: the timestamp column, or else the order column]
    #[arg(long, hide_short_help = true, value_name = "NAME", requires = "since")]
    pub since_column: Option<String>,
}

/// Returns the steps to publish or omit events that might have expired.
pub(super) fn choices(may_be_compacted: bool) -> [Step; 2] {
    let omit = "to leave them unpublished and listed in outbox_tailer.not_streamed until you have examined them, add --omit-unproven";
    let steps = match may_be_compacted {
        true => [
            omit.to_owned(),
            "or, only if they are new, because an old event would roll its key back in a compacted topic, add --repeat-unproven".to_owned(),
        ],
        false => [
            "to publish all such events at the risk of duplicates, add --repeat-unproven".to_owned(),
            format!("or, {omit}"),
        ],
    };
    steps.map(|text| Step::new(text).lossy())
}

/// Returns the steps for events whose order column might contradict their commit order.
pub(super) fn order_choices() -> [Step; 2] {
    [
        "if a key was created again, or if in doubt, add --omit-unproven to leave the events unpublished and listed in outbox_tailer.not_streamed, and afterwards have the application emit the current state of their keys again, above their highest revisions so far (verify names the keys)",
        "or, if their transactions merely overlapped or used a savepoint, or consumers tolerate revision order, add --repeat-unproven, with which an old event would be repeated and roll its key back",
    ]
    .map(|text| Step::new(text).lossy())
}

/// Returns the steps for events whose payload might have been blanked.
pub(super) fn blank_choices() -> [Step; 3] {
    [
        Step::new("if an UPDATE has blanked them, stop what does that, restore their payloads, and run this command again"),
        Step::new("or, to leave them unpublished and listed in outbox_tailer.not_streamed, add --omit-unproven").lossy(),
        Step::new("or, only if they were committed with a blank payload, add --repeat-unproven").lossy(),
    ]
}

/// A value for `--since` that precedes every transaction of the gap, if a watermark provides one.
pub(super) struct SafeBound(Option<String>);

impl SafeBound {
    pub(super) async fn new(client: &impl Query, time: Option<SystemTime>) -> Result<Self> {
        let sql = "SELECT to_char($1::timestamptz AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI') || 'Z'";
        Ok(SafeBound(client.one("format a time", sql, &[&time]).await?))
    }

    /// Returns the step that precedes the [`choices`] for events that might have expired.
    pub(super) fn step(&self) -> Step {
        match &self.0 {
            Some(time) => Step::new(format!(
                "to publish only the recent ones, name a column with the time of the insert in --since-column, and add {}",
                quote::option("--since", time)
            ))
            .giving_up("misses no transaction that took less than an hour, but repeats the events since then whose records are gone"),
            None => Step::new("to publish only those from a time or number on, add --since with a value from before any transaction of the gap began")
                .giving_up("counts the earlier events as delivered"),
        }
    }
}

impl UnprovenOptions {
    /// Returns the SQL condition for the rows that precede `--since`, if that is set. Fails if the
    /// table has no such column, or its type does not accept the value.
    pub(super) async fn precedes_bound(
        &self,
        client: &impl Query,
        settings: &TableConfig,
        table: &StoredTable,
    ) -> Result<Option<String>> {
        let Some(since) = &self.since else {
            return Ok(None);
        };
        let unusable = || Error::usage(format!("cannot apply --since to table {}", table.name));
        let Some(column) = (self.since_column.as_ref()).or(default_column(settings, table)) else {
            return Err(unusable()
                .because("no timestamp column is configured, and no column orders the events of all keys")
                .with_hint("name the column with --since-column"));
        };
        let condition = format!("{} < {}", reading::column(column), escape_literal(since));
        let probe = format!("SELECT FROM {} WHERE {condition} LIMIT 0", table.from);
        match client.script(READ_TABLE, &probe).await {
            // PostgreSQL would silently ignore the zone.
            Ok(())
                if has_time_zone(since) && has_type(client, table, column, "timestamp").await? =>
            {
                Err(unusable()
                    .because(format!("column {} has no time zone", quote::value(column)))
                    .with_hint("omit the zone, and give the time as the column stores it"))
            }
            Ok(()) => Ok(Some(condition)),
            Err(e) if e.sqlstate().is_some_and(is_invalid_comparison) => {
                let why = e.diagnostic().detail().unwrap_or_default().to_owned();
                let (column, since) = (quote::value(column), quote::value(since));
                Err(unusable()
                    .because(format!("column {column} cannot be compared with {since}"))
                    .because(why)
                    .with_hint("correct the value, or name another column with --since-column"))
            }
            Err(e) => Err(e),
        }
    }

    /// Warns if `--since` is a time after `safe`. Call it once [`Self::precedes_bound`] has accepted the value.
    pub(super) async fn warn_if_late(
        &self,
        client: &impl Query,
        settings: &TableConfig,
        table: &StoredTable,
        safe: &SafeBound,
    ) -> Result<()> {
        let column = (self.since_column.as_ref()).or(default_column(settings, table));
        let (Some(since), Some(safe), Some(column)) = (&self.since, &safe.0, column) else {
            return Ok(());
        };
        let is_later = "SELECT $1::text::timestamptz > $2::text::timestamptz";
        if has_type(client, table, column, "timestamptz, timestamp, date").await?
            && client.one(READ_TABLE, is_later, &[since, safe]).await?
        {
            tracing::warn!(
                "--since is later than {safe}, the last time that is known to be safe for table {}: if a transaction began before {} and committed during the gap, its events can count as delivered, and prune then deletes them",
                table.name,
                quote::value(since)
            );
        }
        Ok(())
    }
}

/// Returns whether a zone or an offset follows the time of day.
fn has_time_zone(timestamp: &str) -> bool {
    let (_, rest) = timestamp.split_once(':').unwrap_or_default();
    rest.contains(|c: char| c.is_alphabetic() || c == '+' || c == '-')
}

/// Returns whether a column has one of the comma-separated `types`, or a domain over one.
async fn has_type(
    client: &impl Query,
    table: &StoredTable,
    column: &str,
    types: &str,
) -> Result<bool> {
    let sql = format!(
        "SELECT pg_typeof(coalesce((SELECT {} FROM {} LIMIT 0), NULL)) = ANY ('{{{types}}}'::regtype[])",
        reading::column(column),
        table.from
    );
    client.one(READ_TABLE, &sql, &[]).await
}

/// Returns whether an SQLSTATE is a data exception, or reports an undefined column or operator.
fn is_invalid_comparison(code: &str) -> bool {
    code.starts_with("22") || ["42703", "42883"].contains(&code)
}

/// Returns a column that increases over all keys, which a revision number does not.
fn default_column<'a>(settings: &TableConfig, table: &'a StoredTable) -> Option<&'a String> {
    if let Time::Column(column, _) = &settings.timestamp {
        let mut names = table.columns.iter().map(|column| &column.name);
        return names.find(|name| column.0.contains(name));
    }
    match table.order_source.columns() {
        [column] if !table.order_source.is_revision() => Some(column),
        _ => None,
    }
}

/// Records the rows of these events as not streamed, so that `prune` keeps them.
pub(super) async fn record(
    transaction: &Transaction<'_>,
    slot: &str,
    tables: &[StoredTable],
    events: &[Digest],
) -> Result<()> {
    if events.is_empty() {
        return Ok(());
    }
    let mut hex = String::new();
    for event in events {
        let _ = write!(hex, "{:032x}", u128::from_be_bytes(*event));
    }
    let digests = format!(
        "SELECT substr(decode('{hex}', 'hex'), n, 16) FROM generate_series(1, {}, 16) n",
        events.len() * 16
    );
    for table in tables {
        let event = &table.standings.event;
        let rows = format!(
            "SELECT {} FROM {} WHERE {} IS NOT NULL AND {} IN ({digests})",
            not_streamed::entry(event),
            table.from,
            event.id,
            event.digest()
        );
        not_streamed::record(transaction, slot, &rows).await?;
    }
    Ok(())
}
