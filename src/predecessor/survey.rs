//! Learns all that `compare` prints about a poller: its kind, its settings, and the differences that
//! remain with them.
//!
//! A poller that deletes leaves nothing to compare. So if few records have a row, `compare` watches a table of
//! under 1,000 rows for up to 10 s, and then takes a second sample. An empty sample shows an empty table only if
//! every page was read.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use tokio::time::Instant;
use tokio_postgres::Client;

use super::comparison::Comparison;
use super::comparison::pairing::Predecessor;
use super::excerpts::some_of;
use super::report::{ReportOptions, TakeoverReport, findings};
use super::sampling::sample::{PublishedTable, Sample};
use super::sampling::{self, WATCH_TIME};
use super::settings::changes::string;
use super::settings::discovery::{Discovered, creation_time, discover};
use super::settings::recipes;
use super::settings::suggestion::{Suggestion, suggest};
use crate::config::{Config, draft::Draft};
use crate::error::{Error, Result};
use crate::output::note;

/// With fewer pairs, a table is watched for rows that the poller deletes.
const PAIRS_MIN: usize = 10;
/// A table with more rows is not watched, because it would be read many times.
const WATCHED_ROWS_MAX: usize = 1_000;
const OPTIONS: ReportOptions = ReportOptions {
    is_dry_run: true,
    is_too_late: false,
};

/// The settings with which the poller is compared.
#[derive(Clone, Copy)]
pub(crate) enum Subject<'a> {
    /// The settings of a configuration. `has_begun` says that the worker's stream exists, so that no
    /// other settings may be suggested.
    Configured { config: &'a Config, has_begun: bool },
    /// The best settings that can be found for a table and some of its topics.
    New {
        draft: &'a Draft,
        table: &'a str,
        topics: &'a [String],
    },
}

pub(crate) struct Survey {
    /// The configuration that was compared.
    pub config: Config,
    pub comparison: Comparison,
    pub report: TakeoverReport,
    /// The lines that a new configuration needs in `[kafka]`, and those of its `[[outbox]]`.
    pub kafka: Vec<String>,
    pub outbox: Vec<String>,
    /// The decisions that those lines leave to the user.
    pub choices: Vec<String>,
}

impl Subject<'_> {
    /// Returns the configuration with which the sample is read.
    pub(crate) fn config(&self) -> Result<Config> {
        match *self {
            Subject::Configured { config, .. } => Ok(config.clone()),
            Subject::New {
                draft,
                table,
                topics,
            } => {
                let topics = Vec::from_iter(topics.iter().map(|topic| string(topic)));
                let outbox = [
                    format!("table = {}", string(table)),
                    format!("topic = {}", topics[0]),
                    format!("topics = [{}]", topics.join(", ")),
                    "key = false".to_owned(),
                    "headers = []".to_owned(),
                ];
                draft.config(&[], &outbox)
            }
        }
    }

    /// Returns a sample that has only its tables.
    fn empty_sample(&self, config: &Config) -> Sample {
        let table = |table| {
            let mut table = PublishedTable::new(table, "NULL");
            (table.has_unknown_marks, table.is_surveyed) = (true, true);
            if let Subject::New { topics, .. } = self {
                table.named_topics = topics.to_vec();
            }
            table
        };
        Sample {
            tables: config.tables.iter().map(table).collect(),
            ..Sample::default()
        }
    }
}

impl Survey {
    /// Reads a sample and evaluates it. Fails if nothing was compared because something could not be read.
    pub(crate) async fn take(subject: Subject<'_>, client: &Client) -> Result<Self> {
        let (config, began) = (&subject.config()?, Instant::now());
        let sample = sampling::read(config, client, subject.empty_sample(config)).await;
        let first = Survey::of(sample, subject)?;
        let (sample, pairs) = (&first.comparison.sample, first.comparison.compared());
        let may_have_lost_rows = pairs < PAIRS_MIN
            && pairs * 2 < sample.records.len()
            && sample.rows.len() < WATCHED_ROWS_MAX;
        // After a slow first sample, a second one could exceed the time limits.
        let ([table], true) = (
            &*sample.tables,
            may_have_lost_rows && began.elapsed() < WATCH_TIME,
        ) else {
            return Ok(first);
        };
        note(&format!(
            "waiting up to {} s for new rows, because the poller might delete them",
            WATCH_TIME.as_secs()
        ));
        let rows = sampling::watch(config, table.clone()).await?;
        if rows.is_empty() {
            return Ok(first);
        }
        drop(first);
        let sample = Sample {
            rows,
            ..subject.empty_sample(config)
        };
        Survey::of(sampling::read(config, client, sample).await, subject)
    }

