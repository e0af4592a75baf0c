//! The decisions about one scanned row, without I/O.

use tokio_postgres::types::Type;

use crate::outbox::order::EventOrder;
use crate::outbox::reading::is_integer;
use crate::state::standing::Standing;
use crate::verification::verdict::Verdict;

/// Returns the verdict for a row of transaction `xid` if no record matches it and the topic does not
/// explain that. Rows below `confirmed_before` are confirmed; it is `None` if the slot is not set up.
pub(super) fn if_absent(standing: Standing, xid: i64, confirmed_before: Option<i64>) -> Verdict {
    match (Verdict::from(standing), confirmed_before) {
        (_, None) => Verdict::NotSetUp,
        (Verdict::Missing | Verdict::Disputed, Some(before)) if xid >= before => Verdict::Pending,
        (verdict, _) => verdict,
    }
}

/// Returns whether nothing on record would explain the absence of a row's record.
pub(super) fn is_unexplained(if_absent: Verdict) -> bool {
    matches!(if_absent, Verdict::Missing | Verdict::NotSetUp)
}

/// Returns the verdict for a row from which no record can be built.
pub(super) fn if_unpublishable(if_absent: Verdict) -> Verdict {
    match is_unexplained(if_absent) {
        true => Verdict::Unpublishable,
        false => if_absent,
    }
}

/// What a row's transaction id shows about its age. An UPDATE or a rewrite of the table replaces the
/// id of the inserting transaction.
#[derive(Clone, Copy)]
pub(super) struct RowAge {
    pub xid: i64,
    /// Whether that transaction can have rewritten the table.
    pub is_rewrite: bool,
    /// Whether that transaction can have copied the row from another table, or updated it.
    pub is_copy_or_update: bool,
}

impl RowAge {
    /// Returns the transaction that inserted the row, if that is certain.
    pub(super) fn inserted_by(self) -> Option<i64> {
        (!self.is_rewrite && !self.is_copy_or_update).then_some(self.xid)
    }

    /// Returns whether the row can precede a change that applies from transaction `change` on.
    pub(super) fn may_precede(self, change: Option<i64>) -> bool {
        change.is_some_and(|before| self.xid < before || self.is_rewrite)
    }
}

/// Returns the SQL expressions that rank the events of a key: one or two integers or timestamps, or a
/// UUID. Ranking rows by them spares the server from sorting the payloads. The result is empty if the
/// order is unknown.
///
/// `types` are those of `columns`. Only within one statement can the server rank other values.
pub(super) fn rank_columns(
    source: &EventOrder,
    columns: &[String],
    types: &[Type],
    is_one_statement: bool,
) -> Vec<String> {
    let are_integers = types.iter().all(is_integer);
    match (source, types) {
        (EventOrder::Unreliable(..) | EventOrder::CommitTimes | EventOrder::Unknown, _) => {
            Vec::new()
        }
        (_, [Type::UUID | Type::TIMESTAMP | Type::TIMESTAMPTZ]) => columns.to_vec(),
        (_, [_] | [_, _]) if are_integers => columns.to_vec(),
        _ if is_one_statement => {
            let columns = columns.join(", ");
            vec![format!("dense_rank() OVER (ORDER BY {columns})")]
        }
        // Events that only a later column orders are tied.
        _ if are_integers => columns.iter().take(2).cloned().collect(),
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_confirmed_row_can_be_missing() {
        let acknowledged = |xid, before| if_absent(Standing::Acknowledged, xid, before);
        assert_eq!(acknowledged(9, Some(10)), Verdict::Missing);
        assert_eq!(acknowledged(10, Some(10)), Verdict::Pending);
        assert_eq!(acknowledged(9, None), Verdict::NotSetUp);
        assert_eq!(
            if_absent(Standing::Disputed, 10, Some(10)),
            Verdict::Pending
        );
        assert_eq!(if_absent(Standing::Parked, 10, Some(10)), Verdict::Parked);
    }

    #[test]
    fn an_unpublishable_row_keeps_the_explanation_that_is_on_record() {
        assert_eq!(if_unpublishable(Verdict::Missing), Verdict::Unpublishable);
        assert_eq!(if_unpublishable(Verdict::NotSetUp), Verdict::Unpublishable);
        assert_eq!(if_unpublishable(Verdict::Skipped), Verdict::Skipped);
        assert_eq!(if_unpublishable(Verdict::Pending), Verdict::Pending);
    }

    fn age(is_rewrite: bool, is_copy_or_update: bool) -> RowAge {
        RowAge {
            xid: 10,
            is_rewrite,
            is_copy_or_update,
        }
    }

    #[test]
    fn a_rewritten_or_updated_row_can_be_of_any_age() {
        assert_eq!(age(false, false).inserted_by(), Some(10));
        assert_eq!(age(true, false).inserted_by(), None);
        assert_eq!(age(false, true).inserted_by(), None);
    }

    #[test]
    fn only_a_rewrite_lets_a_newer_row_precede_a_change() {
        assert!(age(false, false).may_precede(Some(11)));
        assert!(!age(false, true).may_precede(Some(10)));
        assert!(age(true, false).may_precede(Some(10)));
        assert!(!age(true, false).may_precede(None));
    }

    #[test]
    fn the_server_ranks_rows_only_within_one_statement() {
        let rank = |types: &[Type], is_one_statement| {
            let columns = &["a", "b", "c"].map(String::from)[..types.len()];
            let source = EventOrder::PrimaryKey(columns.to_vec());
            rank_columns(&source, columns, types, is_one_statement).join(" ")
        };
        assert_eq!(rank(&[Type::INT4, Type::INT8], true), "a b");
        assert_eq!(rank(&[Type::UUID], false), "a");
        assert_eq!(rank(&[Type::TEXT], true), "dense_rank() OVER (ORDER BY a)");
        assert_eq!(rank(&[Type::TEXT], false), "");
        assert_eq!(rank(&[Type::INT4, Type::INT4, Type::INT4], false), "a b");
    }
}
