//! Foreign keys that reference outbox rows.
//!
//! A referenced row is never pruned, because actions such as `ON DELETE CASCADE` would change the
//! application's rows. If this role can read the referencing table, a condition excludes referenced
//! rows. Otherwise the DELETE itself reveals them: it fails for a key without an action, and for a
//! key with one, the transaction's statistics show the changed rows and the transaction is rolled
//! back.

use tokio_postgres::{Client, Transaction};

use crate::error::Result;
use crate::postgres::sql_error;
use crate::state::heap::Heap;

pub(crate) struct References {
    all: Vec<Reference>,
    /// Whether the server counts changed rows (`track_counts`).
    counts: bool,
}

struct Reference {
    /// The description of this foreign key in reports.
    text: String,
    /// The SQL condition that this key references row `r`. `None` if only a DELETE can reveal that.
    condition: Option<String>,
    /// Whether deleting a referenced row changes the referencing rows instead of failing.
    has_action: bool,
    /// Whether the key references the outbox table from the outbox table itself.
    is_self_reference: bool,
    /// The OIDs of the referencing table and its partitions.
    tables: Vec<u32>,
}

impl References {
    /// Reads the foreign keys that reference a table or partition, including those that a partition
    /// inherits.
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
        let rows = rows.map_err(|e| {
            sql_error(
                "could not read the foreign keys that reference the outbox table",
                e,
            )
        })?;
        let reference = |row: &tokio_postgres::Row| {
            let (table, action, is_own): (String, String, bool) =
                (row.get(0), row.get(1), row.get(2));
            let effect = match &*action {
                "c" => ", whose rows would be deleted too (ON DELETE CASCADE)",
                "n" => ", whose rows would be updated (ON DELETE SET NULL)",
                "d" => ", whose rows would be updated (ON DELETE SET DEFAULT)",
                _ => "",
            };
            // Without an ON DELETE action, outbox rows that reference each other can be deleted
            // together.
            let is_seen = if is_own {
                !effect.is_empty()
            } else {
                row.get(4)
            };
            Reference {
                text: referenced_by(&table) + effect,
                condition: is_seen.then(|| row.get(3)),
                has_action: !effect.is_empty(),
                is_self_reference: is_own,
                tables: row.get(5),
            }
        };
        Ok(References {
            all: rows.iter().map(reference).collect(),
            counts: rows.first().is_none_or(|row| row.get(6)),
        })
    }

    pub(crate) fn exist(&self) -> bool {
        !self.all.is_empty()
    }

    /// Returns whether outbox rows reference each other. They usually reference older rows, so
    /// newer rows must be deleted first.
    pub(crate) fn has_self_reference(&self) -> bool {
        self.all.iter().any(|reference| reference.is_self_reference)
    }

    /// Returns an SQL expression for the index of the first foreign key that references row `r`. It
    /// is NULL if no readable key does.
    pub(crate) fn referencing_key_sql(&self) -> String {
        let seen = self
            .all
            .iter()
            .enumerate()
            .filter_map(|(at, reference)| Some((at, reference.condition.as_ref()?)));
        let cases: String = seen
            .map(|(at, condition)| format!(" WHEN {condition} THEN {at}"))
            .collect();
        if cases.is_empty() {
            "NULL::int".to_owned()
        } else {
            format!("CASE{cases} END")
        }
    }

    pub(crate) fn text(&self, number: usize) -> &str {
        &self.all[number].text
    }

    /// Returns the descriptions of foreign keys from tables that this role cannot read.
    pub(crate) fn hidden(&self) -> impl Iterator<Item = &str> {
        self.all
            .iter()
            .filter(|one| one.condition.is_none() && !one.is_self_reference)
            .map(|one| &*one.text)
    }

    /// Returns a foreign key whose action cannot be detected, because its table is unreadable and
    /// `track_counts` is off. If there is one, no row may be deleted.
    pub(crate) fn undetectable(&self) -> Option<&str> {
        self.hidden_with_action()
            .next()
            .filter(|_| !self.counts)
            .map(|reference| &*reference.text)
    }

    fn hidden_with_action(&self) -> impl Iterator<Item = &Reference> {
        self.all
            .iter()
            .filter(|reference| reference.condition.is_none() && reference.has_action)
    }

    /// Returns how many rows this session has changed in the tables of each unreadable foreign key
    /// that has an action. The counts can include earlier transactions, so only differences are
    /// meaningful.
    pub(crate) async fn changes(
        &self,
        transaction: &Transaction<'_>,
    ) -> Result<Vec<i64>, tokio_postgres::Error> {
        let sql = "SELECT coalesce(sum(pg_stat_get_xact_tuples_deleted(t) + pg_stat_get_xact_tuples_updated(t)), 0)::bigint
                   FROM unnest($1::oid[]) t";
        let mut changes = Vec::new();
        for reference in self.hidden_with_action() {
            changes.push(
                transaction
                    .query_one(sql, &[&reference.tables])
                    .await?
                    .get(0),
            );
        }
        Ok(changes)
    }

    /// Returns the foreign key whose action has changed rows between two calls of
    /// [`Self::changes`].
    pub(crate) fn triggered(&self, before: &[i64], after: &[i64]) -> Option<&str> {
        let mut counts = self.hidden_with_action().zip(before.iter().zip(after));
        counts
            .find(|(_, (before, after))| before != after)
            .map(|(reference, _)| &*reference.text)
    }
}

/// Returns the reason to report for rows that `table` references.
pub(crate) fn referenced_by(table: &str) -> String {
    format!("referenced by table {table}")
}
