//! `skip`: lets an operator skip one unpublishable event.

use crate::cli::args::SkipArgs;
use crate::config::Config;
use crate::core::Step;
use crate::core::quote;
use crate::core::quote::Command;
use crate::error::{Error, Refusal, Result};
use crate::output::{note, outln};
use crate::postgres;
use crate::state::slot::position;
use crate::state::undelivered::blocked::BlockedEvent;
use crate::state::undelivered::skips;

/// Writes an audit record that lets the worker skip the event at which it has halted or is blocked.
/// Returns a usage error for any other event.
pub(crate) async fn skip(config: &Config, args: &SkipArgs) -> Result<()> {
    let client = &postgres::connect(&config.postgres).await?.client;
    let slot = &config.postgres.slot;
    let row = position::require(client, slot).await?;
    let wanted = quote::value(&args.event_id);
    let not_stopped = |doing: &str| {
        Err(Error::usage(format!(
            "cannot skip event {wanted}, because it has not stopped the worker of replication slot {slot}: the worker has {doing}"
        )).with_step(Step::with("to see whether an event blocks the stream, run", Command::tailer("status"))))
    };
    let is_halted = row.refusal.is_some();
    let (refusal, verb) = match row.refusal {
        Some(refusal) if refusal.is(Refusal::Poison) => (refusal, "has halted at"),
        Some(other) => {
            return not_stopped(&format!(
                "halted for another reason: {}",
                other.error().line()
            ));
        }
        None => match BlockedEvent::read(client, slot, row.confirmed).await? {
            Some(blocked) => (blocked.as_refusal(), "is blocked by"),
            None => return not_stopped("not halted and reports no blocked event"),
        },
    };
    let event = refusal.event();
    let id = event.id.as_deref().map_or("?".to_owned(), quote::value);
    if !event.is_named(&args.event_id) {
        return Err(Error::usage(format!(
            "the worker of replication slot {slot} {verb} event {id}, not {wanted}"
        ))
        .with_hint("only the event that has stopped the worker can be skipped, so give its id"));
    }
    if !is_halted {
        note(&format!(
            "warning: nothing shows that event {id} is at fault; if Kafka, a topic or a schema is only unavailable, a healthy event stays unpublished and the next one is blocked instead"
        ));
    }
    skips::record(client, slot, &[refusal.skip_record(&args.reason)]).await?;
    outln!(
        "event {id} of {} (key {}) will be skipped; recorded in outbox_tailer.audit",
        quote::text(event.table.as_deref().unwrap_or("?")),
        quote::value(event.key.as_deref().unwrap_or("NULL"))
    );
    Ok(())
}
