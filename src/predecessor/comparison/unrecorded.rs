//! Goes from rows to records: finds the delivered rows whose record should be in the sample, and is not.
//!
//! The poller has sent such a row to another topic, or has skipped it. A false warning would stop a
//! takeover, so a row counts only if nothing else explains the absence of its record.
//!
//! These can explain it:
//!
//! - It is older than the sample. If a partition has earlier records too, the older half of its sample is only a
//!   margin.
//! - It was written or marked while the comparison was running.
//! - A record that could not be paired might be its own. If a column sets such rows apart, a warning says that they
//!   were not compared.
//! - Its partition has gaps between its offsets, as after compaction. Transactions leave gaps too, and only the
//!   DescribeConfigs ACL distinguishes the two.
//! - An open Kafka transaction hides the newest records of its partition.
//! - No record of its topic was paired.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use super::pairing::{IdLocation, Pairs, candidate_ids, content};
use super::recency::Recency;
use crate::core::quote;
use crate::outbox::records::Digest;
use crate::predecessor::columns::is_time;
use crate::predecessor::excerpts::excerpt;
use crate::predecessor::sampling::sample::{
    BuildError, BuiltRecord, ComparedRecord, Extent, Pair, PublishedTable, Sample, SampledRow,
};

/// The delivered rows of one table that have no record.
#[derive(Serialize)]
pub(crate) struct UnrecordedRows {
    pub table: String,
    pub rows: usize,
    #[serde(skip)]
    pub ids: Vec<String>,
    /// The id of one of them.
    pub event: String,
    /// The columns in which they have other values than the rows with a record, the simplest first.
    pub columns: Vec<String>,
    /// Excerpts of their values in the first of those.
    pub values: BTreeSet<String>,
}

/// A record of the predecessor, its row, and the worker's record for that row.
type Triple<'a> = (&'a ComparedRecord, &'a SampledRow, &'a BuiltRecord);

/// The rows whose record would be in the sample, if the poller had sent it to one partition.
#[derive(Clone)]
struct Window {
    /// The record of a row that is not after this one might precede the sample.
    edge: Option<Recency>,
    /// The poller has passed the rows up to this one.
    newest: Option<Recency>,
}

/// The evidence that the sample of one topic gives about one table's rows.
struct TopicEvidence<'a> {
    /// The topic might not have existed before this row.
    oldest: Recency,
    /// The window of each partition. It is `None` if the partition shows nothing.
    windows: Vec<Option<Window>>,
    /// The ids, payloads and keys by which a record without a row might still be that of a row.
    unpaired_ids: HashSet<String>,
    unpaired_payloads: HashSet<Digest>,
    unpaired_keys: HashSet<Option<&'a [u8]>>,
    has_same_keys: bool,
    /// Whether the poller deletes its rows, so that a stored one is not delivered.
    has_deletes: bool,
}

/// The certainty with which the record of a delivered row is absent, if the row has no pair.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Absence {
    Certain,
    /// No record has the row's id or payload, but an unpaired one might have that in another form.
    UnlessChanged,
}

/// Returns an entry for each table that has rows with this `absence`.
pub(crate) fn find(
    sample: &Sample,
    ours: &[BuiltRecord],
    pairs: &Pairs,
    absence: Absence,
) -> Vec<UnrecordedRows> {
    let mut groups = BTreeMap::<_, Vec<Triple<'_>>>::new();
    for (&record, &at) in pairs {
        let (record, row) = (&sample.records[record], &sample.rows[at]);
        let group = groups.entry((row.table, &*record.topic)).or_default();
        group.push((record, row, &ours[at]));
    }
    let evidence = BTreeMap::from_iter(groups.iter().filter_map(|(&(table, topic), paired)| {
        let records = sample.records.iter().enumerate();
        let unpaired = records
            .filter(|(at, record)| record.topic == topic && !pairs.contains_key(at))
            .map(|(_, record)| record);
        let extents = sample.extents.get(topic)?;
        let evidence = TopicEvidence::new(&sample.tables[table], extents, paired, unpaired)?;
        Some(((table, topic), evidence))
    }));
    let recorded = BTreeSet::from_iter(pairs.values().copied());
    let mut lacking = BTreeMap::<_, Vec<_>>::new();
    for (at, row) in sample.rows.iter().enumerate() {
        if let (false, Ok(ours)) = (recorded.contains(&at), &ours[at])
            && let Some(evidence) = evidence.get(&(row.table, &*ours.topic))
            && evidence.absence(&sample.tables[row.table], row, ours) == Some(absence)
        {
            lacking.entry(row.table).or_default().push(row);
        }
    }
    let describe = |(index, rows): (usize, Vec<&SampledRow>)| {
        let table = &sample.tables[index];
        let others = recorded.iter().map(|&at| &sample.rows[at]);
        let others = Vec::from_iter(others.filter(|row| row.table == index));
        let (columns, values): (_, Vec<_>) = distinguishing_columns(table, &rows, &others)
            .into_iter()
            .unzip();
        UnrecordedRows {
            table: table.config.name(),
            rows: rows.len(),
            ids: rows.iter().map(|row| table.id(row)).collect(),
            event: quote::text(&table.id(rows[0])).into(),
            columns,
            values: values.into_iter().next().unwrap_or_default(),
        }
    };
    lacking.into_iter().map(describe).collect()
}

