//! Reports what orders the stored events of each key, and whether the rows contradict it.

use std::time::{Duration, Instant};

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Client;

use super::finding::error_text;
use super::grants::{Purpose, RolePrivileges, TO_CHECK_ORDER};
use super::kinds::{Note, Warning};
use super::server::Server;
use crate::config::{TableConfig, qualified};
use crate::core::{Diagnostic, Step};
use crate::error::{Error, Result};
use crate::outbox::order::{EventOrder, order_of};
use crate::outbox::order_sequence::OrderSequence;
use crate::outbox::reading::{self, READ_TABLE};
use crate::postgres::{Query, catalog::descriptor::Descriptor, page_ranges::PageRanges};

/// The time after which no further table is read, and the timeout of each statement.
const TIME_LIMIT: Duration = Duration::from_secs(5);

/// Returns the names of the tables in which no column reliably orders the events.
pub(super) async fn check(
    server: &Server,
    now: &Descriptor,
    purpose: Purpose,
) -> Result<Vec<String>> {
    let mut unordered = Vec::new();
    if !matches!(purpose, Purpose::Recover | Purpose::Run | Purpose::Init) {
        return Ok(unordered);
    }
    let mut comparison = Comparison {
        server,
        time_left: TIME_LIMIT,
        unreadable: Vec::new(),
        failed: Vec::new(),
    };
    for (table, oid) in server
        .tables(now)
        .into_iter()
        .filter(|(table, _)| table.has_key())
    {
        let Ok(mut order) = order_of(&server.sql.client, table, oid).await else {
            continue; // another check reports a missing column
        };
        let mut caution = None;
        if let Some(sequence) = order.sequence()
            && comparison.is_exceeded(table, oid, &sequence).await?
        {
            caution = Some(sequence.caution());
            order = EventOrder::ExceededSequence(sequence);
        }
        let is_exceeded = caution.is_some();
        let is_unknown =
            is_exceeded || matches!(order, EventOrder::Unknown | EventOrder::Unreliable(..));
        let is_for_recover = purpose == Purpose::Recover;
        unordered.extend(is_unknown.then(|| table.name()));
        if is_for_recover || is_unknown || order == EventOrder::CommitTimes {
            let found = Diagnostic::new(format!("table {}: {order}", table.name()))
                .with_hint(
                    "set `order` in [[outbox]] to a column that increases with each event of a key",
                )
                .with_steps(caution);
            let is_warning = is_exceeded || (is_for_recover && is_unknown);
            let needed = "a way to sort the stored events of each key, for `outbox-tailer recover`";
            server
                .findings
                .explain(Warning::Order.note_if(!is_warning), &found, needed);
        }
    }
    comparison.note_unchecked(purpose).await?;
    Ok(unordered)
}

/// Compares order columns with their sequences, and collects those that it cannot compare.
struct Comparison<'a> {
    server: &'a Server,
    time_left: Duration,
    /// The tables whose sequence the role may not read.
    unreadable: Vec<(String, OrderSequence)>,
    failed: Vec<(String, Error)>,
}

impl Comparison<'_> {
    async fn is_exceeded(
        &mut self,
        table: &TableConfig,
        oid: u32,
        sequence: &OrderSequence,
    ) -> Result<bool> {
        let client = &self.server.sql.client;
        // A role that cannot read the rows never publishes them.
        let may_read = format!("has_table_privilege({oid}::oid, 'SELECT') IS TRUE");
        if !self.server.is_true(&may_read).await? {
            return Ok(false);
        }
        if self.time_left.is_zero() {
            let timed_out = Error::transient("the time limit was reached");
            self.failed.push((table.name(), timed_out));
            return Ok(false);
        }
        let began = Instant::now();
        let limit = TIME_LIMIT.as_millis();
        let begin = format!("BEGIN; SET LOCAL statement_timeout = {limit}");
        client.script(READ_TABLE, &begin).await?;
        let found = sample(client, table, oid, sequence).await;
        client.script(READ_TABLE, "ROLLBACK").await?;
        self.time_left = self.time_left.saturating_sub(began.elapsed());
        match found {
            Ok(Some(is_exceeded)) => return Ok(is_exceeded),
            Ok(None) => self.unreadable.push((table.name(), sequence.clone())),
            Err(e) => self.failed.push((table.name(), e)),
        }
        Ok(false)
    }

    async fn note_unchecked(self, purpose: Purpose) -> Result<()> {
        let server = self.server;
        let and_more = |table: &str, more: usize| match more {
            0 => table.to_owned(),
            _ => format!("{table} and {more} more"),
        };
        if let [(table, sequence), more @ ..] = &self.unreadable[..] {
            let role = RolePrivileges::new(server, purpose, None);
            let sequences = Vec::from_iter(self.unreadable.iter().map(|(_, it)| it.oid));
            let grants = role.grants(&role.lacked_on_sequences(&sequences).await?);
            let found = sequence.unreadable(&and_more(table, more.len()));
            server.report(
                Note::OrderUnchecked,
                found,
                TO_CHECK_ORDER,
                Step::sql(&grants),
            );
        }
        if let [(table, error), more @ ..] = &self.failed[..] {
            let found = format!(
                "the order column of table {} was not compared with its sequence: {}",
                and_more(table, more.len()),
                error_text(error)
            );
            let see = "docs/recovery.md#the-application-assigns-the-ids";
            server.report(Note::OrderUnchecked, found, TO_CHECK_ORDER, see);
        }
        Ok(())
    }
}

/// Returns whether the highest value exceeds the sequence, or `None` if the role may not read that.
/// Without an index, it reads only the first and the last pages.
async fn sample(
    client: &Client,
    table: &TableConfig,
    oid: u32,
    sequence: &OrderSequence,
) -> Result<Option<bool>> {
    let Some(is_exceeded) = sequence.is_exceeded_sql(client).await? else {
        return Ok(None);
    };
    let has_index = "SELECT EXISTS (SELECT FROM pg_index i JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = i.indkey[0]
                       WHERE i.indrelid = $1 AND a.attname::text = $2 AND i.indisvalid AND i.indpred IS NULL
                         AND pg_index_column_has_property(i.indexrelid, 1, 'orderable'))";
    let mut parts = vec!["true".to_owned()];
    if !client
        .one::<bool>(READ_TABLE, has_index, &[&oid, &sequence.column])
        .await?
    {
        parts = PageRanges::read(client, oid).await?.conditions;
        // The last range can be almost empty, so the one before it is read too.
        parts.drain(1..parts.len().saturating_sub(2).max(1));
    }
    let (from, column) = (qualified(table), reading::column(&sequence.column));
    let highest = |part: &String| format!("SELECT max({column}) FROM {from} r WHERE {part}");
    let sql = format!(
        "SELECT bool_or({is_exceeded}) IS TRUE FROM ({}) r ({})",
        Vec::from_iter(parts.iter().map(highest)).join(" UNION ALL "),
        escape_identifier(&sequence.column)
    );
    client.one(READ_TABLE, &sql, &[]).await.map(Some)
}
