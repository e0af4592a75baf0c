//! Finds stored values that cannot be converted to UTF-8, in a database with another encoding. One
//! such value would abort the read of a whole table, so they are found before anything is
//! published.

use std::pin::pin;

use postgres_protocol::escape::escape_identifier;
use serde_json::json;

use crate::config::Config;
use crate::core::pgoutput::Column;
use crate::core::pgoutput::texts::{display, marked};
use crate::core::quote;
use crate::error::{Error, Refusal, Result};
use crate::outbox::digest::{Digest, digest_of};
use crate::outbox::reading::{disable_timeouts, next, text, unreadable};
use crate::outbox::rows::StoredTable;
use crate::postgres;
use crate::postgres::encoding::{AS_STORED_SQL, Utf8Converter};
use crate::state::standing::Standing;

/// An event that is unpublishable because one of its columns cannot be converted to UTF-8.
pub(crate) struct UnconvertibleEvent {
    pub id: String,
    /// Whether `id` is the text of the column, and not a name for other bytes.
    is_id_exact: bool,
    pub digest: Digest,
    pub key: String,
    column: String,
}

impl UnconvertibleEvent {
    /// Returns why the event is skipped or quarantined, if SQL cannot tell because of its id.
    pub(crate) fn withheld(&self, table: &StoredTable) -> Option<Standing> {
        (table.standings.withheld(&self.id, None)).filter(|_| !self.is_id_exact)
    }

    pub(crate) fn refusal(&self, table: &str) -> Error {
        let UnconvertibleEvent {
            id, key, column, ..
        } = self;
        let text = format!(
            "event {} of table {} (key {}) cannot be published: column {column:?} contains bytes that cannot be converted to UTF-8",
            quote::value(id),
            quote::text(table),
            quote::value(key)
        );
        Error::refusal(Refusal::Poison, text).with_detail(json!({ "event_id": id, "table": table }))
    }
}

impl StoredTable {
    /// Returns the events, among the rows that match `condition`, that cannot be converted to
    /// UTF-8.
    pub(crate) async fn find_unconvertible(
        &self,
        config: &Config,
        encoding: &Utf8Converter,
        condition: &str,
    ) -> Result<Vec<UnconvertibleEvent>> {
        let mut sql = postgres::connect(&config.postgres).await?;
        let transaction = sql.client.transaction().await.map_err(unreadable)?;
        disable_timeouts(&transaction).await?;
        // The statement is UTF-8, so it has to be parsed while the server still converts what it receives.
        let digest = format!(", {}", self.standings.event.digest());
        let portal = transaction
            .bind(self.select_with(&digest, condition).as_str(), &[])
            .await
            .map_err(unreadable)?;
        transaction
            .batch_execute(AS_STORED_SQL)
            .await
            .map_err(unreadable)?;
        postgres::use_walsender_search_path(&transaction, true)
            .await
            .map_err(unreadable)?;
        let mut rows = pin!(
            transaction
                .query_portal_raw(&portal, 0)
                .await
                .map_err(unreadable)?
        );
        let mut events = Vec::new();
        while let Some(row) = next(&mut rows).await? {
            for (at, column) in self.columns.iter().enumerate() {
                let Some(value) = row
                    .get::<_, Option<&[u8]>>(at)
                    .filter(|value| !value.is_ascii())
                else {
                    continue;
                };
                if encoding.text(value).await?.is_none() {
                    let stored_id = self.id_of(&row).unwrap_or_default();
                    let id = display_name(encoding, stored_id).await?;
                    let key = display_name(encoding, self.key_of(&row).unwrap_or_default()).await?;
                    events.push(UnconvertibleEvent {
                        is_id_exact: id.as_bytes() == stored_id,
                        id,
                        digest: digest_of(&row, self.columns.len()),
                        key,
                        column: column.name.clone(),
                    });
                    break;
                }
            }
        }
        Ok(events)
    }

    /// Works like [`StoredTable::select_with`], but includes the rows that cannot be converted to UTF-8,
    /// with their values in the database's encoding. A boolean column before `more` marks those rows.
    pub(crate) fn select_with_unconvertible(&self, more: &str, condition: &str) -> String {
        if self.unconvertible.is_empty() {
            return self.select_with(&format!(", false{more}"), condition);
        }
        let is_unconvertible = format!("NOT ({})", self.without_unconvertible("true"));
        let value = |column: &Column| {
            let value = format!("r.{}", escape_identifier(&column.name));
            format!(
                "CASE WHEN NOT {is_unconvertible} THEN {} WHEN {value} IS DISTINCT FROM NULL
                   THEN convert_to(format('%s', {value}), getdatabaseencoding()) END, ",
                text(&value)
            )
        };
        let columns = self.columns.iter().map(value).collect::<String>();
        self.in_order(&format!("{columns}{is_unconvertible}{more}"), condition)
    }

    /// Excludes an event from later reads of the table.
    pub(crate) fn exclude(&mut self, event: UnconvertibleEvent) {
        self.unconvertible.push(event.digest);
    }
}

/// Returns a stored key or id as the worker shows it, so that `skip` and `parked` name the same event.
async fn display_name(encoding: &Utf8Converter, stored: &[u8]) -> Result<String> {
    Ok(encoding
        .text(stored)
        .await?
        .unwrap_or_else(|| display(&marked(stored)).into_owned()))
}
