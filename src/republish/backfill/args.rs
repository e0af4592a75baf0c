//! The arguments of a backfill.

use clap::Args;

use crate::outbox::selection::Selection;

#[derive(Debug, Args, Default)]
pub struct BackfillArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// Select only the events that are recorded as never streamed, which `unverified` lists
    #[arg(long, conflicts_with = "topic")]
    pub not_streamed: bool,
    /// Publish the events with these IDs although an operator has skipped them
    #[arg(long, hide_short_help = true, requires = "id")]
    pub include_skipped: bool,
    /// Publish the events with these IDs although dead letters have replaced them
    #[arg(
        long,
        hide_short_help = true,
        requires = "id",
        conflicts_with = "not_streamed"
    )]
    pub include_dead_letters: bool,
    /// Let --not-streamed or --include-dead-letters publish to a compacted topic, although an old
    /// event can then replace its key's current state
    #[arg(long)]
    pub allow_rollback: bool,
    /// Publish to this topic instead of the configured one
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,
    /// Maximum number of events to publish per second
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Restart an interrupted backfill from the beginning instead of resuming it
    #[arg(long)]
    pub again: bool,
    /// Count the events without publishing them
    #[arg(long)]
    pub dry_run: bool,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
    /// Seconds to wait for the worker to publish the events committed before this command started
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub wait: u64,
}

impl BackfillArgs {
    /// Returns whether published dead letters are released. After `--topic`, their own topic still lacks them.
    pub(crate) fn releases_dead_letters(&self) -> bool {
        self.include_dead_letters && self.topic.is_none()
    }
}
