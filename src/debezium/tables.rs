//! Determines which tables a connector captures, from literal names or from patterns that are
//! resolved against the database, and translates those regular expressions into table patterns.
//!
//! A table pattern has only `*`, so it can match more than the expression. It is used only if it
//! selects the same tables of the database.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use regex::Regex;

use super::name_list::NameList;
use super::settings::{ConnectSettings, SettingTracker, unqualified};
use crate::config::TablePattern;
use crate::postgres::{apply, from_row};

pub(super) const INCLUDE_LIST: &str = "table.include.list";
pub(super) const UNRESOLVED_TABLES: &str = "could not determine the outbox table from table.include.list; in a copy of the file, replace the pattern with schema.table";

/// A table or partition that a connector could capture.
#[apply(from_row)]
pub(super) struct CapturableTable {
    pub schema: String,
    /// The name, with the schema.
    pub name: String,
    /// The root of the table's partition tree, or the table itself if it is not a partition.
    pub root: String,
    pub columns: Vec<String>,
    /// Those of the columns that have type `bytea`.
    pub binary_columns: Vec<String>,
}

/// The tables that a connector captures.
#[derive(Default)]
pub(super) struct ConnectorTables {
    /// The table names for the worker's configuration.
    pub names: Vec<String>,
    /// The names in Debezium's change topics, where a partition appears under its own name.
    pub captured: Vec<String>,
}

impl ConnectorTables {
    pub(super) fn new(names: Vec<String>) -> Self {
        ConnectorTables {
            captured: names.clone(),
            names,
        }
    }
}

/// Returns the regular expressions of a list, with their alternations expanded.
fn expressions(settings: &ConnectSettings, list: &str) -> Vec<String> {
    settings
        .list(list)
        .into_iter()
        .flat_map(alternatives)
        .collect()
}

/// Returns the tables if `table.include.list` consists only of literal names.
pub(super) fn named(settings: &ConnectSettings) -> Option<Vec<String>> {
    let names = expressions(settings, INCLUDE_LIST);
    let are_literal = names
        .concat()
        .chars()
        .all(|c| c.is_alphanumeric() || "._-".contains(c));
    (are_literal && !names.is_empty()).then_some(names)
}

/// Corrects the case of table names. Debezium ignores case, but PostgreSQL does not.
pub(super) fn with_actual_case(
    mut names: Vec<String>,
    existing: &[CapturableTable],
) -> ConnectorTables {
    let mut spellings = BTreeMap::<_, Vec<&String>>::new();
    for name in existing.iter().flat_map(|table| [&table.name, &table.root]) {
        spellings.entry(name.to_lowercase()).or_default().push(name);
    }
    for name in &mut names {
        if let Some(actual) = spellings.get(&name.to_lowercase())
            && !actual.contains(&&*name)
        {
            name.clone_from(actual[0]);
        }
    }
    ConnectorTables::new(names)
}

/// Returns the names of the tables that have a matching column, and those of their roots.
pub(super) fn with_column(
    existing: &[CapturableTable],
    matches: impl Fn(&String) -> bool,
) -> BTreeSet<&String> {
    let found = existing
        .iter()
        .filter(|table| table.columns.iter().any(&matches));
    found.flat_map(|table| [&table.name, &table.root]).collect()
}

/// Returns whether a column has type `bytea`, if that is known and the same in all of `tables`.
pub(super) fn is_binary(
    existing: &[CapturableTable],
    tables: &[String],
    column: &str,
) -> Option<bool> {
    let tables = BTreeSet::from_iter(tables);
    let own = (existing.iter())
        .filter(|table| tables.contains(&table.name) || tables.contains(&table.root));
    let mut answers = own.map(|table| table.binary_columns.iter().any(|name| name == column));
    let first = answers.next()?;
    answers.all(|other| other == first).then_some(first)
}

/// Returns the columns that the event routers name for `field`, such as `payload`.
fn event_columns<'a>(settings: &'a ConnectSettings, field: &str) -> Vec<&'a str> {
    let names = settings.names(&format!("*.table.field.event.{field}"));
    names.iter().map(|name| settings.text(name)).collect()
}

