//! Pairs the records and rows of a sample, and counts their differences.

use std::collections::{BTreeMap, BTreeSet};

use super::differences::{DifferenceKind, Occurrences, between, header_name, some_of};
use super::pairing::{Pairs, Predecessor, pair};
use super::sample::{BuiltRecord, ComparedRecord, Sample};
use crate::core::plural::{counted, counted_as};
use crate::core::quote;

/// The number of kinds of difference that are shown. Each header name is a kind of its own.
const KINDS_SHOWN: usize = 30;

/// The result of comparing the predecessor's newest records with the worker's.
pub(crate) struct Comparison {
    pub(super) sample: Sample,
    /// The worker's record for each row of the sample.
    pub(super) ours: Vec<BuiltRecord>,
    pub(super) pairs: Pairs,
    pub differences: BTreeMap<DifferenceKind, Occurrences>,
    /// The number of records with a difference other than [`DifferenceKind::ExpandedOrder`].
    pub differing: usize,
}

impl Comparison {
    pub(super) fn new(sample: Sample, predecessor: Predecessor) -> Self {
        let ours = sample.build_all();
        let pairs = pair(&sample, &ours, predecessor);
        let (mut differences, mut differing) = (BTreeMap::new(), 0);
        for (&record, &at) in &pairs {
            let (theirs, row) = (&sample.records[record], &sample.rows[at]);
            let table = &sample.tables[row.table];
            let found = between(theirs, &ours[at], &table.config, predecessor);
            differing += usize::from(
                found
                    .keys()
                    .any(|kind| *kind != DifferenceKind::ExpandedOrder),
            );
            for (kind, example) in found {
                let first = || Occurrences {
                    records: 0,
                    event: format!("event {} in {}", quote::value(&table.id(row)), theirs.topic),
                    example,
                };
                differences.entry(kind).or_insert_with(first).records += 1;
            }
        }
        Comparison {
            sample,
            ours,
            pairs,
            differences,
            differing,
        }
    }

    /// Returns the number of records that were compared.
    pub(crate) fn compared(&self) -> usize {
        self.pairs.len()
    }

    /// Returns the most serious differences.
    pub(crate) fn shown(&self) -> impl Iterator<Item = (&DifferenceKind, &Occurrences)> {
        self.differences.iter().take(KINDS_SHOWN)
    }

    /// Says how many records were compared, and how many could not be. `verdict` describes the former.
    pub(crate) fn summary(&self, verdict: &str) -> String {
        let Sample {
            records,
            partitions,
            ..
        } = &self.sample;
        let topics = some_of(records.iter().map(|record| record.topic.clone()));
        let newest = format!(
            "the newest {} in {topics}",
            counted(records.len(), "record")
        );
        if partitions.is_empty() {
            "compared no records: no topic was read".to_owned()
        } else if records.is_empty() {
            format!(
                "compared no records: found none in {}",
                some_of(partitions.keys().cloned())
            )
        } else if self.pairs.is_empty() {
            format!(
                "compared no records: could not pair {newest} with rows, so check their keys, headers and values yourself"
            )
        } else {
            format!(
                "compared {} of {newest} with what the worker would write for their rows ({} could not be paired with a row): {verdict}",
                self.compared(),
                self.unpaired().count()
            )
        }
    }

    /// Describes what was not read or is not shown, and the headers that only unpaired records have.
    pub(crate) fn notes(&self) -> Vec<String> {
        let omissions = &self.sample.omissions;
        let mut notes = Vec::from_iter(omissions.iter().take(KINDS_SHOWN).cloned());
        if let Some(more @ 1..) = omissions.len().checked_sub(KINDS_SHOWN) {
            let more = counted_as(
                more,
                "more topic or table was",
                "more topics or tables were",
            );
            notes.push(format!("{more} not compared"));
        }
        if let Some(more @ 1..) = self.differences.len().checked_sub(KINDS_SHOWN) {
            let more = counted_as(more, "kind of difference is", "kinds of difference are");
            notes.push(format!("{more} not shown"));
        }
        let names = some_of(self.unknown_headers().into_iter().map(header_name));
        if !names.is_empty() {
            notes.push(format!("records without a row have headers that the configuration does not name: {names}; if they are this outbox's records and consumers need those headers, set id_header or headers"));
        }
        notes.iter().map(|note| format!("note: {note}")).collect()
    }

    fn unknown_headers(&self) -> BTreeSet<&str> {
        let mut by_topic = BTreeMap::<_, BTreeSet<_>>::new();
        for record in self.unpaired() {
            by_topic
                .entry(&record.topic)
                .or_default()
                .extend(record.header_names());
        }
        // The differences cover the headers of paired records.
        for record in self.pairs.keys().map(|&at| &self.sample.records[at]) {
            let names = by_topic.entry(&record.topic).or_default();
            for name in record.header_names() {
                names.remove(name);
            }
        }
        let mut unknown = BTreeSet::new();
        for (topic, names) in by_topic {
            let mut configured = BTreeSet::new();
            for table in self
                .sample
                .tables
                .iter()
                .filter(|table| table.topic.may_route_to(topic))
            {
                configured.insert(&*table.config.id_header);
                configured.extend(table.config.headers.iter().map(|header| header.name()));
            }
            // Otherwise, only logical messages go to this topic.
            if !configured.is_empty() {
                unknown.extend(names.difference(&configured));
            }
        }
        unknown
    }

    fn unpaired(&self) -> impl Iterator<Item = &ComparedRecord> {
        let records = self.sample.records.iter().enumerate();
        records.filter_map(|(at, record)| (!self.pairs.contains_key(&at)).then_some(record))
    }
}
