//! Compares the session's tables with the recorded publication definition, and follows the tables
//! that match a pattern, as `init` adds them and their owners drop them.
//!
//! A session's tables are fixed. After an addition it has been ignoring the new table's events, so it
//! ends without moving the position, and the next session reads them again. After a drop it
//! continues, because the slot decodes earlier WAL with the catalogs of that time.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;
use tokio_postgres::types::ToSql;

use super::connection::{Connection, Operation};
use super::partitions::SessionPartitions;
use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Cause, Error, Result};
use crate::postgres::catalog::descriptor::{Descriptor, DescriptorDiff, table_parameters};
use crate::postgres::catalog::updates::examine_missing_tables;
use crate::state::slot::diagnosis::StartProblem;
use crate::state::slot::position;
use crate::state::tables;
use crate::state::undelivered::quarantine;

/// Returns whether the error only asks for a session with the current tables.
pub(crate) fn is_table_change(error: &Error) -> bool {
    error.typed_cause() == Some(&Cause::TablesChanged)
}

/// Fails with such an error unless `names` is empty.
fn require_none(how: &str, names: &[String]) -> Result<()> {
    if names.is_empty() {
        return Ok(());
    }
    let what = format!("outbox tables were {how} ({})", tables::list(names));
    Err(Error::transient(what).with_cause(Cause::TablesChanged))
}

pub(super) struct SessionTables {
    /// The configuration, whose tables include the dropped ones until they are forgotten.
    config: Config,
    pub publication: String,
    /// The [`table_parameters`] of those tables.
    schemas: Vec<String>,
    tables: Vec<String>,
    dropped: BTreeMap<String, Dropped>,
    pub partitions: SessionPartitions,
}

struct Dropped {
    oid: u32,
    /// An LSN after the commit of the drop, and so after that of every event of the table.
    end: Option<Lsn>,
}

impl Dropped {
    fn log(table: String, oid: u32) -> (String, Self) {
        tracing::info!(
            table,
            "an outbox table was dropped; the events that were committed to it are still published"
        );
        (table, Dropped { oid, end: None })
    }
}

impl SessionTables {
    pub(super) fn new(config: &Config) -> Self {
        let mut config = config.clone();
        let dropped = BTreeMap::from_iter(config.matches.dropped.drain(..).map(|dropped| {
            let name = dropped.table.name();
            config.tables.push(dropped.table);
            Dropped::log(name, dropped.oid)
        }));
        let (schemas, tables) = table_parameters(&config.tables);
        SessionTables {
            publication: config.postgres.publication.clone(),
            config,
            schemas,
            tables,
            dropped,
            partitions: SessionPartitions::default(),
        }
    }

    /// Returns `$1` to `$3` of the statements that describe the publication.
    pub(super) fn params(&self) -> Vec<&(dyn ToSql + Sync)> {
        vec![&self.publication, &self.schemas, &self.tables]
    }

    /// Returns whether a dropped table or partition waits for the position to move, which it otherwise does not
    /// on an idle server.
    pub(super) fn awaits(&self, position: Lsn) -> bool {
        self.partitions.awaits(position)
            || (self.dropped.values()).any(|table| Some(position) < table.end)
    }

    /// Returns the entries that the dropped tables have in the current publication definition.
    pub(super) fn absent(&self) -> Value {
        Value::from_iter(self.dropped.keys().map(|name| (name.clone(), Value::Null)))
    }

