//! Decides from which row each sampled record was built.
//!
//! A wrong pair would report a difference that does not exist, so a doubtful record stays unpaired.
//! Many values look like an id: a revision, an amount, another producer's id, or the id of the event
//! that caused this one. Each topic therefore gets one [`IdLocation`], the one that most payloads confirm.
//!
//! That can be a header, the key or a top-level JSON member. A short id, such as a serial number, can occur by
//! chance, so payloads or keys must agree too. A record without an id needs a payload that is unique in the
//! sample. A key alone never pairs a record.
//!
//! Records that could not be paired show only the partitioner and the names of their headers.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use serde_json::Value;
use uuid::Uuid;

use crate::core::{canonical_json::canonical, convert::spread};
use crate::outbox::records::{Digest, digest};
use crate::predecessor::sampling::sample::{BuiltRecord, ComparedRecord, Sample};

/// A longer value is not taken for an id, although it may include a JSON schema.
const ID_BYTES_MAX: usize = 500;
/// The number of values in one record that are tried as its id.
const CANDIDATES_MAX: usize = 100;
/// An id of this length, such as a UUID, does not occur by chance.
const LONG_ID: usize = 16;
/// The number of different keys that do not all agree by chance.
const KEYS_MIN: usize = 3;

/// The publisher that the worker replaces.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Predecessor {
    /// Its records can have any shape.
    Poller,
    /// Its records are known to have the id header.
    Debezium,
}

/// The index of a row in [`Sample::rows`], by the index of its record in [`Sample::records`].
pub(crate) type Pairs = BTreeMap<usize, usize>;

/// The part of a record that holds the event id. The most likely comes first.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum IdLocation {
    Header(String),
    Key,
    Member(String),
}

/// How a record's value relates to a row's payload.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum PayloadMatch {
    Other,
    /// The payload is a member of the value.
    Wrapped,
    Same,
}

/// A record in which the id of a row occurs, and what else the two have in common.
#[derive(Clone, Copy)]
struct PossiblePair {
    record: usize,
    row: usize,
    payload: PayloadMatch,
    has_same_key: bool,
    is_id_the_key: bool,
    is_in_id_header: bool,
}

/// The values by which a row is recognized, both as stored and as the worker would write them.
struct RowTraits {
    topic: Option<String>,
    keys: [Option<String>; 2],
    payloads: BTreeSet<Digest>,
    has_long_id: bool,
}

struct RowIndex<'a> {
    sample: &'a Sample,
    rows: Vec<RowTraits>,
    by_id: HashMap<String, Vec<usize>>,
    by_payload: HashMap<Digest, Vec<usize>>,
}

/// Pairs records with rows. `ours` has the worker's record for each row.
pub(crate) fn pair(sample: &Sample, ours: &[BuiltRecord], predecessor: Predecessor) -> Pairs {
    let index = RowIndex::new(sample, ours);
    let mut topics = BTreeMap::<_, Vec<_>>::new();
    for (at, record) in sample.records.iter().enumerate() {
        topics.entry(&record.topic).or_default().push(at);
    }
    let mut pairs = Pairs::new();
    for records in topics.values() {
        let by_payload = index.pair_by_payload(records);
        let mut by_id = index.pair_by_id(records, predecessor);
        // If other records have the payloads, these only refer to the events.
        let is_confirmed = |pair: &PossiblePair| pair.payload == PayloadMatch::Same;
        if predecessor == Predecessor::Poller
            && !by_payload.is_empty()
            && !by_id.iter().any(is_confirmed)
        {
            by_id.clear();
        }
        let taken = BTreeSet::from_iter(by_id.iter().map(|pair| pair.row));
        pairs.extend(by_payload.iter().filter(|(_, row)| !taken.contains(row)));
        pairs.extend(by_id.iter().map(|pair| (pair.record, pair.row)));
    }
    pairs
}

/// Returns the values in a record that might be its event id, as PostgreSQL would print them.
pub(crate) fn candidate_ids(record: &ComparedRecord) -> BTreeSet<(IdLocation, String)> {
    let mut ids = BTreeSet::new();
    let mut add = |location: IdLocation, value: &[u8]| {
        if (1..=ID_BYTES_MAX).contains(&value.len()) && ids.len() < CANDIDATES_MAX {
            let text = decode(value);
            if let Ok(uuid) = Uuid::try_parse(&text).or_else(|_| Uuid::from_slice(value)) {
                ids.insert((location.clone(), uuid.to_string()));
            }
            ids.insert((location, text));
        }
    };
    for (name, value) in &record.headers {
        let value = value.as_deref().unwrap_or_default();
        add(IdLocation::Header(name.clone()), value);
    }
    add(IdLocation::Key, record.key.as_deref().unwrap_or_default());
    for_each_member(record, |name, value| {
        add(IdLocation::Member(name.to_owned()), value);
    });
    ids
}

