//! Tests of unpublishable events that are parked or dead-lettered so that the stream can continue.

use std::time::Duration;

use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::outbox_config::OnPoison;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::quarantine::{Disposition, Limit, Quarantine, QuarantinedEvent};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::routing::RouterOptions;
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{Lsn, Outbox, Relay, RelayError, Source, Sources, Wait};

use crate::wire;

const NOW: Duration = Duration::ZERO;
const LIMIT: Limit = Limit::new(3, 100_000);

/// Returns a relay whose event topic accepts 200 bytes and whose dead-letter topic accepts 1000.
fn relay(on_poison: OnPoison, asides: Quarantine) -> Relay {
    let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("orders"));
    outbox.key = ColumnName::new("key");
    outbox.on_poison = on_poison;
    let source = Source::new(outbox, 7);
    let topic = |name: &str, topic| TopicMetadata {
        name: name.to_owned(),
        partitions: 1,
        limits: Limits {
            topic: Some(topic),
            client: 1_000_000,
            compressed: false,
        },
    };
    let topics = vec![topic("orders", 200), topic("dead", 1000)];
    let options = RouterOptions {
        apply_on_poison: true,
        ..RouterOptions::default()
    };
    let mut relay = Relay::with_options(Sources::new(vec![source], topics), options);
    relay.set_quarantine(asides);
    let relation = wire::relation(7, "outbox", &["id", "key", "payload"]);
    assert!(relay.read(&relation, NOW).unwrap().is_none());
    relay
}

/// The outcome of an event. A record is described by its topic and its header names.
#[derive(Debug, PartialEq, Eq)]
enum EventOutcome {
    Record(String, Vec<String>),
    Aside,
    Waits,
    Stopped(String),
}

fn event(relay: &mut Relay, id: &str, key: Option<&str>, payload: &str) -> EventOutcome {
    let row = wire::insert(7, &[Some(id), key, Some(payload)]);
    match relay.read(&row, NOW).unwrap().unwrap() {
        Outcome::Publish { record, .. } | Outcome::DeadLetter { record, .. } => {
            let names = record.headers.iter().map(|(name, _)| (*name).to_owned());
            EventOutcome::Record(record.topic.to_owned(), names.collect())
        }
        Outcome::Parked(_) => EventOutcome::Aside,
        Outcome::NeedsTopic(_) => EventOutcome::Waits,
        Outcome::Unpublishable(event) => {
            EventOutcome::Stopped(RelayError::Poison(event).to_string())
        }
        other => panic!("{other:?}"),
    }
}

/// Streams one transaction with these events, each given as id, key and payload.
fn transaction(
    relay: &mut Relay,
    at: u64,
    events: &[(&str, Option<&str>, &str)],
) -> Vec<EventOutcome> {
    relay.read(&wire::begin(at), NOW).unwrap();
    let outcomes = events
        .iter()
        .map(|(id, key, payload)| event(relay, id, *key, payload))
        .collect();
    relay.read(&wire::commit(at, at + 5), NOW).unwrap();
    outcomes
}

fn published() -> EventOutcome {
    EventOutcome::Record("orders".to_owned(), vec!["id".to_owned()])
}

fn ids(asides: &[std::sync::Arc<QuarantinedEvent>]) -> Vec<&str> {
    asides.iter().map(|aside| aside.event_id.as_str()).collect()
}

