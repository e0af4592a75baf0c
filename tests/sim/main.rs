//! The simulator: the real core, and models of all it talks to, under every fault that the models
//! know, in virtual time. One seed is one history.
//!
//! - [`server`]: PostgreSQL with slot, walsender and position row.
//! - [`broker`]: partitions, idempotent producers, delivery reports.
//! - [`transactions`]: those of Kafka, in histories of their own.
//! - [`worker`]: a process that does what the real `Opening` and `Line` say.
//! - [`aside`]: events that cannot be published, and who has them delivered.
//! - [`recovery`]: ids that are issued again, and `recover` at the end of each history.
//! - [`world`]: what happens next, other hands, and what must hold at each step and in the end.
//!
//! ```text
//! make sim SEEDS=1000000 SEED=1      any number of histories
//! make sim SEEDS=1 SEED=4711 TRACE=1 one again, step by step
//! ```

mod aside;
mod broker;
mod recovery;
mod server;
mod transactions;
#[path = "../core/wire.rs"]
mod wire;
mod worker;
mod world;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Instant;

use world::{Ended, Foreign, World};

thread_local! {
    static LAST_PANIC: RefCell<String> = const { RefCell::new(String::new()) };
}

#[derive(Default)]
struct Totals {
    steps: u64,
    events: u64,
    repeats: u64,
    sessions: u64,
    set_aside: u64,
    foreign: BTreeMap<Foreign, (u64, u64)>,
    violations: Vec<(u64, String)>,
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

fn history(seed: u64, exactly_once: bool, trace: bool) -> Result<Ended, String> {
    let world = World::new(seed, exactly_once, trace);
    catch_unwind(AssertUnwindSafe(|| world.run())).map_err(|_| LAST_PANIC.with_borrow(String::clone))
}

/// What the simulator has found in the real code, by the mutant that brings it back. The patch names a history that shows
/// it, for as long as core and models make the same choices; `scripts/mutants.sh` sees whether it still does.
const FOUND: [&str; 9] = [
    // `recover` took a record of a sibling timeline for a row that was older than the last position update.
    "record-of-unknown-age-is-old",
    // The row was read before the witness: a worker that was slower than another one took it for a clone.
    "row-before-witness",
    // A slot synchronised ahead of the row was refused before the witness was asked.
    "judge-without-witness",
    // The row stayed behind such a slot, and the second start after the failover was refused.
    "start-behind-the-slot",
    // An epoch that was given twice, on both sides of a failover, was taken for ours.
    "epoch-without-instance",
    // A second batch overtook the first at a broker that had forgotten the producer.
    "two-batches-in-flight",
    // A record written late took the witness back, and a restored copy was not recognised.
    "witness-goes-back",
    // The next worker did not know how far events were set aside. After a failover they were missing, and nobody told.
    "set-aside-by-another-worker",
    // The same of a worker without a witness that had taken the row, and lost the server before its session began.
    "position-remembered-alone",
];

#[test]
fn what_was_found_stays_mended() {
    for mutant in FOUND {
        let patch = format!("{}/tests/sim/mutants/{mutant}.patch", env!("CARGO_MANIFEST_DIR"));
        let patch = std::fs::read_to_string(patch).unwrap();
        let seed = patch.lines().find_map(|line| line.strip_prefix("SEED=")).expect("a seed in the patch");
        World::new(seed.parse().unwrap(), false, false).run();
    }
}

#[test]
fn every_history_keeps_the_promise() {
    keep_the_promise(variable("SEEDS", 5_000), false);
}

/// Where the same seed is another history.
#[test]
fn every_history_with_exactly_once_keeps_the_promise() {
    keep_the_promise(variable("SEEDS", 5_000).div_ceil(4), true);
}

/// Each takes all processors, and what panics say.
static TURN: Mutex<()> = Mutex::new(());

fn keep_the_promise(seeds: u64, exactly_once: bool) {
    let _turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
    let (first, trace) = (variable("SEED", 1), variable("TRACE", 0) > 0);
    let enough = variable("VIOLATIONS", 20);
    std::panic::set_hook(Box::new(|info| LAST_PANIC.set(info.to_string())));
    let (next, totals, began) = (AtomicU64::new(first), Mutex::new(Totals::default()), Instant::now());
    let threads = if trace { 1 } else { std::thread::available_parallelism().map_or(1, usize::from) };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        return;
                    }
                    let ended = history(seed, exactly_once, trace);
                    let mut totals = totals.lock().unwrap();
                    match ended {
                        Ok(ended) => {
                            totals.steps += ended.steps;
                            totals.events += ended.events;
                            totals.repeats += ended.repeats;
                            totals.sessions += ended.sessions;
                            totals.set_aside += ended.set_aside;
                            if let Some(foreign) = ended.foreign {
                                let counts = totals.foreign.entry(foreign).or_default();
                                counts.0 += 1;
                                counts.1 += u64::from(ended.refused);
                            }
                        }
                        Err(why) => totals.violations.push((seed, why)),
                    }
                    if totals.violations.len() as u64 >= enough {
                        return;
                    }
                }
            });
        }
    });
    drop(std::panic::take_hook());
    let mut totals = totals.into_inner().unwrap();
    totals.violations.sort();
    let took = began.elapsed().as_secs_f64();
    println!(
        "sim: exactly_once={exactly_once} seeds={seeds} first={first} steps={} events={} repeats={} sessions={} set_aside={} seeds_per_second={:.0} violations={}",
        totals.steps,
        totals.events,
        totals.repeats,
        totals.sessions,
        totals.set_aside,
        seeds as f64 / took,
        totals.violations.len()
    );
    for (foreign, (histories, refused)) in &totals.foreign {
        println!("sim: {foreign:?}: {histories} histories, {refused} refused");
    }
    for (seed, why) in &totals.violations {
        println!("sim: seed {seed}: {}", why.replace('\n', " "));
        println!("sim:   again: make sim SEEDS=1 SEED={seed} TRACE=1");
    }
    assert!(totals.violations.is_empty(), "{} histories break the promise", totals.violations.len());
}
