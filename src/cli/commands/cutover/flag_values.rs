//! Checks `--flag`, `--pending` and `--delivered` against the rows of the outbox. With a wrong
//! value, events would stay pending forever, or be handed back with a value that the pollers do not
//! select.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::sleep;
use tokio_postgres::Client;

use crate::cli::args::CutoverArgs;
use crate::core::Diagnostic;
use crate::core::plural::counted_as;
use crate::error::{Error, Result};
use crate::output::{Waiter, note, visible};
use crate::postgres::sql_error;
use crate::setup::init::Init;
use crate::setup::trigger::{CutoverTable, FlagColumn};
use crate::state::audit;
use crate::state::ownership;

/// Validates the flag options without changing anything. An error lists the values that the rows
/// contain.
pub(crate) async fn check(
    init: &Init<'_>,
    args: &CutoverArgs,
    tables: &[CutoverTable],
) -> Result<()> {
    if args.flag.to_flag().is_none() && !args.no_flag {
        refuse_forgotten_flag(init).await?;
        warn_of_a_likely_flag(&init.sql.client, tables).await?;
    }
    for values in FlagValues::of(&init.sql.client, tables) {
        values.check(Duration::from_secs(args.wait)).await?;
        values.refuse_delayed_with_timestamp().await?;
    }
    Ok(())
}

/// Fails if the previous cutover used `--flag` and this one does not. Pollers that select by the
/// flag would still see new rows, and every event would be published twice.
async fn refuse_forgotten_flag(init: &Init<'_>) -> Result<()> {
    if !ownership::table_exists(&init.sql.client).await? {
        return Ok(());
    }
    match audit::last_cutover(&init.sql.client, init.slot_name()).await?.flag {
        Some(options) => Err(Error::usage(
            Diagnostic::new(format!("the previous cutover used {options}"))
                .with_hint("pass these options again, or --no-flag if the pollers now select rows by the timestamp column"),
        )),
        None => Ok(()),
    }
}

/// Warns about a column whose name suggests a status flag. The pollers' queries are unknown, so
/// this is only a guess.
async fn warn_of_a_likely_flag(client: &Client, tables: &[CutoverTable]) -> Result<()> {
    let sql = "SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = $1 AND attname::text <> $2
               AND attname ~* '(^|_|^is)(status|state|processed|published|sent|delivered|dispatched)$' ORDER BY attnum LIMIT 1";
    for table in tables {
        let found = client
            .query_opt(sql, &[&table.oid, &table.column.name()])
            .await;
        if let Some(row) =
            found.map_err(|e| sql_error("could not read the columns of the outbox table", e))?
        {
            note(&format!(
                "warning: if the pollers select pending rows by column {}, name it with --flag; otherwise every event will be published twice",
                visible(row.get(0))
            ));
        }
    }
    Ok(())
}

/// The flag column of one table and its values, quoted for SQL statements that alias the table as
/// `r`.
pub(crate) struct FlagValues<'a> {
    client: &'a Client,
    target: &'a CutoverTable,
    name: &'a str,
    flag: String,
    time: String,
    pending: String,
    delivered: String,
}

impl<'a> FlagValues<'a> {
    pub(crate) fn of(client: &'a Client, tables: &'a [CutoverTable]) -> impl Iterator<Item = Self> {
        tables.iter().filter_map(move |target| {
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
        })
    }

    async fn check(&self, wait: Duration) -> Result<()> {
        self.refuse_unknown().await?;
        self.refuse_pending_with_timestamp().await?;
        self.wait_for_rows_in_progress(wait).await?;
        self.warn_of_unseen_pending().await
    }

    async fn refuse_unknown(&self) -> Result<()> {
        let FlagValues {
            flag,
            pending,
            delivered,
            ..
        } = self;
        if self
            .values(&format!("r.{flag} IN ({pending}, {delivered})"))
            .await?
            .is_none()
            && let Some(found) = self.values("true").await?
        {
            return Err(Error::usage(
                Diagnostic::new(format!(
                    "no row of {} has {pending} or {delivered} in column {flag}",
                    self.target.table
                ))
                .with_detail(format!("the values found are {found}"))
                .with_hint("specify the pollers' values with --pending and --delivered"),
            ));
        }
        Ok(())
    }

    /// Fails if a row is pending by its flag but has a delivery timestamp, because the cutover
    /// would treat it as delivered. The error includes the statement that clears the timestamps.
    pub(crate) async fn refuse_pending_with_timestamp(&self) -> Result<()> {
        let FlagValues {
            flag,
            time,
            pending,
            ..
        } = self;
        let which = format!("r.{time} IS NOT NULL AND r.{flag} = {pending}");
        match self.target.count(self.client, &which).await? {
            0 => Ok(()),
            rows => Err(Error::usage(
                Diagnostic::new(format!("{} pending according to column {flag}, but delivered according to column {time}", counted_as(rows, "event is", "events are")))
                    .with_hint(format!(
                        "check whether --pending and --delivered are swapped; if not, drop any default of column {time} and run UPDATE {} r SET {time} = NULL WHERE {which}",
                        self.target.table
                    )),
            )),
        }
    }

