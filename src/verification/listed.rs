//! Finds the rows of the events in `outbox_tailer.unverified`.

use tokio_postgres::Client;

use crate::config::Config;
use crate::error::Result;
use crate::outbox::rows::StoredTable;
use crate::postgres::catalog::event::EventSql;
use crate::state::audit::Destinations;
use crate::state::slot::position::{self, PositionRow};
use crate::state::undelivered::unverified::Recheck;

/// A slot's entries in `outbox_tailer.unverified`.
pub(super) struct ListedEvents {
    pub slot: String,
    pub row: PositionRow,
    /// The tables whose entries name their rows by the id alone. The `key` setting has changed, so an
    /// entry can have the earlier key, and no two rows have the same id.
    pub rekeyed: Vec<u32>,
}

impl ListedEvents {
    pub(super) async fn read(client: &Client, config: &Config) -> Result<Self> {
        let slot = &config.postgres.slot;
        let row = position::require(client, slot).await?;
        let recorded = Destinations::read(client, slot).await?;
        let earlier = recorded.earlier(client, config, &row).await?;
        let mut rekeyed = Vec::new();
        for table in (config.tables.iter()).filter(|it| earlier.format_before(it).is_some()) {
            let event = EventSql::read(client, table, row.table_oid(&table.name())?).await?;
            rekeyed.extend((event.is_id_unique || event.id_type == "uuid").then_some(event.table));
        }
        let slot = slot.clone();
        Ok(ListedEvents { slot, row, rekeyed })
    }

    pub(super) fn is_rekeyed(&self, table: u32) -> bool {
        self.rekeyed.contains(&table)
    }

    /// Returns the SQL condition for the rows of a table that have such an entry.
    pub(super) fn rows(&self, recheck: Recheck, table: &StoredTable) -> String {
        let key = (!self.is_rekeyed(table.oid)).then_some(&*table.key);
        recheck.rows(&self.slot, table.oid, &table.id, key)
    }
}