#[test]
fn later_events_of_a_parked_key_are_parked_and_other_keys_are_published() {
    let mut relay = relay(OnPoison::ParkKey, Quarantine::new(LIMIT));
    let large = "x".repeat(300);
    let first = transaction(
        &mut relay,
        10,
        &[
            ("1", Some("a"), "1"),
            ("2", Some("a"), &large),
            ("3", Some("b"), "1"),
        ],
    );
    assert_eq!(first, [published(), EventOutcome::Aside, published()]);
    let later = transaction(
        &mut relay,
        20,
        &[("4", Some("a"), "1"), ("5", Some("b"), "1")],
    );
    assert_eq!(later, [EventOutcome::Aside, published()]);
    let passed = relay.quarantine().events_before(Lsn::from(15));
    assert_eq!(
        ids(&passed),
        ["2"],
        "only event 2 is committed with the first position"
    );
    assert!(
        passed[0]
            .why
            .as_ref()
            .unwrap()
            .contains("max.message.bytes is 200"),
        "{passed:?}"
    );
    assert_eq!(
        ids(&relay.quarantine().events_before(Lsn::from(25))),
        ["2", "4"]
    );
    relay.persisted(Lsn::from(15));
    let left = relay.quarantine().events_before(Lsn::from(25));
    assert_eq!((ids(&left), left[0].why.as_ref()), (vec!["4"], None));
}

#[test]
fn a_key_stays_parked_in_the_next_session_and_its_stored_copy_can_be_replayed() {
    let mut first = relay(OnPoison::ParkKey, Quarantine::new(LIMIT));
    transaction(&mut first, 10, &[("1", Some("a"), &"x".repeat(300))]);
    let kept = first.quarantine().events_before(Lsn::from(15));
    let mut asides = Quarantine::new(LIMIT);
    asides.record_parked(7, kept[0].key.clone(), kept[0].bytes);
    // The key stays parked even if `on_poison` no longer parks events.
    let mut next = relay(OnPoison::Stop, asides);
    assert_eq!(
        transaction(
            &mut next,
            20,
            &[("2", Some("a"), "1"), ("3", Some("b"), "1")]
        ),
        [EventOutcome::Aside, published()]
    );

    let mut retried = relay(OnPoison::Stop, Quarantine::new(LIMIT));
    let (relation, insert) = kept[0].messages.as_ref().unwrap();
    for message in [relation, &wire::begin(10)] {
        assert!(retried.read(message, NOW).unwrap().is_none());
    }
    let again = retried.read(insert, NOW);
    assert!(matches!(again, Ok(Some(Outcome::Unpublishable(event))) if event.event_id == "1"));
}

#[test]
fn an_event_without_a_key_is_parked_alone() {
    let mut relay = relay(OnPoison::ParkKey, Quarantine::new(LIMIT));
    let events = transaction(
        &mut relay,
        10,
        &[("1", None, "1"), ("2", None, "1"), ("3", Some("a"), "1")],
    );
    assert_eq!(
        events,
        [EventOutcome::Aside, EventOutcome::Aside, published()]
    );
    assert!(
        relay
            .quarantine()
            .events_before(Lsn::from(15))
            .iter()
            .all(|aside| aside.why.is_some())
    );
}

#[test]
fn a_dead_letter_identifies_its_event_and_does_not_block_its_key() {
    let mut relay = relay(
        OnPoison::DeadLetter("dead".to_owned()),
        Quarantine::new(LIMIT),
    );
    relay.read(&wire::begin(10), NOW).unwrap();
    let row = wire::insert(7, &[Some("1"), Some("a"), Some(&"x".repeat(300))]);
    let Some(Outcome::DeadLetter { seq, record, .. }) = relay.read(&row, NOW).unwrap() else {
        panic!("the event should be too large")
    };
    let text =
        |value: Option<&[u8]>| String::from_utf8_lossy(value.unwrap_or_default()).into_owned();
    let header = |name: &str| {
        text(
            record
                .headers
                .iter()
                .find(|(found, _)| *found == name)
                .unwrap()
                .1,
        )
    };
    assert_eq!(
        (record.topic, record.key, record.value.map(<[u8]>::len)),
        ("dead", &b"a"[..], Some(300))
    );
    assert_eq!(
        [header("id"), header("dead_letter_table")],
        ["1", "public.outbox"]
    );
    assert_eq!(
        [header("dead_letter_topic"), header("dead_letter_lsn")],
        ["orders", "0/A#0"]
    );
    assert!(header("dead_letter_reason").contains("max.message.bytes is 200"));
    assert_eq!(event(&mut relay, "2", Some("a"), "1"), published());
    relay.read(&wire::commit(10, 15), NOW).unwrap();
    assert_eq!(
        relay.confirmable(),
        None,
        "a dead letter must be acknowledged before the position passes it"
    );
    relay.acknowledge(seq);
    relay.acknowledge(seq + 1);
    assert_eq!(relay.confirmable().unwrap().lsn, Lsn::from(15));
    let kept = relay.quarantine().events_before(Lsn::from(15));
    assert!(
        kept[0].way == Disposition::DeadLetter && kept[0].messages.is_none(),
        "{kept:?}"
    );
}