/// Removes and returns the tables that the connector seems to capture only for its heartbeats or
/// signals. A table with a payload column in `existing` is an outbox, whatever else is written to it.
pub(super) fn take_auxiliary(
    settings: &ConnectSettings,
    tables: &mut ConnectorTables,
    existing: &[CapturableTable],
    has_messages: bool,
) -> Vec<String> {
    let [statement, signals] = ["heartbeat.action.query", "signal.data.collection"]
        .map(|name| settings.text(name).replace('"', "").to_lowercase());
    let words = statement.split(|c: char| !c.is_alphanumeric() && !"._$".contains(c));
    let written = BTreeSet::from_iter(words.chain(signals.split(',').map(str::trim)));
    let payloads = event_columns(settings, "payload");
    let is_payload = |column: &String| column == "payload" || payloads.contains(&&**column);
    let outboxes = with_column(existing, is_payload);
    let is_own = |table: &String| {
        let name = &*table.to_lowercase();
        (written.contains(name) || written.contains(unqualified(name))) && !outboxes.contains(table)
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
    if let Some((before, rest)) = plain.split_once('(')
        && let Some((inner, after)) = rest.split_once(')')
        && !rest.contains('(')
    {
        let choices = inner.trim_start_matches("?:").split('|');
        return choices.map(|one| format!("{before}{one}{after}")).collect();
    }
    vec![plain.to_owned()]
}

/// Returns the tables that match the connector's patterns and have the event id and payload
/// columns. Fails if there are none.
pub(super) fn find(
    settings: &ConnectSettings,
    all: &[CapturableTable],
) -> Result<ConnectorTables, String> {
    let is_captured = table_filter(settings);
    let columns =
        ["id", "payload"].map(|field| *event_columns(settings, field).first().unwrap_or(&field));
    let (mut roots, mut captured) = (BTreeSet::new(), Vec::new());
    for table in all {
        if is_captured(&table.schema, &table.name)
            && columns
                .iter()
                .all(|&column| table.columns.contains(&column.into()))
        {
            roots.insert(table.root.clone());
            captured.push(table.name.clone());
        }
    }
    if captured.is_empty() {
        return Err(format!(
            "{UNRESOLVED_TABLES} (no matching table has the columns {})",
            columns.join(" and ")
        ));
    }
    Ok(ConnectorTables {
        names: Vec::from_iter(roots),
        captured,
    })
}

/// Reports what has become of `table.include.list`: `patterns`, which `is_checked` says were compared
/// with the database, or else names.
pub(super) fn report(tracker: &mut SettingTracker, patterns: Option<&[String]>, is_checked: bool) {
    if let Some(patterns) = patterns {
        let today = if is_checked {
            "selects the same tables today"
        } else {
            "could not be compared with the database"
        };
        let patterns = patterns.join(", ");
        tracker.note(INCLUDE_LIST, format!("translated to {patterns}, which {today}; `*` matches any text, and `outbox-tailer init` adds the tables that are created later"));
    } else if let Some(names) = named(tracker) {
        let is_captured = table_filter(tracker);
        for name in names {
            if name
                .split_once('.')
                .is_some_and(|(schema, _)| !is_captured(schema, &name))
            {
                tracker.differs(INCLUDE_LIST, format!("the connector's schema and table lists exclude {name}, but outbox-tailer would publish it; remove it from [[outbox]]"));
            }
        }
    } else if tracker.list(INCLUDE_LIST).into_iter().all(names_schema) {
        tracker.note_if_set(INCLUDE_LIST, "the pattern was resolved to the tables that match now; add future tables to [[outbox]] and run `outbox-tailer init`");
    } else {
        tracker.differs(INCLUDE_LIST, "the pattern also matches outbox tables in future schemas, which outbox-tailer will not publish automatically; add each to [[outbox]] and run `outbox-tailer init` before its first event");
    }
}

/// Returns whether the schema part of `pattern` is a literal name.
fn names_schema(pattern: &str) -> bool {
    let pattern = pattern.trim_start_matches(['^', '(']);
    let rest = pattern.trim_start_matches(|c: char| c.is_alphanumeric() || "_-".contains(c));
    let table = ["\\.", "[.]", "."]
        .iter()
        .find_map(|dot| rest.strip_prefix(dot));
    rest != pattern && table.is_some_and(|table| !table.starts_with(['*', '+', '?', '{']))
}

/// Returns a test of a schema and a `schema.table` against the connector's include and exclude lists.
/// They match whole names, ignoring case (`io.debezium.relational.RelationalTableFilters`).
fn table_filter(settings: &ConnectSettings) -> impl Fn(&str, &str) -> bool + use<> {
    let [schemas, tables] = ["schema", "table"].map(|kind| {
        let [include, exclude] = ["include", "exclude"]
            .map(|list| NameList::new(&settings.list(&format!("{kind}.{list}.list"))));
        move |name: &str| (include.is_empty() || include.matches(name)) && !exclude.matches(name)
    });
    move |schema, table| schemas(schema) && tables(table)
}

/// One atom of a regular expression and its quantifier. Groups and anchors are not atoms.
static ATOM: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^(\\[dw]|\\?[_-]|\[[^\]]+\]|[\w.])([*+?]|\{[0-9,]+\})?")
        .expect("the expression is valid")
});

