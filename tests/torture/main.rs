//! `make torture` repeatedly kills the worker, PostgreSQL and Kafka and promotes standbys under a
//! steady load, then verifies the delivery guarantee for every event. `Plan` lists the options.
//! Under `cargo test` it injects a few faults of each kind.
//!
//! The load is 300 transactions per second across 50 orders. Most transactions update one order and
//! write one event; the rest write several events, roll back, or roll back to a savepoint. All
//! random choices derive from the printed seed, so `SEED=n` repeats them.
//!
//! | variable | fault |
//! |---|---|
//! | `KILLS` | SIGKILL of the worker at a random moment, followed by an immediate restart. A quarter of the kills hit a worker that is starting or catching up |
//! | `PG` | immediate shutdown and restart of PostgreSQL |
//! | `BROKER` | SIGKILL and restart of one of three brokers. The next kill waits until all replicas are in sync |
//! | `REQUESTS` | a proxy delays individual Kafka requests, drops their responses, delivers them after the connection has closed, and returns each retriable error code. Brokers expire producer state after 1 ms, or 300 ms with `EXACTLY_ONCE` |
//! | `PROMOTIONS` | immediate shutdown of the primary and promotion of its standby, which alternates between in sync (`synchronized_standby_slots`) and lagging |
//! | `REGISTRY` | an outage of the schema registry. The worker must continue with its cached schema; it is then killed, and its successor must wait until the registry returns with a new version |
//! | `COPIED_SLOTS` | in a separate round, failovers during long transactions to a standby with a copy of the slot's file, as under Patroni. The worker may halt with `gap`, and `recover` must then publish the rest |
//!
//! If several kinds of fault are selected, each runs alone first, and the last quarter of the run
//! mixes them. After each round of at most 200 faults, the whole topic must contain every committed
//! event, in order, and nothing else, each with its own payload. The run also fails if a worker
//! halts, exits, or publishes nothing for a minute. After a lagging standby is promoted, the topic
//! may contain events that were lost with the old primary, provided that the worker logged an LSN
//! range that covers all of those that had been confirmed to the slot.
//!
//! `verify` runs during one in ten faults, and must not report a discrepancy. At the end of each
//! round, its counts of present, missing and duplicated events must equal the test's own for the
//! rows.
//!
//! - `POISON=n` makes one in n events too large for its topic, half of them in a way that only the
//!   broker can detect. The event's key is parked. Periodically, the limit is raised and the parked
//!   events are retried, including while the worker is being killed.
//! - `EXACTLY_ONCE=1` uses Kafka transactions, and fails the run on any duplicate among the
//!   committed records.
//! - `SENDER=builtin` sets `kafka.sender`, for every kind of run.
//! - `STREAMING=1` sets `logical_decoding_work_mem = 64kB` and makes some transactions exceed it,
//!   with a buffer so small that the worker also falls back.
//! - `MESSAGES=1` writes half of the events as logical messages, with the same keys and in the same
//!   transactions and savepoints as the rows. A table that the worker does not know records them
//!   for the check. Transactions that roll back also emit a non-transactional message. With
//!   `COPIED_SLOTS`, messages in a gap are lost: `recover` must refuse without
//!   `--abandon-messages`, and the run counts them as `accepted_losses`.
//! - `AVRO=1` encodes the payloads as Avro. If neither variable is set, only the rounds that mix
//!   faults use logical messages and Avro; `0` turns each off.
//! - `SOAK=n` instead keeps one worker running for n minutes, through the faults that do not kill
//!   it. Its memory, file descriptors and own tables must stay flat. Every event is traced, and
//!   spans must keep arriving.
//! - `ROWS=n` and `BACKLOG=n` measure memory instead, for one large transaction and for a backlog
//!   that built up while Kafka was down. `AS_MB=n` limits the worker's address space.

mod copied_slot;
mod environment;
mod load;
mod payloads;
mod promotion;
mod requests;
mod results;
mod rows;
mod soak;
#[path = "../it/support/mod.rs"]
#[allow(dead_code)] // only the integration tests use the rest
mod support;
mod watch;

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use environment::{FaultKind, TortureEnv};
use results::Results;
use support::sender::Sender;
use support::servers::{self, Kafka};

