//! Reads and writes the position row. No other module writes to table `outbox_tailer.position`.
//!
//! The position moves by compare-and-swap on the epoch and the confirmed LSN, and only while the
//! publication matches the recorded definition (`worker::position_writer`). An LSN is confirmed to
//! the slot only after the row that has it is committed.

use std::collections::BTreeMap;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::{Client, types::Json};

use super::refusal::LastRefusal;
use crate::config::Config;
use crate::core::{Lsn, quote, start_check::System};
use crate::error::{Error, Result, UNMARKED};
use crate::postgres::catalog::descriptor::{self, Descriptor, PartitionDefinition};
use crate::postgres::catalog::updates::examine_missing_tables;
use crate::postgres::xid::long_age;
use crate::postgres::{CouldNot, Query, encoding::storable_json};
use crate::state::audit;
use crate::state::schema::SlotRows;
use crate::state::undelivered::quarantine;

pub(crate) mod destinations;
pub(crate) mod partitions;
mod row;

pub(crate) use row::{
    PositionRow, PositionView, WRITTEN_BY_SQL, read, read_to_migrate, read_view, require,
};

const READ: &str = "read the position row";
const KAFKA: &str = "record the Kafka cluster id in the position row";
const ACCEPT: &str = "record the new publication definition";

/// The key of the advisory lock that commands share while they wait for the position of slot `$1`.
pub(crate) const WAITERS_LOCK: &str = "hashtextextended('outbox-tailer waiters ' || $1::text, 0)";

/// Reads the current definition of the publication and the configured tables.
pub(crate) async fn describe(client: &impl Query, config: &Config) -> Result<Descriptor> {
    examine_missing_tables(client, config, descriptor::describe(client, config).await?).await
}

/// Returns whether the recorded publication includes updates, and has been altered or dropped since.
pub(crate) async fn may_lack_updates(client: &impl Query, slot: &str) -> Result<bool> {
    let sql = "SELECT EXISTS (
                 SELECT FROM outbox_tailer.position r
                 WHERE r.slot = $1 AND r.descriptor #>> '{publication,update}' = 'true' AND NOT EXISTS (
                   SELECT FROM pg_publication p
                   WHERE p.pubname = r.publication::name AND p.xmin::text = r.descriptor #>> '{publication,xmin}'))";
    client.one(READ, sql, &[&slot]).await
}

/// Inserts the position row of a slot. Fails if one exists.
///
/// `epoch` must be greater than any in the witness record. Every stored outbox row must already be
/// delivered, be committed after `confirmed`, or be recorded as not streamed.
///
/// This also deletes old watermarks and moves the cutover LSN to `confirmed`, because both might
/// come from another server, whose LSNs and transaction ids are meaningless here.
pub(crate) async fn insert(
    client: &impl Query,
    config: &Config,
    system: &System,
    descriptor: &Descriptor,
    confirmed: Lsn,
    epoch: i64,
) -> Result<()> {
    let delete = SlotRows::Watermarks.delete_sql(&config.postgres.slot);
    client.run("delete old watermarks", &delete, &[]).await?;
    insert_keeping_watermarks(client, config, system, descriptor, confirmed, epoch).await
}

/// Works like [`insert`], for a caller that has deleted the watermarks of other servers.
pub(crate) async fn insert_keeping_watermarks(
    client: &impl Query,
    config: &Config,
    system: &System,
    descriptor: &Descriptor,
    confirmed: Lsn,
    epoch: i64,
) -> Result<()> {
    let (slot, publication) = (&config.postgres.slot, &config.postgres.publication);
    check_unshared(client, slot, &descriptor.prefixes).await?;
    let sql = "UPDATE outbox_tailer.ownership SET fence_lsn = $2 WHERE slot = $1 AND fence_lsn IS NOT NULL";
    client
        .run("update the cutover LSN", sql, &[slot, &confirmed])
        .await?;
    audit::record_partitioner(client, slot, &[], config.kafka.partitioner).await?;
    let sql = "INSERT INTO outbox_tailer.position
                 (slot, system_identifier, timeline, database, publication, descriptor, confirmed_lsn, epoch)
               VALUES ($1, $2, $3, current_database(), $4, $5, $6, $7)";
    let timeline = i64::from(system.timeline);
    let descriptor = Json(descriptor.clone().with_partitions_traced());
    client
        .write(
            "write the position row",
            sql,
            &[
                slot,
                &system.identifier,
                &timeline,
                publication,
                &descriptor,
                &confirmed,
                &epoch,
            ],
        )
        .await
}