/// Returns the index of each delivered row that has no pair and that the worker could not publish,
/// with the reason. Such a row shows no absence, because it has no topic or partition.
pub(crate) fn unpublishable(
    sample: &Sample,
    ours: &[BuiltRecord],
    pairs: &Pairs,
) -> Vec<(usize, String)> {
    let recorded = BTreeSet::from_iter(pairs.values().copied());
    let compared = BTreeSet::from_iter(recorded.iter().map(|&at| sample.rows[at].table));
    // `delayed` is meant to reject rows.
    let mut build = sample.builder(|outbox| outbox.delayed = None);
    let mut found = Vec::new();
    for (at, row) in sample.rows.iter().enumerate() {
        // Without marks, `init` cannot distinguish such a row from one that it is about to quarantine.
        let is_delivered = (row.is_delivered).unwrap_or(sample.tables[row.table].is_surveyed);
        let is_unexplained = !recorded.contains(&at) && ours[at].is_err();
        if is_delivered
            && is_unexplained
            && compared.contains(&row.table)
            && let Err(BuildError::Unpublishable(why)) = build(row)
        {
            found.push((at, why));
        }
    }
    found
}

impl<'a> TopicEvidence<'a> {
    fn new(
        table: &PublishedTable,
        extents: &[Extent],
        paired: &[Triple<'_>],
        unpaired: impl Iterator<Item = &'a ComparedRecord>,
    ) -> Option<Self> {
        let all_agree = |agrees: fn(&ComparedRecord, &ComparedRecord) -> bool| {
            let mut built = paired.iter().flat_map(|(theirs, _, ours)| {
                let ours = ours.as_ref().ok()?;
                Some(agrees(theirs, ours))
            });
            built.all(|agrees| agrees)
        };
        let mut partitions = vec![Vec::new(); extents.len()];
        for (record, row, _) in paired {
            partitions[record.partition as usize].push(Recency::of(table, row));
        }
        let windows = extents.iter().zip(&partitions);
        let mut windows = Vec::from_iter(windows.map(|(extent, rows)| Window::new(*extent, rows)));
        if !all_agree(|theirs, ours| theirs.key.is_some() && theirs.partition == ours.partition) {
            // A row's record can be in any partition.
            let common = Window::common(&windows);
            windows.fill(common);
        }
        let mut evidence = TopicEvidence {
            oldest: Recency::oldest(partitions.concat())?,
            windows,
            unpaired_ids: HashSet::new(),
            unpaired_payloads: HashSet::new(),
            unpaired_keys: HashSet::new(),
            has_same_keys: all_agree(|theirs, ours| theirs.key == ours.key),
            has_deletes: paired.iter().any(|(_, row, _)| row.is_deleted),
        };
        let locations = id_locations(table, paired.iter().map(|&(record, row, _)| (record, row)));
        for record in unpaired {
            let mut ids = candidate_ids(record);
            ids.retain(|(location, _)| locations.contains(location));
            if ids.is_empty() {
                let payload = content(record.value.as_deref());
                evidence.unpaired_payloads.insert(payload);
                evidence.unpaired_keys.insert(record.key.as_deref());
            }
            (evidence.unpaired_ids).extend(ids.into_iter().map(|(_, id)| id));
        }
        Some(evidence)
    }

    /// Judges a row without a pair. Returns `None` if its record need not be in the sample, or is there.
    fn absence(
        &self,
        table: &PublishedTable,
        row: &SampledRow,
        ours: &ComparedRecord,
    ) -> Option<Absence> {
        let Window { edge, newest } = self.windows.get(ours.partition as usize)?.as_ref()?;
        let recency = Recency::of(table, row);
        let is_passed = || {
            !self.has_deletes
                && !table.has_slot
                && (newest.as_ref()).is_some_and(|newest| newest.is_after(&recency))
        };
        let was_delivered = !row.is_new && row.is_delivered.unwrap_or_else(is_passed);
        let is_in_window = recency.is_at_least(&self.oldest)
            && edge.as_ref().is_none_or(|edge| recency.is_after(edge));
        let has_unpaired_key = match self.has_same_keys {
            true => self.unpaired_keys.contains(&ours.key.as_deref()),
            false => !self.unpaired_keys.is_empty(),
        };
        let is_unpaired = self.unpaired_ids.contains(&table.id(row))
            || (self.unpaired_payloads).contains(&content(ours.value.as_deref()));
        (was_delivered && is_in_window && !is_unpaired).then_some(match has_unpaired_key {
            true => Absence::UnlessChanged,
            false => Absence::Certain,
        })
    }
}

impl Window {
    /// `rows` belong to the partition's paired records, in their order.
    fn new(extent: Extent, rows: &[Recency]) -> Option<Self> {
        // Concurrent pollers do not send rows in order, so the older half is a margin.
        let older_half = rows[..rows.len().div_ceil(2)].iter().cloned();
        Some(Window {
            edge: match extent {
                Extent::All => None,
                Extent::Newest => Some(Recency::newest(older_half)?),
                Extent::Sparse | Extent::Hidden => return None,
            },
            newest: Recency::newest(rows.iter().cloned()),
        })
    }

