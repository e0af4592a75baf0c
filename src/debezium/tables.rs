//! Determines which tables a connector captures, from literal names or from patterns that are
//! resolved against the database.

use std::collections::BTreeSet;

use regex::Regex;

use super::file::ConnectSettings;
use super::tracker::{SettingTracker, split_list};

/// A table or partition that a connector could capture.
#[derive(Debug, Clone)]
pub(crate) struct CapturableTable {
    pub schema: String,
    pub table: String,
    /// The root of the table's partition tree, or the table itself if it is not a partition.
    pub root: String,
    pub columns: Vec<String>,
}

impl CapturableTable {
    pub(crate) fn name(&self) -> String {
        format!("{}.{}", self.schema, self.table)
    }
}

/// The tables that a connector captures.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(crate) struct ConnectorTables {
    /// The table names for the worker's configuration.
    pub names: Vec<String>,
    /// The names in Debezium's change topics, where a partition appears under its own name.
    pub captured: Vec<String>,
}

/// Returns the tables if `table.include.list`, which holds regular expressions, consists only of
/// literal names.
pub(crate) fn named(settings: &ConnectSettings) -> Option<ConnectorTables> {
    let list = settings.get("table.include.list")?;
    let names: Vec<String> = split_list(list).flat_map(alternatives).collect();
    let is_name = |name: &String| {
        name.chars()
            .all(|c| c.is_alphanumeric() || matches!(c, '.' | '_' | '-'))
    };
    let all = !names.is_empty() && names.iter().all(is_name);
    all.then(|| ConnectorTables {
        captured: names.clone(),
        names,
    })
}

/// Removes and returns the tables that the connector seems to capture only for its heartbeats or
/// signals. A table with a payload column in `existing` is an outbox, whatever else is written to it.
pub(crate) fn take_auxiliary(
    settings: &ConnectSettings,
    tables: &mut ConnectorTables,
    existing: &[CapturableTable],
    has_messages: bool,
) -> Vec<String> {
    let of = |name: &str| {
        settings
            .get(name)
            .map(|text| text.replace('"', "").to_lowercase())
            .unwrap_or_default()
    };
    let statement = of("heartbeat.action.query");
    let signals = of("signal.data.collection");
    let written: Vec<&str> = statement
        .split(|c: char| !c.is_alphanumeric() && !matches!(c, '.' | '_' | '$'))
        .chain(signals.split(',').map(str::trim))
        .collect();
    let is_payload = |column: &String| {
        let mut named = settings
            .iter()
            .filter(|(name, _)| name.ends_with(".table.field.event.payload"));
        column == "payload" || named.any(|(_, value)| value.trim() == column)
    };
    let is_own = |table: &String| {
        let has_events = |found: &CapturableTable| {
            [&found.root, &found.name()].contains(&table) && found.columns.iter().any(is_payload)
        };
        let name = table.to_lowercase();
        let alone = table.rsplit('.').next().unwrap_or_default().to_lowercase();
        written.iter().any(|word| *word == name || *word == alone)
            && !existing.iter().any(has_events)
    };
    // Keep the tables if no outbox would remain: some connectors write their heartbeats to the outbox.
    if !has_messages && tables.names.iter().all(is_own) {
        return Vec::new();
    }
    tables.captured.retain(|table| !is_own(table));
    tables.names.extract_if(.., |table| is_own(table)).collect()
}

/// Expands a simple alternation, so that `public\.(a|b)` yields two names.
pub(super) fn alternatives(pattern: &str) -> Vec<String> {
    let plain = pattern.replace("\\.", ".").replace("[.]", ".");
    let plain = plain.trim_start_matches('^').trim_end_matches('$');
    let group = plain
        .split_once('(')
        .and_then(|(before, rest)| Some((before, rest.split_once(')')?)));
    match group {
        Some((before, (inner, after))) if !inner.contains('(') && !after.contains('(') => inner
            .trim_start_matches("?:")
            .split('|')
            .map(|one| format!("{before}{one}{after}"))
            .collect(),
        _ => vec![plain.to_owned()],
    }
}

pub(crate) const UNRESOLVED_TABLES: &str = "could not determine the outbox table from table.include.list; in a copy of the file, replace the pattern with schema.table";

