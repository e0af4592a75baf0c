//! Deletes an entry of `outbox_tailer.not_streamed` once Kafka has acknowledged every row that it
//! can name. `prune` may then delete those rows.

use std::collections::{HashMap, HashSet, VecDeque};

use tokio_postgres::types::Json;
use tokio_postgres::{Client, Row, Transaction};

use super::reading::READ_TABLE;
use super::rows::StoredTable;
use crate::error::Result;
use crate::postgres::Query;
use crate::state::not_streamed::Entry;

/// Where a row is stored. An update changes that, and then the entry stays.
const PLACE: &str = "concat(r.tableoid, r.ctid)";

#[derive(Default)]
pub(crate) struct Clearing {
    /// The unacknowledged rows of each entry that has several, by table OID and entry.
    shared: HashMap<(u32, Entry), HashSet<String>>,
    /// The sequence number, the place and the entries of each row that is in flight.
    sent: VecDeque<(u64, String, Vec<Json<Entry>>)>,
}

impl Clearing {
    /// Prepares for the rows of a table in one snapshot. Returns what to append to their select list.
    pub(crate) async fn begin(
        &mut self,
        snapshot: &Transaction<'_>,
        table: &StoredTable,
    ) -> Result<String> {
        let Some(entries) = &table.standings.not_streamed else {
            return Ok(String::new());
        };
        let entries = entries.select();
        if !table.standings.event.is_id_unique {
            let sql = format!(
                "SELECT entry, array_agg({PLACE}) FROM {}, LATERAL ({entries}) e (entry) GROUP BY 1 HAVING count(*) > 1",
                table.from
            );
            let shared: Vec<(_, Vec<String>)> = snapshot.rows(READ_TABLE, &sql, &[]).await?;
            for (Json(entry), places) in shared {
                let known = self.shared.entry((table.oid, entry));
                known.or_insert_with(|| HashSet::from_iter(places));
            }
        }
        Ok(format!(", {PLACE}, ARRAY({entries})"))
    }

    pub(crate) fn sent(&mut self, number: u64, row: &Row) {
        let at = row.len() - 2;
        self.sent.push_back((number, row.get(at), row.get(at + 1)));
    }

    /// Clears what the first `acknowledged` rows allow. All rows in flight must be of `table`.
    pub(crate) async fn clear(
        &mut self,
        client: &Client,
        table: &StoredTable,
        acknowledged: u64,
    ) -> Result<()> {
        let mut cleared = Vec::new();
        let count = self.sent.partition_point(|row| row.0 <= acknowledged);
        for (_, place, entries) in self.sent.drain(..count) {
            for Json(entry) in entries {
                let entry = (table.oid, entry);
                let rows = self.shared.get_mut(&entry);
                if rows.is_none_or(|rows| rows.remove(&place) && rows.is_empty()) {
                    cleared.push(entry.1);
                }
            }
        }
        let entries = table.standings.not_streamed.as_ref();
        if let Some(entries) = entries.filter(|_| !cleared.is_empty()) {
            entries.delete(client, &cleared).await?;
        }
        Ok(())
    }
}
