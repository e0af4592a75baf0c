//! Finds the topic, id, key and payload of a table that no configuration describes.
//!
//! The records decide. If none can be paired with a row, the names and constraints of the columns
//! do, and the verdict says that nothing was compared.

use std::collections::{BTreeSet, HashSet};

use postgres_types::Type;

use super::columns::{CREATED, ID, KEY, PAYLOAD, TOPIC, has_type, is_integer, is_text, is_time};
use super::comparison::Comparison;
use super::pairing::{
    self, Predecessor, candidate_ids, content, decode, for_each_member, member_names,
};
use super::routing::{self, TopicTemplate};
use super::sample::{Pair, PublishedTable, Sample};
use super::settings::{string, undecided};
use super::suggestion::varies;
use crate::core::convert::{Column, Format, Precision};
use crate::core::{Outbox, outbox_event::ColumnName};

/// The value of a setting that the user must choose. No command accepts it.
const PLACEHOLDER: &str = "CHOOSE ONE";
/// The most columns with which the pairing is tried as the id.
const IDS_MAX: usize = 4;
/// The number of rows and of records from which some are expected to have a key in common.
const OVERLAP_MIN: usize = 20;
/// The longest text between the two columns of a key.
const SEPARATOR_MAX: usize = 3;

/// A key of `[[outbox]]`, and the TOML values that the sample allows for it, the most likely first.
pub(super) struct Discovered {
    key: &'static str,
    options: Vec<String>,
    /// The value to compare with if there is no option.
    fallback: String,
    /// The check that the user should make if there is exactly one option.
    caution: Option<&'static str>,
}

impl Discovered {
    fn new(key: &'static str, options: Vec<String>, fallback: String) -> Self {
        Discovered {
            key,
            options,
            fallback,
            caution: None,
        }
    }

    fn fixed(key: &'static str, value: &str) -> Self {
        Self::new(key, vec![string(value)], String::new())
    }

    fn columns(key: &'static str, names: &[String], table: &PublishedTable) -> Self {
        let options = names.iter().map(|name| string(name)).collect();
        Self::new(key, options, string(&table.columns[0].name))
    }

    /// Returns the line with which the records are compared.
    pub(super) fn assumed(&self) -> String {
        let value = self.options.first().unwrap_or(&self.fallback);
        format!("{} = {value}", self.key)
    }

    /// Describes what the user has to decide, if anything.
    pub(super) fn choice(&self) -> Option<String> {
        let reason = match self.options.len() {
            0 => format!(
                "found no column that fits {}; docs/configuration.md also has members of JSON columns, maps and templates",
                self.key
            ),
            1 => return None,
            _ => format!("the sample cannot decide {}", self.key),
        };
        let settings = self
            .options
            .iter()
            .map(|value| format!("{} = {value}", self.key));
        Some(undecided(&reason, settings))
    }

    /// Returns the lines for the configuration file.
    pub(super) fn lines(&self) -> Vec<String> {
        match (self.choice(), self.caution) {
            (Some(choice), _) => vec![
                format!("# {choice}"),
                format!("{} = {}", self.key, string(PLACEHOLDER)),
            ],
            (None, Some(caution)) => vec![format!("# {caution}"), self.assumed()],
            (None, None) => vec![self.assumed()],
        }
    }
}

/// Returns the settings of the sample's only table. It drops the topics that were read in vain.
pub(super) fn discover(mut sample: Sample) -> (Sample, Vec<Discovered>) {
    // The pairing needs the payload and the key as evidence, before its pairs can confirm them.
    let payloads = payload_columns(&sample);
    let keys = likely_key_columns(&sample);
    let first = sample.tables[0].columns[0].name.clone();
    let outbox = &mut sample.tables[0].config.outbox;
    outbox.payload = ColumnName::new(payloads.first().unwrap_or(&first));
    if let Some(key) = keys.first() {
        outbox.key = ColumnName::new(key);
    }
    let ids = id_column(&mut sample);
    sample.tables[0].config.outbox.id = ColumnName::new(ids.first().unwrap_or(&first));

    let mut topics = BTreeSet::from_iter(sample.tables[0].named_topics.clone());
    let pairs = pairing::pair(&sample, &sample.build_all(), Predecessor::Poller);
    topics.extend(pairs.keys().map(|&at| sample.records[at].topic.clone()));
    sample.retain_topics(&topics);

    let comparison = Comparison::new(sample, Predecessor::Poller);
    let (sample, pairs) = (&comparison.sample, comparison.pairs_of(0));
    let table = &sample.tables[0];
    let mut settings = vec![
        topic(sample, &pairs),
        Discovered::columns("id", &ids, table),
    ];
    settings.extend(key(sample, &pairs, &keys));
    settings.push(Discovered::columns("payload", &payloads, table));
    (comparison.sample, settings)
}

