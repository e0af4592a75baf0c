//! Parked events and an exactly-once witness record, as the release f51eefd stored them.

use std::path::PathBuf;

use serde_json::Value;

use super::{TOO_LARGE, id, pay, shop, stored, surface};
use crate::support::test_env::{TestEnv, OUTBOX};
use crate::support::eventually;
use crate::support::servers::ROOT;

fn file(name: &str) -> PathBuf {
    PathBuf::from(ROOT).join("tests/compat/f51eefd").join(name)
}

fn older_release_records() -> Option<String> {
    surface::is_recording().then(|| "the release that is recorded cannot park events".to_owned())
}

fn parking_shop(tables: &str) -> TestEnv {
    let mut bed = shop(tables);
    let topic = &bed.topic.name;
    bed.settings.outbox =
        format!("[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\non_poison = 'park_key'\n");
    bed.settings.kafka = "delivery = 'exactly_once'".to_owned();
    bed.write_config();
    bed
}

fn parked_ids(bed: &TestEnv) -> Vec<String> {
    let id = |line| serde_json::from_str::<Value>(line).unwrap()["event_id"].as_str().unwrap().to_owned();
    bed.run_ok(&["parked", "--json"]).stdout.lines().map(id).collect()
}

/// Writes the fixture: order 2 has two parked events, and all others are published.
fn record() {
    let mut bed = parking_shop(OUTBOX);
    bed.run_ok(&["init", "--wait", "100"]);
    let mut worker = bed.start_streaming();
    pay(&mut bed, 1, 1, 10);
    pay(&mut bed, 2, 1, 10);
    pay(&mut bed, 2, 2, TOO_LARGE);
    pay(&mut bed, 2, 3, 10);
    let last = pay(&mut bed, 1, 2, 10);
    bed.topic.wait_for([&last]);
    eventually("two events are parked", || (parked_ids(&bed).len() == 2).then_some(()));
    worker.stop();
    stored::save_database(&mut bed, file);
    stored::save_rows(&mut bed, file);
    stored::remove_witness(&bed);
}

#[apply(test)]
#[unless(older_release_records)]
fn events_that_f51eefd_parked_are_listed_and_delivered_once() {
    if std::env::var_os("OUTBOX_COMPAT_RECORD_PARKED").is_some() {
        record();
    }
    let mut bed = parking_shop("");
    stored::restore(&mut bed, file, |_| {});
    assert_eq!(bed.value::<i32>("SELECT max(version)::integer FROM outbox_tailer.schema_version"), 3);
    let witness: Value = serde_json::from_str(&stored::record(&bed)).unwrap();
    assert_eq!(witness["in_transaction"], true, "{witness}");
    assert_eq!(witness["published"]["event_id"], id(&mut bed, 1, 2), "{witness}");
    let mut parked = vec![id(&mut bed, 2, 2), id(&mut bed, 2, 3)];
    assert_eq!(parked_ids(&bed), parked);

    parked.push(pay(&mut bed, 2, 4, 10));
    let other = pay(&mut bed, 1, 3, 10);
    let mut worker = bed.start_streaming();
    bed.topic.wait_for([&other]);
    eventually("the new event waits behind the old ones", || (parked_ids(&bed) == parked).then_some(()));
    bed.topic.set("max.message.bytes", "1000000");
    // The broker may apply the new limit a moment after it was set.
    eventually("the retry succeeds", || (bed.run(&["parked", "--retry"]).code == Some(0)).then_some(()));
    bed.topic.wait_for(&parked);
    worker.stop();

    let records = bed.topic.read();
    for (key, ids) in [("1", vec![other]), ("2", parked)] {
        let of_key = records.iter().filter(|record| record.key() == key);
        assert_eq!(of_key.map(|record| record.id()).collect::<Vec<_>>(), ids);
    }
    for record in records {
        let payload = format!("SELECT payload::text FROM outbox_event WHERE event_id = '{}'", record.id());
        assert_eq!(record.value(), bed.value::<String>(&payload));
    }
    stored::remove_witness(&bed);
}
