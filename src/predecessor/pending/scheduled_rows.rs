//! Finds the rows that the application has scheduled for a later time, which the worker would ignore.
//!
//! Pollers move a due time too, for a retry or as a lease. So a row counts only if it has the usual number of
//! attempts, and was not delivered before it was due.

use tokio_postgres::Client;

use crate::config::accept::{Acceptable, Difference};
use crate::config::{Config, TableConfig, qualified};
use crate::core::convert::Column;
use crate::error::Result;
use crate::outbox::reading::{self, READ_TABLE};
use crate::postgres::Query;
use crate::postgres::catalog::delayed::{DueTime, SAMPLED_PAGES, Signs};
use crate::postgres::catalog::{columns::read_columns, creation_time::creation_time, table_sample};
use crate::predecessor::columns::{ATTEMPTS, DELIVERED, is_integer};

/// Returns the differences that rows for later cause, and the notes on due times that show none.
pub(crate) async fn delayed_rows(
    client: &Client,
    config: &Config,
) -> Result<(Vec<Difference>, Vec<DueTime>)> {
    let signs = Signs::read(client, config).await?;
    let warnings = signs.warnings.into_iter();
    let mut found = Vec::from_iter(warnings.map(|it| Acceptable::DelayedRows.of(it)));
    let mut unproven = Vec::new();
    for due in signs.due_times {
        match has_scheduled_row(client, &due.table, &due.column).await? {
            true => found.push(Acceptable::ScheduledRows.of(due.scheduled())),
            false => unproven.push(due),
        }
    }
    Ok((found, unproven))
}

async fn has_scheduled_row(client: &Client, table: &TableConfig, due: &Column) -> Result<bool> {
    let columns = read_columns(client, table).await?;
    let has_its_type = |column: &&Column| column.type_oid == due.type_oid;
    let created = creation_time(&columns, &table.timestamp, &due.name).filter(has_its_type);
    let name = qualified(table);
    let may_read = "SELECT has_table_privilege($1::text, 'SELECT')";
    let (Some(created), true) = (created, client.one(READ_TABLE, may_read, &[&name]).await?) else {
        return Ok(false);
    };
    let rows = format!(
        "{name} r {}",
        table_sample::clause(client, table, SAMPLED_PAGES).await?
    );
    let time = reading::column(&due.name);
    let mut conditions = vec![DueTime::is_later(&time, &reading::column(&created.name))];
    for column in columns.iter().filter(|column| column.name != due.name) {
        let value = reading::column(&column.name);
        if is_integer(column) && ATTEMPTS.include(&column.name) {
            let attempts = format!("coalesce({value}, 0)");
            let usual = format!("SELECT mode() WITHIN GROUP (ORDER BY {attempts}) FROM {rows}");
            conditions.push(format!("{attempts} <= ({usual})"));
        } else if has_its_type(&column) && DELIVERED.include(&column.name) {
            conditions.push(format!("({value} < {time}) IS NOT TRUE"));
        }
    }
    let conditions = conditions.join(" AND ");
    let sql = format!("SELECT EXISTS (SELECT FROM {rows} WHERE {conditions})");
    client.one(READ_TABLE, &sql, &[]).await
}
