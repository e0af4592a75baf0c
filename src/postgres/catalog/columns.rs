//! Reads and validates the columns of the outbox tables.

use std::collections::BTreeMap;

use postgres_types::Type;
use tokio_postgres::{Client, GenericClient, Row};

use crate::config::TableConfig;
use crate::core::Diagnostic;
use crate::core::convert::Column;
use crate::core::event::Time;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::table_parameters;
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::sql_error;

/// Checks that every configured column exists and that the timestamp column has a usable type.
/// Returns a configuration error otherwise.
pub(crate) async fn check_columns(client: &Client, tables: &[TableConfig]) -> Result<()> {
    let sql = "WITH RECURSIVE base AS (
                 SELECT w.at, a.attname::text AS name, a.atttypid AS type
                 FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS w(schema, name, at)
                 JOIN pg_namespace n ON n.nspname = w.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
                 JOIN pg_attribute a ON a.attrelid = c.oid
                 WHERE a.attnum > 0 AND NOT a.attisdropped
                   AND a.attgenerated = '' -- pgoutput leaves generated columns out
                 UNION ALL
                 SELECT base.at, base.name, t.typbasetype FROM base JOIN pg_type t ON t.oid = base.type AND t.typtype = 'd')
               SELECT base.name, format_type(t.oid, NULL), base.at FROM base JOIN pg_type t ON t.oid = base.type AND t.typtype <> 'd'";
    for (table, rows) in tables
        .iter()
        .zip(query_by_table(client, sql, tables).await?)
    {
        let types: BTreeMap<String, String> =
            rows.iter().map(|row| (row.get(0), row.get(1))).collect();
        if types.is_empty() && table.pattern.is_some() {
            continue; // it was dropped a moment ago, which the next expansion shows
        }
        if types.is_empty() {
            return Err(Error::usage(table.not_found()));
        }
        let wanted = table
            .columns()
            .filter(|(_, may_miss)| !may_miss)
            .map(|(column, _)| column);
        let order = table.order.clone();
        for column in wanted.chain(order.filter(|order| table.member(order).is_none())) {
            if !column.0.iter().any(|name| types.contains_key(name)) {
                let known: Vec<&str> = types.keys().map(String::as_str).collect();
                let fact = format!(
                    "table {} has no column {column} that can be replicated",
                    table.name()
                );
                let problem = Diagnostic::new(fact)
                    .with_detail(format!("the available columns are {}", known.join(", ")));
                let mut problem = table.with_preset_hint(&column, problem);
                if problem.hint().is_none() {
                    problem = problem.with_hint("correct the column name in [[outbox]]");
                }
                return Err(Error::usage(problem));
            }
        }
        check_timestamp_column(table, &types)?;
        MemberSql::read(client, table).await?;
        check_delayed_values(client, table).await?;
    }
    Ok(())
}

/// Runs one query about all tables, and returns the rows of each. Its parameters are the schema and
/// table names, and its column `at` numbers the tables from 1.
async fn query_by_table(
    client: &impl GenericClient,
    sql: &str,
    tables: &[TableConfig],
) -> Result<Vec<Vec<Row>>> {
    let (schemas, names) = table_parameters(tables);
    let rows = client.query(sql, &[&schemas, &names]).await;
    let mut by_table = Vec::from_iter(tables.iter().map(|_| Vec::new()));
    for row in rows.map_err(|e| sql_error("could not read the columns of an outbox table", e))? {
        let at = row.get::<_, i64>("at") as usize - 1;
        by_table[at].push(row);
    }
    Ok(by_table)
}

/// Checks the type of `timestamp_column`. With an unsuitable type, every record would silently get
/// its commit time instead.
fn check_timestamp_column(table: &TableConfig, types: &BTreeMap<String, String>) -> Result<()> {
    const TIMES: [&str; 6] = [
        "timestamp with time zone",
        "timestamp without time zone",
        "bigint",
        "integer",
        "smallint",
        "numeric",
    ];
    let Time::Column(column, _) = &table.timestamp else {
        return Ok(());
    };
    let found = column.0.iter().find_map(|name| types.get_key_value(name));
    match found.filter(|(_, kind)| !TIMES.contains(&kind.as_str())) {
        Some((name, kind)) => {
            let fact = format!(
                "column {name} of table {} cannot be used as the record timestamp",
                table.name()
            );
            let problem = Diagnostic::new(fact).with_detail(format!("its type is {kind}"));
            let hint = "use a timestamp_column of type timestamptz, timestamp or a numeric type";
            Err(Error::usage(
                table.with_preset_hint(column, problem).with_hint(hint),
            ))
        }
        None => Ok(()),
    }
}

