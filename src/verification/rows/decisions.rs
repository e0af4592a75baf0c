//! The decisions about one scanned row, without I/O.

use tokio_postgres::types::Type;

use crate::core::record::Partitioner;
use crate::outbox::order::EventOrder;
use crate::outbox::reading::is_integer;
use crate::postgres::xid::FullXid;
use crate::state::rows::ages::RowAges;
use crate::state::slot::mappings::MappingChanges;
use crate::verification::history::retyped::Alterations;
use crate::verification::row_entry::RowFlag;

/// Which of a table's compared rows can be older than the previous pass.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum OldRows {
    /// Only those whose UPDATE the server's statistics have forgotten.
    #[default]
    Uncounted,
    /// Those that an UPDATE or a rewrite can have given a new transaction id.
    Changed,
    All,
}

/// What a pass knows about the compared rows of one table. See [`RowFacts`](crate::verification::judgement::RowFacts).
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PassFacts {
    pub old_rows: OldRows,
    pub might_be_unstreamed: bool,
    /// The last transaction whose rows were another publisher's.
    pub takeover: Option<FullXid>,
}

/// What has happened to a table and its destination, and can explain why a record is absent or differs.
#[derive(Default)]
pub(super) struct TableChanges {
    /// Whether the server has counted an UPDATE.
    pub has_updates: bool,
    pub ages: RowAges,
    pub alterations: Alterations,
    /// The transaction ids from which the present topic, format and cluster apply.
    pub topic_before: Option<i64>,
    pub format_before: Option<i64>,
    pub cluster_before: Option<i64>,
    pub mapping: MappingChanges,
    pub earlier_partitioners: Vec<Partitioner>,
    /// The transaction that first set the stream up, or 0.
    pub set_up_xid: i64,
    pub pass: PassFacts,
}

impl TableChanges {
    fn may_be_updated(&self, xid: i64) -> bool {
        self.has_updates && !self.ages.is_insert(FullXid(xid)) || self.is_uncounted_update(xid)
    }

    fn is_uncounted_update(&self, xid: i64) -> bool {
        (self.ages).has_uncounted_update(FullXid(xid)..FullXid(xid + 1))
    }

    /// Returns a row's transaction id if it is certainly that of the INSERT. An UPDATE, a rewrite or a
    /// copy of the table replaces it.
    pub(super) fn inserted_by(&self, xid: i64) -> Option<i64> {
        let may_be_replaced = self.may_be_updated(xid)
            || self.alterations.is_rewrite(xid)
            || self.alterations.may_be_copy(xid);
        (!may_be_replaced).then_some(xid)
    }

    /// Returns whether the stream shows that nothing has written a row since the transaction that inserted it.
    /// Unlike [`Self::inserted_by`], this does not trust the statistics.
    pub(super) fn is_untouched(&self, xid: i64) -> bool {
        self.ages.is_insert(FullXid(xid)) && self.inserted_by(xid).is_some()
    }

    /// Returns the [`RowFlag`] of each change that can have followed the event of a row. Rows below
    /// `excused_before` need no record in the row's topic.
    pub(super) fn flags(&self, xid: i64, excused_before: Option<i64>) -> u32 {
        let (altered, mapping) = (&self.alterations, &self.mapping);
        let may_precede = |change: Option<i64>| {
            change.is_some_and(|before| xid < before || altered.is_rewrite(xid))
        };
        let is_retyped = |columns| altered.might_have_retyped(columns, xid, self.set_up_xid);
        // These changes excuse a record that was found, so any doubt about the row's age suffices.
        let may_differ = |change: Option<FullXid>| {
            change.is_some_and(|before| xid < before.0 || self.inserted_by(xid).is_none())
        };
        // This one excuses an absence, so a mere count of updates must not.
        let id_before = mapping.id.before_or_all().map(|before| before.0);
        let is_moved = id_before.is_some() && self.ages.may_be_update(FullXid(xid));
        RowFlag::HasOriginalXid.when(self.inserted_by(xid).is_some())
            | RowFlag::MaybeUpdated.when(self.may_be_updated(xid))
            | RowFlag::KeysMoved.when(!self.earlier_partitioners.is_empty())
            | RowFlag::EarlierTopic.when(may_precede(self.topic_before.max(excused_before)))
            | RowFlag::EarlierCluster.when(may_precede(self.cluster_before))
            | RowFlag::EarlierFormat.when(may_precede(self.format_before))
            | RowFlag::EarlierId.when(may_precede(id_before) || is_moved)
            | RowFlag::EarlierValue.when(may_differ(mapping.value.before()))
            | RowFlag::EarlierHeaders.when(may_differ(mapping.headers.before()))
            | RowFlag::ValueRetyped.when(is_retyped(&altered.value))
            | RowFlag::HeadersRetyped.when(is_retyped(&altered.headers))
            | RowFlag::KeyRetyped.when(is_retyped(&altered.identity))
    }

