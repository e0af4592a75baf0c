//! `drop`: removes the replication slot, the publication and the position row, and keeps the audit
//! records.
//!
//! The slot is dropped first and the position row last. After an interruption between the two, the
//! worker halts and this command can be rerun.

use std::time::Duration;

use postgres_protocol::escape::escape_literal;
use serde_json::json;
use tokio_postgres::Client;

use crate::catalog::descriptor::Descriptor;
use crate::catalog::slot::{database, read_slot};
use crate::cli::DropArgs;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::Lsn;
use crate::core::plural::{counted, counted_as};
use crate::core::quote::Command;
use crate::core::start_check::Slot;
use crate::error::{Error, Refusal, Result};
use crate::output::{out_sql, outln};
use crate::ownership::{Ownership, OwnershipPhase};
use crate::postgres::{self, sql_error};
use crate::setup::errors::{handback_unfinished, slot_in_use};
use crate::setup::locks::lock_out_writers;
use crate::setup::open_transactions::wait_for_emitters;
use crate::setup::publication::check_slot_return;
use crate::setup::teardown::{teardown_sql, unneeded_publication};
use crate::state::audit::{self, AuditAction};
use crate::state::diagnosis;
use crate::state::position;
use crate::state::quarantine;
use crate::state::recovery;
use crate::state::slot_state::SlotState;
use crate::stored::slot_changes;

/// Removes everything that `init` created for the slot, except the schema with the audit records.
///
/// Without `--give-up-undelivered`, returns a refusal if events are, or might be, undelivered.
/// Returns a usage error if the slot is in use, missing, or of the wrong kind.
pub(crate) async fn drop_slot(config: &Config, args: &DropArgs) -> Result<()> {
    let name = &config.postgres.slot;
    let sql = postgres::connect(&config.postgres).await?;
    if !args.dry_run {
        recovery::lock(&sql.client, config).await?;
    }
    let slot = read_slot(&sql.client, name).await?;
    let row = position::read(&sql.client, name).await?;
    if let Some(slot) = &slot {
        refuse_foreign_slot(&sql.client, name, slot).await?;
    }
    let now = position::describe(&sql.client, config).await?;
    if slot.is_none() && row.is_none() {
        return Err(Error::usage(format!(
            "nothing to drop: neither replication slot {name} nor its position row exists"
        )));
    }
    refuse_during_cutover(&sql.client, name, row.is_some()).await?;
    let given_up = is_given_up(args, name)?;
    if !given_up {
        refuse_parked(&sql.client, name).await?;
    }
    let publication = unneeded_publication(&sql.client, config, &now).await?;
    if args.keep_slot {
        return keep_slot(&sql.client, name, args, slot, &now, publication.as_deref()).await;
    }
    let mut reader = postgres::connect(&config.postgres).await?;
    // An earlier run may have dropped the slot and then been interrupted.
    let begun = slot.is_none()
        && audit::newest(&sql.client, name, AuditAction::Drop)
            .await?
            .is_some();
    let left = if begun {
        Ok(0)
    } else {
        undelivered(config, &mut reader.client, &now).await
    };
    if !given_up {
        refuse_undelivered(name, &left)?;
    }
    let forget = teardown_sql(&sql.client, name, publication.as_deref()).await?;
    if args.dry_run {
        if slot.is_some() {
            out_sql!("SELECT pg_drop_replication_slot({});", escape_literal(name));
        }
        out_sql!("BEGIN;\n{forget};\nCOMMIT;");
        return Ok(());
    }
    if slot.is_some() {
        if !given_up {
            if !now.prefixes.is_empty() {
                wait_for_emitters(&sql.client, Duration::from_secs(args.wait)).await?;
            }
            // The lock prevents writes to the outbox between the last check and the drop.
            lock_out_writers(&sql.client, &config.tables, Duration::from_secs(args.wait)).await?;
            refuse_undelivered(name, &undelivered(config, &mut reader.client, &now).await)?;
        }
        let detail = json!({
            "position": row.as_ref().map(|row| row.confirmed.to_string()),
            "undelivered": left.as_ref().ok(),
            "doubt": left.as_ref().err().map(Error::line),
            "reason": args.reason,
        });
        AuditAction::Drop
            .record(&reader.client, name, &detail)
            .await?;
        let dropped = reader
            .client
            .execute("SELECT pg_drop_replication_slot($1::text::name)", &[name])
            .await;
        dropped.map_err(|e| sql_error(&format!("could not drop replication slot {name}"), e))?;
        outln!("dropped replication slot {name}");
        if !given_up {
            let unlocked = sql.client.batch_execute("ROLLBACK").await;
            unlocked.map_err(|e| sql_error("could not unlock the outbox table", e))?;
        }
    }
    let forgotten = reader
        .client
        .batch_execute(&format!("BEGIN; {forget}; COMMIT"))
        .await;
    forgotten.map_err(|e| sql_error("could not delete the position row", e))?;
    match publication {
        Some(publication) => {
            outln!("dropped publication {publication} and deleted the position row")
        }
        None => outln!("deleted the position row"),
    }
    Ok(())
}