/// Returns the tables that match the connector's patterns and have the event id and payload
/// columns. Fails if there are none.
pub(crate) fn find(
    settings: &ConnectSettings,
    all: &[CapturableTable],
) -> Result<ConnectorTables, String> {
    let rule = TableFilter::of(settings);
    let events = [("id", "id"), ("payload", "payload")].map(|(field, default)| {
        let setting = settings
            .iter()
            .find(|(name, _)| name.ends_with(&format!(".table.field.event.{field}")));
        setting.map_or(default, |(_, column)| column.trim())
    });
    let has =
        |table: &&CapturableTable, column: &str| table.columns.iter().any(|name| name == column);
    let meant = all
        .iter()
        .filter(|table| rule.includes(&table.schema, &table.table));
    let meant: Vec<&CapturableTable> = meant
        .filter(|table| events.iter().all(|column| has(table, column)))
        .collect();
    if meant.is_empty() {
        return Err(format!(
            "{UNRESOLVED_TABLES} (no matching table has the columns {})",
            events.join(" and ")
        ));
    }
    let names: BTreeSet<String> = meant.iter().map(|table| table.root.clone()).collect();
    Ok(ConnectorTables {
        names: names.into_iter().collect(),
        captured: meant.iter().map(|table| table.name()).collect(),
    })
}

/// Reports that an expression also matches future tables, if it was resolved to a list of names.
pub(crate) fn report_future_tables(tracker: &mut SettingTracker) {
    const LIST: &str = "table.include.list";
    let Some(list) = tracker
        .remaining
        .get(LIST)
        .filter(|_| named(&tracker.remaining).is_none())
        .cloned()
    else {
        return;
    };
    if split_list(&list).all(names_schema) {
        let why = "the pattern was resolved to the tables that match now; add future tables to [[outbox]] and run `outbox-tailer init`";
        tracker.note(LIST, why);
    } else {
        let why = "the pattern also matches outbox tables in future schemas, which outbox-tailer will not publish automatically; add each to [[outbox]] and run `outbox-tailer init` before its first event";
        tracker.differs(LIST, why);
    }
}

/// Reports the table patterns that `table.include.list` has become.
pub(crate) fn report_patterns(tracker: &mut SettingTracker, patterns: &[String], is_checked: bool) {
    let today = if is_checked {
        "selects the same tables today"
    } else {
        "could not be compared with the database"
    };
    let why = format!(
        "translated to {}, which {today}; `*` matches any text, and `outbox-tailer init` adds the tables that are created later",
        patterns.join(", ")
    );
    tracker.note("table.include.list", &why);
}

/// Marks each table that `table.include.list` names but that another list keeps Debezium from capturing.
pub(crate) fn excluded(tracker: &mut SettingTracker) {
    let rule = TableFilter::of(&tracker.remaining);
    for name in named(&tracker.remaining)
        .map(|tables| tables.names)
        .unwrap_or_default()
    {
        if name
            .split_once('.')
            .is_some_and(|(schema, table)| !rule.includes(schema, table))
        {
            let why = format!(
                "the connector's schema and table lists exclude {name}, but outbox-tailer would publish it; remove it from [[outbox]]"
            );
            tracker.differs("table.include.list", &why);
        }
    }
}

/// Returns whether the schema part of `pattern` is a literal name.
fn names_schema(pattern: &str) -> bool {
    let pattern = pattern.trim_start_matches(['^', '(']);
    let end = pattern
        .find(|c: char| !c.is_alphanumeric() && !matches!(c, '_' | '-'))
        .unwrap_or(pattern.len());
    let (schema, rest) = pattern.split_at(end);
    let rest = ["\\.", "[.]", "."]
        .iter()
        .find_map(|dot| rest.strip_prefix(dot));
    !schema.is_empty() && rest.is_some_and(|rest| !rest.starts_with(['*', '+', '?', '{']))
}

/// The connector's schema and table include and exclude lists. They match whole names, ignoring
/// case (`io.debezium.relational.RelationalTableFilters`).
struct TableFilter {
    schemas: Vec<(Regex, bool)>,
    tables: Vec<(Regex, bool)>,
    /// Whether there is an include list for schemas and for tables, respectively.
    has_include_list: [bool; 2],
}

