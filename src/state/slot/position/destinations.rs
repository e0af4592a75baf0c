//! The changes of topic, of format and of Kafka cluster that `init` has accepted, and which rows precede them.
//!
//! An audit record has the `topic` setting of each `[[outbox]]` entry, called its route. A running
//! worker keeps its old route after `init`, so a change takes effect only when a worker starts with
//! the new one. That worker stores a note with the transaction that last moved the position: earlier
//! workers have confirmed only rows of older transactions.
//!
//! The same holds for an entry's format: the settings by which the record of a row is recognized.
//!
//! A map of topics that only gains values which were unpublishable has moved no event, so it is no
//! change. `init` still stores it, to recognize a later edit of the new entries.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::json;
use tokio_postgres::types::Json;

use super::row::PositionRow;
use crate::config::{Config, TableConfig};
use crate::core::Step;
use crate::core::convert::Format;
use crate::core::quote::Command;
use crate::core::{Diagnostic, quote};
use crate::error::Result;
use crate::postgres::Query;
use crate::postgres::xid::{CYCLE, FullXid, full_xid};
use crate::state::audit::{
    AcceptedChange, AuditAction, Destinations, READ, WRITE, actions_sql, insert_selected_sql,
    last_sql, with_keys,
};
use crate::state::notes::{NoteKind, hashed_name};

/// A part of an `[[outbox]]` entry whose changes are recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Setting {
    Route,
    Format,
}

impl Setting {
    const ALL: [Self; 2] = [Setting::Route, Setting::Format];

    /// Returns the name of a table's entry, and the value that is recorded for it.
    fn of(self, table: &TableConfig) -> (String, String) {
        let value = match self {
            Setting::Route => table.topic.route(),
            Setting::Format => {
                let key_format = match table.key_schema {
                    Some(_) => "avro",
                    None => format_name(table.key_form),
                };
                let header_format = format_name(table.header_form);
                json!([key_format, header_format, table.id_header, table.key.0]).to_string()
            }
        };
        (table.entry(), value)
    }

    fn configured(self, config: &Config) -> BTreeMap<String, String> {
        config.entries().map(|table| self.of(table)).collect()
    }
}

/// Returns the stored name of a format, which must not change.
fn format_name(format: Format) -> &'static str {
    match format {
        Format::Text => "text",
        Format::Connect(_) => "connect",
        Format::Java(_) => "java",
        Format::Integer => "integer",
        Format::Json { schema: false, .. } => "json",
        Format::Json { schema: true, .. } => "json_schema",
        Format::Expanded { .. } | Format::ExpandedJava { .. } => "expanded",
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
        let sql = last_sql(
            &with_keys!(Destinations { xid } =>
                "detail, (xmin::text::bigint = (detail->>'{xid}')::bigint % {CYCLE}) IS TRUE"
            ),
            "action = 'destinations'",
        );
        let found: Option<(Json<Self>, bool)> = client.optional(READ, &sql, &[&slot]).await?;
        Ok(match found {
            Some((Json(recorded), true)) => Self {
                xid: None,
                ..recorded
            },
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

    /// Copies the note of each accepted route to the map that extends it, which is about to be recorded.
    /// Otherwise, the last change of topic would seem to take effect only with the next worker.
    pub(crate) async fn copy_notes(&self, client: &impl Query, config: &Config) -> Result<()> {
        let configured = Setting::Route.configured(config);
        let mut extended = self.in_use(Setting::Route, config);
        extended.retain(|entry, accepted| *accepted != configured[entry]);
        if extended.is_empty() {
            return Ok(());
        }
        let slot = &config.postgres.slot;
        let notes = NoteKind::Route.read(client, slot).await?;
        let copies = Vec::from_iter(extended.iter().filter_map(|(entry, accepted)| {
            let note = notes.get(&note_name(entry, accepted))?;
            Some((note_name(entry, &configured[entry]), note))
        }));
        NoteKind::Route.write(client, slot, copies).await
    }

    /// Writes the audit record, and deletes the notes of other routes and formats.
    pub(crate) async fn record(&self, client: &impl Query, slot: &str) -> Result<()> {
        let detail = with_keys!(Destinations { xid } =>
            "$2::jsonb || jsonb_build_object('{xid}', pg_current_xact_id()::text)"
        );
        let sql = insert_selected_sql::<Self>("$1::text", &detail);
        client.write(WRITE, &sql, &[&slot, &Json(self)]).await?;
        let notes = NoteKind::Route.read(client, slot).await?;
        delete_notes_except(client, slot, &notes, &self.note_names()).await
    }

    fn note_names(&self) -> BTreeSet<String> {
        let name = |(entry, route): (&String, &String)| note_name(entry, route);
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
        let notes = NoteKind::Route.read(client, &config.postgres.slot).await?;
        for setting in Setting::ALL {
            let (accepted, changes) = self.of(setting);
            for (entry, value) in self.in_use(setting, config) {
                let is_accepted = accepted.get(&entry) == Some(&value);
                let Some(change) = changes.get(&entry).filter(|_| is_accepted) else {
                    continue;
                };
                let noted = notes.get(&note_name(&entry, &value));
                let before = match noted.and_then(|note| parse_note(note)) {
                    Some((before, switched_at)) => {
                        let latest = earlier.switched_at.entry(entry.clone()).or_default();
                        *latest = FullXid(switched_at).max(*latest);
                        before
                    }
                    None if row.instance.is_some() && row.instance == change.instance => i64::MAX,
                    // The new session might be that of a release which stores no note.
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

/// Notes that a worker which holds the slot starts with the configured routes and formats. Earlier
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
            begun.insert(note_name(&entry, &value));
            // A value that was never accepted also ends the time of the earlier ones.
            if let Some((change, accepted)) = changes.get(&entry).zip(accepted.get(&entry))
                && !change.earlier.is_empty()
                && !change.earlier.contains(&value)
            {
                begun.insert(note_name(&entry, accepted));
            }
        }
    }
    let notes = NoteKind::Route.read(client, slot).await?;
    let new = Vec::from_iter(begun.iter().filter(|name| !notes.contains_key(*name)));
    if !new.is_empty() {
        let value = format!("{published_before} {}", widen_or_next(client, None).await?);
        let new = Vec::from_iter(new.into_iter().map(|name| (name, &value)));
        NoteKind::Route.write(client, slot, new).await?;
    }
    begun.extend(recorded.note_names());
    delete_notes_except(client, slot, &notes, &begun).await
}

async fn delete_notes_except(
    client: &impl Query,
    slot: &str,
    notes: &BTreeMap<String, String>,
    kept: &BTreeSet<String>,
) -> Result<()> {
    let others = notes.keys().filter(|name| !kept.contains(*name));
    let others = Vec::from_iter(others.map(String::as_str));
    NoteKind::Route.delete(client, slot, &others).await
}

/// Returns the transaction that had last moved the position when the note was stored, and the next one.
fn parse_note(note: &str) -> Option<(i64, i64)> {
    let (before, next) = note.split_once(' ')?;
    before.parse().ok().zip(next.parse().ok())
}

fn note_name(entry: &str, value: &str) -> String {
    hashed_name(&format!("{entry}\0{value}"))
}

/// Widens a 32-bit transaction id. Without one, returns an id above those of all ended transactions.
async fn widen_or_next(client: &impl Query, xid: Option<&str>) -> Result<i64> {
    let sql = format!(
        "SELECT coalesce({}, pg_snapshot_xmax(pg_current_snapshot())::text::bigint)",
        full_xid("$1::text")
    );
    client.one("take a snapshot", &sql, &[&xid]).await
}
