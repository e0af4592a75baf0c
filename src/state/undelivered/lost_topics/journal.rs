//! The offsets and losses of commands whose role may not write notes.
//!
//! They are appended to `outbox_tailer.audit` under the name `<slot>/offsets`, which no slot can have, so no other query sees
//! them. Audit records are never deleted; later ones cancel them.

use std::collections::BTreeSet;

use tokio_postgres::types::Json;

use crate::error::Result;
use crate::kafka::reading::offsets::{PartitionOffsets, raise};
use crate::postgres::Query;
use crate::state::audit::{
    AcceptLostTopicDetail, AuditAction, OffsetsDetail, actions_sql, insert_selected_sql, with_keys,
};

/// Returns the SQL condition that audit record `r` has a loss of topic `$2` that still applies to slot `$1`.
pub(super) fn is_current_loss_sql() -> String {
    with_keys!(OffsetsDetail { lost, accepted }, AcceptLostTopicDetail { topic } =>
        "
r.slot = $1::text || '/offsets' AND r.detail->'{lost}' ? $2::text AND NOT EXISTS (
  SELECT FROM outbox_tailer.audit later WHERE later.id > r.id AND (
    later.slot = r.slot AND later.detail->'{accepted}' ? $2::text
    OR later.slot = $1 AND later.action = 'accept-lost-topic' AND later.detail->>'{topic}' = $2
    OR later.slot = $1 AND later.action IN ({ends_stream})))",
        ends_stream = actions_sql(AuditAction::ends_stream)
    )
}

pub(super) async fn append(client: &impl Query, slot: &str, entry: &OffsetsDetail) -> Result<()> {
    let sql = &insert_selected_sql::<OffsetsDetail>("$1::text || '/offsets'", "$2::jsonb");
    let what = "record the offsets of the topics in outbox_tailer.audit";
    client.write(what, sql, &[&slot, &Json(entry)]).await
}

/// Returns the offsets and the losses that still apply.
pub(super) async fn read(
    client: &impl Query,
    slot: &str,
) -> Result<(PartitionOffsets, BTreeSet<String>)> {
    let ends = actions_sql(AuditAction::ends_stream);
    let sql = &with_keys!(OffsetsDetail { reset, accepted }, AcceptLostTopicDetail { topic } =>
        "SELECT CASE action WHEN 'offsets' THEN detail
                ELSE jsonb_build_object('{reset}', ARRAY[detail->'{topic}'], '{accepted}', ARRAY[detail->'{topic}']) END
         FROM outbox_tailer.audit
         WHERE (slot = $1::text || '/offsets' OR slot = $1 AND action = 'accept-lost-topic')
           AND id > (SELECT coalesce(max(id), 0) FROM outbox_tailer.audit WHERE slot = $1 AND action IN ({ends}))
         ORDER BY id"
    );
    let what = "read the offsets of the topics from outbox_tailer.audit";
    let entries: Vec<Json<OffsetsDetail>> = client.rows(what, sql, &[&slot]).await?;
    let (mut ends, mut lost) = (PartitionOffsets::new(), BTreeSet::new());
    for Json(entry) in entries {
        for topic in &entry.reset {
            ends.remove(topic);
        }
        for topic in &entry.accepted {
            lost.remove(topic);
        }
        lost.extend(entry.lost);
        for (topic, partitions) in entry.ends {
            for (partition, end) in partitions {
                raise(&mut ends, &topic, partition, end);
            }
        }
    }
    Ok((ends, lost))
}
