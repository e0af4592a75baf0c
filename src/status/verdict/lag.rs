//! Judges a stream that nothing blocks, by its lag and by the slot's limits.

use super::advice::{self, Advice};
use super::headline::Headline;
use super::headline::StatusLevel::{Lagging, Waiting};
use crate::output::{bytes, seconds};
use crate::state::rows::ownership::OwnershipPhase::{Draining, Returned, Returning};
use crate::state::rows::ownership::held_back;
use crate::status::facts::lag::STALLED_AFTER;
use crate::status::facts::postgres::{PostgresStatus, duration};
use crate::status::facts::{Facts, SlotProgress};
use crate::worker_status::WorkerState;

/// A slot that will be invalidated within this time is reported as lagging, even if the lag is
/// small.
const LOST_SOON_SECONDS: f64 = 3600.0;

pub(crate) const DECODING_OTHER_WAL: &str =
    "PostgreSQL is decoding WAL that yields no events, such as a batch job on other tables";

/// Returns the level and summary based on lag and on the slot's limits. `lost` is the formatted
/// time to invalidation.
pub(super) fn judge(facts: &Facts<'_>, server: &PostgresStatus, lost: &str) -> Headline {
    let sample = &server.sample;
    let lag = facts.lag_seconds();
    let stalled = stalled(facts, server);
    // The lag is the server's if the worker has nothing to do although it is behind, while its
    // walsender is busy.
    let activity = if sample.decoding.is_busy
        && facts
            .worker()
            .is_some_and(|worker| worker.ready && worker.in_flight_events == 0)
        && lag >= Some(STALLED_AFTER.as_secs_f64().min(facts.lag_seconds_max))
    {
        DECODING_OTHER_WAL
    } else {
        stalled.as_deref().unwrap_or("streaming")
    };
    let behind = lag.map_or("lag unknown".to_owned(), |lag| seconds(lag) + " behind");
    let remedy = || match (sample.is_active(), server.phase) {
        (false, Some(Draining)) => Advice::draining(),
        (false, _) => Advice::no_worker(),
        _ if stalled.is_some() && activity != DECODING_OTHER_WAL => Advice::stalled(),
        _ => Advice::lag(),
    };
    let has_server_limit = server
        .slot()
        .is_some_and(|slot| slot.safe_wal_bytes.is_some());
    let time_left = facts.time_left(LOST_SOON_SECONDS);
    let blocking = server.blocking.as_ref();
    // A slot that is not being read releases no WAL when a transaction ends.
    let cause = blocking.or(server.retaining.as_ref().filter(|_| stalled.is_none()));
    let danger = match (server.phase, sample.wal_status()) {
            (Some(Returning | Returned), _) => Some((
                held_back().to_string(),
                Advice::new(held_back().steps(), advice::HANDBACK),
            )),
            (_, Some("unreserved")) => Some((
                "the slot has exceeded max_slot_wal_keep_size, and the next checkpoint may remove WAL that it still needs".to_owned(),
                remedy().with_unreserved_slot().after_ending(cause),
            )),
            _ => time_left.map(|left| (left, remedy().with_little_headroom(has_server_limit).after_ending(cause))),
        };
    if let Some((danger, advice)) = danger {
        return Headline::new(Lagging, format!("{danger}; {behind}, {activity}"), advice);
    }
    // Every worker restart leaves the slot inactive briefly, so warn only after half of the timeout.
    if let Some((left, timeout)) = sample.until_idle_timeout().zip(sample.idle_timeout)
        && left < timeout / 2
        && left.as_secs_f64() < LOST_SOON_SECONDS
    {
        let when = if left.is_zero() {
            "at its next checkpoint"
        } else {
            &format!("in {}", duration(left))
        };
        return Headline::new(
            Lagging,
            format!(
                "PostgreSQL will invalidate the slot {when} because it is inactive (idle_replication_slot_timeout); start a worker"
            ),
            remedy(),
        );
    }
    // Without a worker, the lag stays zero until WAL is written, so the time of inactivity counts too.
    let inactive = server
        .slot()
        .and_then(|slot| slot.inactive)
        .filter(|_| !sample.is_active());
    if facts.is_lagging()
        || inactive.is_some_and(|time| time.as_secs_f64() >= facts.lag_seconds_max)
    {
        let left = bytes(sample.unconfirmed_bytes().unwrap_or(0));
        return Headline::new(
            Lagging,
            format!("{behind}, {left} of WAL unconfirmed, {activity}{lost}"),
            remedy().after_ending(blocking),
        );
    }
    match (&server.altered, &stalled, &facts.progress) {
        (Some(altered), ..) => {
            let mut advice = Advice::new(altered.diagnostic().steps(), advice::NOT_READY);
            // A worker that is checking the WAL does not have the slot yet.
            if !sample.is_active() && facts.worker.is_err() {
                advice.steps.splice(..0, Advice::no_worker().steps);
            }
            Headline::new(Waiting, altered.line(), advice)
        }
        (_, None, _) => Headline::fine(format!("{activity}, {behind}")),
        (.., Ok(SlotProgress::Pending(_))) => {
            Headline::new(Waiting, format!("events are pending, {activity}"), remedy())
        }
        _ => Headline::new(Waiting, activity.to_owned(), remedy()),
    }
}

/// Returns why publishing has stalled or cannot be verified, or `None` if the slot is advancing.
fn stalled(facts: &Facts<'_>, server: &PostgresStatus) -> Option<String> {
    let is_inactive = !server.sample.is_active();
    let intervals = &facts.config.worker;
    let was_confirmed_lately = server.sample.row.as_ref().is_some_and(|row| {
        let age = facts.at.duration_since(row.updated_at).unwrap_or_default();
        age < intervals.idle_interval + STALLED_AFTER
            && server.slot().and_then(|slot| slot.confirmed) >= Some(row.confirmed)
    });
    Some(
        match (&facts.progress, facts.worker().map(|worker| worker.state)) {
            _ if is_inactive && server.phase == Some(Draining) => {
                "the cutover is waiting for the pollers to deliver their remaining rows".to_owned()
            }
            _ if is_inactive => format!(
                "no worker has been connected to the slot for {}",
                server.inactivity()
            ),
            (_, Some(state @ (WorkerState::Starting | WorkerState::Stopping))) => {
                format!("the worker is {state}")
            }
            (Ok(SlotProgress::Advancing), _) => return None,
            _ if facts.worker_is_frozen => {
                "the worker accepts HTTP connections but does not respond".to_owned()
            }
            (Ok(SlotProgress::Pending(age)), _)
                if *age >= intervals.position_interval + STALLED_AFTER =>
            {
                format!(
                    "a worker is connected to the slot but has left an event unconfirmed for {}",
                    duration(*age)
                )
            }
            (Err(e), _) if !was_confirmed_lately => {
                format!(
                    "a worker is connected to the slot, but its progress could not be determined: {}",
                    e.line()
                )
            }
            _ => return None,
        },
    )
}
