//! Distinguishes tests that timed out, which can happen on a busy machine, from tests that found a
//! bug. A test that only timed out can be retried on its own.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

use super::sender::Sender;

thread_local! {
    static TIMED_OUT: Cell<bool> = const { Cell::new(false) };
}

/// Runs each job in its own thread. Propagates the first failure, including whether it was a
/// timeout.
pub fn run_parallel<T: Send>(jobs: impl IntoIterator<Item = impl FnOnce() -> T + Send>) -> Vec<T> {
    let sender = Sender::current();
    let output = std::thread::scope(|scope| {
        let begin = |job| {
            scope.spawn(move || {
                (
                    sender.run(|| catch_unwind(AssertUnwindSafe(job))),
                    take_timed_out(),
                )
            })
        };
        let threads: Vec<_> = jobs.into_iter().map(begin).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap())
            .collect::<Vec<_>>()
    });
    let give = |(done, late): (std::thread::Result<T>, bool)| {
        done.unwrap_or_else(|why| {
            TIMED_OUT.set(late);
            resume_unwind(why)
        })
    };
    output.into_iter().map(give).collect()
}

/// Fails the test with a timeout. Do not use it for events that never arrive, because they might be
/// lost.
#[track_caller]
pub fn fail_timed_out(what: &str) -> ! {
    TIMED_OUT.set(true);
    panic!("{what}")
}

/// Returns whether this thread's test has timed out, and clears the flag.
pub fn take_timed_out() -> bool {
    TIMED_OUT.take()
}

/// Fails the test with a timeout if `took` has reached `limit`.
#[track_caller]
pub fn assert_within(took: Duration, limit: Duration) {
    if took >= limit {
        fail_timed_out(&format!("took {took:?}, but the limit is {limit:?}"));
    }
}

/// Marks the failure as a plain timeout again, after the final checks found no violation.
pub fn mark_timed_out() {
    TIMED_OUT.set(true);
}
