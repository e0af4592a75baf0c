//! Measures what a command costs in memory, and in waits of the application.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::test_env::TestEnv;
use super::worker;

pub const RSS_LIMIT: u64 = 64 << 20;

/// Runs a command to completion, and returns the peak of its anonymous memory in bytes and its
/// standard output. Mapped code is left out: how much of it is resident depends on the page cache.
pub fn measured(env: &TestEnv, arguments: &[&str]) -> (u64, String) {
    let mut child = worker::spawn(&env.config, arguments);
    let mut peak = 0;
    while child.try_wait().unwrap().is_none() {
        let now = worker::status_bytes(child.id().cast_signed(), "RssAnon");
        peak = peak.max(now.unwrap_or(0));
        std::thread::sleep(Duration::from_millis(20)); // the sampling interval
    }
    let output = worker::finish(child);
    assert_eq!(output.code, Some(0), "{}", output.stderr);
    eprintln!("{arguments:?} took {} kB", peak >> 10);
    (peak, output.stdout)
}

/// Commits single events while `meanwhile` runs. Fails if one of them has to wait long for a lock.
pub fn beside_a_writer<T>(env: &TestEnv, meanwhile: impl FnOnce() -> T) -> T {
    let (running, ended) = mpsc::channel::<()>();
    let mut client = env.connect();
    client.batch_execute("SET lock_timeout = '5s'").unwrap();
    let writer = std::thread::spawn(move || {
        let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, $1, 'OrderPaid', '{}')";
        let mut revision = 0i64;
        while ended.recv_timeout(Duration::from_millis(2)) == Err(RecvTimeoutError::Timeout) {
            revision += 1;
            client.execute(insert, &[&revision]).unwrap();
        }
    });
    let done = meanwhile();
    drop(running);
    writer.join().unwrap();
    done
}
