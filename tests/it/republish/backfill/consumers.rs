//! Each kind of consumer in "A lost topic" of docs/operations.md ends with the right state.
//!
//! A consumer is a function from one key's records to the revisions that its state consists of.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::{backfill_ok, new_env};
use crate::support::oracle::Message;
use crate::support::test_env::TestEnv;
use crate::support::{eventually, worker};

const KEYS: i64 = 50;
/// The consumers never see the streamed records up to this revision.
const LOST: i64 = 20;

fn revision(record: &Message) -> i64 {
    record.header("revision").unwrap().parse().unwrap()
}

fn in_any_order(records: &[Message]) -> Vec<i64> {
    let mut ids = HashSet::new();
    let new = records.iter().filter(|record| ids.insert(record.id()));
    let mut state = Vec::from_iter(new.map(revision));
    state.sort_unstable();
    state
}

fn only_the_latest(records: &[Message]) -> i64 {
    records.iter().map(revision).max().unwrap()
}

fn by_consecutive_revisions(records: &[Message]) -> Vec<i64> {
    let (mut state, mut waiting, mut next) = (Vec::new(), BTreeSet::new(), 1);
    for record in records {
        if revision(record) >= next {
            waiting.insert(revision(record));
        }
        while waiting.remove(&next) {
            state.push(next);
            next += 1;
        }
    }
    state
}

fn by_rebuilding(records: &[Message]) -> Vec<i64> {
    let (mut state, mut ids, mut backfills) = (Vec::new(), HashSet::new(), HashSet::new());
    for record in records {
        if let Some(backfill) = record.header("backfill")
            && backfills.insert(backfill)
        {
            state.clear();
            ids.clear();
        }
        if ids.insert(record.id()) {
            state.push(revision(record));
        }
    }
    state
}

fn write_to_every_key(env: &mut TestEnv) {
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT order_id, max(revision) + 1, 'OrderPaid', '{}' FROM outbox_event GROUP BY order_id",
    );
}

/// Starts a backfill, kills it, and resumes it. `application` runs three times in between.
fn interrupted_backfill(env: &mut TestEnv, application: fn(&mut TestEnv)) {
    let mut killed = worker::spawn(&env.config, &["backfill", "--rate", "50"]);
    let saved = "SELECT coalesce(max((detail->>'published')::bigint), 0) FROM outbox_tailer.audit
                 WHERE action = 'backfill' AND NOT detail ? 'done'";
    for events in [0, 120] {
        eventually("progress is saved", || {
            (env.value::<i64>(saved) > events).then_some(())
        });
        application(env);
    }
    killed.kill().unwrap();
    killed.wait().unwrap();
    application(env);
    let notes = backfill_ok(env, &[]).stderr;
    for text in ["resuming from key ", "while the application is paused"] {
        assert!(notes.contains(text), "{notes}");
    }
}

/// Returns the last revision, which all keys share, and the records that consumers get for each key.
fn consume(env: &mut TestEnv) -> (i64, Vec<Vec<Message>>) {
    env.wait_delivered();
    let mut by_key = BTreeMap::<String, Vec<Message>>::new();
    for record in env.topic.read() {
        let records = by_key.entry(record.key()).or_default();
        if revision(&record) > LOST || record.header("backfill").is_some() {
            records.push(record);
        }
    }
    let last = env.value("SELECT max(revision) FROM outbox_event");
    (last, by_key.into_values().collect())
}

#[apply(test)]
fn each_kind_of_consumer_has_the_right_state_after_an_interrupted_backfill() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_streaming();
    (1..=KEYS).for_each(|key| env.insert(key, LOST + 1));

    interrupted_backfill(&mut env, write_to_every_key);
    let (last, keys) = consume(&mut env);
    for records in &keys {
        assert_eq!(in_any_order(records), Vec::from_iter(1..=last));
        assert_eq!(only_the_latest(records), last);
        assert_eq!(by_consecutive_revisions(records), Vec::from_iter(1..=last));
    }

    // The last kind needs a pause. This backfill also repairs what the first one did to its state.
    write_to_every_key(&mut env);
    interrupted_backfill(&mut env, |_| ());
    write_to_every_key(&mut env);
    let (last, keys) = consume(&mut env);
    for records in &keys {
        assert_eq!(by_rebuilding(records), Vec::from_iter(1..=last));
    }
    worker.stop();
}
