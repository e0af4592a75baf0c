//! `on_poison` parks or dead-letters an unpublishable event, so that the other events can be
//! published.

use serde_json::Value;

use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::settings::set;
use crate::support::test_env::{Invariant, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large, small_limit};
use crate::support::worker::Worker;

/// Starts a worker whose topic accepts 100,000 bytes. If `properties` enables compression, only the
/// broker can detect an oversized record.
fn start_worker(on_poison: &str, properties: &str) -> (TestEnv, Worker) {
    let mut env = small_limit(properties);
    configure_on_poison(&mut env, on_poison);
    env.init();
    env.log_in_as_tailer();
    let worker = env.start_and_deliver(2);
    (env, worker)
}

/// Returns the output of `parked --json`.
fn listed(env: &TestEnv) -> Vec<Value> {
    let listed = env.run(&["parked", "--json"]);
    assert_eq!(listed.code, Some(0), "{}", listed.stderr);
    listed
        .stdout
        .lines()
        .map(|line| serde_json::from_str(line).unwrap())
        .collect()
}

fn keys(env: &TestEnv) -> Vec<String> {
    env.topic
        .read()
        .iter()
        .map(|message| message.key())
        .collect()
}

fn of_key(env: &TestEnv, key: &str) -> usize {
    keys(env).iter().filter(|found| *found == key).count()
}

