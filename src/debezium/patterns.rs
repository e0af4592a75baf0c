//! Translates the regular expressions of `table.include.list` into table patterns.
//!
//! A pattern has only `*`, so it can match more than the expression. It is used only if it selects
//! the same tables of the database.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use regex::Regex;

use super::settings::ConnectSettings;
use super::tables::{CapturableTable, expressions, named};
use crate::config::TablePattern;

/// One atom of a regular expression and its quantifier. Groups and anchors are not atoms.
static ATOM: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"^(\\[dw]|\\?[_-]|\[[^\]]+\]|[\w.])([*+?]|\{[0-9,]+\})?")
        .expect("the expression is valid")
});

/// Returns the values of `table` that select `captured` among the `existing` tables, and will select
/// future ones as the connector does. Returns `None` if there are none, or the list has only names.
pub(super) fn translate(
    settings: &ConnectSettings,
    captured: &[String],
    existing: &[CapturableTable],
) -> Option<Vec<String>> {
    let select = |values: Vec<String>| {
        let (patterns, mut names): (Vec<_>, _) =
            values.into_iter().partition(|value| value.contains('*'));
        names.retain(|name| captured.contains(name)); // such as a heartbeat table
        let parsed: Vec<_> = patterns
            .iter()
            .map(|text| TablePattern::of(text))
            .collect::<Option<_>>()?;
        let selected = existing.iter().map(|table| &table.root).filter(|name| {
            names.contains(name) || parsed.iter().any(|pattern| pattern.split(name).is_some())
        });
        (BTreeSet::from_iter(selected) == BTreeSet::from_iter(captured))
            .then(|| [names, patterns].concat())
    };
    // Debezium ignores case.
    let written = values(settings)?;
    let lower = BTreeSet::from_iter(written.iter().map(|value| value.to_lowercase()));
    select(written).or_else(|| select(Vec::from_iter(lower)))
}

/// Returns the values of `table` for a connector whose database cannot be queried, unless they would
/// select whole schemas, or other settings depend on the names of the tables.
pub(super) fn translate_unchecked(settings: &ConnectSettings) -> Option<Vec<String>> {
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
    for mut text in globs("table.include.list")? {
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
        for value in alternatives {
            if !values.contains(&value) {
                values.push(value);
            }
        }
    }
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
