//! Reads the columns by which a row of the worker's tables dates something, such as a cutover or a skip.
//!
//! `dated_xid` has the transaction, or an upper bound of it unless `dated_exactly` is set. That number means
//! something else on a server to which a dump or logical replication has copied the row, even if it is a clone
//! with the same system identifier. So the row also names its writer and its table, which a copy changes. A
//! failover and `pg_upgrade` keep both.
//!
//! The defaults of the columns fill them. Do not write such a row within a savepoint, because its `xmin` would
//! then be that of a subtransaction. In the functions below, `row` is the table's alias.

use crate::postgres::xid::full_xid;

/// The assignments with which an UPDATE lets a row date the present transaction.
pub(super) const DATE_ANEW: &str =
    "dated_xid = DEFAULT, dated_exactly = DEFAULT, written_by = DEFAULT, written_to = DEFAULT";

/// Returns the SQL condition, never NULL, that a row is a copy.
pub(super) fn is_copy(row: &str) -> String {
    format!(
        "(({row}.xmin = {row}.written_by::xid AND {row}.tableoid = {row}.written_to) IS NOT TRUE)"
    )
}

/// Returns an SQL expression for the dated transaction, which is NULL if that is unknown.
pub(super) fn exact(row: &str) -> String {
    format!(
        "CASE WHEN {row}.dated_exactly AND NOT {} THEN {row}.dated_xid END",
        is_copy(row)
    )
}

/// Returns an SQL expression for the newest transaction that a row can date. For a copy, that is the one
/// that has copied it.
pub(super) fn latest(row: &str) -> String {
    format!(
        "CASE WHEN {} THEN {} ELSE {row}.dated_xid END",
        is_copy(row),
        full_xid(&format!("{row}.xmin"))
    )
}

/// Returns an SQL expression for the transaction up to which the entry of an event covers outbox rows, or 0.
///
/// A copy covers the rows that were copied before it, but only if `are_copies_recent`: see
/// [`super::chronology::Chronology::are_copies_recent`].
pub(super) fn covered_until(row: &str, are_copies_recent: bool) -> String {
    format!(
        "CASE WHEN {} AND {are_copies_recent} THEN {} ELSE coalesce({}, 0) END",
        is_copy(row),
        full_xid(&format!("{row}.xmin")),
        exact(row)
    )
}
