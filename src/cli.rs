//! The command line.

use std::path::PathBuf;
use std::time::Duration;

use clap::builder::PossibleValue;
use clap::{Args, Parser, Subcommand};

use crate::config::{Overrides, duration};
use crate::inspect::Purpose;
use crate::inspect::postgres::OLD_TRANSACTION_SECONDS;
use crate::recovery::RecoverOptions;
use crate::setup::fence::Flag;
use crate::setup::init::InitOptions;

/// Publishes the rows of a PostgreSQL outbox table to Apache Kafka, from the WAL.
#[derive(Debug, Parser)]
#[command(version, after_help = EXIT_CODES)]
pub struct Cli {
    #[command(flatten)]
    pub common: Common,
    #[command(subcommand)]
    pub command: Command,
}

const EXIT_CODES: &str = "\
Each command has examples: outbox-tailer help COMMAND

Exit codes: 0 done; 1 a bug; 2 a mistake in what was given (neither publication nor slot was changed); 3 a refusal \
(events may be missing, or one cannot be published), or a fault that check has found; 4 a server did not \
answer in time; 5 ended by a second signal; 6 lagging (status), or warnings only (check).";

#[derive(Debug, Args)]
#[command(next_help_heading = "Global options")]
pub struct Common {
    /// Configuration file, also looked for in /etc/outbox-tailer [default: outbox-tailer.toml in this directory]
    #[arg(
        long,
        short,
        global = true,
        env = "OUTBOX_TAILER_CONFIG",
        hide_env_values = true,
        value_name = "FILE"
    )]
    pub config: Option<PathBuf>,
    /// Connection string of the PostgreSQL database
    #[arg(long, global = true, value_name = "URL")]
    pub database_url: Option<String>,
    /// Kafka brokers, as host:port,host:port
    #[arg(long, global = true, value_name = "LIST")]
    pub brokers: Option<String>,
    /// Replication slot
    #[arg(long, global = true, value_name = "NAME")]
    pub slot: Option<String>,
    /// Publication
    #[arg(long, global = true, value_name = "NAME")]
    pub publication: Option<String>,
    /// How the log is written
    #[arg(long, global = true, env = "OUTBOX_TAILER_LOG_FORMAT", hide_env_values = true, value_enum, default_value_t = LogFormat::Auto, value_name = "FORMAT")]
    pub log_format: LogFormat,
    /// Log level: error, warn, info, debug, trace or off [default: info for run, else warn]
    #[arg(long, global = true, env = "OUTBOX_TAILER_LOG", hide_env_values = true, value_name = "LEVEL")]
    pub log: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum LogFormat {
    Auto,
    Text,
    Json,
}