fn parks_and_delivers(properties: &str) {
    let (mut env, mut worker) = start_worker("park_key", properties);
    env.insert(2, 1);
    let id = insert_large(&mut env);
    env.insert(2, 2);
    env.insert(1, 3);
    eventually("the other key continues", || {
        (of_key(&env, "1") == 5).then_some(())
    });
    eventually("the position passes them", || {
        (listed(&env).len() == 3).then_some(())
    });
    assert_eq!(listed(&env)[0]["event_id"], id);
    assert!(
        listed(&env)[0]["why"].as_str().unwrap().contains("100000"),
        "{:?}",
        listed(&env)
    );

    env.wait_confirmed(); // otherwise the next worker might repeat events of the other key
    worker.kill();
    let mut worker = env.start_streaming();
    env.insert(2, 1);
    env.insert(1, 1);
    eventually("the other key continues", || {
        (of_key(&env, "1") == 6).then_some(())
    });
    eventually("its key still waits", || {
        (listed(&env).len() == 4).then_some(())
    });
    assert_eq!(
        of_key(&env, "2"),
        1,
        "the earlier event of the key is published"
    );

    let in_vain = env.run(&["parked", "--retry"]);
    assert!(
        in_vain.code == Some(3) && in_vain.stdout.starts_with("4 parked\n"),
        "{in_vain:#?}"
    );
    env.topic.set("max.message.bytes", "1000000");
    // The broker may apply the new limit a moment after it was set.
    eventually("it is delivered", || {
        let tried = env.run(&["parked", "--retry", "2"]);
        (tried.stdout.contains("no events are parked")).then_some(())
    });
    env.insert(2, 2);
    env.wait_delivered();
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn a_parked_key_waits_and_is_delivered_in_order_once_it_can_be() {
    parks_and_delivers("");
}

#[apply(test)]
#[before_release]
fn an_event_that_only_the_broker_rejects_is_parked() {
    parks_and_delivers("\"compression.type\" = \"lz4\"");
}

/// The queue spans several batches, and a kill during the retry must not reorder it.
#[apply(test)]
#[before_release]
fn a_long_queue_behind_a_parked_event_is_delivered_in_order() {
    let (mut env, mut worker) = start_worker("park_key", "");
    insert_large(&mut env);
    for _ in 0..6 {
        env.insert(2, 500);
    }
    env.insert(1, 3);
    eventually("the other key continues", || {
        (of_key(&env, "1") == 5).then_some(())
    });
    eventually("they are parked", || {
        (listed(&env).len() == 3001).then_some(())
    });
    env.topic.set("max.message.bytes", "1000000");
    eventually("a part of them is delivered", || {
        env.run(&["parked", "--retry", "2", "--wait", "1"]);
        (of_key(&env, "2") > 0).then_some(())
    });
    worker.kill();
    let mut worker = env.start_streaming();
    env.insert(2, 10);
    eventually("the next worker finishes the retry", || {
        listed(&env).is_empty().then_some(())
    });
    env.wait_delivered();
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn giving_up_a_parked_event_releases_its_key() {
    let (mut env, mut worker) = start_worker("park_key", "");
    let id = insert_large(&mut env);
    env.insert(2, 3);
    eventually("they are parked", || {
        (listed(&env).len() == 4).then_some(())
    });
    env.assert_usage_error(
        &["parked", "--give-up", "nothing"],
        &["event nothing is not parked"],
    );
    env.assert_usage_error(
        &["parked", "--retry", "nothing"],
        &["no event with key nothing is parked"],
    );
    env.skipped_ids.insert(id.clone());
    env.log_in_as("postgres"); // this role may write to the audit table
    let given_up = env.run(&["parked", "--give-up", &id, "--reason", "a test"]);
    assert!(
        given_up.code == Some(0)
            && given_up.stdout
                == format!("no events are parked or dead-lettered\ndiscarded event {id}\n"),
        "{given_up:#?}"
    );
    let audit = "SELECT detail->>'event_id' FROM outbox_tailer.audit WHERE action = 'skip' AND detail->>'reason' = 'a test'";
    assert_eq!(env.value::<String>(audit), id);
    env.wait_delivered_except_skipped();
    assert_eq!(of_key(&env, "2"), 3);
    worker.stop();
}

fn becomes_a_dead_letter(properties: &str) {
    let (mut env, mut worker) = start_worker("dead_letter", properties);
    let id = insert_large(&mut env);
    env.skipped_ids.insert(id.clone());
    env.insert(2, 3);
    env.wait_delivered_except_skipped();
    env.wait_confirmed();
    let letters = Topic::at(&env.brokers, &format!("{}.dead", env.topic.name), 1).wait_for_count(1);
    let letter = &letters[0];
    assert_eq!((letter.id(), letter.key()), (id.clone(), "2".to_owned()));
    assert!(letter.value().contains("\"large\""));
    assert_eq!(letter.header("eventType").as_deref(), Some("OrderPaid"));
    assert_eq!(
        letter.header("dead_letter_table").as_deref(),
        Some("public.outbox_event")
    );
    assert_eq!(
        letter.header("dead_letter_topic").as_deref(),
        Some(&*env.topic.name)
    );
    assert!(
        letter
            .header("dead_letter_reason")
            .unwrap()
            .contains("100000"),
        "{letter:?}"
    );
    let known = listed(&env);
    assert!(
        known.len() == 1 && known[0]["way"] == "dead_letter" && known[0]["event_id"] == id,
        "{known:?}"
    );
    worker.stop();
}

#[apply(test)]
fn a_dead_letter_has_the_event_and_the_reason_and_its_key_continues() {
    becomes_a_dead_letter("");
}

#[apply(test)]
fn an_event_that_only_the_broker_rejects_becomes_a_dead_letter() {
    becomes_a_dead_letter("\"compression.type\" = \"lz4\"");
}

/// Commits one transaction of 200 events, of which the broker rejects every 20th for its timestamp.
/// Checks that those become dead letters with their reason, and returns the number of duplicates.
fn duplicates_of_invalid_events(mut env: TestEnv) -> usize {
    env.sql("ALTER TABLE outbox_event ADD valid_from timestamptz DEFAULT now()");
    configure_on_poison(&mut env, "dead_letter");
    env.settings.outbox += "timestamp_column = 'valid_from'\n";
    env.write_config();
    env.init();
    let mut worker = env.start_and_deliver(1);
    let invalid: Vec<String> = env.value(
        "WITH inserted AS (
           INSERT INTO outbox_event (order_id, revision, event_type, payload, valid_from)
           SELECT 100 + n % 30, n, 'Price', '{}', now() + (n % 20 = 0)::int * interval '1 year'
           FROM generate_series(1, 200) n RETURNING event_id, revision)
         SELECT array_agg(event_id::text ORDER BY revision) FROM inserted WHERE revision % 20 = 0",
    );
    env.skipped_ids.extend(invalid.clone());
    env.wait_confirmed();
    let entries = listed(&env);
    let ids = Vec::from_iter(entries.iter().map(|it| it["event_id"].as_str().unwrap()));
    assert_eq!(ids, invalid);
    for entry in &entries {
        let why = entry["why"].as_str().unwrap();
        assert!(why.contains("too far in the future"), "{entry}");
    }
    worker.stop();
    env.wait_delivered_except_skipped().1.duplicates
}

#[apply(test)]
#[before_release]
fn many_invalid_events_in_a_transaction_duplicate_a_valid_one_at_most_once() {
    let duplicates = duplicates_of_invalid_events(TestEnv::new());
    assert!(duplicates <= 190, "{duplicates} duplicates");
}

#[apply(test)]
#[before_release]
fn one_invalid_event_among_current_ones_duplicates_only_those_in_flight() {
    one_event_from_tomorrow_among_those_aged(0);
}

#[apply(test)]
#[before_release]
fn one_invalid_event_among_older_ones_is_not_blamed_on_their_age() {
    one_event_from_tomorrow_among_those_aged(60);
}

fn one_event_from_tomorrow_among_those_aged(seconds: u32) {
    let mut env = TestEnv::new();
    env.sql("ALTER TABLE outbox_event ADD valid_from timestamptz DEFAULT now()");
    configure_on_poison(&mut env, "dead_letter");
    env.settings.outbox += "timestamp_column = 'valid_from'\n";
    env.configure(set().worker("window_events = 50"));
    env.init();
    let mut worker = env.start_and_deliver(1);
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, valid_from)
         SELECT 100, n, 'Price', '{{}}', now() - interval '{seconds} s' + (n = 975)::int * interval '1 day'
         FROM generate_series(1, 1000) n",
    ));
    let invalid = env.value("SELECT event_id::text FROM outbox_event WHERE revision = 975");
    env.skipped_ids.extend([invalid]);
    env.wait_confirmed();
    assert!(worker.logged("check the clocks").is_empty());
    assert!(worker.logged("too old").is_empty());
    worker.stop();
    let duplicates = env.wait_delivered_except_skipped().1.duplicates;
    assert!(duplicates <= 150, "{duplicates} duplicates");
}

