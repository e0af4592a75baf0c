//! `parked`: lists quarantined events, and asks the worker to retry parked events or to give one
//! up.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use serde_json::json;
use tokio_postgres::Client;

use crate::cli::args::ParkedArgs;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::plural::counted_as;
use crate::core::quote;
use crate::error::{Error, Refusal, Result};
use crate::output::{Waiter, print, seconds, visible};
use crate::postgres::encoding::{storable, storable_json};
use crate::postgres::{self, sql_error};
use crate::setup::errors::no_position_row;
use crate::state::audit::AuditAction;
use crate::state::parked::{self, QuarantineEntry};
use crate::state::{position, quarantine};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lists, retries or gives up parked events. Returns a usage error if the named event or key is not
/// parked, a refusal if it stays parked, and a transient error if no worker processes the request
/// in time.
pub(crate) async fn parked(config: &Config, args: &ParkedArgs) -> Result<()> {
    let mut sql = postgres::connect(&config.postgres).await?;
    let slot = &config.postgres.slot;
    if position::read(&sql.client, slot).await?.is_none() {
        return Err(no_position_row(slot));
    }
    let has_table = quarantine::table_exists(&sql.client).await?;
    let mut retry = args.retry.clone();
    let mut to_give_up = args.give_up.clone();
    for argument in retry
        .iter_mut()
        .flatten()
        .chain(&mut to_give_up)
        .filter(|_| has_table)
    {
        unescape(&sql.client, slot, argument).await?;
    }
    match (&retry, &to_give_up) {
        (None, None) if has_table => list(&parked::list(&sql.client, slot).await?, args.json),
        (None, None) => print_line("no events are parked or dead-lettered", args.json),
        (_, Some(event_id)) if has_table => {
            give_up(&mut sql.client, slot, event_id, &args.reason).await?;
            let is_meant = |event: &QuarantineEntry| event.event_id == *event_id;
            report_outcome(&sql.client, slot, args.wait, is_meant).await?;
            print_line(
                &format!("discarded event {}", quote::value(event_id)),
                false,
            )
        }
        (Some(key), _)
            if has_table && parked::retry(&sql.client, slot, key.as_deref()).await? > 0 =>
        {
            let is_meant = |event: &QuarantineEntry| {
                key.as_ref().is_none_or(|key| {
                    event.key.as_ref() == Some(key) || quote::is_stored_as(key, &event.event_id)
                })
            };
            report_outcome(&sql.client, slot, args.wait, is_meant).await
        }
        (Some(Some(key)), _) => Err(Error::usage(format!(
            "no event with key {} is parked",
            quote::value(key)
        ))),
        (Some(None), _) => print_line("no events are parked", false),
        (None, Some(event_id)) => Err(not_parked(event_id)),
    }
}

/// Replaces an escaped id or key, as copied from the printed list, with the stored value.
async fn unescape(client: &Client, slot: &str, argument: &mut String) -> Result<()> {
    if !argument.contains('\\') {
        return Ok(());
    }
    let names = |event: QuarantineEntry| {
        [
            Some(format!("{}/{}", event.table, event.event_id)),
            Some(event.event_id),
            event.key,
        ]
    };
    let names = parked::list(client, slot)
        .await?
        .into_iter()
        .flat_map(names)
        .flatten();
    let names: Vec<String> = names
        .filter(|name| quote::denotes(argument, name))
        .collect();
    if let Some(name) = names.first().filter(|_| !names.contains(argument)) {
        argument.clone_from(name);
    }
    Ok(())
}

fn not_parked(event_id: &str) -> Error {
    let event_id = quote::value(event_id);
    Error::usage(
        Diagnostic::new(format!("event {event_id} is not parked"))
            .with_hint("run `outbox-tailer parked` without options to list the parked events"),
    )
}

fn print_line(text: &str, json: bool) -> Result<()> {
    if !json {
        print(&format!("{text}\n"))?;
    }
    Ok(())
}

