//! Checks `--flag`, `--pending`, `--delivered` and the `delayed` setting against the rows of the
//! outbox. With a wrong value, events would stay pending forever, be published before they are due,
//! or be handed back with a value that the pollers do not select.

use std::time::Duration;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio::time::sleep;

use crate::core::quote::{self, Command};
use crate::core::{Step, plural::counted_as, step::Role};
use crate::error::{Error, Result};
use crate::output::note;
use crate::postgres::Query;
use crate::postgres::xid::long_age;
use crate::setup::trigger::{CutoverTable, FLAG_VALUES, FlagColumn, SPECIFY_VALUES};
use crate::state::audit;
use crate::state::context::Context;
use crate::state::schema;

const READ_COLUMNS: &str = "read the columns of the outbox table";
const QUERY_TABLE: &str = "query the outbox table";

/// Validates the flag options without changing anything. An error lists the values that the rows
/// contain. `is_unspecified`: neither `--flag` nor `--no-flag` was given.
pub(super) async fn check(
    ctx: &Context<'_>,
    tables: &[CutoverTable],
    is_unspecified: bool,
) -> Result<()> {
    let client = ctx.client();
    if is_unspecified {
        require_previous_flag(ctx).await?;
        // The pollers' queries are unknown, so this is only a guess.
        let likely_flag = "SELECT quote_ident(attname) FROM pg_attribute WHERE attrelid = $1 AND attname::text <> $2
               AND attname ~* '(^|_|^is)(status|state|processed|published|sent|delivered|dispatched)$' ORDER BY attnum LIMIT 1";
        for table in tables {
            let found = client
                .optional::<String>(
                    READ_COLUMNS,
                    likely_flag,
                    &[&table.oid, &table.column.name()],
                )
                .await?;
            if let Some(column) = found {
                note(&format!(
                    "warning: if the pollers select pending rows by column {column}, name it with --flag, or every event will be published twice; {FLAG_VALUES}"
                ));
            }
        }
    }
    for values in FlagValues::of(ctx, tables) {
        values.check().await?;
    }
    Ok(())
}

/// Fails if the previous cutover used a flag. Without it, the pollers would still see new rows, and
/// every event would be published twice.
pub(super) async fn require_previous_flag(ctx: &Context<'_>) -> Result<()> {
    let client = ctx.client();
    if schema::exists(client).await?
        && let Some(options) = audit::last_cutover(client, ctx.slot_name()).await?.flag
    {
        return Err(Error::usage(format!("the previous cutover used {options}"))
            .with_hint("pass these options again, or --no-flag if the pollers now select rows by the timestamp column"));
    }
    Ok(())
}

/// Fails if the trigger cannot leave the rows that `delayed` names to the pollers.
pub(super) fn check_delayed(table: &CutoverTable) -> Result<()> {
    let cannot = Error::usage(format!(
        "cannot leave the delayed rows of {} to the pollers",
        table.table
    ));
    if let Some(flag) = &table.flag
        && (table.delayed.contains(&flag.pending) || table.delayed.contains(&flag.delivered))
    {
        return Err(cannot
            .because("delayed includes the --pending or the --delivered value")
            .with_hint("list only the values of rows that are meant for later"));
    }
    if table.is_constrained {
        return Err(cannot
            .because("a CHECK constraint involves the ownership column, and might reject the marker that such a row gets")
            .with_hint("drop the constraint"));
    }
    Ok(())
}

/// Warns of each difference between the `delayed` setting and the rows that the trigger leaves to
/// the pollers.
pub(super) fn warn_of_delayed(table: &CutoverTable) {
    let name = table.config.name();
    let names_values = table
        .flag
        .iter()
        .any(|flag| !flag.delayed_values(&table.config).is_empty());
    if table.config.delayed.is_some() && !names_values {
        note(&format!(
            "warning: the cutover trigger will hide the delayed rows of table {name} from the pollers, and the worker cannot publish them, so nothing will; only rows whose --flag value is named in delayed are left to the pollers"
        ));
    }
    for value in &table.installed_delayed {
        if !names_values {
            note(&format!(
                "warning: the cutover trigger still leaves rows of table {name} with the status {value:?} to the pollers, although delayed does not name it; restore that setting in [[outbox]]"
            ));
        } else if !table.delayed.contains(value) {
            note(&format!(
                "warning: delayed no longer names the status {value:?}, so new rows of table {name} with that status will be published immediately"
            ));
        }
    }
}

/// The flag column of one table and its values, quoted for SQL statements that alias the table as
/// `r`.
pub(super) struct FlagValues<'a> {
    ctx: &'a Context<'a>,
    target: &'a CutoverTable,
    name: &'a String,
    flag: String,
    time: String,
    pending: String,
    delivered: String,
}

