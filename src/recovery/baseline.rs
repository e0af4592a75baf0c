//! Spares a recovery from reading all unproven rows again in the new slot's snapshot.
//!
//! Only a key with a new row can have a missing event there. All its rows are read, because equal
//! rows can only be counted, and because the others show whether the new event is out of order.
//!
//! An old transaction id does not prove that the first snapshot had the row: its partition might have
//! been attached since. So unless both snapshots have the same old rows, all rows are read.

use tokio_postgres::Transaction;

use crate::error::Result;
use crate::outbox::{reading::Scan, rows::StoredTable};
use crate::postgres::catalog::event::output;
use crate::postgres::xid::{FullXid, is_older};
use crate::recovery::rows::OutboxRows;
use crate::state::rows::watermark;

/// Describes the unproven rows of a snapshot whose missing events are all published.
pub(super) struct Baseline {
    /// A row is old if its transaction precedes this one, which is the snapshot's `xmin`.
    xmin: FullXid,
    /// The [`Summary::old_rows`] of each table.
    old_rows: Vec<Option<String>>,
}

/// The unproven rows of one table in one snapshot.
#[derive(Default)]
struct Summary {
    /// A checksum of the places at which the old rows are stored, or `None` if there are none.
    old_rows: Option<String>,
    /// The [`key_hash`] of each key that has another row.
    new_keys: Vec<i64>,
}

impl Baseline {
    /// Call it in the transaction whose rows were published, before that writes anything.
    pub(super) async fn read(rows: &OutboxRows<'_>, transaction: &Transaction<'_>) -> Result<Self> {
        let (xmin, _) = watermark::observe(transaction).await?;
        let mut old_rows = Vec::new();
        for table in &rows.tables {
            let summary = Summary::read(transaction, table, &rows.unproven(table), xmin).await?;
            old_rows.push(summary.old_rows);
        }
        Ok(Baseline { xmin, old_rows })
    }

    /// Restricts `rows` to the keys that can have a missing event in the snapshot of `transaction`.
    pub(super) async fn narrow(
        self,
        rows: &mut OutboxRows<'_>,
        transaction: &Transaction<'_>,
    ) -> Result<()> {
        for (table, old_rows) in rows.tables.iter().zip(self.old_rows) {
            let now = Summary::read(transaction, table, &rows.unproven(table), self.xmin).await?;
            if now.old_rows != old_rows {
                continue;
            }
            let hashes = Vec::from_iter(now.new_keys.iter().map(i64::to_string)).join(",");
            let has_new_row = match hashes.is_empty() {
                true => "false".to_owned(),
                false => format!("{} = ANY ('{{{hashes}}}')", key_hash(table)),
            };
            rows.key_conditions.insert(table.oid, has_new_row);
        }
        Ok(())
    }
}

impl Summary {
    async fn read(
        transaction: &Transaction<'_>,
        table: &StoredTable,
        unproven: &str,
        xmin: FullXid,
    ) -> Result<Self> {
        let sql = format!(
            "SELECT CASE WHEN NOT ({}) THEN {} END, count(*) || '/' || sum(hashtidextended(r.ctid, r.tableoid::bigint))
             FROM {} WHERE {unproven} GROUP BY 1",
            is_older("r", xmin),
            key_hash(table),
            table.from
        );
        // The text of a key can depend on `search_path`, which is the same in every `Scan`.
        let mut groups = Scan::start(transaction, &sql).await?;
        let mut summary = Summary::default();
        while let Some(group) = groups.next().await? {
            match group.get::<_, Option<i64>>(0) {
                Some(hash) => summary.new_keys.push(hash),
                None => summary.old_rows = Some(group.get(1)),
            }
        }
        Ok(summary)
    }
}

/// Returns SQL for a hash of the key of row `r`. It is not NULL even if the key is.
fn key_hash(table: &StoredTable) -> String {
    format!("hashtextextended({}, 0)", output(&table.key))
}
