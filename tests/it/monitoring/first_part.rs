//! The first part of `status` has everything that needs attention, and only advice that can work.

use serde_json::Value;

use crate::support::eventually;
use crate::support::pruning::{EAGER, calm};
use crate::support::recovery::log_in_as_worker;
use crate::support::servers::free_port;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv, unique};
use crate::support::unpublishable::{insert_too_large, text_outbox};
use crate::support::verification::{miss_event, next_pass};

/// Waits until `status` says FINE, and has `text` above its details.
fn wait_until_fine_with(env: &TestEnv, text: &str) {
    eventually(text, || {
        let screen = env.run(&["status"]).stdout;
        let (first_part, _) = screen.split_once("\nDetails\n")?;
        (first_part.starts_with("FINE: ") && first_part.contains(text)).then_some(())
    });
}

#[apply(test)]
fn a_dead_letter_is_counted_but_not_owed() {
    let dead_letters = format!("{}.dead", unique());
    let mut env = text_outbox(&format!(
        "on_poison = 'dead_letter'\ndead_letter_topic = '{dead_letters}'"
    ));
    let mut worker = env.start_streaming();
    assert_eq!(env.status()["dead_letters"], 0);
    insert_too_large(&mut env, "1", "a");
    wait_until_fine_with(&env, "\nrejected  1 event was replaced by a dead letter");
    let status = env.status();
    assert!(
        status["dead_letters"] == 1 && status["owed"]["kept_dead_letters"] == 0,
        "{status:#}"
    );
    worker.stop();
}

#[apply(test)]
fn missing_grants_for_pruning_are_shown_and_logged_while_events_flow() {
    let mut env = TestEnv::new();
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    env.init();
    log_in_as_worker(&mut env);
    env.configure(set().worker("[prune]\nretention = '1h'"));
    let mut worker = env.start_and_deliver(1);
    let fault = "the worker's setup has the fault privileges";
    wait_until_fine_with(&env, fault);
    assert_eq!(worker.wait_for_log(fault)["level"], "WARN");
    let problems = env.status()["problems"].take();
    let grant = problems[0]["steps"][0]["command"].as_str().unwrap();
    assert!(
        problems[0]["name"] == "setup" && grant.contains("DELETE"),
        "{problems:#}"
    );
    assert!(grant.contains("outbox_tailer.verification"), "{grant}");
    worker.stop();
}

#[apply(test)]
fn a_plain_repair_is_suggested_only_for_a_stored_row_and_an_uncompacted_topic() {
    let mut env = calm();
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '1s'")));
    env.exempt(EVENTS, "the stream misses an event");
    env.exempt(POSITIONS, "the test advances the position");
    env.init();
    miss_event(&mut env);
    let mut worker = env.start_streaming();
    assert_eq!(next_pass(&mut env)["unverified_events"]["missing"], 1);
    worker.stop();
    // Returns whether a plain `repair` is suggested, once the detail has `reason`.
    let suggests_repair = |env: &TestEnv, reason: &str| {
        eventually(reason, || {
            let problem = env.status()["problems"][0].take();
            let is_repair = |step: &Value| step["command"] == "outbox-tailer repair";
            let has_reason = problem["detail"].as_str().unwrap_or("").contains(reason);
            (problem["name"] == "unverified" && has_reason)
                .then(|| problem["steps"].as_array().unwrap().iter().any(is_repair))
        })
    };
    assert!(suggests_repair(&env, ""));
    env.topic.set("cleanup.policy", "compact");
    assert!(!suggests_repair(&env, "is compacted"));
    env.topic.set("cleanup.policy", "delete");
    env.sql("DELETE FROM outbox_event");
    assert!(!suggests_repair(&env, "no row has the id and the key"));
}

#[apply(test)]
fn a_halt_is_named_by_verify_and_linked_to_its_runbook_by_status() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the event stays pending");
    env.exempt(POSITIONS, "the slot is dropped");
    env.run_ok(&["init", "--wait", "100"]);
    env.insert(1, 1);
    let verify = |env: &TestEnv| env.run_retrying_timeouts(&["verify", "--wait", "0"]);
    let pending = verify(&env);
    assert!(
        pending.code == Some(6) && !pending.stderr.contains("halted"),
        "{pending:#?}"
    );
    env.drop_slot();
    let halted = verify(&env);
    let cause = format!("publishing is halted: replication slot {} ", env.slot);
    assert!(
        halted.code == Some(6) && halted.stderr.contains(&cause),
        "{halted:#?}"
    );

    let screen = |env: &TestEnv| {
        eventually("the servers answer", || {
            let output = env.run(&["status"]);
            (output.code == Some(3)).then_some(output.stdout)
        })
    };
    let location = "\nmanual    docs/ is in ";
    assert!(screen(&env).contains(location));
    env.configure(set().observe("listen = 'off'\nrunbook_url = 'https://wiki.example/outbox'"));
    let (link, screen) = ("https://wiki.example/outbox#a-lost-slot", screen(&env));
    assert!(
        screen.contains(link) && !screen.contains(location),
        "{screen}"
    );
    let status = env.status();
    assert_eq!(status["runbook"], "docs/operations.md#a-lost-slot");
    assert_eq!(status["runbook_url"], link);

    env.configure(set().observe("listen = 'off'\nrunbook_url = 'javascript:alert(1)'"));
    env.assert_usage_error(&["status"], &["observe.runbook_url", "https://"]);
}
