//! Transaction ids, and the formulas that widen or compare them, in Rust and in SQL.
//!
//! A row's `xmin` has 32 bits, which repeat every 2^32 transactions. Freezing does not change what SQL
//! shows. Widening an id therefore needs an assumption, and each formula makes another:
//!
//! | formula | assumes that the transaction |
//! |---|---|
//! | [`Xid::before`], [`full_xid`] | is among the 2^32 before a known one, or before the statement's snapshot |
//! | [`is_older`] | is among the 2^32 before the statement's snapshot, or up to 2^24 after it |
//! | [`long_age`] | is among the 2^32 before the caller's transaction, or up to 2^24 after it |
//! | [`nearest_full_xid`] | is less than 2^31 from the statement's snapshot, and can still be running |
//!
//! The first three suit outbox rows and recent transactions. `state::dating` and `state::chronology` date older ones.

use std::error::Error;
use std::fmt::Display;

use tokio_postgres::types::{FromSql, Type};

pub(crate) use crate::core::full_xid::FullXid;

/// The number of transactions after which the 32 bits repeat.
pub(crate) const CYCLE: i64 = 1 << 32;

/// A visible row can be this far ahead of its snapshot: see [`NEXT_XID_SQL`].
pub(crate) const AHEAD_MAX: i64 = 1 << 24;

/// An SQL expression for the [`FullXid`] at which the statement's snapshot ends.
///
/// In the snapshot of a new slot, `xmax` can be below `xmin` if transactions committed while the slot
/// waited for older ones. A row that was updated meanwhile is newer than both.
pub(crate) const NEXT_XID_SQL: &str = "(SELECT greatest(pg_snapshot_xmin(s)::text::bigint, pg_snapshot_xmax(s)::text::bigint) FROM pg_current_snapshot() s)";

const SNAPSHOT_XMAX_SQL: &str = "(SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint)";

/// The low 32 bits of a transaction id, as in SQL's type `xid`. They have no order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Xid(pub u32);

impl Xid {
    /// Returns the newest transaction before `end` that has these bits.
    pub(crate) fn before(self, end: FullXid) -> FullXid {
        let last = end.0 - 1;
        FullXid(last - (last - i64::from(self.0)).rem_euclid(CYCLE))
    }
}

impl FullXid {
    pub(crate) fn xid(self) -> Xid {
        Xid(self.0 as u32)
    }
}

/// Returns an SQL expression that widens the id of a committed transaction, as [`Xid::before`] does
/// for the end of the statement's snapshot.
///
/// A row that is more than 2^32 transactions old seems younger.
pub(crate) fn full_xid(xid: &str) -> String {
    let last = format!("({SNAPSHOT_XMAX_SQL} - 1)");
    format!("({last} - ({last} - ({xid})::text::bigint + {CYCLE}) % {CYCLE})")
}

/// Returns an SQL expression that widens the id of a recent transaction to the nearest [`FullXid`]. A
/// running one can be newer than the snapshot's `xmax`, which is one past the newest that has ended.
pub(crate) fn nearest_full_xid(xid: &str) -> String {
    let (next, half, mask) = (SNAPSHOT_XMAX_SQL, CYCLE / 2, CYCLE - 1);
    format!("({next} + ((({xid})::text::bigint - {next} + {half}) & {mask}) - {half})")
}

/// Returns an SQL condition that the transaction which wrote a row is older than `xid`, which is a
/// [`FullXid`] or an SQL expression for one. `row` is the table's alias.
///
/// A row that is more than 2^32 transactions old seems younger. So does one whose age is within
/// [`AHEAD_MAX`] of that, because it might be ahead of the snapshot instead.
pub(crate) fn is_older(row: &str, xid: impl Display) -> String {
    let (next, age_max) = (NEXT_XID_SQL, CYCLE - AHEAD_MAX - 1);
    format!(
        "({next} - 1 - {row}.xmin::text::bigint + {CYCLE}) % {CYCLE} BETWEEN {next} - ({xid}) AND {age_max}"
    )
}

/// Returns an SQL expression of type `bigint` that works like `age()`, for the `xmin` of a row that can
/// be old. `age()` itself turns negative after 2^31 transactions, so that the oldest rows seem to be the
/// newest. `tests/structure.rs` lists the places that may use it.
///
/// This has the limit of [`is_older`]. Only results from the same transaction can be compared.
pub(crate) fn long_age(xid: &str) -> String {
    let mask = CYCLE - 1;
    format!("(((age({xid})::bigint + {AHEAD_MAX}) & {mask}) - {AHEAD_MAX})")
}

impl FromSql<'_> for Xid {
    fn from_sql(_: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        Ok(Xid(u32::from_be_bytes(raw.try_into()?)))
    }

    fn accepts(sql_type: &Type) -> bool {
        *sql_type == Type::XID
    }
}

impl FromSql<'_> for FullXid {
    fn from_sql(sql_type: &Type, raw: &[u8]) -> Result<Self, Box<dyn Error + Sync + Send>> {
        i64::from_sql(sql_type, raw).map(FullXid)
    }

    fn accepts(sql_type: &Type) -> bool {
        *sql_type == Type::INT8
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_widened_exactly_for_one_cycle() {
        for written in [3, CYCLE / 2, CYCLE - 1, CYCLE + 3, 5 * CYCLE + 700] {
            let (xid, written) = (Xid(written as u32), FullXid(written));
            for age in [1, CYCLE / 2 - 1, CYCLE / 2, CYCLE / 2 + 1, CYCLE] {
                assert_eq!(xid.before(written + age), written);
            }
            assert_eq!(xid.before(written + CYCLE + 1), written + CYCLE);
        }
    }
}