/// The options of a run, read from environment variables.
struct Plan {
    /// `KILLS`, `PG`, `BROKER`, `REQUESTS`, `PROMOTIONS`, `REGISTRY`: the number of faults of each kind.
    faults: Vec<(FaultKind, usize)>,
    /// `COPIED_SLOTS`: the number of failovers with a copied slot, which run in a round of their
    /// own.
    copied_slots: usize,
    /// `SEED`: determines every random choice.
    seed: u64,
    /// `POISON`: one in this many events is unpublishable until the topic's size limit is raised.
    poison: Option<u32>,
    /// `EXACTLY_ONCE`: events are published in Kafka transactions, and no duplicates are allowed.
    exactly_once: bool,
    /// `SENDER`: the value of `kafka.sender`.
    sender: Sender,
    /// `STREAMING`: `logical_decoding_work_mem` is 64 kB, and some transactions exceed it.
    is_streamed: bool,
    /// `MESSAGES`: half of the events are logical messages. By default, only in mixed rounds.
    has_messages: Option<bool>,
    /// `AVRO`: the payloads are encoded as Avro. By default, only in mixed rounds. A round with
    /// registry outages always uses Avro.
    is_avro: Option<bool>,
    /// `SOAK`: how long the only round lasts.
    soak: Option<Duration>,
    /// `ROWS`: instead of injecting faults, measures the worker's memory for one transaction of
    /// this many rows.
    rows: Option<u64>,
    /// `BACKLOG`: instead of injecting faults, commits this many rows while Kafka is down.
    backlog: Option<u64>,
}

impl Plan {
    fn from_environment() -> Self {
        let number = |name: &str| {
            let text = std::env::var(name).ok().filter(|text| !text.is_empty())?;
            Some(
                text.parse::<u64>()
                    .unwrap_or_else(|_| panic!("{name}={text}: not a number")),
            )
        };
        let asked: Vec<Option<u64>> = FaultKind::ALL
            .iter()
            .map(|kind| number(kind.variable()))
            .collect();
        let copied_slots = number("COPIED_SLOTS");
        let soak = number("SOAK").map(Duration::from_mins);
        let some = copied_slots.is_some() || soak.is_some() || asked.iter().any(Option::is_some);
        let count = |asked: &Option<u64>| asked.unwrap_or(if some { 0 } else { 2 }) as usize;
        Plan {
            faults: FaultKind::ALL
                .into_iter()
                .zip(asked.iter().map(count))
                .collect(),
            copied_slots: count(&copied_slots),
            seed: number("SEED").unwrap_or_else(|| fastrand::u64(..)),
            poison: number("POISON").map(|one_of| one_of.try_into().expect("POISON is small")),
            exactly_once: number("EXACTLY_ONCE").is_some_and(|n| n != 0),
            sender: match std::env::var("SENDER").unwrap_or_default().as_str() {
                "" | "librdkafka" => Sender::Librdkafka,
                "builtin" => Sender::Builtin,
                other => panic!("SENDER is builtin or librdkafka, not {other}"),
            },
            is_streamed: number("STREAMING").is_some_and(|n| n != 0),
            has_messages: number("MESSAGES").map(|n| n != 0),
            is_avro: number("AVRO").map(|n| n != 0),
            soak,
            rows: number("ROWS"),
            backlog: number("BACKLOG"),
        }
    }

