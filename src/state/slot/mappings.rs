//! The settings with which workers have built each table's records, and when those last changed.
//!
//! A release often adds a header. The records before it then differ from those that a comparison builds,
//! although nothing is lost. Only the worker that holds the slot knows which settings are in use: a command
//! can have another file, and two workers differ during a rollout. So each session stores them in
//! table `outbox_tailer.mapping`. The topic and the key are in [`super::position::destinations`]
//! instead, because `init` must accept their changes.

use std::collections::BTreeMap;

use serde_json::{Value, json};
use tokio_postgres::{Row, types::Json};

use super::position::{PositionRow, destinations::stored_hash};
use crate::config::{Config, TableConfig};
use crate::core::outbox_config::OnPoison;
use crate::core::quote;
use crate::core::record_settings::RecordSettings;
use crate::error::{Error, Result};
use crate::postgres::Query;
use crate::postgres::catalog::id_column::{IdColumn, PresentIdColumn};
use crate::postgres::xid::FullXid;
use crate::state::chronology::Chronology;

/// How one part of a table's settings relates to those that workers have used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Change {
    #[default]
    None,
    /// The rows below this transaction can have been published with other settings.
    Before(FullXid),
    /// The last worker had other settings.
    Unused,
}

impl Change {
    /// Returns the transaction of [`Change::Before`].
    pub(crate) fn before(self) -> Option<FullXid> {
        match self {
            Change::Before(xid) => Some(xid),
            Change::None | Change::Unused => None,
        }
    }

