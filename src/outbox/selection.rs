//! Selects stored events by table, key, id, revision or time.

use postgres_protocol::escape::{escape_identifier, escape_literal};
use tokio_postgres::{Client, GenericClient};

use crate::config::{Config, TableConfig, split_name};
use crate::core::{Diagnostic, quote};
use crate::error::{Error, Result};
use crate::outbox::reading::unreadable;
use crate::outbox::rows::StoredTable;
use crate::output::note;
use crate::postgres::sql_error;

/// The criteria that an event must meet, as the user typed them. The default selects all events.
#[derive(Debug, Default, serde::Serialize)]
pub(crate) struct Selection {
    pub table: Option<String>,
    pub key: Vec<String>,
    pub from_key: Option<String>,
    pub to_key: Option<String>,
    pub id: Vec<String>,
    /// If not empty, the key that each of those ids must have, because ids can repeat in different keys.
    #[serde(skip)]
    pub id_keys: Vec<String>,
    pub from_revision: Option<String>,
    pub to_revision: Option<String>,
    pub since: Option<String>,
    pub until: Option<String>,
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
        client: &impl GenericClient,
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
            for row in client.query(&sql, &[]).await.map_err(selection_error)? {
                matched.push((option, values[row.get::<_, i64>(0) as usize - 1].clone()));
            }
        }
        Ok(matched)
    }

    /// Returns the name of each selected outbox whose events are not read, with the reason.
    pub(crate) fn uncovered(&self, config: &Config) -> Vec<(String, &'static str)> {
        let prefixes = config.prefixes.iter();
        let prefixes =
            prefixes.map(|entry| (entry.name(), "logical decoding messages are not stored"));
        let tables = config.matches.unstreamed.iter();
        let tables = tables.map(|table| {
            (
                table.name(),
                "it is not streamed until `outbox-tailer init` adds it",
            )
        });
        let is_selected =
            |(name, _): &(String, _)| self.table.as_ref().is_none_or(|table| table == name);
        prefixes.chain(tables).filter(is_selected).collect()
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
        let mut config = config.clone();
        if let Some(wanted) = &self.table {
            if let Some((name, why)) = self.uncovered(&config).first() {
                return Err(Error::usage(format!(
                    "--table {} has no rows to read, because {why}",
                    quote::text(name)
                )));
            }
            let known: Vec<String> = config.tables.iter().map(|table| table.name()).collect();
            // Accept the name as messages print it or as the configuration file spells it.
            let spelled = split_name(wanted).ok();
            let is_meant = |table: &TableConfig| {
                table.name() == *wanted
                    || spelled.as_ref().is_some_and(|(schema, name)| {
                        (schema, name) == (&table.schema, &table.table)
                    })
            };
            config.tables.retain(is_meant);
            if config.tables.is_empty() {
                return Err(Error::usage(
                    Diagnostic::new(format!("--table {wanted} is not a configured outbox table"))
                        .with_hint(format!("use one of: {}", known.join(", "))),
                ));
            }
        }
        Ok(config)
    }

    /// Returns the SQL condition for the selected rows of one table. Values are compared in the
    /// column's own type.
    pub(crate) async fn condition(&self, client: &Client, table: &StoredTable) -> Result<String> {
        let key = &table.key;
        let id = &table.id;
        let mut all = vec!["true".to_owned()];
        let one_of = |column: &str, values: &[String]| {
            let values: Vec<String> = values.iter().map(|value| escape_literal(value)).collect();
            (!values.is_empty()).then(|| format!("{column} IN ({})", values.join(", ")))
        };
        let compare = |column: &str, operator: &str, value: &Option<String>| {
            value
                .as_ref()
                .map(|value| format!("{column} {operator} {}", escape_literal(value)))
        };
        all.extend(one_of(key, &self.key));
        all.extend(one_of(id, &self.id));
        if !self.id_keys.is_empty() {
            let array = |values: &[String]| {
                Vec::from_iter(values.iter().map(|value| escape_literal(value))).join(", ")
            };
            all.push(format!(
                "(format('%s', {id}), format('%s', {key})) IN (SELECT * FROM unnest(ARRAY[{}], ARRAY[{}]))",
                array(&self.id),
                array(&self.id_keys)
            ));
        }
        all.extend(compare(key, ">=", &self.from_key));
        all.extend(compare(key, "<=", &self.to_key));
        if self.from_revision.is_some() || self.to_revision.is_some() {
            let [order] = &*table.order else {
                return Err(Error::usage(
                Diagnostic::new(format!("--from-revision and --to-revision need a single ordering column, and table {} has none", table.name))
                    .with_hint("set order in the table's [[outbox]] section"),
            ));
            };
            all.extend(compare(order, ">=", &self.from_revision));
            all.extend(compare(order, "<=", &self.to_revision));
        }
        if self.since.is_some() || self.until.is_some() {
            let written = match &self.time_column {
                Some(column) => format!("r.{}", escape_identifier(column)),
                None => commit_time(client).await?,
            };
            all.extend(compare(&written, ">=", &self.since));
            all.extend(compare(&written, "<", &self.until));
        }
        Ok(all.join(" AND "))
    }
}

/// Returns the SQL expression for a row's commit time. It is `-infinity` if the server has
/// discarded the timestamp.
async fn commit_time(client: &Client) -> Result<String> {
    let tracked = client
        .query_one(
            "SELECT current_setting('track_commit_timestamp')::boolean",
            &[],
        )
        .await;
    if !tracked.map_err(unreadable)?.get::<_, bool>(0) {
        return Err(Error::usage(
            Diagnostic::new("cannot apply --since or --until")
                .with_detail(
                    "the server does not record commit timestamps (track_commit_timestamp is off)",
                )
                .with_hint(
                    "use --time-column to name the column that holds each event's creation time",
                ),
        ));
    }
    Ok("coalesce(pg_xact_commit_timestamp(r.xmin), '-infinity')".to_owned())
}

/// Converts the error of a query with a selection. A value that its column's type rejects (SQLSTATE
/// class 22, data exception) is a usage error.
pub(crate) fn selection_error(e: tokio_postgres::Error) -> Error {
    if e.code().is_some_and(|code| code.code().starts_with("22")) {
        let hint = "if the value is meant for one of several tables, name that table with --table";
        Error::usage(Diagnostic::new(sql_error("invalid row selection", e).line()).with_hint(hint))
    } else {
        unreadable(e)
    }
}
