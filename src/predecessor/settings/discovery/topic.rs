//! Finds the topic, and leaves it open if rows or named topics without a record speak against it.

use std::collections::BTreeSet;

use super::setting::Discovered;
use crate::core::{convert::Column, topics::TopicPattern};
use crate::predecessor::columns::{CATEGORY, TOPIC, as_written, is_text, varies};
use crate::predecessor::excerpts::{excerpt, some_of};
use crate::predecessor::sampling::sample::{Pair, Sample};
use crate::predecessor::settings::changes::string;
use crate::predecessor::settings::routing::{self, TopicMap, TopicTemplate};

/// A shorter value can begin a word of a topic's name by chance.
const STEM_MIN: usize = 3;

pub(super) fn find(sample: &Sample, pairs: &[Pair<'_>]) -> Discovered {
    let table = &sample.tables[0];
    let mut found = Discovered::new("topic", Vec::new());
    found.fallback = string(&table.named_topics[0]);
    let Some((first, _)) = pairs.first() else {
        found.options = without_pairs(sample);
        return found;
    };
    let topics = BTreeSet::from_iter(pairs.iter().map(|(record, _)| &record.topic));
    let mut quiet = Vec::from_iter(table.named_topics.iter().cloned());
    quiet.retain(|topic| !topics.contains(topic));

    let mut templates = routing::templates(table, pairs);
    // A column that never varies shows only by its name that it chooses the topic, or by a row that it
    // sends to a named one.
    templates.retain(|template| {
        let mut routed = sample.rows.iter().filter_map(|row| template.topic(row));
        template.is_evident(pairs) || routed.any(|topic| quiet.contains(&topic))
    });
    let unreachable = |template: &TopicTemplate<'_>| {
        let pattern = TopicPattern::parse(&template.text());
        let is_reached = |topic: &String| pattern.as_ref().is_ok_and(|it| it.may_route_to(topic));
        Vec::from_iter(quiet.iter().filter(|topic| !is_reached(topic)).cloned())
    };
    let cost =
        |template: &TopicTemplate<'_>| (unreachable(template).len(), template.columns().count());
    let lowest = templates.iter().map(cost).min();
    templates.retain(|template| Some(cost(template)) == lowest);

    let maps = routing::maps(table, pairs);
    let mut used = Vec::new();
    if let Some(template) = templates.first() {
        found.options = templates.iter().map(TopicTemplate::to_toml).collect();
        used.extend(template.columns());
        quiet = unreachable(template);
    } else if topics.len() == 1 {
        found.options.push(string(&first.topic));
    } else if let Some(map) = maps.first() {
        found.options = maps.iter().map(TopicMap::to_toml).collect();
        found.cautions.push("add the values that the sample lacks, or a default, because an unlisted value halts the worker".to_owned());
        used.push(&map.column.name);
        found.doubt = uncompared_values(sample, pairs, map.at)
            .map(|rows| format!("{rows}, which the map must list"));
    }

    let mut doubts = Vec::from_iter(found.doubt.take());
    if !quiet.is_empty() {
        doubts.push(format!(
            "no record in {} was compared, so it is unknown which rows belong there",
            some_of(quiet)
        ));
    }
    let unused = (table.final_columns()).filter(|(_, column)| !used.contains(&&*column.name));
    let mut likely = unused.filter(|(at, column)| may_choose_topic(pairs, *at, column));
    if let Some((at, rows)) =
        likely.find_map(|(at, _)| Some((at, uncompared_values(sample, pairs, at)?)))
    {
        doubts.push(format!("{rows}, and might belong in another topic"));
        let map = maps.iter().find(|map| map.at == at).map(TopicMap::to_toml);
        found.options.extend(map.filter(|_| used.is_empty()));
    }
    found.doubt = (!doubts.is_empty()).then(|| doubts.join("; "));
    found
}

/// Returns whether a column has one value in all pairs, and that value or the column's name suggests
/// that it chooses the topic.
fn may_choose_topic(pairs: &[Pair<'_>], at: usize, column: &Column) -> bool {
    let value = pairs[0]
        .1
        .text(at)
        .unwrap_or_default()
        .trim_end()
        .to_lowercase();
    let is_in_name = |(record, _): &Pair<'_>| {
        let topic = record.topic.to_lowercase();
        let mut places = topic.match_indices(&value);
        places.any(|(start, _)| !topic[..start].ends_with(char::is_alphanumeric))
    };
    is_text(column)
        && !varies(pairs.iter().map(|(_, row)| &row.values[at]))
        && (TOPIC.include(&column.name)
            || CATEGORY.include(&column.name)
            || (value.len() >= STEM_MIN && pairs.iter().all(is_in_name)))
}

/// Describes the rows whose value in a column no row with a record has, if there are any.
fn uncompared_values(sample: &Sample, pairs: &[Pair<'_>], at: usize) -> Option<String> {
    let column = &sample.tables[0].columns[at];
    let compared = BTreeSet::from_iter(pairs.iter().map(|(_, row)| row.text(at)));
    let values = sample.rows.iter().map(|row| row.text(at));
    let show = |value: Option<&str>| match value {
        Some(value) => excerpt(as_written(column, value).as_bytes(), 0),
        None => "NULL".to_owned(),
    };
    let others = some_of(values.filter(|value| !compared.contains(value)).map(show));
    let name = string(&column.name);
    (!others.is_empty())
        .then(|| format!("only rows without a compared record have {others} in column {name}"))
}

/// Returns the options that the names of the columns and of the topics suggest.
fn without_pairs(sample: &Sample) -> Vec<String> {
    let table = &sample.tables[0];
    let named = &table.named_topics[0];
    let mut of_rows = (sample.rows.iter()).map(|row| TopicTemplate::all(table, row, named));
    let mut templates = of_rows.find(|all| !all.is_empty()).unwrap_or_default();
    templates.retain(|template| template.is_evident(&[]));
    if !templates.is_empty() {
        return templates.iter().map(TopicTemplate::to_toml).collect();
    }
    let columns = (table.columns.iter()).filter(|column| TOPIC.include(&column.name));
    let columns = columns.map(|column| format!("{{{}}}", column.name));
    let options = table.named_topics.iter().cloned().chain(columns);
    options.map(|option| string(&option)).collect()
}
