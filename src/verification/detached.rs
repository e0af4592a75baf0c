//! Finds the partitions that were detached before a pass had compared all of their rows.
//!
//! PostgreSQL does not stream what an older transaction writes to a partition during `DETACH CONCURRENTLY`.
//! No later scan of the table would see those rows.

use std::collections::BTreeSet;

use tokio_postgres::Client;

use crate::config::TableConfig;
use crate::error::Result;
use crate::postgres::xid::{FullXid, full_xid};
use crate::postgres::{Query, apply, from_row};
use crate::state::rows::condition::Condition;
use crate::state::rows::verification::VerifiedTable;

#[apply(from_row)]
pub(super) struct DetachedPartition {
    pub oid: u32,
    /// The outbox table that it has left.
    pub root: String,
    pub schema: String,
    pub name: String,
    /// Privileges on the outbox table do not extend to it.
    pub is_readable: bool,
    /// Whether `DETACH CONCURRENTLY` still waits for older transactions.
    is_pending: bool,
    /// A transaction after all that have written to it through the outbox table, if one is known.
    detached_by: Option<FullXid>,
}

impl DetachedPartition {
    /// Returns those of the `departed` partitions of a table that still exist.
    pub(super) async fn find(
        client: &Client,
        root: &TableConfig,
        departed: &BTreeSet<u32>,
    ) -> Result<Vec<Self>> {
        let sql = format!(
            "SELECT c.oid, $2::text AS root, n.nspname::text AS schema, c.relname::text AS name,
                    has_schema_privilege(n.oid, 'USAGE') AND has_table_privilege(c.oid, 'SELECT') AND NOT c.relrowsecurity AS is_readable,
                    EXISTS (WITH RECURSIVE up AS (
                              SELECT * FROM pg_inherits WHERE inhrelid = c.oid
                              UNION ALL SELECT i.* FROM up JOIN pg_inherits i ON i.inhrelid = up.inhparent)
                            SELECT FROM up WHERE inhdetachpending) AS is_pending,
                    CASE WHEN NOT c.relispartition THEN {} END AS detached_by
             FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = ANY ($1) AND c.relkind = 'r'",
            full_xid("c.xmin")
        );
        let (what, oids) = ("read the detached partitions", Vec::from_iter(departed));
        client.rows(what, &sql, &[&oids, &root.name()]).await
    }

    /// Returns the condition for its rows that the passes before transaction `since` have not compared,
    /// and that a pass up to `until` can. `recorded` is its table as the last of those passes has seen it.
    pub(super) fn uncompared_rows(
        &self,
        recorded: Option<&VerifiedTable>,
        since: FullXid,
        until: FullXid,
    ) -> Condition {
        // Later rows were not written to the outbox.
        let until = self.detached_by.map_or(until, |xid| until.min(xid + 1));
        let mut is_compared = Condition::precedes(since);
        match recorded.filter(|table| table.heap(self.oid).is_some()) {
            Some(table) => {
                let heaps = Vec::from_iter(table.heaps.iter().map(|heap| heap.oid));
                is_compared = is_compared.and(&table.is_outside_backlog(&heaps));
            }
            None if until <= since => return Condition::FALSE,
            None => {}
        }
        Condition::precedes(until).and(&!is_compared)
    }

    /// Returns whether a pass up to transaction `until` leaves none of its events to the next one.
    pub(super) fn is_finished_before(&self, until: FullXid) -> bool {
        !self.is_pending && self.detached_by.is_none_or(|xid| xid < until)
    }

    /// Returns the settings of its table, under its own name.
    pub(super) fn as_table(&self, root: &TableConfig) -> TableConfig {
        let mut table = root.clone();
        table.outbox.schema.clone_from(&self.schema);
        table.outbox.table.clone_from(&self.name);
        table
    }
}
