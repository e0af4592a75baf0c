//! Finds the rows that an entry might have named before the setting `id`, or the type of the id or
//! key column, was changed.
//!
//! A *stray* entry has the id and key of no row. Usually the application has deleted its row, and
//! that must not hold up `prune`. So a stray entry casts doubt only with one of three signs:
//!
//! - A row with its key has its id in another column, and is as old as the entry or as the table's
//!   definition, whose change might have rewritten it.
//! - The id or key column was altered or added after the entry, and a change of the definition has
//!   rewritten rows.
//! - The id column was altered or added after the entry, and a column was dropped, which can have had the ids.
//!
//! The table is read in page ranges. A join would read all entries again for each range, so the
//! entries and the rows are matched here, by their hashes.

use std::collections::BTreeSet;
use std::pin::pin;

use futures_util::TryStreamExt as _;
use postgres_protocol::escape::escape_identifier;
use tokio_postgres::types::ToSql;

use crate::config::{TableConfig, qualified};
use crate::error::Result;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::page_ranges::PageRanges;
use crate::postgres::xid::{FullXid, Xid};
use crate::postgres::{CouldNot, Query};
use crate::state::chronology::Chronology;
use crate::state::undelivered::not_streamed::{Entries, KEY_CHARACTERS};

const WHAT: &str = "compare the unpublished events with the outbox rows";

/// About this many entries are held in memory at once (48 MB).
const ENTRIES_PER_SCAN: i64 = 2_000_000;

/// The id of a skipped or quarantined event, its key if that is certain, and the transaction that
/// wrote its entry.
pub(super) type NamedEvent = (String, Option<String>, FullXid);

struct Entry {
    /// See [`hash`].
    hash: i64,
    written_by: FullXid,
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

/// Returns the transaction of the newest row that a stray entry might have named. It scans the table if
/// there are entries.
pub(super) async fn newest_in_doubt(
    client: &impl Query,
    table: &TableConfig,
    event: &EventSql,
    withheld: &[NamedEvent],
    not_streamed: Option<&Entries>,
) -> Result<Option<FullXid>> {
    if withheld.is_empty() && not_streamed.is_none() {
        return Ok(None);
    }
    let identities = not_streamed.map(Entries::identities);
    let sql = format!(
        "SELECT count(*) FROM ({}) entries",
        identities.as_deref().unwrap_or("SELECT")
    );
    let count: i64 = client.one(WHAT, &sql, &[]).await?;
    let search = Search {
        table,
        event,
        chronology: Chronology::read(client).await?,
        ranges: PageRanges::read(client, event.table).await?,
    };
    let mut doubted = Vec::new();
    let shares = count / ENTRIES_PER_SCAN + 1;
    for share in 0..shares {
        let is_in_share = format!("abs(hash % {shares}) = {share}");
        let mut entries = search
            .read_entries(client, withheld, not_streamed, &is_in_share)
            .await?;
        search.keep_strays(client, &mut entries).await?;
        if !entries.is_empty() {
            doubted.extend(search.newest_named_by(client, &entries).await?);
        }
    }
    search.ranges.check_not_rewritten(client).await?;
    Ok(doubted.into_iter().max())
}

struct Search<'a> {
    table: &'a TableConfig,
    event: &'a EventSql,
    chronology: Chronology,
    ranges: PageRanges,
}

