//! What explicit passes cost on a table that was cut over, at one size and at ten times that.

use std::sync::atomic::Ordering::Relaxed;

use serde_json::json;

use super::{Cluster, HISTORY_RECORDS, NEW_EVENTS, insert_new_events, produce_history};
use crate::support::eventually;
use crate::support::findings::{finding, fix_of};
use crate::support::pruning::{EAGER, calm};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::{miss_event, next_pass, unverified_ids};
use crate::support::worker::Worker;

/// A comparison of ten times as many rows needs temporary files.
const POLLED_ROWS: u64 = 8_000;

fn cut_over(polled_rows: u64) -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the topic has records of other producers");
    env.exempt(POSITIONS, "the test advances the position");
    env.sql(&format!(
        "ALTER TABLE outbox_event ADD published_at timestamptz, ADD padding text;
         INSERT INTO outbox_event (order_id, revision, event_type, payload, published_at)
         SELECT n, 1, 'T', '1', now() FROM generate_series(1, {polled_rows}) n"
    ));
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.run_ok(&["cutover", "--wait", "100"]);
    env
}

#[apply(test)]
#[before_release]
fn the_first_pass_needs_no_temporary_files_for_the_pollers_rows() {
    for size in [1, 10] {
        let mut env = cut_over(size * POLLED_ROWS);
        let missed = miss_event(&mut env);
        insert_new_events(&mut env);
        let nowhere = env.config.with_file_name("no-such-directory");
        let environment = [("TMPDIR", nowhere.to_str().unwrap())];
        let mut worker = Worker::start_in(&environment, &env.config, &[]);
        let has_passed =
            "SELECT EXISTS (SELECT FROM outbox_tailer.verification WHERE finished_at IS NOT NULL)";
        eventually("the first pass is complete", || {
            let failures = worker.logged("temporary file");
            assert!(failures.is_empty(), "{failures:#?}");
            env.value::<bool>(has_passed).then_some(())
        });
        assert_eq!(
            env.status()["verification"]["compared_events"],
            NEW_EVENTS + 1
        );
        assert_eq!(unverified_ids(&env), [missed]);
        worker.stop();
    }
}

#[apply(test)]
#[before_release]
fn a_restart_with_a_listed_row_does_not_read_the_old_records() {
    let [small, large] = [1, 10].map(|size| {
        let mut env = cut_over(size * HISTORY_RECORDS);
        produce_history(&env, size * HISTORY_RECORDS);
        let cluster = Cluster::before(&mut env);
        // A fetch returns whole batches, whose size would otherwise depend on timing.
        env.configure(set().properties("'batch.num.messages' = '4'"));
        miss_event(&mut env);
        insert_new_events(&mut env);
        let mut worker = env.start_streaming();
        env.topic
            .wait_for_count((size * HISTORY_RECORDS + NEW_EVENTS) as usize);
        let listed = json!({ "missing": 1 });
        assert_eq!(next_pass(&mut env)["unverified_events"], listed);
        worker.stop();

        let before = cluster.fetched_bytes.load(Relaxed);
        let mut worker = env.start_streaming();
        assert_eq!(next_pass(&mut env)["unverified_events"], listed);
        worker.stop();
        cluster.fetched_bytes.load(Relaxed) - before
    });
    println!("fetched {small} and {large} bytes after a restart");
    assert!(small > NEW_EVENTS * 500, "nothing was searched: {small}");
    assert!(large <= 2 * small && small <= 2 * large, "{small}, {large}");
}

#[apply(test)]
#[before_release]
fn check_and_status_note_passes_that_read_much() {
    let mut env = cut_over(0);
    let note = |env: &TestEnv| finding(env, "run", "verification_cost");
    assert_eq!(note(&env), None);
    let mut worker = env.start_streaming();
    let check_code = env.run_retrying_timeouts(&["check"]).code;
    // A megabyte each second is 86 GB a day.
    env.note_bytes = 1000;
    env.insert_many(1, 1000);
    let found = note(&env).unwrap();
    assert_eq!(found["severity"], "note");
    assert_eq!(env.run_retrying_timeouts(&["check"]).code, check_code);
    let advice = "set prune.retention";
    assert!(fix_of(&found).contains(advice), "{found:#}");
    eventually("status has the note", || {
        let screen = env.run_ok(&["status"]).stdout;
        (screen.contains("GB a day") && screen.contains(advice)).then_some(())
    });
    assert_eq!(env.status()["problems"], json!([]));
    worker.stop();

    env.configure(set().worker("[verify]\ninterval = 'auto'"));
    assert_eq!(note(&env), None);
}
