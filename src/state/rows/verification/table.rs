//! Which rows of one table passes have compared, and which they no longer can.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::config::TableConfig;
use crate::error::Result;
use crate::postgres::xid::FullXid;
use crate::postgres::{Query, catalog::id_column::IdColumn};
use crate::state::rows::condition::Condition;

/// The limit for [`VerifiedHeap::earlier`] and [`Incomparable::ranges`].
const RANGES_MAX: usize = 16;

/// A table that passes have covered.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VerifiedTable {
    pub oid: u32,
    id_column: Option<String>,
    /// The `attnum` of that column, which shows that another one has taken its name.
    #[serde(default)]
    id_number: Option<i16>,
    /// Whether passes have known the table with another id column, by which they can have listed events.
    #[serde(default)]
    pub had_other_id: bool,
    /// Whether a pass has ever seen the server count an UPDATE. A crash resets that counter.
    #[serde(default)]
    pub has_updates: bool,
    /// Whether the server's present statistics count an UPDATE, or cannot.
    #[serde(skip)]
    is_update_counted: bool,
    /// The number of updates, and when the statistics were reset. It changes if a row might have been updated.
    #[serde(default)]
    update_counter: String,
    /// Whether old rows might have got new transaction ids before the last pass: they were updated,
    /// rewritten or copied. That transaction can be one that only the next pass covers.
    #[serde(default)]
    pub has_changed_xids: bool,
    /// The table itself, or its leaf partitions.
    #[serde(default)]
    pub heaps: Vec<VerifiedHeap>,
    #[serde(skip)]
    pub incomparable: Incomparable,
    /// The detached partitions of which no row is left to compare.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub detached: BTreeSet<u32>,
}

/// The rows that passes could no longer compare. The ranges can include others, which are kept too.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Incomparable {
    /// Their transaction ids, in ascending order.
    ranges: Vec<Range<FullXid>>,
    /// The slot's [last release](super::last_release) before them. A later one releases them.
    after_release: i64,
}

/// A row of `outbox_tailer.incomparable`: the table's OID, the range, and the last release before it.
pub(super) type StoredRange = (u32, FullXid, FullXid, i64);

impl Incomparable {
    pub(crate) fn add(&mut self, xids: Range<FullXid>, last_release: i64) {
        if last_release > self.after_release {
            self.after_release = last_release;
            self.ranges.clear();
        }
        self.ranges.push(xids);
        self.ranges.sort_by_key(|range| range.start);
        // The rows between the oldest ranges are the likeliest to be pruned already.
        if self.ranges.len() > RANGES_MAX {
            let second = self.ranges.remove(1);
            self.ranges[0].end = self.ranges[0].end.max(second.end);
        }
    }

    /// Returns the condition for those of the rows that are not released.
    pub(crate) fn condition(&self, last_release: i64) -> Condition {
        let ranges = self
            .ranges
            .iter()
            .filter(|_| last_release <= self.after_release);
        let is_in = |xids: &Range<_>| {
            (!Condition::precedes(xids.start)).and(&Condition::precedes(xids.end))
        };
        Condition::any(&Vec::from_iter(ranges.map(is_in)))
    }
}

/// A relation that stores rows of a [`VerifiedTable`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct VerifiedHeap {
    pub oid: u32,
    /// The `xmin` of a partition's row in `pg_inherits`, which changes when it is attached again.
    attached_by: Option<String>,
    /// The `relfilenode`, which changes when the relation is rewritten.
    file: u32,
    /// Passes have compared the rows from this transaction id on.
    pub since: FullXid,
    /// The transaction ids that passes had compared before that, in ascending order. The other
    /// older rows are the *backlog*.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub earlier: Vec<Range<FullXid>>,
}

