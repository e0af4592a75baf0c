//! Settings that hide columns, or write their values in another way.

use regex::Regex;

use super::ledger::{Ledger, listed};
use super::outbox::{From, Outbox};

/// A setting that consumers notice only where a column has one of these types.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ByType {
    pub setting: String,
    /// `pg_type.typname`.
    pub kind: &'static str,
    pub why: &'static str,
}

impl ByType {
    /// `key`, `value` or `header`, where it is a converter's.
    pub(crate) fn part(&self) -> Option<&str> {
        Some(self.setting.split_once(".converter.")?.0)
    }

    /// Whether only numbers with a scale of their own are written by it (Connect's `Decimal`).
    pub(crate) fn needs_scale(&self) -> bool {
        self.setting.ends_with("decimal.format")
    }
}

/// With their defaults, which are what is written here.
const BY_TYPE: &[(&str, &str, &str, &str)] = &[
    ("binary.handling.mode", "bytes", "bytea", "Debezium writes bytea as text"),
    ("interval.handling.mode", "numeric", "interval", "Debezium writes interval as text"),
    ("money.fraction.digits", "2", "money", "Debezium writes money with a different number of fraction digits"),
    ("header.converter.decimal.format", "BASE64", "numeric", "Debezium writes numeric as a number"),
    ("key.converter.decimal.format", "BASE64", "numeric", "Debezium writes numeric as a number"),
    ("value.converter.decimal.format", "BASE64", "numeric", "Debezium writes numeric as a number"),
];

pub(crate) fn read(ledger: &mut Ledger, tables: &[String], outbox: &mut Outbox) {
    hidden(ledger, tables, outbox);
    changed(ledger, tables, outbox);
}

/// Before the converters take their own.
pub(crate) fn options(ledger: &mut Ledger) -> Vec<ByType> {
    let mut by_type = Vec::new();
    for (name, default, kind, why) in BY_TYPE {
        if !ledger.left.contains_key(*name) {
            continue;
        }
        if ledger.is(name, default) {
            ledger.note(name, "not needed");
            continue;
        }
        ledger.note(name, &format!("matters only if a published column has type {kind}: {why}"));
        by_type.push(ByType { setting: (*name).to_owned(), kind, why });
    }
    by_type
}

/// How `numeric` is written, and `money`, for which there is no such choice here.
pub(crate) fn decimals(ledger: &mut Ledger, by_type: &mut Vec<ByType>) -> Option<String> {
    const MODE: &str = "decimal.handling.mode";
    if ledger.is(MODE, "precise") {
        ledger.note(MODE, "not needed");
        return None;
    }
    let mode = ledger.becomes(MODE, "outbox.decimals")?;
    let why = "Debezium encodes money differently in this mode";
    by_type.push(ByType { setting: MODE.to_owned(), kind: "money", why });
    Some(mode.trim().to_lowercase())
}

/// Whether an expression of a list matches the column in some table. Debezium takes whole names, in any case
/// (`Strings.setOfRegex`).
fn matches(list: &str, tables: &[String], column: &str) -> bool {
    listed(list).any(|pattern| {
        let whole = Regex::new(&format!("(?i)^(?:{pattern})$"));
        // One that nobody here can read may match.
        whole.map_or(true, |whole| tables.iter().any(|table| whole.is_match(&format!("{table}.{column}"))))
    })
}

fn hidden(ledger: &mut Ledger, tables: &[String], outbox: &mut Outbox) {
    for (name, shows) in [("column.include.list", true), ("column.exclude.list", false)] {
        let Some(list) = ledger.left.get(name).cloned() else { continue };
        let hides = |column: &str| matches(&list, tables, column) != shows;
        if !outbox.shown().any(hides) {
            ledger.note(name, "not needed: it excludes no column that the records use");
        } else if outbox.missing_ignored && !hides(&outbox.payload) && !hides(&outbox.id) {
            outbox.headers.retain(|header| !matches!(&header.from, From::Column(column) if hides(column)));
            outbox.envelope.retain(|(_, column)| !hides(column));
            ledger.note(name, "the excluded columns are also left out of outbox.headers and outbox.envelope");
        } else {
            ledger.differs(name, "excludes a column that the records use; outbox-tailer will publish that column");
        }
    }
}

/// `column.mask.with.12.chars` and its kind.
fn changed(ledger: &mut Ledger, tables: &[String], outbox: &Outbox) {
    let kinds = ["column.mask.", "column.truncate."];
    let names: Vec<String> =
        ledger.left.keys().filter(|name| kinds.iter().any(|kind| name.starts_with(kind))).cloned().collect();
    for name in names {
        let list = ledger.left.get(&name).cloned().unwrap_or_default();
        if outbox.shown().chain([outbox.key.as_str()]).any(|column| matches(&list, tables, column)) {
            ledger.differs(&name, "not supported: outbox-tailer does not mask or truncate values");
        } else {
            ledger.note(&name, "not needed: it matches no column that the records use");
        }
    }
}