/// Returns the columns that have the highest score, unless that is zero.
fn best<'a>(scores: impl Iterator<Item = (&'a Column, usize)>) -> Vec<String> {
    let scores = Vec::from_iter(scores.filter(|(_, score)| *score > 0));
    let highest = scores.iter().map(|(_, score)| *score).max();
    let best = scores.iter().filter(|(_, score)| Some(*score) == highest);
    best.map(|(column, _)| column.name.clone()).collect()
}

/// Returns the bytes that a record would have for each value of a column.
fn values_of(sample: &Sample, column: &Column) -> Vec<Vec<u8>> {
    let build = sample.builder(|outbox| {
        outbox.id = ColumnName::new(&column.name);
        outbox.payload = ColumnName::new(&column.name);
    });
    let records = sample.rows.iter().flat_map(build);
    records.filter_map(|record| record.value).collect()
}

/// Returns the columns that are most likely to be the payload.
fn payload_columns(sample: &Sample) -> Vec<String> {
    let (mut whole, mut wrapped, mut shapes) = (HashSet::new(), HashSet::new(), HashSet::new());
    for record in &sample.records {
        whole.insert(content(record.value.as_deref()));
        shapes.insert(member_names(record.value.as_deref()));
        for_each_member(record, |_, member| {
            if let [b'{' | b'[', ..] = member {
                wrapped.insert(content(Some(member)));
            }
        });
    }
    shapes.remove(&BTreeSet::new());
    let is_document = |column: &Column| has_type(column, &[Type::JSON, Type::JSONB, Type::BYTEA]);
    let columns = sample.tables[0].columns.iter();
    let columns = Vec::from_iter(columns.filter(|column| is_document(column) || is_text(column)));
    let evidence = Vec::from_iter(columns.iter().map(|column| {
        let values = values_of(sample, column);
        let contents = HashSet::from_iter(values.iter().map(|value| content(Some(value))));
        let has_shape = |value: &Vec<u8>| shapes.contains(&member_names(Some(value)));
        // From the strongest evidence to the weakest.
        [
            contents.intersection(&whole).count(),
            contents.intersection(&wrapped).count(),
            usize::from(values.iter().any(has_shape)),
            usize::from(PAYLOAD.include(&column.name)),
            usize::from(is_document(column)),
        ]
    }));
    let highest = evidence.iter().max().filter(|highest| **highest != [0; 5]);
    let best = columns
        .iter()
        .zip(&evidence)
        .filter(|(_, found)| Some(*found) == highest);
    best.map(|(column, _)| column.name.clone()).collect()
}

/// Returns the columns that have the most keys of the records among their values.
fn likely_key_columns(sample: &Sample) -> Vec<String> {
    let keys = sample
        .records
        .iter()
        .filter_map(|record| record.key.as_deref());
    let keys = HashSet::<_>::from_iter(keys.map(decode));
    let table = &sample.tables[0];
    best(table.columns.iter().enumerate().map(|(at, column)| {
        let values = HashSet::<_>::from_iter(sample.rows.iter().filter_map(|row| row.text(at)));
        let shared = values.iter().filter(|value| keys.contains(**value)).count();
        // A serial number has all small keys among its values, but many others too.
        (column, shared * shared * 1000 / values.len().max(1))
    }))
}

