//! Determines which transaction wrote a catalog row, which can be years old.
//!
//! The 32 bits of an `xmin` repeat, so widening it against the present makes an old row seem new. A worker
//! therefore stores all 64 bits when it first sees the row: see [`catalog`]. The rows of the worker's own
//! tables have [columns](super::dating) for that.
//!
//! Many decisions ask whether an outbox row is older than a cutover, a skip or a change to its table. The outbox
//! row is taken to be from the last 2^32 transactions, so its own `xmin` is enough.
//!
//! A dump can move a stored id to a server whose transaction ids mean something else. So it counts only while its
//! row has the `xmin` that it was written with.

pub(crate) mod catalog;

use std::collections::HashMap;

use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::{AHEAD_MAX, CYCLE, FullXid, NEXT_XID_SQL, Xid};

/// The evidence by which this server's past transaction ids get their epochs.
#[derive(Default)]
pub(crate) struct Chronology {
    next: FullXid,
    catalog: HashMap<Xid, FullXid>,
    /// The `xmin` of the primary key of the position table.
    schema_xmin: Option<Xid>,
}

impl Chronology {
    /// Reads the evidence. There is none before `init` has created or upgraded the schema.
    pub(crate) async fn read(client: &impl Query) -> Result<Self> {
        let sql = format!(
            "WITH own AS (SELECT oid, relname FROM pg_class WHERE relnamespace = to_regnamespace('outbox_tailer'))
             SELECT {NEXT_XID_SQL}, EXISTS (SELECT FROM own WHERE relname = 'catalog_writer'),
                    (SELECT xmin FROM pg_constraint WHERE conrelid = (SELECT oid FROM own WHERE relname = 'position') AND contype = 'p')"
        );
        let (next, has_table, schema_xmin) = client.one(catalog::READ, &sql, &[]).await?;
        let mut catalog = HashMap::new();
        if has_table {
            for stored in catalog::read(client).await? {
                let known = catalog.entry(stored.xid()).or_insert(stored);
                *known = stored.min(*known);
            }
        }
        Ok(Chronology {
            next,
            catalog,
            schema_xmin,
        })
    }

    /// Widens the id of a recent transaction, which can be the caller's own.
    pub(crate) fn recent(&self, xid: Xid) -> FullXid {
        xid.before(self.next + AHEAD_MAX)
    }

    /// Widens the `xmin` of a catalog row. One that no worker has seen counts as recent.
    pub(crate) fn of_catalog_row(&self, xmin: Xid) -> FullXid {
        let stored = self.catalog.get(&xmin).copied();
        stored.unwrap_or_else(|| self.recent(xmin))
    }

    /// Returns whether any row that was copied into the worker's tables is less than 2^32 transactions old.
    /// No copy is much older than the schema that has it.
    pub(crate) fn are_copies_recent(&self) -> bool {
        let created = self.schema_xmin.map(|xmin| self.of_catalog_row(xmin));
        created.is_some_and(|xid| self.next - xid < CYCLE - AHEAD_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WRITTEN: FullXid = FullXid(3 * CYCLE + 700);

    fn after(age: i64) -> Chronology {
        Chronology {
            next: WRITTEN + age,
            catalog: HashMap::from([(WRITTEN.xid(), WRITTEN)]),
            schema_xmin: Some(WRITTEN.xid()),
        }
    }

    #[test]
    fn only_a_catalog_row_that_no_worker_has_seen_counts_as_recent() {
        let mut chronology = after(CYCLE + 1000);
        assert_eq!(chronology.of_catalog_row(WRITTEN.xid()), WRITTEN);
        chronology.catalog.clear();
        assert_eq!(chronology.of_catalog_row(WRITTEN.xid()), WRITTEN + CYCLE);
    }

    #[test]
    fn copies_are_recent_until_the_schema_is_a_whole_cycle_old() {
        let ages = [1000, CYCLE / 2 + 1, CYCLE - 1000, CYCLE + 1000];
        assert_eq!(
            ages.map(|age| after(age).are_copies_recent()),
            [true, true, false, false]
        );
    }
}
