//! Tests of the driver with rows from a table scan, and of the relay's pending event.

use std::time::Duration;

use outbox_tailer::core::driver::{
    DeliveryError, DeliveryFault, Driver, Goal, NextStep, Objection, Outcome, Report,
};
use outbox_tailer::core::outbox_config::OnPoison;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::{Column, Relation};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::routing::{Router, RouterOptions};
use outbox_tailer::core::row::{Event, EventOrigin, RawRow};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::window::WindowLimits;
use outbox_tailer::core::{Outbox, Relay, Source, Sources};

use crate::wire;

const NOW: Duration = Duration::ZERO;
const COLUMNS: [&str; 3] = ["id", "key", "payload"];

fn topic(name: &str) -> TopicMetadata {
    TopicMetadata {
        name: name.into(),
        partitions: 1,
        limits: Limits {
            topic: Some(1000),
            client: 1000,
            compressed: false,
        },
    }
}

fn sources(pattern: &str, on_poison: OnPoison) -> Sources {
    let mut outbox = Outbox::new("public", "outbox", TopicPattern::parse(pattern).unwrap());
    outbox.key = ColumnName::new("key");
    outbox.on_poison = on_poison;
    Sources::new(vec![Source::new(outbox, 7)], vec![topic("t")])
}

/// Returns a driver whose window holds one event.
fn driver() -> Driver {
    let limits = WindowLimits {
        events: 1,
        bytes: 1000,
        alone_over_bytes: 1000,
        knows_topic_limits: true,
    };
    Driver::new(
        Router::new(sources("t", OnPoison::Stop), RouterOptions::default()),
        Some(limits),
    )
}

fn publish(driver: &mut Driver, number: u64) -> u64 {
    let columns = COLUMNS
        .map(|name| Column {
            name: name.into(),
            type_oid: 25,
        })
        .to_vec();
    let relation = Relation {
        oid: 7,
        schema: "public".into(),
        name: "outbox".into(),
        columns,
    };
    let format = driver.router.bind(relation).unwrap().unwrap();
    let values = [Some(&b"1"[..]), Some(b"k"), None];
    let event = Event::new(
        &format,
        RawRow::Values(&values),
        EventOrigin::stored(number, 0),
    )
    .unwrap();
    match driver.submit(&event, NOW) {
        Outcome::Publish { seq, .. } => seq,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_full_kafka_transaction_is_committed_unless_the_caller_wants_only_one() {
    for (goal, expected) in [(Goal::Room, 3), (Goal::RoomWithoutCommit, 1)] {
        let mut driver = driver();
        driver.window.use_transactions(Duration::from_secs(1));
        let mut unacknowledged = Vec::new();
        let mut commits = 0;
        for number in 1..=26 {
            loop {
                match driver.next_step(if number <= 25 { goal } else { Goal::Drained }, NOW) {
                    NextStep::Done => break,
                    NextStep::AwaitReport => driver
                        .report(Report::Acked(unacknowledged.pop().unwrap()))
                        .unwrap(),
                    NextStep::Commit => {
                        assert!(unacknowledged.is_empty());
                        commits += 1;
                        driver.window.committed();
                    }
                    NextStep::Failed => panic!("nothing has failed"),
                }
            }
            unacknowledged.extend((number <= 25).then(|| publish(&mut driver, number)));
        }
        assert_eq!(
            (commits, driver.progress().in_flight_events()),
            (expected, 0)
        );
    }
}

#[test]
fn every_goal_fails_after_a_failed_delivery() {
    let mut driver = driver();
    let seq = publish(&mut driver, 1);
    assert_eq!(driver.next_step(Goal::Room, NOW), NextStep::AwaitReport);
    driver
        .report(Report::Failed {
            seq,
            why: Box::new(DeliveryError::Other("lost".into())),
        })
        .unwrap_err();
    for goal in [Goal::Room, Goal::RoomWithoutCommit, Goal::Drained] {
        assert_eq!(driver.next_step(goal, NOW), NextStep::Failed);
    }
}

/// Returns a relay whose first event waits for topic `t.a`.
fn relay_with_pending_event(on_poison: OnPoison) -> Relay {
    let options = RouterOptions {
        apply_on_poison: true,
        ..RouterOptions::default()
    };
    let mut relay = Relay::with_options(sources("t.{key}", on_poison), options);
    for message in [wire::relation(7, "outbox", &COLUMNS), wire::begin(10)] {
        assert!(relay.read(&message, NOW).unwrap().is_none());
    }
    let insert = wire::insert(7, &[Some("1"), Some("a"), Some("payload")]);
    assert!(
        matches!(relay.read(&insert, NOW), Ok(Some(Outcome::NeedsTopic(topic))) if topic == "t.a")
    );
    relay
}

#[test]
fn a_pending_event_is_resumed_without_its_message_and_counted_once() {
    let mut relay = relay_with_pending_event(OnPoison::Stop);
    assert!(matches!(relay.resume(NOW), Outcome::NeedsTopic(_)));
    relay.driver.router.add_topic(topic("t.a"));
    assert!(
        matches!(relay.resume(NOW), Outcome::Publish { record, .. } if record.value == Some(b"payload"))
    );
    let next = wire::insert(7, &[Some("2"), Some("a"), None]);
    assert!(matches!(
        relay.read(&next, NOW),
        Ok(Some(Outcome::Publish { .. }))
    ));
    let ordinals: Vec<u64> = relay
        .driver
        .progress()
        .all_in_flight()
        .map(|event| event.place.ordinal)
        .collect();
    assert_eq!(ordinals, [0, 1]);
}

#[test]
fn a_rejected_topic_parks_its_event_and_a_rejected_dead_letter_topic_halts() {
    let mut relay = relay_with_pending_event(OnPoison::ParkKey);
    relay
        .driver
        .router
        .reject_topic("t.a".into(), "it collides".into());
    assert!(
        matches!(relay.resume(NOW), Outcome::Parked(event) if event.why.as_deref() == Some("it collides"))
    );

    let mut relay = relay_with_pending_event(OnPoison::DeadLetter("dead".into()));
    relay
        .driver
        .router
        .reject_topic("t.a".into(), "it collides".into());
    assert!(matches!(relay.resume(NOW), Outcome::NeedsTopic(topic) if topic == "dead"));
    relay
        .driver
        .router
        .reject_topic("dead".into(), "it collides, too".into());
    assert!(matches!(relay.resume(NOW), Outcome::Unpublishable(_)));
}

#[test]
#[should_panic(expected = "0/A#0 is still pending")]
fn the_stream_cannot_be_read_past_a_pending_event() {
    let _ = relay_with_pending_event(OnPoison::Stop).read(&wire::commit(10, 15), NOW);
}

#[test]
fn one_by_one_reaches_the_last_event_of_a_full_kafka_transaction() {
    let mut driver = driver();
    driver.window.send_one_by_one();
    driver.window.use_transactions(Duration::from_secs(1));
    let mut number = 1;
    let mut seq = publish(&mut driver, number);
    while !driver.window.is_commit_due(NOW) {
        driver.report(Report::Acked(seq)).unwrap();
        number += 1;
        seq = publish(&mut driver, number);
    }
    let why = Box::new(DeliveryError::Rejected {
        objection: Objection::Other,
        event_id: "1".into(),
        key: None,
        bytes: 1,
        reason: "invalid".into(),
    });
    let fault = driver.report(Report::Failed { seq, why });
    assert!(matches!(fault, Err(DeliveryFault::Event(_))), "{fault:?}");
}
