//! Command-line arguments. The doc comments on the clap types are the text of `--help`.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValuesParser;
use clap::{Args, Parser, Subcommand};

use crate::check::CheckArgs;
use crate::config::accept::Accepted;
use crate::config::{Overrides, duration};
use crate::migration::{adopt::AdoptArgs, cutover::CutoverArgs};
use crate::migration::{handback::HandbackArgs, handover::HandoverArgs};
use crate::outbox::selection::Selection;
use crate::recovery::RecoverOptions;
use crate::republish::backfill::args::BackfillArgs;
use crate::setup::options::InitOptions;
use crate::status;
use crate::verification::locate::LocateArgs;
use crate::verification::verdict::Verdict;
use crate::version;

/// Publishes the rows of a PostgreSQL outbox table to Apache Kafka, from the WAL.
#[derive(Debug, Parser)]
#[command(version, long_version = version::long(), after_help = EXIT_CODES, help_template = overview())]
pub struct Cli {
    #[command(flatten)]
    pub common: GlobalArgs,
    #[command(subcommand)]
    pub command: Command,
}

/// Returns the template of the main help, in which the commands are grouped by situation.
fn overview() -> String {
    const GROUPS: [(&str, &[&str]); 6] = [
        ("Set up and run", &["init", "run", "check", "drop"]),
        (
            "Find out what has happened",
            &["status", "peek", "locate", "verify", "unverified"],
        ),
        (
            "Resolve a halt or a loss",
            &["recover", "repair", "parked", "skip", "accept-gap"],
        ),
        ("Manage stored events", &["backfill", "prune"]),
        (
            "Migrate",
            &["compare", "cutover", "handback", "adopt", "handover"],
        ),
        ("Try it and read about it", &["demo", "manual"]),
    ];
    let all = Command::augment_subcommands(clap::Command::new(""));
    let groups = GROUPS.map(|(heading, names)| {
        let commands = names
            .iter()
            .filter_map(|name| all.find_subcommand(name))
            .zip(0..);
        let mut group = clap::Command::new("")
            .subcommands(commands.map(|(command, at)| command.clone().display_order(at)))
            .disable_help_subcommand(true)
            .help_template("{subcommands}");
        format!(
            "{heading}:\n  {}\n",
            group.render_help().to_string().trim_start()
        )
    });
    format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{}Options:\n{{options}}{{after-help}}",
        groups.concat()
    )
}

const EXIT_CODES: &str = "\
For examples of a command, run: outbox-tailer help COMMAND

Exit codes: 0 success; 1 internal error; 2 configuration or usage error (the publication and the slot are unchanged); \
3 refusal (publishing is halted because events might be missing or an event cannot be published), or check, verify or locate found a fault, or compare a difference; \
4 a server or another resource was unavailable; 5 terminated by a second signal; 6 lagging (status), only warnings (check), or incomplete (status, verify, locate, compare).";

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct GlobalArgs {
    /// Configuration file [default: outbox-tailer.toml in the current directory, then in
    /// /etc/outbox-tailer]
    #[arg(
        long,
        short,
        global = true,
        env = "OUTBOX_TAILER_CONFIG",
        hide_env_values = true,
        value_name = "FILE"
    )]
    pub config: Option<PathBuf>,
    /// PostgreSQL connection string
    #[arg(long, global = true, value_name = "URL")]
    pub database_url: Option<String>,
    /// Kafka bootstrap brokers, as host:port,host:port
    #[arg(long, global = true, value_name = "LIST")]
    pub brokers: Option<String>,
    /// Name of the replication slot
    #[arg(long, global = true, value_name = "NAME")]
    pub slot: Option<String>,
    /// Name of the publication
    #[arg(long, global = true, value_name = "NAME")]
    pub publication: Option<String>,
    /// Log output format; text and json also keep each error on one line
    #[arg(long, global = true, env = "OUTBOX_TAILER_LOG_FORMAT", hide_env_values = true, value_enum, default_value_t = LogFormat::Auto, value_name = "FORMAT")]
    pub log_format: LogFormat,
    /// Log level: error, warn, info, debug, trace or off [default: info for run, otherwise warn]
    #[arg(
        long,
        global = true,
        env = "OUTBOX_TAILER_LOG",
        hide_env_values = true,
        value_name = "LEVEL"
    )]
    pub log: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Auto,
    Text,
    Json,
}