impl<'a> RowIndex<'a> {
    fn new(sample: &'a Sample, ours: &[BuiltRecord]) -> Self {
        let mut index = RowIndex {
            sample,
            rows: Vec::new(),
            by_id: HashMap::new(),
            by_payload: HashMap::new(),
        };
        for (at, (row, ours)) in sample.rows.iter().zip(ours).enumerate() {
            let (table, ours) = (&sample.tables[row.table], ours.as_ref().ok());
            let id = table.id(row);
            let key = table.value(row, &table.config.key);
            let payload = table.value(row, &table.config.payload);
            let mut payloads = BTreeSet::from([content(payload.as_deref())]);
            payloads.extend(ours.map(|ours| content(ours.value.as_deref())));
            for payload in &payloads {
                index.by_payload.entry(*payload).or_default().push(at);
            }
            let our_key = ours.map_or(&key, |ours| &ours.key);
            index.rows.push(RowTraits {
                topic: table.topic_of(row),
                keys: [&key, our_key].map(|key| key.as_deref().map(decode)),
                payloads,
                has_long_id: id.len() >= LONG_ID,
            });
            index.by_id.entry(id).or_default().push(at);
        }
        index
    }

    /// Pairs the records of one topic whose payload exactly one record and one row have.
    fn pair_by_payload(&self, records: &[usize]) -> Pairs {
        let mut by_value = HashMap::<_, Vec<_>>::new();
        for &at in records {
            if let value @ Some([_, ..]) = self.sample.records[at].value.as_deref() {
                by_value.entry(content(value)).or_default().push(at);
            }
        }
        let pair = |(value, records): (Digest, Vec<usize>)| {
            let (&[record], &[row]) = (&*records, &**self.by_payload.get(&value)?) else {
                return None;
            };
            let is_pending = self.sample.rows[row].is_delivered == Some(false);
            (!is_pending && self.has_topic(row, record)).then_some((record, row))
        };
        by_value.into_iter().filter_map(pair).collect()
    }

    /// Pairs the records of one topic by the location with the best evidence.
    fn pair_by_id(&self, records: &[usize], predecessor: Predecessor) -> Vec<PossiblePair> {
        let mut locations = BTreeMap::<_, Vec<_>>::new();
        for (location, pair) in records.iter().flat_map(|&at| self.possible_pairs(at)) {
            locations.entry(location).or_default().push(pair);
        }
        let evidence = |pairs: &Vec<PossiblePair>| {
            let rows = |payload| {
                let matching = pairs.iter().filter(|pair| pair.payload == payload);
                BTreeSet::from_iter(matching.map(|pair| pair.row)).len()
            };
            (
                predecessor == Predecessor::Debezium && pairs.iter().any(|p| p.is_in_id_header),
                rows(PayloadMatch::Same),
                rows(PayloadMatch::Wrapped),
                rows(PayloadMatch::Other),
            )
        };
        let credible = locations
            .values()
            .map(|all| self.credible(all, predecessor));
        credible.rev().max_by_key(evidence).unwrap_or_default()
    }

    /// Returns the row that each candidate id of a record names. Of several rows with that id, one
    /// must fit better than the others.
    fn possible_pairs(&self, at: usize) -> Vec<(IdLocation, PossiblePair)> {
        let record = &self.sample.records[at];
        let key = record.key.as_deref().map(decode);
        let value = content(record.value.as_deref());
        let mut members = BTreeSet::new();
        for_each_member(record, |_, member| {
            members.insert(content(Some(member)));
        });
        let best_row = |(location, id): (IdLocation, String)| {
            let rows = self.by_id.get(&id)?.iter().copied();
            let rows = rows.filter(|&row| self.rows[row].has_long_id || self.has_topic(row, at));
            let mut pairs = Vec::from_iter(rows.map(|row| {
                let traits = &self.rows[row];
                let table = &self.sample.tables[self.sample.rows[row].table].config;
                PossiblePair {
                    record: at,
                    row,
                    payload: if traits.payloads.contains(&value) {
                        PayloadMatch::Same
                    } else if traits.payloads.is_disjoint(&members) {
                        PayloadMatch::Other
                    } else {
                        PayloadMatch::Wrapped
                    },
                    has_same_key: traits.keys.contains(&key),
                    is_id_the_key: location == IdLocation::Key || key.as_ref() == Some(&id),
                    is_in_id_header: location == IdLocation::Header(table.id_header.clone()),
                }
            }));
            let fit = |pair: &PossiblePair| {
                (
                    self.has_topic(pair.row, at),
                    pair.payload,
                    pair.has_same_key,
                )
            };
            pairs.sort_by_key(fit);
            let best = pairs.pop()?;
            (pairs.last().map(fit) < Some(fit(&best))).then_some((location, best))
        };
        candidate_ids(record)
            .into_iter()
            .filter_map(best_row)
            .collect()
    }