    fn of(mut sample: Sample, subject: Subject<'_>) -> Result<Self> {
        let is_unread = sample.partitions.is_empty()
            || sample.tables.iter().all(|table| table.columns.is_empty());
        match (sample.failure.take(), subject) {
            (Some(failure), _) if is_unread || sample.rows.is_empty() => Err(failure),
            (_, Subject::Configured { config, has_begun }) => {
                let comparison = Comparison::new(sample, Predecessor::Poller);
                let suggestion = match has_begun {
                    true => Suggestion::default(),
                    false => suggest(&comparison, config, true),
                };
                Ok(Survey::new(config.clone(), comparison, &suggestion))
            }
            _ if sample.tables[0].columns.is_empty() => Err(Error::transient(
                "could not read the columns of the outbox table",
            )
            .because(sample.omissions.join("; "))),
            (_, Subject::New { draft, table, .. }) => {
                Survey::with_new_settings(sample, draft, table)
            }
        }
    }

    /// Finds the settings, and compares the records with the configuration that they make.
    fn with_new_settings(sample: Sample, draft: &Draft, table: &str) -> Result<Self> {
        let compare = |mut sample: Sample, kafka: &[String], outbox: &[String]| {
            let config = draft.config(kafka, outbox)?;
            sample.tables[0].config = config.tables[0].clone();
            Ok::<_, Error>((Comparison::new(sample, Predecessor::Poller), config))
        };
        let (sample, discovered) = discover(sample);
        let section = |discovered: Vec<String>, suggested: &[String]| {
            let mut lines = vec![format!("table = {}", string(table))];
            lines.extend(discovered);
            // Without this line, the default preset would add its headers.
            if !suggested.iter().any(|line| line.starts_with("headers = ")) {
                lines.push("headers = []".to_owned());
            }
            [&lines, suggested].concat()
        };
        let assumed = Vec::from_iter(discovered.iter().map(Discovered::assumed));
        let (comparison, config) = compare(sample, &[], &section(assumed.clone(), &[]))?;
        let found = suggest(&comparison, &config, true);
        let suggested = Vec::from_iter(found.outboxes.into_values().flatten());
        let (mut comparison, config) = compare(
            comparison.sample,
            &found.kafka,
            &section(assumed, &suggested),
        )?;
        note_other_topics(&mut comparison);
        let kinds = comparison
            .differences
            .keys()
            .filter(|kind| !kind.is_minor());
        let remaining = Suggestion {
            remaining: kinds.cloned().collect(),
            ..Suggestion::default()
        };
        let mut choices = Vec::from_iter(discovered.iter().filter_map(Discovered::choice));
        let mut lines = Vec::from_iter(discovered.iter().flat_map(Discovered::lines));
        if let Some(recipe) = recipes::advice(&comparison.sample) {
            lines.insert(0, format!("# {recipe}"));
            if !choices.is_empty() || comparison.compared() == 0 {
                choices.insert(0, recipe);
            }
        }
        choices.extend(found.choices);
        Ok(Survey {
            kafka: found.kafka,
            outbox: section(lines, &suggested),
            choices,
            ..Survey::new(config, comparison, &remaining)
        })
    }

    fn new(config: Config, comparison: Comparison, suggestion: &Suggestion) -> Self {
        Survey {
            report: findings(&comparison, &config, suggestion, OPTIONS),
            config,
            comparison,
            kafka: Vec::new(),
            outbox: Vec::new(),
            choices: Vec::new(),
        }
    }

    /// Sets `order` in a new configuration to the poller's id column, or else to the time at which the
    /// rows were written, by which the poller can only have sorted them. Returns whether there is one.
    pub(crate) fn set_order(&mut self, id_column: Option<&str>) -> bool {
        let table = &self.comparison.sample.tables[0];
        let column = id_column.or_else(|| creation_time(table));
        let Some(column) = column.filter(|_| !table.is_configured()) else {
            return false;
        };
        self.outbox.extend([
            "# check that the poller sends each key's events in this order".to_owned(),
            format!("order = {}", string(column)),
        ]);
        true
    }
}

/// Notes the topics to which the new settings route rows, although none of their records was compared.
fn note_other_topics(comparison: &mut Comparison) {
    let topics = comparison.ours.iter().flatten().map(|record| &record.topic);
    let mut others = BTreeSet::from_iter(topics.cloned());
    others.retain(|topic| !comparison.sample.partitions.contains_key(topic));
    let named = &comparison.sample.tables[0].named_topics;
    others.retain(|topic| !named.contains(topic));
    if !others.is_empty() {
        let omission = format!(
            "rows are also routed to {}, where no record was compared",
            some_of(others)
        );
        comparison.sample.omissions.push(omission);
    }
}