    /// Works like [`Change::before`], but no row was published with unused settings.
    pub(crate) fn before_or_all(self) -> Option<FullXid> {
        self.before()
            .or((self == Change::Unused).then_some(FullXid::MAX))
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MappingChanges {
    pub id: Change,
    pub value: Change,
    pub headers: Change,
    pub dead_letter_topic: Change,
}

/// The settings of one part, and the transaction below which rows can have had others.
#[derive(Debug, Clone, PartialEq)]
struct Used<T> {
    settings: T,
    before: Option<FullXid>,
}

impl<T> Used<T> {
    fn new(settings: T) -> Self {
        let before = None;
        Used { settings, before }
    }

    fn change(&self, differs: bool) -> Change {
        match differs {
            true => Change::Unused,
            false => self.before.map_or(Change::None, Change::Before),
        }
    }
}

impl Used<Hash> {
    /// Compares these stored settings with the `present` ones. Unknown settings equal any.
    fn change_to(&self, present: &Self) -> Change {
        self.change(self.settings.is_some() && self.settings != present.settings)
    }
}

/// The hash of a description in [`RecordSettings`]. It is `None` from an upgrade until the next session.
type Hash = Option<String>;

/// The settings of one table.
#[derive(Debug, Clone, PartialEq)]
struct Mapping {
    /// The server to which the transaction ids apply.
    system_identifier: String,
    id: Used<IdColumn>,
    /// The setting `id`. If it lists several columns, a migration can make another of them the id.
    id_setting: Hash,
    value: Used<Hash>,
    headers: Used<Hash>,
    dead_letter_topic: Used<Option<String>>,
}

impl Mapping {
    fn of(table: &TableConfig, id: IdColumn, row: &PositionRow) -> Self {
        let settings = RecordSettings::of(table);
        let hash = |description: &str| Some(stored_hash(description));
        Mapping {
            system_identifier: row.system_identifier.clone(),
            id: Used::new(id),
            id_setting: hash(&settings.id),
            value: Used::new(hash(&settings.value)),
            headers: Used::new(hash(&settings.headers)),
            dead_letter_topic: Used::new(match &table.on_poison {
                OnPoison::DeadLetter(topic) => Some(topic.clone()),
                OnPoison::Stop | OnPoison::ParkKey => None,
            }),
        }
    }

    /// Reads a row of `outbox_tailer.mapping`, in which `kind` has column `id_kind` as JSON.
    fn from_row(row: &Row) -> Self {
        fn used<T>(row: &Row, settings: T, before: &str) -> Used<T> {
            let before = row.get(before);
            Used { settings, before }
        }
        let id = IdColumn {
            table: row.get("id_table"),
            name: row.get("id_column"),
            is_member: row.get("id_is_member"),
            number: row.get("id_attnum"),
            kind: row.get::<_, Json<_>>("kind").0,
        };
        Mapping {
            system_identifier: row.get("system_identifier"),
            id: used(row, id, "id_before"),
            id_setting: row.get("id_hash"),
            value: used(row, row.get("value_hash"), "value_before"),
            headers: used(row, row.get("headers_hash"), "headers_before"),
            dead_letter_topic: used(
                row,
                row.get("dead_letter_topic"),
                "dead_letter_topic_before",
            ),
        }
    }

    /// Returns the columns of its row.
    fn to_row(&self, slot: &str, table: &str) -> Value {
        let id = &self.id.settings;
        json!({
            "slot": slot,
            "table_name": table,
            "system_identifier": self.system_identifier,
            "id_table": id.table,
            "id_column": id.name,
            "id_is_member": id.is_member,
            "id_attnum": id.number,
            "id_kind": id.kind,
            "id_before": self.id.before,
            "id_hash": self.id_setting,
            "value_hash": self.value.settings,
            "value_before": self.value.before,
            "headers_hash": self.headers.settings,
            "headers_before": self.headers.before,
            "dead_letter_topic": self.dead_letter_topic.settings,
            "dead_letter_topic_before": self.dead_letter_topic.before,
        })
    }

    /// Compares the present settings with those that are `noted`. `migrated_by` is the last transaction
    /// that can have replaced the id column.
    fn changes(&self, noted: &Mapping, migrated_by: FullXid) -> MappingChanges {
        let (id, earlier_id) = (&self.id.settings, &noted.id.settings);
        let is_replaced = id.replaces(earlier_id);
        // The worker follows a migration without a restart, to any column that its own setting names.
        let is_followed = id.name == earlier_id.name || self.id_setting == noted.id_setting;
        MappingChanges {
            id: match is_replaced && is_followed {
                true => Change::Before(migrated_by + 1),
                false => noted.id.change(is_replaced),
            },
            value: noted.value.change_to(&self.value),
            headers: noted.headers.change_to(&self.headers),
            dead_letter_topic: (noted.dead_letter_topic)
                .change(self.dead_letter_topic.settings != noted.dead_letter_topic.settings),
        }
    }
}

/// The changes of the configured tables.
#[derive(Default)]
pub(crate) struct Mappings {
    /// The present settings and their changes, by the name of the table.
    tables: BTreeMap<String, (Mapping, MappingChanges)>,
    /// The stored settings, by the name of the table.
    stored: BTreeMap<String, Mapping>,
}

impl Mappings {
    pub(crate) async fn read(
        client: &impl Query,
        config: &Config,
        row: &PositionRow,
    ) -> Result<Self> {
        let sql = "SELECT *, to_jsonb(id_kind) AS kind FROM outbox_tailer.mapping WHERE slot = $1";
        let what = "read the settings of the records that workers have published";
        let rows: Vec<Row> = client.rows(what, sql, &[&config.postgres.slot]).await?;
        let by_table = |row: &Row| (row.get("table_name"), Mapping::from_row(row));
        let stored: BTreeMap<String, _> = rows.iter().map(by_table).collect();
        let ids = IdColumn::read(client, &config.tables).await?;
        let mut tables = BTreeMap::new();
        for (table, id) in config.tables.iter().zip(ids) {
            let Some(id) = id else { continue };
            let present = Mapping::of(table, id.column.clone(), row);
            let noted = stored.get(&table.name());
            let changes = match noted.filter(|it| it.system_identifier == row.system_identifier) {
                Some(noted) => present.changes(noted, migrated_by(client, &id, noted).await?),
                None => MappingChanges::default(),
            };
            tables.insert(table.name(), (present, changes));
        }
        Ok(Mappings { tables, stored })
    }

    pub(crate) fn changes(&self, table: &TableConfig) -> MappingChanges {
        let found = self.tables.get(&table.name());
        found.map(|(_, changes)| *changes).unwrap_or_default()
    }

    /// Fails if the last worker has built other records. A pass would report each of them.
    pub(crate) fn require_used(&self) -> Result<()> {
        for (table, (_, changes)) in &self.tables {
            if [changes.id, changes.value, changes.headers].contains(&Change::Unused) {
                let table = quote::text(table);
                let problem = format!("the worker has other settings for the records of {table}");
                return Err(Error::transient(problem)
                    .because("the id, the payload, the envelope or the headers differ")
                    .with_hint(
                        "use the worker's configuration, or restart the worker with this one",
                    ));
            }
        }
        Ok(())
    }

    /// Stores each id column that a migration has put in the place of the stored one. Until then, the date of that
    /// change moves with every ALTER of the two columns, and excuses more rows.
    pub(crate) async fn store_id_columns(&self, client: &impl Query, slot: &str) -> Result<()> {
        // A worker with other settings can have taken the slot meanwhile.
        let sql = "UPDATE outbox_tailer.mapping m
                   SET (id_table, id_column, id_is_member, id_attnum, id_kind, id_before)
                     = (present.id_table, present.id_column, present.id_is_member, present.id_attnum, present.id_kind, $3)
                   FROM jsonb_populate_record(NULL::outbox_tailer.mapping, $1) stored, jsonb_populate_record(NULL::outbox_tailer.mapping, $2) present
                   WHERE m.slot = stored.slot AND m.table_name = stored.table_name AND m IS NOT DISTINCT FROM stored";
        for (table, (present, changes)) in &self.tables {
            if let (Some(stored), Change::Before(before)) = (self.stored.get(table), changes.id)
                && present.id.settings.replaces(&stored.id.settings)
            {
                let [old, new] = [stored, present].map(|mapping| mapping.to_row(slot, table));
                let what = "record the new id column";
                client.write(what, sql, &[&old, &new, &before.0]).await?;
            }
        }
        Ok(())
    }

    /// Stores the settings of a worker that has taken the slot. Earlier workers have published only rows
    /// below transaction `published_before`.
    pub(crate) async fn store(
        self,
        client: &impl Query,
        slot: &str,
        published_before: FullXid,
    ) -> Result<()> {
        let before = |change: Change| match change {
            Change::Unused => Some(published_before),
            _ => change.before(),
        };
        let (mut outdated, mut new) = (self.stored, Vec::new());
        for (table, (mut mapping, changes)) in self.tables {
            mapping.id.before = before(changes.id);
            mapping.value.before = before(changes.value);
            mapping.headers.before = before(changes.headers);
            mapping.dead_letter_topic.before = before(changes.dead_letter_topic);
            if outdated.get(&table) == Some(&mapping) {
                outdated.remove(&table);
            } else {
                new.push(mapping.to_row(slot, &table));
            }
        }
        // The count makes the DELETE run before the INSERT.
        let sql = "WITH deleted AS (DELETE FROM outbox_tailer.mapping WHERE slot = $1 AND table_name = ANY ($2) RETURNING 1)
                   INSERT INTO outbox_tailer.mapping
                   SELECT * FROM jsonb_populate_recordset(NULL::outbox_tailer.mapping, $3) WHERE (SELECT count(*) FROM deleted) >= 0";
        let what = "record the settings of the records that workers have published";
        let outdated = Vec::from_iter(outdated.keys());
        client
            .write(what, sql, &[&slot, &outdated, &Json(new)])
            .await
    }
}

/// Returns the last transaction that can have put the `present` column in the place of the `noted` one.
async fn migrated_by(
    client: &impl Query,
    present: &PresentIdColumn,
    noted: &Mapping,
) -> Result<FullXid> {
    let earlier = &noted.id.settings;
    if !present.column.replaces(earlier) {
        return Ok(FullXid::ZERO);
    }
    let other_writer = if present.column.table != earlier.table {
        // Another table gets its name after it has been filled.
        Some(present.table_xmin)
    } else if present.column.name != earlier.name {
        // A column that is listed later becomes the id when the earlier one is dropped or renamed.
        earlier.last_writer(client).await?
    } else {
        None
    };
    let chronology = Chronology::read(client).await?;
    let other_writer = other_writer.map(|xmin| chronology.of_catalog_row(xmin));
    let altered_by = chronology.of_catalog_row(present.column_xmin);
    Ok(altered_by.max(other_writer.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::catalog::id_column::IdKind;

    fn stored() -> Mapping {
        let id = IdColumn {
            table: 1,
            name: "id".to_owned(),
            is_member: false,
            number: 1,
            kind: IdKind::Number,
        };
        Mapping {
            system_identifier: "7".to_owned(),
            id: Used::new(id),
            id_setting: Some("listed".to_owned()),
            value: Used::new(Some("a".to_owned())),
            headers: Used {
                settings: Some("b".to_owned()),
                before: Some(FullXid(20)),
            },
            dead_letter_topic: Used::new(None),
        }
    }

    const EARLIER: Change = Change::Before(FullXid(20));
    const MIGRATED: Change = Change::Before(FullXid(31));

    /// Returns the changes of the id, the value and the headers from `noted` to the edited [`stored`] settings.
    fn changes(noted: &Mapping, edit: fn(&mut Mapping)) -> [Change; 3] {
        let mut present = stored();
        edit(&mut present);
        let changes = present.changes(noted, FullXid(30));
        [changes.id, changes.value, changes.headers]
    }

    fn use_another_id_column(mapping: &mut Mapping) {
        (mapping.id.settings.name, mapping.id.settings.number) = ("new".into(), 2);
    }

    #[test]
    fn only_a_migration_or_a_worker_dates_a_change() {
        let (noted, none) = (&stored(), Change::None);
        assert_eq!(changes(noted, |_| {}), [none, none, EARLIER]);
        assert_eq!(
            changes(noted, |it| it.headers.settings = Some("c".into())),
            [none, none, Change::Unused]
        );
        let retyped = changes(noted, |it| it.id.settings.kind = IdKind::Uuid);
        assert_eq!(retyped[0], MIGRATED);
    }

    #[test]
    fn another_id_column_is_a_migration_only_under_the_workers_own_setting() {
        let mut noted = stored();
        assert_eq!(changes(&noted, use_another_id_column)[0], MIGRATED);
        for setting in [Some("other".to_owned()), None] {
            noted.id_setting = setting;
            assert_eq!(changes(&noted, use_another_id_column)[0], Change::Unused);
            assert_eq!(changes(&noted, |_| {})[0], Change::None);
        }
    }

    #[test]
    fn unknown_settings_equal_any_and_keep_the_dates_of_earlier_changes() {
        let mut noted = stored();
        (noted.value.settings, noted.headers.settings) = (None, None);
        assert_eq!(changes(&noted, |_| {})[1..], [Change::None, EARLIER]);
    }

    /// Users' databases have such hashes. `printf 'tombstones\n' | sha256sum` begins with this one.
    #[test]
    fn the_hash_of_a_description_never_changes() {
        assert_eq!(
            stored_hash("tombstones\n"),
            "fdb3265cb4a0391c75b059188a25db5f"
        );
    }
}
