//! A model-based test of the commands. A seed generates a schema and a sequence of writes, faults
//! and commands, which run on real servers. After every step, the writers' ledger is compared with
//! the tables, with the topics, and with what the commands have reported. At the end the faults stop,
//! and following the advice of `status` must lead to a healthy installation.
//!
//! | variable | meaning |
//! |---|---|
//! | `OUTBOX_SEED` | the seed of the first history; each further one has the next number. Those from 100000 to 199999 include database work, and so on in every 200000. Those from 200000 to 299999 include silent losses |
//! | `OUTBOX_MODEL_DATE` | a date such as 20270131, which replaces the default seeds with that day's |
//! | `OUTBOX_MODEL_SEEDS` | a list of seeds to run instead, separated by commas |
//! | `OUTBOX_MODEL_STEPS` | the total number of steps, in histories of 40 |
//! | `OUTBOX_MODEL_PARALLEL` | the number of histories that run at once |
//! | `OUTBOX_MODEL_SHRINK_S` | the seconds to spend on shortening a failure; 0 turns that off |
//! | `OUTBOX_MODEL_REPLAY` | plans to run instead, as a failure prints them, separated by semicolons |
//! | `OUTBOX_MODEL_TRACE` | if set, the histories that pass are printed too |

mod advice;
mod application;
mod faults;
mod history;
mod ledger;
mod maintenance;
mod operator;
mod plan;
mod regressions;
mod schema;
mod second_slot;
mod settling;
mod shrink;
mod topics;

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::support::servers::{Postgres, is_at_least};
use crate::support::{Defer, env_number, timeouts};
use history::{History, Outcome};
use plan::Plan;

const STEPS_PER_HISTORY: usize = 40;
/// A day's seeds are the default ones with the date in front.
const SEEDS_PER_DAY: u64 = 1_000_000;

#[apply(test)]
fn no_command_loses_an_event_without_naming_it() {
    check_histories(1, 160, 4);
}

#[apply(test)]
#[before_release]
fn no_command_loses_an_event_in_many_histories() {
    let shard = std::env::var("OUTBOX_SHARD").unwrap_or_default();
    let shard = shard.split('/').next().and_then(|k| k.parse().ok());
    // Each shard has ten seeds. `OUTBOX_SEED` and `OUTBOX_MODEL_STEPS` select more.
    check_histories(1000 + 10 * (shard.unwrap_or(1) - 1), 400, 5);
}

#[apply(test)]
#[before_release]
fn no_recovery_loses_an_event_after_database_work() {
    check_histories(plan::FIRST_MAINTENANCE_SEED, 160, 4);
}

#[apply(test)]
#[before_release]
fn no_command_deletes_the_row_of_a_silently_lost_event() {
    check_histories(plan::FIRST_SILENT_LOSS_SEED, 160, 4);
}

#[apply(test)]
fn the_generator_draws_silent_losses() {
    let has_loss = |n: &u64| {
        let plan = Plan::draw(plan::FIRST_SILENT_LOSS_SEED + n, STEPS_PER_HISTORY);
        (plan.steps.iter()).any(|step| step.action == plan::Action::AdvanceUnnoticed)
    };
    assert!((0..4).filter(has_loss).count() >= 2);
    assert!((0..100).filter(has_loss).count() > 33);
}

/// Steps after which the stream has missed two events, although nothing says so.
const MISS: &str = "Stop Write AdvanceUnnoticed Write";

#[apply(test)]
fn pruning_keeps_the_rows_that_the_stream_has_missed() {
    let plan = format!("WorkerPrunes / InitFromNow Write CatchUp {MISS} AwaitPruning");
    check_plans(&[Plan::parse(&plan)], 1);
}

#[apply(test)]
#[before_release]
fn pruning_keeps_the_missed_rows_of_a_trimmed_topic() {
    let plans = [
        format!("WorkerPrunes / InitFromNow Write AwaitPruning Expire {MISS} AwaitPruning"),
        // Retention can explain the absence, so the rows are incomparable.
        format!("/ InitFromNow Write CatchUp {MISS} CatchUp Expire Prune"),
    ];
    check_plans(&plans.map(|plan| Plan::parse(&plan)), 2);
}

