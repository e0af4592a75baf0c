//! Finds the rows that an entry might have named before the setting `id`, or the type of the id or
//! key column, was changed.
//!
//! A *stray* entry has the id and key of no row. Usually the application has deleted its row, and
//! that must not hold up `prune`. So a stray entry casts doubt only with one of two signs:
//!
//! - A row with its key has its id in another column, and is as old as the entry or as the table's
//!   definition, whose change might have rewritten it.
//! - The id or key column was altered or added after the entry, and a change of the definition has
//!   rewritten rows.
//!
//! The table is read in page ranges. A join would read all entries again for each range, so the
//! entries and the rows are matched here, by their hashes.

use std::pin::pin;

use futures_util::TryStreamExt as _;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::types::ToSql;

use crate::config::{TableConfig, qualified};
use crate::error::Result;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::page_ranges::PageRanges;
use crate::postgres::{CouldNot, Query};
use crate::state::undelivered::not_streamed::{Entries, KEY_CHARACTERS};

const WHAT: &str = "compare the unpublished events with the outbox rows";

/// About this many entries are held in memory at once (48 MB).
const ENTRIES_PER_SCAN: i64 = 2_000_000;

/// The id of a skipped or quarantined event, its key if that is certain, and the transaction that
/// wrote its entry.
pub(super) type NamedEvent = (String, Option<String>, String);

struct Entry {
    /// See [`hash`].
    hash: i64,
    /// See [`Search::age`].
    age: i64,
    has_key: bool,
    has_row: bool,
}

/// Returns the SQL for the hash of an id and a key. A key begins with `=`, or is empty if it is unknown.
fn hash(id: &str, key: &str) -> String {
    format!(
        "hashtextextended({id} COLLATE \"default\", hashtextextended({key} COLLATE \"default\", 0))"
    )
}

/// Returns the indexes of the entries with this hash. The entries are sorted by it.
fn with_hash(entries: &[Entry], hash: i64) -> std::ops::Range<usize> {
    let first = entries.partition_point(|entry| entry.hash < hash);
    let same = entries[first..].iter().take_while(|it| it.hash == hash);
    first..first + same.count()
}

/// Returns the `xmin` of the newest row that a stray entry might have named. It scans the table if
/// there are entries.
pub(super) async fn newest_in_doubt(
    client: &impl Query,
    table: &TableConfig,
    event: &EventSql,
    withheld: &[NamedEvent],
    not_streamed: Option<&Entries>,
) -> Result<Option<String>> {
    if withheld.is_empty() && not_streamed.is_none() {
        return Ok(None);
    }
    let not_streamed = not_streamed.map(Entries::identities);
    let sql = format!(
        "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint, count(*) FROM ({}) entries",
        not_streamed.as_deref().unwrap_or("SELECT")
    );
    let (origin, count): (i64, i64) = client.one(WHAT, &sql, &[]).await?;
    let search = Search {
        table,
        event,
        origin,
        ranges: PageRanges::read(client, event.table).await?,
    };
    let mut doubted = Vec::new();
    let shares = count / ENTRIES_PER_SCAN + 1;
    for share in 0..shares {
        let is_in_share = format!("abs(hash % {shares}) = {share}");
        let not_streamed = not_streamed.as_deref();
        let mut entries = search
            .read_entries(client, withheld, not_streamed, &is_in_share)
            .await?;
        search.keep_strays(client, &mut entries).await?;
        if !entries.is_empty() {
            doubted.extend(search.newest_named_by(client, &entries).await?);
        }
    }
    search.ranges.check_not_rewritten(client).await?;
    let newest = doubted.into_iter().min_by_key(|&xid| search.age(xid));
    Ok(newest.map(|xid| xid.to_string()))
}

struct Search<'a> {
    table: &'a TableConfig,
    event: &'a EventSql,
    /// The transaction id from which ages count.
    origin: i64,
    ranges: PageRanges,
}

