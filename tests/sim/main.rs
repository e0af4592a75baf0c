//! The simulator runs the real core against models of PostgreSQL and Kafka, in virtual time and
//! with injected faults. Each seed determines one history.
//!
//! - [`server`]: PostgreSQL with its slot, walsender and position row.
//! - [`streaming`]: subtransactions, updates, logical decoding messages, and a walsender that
//!   streams open transactions.
//! - [`disk`]: the temporary file of a large transaction.
//! - [`broker`]: partitions, idempotent producers and delivery reports.
//! - [`transactions`]: Kafka transactions, which only the `exactly_once` histories use.
//! - [`worker`]: a process that follows the real `Startup` and `SessionState`.
//! - [`quarantine`]: unpublishable events, and an operator who retries them.
//! - [`repeats`]: what the session after a rejection may omit, and what it must.
//! - [`recovery`]: reissued ids, and a `recover` at the end of each history.
//! - [`world`]: the scheduler, external changes, and the invariants at each step and at the end.
//! - [`world::automatic`]: slots that are lost repeatedly, and workers that recover by themselves.
//! - [`sender`]: a separate simulation of the built-in sender.
//! - [`resend`]: a separate simulation of the commands that publish stored rows.
//!
//! ```text
//! make sim SEEDS=1000000 SEED=1      run many histories
//! make sim SEEDS=1 SEED=4711 TRACE=1 trace one history step by step
//! ```

mod broker;
mod disk;
mod quarantine;
mod recovery;
mod repeats;
mod resend;
mod sender;
mod server;
mod streaming;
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

use outbox_tailer::core::recovery::Decline;
use world::{ExternalChange, HistoryStats, World};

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
    stream_commits: u64,
    fallbacks: u64,
    omitted: u64,
    recoveries: u64,
    declined: BTreeMap<Decline, u64>,
    foreign: BTreeMap<ExternalChange, (u64, u64)>,
    violations: Vec<(u64, String)>,
}

fn variable(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .and_then(|value| value.parse().ok())
        .unwrap_or(default)
}

/// Runs a history of a separate simulation, and adds its seed to a panic.
fn with_seed(seed: u64, history: impl FnOnce()) {
    if let Err(why) = catch_unwind(AssertUnwindSafe(history)) {
        let formatted = why.downcast_ref::<String>().map(String::as_str);
        let why = formatted
            .or(why.downcast_ref::<&str>().copied())
            .unwrap_or_default();
        panic!("sim: seed {seed}: {why}\nsim:   again: make sim SEEDS=1 SEED={seed} TRACE=1");
    }
}

/// A feature that only some histories have.
#[derive(Debug, Clone, Copy)]
enum Variant {
    Plain,
    Streaming,
    Messages,
    Updates,
    Recovery,
    Pool,
    Rejections,
}

fn history(
    seed: u64,
    exactly_once: bool,
    variant: Variant,
    trace: bool,
) -> Result<HistoryStats, String> {
    let mut world = World::new(seed, exactly_once, trace);
    match variant {
        Variant::Plain => {}
        Variant::Streaming => world.enable_streaming(),
        Variant::Messages => world.enable_messages(),
        Variant::Updates => world.enable_updates(),
        Variant::Recovery => world.enable_recovery(),
        Variant::Pool => world.enable_pool(),
        Variant::Rejections => world.enable_rejections(),
    }
    catch_unwind(AssertUnwindSafe(|| world.run()))
        .map_err(|_| LAST_PANIC.with_borrow(String::clone))
}

/// The bugs that the simulator has found, each named by the mutant patch that reintroduces it. A
/// patch includes a seed that exposes the bug as long as the core and the models make the same
/// choices, which `scripts/mutants.sh` verifies.
const FIXED_BUGS: [&str; 9] = [
    // `recover` accepted a record from a sibling timeline as proof for a row older than the last
    // position update.
    "record-of-unknown-age-is-old",
    // The position row was read before the witness record, so the slower of two workers mistook the
    // server for a clone.
    "row-before-witness",
    // A slot synchronized ahead of the position row was refused before the witness record was read.
    "judge-without-witness",
    // The position row was left behind such a slot, so the second start after a failover was
    // refused.
    "start-behind-the-slot",
    // An epoch that was issued on both sides of a failover was mistaken for this worker's own.
    "epoch-without-instance",
    // A second batch overtook the first at a broker that had forgotten the producer.
    "two-batches-in-flight",
    // A late write moved the witness record backwards, so a restored copy was not detected.
    "witness-goes-back",
    // The next worker did not know the LSN of the last quarantined event, so a failover lost such
    // events unreported.
    "set-aside-by-another-worker",
    // Quarantined events were also lost unreported if a worker without a witness claimed the
    // position row and lost the server before its session began.
    "position-remembered-alone",
];

#[test]
fn the_seeds_of_fixed_bugs_pass() {
    for mutant in FIXED_BUGS {
        let patch = format!(
            "{}/tests/sim/mutants/{mutant}.patch",
            env!("CARGO_MANIFEST_DIR")
        );
        let patch = std::fs::read_to_string(patch).unwrap();
        let seed = patch
            .lines()
            .find_map(|line| line.strip_prefix("SEED="))
            .expect("a seed in the patch");
        World::new(seed.parse().unwrap(), false, false).run();
    }
}

