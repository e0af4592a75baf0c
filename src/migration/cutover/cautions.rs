//! The conditions of a takeover that no command can check. `cutover` and `compare` both print them.

use crate::core::quote;
use crate::output::note;
use crate::setup::trigger::CutoverTable;

pub(crate) const SECOND_PRODUCER: &str = "if the application also sends events itself, turn that off only after the takeover, because doing so earlier can lose events; until then, they arrive twice";

/// The caution for a takeover without the cutover trigger.
pub(crate) const OTHER_CLEANUP_JOBS: &str = "stop any job that deletes rows, because it cannot know which the worker has published, and set prune.retention instead";

/// Says what the cutover trigger means for jobs that delete rows. `column` is its timestamp column.
pub(crate) fn cleanup_jobs(column: &str) -> String {
    let column = quote::quoted_identifier(column);
    format!(
        "new rows get a date in the year 9000 in column {column}, so a cleanup by its age stops deleting, and a cleanup by IS NOT NULL or by a flag deletes unpublished events; stop such jobs, and set prune.retention instead"
    )
}

/// Prints what a first cutover means for the pollers, alerts and jobs that read the trigger's columns.
pub(super) fn note_all(tables: &[CutoverTable]) {
    let Some(column) = tables.first().map(|table| table.column.name()) else {
        return;
    };
    let flag = tables.iter().find_map(|table| table.flag.as_ref());
    note(SECOND_PRODUCER);
    let selected = quote::quoted_identifier(flag.map_or(column, |flag| &flag.column));
    note(&format!(
        "pollers must select rows by column {selected}, or they publish the worker's events a second time; that includes pollers that delete rows, or claim them by another column; stop any that do not as soon as the cutover is complete"
    ));
    note(
        "no new row is pending after the cutover, so an alert on the oldest pending row never fires again; alert on outbox_tailer_slot_lag_seconds instead",
    );
    note(&cleanup_jobs(column));
}
