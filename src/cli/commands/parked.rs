//! `parked`: lists quarantined events, and asks the worker to retry parked events or to give them
//! up.

mod id_file;

use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::time::Duration;

use tokio_postgres::Client;

use self::id_file::IdFile;
use crate::cli::args::ParkedArgs;
use crate::config::Config;
use crate::core::Diagnostic;
use crate::core::Step;
use crate::core::quote::Command;
use crate::core::{
    plural::{counted, counted_as},
    quote,
};
use crate::error::{Destructive, Error, Refusal, Result};
use crate::migration::bypass::warn_of_overtaken_keys;
use crate::output::{Waiter, note, outln, print, seconds, visible};
use crate::postgres::encoding::storable;
use crate::postgres::{self, CouldNot, Query};
use crate::state::slot::position;
use crate::state::undelivered::parked::{self, QuarantineEntry};
use crate::state::undelivered::skips;

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Lists, retries or gives up parked events. Returns a usage error if the named event or key is not
/// parked, a refusal if it stays parked, and a transient error if no worker processes the request
/// in time.
pub(crate) async fn parked(config: &Config, args: &ParkedArgs) -> Result<()> {
    if let Some(path) = &args.give_up_from {
        return give_up_from(config, args, path).await;
    }
    let client = &mut postgres::connect(&config.postgres).await?.client;
    let slot = &config.postgres.slot;
    position::require(client, slot).await?;
    if let Some(event_id) = &args.give_up {
        let event_id = unescape(client, slot, event_id).await?;
        give_up(client, slot, &event_id, &args.reason).await?;
        report_outcome(client, slot, args.wait, |event| event.event_id == event_id).await?;
        outln!("discarded event {}", quote::value(&event_id));
        return Ok(());
    }
    let key = match &args.retry {
        None => return list(&parked::list(client, slot).await?, args.json),
        Some(None) => None,
        Some(Some(key)) => Some(unescape(client, slot, key).await?),
    };
    if parked::retry(client, slot, key.as_deref()).await? > 0 {
        warn_of_overtaken_keys(&*client, config, false).await;
        let is_meant = |event: &QuarantineEntry| {
            key.as_ref().is_none_or(|wanted| {
                event.key() == key || quote::is_stored_as(wanted, &event.event_id)
            })
        };
        return report_outcome(client, slot, args.wait, is_meant).await;
    }
    note_dead_letters(&parked::list(client, slot).await?);
    if let Some(key) = key {
        return Err(Error::usage(format!(
            "no event with key {} is parked",
            quote::value(&key)
        ))
        .with_step(Step::with(
            "to list the parked keys, run",
            Command::tailer("parked"),
        )));
    }
    outln!("no events are parked");
    Ok(())
}

/// Returns the stored value of an id or key, which is escaped if it was copied from the printed list.
async fn unescape(client: &Client, slot: &str, argument: &String) -> Result<String> {
    let mut names = Vec::new();
    if argument.contains('\\') {
        for event in parked::list(client, slot).await? {
            let key = event.key();
            names.extend([
                format!("{}/{}", event.table, event.event_id),
                event.event_id,
            ]);
            names.extend(key);
        }
    }
    let stored = names.iter().find(|name| quote::denotes(argument, name));
    Ok(stored
        .filter(|_| !names.contains(argument))
        .unwrap_or(argument)
        .clone())
}

async fn give_up(client: &mut Client, slot: &str, event_id: &str, reason: &str) -> Result<()> {
    let not_parked = || {
        Error::usage(format!("event {} is not parked", quote::value(event_id))).with_step(
            Step::with("to list the parked events, run", Command::tailer("parked")),
        )
    };
    let stored_id = storable(client, event_id).await?;
    let row_id = parked::find(client, slot, &stored_id)
        .await?
        .ok_or_else(not_parked)?;
    request_skips(client, slot, &[row_id], reason, not_parked).await
}

/// Gives up all events that a file lists, or none.
async fn give_up_from(config: &Config, args: &ParkedArgs, path: &Path) -> Result<()> {
    if args.reason.trim().is_empty() {
        return Err(Error::usage(
            "--give-up-from needs a --reason that is not empty",
        ));
    }
    let file = IdFile::read(path)?;
    let client = &mut postgres::connect(&config.postgres).await?.client;
    let slot = &config.postgres.slot;
    position::require(client, slot).await?;
    let quarantined = parked::list(client, slot).await?;
    let events = file.resolve(&quarantined)?;
    let healthy = events.iter().filter(|event| event.why.is_none()).count();
    let counts = format!(
        "{}: {} that could not be published, and {} behind another",
        counted(events.len(), "event"),
        events.len() - healthy,
        counted_as(
            healthy,
            "healthy event that only waited",
            "healthy events that only waited"
        )
    );
    if args.dry_run {
        outln!("would discard {counts}");
        if healthy > 0 {
            outln!(
                "a waiting event counts as healthy until the worker has tried it; to have it tried, remove it from the file (its `why` is null in `outbox-tailer parked --json`)"
            );
        }
        return Ok(());
    }
    // An earlier run that timed out has audited its events already.
    let new = events.iter().filter(|event| !event.is_given_up);
    let new = Vec::from_iter(new.map(|event| event.row_id));
    let gone = || {
        Error::usage("nothing was discarded, because an event in the file is no longer parked")
            .with_hint("run this command again to see which one")
    };
    request_skips(client, slot, &new, &args.reason, gone).await?;
    let meant = HashSet::<i64>::from_iter(events.iter().map(|event| event.row_id));
    report_outcome(client, slot, args.wait, |event| {
        meant.contains(&event.row_id)
    })
    .await?;
    outln!("discarded {counts}");
    Ok(())
}

