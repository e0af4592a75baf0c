//! Finds the rows and the records of one event or one key.
//!
//! The search starts with the records around the event's time in the partition of its key, and
//! widens until it finds them. An event is missing only after the whole topic was read.

mod story;
mod target;

use std::sync::mpsc;
use std::time::Duration;

use tokio_postgres::Client;

use super::records::{RecordScope, RecordSpan};
use super::verdict::Verdict;
use super::{Scope, compare};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::kafka::reading::reader::committed_offsets;
use crate::kafka::workarounds::watchdog::reading;
use crate::outbox::record_schemas::RecordSchemas;
use crate::outbox::selection::Selection;
use crate::output::Report;
use crate::postgres::{self, sql_error};
use crate::state::rows::watermark;
use crate::state::schema;
use story::Story;
use target::Target;

/// How far a record's timestamp is assumed to be from the event's time, in the first searches.
const MARGINS_MS: [i64; 2] = [2_000, 120_000];

#[derive(Debug, clap::Args)]
pub struct LocateArgs {
    /// ID of the event to find
    #[arg(
        value_name = "EVENT_ID",
        group = "event",
        required_unless_present_any = ["id", "key"],
        allow_negative_numbers = true
    )]
    event_id: Option<String>,
    /// Another way to give EVENT_ID
    #[arg(
        long,
        value_name = "EVENT_ID",
        group = "event",
        allow_negative_numbers = true
    )]
    id: Option<String>,
    /// Key whose events to find; with an ID, the key of that event
    #[arg(long, value_name = "KEY", allow_negative_numbers = true)]
    key: Option<String>,
    /// Search only for events from this table [default: all]
    #[arg(long, value_name = "NAME")]
    table: Option<String>,
    /// Approximate time of the event, where the search starts [default: from its row]
    #[arg(long, value_name = "TIME", requires = "event")]
    at: Option<String>,
    /// Also show whether this consumer group has committed past each record
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    group: Option<String>,
    /// Read every partition from its beginning, to find all copies
    #[arg(long, conflicts_with = "at")]
    whole_topic: bool,
    /// Maximum number of a key's newest events to list
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..))]
    limit: u32,
    /// Print the result as a JSON object
    #[arg(long)]
    json: bool,
    /// Seconds to wait for the worker to catch up if a record is not found
    #[arg(long, default_value_t = 30, value_name = "SECONDS")]
    wait: u64,
}

impl LocateArgs {
    fn id(&self) -> Option<&String> {
        self.event_id.as_ref().or(self.id.as_ref())
    }
}

#[derive(Clone, Copy, PartialEq)]
enum Search {
    /// Between two times, in milliseconds since 1970.
    Between(i64, i64),
    /// The partitions of the key.
    Partitions,
    /// The same after waiting for the worker. That takes seconds if it is idle, so it is done only if necessary.
    AfterWaiting,
    Everything,
}

/// Prints where one event, or each event of one key, is in Kafka. Returns the exit code.
pub(crate) async fn locate(config: &Config, args: &LocateArgs) -> Result<u8> {
    let mut selection = Selection {
        table: args.table.clone(),
        id: Vec::from_iter(args.id().cloned()),
        key: Vec::from_iter(args.key.clone()),
        ..Selection::default()
    };
    selection.note_uncovered(config, "locate")?;
    let sql = postgres::connect(&config.postgres).await?;
    let targets = Target::all(&sql.client, config, &selection).await?;
    let mut searches = Vec::new();
    if let Some((earliest, latest)) = event_times(&sql.client, config, &targets, args).await? {
        searches.extend(MARGINS_MS.map(|margin| {
            Search::Between(
                earliest.saturating_sub(margin),
                latest.saturating_add(margin),
            )
        }));
    }
    let mut searches = searches.into_iter();
    let mut config = config.clone();
    config.tables = targets.iter().map(|target| target.table.clone()).collect();
    selection.table = None;

    let mut search = if args.whole_topic {
        Search::Everything
    } else {
        searches.next().unwrap_or(Search::Partitions)
    };
    let mut story = loop {
        let story = search_once(&config, &targets, &selection, args, search).await?;
        let is_found =
            story.places().next().is_some() && !story.has(|verdict| !verdict.has_record());
        search = match search {
            _ if is_found => break story,
            Search::Everything => break story,
            Search::Between(..) => searches.next().unwrap_or(Search::Partitions),
            Search::Partitions if story.has(|verdict| verdict == Verdict::Pending) => {
                Search::AfterWaiting
            }
            _ if story.has(|verdict| verdict.needs_operator() || verdict == Verdict::NotSetUp) => {
                Search::Everything
            }
            // Another producer, or this stream before its setup, can have put the key elsewhere.
            _ if args.key.is_some() && story.events.is_empty() => Search::Everything,
            _ => break story,
        };
    };
    story.limit = args.limit as usize;
    story.has_key = args.key.is_some();
    story.attribute_to(&config.prefixes);
    if let Some(group) = args.group.clone() {
        let partitions = story
            .places()
            .map(|place| (place.topic.clone(), place.partition))
            .collect();
        let read = move || {
            committed_offsets(&config.kafka, &group, &partitions).map(|offsets| (group, offsets))
        };
        story.group = Some(reading("reads committed offsets", read).await??);
    }
    story.emit(args.json)
}

