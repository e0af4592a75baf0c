//! Counts the selected rows that `backfill` publishes, and those that it omits because the stream did not publish them either.

use std::collections::BTreeMap;

use serde_json::Value;
use tokio_postgres::Client;

use crate::error::Result;
use crate::state::{audit, quarantine};
use crate::stored::rows::StoredTable;
use crate::stored::selection::selection_error;

/// The JSON key and the description of each reason to omit a row. The first two keys are values of `set_aside.way`.
const REASONS: [(&str, &str); 6] = [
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
        slot: &str,
        table: &StoredTable,
        condition: &str,
    ) -> Result<()> {
        let StoredTable {
            id, key, from, oid, ..
        } = table;
        let mut recorded = audit::SKIPPED_WITH_REASON.to_owned();
        if quarantine::table_exists(client).await? {
            recorded = format!(
                "{recorded} UNION ALL {}",
                quarantine::ids_with_disposition(*oid)
            );
        }
        let is_settled = table
            .owner_column
            .as_ref()
            .map_or("true".to_owned(), |column| column.is_settled());
        let is_readable = table.without_unconvertible("true");
        let sql = format!(
            "SELECT CASE WHEN o.reason IS NOT NULL THEN o.reason
                         WHEN {id} IS NULL OR {key} IS NULL THEN 'no_id_or_key'
                         WHEN NOT ({is_readable}) THEN 'not_utf8'
                         WHEN NOT {is_settled} THEN 'pollers' END, count(*)
             FROM {from} LEFT JOIN (SELECT id, min(reason) FROM ({recorded}) a (id, reason) GROUP BY id) o (id, reason)
               ON o.id = format('%s', {id})
             WHERE {condition} GROUP BY 1"
        );
        let groups = client
            .query(&sql, &[&slot, &table.name])
            .await
            .map_err(selection_error)?;
        for group in groups {
            let count = match group.get(0) {
                None => &mut self.events,
                Some(reason) => self.omitted.entry(reason).or_default(),
            };
            *count += group.get::<_, i64>(1).unsigned_abs();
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
