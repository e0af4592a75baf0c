//! Assigns records to the rows that have their topic, key and id, for `verify` and `recover`.

use crate::error::Result;

/// A row that can be compared with the records that have its identity.
pub(crate) trait Comparable<Record> {
    /// Returns whether the record can have been built from this row.
    fn is_copy(&self, record: &Record) -> bool;
    /// Returns whether no record can tell the two rows apart.
    fn is_twin(&self, other: &Self) -> bool;
}

/// What the records show about one row.
pub(crate) enum Match<'a, Record> {
    /// These records are copies of this row, and of no other.
    Own(&'a [Record]),
    /// These records are copies, but nothing shows which of several rows they belong to.
    Shared(&'a [Record]),
    /// The row has no copy, and this record is a copy of no row.
    Different(&'a Record),
    Absent,
}

/// Passes each row to `report`, and gives each record to at most one. Twins must be adjacent.
/// `copies` is a buffer.
pub(crate) fn assign<Row: Comparable<Record>, Record>(
    rows: &[Row],
    records: &mut Vec<Record>,
    copies: &mut Vec<Record>,
    mut report: impl FnMut(&Row, Match<'_, Record>) -> Result<()>,
) -> Result<()> {
    for (index, row) in rows.iter().enumerate() {
        let is_twin = |other: &Row| row.is_twin(other);
        // Each twin needs a record of its own. The last one also takes the duplicates.
        let is_last_twin = !rows.get(index + 1).is_some_and(is_twin);
        let found = records.extract_if(.., |record| row.is_copy(record));
        copies.clear();
        copies.extend(found.take(if is_last_twin { usize::MAX } else { 1 }));
        let is_unclaimed = |record: &&Record| !rows.iter().any(|row| row.is_copy(record));
        let result = if copies.is_empty() {
            let other = records.iter().find(is_unclaimed);
            other.map_or(Match::Absent, Match::Different)
        } else if !is_last_twin || rows[..index].last().is_some_and(is_twin) {
            Match::Shared(copies)
        } else {
            Match::Own(copies)
        };
        report(row, result)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record is a copy of the row that has the same letter.
    impl Comparable<char> for char {
        fn is_copy(&self, record: &char) -> bool {
            self == record
        }

        fn is_twin(&self, other: &char) -> bool {
            self == other
        }
    }

    fn matches(rows: &str, records: &str) -> Vec<String> {
        let rows = Vec::from_iter(rows.chars());
        let mut records = Vec::from_iter(records.chars());
        let mut results = Vec::new();
        assign(&rows, &mut records, &mut Vec::new(), |_, found| {
            results.push(match found {
                Match::Own(copies) => format!("own {}", String::from_iter(copies)),
                Match::Shared(copies) => format!("shared {}", String::from_iter(copies)),
                Match::Different(record) => format!("different {record}"),
                Match::Absent => "absent".to_owned(),
            });
            Ok(())
        })
        .unwrap();
        results
    }

    #[test]
    fn a_row_owns_its_record_and_the_duplicates() {
        assert_eq!(matches("ab", "bab"), ["own a", "own bb"]);
    }

    #[test]
    fn each_twin_needs_a_record_of_its_own() {
        assert_eq!(matches("aa", "a"), ["shared a", "absent"]);
        assert_eq!(matches("aa", "aaa"), ["shared a", "shared aa"]);
    }

    #[test]
    fn only_a_record_of_no_row_counts_as_different() {
        assert_eq!(matches("ab", "b"), ["absent", "own b"]);
        assert_eq!(matches("ab", "bx"), ["different x", "own b"]);
    }
}
