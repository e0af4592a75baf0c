//! The validated configuration of one outbox table, and the syntax of its name.

use std::ops::Deref;

use postgres_protocol::escape::escape_identifier;

use super::lines::OutboxSection;
use super::validation::{check_identifier, usage_error};
use crate::core::convert::Precision;
use crate::core::outbox_config::Outbox;
use crate::core::outbox_event::{BindError, ColumnName};
use crate::core::{Diagnostic, RelayError};
use crate::core::{Step, quote::Command};
use crate::error::{Error, LIST_BOTH_NAMES, Refusal, Result, from_relay_error};

/// The topic of the default preset.
pub(super) const DEFAULT_TOPIC: &str = "outbox.event.order";

/// The configuration of one outbox table: its record mapping, and the settings for reading its
/// stored rows.
#[derive(Debug, Clone)]
pub struct TableConfig {
    pub outbox: Outbox,
    /// The column that orders the stored events of a key. With `None`, the primary key orders them.
    pub order: Option<ColumnName>,
    /// The `time_precision` as it is configured, even if no format uses it.
    pub(crate) time_precision: Precision,
    /// Whether the publication's row filter is meant to leave out rows that no worker publishes.
    pub has_other_rows: bool,
    /// The pattern that selected this table, or `None` if the configuration names it.
    pub pattern: Option<String>,
    /// The preset, as hints name it.
    pub(super) preset: String,
    /// The columns that the preset supplied, each with the key that would override it.
    pub(super) preset_columns: Vec<(&'static str, ColumnName)>,
    /// Whether this is the table that applies if the configuration has no `[[outbox]]` section.
    pub(crate) is_default: bool,
    pub(crate) section: OutboxSection,
}

impl TableConfig {
    /// Returns the name of the table's `[[outbox]]` entry: the pattern, or else the table's name.
    pub(crate) fn entry(&self) -> String {
        self.pattern.clone().unwrap_or_else(|| self.name())
    }

    /// Returns the topic, unless it is a template or a default, which unrelated services can have in
    /// common.
    pub(crate) fn own_topic(&self) -> Option<&str> {
        self.topic.fixed().filter(|topic| *topic != DEFAULT_TOPIC)
    }

    /// Returns whether the events have a key, without which they have no order to preserve.
    pub(crate) fn has_key(&self) -> bool {
        self.member(&self.key)
            .is_none_or(|key| key.column.is_some())
    }

    /// Reports that the table does not exist, with a hint if the user did not write its name.
    pub(crate) fn not_found(&self) -> Diagnostic {
        let problem = Diagnostic::new(format!("table {} does not exist", self.name()));
        if self.is_default {
            problem.with_hint("this is the default table, because the configuration has no [[outbox]] section: add one that names your outbox table")
        } else {
            problem.with_hint(format!(
                "create the table, or correct its name in {}",
                self.section
            ))
        }
    }

    /// Adds a hint to a problem with `column` if the user did not write that column's name. The
    /// hint names the preset that supplied the column, and the keys that override it.
    pub fn with_preset_hint(
        &self,
        column: &ColumnName,
        problem: impl Into<Diagnostic>,
    ) -> Diagnostic {
        let supplied = self
            .preset_columns
            .iter()
            .filter(|(_, supplied)| supplied == column);
        let keys = Vec::from_iter(supplied.map(|(key, _)| format!("{key} = ..."))).join(" and ");
        if keys.is_empty() {
            return problem.into();
        }
        problem.into().with_hint(format!(
            "column {column} comes from {}: set {keys} in {} to override it, or choose another preset",
            self.preset, self.section
        ))
    }
}

impl Deref for TableConfig {
    type Target = Outbox;

    fn deref(&self) -> &Outbox {
        &self.outbox
    }
}

/// Converts a [`RelayError`] to an [`Error`]. If a row in the WAL lacks a column, the advice depends on that
/// column's use.
pub(crate) fn stream_error(tables: &[TableConfig], error: RelayError) -> Error {
    let RelayError::Columns {
        table: name,
        at,
        checked_at,
        source: BindError::NoColumn(column),
    } = &error
    else {
        return from_relay_error(error);
    };
    let Some(table) = tables.iter().find(|table| table.name() == *name) else {
        return from_relay_error(error);
    };
    let column = column.clone();
    // The table has the column now, so these rows might simply be older than it.
    if at < checked_at && table.can_omit(&column) {
        return Error::refusal(Refusal::Columns, table.with_preset_hint(&column, error.to_string()))
            .with_hint(LIST_BOTH_NAMES)
            .with_hint(r#"if it was added after these rows, set missing_columns = "ignore" in [[outbox]] and restart the worker, which publishes them without that column's header; remove the setting once the worker has caught up, because it also hides a renamed column"#)
            .with_step(Step::with("or, to publish the rows as the table has them now, run", Command::tailer("recover")));
    }
    let error = from_relay_error(error);
    Error::new(
        error.kind,
        table.with_preset_hint(&column, error.diagnostic()),
    )
}

/// Splits `schema.table` into its parts; the schema defaults to `public`. A part that contains a
/// dot or a quote must be in double quotes. Case is preserved.
pub(crate) fn split_name(text: &str) -> Result<(String, String)> {
    let [schema, table] = split_pieces(text)?.map(|pieces| pieces.join("*"));
    check_identifier(&schema, "outbox table")?;
    check_identifier(&table, "outbox table")?;
    Ok((schema, table))
}

/// Works like [`split_name`], and splits both parts at each `*` that is not in double quotes.
pub(super) fn split_pieces(text: &str) -> Result<[Vec<String>; 2]> {
    let mut parts = vec![vec![String::new()]];
    let mut chars = text.chars().peekable();
    let mut quoted = false;
    while let Some(c) = chars.next() {
        let part = parts.last_mut().expect("parts starts with one element");
        let is_start = *part == [""];
        let piece = part.last_mut().expect("a part starts with one piece");
        match c {
            '"' if quoted && chars.next_if_eq(&'"').is_some() => piece.push('"'),
            '"' if quoted || is_start => quoted = !quoted,
            '.' if !quoted => parts.push(vec![String::new()]),
            '*' if !quoted => part.push(String::new()),
            other => piece.push(other),
        }
    }
    if parts.len() == 1 {
        parts.insert(0, vec!["public".to_owned()]);
    }
    parts.try_into().ok().filter(|_| !quoted).ok_or_else(|| {
        usage_error(
            format!("invalid outbox table name {text:?}"),
            "write schema.table, with double quotes around a part that contains a dot",
        )
    })
}

/// Returns the table's schema-qualified name, quoted for SQL.
pub(crate) fn qualified(table: &TableConfig) -> String {
    format!(
        "{}.{}",
        escape_identifier(&table.schema),
        escape_identifier(&table.table)
    )
}