/// Fails with a configuration error if the position row of another slot records one of `prefixes`.
pub(crate) async fn check_unshared(
    client: &impl Query,
    slot: &str,
    prefixes: &BTreeMap<String, u32>,
) -> Result<()> {
    let sql = "SELECT slot, prefix FROM outbox_tailer.position, unnest($2::text[]) prefix
               WHERE slot <> $1 AND descriptor->'prefixes' ? prefix LIMIT 1";
    let prefixes = Vec::from_iter(prefixes.keys());
    if !prefixes.is_empty()
        && let Some((other, prefix)) = client
            .optional::<(String, String)>(READ, sql, &[&slot, &prefixes])
            .await?
    {
        return Err(Error::usage(format!(
            "prefix {prefix:?} is already published through replication slot {other}"
        ))
        .because("publications do not filter messages, so both slots would publish all of them")
        .with_hint("give each slot a prefix of its own"));
    }
    Ok(())
}

/// A query for whether the position row of slot `$1` still has epoch `$2`.
pub(crate) const HAS_EPOCH_SQL: &str =
    "SELECT EXISTS (SELECT FROM outbox_tailer.position WHERE slot = $1 AND epoch = $2)";

/// Joins the position row `p` of slot `$4`, if any, to the single row of `now`.
pub(crate) const FROM_SQL: &str = "FROM now LEFT JOIN outbox_tailer.position p ON p.slot = $4";

/// Moves the position of slot `$4` from `$6` to `$7`, if the epoch is still `$5` and
/// `now.descriptor` matches the recorded publication definition. `$8` is the commit time of the
/// last event, and `$9` has a null for each recorded table that is known to be dropped.
pub(crate) const MOVE_SQL: &str = "
UPDATE outbox_tailer.position p
SET confirmed_lsn = $7, last_commit_at = coalesce($8, p.last_commit_at), updated_at = now()
FROM now
WHERE p.slot = $4 AND p.epoch = $5 AND p.confirmed_lsn = $6
  AND jsonb_set(p.descriptor - 'leaves', '{tables}', (p.descriptor->'tables') || $9::jsonb) = now.descriptor - 'leaves'
  AND (p.descriptor->'leaves') @> (now.descriptor->'leaves')
RETURNING 1";

/// Takes over the position row, so that a worker with an older epoch can no longer move it. Returns
/// the new epoch.
///
/// The new epoch is greater than the row's and than `known`, which a lost primary might have
/// issued. `confirmed` becomes the position. Fails with a transient error if the row has changed
/// since it was read.
pub(crate) async fn acquire(
    client: &Client,
    slot: &str,
    row: &PositionRow,
    confirmed: Lsn,
    known: i64,
    timeline: u32,
    instance: &str,
) -> Result<i64> {
    let sql = "UPDATE outbox_tailer.position
               SET epoch = greatest(epoch, $5) + 1, instance = $3, timeline = $4, confirmed_lsn = $6,
                   refusal = NULL, updated_at = CASE WHEN confirmed_lsn = $6 THEN updated_at ELSE now() END
               WHERE slot = $1 AND epoch = $2 AND confirmed_lsn = $7 RETURNING epoch";
    let timeline = i64::from(timeline);
    client
        .optional("take over the position row", sql, &[&slot, &row.epoch, &instance, &timeline, &known, &confirmed, &row.confirmed])
        .await?
        .ok_or_else(|| Error::transient("another worker or a command changed the position row while this worker was starting"))
}

/// Increments the epoch, as every command that changes the row must. A running worker can then no
/// longer move the position, and repeats its start check.
const INCREMENT_EPOCH: &str = "UPDATE outbox_tailer.position SET epoch = epoch + 1";

/// Returns the statement that increments the epoch, which ends the running worker's session.
pub(crate) fn increment_epoch_sql(slot: &str) -> String {
    format!("{INCREMENT_EPOCH} WHERE slot = {}", escape_literal(slot))
}

/// Increments the epoch, which ends the running worker's session.
pub(crate) async fn increment_epoch(client: &impl Query, slot: &str) -> Result<()> {
    client
        .write(
            "increment the epoch in the position row",
            &increment_epoch_sql(slot),
            &[],
        )
        .await
}

/// Increments the epoch and clears a `fence` refusal after a new cutover: the offending row now
/// precedes the cutover LSN.
pub(crate) async fn clear_fence_refusal(client: &impl Query, slot: &str) -> Result<()> {
    let sql = format!(
        "{INCREMENT_EPOCH}, refusal = CASE WHEN refusal->>'kind' <> 'fence' AND refusal->'detail'->'{UNMARKED}' IS NULL THEN refusal END
         WHERE slot = $1"
    );
    client
        .write("record the cutover in the position row", &sql, &[&slot])
        .await
}

