//! The conditions of a takeover that no command can check. `cutover` and `compare` both print them.

use crate::core::quote;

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
