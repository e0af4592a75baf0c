//! Tests features in combination. A seed generates configurations, and for each a sequence of
//! writes, kills and commands. The topics are then compared with the events that were written.
//!
//! `OUTBOX_SEED` selects another seed, and `OUTBOX_COMBINATION` runs only one of its
//! configurations.

mod events;
mod options;
mod scenario;

use std::sync::Mutex;

use fastrand::Rng;

use crate::support::env_number;
use crate::support::timeouts::run_parallel;
use options::{Options, covering_set};
use scenario::Scenario;

const DEFAULT_SEED: u64 = 1;
/// The number of concurrent scenarios, which spend most of their time waiting.
const AT_ONCE: usize = 3;

/// Runs the selected configurations, and fails at the end if any of them has failed.
fn run(is_streamed: bool, mut is_selected: impl FnMut(&Options) -> bool) {
    let seed = env_number("OUTBOX_SEED", DEFAULT_SEED);
    let only = std::env::var("OUTBOX_COMBINATION")
        .ok()
        .map(|text| text.parse().expect("a number"));
    let mut rng = Rng::with_seed(seed);
    let drawn = covering_set(&mut rng)
        .into_iter()
        .map(|options| {
            (
                Options {
                    is_streamed,
                    ..options
                },
                rng.fork(),
            )
        })
        .enumerate();
    let selected: Vec<_> = drawn
        .filter(|(index, (options, _))| {
            only.map_or_else(|| is_selected(options), |only: usize| only == *index)
        })
        .collect();
    let count = selected.len();
    let queue = Mutex::new(selected.into_iter());
    let next = || queue.lock().unwrap().next();
    let work = || {
        let failed = std::iter::from_fn(next).filter_map(|(index, (options, rng))| {
            let name = format!("OUTBOX_SEED={seed} OUTBOX_COMBINATION={index}");
            eprintln!("{name}: {options:?}");
            // A panic is printed with the name of its thread.
            let thread = std::thread::Builder::new().name(name.clone());
            thread
                .spawn(move || Scenario::run(options, rng))
                .unwrap()
                .join()
                .is_err()
                .then_some(name)
        });
        failed.collect::<Vec<_>>()
    };
    let failed = run_parallel([work; AT_ONCE]).concat();
    assert!(count > 0, "the seed generates no such configuration");
    assert!(
        failed.is_empty(),
        "{} of {count} configurations failed: {failed:#?}",
        failed.len()
    );
}

#[apply(test)]
#[before_release]
fn one_configuration_for_each_on_poison_loses_nothing() {
    let mut seen = std::collections::HashSet::new();
    run(false, |options| {
        // Every pair of values is in some configuration, so each of these exists.
        let is_wanted = match options.on_poison {
            "stop" => options.source == "rows",
            "park_key" => options.source == "both",
            _ => options.payload_format == "avro",
        };
        is_wanted && seen.insert(options.on_poison)
    });
}

#[apply(test)]
#[before_release]
fn every_pair_of_options_loses_nothing() {
    run(false, |_| true);
}

#[apply(test)]
#[before_release]
fn streamed_transactions_lose_nothing_with_each_delivery_and_on_poison() {
    let mut seen = std::collections::HashSet::new();
    run(true, |options| {
        seen.insert((options.delivery, options.on_poison))
    });
}
