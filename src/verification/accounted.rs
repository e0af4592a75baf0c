//! The events that have no record on purpose, because they were skipped or quarantined.

use std::collections::HashMap;

use tokio_postgres::Client;

use super::verdict::Verdict;
use crate::core::convert::Format;
use crate::error::Result;
use crate::postgres::sql_error;
use crate::state::{audit, quarantine};
use crate::stored::rows::StoredTable;

struct AccountedEvent {
    /// `None` if the key is NULL or was not recorded as its column has it.
    key: Option<Vec<u8>>,
    verdict: Verdict,
}

/// The skipped and quarantined events of one table, by id. Ids can repeat in different keys.
#[derive(Default)]
pub(super) struct AccountedEvents(HashMap<Vec<u8>, Vec<AccountedEvent>>);

/// The key of a skipped event is recorded for display, so only this many bytes are reliable.
const RELIABLE_KEY_BYTES: usize = 64;

impl AccountedEvents {
    pub(super) async fn read(
        client: &Client,
        slot: &str,
        table: &StoredTable,
        key_format: Format,
    ) -> Result<Self> {
        let mut sql = audit::SKIPPED_EVENTS.to_owned();
        if quarantine::table_exists(client).await? {
            sql = format!("{sql} UNION ALL {}", quarantine::events_sql(table.oid));
        }
        let rows = client.query(&sql, &[&slot, &table.name]).await;
        let rows =
            rows.map_err(|e| sql_error("could not read the skipped and quarantined events", e))?;
        let mut events = AccountedEvents::default();
        for row in rows {
            let verdict = match row.get(1) {
                "parked" => Verdict::Parked,
                "dead_letter" => Verdict::DeadLetter,
                _ => Verdict::Skipped,
            };
            let is_column_text = verdict != Verdict::Skipped || key_format == Format::Text;
            let key = row.get::<_, Option<Vec<u8>>>(2).filter(|_| is_column_text);
            let id = row.get::<_, String>(0).into_bytes();
            events
                .0
                .entry(id)
                .or_default()
                .push(AccountedEvent { key, verdict });
        }
        Ok(events)
    }

    /// Returns the verdict of the event with this id. If its key is `None`, any key matches.
    pub(super) fn get(&self, id: &[u8], key: Option<&[u8]>) -> Option<Verdict> {
        let has_key = |event: &&AccountedEvent| {
            event.key.as_ref().zip(key).is_none_or(|(recorded, key)| {
                recorded
                    .iter()
                    .take(RELIABLE_KEY_BYTES)
                    .eq(key.iter().take(RELIABLE_KEY_BYTES))
            })
        };
        Some(self.0.get(id)?.iter().find(has_key)?.verdict)
    }
}
