//! Follows the tables that match a pattern, as `init` adds them and their owners drop them.
//!
//! A session's tables are fixed. After an addition it has been ignoring the new table's events, so it
//! ends without moving the position, and the next session reads them again. After a drop it
//! continues, because the slot decodes earlier WAL with the catalogs of that time.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::Descriptor;
use crate::state::{position, quarantine, tables};
use crate::worker::position_writer::{AdvanceError, PositionStore, WriterEvent, is_busy};

const TABLES_CHANGED: &str = "tables_changed";

/// Returns whether the error only asks for a session with the current tables.
pub(crate) fn is_table_change(error: &Error) -> bool {
    error.detail[TABLES_CHANGED] == true
}

fn table_change(what: String) -> Error {
    Error::transient(what).with_detail(json!({ TABLES_CHANGED: true }))
}

pub(super) struct MatchedTables {
    config: Config,
    dropped: BTreeMap<String, Dropped>,
}

struct Dropped {
    oid: u32,
    /// An LSN after the commit of the drop, and so after that of every event of the table.
    end: Option<Lsn>,
}

impl MatchedTables {
    pub(super) fn new(config: &Config) -> Self {
        let mut matched = MatchedTables {
            config: config.clone(),
            dropped: BTreeMap::new(),
        };
        for dropped in &config.matches.dropped {
            matched.note_drop(dropped.table.name(), dropped.oid);
        }
        matched
    }

    fn note_drop(&mut self, table: String, oid: u32) {
        tracing::info!(
            table,
            "an outbox table was dropped; the events that were committed to it are still published"
        );
        self.dropped.insert(table, Dropped { oid, end: None });
    }

    pub(super) fn has_dropped(&self) -> bool {
        !self.dropped.is_empty()
    }

    /// Returns whether a dropped table waits for the position to move, which it otherwise does not
    /// on an idle server.
    pub(super) fn awaits(&self, position: Lsn) -> bool {
        let mut ends = self.dropped.values().filter_map(|dropped| dropped.end);
        ends.any(|end| position < end)
    }

    /// Returns the entries that the dropped tables have in the current publication definition.
    pub(super) fn absent(&self) -> Value {
        Value::from_iter(self.dropped.keys().map(|name| (name.clone(), Value::Null)))
    }
}

/// The matched tables that differ between the recorded and the current definition.
pub(super) struct TableChanges {
    /// The tables to leave out when the definitions are compared.
    pub names: BTreeSet<String>,
    /// Why the session must end, if it must.
    pub restart: Option<Error>,
}

impl PositionStore {
    /// Finds the matched tables that were added, dropped or renamed, and notes the dropped ones.
    pub(super) async fn table_changes(
        &mut self,
        now: &Descriptor,
    ) -> Result<TableChanges, AdvanceError> {
        let config = &self.matched.config;
        let is_added =
            |name: &&String| !now.tables.contains_key(*name) && config.pattern_for(name).is_some();
        let added = Vec::from_iter(self.accepted.tables.keys().filter(is_added).cloned());
        let absent: Vec<(u32, String)> = config
            .tables
            .iter()
            .filter(|table| table.pattern.is_some())
            .map(|table| table.name())
            .filter(|name| now.table(name).is_none() && !self.matched.dropped.contains_key(name))
            .filter_map(|name| Some((self.accepted.table(&name)?.oid, name)))
            .collect();
        let mut renamed = Vec::new();
        if !absent.is_empty() {
            let oids = Vec::from_iter(absent.iter().map(|(oid, _)| *oid));
            let sql = "SELECT ARRAY(SELECT oid FROM pg_class WHERE oid = ANY ($1::oid[]))";
            let found = self
                .query_in_time(self.sql.client.query_one(sql, &[&oids]))
                .await?;
            let existing: Vec<u32> = found.get(0);
            for (oid, name) in absent {
                if existing.contains(&oid) {
                    renamed.push(name);
                } else {
                    self.matched.note_drop(name, oid);
                }
            }
        }
        // The startup check of the next session handles a renamed table.
        let restart = [("added", &added), ("renamed", &renamed)]
            .into_iter()
            .find(|(_, names)| !names.is_empty())
            .map(|(how, names)| format!("outbox tables were {how} ({})", tables::list(names)));
        // A table that has taken the name of a dropped one is compared, and found to be a swap.
        let dropped = self.matched.dropped.keys();
        let dropped = dropped.filter(|name| now.table(name).is_none()).cloned();
        Ok(TableChanges {
            names: dropped.chain(added).chain(renamed).collect(),
            restart: restart.map(table_change),
        })
    }

    /// Fails if the position row has a table that this session does not know.
    pub(super) async fn check_known_tables(&self) -> Result<WriterEvent> {
        let names = std::iter::zip(&self.schemas, &self.tables);
        let known = Vec::from_iter(names.map(|(schema, table)| format!("{schema}.{table}")));
        let others = position::other_tables(&self.sql.client, &self.slot, &known);
        let others = self.in_time(others).await??;
        if others.is_empty() {
            return Ok(WriterEvent::TablesKnown);
        }
        let what = format!("outbox tables were added ({})", tables::list(&others));
        Err(table_change(what))
    }

    /// Removes from the position row the dropped tables that have no event left, in the slot or
    /// parked. Returns whether there were any.
    pub(super) async fn forget_dropped(&mut self) -> Result<bool> {
        match self.try_forget().await {
            Err(AdvanceError::Sql(e)) if is_busy(&e) => Ok(false),
            done => done.map_err(|e| e.during("could not forget a dropped outbox table")),
        }
    }

    async fn try_forget(&mut self) -> Result<bool, AdvanceError> {
        let client = &self.sql.client;
        if self
            .matched
            .dropped
            .values()
            .any(|table| table.end.is_none())
        {
            let sql = "SELECT pg_current_wal_insert_lsn()";
            let end: Lsn = self.query_in_time(client.query_one(sql, &[])).await?.get(0);
            for dropped in self.matched.dropped.values_mut() {
                dropped.end.get_or_insert(end);
            }
        }
        let mut parked = Vec::new();
        if self.has_quarantine {
            parked = self
                .query_in_time(quarantine::parked_tables(client, &self.slot))
                .await?;
        }
        let done = self.matched.dropped.iter().filter(|(_, dropped)| {
            dropped.end.is_some_and(|end| end <= self.confirmed) && !parked.contains(&dropped.oid)
        });
        let done = Vec::from_iter(done.map(|(name, _)| name.clone()));
        if done.is_empty() {
            return Ok(false);
        }
        let forget = position::forget_tables(client, &self.slot, self.epoch, &done);
        if !self.query_in_time(forget).await? {
            return Ok(false); // the next check finds the new epoch
        }
        for table in &done {
            tracing::info!(
                table,
                "forgot a dropped outbox table, of which no event is left to publish"
            );
            self.matched.dropped.remove(table);
        }
        let names = std::iter::zip(&self.schemas, &self.tables);
        let kept = names.filter(|(schema, table)| !done.contains(&format!("{schema}.{table}")));
        let kept: (Vec<String>, Vec<String>) = kept
            .map(|(schema, table)| (schema.clone(), table.clone()))
            .unzip();
        (self.schemas, self.tables) = kept;
        Ok(true)
    }
}
