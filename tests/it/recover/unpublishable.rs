//! `recover` treats an event that cannot be published as the worker does.

use std::collections::HashSet;
use std::time::Duration;

use serde_json::Value;

use super::{drop_slot, recovers, stored};
use crate::refusals::small_limit;
use crate::quarantine::configure_on_poison;
use crate::support::test_env::{TestEnv, EVENTS, POSITIONS};
use crate::support::kafka_proxy::{Action, KafkaProxy};
use crate::support::oracle::{self, Topic};

const LZ4: &str = "'compression.type' = 'lz4'";
const EXACTLY_ONCE: &str = "delivery = 'exactly_once'";
const MESSAGE_TOO_LARGE: i16 = 10;
const INVALID_RECORD: i16 = 87;

/// Returns an outbox without a slot, and the ids of its oversized events: two of key 2 and one of key 4. Keys 1 to 5 have two
/// small events before those, and two after them.
fn environment(on_poison: &str, properties: &str, kafka: &str) -> (TestEnv, Vec<String>) {
    let mut bed = small_limit(properties);
    kafka.clone_into(&mut bed.settings.kafka);
    configure_on_poison(&mut bed, on_poison);
    bed.exempt(EVENTS, "some are never published");
    bed.exempt(POSITIONS, "recover creates a slot, and then writes the position");
    bed.init();
    drop_slot(&mut bed);
    (1..=5).for_each(|key| bed.insert(key, 2));
    let large = [(2, 3), (2, 4), (4, 3)].map(|(key, revision)| {
        bed.value(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             SELECT {key}, {revision}, 'OrderPaid', to_jsonb(string_agg(md5(random()::text), ''))
             FROM generate_series(1, 6250) RETURNING event_id::text"
        ))
    });
    (1..=5).for_each(|key| bed.insert(key, 2));
    (bed, large.into())
}

fn report(bed: &TestEnv) -> [u64; 4] {
    let ended = recovers(bed, &["--json"]);
    let report: Value = serde_json::from_str(ended.stdout.lines().last().unwrap()).unwrap();
    ["published", "unpublishable", "parked", "dead_letters"].map(|key| report[key].as_u64().unwrap_or(0))
}

/// Checks that the topic has every row in order, except for the absent ones. Returns the number of duplicates.
fn check_topic(bed: &mut TestEnv, absent: &[String]) -> usize {
    let mut committed = stored(bed);
    committed.events.retain(|event| !absent.contains(&event.id));
    oracle::check(&committed, &bed.topic.wait_for(committed.ids())).duplicates
}

fn quarantined_ids(bed: &mut TestEnv) -> Vec<String> {
    bed.value("SELECT ARRAY(SELECT event_id FROM outbox_tailer.set_aside ORDER BY id)")
}

fn check_dead_letters(properties: &str, kafka: &str) {
    let (mut bed, large) = environment("dead_letter", properties, kafka);
    assert_eq!(report(&bed), [20, 0, 0, 3]);
    let duplicates = check_topic(&mut bed, &large);
    assert!(duplicates == 0 || kafka != EXACTLY_ONCE);
    let letters = Topic::at(&bed.brokers, &format!("{}.dead", bed.topic.name), 1).wait_for_count(3);
    assert_eq!(letters.iter().map(oracle::Message::id).collect::<Vec<_>>(), large);
    assert_eq!(quarantined_ids(&mut bed), large);
    drop_slot(&mut bed);
    assert_eq!(report(&bed), [0; 4]);
}

#[apply(test)]
fn oversized_events_become_dead_letters() {
    check_dead_letters("", "");
}

#[apply(test)]
#[before_release]
fn events_that_only_the_broker_rejects_become_dead_letters_exactly_once() {
    check_dead_letters(LZ4, EXACTLY_ONCE);
}

