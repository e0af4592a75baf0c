//! Finds the new tables that match a pattern and cannot be streamed, so that `init` can add the
//! others without them.

use tokio_postgres::Client;

use crate::config::{Config, TableConfig};
use crate::core::Diagnostic;
use crate::error::{Error, ErrorKind, Result};
use crate::outbox::existing_rows::about_table;
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::descriptor::{Descriptor, describe};
use crate::postgres::sql_error;
use crate::state::position;

/// Returns the configuration without the unsuitable tables, and an error for each of them. A first
/// setup keeps all tables, and so fails.
pub(crate) async fn leave_out(client: &Client, config: &Config) -> Result<(Config, Vec<Error>)> {
    let mut kept = config.clone();
    let mut errors = Vec::new();
    if config.patterns.is_empty() {
        return Ok((kept, errors));
    }
    // The setup reports a position row that it cannot read.
    let Ok(Some(row)) = position::read(client, &config.postgres.slot).await else {
        return Ok((kept, errors));
    };
    let now = describe(client, config).await?;
    kept.tables.clear();
    for table in &config.tables {
        let name = table.name();
        if table.pattern.is_some() && !row.descriptor.tables.contains_key(&name) {
            match check(client, table, &now).await {
                Err(e) if e.kind == ErrorKind::Usage => {
                    errors.push(about_table(e, &name));
                    continue;
                }
                checked => checked?,
            }
        }
        kept.tables.push(table.clone());
    }
    Ok((kept, errors))
}

async fn check(client: &Client, table: &TableConfig, now: &Descriptor) -> Result<()> {
    let name = table.name();
    let Some(found) = now.table(&name) else {
        return Ok(()); // it was dropped a moment ago
    };
    if let Some(problem) = found.problem_message(&name) {
        return Err(Error::usage(problem));
    }
    check_columns(client, std::slice::from_ref(table)).await?;
    if found.member.is_some() || now.publication.as_ref().is_some_and(|p| p.all_tables) {
        return Ok(());
    }
    let sql = "SELECT EXISTS (SELECT FROM pg_class WHERE oid = $1 AND NOT pg_has_role(relowner, 'USAGE'))";
    let is_foreign = client.query_one(sql, &[&found.oid]).await;
    let is_foreign = is_foreign.map_err(|e| sql_error("could not read the table's owner", e))?;
    if is_foreign.get(0) {
        return Err(Error::usage(
            Diagnostic::new(format!("cannot add table {name} to the publication"))
                .with_detail("it belongs to another role")
                .with_hint("change its owner, or make this role a member of the owner"),
        ));
    }
    Ok(())
}
