//! Reads and validates the columns of the outbox tables.

use std::collections::BTreeMap;

use postgres_types::Type;

use super::attributes::{self, Attribute};
use super::members::MemberSql;
use super::slot::database;
use crate::config::TableConfig;
use crate::core::convert::{Column, Format, Precision};
use crate::core::outbox_config::{Header, Time};
use crate::core::{Diagnostic, outbox_event::ColumnName, quote};
use crate::error::{Cause, Error, Result};
use crate::postgres::Query;

const TIMESTAMP_TYPES: [&str; 6] = [
    "timestamp with time zone",
    "timestamp without time zone",
    "bigint",
    "integer",
    "smallint",
    "numeric",
];

/// Checks that every configured column exists and that the timestamp column has a usable type.
/// Returns a configuration error otherwise.
pub(crate) async fn check_columns(client: &impl Query, tables: &[TableConfig]) -> Result<()> {
    for (table, all) in tables
        .iter()
        .zip(attributes::read(client, tables, false).await?)
    {
        // pgoutput leaves generated columns out.
        let replicated = all
            .iter()
            .filter(|column| !column.is_system && !column.is_generated);
        let types =
            BTreeMap::from_iter(replicated.map(|column| (&*column.name, &*column.type_name)));
        if types.is_empty() {
            if table.pattern.is_some() {
                continue; // it was dropped a moment ago, which the next expansion shows
            }
            let database = quote::quoted_identifier(&database(client).await?);
            return Err(Error::usage(table.not_found()).with_hint(format!(
                "or, if {database} is the wrong database, correct the connection string"
            )));
        }
        let wanted = table
            .columns()
            .filter_map(|(column, may_miss)| (!may_miss).then_some(column));
        for column in wanted.chain(
            table
                .order
                .clone()
                .filter(|order| table.member(order).is_none()),
        ) {
            if !column.0.iter().any(|name| types.contains_key(&**name)) {
                let known = Vec::from_iter(types.into_keys()).join(", ");
                let problem = Diagnostic::new(format!(
                    "table {} has no column {column} that can be replicated",
                    table.name()
                ))
                .with_detail(format!("the available columns are {known}"));
                let mut problem = table.with_preset_hint(&column, problem);
                if problem.hint().is_none() {
                    problem =
                        problem.with_hint(format!("correct the column name in {}", table.section));
                }
                return Err(Error::usage(problem).with_cause(Cause::MissingColumn));
            }
        }
        // With an unsuitable type, every record would silently get its commit time instead.
        if let Time::Column(column, _) = &table.timestamp
            && let Some((name, kind)) = column
                .0
                .iter()
                .find_map(|name| types.get_key_value(&**name))
            && !TIMESTAMP_TYPES.contains(kind)
        {
            let problem = Diagnostic::new(format!(
                "column {name} of table {} cannot be used as the record timestamp",
                table.name()
            ))
            .with_detail(format!("its type is {kind}"));
            return Err(
                Error::usage(table.with_preset_hint(column, problem)).with_hint(
                    "use a timestamp_column of type timestamptz, timestamp or a numeric type",
                ),
            );
        }
        MemberSql::read(client, table).await?;
        check_delayed_values(table, &all)?;
    }
    Ok(())
}

