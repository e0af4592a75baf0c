//! What the plan of a cutover depends on. All of it can be read without a lock, a wait or Kafka.

use crate::core::Diagnostic;
use crate::setup::trigger::CutoverTable;
use crate::state::rows::ownership::{Ownership, OwnershipPhase};

#[derive(Default)]
pub(super) struct Facts {
    pub slot_name: String,
    pub has_row_filter: bool,
    pub has_slot: bool,
    /// The backend that is using the replication slot.
    pub active_pid: Option<i32>,
    pub row: Option<RowFacts>,
    /// The state that an earlier cutover or handback has recorded.
    pub ownership: Option<Ownership>,
    /// Another replication slot that has taken one of the tables over.
    pub other_owner: Option<String>,
    /// The `--flag` options of the previous cutover.
    pub previous_flag: Option<String>,
    pub tables: Vec<TableFacts>,
    /// The number of pending rows after a complete cutover. They have bypassed the trigger.
    pub bypassing_rows: u64,
    /// Why a cutover that no worker has followed yet cannot have the updates that it needs.
    pub updates_obstacle: Option<Diagnostic>,
    pub missing: MissingPrivileges,
}

impl Facts {
    /// Returns whether no earlier run of this cutover has created the trigger.
    pub(super) fn is_first(&self) -> bool {
        let has_created =
            |it: &Ownership| it.phase != OwnershipPhase::Returned && it.cutover_lsn.is_some();
        !self.ownership.as_ref().is_some_and(has_created)
    }

    /// Returns whether the worker has halted at a row that bypassed the trigger.
    pub(super) fn has_halted_at_bypass(&self) -> bool {
        self.row
            .as_ref()
            .is_some_and(|row| row.has_halted_at_bypass)
    }
}

/// The parts of the position row that matter to a cutover.
pub(super) struct RowFacts {
    pub table_oids: Vec<u32>,
    pub has_halted_at_bypass: bool,
}

pub(super) struct TableFacts {
    pub table: CutoverTable,
    /// Whether the cutover trigger exists and fires always.
    pub has_trigger: bool,
    pub is_trigger_outdated: bool,
    /// A column whose name suggests that the pollers select rows by it, quoted for SQL.
    pub likely_flag: Option<String>,
    /// The number of pending rows that `--leave-unpublished` selects, if it was given.
    pub left_rows: Option<i64>,
    /// The values of the `--flag` column. Only a first cutover reads them.
    pub flag: Option<FlagFacts>,
}

/// What a table has in its `--flag` column. Each list has up to five values, as SQL literals.
#[derive(Default)]
pub(super) struct FlagFacts {
    pub found: FlagsFound,
    pub stamped: Option<StampedRows>,
    /// The expression of the column's default.
    pub default: Option<String>,
    /// Whether the column is a boolean, or its default is the `--pending` value.
    pub is_pending_by_default: bool,
    /// Whether a row has the `--pending` value. It is read only if the default is another.
    pub has_pending_row: bool,
}

#[derive(Default, PartialEq)]
pub(super) enum FlagsFound {
    /// A row has the `--pending` or the `--delivered` value.
    #[default]
    Named,
    /// All rows have other values, such as these.
    Only(String),
    NoRows,
}

/// The rows that have a delivery timestamp, although their flag says that they are undelivered.
pub(super) struct StampedRows {
    pub count: i64,
    pub values: String,
}

/// The privileges that the role lacks for each kind of change.
#[derive(Default)]
pub(super) struct MissingPrivileges {
    /// For a cutover that changes no trigger.
    pub to_set_up: Vec<String>,
    /// For one that does. It includes the former.
    pub to_change_triggers: Vec<String>,
    pub to_drain: Vec<String>,
}
