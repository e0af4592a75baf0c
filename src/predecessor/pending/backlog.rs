//! Finds the undelivered rows that a poller will not deliver soon.
//!
//! A cutover would hold every new event until they are delivered, and a command that publishes stored
//! rows would publish them too late or too early. Pollers retry, so a row counts only if it is still
//! undelivered after a watch.
//!
//! # Which rows are watched
//!
//! - A row that is older than a delivered one. A serial column decides that, or else the time at which the row was
//!   written.
//! - A row that was written over an hour ago, or over a day ago if that time has no zone. The time comes from
//!   `timestamp_column`, or from a column such as `created_at`.
//! - A row with several counted attempts, or with a value in a column that is NULL in all delivered rows, such as
//!   `abandoned_at`.
//! - A row with a time in the future, in a column in which no delivered row has one. The end of a lease or an
//!   expiry does not count.
//!
//! A row that the poller has given up without any of these signs counts as pending. `cutover` then waits for it,
//! and says so.

use std::collections::BTreeSet;
use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use postgres_types::Type;
use tokio::time::{Instant, sleep};
use tokio_postgres::{Client, error::SqlState};

use crate::config::{Config, TableConfig, qualified};
use crate::core::quote;
use crate::core::{Diagnostic, Step, convert::Column, outbox_config::OnPoison, plural::counted};
use crate::error::Result;
use crate::outbox::reading::{self, READ_TABLE};
use crate::output::{ProgressMeter, Waiter};
use crate::postgres::catalog::creation_time::{creation_time, old_age};
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::catalog::{columns::read_columns, row_filters::RowFilters, table_sample};
use crate::postgres::{self, Query};
use crate::predecessor::columns::{ATTEMPTS, CREATED, DELIVERED, LIMIT, has_type, is_integer};
use crate::state::rows::ownership::POLLERS_COLUMN;

/// A bounded read gives up a scan of the whole table after this time, and reads [`PAGES`] instead.
const SCAN_TIME: &str = "2s";
const PAGES: i64 = 10_000;
/// The longest watch of a bounded read.
const WATCH_TIME: Duration = Duration::from_secs(10);
/// The most ids that a printed condition lists.
const IDS_SHOWN: usize = 20;
/// The number of delivered rows that show which columns are always NULL in those.
const DELIVERED_MIN: usize = 20;

/// What a command knows about the poller.
#[derive(Clone, Copy)]
pub(crate) enum Poller {
    /// The watch ends once it has delivered none of the watched rows for this long.
    Running(Duration),
    /// Its pending rows are expected to stay. Only those that were already old at this time, in
    /// milliseconds since 1970, count as passed over.
    Stopped(Option<i64>),
}

/// Describes a table's rows with SQL conditions on the alias `r`.
pub(crate) struct BacklogRequest<'a> {
    pub table: &'a TableConfig,
    pub is_delivered: String,
    pub is_undelivered: String,
    /// Selects undelivered rows that are watched whatever their age.
    pub is_suspect: String,
    pub poller: Poller,
}

/// The undelivered rows of one table.
#[derive(Clone, Default)]
pub(crate) struct Backlog {
    pub(crate) rows: usize,
    /// The ids of those that are old, older than a delivered row, or show signs of failed attempts.
    pub(crate) passed_over: Vec<String>,
    /// The ids of those with a time in the future, which no delivered row has in that column.
    pub(crate) due_later: Vec<String>,
    /// Whether only some pages were read.
    pub(crate) is_partial: bool,
    /// The SQL of the id, if that selects exactly these rows among those of all tables.
    unique_id: Option<String>,
}

/// The query for a [`Backlog`].
struct BacklogQuery {
    /// It ends with the table's alias.
    select: String,
    condition: String,
    /// The TABLESAMPLE clause for a scan that takes too long. It is empty if all rows must be read.
    fallback: String,
    is_partial: bool,
    unique_id: Option<String>,
}

