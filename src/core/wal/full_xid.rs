//! A transaction id with 64 bits. `postgres::xid` has the formulas that widen a row's `xmin` to one.

use std::fmt::{self, Display};
use std::ops::{Add, Sub};

/// A transaction id with its epoch, which never repeats on one server. In SQL it is a `bigint`, and in
/// JSON a number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[cfg_attr(feature = "worker", derive(serde::Serialize, serde::Deserialize))]
pub struct FullXid(pub i64);

impl FullXid {
    /// No transaction precedes this id.
    pub const ZERO: Self = FullXid(0);
    /// Every transaction precedes this id.
    pub const MAX: Self = FullXid(i64::MAX);
}

impl Add<i64> for FullXid {
    type Output = Self;

    fn add(self, transactions: i64) -> Self {
        FullXid(self.0.saturating_add(transactions))
    }
}

impl Sub for FullXid {
    type Output = i64;

    fn sub(self, earlier: Self) -> i64 {
        self.0 - earlier.0
    }
}

impl Display for FullXid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
