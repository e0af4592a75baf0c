//! Finds the column from which a poller takes each record's partition.

use super::setting::Discovered;
use crate::outbox::key_sample::KeySample;
use crate::predecessor::columns::{PARTITION, is_integer, varies};
use crate::predecessor::sampling::sample::{Pair, Sample};

/// Returns `partition` if a column has the partition of every record, and no partitioner explains them.
/// If one does, the column might only be the poller's note of where the record went.
pub(super) fn find(sample: &Sample, pairs: &[Pair<'_>]) -> Option<Discovered> {
    let mut keys = KeySample::new(Vec::new());
    for (record, _) in pairs {
        let partitions = sample.partitions[&record.topic];
        keys.add(record.key.as_deref(), record.partition, partitions);
    }
    let has_key = |(record, _): &Pair<'_>| matches!(record.key.as_deref(), Some([_, ..]));
    if pairs.iter().all(has_key) && !keys.matching.is_empty() {
        return None;
    }
    let columns = sample.tables[0].final_columns();
    let fitting = columns.filter(|(at, column)| {
        // At NULL, the worker partitions by the key.
        let set = pairs
            .iter()
            .filter_map(|(record, row)| Some((record.partition, row.text(*at)?)));
        let set = Vec::from_iter(set);
        is_integer(column)
            && !set.is_empty()
            && set
                .iter()
                .all(|(partition, text)| text.parse() == Ok(*partition))
            && (varies(set.iter()) || PARTITION.include(&column.name))
    });
    let names = Vec::from_iter(fitting.map(|(_, column)| column.name.clone()));
    if names.is_empty() {
        return None;
    }
    let mut found = Discovered::columns("partition", &names, sample);
    let caution = "check that the application sets this column, and not the poller";
    found.cautions.push(caution.to_owned());
    Some(found)
}