/// Increments the epoch when a seal is removed, and moves the position up to the slot's
/// `confirmed_flush_lsn`.
///
/// Sealing can have advanced the slot beyond the position, over WAL that contained no events.
pub(crate) async fn unseal(client: &impl Query, slot: &str) -> Result<()> {
    let sql = format!(
        "{INCREMENT_EPOCH}, confirmed_lsn = greatest(confirmed_lsn, confirmed_flush_lsn)
         FROM pg_replication_slots WHERE slot = $1 AND slot_name = $1"
    );
    client
        .write("undo `handover --seal` in the position row", &sql, &[&slot])
        .await
}

/// Increments the epoch and moves the position past an accepted gap, to `resume` on `timeline`.
/// Quarantined events follow a table that was replaced. Returns false if the row no longer matches
/// `read`, and the caller must then roll back.
pub(crate) async fn skip_gap(
    client: &impl Query,
    slot: &str,
    read: &PositionRow,
    resume: Lsn,
    timeline: u32,
    accepted: &Descriptor,
) -> Result<bool> {
    quarantine::follow_replaced_tables(client, slot).await?;
    let sql = format!(
        "{INCREMENT_EPOCH}, confirmed_lsn = $2, descriptor = $3, timeline = $6, refusal = NULL, updated_at = now()
         WHERE slot = $1 AND epoch = $4 AND confirmed_lsn = $5"
    );
    Ok(client
        .run(
            "move the position past the gap",
            &sql,
            &[
                &slot,
                &resume,
                &Json(accepted),
                &read.epoch,
                &read.confirmed,
                &i64::from(timeline),
            ],
        )
        .await?
        > 0)
}

/// Returns the statement that deletes the position row.
pub(crate) fn delete_sql(slot: &str) -> String {
    format!(
        "DELETE FROM outbox_tailer.position WHERE slot = {}",
        escape_literal(slot)
    )
}

/// Deletes the position row. The caller inserts a new one in the same transaction, so quarantined
/// events follow a table that was replaced.
pub(crate) async fn delete(client: &impl Query, slot: &str) -> Result<()> {
    quarantine::follow_replaced_tables(client, slot).await?;
    client
        .write("delete the position row", &delete_sql(slot), &[])
        .await
}

/// Records the publication definition with which later ones are compared, and sets `updated_at`.
pub(crate) async fn accept(client: &impl Query, slot: &str, descriptor: &Descriptor) -> Result<()> {
    let sql =
        "UPDATE outbox_tailer.position SET descriptor = $2, updated_at = now() WHERE slot = $1";
    client.write(ACCEPT, sql, &[&slot, &Json(descriptor)]).await
}

/// Records the publication definition, but returns false if tables were added or removed since `descriptor` was
/// read.
pub(crate) async fn accept_same_tables(
    client: &Client,
    slot: &str,
    descriptor: &Descriptor,
) -> Result<bool> {
    let sql = "UPDATE outbox_tailer.position SET descriptor = $2
               WHERE slot = $1 AND descriptor->'tables' ?& $3::text[] AND (descriptor->'tables') - $3::text[] = '{}'";
    let tables = Vec::from_iter(descriptor.tables.keys());
    Ok(client
        .run(ACCEPT, sql, &[&slot, &Json(descriptor), &tables])
        .await?
        > 0)
}

/// Adds the partitions of `before` that still exist, and that the recorded definition lacks, under the
/// key `/OID`. A pattern must never select a detached partition, whose rows are published already.
pub(crate) async fn keep_former_partitions(
    client: &impl Query,
    slot: &str,
    before: &Descriptor,
) -> Result<()> {
    let sql = "UPDATE outbox_tailer.position SET descriptor = jsonb_set(descriptor, '{leaves}', (descriptor->'leaves') || (
                 SELECT coalesce(jsonb_object_agg('/' || c.oid, value), '{}')
                 FROM jsonb_each($2) JOIN pg_class c ON c.oid = substring(key FROM '[0-9]+$')::oid
                 WHERE NOT (descriptor->'leaves') ? key))
               WHERE slot = $1";
    client
        .write(ACCEPT, sql, &[&slot, &Json(&before.leaves)])
        .await
}

/// Reads the recorded publication definition, and locks the position row until the transaction ends.
pub(crate) async fn lock_descriptor(transaction: &impl Query, slot: &str) -> Result<Descriptor> {
    let sql = "SELECT descriptor FROM outbox_tailer.position WHERE slot = $1 FOR NO KEY UPDATE";
    let Json(descriptor) = transaction.one(READ, sql, &[&slot]).await?;
    Ok(descriptor)
}