impl TableFilter {
    fn of(settings: &ConnectSettings) -> Self {
        let read = |kind: &str| {
            let mut all = Vec::new();
            for (list, includes) in [("include", true), ("exclude", false)] {
                let text = settings
                    .get(&format!("{kind}.{list}.list"))
                    .map(String::as_str)
                    .unwrap_or_default();
                let whole = |pattern: &str| Regex::new(&format!("(?i)^(?:{pattern})$")).ok();
                all.extend(
                    split_list(text)
                        .filter_map(whole)
                        .map(|whole| (whole, includes)),
                );
            }
            all
        };
        let schemas = read("schema");
        let tables = read("table");
        let only = [&schemas, &tables].map(|all| all.iter().any(|(_, includes)| *includes));
        TableFilter {
            schemas,
            tables,
            has_include_list: only,
        }
    }

    fn includes(&self, schema: &str, table: &str) -> bool {
        let by = |all: &[(Regex, bool)], name: &str, only: bool| {
            let found = |wanted: bool| {
                all.iter()
                    .any(|(whole, includes)| *includes == wanted && whole.is_match(name))
            };
            !found(false) && (!only || found(true))
        };
        by(&self.schemas, schema, self.has_include_list[0])
            && by(
                &self.tables,
                &format!("{schema}.{table}"),
                self.has_include_list[1],
            )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> ConnectSettings {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect()
    }

    #[test]
    fn names_are_extracted_from_simple_patterns() {
        for (list, names) in [
            ("public.outbox", Some(vec!["public.outbox"])),
            (
                r"public\.outbox, sales[.]events",
                Some(vec!["public.outbox", "sales.events"]),
            ),
            (
                r"^public\.(a|b)_outbox$",
                Some(vec!["public.a_outbox", "public.b_outbox"]),
            ),
            ("public.outbox.*", None),
            ("", None),
        ] {
            let found = named(&settings(&[("table.include.list", list)]));
            assert_eq!(
                found.map(|tables| tables.names),
                names.map(|all| all.into_iter().map(str::to_owned).collect())
            );
        }
        assert_eq!(named(&ConnectSettings::new()), None);
    }

    #[test]
    fn a_schema_pattern_is_reported_because_it_matches_future_outboxes() {
        for (list, named) in [
            ("public.outbox_.*", false),
            (r"^shop\.(outbox|events)_\d+$, public.outbox", false),
            ("public.outbox", false),
            (r".*\.outbox", true),
            (".*outbox", true),
            (r"tenant_\d+\.outbox", true),
            (r"public.outbox, (a|b.*)\.outbox", true),
        ] {
            let mut tracker = SettingTracker::new(settings(&[("table.include.list", list)]));
            report_future_tables(&mut tracker);
            assert_eq!(
                !tracker.differences.is_empty(),
                named,
                "{list}: {:?}",
                tracker.lines
            );
        }
    }

    #[test]
    fn heartbeat_and_signal_tables_are_not_outboxes() {
        for (setting, value, own) in [
            (
                "heartbeat.action.query",
                "UPDATE \"public\".\"Beats\" SET at = now()",
                &["public.beats"][..],
            ),
            (
                "heartbeat.action.query",
                "INSERT INTO beats(id) VALUES (1) ON CONFLICT DO NOTHING",
                &["public.beats"],
            ),
            (
                "heartbeat.action.query",
                "SELECT pg_logical_emit_message(false, 'beats_', now()::text)",
                &[],
            ),
            (
                "heartbeat.action.query",
                "INSERT INTO outbox SELECT * FROM beats",
                &[],
            ),
            ("signal.data.collection", "public.beats", &["public.beats"]),
        ] {
            let all = vec!["public.outbox".to_owned(), "public.beats".to_owned()];
            let mut tables = ConnectorTables {
                captured: all.clone(),
                names: all,
            };
            assert_eq!(
                take_auxiliary(&settings(&[(setting, value)]), &mut tables, &[], false),
                own,
                "{value}"
            );
            assert_eq!(
                (tables.names.len(), tables.captured.len()),
                (2 - own.len(), 2 - own.len())
            );
        }
    }

    #[test]
    fn lists_match_whole_names_case_insensitively() {
        let rule = TableFilter::of(&settings(&[
            ("table.include.list", "public.OutBox.*"),
            ("schema.exclude.list", "old"),
        ]));
        assert!(rule.includes("public", "outbox_2024") && !rule.includes("public", "an_outbox"));
        assert!(!rule.includes("old", "outbox"));
        let all = TableFilter::of(&settings(&[
            ("table.exclude.list", "public.orders"),
            ("schema.include.list", "public"),
        ]));
        assert!(
            all.includes("public", "outbox")
                && !all.includes("public", "orders")
                && !all.includes("other", "outbox")
        );
    }
}
