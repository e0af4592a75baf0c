//! Finds out from the system catalogs whether a change of column type can have changed a row's text.
//!
//! The catalogs keep no earlier types. But `ALTER COLUMN ... TYPE` updates the column's row in
//! `pg_attribute`, and a rewrite of the table gives every row the id of the altering transaction.

use std::collections::BTreeSet;

use tokio_postgres::Client;
use uuid::Uuid;

use crate::config::{TableConfig, qualified};
use crate::core::outbox_event::ColumnName;
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::Xid;
use crate::state::chronology::{Chronology, catalog::rewriters_sql};

const READ: &str = "read the changes to the outbox table's columns";

/// The last alterations of the columns that make up one part of a record.
#[derive(Default)]
pub(crate) struct AlteredColumns {
    pub last_xid: Option<i64>,
    /// A change between `timestamp` and `timestamptz` needs no rewrite in the time zone UTC.
    pub last_timestamp_xid: Option<i64>,
}

/// What the catalogs show about the alterations of one table.
#[derive(Default)]
pub(crate) struct Alterations {
    /// The transactions that can have rewritten the table or a partition.
    pub rewrites: BTreeSet<i64>,
    /// The last transaction that can have filled the table before it replaced another one.
    pub filled_until: Option<i64>,
    pub identity: AlteredColumns,
    pub value: AlteredColumns,
    pub headers: AlteredColumns,
}

impl AlteredColumns {
    pub(crate) fn is_any(&self) -> bool {
        self.last_xid.is_some()
    }
}

impl Alterations {
    pub(crate) async fn read(
        client: &Client,
        table: &TableConfig,
        chronology: &Chronology,
    ) -> Result<Self> {
        let name = qualified(table);
        let widen = |xmin| chronology.of_catalog_row(xmin).0;
        // The row of a system column keeps the id of the transaction that created the table.
        let sql = "SELECT a.attname::text, a.xmin, a.atttypid IN ('timestamp'::regtype, 'timestamptz'::regtype)
                   FROM pg_attribute a JOIN pg_attribute created ON created.attrelid = a.attrelid AND created.attnum = -1
                   WHERE a.attrelid = to_regclass($1) AND a.attnum > 0 AND NOT a.xmin = created.xmin";
        let altered: Vec<(String, Xid, bool)> = client.rows(READ, sql, &[&name]).await?;
        let sql = rewriters_sql(
            "SELECT to_regclass($1)::oid UNION SELECT relid::oid FROM pg_partition_tree(to_regclass($1))",
        );
        let mut rewrites: Vec<Xid> = client.rows(READ, &sql, &[&name]).await?;
        rewrites.extend(altered.iter().map(|(_, xmin, _)| xmin));
        // A replacement is filled before it is renamed, and before it joins a publication. With
        // `FOR ALL TABLES` it joins none, but its row type is renamed too, and no GRANT changes that.
        let sql = "SELECT c.xmin, coalesce(p.xmin, t.xmin) FROM pg_class c JOIN pg_type t ON t.oid = c.reltype
                   LEFT JOIN pg_publication_rel p ON p.prrelid = c.oid WHERE c.oid = to_regclass($1)";
        let replacements: Vec<(Xid, Xid)> = client.rows(READ, sql, &[&name]).await?;
        let earlier = |(renamed, joined)| widen(renamed).min(widen(joined));
        let filled_until = replacements.into_iter().map(earlier).max();

        let part = |columns: Vec<&ColumnName>| {
            let containers = columns
                .into_iter()
                .filter_map(|column| table.container(column));
            let names = BTreeSet::from_iter(containers.flat_map(|column| &column.0));
            let mut part = AlteredColumns::default();
            for (_, xmin, is_timestamp) in altered.iter().filter(|(name, ..)| names.contains(name))
            {
                let xid = widen(*xmin);
                part.last_xid = part.last_xid.max(Some(xid));
                part.last_timestamp_xid = part.last_timestamp_xid.max(is_timestamp.then_some(xid));
            }
            part
        };
        let key_parts = table.key_parts();
        let envelope = table.envelope.iter().filter_map(|field| field.column());
        Ok(Alterations {
            rewrites: rewrites.into_iter().map(widen).collect(),
            filled_until,
            identity: part(key_parts.iter().chain([&table.id]).collect()),
            value: part(envelope.chain([&table.payload]).collect()),
            headers: part(
                table
                    .headers
                    .iter()
                    .filter_map(|header| header.column())
                    .collect(),
            ),
        })
    }

    /// Returns whether a row with this transaction id can be older than that transaction.
    pub(crate) fn is_rewrite(&self, xid: i64) -> bool {
        self.rewrites.contains(&xid)
    }

    /// Returns whether a row with this transaction id can have been copied from an earlier table.
    pub(crate) fn may_be_copy(&self, xid: i64) -> bool {
        Some(xid) <= self.filled_until
    }

    /// Returns whether `columns` can have had other types when a row was published.
    ///
    /// A second rewrite hides the first, so any alteration since the stream was set up counts.
    pub(crate) fn might_have_retyped(
        &self,
        columns: &AlteredColumns,
        row_xid: i64,
        set_up_xid: i64,
    ) -> bool {
        columns.last_timestamp_xid > Some(row_xid)
            || (columns.last_xid >= Some(row_xid.min(set_up_xid)) && self.is_rewrite(row_xid))
    }
}

/// A key or an id, without the differences in spelling that a cast to `uuid` or to a number removes.
#[derive(Debug, PartialEq, Hash)]
pub(crate) enum Spelling<'a> {
    Uuid(Uuid),
    Number {
        is_negative: bool,
        whole: &'a str,
        fraction: &'a str,
    },
    Other(&'a [u8]),
}

impl<'a> Spelling<'a> {
    pub(crate) fn of(bytes: &'a [u8]) -> Self {
        // The JSON formats put strings in quotes.
        let text = str::from_utf8(bytes).unwrap_or_default().trim_matches('"');
        if let Ok(uuid) = Uuid::try_parse(text) {
            return Spelling::Uuid(uuid);
        }
        let unsigned = text.strip_prefix(['-', '+']).unwrap_or(text);
        let (whole, fraction) = unsigned.split_once('.').unwrap_or((unsigned, ""));
        let mut digits = whole.bytes().chain(fraction.bytes());
        if whole.is_empty() || !digits.all(|byte| byte.is_ascii_digit()) {
            return Spelling::Other(bytes);
        }
        Spelling::Number {
            is_negative: text.starts_with('-'),
            whole: whole.trim_start_matches('0'),
            fraction: fraction.trim_end_matches('0'),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_spellings_of_one_value_are_equal() {
        let same = |a: &str, b: &str| Spelling::of(a.as_bytes()) == Spelling::of(b.as_bytes());
        assert!(same(
            "A0EEBC999C0B4EF8BB6D6BB9BD380A11",
            "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"
        ));
        assert!(same("007", "7.00") && same("\"7\"", "7") && same("-1.50", "-1.5"));
        assert!(!same("70", "7") && !same("-7", "7") && !same("1.05", "1.5") && !same("a", "A"));
    }
}