#[apply(test)]
#[before_release]
fn ordinary_changes_hide_no_loss() {
    let plans = [
        // Transaction markers leave gaps in the offsets, as compaction does.
        "Compacted ExactlyOnce / InitFromNow Write CatchUp Stop Write AdvanceUnnoticed CatchUp Prune".into(),
        format!("/ InitFromNow Write CatchUp {MISS} ChangeHeaders WriteAndUpdate CatchUp Prune"),
    ];
    check_plans(&plans.map(|plan| Plan::parse(&plan)), 2);
}

/// Sequences that few seeds draw.
#[apply(test)]
#[before_release]
fn no_command_loses_an_event_in_rare_histories() {
    let plans = [
        // Rows are written while `init` takes its snapshot.
        Plan::parse("Sequences / WriteOversized:0:3 InitFromNow:0:3:& Write:0:3 StartOver:0:2"),
        // `accept-gap` lists published events, whose topic is then lost.
        Plan::parse(
            "ExactlyOnce / InitPublish:0:0 Write:0:0 DropSlot:0:0 Recover:0:0 Write:0:2 AdvanceSlot:0:3 \
             AcceptGap:0:1 RecreateTopic:0:0 CatchUp:0:0 Repair:0:0",
        ),
        // `recover` runs before the worker reaches a row that has bypassed the trigger.
        Plan::parse(
            "Sequences Pollers ParkKey / CutoverDrain Write WriteOversized CatchUp Stop Begin:0:3 Bypass:0:2 \
             Write:0:1 Recover:0:0:& WriteOversized:0:1 CutoverForGood Retry:0:2 CatchUp GiveUp:0:3 CatchUp Prune",
        ),
        // A later row takes the id of a parked event.
        Plan::parse(
            "Sequences ParkKey / InitFromNow WriteOversized CatchUp Truncate Write:0:1 Retry CatchUp Backfill \
             Write:0:3 CatchUp Prune",
        ),
    ];
    check_plans(&plans, 4);
}

/// One history for each kind of database work.
#[apply(test)]
#[before_release]
fn recoveries_handle_each_kind_of_database_work() {
    let plans = [
        "/ Write InitPublish:0:0:& RewriteBeside DropSlot Write Recover:0:0:& RewriteBeside Backfill:0:0:& RewriteBeside:0:1",
        "ExactlyOnce / InitFromNow Write CatchUp DropSlot Write CopyWatermarks Recover",
        "Partitions AutomaticRecovery / InitFromNow CatchUp DropSlot Write RemovePartition Resolve",
        "Partitions / InitFromNow CatchUp DropSlot Write RemovePartition:0:2 Resolve",
        "Revisions TopicByColumn / InitFromNow WriteOversized Write:0:2 Skip DropSlot Recover",
        "RowFilter AutomaticRecovery / InitFromNow CatchUp DropSlot Write Demote Resolve",
        "ExactlyOnce / InitFromNow Write Write CatchUp Expire DropSlot Rewrite Write Recover",
        "Compacted / InitFromNow Write Write CatchUp Expire DropSlot Rewrite Recover:0:2",
        "Sequences ParkKey ExactlyOnce / InitFromNow WriteOversized CatchUp ReplaceTable Write Recover",
    ];
    check_plans(&plans.map(Plan::parse), 4);
}

/// In each of these, an unpublished event is ordered before one that the compacted topic has.
#[apply(test)]
#[before_release]
fn advice_neither_loses_nor_rolls_back_a_compacted_key() {
    let plans = [
        "Compacted / Write InitFromNow Write",
        "Compacted Versions AutomaticRecovery / InitFromNow Write Write CatchUp DropSlot RecreateKey",
        "Compacted Versions / InitFromNow Write Write CatchUp DropSlot RecreateKey Rewrite",
        "Compacted Sequences / InitFromNow Begin Write CatchUp Stop Commit DropSlot Rewrite",
        "Compacted Revisions / InitFromNow Write Write CatchUp Expire DropSlot Rewrite Write",
    ];
    check_plans(&plans.map(Plan::parse), 4);
}