#[apply(test)]
#[before_release]
fn many_invalid_events_keep_their_reasons_with_exactly_once() {
    let mut env = TestEnv::new();
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    assert_eq!(duplicates_of_invalid_events(env), 0);
}

#[apply(test)]
fn a_dead_letter_that_is_too_large_itself_says_where_its_value_is() {
    let mut env = small_limit("\"compression.type\" = \"lz4\"");
    let letters = format!("{}.dead", env.topic.name);
    let letters = Topic::create(
        &env.brokers,
        &letters,
        1,
        &[("max.message.bytes", "100000")],
    );
    configure_on_poison(&mut env, "dead_letter");
    env.init();
    let mut worker = env.start_and_deliver(2);
    let id = insert_large(&mut env);
    env.skipped_ids.insert(id.clone());
    env.insert(2, 3);
    env.wait_delivered_except_skipped();
    let letter = letters.wait_for_count(1).remove(0);
    assert!(letter.id() == id && letter.value.is_none(), "{letter:?}");
    assert_eq!(
        letter.header("dead_letter_kept_in").as_deref(),
        Some("outbox_tailer.set_aside")
    );
    eventually("it is kept", || {
        listed(&env)
            .iter()
            .any(|event| event["kept"] == true)
            .then_some(())
    });
    env.log_in_as("postgres");
    let given_up = env.run(&["parked", "--give-up", &id]);
    assert!(
        given_up.code == Some(0)
            && given_up.stdout
                == format!("no events are parked or dead-lettered\ndiscarded event {id}\n"),
        "{given_up:#?}"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn exceeding_the_quarantine_limit_halts_the_worker() {
    let (mut env, mut worker) = start_worker("park_key", "");
    worker.stop();
    env.configure(set().worker("set_aside_max_events = 1"));
    let mut worker = env.start_streaming();
    insert_large(&mut env);
    env.insert(2, 1);
    let message = worker.wait_for_refusal("poison");
    let limit = "worker.set_aside_max_events is 1,";
    assert!(
        message.contains("with the same key is parked") && message.contains(limit),
        "{message}"
    );
    env.topic.set("max.message.bytes", "1000000");
    eventually("the quarantine has space again", || {
        (env.run(&["parked", "--retry"]).code == Some(0)).then_some(())
    });
    env.wait_delivered();
    worker.stop();
}

/// Parks two events of key 2 and stops the worker.
fn with_parked() -> TestEnv {
    let (mut env, mut worker) = start_worker("park_key", "");
    insert_large(&mut env);
    env.insert(2, 1);
    eventually("they are parked", || {
        (listed(&env).len() == 2).then_some(())
    });
    worker.stop();
    env.wait_slot_released();
    env.log_in_as("postgres");
    env
}

#[apply(test)]
fn recover_keeps_parked_events_and_parks_later_events_of_their_keys() {
    let mut env = with_parked();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    env.insert(1, 2);
    env.insert(2, 2);
    let said = env.run_ok(&["recover", "--wait", "100"]);
    assert!(said.stdout.contains("published 2 events"), "{said:#?}");
    assert!(said.stdout.contains("parked 2 events behind"), "{said:#?}");
    assert_eq!((listed(&env).len(), of_key(&env, "2")), (4, 0));

    env.topic.set("max.message.bytes", "1000000");
    let mut worker = env.start_streaming();
    eventually("they are delivered", || {
        env.run(&["parked", "--retry"])
            .stdout
            .contains("no events are parked")
            .then_some(())
    });
    env.insert(2, 1);
    let rows = "SELECT event_id::text FROM outbox_event ORDER BY order_id, revision";
    let rows: Vec<String> = env.texts(rows);
    let messages = env.topic.wait_for(&rows);
    let of_key = messages
        .iter()
        .filter(|message| message.key() == "2")
        .map(|message| message.id());
    assert_eq!(
        of_key.collect::<Vec<_>>(),
        rows[rows.len() - 5..],
        "in their order"
    );
    worker.stop();
}

#[apply(test)]
fn recover_parks_a_new_event_that_cannot_be_published() {
    let (mut env, mut worker) = start_worker("park_key", "");
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    worker.stop();
    env.wait_slot_released();
    env.log_in_as("postgres");
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let id = insert_large(&mut env);
    env.insert(1, 2);
    env.insert(2, 2);
    let message = env.run_ok(&["recover", "--wait", "100"]);
    assert!(
        message.stdout.contains("published 2 events"),
        "{message:#?}"
    );
    assert!(
        message
            .stdout
            .contains("parked 1 event that cannot be published"),
        "{message:#?}"
    );
    assert!(
        message.stdout.contains("parked 2 events behind"),
        "{message:#?}"
    );
    let waiting = listed(&env);
    assert!(
        waiting.len() == 3 && waiting[0]["event_id"] == id,
        "{waiting:?}"
    );
    assert!(
        waiting[0]["why"].as_str().unwrap().contains("100000"),
        "{waiting:?}"
    );
    env.topic.set("max.message.bytes", "1000000");
    let mut worker = env.start_streaming();
    eventually("they are delivered", || {
        env.run(&["parked", "--retry"])
            .stdout
            .contains("no events are parked")
            .then_some(())
    });
    assert_eq!(of_key(&env, "2"), 3);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn drop_check_and_status_report_parked_events() {
    let mut env = with_parked();
    let reported = env.run(&["drop"]);
    assert!(
        reported.code == Some(3) && reported.stderr.contains("2 events are parked"),
        "{reported:#?}"
    );
    let checked = env.run(&["check"]);
    assert!(
        checked.stdout.contains("2 events are parked"),
        "{checked:#?}"
    );
    eventually("status reports the parked events", || {
        let screen = env.run(&["status"]).stdout;
        screen.contains("2 events are parked").then_some(())
    });
    let peeked = env.run(&["peek"]);
    assert_eq!(peeked.code, Some(0), "{peeked:#?}");
    let given_up = env.run(&["drop", "--give-up-undelivered", &env.slot]);
    assert_eq!(given_up.code, Some(0), "{given_up:#?}");
    assert_eq!(
        env.value::<i64>("SELECT count(*) FROM outbox_tailer.set_aside"),
        0
    );
    let all = env.committed().events;
    env.skipped_ids.extend(
        all.into_iter()
            .filter(|event| event.key == "2")
            .map(|event| event.id),
    );
}
