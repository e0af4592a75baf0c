//! Pairs the records and rows of a sample, and counts their differences, without I/O.
//!
//! | step | files |
//! |---|---|
//! | find each record's row | `pairing`, `recency` |
//! | compare the two | `differences`, `json_members`, `timestamps` |
//! | judge the records and rows that have no pair | `moved_keys`, `unrecorded` |
//! | find rows that the worker would treat differently | `other_rows`, `resent_rows` |
//! | find the poller's kind | `marking` |

pub(super) mod differences;
pub(super) mod json_members;
pub(super) mod marking;
pub(crate) mod moved_keys;
pub(super) mod other_rows;
pub(super) mod pairing;
pub(super) mod recency;
pub(super) mod resent_rows;
pub(super) mod timestamps;
pub(super) mod unrecorded;

use std::collections::{BTreeMap, BTreeSet};

use self::differences::{DifferenceKind, Occurrences, between};
use self::json_members::MemberChanges;
use self::marking::{MarkSearch, PollerKind};
use self::pairing::{Pairs, Predecessor, pair};
use self::timestamps::timestamp_columns;
use self::unrecorded::{Absence, UnrecordedRows};
use super::excerpts::{header_name, some_of};
use super::sampling::sample::{BuiltRecord, ComparedRecord, Pair, Sample};
use crate::core::outbox_config::Time;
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
    pub unrecorded: Vec<UnrecordedRows>,
    /// The kinds of delivered rows of which none was paired, although their records might be there.
    pub uncompared: Vec<UnrecordedRows>,
    /// The kinds that a poller might be of, according to any of the tables.
    pub kinds: Vec<PollerKind>,
}

impl Comparison {
    pub(super) fn new(mut sample: Sample, predecessor: Predecessor) -> Self {
        let ours = sample.build_all();
        let pairs = pair(&sample, &ours, predecessor);
        let (mut kinds, mut unrecorded, mut uncompared) = (Vec::new(), Vec::new(), Vec::new());
        if predecessor == Predecessor::Poller {
            kinds = learn_marks(&mut sample, &pairs);
            unrecorded = unrecorded::find(&sample, &ours, &pairs, Absence::Certain);
            uncompared = unrecorded::find(&sample, &ours, &pairs, Absence::UnlessChanged);
            uncompared.retain(|rows| !rows.columns.is_empty());
        }
        let mut comparison = Comparison {
            sample,
            ours,
            pairs,
            differences: BTreeMap::new(),
            differing: 0,
            unrecorded,
            uncompared,
            kinds,
        };
        comparison.count_differences(predecessor);
        if predecessor == Predecessor::Poller {
            comparison.count_unpublishable();
        }
        comparison
    }

    /// Adds the delivered rows that have no pair, and for which the worker would write no record.
    fn count_unpublishable(&mut self) {
        for (at, why) in unrecorded::unpublishable(&self.sample, &self.ours, &self.pairs) {
            let row = &self.sample.rows[at];
            let after = format!("none, because {}", quote::text(&why));
            let entry = self.differences.entry(DifferenceKind::Unpublishable);
            let occurrences = entry.or_insert_with(|| Occurrences {
                records: 0,
                event: format!(
                    "event {}",
                    quote::value(&self.sample.tables[row.table].id(row))
                ),
                example: ["a delivered row".to_owned(), after],
                members: MemberChanges::default(),
            });
            occurrences.records += 1;
        }
    }

    fn count_differences(&mut self, predecessor: Predecessor) {
        let sample = &self.sample;
        let loses_timestamps =
            Vec::from_iter(sample.tables.iter().enumerate().map(|(at, table)| {
                predecessor == Predecessor::Poller
                    && !matches!(table.config.timestamp, Time::Column(..))
                    && !timestamp_columns(table, &self.pairs_of(at)).is_empty()
            }));
        for (&record, &at) in &self.pairs {
            let (theirs, row) = (&sample.records[record], &sample.rows[at]);
            let (table, ours) = (&sample.tables[row.table], &self.ours[at]);
            let mut found = between(theirs, ours, &table.config, predecessor);
            if let Some(time) = theirs.timestamp_ms.filter(|_| loses_timestamps[row.table]) {
                let example = [
                    format!("{time}, from a column"),
                    "the time of publishing, unless timestamp_column is set".to_owned(),
                ];
                found.insert(DifferenceKind::Timestamp, example);
            }
            self.differing += usize::from(
                found
                    .keys()
                    .any(|kind| *kind != DifferenceKind::ExpandedOrder),
            );
            for (kind, example) in found {
                let has_members =
                    matches!(kind, DifferenceKind::Value | DifferenceKind::JsonNotation);
                let occurrences = self.differences.entry(kind).or_insert_with(|| Occurrences {
                    records: 0,
                    event: format!("event {} in {}", quote::value(&table.id(row)), theirs.topic),
                    example,
                    members: MemberChanges::default(),
                });
                occurrences.records += 1;
                if let (true, Ok(ours)) = (has_members, ours) {
                    let values = [theirs, ours].map(|record| record.value.as_deref());
                    occurrences.members.add(values);
                }
            }
        }
    }

    /// Returns the pairs whose row belongs to the table with this index, in the order of the records.
    pub(super) fn pairs_of(&self, table: usize) -> Vec<Pair<'_>> {
        let Sample { records, rows, .. } = &self.sample;
        let pairs = self.pairs.iter();
        let pairs = pairs.map(|(&record, &row)| (&records[record], &rows[row]));
        pairs.filter(|(_, row)| row.table == table).collect()
    }

    /// Returns the number of records that were compared.
    pub(crate) fn compared(&self) -> usize {
        self.pairs.len()
    }

    /// Returns the number of records that were read.
    pub(crate) fn sampled(&self) -> usize {
        self.sample.records.len()
    }

    /// Returns the topics that were read.
    pub(crate) fn topics(&self) -> impl Iterator<Item = &String> {
        self.sample.partitions.keys()
    }

    /// Returns whether consumers would notice more than minor differences.
    pub(crate) fn is_noticeable(&self) -> bool {
        !self.unrecorded.is_empty() || self.differences.keys().any(|kind| !kind.is_minor())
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
                .filter(|table| table.may_route_to(topic))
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

/// Notes in `sample` which columns the poller updates, and which rows it has delivered if that was
/// unknown. Returns the kinds that it might be of.
fn learn_marks(sample: &mut Sample, pairs: &Pairs) -> Vec<PollerKind> {
    let mut all = Vec::new();
    for index in 0..sample.tables.len() {
        // Only a table whose topics have records is read.
        if sample.tables[index].columns.is_empty() {
            continue;
        }
        let search = MarkSearch::new(sample, pairs, index);
        let (kinds, updated) = (search.kinds(), search.updated_columns());
        let has_pairs = pairs.values().any(|&at| sample.rows[at].table == index);
        let table = &mut sample.tables[index];
        table.late_columns.extend(updated);
        if table.has_unknown_marks && has_pairs {
            for row in sample.rows.iter_mut().filter(|row| row.table == index) {
                row.is_delivered = match &*kinds {
                    [only] => only.has_marked(table, row),
                    _ => None,
                };
            }
        }
        for kind in kinds {
            if !all.contains(&kind) {
                all.push(kind);
            }
        }
    }
    all
}
