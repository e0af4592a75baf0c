//! The events that have no record on purpose, because an operator skipped them or they are quarantined.

use std::collections::HashMap;

use tokio_postgres::GenericClient;

use crate::config::TableConfig;
use crate::core::convert::Format;
use crate::error::Result;
use crate::postgres::sql_error;
use crate::state::{audit, quarantine};

/// The key of a skipped event is recorded for display, so only this many bytes are reliable.
const RELIABLE_KEY_BYTES: usize = 64;

/// Why an event is not published. If several reasons apply, the first one counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SkipReason {
    DeadLetter,
    Parked,
    Operator,
}

struct SkippedEvent {
    /// `None` if the key is NULL or was not recorded as its column has it.
    key: Option<Vec<u8>>,
    reason: SkipReason,
}

/// The skipped and quarantined events of one table, by id. Ids can repeat in different keys.
#[derive(Default)]
pub(crate) struct SkippedEvents(HashMap<String, Vec<SkippedEvent>>);

impl SkippedEvents {
    pub(crate) async fn read(
        client: &impl GenericClient,
        slot: &str,
        table: &TableConfig,
        oid: u32,
    ) -> Result<Self> {
        let mut sql = audit::SKIPPED_EVENTS.to_owned();
        if quarantine::table_exists(client).await? {
            sql = format!("{sql} UNION ALL {}", quarantine::events_sql(oid));
        }
        let rows = client.query(&sql, &[&slot, &table.name()]).await;
        let rows =
            rows.map_err(|e| sql_error("could not read the skipped and quarantined events", e))?;
        let mut events = SkippedEvents::default();
        for row in rows {
            let Some(id) = row.get(0) else { continue };
            let reason = match row.get(1) {
                "parked" => SkipReason::Parked,
                "dead_letter" => SkipReason::DeadLetter,
                _ => SkipReason::Operator,
            };
            let is_text_key = table.key_form == Format::Text && table.key_schema.is_none();
            let is_column_text = reason != SkipReason::Operator || is_text_key;
            let key = row.get::<_, Option<Vec<u8>>>(2).filter(|_| is_column_text);
            let event = SkippedEvent { key, reason };
            events.0.entry(id).or_default().push(event);
        }
        Ok(events)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = &String> {
        self.0.keys()
    }

    /// Makes every event match by its id alone.
    pub(super) fn forget_keys(&mut self) {
        for event in self.0.values_mut().flatten() {
            event.key = None;
        }
    }

    /// Returns why the event with this id and key is not published. If `key` is `None`, any key matches.
    pub(crate) fn reason(&self, id: &[u8], key: Option<&[u8]>) -> Option<SkipReason> {
        if self.0.is_empty() {
            return None;
        }
        let events = self.0.get(&*String::from_utf8_lossy(id))?.iter();
        let matching = events.filter(|event| key.is_none_or(|key| event.might_have_key(key)));
        matching.map(|event| event.reason).min()
    }
}

impl SkippedEvent {
    fn might_have_key(&self, key: &[u8]) -> bool {
        let Some(recorded) = &self.key else {
            return true;
        };
        if self.reason != SkipReason::Operator {
            return recorded == key;
        }
        // The audit record can have the key of the Kafka record, in which a `bytea` is not in hex.
        let prefix = recorded.iter().take(RELIABLE_KEY_BYTES);
        key.starts_with(br"\x") || prefix.eq(key.iter().take(RELIABLE_KEY_BYTES))
    }
}
