//! Finds the key: a column, a template of two columns, or a member of a JSON column.

use std::collections::HashSet;

use postgres_types::Type;
use serde_json::Value;

use super::setting::Discovered;
use crate::core::convert::{Column, Format, Precision};
use crate::core::member::{Member, MemberType};
use crate::core::{Outbox, outbox_event::ColumnName, plural::counted_as};
use crate::predecessor::columns::{KEY, TOPIC, has_type, is_integer, is_text, varies};
use crate::predecessor::comparison::pairing::decode;
use crate::predecessor::excerpts::EXCERPT_BYTES;
use crate::predecessor::sampling::sample::{Pair, PublishedTable, Sample, SampledRow};
use crate::predecessor::settings::changes::string;

/// The number of rows and of records from which some are expected to have a key in common.
const OVERLAP_MIN: usize = 20;
/// The longest text between the two columns of a key.
const SEPARATOR_MAX: usize = 3;
/// The most names in the path of a member, and the most paths that are tried in one column.
const DEPTH_MAX: usize = 4;
const PATHS_MAX: usize = 10;

/// Returns `key`, and the settings that go with it. `likely` is the result of [`likely_columns`].
pub(super) fn find(sample: &Sample, pairs: &[Pair<'_>], likely: &[String]) -> Vec<Discovered> {
    let table = &sample.tables[0];
    let mut keys = Vec::from_iter(pairs.iter().map(|(record, _)| &record.key));
    if pairs.is_empty() {
        keys.extend(sample.records.iter().map(|record| &record.key));
    }
    if !keys.is_empty() && keys.iter().all(|key| key.is_none()) {
        let mut found = Discovered::new("key", vec!["false".to_owned()]);
        let caution = "the records have no key, so the events have no order";
        found.cautions.push(caution.to_owned());
        return vec![found];
    }
    let (mut found, mut settings) = (Discovered::new("key", Vec::new()), Vec::new());
    // The settings with the first option, by which the rows without a key are counted.
    let mut assumed = table.config.outbox.clone();
    if pairs.is_empty() {
        let columns = unpaired_keys(sample, likely);
        found.options = columns.iter().map(|name| string(name)).collect();
    } else if let Some((columns, format)) = key_columns(sample, pairs) {
        found = Discovered::columns("key", &columns, sample);
        settings.extend(format.map(|name| Discovered::fixed("key_format", name)));
    } else if let templates @ [_, ..] = &*key_templates(table, pairs) {
        found.options = templates.iter().map(|template| string(template)).collect();
    } else if let members @ [first, ..] = &*key_members(table, pairs) {
        found.options.push(string(&first.name));
        let key = format!("members.{}", first.name);
        settings.push(Discovered::new(
            &key,
            members.iter().map(member_toml).collect(),
        ));
        assumed.members.push(first.clone());
    }
    found.fallback = "false".to_owned();
    if !pairs.is_empty() && !varies(keys.iter()) {
        let caution = "check this column, because the key never varies in the sample";
        found.cautions.push(caution.to_owned());
    }
    if !pairs.is_empty() && keys.contains(&&None) {
        settings.push(Discovered::fixed("null_key", "spread"));
    } else if let Some(name) = found.first_string() {
        assumed.key = ColumnName::new(&name);
        settings.extend(null_key(sample, &assumed));
        let column = table.position(&assumed.key).map(|at| &table.columns[at]);
        if column.is_some_and(|column| column.optional) {
            let caution =
                r#"this column allows NULL, at which the worker halts unless null_key = "spread""#;
            found.cautions.push(caution.to_owned());
        }
    }
    settings.insert(0, found);
    settings
}

/// Leaves `null_key` open if some rows have no key, although every compared record has one.
fn null_key(sample: &Sample, outbox: &Outbox) -> Option<Discovered> {
    let position = |column: &ColumnName| sample.tables[0].position(column);
    let lacks_key = |row: &&SampledRow| {
        let key = outbox.value_in(&outbox.key, &position, &|at| row.values[at].as_deref());
        key.is_none()
    };
    let rows @ 1.. = sample.rows.iter().filter(lacks_key).count() else {
        return None;
    };
    let rows = counted_as(
        rows,
        "row without a compared record has",
        "rows without a compared record have",
    );
    let mut found = Discovered::new("null_key", ["spread", "refuse"].map(string).into());
    found.doubt = Some(format!(
        "{rows} a NULL key, which the worker either publishes in no order or halts at"
    ));
    Some(found)
}

/// Returns each member of a JSON column that gives every record its key. All have one name, which no
/// column has.
fn key_members(table: &PublishedTable, pairs: &[Pair<'_>]) -> Vec<Member> {
    let mut keyed = pairs
        .iter()
        .filter_map(|(record, row)| Some((record.key.as_deref()?, row)));
    let Some((key, example)) = keyed.next() else {
        return Vec::new();
    };
    let mut name = "record_key".to_owned();
    while table.position(&ColumnName::new(&name)).is_some() {
        name.push('_');
    }
    let mut members = Vec::new();
    for (at, column) in table.final_columns() {
        let document = serde_json::from_str(example.text(at).unwrap_or_default());
        let Ok(document @ Value::Object(_)) = document else {
            continue;
        };
        let candidates = paths_to(key, &document, DEPTH_MAX)
            .into_iter()
            .map(|path| Member {
                name: name.clone(),
                column: Some(ColumnName::new(&column.name)),
                paths: vec![path],
                kind: MemberType::Text,
            });
        members.extend(candidates.take(PATHS_MAX).filter(|member| {
            (pairs.iter())
                .all(|(record, row)| member.value_in(row.values[at].as_deref()) == record.key)
        }));
    }
    members
}

/// Returns the paths of up to `depth` names at which a document has this key as a string or a number.
fn paths_to(key: &[u8], document: &Value, depth: usize) -> Vec<Vec<String>> {
    let mut paths = Vec::new();
    match document {
        Value::String(text) if text.as_bytes() == key => paths.push(Vec::new()),
        Value::Number(number) if number.to_string().as_bytes() == key => paths.push(Vec::new()),
        Value::Object(members) if depth > 0 => {
            let is_usable = |name: &str| name.len() <= EXCERPT_BYTES && !name.contains('\0');
            for (name, value) in members.iter().filter(|(name, _)| is_usable(name)) {
                let below = paths_to(key, value, depth - 1).into_iter();
                paths.extend(below.map(|path| [vec![name.clone()], path].concat()));
            }
        }
        _ => {}
    }
    paths
}

fn member_toml(member: &Member) -> String {
    let column = member.column.as_ref().map_or("", |column| &column.0[0]);
    let path = Vec::from_iter(member.paths[0].iter().map(|name| string(name))).join(", ");
    format!("{{ column = {}, path = [{path}] }}", string(column))
}

/// Returns the columns that have the highest score, unless that is zero.
fn best<'a>(scores: impl Iterator<Item = (&'a Column, usize)>) -> Vec<String> {
    let scores = Vec::from_iter(scores.filter(|(_, score)| *score > 0));
    let highest = scores.iter().map(|(_, score)| *score).max();
    let best = scores.iter().filter(|(_, score)| Some(*score) == highest);
    best.map(|(column, _)| column.name.clone()).collect()
}

/// Returns the columns that have the most keys of the records among their values.
pub(super) fn likely_columns(sample: &Sample) -> Vec<String> {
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

/// Returns each template of two columns that gives every record its key.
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
            templates.push(format!("{{{}}}{between}{{{}}}", first.name, second.name));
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
