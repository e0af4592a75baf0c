//! End-to-end tests on real servers: PostgreSQL from `scripts/postgres.sh`, Kafka from
//! `scripts/kafka.sh`. `#[apply(test)]` above a function makes it a test; `#[unless(missing)]` below
//! that names a function that installs what the test needs, or returns why it cannot run here: see
//! [`support::skips`].
//!
//! `OUTBOX_PART=essential` selects the [`essential`] tests, and `OUTBOX_PART=rest` the other default
//! tests. Slow tests, variants of another test's path, large volumes and other server versions are
//! marked `#[before_release]`. They run in the [`shards`], with `OUTBOX_SHARD=k/n`, or when a filter names them.
//!
//! The tests in [`both_senders`] have a second trial, with the other sender. `OUTBOX_PART=builtin` selects
//! the default tests' trials with the built-in sender, and `OUTBOX_PART=builtin-long` those of the others.
//!
//! Every test that runs a worker ends with the same checks, except for any that its injected fault
//! makes meaningless:
//!
//! - The topic contains every committed event and nothing else.
//! - Ignoring duplicates, each key's events are in commit order and in one partition.
//! - In samples taken during the run, the slot's `confirmed_flush_lsn` ≤ the position row ≤ what
//!   the topic contains, and none of them moves backwards.
//!
//! Environment variables make individual tests run longer. `OUTBOX_KILLS`, `OUTBOX_BROKER_FAULTS`
//! (9 gives every broker every fault), `OUTBOX_CUTS`, `OUTBOX_EFFECT_KILLS` and
//! `OUTBOX_PRUNE_HISTORIES` set the number of kills, faults, dropped connections and histories.
//! `OUTBOX_OUTAGE_S` sets the length of an outage, and `OUTBOX_ROWS` the size of a transaction or
//! table. `OUTBOX_SEED` reproduces the random timing.

#![allow(unexpected_cfgs)] // `inventory` asks for systems that this compiler does not know

#[macro_use(apply)]
extern crate macro_rules_attribute;

