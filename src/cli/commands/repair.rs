//! `repair`: republishes exactly the events that `verify` finds missing.
//!
//! Only the selected stored rows show which events will arrive after newer ones of their key. Newer
//! events whose rows were pruned are not considered.
//!
//! It leaves out an event whose payload an UPDATE might have blanked, because that row cannot replace the record.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

use super::backfill::backfill;
use crate::cli::args::RepairArgs;
use crate::config::Config;
use crate::core::{Diagnostic, Step, plural::counted, quote::Command};
use crate::error::{Error, Refusal, Result};
use crate::outbox::{blanked, reading::READ_TABLE, rows::StoredTable};
use crate::output::{outln, print};
use crate::postgres::Query;
use crate::postgres::catalog::row_filters::STATISTICS_DELAY;
use crate::republish::backfill::rollback::{self, Destination};
use crate::republish::backfill::{args::BackfillArgs, plan::topics};
use crate::state::context::Context;
use crate::state::undelivered::not_streamed;
use crate::verification::unlisting::unlist_present;
use crate::verification::verdict::{Verdict, VerdictClass};
use crate::verification::{self, advice, summary::ComparedEvent};

/// The ids go into one SQL statement and one audit record, which limits their number.
const EVENTS_MAX: usize = 100_000;
/// The number of events that are named, except in a dry run.
const LISTED_MAX: usize = 20;