impl Common {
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

/// The examples of a command's help.
macro_rules! examples {
    ($($line:literal),+ $(,)?) => { concat!("Examples:" $(, "\n  outbox-tailer ", $line)+) };
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Publish each event that is committed, until told to stop
    #[command(after_help = examples!["run", "--log-format json run"])]
    Run(RunArgs),
    /// Create the publication, the slot and the position; run it again after a change of the outbox tables
    #[command(after_help = concat!(
        examples!["init --dry-run", "init", "init --from-now"],
        "\n\nAs another role than the configuration's, with a password that `ps` does not show:\n  ",
        "OUTBOX_TAILER_DATABASE_URL=postgres://owner:secret@localhost/shop \\
    outbox-tailer init"
    ))]
    Init(InitArgs),
    /// Leave out an event that cannot be published
    #[command(after_help = examples!["skip 4711 --reason 'a test'"])]
    Skip(SkipArgs),
    /// List the events that are set aside because they cannot be published; have them delivered, or leave them out
    #[command(after_help = examples!["parked", "parked --retry", "parked --retry 42", "parked --give-up 4711 --reason 'a test'"])]
    Parked(ParkedArgs),
    /// Say what is wrong with the set-up, and what mends it; changes nothing
    #[command(after_help = examples!["check", "check --for run", "check --json"])]
    Check(CheckArgs),
    /// Show the state of slot, position, Kafka and worker
    #[command(after_help = examples!["status", "status --watch", "status --json"])]
    Status(StatusArgs),
    /// Print the next messages, and leave them to be published
    #[command(after_help = examples!["peek", "peek --key 42 --limit 1", "peek --json"])]
    Peek(PeekArgs),
    /// Take over from pollers, which may go on running
    #[command(after_help = examples!["cutover --dry-run", "cutover", "cutover --flag status --pending NEW --delivered SENT", "cutover --after-id 100"])]
    Cutover(CutoverArgs),
    /// Give the outbox back to the pollers
    #[command(after_help = examples!["handback --dry-run", "handback"])]
    Handback(HandbackArgs),
    /// Publish what is missing after the slot was lost, dropped or advanced, and create a new slot
    #[command(after_help = examples!["recover --dry-run", "recover", "recover --skip 4711"])]
    Recover(RecoverArgs),
    /// Publish stored events once more
    #[command(after_help = concat!(
        examples!["backfill --dry-run", "backfill --key 42 --topic orders.replay", "backfill --since '2026-01-31 12:00'"],
        "\n\nValues are written as PostgreSQL prints them; times are UTC unless they name a zone."
    ))]
    Backfill(Box<BackfillArgs>),
    /// Delete old events that are in Kafka
    #[command(after_help = examples!["prune --dry-run", "prune --retention 12h"])]
    Prune(PruneArgs),
    /// Take over from Debezium: its connector's settings, and its slot
    #[command(after_help = examples![
        "--brokers localhost:9092 adopt connector.json --write outbox-tailer.toml",
        "--config outbox-tailer.toml adopt connector.json",
    ])]
    Adopt(AdoptArgs),
    /// Move the stream to another server: a major upgrade, a copy, or a dump and its restore
    #[command(after_help = examples!["handover --seal", "handover --accept"])]
    Handover(HandoverArgs),
    /// Go on after a gap, without publishing the events in it
    #[command(after_help = examples!["accept-gap --dry-run", "accept-gap --reason 'test orders'"])]
    AcceptGap(AcceptGapArgs),
    /// Remove the slot, the publication and the position
    #[command(after_help = examples!["drop --dry-run", "drop"])]
    Drop(DropArgs),
    /// Try everything in a database and a topic of its own, which are dropped at the end
    #[command(after_help = examples![
        "--database-url postgres://postgres@localhost/postgres --brokers localhost:9092 demo --events 500",
        "--database-url postgres://postgres@localhost/postgres demo",
    ])]
    Demo(DemoArgs),
    /// Write man pages, and completions for bash, zsh and fish
    #[command(after_help = examples!["manual ~/.local/share"])]
    Manual(ManualArgs),
}

#[derive(Debug, Args)]
pub struct RunArgs {
    /// Exit with code 3 at a refusal, instead of staying up and not ready
    #[arg(long)]
    pub exit_on_refusal: bool,
}

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Print the SQL statements; changes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not publish the rows that are in the outbox now
    #[arg(long)]
    pub from_now: bool,
    /// Take over an existing pgoutput slot, at its confirmed LSN
    #[arg(long, value_name = "NAME")]
    pub adopt_slot: Option<String>,
    /// Recreate slot and position. Events that are not published yet are left out
    #[arg(long)]
    pub start_over: bool,
    /// Record the Kafka cluster and the number of partitions of each topic again
    #[arg(long)]
    pub accept_kafka: bool,
    /// Only accept that this topic has lost events, so that prune deletes their rows again
    #[arg(long, value_name = "TOPIC")]
    #[arg(conflicts_with_all = ["from_now", "adopt_slot", "start_over", "accept_kafka", "sample"])]
    pub accept_lost_topic: Option<String>,
    /// Seconds to wait for locks and for older transactions
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// Also create the sample tables sales_order and outbox_event
    #[arg(long)]
    pub sample: bool,
}