impl BacklogRequest<'_> {
    /// Reads all undelivered rows. It counts those that remain after the watch, because its callers sample the
    /// delivered rows afterwards.
    pub(crate) async fn read_all(&self, config: &Config, client: &Client) -> Result<Backlog> {
        let query = self.query(config, client, String::new()).await?;
        let (_, backlog) = self.watch(client, query, Duration::MAX).await?;
        Ok(backlog)
    }

    /// Reads all undelivered rows if that is quick, and otherwise some from all parts of the table.
    pub(crate) async fn read_bounded(&self, config: &Config) -> Result<Backlog> {
        let session = postgres::connect(&config.postgres).await?;
        let client = &session.client;
        client.script(READ_TABLE, "SET jit = off").await?;
        let pages = table_sample::clause(client, self.table, PAGES).await?;
        let query = self.query(config, client, pages).await?;
        // The delivered rows were sampled before, so those that the poller delivers meanwhile still count.
        let (rows, backlog) = self.watch(client, query, WATCH_TIME).await?;
        Ok(Backlog { rows, ..backlog })
    }

    /// Learns from the delivered rows in `pages` which undelivered ones should be watched.
    async fn query(&self, config: &Config, client: &Client, pages: String) -> Result<BacklogQuery> {
        let name = qualified(self.table);
        let sql = "SELECT $1::text::regclass::oid,
                          (SELECT attname::text FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
                           WHERE attrelid = $1::text::regclass AND NOT attisdropped
                             AND (attidentity <> '' OR pg_get_expr(adbin, adrelid) LIKE 'nextval(%') ORDER BY attnum LIMIT 1)";
        let (oid, serial): (u32, Option<String>) = client.one(READ_TABLE, sql, &[&name]).await?;
        let filter = RowFilters::of(client, config).await?.condition(oid);
        let mut columns = read_columns(client, self.table).await?;
        let due_times = columns.iter().filter(|column| may_be_due_time(column));
        let is_future = |column: &Column| format!("{} > now()", reading::column(&column.name));
        let futures = Vec::from_iter(due_times.map(is_future));
        columns.retain(|column| !DELIVERED.include(&column.name));
        let created = creation_time(&columns, &self.table.timestamp, POLLERS_COLUMN);
        let order = serial.as_ref().or(created.map(|column| &column.name));
        let order = order.map_or("NULL::bigint".to_owned(), |name| reading::column(name));

        let are_usual = futures.iter().map(|is| format!("bool_or({is}) IS TRUE"));
        let sql = format!(
            "SELECT max({order})::text, ARRAY[{}]::boolean[] FROM {name} r {pages} WHERE ({}) AND {filter}",
            Vec::from_iter(are_usual).join(", "),
            self.is_delivered
        );
        let (newest, are_usual): (Option<String>, Vec<bool>) =
            client.one(READ_TABLE, &sql, &[]).await?;
        let unusual = futures
            .into_iter()
            .zip(are_usual)
            .filter(|(_, is_usual)| !is_usual);
        let is_due_later = any(unusual.map(|(is_future, _)| is_future));

        let (newest, last_run) = match self.poller {
            Poller::Running(_) => (newest, Some("now()".to_owned())),
            Poller::Stopped(ms) => (None, ms.map(|ms| format!("to_timestamp({})", ms / 1000))),
        };
        let is_overtaken = newest.map(|newest| format!("{order} < {}", escape_literal(&newest)));
        let is_old = created.zip(last_run).map(|(column, last_run)| {
            let (time, age) = (reading::column(&column.name), old_age(column));
            format!("{time} < {last_run} - interval '{age}'")
        });
        let mut signs = vec![self.is_suspect.clone()];
        signs.extend(is_overtaken.into_iter().chain(is_old));
        if let Poller::Running(_) = self.poller {
            signs.extend(self.signs_of_failure(client, &columns, &pages).await?);
        }
        let is_suspect = any(signs.into_iter());

        let event = EventSql::read(client, self.table, oid).await?;
        let ids = |which: &str| {
            format!(
                "coalesce(array_agg({}) FILTER (WHERE {which}), '{{}}')",
                output(&event.id)
            )
        };
        Ok(BacklogQuery {
            select: format!(
                "SELECT count(*), {}, {} FROM {name} r",
                ids(&format!("{is_suspect} AND NOT {is_due_later}")),
                ids(&is_due_later)
            ),
            condition: format!("({}) AND {filter}", self.is_undelivered),
            fallback: pages,
            is_partial: false,
            unique_id: (event.is_id_unique && config.tables.len() == 1).then_some(event.id),
        })
    }

    /// Returns the conditions that suggest that a poller has failed at a row: it has counted several
    /// attempts, or set a column that is NULL in every delivered row in `pages`.
    async fn signs_of_failure(
        &self,
        client: &Client,
        columns: &[Column],
        pages: &str,
    ) -> Result<Vec<String>> {
        let optional = columns.iter().filter(|column| column.optional);
        let mut signs = Vec::from_iter(
            optional.map(|column| format!("{} IS NOT NULL", reading::column(&column.name))),
        );
        let are_unusual = (signs.iter())
            .map(|sign| format!("count(*) >= {DELIVERED_MIN} AND NOT bool_or({sign})"));
        let sql = format!(
            "SELECT ARRAY[{}]::boolean[], count(*) FROM {} r {pages} WHERE {}",
            Vec::from_iter(are_unusual).join(", "),
            qualified(self.table),
            self.is_delivered
        );
        let (are_unusual, _): (Vec<bool>, i64) = client.one(READ_TABLE, &sql, &[]).await?;
        let mut are_unusual = are_unusual.into_iter();
        signs.retain(|_| are_unusual.next() == Some(true));
        let counters = (columns.iter()).filter(|it| is_integer(it) && ATTEMPTS.include(&it.name));
        signs.extend(counters.map(|column| format!("{} > 1", reading::column(&column.name))));
        Ok(signs)
    }

    /// Runs the query until the poller delivers none of its suspects any more. If it still does at
    /// `limit`, they are merely pending.
    /// Returns the number of undelivered rows before the watch, and the backlog after it.
    async fn watch(
        &self,
        client: &Client,
        mut query: BacklogQuery,
        limit: Duration,
    ) -> Result<(usize, Backlog)> {
        let mut began = Instant::now();
        let mut backlog = query.run(client).await?;
        let rows_before = backlog.rows;
        let Poller::Running(quiet) = self.poller else {
            return Ok((rows_before, backlog));
        };
        let (mut watch, mut idle) = (Waiter::new(limit), Waiter::new(quiet));
        let all = backlog.stuck() as u64;
        let mut progress = ProgressMeter::new("events delivered by the pollers", Some(all));
        while backlog.stuck() > 0 && !idle.has_timed_out() {
            if watch.has_timed_out() {
                (backlog.passed_over, backlog.due_later) = (Vec::new(), Vec::new());
                break;
            }
            if watch.needs_note(Duration::from_secs(1)) {
                let (events, seconds) =
                    (counted(backlog.stuck(), "pending event"), quiet.as_secs());
                watch.note_once("", || format!("watching {events}, which the poller might have passed over, until it delivers none for {seconds} s"));
            }
            sleep(pause_after(began.elapsed()).min(quiet)).await;
            began = Instant::now();
            let later = query.run(client).await?.among(&backlog);
            if later.stuck() < backlog.stuck() {
                idle = Waiter::new(quiet);
                progress.update(all - later.stuck() as u64);
            }
            backlog = later;
        }
        Ok((rows_before, backlog))
    }
}

