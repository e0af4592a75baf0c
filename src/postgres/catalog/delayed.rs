//! Recognizes rows that are meant for later, and tables that probably hold some.

use std::sync::LazyLock;

use postgres_protocol::escape::escape_literal;
use postgres_types::Type;
use regex::Regex;

use super::columns::{read_all_columns, read_columns};
use super::members::MemberSql;
use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, convert::Column, member::Delayed};
use crate::error::{Error, Result};
use crate::postgres::Query;

/// The usual names of a column that holds the time at which a row is due. MassTransit's is
/// `EnqueueTime`.
static DUE_TIME: LazyLock<Regex> = LazyLock::new(|| {
    ignoring_case(
        "^(enqueue_?time|not_?before|delay(ed)?_?until|(scheduled?|deliver|send|publish|due|available|visible)_?(at|after|for))$",
    )
});

/// A regular expression, for PostgreSQL too, that matches a status which suggests a delay. It must
/// be applied without regard to case.
pub(crate) const DELAYED_STATUS: &str = "delay|defer|postpone";

/// The usual names of a column that holds the status of a row's delivery. A label of any other enum
/// column, such as the event type `FlightDelayed`, describes the event instead.
static STATUS_COLUMN: LazyLock<Regex> = LazyLock::new(|| {
    ignoring_case(
        "^((outbox|message|msg|event|publish|publication|send|dispatch|processing)_?)?(status|state)(_?name)?$",
    )
});

static STATUS: LazyLock<Regex> = LazyLock::new(|| ignoring_case(DELAYED_STATUS));

fn ignoring_case(pattern: &str) -> Regex {
    Regex::new(&format!("(?i-u){pattern}")).expect("the expression is valid")
}

/// Returns the SQL condition, never NULL, for a row `r` of the table itself that `delayed` marks.
pub(crate) async fn condition(
    client: &impl Query,
    table: &TableConfig,
    members: &MemberSql,
) -> Result<Option<String>> {
    let Some(Delayed { column, values }) = &table.delayed else {
        return Ok(None);
    };
    let columns = read_columns(client, table).await?;
    let exists = |name: &&String| {
        columns.iter().any(|column| column.name == **name)
            || table.members.iter().any(|member| member.name == **name)
    };
    let name = column.0.iter().find(exists);
    let name =
        name.ok_or_else(|| Error::usage(format!("table {} has no column {column}", table.name())))?;
    Ok(Some(delayed_sql(&members.value(name), values)))
}

/// Returns the condition that `column` has one of `values`, or any value if there are none. Both
/// are compared as in `core::member`.
pub(crate) fn delayed_sql(column: &str, values: &[String]) -> String {
    if values.is_empty() {
        return format!("({column} IS DISTINCT FROM NULL)");
    }
    let spellings = values.iter().flat_map(|value| match value.trim_end() {
        "t" | "true" => vec!["t", "true"],
        "f" | "false" => vec!["f", "false"],
        other => vec![other],
    });
    let list = Vec::from_iter(spellings.map(escape_literal)).join(", ");
    format!("((rtrim({column}::text) IN ({list})) IS TRUE)")
}

/// Returns a warning for each table whose columns suggest delayed rows, unless the configuration
/// provides for them.
pub(crate) async fn warnings(client: &impl Query, config: &Config) -> Result<Vec<Diagnostic>> {
    let columns = read_all_columns(client, &config.tables).await?;
    let tables = config.tables.iter().zip(&columns);
    Ok(tables
        .filter_map(|(table, columns)| warning(table, columns))
        .collect())
}

fn warning(table: &TableConfig, columns: &[Column]) -> Option<Diagnostic> {
    let has = |name: &str| columns.iter().any(|column| column.name == name);
    let status = columns
        .iter()
        .filter(|column| STATUS_COLUMN.is_match(&column.name))
        .find_map(|column| {
            Some((
                &column.name,
                column.labels.iter().find(|label| STATUS.is_match(label))?,
            ))
        });
    let mut hint = "set delayed in [[outbox]], or leave those rows out with a row filter (see docs/frameworks.md)";
    let delayed = table.delayed.as_ref().map(|delayed| &delayed.column);
    let sign = if table.has_other_rows {
        return None;
    } else if has("StatusName") && has("ExpiresAt") && has("Content") {
        if delayed.is_some_and(|column| table.member(column).is_some()) {
            return None;
        }
        hint = "follow the recipe for CAP in docs/frameworks.md";
        "it has the columns of CAP's outbox, in which a message gets the status Delayed only after it was inserted".to_owned()
    } else if delayed.is_some() {
        return None;
    } else if let Some((column, label)) = status {
        format!("column {column:?} can have the value {label:?}")
    } else {
        let times = [
            Type::TIMESTAMP.oid(),
            Type::TIMESTAMPTZ.oid(),
            Type::INT8.oid(),
        ];
        let due = columns
            .iter()
            .find(|column| times.contains(&column.type_oid) && DUE_TIME.is_match(&column.name))?;
        format!("column {:?} suggests a due time", due.name)
    };
    let fact = format!(
        "table {} might hold rows that are meant for later, which the worker would publish immediately",
        table.name()
    );
    Some(Diagnostic::new(fact).with_detail(sign).with_hint(hint))
}