async fn search_once(
    config: &Config,
    targets: &[Target],
    selection: &Selection,
    args: &LocateArgs,
    search: Search,
) -> Result<Story> {
    let mut schemas = RecordSchemas::new(config);
    let mut patterns = targets.to_vec();
    let (found, records) = mpsc::channel();
    let mut scope = Scope {
        selection: selection.clone(),
        keep: Some(|_| true),
        ..Scope::default()
    };
    scope.records = RecordScope {
        is_limited_to_expected_partitions: search != Search::Everything,
        further_topics: targets.iter().flat_map(Target::places).collect(),
        observer: Some(Box::new(move |message| {
            for (table, target) in patterns.iter_mut().enumerate() {
                if let Some(record) = target.recognize(table, message, &mut schemas)? {
                    let _ = found.send(record);
                    break;
                }
            }
            Ok(())
        })),
        ..RecordScope::default()
    };
    match search {
        Search::Between(since_ms, until_ms) => {
            // After a crash the worker repeats at most its window, right after the originals.
            let further = 2 * config.worker.window_events as i64;
            scope.records.span = RecordSpan::Between {
                since_ms,
                until_ms,
                further,
            };
        }
        Search::Partitions => {}
        Search::AfterWaiting | Search::Everything => scope.wait = Duration::from_secs(args.wait),
    }
    Story::new(targets, compare(config, scope).await?, records.try_iter())
}

/// Returns the earliest and the latest time at which the event with the wanted id was written,
/// according to `--at`, its commit timestamp or the watermarks. The events of a key have no time,
/// because their older rows might be gone.
async fn event_times(
    client: &Client,
    config: &Config,
    targets: &[Target],
    args: &LocateArgs,
) -> Result<Option<(i64, i64)>> {
    if let Some(at) = &args.at {
        let sql = "SELECT floor(extract(epoch FROM $1::text::timestamptz) * 1000)::bigint";
        let row = client.query_one(sql, &[at]).await;
        let at_ms = row
            .map_err(|e| Error::usage(sql_error("invalid time in --at", e).line()))?
            .get(0);
        return Ok(Some((at_ms, at_ms)));
    }
    let selected = targets.iter().filter(|target| target.is_selected);
    let rows = Vec::from_iter(selected.flat_map(|target| &target.rows));
    let ([row], Some(_)) = (&rows[..], args.id()) else {
        return Ok(None);
    };
    if row.committed_ms.is_some() || !schema::exists(client).await? {
        return Ok(row.committed_ms.zip(row.committed_ms));
    }
    let watermarks = watermark::times(client, &config.postgres.slot).await?;
    let (earlier, later) =
        watermarks.split_at(watermarks.partition_point(|&(xmax, _)| xmax <= row.xid));
    let latest = later.first().map_or(i64::MAX, |&(_, at_ms)| at_ms);
    Ok(earlier.last().map(|&(_, at_ms)| (at_ms, latest)))
}
