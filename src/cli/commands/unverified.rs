//! `unverified`: lists the events that are not known to be in Kafka, or releases their rows for pruning. Those are
//! the events that verification could not verify, the skipped ones, and those that were never streamed.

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
use crate::postgres::{self, CouldNot, Query};
use crate::prune::incomparable::count_incomparable;
use crate::state::audit::{
    self, ReleaseNotStreamedDetail, ReleaseSelection, ReleaseUnverifiedDetail,
};
use crate::state::rows::verification::{self, VerificationRow};
use crate::state::schema::Shape;
use crate::state::slot::position;
use crate::state::undelivered::skips;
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
    let mut table = None;
    if args.table.is_some() {
        let row = position::require(client, slot).await?;
        let selection = Selection {
            table: args.table.clone(),
            ..Selection::default()
        };
        let name = selection.restrict(config)?.tables[0].name();
        table = Some((row.table_oid(&name)?, name));
    }
    let filter = UnverifiedFilter {
        table: table.as_ref().map(|(oid, name)| (*oid, name.as_str())),
        ids: &args.id,
        verdicts: &args.verdict,
    };
    let stored = verification::read(client, slot).await?;
    let none = match table.is_none() && args.id.is_empty() && args.verdict.is_empty() {
        true => "there are no unverified events",
        false => "no unverified event matches --id, --table and --verdict",
    };
    let what = "list or release the events";
    let transaction = client.transaction().await.could_not(what)?;
    disable_timeouts(&transaction).await?;
    let limit = if args.release {
        AUDITED_EVENTS
    } else {
        args.limit
    };
    let mut found = Found::select(
        &transaction,
        slot,
        &filter,
        stored.is_some(),
        limit,
        args.release,
    )
    .await?;
    let count = found.count();
    if count == 0 && stored.is_none() {
        return Err(Error::usage(format!(
            "no verification pass has run for replication slot {slot}"
        ))
        .with_step(
            Step::run(Command::tailer("verify"))
                .followed_by(" to compare the outbox with the topics once"),
        ));
    }
    if count == 0 && args.release {
        return Err(Error::usage(format!("nothing was released: {none}"))
            .because("skipped and never streamed events are released only if --verdict names them")
            .with_step(Step::with(
                "to see what --id, --table and --verdict can select, run",
                Command::tailer("unverified"),
            )));
    }
    if args.release {
        found.record_release(&transaction, slot, args).await?;
    }
    transaction.commit().await.could_not(what)?;
    found.events.truncate(args.limit as usize);
    if args.json {
        let report = json!({ "count": count, "events": found.events });
        return print(&format!("{report}\n")).map(drop);
    }
    print_events(count, &found.events);
    if args.release {
        outln!(
            "released {} for pruning; recorded in outbox_tailer.audit",
            counted(count, "event")
        );
    } else if count == 0 {
        outln!("{none}");
    } else {
        found.print_advice(config, stored).await;
    }
    Ok(())
}

/// The selected events.
#[derive(Default)]
struct Found {
    /// The number of those that a verification pass has left to an operator.
    problems: u64,
    skipped: u64,
    not_streamed: u64,
    /// The first ones, in that order.
    events: Vec<UnverifiedEvent>,
}

impl Found {
    /// Selects the events, and releases them if asked to. `has_passes` says whether a pass has ever begun.
    async fn select(
        client: &impl Query,
        slot: &str,
        filter: &UnverifiedFilter<'_>,
        has_passes: bool,
        limit: u32,
        release: bool,
    ) -> Result<Self> {
        let is_wanted = |name: &str| {
            filter.verdicts.iter().any(|it| it == name) || (filter.verdicts.is_empty() && !release)
        };
        let mut found = Found::default();
        if has_passes {
            (found.problems, found.events) = filter.select(client, slot, limit, release).await?;
        }
        if is_wanted("skipped") {
            let (count, events) = skips::select(client, slot, filter, limit, release).await?;
            found.skipped = count;
            found.events.extend(events);
        }
        if is_wanted("not_streamed") {
            let (count, events) = filter
                .select_not_streamed(client, slot, has_passes, limit, release)
                .await?;
            found.not_streamed = count;
            found.events.extend(events);
        }
        found.events.truncate(limit as usize);
        Ok(found)
    }

    fn count(&self) -> u64 {
        self.problems + self.skipped + self.not_streamed
    }

    async fn record_release(
        &self,
        client: &impl Query,
        slot: &str,
        args: &UnverifiedArgs,
    ) -> Result<()> {
        if self.problems > 0 {
            recount(client, slot).await?;
        }
        if self.not_streamed > 0 {
            let rows_not_streamed = -self.not_streamed.cast_signed();
            audit::record(
                client,
                slot,
                &ReleaseNotStreamedDetail { rows_not_streamed },
            )
            .await?;
        }
        let detail = ReleaseUnverifiedDetail {
            reason: args.reason.clone(),
            count: self.count(),
            events: json!(self.events),
            selection: ReleaseSelection {
                table: args.table.clone(),
                id: args.id.clone(),
                verdict: args.verdict.clone(),
                incomparable: false,
            },
        };
        audit::record(client, slot, &detail).await
    }

    async fn print_advice(&self, config: &Config, stored: Option<VerificationRow>) {
        outln!(
            "{} not pruned",
            counted_as(self.count(), "unverified event is", "unverified events are")
        );
        if let Some(stored) = stored.filter(|_| self.problems > 0) {
            let listed = &self.events[..self.events.len().min(self.problems as usize)];
            let is_unpublishable =
                |event: &UnverifiedEvent| event.reason.as_deref() == Some("unpublishable");
            if self.problems == listed.len() as u64 && listed.iter().all(is_unpublishable) {
                outln!(
                    "these rows cannot be published as they are, so correct them or the configuration"
                );
            }
            // The counts lack the events of a pass that has not finished.
            let earlier = stored.status.unverified_events.keys();
            let verdicts = earlier.chain(listed.iter().map(|event| &event.verdict));
            if let Some(advice) = advice::for_listed(config, verdicts.collect()).await {
                advice.print();
            }
            outln!(
                "to let `prune` delete the rows anyway, which might be the last copies, add --release and --reason"
            );
        }
        for (count, kind, verdict) in [
            (self.skipped, "skipped event", "skipped"),
            (self.not_streamed, "never streamed event", "not_streamed"),
        ] {
            if count > 0 {
                outln!(
                    "to let `prune` delete the rows of {} unpublished, add --verdict {verdict}, --release and --reason",
                    counted(count, kind)
                );
            }
        }
    }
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
    if verification::read(&transaction, slot).await?.is_some() {
        unverified::release_incomparable(&transaction, slot).await?;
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
        // The entry of a row with a random id has no key.
        let key = match event.key.is_empty() && event.reason.as_deref() == Some("not_streamed") {
            true => String::new(),
            false => format!(", key {}", quote::value(&event.key)),
        };
        outln!(
            "{}{reason}: event {} of {}{key}",
            event.verdict,
            quote::value(&event.id),
            quote::text(&event.table)
        );
    }
    if count > events.len() as u64 {
        outln!("and {} more", count - events.len() as u64);
    }
}
