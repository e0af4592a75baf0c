//! Carries what a slot still owes over to a copy of it that streams a part of its rows.
//!
//! Quarantined events move, because only one worker may publish them. The other entries are copied,
//! so that they keep protecting their rows for as long as either slot exists.

use std::collections::BTreeMap;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::types::Json;

use crate::config::{TableConfig, qualified};
use crate::core::pgoutput::{Message, Value, decode};
use crate::error::Result;
use crate::kafka::reading::offsets::UnstoredOffsets;
use crate::postgres::Query;
use crate::postgres::catalog::event::{EventSql, output};
use crate::state::audit::{self, AdoptSlotDetail, with_keys};
use crate::state::dating::DATE_ANEW;
use crate::state::rows::verification;
use crate::state::undelivered::lost_topics::{self, TopicNotes};
use crate::state::undelivered::not_streamed::released;
use crate::state::undelivered::{quarantine, skips, unverified};

const CARRY: &str = "carry over what the copied replication slot still owes";

/// New entries have no statistics, and a nested loop would take quadratic time.
const AVOID_NESTED_LOOPS: &str = "SET LOCAL enable_nestloop = off; SET LOCAL jit = off";

/// A slot and its copy. Its methods must run in a transaction.
pub(crate) struct Split<'a> {
    pub origin: &'a str,
    pub copy: &'a str,
}

/// The rows of one table that the copy streams.
pub(crate) struct TableShare<'a> {
    pub table: &'a TableConfig,
    pub event: &'a EventSql,
    pub publication: &'a str,
    /// The publication's row filter, as an SQL condition.
    pub filter: &'a str,
}

impl TableShare<'_> {
    /// Returns a query for the `id` of those `entries` that might name a row of this share. `entries`
    /// is a query for `id`, `event_id` and `key`.
    fn select(&self, entries: &str) -> String {
        let (id, key) = (output(&self.event.id), output(&self.event.key));
        let names = match self.event.is_id_unique {
            true => "event_id",
            false => "event_id, key",
        };
        format!(
            "SELECT e.id FROM ({entries}) e
             LEFT JOIN (SELECT {id} AS event_id, {key} AS key, {} AS is_shared FROM {} r) s USING ({names})
             GROUP BY 1 HAVING bool_or(is_shared) IS NOT FALSE",
            self.filter,
            qualified(self.table)
        )
    }
}

