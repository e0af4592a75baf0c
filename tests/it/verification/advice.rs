//! The commands that `status`, `check`, `verify` and `unverified` print work, and resolve the problem.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::findings::{finding, fix_of};
use crate::support::pruning::{EAGER, calm};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::verification::{miss_event, next_pass, unverified_ids};

const EVERY_SECOND: &str = "[verify]\ninterval = '1s'";

fn verifying() -> TestEnv {
    let mut env = calm();
    env.exempt(EVENTS, "the stream misses events");
    env.exempt(POSITIONS, "the test advances the position");
    env.configure(set().worker(format!("{EAGER}\n{EVERY_SECOND}")));
    env
}

/// Returns the steps of a problem in `status`.
fn status_advice(env: &TestEnv, name: &str) -> String {
    let status = env.status();
    let mut problems = status["problems"].as_array().unwrap().iter();
    let problem = problems.find(|problem| problem["name"] == name);
    problem.map(fix_of).unwrap_or_default()
}

fn check_advice(env: &TestEnv, name: &str) -> String {
    let found: Option<Value> = finding(env, "run", name);
    found.as_ref().map(fix_of).unwrap_or_default()
}

/// Returns the arguments of each command in the advice, once that has `expected`. Advice is less
/// specific while a server is slow.
fn commands(expected: &str, advice: impl Fn() -> String) -> Vec<String> {
    let advice = eventually(expected, || {
        Some(advice()).filter(|it| it.contains(expected))
    });
    let quoted = advice.split('`');
    let commands = quoted.filter_map(|text| text.strip_prefix("outbox-tailer "));
    commands.map(str::to_owned).collect()
}

/// Returns the commands that `status`, `check` and `unverified` agree on, without the steps that list
/// or release all events.
fn commands_for_listed(env: &TestEnv, expected: &str) -> Vec<String> {
    let printed = commands(expected, || env.run_ok(&["unverified"]).stdout);
    for all in [
        commands(expected, || status_advice(env, "unverified")),
        commands(expected, || check_advice(env, "unverified_events")),
    ] {
        assert_eq!(all[1..all.len() - 1], printed);
    }
    printed
}

fn run_all(env: &TestEnv, commands: &[String]) {
    for command in commands {
        env.run_ok(&Vec::from_iter(command.split(' ')));
    }
}

#[apply(test)]
#[before_release]
fn no_step_for_a_missing_event_refuses_a_compacted_topic() {
    let mut env = verifying();
    env.topic.set("cleanup.policy", "compact");
    env.init();
    let missed = miss_event(&mut env);
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    assert_eq!(unverified_ids(&env), [missed]);

    let advised = commands_for_listed(&env, "write a new event");
    assert_eq!(advised, ["repair --dry-run"]);
    let of_verify = commands("write a new event", || env.run(&["verify"]).stdout);
    assert_eq!(of_verify, advised);
    run_all(&env, &advised);
    assert_eq!(env.topic.count(), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn no_step_for_the_events_of_a_gap_refuses_a_compacted_topic() {
    let mut env = verifying();
    env.init();
    env.insert(1, 2);
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    ));
    env.run_ok(&["accept-gap", "--wait", "100"]);
    let mut worker = env.start_streaming();
    let plain = commands("to publish", || status_advice(&env, "not_streamed"));
    assert_eq!(plain, ["backfill --not-streamed"]);

    env.topic.set("cleanup.policy", "compact");
    let expected = "write a new event";
    let advised = commands(expected, || status_advice(&env, "not_streamed"));
    assert_eq!(advised, ["backfill --not-streamed --dry-run"]);
    assert_eq!(
        commands(expected, || check_advice(&env, "not_streamed")),
        advised
    );
    assert_eq!(
        commands(expected, || env.run_ok(&["repair"]).stdout),
        advised
    );

    let plan = env.run_ok(&Vec::from_iter(advised[0].split(' '))).stderr;
    let release = plan
        .split('`')
        .find_map(|text| text.strip_prefix("outbox-tailer unverified "));
    let (selection, _) = release.expect(&plan).split_once(" --reason").unwrap();
    env.run_ok(&Vec::from_iter(
        ["unverified", "--reason", "a test"]
            .into_iter()
            .chain(selection.split(' ')),
    ));
    assert_eq!(status_advice(&env, "not_streamed"), "");
    assert_eq!(env.topic.count(), 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_steps_after_a_new_key_template_publish_only_the_listed_event() {
    let mut env = verifying();
    env.init();
    let missed = miss_event(&mut env);
    let mut worker = env.start_streaming();
    env.insert(1, 2);
    next_pass(&mut env);
    assert_eq!(unverified_ids(&env), [&*missed]);
    worker.stop();
    env.wait_slot_released();

    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\nkey = 'order:{{order_id}}'\n",
        env.topic.name
    )));
    let advised = commands_for_listed(&env, "if the change is intended");
    assert_eq!(advised, ["init"]);
    let of_verify = commands("if the change is intended", || env.run(&["verify"]).stdout);
    assert_eq!(of_verify, advised);
    run_all(&env, &advised);
    let mut worker = env.start_streaming();
    next_pass(&mut env);

    run_all(&env, &commands_for_listed(&env, "outbox-tailer repair"));
    let keys = BTreeSet::from_iter(env.topic.read().iter().map(|record| record.key()));
    assert!(keys.contains("order:-1"), "{keys:?}");
    assert_eq!(env.topic.count(), 3);
    assert_eq!(next_pass(&mut env)["unverified_events"], json!({}));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn the_advised_setting_clears_the_events_whose_payloads_were_overwritten() {
    let mut env = verifying();
    env.configure(set().worker(EAGER));
    env.init();
    env.start_and_deliver(2).stop();
    env.sql_counted("UPDATE outbox_event SET payload = '\"sent\"'");
    env.configure(set().worker(format!("{EAGER}\n{EVERY_SECOND}")));
    env.wait_slot_released();
    let mut worker = env.start_streaming();
    next_pass(&mut env);
    assert_eq!(unverified_ids(&env).len(), 2);
    let advised = commands_for_listed(&env, "prune.compare_values = false");
    worker.stop();

    let by_id = format!("{EAGER}\n{EVERY_SECOND}\n[prune]\ncompare_values = false");
    env.configure(set().worker(by_id));
    assert!(
        !env.run_ok(&["unverified"])
            .stdout
            .contains("compare_values")
    );
    run_all(&env, &advised);
    assert!(unverified_ids(&env).is_empty());
    assert_eq!(env.topic.count(), 2);
}
