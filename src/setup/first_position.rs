//! Records a new slot's starting position and the existing rows that the slot will not stream.

use tokio_postgres::GenericClient;

use crate::config::{Config, TableConfig, qualified};
use crate::core::Lsn;
use crate::core::start_check::System;
use crate::error::{Error, Result};
use crate::kafka::witness;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::catalog::event::EventSql;
use crate::postgres::catalog::members::MemberSql;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::sql_error;
use crate::state::{not_streamed, position};

/// Inserts the position row, and writes the witness record before the caller commits.
pub(crate) async fn create_position_row(
    config: &Config,
    transaction: &impl GenericClient,
    system: &System,
    history: Vec<(u32, Lsn)>,
    descriptor: &Descriptor,
    position: Lsn,
    epoch: i64,
) -> Result<()> {
    position::insert(transaction, config, system, descriptor, position, epoch).await?;
    let record = witness::WitnessRecord {
        slot: config.postgres.slot.clone(),
        system_identifier: system.identifier.clone(),
        timeline: system.timeline,
        history,
        position,
        epoch,
        instance: String::new(),
        set_aside: None,
        in_transaction: false,
        published: None,
        moved_to: None,
        transactional_id_prefix: None,
    };
    witness::write_once(config, &record).await
}

/// Records the table's visible rows that match the slot's row filter in
/// `outbox_tailer.not_streamed`. Returns their number.
pub(crate) async fn record_not_streamed(
    client: &impl GenericClient,
    config: &Config,
    table: &TableConfig,
    descriptor: &Descriptor,
) -> Result<u64> {
    let oid = descriptor
        .table(&table.name())
        .map(|t| t.oid)
        .ok_or_else(|| Error::bug("the outbox table is missing from the publication definition"))?;
    let failed = |e| {
        sql_error(
            "could not record the ids of the existing rows in outbox_tailer.not_streamed",
            e,
        )
    };
    let event = EventSql::read(client, table, oid, &MemberSql::read(client, table).await?).await?;
    let filters = RowFilters::read(client, &[&config.postgres.publication]).await?;
    let rows = format!(
        "SELECT {} FROM {} r WHERE {} IS NOT NULL AND {}",
        not_streamed::entry(&event),
        qualified(table),
        event.id,
        filters.condition(oid)
    );
    not_streamed::record(client, &config.postgres.slot, &rows)
        .await
        .map_err(failed)
}