impl Split<'_> {
    /// Carries over the quarantined, skipped, released and unverified events of a table.
    pub(crate) async fn carry_events(
        &self,
        client: &impl Query,
        share: &TableShare<'_>,
    ) -> Result<()> {
        let (origin, copy, oid) = (&self.origin, &self.copy, &share.event.table);
        client.script(CARRY, AVOID_NESTED_LOOPS).await?;
        self.move_stored_copies(client, share).await?;
        let letters = share.select(
                "SELECT id, event_id, encode(key, 'escape') AS key FROM outbox_tailer.set_aside
                 WHERE slot = $1 AND table_oid = $3::oid AND way = 'dead_letter' AND message IS NULL",
            );
        let sql = format!(
            "UPDATE outbox_tailer.set_aside SET slot = $2, {DATE_ANEW} WHERE id IN ({letters})"
        );
        client.write(CARRY, &sql, &[origin, copy, oid]).await?;

        let skipped = share.select(
            "SELECT id, event_id, key FROM outbox_tailer.skip WHERE slot = $1 AND table_name = $3 AND undone_at IS NULL",
        );
        let sql = skips::insert_sql(&format!(
            "INSERT INTO outbox_tailer.audit (at, slot, action, actor, detail)
             SELECT at, $2, action, actor, detail FROM outbox_tailer.audit WHERE id IN ({skipped}) ORDER BY id"
        ));
        let name = share.table.name();
        client.write(CARRY, &sql, &[origin, copy, &name]).await?;

        released::copy_to_slot(client, origin, copy, *oid).await?;

        let listed = share.select(
            "SELECT id, event_id, key FROM outbox_tailer.unverified WHERE slot = $1 AND table_oid = $3::oid",
        );
        let sql = format!(
            "INSERT INTO outbox_tailer.unverified (slot, table_oid, event_id, key, verdict, reason, found_at)
             SELECT $2, table_oid, event_id, key, verdict, reason, found_at
             FROM outbox_tailer.unverified WHERE id = ANY (ARRAY({listed})) ORDER BY id ON CONFLICT DO NOTHING"
        );
        client.write(CARRY, &sql, &[origin, copy, oid]).await
    }

    /// Moves the parked events and kept dead letters that match the row filter. Their stored copies
    /// decide, because the rows might be gone. One that lacks a column of the filter stays.
    async fn move_stored_copies(&self, client: &impl Query, share: &TableShare<'_>) -> Result<()> {
        let oid = &share.event.table;
        let sql = "SELECT DISTINCT attname::text, format_type(atttypid, NULL)
                   FROM pg_publication p JOIN pg_publication_rel r ON r.prpubid = p.oid,
                        regexp_matches(to_jsonb(r)->>'prqual', ':varattno ([0-9]+)', 'g') used, pg_attribute
                   WHERE p.pubname = $1 AND r.prrelid = $2 AND attrelid = $2 AND attnum = used[1]::integer";
        let columns: Vec<(String, String)> =
            client.rows(CARRY, sql, &[&share.publication, oid]).await?;
        let values = columns.iter().map(|(name, kind)| {
            let (literal, identifier) = (escape_literal(name), escape_identifier(name));
            format!("(e.value->>{literal})::{kind} AS {identifier}")
        });
        let update = format!(
            "UPDATE outbox_tailer.set_aside SET slot = $1, {DATE_ANEW} WHERE id = ANY (ARRAY(
               SELECT e.key::bigint FROM jsonb_each($2) e WHERE EXISTS (SELECT FROM (SELECT {}) r WHERE {})))",
            Vec::from_iter(values).join(", "),
            share.filter
        );
        let sql = "SELECT id, bytes FROM outbox_tailer.set_aside WHERE slot = $1 AND table_oid = $2::oid AND message IS NOT NULL";
        let all: Vec<(i64, i64)> = client.rows(CARRY, sql, &[&self.origin, oid]).await?;
        let mut rest = &all[..];
        while !rest.is_empty() {
            let count = quarantine::batch_len(rest.iter().map(|(_, bytes)| bytes.unsigned_abs()));
            let ids = Vec::from_iter(rest[..count].iter().map(|(id, _)| *id));
            rest = &rest[count..];
            let sql =
                "SELECT id, relation, message FROM outbox_tailer.set_aside WHERE id = ANY ($1)";
            let copies: Vec<(i64, Vec<u8>, Vec<u8>)> = client.rows(CARRY, sql, &[&ids]).await?;
            let rows = BTreeMap::from_iter(copies.iter().filter_map(|(id, relation, message)| {
                Some((id, stored_values(relation, message, &columns)?))
            }));
            client
                .write(CARRY, &update, &[&self.copy, &Json(rows)])
                .await?;
        }
        Ok(())
    }

    /// Carries over the lost topics, the offsets that reveal later losses, and how far verification
    /// has come. Call it after [`Self::carry_events`].
    pub(crate) async fn carry_progress(&self, client: &impl Query) -> Result<()> {
        let (origin, copy) = (self.origin, self.copy);
        let notes = TopicNotes::read_all(client, origin).await?;
        let offsets = UnstoredOffsets {
            ends: notes.marks,
            lost: notes.lost.into_iter().map(|topic| (topic, 1)).collect(),
        };
        lost_topics::store(client, copy, &offsets).await?;
        // The origin's passes have left out the rows of `cutover --after-id`, which the copy does not know.
        let system_identifier = match audit::last_cutover(client, origin).await?.after_id {
            Some(_) => "''".to_owned(),
            None => verification::origin_sql(),
        };
        let columns = "timeline, verified_tables, verified_before, offsets, started_at, finished_at, compared_events, last_pass_events,
                       nothing_to_compare, failure";
        let sql = format!(
            "WITH copied AS (
               INSERT INTO outbox_tailer.verification (slot, system_identifier, {columns})
               SELECT $2, {system_identifier}, {columns} FROM outbox_tailer.verification v WHERE slot = $1
               ON CONFLICT DO NOTHING RETURNING slot)
             INSERT INTO outbox_tailer.incomparable
             SELECT copied.slot, table_oid, first_xid, end_xid, after_release FROM copied, outbox_tailer.incomparable i WHERE i.slot = $1"
        );
        client.write(CARRY, &sql, &[&origin, &copy]).await?;
        unverified::recount(client, copy).await
    }

    /// Deletes the copy's entries in `outbox_tailer.not_streamed` for a table, except those with the
    /// id and key of one in `owed`, a query for `not_streamed::entry`. Returns their number.
    pub(crate) async fn forget_delivered(
        &self,
        client: &impl Query,
        event: &EventSql,
        owed: &str,
    ) -> Result<u64> {
        let key = match event.is_id_unique {
            true => "",
            false => "AND o.event_key = n.event_key",
        };
        let sql = format!(
            "DELETE FROM outbox_tailer.not_streamed n WHERE slot = $1 AND table_oid = $2::oid
               AND NOT EXISTS (SELECT FROM ({owed}) o WHERE o.event_id = n.event_id {key})"
        );
        client.script(CARRY, AVOID_NESTED_LOOPS).await?;
        client.run(CARRY, &sql, &[&self.copy, &event.table]).await
    }
}

/// Returns the other slots that stand at the same LSN as `slot` and are not in use, unless they
/// were themselves split off there.
pub(crate) async fn possible_origins(client: &impl Query, slot: &str) -> Result<Vec<String>> {
    let sql = &with_keys!(AdoptSlotDetail { split_from, confirmed_lsn } =>
        "SELECT p.slot FROM outbox_tailer.position p
         JOIN pg_replication_slots s ON s.slot_name = p.slot AND NOT s.active
         JOIN pg_replication_slots c ON c.slot_name = $1 AND c.confirmed_flush_lsn = s.confirmed_flush_lsn
         WHERE p.slot <> $1 AND NOT EXISTS (
           SELECT FROM outbox_tailer.audit a WHERE a.slot = p.slot AND a.action = 'adopt-slot'
             AND a.detail ? '{split_from}' AND a.detail->>'{confirmed_lsn}' = s.confirmed_flush_lsn::text)
         ORDER BY 1"
    );
    client.rows("read the position rows", sql, &[&slot]).await
}

/// Returns the values of `columns` in a stored copy, or `None` if it lacks one of them.
fn stored_values(
    relation: &[u8],
    message: &[u8],
    columns: &[(String, String)],
) -> Option<BTreeMap<String, Option<String>>> {
    let (Ok(Message::Relation(relation)), Ok(Message::Insert { new, .. })) =
        (decode(relation), decode(message))
    else {
        return None;
    };
    let value = |(name, _): &(String, String)| {
        let at = relation.columns.iter().position(|has| has.name == *name)?;
        let text = match new.values().nth(at)? {
            Value::Text(text) => Some(str::from_utf8(text).ok()?.to_owned()),
            _ => None,
        };
        Some((name.clone(), text))
    };
    columns.iter().map(value).collect()
}
