//! Explains why a row has no exact copy in its topic.

use super::fingerprint::RecordEntry;
use super::judgement::Answer::{self, Absent, CannotTell, Differs, There};
use super::judgement::{Absence, Proof};
use super::records::TopicLog;
use super::row_entry::{RowEntry, RowFlag};
use super::verdict::Verdict;

/// Returns the answer for a row whose key and id no record has. If that is compaction, the other rows
/// of its key can still decide.
pub(super) fn without_record(row: &RowEntry, log: &TopicLog) -> Answer {
    if row.has(RowFlag::HasPlaceholder) {
        return CannotTell(Verdict::Unpublishable);
    } else if row.has(RowFlag::WasMissing) && !log.partition(row.partition).has_open_transaction {
        return Absent(Absence::Missing);
    } else if row.has(RowFlag::EarlierTopic) {
        return CannotTell(Verdict::EarlierTopic);
    } else if row.has(RowFlag::EarlierCluster) {
        return CannotTell(Verdict::EarlierCluster);
    } else if row.has(RowFlag::EarlierFormat) || row.has(RowFlag::EarlierId) {
        return CannotTell(Verdict::EarlierFormat);
    }
    // An earlier key schema can have put the record in any partition.
    let others = match row.has(RowFlag::SeveralKeySchemas) {
        true => Vec::from_iter(0..log.partitions.len() as i32),
        false => Vec::from_iter(row.earlier_partitions(log.partitions.len())),
    };
    let can_be_old = row.has(RowFlag::CanBeOld);
    let excuses = std::iter::once(row.partition)
        .chain(others)
        .filter_map(|partition| log.explain_absence(partition, row.earliest_ms, can_be_old))
        // A compacted topic rejects a record without a key.
        .filter(|&excuse| excuse != Verdict::Compaction || row.has(RowFlag::HasKey));
    let excuse = excuses.min_by_key(|&excuse| excuse == Verdict::Compaction);
    excuse.map_or(Absent(Absence::Missing), CannotTell)
}

/// Returns the answer for a row whose topic, key and id `record` has, although it is no copy.
pub(super) fn with_other_record(row: &RowEntry, record: &RecordEntry, log: &TopicLog) -> Answer {
    let (built, read) = (row.fingerprint, record.fingerprint);
    let (has_value, has_headers) = (built.value == read.value, built.headers == read.headers);
    // A change excuses only the part of the record that it has changed.
    let fits_value = has_value || row.has(RowFlag::ValueRetyped);
    let fits_headers =
        has_headers || row.has(RowFlag::HeadersRetyped) || row.has(RowFlag::KeyRetyped);
    let mut earlier = row.earlier_partitions(log.partitions.len());
    // A key that had other bytes then had another partition too.
    let had_other_key = row.has(RowFlag::KeyRetyped) && !(has_value && has_headers);
    let is_in_place =
        row.may_have_record_at(record) || had_other_key || earlier.any(|it| it == record.partition);
    let found = |reason| match is_in_place {
        true => There(reason),
        false => Differs(Verdict::DifferentPartition),
    };
    if log.partition(row.partition).has_open_transaction {
        CannotTell(Verdict::OpenTransaction)
    } else if record.key_match == RecordEntry::UNCERTAIN_KEY {
        CannotTell(Verdict::UnknownSchema)
    } else if has_value && has_headers {
        found(Proof::PartitionCountChanged)
    } else if row.has(RowFlag::Blanked) && !has_value {
        match record.precedes_fork == 0 || row.has(RowFlag::HasRandomId) {
            true => found(Proof::Blanked),
            false => CannotTell(Verdict::Blanked),
        }
    } else if row.has(RowFlag::AvroValue) && record.schema_id == RecordEntry::UNKNOWN_SCHEMA {
        CannotTell(Verdict::UnknownSchema)
    } else if row.has(RowFlag::WasMissing) && !has_value {
        // The record has arrived since, and is that of another event with this key and id.
        Absent(Absence::Missing)
    } else if fits_value && fits_headers {
        found(Proof::TypeChanged)
    } else if fits_value && row.has(RowFlag::EarlierHeaders) {
        found(Proof::HeadersChanged)
    } else if has_value && row.has(RowFlag::EarlierFormat)
        || !has_value && row.has(RowFlag::EarlierValue)
    {
        Differs(Verdict::EarlierFormat)
    } else if row.has(RowFlag::EarlierId) {
        // The record can be that of the event which had this id before.
        CannotTell(Verdict::EarlierFormat)
    } else if row.has(RowFlag::MaybeUpdated) {
        Differs(Verdict::RowUpdated)
    } else if has_value {
        Differs(Verdict::DifferentHeaders)
    } else {
        Differs(Verdict::DifferentValue)
    }
}

#[cfg(test)]
mod tests {
    use bytemuck::Zeroable as _;

    use super::RowFlag::*;
    use super::*;

    /// Compares a row with a record whose value and headers differ from its own by these amounts.
    fn answer(flags: impl IntoIterator<Item = RowFlag>, value: u64, headers: u64) -> Answer {
        let row = RowEntry {
            flags: flags.into_iter().map(|flag| flag.when(true)).sum(),
            ..RowEntry::zeroed()
        };
        let mut record = RecordEntry::zeroed();
        (record.fingerprint.value, record.fingerprint.headers) = (value, headers);
        with_other_record(&row, &record, &TopicLog::default())
    }

    #[test]
    fn a_change_excuses_only_the_part_that_it_has_changed() {
        assert_eq!(answer([EarlierHeaders], 0, 1), There(Proof::HeadersChanged));
        assert_eq!(
            answer([EarlierHeaders], 1, 1),
            Differs(Verdict::DifferentValue)
        );
        assert_eq!(
            answer([EarlierValue], 1, 0),
            Differs(Verdict::EarlierFormat)
        );
        assert_eq!(
            answer([EarlierValue], 0, 1),
            Differs(Verdict::DifferentHeaders)
        );
        assert_eq!(answer([ValueRetyped], 1, 0), There(Proof::TypeChanged));
        assert_eq!(
            answer([ValueRetyped], 1, 1),
            Differs(Verdict::DifferentValue)
        );
    }

    #[test]
    fn no_change_of_the_headers_excuses_another_partition() {
        let row = RowEntry {
            flags: EarlierHeaders.when(true) | HasKey.when(true),
            ..RowEntry::zeroed()
        };
        let mut record = RecordEntry {
            partition: 1,
            ..RecordEntry::zeroed()
        };
        record.fingerprint.headers = 1;
        assert_eq!(
            with_other_record(&row, &record, &TopicLog::default()),
            Differs(Verdict::DifferentPartition)
        );
    }

    #[test]
    fn a_record_from_before_a_failover_proves_a_blanked_row_only_by_a_random_id() {
        let mut record = RecordEntry {
            precedes_fork: 1,
            ..RecordEntry::zeroed()
        };
        record.fingerprint.value = 1;
        let of = |flags| {
            let row = RowEntry {
                flags,
                ..RowEntry::zeroed()
            };
            with_other_record(&row, &record, &TopicLog::default())
        };
        assert_eq!(of(Blanked.when(true)), CannotTell(Verdict::Blanked));
        assert_eq!(
            of(Blanked.when(true) | HasRandomId.when(true)),
            There(Proof::Blanked)
        );
        assert_eq!(answer([Blanked], 1, 1), There(Proof::Blanked));
    }
}
