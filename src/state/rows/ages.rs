//! What the stream has shown about the age of rows, which their `xmin` does not show.
//!
//! An UPDATE gives an old row a new `xmin`, and PostgreSQL's statistics count it like the UPDATE of a row
//! that the same transaction has inserted. Only the stream distinguishes the two. And a row that was
//! committed while no worker ran has a record that is younger than the row.
//!
//! Workers keep both in table `outbox_tailer.row_ages`. Without it, a lost record could be mistaken for
//! one that has expired.
//!
//! # Ranges and statistics
//!
//! A range covers all tables of a slot, and all rows that were written while it was open. So a table in which
//! PostgreSQL has counted no UPDATE has none, whatever the ranges say. But a crash or a failover resets that
//! count, and for the transactions before the reset, a range suffices.

use std::ops::Range;

use serde::Deserialize;
use tokio_postgres::types::Json;

use super::{verification, watermark};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::time::now_ms;
use crate::postgres::xid::{FullXid, NEXT_XID_SQL, Xid, full_xid};
use crate::state::milestones;
use crate::state::slot::position::PositionRow;

const READ: &str = "read the transactions that have updated older rows";

/// The limits keep the row small, because a worker rewrites it often.
const UPDATES_MAX: usize = 48;
const STARTS_MAX: usize = 8;
/// The limit for the ranges while some of them await their pass.
const UNVERIFIED_UPDATES_MAX: usize = 1000;

/// The default knows nothing about any row.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
pub(crate) struct RowAges {
    /// The epoch of the worker that has written the row. After any other, the stream can have a gap.
    epoch: i64,
    /// The transaction from which on workers have seen every UPDATE that the publication included.
    since: Option<FullXid>,
    /// The ranges of transactions that can have updated older rows, in ascending order. The last one
    /// ends at [`FullXid::MAX`] while such updates continue.
    updates: Vec<[FullXid; 2]>,
    /// For each start of a session, the first transaction that no earlier session has published, and the
    /// time in milliseconds since 1970.
    starts: Vec<(FullXid, i64)>,
    /// The transaction before which PostgreSQL's counts of updates are incomplete. It is not stored.
    #[serde(skip)]
    counted_since: FullXid,
}

impl RowAges {
    /// Reads the slot's ages. Unless `row` is as their writer has left it, only the ranges of updates count.
    pub(crate) async fn read(client: &impl Query, slot: &str, row: &PositionRow) -> Result<Self> {
        Self::read_for_epoch(client, slot, Some(row.epoch)).await
    }

    /// Reads the ranges of updates that no takeover explains. Pollers update each row that they publish, until
    /// a cutover gives the table to the worker.
    pub(crate) async fn read_since_takeover(client: &impl Query, slot: &str) -> Result<Self> {
        let sql = format!(
            "SELECT max({}) FROM outbox_tailer.ownership WHERE slot = $1",
            full_xid("xmin")
        );
        let cut_over: Option<FullXid> = client.one(READ, &sql, &[&slot]).await?;
        let taken_over = cut_over.max(milestones::takeover(client, slot).await?);
        let mut ages = Self::read_for_epoch(client, slot, None).await?;
        ages.updates.retain(|[start, _]| Some(*start) > taken_over);
        Ok(ages)
    }