#[test]
fn every_history_satisfies_the_invariants() {
    run_histories(variable("SEEDS", 5_000), false, Variant::Plain);
}

/// With `exactly_once`, the same seed gives a different history.
#[test]
fn every_history_with_exactly_once_satisfies_the_invariants() {
    run_histories(variable("SEEDS", 5_000).div_ceil(4), true, Variant::Plain);
}

/// The server streams open transactions, and the application uses savepoints.
#[test]
fn every_history_with_streaming_satisfies_the_invariants() {
    for exactly_once in [false, true] {
        run_histories(
            variable("SEEDS", 5_000).div_ceil(4),
            exactly_once,
            Variant::Streaming,
        );
    }
}

/// Some events are logical decoding messages, in streamed transactions and savepoints too.
#[test]
fn every_history_with_messages_satisfies_the_invariants() {
    for exactly_once in [false, true] {
        let seeds = variable("SEEDS", 5_000).div_ceil(10);
        run_histories(seeds, exactly_once, Variant::Messages);
    }
}

/// The application updates its rows before they commit, in streamed transactions and savepoints too.
/// Its table can have `REPLICA IDENTITY FULL`, and the rows can exceed the memory and the disk.
#[test]
fn every_history_with_updates_satisfies_the_invariants() {
    for exactly_once in [false, true] {
        let seeds = variable("SEEDS", 5_000).div_ceil(10);
        run_histories(seeds, exactly_once, Variant::Updates);
    }
}

/// Partitions have their own connections and changing leaders, and the stream does not wait for their first records.
/// Without Kafka transactions, a session also has two producers.
#[test]
fn every_history_with_a_pool_satisfies_the_invariants() {
    for exactly_once in [false, true] {
        let seeds = variable("SEEDS", 5_000).div_ceil(4);
        run_histories(seeds, exactly_once, Variant::Pool);
    }
}

/// The broker rejects many events. A failover or another worker often comes between two sessions.
#[test]
fn every_history_with_many_rejections_satisfies_the_invariants() {
    let seeds = variable("SEEDS", 5_000).div_ceil(10);
    let totals = run_histories(seeds, false, Variant::Rejections);
    assert!(
        seeds < 100 || totals.omitted > seeds / 2,
        "too few events are omitted"
    );
    run_histories(seeds.div_ceil(4), true, Variant::Rejections);
}

/// The slot is lost again and again, and the workers recover by themselves.
#[test]
fn every_history_with_automatic_recovery_satisfies_the_invariants() {
    let seeds = variable("SEEDS", 5_000).div_ceil(20);
    for exactly_once in [false, true] {
        let totals = run_histories(seeds, exactly_once, Variant::Recovery);
        assert!(
            seeds < 100 || totals.recoveries > seeds / 2,
            "too few recoveries complete"
        );
    }
}

/// Serializes the runs, because each one uses all processors and replaces the panic hook.
static RUN_LOCK: Mutex<()> = Mutex::new(());

fn run_histories(seeds: u64, exactly_once: bool, variant: Variant) -> Totals {
    let _guard = RUN_LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let first = variable("SEED", 1);
    let trace = variable("TRACE", 0) > 0;
    let enough = variable("VIOLATIONS", 20);
    std::panic::set_hook(Box::new(|info| LAST_PANIC.set(info.to_string())));
    let next = AtomicU64::new(first);
    let totals = Mutex::new(Totals::default());
    let began = Instant::now();
    let threads = if trace {
        1
    } else {
        std::thread::available_parallelism().map_or(1, usize::from)
    };
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= first + seeds {
                        return;
                    }
                    let ended = history(seed, exactly_once, variant, trace);
                    let mut totals = totals.lock().unwrap();
                    match ended {
                        Ok(ended) => {
                            totals.steps += ended.steps;
                            totals.events += ended.events;
                            totals.repeats += ended.repeats;
                            totals.sessions += ended.sessions;
                            totals.set_aside += ended.set_aside;
                            totals.stream_commits += ended.stream_commits;
                            totals.fallbacks += ended.fallbacks;
                            totals.omitted += ended.omitted;
                            totals.recoveries += ended.recoveries;
                            for reason in ended.declined {
                                *totals.declined.entry(reason).or_default() += 1;
                            }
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
        "sim: exactly_once={exactly_once} variant={variant:?} seeds={seeds} first={first} steps={} events={} repeats={} sessions={} set_aside={} stream_commits={} fallbacks={} omitted={} seeds_per_second={:.0} violations={}",
        totals.steps,
        totals.events,
        totals.repeats,
        totals.sessions,
        totals.set_aside,
        totals.stream_commits,
        totals.fallbacks,
        totals.omitted,
        seeds as f64 / took,
        totals.violations.len()
    );
    for (foreign, (histories, refused)) in &totals.foreign {
        println!("sim: {foreign:?}: {histories} histories, {refused} refused");
    }
    if totals.recoveries > 0 {
        println!(
            "sim: {} recoveries, declined: {:?}",
            totals.recoveries, totals.declined
        );
    }
    for (seed, why) in &totals.violations {
        println!("sim: seed {seed}: {}", why.replace('\n', " "));
        println!("sim:   again: make sim SEEDS=1 SEED={seed} TRACE=1");
    }
    assert!(
        totals.violations.is_empty(),
        "{} histories violate an invariant",
        totals.violations.len()
    );
    totals
}
