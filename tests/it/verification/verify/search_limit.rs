//! An explicit pass abandons its search of a long topic only if that can do no more than clear a new row.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};

use crate::support::proxied::hide_describe_configs;
use crate::support::pruning::EAGER;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::timeouts::run_parallel;
use crate::support::topics::{delete_records, produce};
use crate::support::verification::{miss_event, next_pass};
use crate::support::within;

/// How long it takes to read the topic at [`RATE`], which exceeds the limit of ten minutes.
const TOPIC_SECONDS: u64 = 660;
const RATE: u64 = 100;

/// Verifies one event on a long, trimmed topic, and then calls `change` while no worker runs. Returns
/// the unverified events of the next pass, and whether it has abandoned its search.
fn pass_after(change: fn(&mut TestEnv)) -> (Value, bool) {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.exempt(EVENTS, "the test edits the topic");
    env.exempt(POSITIONS, "the test advances the position");
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'\nrate = {RATE}")));
    env.init();
    let mut worker = env.start_streaming();
    // The event that `miss_event` writes has this key, and so this partition.
    env.insert(-1, 1);
    let mut foreign = env.topic.wait_for_count(1).remove(0);
    next_pass(&mut env);
    env.sql("DELETE FROM outbox_event");
    delete_records(&env, 0);
    env.insert(1, 1);
    next_pass(&mut env);
    foreign.headers.clear();
    produce(&env.topic, &vec![foreign; (TOPIC_SECONDS * RATE) as usize]);
    next_pass(&mut env);
    next_pass(&mut env);
    worker.stop();

    change(&mut env);
    let mut worker = env.start_streaming();
    let has_passed = "SELECT compared_events > 2 FROM outbox_tailer.verification";
    within(
        Duration::from_secs(2 * TOPIC_SECONDS),
        "the pass is complete",
        &mut || env.value::<bool>(has_passed).then_some(()),
    );
    let unverified = env.status()["verification"]["unverified_events"].take();
    worker.stop();
    (unverified, !worker.logged("stopped searching").is_empty())
}

/// This test is idle for eleven minutes.
#[apply(test)]
#[before_release]
fn a_limited_search_gives_the_verdicts_of_a_whole_one() {
    let changes: [fn(&mut TestEnv); 3] = [
        |env| _ = miss_event(env),
        |env| {
            hide_describe_configs(env);
            miss_event(env);
        },
        |env| env.sql("UPDATE outbox_event SET revision = revision"),
    ];
    let results = run_parallel(changes.map(|change| move || pass_after(change)));
    let expected = [
        (json!({ "missing": 1 }), true),
        // The topic was trimmed before the previous pass, so an unknown retention explains nothing.
        (json!({ "missing": 1 }), true),
        (json!({}), false),
    ];
    assert_eq!(results, expected);
}
