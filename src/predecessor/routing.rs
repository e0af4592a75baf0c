//! Finds out how a poller chooses the topic of a row.

use std::collections::{BTreeMap, BTreeSet};

use super::columns::{as_written, is_boolean, is_integer, is_text};
use super::excerpts::EXCERPT_BYTES;
use super::sample::{Pair, PublishedTable, SampledRow};
use super::settings::string;

/// The most topics that one column is taken to name, and the most entries of a map.
const VALUES_MAX: usize = 100;

/// A topic's name that contains the value of one column.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TopicTemplate<'a> {
    pub column: &'a str,
    at: usize,
    prefix: &'a str,
    suffix: &'a str,
}

impl<'a> TopicTemplate<'a> {
    /// Returns the templates that give this row this topic. A value must be whole words of the name.
    pub(super) fn all(table: &'a PublishedTable, row: &SampledRow, topic: &'a str) -> Vec<Self> {
        let columns = table.final_columns();
        let usable =
            columns.filter(|(_, column)| is_text(column) && !column.name.contains(['{', '}']));
        let found = usable.filter_map(|(at, column)| {
            let value = row.text(at).filter(|value| !value.is_empty())?;
            let (prefix, suffix) = topic.rsplit_once(value)?;
            let is_whole = !prefix.ends_with(char::is_alphanumeric)
                && !suffix.starts_with(char::is_alphanumeric);
            is_whole.then_some(TopicTemplate {
                column: &column.name,
                at,
                prefix,
                suffix,
            })
        });
        found.collect()
    }

    fn topic(&self, row: &SampledRow) -> Option<String> {
        Some([self.prefix, row.text(self.at)?, self.suffix].concat())
    }

    pub(super) fn to_toml(&self) -> String {
        string(&format!(
            "{}{{{}}}{}",
            self.prefix, self.column, self.suffix
        ))
    }
}

/// Returns the topics to which the rows go if a column names them, as it might the user's topics.
pub(super) fn likely_topics<'a>(
    table: &PublishedTable,
    rows: impl Iterator<Item = &'a SampledRow> + Clone,
) -> BTreeSet<String> {
    let mut templates = BTreeSet::new();
    for row in rows.clone() {
        let named = table.named_topics.iter();
        templates.extend(named.flat_map(|topic| TopicTemplate::all(table, row, topic)));
    }
    let topics = templates
        .iter()
        .map(|template| BTreeSet::from_iter(rows.clone().filter_map(|row| template.topic(row))));
    topics
        .filter(|topics| topics.len() <= VALUES_MAX)
        .flatten()
        .collect()
}

/// Returns the templates that give each row the topic of its record.
pub(super) fn templates<'a>(
    table: &'a PublishedTable,
    pairs: &[Pair<'a>],
) -> Vec<TopicTemplate<'a>> {
    let Some((record, row)) = pairs.first() else {
        return Vec::new();
    };
    let mut templates = TopicTemplate::all(table, row, &record.topic);
    templates.retain(|template| {
        (pairs.iter()).all(|(record, row)| template.topic(row).as_ref() == Some(&record.topic))
    });
    templates
}

/// Returns the TOML of each map that gives each row the topic of its record, the shortest first. The
/// values of its column must repeat, or any id would do.
pub(super) fn maps(table: &PublishedTable, pairs: &[Pair<'_>]) -> Vec<String> {
    let columns = table.final_columns();
    let usable =
        columns.filter(|(_, column)| is_text(column) || is_integer(column) || is_boolean(column));
    let mut maps = Vec::from_iter(usable.filter_map(|(at, column)| {
        let mut map = BTreeMap::new();
        for (record, row) in pairs {
            let value = row.text(at).filter(|value| value.len() <= EXCERPT_BYTES)?;
            if *map
                .entry(as_written(column, value))
                .or_insert(&record.topic)
                != &record.topic
            {
                return None;
            }
        }
        (map.len() <= VALUES_MAX.min(pairs.len() / 2)).then_some((column, map))
    }));
    maps.sort_by_key(|(_, map)| map.len());
    let toml = maps.iter().map(|(column, map)| {
        let entries = map
            .iter()
            .map(|(value, topic)| format!("{} = {}", string(value), string(topic)));
        let entries = Vec::from_iter(entries).join(", ");
        format!(
            "{{ column = {}, map = {{ {entries} }} }}",
            string(&column.name)
        )
    });
    toml.collect()
}
