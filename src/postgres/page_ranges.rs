//! Divides the scan of a table into short statements.
//!
//! A migration waits for every statement that reads its table, and the application's writes wait
//! behind the migration. So background work reads one range of pages at a time.

use std::ops::Range;

use super::query::Query;
use crate::error::{Error, Result};

/// The number of heap pages that one statement reads (8 MiB).
pub(crate) const PAGES: u32 = 1024;

/// Returns the SQL condition that row `r` is in these pages.
pub(crate) fn in_pages(pages: Range<u32>) -> String {
    let [start, end] = bounds(pages);
    format!("r.ctid >= '{start}'::tid AND r.ctid < '{end}'::tid")
}

/// Works like [`in_pages`], with the [`bounds`] of the pages as `$1` and `$2`.
pub(crate) const IN_PAGES: &str = "r.ctid >= $1::text::tid AND r.ctid < $2::text::tid";

pub(crate) fn bounds(Range { start, end }: Range<u32>) -> [String; 2] {
    [start, end].map(|page| format!("({page},0)"))
}

/// The ranges that cover the present rows of a table, including those of its partitions.
pub(crate) struct PageRanges {
    table: u32,
    /// The OID and the filenode of each relation that stores rows.
    files: Vec<(u32, Option<u32>)>,
    /// There is at least one range.
    pub pages: Vec<Range<u32>>,
    /// The SQL condition on row `r` for each range.
    pub conditions: Vec<String>,
}

impl PageRanges {
    /// Reads the sizes of the table's relations, and leaves none of them locked.
    pub(crate) async fn read(client: &impl Query, table: u32) -> Result<Self> {
        let sql = "WITH RECURSIVE tree (oid) AS (
                     SELECT $1::oid UNION SELECT inhrelid FROM tree JOIN pg_inherits ON inhparent = tree.oid)
                   SELECT oid, pg_relation_filenode(oid), coalesce(pg_relation_size(oid), 0) / current_setting('block_size')::bigint
                   FROM tree JOIN pg_class USING (oid) WHERE relkind = 'r' ORDER BY oid";
        let heaps: Vec<(u32, Option<u32>, i64)> = client
            .rows("read the size of the outbox table", sql, &[&table])
            .await?;
        let sizes = Vec::from_iter(heaps.iter().map(|&(_, _, pages)| pages as u32));
        let pages = divide(&sizes);
        Ok(PageRanges {
            table,
            files: heaps.iter().map(|&(oid, file, _)| (oid, file)).collect(),
            conditions: pages.iter().cloned().map(in_pages).collect(),
            pages,
        })
    }

    /// Fails if a rewrite has moved the rows since the ranges were read, so that a scan can have missed some.
    pub(crate) async fn check_not_rewritten(&self, client: &impl Query) -> Result<()> {
        let now = Self::read(client, self.table).await?.files;
        let is_rewritten = |(oid, file): &(u32, Option<u32>)| {
            let at = now.binary_search_by_key(oid, |(oid, _)| *oid);
            at.is_ok_and(|at| now[at].1 != *file)
        };
        if self.files.iter().any(is_rewritten) {
            return Err(
                Error::transient("an outbox table was rewritten while it was being read")
                    .with_hint("try again when the migration has finished"),
            );
        }
        Ok(())
    }
}

/// Divides the pages of relations with these sizes. A statement on a partitioned table reads the same
/// pages of every partition, so the partitions share [`PAGES`].
fn divide(sizes: &[u32]) -> Vec<Range<u32>> {
    let pages_in = |start: u32, end: u32| {
        let pages = sizes.iter().map(|&size| size.clamp(start, end) - start);
        pages.map(u64::from).sum::<u64>()
    };
    let largest = sizes.iter().copied().max().unwrap_or(0).max(1);
    let mut ranges = Vec::new();
    let mut start = 0;
    while start < largest {
        let ends = Vec::from_iter(start + 1..=largest.min(start.saturating_add(PAGES)));
        let fitting = ends.partition_point(|&end| pages_in(start, end) <= PAGES.into());
        let end = ends[fitting.saturating_sub(1)];
        ranges.push(start..end);
        start = end;
    }
    ranges
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partitions_share_the_pages_of_a_range() {
        assert_eq!(divide(&[2500]), [0..1024, 1024..2048, 2048..2500]);
        assert_eq!(divide(&[1500, 600, 0]), [0..512, 512..1448, 1448..1500]);
        assert_eq!(divide(&[2; 2000]), [0..1, 1..2]);
    }

    #[test]
    fn a_small_or_empty_table_has_one_range() {
        for sizes in [&[][..], &[0], &[500, 500, 24]] {
            assert_eq!(divide(sizes).len(), 1);
        }
    }
}
