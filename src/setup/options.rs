//! The options and the result of a setup.

use crate::config::{TableConfig, accept::Accepted};
use crate::error::Error;

#[derive(Debug, Default, clap::Args)]
pub struct InitOptions {
    /// Print the SQL statements without running them
    #[arg(long)]
    pub dry_run: bool,
    /// Publish only new events, and not the rows that are already in the outbox
    #[arg(long)]
    pub from_now: bool,
    /// First publish the rows that are already in a table that is being added, each key in order
    #[arg(long, conflicts_with_all = ["from_now", "adopt_slot"])]
    pub publish_existing: bool,
    /// Publish existing rows even if the order of a key's rows is unknown
    #[arg(long, hide_short_help = true, conflicts_with_all = ["from_now", "adopt_slot"])]
    pub any_order: bool,
    /// With --publish-existing, keep the rows that match this SQL condition unpublished
    #[arg(
        long,
        hide_short_help = true,
        value_name = "CONDITION",
        requires = "publish_existing"
    )]
    pub leave_unpublished: Option<String>,
    #[command(flatten)]
    pub accepted: Accepted,
    /// Grant this role the privileges that the worker needs [default: postgres.worker_role]
    #[arg(long, value_name = "ROLE")]
    pub worker_role: Option<String>,
    /// Take over an existing pgoutput slot, starting at its confirmed_flush_lsn
    #[arg(long, hide_short_help = true, value_name = "NAME")]
    pub adopt_slot: Option<String>,
    /// Recreate the slot and the position row. Events that are not yet published are skipped
    #[arg(long, hide_short_help = true)]
    pub start_over: bool,
    /// Remove a prefix that is no longer configured even if the slot still holds its messages
    #[arg(long, hide_short_help = true)]
    pub abandon_messages: bool,
    /// Accept the current Kafka cluster, partition counts and partitioner in place of the recorded ones
    #[arg(long, hide_short_help = true)]
    pub accept_kafka: bool,
    /// Accept that this topic has lost events, so that prune resumes deleting their rows; do
    /// nothing else
    #[arg(long, hide_short_help = true, value_name = "TOPIC")]
    #[arg(conflicts_with_all = ["from_now", "adopt_slot", "start_over", "accept_kafka", "sample"])]
    #[arg(conflicts_with_all = ["publish_existing", "any_order", "worker_role", "json"])]
    pub accept_lost_topic: Option<String>,
    /// Upgrade schema outbox_tailer although this other slot uses it, whose workers can then halt until they are replaced; can be repeated
    #[arg(long, hide_short_help = true, value_name = "SLOT")]
    pub also_upgrade: Vec<String>,
    /// Seconds to wait for locks and for older transactions
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// Also create the sample tables sales_order and outbox_event
    #[arg(long)]
    pub sample: bool,
    /// Print the result as a JSON object, and the steps on standard error
    #[arg(long)]
    pub json: bool,
    /// The ownership column, if the slot is being created for a cutover (see [`crate::state::rows::ownership`]).
    #[arg(skip)]
    pub ownership_column: Option<String>,
}

/// What happens to the rows that a table has when it starts to be streamed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Policy {
    /// The table is added only if it has none.
    Refuse,
    /// They are recorded in `outbox_tailer.not_streamed`.
    Skip,
    Publish,
}

impl InitOptions {
    pub(crate) fn policy(&self, table: &TableConfig) -> Policy {
        // Before `--start-over`, the old slot has probably streamed the rows.
        let is_new_match = table.pattern.is_some() && !self.start_over;
        if self.from_now {
            Policy::Skip
        } else if self.publish_existing || is_new_match {
            Policy::Publish
        } else {
            Policy::Refuse
        }
    }

    /// Returns the SQL condition, never NULL, for the stored rows that `--leave-unpublished` does not select.
    pub(crate) fn is_wanted(&self) -> String {
        match &self.leave_unpublished {
            Some(condition) => format!("({condition}) IS NOT TRUE"),
            None => "true".to_owned(),
        }
    }

    pub(super) fn tables_with(&self, policy: Policy, tables: &[TableConfig]) -> Vec<TableConfig> {
        let tables = tables.iter().filter(|table| self.policy(table) == policy);
        tables.cloned().collect()
    }
}

/// The result of `init`, or its plan in a dry run.
#[derive(Default)]
pub(crate) struct SetupOutcome {
    /// Whether the position row is new.
    pub created: bool,
    /// The names of the tables and prefixes that the slot has begun or ceased to stream.
    pub added: Vec<String>,
    pub removed: Vec<String>,
    pub existing_rows: RowCounts,
    /// An error for each table that matches a pattern and was not added, although others were.
    pub left_out: Vec<Error>,
}

/// What has become of the rows that the added tables already had.
#[derive(Default, serde::Serialize)]
pub(crate) struct RowCounts {
    pub published: u64,
    /// The published rows whose timestamp was past their topic's retention.
    pub expired_events: u64,
    pub quarantined: u64,
    pub not_streamed: u64,
}