impl<'a> FlagValues<'a> {
    pub(super) fn of(ctx: &'a Context, tables: &'a [CutoverTable]) -> impl Iterator<Item = Self> {
        tables.iter().filter_map(|target| {
            let FlagColumn {
                column,
                pending,
                delivered,
            } = target.flag.as_ref()?;
            Some(FlagValues {
                ctx,
                target,
                name: column,
                flag: escape_identifier(column),
                time: target.column.quoted(),
                pending: escape_literal(pending),
                delivered: escape_literal(delivered),
            })
        })
    }

    async fn check(&self) -> Result<()> {
        let Self {
            ctx,
            target,
            name,
            flag,
            pending,
            delivered,
            ..
        } = self;
        let has_values = self
            .values(&format!("r.{flag} IN ({pending}, {delivered})"))
            .await?
            .is_some();
        if !has_values && let Some(found) = self.values("true").await? {
            return Err(Error::usage(format!(
                "no row of {} has {pending} or {delivered} in column {flag}",
                target.table
            ))
            .because(format!("the values found are {found}"))
            .with_hint(SPECIFY_VALUES));
        }
        self.refuse_undelivered_with_timestamp().await?;
        self.wait_for_rows_in_progress().await?;
        // Neither a row nor the column default need confirm the --pending value, because pollers
        // that keep up leave no pending row.
        let sql = "SELECT a.atttypid = 'bool'::regtype OR split_part(pg_get_expr(d.adbin, d.adrelid), '::', 1) IN ($3, btrim($3, '''')) IS TRUE,
                          pg_get_expr(d.adbin, d.adrelid)
                   FROM pg_attribute a LEFT JOIN pg_attrdef d ON (d.adrelid, d.adnum) = (a.attrelid, a.attnum)
                   WHERE a.attrelid = $1 AND a.attname::text = $2";
        let (is_default, default): (bool, Option<String>) = ctx
            .client()
            .one(READ_COLUMNS, sql, &[&target.oid, name, pending])
            .await?;
        // In an empty table, only the default can show that `--flag` lacks its values.
        if let Some(default) = default.filter(|_| !is_default && !has_values)
            && (&**pending, &**delivered) == ("'false'", "'true'")
        {
            return Err(Error::usage(format!(
                "column {flag} of {} is no boolean, but --pending is false and --delivered is true",
                target.table
            ))
            .because(format!("its default is {}", quote::text(&default)))
            .with_hint(SPECIFY_VALUES));
        }
        if !is_default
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

    /// Fails if a row has a delivery timestamp but not the delivered flag, because the cutover would
    /// treat it as delivered. Some pollers write that timestamp at every attempt.
    pub(super) async fn refuse_undelivered_with_timestamp(&self) -> Result<()> {
        let Self {
            ctx,
            target,
            flag,
            time,
            ..
        } = self;
        let Some(which) = target.only_stamped() else {
            return Ok(());
        };
        let Some(found) = self.values(&which).await? else {
            return Ok(());
        };
        let events = counted_as(
            target.count(ctx.client(), &which).await?,
            "event is",
            "events are",
        );
        Err(Error::usage(format!(
            "{events} undelivered according to column {flag} ({found}), but delivered according to column {time}"
        ))
        .with_hint("check whether --pending and --delivered are swapped")
        .with_hint("if not, add a timestamp column that nothing else uses, and name it in --column")
        .with_step(self.give_up("or, to give such a row up")))
    }

    /// Returns the step that gives up undelivered rows.
    fn give_up(&self, lead: &str) -> Step {
        Step::new(format!("{lead}, set {}", self.target.set_delivered()))
            .by(Role::TableOwner)
            .giving_up("lets prune delete it unpublished")
    }

    /// Waits for rows whose flag is neither pending nor delivered. A poller may use a third value
    /// while it processes a row, but an abandoned row keeps that value and would prevent streaming
    /// from ever starting.
    async fn wait_for_rows_in_progress(&self) -> Result<()> {
        let other = self.has_other_value();
        // Wait only for the rows that are in progress now, because the pollers keep claiming new
        // ones.
        let oldest = format!(
            "SELECT array_agg(xmin)::text FROM (SELECT r.xmin FROM {} r WHERE {other} ORDER BY {} DESC LIMIT 1000) oldest",
            self.target.table,
            long_age("r.xmin")
        );
        let Some(writers): Option<String> =
            self.ctx.client().one(QUERY_TABLE, &oldest, &[]).await?
        else {
            return Ok(());
        };
        let unchanged = format!(
            "{other} AND r.xmin = ANY ({}::xid[])",
            escape_literal(&writers)
        );
        let mut waiting = self.ctx.waiter();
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
            .with_step(Step::new(format!("to keep them and not publish them, run this command with {leave}")).lossy())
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
        self.ctx.client().one(QUERY_TABLE, &sql, &[]).await
    }
}