pub(crate) async fn repair(config: &Config, args: &RepairArgs) -> Result<()> {
    config.require_table("repair")?;
    let counted_at = Instant::now() + STATISTICS_DELAY;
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
                && (verdict.class() == VerdictClass::Different || verdict == Verdict::RowUpdated))
    };
    let count = summary.count(is_repaired);
    if count > EVENTS_MAX as u64 {
        return Err(Error::usage(format!(
            "{count} events need repair, but one run is limited to {EVENTS_MAX}"
        ))
        .with_hint("select fewer events with --from-key and --to-key")
        .with_step(
            Step::with("or republish all with", Command::tailer("backfill"))
                .giving_up("repeats the delivered events"),
        ));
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
        let events = counted(listed, "event");
        let lack = format!("the topics lack {events} that outbox_tailer.not_streamed lists");
        let lack = Diagnostic::new(lack).with_step(not_streamed::remedy());
        outln!("{}", advice::revise_not_streamed(config, lack).await);
    }
    if let Some(polled) = summary.counts.get(&Verdict::Pollers) {
        outln!(
            "not republishing {} of the pollers, whose records can have another format than the worker's",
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

    let mut by_table: BTreeMap<&str, Vec<&ComparedEvent>> = BTreeMap::new();
    for event in (summary.events.iter()).filter(|event| is_repaired(event.verdict)) {
        by_table.entry(&event.table).or_default().push(event);
    }
    let mut blanked = Vec::new();
    for (table, events) in &mut by_table {
        let found = find_blanked(config, &backfill_args(args, table, events), counted_at).await?;
        blanked.extend(events.extract_if(.., |event| found.contains(&identity(event))));
    }
    by_table.retain(|_, events| !events.is_empty());
    let events = Vec::from_iter(by_table.values().flatten().copied());
    let listed = if args.dry_run { EVENTS_MAX } else { LISTED_MAX };
    list(&events, listed, |event| event.verdict.class().label());
    list(&blanked, listed, |_| "blank payload, left out".to_owned());

    let mut destinations = Vec::new();
    for (table, events) in &by_table {
        destinations.push(Destination {
            topics: topics(config, &backfill_args(args, table, events)).await?,
            release: (!args.allow_rollback).then(|| release_step(table)),
        });
    }
    rollback::check(&config.kafka, &destinations, args.dry_run).await?;

    match events.iter().filter(|event| event.has_newer).count() {
        0 if events.is_empty() => {}
        0 => rollback::warn_of_order("the republished events can"),
        late => rollback::warn_of_order(&format!("{} will", counted(late, "event"))),
    }

    let mut unrepaired = 0;
    for (table, events) in by_table {
        let backfill_args = backfill_args(args, table, &events);
        // A count would not do: rows that share an id and a key could make up for an omitted event.
        let published = BTreeSet::from_iter(backfill(config, &backfill_args).await?);
        for event in events {
            if !args.dry_run && !published.contains(&identity(event)) {
                outln!("not republished: {event}");
                unrepaired += 1;
            }
        }
    }
    if !args.dry_run
        && let unlisted @ 1.. = unlist_present(config, args.selection.table.clone()).await?
    {
        let events = counted(unlisted, "unverified event");
        outln!("found and cleared {events}");
    }
    if unrepaired > 0 {
        return Err(Error::refusal(
            Refusal::Gap,
            format!(
                "could not republish {unrepaired} of {}",
                counted(count, "event")
            ),
        )
        .because("the rows were deleted or changed after the comparison, or backfill omits them")
        .with_hint("save the list of events above, because verify cannot report a deleted row"));
    }
    match blanked.first() {
        Some(first) if !args.dry_run => Err(blanked_refusal(blanked.len(), &first.table)),
        _ => Ok(()),
    }
}

/// Prints up to `limit` events, each after its label.
fn list(events: &[&ComparedEvent], limit: usize, label: fn(&ComparedEvent) -> String) {
    for event in events.iter().take(limit) {
        outln!("{}: {event}", label(event));
    }
    if events.len() > limit {
        outln!("and {} more", events.len() - limit);
    }
}

/// Returns the [`identity`] of each event of a backfill whose payload an UPDATE might have blanked.
async fn find_blanked(
    config: &Config,
    args: &BackfillArgs,
    counted_at: Instant,
) -> Result<BTreeSet<(String, String)>> {
    let config = &args.selection.restrict(config)?;
    let ctx = Context::open(config, &[], args.dry_run, args.wait).await?;
    let (client, slot, settings) = (ctx.client(), ctx.slot_name(), &config.tables[0]);
    let oid = ctx.describe().await?.require_oid(&settings.name())?;
    let table = StoredTable::read(client, slot, settings, oid).await?;
    let sql = format!(
        "SELECT format('%s', {}), format('%s', {}) FROM {} WHERE {} AND {}",
        table.id,
        table.key,
        table.from,
        args.selection.condition(client, &table).await?,
        blanked::is_blank(&table.standings.event)
    );
    ctx.disable_statement_timeout().await?;
    let mut blank: Vec<(String, String)> = client.rows(READ_TABLE, &sql, &[]).await?;
    if !blank.is_empty()
        && !blanked::is_possible(client, slot, settings, &table, counted_at).await?
    {
        blank.clear();
    }
    Ok(BTreeSet::from_iter(blank))
}

fn blanked_refusal(count: usize, table: &str) -> Error {
    let backfill = Command::tailer("backfill --id EVENT_ID").option("--table", table);
    let publish = Step::with(
        "or, only if an event was committed with a blank payload, run",
        backfill,
    );
    Error::refusal(
        Refusal::Gap,
        format!(
            "did not republish {} with a blank payload",
            counted(count, "event")
        ),
    )
    .because("rows of the table get updated, so the committed payload might be gone")
    .with_hint("if an UPDATE has blanked the payloads, restore them, and run this command again")
    .with_step(publish.giving_up("publishes the row as it is now, behind newer events"))
    .with_step(release_blank_step(table))
}

fn release_blank_step(table: &str) -> Step {
    let release = Command::tailer("unverified --release --id EVENT_ID")
        .option("--table", table)
        .option("--reason", "blanked");
    Step::with(
        "or, if a payload is lost and continuous verification has listed its event, run",
        release,
    )
    .giving_up("lets prune delete the row unpublished")
}

fn identity(event: &ComparedEvent) -> (String, String) {
    (event.id.clone(), event.key.clone().unwrap_or_default())
}

/// Returns the arguments of the backfill that publishes these events of one table.
fn backfill_args(args: &RepairArgs, table: &str, events: &[&ComparedEvent]) -> BackfillArgs {
    let mut selection = args.selection.clone();
    selection.table = Some(table.to_owned());
    (selection.id, selection.id_keys) = events.iter().copied().map(identity).unzip();
    BackfillArgs {
        selection,
        rate: args.rate,
        again: true,
        dry_run: args.dry_run,
        wait: args.wait,
        ..BackfillArgs::default()
    }
}

/// Returns the step that gives up one event. The table can have listed events that were not selected.
fn release_step(table: &str) -> Step {
    let release = Command::tailer("unverified --release --verdict missing --id EVENT_ID")
        .option("--table", table)
        .option("--reason", "compacted");
    Step::with(
        "if continuous verification has listed an event, and consumers have its key's state or do not need it, run",
        release,
    )
    .giving_up("lets prune delete the listed rows with that id unpublished, whatever their key")
}