impl GlobalArgs {
    pub fn overrides(&self) -> Overrides {
        Overrides {
            url: self.database_url.clone(),
            brokers: self.brokers.clone(),
            slot: self.slot.clone(),
            publication: self.publication.clone(),
            exit_on_refusal: false,
        }
    }
}

/// Builds the "Examples" section of a command's help.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:" $(, "\n  outbox-tailer ", $line)+) };
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the worker: publish committed outbox events to Kafka until stopped
    #[command(after_help = examples!["run", "--log-format json run"])]
    Run(RunArgs),
    /// Create the publication, the replication slot and the position row; run it again after adding
    /// or changing outbox tables
    #[command(after_help = concat!(
        examples!["init --dry-run", "init --worker-role tailer", "init --publish-existing", "init --from-now"],
        "\n\nTo connect as a role other than the configured one, without exposing the password to `ps`:\n  ",
        "OUTBOX_TAILER_DATABASE_URL=postgres://owner:secret@localhost/shop \\
    outbox-tailer init"
    ))]
    Init(InitOptions),
    /// Skip an event that cannot be published, so that the worker can resume
    #[command(after_help = examples!["skip 4711 --reason 'a test'"])]
    Skip(SkipArgs),
    /// List, retry or discard events that were parked or dead-lettered because they could not be
    /// published
    #[command(after_help = examples!["parked", "parked --retry", "parked --retry 42", "parked --give-up 4711 --reason 'a test'", "parked --give-up-from ids.txt --reason 'a test' --dry-run"])]
    Parked(ParkedArgs),
    /// Check the PostgreSQL and Kafka setup and suggest fixes, without changing anything
    #[command(after_help = examples!["check", "check --for run", "check --offline", "check --json", "check --accept wal_unlimited"])]
    Check(CheckArgs),
    /// Show the state of the replication slot, the stored position, Kafka and the worker
    #[command(after_help = examples!["status", "status --watch", "status --json"])]
    Status(StatusArgs),
    /// Print the next Kafka records to be published, without consuming them from the slot
    #[command(after_help = examples!["peek", "peek --key 42 --limit 1", "peek --json"])]
    Peek(PeekArgs),
    /// Compare the outbox tables with the Kafka topics, to prove that the events were delivered
    #[command(after_help = examples!["verify", "verify --id 4711", "verify --json --limit 1000"])]
    Verify(Box<VerifyArgs>),
    /// Republish the events that verify finds missing from their topic
    #[command(after_help = examples!["repair --dry-run", "repair", "repair --key 42 --different"])]
    Repair(Box<RepairArgs>),
    /// Show where one event, or each event of one key, is in Kafka, or why it is not there
    #[command(after_help = examples!["locate 4711", "locate --key 42 --group billing", "locate 4711 --at '2026-01-31 12:00'"])]
    Locate(LocateArgs),
    /// List the events that are unverified, skipped or never streamed, or release them for pruning
    #[command(after_help = examples!["unverified", "unverified --release --verdict retention --reason 'older than the topic'"])]
    Unverified(UnverifiedArgs),
    /// Compare a poller's records with the worker's, and print the configuration and the steps to take
    /// over, without changing anything
    #[command(after_help = examples![
        "compare --database-url postgres://reader@localhost/shop --brokers localhost:9092 --table outbox --topic orders",
        "compare --table outbox --topic orders --topic invoices --write new.toml",
        "compare --config outbox-tailer.toml --json",
    ])]
    Compare(CompareArgs),
    /// Migrate from pollers to WAL streaming; the pollers can keep running
    #[command(after_help = examples!["cutover --dry-run", "cutover", "cutover --flag status --pending NEW --delivered SENT", "cutover --after-id 100"])]
    Cutover(CutoverArgs),
    /// Undo a cutover, so that the pollers publish the outbox again
    #[command(after_help = examples!["handback --dry-run", "handback"])]
    Handback(HandbackArgs),
    /// Publish the events that were missed because the slot was invalidated, dropped or advanced,
    /// and create a new slot
    #[command(after_help = examples!["recover --dry-run", "recover", "recover --skip 4711"])]
    Recover(RecoverOptions),
    /// Republish events that are still stored in the outbox tables
    #[command(after_help = concat!(
        examples!["backfill --dry-run", "backfill --key 42 --topic orders.replay", "backfill --since '2026-01-31 12:00'"],
        "\n\nWrite values as PostgreSQL prints them. Times are in UTC unless they include a time zone."
    ))]
    Backfill(Box<BackfillArgs>),
    /// Delete old outbox rows that have been published to Kafka
    #[command(after_help = examples!["prune --dry-run", "prune --retention 12h"])]
    Prune(PruneArgs),
    /// Migrate from Debezium: translate the connector's configuration and take over its replication
    /// slot
    #[command(after_help = examples![
        "--brokers localhost:9092 adopt connector.json --write outbox-tailer.toml",
        "--config outbox-tailer.toml adopt connector.json",
    ])]
    Adopt(AdoptArgs),
    /// Move streaming to another PostgreSQL server, for a major upgrade, a copy, or a dump and
    /// restore
    #[command(after_help = examples!["handover --seal", "handover --accept"])]
    Handover(HandoverArgs),
    /// Resume streaming after a gap in the slot's history, without publishing the missed events
    #[command(after_help = examples!["accept-gap --dry-run", "accept-gap --reason 'test orders'"])]
    AcceptGap(AcceptGapArgs),
    /// Drop the replication slot, the publication and the position row
    #[command(after_help = examples!["drop --dry-run", "drop"])]
    Drop(DropArgs),
    /// Run a demo in a temporary database and topic, which are dropped at the end
    #[command(after_help = examples![
        "--database-url postgres://postgres@localhost/postgres --brokers localhost:9092 demo --events 500",
        "--database-url postgres://postgres@localhost/postgres demo",
    ])]
    Demo(DemoArgs),
    /// Write man pages and shell completions for bash, zsh and fish
    #[command(after_help = examples!["manual ~/.local/share"])]
    Manual(ManualArgs),
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Exit with code 3 when the worker halts with a refusal, instead of staying up and reporting
    /// not ready
    #[arg(long)]
    pub exit_on_refusal: bool,
}

