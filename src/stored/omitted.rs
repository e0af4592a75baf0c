//! Counts the selected rows that `backfill` publishes, and those that it omits because the stream did not publish them either.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio_postgres::Client;

use crate::error::Result;
use crate::stored::reading::text;
use crate::stored::rows::StoredTable;
use crate::stored::selection::selection_error;
use crate::stored::skipped::SkipReason;

/// The JSON key and the description of each reason to omit a row.
const REASONS: [(&str, &str); 7] = [
    (
        "delayed",
        "meant for later; to publish them now, run backfill without the delayed setting",
    ),
    (
        "dead_letter",
        "dead letters, which backfill does not republish; if the dead-letter topic has lost them, the rows are the last copy (`outbox-tailer parked` lists them)",
    ),
    (
        "parked",
        "parked; `outbox-tailer parked --retry` publishes them",
    ),
    (
        "skipped",
        "skipped by an operator; outbox_tailer.audit has their ids",
    ),
    ("no_id_or_key", "the id or the key is NULL"),
    ("not_utf8", "the id cannot be converted to UTF-8"),
    (
        "pollers",
        "poller-owned rows that the pollers have not published yet",
    ),
];

#[derive(Debug, Default)]
pub(crate) struct BackfillCounts {
    /// The number of rows to publish.
    pub events: u64,
    omitted: BTreeMap<String, u64>,
}

impl BackfillCounts {
    /// Counts the rows of `table` that match `condition`. A condition that compares a column with a
    /// value of another type is a usage error.
    pub(crate) async fn add(
        &mut self,
        client: &Client,
        table: &StoredTable,
        condition: &str,
    ) -> Result<()> {
        let StoredTable {
            id,
            key,
            from,
            is_delayed,
            ..
        } = table;
        let is_settled = table
            .owner_column
            .as_ref()
            .map_or("true".to_owned(), |column| column.is_settled());
        let is_readable = table.without_unconvertible("true");
        // The key decides whether a row with a skipped id is omitted, so those rows get groups of their own.
        let sql = format!(
            "SELECT CASE WHEN {is_delayed} THEN 'delayed'
                         WHEN {id} IS NULL OR {key} IS NULL THEN 'no_id_or_key'
                         WHEN NOT ({is_readable}) THEN 'not_utf8'
                         WHEN NOT {is_settled} THEN 'pollers' END,
                    s.id, CASE WHEN s.id IS NOT NULL AND {is_readable} THEN {} END, count(*)
             FROM {from} LEFT JOIN unnest($1::text[]) s (id) ON s.id = format('%s', {id})
             WHERE {condition} GROUP BY 1, 2, 3",
            text(key)
        );
        let skipped_ids = Vec::from_iter(table.skipped.ids());
        let groups = client.query(&sql, &[&skipped_ids]).await;
        for group in groups.map_err(selection_error)? {
            let id: Option<&str> = group.get(1);
            let reason = match id.and_then(|id| table.skipped.reason(id.as_bytes(), group.get(2))) {
                _ if group.get::<_, Option<&str>>(0) == Some("delayed") => Some("delayed"),
                Some(SkipReason::DeadLetter) => Some("dead_letter"),
                Some(SkipReason::Parked) => Some("parked"),
                Some(SkipReason::Operator) => Some("skipped"),
                None => group.get(0),
            };
            let count = match reason {
                None => &mut self.events,
                Some(reason) => self.omitted.entry(reason.to_owned()).or_default(),
            };
            *count += group.get::<_, i64>(3).unsigned_abs();
        }
        Ok(())
    }

    /// Returns the number of omitted rows for every reason.
    pub(crate) fn omitted_json(&self) -> Value {
        REASONS
            .iter()
            .map(|(key, _)| (*key, self.omitted.get(*key).copied().unwrap_or(0)))
            .collect()
    }

    /// Returns one line of output for each reason for which rows were omitted.
    pub(crate) fn omitted_lines(&self) -> String {
        let line = |(key, why): &(&str, &str)| {
            Some(format!("omitted {}: {why}\n", self.omitted.get(*key)?))
        };
        REASONS.iter().filter_map(line).collect()
    }
}
