//! Parked events in the database: an operator's requests, and the statements with which the worker carries them out.

use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use tokio_postgres::{Client, Row, types::Json};

use crate::core::pgoutput::{Column, Message, Value, decode, encode, texts};
use crate::core::{outbox_config::Outbox, outbox_event::ColumnName, quote};
use crate::error::{Error, Result};
use crate::postgres::{Query, apply, encoding::storable, from_row, query::Params};
use crate::state::audit::SkipDetail;
use crate::state::dating::DATE_ANEW;

const READ: &str = "read the parked events";
const REQUEST: &str = "record the request to retry or skip parked events";

/// The stored copy of a parked event.
pub(crate) struct ParkedCopy {
    pub id: i64,
    pub ordinal: i64,
    pub committed_at: SystemTime,
    /// The pgoutput Relation message that describes the Insert in `message`.
    pub relation: Vec<u8>,
    pub message: Vec<u8>,
    /// A configured column that the copy lacks, so that it cannot be published.
    pub missing: Option<ColumnName>,
}

/// A current column of an outbox table.
#[apply(from_row)]
struct TableColumn {
    name: String,
    type_oid: u32,
    /// The value in rows that are older than the column, if `is_known`.
    value: Option<String>,
    is_known: bool,
}

/// Reads the columns of table `$1` from the catalog, because the worker's role need not be able to read the rows.
///
/// ADD COLUMN keeps a constant default in `attmissingval` until the table is rewritten (PostgreSQL manual, "pg_attribute").
/// Without that, the value is known only if the column has no default of any kind.
const TABLE_COLUMNS_SQL: &str = "
SELECT attname::text AS name, atttypid AS type_oid, array_to_string(attmissingval, '') AS value,
       atthasmissing OR NOT (atthasdef OR attnotnull OR typdefault IS NOT NULL) AS is_known
FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
WHERE attrelid = $1 AND attnum > 0 AND NOT attisdropped AND attgenerated = '' ORDER BY attnum";

impl ParkedCopy {
    /// Appends the required columns that were added to the table after the event was parked. Returns the first one whose
    /// value is not certain, and then changes nothing.
    fn add_columns(&mut self, table: &[TableColumn], outbox: &Outbox) -> Option<ColumnName> {
        let (Ok(Message::Relation(mut copy)), Ok(Message::Insert { new, .. })) =
            (decode(&self.relation), decode(&self.message))
        else {
            return None;
        };
        // If a column of the copy is missing, a new column might be that one renamed.
        let is_extended = table
            .iter()
            .zip(&copy.columns)
            .all(|(now, then)| now.name == then.name);
        let added = table
            .get(copy.columns.len()..)
            .filter(|_| is_extended)
            .unwrap_or_default();
        // A default cannot stand in for the id, key or payload that the event was written with.
        let is_usable = |added: &&TableColumn| {
            added.is_known
                && !(outbox.key_parts().iter())
                    .chain([&outbox.id, &outbox.payload])
                    .filter_map(|own| outbox.container(own))
                    .any(|own| own.0.contains(&added.name))
        };
        let mut values = Vec::new();
        for (names, may_miss) in outbox.columns() {
            if may_miss
                || copy
                    .columns
                    .iter()
                    .any(|column| names.0.contains(&column.name))
            {
                continue;
            }
            let found = names
                .0
                .iter()
                .find_map(|name| added.iter().find(|added| added.name == *name));
            let Some(found) = found.filter(is_usable) else {
                return Some(names);
            };
            copy.columns.push(Column {
                name: found.name.clone(),
                type_oid: found.type_oid,
            });
            values.push(found.value.as_deref().map(str::as_bytes));
        }
        if !values.is_empty() {
            let stored = new.values().map(|value| match value {
                Value::Text(text) => Some(text),
                _ => None,
            });
            let mut filled = Vec::new();
            encode::insert(copy.oid, stored.chain(values), &mut filled);
            (self.relation, self.message) = (copy.encode(), filled);
        }
        None
    }
}

