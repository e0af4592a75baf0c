//! Divides the rows that no pass has compared into steps, which bounds the temporary files.
//!
//! Rows are *backlog* if they precede the first pass, or arrive with a table or partition, or if more than four
//! million are new at once. A pass compares a larger backlog in steps of a million rows, starting with the oldest
//! transactions, and stores its progress after each. Each step scans the table. It reads the topics from its oldest
//! row's time. It reads from their start only if that does not find every record, and newer records only if an
//! event is then missing.

use std::collections::BTreeMap;

use tokio_postgres::Client;

use crate::config::{TableConfig, qualified};
use crate::error::Result;
use crate::outbox::reading::READ_TABLE;
use crate::postgres::Query;
use crate::postgres::page_ranges::PageRanges;
use crate::postgres::xid::{FullXid, full_xid};
use crate::state::rows::condition::Condition;

/// The rows of one step. The filter for their records lets less than 1% of the others pass.
pub(crate) const STEP_ROWS: u64 = 1_000_000;
/// Rows are counted in groups of 2^16 transaction ids, so there are at most 2^16 groups.
const GROUP_BITS: u32 = 16;

/// The rows of the backlog below a transaction id, except those of earlier steps.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct BacklogStep {
    pub until: FullXid,
    /// The number of comparisons that share the rows by the hash of their id. One transaction, such as a
    /// rewrite, can have written more rows than a step holds.
    pub parts: u64,
}

/// The numbers of rows, by group.
#[derive(Default)]
pub(super) struct RowCounts(BTreeMap<i64, u64>);

impl RowCounts {
    pub(super) async fn add(
        &mut self,
        client: &Client,
        table: &TableConfig,
        oid: u32,
        rows: &Condition,
    ) -> Result<()> {
        for range in PageRanges::read(client, oid).await?.conditions {
            let sql = format!(
                "SELECT {} >> {GROUP_BITS}, count(*) FROM {} r WHERE {range} AND {rows} GROUP BY 1",
                full_xid("r.xmin"),
                qualified(table)
            );
            for (group, count) in client.rows(READ_TABLE, &sql, &[]).await? {
                *self.0.entry(group).or_default() += i64::unsigned_abs(count);
            }
        }
        Ok(())
    }

    /// Returns the steps, starting with the oldest rows, whose records expire first. The last ends at `end`.
    pub(super) fn steps(&self, end: FullXid) -> Vec<BacklogStep> {
        let step = |until, rows: u64| BacklogStep {
            until,
            parts: rows.div_ceil(STEP_ROWS).max(1),
        };
        let (mut steps, mut rows) = (Vec::new(), 0);
        for (group, count) in &self.0 {
            if rows > 0 && rows + count > STEP_ROWS {
                steps.push(step(
                    FullXid(group << GROUP_BITS),
                    std::mem::take(&mut rows),
                ));
            }
            rows += count;
        }
        steps.push(step(end, rows));
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_ends_before_it_is_too_large_and_a_large_group_is_split() {
        let half = STEP_ROWS / 2;
        let counts = [(1, half), (2, half), (5, 1), (7, 5 * half), (8, 1)];
        let steps = RowCounts(counts.into()).steps(FullXid(600_000));
        let expected = [(5 << 16, 1), (7 << 16, 1), (8 << 16, 3), (600_000, 1)];
        let steps = Vec::from_iter(steps.iter().map(|step| (step.until.0, step.parts)));
        assert_eq!(steps, expected);
    }
}
