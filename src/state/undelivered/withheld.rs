//! Reads the entries of a table's skipped and quarantined events one by one, for a recovery.

use std::collections::BTreeSet;

use super::quarantine;
use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::{Query, apply, from_row};
use crate::state::audit::{SkipDetail, with_keys};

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
    let sql = "SELECT event_id AS id, key, false AS is_record_key, commit_lsn, ordinal, CASE WHEN message IS NOT NULL THEN a.id END AS copy,
                      way = 'dead_letter' AS is_dead_letter, false AS skips_all, table_oid::oid <> $2 AS is_of_replaced_table
               FROM outbox_tailer.set_aside a WHERE slot = $1 AND table_oid::oid IN ($2, $3) AND way <> 'refused' ORDER BY a.id";
    let mut entries: Vec<WithheldEntry> =
        quarantine::select(client, sql, &[&slot, &oid, &replaced]).await?;
    let sql = &with_keys!(SkipDetail { event_id, key, commit_lsn, ordinal, reason, undone, table } =>
        "SELECT detail->>'{event_id}' AS id, convert_to(detail->>'{key}', 'UTF8') AS key, detail->>'{commit_lsn}' IS DISTINCT FROM '0/0' AS is_record_key,
                coalesce(detail->>'{commit_lsn}', '0/0')::pg_lsn AS commit_lsn, coalesce((detail->>'{ordinal}')::bigint, 0) AS ordinal,
                NULL::bigint AS copy, false AS is_dead_letter, detail->>'{reason}' IS NOT DISTINCT FROM $3 AS skips_all, false AS is_of_replaced_table
         FROM outbox_tailer.audit
         WHERE slot = $1 AND action = 'skip' AND NOT detail ? '{undone}' AND detail->>'{table}' = $2 AND detail->>'{event_id}' IS NOT NULL"
    );
    entries.extend(
        client
            .rows::<WithheldEntry>(READ, sql, &[&slot, &name, &SkipDetail::BY_RECOVER])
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