/// Identifies a parked event by id, commit time in microseconds, and ordinal. The id alone can be reused after a failover, or
/// after the table was recreated.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct RetryMark(pub i64, pub i64, pub Option<i64>);

/// The parked events of one key, or one event without a key.
#[apply(from_row)]
pub(crate) struct ParkedKey {
    pub table: u32,
    pub key: Option<Vec<u8>>,
    /// The row ids in ascending order, which is the order of delivery.
    pub ids: Vec<i64>,
    pub sizes: Vec<i64>,
}

/// Returns whether an operator's request to retry or skip a parked event is pending.
pub(crate) async fn has_request(client: &Client, slot: &str) -> Result<bool> {
    let sql = "SELECT EXISTS (SELECT FROM outbox_tailer.set_aside WHERE slot = $1 AND wanted IS NOT NULL)";
    client.one(READ, sql, &[&slot]).await
}

/// The worker's access to parked events. Every change fails once another worker has taken over the
/// position row.
pub(crate) struct ParkedStore<'a> {
    pub client: &'a Client,
    pub slot: &'a str,
    pub epoch: i64,
}

impl ParkedStore<'_> {
    /// Extends each request to the events that were parked behind its key after it was made.
    pub(crate) async fn extend_requests(&self) -> Result<()> {
        let sql = &format!("UPDATE outbox_tailer.set_aside SET wanted = 'retry', {DATE_ANEW} WHERE wanted IS NULL AND way = 'parked' AND (table_oid, key) IN
                     (SELECT table_oid, key FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked' AND wanted IS NOT NULL)");
        self.change(sql, &[]).await.map(drop)
    }

    pub(crate) async fn delete_skipped(&self) -> Result<()> {
        self.change(
            "DELETE FROM outbox_tailer.set_aside WHERE wanted = 'give_up'",
            &[],
        )
        .await
        .map(drop)
    }

    /// Returns the keys to retry, the oldest first.
    pub(crate) async fn requested(&self) -> Result<Vec<ParkedKey>> {
        let sql = "SELECT table_oid::oid AS \"table\", key, array_agg(id ORDER BY id) AS ids, array_agg(bytes ORDER BY id) AS sizes
                   FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked'
                   GROUP BY table_oid::oid, key, CASE WHEN key IS NULL THEN id END
                   HAVING bool_or(wanted = 'retry') ORDER BY min(id)";
        self.client.rows(READ, sql, &[&self.slot]).await
    }

    /// Returns the schema and the name that the key's table had when its first event was parked.
    pub(crate) async fn former_name(&self, key: &ParkedKey) -> Result<Option<(String, String)>> {
        let sql = "SELECT relation FROM outbox_tailer.set_aside WHERE id = $1";
        let relation: Option<Vec<u8>> =
            self.client.optional(READ, sql, &[&key.ids.first()]).await?;
        Ok(match relation.as_deref().map(decode) {
            Some(Ok(Message::Relation(relation))) => Some((relation.schema, relation.name)),
            _ => None,
        })
    }

    /// Reads the events in `ids` that still exist and were not skipped, adapted to the table's
    /// current columns.
    pub(crate) async fn read(
        &self,
        key: &ParkedKey,
        ids: &[i64],
        outbox: &Outbox,
    ) -> Result<Vec<ParkedCopy>> {
        let columns = self
            .client
            .rows(READ, TABLE_COLUMNS_SQL, &[&key.table])
            .await?;
        let sql = "SELECT id, ordinal, committed_at, relation, message, commit_lsn <> '0/0' AS was_streamed FROM outbox_tailer.set_aside
                   WHERE id = ANY ($1) AND wanted IS DISTINCT FROM 'give_up' ORDER BY id";
        // A restored dump gives the table another OID, which follows the type byte in both
        // messages.
        let with_oid = |mut message: Vec<u8>| {
            if let Some(oid) = message.get_mut(1..5) {
                oid.copy_from_slice(&key.table.to_be_bytes());
            }
            message
        };
        let mut copies = Vec::new();
        for row in self.client.rows::<Row>(READ, sql, &[&ids]).await? {
            let mut copy = ParkedCopy {
                id: row.get("id"),
                ordinal: row.get("ordinal"),
                committed_at: row.get("committed_at"),
                relation: with_oid(row.get("relation")),
                message: with_oid(row.get("message")),
                missing: None,
            };
            // The copy of a logical decoding message has the whole content. One that `recover`
            // parked has no LSN, and only the columns that were configured then.
            if outbox.prefix.is_none() {
                copy.missing = copy.add_columns(
                    if row.get("was_streamed") {
                        &columns
                    } else {
                        &[]
                    },
                    outbox,
                );
            }
            copies.push(copy);
        }
        Ok(copies)
    }

    pub(crate) async fn delete(&self, events: &[ParkedCopy]) -> Result<()> {
        let ids: Vec<i64> = events.iter().map(|event| event.id).collect();
        self.change(
            "DELETE FROM outbox_tailer.set_aside WHERE id = ANY ($3)",
            &[&ids],
        )
        .await
        .map(drop)
    }

    /// Deletes each marked event and the earlier events of its key. Returns their number.
    pub(crate) async fn delete_up_to(&self, marks: &[RetryMark]) -> Result<i64> {
        // With the statistics of a table that was empty until now, a correlated subquery takes quadratic time.
        let sql = "DELETE FROM outbox_tailer.set_aside WHERE way = 'parked' AND id = ANY (ARRAY(
                     WITH m AS MATERIALIZED (
                       SELECT m.id, m.table_oid, m.key FROM jsonb_array_elements($3) mark JOIN outbox_tailer.set_aside m ON m.id = (mark->>0)::bigint
                       WHERE m.slot = $1 AND m.committed_at = timestamptz '2000-01-01 Z' + (mark->>1)::bigint * interval '1 microsecond'
                         AND m.ordinal = coalesce((mark->>2)::bigint, m.ordinal))
                     SELECT a.id FROM m JOIN outbox_tailer.set_aside a
                       ON a.id = m.id OR a.id < m.id AND a.table_oid = m.table_oid AND a.key = m.key))";
        self.change(sql, &[&Json(marks)]).await
    }

    /// Clears the retry request for these events, and stores why the first one stays parked. If an
    /// operator skipped one of them during the retry, the request remains.
    pub(crate) async fn keep_parked(&self, ids: &[i64], why: &str) -> Result<()> {
        // If the statement waits for a row's lock, only the condition on that row sees the new version.
        let sql = &format!("UPDATE outbox_tailer.set_aside SET wanted = NULL, why = CASE WHEN id = ($3::bigint[])[1] THEN $4 ELSE why END, {DATE_ANEW}
                   WHERE id = ANY ($3) AND wanted IS DISTINCT FROM 'give_up'
                     AND NOT EXISTS (SELECT FROM outbox_tailer.set_aside WHERE id = ANY ($3) AND wanted = 'give_up')");
        let why = storable(self.client, why).await?;
        self.change(sql, &[&ids, &why]).await.map(drop)
    }

    /// Runs a statement that ends in a WHERE clause on the rows of slot `$1`, if the epoch is still
    /// `$2`. Returns the row count.
    async fn change(&self, statement: &str, parameters: Params<'_>) -> Result<i64> {
        let sql = format!(
            "WITH ours AS MATERIALIZED (SELECT FROM outbox_tailer.position WHERE slot = $1 AND epoch = $2 FOR UPDATE),
             changed AS ({statement} AND slot = $1 AND EXISTS (SELECT FROM ours) RETURNING 1)
             SELECT (SELECT count(*) FROM changed) FROM ours"
        );
        let parameters = [&[&self.slot as _, &self.epoch as _], parameters].concat();
        let changed = self
            .client
            .optional("update the parked events", &sql, &parameters)
            .await?;
        changed.ok_or_else(|| {
            Error::transient(format!(
                "another worker or a command has taken over the position of replication slot {}",
                self.slot
            ))
        })
    }
}