    /// Fails if the publication has changed, or if matched tables were added or renamed. Notes the
    /// dropped ones, and records new table partitions.
    pub(super) async fn compare(
        &mut self,
        db: Operation<'_>,
        accepted: Descriptor,
        now: Descriptor,
    ) -> Result<()> {
        let now = now.with_quoted_names(&self.config.tables);
        let now = db
            .run(examine_missing_tables(db.client, &self.config, now))
            .await?;
        let is_added = |name: &&String| {
            !now.tables.contains_key(*name) && self.config.pattern_for(name).is_some()
        };
        let added = Vec::from_iter(accepted.tables.keys().filter(is_added).cloned());
        let (oids, absent): (Vec<u32>, Vec<String>) = (self.config.tables.iter())
            .filter(|table| table.pattern.is_some())
            .map(|table| table.name())
            .filter(|name| now.table(name).is_none() && !self.dropped.contains_key(name))
            .filter_map(|name| Some((accepted.table(&name)?.oid, name)))
            .unzip();
        let mut renamed = Vec::new();
        if !absent.is_empty() {
            let sql = "SELECT ARRAY(SELECT oid FROM pg_class WHERE oid = ANY ($1::oid[]))";
            let existing: Vec<u32> = db.one(sql, &[&oids]).await?;
            for (name, oid) in absent.into_iter().zip(oids) {
                if existing.contains(&oid) {
                    renamed.push(name);
                } else {
                    self.dropped.extend([Dropped::log(name, oid)]);
                }
            }
        }
        // A table that has taken the name of a dropped one is compared, and found to be a swap.
        let dropped = self.dropped.keys().filter(|name| now.table(name).is_none());
        let changed = BTreeSet::from_iter(dropped.chain(&added).chain(&renamed).cloned());
        let [accepted, now] = [accepted, now].map(|all| all.without(|name| changed.contains(name)));
        match accepted.difference(&now, &self.publication) {
            DescriptorDiff::None => {} // a table was dropped, or the change was recorded between the two queries
            DescriptorDiff::Changed(what) => {
                return Err(StartProblem::publication_changed(what).error());
            }
            DescriptorDiff::NewPartitions(leaves) => {
                db.run(position::accept_leaves(db.client, &self.config, &leaves))
                    .await?
            }
        }
        require_none("added", &added)?;
        require_none("renamed", &renamed) // the startup check of the next session handles these
    }

    /// Fails if the position row has a table that this session does not know.
    pub(super) async fn check_known(&self, connection: &Connection) -> Result<()> {
        let known = Vec::from_iter(self.config.tables.iter().map(|table| table.name()));
        let others = position::other_tables(connection.client(), &connection.slot, &known);
        require_none("added", &connection.in_time(others).await??)
    }

    /// Removes from the position row the dropped tables that have no event left, in the slot or
    /// parked. Returns whether there were any. It also keeps the list of partitions current.
    pub(super) async fn forget_dropped(
        &mut self,
        db: Operation<'_>,
        epoch: i64,
        confirmed: Lsn,
    ) -> Result<bool> {
        (self.partitions.refresh(db, &self.config, epoch, confirmed)).await?;
        if self.dropped.values().any(|table| table.end.is_none()) {
            let end = db.one("SELECT pg_current_wal_insert_lsn()", &[]).await?;
            for table in self.dropped.values_mut() {
                table.end.get_or_insert(end);
            }
        }
        let mut parked = Vec::new();
        if !self.dropped.is_empty() {
            parked = db
                .run(quarantine::parked_tables(db.client, db.slot))
                .await?;
        }
        let done = (self.dropped.iter()).filter(|(_, table)| {
            table.end.is_some_and(|end| end <= confirmed) && !parked.contains(&table.oid)
        });
        let done = Vec::from_iter(done.map(|(name, _)| name.clone()));
        // If the epoch has changed, the next check finds that.
        if done.is_empty()
            || !db
                .run(position::forget_tables(db.client, db.slot, epoch, &done))
                .await?
        {
            return Ok(false);
        }
        for table in &done {
            tracing::info!(
                table,
                "forgot a dropped outbox table, of which no event is left to publish"
            );
            self.dropped.remove(table);
        }
        self.config
            .tables
            .retain(|table| !done.contains(&table.name()));
        (self.schemas, self.tables) = table_parameters(&self.config.tables);
        Ok(true)
    }
}
