//! Parked events and an exactly-once witness record, as the release f51eefd stored them.

use serde_json::Value;

use super::{file, id, pay, shop, stored, upgrade};
use crate::support::eventually;
use crate::support::settings::set;
use crate::support::test_env::TestEnv;

fn parking_shop() -> TestEnv {
    let mut env = shop("");
    let topic = &env.topic.name;
    env.configure(
        set()
            .outbox(format!(
                "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\non_poison = 'park_key'\n"
            ))
            .kafka("delivery = 'exactly_once'"),
    );
    env
}

fn parked_ids(env: &TestEnv) -> Vec<String> {
    let id = |line| {
        serde_json::from_str::<Value>(line).unwrap()["event_id"]
            .as_str()
            .unwrap()
            .to_owned()
    };
    env.run_ok(&["parked", "--json"])
        .stdout
        .lines()
        .map(id)
        .collect()
}

/// In the fixture, order 2 has two parked events, and all others are published.
#[apply(test)]
fn events_that_f51eefd_parked_are_listed_and_delivered_once() {
    let mut env = parking_shop();
    stored::restore(&mut env, &|name| file("f51eefd", name), |_| {});
    assert_eq!(
        env.value::<i32>("SELECT max(version)::integer FROM outbox_tailer.schema_version"),
        3
    );
    let witness: Value = serde_json::from_str(&stored::record(&env)).unwrap();
    assert_eq!(witness["in_transaction"], true, "{witness}");
    assert_eq!(
        witness["published"]["event_id"],
        id(&mut env, 1, 2),
        "{witness}"
    );
    upgrade(&env);
    let mut parked = vec![id(&mut env, 2, 2), id(&mut env, 2, 3)];
    assert_eq!(parked_ids(&env), parked);

    parked.push(pay(&mut env, 2, 4, 10));
    let other = pay(&mut env, 1, 3, 10);
    let mut worker = env.start_streaming();
    env.topic.wait_for([&other]);
    eventually("the new event waits behind the old ones", || {
        (parked_ids(&env) == parked).then_some(())
    });
    env.topic.set("max.message.bytes", "1000000");
    // The broker may apply the new limit a moment after it was set.
    eventually("the retry succeeds", || {
        (env.run(&["parked", "--retry"]).code == Some(0)).then_some(())
    });
    env.topic.wait_for(&parked);
    worker.stop();

    let records = env.topic.read();
    for (key, ids) in [("1", vec![other]), ("2", parked)] {
        let of_key = records.iter().filter(|record| record.key() == key);
        assert_eq!(of_key.map(|record| record.id()).collect::<Vec<_>>(), ids);
    }
    for record in records {
        let payload = format!(
            "SELECT payload::text FROM outbox_event WHERE event_id = '{}'",
            record.id()
        );
        assert_eq!(record.value(), env.value::<String>(&payload));
    }
    stored::remove_witness(&env);
}