/// A parked event or dead letter, as `outbox-tailer parked --json` lists it together with [`Self::key`].
#[apply(from_row)]
#[derive(Serialize)]
pub(crate) struct QuarantineEntry {
    #[serde(skip)]
    pub row_id: i64,
    pub event_id: String,
    pub table: String,
    #[serde(skip)]
    key: Option<Vec<u8>>,
    /// The key as [`find`] expects it in `table/id/key`.
    #[serde(skip)]
    escaped_key: String,
    way: String,
    /// Why the event is unpublishable, or `None` if it is parked behind an earlier event with the
    /// same key.
    pub why: Option<String>,
    /// Whether the database stores the event's content, rather than only its dead letter.
    pub kept: bool,
    /// The commit time in UTC.
    committed_at: String,
    bytes: i64,
    /// Whether an operator's request to retry or skip the event is still pending.
    asked_for: bool,
    /// Whether that request is to skip it.
    #[serde(skip)]
    pub is_given_up: bool,
    #[serde(skip)]
    pub age_seconds: f64,
}

impl QuarantineEntry {
    pub(crate) fn is_parked(&self) -> bool {
        self.way == "parked"
    }

    /// Returns the names by which an operator can select the event: `id`, `table/id` and `table/id/key`.
    pub(crate) fn names(&self) -> [String; 3] {
        let with_table = format!("{}/{}", self.table, self.event_id);
        let with_key = format!("{with_table}/{}", self.escaped_key);
        [self.event_id.clone(), with_table, with_key]
    }

