//! Finds the envelope in which a poller wraps the payload.
//!
//! A member that nothing explains is left out, so the comparison reports it as removed.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

use super::setting::Discovered;
use crate::core::{Outbox, outbox_config::Header, outbox_event::ColumnName};
use crate::predecessor::columns::varies;
use crate::predecessor::comparison::pairing::{content, for_each_member};
use crate::predecessor::comparison::timestamps::rfc3339_columns;
use crate::predecessor::excerpts::EXCERPT_BYTES;
use crate::predecessor::sampling::sample::{Pair, Sample, SampledRow};
use crate::predecessor::settings::changes::{header, string};
use crate::predecessor::settings::equal_columns::prefer;
use crate::predecessor::settings::suggestion::{CONSTANT_MIN, HEADERS_MAX};

/// An entry of `envelope`.
struct Field {
    source: Header,
    is_json: bool,
}

/// The search for the fields of an envelope.
struct EnvelopeSearch<'a> {
    sample: &'a Sample,
    /// Each paired row, with the members of its record's value.
    wrapped: Vec<(&'a SampledRow, Map<String, Value>)>,
    cautions: Vec<String>,
    doubts: Vec<String>,
}

/// Returns `envelope` and the settings that go with it, if one member of every value is the payload.
pub(super) fn find(sample: &Sample, pairs: &[Pair<'_>]) -> Vec<Discovered> {
    let Some(payload) = payload_member(sample, pairs) else {
        return Vec::new();
    };
    let members = |value: Option<&[u8]>| serde_json::from_slice(value?).ok();
    let wrapped = pairs
        .iter()
        .map(|(record, row)| (*row, members(record.value.as_deref()).unwrap_or_default()));
    let mut search = EnvelopeSearch {
        sample,
        wrapped: wrapped.collect(),
        cautions: Vec::new(),
        doubts: Vec::new(),
    };
    let names = search
        .wrapped
        .iter()
        .flat_map(|(_, members)| members.keys());
    let mut names = BTreeSet::from_iter(names.cloned());
    names.retain(|name| *name != payload && (1..=EXCERPT_BYTES).contains(&name.len()));
    let fields = Vec::from_iter(
        names
            .iter()
            .take(HEADERS_MAX)
            .filter_map(|name| search.field(name)),
    );
    if fields.is_empty() {
        return Vec::new();
    }

    let entries = Vec::from_iter(fields.iter().map(Field::to_toml)).join(", ");
    let mut envelope = Discovered::new("envelope", vec![format!("[{entries}]")]);
    envelope.cautions.clone_from(&search.cautions);
    envelope.doubt = (!search.doubts.is_empty()).then(|| search.doubts.join("; "));
    let is_string = |value: Option<&Value>| value.is_some_and(Value::is_string);
    let name = match search.values(&payload).any(is_string) {
        true => string(&payload),
        false => format!("{{ name = {}, json = true }}", string(&payload)),
    };
    let mut settings = vec![envelope, Discovered::new("envelope_payload", vec![name])];
    let mut values = fields
        .iter()
        .flat_map(|field| search.values(field.source.name()));
    if values.any(|value| value.is_none()) {
        settings.push(Discovered::fixed("envelope_nulls", "omit"));
    }
    settings
}

/// Returns the name of the member that holds the payload in every record.
fn payload_member(sample: &Sample, pairs: &[Pair<'_>]) -> Option<String> {
    let table = &sample.tables[0];
    let mut common: Option<BTreeSet<String>> = None;
    for (record, row) in pairs {
        let Some(payload) = table.value(row, &table.config.payload) else {
            continue;
        };
        let (payload, mut names) = (content(Some(&payload)), BTreeSet::new());
        for_each_member(record, |name, value| {
            let is_candidate = common.as_ref().is_none_or(|common| common.contains(name));
            if is_candidate && content(Some(value)) == payload {
                names.insert(name.to_owned());
            }
        });
        common = Some(names);
    }
    let mut names = common?.into_iter();
    names.find(|name| (1..=EXCERPT_BYTES).contains(&name.len()))
}

impl EnvelopeSearch<'_> {
    /// Returns a member's value in each record.
    fn values(&self, name: &str) -> impl Iterator<Item = Option<&Value>> {
        self.wrapped
            .iter()
            .map(move |(_, members)| members.get(name))
    }

    /// Returns the most likely field for a member, and notes why it is uncertain.
    fn field(&mut self, name: &str) -> Option<Field> {
        let (mut options, shown) = (self.columns(name), string(name));
        // As `event_type` is for `type`, or `traceId` for `trace`.
        let is_namesake = |field: &Field| letters(field.column()).contains(&letters(name));
        if options.iter().any(is_namesake) {
            options.retain(is_namesake);
        } else if !varies(self.values(name)) {
            let has_columns = !options.is_empty();
            options.extend(self.constant(name));
            if !has_columns && !options.is_empty() && self.wrapped.len() >= CONSTANT_MIN {
                self.cautions.push(format!("check that member {shown} is the same for the kinds of events that are not in the sample"));
            } else {
                self.doubt(&format!("member {shown} never varies"), &options);
            }
            return options.into_iter().next();
        }
        let columns = Vec::from_iter(options.iter().map(Field::column));
        if let Some(preferred) = prefer(&self.sample.tables[0], self.sample.rows.iter(), &columns) {
            self.cautions.push(preferred.reason);
            return Some(options.swap_remove(preferred.index));
        }
        if options.len() > 1 {
            self.doubt(&format!("member {shown} fits several columns"), &options);
        }
        options.into_iter().next()
    }

    fn doubt(&mut self, reason: &str, options: &[Field]) {
        if !options.is_empty() {
            let entries = Vec::from_iter(options.iter().map(Field::to_toml)).join(" or ");
            self.doubts.push(format!("{reason} ({entries})"));
        }
    }

    /// Returns a field for each column that gives a member its value in every record.
    fn columns(&self, name: &str) -> Vec<Field> {
        let table = &self.sample.tables[0];
        let plain = table.final_columns().filter_map(|(_, column)| {
            let fields = [false, true].map(|is_json| Field {
                source: Header::Column(name.into(), ColumnName::new(&column.name)),
                is_json,
            });
            fields.into_iter().find(|field| self.fits(field))
        });
        let plain = Vec::from_iter(plain);
        if !plain.is_empty() {
            return plain;
        }
        let texts = self.wrapped.iter().map(|(row, members)| {
            (
                *row,
                members.get(name).and_then(Value::as_str).map(str::as_bytes),
            )
        });
        let times = rfc3339_columns(table, name, &Vec::from_iter(texts)).into_iter();
        times
            .map(|source| Field {
                source,
                is_json: false,
            })
            .collect()
    }

    /// Returns a field with the value that a member has in the first record, unless that is long.
    fn constant(&self, name: &str) -> Option<Field> {
        let value = self.values(name).next()??;
        let text = value
            .as_str()
            .map_or_else(|| value.to_string(), String::from);
        (text.len() <= EXCERPT_BYTES).then(|| Field {
            source: Header::Constant(name.into(), text),
            is_json: !value.is_string(),
        })
    }

    /// Returns whether the worker would write a field as every record has it. An absent member counts as null.
    fn fits(&self, field: &Field) -> bool {
        let name = field.source.name();
        let mut build = self.sample.builder(|outbox: &mut Outbox| {
            // The id stands in for the payload, which can be large.
            outbox.payload = outbox.id.clone();
            outbox.envelope_payload.clear();
            outbox.envelope = vec![field.source.clone()];
            outbox.embedded_json = Vec::from_iter(field.is_json.then(|| name.to_owned()));
        });
        self.wrapped.iter().all(|(row, members)| {
            let value = build(row).ok().and_then(|record| record.value);
            let ours = serde_json::from_slice::<Value>(&value.unwrap_or_default());
            ours.is_ok_and(|ours| ours[name] == *members.get(name).unwrap_or(&Value::Null))
        })
    }
}

impl Field {
    fn column(&self) -> &str {
        self.source.column().map_or("", |column| &column.0[0])
    }

    fn to_toml(&self) -> String {
        let entry = header(&self.source);
        match entry.strip_suffix(" }").filter(|_| self.is_json) {
            Some(keys) => format!("{keys}, json = true }}"),
            None => entry,
        }
    }
}

/// Returns a name in lower case, without its separators.
fn letters(name: &str) -> String {
    name.to_lowercase().replace(['_', '-', ' '], "")
}
