//! `drop`: removes the replication slot, the publication and the position row, and keeps the audit
//! records.
//!
//! The slot is dropped first and the position row last. After an interruption between the two, the
//! worker halts and this command can be rerun.

use postgres_protocol::escape::escape_literal;

use crate::check::{Purpose, require_privileges};
use crate::cli::args::DropArgs;
use crate::config::Config;
use crate::core::Step;
use crate::core::plural::{counted, counted_as};
use crate::core::quote::Command;
use crate::error::{Destructive, Error, Refusal, Result};
use crate::output::{out_sql, outln};
use crate::postgres::catalog::slot::database;
use crate::setup::errors::{handback_unfinished, kept_dead_letters, slot_in_use};
use crate::setup::guard::{self, Cleared, Undelivered};
use crate::setup::publication::{check_slot_return, unneeded_publication};
use crate::state::audit::{self, DropDetail};
use crate::state::context::{Context, Lock};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::slot::position;
use crate::state::undelivered::owed::Owed;

/// Removes everything that `init` created for the slot, except the schema with the audit records.
///
/// Without `--give-up-undelivered`, returns a refusal if events are, or might be, undelivered.
/// Returns a usage error if the slot is in use, missing, or of the wrong kind.
pub(crate) async fn drop_slot(config: &Config, args: &DropArgs) -> Result<()> {
    let ctx = Context::open(config, &[Lock::Recovery], args.dry_run, args.wait).await?;
    let (client, name) = (ctx.client(), ctx.slot_name());
    let slot = ctx.slot().await?;
    let row = position::read(client, name).await?;
    if let Some(slot) = &slot {
        if let Some(what) = slot.kind_mismatch(name, &database(client).await?) {
            return Err(Error::usage(format!("{what}; the slot was not dropped")));
        }
        if let Some(pid) = slot.active_pid {
            return Err(slot_in_use(name, pid));
        }
    }
    let now = ctx.describe().await?;
    let has_slot = slot.is_some();
    if !has_slot && row.is_none() {
        return Err(Error::usage(format!(
            "nothing to drop: neither replication slot {name} nor its position row exists"
        )));
    }
    if let Some(ownership) = Ownership::read(client, name).await? {
        if ownership.phase != OwnershipPhase::Returned {
            return Err(Error::usage(
                "cannot drop the replication slot while the cutover trigger is installed",
            )
            .because(
                "the trigger hides new rows from the pollers, so they would never be published",
            )
            .with_step(Step::with(
                "to return the outbox to the pollers, run",
                Command::tailer("handback"),
            ))
            .with_step(Step::with(
                "or, to remove the trigger, run",
                Command::tailer("cutover --for-good"),
            )));
        }
        // While the position row exists, the handback might still be holding back new events.
        if row.is_some() {
            return Err(handback_unfinished());
        }
    }
    // An earlier run may have dropped the slot and then been interrupted.
    let begun = !has_slot && audit::newest::<DropDetail>(client, name).await?.is_some();
    let mut step = if begun || args.keep_slot {
        guard::Step::Forget
    } else {
        guard::Step::Drop
    };
    let gives_up = guard::gives_up(config, args.give_up_undelivered.as_deref())?;
    let left = guard::undelivered(client, config, step).await?;
    if gives_up {
        step = guard::Step::GiveUp;
    }
    if !left.allows(step) {
        return Err(refusal(name, left));
    }
    let publication = unneeded_publication(client, config, &now).await?;
    let publication = publication.as_deref();
    let confirmed = slot.and_then(|slot| slot.confirmed).unwrap_or(0.into());
    let mut to_debezium = false;
    if args.keep_slot {
        // The slot's previous consumer resumes at its confirmed_flush_lsn, so no event is lost.
        if !has_slot {
            return Err(Error::usage(format!(
                "cannot apply --keep-slot: replication slot {name} does not exist"
            )));
        }
        to_debezium = check_slot_return(client, name, &now).await?;
    }
    if args.dry_run {
        for loss in losses(&left.in_slot, &left.owed) {
            outln!("-- give up {loss}");
        }
        let forget = guard::teardown_sql(client, name, publication).await?;
        if has_slot && !args.keep_slot {
            out_sql!("SELECT pg_drop_replication_slot({});", escape_literal(name));
        }
        out_sql!("BEGIN;\n{forget};\nCOMMIT;");
        return Ok(());
    }
    require_privileges(config, Purpose::Init).await?;
    // The audit record must be committed before the slot is dropped, so it has its own session.
    let auditor = ctx.connect().await?;
    let cleared = Cleared::check(client, config, step, ctx.wait).await?;
    let cleared = cleared.map_err(|left| refusal(name, left))?;
    let owed = &cleared.owed;
    if !begun {
        let mut detail = DropDetail {
            reason: args.reason.clone(),
            owed: owed.clone().into(),
            ..DropDetail::default()
        };
        if args.keep_slot {
            detail.slot_kept_at = Some(confirmed.to_string());
        } else {
            detail.position = row.map(|row| row.confirmed.to_string());
            match &left.in_slot {
                Ok(events) => detail.undelivered = Some(events + owed.stored_copies()),
                Err(error) => detail.doubt = Some(error.line()),
            }
        }
        audit::record(&auditor.client, name, &detail).await?;
    }
    if has_slot && !args.keep_slot && cleared.drop_slot().await? {
        outln!("dropped replication slot {name}");
    }
    cleared.forget(publication).await?;
    cleared.commit("delete the position row", "").await?;
    for loss in losses(&left.in_slot, owed) {
        outln!("gave up {loss}");
    }
    match publication {
        _ if args.keep_slot => outln!(
            "deleted the position row; kept replication slot {name}, whose confirmed_flush_lsn is {confirmed}"
        ),
        Some(publication) => {
            outln!("dropped publication {publication} and deleted the position row")
        }
        None => outln!("deleted the position row"),
    }
    if to_debezium {
        // By default the connector resumes from its stored offset, whose WAL the server might have
        // removed.
        outln!(
            "before you start the Debezium connector, set offset.mismatch.strategy = trust_slot in its configuration, or set lsn, lsn_proc and lsn_commit in its offset to {} (PATCH /connectors/NAME/offsets)",
            u64::from(confirmed)
        );
    }
    Ok(())
}

