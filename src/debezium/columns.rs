//! Translates the connector settings that exclude columns or change how their values are encoded.

use super::plan::{OutboxSection, TypeSetting};
use super::settings::{SettingTracker, whole_name};

const AS_NUMBER: &str = "Debezium writes numeric as a number";

/// The type-dependent settings, each with its default, which the worker's output matches.
const TYPE_SETTINGS: [(TypeSetting, &str); 6] = [
    (
        (
            "binary.handling.mode",
            "bytea",
            "Debezium writes bytea as text",
        ),
        "bytes",
    ),
    (
        (
            "interval.handling.mode",
            "interval",
            "Debezium writes interval as text",
        ),
        "numeric",
    ),
    (
        (
            "money.fraction.digits",
            "money",
            "Debezium writes money with a different number of fraction digits",
        ),
        "2",
    ),
    (
        ("header.converter.decimal.format", "numeric", AS_NUMBER),
        "BASE64",
    ),
    (
        ("key.converter.decimal.format", "numeric", AS_NUMBER),
        "BASE64",
    ),
    (
        ("value.converter.decimal.format", "numeric", AS_NUMBER),
        "BASE64",
    ),
];

/// Consumes the type-dependent settings and returns those with a non-default value. Call it before
/// the converters consume their options.
pub(super) fn type_settings(
    tracker: &mut SettingTracker,
    outbox: &mut OutboxSection,
) -> Vec<TypeSetting> {
    const DECIMALS: &str = "decimal.handling.mode";
    let mut found = Vec::new();
    for (setting @ (name, type_name, why), default) in TYPE_SETTINGS {
        if tracker.is(name, default) {
            tracker.note(name, "not needed");
        } else if tracker.contains_key(name) {
            tracker.note(
                name,
                format!("matters only if a published column has type {type_name}: {why}"),
            );
            found.push(setting);
        }
    }
    if tracker.is(DECIMALS, "precise") {
        tracker.note(DECIMALS, "not needed");
    } else if let Some(mode) = tracker.becomes(DECIMALS, "outbox.decimals") {
        outbox.decimals = Some(mode.trim().to_lowercase());
        // The worker has no equivalent for this.
        found.push((
            DECIMALS,
            "money",
            "Debezium encodes money differently in this mode",
        ));
    }
    found
}

/// Translates the lists of columns, and reports masking and truncation settings, such as
/// `column.mask.with.12.chars`.
pub(super) fn read(tracker: &mut SettingTracker, tables: &[String], outbox: &mut OutboxSection) {
    // Debezium matches whole names, ignoring case (`Strings.setOfRegex`).
    let settings = tracker.clone();
    let matches = |name: &str, column: &str| {
        settings.list(name).iter().any(|pattern| {
            // Assume that a pattern matches if the regex crate cannot parse it.
            whole_name(&format!("(?i){pattern}")).is_none_or(|whole| {
                tables
                    .iter()
                    .any(|table| whole.is_match(&format!("{table}.{column}")))
            })
        })
    };
    for (name, shows) in [
        ("column.include.list", true),
        ("column.exclude.list", false),
    ] {
        let hides = |column: &str| tracker.contains_key(name) && matches(name, column) != shows;
        if !outbox.published_columns().any(hides) {
            tracker.note_if_set(
                name,
                "not needed: it excludes no column that the records use",
            );
        } else if outbox.missing_ignored && !hides(&outbox.payload) && !hides(&outbox.id) {
            for fields in [&mut outbox.headers, &mut outbox.envelope] {
                fields.retain(|field| !field.column().is_some_and(hides));
            }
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
    for name in tracker.names("column.mask.* column.truncate.*") {
        if matches(&name, &outbox.key)
            || outbox
                .published_columns()
                .any(|column| matches(&name, column))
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