/// Removes tables from the recorded publication definition. Their detached partitions stay, as with
/// [`keep_former_partitions`]. Returns false if the epoch has changed.
pub(crate) async fn forget_tables(
    client: &Client,
    slot: &str,
    epoch: i64,
    tables: &[String],
) -> Result<bool> {
    let sql = "UPDATE outbox_tailer.position
               SET descriptor = descriptor || jsonb_build_object(
                 'tables', (descriptor->'tables') - $3::text[],
                 'leaves', (SELECT coalesce(jsonb_object_agg(CASE WHEN is_former THEN '/' || leaf ELSE key END, value), '{}')
                            FROM jsonb_each(descriptor->'leaves'),
                            LATERAL (SELECT substring(key FROM '[0-9]+$')::oid, regexp_replace(key, '/[0-9]+$', '') = ANY ($3::text[])) l(leaf, is_former)
                            WHERE NOT is_former OR EXISTS (SELECT FROM pg_class c WHERE c.oid = leaf)))
               WHERE slot = $1 AND epoch = $2";
    Ok(client
        .run(
            "forget a dropped outbox table",
            sql,
            &[&slot, &epoch, &tables],
        )
        .await?
        > 0)
}

/// Returns the recorded tables that are not among `known`.
pub(crate) async fn other_tables(
    client: &Client,
    slot: &str,
    known: &[String],
) -> Result<Vec<String>> {
    let sql = "SELECT jsonb_object_keys((descriptor->'tables') - $2::text[]) FROM outbox_tailer.position WHERE slot = $1";
    client.rows(READ, sql, &[&slot, &known]).await
}

/// Flushes the WAL like [`crate::state::schema::flush_wal`], but by locking the position row, the
/// only row that the worker's role may lock.
pub(crate) async fn flush_wal(client: &Client, slot: &str) -> Result<()> {
    let lock = "SELECT FROM outbox_tailer.position WHERE slot = $1 FOR KEY SHARE";
    client.write("flush the WAL", lock, &[&slot]).await
}

/// Returns the SQL condition that the transaction of row `r` began before the position last moved.
pub(crate) fn is_older_than_position(slot: &str) -> String {
    format!(
        "coalesce({} >= (SELECT {} FROM outbox_tailer.position WHERE slot = {}), false)",
        long_age("r.xmin"),
        long_age(&format!("({WRITTEN_BY_SQL})::xid")),
        escape_literal(slot)
    )
}

/// Stores a refusal in the position row for operators and commands, and returns whether it was
/// written.
///
/// Nothing is written while another worker streams from the slot, or if `again` is set and the row
/// already has a refusal.
pub(crate) async fn record_refusal(
    client: &Client,
    slot: &str,
    refusal: &LastRefusal,
    again: bool,
) -> Result<bool> {
    let sql = format!(
        "UPDATE outbox_tailer.position SET refusal = $2::jsonb || jsonb_build_object('row_xmin', {WRITTEN_BY_SQL})
         WHERE slot = $1 AND (refusal IS NULL OR NOT $3)
           AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = $1 AND active)"
    );
    let what = "record the halt in the position row";
    let refusal = storable_json(client, serde_json::json!(refusal)).await?;
    Ok(client.run(what, &sql, &[&slot, &refusal, &again]).await? > 0)
}

/// Records the Kafka cluster id and adds the partition counts that the partitioner uses for these
/// topics.
pub(crate) async fn record_kafka(
    client: &impl Query,
    slot: &str,
    cluster: &str,
    partitions: &BTreeMap<String, i32>,
) -> Result<()> {
    let sql = "UPDATE outbox_tailer.position SET kafka_cluster = coalesce(nullif($2, ''), kafka_cluster), partitions = partitions || $3 WHERE slot = $1";
    client
        .write(KAFKA, sql, &[&slot, &cluster, &Json(partitions)])
        .await
}

/// Records a different Kafka cluster or recreated topics, and discards the previous partition
/// counts.
pub(crate) async fn accept_kafka(
    client: &impl Query,
    slot: &str,
    cluster: &str,
    partitions: &BTreeMap<String, i32>,
) -> Result<()> {
    let sql = "UPDATE outbox_tailer.position SET kafka_cluster = coalesce(nullif($2, ''), kafka_cluster), partitions = $3 WHERE slot = $1";
    client
        .write(KAFKA, sql, &[&slot, &cluster, &Json(partitions)])
        .await
}