    /// Returns the rounds: each kind of fault alone, which is measured, then a quarter of all
    /// faults in random order.
    fn rounds(&self, random: &mut fastrand::Rng) -> Vec<Round> {
        if self.soak.is_some() {
            return vec![Round {
                name: "soak",
                faults: soak::FAULTS.to_vec(),
            }];
        }
        let several = self.faults.iter().filter(|(_, count)| *count > 0).count() > 1;
        let mut rounds = Vec::new();
        let mut mixed = Vec::new();
        for &(kind, count) in &self.faults {
            let apart = match kind {
                // One outage does not justify a round of its own.
                FaultKind::Registry if several && count == 1 => 1,
                _ if several => count / 4,
                _ => 0,
            };
            mixed.extend(std::iter::repeat_n(kind, apart));
            let alone = vec![kind; count - apart];
            let round = |faults: &[FaultKind]| Round {
                name: kind.name(),
                faults: faults.to_vec(),
            };
            rounds.extend(alone.chunks(kind.faults_per_round()).map(round));
        }
        random.shuffle(&mut mixed);
        rounds.extend(mixed.chunks(40).map(|faults| Round {
            name: MIXED,
            faults: faults.to_vec(),
        }));
        rounds
    }
}

const MIXED: &str = "mixed";

/// A series of faults on one database and one topic, which is verified at its end.
struct Round {
    name: &'static str,
    faults: Vec<FaultKind>,
}

fn main() -> ExitCode {
    let plan = Plan::from_environment();
    if let Some(reason) = servers::missing() {
        support::skips::skip("torture", &reason);
        return ExitCode::SUCCESS;
    }
    let mut figures = Results::default();
    let run = || {
        match (plan.rows, plan.backlog) {
            (Some(rows), _) => rows::one_transaction(rows),
            (None, Some(rows)) => rows::backlog(rows),
            (None, None) => return torture(&plan, &mut figures),
        };
        true
    };
    let kept = plan.sender.run(|| catch_unwind(AssertUnwindSafe(run)));
    servers::stop_shared();
    if kept.unwrap_or(false) {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn torture(plan: &Plan, figures: &mut Results) -> bool {
    eprintln!("SEED={}", plan.seed);
    let mut random = fastrand::Rng::with_seed(plan.seed);
    let rounds = plan.rounds(&mut random);
    let has_requests = (rounds.iter()).any(|round| round.faults.contains(&FaultKind::Requests));
    let short_expiry = requests::short_expiry(plan.exactly_once);
    let cluster: Vec<Arc<Kafka>> = Kafka::cluster(if has_requests { &short_expiry } else { &[] });
    for (number, round) in rounds.iter().enumerate() {
        let ran = catch_unwind(AssertUnwindSafe(|| {
            let mixed = round.name == MIXED;
            let mut environment = TortureEnv::new(
                cluster.clone(),
                &round.faults,
                mixed,
                load::Mix {
                    poison: plan.poison,
                    is_streamed: plan.is_streamed,
                    is_traced: plan.soak.is_some(),
                    has_messages: plan.has_messages.unwrap_or(mixed),
                    is_avro: plan.is_avro.unwrap_or(mixed)
                        || round.faults.contains(&FaultKind::Registry),
                },
                plan.exactly_once,
                random.fork(),
                figures,
            );
            match plan.soak {
                Some(duration) => soak::run(&mut environment, duration),
                None => environment.run(&round.faults),
            }
            environment.finish();
        }));
        if let Err(why) = ran {
            figures.broken.push(panic_message(&*why));
        }
        eprintln!(
            "round {}/{}: {} x {}: {}",
            number + 1,
            rounds.len(),
            round.faults.len(),
            round.name,
            figures.verdict()
        );
        if !figures.has_passed() {
            break;
        }
    }
    if plan.copied_slots > 0 && figures.has_passed() {
        let kafka = Arc::clone(&cluster[0]);
        let run = || {
            copied_slot::run(
                kafka,
                plan.copied_slots,
                plan.has_messages == Some(true),
                plan.exactly_once,
                random.fork(),
                figures,
            )
        };
        if let Err(why) = catch_unwind(AssertUnwindSafe(run)) {
            figures.broken.push(panic_message(&*why));
        }
    }
    for why in &figures.broken {
        eprintln!("{why}");
    }
    println!("seed={} {figures}", plan.seed);
    figures.has_passed()
}

/// Returns the message of a panic.
fn panic_message(payload: &(dyn Any + Send)) -> String {
    let text = payload.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| payload.downcast_ref::<&str>().copied())
        .unwrap_or("a panic without a message")
        .to_owned()
}
