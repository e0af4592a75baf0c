//! Foreign keys by which other tables refer to stored events.
//!
//! An event that is referred to stays, whatever the key says: `ON DELETE CASCADE` and its like would change rows
//! that are not ours. Where this role may read the other table, a condition leaves such events out. Elsewhere the
//! server tells: a key without an action lets the delete fail, and what an action changes is counted for the
//! transaction, which is taken back then.

use tokio_postgres::{Client, Transaction};

use crate::error::Result;
use crate::postgres::sql_error;
use crate::state::heap::Heap;

pub(crate) struct References {
    all: Vec<Reference>,
    /// Whether the server counts what is changed (`track_counts`).
    counts: bool,
}

struct Reference {
    /// What it does to an event, for people.
    text: String,
    /// The condition that it refers to row `r`; `None`: only a delete tells.
    condition: Option<String>,
    /// Whether a delete changes its rows instead of failing.
    acts: bool,
    /// Between events of the outbox.
    is_own: bool,
    /// Its tables.
    tables: Vec<u32>,
}

impl References {
    /// Those to a heap; of a partition, those that it has inherited.
    pub(crate) async fn to(client: &Client, heap: &Heap) -> Result<Self> {
        let sql = "SELECT format('%s.%s', n.nspname, t.relname), c.confdeltype::text, c.conrelid IN ($1, $2),
                          (SELECT format('EXISTS (SELECT FROM %s %I.%I f WHERE %s)',
                                    CASE WHEN t.relkind = 'p' THEN '' ELSE 'ONLY' END, n.nspname, t.relname,
                                    string_agg(format('f.%I = r.%I', f.attname, p.attname), ' AND '))
                           FROM unnest(c.conkey, c.confkey) k(own, other)
                           JOIN pg_attribute f ON f.attrelid = c.conrelid AND f.attnum = k.own
                           JOIN pg_attribute p ON p.attrelid = c.confrelid AND p.attnum = k.other),
                          has_schema_privilege(n.oid, 'USAGE') AND NOT row_security_active(c.conrelid)
                            AND (SELECT bool_and(has_column_privilege(c.conrelid, k, 'SELECT')) FROM unnest(c.conkey) k),
                          ARRAY(SELECT c.conrelid UNION SELECT relid::oid FROM pg_partition_tree(c.conrelid)),
                          current_setting('track_counts')::boolean
                   FROM pg_constraint c JOIN pg_class t ON t.oid = c.conrelid JOIN pg_namespace n ON n.oid = t.relnamespace
                   WHERE c.contype = 'f' AND c.confrelid = $1 -- and not once more for a partition that refers to it
                     AND NOT EXISTS (SELECT FROM pg_constraint p WHERE p.oid = c.conparentid AND p.confrelid = c.confrelid)
                   ORDER BY c.confdeltype IN ('a', 'r'), 1";
        let rows = client.query(sql, &[&heap.oid, &heap.root]).await;
        let rows = rows.map_err(|e| sql_error("could not read the foreign keys that reference the outbox table", e))?;
        let reference = |row: &tokio_postgres::Row| {
            let (table, action, is_own): (String, String, bool) = (row.get(0), row.get(1), row.get(2));
            let effect = match &*action {
                "c" => ", whose rows would be deleted too (ON DELETE CASCADE)",
                "n" => ", whose rows would be updated (ON DELETE SET NULL)",
                "d" => ", whose rows would be updated (ON DELETE SET DEFAULT)",
                _ => "",
            };
            // Events that refer to each other can go together.
            let is_seen = if is_own { !effect.is_empty() } else { row.get(4) };
            Reference {
                text: refers(&table) + effect,
                condition: is_seen.then(|| row.get(3)),
                acts: !effect.is_empty(),
                is_own,
                tables: row.get(5),
            }
        };
        Ok(References {
            all: rows.iter().map(reference).collect(),
            counts: rows.first().is_none_or(|row| row.get(6)),
        })
    }

    pub(crate) fn are_there(&self) -> bool {
        !self.all.is_empty()
    }

    /// Whether events refer to others, mostly to older ones, which can go only after them.
    pub(crate) fn are_own(&self) -> bool {
        self.all.iter().any(|reference| reference.is_own)
    }

    /// The number of the one that keeps row `r`; NULL: none that can be seen.
    pub(crate) fn keeping(&self) -> String {
        let seen = self
            .all
            .iter()
            .enumerate()
            .filter_map(|(at, reference)| Some((at, reference.condition.as_ref()?)));
        let cases: String = seen.map(|(at, condition)| format!(" WHEN {condition} THEN {at}")).collect();
        if cases.is_empty() { "NULL::int".to_owned() } else { format!("CASE{cases} END") }
    }

    pub(crate) fn text(&self, number: usize) -> &str {
        &self.all[number].text
    }

    /// Those that only a delete tells.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = &str> {
        self.all.iter().filter(|one| one.condition.is_none() && !one.is_own).map(|one| &*one.text)
    }

    /// One that not even a delete tells: then nothing may be deleted.
    pub(crate) fn unknowable(&self) -> Option<&str> {
        self.acting().next().filter(|_| !self.counts).map(|reference| &*reference.text)
    }

    fn acting(&self) -> impl Iterator<Item = &Reference> {
        self.all.iter().filter(|reference| reference.condition.is_none() && reference.acts)
    }

    /// How many rows this session has changed in the tables of each acting one. Some of earlier transactions may be
    /// among them.
    pub(crate) async fn changes(
        &self,
        transaction: &Transaction<'_>,
    ) -> Result<Vec<i64>, tokio_postgres::Error> {
        let sql = "SELECT coalesce(sum(pg_stat_get_xact_tuples_deleted(t) + pg_stat_get_xact_tuples_updated(t)), 0)::bigint
                   FROM unnest($1::oid[]) t";
        let mut changes = Vec::new();
        for reference in self.acting() {
            changes.push(transaction.query_one(sql, &[&reference.tables]).await?.get(0));
        }
        Ok(changes)
    }

    /// Which one has acted between two such looks.
    pub(crate) fn acted(&self, before: &[i64], after: &[i64]) -> Option<&str> {
        let mut looks = self.acting().zip(before.iter().zip(after));
        looks.find(|(_, (before, after))| before != after).map(|(reference, _)| &*reference.text)
    }
}

/// Why events stay.
pub(crate) fn refers(table: &str) -> String {
    format!("referenced by table {table}")
}