/// Asks the worker to skip events, and audits each. If one has left the quarantine meanwhile, this
/// changes nothing and fails with `gone`.
async fn request_skips(
    client: &mut Client,
    slot: &str,
    row_ids: &[i64],
    reason: &str,
    gone: impl Fn() -> Error,
) -> Result<()> {
    let what = "give up the parked event";
    let transaction = client.transaction().await.could_not(what)?;
    let mut details = parked::request_skips(&transaction, slot, row_ids).await?;
    if details.len() < row_ids.len() {
        return Err(gone());
    }
    // `storable` aborts the transaction if the database cannot encode a key.
    transaction.script(what, "SAVEPOINT requested").await?;
    for detail in &mut details {
        if let Some(key) = detail.key.as_deref().filter(|key| !key.is_ascii()) {
            detail.key = Some(storable(&transaction, key).await?);
            transaction.script(what, "ROLLBACK TO requested").await?;
        }
        detail.reason = reason.into();
    }
    // Within the savepoint, the records would get a subtransaction's `xmin`, and seem to be copies.
    transaction.script(what, "RELEASE requested").await?;
    skips::record(&transaction, slot, &details).await?;
    transaction.commit().await.could_not(what)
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
            Diagnostic::new("no worker has finished this request for the parked events yet")
                .with_detail_after("; ", "it stays queued until one does")
                .with_hint("if no worker is running, start one")
                .with_step(Step::with(
                    "otherwise wait, and list the remaining events with",
                    Command::tailer("parked"),
                ))
        };
        waiting.pause(POLL_INTERVAL, late).await?;
    }
    let events = parked::list(client, slot).await?;
    list(&events, false)?;
    match events
        .iter()
        .filter(|event| event.is_parked() && is_meant(event))
        .count()
    {
        0 => Ok(()),
        left => Err(Error::refusal(
            Refusal::Poison,
            counted_as(left, "event is still parked", "events are still parked"),
        )
        .because("the first event of each key in the list above still cannot be published, and later ones wait behind it")
        .with_hint("fix the error that the list shows for that event, and run this command again")
        .or_give_up("or, as a last resort", Destructive::GiveUpParked)),
    }
}

fn list(events: &[QuarantineEntry], json: bool) -> Result<()> {
    if json {
        for event in events {
            let mut line = serde_json::json!(event);
            line["key"] = event.key().into();
            print(&format!("{line}\n"))?;
        }
        return Ok(());
    }
    let parked = events.iter().filter(|event| event.is_parked()).count();
    let mut text = match events.len() - parked {
        0 if parked == 0 => "no events are parked or dead-lettered\n".to_owned(),
        0 => format!("{parked} parked\n"),
        letters => format!("{parked} parked, {letters} dead-lettered\n"),
    };
    let mut names = HashSet::new();
    let mut followers = HashMap::new();
    for event in events {
        names.insert(event.event_id.clone());
        names.extend(event.key());
        if event.is_parked() && event.why.is_none() {
            *followers.entry((&event.table, event.key())).or_insert(0) += 1;
        }
    }
    // If the escaped form of one name is another name, the shell's own escapes distinguish them.
    let show = |name: &str| match quote::text(name) {
        escaped if escaped != name && names.contains(&*escaped) => quote::shell(name).into_owned(),
        _ => quote::value(name),
    };
    for event in events {
        let (disposition, followers) = match event.kept {
            // The first parked event of a key is always listed.
            _ if event.is_parked() => ("parked", followers.remove(&(&event.table, event.key()))),
            false => ("dead letter", None),
            true => ("dead letter (value kept in the database)", None),
        };
        let (why, behind) = match (event.why.as_deref(), followers) {
            (Some(why), followers) => (why, followers.unwrap_or(0)),
            (None, Some(followers)) => ("waiting for a retry", followers - 1),
            (None, None) => continue,
        };
        let behind = match behind {
            0 => "",
            1 => "; 1 later event of its key is parked behind it",
            _ => &format!("; {behind} later events of its key are parked behind it"),
        };
        text += &format!(
            "{disposition:<11}  {} of {}, key {}, {} ago: {}{behind}\n",
            show(&event.event_id),
            visible(&event.table),
            event.key().as_deref().map_or("NULL".into(), show),
            seconds(event.age_seconds),
            visible(why)
        );
    }
    print(&text)?;
    note_dead_letters(events);
    Ok(())
}

/// Prints how to publish a dead letter, if there is one. A logical decoding message has no row to publish.
fn note_dead_letters(events: &[QuarantineEntry]) {
    if (events.iter()).any(|event| !event.is_parked() && !event.table.starts_with("prefix:")) {
        let backfill = Command::tailer("backfill --id EVENT_ID --include-dead-letters");
        note(&format!(
            "note: a dead letter is not retried; to publish its row late, fix the cause and run `{backfill}`, with --table and --key if the id is not unique"
        ));
    }
}
