//! Detects events that were deleted from the outbox table before they were published.
//!
//! Such events cannot be recovered. If each key's events are numbered consecutively, they show as
//! gaps in the numbers.

mod predecessors;

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use serde::Serialize;

use crate::error::Result;
use crate::outbox::reading::{READ_TABLE, text};
use crate::outbox::rows::StoredTable;
use crate::output::note;
use crate::postgres::{Query, apply, from_row};
use crate::state::rows::standing::Standing;

/// An inclusive range of one key's event numbers that are neither in the table nor in the topic.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct MissingRange {
    pub table: String,
    pub key: String,
    pub from: i64,
    pub to: i64,
}

/// A table with more gaps than this is not analyzed.
const GAPS_MAX: usize = 100_000;

/// How many rows are searched for a skipped number before the whole table is.
const SAMPLE_ROWS: u32 = 1000;

/// The gaps in one table's event numbers, indexed by key and by the first number after the gap.
#[derive(Debug, Default)]
pub(crate) struct NumberGaps(BTreeMap<(Vec<u8>, i64), NumberGap>);

#[derive(Debug, Default)]
struct NumberGap {
    /// The last event number before the gap, or `None` if the table holds none.
    after: Option<i64>,
    /// Whether `prune` keeps that row although it deletes later ones.
    is_after_kept: bool,
    /// The numbers in the gap that were found in the topic, as ranges because most are consecutive.
    published: Vec<(i64, i64)>,
    /// The numbers that were found in the dead-letter topic. They can be older than all records that
    /// were read from the topic, so they do not show where a key's known events begin.
    dead_letters: Vec<(i64, i64)>,
}

