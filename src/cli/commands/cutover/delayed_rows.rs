//! Keeps a cutover from publishing rows that are meant for later, and from giving them up to `prune`.

use super::preflight;
use crate::config::{Config, TableConfig, qualified};
use crate::core::Diagnostic;
use crate::core::plural::counted;
use crate::error::{Error, Result};
use crate::outbox::reading::unreadable;
use crate::outbox::rows::StoredTable;
use crate::output::{note, out_sql, outln, visible};
use crate::postgres::catalog::row_filters::RowFilters;
use crate::setup::init::Init;
use crate::setup::trigger::{CutoverTable, FlagColumn, TriggerMode, unnamed_delayed_value};

/// Fails if the trigger cannot leave the rows that `delayed` names to the pollers.
pub(super) fn check_values(table: &CutoverTable) -> Result<()> {
    let is_own = |flag: &FlagColumn| {
        table.delayed.contains(&flag.pending) || table.delayed.contains(&flag.delivered)
    };
    let (detail, hint) = if table.flag.as_ref().is_some_and(is_own) {
        (
            "delayed includes the --pending or the --delivered value",
            "list only the values of rows that are meant for later",
        )
    } else if table.is_constrained {
        (
            "a CHECK constraint involves the ownership column, and might reject the marker that such a row gets",
            "drop the constraint",
        )
    } else {
        return Ok(());
    };
    let fact = format!(
        "cannot leave the delayed rows of {} to the pollers",
        table.table
    );
    Err(Error::usage(
        Diagnostic::new(fact).with_detail(detail).with_hint(hint),
    ))
}

/// Warns of each difference between the `delayed` settings and the rows that the triggers leave to
/// the pollers.
pub(super) fn warn(config: &Config, targets: &[CutoverTable]) {
    for table in &config.tables {
        let name = qualified(table);
        let target = targets.iter().find(|target| target.table == name);
        for text in target.map_or_else(Vec::new, |target| warnings(table, target)) {
            note(&visible(&format!("warning: {text}")));
        }
    }
}

fn warnings(table: &TableConfig, target: &CutoverTable) -> Vec<String> {
    let name = table.name();
    let mut flag = target.flag.iter();
    let names_values = flag.any(|flag| !flag.delayed_values(table).is_empty());
    let mut warnings = Vec::new();
    if table.delayed.is_some() && !names_values {
        warnings.push(format!(
            "the cutover trigger will hide the delayed rows of table {name} from the pollers, and the worker cannot publish them, so nothing will; only rows whose --flag value is named in delayed are left to the pollers"
        ));
    }
    for value in &target.installed_delayed {
        if !names_values {
            warnings.push(format!(
                "the cutover trigger still leaves rows of table {name} with the status {value:?} to the pollers, although delayed does not name it; restore that setting in [[outbox]]"
            ));
        } else if !target.delayed.contains(value) {
            warnings.push(format!(
                "delayed no longer names the status {value:?}, so new rows of table {name} with that status will be published immediately"
            ));
        }
    }
    warnings
}

/// Replaces the triggers that were created with other `delayed` values. No row bypasses the trigger
/// meanwhile, so the cutover LSN stays.
pub(super) async fn update_triggers(init: &Init<'_>, tables: &[CutoverTable]) -> Result<()> {
    let is_outdated = |table: &&CutoverTable| table.installed_delayed != table.delayed;
    for table in tables.iter().filter(is_outdated) {
        preflight::privileges(init, true).await?;
        let sql = table.create_trigger_sql(TriggerMode::StreamOwned);
        if init.args.dry_run {
            out_sql!("{sql};");
            continue;
        }
        init.alter_tables(&sql).await?;
        outln!(
            "updated the cutover trigger of {} with the values of delayed; keep a poller running for such rows",
            table.table
        );
    }
    Ok(())
}

/// Fails if only a cutover trigger keeps some delayed rows from being published.
pub(super) async fn refuse_unnamed_values(init: &Init<'_>) -> Result<()> {
    for table in &init.config.tables {
        if let Some(value) = unnamed_delayed_value(&init.sql.client, table).await? {
            return Err(Error::usage(
                Diagnostic::new("cannot apply --for-good yet")
                    .with_detail(format!(
                        "without the cutover trigger, rows of table {} with the status {value:?} would be published immediately",
                        table.name()
                    ))
                    .with_hint("name that status in delayed in [[outbox]]"),
            ));
        }
    }
    Ok(())
}

/// Fails if a delayed row is outside the backlog of a stopped poller, which the SQL condition
/// `backlog` selects. The poller might have skipped that row because it was not due.
pub(super) async fn refuse_outside_backlog(
    init: &Init<'_>,
    table: &TableConfig,
    backlog: &str,
) -> Result<()> {
    let Some(delayed) = &table.delayed else {
        return Ok(());
    };
    let client = &init.sql.client;
    let name = table.name();
    let oid = init.describe().await?.table(&name).map(|found| found.oid);
    let oid = oid.ok_or_else(|| Error::usage(table.not_found()))?;
    let filters = RowFilters::read(client, &[init.publication()]).await?;
    let stored = StoredTable::describe(client, table, oid).await?;
    let stored = stored.with_row_filters(&filters);
    let count = format!(
        "SELECT count(*) FROM {} WHERE {} AND ({backlog}) IS NOT TRUE",
        stored.from, stored.is_delayed
    );
    let found = client.query_one(&count, &[]).await;
    match found.map_err(unreadable)?.get::<_, i64>(0) {
        0 => Ok(()),
        rows => Err(Error::usage(
            Diagnostic::new(format!("cannot apply --after-id to table {name} yet"))
                .with_detail(format!(
                    "it has {} up to that id, which neither the poller nor the worker would send",
                    counted(rows, "delayed row")
                ))
                .with_hint(format!(
                    "let the poller send them, then delete them or clear {}, and run this command again",
                    delayed.column
                )),
        )),
    }
}