    /// Returns the flags for the [`PassFacts`] of a row.
    pub(super) fn pass_flags(&self, xid: i64) -> u32 {
        let can_be_old = match self.pass.old_rows {
            OldRows::Uncounted => self.is_uncounted_update(xid),
            OldRows::Changed => !self.is_untouched(xid),
            OldRows::All => true,
        };
        RowFlag::CanBeOld.when(can_be_old)
            | RowFlag::MightBeUnstreamed.when(self.pass.might_be_unstreamed)
            | RowFlag::PrecedesTakeover.when(Some(FullXid(xid)) <= self.pass.takeover)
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

    const REWRITE: i64 = 50;

    fn rewritten() -> TableChanges {
        let mut changes = TableChanges::default();
        changes.alterations.rewrites.insert(REWRITE);
        changes
    }

    fn set(flags: impl IntoIterator<Item = RowFlag>) -> u32 {
        flags.into_iter().map(|flag| flag.when(true)).sum()
    }

    impl TableChanges {
        fn excuses(&self, xid: i64, excused_before: Option<i64>) -> u32 {
            self.flags(xid, excused_before) & !HasOriginalXid.when(true)
        }
    }

    /// Returns a table in which the transactions from 20 to 29 have updated older rows.
    fn updated() -> TableChanges {
        let mut changes = TableChanges {
            has_updates: true,
            ..TableChanges::default()
        };
        changes.ages.start(1, FullXid(10));
        changes.ages.open_range(FullXid(20));
        changes.ages.close_range(FullXid(30));
        changes
    }

    #[test]
    fn only_an_update_of_older_rows_lets_a_streamed_row_be_old() {
        let mut changes = updated();
        changes.pass.old_rows = OldRows::Changed;
        let is_old = |xid| CanBeOld.is_in(changes.pass_flags(xid));
        assert_eq!([9, 10, 20, 30].map(is_old), [true, false, true, false]);
        assert_eq!(
            [20, 30].map(|xid| changes.inserted_by(xid)),
            [None, Some(30)]
        );
    }

    #[test]
    fn a_range_of_updates_suffices_once_the_count_was_reset() {
        let mut changes = TableChanges {
            has_updates: false,
            ..updated()
        };
        let seems_new = |changes: &TableChanges, xid| {
            let is_old = CanBeOld.is_in(changes.pass_flags(xid));
            assert_eq!(is_old, changes.inserted_by(xid).is_none());
            !is_old
        };
        assert!(seems_new(&changes, 20));
        changes.ages.forget_counts_before(FullXid(25));
        let found = [19, 20, 24, 25].map(|xid| seems_new(&changes, xid));
        assert_eq!(found, [true, false, false, true]);
    }

    #[test]
    fn new_settings_excuse_the_rows_before_them_and_updated_ones() {
        use crate::state::slot::mappings::Change;
        let mut changes = updated();
        changes.mapping.id = Change::Before(FullXid(15));
        changes.mapping.headers = Change::Before(FullXid(15));
        assert_eq!(changes.excuses(14, None), set([EarlierId, EarlierHeaders]));
        assert_eq!(changes.excuses(15, None), 0);
        assert_eq!(
            changes.excuses(20, None),
            set([EarlierId, EarlierHeaders, MaybeUpdated])
        );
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
        assert_eq!(rewritten().excuses(REWRITE, None), 0);
        let mut changes = TableChanges {
            topic_before: Some(10),
            format_before: Some(20),
            cluster_before: Some(30),
            ..rewritten()
        };
        let all = set([EarlierTopic, EarlierFormat, EarlierCluster]);
        assert_eq!(changes.excuses(9, None), all);
        assert_eq!(
            changes.excuses(10, None),
            set([EarlierFormat, EarlierCluster])
        );
        assert_eq!(changes.excuses(20, None), set([EarlierCluster]));
        assert_eq!(changes.excuses(REWRITE, None), all);
        changes.has_updates = true;
        assert_eq!(changes.excuses(30, None), set([MaybeUpdated]));
    }

    #[test]
    fn an_accepted_loss_excuses_only_older_rows() {
        let changes = TableChanges::default();
        assert_eq!(changes.excuses(9, Some(10)), set([EarlierTopic]));
        assert_eq!(changes.excuses(10, Some(10)), 0);
    }

    #[test]
    fn a_new_type_explains_only_its_part_of_the_rows_that_it_has_changed() {
        let mut changes = rewritten();
        changes.alterations.value.last_xid = Some(REWRITE);
        assert_eq!(changes.excuses(REWRITE, None), set([ValueRetyped]));
        assert_eq!(changes.excuses(REWRITE + 1, None), 0);
        changes.alterations.identity.last_timestamp_xid = Some(60);
        assert_eq!(changes.excuses(59, None), set([KeyRetyped]));
        assert_eq!(changes.excuses(60, None), 0);
    }

    #[test]
    fn a_key_can_have_moved_only_from_a_partitioner_that_was_used() {
        let used = Partitioner::ALL[0];
        let changes = TableChanges {
            earlier_partitioners: vec![used],
            ..TableChanges::default()
        };
        assert_eq!(changes.excuses(10, None), set([KeysMoved]));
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