impl Search<'_> {
    /// Works like PostgreSQL's `age()`, whose result differs from one transaction to the next.
    fn age(&self, xid: i64) -> i64 {
        match xid {
            // These are `BootstrapTransactionId` and `FrozenTransactionId`.
            ..3 => i64::MAX,
            _ => i64::from((self.origin - xid) as i32),
        }
    }

    /// Returns the entries whose `hash` meets an SQL condition, sorted by it.
    async fn read_entries(
        &self,
        client: &impl Query,
        withheld: &[NamedEvent],
        not_streamed: Option<&str>,
        condition: &str,
    ) -> Result<Vec<Entry>> {
        let sql = format!(
            "SELECT * FROM (
               SELECT {} AS hash, age::bigint - age('{}'::xid), key <> '' FROM (
                 SELECT id, coalesce('=' || left(key, {KEY_CHARACTERS}), ''), age(xid::xid) FROM unnest($1::text[], $2::text[], $3::text[]) w (id, key, xid)
                 {}) entries (id, key, age)) hashed
             WHERE {condition}",
            hash("id", "key"),
            self.origin as u32,
            not_streamed.map_or(String::new(), |sql| format!("UNION ALL {sql}")),
        );
        let (ids, keys, xids): (Vec<_>, Vec<_>, Vec<_>) = withheld.iter().cloned().collect();
        let parameters: [&(dyn ToSql + Sync); 3] = [&ids, &keys, &xids];
        let rows = client.query_raw(sql.as_str(), parameters).await;
        let mut rows = pin!(rows.could_not(WHAT)?);
        let mut entries = Vec::new();
        while let Some(row) = rows.try_next().await.could_not(WHAT)? {
            entries.push(Entry {
                hash: row.get(0),
                age: row.get(1),
                has_key: row.get(2),
                has_row: false,
            });
        }
        entries.sort_unstable_by_key(|entry| entry.hash);
        Ok(entries)
    }

    /// Returns a query for the hashes of the rows in one range and for their `xmin`, as two arrays.
    /// A row appears twice with the SQL expression `id`: with its key, and with an unknown one.
    fn hashes_sql(&self, id: &str, range: &str) -> String {
        let key = output(&self.event.key);
        let key = format!("('=' || left({key}, {KEY_CHARACTERS}))");
        format!(
            "SELECT coalesce(array_agg(hash), '{{}}'), coalesce(array_agg(xid), '{{}}') FROM (
               SELECT unnest(ARRAY[{}, {}]) AS hash, r.xmin::text::bigint AS xid FROM {} r WHERE {range}) stored",
            hash(id, &key),
 hash(id, "''"),
            qualified(self.table)
        )
    }

    /// Removes the entries that have a row.
    async fn keep_strays(&self, client: &impl Query, entries: &mut Vec<Entry>) -> Result<()> {
        let id = output(&self.event.id);
        for range in &self.ranges.conditions {
            let sql = self.hashes_sql(&id, range);
            let (hashes, _): (Vec<i64>, Vec<i64>) = client.one(WHAT, &sql, &[]).await?;
            for hash in hashes {
                for at in with_hash(entries, hash) {
                    entries[at].has_row = true;
                }
            }
        }
        entries.retain(|entry| !entry.has_row);
        Ok(())
    }

    /// Returns the `xmin` of the newest row that shows one of the two signs.
    async fn newest_named_by(&self, client: &impl Query, strays: &[Entry]) -> Result<Option<i64>> {
        let event = self.event;
        let sql = "SELECT attname::text, xmin::text::bigint FROM pg_attribute WHERE attrelid = $1
                   UNION ALL SELECT '', xmin::text::bigint FROM pg_class WHERE oid = $1
                   UNION ALL SELECT '', xmin::text::bigint FROM pg_index WHERE indrelid = $1";
        let definition: Vec<(String, i64)> = client.rows(WHAT, sql, &[&event.table]).await?;
        let ages = definition.iter().map(|&(_, xid)| self.age(xid));
        let definition_age = ages.min().unwrap_or(i64::MAX);
        let is_identity_altered = definition.iter().any(|(name, xid)| {
            let mut older = strays.iter().filter(|stray| stray.age > self.age(*xid));
            older.any(|stray| {
                *name == event.id_name || (event.key_parts.contains(name) && stray.has_key)
            })
        });
        let rewrites = Vec::from_iter(definition.iter().map(|(_, xid)| xid.to_string()));
        let others = other_id_columns(client, self.table, event).await?;

        let mut newest = None;
        for range in &self.ranges.conditions {
            let mut doubted = Vec::from_iter(newest);
            for other in &others {
                let sql = self.hashes_sql(other, range);
                let (hashes, xids): (Vec<i64>, Vec<i64>) = client.one(WHAT, &sql, &[]).await?;
                for (hash, xid) in hashes.into_iter().zip(xids) {
                    let is_as_old = |stray: &Entry| self.age(xid) >= stray.age.min(definition_age);
                    if strays[with_hash(strays, hash)].iter().any(is_as_old) {
                        doubted.push(xid);
                    }
                }
            }
            if is_identity_altered {
                let sql = format!(
                    "SELECT DISTINCT r.xmin::text::bigint FROM {} r WHERE {range} AND r.xmin = ANY ($1::text[]::xid[])",
                    qualified(self.table)
                );
                doubted.extend(client.rows::<i64>(WHAT, &sql, &[&rewrites]).await?);
            }
            newest = doubted.into_iter().min_by_key(|&xid| self.age(xid));
        }
        Ok(newest)
    }
}

/// Returns the values of the columns that could have been the id, as SQL expressions.
async fn other_id_columns(
    client: &impl Query,
    table: &TableConfig,
    event: &EventSql,
) -> Result<Vec<String>> {
    let sql = "SELECT attname::text FROM pg_attribute JOIN pg_type t ON t.oid = atttypid
               WHERE attrelid = $1 AND attnum > 0 AND (typcategory IN ('N', 'S') OR 'uuid'::regtype IN (t.oid, typbasetype))";
    let mut names: Vec<String> = client.rows(WHAT, sql, &[&event.table]).await?;
    names.retain(|name| {
        *name != event.id_name && *name != event.key_name && !table.payload.0.contains(name)
    });
    let value = |name: &String| output(&format!("r.{}", escape_identifier(name)));
    Ok(names.iter().map(value).collect())
}
