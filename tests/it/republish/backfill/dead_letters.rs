//! `backfill --include-dead-letters` publishes a dead letter's event, and only then releases it.

use serde_json::{Value, json};

use crate::support::eventually;
use crate::support::monitoring::wait_until_owed;
use crate::support::oracle::Topic;
use crate::support::pruning::{eager, prune, stored, watermark_passed};
use crate::support::servers::{shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large};

fn with_dead_letters(cleanup_policy: &str) -> TestEnv {
    let topic = [
        ("max.message.bytes", "100000"),
        ("cleanup.policy", cleanup_policy),
    ];
    let env = TestEnv::with(shared_postgres(), shared_kafka(), OUTBOX, &topic);
    let mut env = eager(env);
    env.exempt(EVENTS, "dead letters are published late");
    configure_on_poison(&mut env, "dead_letter");
    env
}

fn including<'a>(id: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    [&["backfill", "--include-dead-letters", "--id", id], more].concat()
}

fn listed(env: &TestEnv) -> usize {
    env.run_ok(&["parked", "--json"]).stdout.lines().count()
}

#[apply(test)]
fn a_kept_dead_letter_is_released_only_once_its_own_topic_has_the_event() {
    let mut env = with_dead_letters("delete");
    // With compression, only the broker can reject the event.
    env.configure(set().properties("'compression.type' = 'lz4'"));
    env.configure(set().kafka("delivery = 'exactly_once'"));
    let create = |suffix: &str, settings: &[(&str, &str)]| {
        let name = format!("{}.{suffix}", env.topic.name);
        Topic::create(&env.brokers, &name, 1, settings)
    };
    create("dead", &[("max.message.bytes", "100000")]);
    let other = create("other", &[]);
    env.init();
    let mut worker = env.start_streaming();
    let gone = insert_large(&mut env);
    env.sql("DELETE FROM outbox_event");
    let id = insert_large(&mut env);
    wait_until_owed(&env, "kept_dead_letters", 2);

    env.assert_usage_error(
        &including(&id, &["--id", &gone]),
        &["no selected row", &gone],
    );
    let rejected = env.run(&including(&id, &[]));
    assert!(
        rejected.code == Some(3) && rejected.stderr.contains("cannot be published"),
        "{rejected:#?}"
    );
    env.topic.set("max.message.bytes", "1000000");
    let plan = env.run_ok(&including(&id, &["--dry-run"]));
    assert_eq!(plan.stdout, "would publish 1 event\n");
    env.run_ok(&including(&id, &["--topic", &other.name]));
    other.wait_for([&id]);
    assert_eq!(listed(&env), 2);

    let done = eventually("the broker applies the new limit", || {
        Some(env.run(&including(&id, &["--json"]))).filter(|run| run.code == Some(0))
    });
    let report: Value = serde_json::from_str(&done.stdout).unwrap();
    assert_eq!(
        report["dead_letters"],
        json!({"released": 1, "remaining": 0})
    );
    assert_eq!(env.topic.wait_for([&id]).len(), 1);
    wait_until_owed(&env, "kept_dead_letters", 1);
    let verified = env.run_ok(&["verify"]).stdout;
    assert!(verified.contains("1 present"), "{verified}");
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert!(stored(&mut env).is_empty());
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_corrected_dead_letter_rolls_a_compacted_key_back_only_on_request() {
    let mut env = with_dead_letters("compact");
    env.init();
    let mut worker = env.start_streaming();
    let id = insert_large(&mut env);
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 101, 'Later', '{}')");
    eventually("it is listed", || (listed(&env) == 1).then_some(()));
    for command in [
        &["parked"][..],
        &["parked", "--retry"],
        &["locate", &id],
        &["backfill", "--id", &id],
    ] {
        let output = env.run_ok(command);
        let text = output.stdout + &output.stderr;
        assert!(text.contains("--include-dead-letters"), "{text}");
    }
    env.sql("UPDATE outbox_event SET payload = '{}' WHERE revision = 100");
    assert_eq!(
        env.run(&["backfill", "--include-dead-letters"]).code,
        Some(2)
    );
    env.assert_usage_error(&including(&id, &[]), &["is compacted", "--allow-rollback"]);

    let role = env.log_in_as_tailer();
    env.sql(&format!(
        "GRANT SELECT ON outbox_event TO {role}; GRANT ALL ON ALL TABLES IN SCHEMA outbox_tailer TO {role};
         REVOKE DELETE ON outbox_tailer.set_aside FROM {role}"
    ));
    let spelled = id.to_uppercase();
    let allowed = including(&spelled, &["--allow-rollback"]);
    let refused = env.assert_usage_error(&allowed, &["GRANT DELETE"]);
    assert_eq!(env.topic.count(), 1);
    env.sql(refused.line().split('`').nth(1).unwrap());
    let done = env.run_ok(&allowed).stdout;
    assert!(done.ends_with("released 1 dead letter\n"), "{done}");
    assert_eq!(listed(&env), 0);
    let verified = env.run_ok(&["verify"]).stdout;
    assert!(verified.contains("2 present"), "{verified}");
    worker.stop();
}
