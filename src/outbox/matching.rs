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
