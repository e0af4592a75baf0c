//! What the stream has shown about the age of rows, which their `xmin` does not show.
//!
//! An UPDATE gives an old row a new `xmin`, and PostgreSQL's statistics count it like the UPDATE of a row
//! that the same transaction has inserted. Only the stream distinguishes the two. And a row that was
//! committed while no worker ran has a record that is younger than the row.
//!
//! Workers keep both in one [note](crate::state::notes). Without it, a lost record could be mistaken for
//! one that has expired.

use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::time::now_ms;
use crate::postgres::xid::{FullXid, Xid};
use crate::state::notes::NoteKind;
use crate::state::slot::position::PositionRow;

const NAME: &str = "rows";
/// A note must fit into an index entry.
const UPDATES_MAX: usize = 48;
const STARTS_MAX: usize = 8;

/// The default knows nothing about any row.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct RowAges {
    /// The epoch of the worker that has written the note. After any other, the stream can have a gap.
    epoch: i64,
    /// The transaction from which on workers have seen every UPDATE that the publication included.
    since: Option<FullXid>,
    /// The ranges of transactions that can have updated older rows, in ascending order. The last one
    /// ends at [`FullXid::MAX`] while such updates continue.
    updates: Vec<[FullXid; 2]>,
    /// For each start of a session, the first transaction that no earlier session has published, and the
    /// time in milliseconds since 1970.
    starts: Vec<(FullXid, i64)>,
}

impl RowAges {
    /// Reads the note, which counts only if `row` is as its writer has left it.
    pub(crate) async fn read(client: &impl Query, slot: &str, row: &PositionRow) -> Result<Self> {
        let notes = NoteKind::Ages.read(client, slot).await?;
        let noted = (notes.get(NAME)).and_then(|note| serde_json::from_str::<Self>(note).ok());
        Ok(noted.filter(|it| it.epoch == row.epoch).unwrap_or_default())
    }

    pub(crate) async fn store(&self, client: &impl Query, slot: &str) -> Result<()> {
        NoteKind::Ages
            .write(client, slot, [(NAME, json!(self))])
            .await
    }

    /// Begins a session that streams the transactions from `first` on.
    pub(crate) fn start(&mut self, epoch: i64, first: FullXid) {
        self.epoch = epoch;
        self.since.get_or_insert(first);
        self.starts.retain(|(xid, _)| *xid < first);
        self.starts.push((first, now_ms()));
        self.starts
            .drain(..self.starts.len().saturating_sub(STARTS_MAX));
    }

    /// Ignores what the stream has shown before a transaction, such as the last change of the publication.
    pub(crate) fn distrust_before(&mut self, xid: FullXid) {
        self.since = self.since.map(|since| since.max(xid));
    }

    /// Returns whether the last range of updates has no end yet.
    pub(crate) fn has_open_range(&self) -> bool {
        (self.updates.last()).is_some_and(|[_, end]| *end == FullXid::MAX)
    }

    /// Returns whether the open range includes a recent transaction already.
    pub(crate) fn covers(&self, updater: Xid) -> bool {
        let follows = |start: FullXid| updater.0.wrapping_sub(start.xid().0).cast_signed() >= 0;
        self.has_open_range() && (self.updates.last()).is_some_and(|[start, _]| follows(*start))
    }

    /// Adds a transaction that has updated older rows, and all later ones. An UPDATE in a savepoint has
    /// a later id than its transaction, which the stream does not show.
    pub(crate) fn open_range(&mut self, updater: FullXid) {
        let joined = self.updates.extract_if(.., |[_, end]| *end >= updater);
        let start = joined.map(|[start, _]| start).fold(updater, FullXid::min);
        self.updates.push([start, FullXid::MAX]);
        if self.updates.len() > UPDATES_MAX {
            let [_, end] = self.updates.remove(1);
            self.updates[0][1] = end;
        }
    }

    /// Ends the open range before a transaction that has begun after all of its updates.
    pub(crate) fn close_range(&mut self, next: FullXid) {
        if let Some([_, end]) = self.updates.last_mut() {
            *end = next.min(*end);
        }
    }

    /// Returns whether the stream has shown updates of older rows around this transaction.
    pub(crate) fn may_be_update(&self, xid: FullXid) -> bool {
        let at = self.updates.partition_point(|[_, end]| *end <= xid);
        self.updates.get(at).is_some_and(|[start, _]| *start <= xid)
    }

    /// Returns whether a confirmed row with this `xmin` has certainly not been updated since the transaction
    /// that inserted it.
    pub(crate) fn is_insert(&self, xid: FullXid) -> bool {
        self.since.is_some_and(|since| since <= xid) && !self.may_be_update(xid)
    }

    /// Returns a time before which no worker has published the rows that this transaction has inserted.
    pub(crate) fn published_after_ms(&self, xid: FullXid) -> Option<i64> {
        let mut starts = self.starts.iter().rev();
        starts
            .find(|(first, _)| *first <= xid)
            .map(|(_, at_ms)| *at_ms)
    }
}

/// Returns an id above those of all transactions and savepoints so far. A snapshot's `xmax` would omit a
/// transaction that waits for a synchronous standby.
pub(crate) async fn next_xid(client: &impl Query) -> Result<FullXid> {
    let sql = "SELECT pg_current_xact_id()::text::bigint";
    client.one("assign a transaction id", sql, &[]).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inserts(ages: &RowAges, xids: &[i64]) -> Vec<i64> {
        let xids = xids.iter().copied();
        xids.filter(|xid| ages.is_insert(FullXid(*xid))).collect()
    }

    #[test]
    fn a_row_is_new_only_outside_the_ranges_of_updates() {
        let mut ages = RowAges::default();
        assert_eq!(inserts(&ages, &[10]), [0; 0]);
        ages.start(1, FullXid(10));
        ages.open_range(FullXid(20));
        assert_eq!(inserts(&ages, &[9, 10, 19, 20, 99]), [10, 19]);
        assert!(ages.covers(Xid(21)) && !ages.covers(Xid(19)));
        ages.close_range(FullXid(30));
        assert_eq!(inserts(&ages, &[20, 29, 30]), [30]);
        assert!(!ages.covers(Xid(31)));
        // A long transaction commits late.
        ages.open_range(FullXid(15));
        ages.close_range(FullXid(40));
        assert_eq!(inserts(&ages, &[14, 15, 35, 40]), [14, 40]);
    }

    #[test]
    fn the_note_stays_small_and_forgets_no_update() {
        let mut ages = RowAges::default();
        let xids = (0..1000).map(|n| FullXid((1 << 40) + 10 * n));
        for xid in xids.clone() {
            ages.start(1, xid);
            ages.open_range(xid);
            ages.close_range(xid + 1);
        }
        assert!(json!(ages).to_string().len() < 2000);
        assert!(xids.into_iter().all(|xid| ages.may_be_update(xid)));
    }

    #[test]
    fn a_row_is_published_after_the_start_that_first_finds_it() {
        let note = r#"{"epoch":2,"since":10,"updates":[],"starts":[[10,1000],[20,5000]]}"#;
        let ages: RowAges = serde_json::from_str(note).unwrap();
        let times = [9, 19, 20].map(|xid| ages.published_after_ms(FullXid(xid)));
        assert_eq!(times, [None, Some(1000), Some(5000)]);
    }
}