/// Returns the pause before the pending rows are counted again. Without an index, each count scans the
/// whole table, so the pause grows with the time that it `took`.
pub(crate) fn pause_after(took: Duration) -> Duration {
    (took * 10).clamp(Duration::from_millis(200), Duration::from_secs(10))
}

impl BacklogQuery {
    async fn run(&mut self, client: &Client) -> Result<Backlog> {
        if self.fallback.is_empty() || self.is_partial {
            return self.read(client).await;
        }
        let limit = format!("SET statement_timeout = '{SCAN_TIME}'");
        client.script(READ_TABLE, &limit).await?;
        let whole = self.read(client).await;
        client.script(READ_TABLE, "RESET statement_timeout").await?;
        match whole {
            Err(e) if e.sqlstate() == Some(SqlState::QUERY_CANCELED.code()) => {
                self.is_partial = true;
                self.read(client).await
            }
            whole => whole,
        }
    }

    async fn read(&self, client: &Client) -> Result<Backlog> {
        let pages = if self.is_partial { &*self.fallback } else { "" };
        let sql = format!("{} {pages} WHERE {}", self.select, self.condition);
        let (rows, passed_over, due_later): (i64, _, _) = client.one(READ_TABLE, &sql, &[]).await?;
        Ok(Backlog {
            rows: rows as usize,
            passed_over,
            due_later,
            is_partial: self.is_partial,
            unique_id: self.unique_id.clone(),
        })
    }
}

