//! Reads the replication slot's row in `pg_replication_slots`.

use tokio_postgres::Client;

use crate::core::start_check::Slot;
use crate::error::Result;
use crate::postgres::sql_error;

/// Must run in a session before it decodes with `test_decoding`, which can otherwise crash
/// PostgreSQL 18.
///
/// That version discards a large transaction early if it is rolled back, and then reports its
/// subtransactions to `pg_decode_stream_abort`, which dereferences a null pointer. This setting
/// disables the early discard (`ReorderBufferCheckAndTruncateAbortedTXN` in `reorderbuffer.c`), at
/// the price of spilling each change.
pub(crate) const PREPARE_TEST_DECODING_SQL: &str =
    "SELECT set_config('debug_logical_replication_streaming', 'immediate', false)
     WHERE current_setting('server_version_num')::integer >= 180000";

pub(crate) async fn database(client: &Client) -> Result<String> {
    let row = client
        .query_one("SELECT current_database()::text", &[])
        .await;
    Ok(row
        .map_err(|e| sql_error("could not read the database name", e))?
        .get(0))
}

/// Returns the bytes of WAL after the slot's `confirmed_flush_lsn`, or `None` if the slot does not
/// exist.
pub(crate) async fn unconfirmed_bytes(client: &Client, slot: &str) -> Result<Option<u64>> {
    let sql =
        "SELECT greatest(pg_current_wal_lsn() - confirmed_flush_lsn, 0)::bigint FROM pg_replication_slots
               WHERE slot_name = $1";
    let row = client
        .query_opt(sql, &[&slot])
        .await
        .map_err(|e| sql_error("could not read pg_replication_slots", e))?;
    Ok(row.and_then(|row| u64::try_from(row.get::<_, Option<i64>>(0)?).ok()))
}

/// Reads the slot's row in `pg_replication_slots`. Newer columns are read through jsonb, so that
/// the query works on all supported versions.
pub(crate) async fn read_slot(client: &Client, slot: &str) -> Result<Option<Slot>> {
    let sql = "SELECT plugin::text, slot_type, database::text, temporary, two_phase, active_pid, wal_status,
                      to_jsonb(s)->>'invalidation_reason', confirmed_flush_lsn,
                      (SELECT application_name FROM pg_stat_activity WHERE pid = s.active_pid)
               FROM pg_replication_slots s WHERE slot_name = $1";
    let row = client
        .query_opt(sql, &[&slot])
        .await
        .map_err(|e| sql_error("could not read pg_replication_slots", e))?;
    Ok(row.map(|row| Slot {
        plugin: row.get(0),
        slot_type: row.get(1),
        database: row.get(2),
        temporary: row.get(3),
        two_phase: row.get(4),
        active_pid: row.get(5),
        wal_status: row.get(6),
        invalidation_reason: row.get(7),
        confirmed: row.get(8),
        holder: row.get(9),
    }))
}
