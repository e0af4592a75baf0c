//! The publication at a start: what was accepted, and what has changed since.

use crate::catalog::descriptor::{Descriptor, Difference, Table};
use crate::config::Config;
use crate::error::{Error, Result};
use crate::postgres::{Sql, sql_error};
use crate::state::position;
use crate::state::refusal::publication_refusal;
use crate::worker::settle;

/// Gives what is accepted. `changed`: why the last session has ended.
///
/// # Errors
/// A refusal where rows may have been left out of the stream.
pub(crate) async fn check(
    sql: &Sql,
    config: &Config,
    row: &position::Row,
    changed: &mut Option<Error>,
) -> Result<Descriptor> {
    let publication = &config.postgres.publication;
    if row.publication != *publication {
        return Err(Error::mistake(format!(
            "postgres.publication is {publication}, slot {} was set up with {}",
            config.postgres.slot, row.publication
        )));
    }
    let mut accepted = row.descriptor.clone();
    let now = position::describe(&sql.client, config).await?;
    // One that was accepted and is gone is told below.
    let unknown =
        |(name, table): &(&String, &Option<Table>)| table.is_none() && !accepted.tables.contains_key(*name);
    if let Some((name, _)) = now.tables.iter().find(unknown) {
        return Err(Error::mistake(format!(
            "table {name}, which [[outbox]] names, does not exist: correct its name"
        )));
    }
    if let Difference::Changed(what) = accepted.difference(&now, publication) {
        let Some(settled) = settle::settled(&sql.client, config, &accepted, &now).await? else {
            return Err(publication_refusal(&what));
        };
        tracing::warn!(publication, "{what}; by the log no row was left out: going on");
        (accepted, *changed) = (settled, None);
    }
    if let Some(error) = changed.take() {
        return Err(error); // it was undone, and nobody knows what was written meanwhile
    }
    match accepted.difference(&now, publication) {
        Difference::Changed(what) => return Err(publication_refusal(&what)),
        Difference::NewLeaves(leaves) => {
            let failed = |e| sql_error("cannot record the new partitions", e);
            position::accept_leaves(&sql.client, &config.postgres.slot, &leaves).await.map_err(failed)?;
            accepted.leaves.extend(leaves);
        }
        Difference::None => {}
    }
    if let Some(excess) = now.excess() {
        tracing::warn!(publication, "{excess}; what is not needed is ignored and counted");
    }
    Ok(accepted)
}
