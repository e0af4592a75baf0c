//! Compares the events in `outbox_tailer.unverified` again, and takes those with a record off the list.

use tokio_postgres::Client;

use super::judgement::Judgement;
use super::listed::ListedEvents;
use super::summary::Summary;
use super::{Scope, compare};
use crate::config::Config;
use crate::error::Result;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::Selection;
use crate::output::note;
use crate::postgres;
use crate::state::privileges;
use crate::state::rows::verification;
use crate::state::slot::position;
use crate::state::undelivered::unverified::{self, Recheck};

/// Deletes the entries that a comparison of their rows has cleared, and returns their number.
pub(super) async fn clear(list: &ListedEvents, client: &Client, summary: Summary) -> Result<u64> {
    let entries = summary.into_cleared(Judgement::clears_entry)?.map(|event| {
        let event = event?;
        let oid = list.row.table_oid(&event.table)?;
        Ok(event.into_entry(oid))
    });
    unverified::delete_all(client, &list.slot, &list.rekeyed, entries).await
}

/// Searches the whole topics for the unverified events of one table or of all, and unlists those that
/// it finds. Returns their number.
pub(crate) async fn unlist_present(config: &Config, table: Option<String>) -> Result<u64> {
    let sql = postgres::connect(&config.postgres).await?;
    let (client, slot) = (&sql.client, &config.postgres.slot);
    if position::read_to_migrate(client, slot).await?.is_none() {
        return Ok(0);
    }
    let stored = verification::read(client, slot).await?;
    if stored.is_none_or(|stored| stored.status.unverified_total() == 0) {
        return Ok(0);
    }
    if let Err(e) = privileges::require_to_verify(client).await {
        note(&format!(
            "note: the list of unverified events stays as it is: {}",
            e.line()
        ));
        return Ok(0);
    }
    let list = ListedEvents::read(client, config).await?;
    let listed = |table: &StoredTable| list.rows(Recheck::Repairable, table);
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
    let count = clear(&list, client, summary).await?;
    unverified::recount(client, slot).await?;
    Ok(count)
}