/// A test that `#[apply(test)]` has registered.
#[derive(Clone, Copy)]
struct Test {
    /// The module path, such as `it::group`.
    module: &'static str,
    name: &'static str,
    run: fn(),
    before_release: bool,
    /// Whether this is the test's second trial.
    is_second: bool,
    /// A function, with its name, that returns why the test cannot run on this machine.
    unless: Option<(&'static str, Missing)>,
}

type Missing = fn() -> Option<String>;

inventory::collect!(Test);

macro_rules! test {
    ($(#[doc = $doc:literal])* #[before_release] $(#[unless($missing:ident)])? fn $name:ident() $body:block) => {
        $(#[doc = $doc])*
        fn $name() $body
        test!($name, true, $($missing)?);
    };
    ($(#[doc = $doc:literal])* $(#[unless($missing:ident)])? fn $name:ident() $body:block) => {
        $(#[doc = $doc])*
        fn $name() $body
        test!($name, false, $($missing)?);
    };
    ($name:ident, $before_release:literal, $($missing:ident)?) => {
        inventory::submit! {
            $crate::Test {
                module: module_path!(),
                name: stringify!($name),
                run: $name,
                before_release: $before_release,
                is_second: false,
                unless: test!(unless $($missing)?),
            }
        }
    };
    (unless) => { None };
    (unless $missing:ident) => { Some((concat!(module_path!(), "::", stringify!($missing)), $missing)) };
}

#[allow(dead_code)] // `tests/bench` and `tests/torture` use the rest
mod support;

mod avro;
mod both_senders;
mod compat;
mod delivery;
mod deployment;
mod differential;
mod essential;
mod faults;
mod footprint;
mod manual;
mod migration;
mod monitoring;
mod oracles;
mod orms;
mod outbox;
mod prune;
mod recovery;
mod registry;
mod republish;
mod scenarios;
mod security;
mod setup;
mod shards;
mod verification;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::panic::{catch_unwind, resume_unwind};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use libtest_mimic::{Arguments, Completion, Trial};

use shards::Shard;
use support::sender::Sender;

impl Test {
    /// Returns the registered tests and their second trials.
    fn all() -> &'static [Test] {
        let registered = || inventory::iter::<Test>.into_iter().copied();
        both_senders::assert_entries_match(&Vec::from_iter(
            registered().map(|test| test.full_name()),
        ));
        let second = registered()
            .filter(|test| both_senders::includes(&test.full_name()))
            .map(|test| Test {
                is_second: true,
                ..test
            });
        Vec::from_iter(registered().chain(second)).leak()
    }

    fn full_name(&self) -> String {
        let suffix = match self.sender() {
            _ if !self.is_second => "",
            Sender::Builtin => "::builtin",
            _ => "::librdkafka",
        };
        self.path() + suffix
    }

    /// Returns the name with its modules, which is the same in both trials.
    fn path(&self) -> String {
        let module = self.module.split_once("::").unwrap().1;
        format!("{module}::{}", self.name)
    }

    fn sender(&self) -> Sender {
        both_senders::in_order(&self.path())[usize::from(self.is_second)]
    }

    /// Returns whether it runs in the shards, and not by default.
    fn is_long(&self) -> bool {
        self.before_release || self.is_second && !both_senders::ESSENTIAL.contains(&self.name)
    }

    /// Returns whether the name matches one of the alternatives in a filter such as `a|b`.
    fn matches(&self, filter: &str, is_exact: bool) -> bool {
        let name = self.full_name();
        filter
            .split('|')
            .any(|part| name == part || !is_exact && name.contains(part))
    }
}

/// The tests of each group share a broker while any of them runs, so they are not spread out.
const GROUPS_WITH_A_BROKER: [&str; 2] = ["security::acls::", "security::logins::"];

/// A test that takes this long starts before the others, so that the run does not end with it alone.
const EARLY_START_SECONDS: u64 = 120;

fn main() {
    // If librdkafka initialized OpenSSL, `exit` would free it under the threads that still use it.
    openssl::init();
    delivery::consumers::consume_if_asked();
    support::panics::install_hook();
    let mut arguments = Arguments::from_args();
    // More threads than cores, because a test spends much of its time waiting. Still more would only
    // prolong each test, and with it the periodic work of its workers and servers.
    let cores = std::thread::available_parallelism().map_or(2, usize::from);
    arguments.test_threads.get_or_insert((3 * cores).min(9));
    let tests = Test::all();
    let shard = std::env::var("OUTBOX_SHARD").ok();
    let shard = shard.map(|text| Shard::new(&text, tests));
    let filter = arguments.filter.take();
    let part = std::env::var("OUTBOX_PART").ok();
    let essential = essential::names();
    for name in &essential {
        let mut tests = inventory::iter::<Test>.into_iter();
        let exists = tests.any(|test| test.name == *name && !test.before_release);
        assert!(exists, "the essential test {name} is no default test");
    }
    let is_in_part = |test: &Test| match part.as_deref() {
        None => !test.is_long(),
        Some("essential") => !test.is_long() && essential.contains(&test.name),
        Some("rest") => !test.is_long() && !essential.contains(&test.name),
        Some("builtin") => test.sender() == Sender::Builtin && !test.before_release,
        Some("builtin-long") => test.sender() == Sender::Builtin && test.before_release,
        Some(other) => {
            panic!("OUTBOX_PART is essential, rest, builtin or builtin-long, not {other}")
        }
    };
    let runs_essential = matches!(part.as_deref(), None | Some("essential"));
    let is_default_run = shard.is_none() && filter.is_none() && runs_essential;
    let is_selected = |test: &&'static Test| match (&filter, &shard) {
        _ if arguments.is_filtered_out(&trial(test, true)) => false,
        (Some(filter), _) => test.matches(filter, arguments.exact),
        (None, Some(shard)) => shard.includes(test),
        (None, None) => is_in_part(test),
    };
    let missing = support::servers::missing();
    let no_conda = support::servers::no_conda();
    // Tests that share a precondition function evaluate it once.
    let mut asked = HashMap::new();
    let mut obstacle = |test: &Test| {
        // The default `delivery` tests need only Kafka and one PostgreSQL of any version.
        let needs_conda = test.before_release || !test.module.starts_with("it::delivery::");
        let no_conda = no_conda.clone().filter(|_| needs_conda);
        no_conda.or(missing.clone()).or_else(|| {
            let (name, missing) = test.unless.filter(|_| !arguments.list)?;
            asked.entry(name).or_insert_with(missing).clone()
        })
    };
    let (mut trials, mut skipped) = (Vec::new(), Vec::new());
    for test in tests.iter().filter(is_selected) {
        match obstacle(test).filter(|_| !arguments.list) {
            None => trials.push(trial(test, true)),
            Some(reason) => skipped.push((test.full_name(), reason)),
        }
    }
    // A fixed shuffle spreads out the CPU-heavy groups. The longest tests start first.
    trials.sort_by_cached_key(|trial| {
        let mut hasher = DefaultHasher::new();
        let is_its = |group: &&str| trial.name().starts_with(group);
        let group = GROUPS_WITH_A_BROKER.into_iter().find(is_its);
        group.unwrap_or(trial.name()).hash(&mut hasher);
        let seconds = Some(shards::seconds(trial.name())).filter(|it| *it >= EARLY_START_SECONDS);
        (
            Reverse(seconds),
            !trial.name().starts_with("manual::"),
            hasher.finish(),
        )
    });
    let processor_time = support::processor_time::ProcessorTime::start();
    let beside_others = libtest_mimic::run(&arguments, trials);
    let late = std::mem::take(&mut *TIMED_OUT.lock().unwrap());
    let alone = (!late.is_empty()).then(|| {
        eprintln!(
            "{} tests timed out in the parallel run and are retried alone:",
            late.len()
        );
        arguments.test_threads = Some(1);
        libtest_mimic::run(
            &arguments,
            late.into_iter().map(|test| trial(test, false)).collect(),
        )
    });
    if !DURATIONS.lock().unwrap().is_empty() {
        processor_time.print();
        print_slowest(shard.as_ref());
    }
    support::servers::stop_shared();
    if [&beside_others]
        .into_iter()
        .chain(&alone)
        .any(libtest_mimic::Conclusion::has_failed)
    {
        support::panics::print_summary();
    }
    for (test, reason) in &skipped {
        support::skips::skip(test, reason);
    }
    beside_others.exit_if_failed();
    let is_complete = is_default_run && missing.is_none() && no_conda.is_none();
    if is_complete && !arguments.list && arguments.skip.is_empty() {
        support::worker::assert_every_command_ran();
    }
    alone.unwrap_or(beside_others).exit();
}

/// Tests that timed out, and are retried alone. A few are normal on a busy machine; more fail the
/// run.
static TIMED_OUT: Mutex<Vec<&Test>> = Mutex::new(Vec::new());
const RETRIES_MAX: usize = 8;

fn try_again(test: &'static Test) -> bool {
    let mut late = TIMED_OUT.lock().unwrap();
    let are_few = late.len() < RETRIES_MAX;
    if are_few {
        late.push(test);
    }
    are_few
}

fn trial(test: &'static Test, is_parallel: bool) -> Trial {
    Trial::ignorable_test(test.full_name(), move || {
        let began = Instant::now();
        support::timeouts::take_timed_out(); // clears the flag of the previous test
        let output = test.sender().run(|| catch_unwind(test.run));
        support::servers::end_lease();
        DURATIONS
            .lock()
            .unwrap()
            .push((began.elapsed(), test.full_name()));
        if let Err(why) = output {
            if !(is_parallel && support::timeouts::take_timed_out() && try_again(test)) {
                resume_unwind(why);
            }
            return Ok(Completion::ignored_with(
                "timed out; it is retried alone at the end",
            ));
        }
        Ok(Completion::Completed)
    })
}

/// The duration of each finished test.
static DURATIONS: Mutex<Vec<(Duration, String)>> = Mutex::new(Vec::new());

fn print_slowest(shard: Option<&Shard>) {
    let mut took = std::mem::take(&mut *DURATIONS.lock().unwrap());
    took.sort_unstable();
    let all: Duration = took.iter().map(|(time, _)| *time).sum();
    eprintln!(
        "the slowest of {} tests, which took {} s one by one:",
        took.len(),
        all.as_secs()
    );
    let line = |(time, name): &(Duration, String)| format!("{:4} s  {name}\n", time.as_secs());
    let lines = Vec::from_iter(took.iter().rev().map(line));
    eprint!("{}", lines[..lines.len().min(15)].concat());
    // The complete list shows where the suite's time goes.
    let suffix = shard.map_or(String::new(), |shard| format!("-{}", shard.number));
    let path = format!("{}/test-durations{suffix}.txt", env!("CARGO_TARGET_TMPDIR"));
    let _ = std::fs::write(path, lines.concat());
}
