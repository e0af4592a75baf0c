//! The options of `cutover`.

use crate::config::accept::Accepted;
use crate::setup::options::InitOptions;
use crate::setup::trigger::FlagArgs;

#[derive(Debug, Default, clap::Args)]
pub struct CutoverArgs {
    /// Timestamp column that pollers set when they publish a row; a repeated cutover reuses the
    /// previous one [default: published_at]
    #[arg(long, value_name = "NAME")]
    pub column: Option<String>,
    #[command(flatten)]
    pub flag: FlagArgs,
    /// Confirm that pollers select rows by the timestamp column only, even if the table has a
    /// status column or the previous cutover used --flag
    #[arg(long, hide_short_help = true, conflicts_with = "flag")]
    pub no_flag: bool,
    /// Publish the pending rows that stopped pollers left behind
    #[arg(long)]
    pub drain: bool,
    /// Keep the pending rows that match this SQL condition unpublished, such as those that the
    /// pollers have given up; they are marked as delivered, and recorded as not streamed
    #[arg(long, value_name = "CONDITION", conflicts_with_all = ["after_id", "for_good"])]
    pub leave_unpublished: Option<String>,
    /// For a poller that tracks its progress by ID and is stopped: the last ID that it published
    #[arg(long, value_name = "ID", conflicts_with_all = ["column", "flag", "drain", "for_good"])]
    pub after_id: Option<String>,
    /// Column that --after-id refers to [default: the configured id column]
    #[arg(long, value_name = "NAME", requires = "after_id")]
    pub id_column: Option<String>,
    /// Remove the cutover trigger, so that the pollers' timestamp column can be dropped; handback
    /// is then impossible
    #[arg(long, conflicts_with_all = ["flag", "drain", "accept", "accept_differences"])]
    pub for_good: bool,
    #[command(flatten)]
    pub accepted: Accepted,
    /// Let a waiting worker stream after a cutover that moves keys to other partitions
    #[arg(long, hide_short_help = true, conflicts_with_all = ["after_id", "drain", "for_good"])]
    pub consumers_caught_up: bool,
    /// Grant this role the privileges that the worker needs [default: postgres.worker_role]
    #[arg(long, value_name = "ROLE")]
    pub worker_role: Option<String>,
    /// Print the planned steps without changing anything
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for locks, for older transactions, and for the pollers to retry a row
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

impl CutoverArgs {
    /// Returns the options with which the cutover sets its stream up. `column` is the ownership column.
    pub(super) fn setup(&self, column: &str) -> InitOptions {
        InitOptions {
            from_now: true,
            accepted: self.accepted.clone(),
            worker_role: self.worker_role.clone(),
            ownership_column: Some(column.to_owned()),
            ..InitOptions::default()
        }
    }
}
