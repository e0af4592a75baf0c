//! What the commands say when the registry has changed since the events were written.

use super::{
    BOTH, V1, V2, V3, configure, environment, environment_with, finding, insert, publish, register,
};
use crate::support::registry::Registry;
use crate::support::servers::no_apicurio;
use crate::support::test_env::POSITIONS;

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn a_new_setup_warns_that_the_topic_has_keys_of_another_schema() {
    let (mut env, registry) = environment(BOTH);
    env.exempt(POSITIONS, "the test replaces the slot");
    let first = register(&env, &registry, "key", V1);
    register(&env, &registry, "value", V1);
    env.init();
    env.insert(42, 1);
    // The key is a record, which its column's text selects too.
    for (key, is_found) in [("42", true), (r#"{"n":42}"#, true), ("43", false)] {
        let peeked = env.run_ok(&["peek", "--json", "--key", key]).stdout;
        assert_eq!(
            peeked.contains("key_schema_id"),
            is_found,
            "{key}: {peeked}"
        );
    }
    let mut worker = env.start_streaming();
    env.topic.wait_for_count(1);
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    env.run_ok(&["drop"]);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    assert_eq!(finding(&env, "key_schema"), None);

    register(&env, &registry, "key", &V1.replace("Paid", "Key"));
    let warning = finding(&env, "key_schema").unwrap();
    assert!(
        warning.contains(&format!("have schema id {first}, but")),
        "{warning}"
    );
    let mut worker = env.start_streaming();
    publish(&mut env, 42, r#"{"n": 2}"#);
    worker.wait_for_log("if the topic has keys of an earlier version");
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn recover_and_backfill_name_the_event_and_the_remedy() {
    let payloads = "payload_format = 'avro'\npayload_subject = 's.{event_type}'";
    let (mut env, registry) = environment(payloads);
    env.exempt(POSITIONS, "the test replaces the slot");
    registry.register("s.Paid", V2);
    env.init();
    let typo = insert(&mut env, 1, "Typo", "{}");
    let paid = insert(&mut env, 2, "Paid", r#"{"n": 1}"#);
    env.drop_slot();
    // The subject of a key is needed for the search, and that of a payload only for publishing.
    for outbox in [
        "key_format = 'avro'\nkey_subject = 's.{event_type}'",
        payloads,
    ] {
        configure(&mut env, &registry, "", outbox);
        let output = env.run(&["recover"]);
        assert_eq!(output.code, Some(4), "{}", output.stderr);
        for text in [
            &format!("event {typo} of table"),
            "s.Typo",
            &format!("add --skip {typo}"),
        ] {
            assert!(output.stderr.contains(text), "{}", output.stderr);
        }
    }
    env.run_ok(&["recover", "--skip", &typo]);

    let mut worker = env.start_streaming();
    registry.register("s.Paid", V3);
    let output = env.run_retrying_timeouts(&["backfill", "--id", &paid]);
    assert_eq!(output.code, Some(3), "{}", output.stderr);
    assert!(
        output.stderr.contains("set payload_schema_version"),
        "{}",
        output.stderr
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn automatic_recovery_waits_for_the_registry_without_using_up_its_attempts() {
    let (mut env, registry) = environment_with(Registry::start(), "");
    env.exempt(POSITIONS, "the test replaces the slot");
    let sections = "[recover]\nautomatic = true\nmax_per_day = 1";
    configure(&mut env, &registry, sections, "payload_format = 'avro'");
    register(&env, &registry, "value", V1);
    env.init();
    env.insert(1, 1);
    env.drop_slot();
    registry.down();
    let mut worker = env.start();
    worker.wait_for_log("automatic recovery has failed and will be retried");
    let started = "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'recover-start'";
    assert_eq!(env.value::<i64>(started), 0);
    registry.up();
    worker.wait_for_log("recovered automatically");
    env.topic.wait_for_count(1);
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(no_apicurio)]
fn check_does_not_call_a_delayed_row_unfit() {
    let delayed = "delayed = { column = 'event_type', values = ['Later'] }";
    let (mut env, registry) = environment(&format!("payload_format = 'avro'\n{delayed}"));
    register(&env, &registry, "value", V1);
    insert(&mut env, 1, "Later", r#"{"n": 1}"#);
    assert_eq!(finding(&env, "rows_unfit"), None);
    insert(&mut env, 2, "Paid", "{}");
    let warning = finding(&env, "rows_unfit").unwrap();
    assert!(warning.contains("1 of 1 row tried"), "{warning}");
}