/// The arguments are the defaults of the variables.
fn check_histories(first: u64, steps: u64, parallel: u64) {
    let first = env_number("OUTBOX_MODEL_DATE", 0) * SEEDS_PER_DAY + first;
    let first = env_number("OUTBOX_SEED", first);
    let steps = env_number("OUTBOX_MODEL_STEPS", steps);
    let draw = |seed| Plan::draw(seed, STEPS_PER_HISTORY);
    let seeds = (0..)
        .map(|n| first.wrapping_add(n))
        .filter(|seed| is_at_least(15) || !draw(*seed).schema.has(schema::Trait::RowFilter))
        .take((steps as usize).div_ceil(STEPS_PER_HISTORY));
    let seeds = match std::env::var("OUTBOX_MODEL_SEEDS") {
        Ok(list) => Vec::from_iter(list.split(',').map(|seed| seed.parse().expect(seed))),
        Err(_) => seeds.collect(),
    };
    let plans = match std::env::var("OUTBOX_MODEL_REPLAY") {
        Ok(text) => Vec::from_iter(text.split(';').map(Plan::parse)),
        Err(_) => Vec::from_iter(seeds.into_iter().map(draw)),
    };
    check_plans(&plans, parallel);
}

fn check_plans(plans: &[Plan], parallel: u64) {
    // A lost event can look like a timeout, so no failure of this test is retried.
    let _never_retried = Defer(|| _ = timeouts::take_timed_out());
    // An open transaction delays the watermarks and new slots of a whole server, so histories that
    // run at once cannot share one.
    let settings = ["autovacuum=off", "max_wal_size=64MB", "min_wal_size=32MB"];
    let count = env_number("OUTBOX_MODEL_PARALLEL", parallel);
    let servers = timeouts::run_parallel((0..count).map(|_| || Postgres::start(&settings)));

    let began = Instant::now();
    let outcomes = run_all(&servers, plans);
    print_coverage(&outcomes, began.elapsed());
    let (mut failures, mut names) = (Vec::new(), Vec::new());
    for (plan, outcome) in plans.iter().zip(outcomes) {
        let name = plan.seed.map_or("a written plan".to_owned(), |seed| {
            format!("OUTBOX_MODEL_SEEDS={seed}")
        });
        if outcome.violation.is_some() || std::env::var_os("OUTBOX_MODEL_TRACE").is_some() {
            eprintln!("\n{name}\n{}", outcome.trace);
        }
        if let Some(violation) = &outcome.violation {
            let plan = plan.prefix(outcome.steps);
            eprintln!("{name} failed: {violation}\nOUTBOX_MODEL_REPLAY='{plan}'");
            failures.push((plan, outcome));
            names.push(name);
        }
    }
    let count = failures.len();
    let Some((plan, outcome)) = failures
        .into_iter()
        .min_by_key(|(_, outcome)| outcome.steps)
    else {
        return;
    };
    let limit = Duration::from_secs(env_number("OUTBOX_MODEL_SHRINK_S", 120));
    let (plan, outcome) = shrink::shrink(&servers, plan, outcome, limit);
    eprintln!("\nthe shortest failure:\n{}", outcome.trace);
    panic!(
        "{count} of {} histories failed ({}). The shortest: {}\nOUTBOX_MODEL_REPLAY='{plan}'",
        plans.len(),
        names.join(", "),
        outcome.violation.unwrap()
    );
}

/// Runs the plans, one at a time on each server, and returns their outcomes in the same order.
fn run_all(servers: &[Postgres], plans: &[Plan]) -> Vec<Outcome> {
    let queue = Mutex::new(plans.iter().enumerate());
    let next = &|| queue.lock().unwrap().next();
    let work = |server| {
        let run = move |(index, plan)| (index, History::run(server, plan));
        move || Vec::from_iter(std::iter::from_fn(next).map(run))
    };
    let outcomes = timeouts::run_parallel(servers.iter().map(work));
    let sorted = BTreeMap::from_iter(outcomes.into_iter().flatten());
    sorted.into_values().collect()
}

/// Prints how often each command succeeded, which shows whether the histories reach the checks.
fn print_coverage(outcomes: &[Outcome], took: Duration) {
    let mut counts = BTreeMap::<_, (usize, usize)>::new();
    for (action, succeeded) in outcomes.iter().flat_map(|outcome| &outcome.attempts) {
        let count = counts.entry(action).or_default();
        *count = (count.0 + usize::from(*succeeded), count.1 + 1);
    }
    let counts = counts
        .iter()
        .map(|(action, (good, all))| format!("{action:?} {good}/{all}"));
    eprintln!(
        "{} steps in {} s; succeeded: {}",
        outcomes.iter().map(|outcome| outcome.steps).sum::<usize>(),
        took.as_secs(),
        Vec::from_iter(counts).join(", ")
    );
}
