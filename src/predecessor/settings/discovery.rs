//! Finds the settings of a table that no configuration describes: the id and the payload here, and the
//! others in a module each.
//!
//! The records decide. If none can be paired with a row, the names and constraints of the columns
//! do, and the verdict says that nothing was compared. A setting stays open if the rows without a
//! record, or the topics that the user has named, speak against it.

mod envelope;
mod key;
mod partition;
mod setting;
mod topic;

use std::collections::{BTreeSet, HashSet};

use postgres_types::Type;

pub(crate) use self::setting::Discovered;
use crate::core::{convert::Column, outbox_event::ColumnName};
use crate::predecessor::columns::{CREATED, ID, PAYLOAD, has_type, is_text, is_time};
use crate::predecessor::comparison::Comparison;
use crate::predecessor::comparison::pairing::{
    self, Predecessor, candidate_ids, content, for_each_member, member_names,
};
use crate::predecessor::sampling::sample::{PublishedTable, Sample};

/// The most columns with which the pairing is tried as the id.
const IDS_MAX: usize = 4;

/// Returns the settings of the sample's only table. It drops the topics that were read in vain.
pub(crate) fn discover(mut sample: Sample) -> (Sample, Vec<Discovered>) {
    // The pairing needs the payload and the key as evidence, before its pairs can confirm them.
    let payloads = payload_columns(&sample);
    let keys = key::likely_columns(&sample);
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
    let mut settings = vec![
        topic::find(sample, &pairs),
        Discovered::columns("id", &ids, sample),
    ];
    settings.extend(key::find(sample, &pairs, &keys));
    settings.extend(partition::find(sample, &pairs));
    settings.push(Discovered::columns("payload", &payloads, sample));
    settings.extend(envelope::find(sample, &pairs));
    (comparison.sample, settings)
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

/// Returns the one column with the time at which the application has written a row, if there is one.
pub(crate) fn creation_time(table: &PublishedTable) -> Option<&str> {
    let columns = table.final_columns().map(|(_, column)| column);
    let times = columns.filter(|column| is_time(column) && CREATED.include(&column.name));
    match Vec::from_iter(times)[..] {
        [only] => Some(&only.name),
        _ => None,
    }
}