#[derive(Debug, Args)]
pub struct SkipArgs {
    /// ID of the event, as printed by status or in the worker's log
    #[arg(allow_negative_numbers = true)]
    pub event_id: String,
    /// Reason to store in the audit record
    #[arg(long, default_value = "")]
    pub reason: String,
}

#[derive(Debug, Args)]
pub struct ParkedArgs {
    /// Ask the worker to retry the parked events of this key [default: all keys]
    #[arg(long, value_name = "KEY", num_args = 0..=1, allow_negative_numbers = true)]
    pub retry: Option<Option<String>>,
    /// Discard this event permanently, and retry the other parked events of its key
    #[arg(
        long,
        value_name = "EVENT_ID",
        conflicts_with = "retry",
        allow_negative_numbers = true
    )]
    pub give_up: Option<String>,
    /// Permanently discard the parked events whose ids this file lists, one per line; needs --reason
    #[arg(long, value_name = "FILE", conflicts_with_all = ["retry", "give_up", "json"])]
    pub give_up_from: Option<PathBuf>,
    /// Count the events that --give-up-from would discard, and change nothing
    // clap waives `requires` if the required option conflicts with one that is given. So this option
    // needs its own conflicts, and `--reason` is valid with `--give-up-from`.
    #[arg(long, requires = "give_up_from", conflicts_with_all = ["retry", "give_up", "json"])]
    pub dry_run: bool,
    /// Reason to store in the audit record
    #[arg(long, default_value = "", requires = "give_up")]
    pub reason: String,
    /// Seconds to wait for the worker
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// Print one JSON object per event
    #[arg(long, conflicts_with_all = ["retry", "give_up"])]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// Print the status as a JSON object
    #[arg(long)]
    pub json: bool,
    /// Refresh at this interval, or every 2 seconds if no value is given
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2")]
    pub watch: Option<u64>,
    /// Report LAGGING, with exit code 6, when the lag reaches this many seconds
    #[arg(long, default_value_t = status::LAG_SECONDS, value_name = "N")]
    pub lag_seconds: u64,
}