impl From<InitArgs> for InitOptions {
    fn from(args: InitArgs) -> Self {
        let InitArgs {
            dry_run,
            from_now,
            adopt_slot,
            start_over,
            accept_kafka,
            accept_lost_topic,
            wait,
            sample,
        } = args;
        Self { dry_run, from_now, adopt_slot, start_over, accept_kafka, accept_lost_topic, wait, sample }
    }
}

#[derive(Debug, Args)]
pub struct SkipArgs {
    /// The id that the refusal names
    #[arg(allow_negative_numbers = true)]
    pub event_id: String,
    /// Reason, for the audit record
    #[arg(long, default_value = "")]
    pub reason: String,
}

#[derive(Debug, Args)]
pub struct ParkedArgs {
    /// Have the worker deliver the events of this key [default: of every key]
    #[arg(long, value_name = "KEY", num_args = 0..=1, allow_negative_numbers = true)]
    pub retry: Option<Option<String>>,
    /// Leave this event out for good, and have the others of its key delivered
    #[arg(long, value_name = "EVENT_ID", conflicts_with = "retry", allow_negative_numbers = true)]
    pub give_up: Option<String>,
    /// Reason, for the audit record
    #[arg(long, default_value = "", requires = "give_up")]
    pub reason: String,
    /// Seconds to wait for the worker
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// One JSON object for each event
    #[arg(long, conflicts_with_all = ["retry", "give_up"])]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct CheckArgs {
    /// One JSON object
    #[arg(long)]
    pub json: bool,
    /// Also check the role's rights for this command; cutover stands for handback, accept-gap, adopt and handover, too [default: init before the set-up, run after it]
    #[arg(long = "for", value_enum, value_name = "COMMAND")]
    pub purpose: Option<Purpose>,
    /// With `--for cutover`: the column in which pollers mark a row that they have published [default: published_at]
    #[arg(long, value_name = "NAME")]
    pub column: Option<String>,
    #[command(flatten)]
    pub flag: FlagArgs,
    /// List transactions that have been open for this many seconds
    #[arg(long, default_value_t = OLD_TRANSACTION_SECONDS, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(..=31_536_000))]
    pub old_transaction: u64,
}

impl clap::ValueEnum for Purpose {
    fn value_variants<'a>() -> &'a [Self] {
        &[Self::Init, Self::Run, Self::Skip, Self::Prune, Self::Backfill, Self::Recover, Self::Cutover]
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        let named = PossibleValue::new;
        Some(match self {
            Self::Init => named("init"),
            Self::Run => named("run").aliases(["status", "peek"]),
            Self::Skip => named("skip").alias("parked"),
            Self::Prune => named("prune"),
            Self::Backfill => named("backfill"),
            Self::Recover => named("recover"),
            Self::Cutover => named("cutover").aliases(["handback", "accept-gap", "adopt", "handover"]),
        })
    }
}

#[derive(Debug, Args)]
pub struct StatusArgs {
    /// One JSON object
    #[arg(long)]
    pub json: bool,
    /// Repeat every 2 seconds, or at this interval
    #[arg(long, value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2")]
    pub watch: Option<u64>,
    /// Lagging, with exit code 6, from this many seconds on
    #[arg(long, default_value_t = 60, value_name = "N")]
    pub lag_seconds: u64,
}

