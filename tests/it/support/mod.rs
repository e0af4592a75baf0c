//! Servers, the worker as a process, the oracles, and a bed that puts them together. A `mod.rs`, so that
//! `tests/bench` can use it, too.

pub mod bed;
pub mod debezium;
pub mod interceptor;
pub mod kafka_proxy;
pub mod oracle;
pub mod panics;
pub mod patience;
pub mod poller;
pub mod proxy;
pub mod servers;
pub mod tally;
pub mod users;
pub mod worker;

use std::time::{Duration, Instant};

/// Waits for a condition; panics with `what` when it does not come.
#[track_caller]
pub fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    within(Duration::from_secs(180), what, &mut condition)
}

#[track_caller]
pub fn within<T>(limit: Duration, what: &str, condition: &mut dyn FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(value) = condition() {
            return value;
        }
        if began.elapsed() >= limit {
            patience::out_of_time(&format!("not within {limit:?}: {what}"));
        }
        poll(began);
    }
}

/// Until a condition is looked at again: who waits for long keeps the machine less busy.
pub fn poll(began: Instant) {
    const SHORT: Duration = Duration::from_millis(20);
    std::thread::sleep((began.elapsed() / 10).clamp(SHORT, SHORT * 5));
}

/// What a longer run sets.
pub fn number(variable: &str, default: u64) -> u64 {
    std::env::var(variable).map_or(default, |text| text.parse().expect("a number"))
}

/// Runs on every drop, also of a failing test.
pub struct Defer<F: FnMut()>(pub F);

impl<F: FnMut()> Drop for Defer<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