impl Backlog {
    /// Returns the number of rows that the poller will not deliver soon.
    pub(crate) fn stuck(&self) -> usize {
        self.passed_over.len() + self.due_later.len()
    }

    fn stuck_ids(&self) -> impl Iterator<Item = &String> {
        self.passed_over.iter().chain(&self.due_later)
    }

    /// Takes the rows that were not stuck in `earlier` for pending, because they were not watched.
    fn among(mut self, earlier: &Backlog) -> Self {
        let watched = BTreeSet::from_iter(earlier.stuck_ids());
        self.passed_over.retain(|id| watched.contains(id));
        self.due_later.retain(|id| watched.contains(id));
        self
    }

    /// Returns the SQL condition for the stuck rows, if a short list of ids selects them all.
    pub(crate) fn stuck_condition(&self) -> Option<String> {
        let is_short = self.stuck() <= IDS_SHOWN && !self.is_partial;
        let id = self.unique_id.as_ref().filter(|_| is_short)?;
        let ids = Vec::from_iter(self.stuck_ids().map(|id| quote::literal(id)));
        Some(format!("{id} IN ({})", ids.join(", ")))
    }

    /// Describes the rows that the poller will not deliver soon, if there are any. `command` takes over.
    pub(crate) fn finding(&self, table: &TableConfig, command: &str) -> Option<Diagnostic> {
        let classes = [
            (&self.passed_over, "that the poller has passed over"),
            (&self.due_later, "with a due time in the future"),
        ];
        let classes = Vec::from_iter(classes.iter().filter_map(|(ids, class)| {
            let (events, id) = (
                counted(ids.len(), "pending event"),
                quote::value(ids.first()?),
            );
            Some(format!("{events} {class}, such as event {id}"))
        }));
        if classes.is_empty() {
            return None;
        }
        let name = table.name();
        let at_least = if self.is_partial { " at least" } else { "" };
        let fact = format!(
            "table {} has{at_least} {}",
            quote::text(&name),
            classes.join(", and ")
        );
        let option = match self.stuck_condition() {
            Some(condition) => quote::option("--leave-unpublished", condition),
            None => "--leave-unpublished and an SQL condition that selects them".to_owned(),
        };
        let leave =
            format!("or, to keep such rows and not publish them, run {command} with {option}");
        let mut finding = Diagnostic::new(fact)
            .with_hint("let the poller deliver them")
            .with_step(Step::new(leave).lossy());
        if !self.due_later.is_empty() && table.delayed.is_none() {
            finding = finding.with_hint("the worker publishes a new row at once, whatever its due time (docs/frameworks.md#rows-meant-for-later)");
        }
        Some(finding)
    }

    /// Returns the decision about `on_poison`, if the poller gives rows up and the worker would halt instead.
    pub(crate) fn poison_choice(&self, table: &TableConfig) -> Option<&'static str> {
        (!self.passed_over.is_empty() && table.on_poison == OnPoison::Stop).then_some(
            "the poller continues after an event that it cannot publish, but the worker halts, unless you set on_poison to \"park_key\" or \"dead_letter\"",
        )
    }
}

/// Returns whether a time in the future in this column would say that a row is not due yet.
fn may_be_due_time(column: &Column) -> bool {
    has_type(column, &[Type::TIMESTAMPTZ, Type::TIMESTAMP])
        && !CREATED.include(&column.name)
        && !LIMIT.include(&column.name)
}

/// Returns the SQL condition, never NULL, that one of these holds.
fn any(conditions: impl Iterator<Item = String>) -> String {
    let others = String::from_iter(conditions.map(|condition| format!(" OR ({condition})")));
    format!("((false{others}) IS TRUE)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_row_that_was_watched_from_the_start_is_stuck() {
        let backlog = |passed_over: &[&str], due_later: &[&str]| Backlog {
            passed_over: passed_over.iter().map(|id| id.to_string()).collect(),
            due_later: due_later.iter().map(|id| id.to_string()).collect(),
            ..Backlog::default()
        };
        let later = backlog(&["1", "4"], &["2", "5"]).among(&backlog(&["1", "2", "3"], &[]));
        assert_eq!(Vec::from_iter(later.stuck_ids()), ["1", "2"]);
    }
}