/// Names and counts what is lost or forgotten together with the slot.
fn losses(in_slot: &Result<u64>, owed: &Owed) -> impl Iterator<Item = String> {
    let in_slot = match in_slot {
        Ok(0) => None,
        Ok(events) => Some(counted(events, "event") + " in the replication slot"),
        Err(_) => Some("an unknown number of events in the replication slot".to_owned()),
    };
    let owed = (!owed.is_empty()).then(|| format!("what the replication slot still owed: {owed}"));
    in_slot.into_iter().chain(owed)
}

fn refusal(slot: &str, left: Undelivered) -> Error {
    let error = match left.in_slot {
        _ if left.owed.parked_events > 0 => {
            let events = counted_as(left.owed.parked_events, "event is", "events are");
            Error::refusal(
                Refusal::Poison,
                format!("{events} parked and would never be published"),
            )
            .with_step(Step::with(
                "publish parked events with",
                Command::tailer("parked --retry"),
            ))
        }
        _ if left.owed.kept_dead_letters > 0 => {
            Error::refusal(Refusal::Poison, kept_dead_letters(&left.owed))
        }
        Ok(count) => Error::refusal(
            Refusal::Gap,
            format!(
                "replication slot {slot} still holds {}",
                counted(count, "undelivered event")
            ),
        )
        .with_hint("start a worker and let it catch up"),
        Err(e) => Error::refusal(
            Refusal::Gap,
            "could not verify that every event was delivered",
        )
        .because(e.cause())
        .with_step(Step::run(Command::tailer("status")).followed_by(" to see how to fix that")),
    };
    error.or_give_up(
        "or, to drop the slot anyway",
        Destructive::GiveUpUndelivered(slot),
    )
}
