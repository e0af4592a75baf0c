//! Follows how far a worker has come.

use super::eventually;
use super::test_env::TestEnv;
use super::worker::Worker;

pub fn wait_for_more_events(env: &TestEnv, events: i64) {
    let before = env.topic.count();
    eventually("events flow", || {
        (env.topic.count() >= before + events).then_some(())
    });
}

/// Waits until all events are published and confirmed, and returns the number of duplicates.
pub fn wait_until_confirmed(env: &mut TestEnv) -> usize {
    let (_, verdict) = env.wait_delivered();
    env.wait_confirmed();
    verdict.duplicates
}

/// Waits until the server has sent everything that is committed to the worker.
pub fn wait_until_sent(env: &mut TestEnv) {
    let end = env.committed().events.last().unwrap().end_lsn;
    let sql = format!(
        "SELECT coalesce((SELECT sent_lsn >= '0/0'::pg_lsn + {end} FROM pg_stat_replication JOIN pg_replication_slots
           ON active_pid = pid WHERE slot_name = '{}'), false)",
        env.slot
    );
    eventually("the server has sent it", || {
        env.value::<bool>(&sql).then_some(())
    });
}

pub fn has_streamed(worker: &Worker) -> bool {
    worker.log().iter().any(is_session_start)
}

/// Waits until the worker has started a session after its last refusal.
pub fn streams_on(worker: &mut Worker) {
    let is_refusal = |line: &serde_json::Value| line["refusal"].is_string();
    let what = format!(
        "the worker (pid {}) streams after the refusal",
        worker.pid()
    );
    eventually(&what, || {
        let log = worker.log();
        (log.iter().rposition(is_session_start) > log.iter().rposition(is_refusal)).then_some(())
    });
}

/// Counts the streaming sessions that the worker has started so far.
pub fn sessions_started(worker: &Worker) -> usize {
    worker
        .log()
        .iter()
        .filter(|line| line["message"] == "streaming")
        .count()
}

/// Returns whether a log line announces the start of a streaming session.
fn is_session_start(line: &serde_json::Value) -> bool {
    line["message"]
        .as_str()
        .is_some_and(|text| text == "streaming" || text.starts_with("streaming: "))
}