#[apply(test)]
fn events_that_only_the_broker_rejects_are_parked_with_their_keys() {
    let (mut bed, _) = environment("park_key", LZ4, "");
    assert_eq!(report(&bed), [16, 2, 5, 0]);
    let waiting: Vec<String> = bed.value(
        "SELECT ARRAY(SELECT event_id::text FROM outbox_event WHERE order_id IN (2, 4) AND revision > 2 ORDER BY order_id, revision)",
    );
    assert_eq!(quarantined_ids(&mut bed), waiting);
    check_topic(&mut bed, &waiting);
}

#[apply(test)]
fn backfill_does_not_apply_on_poison_and_names_the_event_that_the_broker_rejects() {
    let (mut bed, large) = environment("park_key", LZ4, EXACTLY_ONCE);
    report(&bed);
    bed.sql("DELETE FROM outbox_tailer.set_aside");
    let mut worker = bed.start_streaming();
    let ended = bed.run_retrying_timeouts(&["backfill", "--key", "4"]);
    worker.stop();
    assert!(ended.code == Some(3) && ended.stderr.contains(&large[2]), "{ended:#?}");
    // A Kafka transaction that `backfill` has left open would outlast this wait.
    drop_slot(&mut bed);
    let ended = bed.run_retrying_timeouts(&["recover", "--wait", "15"]);
    assert_eq!(ended.code, Some(0), "{ended:#?}");
}

#[apply(test)]
#[before_release]
fn the_limit_on_parked_events_holds() {
    let (mut bed, _) = environment("park_key", "", "");
    bed.settings.worker = "set_aside_max_events = 5".to_owned();
    bed.write_config();
    let ended = bed.run_retrying_timeouts(&["recover", "--wait", "100"]);
    assert!(ended.code == Some(3) && ended.stderr.contains("worker.set_aside_max_events is 5"), "{ended:#?}");
    assert!(quarantined_ids(&mut bed).is_empty());
}

#[apply(test)]
fn one_run_reports_all_unpublishable_events() {
    let (mut bed, large) = environment("stop", "", "");
    let ended = bed.run_retrying_timeouts(&["recover", "--wait", "100"]);
    assert!(ended.code == Some(3) && ended.stderr.contains("3 events cannot be published"), "{ended:#?}");
    assert_eq!(bed.topic.count(), 6, "nothing follows the first of them");
    let skips: Vec<&str> = ended.stderr.rsplit_once(", add ").unwrap().1.split_whitespace().collect();
    assert_eq!(
        skips.iter().skip(1).step_by(2).map(|id| (*id).to_owned()).collect::<HashSet<_>>(),
        large.iter().cloned().collect()
    );
    recovers(&bed, &skips);
    assert_eq!(check_topic(&mut bed, &large), 0);
}

/// Recovers through a proxy that rejects every batch of more than `records` records as a whole.
fn check_rejected_batches(code: i16, records: i32, events: i64) {
    let mut bed = TestEnv::new();
    bed.exempt(POSITIONS, "recover creates a slot, and then writes the position");
    let proxy = KafkaProxy::start(&bed.brokers);
    bed.brokers = proxy.brokers();
    bed.write_config();
    bed.init();
    drop_slot(&mut bed);
    bed.insert(1, events);
    let topic = bed.topic.name.clone();
    proxy.set_rule(move |request| match request.batch_for(&topic) {
        Some(batch) if batch.records > records => Action::Reject(code),
        _ => Action::Forward,
    });
    proxy.set_round_trip(Duration::from_millis(10)); // lets batches grow
    let ended = recovers(&bed, &["--log", "info"]);
    assert!(ended.stderr.contains("resending with a new producer"), "{ended:#?}");
    check_topic(&mut bed, &[]);
}

#[apply(test)]
fn batches_shrink_to_a_limit_that_cannot_be_read() {
    check_rejected_batches(MESSAGE_TOO_LARGE, 50, 300);
}

#[apply(test)]
#[before_release]
fn an_invalid_batch_is_resent_one_by_one() {
    check_rejected_batches(INVALID_RECORD, 1, 30);
}
