//! Lists the columns of the outbox tables from `pg_attribute`.

use super::descriptor::table_parameters;
use crate::config::TableConfig;
use crate::error::Result;
use crate::postgres::{Query, apply, from_row};

/// A column. If its type is a domain, the fields describe the base type.
#[apply(from_row)]
pub(super) struct Attribute {
    /// The table's index in the list of tables.
    at: i64,
    pub name: String,
    pub is_system: bool,
    pub is_generated: bool,
    pub type_oid: u32,
    pub type_name: String,
    pub modifier: i32,
    pub required: bool,
    /// The column's DEFAULT.
    pub preset: Option<String>,
    /// The labels of an enum type, in sort order.
    pub labels: Vec<String>,
}

/// Returns the columns of each table, with one query. Reading `with_defaults` can wait for a lock on the table.
pub(super) async fn read(
    client: &impl Query,
    tables: &[TableConfig],
    with_defaults: bool,
) -> Result<Vec<Vec<Attribute>>> {
    let sql = "WITH RECURSIVE base AS (
                 SELECT at - 1 AS at, attname::text AS name, attnum < 0 AS is_system, attgenerated <> '' AS is_generated, atttypid AS type_oid,
                        atttypmod AS modifier, attnotnull AS required, CASE WHEN $3 THEN pg_get_expr(adbin, adrelid) END AS preset
                 FROM unnest($1::text[], $2::text[]) WITH ORDINALITY AS w(schema, name, at)
                 JOIN pg_namespace n ON nspname = w.schema JOIN pg_class c ON relnamespace = n.oid AND relname = w.name
                 JOIN pg_attribute ON attrelid = c.oid AND NOT attisdropped
                 LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum AND attgenerated = ''
                 UNION ALL
                 SELECT at, name, is_system, is_generated, typbasetype, CASE WHEN modifier < 0 THEN typtypmod ELSE modifier END,
                        required OR typnotnull, NULL -- Debezium has no DEFAULT for a domain
                 FROM base JOIN pg_type t ON t.oid = type_oid AND typtype = 'd')
               SELECT base.*, format_type(type_oid, NULL) AS type_name,
                      ARRAY(SELECT enumlabel::text FROM pg_enum WHERE enumtypid = type_oid ORDER BY enumsortorder) AS labels
               FROM base JOIN pg_type t ON t.oid = type_oid AND typtype <> 'd'";
    let (schemas, names) = table_parameters(tables);
    let what = "read the columns of an outbox table";
    let mut by_table = Vec::from_iter(tables.iter().map(|_| Vec::new()));
    for column in client
        .rows::<Attribute>(what, sql, &[&schemas, &names, &with_defaults])
        .await?
    {
        by_table[column.at as usize].push(column);
    }
    Ok(by_table)
}