    /// Returns the rows that are in every window.
    fn common(windows: &[Option<Window>]) -> Option<Window> {
        let windows: Vec<&Window> = windows.iter().map(Option::as_ref).collect::<Option<_>>()?;
        Some(Window {
            edge: Recency::newest(windows.iter().filter_map(|window| window.edge.clone())),
            newest: Recency::oldest(windows.iter().filter_map(|window| window.newest.clone())),
        })
    }
}

/// Returns the places in which every paired record has the id of its row.
pub(crate) fn id_locations<'a>(
    table: &PublishedTable,
    paired: impl IntoIterator<Item = Pair<'a>>,
) -> BTreeSet<IdLocation> {
    let of_record = |(record, row): Pair<'_>| {
        let id = table.id(row);
        let found = candidate_ids(record).into_iter();
        BTreeSet::from_iter(found.filter_map(|(location, text)| (text == id).then_some(location)))
    };
    let common = paired.into_iter().map(of_record).reduce(|a, b| &a & &b);
    common.unwrap_or_default()
}

/// Returns the columns in which `rows` and `others` have no value in common, each with excerpts of the
/// values of `rows`. Those with the fewest come first. A column whose values rarely repeat explains nothing.
fn distinguishing_columns(
    table: &PublishedTable,
    rows: &[&SampledRow],
    others: &[&SampledRow],
) -> Vec<(String, BTreeSet<String>)> {
    let columns = table
        .columns
        .iter()
        .enumerate()
        .filter(|(_, column)| !is_time(column));
    let found = columns.filter_map(|(at, column)| {
        let [own, other] = [rows, others]
            .map(|rows| BTreeSet::from_iter(rows.iter().map(|row| row.values[at].as_deref())));
        let repeats = own.len() <= rows.len().div_ceil(2) && other.len() <= others.len() / 2;
        (repeats && own.is_disjoint(&other)).then(|| (own.len() + other.len(), column, own))
    });
    let mut found = Vec::from_iter(found);
    found.sort_by_key(|(count, ..)| *count);
    let show = |value: Option<&[u8]>| value.map_or("NULL".to_owned(), |value| excerpt(value, 0));
    let found = found
        .into_iter()
        .map(|(_, column, values)| (column.name.clone(), values.into_iter().map(show).collect()));
    found.collect()
}
