//! Recognizes rows that are meant for later, and tables that probably hold some.

use std::sync::LazyLock;

use postgres_protocol::escape::{escape_identifier, escape_literal};
use postgres_types::Type;
use regex::Regex;

use super::columns::{has_default, read_all_columns, read_columns};
use super::{creation_time::creation_time, members::MemberSql, table_sample};
use crate::config::{Config, TableConfig, qualified};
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

/// The number of pages that are searched for a row that was meant for later.
pub(crate) const SAMPLED_PAGES: i64 = 1_000;
/// Fewer rows do not show that an application schedules nothing.
const ROWS_MIN: u32 = 20;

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

/// What the tables' columns and rows suggest about delayed rows that the configuration does not provide for.
#[derive(Default)]
pub(crate) struct Signs {
    /// A setting would recognize the rows, and end the warning.
    pub warnings: Vec<Diagnostic>,
    /// No setting would, so only the application's author can judge these.
    pub due_times: Vec<DueTime>,
}

/// A column whose name suggests a due time, and that every row has a value in.
pub(crate) struct DueTime {
    pub table: TableConfig,
    pub column: Column,
}

const INSERT_WHEN_DUE: &str =
    "have the application insert each event only once it is due, because no setting compares times";

impl DueTime {
    /// Returns the SQL condition that a due time follows a row's creation. One can come from the
    /// application's clock, and the other from the server's.
    pub(crate) fn is_later(due: &str, created: &str) -> String {
        format!("{due} > {created} + interval '5 s'")
    }

    pub(crate) fn note(&self) -> Diagnostic {
        might_delay(&self.table)
            .with_detail(suggests_due_time(&self.column))
            .with_hint("if only the pollers' retries move it into the future, nothing needs doing")
            .with_hint(format!("otherwise {INSERT_WHEN_DUE}"))
    }

    /// Describes the column once rows have shown that the application sets it.
    pub(crate) fn scheduled(&self) -> Diagnostic {
        let (table, column) = (self.table.name(), &self.column.name);
        Diagnostic::new(format!(
            "table {table} has rows whose {column:?} is later than their creation, without a retry"
        ))
        .with_detail("the worker would publish such a row immediately")
        .with_hint(INSERT_WHEN_DUE)
    }
}

fn might_delay(table: &TableConfig) -> Diagnostic {
    Diagnostic::new(format!(
        "table {} might hold rows that are meant for later, which the worker would publish immediately",
        table.name()
    ))
}

fn suggests_due_time(column: &Column) -> String {
    format!("column {:?} suggests a due time", column.name)
}

impl Signs {
    pub(crate) fn notes(&self) -> impl Iterator<Item = Diagnostic> {
        self.due_times.iter().map(DueTime::note)
    }

    pub(crate) async fn read(client: &impl Query, config: &Config) -> Result<Self> {
        let columns = read_all_columns(client, &config.tables).await?;
        let mut signs = Signs::default();
        for (table, columns) in config.tables.iter().zip(&columns) {
            if table.has_other_rows {
                continue;
            }
            let mut due = None;
            for column in columns.iter().filter(|column| is_due_time(column)) {
                // If the rows cannot be read, the name decides.
                let is_unused = delays_nothing(client, table, columns, column).await;
                if !is_unused.unwrap_or(false) {
                    due = due.or(Some(column));
                }
            }
            signs.add(table, columns, due);
        }
        Ok(signs)
    }

    /// `due` is a column that might hold a due time.
    fn add(&mut self, table: &TableConfig, columns: &[Column], due: Option<&Column>) {
        const ROW_FILTER: &str = "or, unless you need cutover, leave those rows out with a row filter (see docs/frameworks.md)";
        let fact = might_delay(table);
        let has = |name: &str| columns.iter().any(|column| column.name == name);
        let delayed = table.delayed.as_ref().map(|delayed| &delayed.column);
        if has("StatusName") && has("ExpiresAt") && has("Content") {
            if delayed.is_none_or(|column| table.member(column).is_none()) {
                let warning = fact
                    .with_detail("it has the columns of CAP's outbox, in which a message gets the status Delayed only after it was inserted")
                    .with_hint("follow the recipe for CAP in docs/frameworks.md");
                self.warnings.push(warning);
            }
            return;
        }
        if delayed.is_some() {
            return;
        }
        if let Some((column, label)) = delayed_status(columns) {
            let warning = fact
                .with_detail(format!("column {column:?} can have the value {label:?}"))
                .with_hint(format!(
                    "set delayed = {{ column = {column:?}, values = [{label:?}] }} in [[outbox]]"
                ));
            self.warnings.push(warning.with_hint(ROW_FILTER));
        } else if let Some(due) = due {
            let name = &due.name;
            let fact = fact.with_detail(suggests_due_time(due));
            // `delayed` compares no times: it would stop every row that has one.
            if due.optional && !has_default(due) {
                let warning = fact.with_hint(format!(
                    "if it is NULL in every new event that is due at once, set delayed = {{ column = {name:?} }} in [[outbox]], which makes any other row unpublishable"
                ));
                self.warnings.push(warning.with_hint(ROW_FILTER));
            } else {
                self.due_times.push(DueTime {
                    table: table.clone(),
                    column: due.clone(),
                });
            }
        }
    }
}

/// Returns whether the stored rows show that column `due` is NULL, or the time at which a row was written.
async fn delays_nothing(
    client: &impl Query,
    table: &TableConfig,
    columns: &[Column],
    due: &Column,
) -> Result<bool> {
    let (what, name) = ("read the due times in the outbox table", qualified(table));
    let may_read = "SELECT has_table_privilege($1::text, 'SELECT')";
    if table.delayed.is_some() || !client.one::<bool>(what, may_read, &[&name]).await? {
        return Ok(false);
    }
    let created = creation_time(columns, &table.timestamp, &due.name);
    let time = escape_identifier(&due.name);
    let is_later = match created.filter(|created| created.type_oid == due.type_oid) {
        Some(created) => {
            let is_later = DueTime::is_later(&time, &escape_identifier(&created.name));
            format!("{time} IS NOT NULL AND ({is_later}) IS NOT FALSE")
        }
        None => format!("{time} IS NOT NULL"),
    };
    let pages = table_sample::clause(client, table, SAMPLED_PAGES).await?;
    let sql =
        format!("SELECT count(*) >= {ROWS_MIN} AND NOT bool_or({is_later}) FROM {name} {pages}");
    client.one(what, &sql, &[]).await
}

/// Returns a status column, and its label that suggests a delay.
fn delayed_status(columns: &[Column]) -> Option<(&String, &String)> {
    columns
        .iter()
        .filter(|column| STATUS_COLUMN.is_match(&column.name))
        .find_map(|column| {
            let label = column.labels.iter().find(|label| STATUS.is_match(label))?;
            Some((&column.name, label))
        })
}

fn is_due_time(column: &Column) -> bool {
    let is_time = matches!(
        Type::from_oid(column.type_oid),
        Some(Type::TIMESTAMP | Type::TIMESTAMPTZ | Type::INT8)
    );
    is_time && DUE_TIME.is_match(&column.name)
}
