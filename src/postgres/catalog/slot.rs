//! Reads the replication slot's row in `pg_replication_slots`, and decodes copies of the slot.

use crate::core::start_check::Slot;
use crate::error::Result;
use crate::postgres::{Query, from_row};

const READ: &str = "read pg_replication_slots";

/// Must run in a session before it decodes with `test_decoding`, which can otherwise crash
/// PostgreSQL 18.
///
/// That version discards a large transaction early if it is rolled back, and then reports its
/// subtransactions to `pg_decode_stream_abort`, which dereferences a null pointer. This setting
/// disables the early discard (`ReorderBufferCheckAndTruncateAbortedTXN` in `reorderbuffer.c`), at
/// the price of spilling each change.
const PREPARE_TEST_DECODING_SQL: &str =
    "SELECT set_config('debug_logical_replication_streaming', 'immediate', false)
     WHERE current_setting('server_version_num')::integer >= 180000";

/// Calls `read` with the name of a temporary copy of the slot that decodes with `test_decoding`,
/// and then drops the copy.
///
/// Fails if the server lacks that plugin or a free replication slot.
pub(crate) async fn with_slot_copy<T, F: Future<Output = Result<T>>>(
    client: &impl Query,
    what: &str,
    slot: &str,
    read: impl FnOnce(String) -> F,
) -> Result<T> {
    client.script(what, PREPARE_TEST_DECODING_SQL).await?;
    let sql = "SELECT slot_name::text FROM pg_copy_logical_replication_slot($1::text::name,
               ('outbox_tailer_look_' || pg_backend_pid())::name, true, 'test_decoding')";
    let copy: String = client.one(what, sql, &[&slot]).await?;
    let result = read(copy.clone()).await;
    // After an error, the server might already have dropped the copy.
    let dropped = drop_slot(client, what, &copy).await;
    result.and_then(|value| dropped.and(Ok(value)))
}

/// Drops the slot, and returns whether it existed. A rollback does not undo this.
pub(crate) async fn drop_slot(client: &impl Query, what: &str, slot: &str) -> Result<bool> {
    let sql = "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1::text::name";
    Ok(client.run(what, sql, &[&slot]).await? > 0)
}

pub(crate) async fn database(client: &impl Query) -> Result<String> {
    let sql = "SELECT current_database()::text";
    client.one("read the database name", sql, &[]).await
}

/// Returns whether this database has a slot with Debezium's own plugin, which decodes every table.
pub(crate) async fn has_decoderbufs_slot(client: &impl Query) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM pg_replication_slots
                              WHERE plugin = 'decoderbufs' AND database = current_database())";
    client.one(READ, sql, &[]).await
}

/// Returns the bytes of WAL after the slot's `confirmed_flush_lsn`, or `None` if the slot does not
/// exist.
pub(crate) async fn unconfirmed_bytes(client: &impl Query, slot: &str) -> Result<Option<u64>> {
    let sql = "SELECT greatest(pg_current_wal_lsn() - confirmed_flush_lsn, 0)::bigint
               FROM pg_replication_slots WHERE slot_name = $1";
    client.optional(READ, sql, &[&slot]).await
}

/// Reads the slot's row in `pg_replication_slots`. Newer columns are read through jsonb, so that
/// the query works on all supported versions.
pub(crate) async fn read_slot(client: &impl Query, slot: &str) -> Result<Option<Slot>> {
    let sql = "SELECT plugin::text, slot_type, database::text, temporary, two_phase, active_pid, wal_status,
                      to_jsonb(s)->>'invalidation_reason' AS invalidation_reason, confirmed_flush_lsn AS confirmed,
                      (SELECT application_name FROM pg_stat_activity WHERE pid = s.active_pid) AS holder
               FROM pg_replication_slots s WHERE slot_name = $1";
    client.optional(READ, sql, &[&slot]).await
}

/// Returns the backend that is using the slot.
pub(crate) async fn active_pid(client: &impl Query, slot: &str) -> Result<Option<i32>> {
    Ok(read_slot(client, slot)
        .await?
        .and_then(|slot| slot.active_pid))
}

from_row!(impl Slot {
    plugin, slot_type, database, temporary, two_phase, active_pid, wal_status, invalidation_reason, confirmed, holder
});
