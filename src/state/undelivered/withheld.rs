//! Reads the entries of a table's skipped and quarantined events one by one, for a recovery.

use std::collections::BTreeSet;

use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::{Query, apply, from_row};

const READ: &str = "read the skipped, parked and dead-lettered events";

/// The entry of one event.
#[apply(from_row)]
pub(crate) struct WithheldEntry {
    pub id: String,
    pub key: Option<Vec<u8>>,
    /// Whether the key can be that of the Kafka record: converted, and cut.
    pub is_record_key: bool,
    /// 0/0 if the event was not streamed, but read from the table.
    pub commit_lsn: Lsn,
    ordinal: i64,
    /// The argument for [`read_copy`], if the database has the event's content.
    pub copy: Option<i64>,
    pub is_dead_letter: bool,
    /// Whether `recover --skip` wrote it, which skips all rows with the id and key.
    pub skips_all: bool,
    /// Whether it was written for a table that another one has replaced since.
    pub is_of_replaced_table: bool,
}

/// Returns one entry for each event of the table with this name and OID. `replaced` is the OID of
/// the table that it has replaced.
pub(crate) async fn read(
    client: &impl Query,
    slot: &str,
    name: &str,
    oid: u32,
    replaced: Option<u32>,
) -> Result<Vec<WithheldEntry>> {
    let sql = "SELECT event_id AS id, key, false AS is_record_key, commit_lsn, ordinal, CASE WHEN has_copy THEN a.id END AS copy,
                      way = 'dead_letter' AS is_dead_letter, false AS skips_all, table_oid::oid <> $2 AS is_of_replaced_table
               FROM outbox_tailer.set_aside a WHERE slot = $1 AND table_oid::oid IN ($2, $3) AND way <> 'refused' ORDER BY a.id";
    let mut entries: Vec<WithheldEntry> = client.rows(READ, sql, &[&slot, &oid, &replaced]).await?;
    let sql = "SELECT event_id AS id, convert_to(key, 'UTF8') AS key, commit_lsn IS NOT NULL AS is_record_key, coalesce(commit_lsn, '0/0') AS commit_lsn,
                      ordinal, NULL::bigint AS copy, false AS is_dead_letter, covers_all_rows AS skips_all, false AS is_of_replaced_table
               FROM outbox_tailer.skip s WHERE slot = $1 AND undone_at IS NULL AND table_name = $2 ORDER BY s.id";
    entries.extend(
        client
            .rows::<WithheldEntry>(READ, sql, &[&slot, &name])
            .await?,
    );
    // An event can be skipped twice, or be given up and still be parked.
    let mut streamed = BTreeSet::new();
    entries.retain(|entry| {
        entry.commit_lsn == Lsn::from(0)
            || streamed.insert((entry.commit_lsn, entry.ordinal, entry.id.clone()))
    });
    Ok(entries)
}

/// Returns pgoutput's Relation and Insert messages of a quarantined event.
pub(crate) async fn read_copy(client: &impl Query, copy: i64) -> Result<(Vec<u8>, Vec<u8>)> {
    let sql = "SELECT relation, message FROM outbox_tailer.set_aside WHERE id = $1";
    client.one(READ, sql, &[&copy]).await
}