    /// Returns those pairs of one location that are not coincidences.
    fn credible(&self, all: &[PossiblePair], predecessor: Predecessor) -> Vec<PossiblePair> {
        let has_payload = |pair: &PossiblePair| pair.payload != PayloadMatch::Other;
        let agrees = |pair: &PossiblePair| pair.has_same_key || has_payload(pair);
        let found = BTreeSet::from_iter(all.iter().filter(|p| has_payload(p)).map(|p| p.row));
        let is_foreign = |pair: &PossiblePair| !has_payload(pair) && found.contains(&pair.row);
        let keys = BTreeSet::from_iter(all.iter().map(|pair| &self.rows[pair.row].keys)).len();
        let all_keys_agree = all.iter().all(|p| p.has_same_key && !is_foreign(p));
        let nothing_agrees = !all.iter().any(agrees);
        let repeats_key = all.iter().all(|p| p.is_id_the_key && !p.is_in_id_header);
        let is_credible = |pair: &PossiblePair| {
            let row = &self.rows[pair.row];
            let is_unique = |payload| self.by_payload[payload].len() == 1;
            let payload_confirms =
                has_payload(pair) && (row.has_long_id || row.payloads.iter().all(is_unique));
            let only_refers_to_row = repeats_key || is_foreign(pair);
            let short_id_is_confirmed = match (pair.is_in_id_header, predecessor) {
                (false, _) => all_keys_agree && keys >= KEYS_MIN,
                // Other converters can change both the key and the value beyond recognition.
                (true, Predecessor::Debezium) => agrees(pair) || nothing_agrees,
                (true, Predecessor::Poller) => {
                    all_keys_agree || (pair.has_same_key && has_payload(pair))
                }
            };
            payload_confirms || (!only_refers_to_row && (row.has_long_id || short_id_is_confirmed))
        };
        all.iter().copied().filter(is_credible).collect()
    }

    fn has_topic(&self, row: usize, record: usize) -> bool {
        let topic = self.rows[row].topic.as_ref();
        topic.is_none_or(|topic| *topic == self.sample.records[record].topic)
    }
}

pub(crate) fn for_each_member(record: &ComparedRecord, mut each: impl FnMut(&str, &[u8])) {
    // A value that is not a JSON object has no members.
    let _ = spread(
        record.value.as_deref().unwrap_or_default(),
        |name, value| {
            value.into_iter().for_each(|value| each(name, value));
        },
    );
}

/// Returns the names of the members of a JSON object. Any other value has none.
pub(crate) fn member_names(value: Option<&[u8]>) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    let _ = spread(value.unwrap_or_default(), |name, _| {
        names.insert(name.to_owned());
    });
    names
}

/// Hashes a payload, so that all texts of one JSON document are equal.
pub(crate) fn content(payload: Option<&[u8]>) -> Digest {
    digest([payload.and_then(canonical).as_deref().or(payload)])
}

/// Decodes an id or a key to the text that PostgreSQL prints, whichever serializer wrote it.
pub(crate) fn decode(bytes: &[u8]) -> String {
    if let ([0, ..], 4 | 8) = (bytes, bytes.len()) {
        return num_bigint::BigInt::from_signed_bytes_be(bytes).to_string();
    }
    let json: Value = serde_json::from_slice(bytes).unwrap_or_default();
    match (&json, json.get("payload")) {
        (Value::String(text), _) | (_, Some(Value::String(text))) => text.clone(),
        (_, Some(value)) => value.to_string(),
        _ => String::from_utf8_lossy(bytes).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_recognized_in_every_format() {
        for id in [
            "42",
            r#""42""#,
            r#"{"schema":{},"payload":"42"}"#,
            r#"{"payload":42}"#,
            "\0\0\0*",
        ] {
            assert_eq!(decode(id.as_bytes()), "42");
        }
    }
}
