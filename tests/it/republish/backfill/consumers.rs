//! Each kind of consumer in "Republished events" of docs/consumers.md ends with the right state.
//!
//! A consumer is a function from one key's records to the revisions that its state consists of.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;

use serde_json::{Value, json};

use super::{backfill_ok, new_env};
use crate::support::oracle::Message;
use crate::support::pruning::{EAGER, calm, prune, watermark_passed};
use crate::support::servers::ROOT;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, TestEnv};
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

/// The rule that discards the state is on for the records with the indexes `rule`.
fn by_rebuilding(records: &[Message], rule: Range<usize>) -> Vec<i64> {
    let (mut state, mut ids, mut backfills) = (Vec::new(), HashSet::new(), HashSet::new());
    for (at, record) in records.iter().enumerate() {
        if let Some(backfill) = record.header("backfill")
            && rule.contains(&at)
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
    let saved = "SELECT coalesce(max(published), 0) FROM outbox_tailer.backfill WHERE NOT is_done";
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
#[before_release]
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
    let (_, rebuilt) = consume(&mut env);
    write_to_every_key(&mut env);
    // Like `repair`, this publishes single events with a new header value.
    backfill_ok(&env, &["--from-revision", "5", "--to-revision", "5"]);
    let (last, all) = consume(&mut env);
    for (key, records) in all.iter().enumerate() {
        let (on, off) = (keys[key].len(), rebuilt[key].len());
        assert_eq!(by_rebuilding(records, on..off), Vec::from_iter(1..=last));
        assert_eq!(by_rebuilding(records, on..usize::MAX), [5]);
    }
    let manual = std::fs::read_to_string(format!("{ROOT}/docs/consumers.md")).unwrap();
    assert!(manual.contains("turn the rule off"));
    worker.stop();
}

#[apply(test)]
fn a_dry_run_says_whether_rows_are_known_to_have_been_pruned() {
    let pruned = |env: &TestEnv| {
        let output = backfill_ok(env, &["--dry-run", "--json"]);
        let pruned = output.json()["pruned"].clone();
        let says = match pruned {
            Value::Null => "it is unknown whether rows were pruned",
            _ => "have been pruned",
        };
        assert!(output.stderr.contains(says), "{output:#?}");
        pruned
    };
    let mut env = calm();
    env.exempt(EVENTS, "the rows are pruned");
    env.init();
    let mut worker = env.start_and_deliver(3);
    assert_eq!(pruned(&env), Value::Null);
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(pruned(&env), json!(true));
    worker.stop();

    // A worker that prunes writes no audit record.
    env.sql("DELETE FROM outbox_tailer.audit WHERE action = 'prune'");
    env.configure(set().worker(format!(
        "{EAGER}\n[prune]\nretention = '1s'\nverify = false"
    )));
    let mut worker = env.start_streaming();
    env.insert(9, 1);
    eventually("the worker has pruned", || {
        watermark_passed(&mut env);
        pruned(&env).as_bool()
    });
    worker.stop();
}
