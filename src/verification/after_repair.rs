//! Lets `repair` take the events that have a record off the list in `outbox_tailer.unverified`.

use super::pass::shows_record;
use super::{Scope, compare};
use crate::config::Config;
use crate::error::Result;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::Selection;
use crate::output::note;
use crate::postgres;
use crate::state::rows::verification;
use crate::state::slot::position;
use crate::state::undelivered::unverified::{self, Recheck};

/// Searches the whole topics for the unverified events of one table or of all, and unlists those that
/// it finds. Returns their number.
pub(crate) async fn unlist_present(config: &Config, table: Option<String>) -> Result<u64> {
    let sql = postgres::connect(&config.postgres).await?;
    let (client, slot) = (&sql.client, &config.postgres.slot);
    if position::read_to_migrate(client, slot).await?.is_none() {
        return Ok(0);
    }
    let stored = verification::read(client, slot).await?;
    let Some(stored) = stored.filter(|stored| stored.status.unverified_total() > 0) else {
        return Ok(0);
    };
    if verification::require_privileges(client).await.is_err() {
        note("note: this role cannot update the list of unverified events");
        return Ok(0);
    }
    let list = &stored.name;
    let listed =
        |table: &StoredTable| Recheck::Repairable.rows(list, table.oid, &table.id, &table.key);
    let scope = Scope {
        selection: Selection {
            table,
            ..Selection::default()
        },
        condition: Some(&listed),
        keep: Some(|_| true),
        ..Scope::default()
    };
    // The first session would be idle for as long as the search takes.
    drop(sql);
    let summary = compare(config, scope).await?;
    let client = &postgres::connect(&config.postgres).await?.client;
    let row = position::require(client, slot).await?;
    let entries = summary
        .into_cleared(shows_record(config.prune.compare_values))?
        .map(|event| {
            let event = event?;
            let oid = row.table_oid(&event.table)?;
            Ok(event.into_entry(oid))
        });
    let count = unverified::delete_all(client, list, entries).await?;
    unverified::recount(client, list).await?;
    Ok(count)
}
