//! The notes that say how far each partition has reached: `<slot>/offset/<topic>/<partition>/<end offset>`.
//!
//! A publisher stores the end offsets that Kafka has acknowledged. A verification pass stores the end of the last record that it
//! has read, and that record's hash in column `lsn`, which is otherwise 0. Both are notes of one kind and name, so that whatever
//! forgets a topic's offsets, in any release, forgets all of them.

use serde_json::{Value, json};
use tokio_postgres::types::Json;

use crate::core::Lsn;
use crate::error::Result;
use crate::kafka::reading::offsets::last_records::{LastRecord, LastRecords};
use crate::kafka::reading::offsets::{PartitionOffsets, UnstoredOffsets, raise};
use crate::postgres::Query;
use crate::state::notes::NoteKind;

/// The path of a note's topic and partition in a JSON parameter. A join could take quadratic time.
const PATH: &str = "ARRAY[split_part(slot, '/', 3), split_part(slot, '/', 4)]";

/// Returns the highest stored end offset of each partition, and the last records.
pub(super) async fn read(
    client: &impl Query,
    slot: &str,
) -> Result<(PartitionOffsets, LastRecords)> {
    let sql = "SELECT substr(slot, length($1) + 1), lsn FROM outbox_tailer.watermark WHERE starts_with(slot, $1)";
    let (what, prefix) = (NoteKind::Offset.what("read"), NoteKind::Offset.prefix(slot));
    let rows: Vec<(String, Lsn)> = client.rows(&what, sql, &[&prefix]).await?;
    let (mut ends, mut records) = (PartitionOffsets::new(), LastRecords::new());
    for (note, hash) in rows {
        let Some((topic, partition, end)) = parse(&note) else {
            continue;
        };
        raise(&mut ends, topic, partition, end);
        if let hash @ 1.. = u64::from(hash) {
            let record = LastRecord {
                offset: end - 1,
                hash,
            };
            records
                .entry(topic.to_owned())
                .or_default()
                .insert(partition, record);
        }
    }
    Ok((ends, records))
}

fn parse(note: &str) -> Option<(&str, i32, i64)> {
    let (topic, value) = note.split_once('/')?;
    let (partition, end) = value.split_once('/')?;
    Some((topic, partition.parse().ok()?, end.parse().ok()?))
}

/// Stores end offsets in one statement. It keeps a higher one that another publisher has stored.
///
/// It deletes the replaced notes by their names, because the index serves a prefix only in collation
/// `C`, and then visits every dead note. The table is scanned only if one of them is not there.
pub(super) async fn store_ends(
    client: &impl Query,
    slot: &str,
    new: &UnstoredOffsets,
) -> Result<()> {
    if new.ends.is_empty() {
        return Ok(());
    }
    let sql = format!(
        "WITH new AS ({}),
         replaced AS (DELETE FROM outbox_tailer.watermark WHERE slot = ANY (ARRAY({})) AND lsn = '0/0' RETURNING 1),
         searched AS (
           DELETE FROM outbox_tailer.watermark
           WHERE (SELECT count(*) FROM replaced) < (SELECT count(*) FROM new)
             AND CASE WHEN starts_with(slot, $1) AND lsn = '0/0' THEN split_part(slot, '/', 5)::bigint < ($2::jsonb #>> {PATH})::bigint END)
         INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot, taken_at)
         SELECT name, '0/0', '1:1:', 'epoch' FROM new ON CONFLICT DO NOTHING",
        names_sql("$2"),
        names_sql("$3"),
    );
    let (what, prefix) = (
        NoteKind::Offset.what("record"),
        NoteKind::Offset.prefix(slot),
    );
    let (ends, replaced) = (Json(&new.ends), Json(&new.replaced));
    client
        .write(&what, &sql, &[&prefix, &ends, &replaced])
        .await
}

/// Returns a query for the names of the notes of some [`PartitionOffsets`]. `$1` is their prefix.
fn names_sql(offsets: &str) -> String {
    format!(
        "SELECT $1::text || concat_ws('/', t.key, p.key, p.value) AS name
         FROM jsonb_each({offsets}::jsonb) t, jsonb_each_text(t.value) p"
    )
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
    let mut notes = Value::Null;
    for (topic, records) in records {
        for (partition, record) in records {
            let hash = Lsn::from(record.hash).to_string();
            notes[topic][partition.to_string()] = json!({ "end": record.offset + 1, "hash": hash });
        }
    }
    let sql = format!(
        "WITH replaced AS (
           DELETE FROM outbox_tailer.watermark WHERE starts_with(slot, $1) AND lsn <> '0/0' AND $2::jsonb #> {PATH} IS NOT NULL)
         INSERT INTO outbox_tailer.watermark (slot, lsn, snapshot, taken_at)
         SELECT $1 || concat_ws('/', t.key, p.key, p.value->>'end'), (p.value->>'hash')::pg_lsn, '1:1:', 'epoch'
         FROM jsonb_each($2) t, jsonb_each(t.value) p ON CONFLICT DO NOTHING"
    );
    let (what, prefix) = (
        NoteKind::Offset.what("record"),
        NoteKind::Offset.prefix(slot),
    );
    client.write(&what, &sql, &[&prefix, &notes]).await
}

/// Deletes the last records of a topic, and keeps its acknowledged offsets.
pub(super) async fn delete_last_records(
    client: &impl Query,
    slot: &str,
    topic: &str,
) -> Result<()> {
    let sql = "DELETE FROM outbox_tailer.watermark WHERE starts_with(slot, $1) AND lsn <> '0/0'";
    let prefix = format!("{}{topic}/", NoteKind::Offset.prefix(slot));
    client
        .write(&NoteKind::Offset.what("delete"), sql, &[&prefix])
        .await
}
