//! The options of a recovery.

#[derive(Debug, Default, clap::Args)]
pub struct RecoverOptions {
    /// Report which events would be published and which are unrecoverable, without changing
    /// anything
    #[arg(long)]
    pub dry_run: bool,
    /// Print the result as a JSON object on the last line
    #[arg(long)]
    pub json: bool,
    /// Maximum number of events to publish per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Skip an event that cannot be published; can be repeated. Append /KEY if the ID is not unique
    #[arg(long, value_name = "EVENT_ID")]
    pub skip: Vec<String>,
    /// Search each topic from its beginning for published events; this also finds the events of old
    /// rows that were updated later
    #[arg(long)]
    pub whole_topic: bool,
    /// Also publish old events that might already have been published, at the risk of duplicates
    #[arg(long)]
    pub repeat_unproven: bool,
    /// Accept a different or restored PostgreSQL server in place of the recorded one
    #[arg(long)]
    pub accept_identity: bool,
    /// Replace the slot although the logical decoding messages in the gap cannot be recovered
    #[arg(long)]
    pub abandon_messages: bool,
    /// Seconds to wait for locks and for older transactions
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}