fn is_given_up(args: &DropArgs, name: &str) -> Result<bool> {
    match &args.give_up_undelivered {
        Some(named) if named != name => Err(Error::usage(format!(
            "--give-up-undelivered {named} does not match the configured replication slot {name}"
        ))),
        named => Ok(named.is_some()),
    }
}

async fn refuse_parked(client: &Client, name: &str) -> Result<()> {
    match quarantine::count_parked(client, name).await? {
        0 => Ok(()),
        parked => Err(Error::refusal(
            Refusal::Poison,
            Diagnostic::new(format!("{} parked and would never be published", counted_as(parked, "event is", "events are")))
                .with_hint(format!("publish parked events with `outbox-tailer parked --retry`, or abandon them with --give-up-undelivered {name}"))
                .suggesting(Command::tailer("parked --retry")),
        )),
    }
}

async fn refuse_foreign_slot(client: &Client, name: &str, slot: &Slot) -> Result<()> {
    if let Some(what) = slot.kind_mismatch(name, &database(client).await?) {
        return Err(Error::usage(format!("{what}; the slot was not dropped")));
    }
    match slot.active_pid {
        Some(pid) => Err(slot_in_use(name, pid)),
        None => Ok(()),
    }
}

async fn refuse_during_cutover(client: &Client, name: &str, has_row: bool) -> Result<()> {
    let ownership = Ownership::read(client, name).await?;
    // While the position row exists, the handback might still be holding back new events.
    if ownership
        .as_ref()
        .is_some_and(|ownership| ownership.phase == OwnershipPhase::Returned && has_row)
    {
        return Err(handback_unfinished());
    }
    if ownership.is_some_and(|ownership| ownership.phase != OwnershipPhase::Returned) {
        return Err(Error::usage(
            Diagnostic::new("cannot drop the replication slot while the cutover trigger is installed")
                .with_detail("the trigger hides new rows from the pollers, so they would never be published")
                .with_hint("run `outbox-tailer handback` to return the outbox to the pollers, or `outbox-tailer cutover --for-good` to remove the trigger")
                .suggesting(Command::tailer("handback"))
                .suggesting(Command::tailer("cutover --for-good")),
        ));
    }
    Ok(())
}

/// Removes the worker's state but keeps an adopted slot. Its previous consumer resumes at the
/// confirmed_flush_lsn, so no event is lost.
async fn keep_slot(
    client: &Client,
    name: &str,
    args: &DropArgs,
    slot: Option<Slot>,
    now: &Descriptor,
    publication: Option<&str>,
) -> Result<()> {
    let slot = slot.ok_or_else(|| {
        Error::usage(format!(
            "cannot apply --keep-slot: replication slot {name} does not exist"
        ))
    })?;
    let to_debezium = check_slot_return(client, name, now).await?;
    let forget = teardown_sql(client, name, publication).await?;
    if args.dry_run {
        out_sql!("BEGIN;\n{forget};\nCOMMIT;");
        return Ok(());
    }
    let confirmed = slot
        .confirmed
        .map(|lsn| lsn.to_string())
        .unwrap_or_default();
    let detail = json!({ "slot_kept_at": confirmed, "reason": args.reason });
    AuditAction::Drop.record(client, name, &detail).await?;
    let forgotten = client
        .batch_execute(&format!("BEGIN; {forget}; COMMIT"))
        .await;
    forgotten.map_err(|e| sql_error("could not delete the position row", e))?;
    outln!(
        "deleted the position row; kept replication slot {name}, whose confirmed_flush_lsn is {confirmed}"
    );
    if to_debezium {
        print_debezium_steps(slot.confirmed.unwrap_or(Lsn::from(0)));
    }
    Ok(())
}

/// Prints how to make the Debezium connector resume from the slot. By default it resumes from its
/// stored offset, whose WAL the server might have removed.
fn print_debezium_steps(confirmed: Lsn) {
    outln!(
        "before you start the Debezium connector, set offset.mismatch.strategy = trust_slot in its configuration, or set lsn, lsn_proc and lsn_commit in its offset to {} (PATCH /connectors/NAME/offsets)",
        u64::from(confirmed)
    );
}

/// Counts the undelivered events in the slot. Fails if the count cannot be determined.
async fn undelivered(config: &Config, client: &mut Client, now: &Descriptor) -> Result<u64> {
    let slot_state = SlotState::find(client, &config.postgres.slot).await?;
    if let Some(problem) = diagnosis::publication(config, &slot_state.row, now).pop() {
        return Err(problem.error());
    }
    slot_changes::events(client, config, now, slot_state.row.confirmed, async |_| {
        Ok(())
    })
    .await
}

fn refuse_undelivered(slot: &str, left: &Result<u64>) -> Result<()> {
    let what = match left {
        Ok(0) => return Ok(()),
        Ok(n) => Diagnostic::new(format!(
            "replication slot {slot} still holds {}",
            counted(n, "undelivered event")
        ))
        .with_hint("start a worker and let it catch up"),
        Err(e) => {
            Diagnostic::new("could not verify that every event was delivered").with_detail(e.line())
        }
    };
    let hint = format!("to abandon undelivered events instead, add --give-up-undelivered {slot}");
    Err(Error::refusal(Refusal::Gap, what.with_hint(hint)))
}