#[derive(Debug, Args)]
pub struct PeekArgs {
    /// Maximum number of records to print
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: u64,
    /// Print only records with this key
    #[arg(long, value_name = "K", allow_negative_numbers = true)]
    pub key: Option<String>,
    /// Print one JSON object per record
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct CompareArgs {
    /// Outbox table for which to find the settings [default: compare the configured tables with their settings]
    #[arg(long, value_name = "NAME", requires = "topic")]
    pub table: Option<String>,
    /// Topic to which the poller publishes the rows of --table; can be repeated
    #[arg(long, value_name = "NAME", requires = "table")]
    pub topic: Vec<String>,
    /// Write the configuration for --table to this file, which must not exist
    #[arg(long, value_name = "FILE", requires = "table")]
    pub write: Option<PathBuf>,
    /// Leave out the undelivered rows that match this SQL condition, as the takeover will
    #[arg(long, value_name = "CONDITION")]
    pub leave_unpublished: Option<String>,
    #[command(flatten)]
    pub accepted: Accepted,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// Maximum number of events to list for each verdict and reason
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub limit: u32,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
    /// Seconds to wait for the worker to catch up, and again for open Kafka transactions to end
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
pub struct UnverifiedArgs {
    /// Select only events from this table [default: all]
    #[arg(long, value_name = "NAME")]
    pub table: Option<String>,
    /// Select only the event with this ID; can be repeated
    #[arg(long, value_name = "EVENT_ID", allow_negative_numbers = true)]
    pub id: Vec<String>,
    /// Select only events with this verdict or reason, such as missing or retention; can be repeated. --release selects not_streamed and skipped only if they are named
    #[arg(long, value_name = "NAME", value_parser = PossibleValuesParser::new(Verdict::unverified_names()), hide_possible_values = true)]
    pub verdict: Vec<String>,
    /// With --release: select all rows that can no longer be compared with Kafka, instead of listed events
    #[arg(long, requires = "release", conflicts_with_all = ["table", "id", "verdict"])]
    pub incomparable: bool,
    /// Let prune delete the rows of the selected events, although they are not verified
    #[arg(long, requires = "reason")]
    pub release: bool,
    /// Reason to store in the audit record
    #[arg(long, requires = "release")]
    pub reason: Option<String>,
    /// Maximum number of events to list
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(..=100_000))]
    pub limit: u32,
    /// Print the list as a JSON object
    #[arg(long, conflicts_with = "release")]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct RepairArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// Also republish the events whose record differs from their row
    #[arg(long)]
    pub different: bool,
    /// Publish to a compacted topic, although an old event can then replace its key's current state
    #[arg(long)]
    pub allow_rollback: bool,
    /// Maximum number of events to publish per second
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// List the events without publishing them
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for the worker to catch up, and again for open Kafka transactions to end
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Keep events newer than this; a number followed by s, min, h or d [default: prune.retention,
    /// or 7d]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub retention: Option<Duration>,
    /// Maximum number of rows to delete
    #[arg(long, value_name = "N")]
    pub max_rows: Option<u64>,
    /// Number of rows to delete per transaction
    #[arg(long, default_value_t = 5_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub batch_rows: u32,
    /// Milliseconds to pause after each transaction
    #[arg(long, default_value_t = 100, value_name = "MS")]
    pub pause_ms: u64,
    /// Count the rows without deleting them
    #[arg(long)]
    pub dry_run: bool,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct AcceptGapArgs {
    /// Reason to store in the audit record
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Seconds to wait for transactions that write to the outbox
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// Report where streaming would resume and which events would be skipped, without changing
    /// anything
    #[arg(long)]
    pub dry_run: bool,
    /// Print the result as a JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct DropArgs {
    /// Keep the replication slot, so that Debezium can resume from it
    #[arg(long)]
    pub keep_slot: bool,
    /// Drop the slot even if it has unpublished events; give the slot's name to confirm
    #[arg(long, hide_short_help = true, value_name = "SLOT")]
    pub give_up_undelivered: Option<String>,
    /// Reason to store in the audit record
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Seconds to wait for transactions that write to the outbox
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// Print the SQL statements without running them
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Stop after this many events [default: run until Ctrl-C]
    #[arg(long, value_name = "N")]
    pub events: Option<u64>,
    /// Events per second; 0 means no limit
    #[arg(long, default_value_t = 200, value_name = "N")]
    pub rate: u32,
}

#[derive(Debug, Args)]
pub struct ManualArgs {
    /// Data directory that shells and `man` search, such as ~/.local/share
    #[arg(value_name = "DIRECTORY")]
    pub directory: PathBuf,
}