impl Search<'_> {
    /// Returns the entries whose `hash` meets an SQL condition, sorted by it.
    async fn read_entries(
        &self,
        client: &impl Query,
        withheld: &[NamedEvent],
        not_streamed: Option<&Entries>,
        condition: &str,
    ) -> Result<Vec<Entry>> {
        let sql = format!(
            "SELECT * FROM (
               SELECT {} AS hash, xid, key <> '' FROM (
                 SELECT id, coalesce('=' || left(key, {KEY_CHARACTERS}), ''), xid FROM unnest($1::text[], $2::text[], $3::bigint[]) w (id, key, xid)
                 {}) entries (id, key, xid)) hashed
             WHERE {condition}",
            hash("id", "key"),
            not_streamed.map_or(String::new(), |entries| format!("UNION ALL {}", entries.identities())),
        );
        let columns = withheld.iter().map(|(id, key, xid)| (id, key, xid.0));
        let (ids, keys, xids): (Vec<_>, Vec<_>, Vec<_>) = columns.collect();
        let parameters: [&(dyn ToSql + Sync); 3] = [&ids, &keys, &xids];
        let rows = client.query_raw(sql.as_str(), parameters).await;
        let mut rows = pin!(rows.could_not(WHAT)?);
        let mut entries = Vec::new();
        while let Some(row) = rows.try_next().await.could_not(WHAT)? {
            entries.push(Entry {
                hash: row.get(0),
                written_by: row.get(1),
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
               SELECT unnest(ARRAY[{}, {}]) AS hash, r.xmin AS xid FROM {} r WHERE {range}) stored",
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
            let (hashes, _): (Vec<i64>, Vec<Xid>) = client.one(WHAT, &sql, &[]).await?;
            for hash in hashes {
                for at in with_hash(entries, hash) {
                    entries[at].has_row = true;
                }
            }
        }
        entries.retain(|entry| !entry.has_row);
        Ok(())
    }

    /// Returns the transaction of the newest row that shows one of the signs.
    async fn newest_named_by(
        &self,
        client: &impl Query,
        strays: &[Entry],
    ) -> Result<Option<FullXid>> {
        let (event, chronology) = (self.event, &self.chronology);
        let sql = "SELECT attname::text, xmin FROM pg_attribute WHERE attrelid = $1
                   UNION ALL SELECT '', xmin FROM pg_class WHERE oid = $1
                   UNION ALL SELECT '', xmin FROM pg_index WHERE indrelid = $1";
        let definition: Vec<(String, Xid)> = client.rows(WHAT, sql, &[&event.table]).await?;
        let widen = |(name, xmin)| (name, chronology.of_catalog_row(xmin));
        let definition = Vec::from_iter(definition.into_iter().map(widen));
        let changes = BTreeSet::from_iter(definition.iter().map(|&(_, xid)| xid));
        let last_change = changes.last().copied().unwrap_or_default();
        let is_identity_altered = definition.iter().any(|(name, xid)| {
            let mut older = strays.iter().filter(|stray| stray.written_by < *xid);
            older.any(|stray| {
                *name == event.id_name || (event.key_parts.contains(name) && stray.has_key)
            })
        });
        let rewrites = Vec::from_iter(changes.iter().map(|xid| xid.xid().0.to_string()));
        let others = other_id_columns(client, self.table, event).await?;

        let oldest = strays.iter().map(|stray| stray.written_by).min();
        let altered_since = |is_wanted: &dyn Fn(&str) -> bool| {
            let altered = definition.iter().filter(|(name, _)| is_wanted(name));
            altered
                .map(|(_, xid)| *xid)
                .max()
                .filter(|xid| Some(*xid) > oldest)
        };
        // This is the name that a dropped column gets (`RemoveAttributeById`).
        let has_dropped = altered_since(&|name| name.starts_with("........pg.dropped.")).is_some();
        let mut newest = altered_since(&|name| name == event.id_name).filter(|_| has_dropped);
        for range in &self.ranges.conditions {
            let mut doubted = Vec::from_iter(newest);
            for other in &others {
                let sql = self.hashes_sql(other, range);
                let (hashes, xids): (Vec<i64>, Vec<Xid>) = client.one(WHAT, &sql, &[]).await?;
                for (hash, xmin) in hashes.into_iter().zip(xids) {
                    let xid = chronology.recent(xmin);
                    let is_as_old = |stray: &Entry| xid <= stray.written_by.max(last_change);
                    if strays[with_hash(strays, hash)].iter().any(is_as_old) {
                        doubted.push(xid);
                    }
                }
            }
            if is_identity_altered {
                let sql = format!(
                    "SELECT DISTINCT r.xmin::text::oid FROM {} r WHERE {range} AND r.xmin = ANY ($1::text[]::xid[])",
                    qualified(self.table)
                );
                let found: Vec<u32> = client.rows(WHAT, &sql, &[&rewrites]).await?;
                let found = found.into_iter().map(|xmin| chronology.recent(Xid(xmin)));
                doubted.extend(found.filter(|xid| changes.contains(xid)));
            }
            newest = doubted.into_iter().max();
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
