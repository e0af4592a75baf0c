//! The changes of topic, of format and of Kafka cluster that `init` has accepted, and which rows precede them.
//!
//! An audit record has the `topic` setting of each `[[outbox]]` entry, called its route. A running
//! worker keeps its old route after `init`, so a change takes effect only when a worker starts with
//! the new one. That worker stores the transaction that last moved the position in table
//! `outbox_tailer.destination_start`: earlier workers have confirmed only rows of older transactions.
//!
//! The same holds for an entry's format: the settings by which the record of a row is recognized.
//!
//! A map of topics that only gains values which were unpublishable has moved no event, so it is no
//! change. `init` still stores it, to recognize a later edit of the new entries.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio_postgres::types::Json;

use super::row::PositionRow;
use crate::config::{Config, TableConfig};
use crate::core::Step;
use crate::core::quote::Command;
use crate::core::record_settings::{Identity, RecordSettings};
use crate::core::{Diagnostic, quote};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::catalog::descriptor::Rename;
use crate::postgres::xid::{FullXid, full_xid};
use crate::state::audit::{
    self, AcceptedChange, AuditAction, Destinations, READ, actions_sql, last_sql,
};
use crate::state::dating;

const TRACK_STARTS: &str = "read or record the topic settings that workers have used";

/// A part of an `[[outbox]]` entry whose changes are recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Setting {
    Route,
    Format,
}

impl Setting {
    const ALL: [Self; 2] = [Setting::Route, Setting::Format];

    /// Returns the name of a table's entry, and the value that is recorded for it, whose text must not change.
    fn of(self, table: &TableConfig) -> (String, String) {
        let value = match self {
            Setting::Route => table.topic.route(),
            Setting::Format => {
                let Identity {
                    key,
                    key_format,
                    id_header,
                    header_format,
                } = RecordSettings::of(table).identity;
                json!([key_format, header_format, id_header, key.0]).to_string()
            }
        };
        (table.entry(), value)
    }

    fn configured(self, config: &Config) -> BTreeMap<String, String> {
        config.entries().map(|table| self.of(table)).collect()
    }
}

/// The transaction ids below which confirmed rows were published elsewhere, or in another format.
#[derive(Debug, Default)]
pub(crate) struct EarlierDestinations {
    by_entry: BTreeMap<(Setting, String), i64>,
    pub cluster_before: Option<i64>,
    /// The next transaction id when a worker first used the accepted route and format, by entry.
    switched_at: BTreeMap<String, FullXid>,
}

impl EarlierDestinations {
    pub(crate) fn topic_before(&self, table: &TableConfig) -> Option<i64> {
        self.by_entry.get(&(Setting::Route, table.entry())).copied()
    }

    pub(crate) fn format_before(&self, table: &TableConfig) -> Option<i64> {
        self.by_entry
            .get(&(Setting::Format, table.entry()))
            .copied()
    }

    /// Returns the transaction id from which the worker's passes have used the table's new topic or format.
    pub(crate) fn switched_at(&self, table: &TableConfig) -> Option<FullXid> {
        self.switched_at.get(&table.entry()).copied()
    }
}

impl Destinations {
    /// Reads the newest record of a slot. It is empty if only earlier releases have run `init`.
    pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Self> {
        let columns = format!("detail, {} IS NOT NULL", dating::exact("a"));
        let sql = last_sql(&columns, "action = 'destinations'");
        let found: Option<(Json<Self>, bool)> = client.optional(READ, &sql, &[&slot]).await?;
        Ok(match found {
            Some((Json(recorded), true)) => recorded,
            // The record was copied from another server, whose transaction ids mean nothing here.
            Some((
                Json(Self {
                    routes, formats, ..
                }),
                false,
            )) => Self {
                routes,
                formats,
                ..Self::default()
            },
            None => Self::default(),
        })
    }

    /// Returns the destinations of a stream that begins with this configuration.
    pub(crate) fn initial(config: &Config) -> Self {
        Self {
            routes: Setting::Route.configured(config),
            formats: Setting::Format.configured(config),
            ..Self::default()
        }
    }

    /// Returns the accepted values of a setting and their last changes, by entry.
    fn of(
        &self,
        setting: Setting,
    ) -> (&BTreeMap<String, String>, &BTreeMap<String, AcceptedChange>) {
        match setting {
            Setting::Route => (&self.routes, &self.changes),
            Setting::Format => (&self.formats, &self.format_changes),
        }
    }

