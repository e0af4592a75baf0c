//! `repair`: republishes exactly the events that `verify` finds missing.
//!
//! Only the selected stored rows show which events will arrive after newer ones of their key. Newer
//! events whose rows were pruned are not considered.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::backfill::backfill;
use crate::cli::args::{BackfillArgs, RepairArgs};
use crate::config::Config;
use crate::core::plural::counted;
use crate::error::{Error, Refusal, Result};
use crate::outbox::verification::verdict::{Verdict, label};
use crate::outbox::verification::{self, summary::ComparedEvent};
use crate::output::{outln, print};
use crate::state::not_streamed;

/// The ids go into one SQL statement and one audit record, which limits their number.
const EVENTS_MAX: usize = 100_000;

pub(crate) async fn repair(config: &Config, args: &RepairArgs) -> Result<()> {
    config.require_table("repair")?;
    let summary = verification::verify(
        config,
        &args.selection,
        Duration::from_secs(args.wait),
        EVENTS_MAX,
    )
    .await?;
    let is_repaired = |verdict: Verdict| {
        verdict == Verdict::Missing
            || (args.different
                && (verdict.class() == "different" || verdict == Verdict::RowUpdated))
    };
    let count = summary.count(is_repaired);
    if count > EVENTS_MAX as u64 {
        return Err(Error::usage(format!("{count} events need repair, but one run is limited to {EVENTS_MAX}"))
            .with_hint("select fewer events with --from-key and --to-key, or republish all with `outbox-tailer backfill`"));
    }
    let others = summary.count(|verdict| {
        !is_repaired(verdict) && (verdict.is_discrepancy() || verdict.is_inconclusive())
    });
    if others > 0 {
        outln!(
            "not republishing {} with a verdict other than missing; run `outbox-tailer verify` for details",
            counted(others, "event")
        );
    }
    if let Some(listed) = summary.counts.get(&Verdict::NotStreamed) {
        outln!(
            "the topics lack {} that outbox_tailer.not_streamed lists; {}",
            counted(listed, "event"),
            not_streamed::HINT
        );
    }
    if let Some(polled) = summary.counts.get(&Verdict::Pollers) {
        outln!(
            "not republishing {} of the pollers without a matching record, because theirs can have another format; if consumers lack such events, run `outbox-tailer backfill`",
            counted(polled, "event")
        );
    }
    print(&summary.not_compared())?;
    if count == 0 {
        outln!(
            "nothing to repair among {}",
            counted(summary.count(|_| true), "event")
        );
    }

    let mut events: BTreeMap<&str, Vec<_>> = BTreeMap::new();
    for event in summary
        .events
        .iter()
        .filter(|event| is_repaired(event.verdict))
    {
        let late = if event.has_newer {
            "; it will arrive after newer events with its key"
        } else {
            ""
        };
        outln!("{}: {event}{late}", label(event.verdict.class()));
        events.entry(&event.table).or_default().push(event);
    }
    let identity =
        |event: &ComparedEvent| (event.id.clone(), event.key.clone().unwrap_or_default());
    let mut unrepaired = 0;
    for (table, events) in events {
        let mut selection = args.selection.clone();
        selection.table = Some(table.to_owned());
        (selection.id, selection.id_keys) = events.iter().copied().map(identity).unzip();
        let backfill_args = BackfillArgs {
            selection,
            rate: args.rate,
            again: true,
            dry_run: args.dry_run,
            wait: args.wait,
            ..BackfillArgs::default()
        };
        // A count would not do: rows that share an id and a key could make up for an omitted event.
        let published = BTreeSet::from_iter(backfill(config, &backfill_args).await?);
        for event in events {
            if !args.dry_run && !published.contains(&identity(event)) {
                outln!("not republished: {event}");
                unrepaired += 1;
            }
        }
    }
    if unrepaired > 0 {
        return Err(Error::refusal(Refusal::Gap, format!("could not republish {unrepaired} of {}", counted(count, "event")))
            .because("the rows were deleted or changed after the comparison, or backfill omits them")
            .with_hint("save the list of events above, because `outbox-tailer verify` cannot report a deleted row"));
    }
    Ok(())
}
