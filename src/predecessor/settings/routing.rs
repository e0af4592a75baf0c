//! Finds out how a poller chooses the topic of a row.

use std::collections::{BTreeMap, BTreeSet};

use super::changes::string;
use crate::core::convert::Column;
use crate::predecessor::columns::{TOPIC, as_written, is_boolean, is_integer, is_text, varies};
use crate::predecessor::excerpts::EXCERPT_BYTES;
use crate::predecessor::sampling::sample::{Pair, PublishedTable, SampledRow};

/// The most topics that one column is taken to name, and the most entries of a map.
const VALUES_MAX: usize = 100;

/// A topic's name that contains the values of one or two columns.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TopicTemplate<'a> {
    /// The constant text before each column, and the column's index and name.
    parts: Vec<(&'a str, usize, &'a str)>,
    suffix: &'a str,
}

impl<'a> TopicTemplate<'a> {
    /// Returns the templates that give this row this topic, those of one column first.
    pub(crate) fn all(table: &'a PublishedTable, row: &SampledRow, topic: &'a str) -> Vec<Self> {
        let constant = TopicTemplate {
            parts: Vec::new(),
            suffix: topic,
        };
        let mut all = constant.extensions(table, row);
        let longer = Vec::from_iter(all.iter().flat_map(|first| first.extensions(table, row)));
        all.extend(longer);
        all
    }

    /// Returns the templates that have another column in the suffix. Its value must be whole words.
    fn extensions(&self, table: &'a PublishedTable, row: &SampledRow) -> Vec<Self> {
        let columns = table.final_columns();
        let usable =
            columns.filter(|(_, column)| is_text(column) && !column.name.contains(['{', '}']));
        let found = usable.filter_map(|(at, column)| {
            let value = row.text(at).filter(|value| !value.is_empty())?;
            let (before, suffix) = self.suffix.rsplit_once(value)?;
            let is_whole = !before.ends_with(char::is_alphanumeric)
                && !suffix.starts_with(char::is_alphanumeric);
            is_whole.then(|| TopicTemplate {
                parts: [&*self.parts, &[(before, at, &*column.name)]].concat(),
                suffix,
            })
        });
        found.collect()
    }

    pub(crate) fn columns(&self) -> impl Iterator<Item = &str> {
        self.parts.iter().map(|(_, _, name)| *name)
    }

    /// Returns whether each column varies among these pairs, or is named like a topic.
    pub(crate) fn is_evident(&self, pairs: &[Pair<'_>]) -> bool {
        self.parts.iter().all(|(_, at, name)| {
            TOPIC.include(name) || varies(pairs.iter().map(|(_, row)| &row.values[*at]))
        })
    }

    pub(crate) fn topic(&self, row: &SampledRow) -> Option<String> {
        let mut topic = String::new();
        for (before, at, _) in &self.parts {
            topic.extend([*before, row.text(*at)?]);
        }
        Some(topic + self.suffix)
    }

    pub(crate) fn text(&self) -> String {
        let parts = self.parts.iter();
        String::from_iter(parts.map(|(before, _, name)| format!("{before}{{{name}}}")))
            + self.suffix
    }

    pub(crate) fn to_toml(&self) -> String {
        string(&self.text())
    }
}

/// Returns the topics to which the rows go if a column names them, as it might the user's topics.
pub(crate) fn likely_topics<'a>(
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

/// Returns the templates that give each row the topic of its record, those of one column first.
pub(crate) fn templates<'a>(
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

/// The topic for each value of a column.
pub(crate) struct TopicMap<'a> {
    pub column: &'a Column,
    /// The column's index.
    pub at: usize,
    entries: BTreeMap<&'a str, &'a String>,
}

impl TopicMap<'_> {
    pub(crate) fn to_toml(&self) -> String {
        let entries = (self.entries.iter())
            .map(|(value, topic)| format!("{} = {}", string(value), string(topic)));
        let entries = Vec::from_iter(entries).join(", ");
        let column = string(&self.column.name);
        format!("{{ column = {column}, map = {{ {entries} }} }}")
    }
}

/// Returns each map that gives each row the topic of its record, the shortest first. The values of
/// its column must repeat, or any id would do.
pub(crate) fn maps<'a>(table: &'a PublishedTable, pairs: &[Pair<'a>]) -> Vec<TopicMap<'a>> {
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
        (map.len() <= VALUES_MAX.min(pairs.len() / 2)).then_some(TopicMap {
            column,
            at,
            entries: map,
        })
    }));
    maps.sort_by_key(|map| map.entries.len());
    maps
}