async fn give_up(client: &mut Client, slot: &str, event_id: &str, reason: &str) -> Result<()> {
    let failed = |e| sql_error("could not give up the parked event", e);
    let stored_id = storable(client, event_id).await.map_err(failed)?;
    let mut transaction = client.transaction().await.map_err(failed)?;
    let Some(mut detail) = parked::request_skip(&transaction, slot, &stored_id).await? else {
        return Err(not_parked(event_id));
    };
    let savepoint = transaction.transaction().await.map_err(failed)?;
    let key = storable_json(&savepoint, detail["key"].take()).await;
    savepoint.rollback().await.map_err(failed)?;
    detail["key"] = key.map_err(failed)?;
    detail["reason"] = reason.into();
    AuditAction::Skip
        .record(&transaction, slot, &detail)
        .await?;
    transaction.commit().await.map_err(failed)
}

/// Waits until the worker has processed the request, then lists the remaining events. Fails if an
/// event that `is_meant` selects is still parked.
async fn report_outcome(
    client: &Client,
    slot: &str,
    wait: u64,
    is_meant: impl Fn(&QuarantineEntry) -> bool,
) -> Result<()> {
    let waiting = Waiter::new(Duration::from_secs(wait));
    while parked::has_request(client, slot).await? {
        let late = || {
            "no worker has processed the request yet; it stays queued for the next worker that streams".to_owned()
        };
        waiting.pause(POLL_INTERVAL, late).await?;
    }
    let events = parked::list(client, slot).await?;
    list(&events, false)?;
    match events.iter().filter(|event| event.is_parked && is_meant(event)).count() {
        0 => Ok(()),
        left => Err(Error::refusal(
            Refusal::Poison,
            Diagnostic::new(format!("{} still parked", counted_as(left, "event is", "events are")))
                .with_hint("fix the error listed for the first event of each key, or abandon that event with --give-up EVENT_ID"),
        )),
    }
}

fn list(events: &[QuarantineEntry], json: bool) -> Result<()> {
    if json {
        return events
            .iter()
            .try_for_each(|event| print(&format!("{}\n", as_json(event))).map(drop));
    }
    let waiting = events.iter().filter(|event| event.is_parked).count();
    let letters = events.len() - waiting;
    let mut text = match (waiting, letters) {
        (0, 0) => "no events are parked or dead-lettered\n".to_owned(),
        (waiting, 0) => format!("{waiting} parked\n"),
        (waiting, letters) => format!("{waiting} parked, {letters} dead-lettered\n"),
    };
    let names: HashSet<&String> = events
        .iter()
        .flat_map(|event| event.key.iter().chain([&event.event_id]))
        .collect();
    // If the escaped form of one name is another name, the shell's own escapes distinguish them.
    let show = |name: &str| match quote::text(name).into_owned() {
        escaped if escaped != name && names.contains(&escaped) => quote::shell(name).into_owned(),
        _ => quote::value(name),
    };
    let mut followers: HashMap<_, usize> = HashMap::new();
    for event in events
        .iter()
        .filter(|event| event.is_parked && event.reason.is_none())
    {
        *followers.entry((&event.table, &event.key)).or_default() += 1;
    }
    for event in events {
        // The first parked event of a key is always listed.
        let followers = event
            .is_parked
            .then(|| followers.remove(&(&event.table, &event.key)))
            .flatten();
        let (why, behind) = match (&event.reason, followers) {
            (Some(why), followers) => (why.as_str(), followers.unwrap_or(0)),
            (None, Some(followers)) => ("waiting for a retry", followers - 1),
            (None, None) => continue,
        };
        let behind = match behind {
            0 => String::new(),
            behind => format!(
                "; {} parked behind it",
                counted_as(
                    behind,
                    "later event of its key is",
                    "later events of its key are"
                )
            ),
        };
        let disposition = match (event.is_parked, event.is_stored) {
            (true, _) => "parked",
            (false, false) => "dead letter",
            (false, true) => "dead letter (value kept in the database)",
        };
        text += &format!(
            "{disposition:<11}  {} of {}, key {}, {} ago: {}{behind}\n",
            show(&event.event_id),
            visible(&event.table),
            event.key.as_deref().map_or("NULL".into(), show),
            seconds(event.age_seconds),
            visible(why)
        );
    }
    print(&text).map(drop)
}

fn as_json(event: &QuarantineEntry) -> serde_json::Value {
    json!({
        "event_id": event.event_id,
        "table": event.table,
        "key": event.key,
        "way": if event.is_parked { "parked" } else { "dead_letter" },
        "why": event.reason,
        "kept": event.is_stored,
        "committed_at": event.committed_at,
        "bytes": event.bytes,
        "asked_for": event.has_request,
    })
}