#[test]
fn an_oversized_dead_letter_names_the_table_that_holds_its_payload() {
    let mut relay = relay(
        OnPoison::DeadLetter("dead".to_owned()),
        Quarantine::new(LIMIT),
    );
    let events = transaction(&mut relay, 10, &[("1", Some("a"), &"x".repeat(2000))]);
    let EventOutcome::Record(topic, headers) = &events[0] else {
        panic!("{events:?}")
    };
    assert!(
        topic == "dead" && headers.contains(&"dead_letter_kept_in".to_owned()),
        "{headers:?}"
    );
    assert!(
        relay.quarantine().events_before(Lsn::from(15))[0]
            .messages
            .is_some()
    );
}

#[test]
fn reaching_the_quarantine_limit_halts_the_stream() {
    for on_poison in [OnPoison::ParkKey, OnPoison::DeadLetter("dead".to_owned())] {
        let mut relay = relay(on_poison, Quarantine::new(Limit::new(1, LIMIT.bytes)));
        let large = "x".repeat(300);
        relay.read(&wire::begin(10), NOW).unwrap();
        assert!(!matches!(
            event(&mut relay, "1", Some("a"), &large),
            EventOutcome::Stopped(_)
        ));
        let EventOutcome::Stopped(why) = event(&mut relay, "2", Some("b"), &large) else {
            panic!("the limit should be reached")
        };
        assert!(
            why.contains("event 2 of public.outbox") && why.contains("set_aside_max_events is 1,"),
            "{why}"
        );
    }
}

#[test]
fn a_dead_letter_waits_for_its_topic_like_any_event() {
    let mut relay = relay(
        OnPoison::DeadLetter("later".to_owned()),
        Quarantine::new(LIMIT),
    );
    relay.read(&wire::begin(10), NOW).unwrap();
    assert_eq!(event(&mut relay, "1", None, "1"), EventOutcome::Waits);
    assert_eq!(relay.waiting_for(), Some(&Wait::Topic("later".to_owned())));
    assert!(
        relay.quarantine().events_before(Lsn::from(15)).is_empty(),
        "the event is not quarantined yet"
    );
}

#[test]
fn a_rejected_event_is_quarantined_only_at_its_own_position() {
    let place = outbox_tailer::core::EventPosition {
        commit_lsn: Lsn::from(20),
        ordinal: 1,
    };
    let mut asides = Quarantine::new(LIMIT);
    asides.record_rejection(
        place,
        "2".to_owned(),
        "the broker rejected the record".to_owned(),
    );
    let mut relay = relay(OnPoison::ParkKey, asides);
    let before = transaction(
        &mut relay,
        10,
        &[("9", Some("a"), "1"), ("2", Some("a"), "1")],
    );
    assert_eq!(before, [published(), published()]);
    let there = transaction(
        &mut relay,
        20,
        &[
            ("1", Some("a"), "1"),
            ("2", Some("a"), "1"),
            ("3", Some("a"), "1"),
        ],
    );
    assert_eq!(
        there,
        [published(), EventOutcome::Aside, EventOutcome::Aside]
    );
}