    /// Fails if a delayed row has a delivery timestamp. It could not be left to the pollers.
    async fn refuse_delayed_with_timestamp(&self) -> Result<()> {
        let Some(is_delayed) = self.target.is_delayed("r") else {
            return Ok(());
        };
        let FlagValues { flag, time, .. } = self;
        let which = format!("{} AND {is_delayed}", self.target.column.is_settled());
        match self.target.count(self.client, &which).await? {
            0 => Ok(()),
            rows => Err(Error::usage(
                Diagnostic::new(format!("{} delayed according to column {flag}, but delivered according to column {time}", counted_as(rows, "event is", "events are")))
                    .with_hint("add a timestamp column that nothing else uses, and name it in --column"),
            )),
        }
    }

    /// Waits for rows whose flag is neither pending nor delivered. A poller may use a third value
    /// while it processes a row, but an abandoned row keeps that value and would prevent streaming
    /// from ever starting.
    async fn wait_for_rows_in_progress(&self, wait: Duration) -> Result<()> {
        let flag = &self.flag;
        let table = &self.target.table;
        let other = self.has_other_value();
        // Wait only for the rows that are in progress now, because the pollers keep claiming new
        // ones.
        let oldest = format!(
            "SELECT array_agg(xmin)::text FROM (SELECT r.xmin FROM {table} r WHERE {other} ORDER BY age(r.xmin) DESC LIMIT 1000) oldest"
        );
        let Some(writers) = self.text(&oldest).await? else {
            return Ok(());
        };
        let unchanged = format!(
            "{other} AND r.xmin = ANY ({}::xid[])",
            escape_literal(&writers)
        );
        let mut waiting = Waiter::new(wait);
        while let Some(found) = self.values(&unchanged).await? {
            if waiting.has_timed_out() {
                return Err(Error::usage(self.stuck_rows(&found)));
            }
            waiting.note_once("", || {
                format!(
                    "waiting for the pollers to finish the events whose {flag} is {}",
                    visible(&found)
                )
            });
            sleep(Duration::from_secs(1)).await;
        }
        Ok(())
    }

    /// Describes the rows whose flag is neither pending nor delivered, if there are any.
    pub(crate) async fn describe_stuck_rows(&self) -> Result<Option<String>> {
        Ok(self
            .values(&self.has_other_value())
            .await?
            .map(|found| self.stuck_rows(&found).to_string()))
    }

    fn has_other_value(&self) -> String {
        let FlagValues {
            flag,
            time,
            pending,
            delivered,
            ..
        } = self;
        let delayed = self.target.is_delayed("r");
        let delayed = delayed.map_or_else(String::new, |which| format!(" OR {which}"));
        format!("r.{time} IS NULL AND (r.{flag} IN ({pending}, {delivered}){delayed}) IS NOT TRUE")
    }

    fn stuck_rows(&self, found: &str) -> Diagnostic {
        let FlagValues {
            flag,
            time,
            pending,
            delivered,
            ..
        } = self;
        let table = &self.target.table;
        let other = self.has_other_value();
        Diagnostic::new(format!("events are stuck with {found} in column {flag}"))
            .with_detail("that is neither the --pending nor the --delivered value, and streaming cannot start until they are resolved")
            .with_hint(format!(
                "set {flag} = {pending} in the rows that should be published, and {time} = now() in the others (with {flag} = {delivered} if a constraint requires it); list them with: SELECT * FROM {table} r WHERE {other}"
            ))
    }

    /// Warns if neither a row nor the column default confirms the `--pending` value. This is not an
    /// error, because pollers that keep up leave no pending row.
    async fn warn_of_unseen_pending(&self) -> Result<()> {
        let FlagValues { flag, pending, .. } = self;
        let sql = "SELECT a.atttypid = 'bool'::regtype OR split_part(pg_get_expr(d.adbin, d.adrelid), '::', 1) IN ($3, btrim($3, '''')) IS TRUE
                   FROM pg_attribute a LEFT JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
                   WHERE a.attrelid = $1 AND a.attname::text = $2";
        let row = self
            .client
            .query_one(sql, &[&self.target.oid, &self.name, pending])
            .await;
        let is_plain: bool = row
            .map_err(|e| sql_error("could not read the columns of the outbox table", e))?
            .get(0);
        if !is_plain
            && self
                .values(&format!("r.{flag} = {pending}"))
                .await?
                .is_none()
        {
            note(&format!(
                "warning: no row has {flag} = {pending}, and that is not the column's default; check that the pollers select this value, because `outbox-tailer handback` writes it into pending rows"
            ));
        }
        Ok(())
    }

    /// Returns up to five distinct flag values of the rows that match `which`, or `None` if no row
    /// matches.
    async fn values(&self, which: &str) -> Result<Option<String>> {
        let flag = &self.flag;
        let table = &self.target.table;
        self.text(&format!(
            "SELECT array_to_string((array_agg(DISTINCT quote_nullable(left(value, 40))))[:5], ', ')
             FROM (SELECT r.{flag}::text AS value FROM {table} r WHERE {which} LIMIT 1000) sample"
        ))
        .await
    }

    async fn text(&self, sql: &str) -> Result<Option<String>> {
        let row = self.client.query_one(sql, &[]).await;
        Ok(row
            .map_err(|e| sql_error("could not query the outbox table", e))?
            .get(0))
    }
}
