//! `cutover --for-good`: removes the cutover trigger, after which a handback is impossible.

use super::{delayed_rows, preflight};
use crate::config::qualified;
use crate::core::Diagnostic;
use crate::core::plural::counted_as;
use crate::error::{Error, Result};
use crate::output::{out_sql, outln};
use crate::postgres::catalog::slot::read_slot;
use crate::setup::init::Init;
use crate::setup::trigger::{drop_trigger_sql, function_name};
use crate::state::audit::AuditAction;
use crate::state::ownership::{self, Ownership, OwnershipPhase};
use crate::state::position;

/// Makes the cutover permanent by removing the trigger. From then on every row is streamed
/// regardless of its ownership column, which may already have been dropped.
pub(super) async fn make_permanent(init: &Init<'_>) -> Result<()> {
    let client = &init.sql.client;
    let name = &init.config.postgres.slot;
    let row = position::read(client, name).await?;
    let ownership = Ownership::read(client, name)
        .await?
        .filter(|ownership| ownership.phase == OwnershipPhase::Streaming);
    let Some((ownership, row)) = ownership.zip(row) else {
        return Err(Error::usage(
            "--for-good requires a completed cutover: the outbox has not been taken over from its pollers yet",
        ));
    };
    if let Some(pid) = read_slot(client, name)
        .await?
        .and_then(|slot| slot.active_pid)
    {
        return Err(Error::usage(
            Diagnostic::new(format!(
                "cannot apply --for-good while replication slot {name} is in use (PID {pid})"
            ))
            .with_detail("the running worker relies on the values that the cutover trigger writes")
            .with_hint("stop the worker while this command runs"),
        ));
    }
    if ownership
        .cutover_lsn
        .is_none_or(|fence| row.confirmed < fence)
    {
        return Err(Error::usage(
            Diagnostic::new("cannot apply --for-good yet")
                .with_detail("the worker has not streamed past the last poller-owned event")
                .with_hint("start the worker, and stop it once it has caught up"),
        ));
    }
    preflight::privileges(init, true).await?;
    refuse_rows_left_to_pollers(init, &ownership).await?;
    delayed_rows::refuse_unnamed_values(init).await?;
    let now = init.describe().await?;
    let mut statements = Vec::new();
    for table in &init.config.tables {
        let oid = now.table(&table.name()).map(|found| found.oid);
        if let Some(oid) = oid.filter(|oid| ownership.columns.contains_key(oid)) {
            statements.push(drop_trigger_sql(
                &qualified(table),
                &function_name(client, oid).await?,
            ));
        }
    }
    statements.push(ownership::delete_sql(name));
    statements.push(position::increment_epoch_sql(name));
    statements.push(AuditAction::CutoverForGood.insert_sql(name, None));
    let statements = statements.join(";\n");
    if init.args.dry_run {
        out_sql!("BEGIN;\n{statements};\nCOMMIT;");
        return Ok(());
    }
    init.alter_tables(&statements).await?;
    outln!(
        "removed the cutover trigger; every new event is now streamed, and the pollers' column can be dropped"
    );
    Ok(())
}

/// Fails while rows wait for a poller. Without the cutover state, `prune` would treat them as
/// published.
async fn refuse_rows_left_to_pollers(init: &Init<'_>, ownership: &Ownership) -> Result<()> {
    let client = &init.sql.client;
    if !ownership.may_count(client).await? {
        return Ok(()); // the ownership column was dropped
    }
    match ownership.held(client).await? {
        0 => Ok(()),
        rows => Err(Error::usage(
            Diagnostic::new("cannot apply --for-good yet")
                .with_detail(format!(
                    "{} for a poller, and without the cutover trigger the worker would publish new rows of that kind immediately",
                    counted_as(rows, "delayed event waits", "delayed events wait")
                ))
                .with_hint("let the pollers deliver them, and set delayed in [[outbox]] if the application still writes such rows"),
        )),
    }
}