    pub(crate) fn key(&self) -> Option<String> {
        key_text(&self.key)
    }
}

fn key_text(key: &Option<Vec<u8>>) -> Option<String> {
    Some(texts::display(key.as_ref()?).into_owned())
}

/// An SQL expression for the name of the table of entry `a`. A dropped table has its name only
/// in the position row, and so has a prefix.
const TABLE_NAME_SQL: &str = "coalesce(
  (SELECT 'prefix:' || t.key FROM outbox_tailer.position p, jsonb_each_text(p.descriptor->'prefixes') t
   WHERE p.slot = a.slot AND t.value = a.table_oid::oid::text LIMIT 1),
  (SELECT n.nspname || '.' || c.relname FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace WHERE c.oid = a.table_oid),
  (SELECT t.key FROM outbox_tailer.position p, jsonb_each(p.descriptor->'tables') t
   WHERE p.slot = a.slot AND t.value->>'oid' = a.table_oid::oid::text LIMIT 1),
  a.table_oid::oid::text)";

/// Returns the parked events and the dead letters that are still recorded, oldest first.
pub(crate) async fn list(client: &Client, slot: &str) -> Result<Vec<QuarantineEntry>> {
    let sql = format!(
        "SELECT id AS row_id, event_id, {TABLE_NAME_SQL} AS \"table\", key, way, why, has_copy AS kept,
                coalesce(encode(key, 'escape'), '') AS escaped_key, wanted IS NOT DISTINCT FROM 'give_up' AS is_given_up,
                to_char(committed_at AT TIME ZONE 'UTC', 'YYYY-MM-DD HH24:MI:SS') AS committed_at, bytes,
                wanted IS NOT NULL AS asked_for, extract(epoch FROM now() - committed_at)::float8 AS age_seconds
         FROM outbox_tailer.set_aside a WHERE slot = $1 AND way <> 'refused' ORDER BY id"
    );
    client.rows(READ, &sql, &[&slot]).await
}

