//! `verify`, passes and pruning reach their result while the application keeps writing.

use std::time::Duration;

use rdkafka::producer::Producer as _;
use serde_json::json;

use crate::support::eventually;
use crate::support::pruning::{EAGER, calm, stored};
use crate::support::settings::set;
use crate::support::test_env::Load;
use crate::support::topics::{TIMEOUT, open_transaction};
use crate::support::verification::{named, next_pass, verify};

const POLICIES: [&str; 3] = ["compact", "compact,delete", "delete"];

fn verify_and_prune(policy: &str, delivery: &str) {
    let mut env = calm();
    env.configure(set().kafka(format!("delivery = '{delivery}'")));
    env.topic.set("cleanup.policy", policy);
    env.init();
    // This leaves offsets without a record in every partition, as the log cleaner does.
    let aborted = open_transaction(&env.topic, &env.topic.name, "aborted");
    aborted.abort_transaction(TIMEOUT).unwrap();
    let mut worker = env.start_streaming();
    env.insert_many(1, 60);
    let first = stored(&mut env);
    let load = Load::start(&env, 2, Duration::from_millis(20));

    for _ in 0..2 {
        let report = verify(&env, &[], 0);
        assert_eq!(named(&report), [""; 0], "{policy}");
        assert!(report["compared"].as_u64() >= Some(60), "{report:#}");
    }
    worker.stop();
    let pruning = format!("{EAGER}\n[verify]\ninterval = '1s'\n[prune]\nretention = '1s'");
    env.configure(set().worker(pruning));
    let mut worker = env.start_streaming();
    for _ in 0..2 {
        assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    }
    eventually("the first rows are pruned", || {
        stored(&mut env).is_disjoint(&first).then_some(())
    });
    load.stop();
    env.wait_delivered();
    worker.stop();
    assert!(worker.logged("could not verify").is_empty(), "{policy}");
}

#[apply(test)]
fn a_compacted_topic_is_verified_under_writes() {
    verify_and_prune(POLICIES[0], "at_least_once");
}

#[apply(test)]
#[before_release]
fn topics_with_retention_are_verified_under_writes() {
    for policy in &POLICIES[1..] {
        verify_and_prune(policy, "at_least_once");
    }
}

#[apply(test)]
#[before_release]
fn with_exactly_once_each_cleanup_policy_is_verified_under_writes() {
    for policy in POLICIES {
        verify_and_prune(policy, "exactly_once");
    }
}
