//! Selects stored events by table, key, id, revision or time.

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Client;
use tokio_postgres::types::Type;

use super::reading::{self, READ_TABLE};
use super::rows::StoredTable;
use crate::config::{Config, split_name};
use crate::core::quote;
use crate::error::{Error, Result};
use crate::output::note;
use crate::postgres::{CouldNot, Query};

// The criteria that an event must meet, as the user typed them. The default selects all events.
// A doc comment here would become part of `--help`.
#[derive(Debug, Clone, Default, clap::Args, serde::Serialize)]
pub struct Selection {
    /// Select only events from this table [default: all]
    #[arg(long, value_name = "NAME")]
    pub table: Option<String>,
    /// Select only events with this key; can be repeated
    #[arg(long, value_name = "KEY")]
    pub key: Vec<String>,
    /// Select only keys greater than or equal to this one
    #[arg(long, value_name = "KEY")]
    pub from_key: Option<String>,
    /// Select only keys less than or equal to this one
    #[arg(long, value_name = "KEY")]
    pub to_key: Option<String>,
    /// Select only the event with this ID; can be repeated
    #[arg(long, value_name = "EVENT_ID")]
    pub id: Vec<String>,
    #[arg(skip)]
    #[serde(skip)]
    pub id_keys: Vec<String>,
    /// Select only events whose `order` column is at least this value
    #[arg(long, value_name = "N")]
    pub from_revision: Option<String>,
    /// Select only events whose `order` column is at most this value
    #[arg(long, value_name = "N")]
    pub to_revision: Option<String>,
    /// Select only events written at or after this time
    #[arg(long, value_name = "TIME")]
    pub since: Option<String>,
    /// Select only events written before this time
    #[arg(long, value_name = "TIME")]
    pub until: Option<String>,
    /// Timestamp column for --since and --until [default: the commit time, which requires
    /// track_commit_timestamp]
    #[arg(long, value_name = "NAME")]
    pub time_column: Option<String>,
}

