//! Foreign keys that reference outbox rows.
//!
//! A referenced row is never pruned, because actions such as `ON DELETE CASCADE` would change the
//! application's rows. If this role can read the referencing table, a condition excludes referenced
//! rows. Otherwise the DELETE itself reveals them: it fails for a key without an action, and for a
//! key with one, the transaction's statistics show the changed rows and the transaction is rolled
//! back.

use tokio_postgres::{Client, Transaction};

use crate::error::Result;
use crate::postgres::{Query, SqlResult, apply, from_row};
use crate::state::acknowledged::Heap;

pub(super) struct References(pub Vec<Reference>);

#[apply(from_row)]
pub(super) struct Reference {
    /// The description of this foreign key in reports.
    pub text: String,
    /// The SQL condition that this key references row `r`. `None` if only a DELETE can reveal that.
    condition: Option<String>,
    /// Whether deleting a referenced row changes the referencing rows instead of failing.
    has_action: bool,
    /// Whether the key references the outbox table from the outbox table itself.
    is_self_reference: bool,
    /// The OIDs of the referencing table and its partitions.
    tables: Vec<u32>,
    /// Whether the server counts changed rows (`track_counts`).
    is_counted: bool,
}

impl References {
    /// Reads the foreign keys that reference a table or partition, including those that a partition
    /// inherits.
    pub(super) async fn to(client: &Client, heap: &Heap) -> Result<Self> {
        // Without an ON DELETE action, outbox rows that reference each other can be deleted together.
        let sql = "SELECT format('referenced by table %s.%s%s', n.nspname, t.relname, CASE c.confdeltype
                            WHEN 'c' THEN ', whose rows would be deleted too (ON DELETE CASCADE)'
                            WHEN 'n' THEN ', whose rows would be updated (ON DELETE SET NULL)'
                            WHEN 'd' THEN ', whose rows would be updated (ON DELETE SET DEFAULT)' END) AS text,
                          CASE WHEN CASE WHEN is_self_reference THEN has_action
                            ELSE has_schema_privilege(n.oid, 'USAGE') AND NOT row_security_active(c.conrelid)
                              AND (SELECT bool_and(has_column_privilege(c.conrelid, k, 'SELECT')) FROM unnest(c.conkey) k) END
                          THEN (SELECT format('EXISTS (SELECT FROM %s %I.%I f WHERE %s)',
                                    CASE WHEN t.relkind = 'p' THEN '' ELSE 'ONLY' END, n.nspname, t.relname,
                                    string_agg(format('f.%I = r.%I', f.attname, p.attname), ' AND '))
                           FROM unnest(c.conkey, c.confkey) k(own, other)
                           JOIN pg_attribute f ON f.attrelid = c.conrelid AND f.attnum = k.own
                           JOIN pg_attribute p ON p.attrelid = c.confrelid AND p.attnum = k.other) END AS condition,
                          has_action, is_self_reference,
                          ARRAY(SELECT c.conrelid UNION SELECT relid::oid FROM pg_partition_tree(c.conrelid)) AS tables,
                          current_setting('track_counts')::boolean AS is_counted
                   FROM pg_constraint c JOIN pg_class t ON t.oid = c.conrelid JOIN pg_namespace n ON n.oid = t.relnamespace,
                        LATERAL (SELECT c.confdeltype NOT IN ('a', 'r') AS has_action, c.conrelid IN ($1, $2) AS is_self_reference) kind
                   WHERE c.contype = 'f' AND c.confrelid = $1 -- and not once more for a partition that refers to it
                     AND NOT EXISTS (SELECT FROM pg_constraint p WHERE p.oid = c.conparentid AND p.confrelid = c.confrelid)
                   ORDER BY NOT has_action, 1";
        let what = "read the foreign keys that reference the outbox table";
        client
            .rows(what, sql, &[&heap.oid, &heap.root])
            .await
            .map(References)
    }

    /// Returns whether outbox rows reference each other. They usually reference older rows, so
    /// newer rows must be deleted first.
    pub(super) fn has_self_reference(&self) -> bool {
        self.0.iter().any(|reference| reference.is_self_reference)
    }

    /// Returns an SQL expression for the index of the first foreign key that references row `r`. It
    /// is NULL if no readable key does.
    pub(super) fn referencing_key_sql(&self) -> String {
        let cases =
            self.0.iter().enumerate().filter_map(|(at, key)| {
                Some(format!(" WHEN {} THEN {at}", key.condition.as_ref()?))
            });
        match &*String::from_iter(cases) {
            "" => "NULL::int".into(),
            cases => format!("CASE{cases} END"),
        }
    }

    /// Returns the descriptions of foreign keys from tables that this role cannot read.
    pub(super) fn hidden(&self) -> impl Iterator<Item = &String> {
        let hidden = self
            .0
            .iter()
            .filter(|key| key.condition.is_none() && !key.is_self_reference);
        hidden.map(|key| &key.text)
    }

    /// Returns a foreign key whose action cannot be detected, because its table is unreadable and
    /// `track_counts` is off. If there is one, no row may be deleted.
    pub(super) fn undetectable(&self) -> Option<&str> {
        Some(&self.hidden_with_action().find(|key| !key.is_counted)?.text)
    }

    fn hidden_with_action(&self) -> impl Iterator<Item = &Reference> {
        self.0
            .iter()
            .filter(|key| key.condition.is_none() && key.has_action)
    }

    /// Returns the description of each unreadable foreign key that has an action, and how many rows
    /// this session has changed in its tables. The counts can include earlier transactions, so only
    /// differences are meaningful.
    pub(super) async fn changes(
        &self,
        transaction: &Transaction<'_>,
    ) -> SqlResult<Vec<(&str, i64)>> {
        let sql = "SELECT coalesce(sum(pg_stat_get_xact_tuples_deleted(t) + pg_stat_get_xact_tuples_updated(t)), 0)::bigint
                   FROM unnest($1::oid[]) t";
        let mut changes = Vec::new();
        for key in self.hidden_with_action() {
            changes.push((
                &*key.text,
                transaction.query_one(sql, &[&key.tables]).await?.get(0),
            ));
        }
        Ok(changes)
    }
}