/// Checks that each of `delayed.values` is a text that its column can have. With any other, delayed
/// rows would silently be published.
async fn check_delayed_values(client: &Client, table: &TableConfig) -> Result<()> {
    let Some(delayed) = table.delayed.as_ref().filter(|d| !d.values.is_empty()) else {
        return Ok(());
    };
    let columns = read_columns(client, table).await?;
    let find = |name: &String| columns.iter().find(|column| column.name == *name);
    let Some(column) = delayed.column.0.iter().find_map(find) else {
        return Ok(()); // it is a member
    };
    let is_possible = |value: &&String| match Type::from_oid(column.type_oid) {
        Some(Type::TEXT | Type::VARCHAR | Type::BPCHAR) => true,
        Some(Type::BOOL) => ["true", "false", "t", "f"].contains(&value.as_str()),
        Some(Type::INT2 | Type::INT4 | Type::INT8) => {
            value.parse::<i64>().is_ok_and(|n| n.to_string() == **value)
        }
        _ => column.labels.contains(value),
    };
    match delayed.values.iter().find(|value| !is_possible(value)) {
        None => Ok(()),
        Some(value) => Err(Error::usage(
            Diagnostic::new(format!(
                "the value {value:?} in delayed cannot be compared with column {:?} of table {}",
                column.name,
                table.name()
            ))
            .with_hint("use a text, enum, integer or boolean column, and write each value as a cast to text gives it"),
        )),
    }
}

/// Reads a table's column definitions from the catalogs, resolving each domain to its base type.
pub(crate) async fn read_columns(
    client: &impl GenericClient,
    table: &TableConfig,
) -> Result<Vec<Column>> {
    let mut all = read_all_columns(client, std::slice::from_ref(table)).await?;
    Ok(all.pop().unwrap_or_default())
}

/// Works like [`read_columns`] for several tables, with one query.
pub(crate) async fn read_all_columns(
    client: &impl GenericClient,
    tables: &[TableConfig],
) -> Result<Vec<Vec<Column>>> {
    let sql = "WITH RECURSIVE base AS (
                 SELECT w.at, a.attname::text AS name, a.atttypid AS type, a.atttypmod AS modifier, a.attnotnull AS required,
                        pg_get_expr(d.adbin, d.adrelid) AS preset
                 FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS w(schema, name, at)
                 JOIN pg_namespace n ON n.nspname = w.schema JOIN pg_class c ON c.relnamespace = n.oid AND c.relname = w.name
                 JOIN pg_attribute a ON a.attrelid = c.oid
                 LEFT JOIN pg_attrdef d ON d.adrelid = a.attrelid AND d.adnum = a.attnum AND a.attgenerated = ''
                 WHERE a.attnum > 0 AND NOT a.attisdropped
                 UNION ALL
                 SELECT b.at, b.name, t.typbasetype, CASE WHEN b.modifier < 0 THEN t.typtypmod ELSE b.modifier END, b.required OR t.typnotnull, NULL -- Debezium has no DEFAULT for a domain
                 FROM base b JOIN pg_type t ON t.oid = b.type AND t.typtype = 'd')
               SELECT b.name, t.oid, b.modifier, b.required, b.preset,
                      ARRAY(SELECT e.enumlabel::text FROM pg_enum e WHERE e.enumtypid = t.oid ORDER BY e.enumsortorder), b.at
               FROM base b JOIN pg_type t ON t.oid = b.type AND t.typtype <> 'd'";
    let rows = query_by_table(client, sql, tables).await?;
    let column = |table: &TableConfig, row: &Row| Column {
        name: row.get(0),
        type_oid: row.get(1),
        type_modifier: row.get(2),
        optional: !row.get::<_, bool>(3),
        default: row.get(4),
        labels: row.get(5),
        decimals: table.decimals,
    };
    let columns = |(table, rows): (&TableConfig, Vec<Row>)| {
        Vec::from_iter(rows.iter().map(|row| column(table, row)))
    };
    Ok(tables.iter().zip(rows).map(columns).collect())
}
