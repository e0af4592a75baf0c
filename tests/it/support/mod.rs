//! Test support: servers, worker processes, oracles, and the test environment that combines them.
//! This is a `mod.rs` so that `tests/bench` can include it too.

pub mod blocks;
pub mod collector;
pub mod copied_slots;
pub mod cost;
pub mod debezium;
pub mod failovers;
pub mod findings;
pub mod frameworks;
pub mod helm;
pub mod interceptor;
pub mod kafka_proxy;
pub mod monitoring;
pub mod oracle;
pub mod outboxes;
pub mod pages;
pub mod panics;
pub mod poller;
pub mod processor_time;
pub mod progress;
pub mod proxied;
pub mod proxy;
pub mod pruning;
mod recorded_rows;
pub mod recovery;
pub mod registry;
pub mod released;
pub mod reused_ids;
pub mod routed;
pub mod schema_4;
pub mod security;
pub mod sender;
pub mod servers;
pub mod settings;
pub mod skips;
mod system_identifier;
pub mod tally;
pub mod test_env;
pub mod timeouts;
pub mod topics;
pub mod unpublishable;
pub mod users;
pub mod verification;
pub mod worker;

use std::time::{Duration, Instant};

/// Waits until `condition` returns a value. On timeout, panics with the description `what`.
#[track_caller]
pub fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    within(Duration::from_secs(180), what, &mut condition)
}

#[track_caller]
pub fn within<T>(limit: Duration, what: &str, condition: &mut dyn FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        let check = Instant::now();
        if let Some(value) = condition() {
            return value;
        }
        if began.elapsed() >= limit {
            timeouts::fail_timed_out(&format!("timed out after {limit:?} waiting until: {what}"));
        }
        // A check that starts a program or a client must leave the processors to what it waits for.
        // The limit varies, so that checks do not fall in step with the worker's periodic work.
        let pause_max = Duration::from_millis(fastrand::u64(500..1500));
        std::thread::sleep((check.elapsed() * 2).min(pause_max));
        poll(began);
    }
}

/// Sleeps before the next check of a condition. Long waits poll less often, to reduce the load on
/// the machine.
pub fn poll(began: Instant) {
    const SHORT: Duration = Duration::from_millis(20);
    std::thread::sleep((began.elapsed() / 10).clamp(SHORT, SHORT * 5));
}

/// Reads a number from an environment variable, with which longer runs override `default`.
pub fn env_number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs a closure when dropped, including when the test fails.
pub struct Defer<F: FnMut()>(pub F);

impl<F: FnMut()> Drop for Defer<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