/// Returns the column that identifies an event, if there is one. One that the records carry is preferred.
fn id_column(sample: &mut Sample) -> Vec<String> {
    let table = &sample.tables[0];
    let named = table.columns.iter().map(|column| &column.name);
    let named = named.filter(|name| ID.include(name));
    let mut candidates = Vec::new();
    for name in (table.constraints.unique.iter())
        .chain(&table.constraints.serial)
        .chain(named)
    {
        let Some(at) = table.position(&ColumnName::new(name)) else {
            continue;
        };
        let values = HashSet::<_>::from_iter(sample.rows.iter().filter_map(|row| row.text(at)));
        if values.len() == sample.rows.len() && !candidates.contains(name) {
            candidates.push(name.clone());
        }
    }
    candidates.truncate(IDS_MAX);
    let mut carried = |name: &String| {
        sample.tables[0].config.outbox.id = ColumnName::new(name);
        let pairs = pairing::pair(sample, &sample.build_all(), Predecessor::Poller);
        let has_id = |(record, row): &(&usize, &usize)| {
            let id = sample.tables[0].id(&sample.rows[**row]);
            let mut found = candidate_ids(&sample.records[**record]).into_iter();
            found.any(|(_, text)| text == id)
        };
        let count = pairs.iter().filter(has_id).count();
        // A short id also occurs by chance.
        if count * 2 > pairs.len() { count } else { 0 }
    };
    if candidates.len() > 1 {
        candidates.sort_by_cached_key(|name| std::cmp::Reverse(carried(name)));
    }
    candidates.truncate(1);
    candidates
}

