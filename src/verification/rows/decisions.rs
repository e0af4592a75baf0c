//! The decisions about one scanned row, without I/O.

use tokio_postgres::types::Type;

use crate::core::record::Partitioner;
use crate::outbox::order::EventOrder;
use crate::outbox::reading::is_integer;
use crate::state::rows::standing::Standing;
use crate::verification::history::retyped::Alterations;
use crate::verification::row_entry::RowFlag;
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

/// What has happened to a table and its destination, and can explain why a record is absent or differs.
#[derive(Default)]
pub(super) struct TableChanges {
    pub has_updates: bool,
    pub alterations: Alterations,
    /// The transaction ids from which the present topic, format and cluster apply.
    pub topic_before: Option<i64>,
    pub format_before: Option<i64>,
    pub cluster_before: Option<i64>,
    pub earlier_partitioners: Vec<Partitioner>,
    /// The transaction that first set the stream up, or 0.
    pub set_up_xid: i64,
}

impl TableChanges {
    /// Returns a row's transaction id if it is certainly that of the INSERT. An UPDATE, a rewrite or a
    /// copy of the table replaces it.
    pub(super) fn inserted_by(&self, xid: i64) -> Option<i64> {
        let may_be_replaced = self.has_updates
            || self.alterations.is_rewrite(xid)
            || self.alterations.may_be_copy(xid);
        (!may_be_replaced).then_some(xid)
    }

    /// Returns the [`RowFlag`] of each change that can have followed the event of a row. Rows below
    /// `excused_before` need no record in the row's topic.
    pub(super) fn flags(&self, xid: i64, excused_before: Option<i64>) -> u16 {
        let altered = &self.alterations;
        let may_precede = |change: Option<i64>| {
            change.is_some_and(|before| xid < before || altered.is_rewrite(xid))
        };
        let is_retyped = |columns| altered.might_have_retyped(columns, xid, self.set_up_xid);
        RowFlag::MaybeUpdated.when(self.has_updates)
            | RowFlag::KeysMoved.when(!self.earlier_partitioners.is_empty())
            | RowFlag::EarlierTopic.when(may_precede(self.topic_before.max(excused_before)))
            | RowFlag::EarlierCluster.when(may_precede(self.cluster_before))
            | RowFlag::EarlierFormat.when(may_precede(self.format_before))
            | RowFlag::ValueRetyped.when(is_retyped(&altered.value))
            | RowFlag::HeadersRetyped.when(is_retyped(&altered.headers))
            | RowFlag::HeadersRetyped.when(is_retyped(&altered.identity))
    }

    /// Returns the hash of a key with each partitioner that can have placed it, and zero for the others.
    pub(super) fn earlier_hashes(&self, key: &[u8]) -> [u32; Partitioner::ALL.len()] {
        Partitioner::ALL.map(|by| match self.earlier_partitioners.contains(&by) {
            true => by.hash(key),
            false => 0,
        })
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
    use super::RowFlag::*;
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

    const REWRITE: i64 = 50;

    fn rewritten() -> TableChanges {
        let mut changes = TableChanges::default();
        changes.alterations.rewrites.insert(REWRITE);
        changes
    }

    fn set(flags: impl IntoIterator<Item = RowFlag>) -> u16 {
        flags.into_iter().map(|flag| flag.when(true)).sum()
    }

    #[test]
    fn a_rewritten_copied_or_updated_row_can_be_of_any_age() {
        let mut changes = rewritten();
        changes.alterations.filled_until = Some(9);
        assert_eq!(changes.inserted_by(10), Some(10));
        assert_eq!(changes.inserted_by(9), None);
        assert_eq!(changes.inserted_by(REWRITE), None);
        changes.has_updates = true;
        assert_eq!(changes.inserted_by(10), None);
    }

    #[test]
    fn only_a_rewrite_lets_a_newer_row_precede_a_change() {
        assert_eq!(rewritten().flags(REWRITE, None), 0);
        let mut changes = TableChanges {
            topic_before: Some(10),
            format_before: Some(20),
            cluster_before: Some(30),
            ..rewritten()
        };
        let all = set([EarlierTopic, EarlierFormat, EarlierCluster]);
        assert_eq!(changes.flags(9, None), all);
        assert_eq!(
            changes.flags(10, None),
            set([EarlierFormat, EarlierCluster])
        );
        assert_eq!(changes.flags(20, None), set([EarlierCluster]));
        assert_eq!(changes.flags(REWRITE, None), all);
        changes.has_updates = true;
        assert_eq!(changes.flags(30, None), set([MaybeUpdated]));
    }

    #[test]
    fn an_accepted_loss_excuses_only_older_rows() {
        let changes = TableChanges::default();
        assert_eq!(changes.flags(9, Some(10)), set([EarlierTopic]));
        assert_eq!(changes.flags(10, Some(10)), 0);
    }

    #[test]
    fn a_new_type_explains_only_its_part_of_the_rows_that_it_has_changed() {
        let mut changes = rewritten();
        changes.alterations.value.last_xid = Some(REWRITE);
        assert_eq!(changes.flags(REWRITE, None), set([ValueRetyped]));
        assert_eq!(changes.flags(REWRITE + 1, None), 0);
        changes.alterations.identity.last_timestamp_xid = Some(60);
        assert_eq!(changes.flags(59, None), set([HeadersRetyped]));
        assert_eq!(changes.flags(60, None), 0);
    }

    #[test]
    fn a_key_can_have_moved_only_from_a_partitioner_that_was_used() {
        let used = Partitioner::ALL[0];
        let changes = TableChanges {
            earlier_partitioners: vec![used],
            ..TableChanges::default()
        };
        assert_eq!(changes.flags(10, None), set([KeysMoved]));
        assert_eq!(changes.earlier_hashes(b"key")[..2], [used.hash(b"key"), 0]);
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
