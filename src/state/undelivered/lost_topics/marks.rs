//! Table `outbox_tailer.topic_offset`: how far each partition has reached.
//!
//! A publisher stores the end offsets that Kafka has acknowledged. A verification pass stores the offset and the hash
//! of the last record that it has read. Both write their rows in the order of the primary key, so they cannot deadlock.

use crate::error::Result;
use crate::kafka::reading::offsets::last_records::{LastRecord, LastRecords};
use crate::kafka::reading::offsets::{PartitionOffsets, raise};
use crate::postgres::{Query, apply, from_row};

const WRITE: &str = "record the offsets of the topics";

#[apply(from_row)]
struct StoredPartition {
    topic: String,
    partition: i32,
    end_offset: Option<i64>,
    last_record_offset: Option<i64>,
    last_record_hash: Option<i64>,
}

/// Returns the highest stored end offset of each partition, and the last records.
pub(super) async fn read(
    client: &impl Query,
    slot: &str,
) -> Result<(PartitionOffsets, LastRecords)> {
    let sql = "SELECT * FROM outbox_tailer.topic_offset WHERE slot = $1";
    let what = "read the stored offsets of the topics";
    let (mut ends, mut records) = (PartitionOffsets::new(), LastRecords::new());
    for row in client.rows::<StoredPartition>(what, sql, &[&slot]).await? {
        let after_record = row.last_record_offset.map(|offset| offset + 1);
        if let Some(end) = row.end_offset.max(after_record) {
            raise(&mut ends, &row.topic, row.partition, end);
        }
        if let Some((offset, hash)) = row.last_record_offset.zip(row.last_record_hash) {
            let hash = hash.cast_unsigned();
            let of_topic = records.entry(row.topic).or_default();
            of_topic.insert(row.partition, LastRecord { offset, hash });
        }
    }
    Ok((ends, records))
}

/// Stores end offsets in one statement. It keeps a higher one that another publisher has stored.
pub(super) async fn store_ends(
    client: &impl Query,
    slot: &str,
    ends: &PartitionOffsets,
) -> Result<()> {
    if ends.is_empty() {
        return Ok(());
    }
    let sql =
        "INSERT INTO outbox_tailer.topic_offset AS stored (slot, topic, partition, end_offset)
               SELECT $1::text, * FROM unnest($2::text[], $3::integer[], $4::bigint[])
               ON CONFLICT (slot, topic, partition) DO UPDATE SET end_offset = excluded.end_offset
               WHERE (stored.end_offset >= excluded.end_offset) IS NOT TRUE";
    let (topics, partitions, ends): (Vec<&String>, Vec<i32>, Vec<i64>) = (ends.iter())
        .flat_map(|(topic, ends)| ends.iter().map(move |(at, end)| (topic, at, end)))
        .collect();
    client
        .write(WRITE, sql, &[&slot, &topics, &partitions, &ends])
        .await
}

/// Replaces the last records of these partitions with other ones, in one statement.
pub(super) async fn store_last_records(
    client: &impl Query,
    slot: &str,
    records: &LastRecords,
) -> Result<()> {
    if records.is_empty() {
        return Ok(());
    }
    let sql = "INSERT INTO outbox_tailer.topic_offset (slot, topic, partition, last_record_offset, last_record_hash)
               SELECT $1::text, * FROM unnest($2::text[], $3::integer[], $4::bigint[], $5::bigint[])
               ON CONFLICT (slot, topic, partition) DO UPDATE
               SET last_record_offset = excluded.last_record_offset, last_record_hash = excluded.last_record_hash";
    let (topics, partitions, offsets, hashes): (Vec<&String>, Vec<i32>, Vec<i64>, Vec<i64>) =
        (records.iter())
            .flat_map(|(topic, records)| {
                (records.iter()).map(move |(at, it)| (topic, at, it.offset, it.hash.cast_signed()))
            })
            .collect();
    client
        .write(
            WRITE,
            sql,
            &[&slot, &topics, &partitions, &offsets, &hashes],
        )
        .await
}

/// Deletes the last records of a topic, and keeps its acknowledged offsets.
pub(super) async fn delete_last_records(
    client: &impl Query,
    slot: &str,
    topic: &str,
) -> Result<()> {
    let sql = "UPDATE outbox_tailer.topic_offset SET last_record_offset = NULL, last_record_hash = NULL WHERE slot = $1 AND topic = $2";
    client.write(WRITE, sql, &[&slot, &topic]).await
}

/// Deletes the offsets and last records of these topics, or of all.
pub(super) async fn delete(client: &impl Query, slot: &str, topics: Option<&[&str]>) -> Result<()> {
    let sql = "DELETE FROM outbox_tailer.topic_offset WHERE slot = $1 AND ($2::text[] IS NULL OR topic = ANY ($2))";
    client.write(WRITE, sql, &[&slot, &topics]).await
}
