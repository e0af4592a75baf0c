//! The SQL conditions of the rules that decide whether a row may be deleted.

use std::fmt;
use std::ops::Not;

use crate::postgres::xid::{FullXid, is_older};

/// An SQL condition that can be an operand of any operator. Constants are folded, so a rule that
/// applies to no row equals [`Condition::FALSE`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Condition(Form);

#[derive(Debug, Clone, PartialEq, Eq)]
enum Form {
    Constant(bool),
    Parenthesized(String),
}

impl Condition {
    /// Returns the condition that the transaction id of row `r` is below `xid`.
    pub(crate) fn precedes(xid: FullXid) -> Self {
        Self::new(is_older("r", xid))
    }

    /// Returns the condition that row `r` is in one of some of its table's heaps.
    pub(crate) fn is_in_heaps(some: &[u32], all: &[u32]) -> Self {
        let oids = Vec::from_iter(some.iter().map(u32::to_string)).join(",");
        match all.iter().all(|oid| some.contains(oid)) {
            true => Self::TRUE,
            false => Self::new(format!("r.tableoid = ANY ('{{{oids}}}'::oid[])")),
        }
    }

    pub(crate) const TRUE: Self = Self(Form::Constant(true));
    pub(crate) const FALSE: Self = Self(Form::Constant(false));

    pub(crate) fn new(sql: impl fmt::Display) -> Self {
        Self(Form::Parenthesized(format!("({sql})")))
    }

    pub(crate) fn and(&self, other: &Self) -> Self {
        Self::join([self, other], " AND ", true)
    }

    pub(crate) fn or(&self, other: &Self) -> Self {
        Self::any([self, other])
    }

    /// Joins the conditions with OR. It does not nest them, because the server limits the depth.
    pub(crate) fn any<'a>(conditions: impl IntoIterator<Item = &'a Self>) -> Self {
        Self::join(conditions, " OR ", false)
    }

    fn join<'a>(all: impl IntoIterator<Item = &'a Self>, operator: &str, neutral: bool) -> Self {
        let mut operands = Vec::new();
        for condition in all {
            match &condition.0 {
                Form::Constant(value) if *value == neutral => {}
                Form::Constant(_) => return condition.clone(),
                Form::Parenthesized(sql) => operands.push(sql.as_str()),
            }
        }
        match operands[..] {
            [] => Self(Form::Constant(neutral)),
            [only] => Self(Form::Parenthesized(only.to_owned())),
            _ => Self::new(operands.join(operator)),
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        match &self.0 {
            Form::Constant(true) => "true",
            Form::Constant(false) => "false",
            Form::Parenthesized(sql) => sql,
        }
    }
}

impl Not for &Condition {
    type Output = Condition;

    fn not(self) -> Condition {
        match &self.0 {
            Form::Constant(value) => Condition(Form::Constant(!value)),
            Form::Parenthesized(sql) => Condition::new(format!("NOT {sql}")),
        }
    }
}

impl Not for Condition {
    type Output = Self;

    fn not(self) -> Self {
        Not::not(&self)
    }
}

impl fmt::Display for Condition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operands_keep_their_precedence() {
        let (either, c) = (Condition::new("a OR b"), Condition::new("c"));
        assert_eq!((!either.and(&c)).as_str(), "(NOT ((a OR b) AND (c)))");
        assert_eq!(Condition::any([&c; 3]).as_str(), "((c) OR (c) OR (c))");
    }

    #[test]
    fn constants_are_folded() {
        let a = Condition::new("a");
        assert_eq!(a.and(&Condition::TRUE), a);
        assert_eq!(a.and(&Condition::FALSE), Condition::FALSE);
        assert_eq!(a.or(&Condition::TRUE), Condition::TRUE);
        assert_eq!(a.or(&Condition::FALSE), a);
        assert_eq!(!Condition::any([]), Condition::TRUE);
    }
}
