//! Judges `--flag`, `--pending`, `--delivered` and the `delayed` setting, without I/O. With a wrong
//! value, events would stay pending forever, be published before they are due, or be handed back with
//! a value that the pollers do not select.

use super::facts::{FlagFacts, FlagsFound, StampedRows};
use crate::core::{Step, plural::counted_as, quote, step::Role};
use crate::error::{Error, Result};
use crate::setup::trigger::{CutoverTable, FlagColumn, SPECIFY_VALUES};

/// Fails if the rows or the column contradict the flag's values. Returns a warning if nothing confirms them.
pub(super) fn check_values(table: &CutoverTable, facts: &FlagFacts) -> Result<Option<String>> {
    let Some([flag, pending, delivered]) = table.flag.as_ref().map(FlagColumn::quoted) else {
        return Ok(None);
    };
    let name = &table.table;
    if let FlagsFound::Only(found) = &facts.found {
        return Err(Error::usage(format!(
            "no row of {name} has {pending} or {delivered} in column {flag}"
        ))
        .because(format!("the values found are {found}"))
        .with_hint(SPECIFY_VALUES));
    }
    refuse_stamped(table, facts.stamped.as_ref())?;
    if facts.is_pending_by_default {
        return Ok(None);
    }
    // In an empty table, only the default can show that `--flag` lacks its values.
    if let Some(default) = &facts.default
        && facts.found == FlagsFound::NoRows
        && (&*pending, &*delivered) == ("'false'", "'true'")
    {
        return Err(Error::usage(format!(
            "column {flag} of {name} is no boolean, but --pending is false and --delivered is true"
        ))
        .because(format!("its default is {}", quote::text(default)))
        .with_hint(SPECIFY_VALUES));
    }
    // That is no refusal, because pollers that keep up leave no pending row.
    Ok((!facts.has_pending_row).then(|| format!(
        "warning: no row has {flag} = {pending}, and that is not the column's default; check that the pollers select this value, because `outbox-tailer handback` writes it into pending rows"
    )))
}

/// Fails if a row has a delivery timestamp but not the delivered flag, because the cutover would
/// treat it as delivered. Some pollers write that timestamp at every attempt.
pub(super) fn refuse_stamped(table: &CutoverTable, stamped: Option<&StampedRows>) -> Result<()> {
    let (Some(StampedRows { count, values }), Some([flag, ..])) =
        (stamped, table.flag.as_ref().map(FlagColumn::quoted))
    else {
        return Ok(());
    };
    let (events, time) = (
        counted_as(*count, "event is", "events are"),
        table.column.quoted(),
    );
    let give_up = Step::new(format!(
        "or, to give such a row up, set {}",
        table.set_delivered()
    ));
    Err(Error::usage(format!(
        "{events} undelivered according to column {flag} ({values}), but delivered according to column {time}"
    ))
    .with_hint("check whether --pending and --delivered are swapped")
    .with_hint("if not, add a timestamp column that nothing else uses, and name it in --column")
    .with_step(give_up.by(Role::TableOwner).giving_up("lets prune delete it unpublished")))
}

/// Fails if the previous cutover used a flag, whose `options` these are. Without it, the pollers would
/// still see new rows, and every event would be published twice.
pub(super) fn refuse_previous_flag(options: Option<&str>) -> Result<()> {
    match options {
        Some(options) => Err(Error::usage(format!("the previous cutover used {options}"))
            .with_hint("pass these options again, or --no-flag if the pollers now select rows by the timestamp column")
            .with_hint("or, if that column and the pollers are gone for good, run this command with only --for-good, after which no handback is possible")),
        None => Ok(()),
    }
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

/// Returns a warning for each difference between the `delayed` setting and the rows that the trigger leaves to
/// the pollers.
pub(super) fn delayed_warnings(table: &CutoverTable) -> Vec<String> {
    let mut warnings = Vec::new();
    let name = table.config.name();
    let names_values = table
        .flag
        .iter()
        .any(|flag| !flag.delayed_values(&table.config).is_empty());
    if table.config.delayed.is_some() && !names_values {
        warnings.push(format!(
            "warning: the cutover trigger will hide the delayed rows of table {name} from the pollers, and the worker cannot publish them, so nothing will; only rows whose --flag value is named in delayed are left to the pollers"
        ));
    }
    for value in &table.installed_delayed {
        if !names_values {
            warnings.push(format!(
                "warning: the cutover trigger still leaves rows of table {name} with the status {value:?} to the pollers, although delayed does not name it; restore that setting in [[outbox]]"
            ));
        } else if !table.delayed.contains(value) {
            warnings.push(format!(
                "warning: delayed no longer names the status {value:?}, so new rows of table {name} with that status will be published immediately"
            ));
        }
    }
    warnings
}
