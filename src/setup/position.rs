//! Creates the position row of a new or an adopted slot.

use crate::config::Config;
use crate::core::start_check::{Slot, System};
use crate::core::{Lsn, plural::counted};
use crate::error::{Error, Result};
use crate::kafka::witness;
use crate::outbox::slot_changes;
use crate::output::outln;
use crate::postgres::{CouldNot, Query, catalog::descriptor::Descriptor};
use crate::setup::{publication::describe_suitable, split};
use crate::state::audit::{self, AdoptSlotDetail};
use crate::state::context::Context;
use crate::state::rows::{deletes::DeleteCount, ownership};
use crate::state::slot::position;
use crate::state::undelivered::owed::Owed;

/// Inserts the position row, and writes the witness record before the caller commits.
pub(crate) async fn create_position_row(
    config: &Config,
    transaction: &impl Query,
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

fn confirmed_lsn(name: &str, slot: &Slot) -> Result<Lsn> {
    let missing = || {
        Error::usage(format!(
            "replication slot {name} has no confirmed_flush_lsn yet"
        ))
    };
    slot.confirmed.ok_or_else(missing)
}

/// Returns the server's identity and its earlier timelines.
async fn read_system(ctx: &Context<'_>) -> Result<(System, Vec<(u32, Lsn)>)> {
    let mut replication = ctx.replication().await?;
    let system = replication.identify_system().await?;
    let history = replication.timeline_history(system.timeline).await?;
    Ok((system, history))
}

/// Prints what [`adopt`] would do, or fails as it would.
pub(crate) async fn print_adoption(ctx: &Context<'_>, slot: &Slot) -> Result<()> {
    let name = ctx.slot_name();
    let confirmed = confirmed_lsn(name, slot)?;
    read_system(ctx).await?;
    outln!("-- create the position row for replication slot {name} at {confirmed}");
    Ok(())
}

/// Adopts an existing slot: creates a position row at its confirmed_flush_lsn, and records the
/// outbox rows that it will not stream. If it was split off another slot, it takes over what that
/// one owes instead.
pub(crate) async fn adopt(ctx: &mut Context<'_>, slot: &Slot, epoch: i64) -> Result<()> {
    let (config, name) = (ctx.config, ctx.slot_name());
    let confirmed = confirmed_lsn(name, slot)?;
    let (system, history) = read_system(ctx).await?;
    let origin = split::find_origin(ctx).await?;
    let mut reader = ctx.connect().await?;
    let what = "write the position row";
    let transaction = ctx.sql.client.transaction().await.could_not(what)?;
    let now = describe_suitable(&transaction, config).await?;
    create_position_row(
        config,
        &transaction,
        &system,
        history,
        &now,
        confirmed,
        epoch,
    )
    .await?;
    ownership::delete_returned(&transaction, name).await?;
    let mut others = slot_changes::record_not_streamed(
        &transaction,
        &mut reader.client,
        config,
        &now,
        Some(confirmed),
        None,
    )
    .await?;
    let mut owed = Owed::default();
    if let Some(origin) = &origin {
        let delivered = split::carry_over(&transaction, &mut reader.client, config, &now, origin);
        others = others.saturating_sub(Box::pin(delivered).await?);
        owed = Owed::read(&transaction, config).await?;
    }
    let detail = AdoptSlotDetail {
        confirmed_lsn: confirmed.to_string(),
        split_from: origin.as_ref().map(|origin| origin.slot.clone()),
        owed: origin.is_some().then(|| owed.clone().into()),
        rows_not_streamed: others,
    };
    audit::record(&transaction, name, &detail).await?;
    transaction.commit().await.could_not(what)?;
    // It applies once the position has passed it, because the slot can have the events of deleted rows.
    let deletes = DeleteCount::read(ctx.client(), config).await?;
    deletes.store_first(ctx.client(), name).await?;
    outln!(
        "adopted replication slot {name} at {confirmed}, publication {}",
        ctx.publication()
    );
    if let Some(origin) = origin {
        outln!("it continues a part of replication slot {}", origin.slot);
    }
    if !owed.is_empty() {
        outln!("it has taken over {owed}");
    }
    if others > 0 {
        outln!(
            "the replication slot will not stream {} already in the outbox; the ids are recorded in outbox_tailer.not_streamed",
            counted(others, "row")
        );
    }
    Ok(())
}
