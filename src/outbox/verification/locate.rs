//! Finds the rows and the records of one event or one key.
//!
//! The search starts with the records around the event's time in the partition of its key, and
//! widens until it finds them. An event is missing only after the whole topic was read.

mod search;
pub(crate) mod story;
mod target;

use std::sync::mpsc;
use std::time::Duration;

use rdkafka::message::BorrowedMessage;
use tokio::task::spawn_blocking;

use super::comparison::compare;
use super::scope::{RecordScope, RecordSpan, Scope};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::kafka::groups;
use crate::outbox::record_schemas::RecordSchemas;
use crate::outbox::selection::Selection;
use crate::postgres;
use search::Search;
use story::Story;
use target::Target;

/// What to find, as the user typed it.
pub(crate) struct LocateQuery {
    /// The table, and at most one id and one key.
    pub selection: Selection,
    /// The approximate time of the event.
    pub at: Option<String>,
    pub group: Option<String>,
    pub whole_topic: bool,
    pub wait: Duration,
}

pub(crate) async fn locate(config: &Config, query: &LocateQuery) -> Result<Story> {
    let mut config = config.clone();
    let sql = postgres::connect(&config.postgres).await?;
    let targets = Target::all(&sql.client, &config, &query.selection).await?;
    let has_id = !query.selection.id.is_empty();
    let times =
        search::event_times(&sql.client, &config, &targets, has_id, query.at.as_deref()).await?;
    config.tables = targets.iter().map(|target| target.table.clone()).collect();

    let mut search = Search::first(times, query.whole_topic);
    let mut story = loop {
        let story = search_once(&config, &targets, query, search).await?;
        match search.next(&story, !query.selection.key.is_empty()) {
            Some(wider) => search = wider,
            None => break story,
        }
    };
    story.attribute_to(&config.prefixes);
    if let Some(group) = query.group.clone() {
        let kafka = config.kafka.clone();
        let partitions = story.partitions();
        let name = group.clone();
        let committed =
            spawn_blocking(move || groups::committed_offsets(&kafka, &name, &partitions)).await;
        let committed = committed.map_err(|e| {
            Error::bug("the task that reads committed offsets failed").with_source(e)
        })?;
        story.group = Some((group, committed?));
    }
    Ok(story)
}

async fn search_once(
    config: &Config,
    targets: &[Target],
    query: &LocateQuery,
    search: Search,
) -> Result<Story> {
    let mut schemas = RecordSchemas::new(config);
    let mut patterns = Vec::from_iter(targets.iter().map(|target| target.pattern.clone()));
    let (found, records) = mpsc::channel();
    let observer = move |message: &BorrowedMessage<'_>| {
        for (table, pattern) in patterns.iter_mut().enumerate() {
            if let Some(record) = pattern.matches(table, message, &mut schemas)? {
                let _ = found.send(record);
                break;
            }
        }
        Ok(())
    };
    let selection = Selection {
        id: query.selection.id.clone(),
        key: query.selection.key.clone(),
        ..Selection::default()
    };
    let span = match search.window() {
        // After a crash the worker repeats at most its window, right after the originals.
        Some((since_ms, until_ms)) => RecordSpan::Between {
            since_ms,
            until_ms,
            further: 2 * config.worker.window_events as i64,
        },
        None => RecordSpan::Whole,
    };
    let scope = Scope {
        records: RecordScope {
            span,
            is_limited_to_expected_partitions: !search.reads_all_partitions(),
            further_topics: targets.iter().flat_map(Target::places).collect(),
            rate: None,
            observer: Some(Box::new(observer)),
        },
        keep: |_| true,
        ..Scope::new(
            &selection,
            if search.waits() {
                query.wait
            } else {
                Duration::ZERO
            },
        )
    };
    let (summary, mut verdicts) = compare(config, scope).await?;
    Story::new(targets, &mut verdicts, records.try_iter(), &summary)
}
