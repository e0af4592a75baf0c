//! Translates the connector settings that exclude columns or change how their values are encoded.

use regex::Regex;

use super::outbox::{HeaderSource, OutboxSection};
use super::tracker::{SettingTracker, split_list};

/// A connector setting that affects records only if a published column has a particular type.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TypeSetting {
    pub setting: String,
    /// The affected type, as in `pg_type.typname`.
    pub type_name: &'static str,
    pub why: &'static str,
}

impl TypeSetting {
    /// Returns `key`, `value` or `header` if this is an option of that converter.
    pub(crate) fn part(&self) -> Option<&str> {
        Some(self.setting.split_once(".converter.")?.0)
    }

    /// Returns whether the setting affects only numerics with a declared scale (Connect's
    /// `Decimal`).
    pub(crate) fn needs_scale(&self) -> bool {
        self.setting.ends_with("decimal.format")
    }
}

/// Type-dependent settings as (name, default, type, effect of another value). The worker's output
/// matches the defaults.
const TYPE_SETTINGS: &[(&str, &str, &str, &str)] = &[
    (
        "binary.handling.mode",
        "bytes",
        "bytea",
        "Debezium writes bytea as text",
    ),
    (
        "interval.handling.mode",
        "numeric",
        "interval",
        "Debezium writes interval as text",
    ),
    (
        "money.fraction.digits",
        "2",
        "money",
        "Debezium writes money with a different number of fraction digits",
    ),
    (
        "header.converter.decimal.format",
        "BASE64",
        "numeric",
        "Debezium writes numeric as a number",
    ),
    (
        "key.converter.decimal.format",
        "BASE64",
        "numeric",
        "Debezium writes numeric as a number",
    ),
    (
        "value.converter.decimal.format",
        "BASE64",
        "numeric",
        "Debezium writes numeric as a number",
    ),
];

pub(crate) fn read(tracker: &mut SettingTracker, tables: &[String], outbox: &mut OutboxSection) {
    column_lists(tracker, tables, outbox);
    masks(tracker, tables, outbox);
}

/// Consumes the type-dependent settings and returns those with a non-default value. Call it before
/// the converters consume their options.
pub(crate) fn options(tracker: &mut SettingTracker) -> Vec<TypeSetting> {
    let mut by_type = Vec::new();
    for (name, default, kind, why) in TYPE_SETTINGS {
        if !tracker.remaining.contains_key(*name) {
            continue;
        }
        if tracker.is(name, default) {
            tracker.note(name, "not needed");
            continue;
        }
        tracker.note(
            name,
            &format!("matters only if a published column has type {kind}: {why}"),
        );
        by_type.push(TypeSetting {
            setting: (*name).to_owned(),
            type_name: kind,
            why,
        });
    }
    by_type
}

/// Translates `decimal.handling.mode` to `outbox.decimals`. The mode also affects `money`, for
/// which the worker has no equivalent.
pub(crate) fn decimals(
    tracker: &mut SettingTracker,
    by_type: &mut Vec<TypeSetting>,
) -> Option<String> {
    const MODE: &str = "decimal.handling.mode";
    if tracker.is(MODE, "precise") {
        tracker.note(MODE, "not needed");
        return None;
    }
    let mode = tracker.becomes(MODE, "outbox.decimals")?;
    let why = "Debezium encodes money differently in this mode";
    by_type.push(TypeSetting {
        setting: MODE.to_owned(),
        type_name: "money",
        why,
    });
    Some(mode.trim().to_lowercase())
}

/// Returns whether a pattern in `list` matches the column in any of the tables. Debezium matches
/// whole names, ignoring case (`Strings.setOfRegex`).
fn matches(list: &str, tables: &[String], column: &str) -> bool {
    split_list(list).any(|pattern| {
        let whole = Regex::new(&format!("(?i)^(?:{pattern})$"));
        // Assume that a pattern matches if the regex crate cannot parse it.
        whole.map_or(true, |whole| {
            tables
                .iter()
                .any(|table| whole.is_match(&format!("{table}.{column}")))
        })
    })
}

fn column_lists(tracker: &mut SettingTracker, tables: &[String], outbox: &mut OutboxSection) {
    for (name, shows) in [
        ("column.include.list", true),
        ("column.exclude.list", false),
    ] {
        let Some(list) = tracker.remaining.get(name).cloned() else {
            continue;
        };
        let hides = |column: &str| matches(&list, tables, column) != shows;
        if !outbox.published_columns().any(hides) {
            tracker.note(
                name,
                "not needed: it excludes no column that the records use",
            );
        } else if outbox.missing_ignored && !hides(&outbox.payload) && !hides(&outbox.id) {
            outbox.headers.retain(
                |header| !matches!(&header.from, HeaderSource::Column(column) if hides(column)),
            );
            outbox.envelope.retain(|(_, column)| !hides(column));
            tracker.note(
                name,
                "the excluded columns are also left out of outbox.headers and outbox.envelope",
            );
        } else {
            tracker.differs(
                name,
                "excludes a column that the records use; outbox-tailer will publish that column",
            );
        }
    }
}

/// Reports masking and truncation settings, such as `column.mask.with.12.chars`.
fn masks(tracker: &mut SettingTracker, tables: &[String], outbox: &OutboxSection) {
    let kinds = ["column.mask.", "column.truncate."];
    let names: Vec<String> = tracker
        .remaining
        .keys()
        .filter(|name| kinds.iter().any(|kind| name.starts_with(kind)))
        .cloned()
        .collect();
    for name in names {
        let list = tracker.remaining.get(&name).cloned().unwrap_or_default();
        if outbox
            .published_columns()
            .chain([outbox.key.as_str()])
            .any(|column| matches(&list, tables, column))
        {
            tracker.differs(
                &name,
                "not supported: outbox-tailer does not mask or truncate values",
            );
        } else {
            tracker.note(
                &name,
                "not needed: it matches no column that the records use",
            );
        }
    }
}
