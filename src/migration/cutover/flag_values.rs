//! Reads the values that the rows of an outbox have in the `--flag` column.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::sleep;
use tokio_postgres::Client;

use super::facts::{FlagFacts, FlagsFound, StampedRows};
use crate::core::Step;
use crate::core::quote::{self, Command};
use crate::error::{Error, Result};
use crate::output::{Waiter, note};
use crate::postgres::Query;
use crate::postgres::xid::long_age;
use crate::setup::trigger::{CutoverTable, FlagColumn};

const READ_COLUMNS: &str = "read the columns of the outbox table";
const QUERY_TABLE: &str = "query the outbox table";

/// The flag column of one table and its values, quoted for SQL statements that alias the table as
/// `r`.
pub(super) struct FlagValues<'a> {
    client: &'a Client,
    target: &'a CutoverTable,
    name: &'a String,
    flag: String,
    time: String,
    pending: String,
    delivered: String,
}

impl<'a> FlagValues<'a> {
    /// Returns `None` if the table has no flag.
    pub(super) fn new(client: &'a Client, target: &'a CutoverTable) -> Option<Self> {
        let FlagColumn {
            column,
            pending,
            delivered,
        } = target.flag.as_ref()?;
        Some(FlagValues {
            client,
            target,
            name: column,
            flag: escape_identifier(column),
            time: target.column.quoted(),
            pending: escape_literal(pending),
            delivered: escape_literal(delivered),
        })
    }

    pub(super) fn of(client: &'a Client, tables: &'a [CutoverTable]) -> impl Iterator<Item = Self> {
        tables.iter().filter_map(|table| Self::new(client, table))
    }

    pub(super) async fn facts(&self) -> Result<FlagFacts> {
        let Self {
            client,
            target,
            name,
            flag,
            pending,
            delivered,
            ..
        } = self;
        let found = match self
            .values(&format!("r.{flag} IN ({pending}, {delivered})"))
            .await?
        {
            Some(_) => FlagsFound::Named,
            None => (self.values("true").await?).map_or(FlagsFound::NoRows, FlagsFound::Only),
        };
        let sql = "SELECT a.atttypid = 'bool'::regtype OR split_part(pg_get_expr(d.adbin, d.adrelid), '::', 1) IN ($3, btrim($3, '''')) IS TRUE,
                          pg_get_expr(d.adbin, d.adrelid)
                   FROM pg_attribute a LEFT JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
                   WHERE a.attrelid = $1 AND a.attname::text = $2";
        let (is_pending_by_default, default): (bool, _) = client
            .one(READ_COLUMNS, sql, &[&target.oid, name, pending])
            .await?;
        let is_pending = format!("r.{flag} = {pending}");
        Ok(FlagFacts {
            found,
            stamped: self.stamped().await?,
            default,
            is_pending_by_default,
            has_pending_row: !is_pending_by_default && self.values(&is_pending).await?.is_some(),
        })
    }

    pub(super) async fn stamped(&self) -> Result<Option<StampedRows>> {
        if let Some(which) = self.target.only_stamped()
            && let Some(values) = self.values(&which).await?
        {
            let count = self.target.count(self.client, &which).await?;
            return Ok(Some(StampedRows { count, values }));
        }
        Ok(None)
    }

    /// Waits for rows whose flag is neither pending nor delivered. A poller may use a third value
    /// while it processes a row, but an abandoned row keeps that value and would prevent streaming
    /// from ever starting.
    pub(super) async fn wait_for_rows_in_progress(&self, mut waiting: Waiter) -> Result<()> {
        let other = self.has_other_value();
        // Wait only for the rows that are in progress now, because the pollers keep claiming new
        // ones.
        let oldest = format!(
            "SELECT array_agg(xmin)::text FROM (SELECT r.xmin FROM {} r WHERE {other} ORDER BY {} DESC LIMIT 1000) oldest",
            self.target.table,
            long_age("r.xmin")
        );
        let Some(writers): Option<String> = self.client.one(QUERY_TABLE, &oldest, &[]).await?
        else {
            return Ok(());
        };
        let unchanged = format!(
            "{other} AND r.xmin = ANY ({}::xid[])",
            escape_literal(&writers)
        );
        while let Some(found) = self.values(&unchanged).await? {
            if waiting.has_timed_out() {
                return Err(self.stuck_rows(&found));
            }
            waiting.note_once("", || {
                format!(
                    "waiting for the pollers to finish the events whose {} is {found}",
                    self.flag
                )
            });
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    /// Prints a note about the rows whose flag is neither pending nor delivered, if there are any.
    pub(super) async fn note_stuck_rows(&self) -> Result<()> {
        if let Some(found) = self.values(&self.has_other_value()).await? {
            note(&self.stuck_rows(&found).to_string());
        }
        Ok(())
    }

    fn has_other_value(&self) -> String {
        let Self {
            target,
            flag,
            time,
            pending,
            delivered,
            ..
        } = self;
        let delayed = target
            .is_delayed("r")
            .map_or_else(String::new, |which| format!(" OR {which}"));
        let left = (target.leave_unpublished.as_ref())
            .map_or_else(String::new, |which| format!(" OR ({which})"));
        format!(
            "r.{time} IS NULL AND (r.{flag} IN ({pending}, {delivered}){delayed}{left}) IS NOT TRUE"
        )
    }

    fn stuck_rows(&self, found: &str) -> Error {
        let Self {
            target,
            flag,
            pending,
            ..
        } = self;
        let list = format!(
            "SELECT * FROM {} r WHERE {}",
            target.table,
            self.has_other_value()
        );
        let mut is_stuck = format!("{flag} IN ({found})");
        if found.split(", ").any(|value| value == "NULL") {
            is_stuck += &format!(" OR {flag} IS NULL");
        }
        let leave = quote::option("--leave-unpublished", is_stuck);
        Error::usage(format!("events are stuck with {found} in column {flag}"))
            .because("that is neither the --pending nor the --delivered value, and streaming cannot start until they are resolved")
            .with_step(Step::with("to list them, run", Command::sql(&list)))
            .with_hint("if the pollers use that value for pending or delivered rows, specify it with --pending or --delivered")
            .with_hint(format!("set {flag} = {pending} in the rows that should be published"))
            .with_step(Step::new(format!("or, to keep them and not publish them, run this command with {leave}")).lossy())
            .with_hint("if the pollers have given them up, consider on_poison, without which the worker halts at such an event")
    }

    /// Returns up to five distinct flag values of the rows that match `which`, or `None` if no row
    /// matches.
    async fn values(&self, which: &str) -> Result<Option<String>> {
        let sql = format!(
            "SELECT array_to_string((array_agg(DISTINCT quote_nullable(left(value, 40))))[:5], ', ')
             FROM (SELECT r.{}::text AS value FROM {} r WHERE {which} LIMIT 1000) sample",
            self.flag, self.target.table
        );
        self.client.one(QUERY_TABLE, &sql, &[]).await
    }
}