impl VerifiedTable {
    /// Reads the table's present state, in which no row has been compared.
    pub(crate) async fn of(client: &impl Query, table: &TableConfig, oid: u32) -> Result<Self> {
        let what = "read the partitions of the outbox table";
        let sql = "WITH RECURSIVE tree (oid, attached_by) AS (
                     SELECT $1::oid, NULL::text
                     UNION ALL SELECT i.inhrelid, i.xmin::text FROM tree JOIN pg_inherits i ON i.inhparent = tree.oid AND NOT i.inhdetachpending)
                   SELECT oid, attached_by, relfilenode FROM tree JOIN pg_class USING (oid) WHERE relkind = 'r' ORDER BY oid";
        let heaps = client.rows(what, sql, &[&oid]).await?;
        let heap = |(oid, attached_by, file)| VerifiedHeap {
            oid,
            attached_by,
            file,
            since: FullXid::MAX,
            earlier: Vec::new(),
        };
        let heaps = Vec::from_iter(heaps.into_iter().map(heap));
        // A crash resets all statistics, including those of the background writer.
        let sql = "SELECT coalesce(sum(pg_stat_get_tuples_updated(t)), 0) > 0 OR NOT current_setting('track_counts')::boolean,
                          concat_ws(' ', sum(pg_stat_get_tuples_updated(t)),
                            (SELECT extract(epoch FROM stats_reset) FROM pg_stat_bgwriter),
                            (SELECT extract(epoch FROM stats_reset) FROM pg_stat_database WHERE datname = current_database()),
                            CASE WHEN NOT current_setting('track_counts')::boolean THEN now() END)
                   FROM unnest($1::oid[]) t";
        let oids = Vec::from_iter(heaps.iter().map(|heap| heap.oid));
        let (has_updates, update_counter) = client.one(what, sql, &[&oids]).await?;
        let ids = IdColumn::read(client, std::slice::from_ref(table)).await?;
        let id = ids.into_iter().flatten().next().map(|it| it.column);
        Ok(VerifiedTable {
            oid,
            id_number: id.as_ref().map(|id| id.number),
            id_column: id.map(|id| id.name),
            had_other_id: false,
            has_updates,
            is_update_counted: has_updates,
            update_counter,
            has_changed_xids: false,
            heaps,
            incomparable: Incomparable::default(),
            detached: BTreeSet::new(),
        })
    }

    /// Takes over what passes have recorded of this table. The heaps that they have not seen count
    /// as compared from transaction `since` on.
    pub(crate) fn inherit(&mut self, recorded: Option<&Self>, since: FullXid) {
        self.has_updates |= recorded.is_some_and(|table| table.has_updates);
        self.incomparable = recorded
            .map(|table| table.incomparable.clone())
            .unwrap_or_default();
        for heap in &mut self.heaps {
            let known = recorded.and_then(|table| table.heap(heap.oid));
            let known = known.filter(|known| known.attached_by == heap.attached_by);
            heap.since = known.map_or(since, |known| known.since);
            heap.earlier = known.map_or_else(Vec::new, |known| known.earlier.clone());
        }
    }

    /// Adds the rows of these transactions, which are the newest, to the backlog.
    pub(crate) fn skip(&mut self, skipped: Range<FullXid>) {
        for heap in &mut self.heaps {
            if heap.since < skipped.start {
                heap.earlier.push(heap.since..skipped.start);
            }
            let excess = heap.earlier.len().saturating_sub(RANGES_MAX);
            heap.earlier.drain(..excess);
            heap.since = skipped.end;
        }
    }

    /// Records that the backlog below a transaction id has been compared.
    pub(crate) fn cover(&mut self, until: FullXid) {
        for heap in &mut self.heaps {
            let joined = heap.earlier.extract_if(.., |xids| xids.start <= until);
            let end = joined.map(|xids| xids.end).fold(until, FullXid::max);
            if end < heap.since {
                heap.earlier.insert(0, FullXid::ZERO..end);
            } else {
                (heap.since, heap.earlier) = (FullXid::ZERO, Vec::new());
            }
        }
    }

    pub(super) fn stored_ranges(&self) -> impl Iterator<Item = StoredRange> {
        let release = self.incomparable.after_release;
        let ranges = self.incomparable.ranges.iter();
        ranges.map(move |xids| (self.oid, xids.start, xids.end, release))
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.heaps.iter().any(|heap| heap.since != FullXid::ZERO)
    }

    /// Returns the condition that a row of one of the heaps `all` is not in the backlog.
    pub(crate) fn is_outside_backlog(&self, all: &[u32]) -> Condition {
        let mut by_range = BTreeMap::<(FullXid, Option<FullXid>), Vec<u32>>::new();
        for heap in self.heaps.iter().filter(|heap| heap.since != FullXid::MAX) {
            let earlier = heap.earlier.iter().map(|ids| (ids.start, Some(ids.end)));
            for range in earlier.chain([(heap.since, None)]) {
                by_range.entry(range).or_default().push(heap.oid);
            }
        }
        let conditions = by_range.iter().map(|(&(since, until), oids)| {
            let is_since = match since {
                FullXid::ZERO => Condition::TRUE,
                _ => !Condition::precedes(since),
            };
            let is_in_range = is_since.and(&until.map_or(Condition::TRUE, Condition::precedes));
            Condition::is_in_heaps(oids, all).and(&is_in_range)
        });
        Condition::any(&Vec::from_iter(conditions))
    }

    /// Returns whether `outbox_tailer.unverified` lists the rows of both by the same id.
    pub(crate) fn has_id_of(&self, other: &Self) -> bool {
        let numbers = self.id_number.zip(other.id_number);
        self.id_column == other.id_column && numbers.is_none_or(|(a, b)| a == b)
    }

    /// Returns whether an UPDATE or a rewrite might have given rows new transaction ids since `recorded`.
    pub(crate) fn is_changed_since(&self, recorded: &Self) -> bool {
        let is_rewritten = |heap: &VerifiedHeap| {
            let known = recorded.heap(heap.oid);
            known.is_some_and(|known| known.file != heap.file)
        };
        // A reset of the statistics can hide an UPDATE, but that is likely only if the last pass saw one.
        let might_be_hidden = recorded.has_updates && recorded.has_changed_xids;
        let is_updated = (self.is_update_counted || might_be_hidden)
            && self.update_counter != recorded.update_counter;
        is_updated || self.heaps.iter().any(is_rewritten)
    }

    pub(crate) fn heap(&self, oid: u32) -> Option<&VerifiedHeap> {
        let at = self.heaps.binary_search_by_key(&oid, |heap| heap.oid);
        self.heaps.get(at.ok()?)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_backlog_is_worked_off_from_its_oldest_rows() {
        let stored = json!({ "oid": 1, "heaps": [{ "oid": 1, "file": 1, "since": 10 }] });
        let mut table: VerifiedTable = serde_json::from_value(stored).unwrap();
        table.skip(FullXid(20)..FullXid(30));
        let mut cover = |until| {
            table.cover(FullXid(until));
            (table.heaps[0].earlier.clone(), table.has_backlog())
        };
        let [to_5, to_20, from_10] =
            [0..5, 0..20, 10..20].map(|it| FullXid(it.start)..FullXid(it.end));
        assert_eq!(cover(5), (vec![to_5, from_10], true));
        assert_eq!(cover(12), (vec![to_20], true));
        assert_eq!(cover(30), (Vec::new(), false));
    }

    #[test]
    fn incomparable_rows_need_little_storage_until_the_next_release() {
        let mut rows = Incomparable::default();
        let xids = (0..1000).map(|n| FullXid(n * 7919 % 1000 * 10));
        xids.clone().for_each(|xid| rows.add(xid..xid + 1, 3));
        assert_eq!(rows.ranges.len(), RANGES_MAX);
        assert!(
            xids.into_iter()
                .all(|xid| rows.ranges.iter().any(|it| it.contains(&xid)))
        );
        assert_ne!(rows.condition(3), Condition::FALSE);
        // A slot that was split off has the ranges, but not the releases, of its origin.
        assert_ne!(rows.condition(0), Condition::FALSE);
        assert_eq!(rows.condition(4), Condition::FALSE);
        rows.add(FullXid(5)..FullXid(6), 4);
        assert_eq!(rows.ranges.len(), 1);
    }

    #[test]
    fn a_skipped_backlog_keeps_the_rows_that_were_compared_before_it() {
        let stored = json!({ "oid": 1, "heaps": [{ "oid": 1, "file": 1, "since": 10 }] });
        let mut table: VerifiedTable = serde_json::from_value(stored).unwrap();
        let mut next = table.clone();
        for (start, end) in [(20, 30), (30, 40), (50, 60)] {
            table.skip(FullXid(start)..FullXid(end));
        }
        next.inherit(Some(&table), FullXid(70));
        let stored = json!(next.heaps[0]);
        let earlier = json!([{ "start": 10, "end": 20 }, { "start": 40, "end": 50 }]);
        assert_eq!(stored["earlier"], earlier);
        assert_eq!(stored["since"], 60);
    }
}