    /// Returns the value of a setting for each entry. A route that keeps the accepted one counts as that one.
    fn in_use(&self, setting: Setting, config: &Config) -> BTreeMap<String, String> {
        let value = |table: &TableConfig| match (setting, self.has_route(table)) {
            (Setting::Route, Some(true)) => (table.entry(), self.routes[&table.entry()].clone()),
            _ => setting.of(table),
        };
        config.entries().map(value).collect()
    }

    /// Returns the entries that have another format than the accepted one.
    pub(crate) fn reformatted<'a>(&self, config: &'a Config) -> Vec<&'a TableConfig> {
        let is_changed = |table: &&TableConfig| {
            let (entry, format) = Setting::Format.of(table);
            self.formats.get(&entry).is_some_and(|it| *it != format)
        };
        config.entries().filter(is_changed).collect()
    }

    /// Returns whether a table's route is the accepted one, or `None` if its entry has none.
    pub(crate) fn has_route(&self, table: &TableConfig) -> Option<bool> {
        let accepted = self.routes.get(&table.entry())?;
        Some(table.topic.keeps_route(accepted))
    }

    /// Returns the entries whose route is not the accepted one.
    pub(crate) async fn changed<'a>(
        &self,
        client: &impl Query,
        config: &'a Config,
        row: &PositionRow,
    ) -> Result<Vec<&'a TableConfig>> {
        if self.routes.is_empty() {
            return changed_without_record(client, config, row).await;
        }
        let is_changed = |table: &&TableConfig| self.has_route(table) == Some(false);
        Ok(config.entries().filter(is_changed).collect())
    }

    /// Returns the destinations with the configured formats and routes. The routes of `changed` are new.
    pub(crate) async fn with_routes(
        &self,
        client: &impl Query,
        config: &Config,
        row: &PositionRow,
        changed: &[&TableConfig],
    ) -> Result<Self> {
        let xid = widen_or_next(client, None).await?;
        let changes_after = |setting, changed: &[&TableConfig]| {
            let (accepted, changes) = self.of(setting);
            let mut changes = changes.clone();
            changes.retain(|entry, _| config.entries().any(|table| table.entry() == *entry));
            for entry in changed.iter().map(|table| table.entry()) {
                let earlier = accepted.get(&entry).cloned();
                let change = changes.entry(entry).or_default();
                change.earlier.extend(earlier);
                change.xid = xid;
                change.instance.clone_from(&row.instance);
            }
            changes
        };
        Ok(Self {
            changes: changes_after(Setting::Route, changed),
            format_changes: changes_after(Setting::Format, &self.reformatted(config)),
            cluster_since_xid: self.cluster_since_xid,
            ..Self::initial(config)
        })
    }

    /// Returns the destinations after a change of cluster, during which no worker may run.
    pub(crate) async fn with_other_cluster(
        self,
        client: &impl Query,
        row: &PositionRow,
    ) -> Result<Self> {
        Ok(Self {
            cluster_since_xid: Some(widen_or_next(client, row.written_by.as_deref()).await?),
            ..self
        })
    }

    /// Copies the start of each accepted route to the map that extends it, which is about to be recorded.
    /// Otherwise, the last change of topic would seem to take effect only with the next worker.
    pub(crate) async fn copy_starts(&self, client: &impl Query, config: &Config) -> Result<()> {
        let configured = Setting::Route.configured(config);
        let mut extended = self.in_use(Setting::Route, config);
        extended.retain(|entry, accepted| *accepted != configured[entry]);
        if extended.is_empty() {
            return Ok(());
        }
        let slot = &config.postgres.slot;
        let starts = read_starts(client, slot).await?;
        for (entry, accepted) in &extended {
            if let Some(&start) = starts.get(&setting_hash(entry, accepted)) {
                let hash = setting_hash(entry, &configured[entry]);
                store_start(client, slot, &[&hash], start).await?;
            }
        }
        Ok(())
    }

    /// Writes the audit record, and deletes the starts of other routes and formats.
    pub(crate) async fn record(&self, client: &impl Query, slot: &str) -> Result<()> {
        audit::record(client, slot, self).await?;
        delete_starts_except(client, slot, &self.setting_hashes()).await
    }

    fn setting_hashes(&self) -> BTreeSet<String> {
        let name = |(entry, route): (&String, &String)| setting_hash(entry, route);
        self.routes.iter().chain(&self.formats).map(name).collect()
    }

    /// Returns which rows were published otherwise. A route or a format that is not accepted explains nothing.
    pub(crate) async fn earlier(
        &self,
        client: &impl Query,
        config: &Config,
        row: &PositionRow,
    ) -> Result<EarlierDestinations> {
        let mut earlier = EarlierDestinations {
            cluster_before: self.cluster_since_xid,
            ..EarlierDestinations::default()
        };
        if self.changes.is_empty() && self.format_changes.is_empty() {
            return Ok(earlier);
        }
        let starts = read_starts(client, &config.postgres.slot).await?;
        for setting in Setting::ALL {
            let (accepted, changes) = self.of(setting);
            for (entry, value) in self.in_use(setting, config) {
                let is_accepted = accepted.get(&entry) == Some(&value);
                let Some(change) = changes.get(&entry).filter(|_| is_accepted) else {
                    continue;
                };
                let before = match starts.get(&setting_hash(&entry, &value)) {
                    Some(&(before, switched_at)) => {
                        let latest = earlier.switched_at.entry(entry.clone()).or_default();
                        *latest = FullXid(switched_at).max(*latest);
                        before
                    }
                    None if row.instance.is_some() && row.instance == change.instance => i64::MAX,
                    // The new session might be that of a release which stores no start.
                    None => change.xid,
                };
                earlier.by_entry.insert((setting, entry), before);
            }
        }
        Ok(earlier)
    }
}

