//! Compares the events in `outbox_tailer.unverified` again, and takes those with a record off the list.

use tokio_postgres::Client;

use super::judgement::Judgement;
use super::summary::Summary;
use super::{Scope, compare};
use crate::config::Config;
use crate::error::Result;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::Selection;
use crate::output::note;
use crate::postgres;
use crate::postgres::catalog::event::EventSql;
use crate::state::audit::Destinations;
use crate::state::rows::verification;
use crate::state::slot::position::{self, PositionRow};
use crate::state::undelivered::unverified::{self, Recheck};

/// A slot's entries in `outbox_tailer.unverified`.
pub(super) struct ListedEvents {
    /// The slot's [`verification::VerificationRow::name`].
    name: String,
    row: PositionRow,
    /// The tables whose entries name their rows by the id alone. The `key` setting has changed, so an
    /// entry can have the earlier key, and no two rows have the same id.
    rekeyed: Vec<u32>,
}

impl ListedEvents {
    pub(super) async fn read(client: &Client, config: &Config, name: &str) -> Result<Self> {
        let slot = &config.postgres.slot;
        let row = position::require(client, slot).await?;
        let recorded = Destinations::read(client, slot).await?;
        let earlier = recorded.earlier(client, config, &row).await?;
        let mut rekeyed = Vec::new();
        for table in (config.tables.iter()).filter(|it| earlier.format_before(it).is_some()) {
            let event = EventSql::read(client, table, row.table_oid(&table.name())?).await?;
            rekeyed.extend((event.is_id_unique || event.id_type == "uuid").then_some(event.table));
        }
        let name = name.to_owned();
        Ok(ListedEvents { name, row, rekeyed })
    }

    pub(super) fn is_rekeyed(&self, table: u32) -> bool {
        self.rekeyed.contains(&table)
    }

    /// Returns the SQL condition for the rows of a table that have such an entry.
    pub(super) fn rows(&self, recheck: Recheck, table: &StoredTable) -> String {
        let key = Some(&*table.key).filter(|_| !self.is_rekeyed(table.oid));
        recheck.rows(&self.name, table.oid, &table.id, key)
    }

    /// Deletes the entries that a comparison of their rows has cleared, and returns their number.
    pub(super) async fn clear(&self, client: &Client, summary: Summary) -> Result<u64> {
        let entries = summary.into_cleared(Judgement::clears_entry)?.map(|event| {
            let event = event?;
            let oid = self.row.table_oid(&event.table)?;
            Ok(event.into_entry(oid))
        });
        unverified::delete_all(client, &self.name, &self.rekeyed, entries).await
    }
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
    let Some(stored) = stored.filter(|stored| stored.status.unverified_total() > 0) else {
        return Ok(0);
    };
    if verification::require_privileges(client).await.is_err() {
        note("note: this role cannot update the list of unverified events");
        return Ok(0);
    }
    let list = ListedEvents::read(client, config, &stored.name).await?;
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
    let count = list.clear(client, summary).await?;
    unverified::recount(client, &stored.name).await?;
    Ok(count)
}