fn topic(sample: &Sample, pairs: &[Pair<'_>]) -> Discovered {
    let table = &sample.tables[0];
    let fallback = string(&table.named_topics[0]);
    let mut found = Discovered::new("topic", Vec::new(), fallback.clone());
    let mut templates = routing::templates(table, pairs);
    if varies(pairs.iter().map(|(record, _)| &record.topic)) {
        found.options = templates.iter().map(TopicTemplate::to_toml).collect();
        if found.options.is_empty() {
            found.options = routing::maps(table, pairs);
            found.caution = Some(
                "add the values that the sample lacks, or a default, because an unlisted value halts the worker",
            );
        }
        return found;
    }
    // With one topic, only a column's name shows that it chooses the topic.
    if pairs.is_empty() {
        let named = &table.named_topics[0];
        let mut of_rows = sample
            .rows
            .iter()
            .map(|row| TopicTemplate::all(table, row, named));
        templates = of_rows.find(|all| !all.is_empty()).unwrap_or_default();
    }
    templates.retain(|template| TOPIC.include(template.column));
    found.options = match (&*templates, pairs.first()) {
        ([_, ..], _) => templates.iter().map(TopicTemplate::to_toml).collect(),
        ([], Some((record, _))) => vec![string(&record.topic)],
        ([], None) => {
            let columns = table
                .columns
                .iter()
                .filter(|column| TOPIC.include(&column.name));
            let columns = columns.map(|column| format!("{{{}}}", column.name));
            let options = table.named_topics.iter().cloned().chain(columns);
            options.map(|option| string(&option)).collect()
        }
    };
    found
}

/// Returns `key`, and the settings that go with it. `likely` is the result of [`likely_key_columns`].
fn key(sample: &Sample, pairs: &[Pair<'_>], likely: &[String]) -> Vec<Discovered> {
    let table = &sample.tables[0];
    let mut found = Discovered::new("key", Vec::new(), "false".to_owned());
    let mut keys = Vec::from_iter(pairs.iter().map(|(record, _)| &record.key));
    if pairs.is_empty() {
        keys.extend(sample.records.iter().map(|record| &record.key));
    }
    if !keys.is_empty() && keys.iter().all(|key| key.is_none()) {
        found.options.push("false".to_owned());
        found.caution = Some("the records have no key, so the events have no order");
        return vec![found];
    }
    let mut settings = Vec::new();
    if pairs.is_empty() {
        found.options = unpaired_keys(sample, likely)
            .iter()
            .map(|name| string(name))
            .collect();
    } else if let Some((columns, format)) = key_columns(sample, pairs) {
        found.options = columns.iter().map(|name| string(name)).collect();
        settings.extend(format.map(|name| Discovered::fixed("key_format", name)));
    } else {
        found.options = key_templates(table, pairs);
    }
    if !pairs.is_empty() && !varies(keys.iter()) {
        found.caution = Some("check this column, because the key never varies in the sample");
    }
    if !pairs.is_empty() && keys.contains(&&None) {
        settings.push(Discovered::fixed("null_key", "spread"));
    }
    settings.insert(0, found);
    settings
}

/// Returns the columns that give every record its key, and their `key_format` unless it is the default.
fn key_columns(sample: &Sample, pairs: &[Pair<'_>]) -> Option<(Vec<String>, Option<&'static str>)> {
    let json = Format::Json {
        schema: false,
        precision: Precision::default(),
    };
    let formats = [
        (Format::Text, None),
        (Format::Integer, Some("integer")),
        (json, Some("json")),
    ];
    formats.into_iter().find_map(|(format, name)| {
        let fits = |column: &String| {
            let mut build = sample.builder(|outbox: &mut Outbox| {
                (outbox.key, outbox.key_form) = (ColumnName::new(column), format);
            });
            (pairs.iter()).all(|(theirs, row)| build(row).is_ok_and(|ours| ours.key == theirs.key))
        };
        let columns = sample.tables[0].final_columns();
        let columns = Vec::from_iter(columns.map(|(_, column)| column.name.clone()).filter(fits));
        (!columns.is_empty()).then_some((columns, name))
    })
}

/// Returns the TOML of each template of two columns that gives every record its key.
fn key_templates(table: &PublishedTable, pairs: &[Pair<'_>]) -> Vec<String> {
    let usable = || {
        let columns = table.final_columns();
        columns.filter(|(_, column)| !column.name.contains(['{', '}']))
    };
    let mut templates = Vec::new();
    for ((first_at, first), (second_at, second)) in
        usable().flat_map(|a| usable().map(move |b| (a, b)))
    {
        let separator = |(record, row): &Pair<'_>| {
            let key = str::from_utf8(record.key.as_deref()?).ok()?;
            let between = key
                .strip_prefix(row.text(first_at)?)?
                .strip_suffix(row.text(second_at)?)?;
            (between.len() <= SEPARATOR_MAX && !between.contains(['{', '}']))
                .then(|| between.to_owned())
        };
        let mut separators = pairs
            .iter()
            .filter(|(record, _)| record.key.is_some())
            .map(separator);
        if let Some(Some(between)) = separators.next()
            && separators.all(|other| other.as_ref() == Some(&between))
        {
            templates.push(string(&format!(
                "{{{}}}{between}{{{}}}",
                first.name, second.name
            )));
        }
    }
    templates
}

/// Returns the columns that might be the key, if no record has a row.
fn unpaired_keys(sample: &Sample, likely: &[String]) -> Vec<String> {
    let table = &sample.tables[0];
    // Among so many rows and records, the key's column would probably share a value with the keys.
    let needs_evidence = sample.rows.len().min(sample.records.len()) >= OVERLAP_MIN;
    let has_other_use = |name: &String| {
        let config = &table.config;
        config.id.0.contains(name) || config.payload.0.contains(name) || TOPIC.include(name)
    };
    let columns = table.final_columns().map(|(_, column)| column);
    let suitable = columns
        .filter(|column| is_text(column) || is_integer(column) || has_type(column, &[Type::UUID]));
    best(
        suitable
            .filter(|column| !has_other_use(&column.name))
            .map(|column| {
                let evidence = usize::from(likely.contains(&column.name))
                    + usize::from(KEY.include(&column.name));
                (column, evidence + usize::from(!needs_evidence))
            }),
    )
}

/// Returns the one column with the time at which the application has written a row, if there is one.
pub(super) fn creation_time(table: &PublishedTable) -> Option<&str> {
    let columns = table.final_columns().map(|(_, column)| column);
    let times = columns.filter(|column| is_time(column) && CREATED.include(&column.name));
    match Vec::from_iter(times)[..] {
        [only] => Some(&only.name),
        _ => None,
    }
}