/// Infers the changed entries from the topics whose partition counts workers have recorded.
async fn changed_without_record<'a>(
    client: &impl Query,
    config: &'a Config,
    row: &PositionRow,
) -> Result<Vec<&'a TableConfig>> {
    let named = config.topics();
    let is_abandoned = |topic: &String| {
        !named.contains(topic)
            && !config
                .entries()
                .any(|table| table.topic.may_route_to(topic))
    };
    if !row.partitions.keys().any(is_abandoned) {
        return Ok(Vec::new());
    }
    let is_new = |table: &&TableConfig| {
        let mut used = row.partitions.keys();
        !used.any(|topic| table.topic.may_route_to(topic))
    };
    let new = Vec::from_iter(config.entries().filter(is_new));
    let sql = last_sql(
        "true",
        &format!("action IN ({})", actions_sql(AuditAction::removes_source)),
    );
    let removal: Option<bool> = client
        .optional(READ, &sql, &[&config.postgres.slot])
        .await?;
    if new.is_empty() && removal.is_none() {
        // A worker has used the new topic already, so the change can be that of any entry.
        return Ok(config.entries().collect());
    }
    Ok(new)
}

/// Describes the changes of `topic` that `init` has not recorded, for `check` and `status`.
pub(crate) async fn unrecorded_change(
    client: &impl Query,
    config: &Config,
    row: &PositionRow,
) -> Result<Option<Diagnostic>> {
    let recorded = Destinations::read(client, &config.postgres.slot).await?;
    let changed = recorded.changed(client, config, row).await?;
    if changed.is_empty() {
        return Ok(None);
    }
    let changes = Vec::from_iter(changed.into_iter().map(describe_route)).join(", ");
    let note = Diagnostic::new(format!(
        "init has not recorded a change of topic: {changes}"
    ))
    .with_detail("events that went to an earlier topic count as missing")
    .with_step(Step::run(Command::tailer("init")).followed_by(" if the change is intended"))
    .with_hint("otherwise correct `topic` in [[outbox]]");
    Ok(Some(note))
}

/// Names an entry and its topic.
pub(crate) fn describe_route(table: &TableConfig) -> String {
    let (entry, topic) = (table.entry(), table.topic.to_string());
    format!("{} goes to {}", quote::text(&entry), quote::text(&topic))
}

/// Records that a worker which holds the slot starts with the configured routes and formats. Earlier
/// workers have published only rows below transaction `published_before`.
pub(crate) async fn note_start(
    client: &impl Query,
    config: &Config,
    published_before: FullXid,
) -> Result<()> {
    let slot = &config.postgres.slot;
    let recorded = Destinations::read(client, slot).await?;
    let mut begun = BTreeSet::new();
    for setting in Setting::ALL {
        let (accepted, changes) = recorded.of(setting);
        for (entry, value) in recorded.in_use(setting, config) {
            begun.insert(setting_hash(&entry, &value));
            // A value that was never accepted also ends the time of the earlier ones.
            if let Some((change, accepted)) = changes.get(&entry).zip(accepted.get(&entry))
                && !change.earlier.is_empty()
                && !change.earlier.contains(&value)
            {
                begun.insert(setting_hash(&entry, accepted));
            }
        }
    }
    let starts = read_starts(client, slot).await?;
    let new = Vec::from_iter(begun.iter().filter(|hash| !starts.contains_key(*hash)));
    if !new.is_empty() {
        let start = (published_before.0, widen_or_next(client, None).await?);
        store_start(client, slot, &new, start).await?;
    }
    begun.extend(recorded.setting_hashes());
    delete_starts_except(client, slot, &begun).await
}