/// `id` or `key`, with one value of that option as the user typed it.
pub(crate) type SelectedValue = (&'static str, String);

impl Selection {
    /// Returns the ids and the keys that are listed one by one.
    pub(crate) fn values(&self) -> impl Iterator<Item = SelectedValue> {
        let ids = self.id.iter().map(|id| ("id", id.clone()));
        ids.chain(self.key.iter().map(|key| ("key", key.clone())))
    }

    /// Returns those of [`Selection::values`] that a selected row of `table` has. At least one row must match `condition`.
    pub(crate) async fn matched(
        &self,
        client: &impl Query,
        table: &StoredTable,
        condition: &str,
    ) -> Result<Vec<SelectedValue>> {
        let mut matched = Vec::new();
        for (option, column, values) in
            [("id", &table.id, &self.id), ("key", &table.key, &self.key)]
        {
            if values.len() <= 1 {
                matched.extend(values.iter().map(|value| (option, value.clone())));
                continue;
            }
            let quoted = |value: &String| {
                format!("\"{}\"", value.replace('\\', "\\\\").replace('"', "\\\""))
            };
            let array = format!(
                "{{{}}}",
                Vec::from_iter(values.iter().map(quoted)).join(",")
            );
            // The empty array gives the literal the column's type. With a NULL, `coalesce` turns a domain into its base type
            // (PostgreSQL's manual, "UNION, CASE, and Related Constructs").
            let sql = format!(
                "SELECT n FROM unnest(array_cat(ARRAY(SELECT coalesce({column}, NULL) FROM {from} LIMIT 0), {})) WITH ORDINALITY u (v, n)
                 WHERE v IN (SELECT {column} FROM {from} WHERE {condition})",
                escape_literal(&array),
                from = table.from
            );
            let numbers: Vec<i64> = client
                .rows(READ_TABLE, &sql, &[])
                .await
                .map_err(selection_error)?;
            matched.extend(
                numbers
                    .into_iter()
                    .map(|n| (option, values[n as usize - 1].clone())),
            );
        }
        Ok(matched)
    }

    /// Returns the name of each selected outbox whose events are not read, with the reason.
    pub(crate) fn uncovered(&self, config: &Config) -> Vec<(String, &'static str)> {
        let prefixes = config
            .prefixes
            .iter()
            .map(|entry| (entry.name(), "logical decoding messages are not stored"));
        let tables = config.matches.unstreamed.iter().map(|table| {
            (
                table.name(),
                "it is not streamed until `outbox-tailer init` adds it",
            )
        });
        prefixes
            .chain(tables)
            .filter(|(name, _)| self.table.iter().all(|table| table == name))
            .collect()
    }

    /// Prints which selected outboxes `command` does not cover. Fails if it covers none.
    pub(crate) fn note_uncovered(&self, config: &Config, command: &str) -> Result<()> {
        config.require_table(command)?;
        for (name, why) in self.uncovered(config) {
            if self.table.is_none() {
                note(&format!(
                    "note: {command} does not cover {}, because {why}",
                    quote::text(&name)
                ));
            }
        }
        Ok(())
    }

    /// Returns a copy of the configuration with only the selected table.
    pub(crate) fn restrict(&self, config: &Config) -> Result<Config> {
        let mut restricted = config.clone();
        let Some(wanted) = &self.table else {
            return Ok(restricted);
        };
        if let Some((name, why)) = self.uncovered(config).first() {
            return Err(Error::usage(format!(
                "--table {} has no rows to read, because {why}",
                quote::text(name)
            )));
        }
        // Accept the name as messages print it or as the configuration file spells it.
        let spelled = split_name(wanted).ok();
        restricted.tables.retain(|table| {
            table.name() == *wanted || spelled == Some((table.schema.clone(), table.table.clone()))
        });
        if restricted.tables.is_empty() {
            let known = Vec::from_iter(config.tables.iter().map(|table| table.name())).join(", ");
            return Err(
                Error::usage(format!("--table {wanted} is not a configured outbox table"))
                    .with_hint(format!("use one of: {known}")),
            );
        }
        Ok(restricted)
    }

    /// Returns the SQL condition for the selected rows of one table. Values are compared in the
    /// column's own type.
    pub(crate) async fn condition(&self, client: &Client, table: &StoredTable) -> Result<String> {
        let StoredTable { id, key, name, .. } = table;
        let [keys, ids, id_keys] = [&self.key, &self.id, &self.id_keys].map(|values| {
            Vec::from_iter(values.iter().map(|value| escape_literal(value))).join(", ")
        });
        let mut sql = "true".to_owned();
        for (column, values) in [(key, &keys), (id, &ids)] {
            if !values.is_empty() {
                sql += &format!(" AND {column} IN ({values})");
            }
        }
        if !id_keys.is_empty() {
            sql += &format!(
                " AND (format('%s', {id}), format('%s', {key})) IN (SELECT * FROM unnest(ARRAY[{ids}], ARRAY[{id_keys}]))"
            );
        }
        let mut between =
            |column: &str, from: &Option<String>, below, to| {
                for (operator, value) in [(">=", from), (below, to)] {
                    sql.extend(value.iter().map(|value| {
                        format!(" AND {column} {operator} {}", escape_literal(value))
                    }));
                }
            };
        between(key, &self.from_key, "<=", &self.to_key);
        if self.from_revision.is_some() || self.to_revision.is_some() {
            let [order] = &*table.order else {
                return Err(Error::usage(format!("--from-revision and --to-revision need a single ordering column, and table {name} has none"))
                    .with_hint("set order in the table's [[outbox]] section"));
            };
            between(order, &self.from_revision, "<=", &self.to_revision);
        }
        if self.since.is_some() || self.until.is_some() {
            let is_tracked = "SELECT current_setting('track_commit_timestamp')::boolean";
            let written = if let Some(column) = &self.time_column {
                &reading::column(column)
            } else if client.one(READ_TABLE, is_tracked, &[]).await? {
                // The server might have discarded the timestamp.
                "coalesce(pg_xact_commit_timestamp(r.xmin), '-infinity')"
            } else {
                return Err(Error::usage("cannot apply --since or --until")
                    .because("the server does not record commit timestamps (track_commit_timestamp is off)")
                    .with_hint("use --time-column to name the column that holds each event's creation time"));
            };
            between(written, &self.since, "<", &self.until);
        }
        Ok(sql)
    }
}

/// Checks a condition without reading any row, and returns the types of the select list.
pub(crate) async fn probe(
    client: &Client,
    table: &StoredTable,
    list: &str,
    condition: &str,
) -> Result<Vec<Type>> {
    let statement = client
        .prepare(&format!(
            "SELECT {list} FROM {} WHERE {condition}",
            table.from
        ))
        .await;
    let statement = statement.could_not(READ_TABLE).map_err(selection_error)?;
    Ok(statement
        .columns()
        .iter()
        .map(|column| column.type_().clone())
        .collect())
}

/// Converts the error of a query with a selection. A value that its column's type rejects (SQLSTATE
/// class 22, data exception) is a usage error.
pub(crate) fn selection_error(e: Error) -> Error {
    match (e.sqlstate(), e.diagnostic().detail()) {
        (Some(code), Some(detail)) if code.starts_with("22") => Error::usage(format!(
            "invalid row selection: {detail}"
        ))
        .with_hint("give a value of the column's type; if the value is meant for one of several tables, name that table with --table"),
        _ => e,
    }
}
