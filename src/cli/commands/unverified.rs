//! `unverified`: lists the events that continuous verification could not verify, or releases them
//! for pruning.

use serde_json::json;
use tokio_postgres::Client;

use crate::cli::args::UnverifiedArgs;
use crate::config::Config;
use crate::core::plural::{counted, counted_as};
use crate::core::{Step, quote, quote::Command};
use crate::error::{Error, Result};
use crate::outbox::reading::disable_timeouts;
use crate::outbox::selection::Selection;
use crate::output::{outln, print};
use crate::postgres::{self, CouldNot};
use crate::prune::incomparable::count_incomparable;
use crate::state::audit::{self, ReleaseSelection, ReleaseUnverifiedDetail};
use crate::state::rows::verification::{self, VerificationRow};
use crate::state::schema::Shape;
use crate::state::slot::position;
use crate::state::undelivered::unverified::{self, UnverifiedEvent, UnverifiedFilter, recount};
use crate::verification::advice;

/// The number of released events that the audit record names.
const AUDITED_EVENTS: u32 = 1000;

pub(crate) async fn unverified(config: &Config, args: &UnverifiedArgs) -> Result<()> {
    let client = &mut postgres::connect(&config.postgres).await?.client;
    let slot = &config.postgres.slot;
    // The list can outlast the position row.
    Shape::read(client).await?.require_current()?;
    if args.incomparable {
        return release_incomparable(client, config, args).await;
    }
    let mut tables = Vec::new();
    if args.table.is_some() {
        let row = position::require(client, slot).await?;
        let selection = Selection {
            table: args.table.clone(),
            ..Selection::default()
        };
        tables.push(row.table_oid(&selection.restrict(config)?.tables[0].name())?);
    }
    let Some(VerificationRow { name, status, .. }) = &verification::read(client, slot).await?
    else {
        return Err(Error::usage(format!(
            "no verification pass has run for replication slot {slot}"
        ))
        .with_step(
            Step::run(Command::tailer("verify"))
                .followed_by(" to compare the outbox with the topics once"),
        ));
    };
    let filter = UnverifiedFilter {
        tables: &tables,
        ids: &args.id,
        verdicts: &args.verdict,
    };
    let none = match tables.is_empty() && args.id.is_empty() && args.verdict.is_empty() {
        true => "there are no unverified events",
        false => "no unverified event matches --id, --table and --verdict",
    };
    if args.release {
        let what = "release the events";
        let transaction = client.transaction().await.could_not(what)?;
        disable_timeouts(&transaction).await?;
        let (count, mut events) = filter
            .select(&transaction, name, AUDITED_EVENTS, true)
            .await?;
        if count == 0 {
            return Err(
                Error::usage(format!("nothing was released: {none}")).with_step(Step::with(
                    "to see what --id, --table and --verdict can select, run",
                    Command::tailer("unverified"),
                )),
            );
        }
        recount(&transaction, name).await?;
        let detail = ReleaseUnverifiedDetail {
            reason: args.reason.clone(),
            count,
            events: json!(events),
            selection: ReleaseSelection {
                table: args.table.clone(),
                id: args.id.clone(),
                verdict: args.verdict.clone(),
                incomparable: false,
            },
        };
        audit::record(&transaction, slot, &detail).await?;
        transaction.commit().await.could_not(what)?;
        events.truncate(args.limit as usize);
        print_events(count, &events);
        outln!(
            "released {} for pruning; recorded in outbox_tailer.audit",
            counted(count, "event")
        );
        return Ok(());
    }
    let (count, events) = filter.select(client, name, args.limit, false).await?;
    if args.json {
        return print(&format!(
            "{}\n",
            json!({ "count": count, "events": events })
        ))
        .map(drop);
    }
    if count == 0 {
        outln!("{none}");
        return Ok(());
    }
    print_events(count, &events);
    outln!(
        "{} not pruned",
        counted_as(count, "unverified event is", "unverified events are")
    );
    let is_unpublishable =
        |event: &UnverifiedEvent| event.reason.as_deref() == Some("unpublishable");
    if count == events.len() as u64 && events.iter().all(is_unpublishable) {
        outln!("these rows cannot be published as they are, so correct them or the configuration");
    }
    // The counts lack the events of a pass that has not finished.
    let earlier = status.unverified_events.keys();
    let verdicts = earlier.chain(events.iter().map(|event| &event.verdict));
    if let Some(advice) = advice::for_listed(config, verdicts.collect()).await {
        advice.print();
    }
    outln!(
        "to let `prune` delete the rows anyway, which might be the last copies, add --release and --reason"
    );
    Ok(())
}

/// Releases the rows that passes have found to be incomparable so far, and those of `cutover --after-id`.
async fn release_incomparable(
    client: &mut Client,
    config: &Config,
    args: &UnverifiedArgs,
) -> Result<()> {
    let slot = &config.postgres.slot;
    position::require(client, slot).await?;
    let count = count_incomparable(client, config).await?;
    let what = "release the rows";
    let transaction = client.transaction().await.could_not(what)?;
    disable_timeouts(&transaction).await?;
    if let Some(row) = verification::read(&transaction, slot).await? {
        unverified::release_incomparable(&transaction, &row.name).await?;
    }
    let detail = ReleaseUnverifiedDetail {
        reason: args.reason.clone(),
        count: count.unwrap_or(0),
        selection: ReleaseSelection {
            incomparable: true,
            ..ReleaseSelection::default()
        },
        ..ReleaseUnverifiedDetail::default()
    };
    audit::record(&transaction, slot, &detail).await?;
    transaction.commit().await.could_not(what)?;
    let rows = count.map_or("the rows".to_owned(), |count| counted(count, "row"));
    outln!(
        "released {rows} that can no longer be compared for pruning; recorded in outbox_tailer.audit"
    );
    if count.is_none() {
        outln!("this role may not read the outbox, so they are not counted");
    }
    Ok(())
}

fn print_events(count: u64, events: &[UnverifiedEvent]) {
    for event in events {
        let reason = event
            .reason
            .as_ref()
            .map_or(String::new(), |reason| format!(" ({reason})"));
        outln!(
            "{}{reason}: event {} of {}, key {}",
            event.verdict,
            quote::value(&event.id),
            quote::text(&event.table),
            quote::value(&event.key)
        );
    }
    if count > events.len() as u64 {
        outln!("and {} more", count - events.len() as u64);
    }
}