/// Gives the recorded destinations of a renamed table, and their starts, to its new entry. A table that
/// matches a pattern has none of its own.
pub(in crate::state) async fn rename_entry(
    client: &impl Query,
    config: &Config,
    Rename { old, new }: &Rename,
) -> Result<()> {
    fn move_entry<T>(map: &mut BTreeMap<String, T>, old: &str, new: &str) {
        if let Some(value) = map.remove(old) {
            map.insert(new.to_owned(), value);
        }
    }
    let slot = &config.postgres.slot;
    let mut recorded = Destinations::read(client, slot).await?;
    if !recorded.routes.contains_key(old) {
        return Ok(());
    }
    let starts = read_starts(client, slot).await?;
    for setting in Setting::ALL {
        // A worker can have started with a value that `init` has not accepted yet.
        let values = [
            recorded.of(setting).0.get(old).cloned(),
            setting.configured(config).remove(new),
        ];
        for value in values.iter().flatten() {
            if let Some(&start) = starts.get(&setting_hash(old, value)) {
                store_start(client, slot, &[&setting_hash(new, value)], start).await?;
            }
        }
    }
    move_entry(&mut recorded.routes, old, new);
    move_entry(&mut recorded.changes, old, new);
    move_entry(&mut recorded.formats, old, new);
    move_entry(&mut recorded.format_changes, old, new);
    // The next worker deletes the starts under the old name.
    audit::record(client, slot, &recorded).await
}

/// The transaction that had last moved the position when a worker first used a setting, and the next one.
type Start = (i64, i64);

/// Returns the stored starts, by their [`setting_hash`].
async fn read_starts(client: &impl Query, slot: &str) -> Result<BTreeMap<String, Start>> {
    let sql = "SELECT setting_hash, published_before, started_at_xid FROM outbox_tailer.destination_start WHERE slot = $1";
    let rows = client.rows(TRACK_STARTS, sql, &[&slot]).await?.into_iter();
    Ok(rows
        .map(|(hash, before, next)| (hash, (before, next)))
        .collect())
}

async fn store_start(
    client: &impl Query,
    slot: &str,
    hashes: &[&String],
    (before, next): Start,
) -> Result<()> {
    let sql = "INSERT INTO outbox_tailer.destination_start SELECT $1, unnest($2::text[]), $3, $4
               ON CONFLICT (slot, setting_hash) DO UPDATE SET published_before = $3, started_at_xid = $4";
    client
        .write(TRACK_STARTS, sql, &[&slot, &hashes, &before, &next])
        .await
}

async fn delete_starts_except(
    client: &impl Query,
    slot: &str,
    kept: &BTreeSet<String>,
) -> Result<()> {
    let sql =
        "DELETE FROM outbox_tailer.destination_start WHERE slot = $1 AND setting_hash <> ALL ($2)";
    client
        .write(TRACK_STARTS, sql, &[&slot, &Vec::from_iter(kept)])
        .await
}

/// Names an entry's route or format, which can be too long for an index.
fn setting_hash(entry: &str, value: &str) -> String {
    stored_hash(&format!("{entry}\0{value}"))
}

/// Returns the hash that stands for the description of some settings. It must not change.
pub(in crate::state) fn stored_hash(text: &str) -> String {
    let hash = Sha256::digest(text);
    String::from_iter(hash[..16].iter().map(|byte| format!("{byte:02x}")))
}

/// Widens a 32-bit transaction id. Without one, returns an id above those of all ended transactions.
async fn widen_or_next(client: &impl Query, xid: Option<&str>) -> Result<i64> {
    let sql = format!(
        "SELECT coalesce({}, pg_snapshot_xmax(pg_current_snapshot())::text::bigint)",
        full_xid("$1::text")
    );
    client.one("take a snapshot", &sql, &[&xid]).await
}
