//! Keeps the list of partitions in the position row current, so that a recovery can name those that
//! were detached or dropped during the gap, and no others.

use tokio_postgres::{Client, types::Json};

use crate::error::Result;
use crate::postgres::{Query, catalog::descriptor::Descriptor};

const RECORD: &str = "record the partitions of the outbox table";

/// Returns the recorded publication definition, if it has partitions.
pub(crate) async fn read(client: &Client, slot: &str) -> Result<Option<Descriptor>> {
    let sql = "SELECT descriptor FROM outbox_tailer.position WHERE slot = $1 AND descriptor->'leaves' <> '{}'";
    let recorded = client.optional(RECORD, sql, &[&slot]).await?;
    Ok(recorded.map(|Json(descriptor)| descriptor))
}

/// Records the name and the end of the time range of the partitions with these keys, unless the epoch
/// has changed.
///
/// The range can be that of an ancestor. A bound without a time zone is reached last at UTC-12.
/// `pg_get_expr` gets no relation, which it would lock.
pub(crate) async fn describe(client: &Client, slot: &str, epoch: i64, keys: &[&str]) -> Result<()> {
    let sql = r"
        WITH RECURSIVE leaf AS (SELECT key, substring(key FROM '[0-9]+$')::oid AS oid FROM unnest($3::text[]) key),
        ancestry AS (
          SELECT key, oid FROM leaf UNION ALL SELECT key, inhparent FROM ancestry JOIN pg_inherits ON inhrelid = oid),
        bound AS (
          SELECT key, CASE WHEN atttypid IN ('timestamptz'::regtype, 'timestamp'::regtype, 'date'::regtype)
                        THEN substring(pg_get_expr(relpartbound, 0) FROM ' TO \(''([^'']+)')::timestamptz
                             + CASE atttypid WHEN 'timestamptz'::regtype THEN interval '0' ELSE interval '12 hours' END END AS at
          FROM ancestry JOIN pg_class USING (oid) JOIN pg_inherits ON inhrelid = oid
          JOIN pg_partitioned_table ON partrelid = inhparent AND partstrat = 'r'
          JOIN pg_attribute ON attrelid = partrelid AND attnum = partattrs[0]),
        described AS (
          SELECT jsonb_object_agg(key, jsonb_strip_nulls(jsonb_build_object('name', oid::regclass::text, 'ends_at', ends_at))) AS facts
          FROM leaf LEFT JOIN (
            SELECT key, ceil(extract(epoch FROM min(at)))::bigint AS ends_at FROM bound WHERE isfinite(at) GROUP BY key) ends USING (key))
        UPDATE outbox_tailer.position SET descriptor = jsonb_set(descriptor, '{leaves}', (
          SELECT coalesce(jsonb_object_agg(key, value || coalesce(facts->key, '{}')), '{}') FROM jsonb_each(descriptor->'leaves')))
        FROM described WHERE slot = $1 AND epoch = $2";
    client.write(RECORD, sql, &[&slot, &epoch, &keys]).await
}

/// Records that the position has passed all events of the partitions with these keys, unless the
/// epoch has changed. A detached partition keeps its entry until it is dropped. Returns whether one of these has.
pub(crate) async fn forget(
    client: &Client,
    slot: &str,
    epoch: i64,
    keys: &[String],
) -> Result<bool> {
    let sql = "UPDATE outbox_tailer.position SET descriptor = jsonb_set(descriptor, '{leaves}', (
                 SELECT coalesce(jsonb_object_agg(key, CASE WHEN is_former THEN value || '{\"is_former\": true}' ELSE value END), '{}')
                 FROM jsonb_each(descriptor->'leaves'), LATERAL (SELECT key = ANY ($3) OR value ? 'is_former') l (is_former)
                 WHERE NOT is_former OR EXISTS (SELECT FROM pg_class c WHERE c.oid = substring(key FROM '[0-9]+$')::oid)))
               WHERE slot = $1 AND epoch = $2 RETURNING descriptor->'leaves' ?| $3";
    let has_entry = client
        .optional(RECORD, sql, &[&slot, &epoch, &keys])
        .await?;
    Ok(has_entry == Some(true))
}
