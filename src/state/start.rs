//! What would keep a worker from starting, as far as PostgreSQL alone knows.

use tokio_postgres::Client;

use crate::config::{Config, Witness};
use crate::core::start_check::{NoStart, Slot};
use crate::error::{Error, Result};
use crate::ownership::Ownership;
use crate::state::audit;
use crate::state::facts::identify_by_sql;
use crate::state::position::PositionRow;

/// Why the worker publishes nothing until somebody decides: what its start check would say, as far as
/// PostgreSQL alone knows, or what it has left in the position row. `None`: nothing keeps it.
///
/// # Errors
/// A mistake when `init` was not run.
pub(crate) async fn refusal(
    client: &Client,
    config: &Config,
    slot: Option<&Slot>,
    row: Option<&PositionRow>,
) -> Result<Option<Error>> {
    if row.is_some() && slot.is_some_and(|slot| slot.active_pid.is_some()) {
        return Ok(None); // whoever has the slot has passed the check
    }
    if let Some(sealed) = row.and_then(|row| row.sealed(&config.postgres.slot)) {
        return Ok(Some(sealed));
    }
    let server = identify_by_sql(client).await?;
    let judged = server.judge(&config.postgres.slot, slot, row.map(PositionRow::persisted), &[]);
    match judged {
        // The witness may know that it was us.
        Err(NoStart::Ahead(_)) if config.witness != Witness::None => {}
        Ok(_) | Err(NoStart::NotYet(_) | NoStart::InUse(_)) => {}
        Err(why @ NoStart::NotSetUp(_)) => return Err(no_start(client, &config.postgres.slot, why).await),
        Err(why) => return Ok(Some(Error::no_start(why))),
    }
    let Some(record) = row.and_then(|row| row.refusal.as_ref()) else { return Ok(None) };
    let (last, _) = audit::last_decision(client, &config.postgres.slot, i64::MAX).await?;
    // An operator has decided since, and the worker looks again.
    Ok((!record.is_decided(last)).then(|| record.error()))
}

/// As [`Error::no_start`]; but where pollers have the outbox, no slot is missing and `init` would refuse.
pub(crate) async fn no_start(client: &Client, slot: &str, why: NoStart) -> Error {
    if matches!(why, NoStart::NotSetUp(_))
        && let Ok(Some(ownership)) = Ownership::read(client, slot).await
        && let Err(pollers) = ownership.allows_stream(client).await
    {
        return Error::mistake(pollers.line());
    }
    Error::no_start(why)
}