#[derive(Debug, Args)]
pub struct PeekArgs {
    /// Number of messages at most
    #[arg(long, default_value_t = 10, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub limit: u64,
    /// Only messages with this key
    #[arg(long, value_name = "K", allow_negative_numbers = true)]
    pub key: Option<String>,
    /// One JSON object for each message
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct CutoverArgs {
    /// Column in which pollers mark a row that they have published; the last cutover's is remembered [default: published_at]
    #[arg(long, value_name = "NAME")]
    pub column: Option<String>,
    #[command(flatten)]
    pub flag: FlagArgs,
    /// The pollers go by the time, although the table has a status or the last cutover had a flag
    #[arg(long, conflicts_with = "flag")]
    pub no_flag: bool,
    /// Publish what stopped pollers have left
    #[arg(long)]
    pub drain: bool,
    /// The last id that a stopped poller has published
    #[arg(long, value_name = "ID", conflicts_with_all = ["column", "flag", "drain", "for_good"])]
    pub after_id: Option<String>,
    /// Column of that id [default: the configured id]
    #[arg(long, value_name = "NAME", requires = "after_id")]
    pub id_column: Option<String>,
    /// Remove the trigger, so that the column can be dropped; there is no way back
    #[arg(long, conflicts_with_all = ["flag", "drain"])]
    pub for_good: bool,
    /// Say what would be done; changes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for locks and for older transactions
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
pub struct FlagArgs {
    /// Column with the pollers' flag or status; the trigger sets it, too
    #[arg(long, value_name = "NAME")]
    pub flag: Option<String>,
    /// Value of that column in a row that is not published
    #[arg(long, default_value = "false", value_name = "VALUE", requires = "flag")]
    pub pending: String,
    /// Value that pollers write after publishing
    #[arg(long, default_value = "true", value_name = "VALUE", requires = "flag")]
    pub delivered: String,
}

impl FlagArgs {
    pub(crate) fn given(&self) -> Option<Flag> {
        Some(Flag {
            column: self.flag.clone()?,
            pending: self.pending.clone(),
            delivered: self.delivered.clone(),
        })
    }
}

#[derive(Debug, Args)]
pub struct HandbackArgs {
    /// Say what would be done; changes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for a worker and for locks; no limit while events are held
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
pub struct RecoverArgs {
    /// Say what would be published and what is missing for good; changes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// One JSON object, on the last line
    #[arg(long)]
    pub json: bool,
    /// Events a second at most
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Leave out an event that cannot be published; may be repeated
    #[arg(long, value_name = "EVENT_ID")]
    pub skip: Vec<String>,
    /// Search the whole topic for what was published, also for rows that were updated since
    #[arg(long)]
    pub whole_topic: bool,
    /// Also publish old events if it is not known whether they were published
    #[arg(long)]
    pub repeat_unproven: bool,
    /// Accept another server, or a restored copy, as the right one
    #[arg(long)]
    pub accept_identity: bool,
    /// Seconds to wait for locks and for older transactions
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
}

impl From<RecoverArgs> for RecoverOptions {
    fn from(args: RecoverArgs) -> Self {
        let RecoverArgs { dry_run, json, rate, skip, whole_topic, repeat_unproven, accept_identity, wait } =
            args;
        Self { dry_run, json, rate, skip, whole_topic, repeat_unproven, accept_identity, wait }
    }
}

#[derive(Debug, Args, Default)]
pub struct BackfillArgs {
    /// Only this table [default: all]
    #[arg(long, value_name = "NAME")]
    pub table: Option<String>,
    /// Only events of this key; may be repeated
    #[arg(long, value_name = "KEY")]
    pub key: Vec<String>,
    /// Only keys from this one on
    #[arg(long, value_name = "KEY")]
    pub from_key: Option<String>,
    /// Only keys up to this one
    #[arg(long, value_name = "KEY")]
    pub to_key: Option<String>,
    /// Only the event with this id; may be repeated
    #[arg(long, value_name = "EVENT_ID")]
    pub id: Vec<String>,
    /// Only from this value of the `order` column on
    #[arg(long, value_name = "N")]
    pub from_revision: Option<String>,
    /// Only up to this value of the `order` column
    #[arg(long, value_name = "N")]
    pub to_revision: Option<String>,
    /// Only events written at this time or later
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Only events written before this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Column that tells when an event was written [default: the commit's, with track_commit_timestamp]
    #[arg(long, value_name = "NAME")]
    pub time_column: Option<String>,
    /// Only events that accept-gap or init --from-now has left out
    #[arg(long, conflicts_with = "topic")]
    pub not_streamed: bool,
    /// Publish to this topic instead
    #[arg(long, value_name = "NAME")]
    pub topic: Option<String>,
    /// Events a second at most
    #[arg(long, value_name = "N", default_value_t = 20_000, value_parser = clap::value_parser!(u32).range(1..))]
    pub rate: u32,
    /// Start an interrupted backfill from the beginning
    #[arg(long)]
    pub again: bool,
    /// Count the events; publishes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
    /// Seconds to wait for the stream to publish what is committed now
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Keep younger events; a number with s, min, h or d [default: prune.retention, or 7d]
    #[arg(long, value_name = "TIME", value_parser = duration)]
    pub retention: Option<Duration>,
    /// Number of rows at most
    #[arg(long, value_name = "N")]
    pub max_rows: Option<u64>,
    /// Rows in one transaction
    #[arg(long, default_value_t = 5_000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub batch_rows: u32,
    /// Milliseconds to pause after each transaction
    #[arg(long, default_value_t = 100, value_name = "MS")]
    pub pause_ms: u64,
    /// Count the rows; deletes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args)]
pub struct AcceptGapArgs {
    /// Reason, for the audit record
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Seconds to wait for transactions that write to the outbox
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// Say where the stream would go on, and what it would leave out; changes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// One JSON object
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Args, Default)]
pub struct AdoptArgs {
    /// The connector's configuration: JSON or properties of Kafka Connect, Strimzi's KafkaConnector, or Debezium Server's application.properties
    #[arg(value_name = "CONNECTOR_FILE")]
    pub connector: PathBuf,
    /// Configuration of the Connect worker; its converters are used where the connector sets none
    #[arg(long, value_name = "FILE")]
    pub worker: Option<PathBuf>,
    /// Write the configuration to this file, which must not exist
    #[arg(long, value_name = "FILE")]
    pub write: Option<PathBuf>,
    /// Take over although the listed differences exist
    #[arg(long)]
    pub accept_differences: bool,
    /// Say what would be done; changes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait until Debezium has confirmed, and again until it is stopped
    #[arg(long, default_value_t = 600, value_name = "SECONDS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("side").required(true))]
pub struct HandoverArgs {
    /// On the old server, with producers stopped: publish the rest and end the stream
    #[arg(long, group = "side")]
    pub seal: bool,
    /// On the new server: publish what is missing, and go on there
    #[arg(long, group = "side")]
    pub accept: bool,
    /// Leave out an event that cannot be published; may be repeated
    #[arg(long, value_name = "EVENT_ID", conflicts_with = "seal")]
    pub skip: Vec<String>,
    /// Also publish old events if it is not known whether they were published
    #[arg(long, conflicts_with = "seal")]
    pub repeat_unproven: bool,
    /// Say what would be done; changes nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Seconds to wait for the last events and for locks
    #[arg(long, default_value_t = 60, value_name = "SECONDS")]
    pub wait: u64,
}

#[derive(Debug, Args)]
pub struct DropArgs {
    /// Keep the slot, for Debezium to go on with
    #[arg(long, conflicts_with = "give_up_undelivered")]
    pub keep_slot: bool,
    /// Also drop this slot if it holds events that are not published
    #[arg(long, value_name = "SLOT")]
    pub give_up_undelivered: Option<String>,
    /// Reason, for the audit record
    #[arg(long, default_value = "")]
    pub reason: String,
    /// Seconds to wait for transactions that write to the outbox
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    pub wait: u64,
    /// Print the SQL statements; changes nothing
    #[arg(long)]
    pub dry_run: bool,
}

#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Stop after this many events [default: at Ctrl-C]
    #[arg(long, value_name = "N")]
    pub events: Option<u64>,
    /// Events a second; 0 is as fast as possible
    #[arg(long, default_value_t = 200, value_name = "N")]
    pub rate: u32,
}

#[derive(Debug, Args)]
pub struct ManualArgs {
    /// Where shells and `man` look, such as ~/.local/share
    #[arg(value_name = "DIRECTORY")]
    pub directory: PathBuf,
}
