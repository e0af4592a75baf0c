//! Table patterns: `[[outbox]]` entries whose `table` has a `*` outside double quotes.
//!
//! A pattern names no table by itself. `state::tables` expands it against the database.

use std::collections::BTreeSet;

use super::outbox::OutboxKeys;
use super::table::{TableConfig, split_pieces};

/// An `[[outbox]]` entry that stands for every table with a matching name.
#[derive(Debug, Clone)]
pub(crate) struct TablePattern {
    /// The entry's settings. Its name is the pattern's text without quotes.
    pub mapping: TableConfig,
    /// Whether the expansion found a table whose name is this text, so that `*` is no wildcard.
    pub is_literal: bool,
    schema: Glob,
    table: Glob,
}

/// What the expansion of the patterns found besides the tables to publish.
#[derive(Debug, Clone, Default)]
pub(crate) struct TableMatches {
    /// The matching tables that `init` has not added yet.
    pub unstreamed: Vec<TableConfig>,
    /// The recorded tables that no longer exist. The slot might still hold their events.
    pub dropped: Vec<DroppedTable>,
    /// The recorded and the current name of each table that was renamed.
    pub renamed: BTreeSet<String>,
}

impl TableMatches {
    pub(crate) fn unstreamed_names(&self) -> Vec<String> {
        self.unstreamed.iter().map(|table| table.name()).collect()
    }

    pub(crate) fn dropped_names(&self) -> Vec<String> {
        self.dropped
            .iter()
            .map(|dropped| dropped.table.name())
            .collect()
    }
}

#[derive(Debug, Clone)]
pub(crate) struct DroppedTable {
    pub table: TableConfig,
    pub oid: u32,
}

impl TablePattern {
    /// Returns the pattern of an entry whose `table` is `text`, or `None` if that has no wildcard.
    pub(super) fn new(text: &str, mapping: &TableConfig) -> Option<Self> {
        let [schema, table] = split_pieces(text).ok()?;
        (schema.len() > 1 || table.len() > 1).then(|| TablePattern {
            mapping: mapping.clone(),
            is_literal: false,
            schema,
            table,
        })
    }

    /// Returns a pattern with default settings, or `None` if `text` is not a valid pattern.
    pub(crate) fn of(text: &str) -> Option<Self> {
        Self::new(text, &OutboxKeys::of(text).validate().ok()?)
    }

    pub(crate) fn matches(&self, schema: &str, table: &str) -> bool {
        matches(&self.schema, schema) && matches(&self.table, table)
    }

    /// Splits `schema.table`, in which either part may contain a dot, so that it matches.
    pub(crate) fn split<'a>(&self, name: &'a str) -> Option<(&'a str, &'a str)> {
        name.match_indices('.')
            .map(|(at, _)| (&name[..at], &name[at + 1..]))
            .find(|(schema, table)| self.matches(schema, table))
    }

    /// Returns the equivalent operands of SQL's `LIKE`, for the schema and for the table.
    pub(crate) fn like(&self) -> (String, String) {
        (like(&self.schema), like(&self.table))
    }

    /// Returns the configuration of one matching table.
    pub(crate) fn apply(&self, schema: &str, table: &str) -> TableConfig {
        let pattern = self.mapping.name();
        let mut config = self.mapping.clone();
        config.outbox.schema = schema.into();
        config.outbox.table = table.into();
        // Debezium names an envelope's schema after the table.
        config.outbox.envelope_schema = config.envelope_schema.replace(&pattern, &config.name());
        config.pattern = Some(pattern);
        config
    }
}

/// The literal text before, between and after the wildcards of one identifier.
type Glob = Vec<String>;

fn matches(glob: &Glob, name: &str) -> bool {
    let [first, middle @ .., last] = &glob[..] else {
        return *glob == [name];
    };
    let inner = name
        .strip_prefix(first)
        .and_then(|rest| rest.strip_suffix(last));
    middle
        .iter()
        .fold(inner, |rest, piece| Some(rest?.split_once(piece)?.1))
        .is_some()
}

/// An identifier has no NUL character, so that can stand for a wildcard.
fn like(glob: &Glob) -> String {
    glob.join("\0")
        .replace('\\', r"\\")
        .replace('%', r"\%")
        .replace('_', r"\_")
        .replace('\0', "%")
}

#[cfg(test)]
mod tests {
    use super::TablePattern;

    #[test]
    fn a_wildcard_matches_any_text_within_one_identifier() {
        for (text, schema, table, expected) in [
            ("tenant_*.outbox", "tenant_1", "outbox", true),
            ("tenant_*.outbox", "tenant_", "outbox", true),
            ("tenant_*.outbox", "tenant_a.b", "outbox", true),
            ("tenant_*.outbox", "Tenant_1", "outbox", false),
            ("tenant_*.outbox", "tenant_1", "outbox_old", false),
            ("outbox_*", "public", "outbox_1", true),
            ("outbox_*", "other", "outbox_1", false),
            ("ab*ba", "public", "aba", false),
            ("a*b*b*c", "public", "abbc", true),
            ("a*b*b*c", "public", "abc", false),
            ("\"a*\"*.o", "a*1", "o", true),
            ("\"a*\"*.o", "ab1", "o", false),
        ] {
            let found = TablePattern::of(text).unwrap().matches(schema, table);
            assert_eq!(found, expected, "{text}: {schema}.{table}");
        }
    }

    #[test]
    fn a_quoted_asterisk_is_no_wildcard() {
        assert!(TablePattern::of("\"a*\".\"*\"").is_none());
    }

    #[test]
    fn the_wildcards_of_like_are_escaped() {
        let like = TablePattern::of(r"a_%\*.*").unwrap().like();
        assert_eq!(like, (r"a\_\%\\%".to_owned(), "%".to_owned()));
    }
}