/// Returns the values of `table` that select `captured` among the `existing` tables, and will select
/// future ones as the connector does. Returns `None` if there are none, or the list has only names.
pub(super) fn patterns(
    settings: &ConnectSettings,
    captured: &[String],
    existing: &[CapturableTable],
) -> Option<Vec<String>> {
    let captured = BTreeSet::from_iter(captured);
    let select = |values: Vec<String>| {
        let (patterns, mut names): (Vec<_>, _) =
            values.into_iter().partition(|value| value.contains('*'));
        names.retain(|name| captured.contains(name)); // such as a heartbeat table
        let named = BTreeSet::from_iter(&names);
        let parsed: Vec<_> = patterns
            .iter()
            .map(|text| TablePattern::of(text))
            .collect::<Option<_>>()?;
        let selected = existing.iter().map(|table| &table.root).filter(|name| {
            named.contains(name) || parsed.iter().any(|pattern| pattern.split(name).is_some())
        });
        (BTreeSet::from_iter(selected) == captured).then(|| [names, patterns].concat())
    };
    // Debezium ignores case.
    let written = values(settings)?;
    let lower = BTreeSet::from_iter(written.iter().map(|value| value.to_lowercase()));
    select(written).or_else(|| select(Vec::from_iter(lower)))
}

/// Returns the values of `table` for a connector whose database cannot be queried, unless they would
/// select whole schemas, or other settings depend on the names of the tables.
pub(super) fn unchecked_patterns(settings: &ConnectSettings) -> Option<Vec<String>> {
    let needs_names = !settings
        .names("column.* *.exclude.list predicates")
        .is_empty();
    values(settings)
        .filter(|values| !needs_names && !values.iter().any(|value| value.ends_with(".*")))
}

fn values(settings: &ConnectSettings) -> Option<Vec<String>> {
    let globs = |name| -> Option<Vec<_>> {
        expressions(settings, name)
            .iter()
            .map(|one| glob(one))
            .collect()
    };
    let schemas = globs("schema.include.list")?;
    let mut values = Vec::new();
    for mut text in globs(INCLUDE_LIST)? {
        if !text.contains('.') {
            // The dot is then part of what a wildcard matches.
            text.insert_str(text.find('*')?, "*.");
        }
        let alternatives = match text.strip_prefix("*.") {
            Some(table) if !schemas.is_empty() => schemas
                .iter()
                .map(|schema| format!("{schema}.{table}"))
                .collect(),
            _ => vec![text],
        };
        values.extend(alternatives);
    }
    let mut seen = BTreeSet::new();
    values.retain(|value| seen.insert(value.clone()));
    let are_valid = values.iter().all(|value| value.matches('.').count() == 1);
    (are_valid && named(settings).is_none() && values.concat().contains('*')).then_some(values)
}

/// Replaces each part of an expression that is not literal with `*`. A single dot is taken as
/// literal, because that is how such lists are written.
fn glob(mut expression: &str) -> Option<String> {
    let mut glob = String::new();
    while !expression.is_empty() {
        let found = ATOM.captures(expression)?;
        let atom = &found[1];
        if found.get(2).is_none() && !atom.starts_with('[') && ![r"\d", r"\w"].contains(&atom) {
            glob.push_str(atom.trim_start_matches('\\'));
        } else if !glob.ends_with('*') {
            glob.push('*');
        }
        expression = &expression[found[0].len()..];
    }
    Some(glob)
}
#[cfg(test)]
mod tests {
    use super::*;

    fn settings(pairs: &[(&str, &str)]) -> ConnectSettings {
        ConnectSettings(
            pairs
                .iter()
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
        )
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
                found,
                names.map(|all| all.into_iter().map(str::to_owned).collect())
            );
        }
        assert_eq!(named(&ConnectSettings::default()), None);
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
            report(&mut tracker, None, false);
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
        let rule = table_filter(&settings(&[
            ("table.include.list", "public.OutBox.*"),
            ("schema.exclude.list", "old"),
        ]));
        assert!(rule("public", "public.outbox_2024") && !rule("public", "public.an_outbox"));
        assert!(!rule("old", "old.outbox"));
        let all = table_filter(&settings(&[
            ("table.exclude.list", "public.orders"),
            ("schema.include.list", "public"),
        ]));
        assert!(
            all("public", "public.outbox")
                && !all("public", "public.orders")
                && !all("other", "other.outbox")
        );
    }
}
