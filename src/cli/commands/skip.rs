//! `skip`: lets an operator skip one unpublishable event.

use crate::cli::args::SkipArgs;
use crate::config::Config;
use crate::core::quote;
use crate::error::{Error, ErrorKind, Refusal, Result};
use crate::output::{note, outln};
use crate::postgres;
use crate::setup::errors::no_position_row;
use crate::state::audit::AuditAction;
use crate::state::blocked::BlockedEvent;
use crate::state::position;

/// Writes an audit record that lets the worker skip the event at which it has halted or is blocked.
/// Returns a usage error for any other event.
pub(crate) async fn skip(config: &Config, args: &SkipArgs) -> Result<()> {
    let sql = postgres::connect(&config.postgres).await?;
    let slot = &config.postgres.slot;
    let row = position::read(&sql.client, slot).await?;
    let row = row.ok_or_else(|| no_position_row(slot))?;
    let not_refused = |doing: &str| {
        let id = quote::value(&args.event_id);
        Error::usage(format!(
            "cannot skip event {id}, because it has not stopped the worker of replication slot {slot}: {doing}"
        ))
    };
    let is_halted = row.refusal.is_some();
    let (refusal, verb) = match row.refusal {
        Some(refusal) if refusal.is(Refusal::Poison) => (refusal, "has halted at"),
        Some(other) => {
            return Err(not_refused(&format!(
                "the worker has halted for another reason: {}",
                other.error().line()
            )));
        }
        None => match BlockedEvent::read(&sql.client, slot, row.confirmed).await {
            Ok(Some(blocked)) => (blocked.as_refusal(), "is blocked by"),
            Ok(None) => {
                return Err(not_refused(
                    "the worker has not halted and reports no blocked event",
                ));
            }
            Err(e) if e.kind == ErrorKind::Usage => {
                return Err(not_refused(&format!(
                    "the worker has not halted; {}",
                    e.line()
                )));
            }
            Err(e) => return Err(e),
        },
    };
    let event = refusal.event();
    let id = event.id.as_deref().map_or("?".to_owned(), quote::value);
    if !event.is_named(&args.event_id) {
        return Err(Error::usage(format!(
            "the worker of replication slot {slot} {verb} event {id}, not {}",
            quote::value(&args.event_id)
        )));
    }
    if !is_halted {
        note(&format!(
            "warning: nothing shows that event {id} is at fault; if Kafka, a topic or a schema is only unavailable, a healthy event stays unpublished and the next one is blocked instead"
        ));
    }
    AuditAction::Skip
        .record(&sql.client, slot, &refusal.skip_record(&args.reason))
        .await?;
    outln!(
        "event {id} of {} (key {}) will be skipped; recorded in outbox_tailer.audit",
        quote::text(event.table.as_deref().unwrap_or("?")),
        quote::value(event.key.as_deref().unwrap_or("NULL"))
    );
    Ok(())
}