    async fn read_for_epoch(client: &impl Query, slot: &str, epoch: Option<i64>) -> Result<Self> {
        // After a gap, no session closes an open range. A dump can also bring ranges from another server's future.
        let sql = format!(
            "SELECT jsonb_build_object('epoch', epoch, 'since', CASE WHEN epoch = $2 THEN since_xid END,
                      'updates', ARRAY(SELECT jsonb_build_array(lower(xids), upper(xids)) FROM unnest(
                        CASE WHEN epoch = $2 THEN updaters ELSE updaters * int8multirange(int8range(0, {NEXT_XID_SQL})) END) xids),
                      'starts', ARRAY(SELECT jsonb_build_array(xid, (extract(epoch FROM at) * 1000)::bigint)
                                      FROM unnest(session_xids, session_times) s (xid, at) WHERE epoch = $2))
             FROM outbox_tailer.row_ages WHERE slot = $1"
        );
        let found = client.optional(READ, &sql, &[&slot, &epoch]).await?;
        Ok(found.map(|Json(ages)| ages).unwrap_or_default())
    }

    /// Reads since when PostgreSQL has counted updates, which [`Self::has_uncounted_update`] needs.
    pub(crate) async fn with_statistics(mut self, client: &impl Query, slot: &str) -> Result<Self> {
        if self.has_updates() {
            let since = watermark::statistics_since(client, slot).await?;
            self.forget_counts_before(since.unwrap_or(FullXid::ZERO));
        }
        Ok(self)
    }

    pub(crate) fn forget_counts_before(&mut self, xid: FullXid) {
        self.counted_since = xid;
    }

    pub(crate) async fn store(&self, client: &impl Query, slot: &str) -> Result<()> {
        let sql = "INSERT INTO outbox_tailer.row_ages
                   SELECT $1, $2, $3, coalesce(range_agg(int8range(first, greatest(first, last))), '{}'),
                          $6, ARRAY(SELECT timestamptz 'epoch' + unnest($7::bigint[]) * interval '1 millisecond')
                   FROM unnest($4::bigint[], $5::bigint[]) updates (first, last)
                   ON CONFLICT (slot) DO UPDATE SET (epoch, since_xid, updaters, session_xids, session_times) =
                     (excluded.epoch, excluded.since_xid, excluded.updaters, excluded.session_xids, excluded.session_times)";
        let (firsts, ends): (Vec<i64>, Vec<i64>) = self
            .updates
            .iter()
            .map(|[first, end]| (first.0, end.0))
            .collect();
        let (xids, times): (Vec<i64>, Vec<i64>) = self
            .starts
            .iter()
            .map(|(xid, at_ms)| (xid.0, *at_ms))
            .collect();
        let since = self.since.map(|xid| xid.0);
        let what = "record the transactions that have updated older rows";
        client
            .write(
                what,
                sql,
                &[&slot, &self.epoch, &since, &firsts, &ends, &xids, &times],
            )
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
    }

    /// Merges the oldest ranges if there are too many.
    pub(crate) async fn shrink(&mut self, client: &impl Query, slot: &str) -> Result<()> {
        if self.updates.len() > UPDATES_MAX {
            let stored = verification::read(client, slot).await?;
            self.merge_oldest(stored.and_then(|row| row.cursor.compared_before()));
        }
        Ok(())
    }

    /// The rows between two merged ranges can seem to be old, which would hide their loss from a pass. So
    /// ranges wait for the passes, which have compared the rows before `compared_before`, if any has run.
    fn merge_oldest(&mut self, compared_before: Option<FullXid>) {
        while self.updates.len() > UPDATES_MAX {
            let [_, end] = self.updates[1];
            let awaits_pass = compared_before.is_some_and(|before| end > before);
            if awaits_pass && self.updates.len() <= UNVERIFIED_UPDATES_MAX {
                break;
            }
            self.updates.remove(1);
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

    /// Returns whether the stream has shown any update of an older row.
    pub(crate) fn has_updates(&self) -> bool {
        !self.updates.is_empty()
    }

    /// Returns whether one of these transactions can have updated older rows of a table in which PostgreSQL
    /// counts no update. That is so if a range includes it, and the count was reset afterwards.
    pub(crate) fn has_uncounted_update(&self, xids: Range<FullXid>) -> bool {
        let at = self.updates.partition_point(|[_, end]| *end <= xids.start);
        let uncounted_before = xids.end.min(self.counted_since);
        (self.updates.get(at)).is_some_and(|[start, _]| xids.start.max(*start) < uncounted_before)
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

/// Stores a range of one transaction, which has no rows. It shows after a crash that PostgreSQL had counted updates
/// which no worker has streamed.
pub(crate) async fn note_unstreamed_updates(client: &impl Query, slot: &str) -> Result<()> {
    let sql = "UPDATE outbox_tailer.row_ages SET updaters = updaters + int8multirange(int8range(xid, xid + 1))
               FROM CAST(pg_current_xact_id()::text AS bigint) xid WHERE slot = $1";
    let what = "record that the outbox gets updated";
    client.write(what, sql, &[&slot]).await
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
    fn the_row_stays_small_and_forgets_no_update() {
        let mut ages = RowAges::default();
        let xids = (0..1000).map(|n| FullXid((1 << 40) + 10 * n));
        for xid in xids.clone() {
            ages.start(1, xid);
            ages.open_range(xid);
            ages.merge_oldest(None);
            ages.close_range(xid + 1);
        }
        assert_eq!(
            (ages.updates.len(), ages.starts.len()),
            (UPDATES_MAX, STARTS_MAX)
        );
        assert!(xids.into_iter().all(|xid| ages.may_be_update(xid)));
    }

    /// Returns the ages after a job has run in the transactions 10, 20, 30 and so on.
    fn after_jobs(runs: i64, compared_before: i64) -> RowAges {
        let mut ages = RowAges::default();
        ages.start(1, FullXid(1));
        for xid in (1..=runs).map(|run| FullXid(10 * run)) {
            ages.open_range(xid);
            ages.merge_oldest(Some(FullXid(compared_before)));
            ages.close_range(xid + 1);
        }
        ages
    }

    #[test]
    fn ranges_are_merged_only_behind_the_passes_unless_there_are_a_thousand() {
        let between = [15, 25, 35, 45];
        assert_eq!(inserts(&after_jobs(1000, 5), &between), between);
        assert_eq!(inserts(&after_jobs(1001, 5), &between), [25, 35, 45]);
        assert_eq!(inserts(&after_jobs(100, 35), &between), [35, 45]);
        assert_eq!(after_jobs(100, 2000).updates.len(), UPDATES_MAX);
    }

    #[test]
    fn a_range_overrules_the_count_of_updates_only_before_its_reset() {
        let mut ages = after_jobs(3, 0);
        let is_uncounted = |ages: &RowAges, xids: Range<i64>| {
            ages.has_uncounted_update(FullXid(xids.start)..FullXid(xids.end))
        };
        assert!(!is_uncounted(&ages, 0..100));
        ages.forget_counts_before(FullXid(25));
        let found = [0..10, 10..11, 11..20, 11..100, 21..100].map(|xids| is_uncounted(&ages, xids));
        assert_eq!(found, [false, true, false, true, false]);
    }

    #[test]
    fn a_row_is_published_after_the_start_that_first_finds_it() {
        let stored = r#"{"epoch":2,"since":10,"updates":[],"starts":[[10,1000],[20,5000]]}"#;
        let ages: RowAges = serde_json::from_str(stored).unwrap();
        let times = [9, 19, 20].map(|xid| ages.published_after_ms(FullXid(xid)));
        assert_eq!(times, [None, Some(1000), Some(5000)]);
    }
}