/// Asks the worker to retry the parked events of a key, or of all keys. Returns the number of
/// events.
pub(crate) async fn retry(client: &impl Query, slot: &str, key: Option<&str>) -> Result<u64> {
    // A key that is not UTF-8 cannot be compared with its displayed text in SQL.
    let parked = "SELECT DISTINCT key FROM outbox_tailer.set_aside WHERE slot = $1 AND way = 'parked' AND key IS NOT NULL";
    let mut keys: Vec<Vec<u8>> = client.rows(REQUEST, parked, &[&slot]).await?;
    keys.retain(|stored| key == Some(&texts::display(stored)));
    let key = match key {
        Some(key) => Some(storable(client, key).await?),
        None => None,
    };
    let sql = &format!("UPDATE outbox_tailer.set_aside SET wanted = coalesce(wanted, 'retry'), {DATE_ANEW}
               WHERE slot = $1 AND way = 'parked' AND ($2::text IS NULL OR key = ANY ($3) OR event_id = $2)");
    client.run(REQUEST, sql, &[&slot, &key, &keys]).await
}

/// Returns the row id of a quarantined event whose content the database stores.
///
/// `event_id` can be written `table/id` or `table/id/key`. Fails with a usage error if it matches
/// events of several tables or keys; of one key, it names the oldest.
pub(crate) async fn find(client: &impl Query, slot: &str, event_id: &str) -> Result<Option<i64>> {
    let meant = format!(
        "SELECT min(a.id), with_key FROM outbox_tailer.set_aside a,
           LATERAL (SELECT {TABLE_NAME_SQL} || '/' || a.event_id) t (name), concat(name, '/', encode(a.key, 'escape')) with_key
         WHERE a.slot = $1 AND a.has_copy AND $2 IN (a.event_id, name, with_key) GROUP BY 2 ORDER BY 1"
    );
    let meant: Vec<(i64, String)> = client.rows(REQUEST, &meant, &[&slot, &event_id]).await?;
    match meant[..] {
        [] => Ok(None),
        [(id, _)] => Ok(Some(id)),
        _ => {
            let names = Vec::from_iter(meant.iter().map(|(_, name)| quote::value(name)));
            let several = format!(
                "several parked or dead-lettered events have the id {}",
                quote::value(event_id)
            );
            Err(Error::usage(several).with_hint(format!("specify {}", names.join(" or "))))
        }
    }
}

/// Asks the worker to skip quarantined events and to retry the others with their keys. Returns the
/// detail for the audit record of each one that still exists.
pub(crate) async fn request_skips(
    client: &impl Query,
    slot: &str,
    row_ids: &[i64],
) -> Result<Vec<SkipDetail>> {
    // Subqueries below OR are hashed. A join could take quadratic time with outdated statistics.
    let is_meant = "id IN (SELECT unnest($2::bigint[]))";
    let sql = format!(
        "WITH requested AS (
           UPDATE outbox_tailer.set_aside SET wanted = CASE WHEN {is_meant} THEN 'give_up' ELSE coalesce(wanted, 'retry') END, {DATE_ANEW}
           WHERE slot = $1 AND ({is_meant} OR way = 'parked' AND (table_oid::oid, key) IN
             (SELECT table_oid::oid, key FROM outbox_tailer.set_aside WHERE id = ANY ($2)))
           RETURNING id, slot, table_oid, event_id, key, commit_lsn, ordinal, why, {is_meant} AS is_meant)
         SELECT a.event_id, {TABLE_NAME_SQL} AS table_name, a.key, a.commit_lsn::text AS commit_lsn, a.ordinal, a.why
         FROM requested a WHERE is_meant ORDER BY id"
    );
    let found = client.rows(REQUEST, &sql, &[&slot, &row_ids]).await?;
    let detail = |row: Row| SkipDetail {
        event_id: row.get("event_id"),
        table: row.get("table_name"),
        key: key_text(&row.get("key")),
        commit_lsn: row.get("commit_lsn"),
        ordinal: i64::unsigned_abs(row.get("ordinal")),
        why: row.get("why"),
        ..SkipDetail::default()
    };
    Ok(found.into_iter().map(detail).collect())
}