/// Commits the partition count that the partitioner uses for a topic, before its first record is
/// sent, and returns that count.
///
/// A count that this slot, or another slot with the same Kafka cluster, has already recorded takes
/// precedence. Fails with a transient error if the epoch has changed.
pub(crate) async fn pin_partition_count(
    client: &mut Client,
    slot: &str,
    epoch: i64,
    topic: &str,
    partitions: i32,
) -> Result<i32> {
    let what = "record the topic's partition count in the position row";
    let transaction = client.transaction().await.could_not(what)?;
    // Workers of other slots might discover the topic at the same moment.
    let lock =
        "SELECT pg_advisory_xact_lock(hashtextextended('outbox-tailer topic ' || $1::text, 0))";
    transaction.run(what, lock, &[&topic]).await?;
    let sql = "UPDATE outbox_tailer.position p
               SET partitions = jsonb_build_object($3::text, coalesce(
                     (SELECT o.partitions->$3::text FROM outbox_tailer.position o
                      WHERE o.partitions ? $3::text AND o.kafka_cluster IS NOT DISTINCT FROM p.kafka_cluster LIMIT 1),
                     to_jsonb($4::int))) || p.partitions
               WHERE p.slot = $1 AND p.epoch = $2 RETURNING (p.partitions->>$3::text)::int";
    let pinned = transaction
        .optional(what, sql, &[&slot, &epoch, &topic, &partitions])
        .await?;
    transaction.commit().await.could_not(what)?;
    pinned.ok_or_else(|| {
        Error::transient("another worker or a command has taken over the position row")
    })
}

/// Adds new table partitions to the recorded publication definition.
///
/// A partition that has rows is not marked as traced, because they might have been inserted before
/// it was attached.
pub(crate) async fn accept_leaves(
    client: &Client,
    config: &Config,
    leaves: &BTreeMap<String, PartitionDefinition>,
) -> Result<()> {
    let sql = "WITH found AS MATERIALIZED (
                 SELECT name, leaf, oid, pg_relation_size(oid) AS bytes
                 FROM jsonb_each($2) AS new(name, leaf), CAST(substring(name FROM '[0-9]+$') AS oid) oid),
               recorded AS (
                 UPDATE outbox_tailer.position
                 SET descriptor = jsonb_set(descriptor, '{leaves}', (
                   SELECT jsonb_object_agg(name, leaf || jsonb_build_object('traced', coalesce(bytes = 0, false)))
                   FROM found) || (descriptor->'leaves')) WHERE slot = $1)
               SELECT oid::regclass::text FROM found WHERE bytes > 0";
    let with_rows: Vec<String> = client
        .rows(
            "record the outbox table's new partitions",
            sql,
            &[&config.postgres.slot, &Json(leaves)],
        )
        .await?;
    tracing::info!(partitions = ?leaves.keys().collect::<Vec<_>>(), "found new partitions of an outbox table; their rows are streamed from now on");
    // The application can have written those rows since, so they are no cause for a warning.
    for partition in with_rows.iter().filter(|_| !config.verifies()) {
        tracing::info!(
            "new partition {} has rows, which are not published if they preceded its attachment; run `outbox-tailer verify` to find out",
            quote::text(partition)
        );
    }
    Ok(())
}

/// Returns the position, before which all events are published, or `None` if the slot has no
/// position row.
pub(crate) async fn confirmed(client: &Client, slot: &str) -> Result<Option<Lsn>> {
    let sql = "SELECT confirmed_lsn FROM outbox_tailer.position WHERE slot = $1";
    client.optional(READ, sql, &[&slot]).await
}

/// Returns the other slots that have a position row in this database.
pub(crate) async fn other_slots(client: &impl Query, slot: &str) -> Result<Vec<String>> {
    let sql = "SELECT slot FROM outbox_tailer.position WHERE slot <> $1 ORDER BY slot";
    client.rows(READ, sql, &[&slot]).await
}

/// Returns whether another slot uses this publication.
pub(crate) async fn is_shared(client: &impl Query, slot: &str, publication: &str) -> Result<bool> {
    let sql =
        "SELECT EXISTS (SELECT FROM outbox_tailer.position WHERE publication = $1 AND slot <> $2)";
    client.one(READ, sql, &[&publication, &slot]).await
}

/// Returns the publications of all slots that have a position row in this database.
pub(crate) async fn publications(client: &Client) -> Result<Vec<String>> {
    client
        .rows(READ, "SELECT publication FROM outbox_tailer.position", &[])
        .await
}