/// Describes each column whose type does not suit its role in the record.
///
/// A table that is already streamed must keep working, so these are errors only for a new one.
pub(crate) async fn unsuitable_types(
    client: &impl Query,
    tables: &[TableConfig],
) -> Result<Vec<Diagnostic>> {
    let mut problems = Vec::new();
    for (table, all) in tables
        .iter()
        .zip(attributes::read(client, tables, false).await?)
    {
        let find = |names: &ColumnName| {
            let named = |name: &String| {
                all.iter()
                    .find(|column| !column.is_system && column.name == *name)
            };
            names.0.iter().find_map(named)
        };
        let describe = |column: &Attribute| {
            Diagnostic::new(format!(
                "column {:?} of table {} has type {}",
                column.name,
                table.name(),
                column.type_name
            ))
        };
        if let Some(payload) =
            find(&table.payload).filter(|column| column.type_oid == Type::OID.oid())
        {
            problems.push(
                describe(payload)
                    .with_detail("a record would have the number of a large object instead of its content, and prune would delete the only reference to it")
                    .with_hint("store the payload in a bytea, text or jsonb column (see docs/frameworks.md)"),
            );
        }
        if let Some(delayed) = &table.delayed
            && delayed.values.is_empty()
            && let Some(column) = find(&delayed.column).filter(|column| column.required)
        {
            problems.push(
                describe(column)
                    .with_detail("it is NOT NULL, and delayed counts every value but NULL as meant for later, so no event can be published")
                    .with_hint("remove delayed from [[outbox]], or list the values of the delayed rows in it"),
            );
        }
        for header in &table.headers {
            if let Header::Spread(names) | Header::SpreadBase64(names) = header
                && let Some(column) = find(names).filter(|column| !can_hold_object(column))
            {
                problems.push(
                    describe(column)
                        .with_detail("spread needs a JSON object or a JSON list of pairs, so an event with another value in it is unpublishable")
                        .with_hint("use a column of type json, jsonb or text, or give the header a name instead of spread"),
                );
            }
        }
        let is_text = table.payload_form == Format::Text && table.payload_schema.is_none();
        let headers = (table.headers.iter()).map(|it| (it, table.header_form == Format::Text));
        for (entry, is_text) in headers.chain(table.envelope.iter().map(|it| (it, is_text))) {
            let names = entry.column().filter(|names| table.member(names).is_none());
            let Some(column) = names.and_then(find) else {
                continue;
            };
            let is_timestamp =
                column.type_name.starts_with("timestamp") && !column.type_name.ends_with("[]");
            let expects_iso = is_text && table.time_precision == Precision::Isostring;
            match entry {
                Header::Column(name, _) if is_timestamp && expects_iso => problems.push(
                    describe(column)
                        .with_detail(r#"time_precision = "isostring" has no effect in format "text", which writes a time as PostgreSQL prints it"#)
                        .with_hint(format!("add rfc3339 = true to the entry {name:?}, or remove time_precision to keep that text")),
                ),
                Header::Time(name, ..) if !is_timestamp && !can_hold_object(column) => problems.push(
                    describe(column)
                        .with_detail("rfc3339 needs a timestamp, so an event with another value in it is unpublishable")
                        .with_hint(format!("use a column of type timestamptz, timestamp or text, or remove rfc3339 from the entry {name:?}")),
                ),
                _ => {}
            }
        }
    }
    Ok(problems)
}

/// Describes each list of names that might be meant as a composite value, because several of its
/// columns exist. The tables of a pattern share one description.
pub(crate) async fn ambiguous_lists(
    client: &impl Query,
    tables: &[TableConfig],
) -> Result<Vec<Diagnostic>> {
    fn lists(table: &TableConfig) -> impl Iterator<Item = (&str, &ColumnName)> {
        let order = table.order.as_ref().map(|order| ("order", order));
        let all = [("key", &table.key), ("id", &table.id)]
            .into_iter()
            .chain(order);
        all.filter(|(_, names)| names.0.len() > 1)
    }
    let mut notes = Vec::new();
    if tables.iter().flat_map(lists).next().is_none() {
        return Ok(notes);
    }
    for (table, all) in tables
        .iter()
        .zip(attributes::read(client, tables, false).await?)
    {
        let exists = |name: &&String| {
            all.iter()
                .any(|column| column.name == **name && !column.is_generated)
        };
        for (key, names) in lists(table) {
            if let [used, unused, ..] = Vec::from_iter(names.0.iter().filter(exists))[..] {
                let found = format!(
                    "the {key} of table {} is only column {used:?}, although {unused:?} exists too",
                    table.entry()
                );
                let remedy = match key {
                    "key" => r#"write a template such as key = "{a}:{b}""#,
                    _ => "have the application write them into one column",
                };
                let note = Diagnostic::new(quote::text(&found))
                    .with_detail(format!("a list gives alternative names for one column, and not a composite {key}"))
                    .with_hint(format!("if you need both values, {remedy}; but a new key can reorder the events of a running stream, and a new id hides duplicates"));
                if !notes.contains(&note) {
                    notes.push(note);
                }
            }
        }
    }
    Ok(notes)
}

/// Returns whether a column gets a value if an INSERT omits it.
pub(crate) fn has_default(column: &Column) -> bool {
    // PostgreSQL stores DEFAULT NULL for a type with a precision.
    (column.default.as_ref()).is_some_and(|sql| !sql.starts_with("NULL"))
}

/// Returns whether a column's text can be a JSON object. That of an extension's type might be.
fn can_hold_object(column: &Attribute) -> bool {
    match Type::from_oid(column.type_oid) {
        Some(Type::JSON | Type::JSONB | Type::TEXT | Type::VARCHAR | Type::BPCHAR) => true,
        Some(_) => false,
        None => !column.type_name.ends_with("[]") && !column.type_name.ends_with("hstore"),
    }
}

/// Fails if a table that is about to be streamed has one of the [`unsuitable_types`].
pub(crate) async fn check_new_tables(client: &impl Query, tables: &[TableConfig]) -> Result<()> {
    let problem = unsuitable_types(client, tables).await?.into_iter().next();
    problem.map_or(Ok(()), |problem| Err(Error::usage(problem)))
}

/// Checks that each of `delayed.values` is a text that its column can have. With any other, delayed
/// rows would silently be published.
fn check_delayed_values(table: &TableConfig, columns: &[Attribute]) -> Result<()> {
    let find = |name: &String| {
        columns
            .iter()
            .find(|column| !column.is_system && column.name == *name)
    };
    if let Some(delayed) = &table.delayed
        // Otherwise it is a member.
        && let Some(column) = delayed.column.0.iter().find_map(find)
    {
        for value in &delayed.values {
            let is_possible = match Type::from_oid(column.type_oid) {
                Some(Type::TEXT | Type::VARCHAR | Type::BPCHAR) => true,
                Some(Type::BOOL) => matches!(&**value, "true" | "false" | "t" | "f"),
                Some(Type::INT2 | Type::INT4 | Type::INT8) => {
                    value.parse().is_ok_and(|n: i64| n.to_string() == *value)
                }
                _ => column.labels.contains(value),
            };
            if !is_possible {
                let problem = format!(
                    "the value {value:?} in delayed cannot be compared with column {:?} of table {}",
                    column.name,
                    table.name()
                );
                return Err(Error::usage(problem)
                    .with_hint("write the value as PostgreSQL prints it, such as \"true\" for a boolean")
                    .with_hint("if the column is not of a text, enum, integer or boolean type, name another one"));
            }
        }
    }
    Ok(())
}

/// Reads a table's column definitions from the catalogs, resolving each domain to its base type.
pub(crate) async fn read_columns(client: &impl Query, table: &TableConfig) -> Result<Vec<Column>> {
    Ok(read_all_columns(client, std::slice::from_ref(table))
        .await?
        .remove(0))
}

/// Works like [`read_columns`] for several tables, with one query.
pub(crate) async fn read_all_columns(
    client: &impl Query,
    tables: &[TableConfig],
) -> Result<Vec<Vec<Column>>> {
    let all = attributes::read(client, tables, true).await?;
    let columns = |(table, all): (&TableConfig, Vec<Attribute>)| {
        let own = all.into_iter().filter(|column| !column.is_system);
        Vec::from_iter(own.map(|column| Column {
            name: column.name,
            type_oid: column.type_oid,
            type_modifier: column.modifier,
            optional: !column.required,
            default: column.preset,
            labels: column.labels,
            decimals: table.decimals,
        }))
    };
    Ok(tables.iter().zip(all).map(columns).collect())
}