impl NumberGaps {
    /// Finds the gaps in the event numbers that precede the rows matching `condition`.
    pub(crate) async fn read(
        client: &impl Query,
        table: &StoredTable,
        condition: &str,
    ) -> Result<Self> {
        let (Some(_), [number]) = (&table.number_header, &*table.order) else {
            return Ok(NumberGaps::default());
        };
        let rows = predecessors::query(client, table, number, condition).await?;
        // If most numbers are not their predecessor plus one, the column is not a per-key counter,
        // and no gaps are reported.
        let sql = format!(
            "WITH rows AS MATERIALIZED ({rows}),
             shape AS (SELECT count(*) FILTER (WHERE number > before + 1) AS gaps, count(before) AS followers FROM rows)
             SELECT {}, rows.before, rows.number, rows.is_kept FROM rows, shape
             WHERE rows.number > coalesce(rows.before, 0) + 1 AND (shape.gaps < 100 OR shape.gaps * 2 < shape.followers)
             LIMIT {}",
            text("rows.key"),
            GAPS_MAX + 1
        );
        let rows: Vec<(_, _, _, _)> = client
            .rows("check for gaps in the revisions", &sql, &[])
            .await?;
        if rows.len() > GAPS_MAX {
            note(&format!(
                "table {} has too many gaps in its revisions to determine which events are missing",
                table.name
            ));
            return Ok(NumberGaps::default());
        }
        let gap = |(key, after, end, is_after_kept)| {
            (
                (key, end),
                NumberGap {
                    after,
                    is_after_kept,
                    ..NumberGap::default()
                },
            )
        };
        Ok(NumberGaps(rows.into_iter().map(gap).collect()))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the keys that have gaps.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &[u8]> {
        self.0.keys().map(|(key, _)| &key[..])
    }

    /// Records that the event with this key and number is in the topic.
    pub(crate) fn published(&mut self, key: &[u8], number: i64) {
        if let Some(gap) = self.gap_of(key, number) {
            add_to_ranges(&mut gap.published, number);
        }
    }

    /// Records that the event with this key and number is in the dead-letter topic.
    pub(crate) fn dead_lettered(&mut self, key: &[u8], number: i64) {
        if let Some(gap) = self.gap_of(key, number) {
            add_to_ranges(&mut gap.dead_letters, number);
        }
    }

    fn gap_of(&mut self, key: &[u8], number: i64) -> Option<&mut NumberGap> {
        let later = (Excluded((key.to_vec(), number)), Unbounded);
        let ((of, _), gap) = self.0.range_mut(later).next()?;
        (of == key && gap.after < Some(number)).then_some(gap)
    }

    /// Returns the numbers that are in neither the table nor the topic. If `is_complete`, the topic
    /// still holds everything ever published, so the numbers before a key's first known one are
    /// missing too.
    pub(crate) fn missing(&mut self, table: &str, is_complete: bool) -> Vec<MissingRange> {
        let mut missing = Vec::new();
        for (&(ref key, end), gap) in &mut self.0 {
            gap.published.sort_unstable();
            let first = gap.published.first().map(|(from, _)| *from);
            let known = gap
                .after
                .filter(|_| is_complete || !gap.is_after_kept)
                .map(|after| after + 1)
                .or(if is_complete { Some(1) } else { first });
            let Some(mut next) = known else { continue };
            let mut found = [&gap.published[..], &gap.dead_letters, &[(end, end)]].concat();
            found.sort_unstable();
            for (from, to) in found {
                if from > next {
                    let key = String::from_utf8_lossy(key).into_owned();
                    missing.push(MissingRange {
                        table: table.to_owned(),
                        key,
                        from: next,
                        to: from - 1,
                    });
                }
                next = next.max(to + 1);
            }
        }
        missing
    }
}

/// Adds a number to inclusive ranges, of which it extends the last one if it can.
pub(crate) fn add_to_ranges(ranges: &mut Vec<(i64, i64)>, number: i64) {
    match ranges.last_mut() {
        Some((from, to)) if (*from..=*to).contains(&number) => {}
        Some((_, to)) if *to + 1 == number => *to = number,
        _ => ranges.push((number, number)),
    }
}

pub(crate) fn range_text(from: i64, to: i64) -> String {
    if from == to {
        from.to_string()
    } else {
        format!("{from} to {to}")
    }
}

/// Returns whether the `order` column counts each key's events, so that a missing number is a
/// missing event. `is_covered` is the SQL condition that the slot has streamed past row `r`.
pub(crate) async fn numbers_consecutively(
    client: &impl Query,
    table: &StoredTable,
    is_covered: &str,
) -> Result<bool> {
    let [number] = &*table.order else {
        return Ok(false);
    };
    let is_delivered = table.standings.any(is_covered, |standing| {
        matches!(standing, Standing::Acknowledged | Standing::Polled)
    });
    let count = |limit: &str| {
        format!(
        "SELECT count(step) AS total, count(*) FILTER (WHERE step > 1) AS skips, bool_or(step > 1) FILTER (WHERE is_proven) AS has_delivered_skip
         FROM (SELECT {number}::bigint - lag({number}::bigint) OVER events AS step, {is_delivered} AND NOT lag({}) OVER events AS is_proven
               FROM {} WINDOW events AS (PARTITION BY {} ORDER BY {number}) LIMIT {limit}) steps",
        predecessors::is_kept(table),
        table.from,
        table.key
    )
    };
    // One delivered row that skips a number settles it, and an index yields the first rows cheaply.
    if predecessors::has_index(client, table).await? {
        let sql = count(&SAMPLE_ROWS.to_string());
        let sample: NumberSteps = client.one(READ_TABLE, &sql, &[]).await?;
        if sample.has_delivered_skip == Some(true) {
            return Ok(false);
        }
    }
    let steps: NumberSteps = client.one(READ_TABLE, &count("ALL"), &[]).await?;
    Ok(steps.are_consecutive())
}

/// The steps from one row's number to that of the next row with the same key.
#[apply(from_row)]
struct NumberSteps {
    total: i64,
    /// How many steps skip a number.
    skips: i64,
    /// Whether one of those leads to a delivered row. `None` if no delivered row has a predecessor.
    has_delivered_skip: Option<bool>,
}

impl NumberSteps {
    /// Returns whether no delivered row skips a number. If none could show that, fewer than a
    /// quarter of all rows may skip one.
    fn are_consecutive(&self) -> bool {
        match self.has_delivered_skip {
            Some(has_skip) => !has_skip,
            None => self.skips * 4 < self.total,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(
        after: Option<i64>,
        end: i64,
        published: &[i64],
        whole: bool,
        expected: &[(i64, i64)],
    ) {
        let mut gaps = NumberGaps(
            [(
                (b"k".to_vec(), end),
                NumberGap {
                    after,
                    ..NumberGap::default()
                },
            )]
            .into(),
        );
        published
            .iter()
            .for_each(|number| gaps.published(b"k", *number));
        gaps.published(b"other", 1);
        let found: Vec<_> = gaps
            .missing("t", whole)
            .iter()
            .map(|m| (m.from, m.to))
            .collect();
        assert_eq!(found, expected, "({after:?}, {end}) without {published:?}");
    }

    #[test]
    fn the_share_of_skips_counts_only_without_delivered_rows() {
        for (total, skips, has_delivered_skip, expected) in [
            (100, 1, Some(true), false),
            (100, 99, Some(false), true),
            (100, 24, None, true),
            (100, 25, None, false),
            (0, 0, None, false),
        ] {
            let steps = NumberSteps {
                total,
                skips,
                has_delivered_skip,
            };
            assert_eq!(steps.are_consecutive(), expected, "{skips} of {total}");
        }
    }

    #[test]
    fn numbers_in_neither_table_nor_topic_are_missing() {
        check(Some(3), 7, &[], false, &[(4, 6)]);
        check(Some(3), 7, &[1, 2, 3, 4, 7, 8], false, &[(5, 6)]);
        check(Some(3), 7, &[5, 4, 5, 6], false, &[]);
        check(Some(3), 9, &[6, 5], false, &[(4, 4), (7, 8)]);
    }

    #[test]
    fn numbers_before_the_first_known_one_are_missing_only_if_the_topic_is_complete() {
        check(None, 7, &[], false, &[]);
        check(None, 7, &[4, 5], false, &[(6, 6)]);
        check(None, 7, &[4, 5], true, &[(1, 3), (6, 6)]);
        check(None, 7, &[], true, &[(1, 6)]);
    }
}
