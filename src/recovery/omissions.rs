//! The operator's choices for events that might have been published before their topic lost them.

use std::fmt::Write as _;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Transaction;

use crate::config::TableConfig;
use crate::core::event::Time;
use crate::core::quote;
use crate::error::{Error, Result};
use crate::outbox::reading::{self, READ_TABLE};
use crate::outbox::{records::Digest, rows::StoredTable};
use crate::postgres::Query;
use crate::state::not_streamed;

// A doc comment here would become part of `--help`.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct UnprovenOptions {
    /// Also publish old events that might already have been published, at the risk of duplicates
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

/// The hint for events that an operator can only publish or omit.
pub(super) const CHOICES: &str = "to publish all such events at the risk of duplicates, add --repeat-unproven; or, to leave them unpublished and listed in outbox_tailer.not_streamed until you have examined them, add --omit-unproven";

/// The hint that precedes [`CHOICES`] for events that might have expired.
pub(super) const BOUND_CHOICE: &str = "to publish only those from a time or number on, add --since";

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
            Ok(()) if has_time_zone(since) && is_local_time(client, table, column).await? => {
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
}

/// Returns whether a zone or an offset follows the time of day.
fn has_time_zone(timestamp: &str) -> bool {
    let (_, rest) = timestamp.split_once(':').unwrap_or_default();
    rest.contains(|c: char| c.is_alphabetic() || c == '+' || c == '-')
}

/// Returns whether a column is a timestamp without a time zone, or a domain over one.
async fn is_local_time(client: &impl Query, table: &StoredTable, column: &str) -> Result<bool> {
    let sql = format!(
        "SELECT pg_typeof(coalesce((SELECT {} FROM {} LIMIT 0), NULL)) = 'timestamp'::regtype",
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
