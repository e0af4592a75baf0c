//! Tests of topics that are discovered as rows arrive, and of blocked partitions.

use std::time::Duration;

use outbox_tailer::core::driver::{Driver, Outcome};
use outbox_tailer::core::outbox_config::{Header, NullKey};
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::record::{Limits, TopicMetadata, partition};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::window::WindowLimits;
use outbox_tailer::core::{Outbox, Relay, Source, Sources, Wait};

use crate::wire;

const NOW: Duration = Duration::ZERO;

pub(crate) fn topic(name: &str, partitions: i32) -> TopicMetadata {
    let limits = Limits {
        topic: None,
        client: 1_000_000,
        compressed: false,
    };
    TopicMetadata {
        name: name.to_owned(),
        partitions,
        limits,
    }
}

pub(crate) fn relay(outbox: Outbox) -> Relay {
    let source = Source::new(outbox, 7);
    let mut relay = Relay::from_sources(Sources::new(vec![source], vec![]));
    for message in [
        wire::begin(10),
        wire::relation(7, "outbox", &["id", "kind", "key", "payload"]),
    ] {
        assert!(relay.read(&message, NOW).unwrap().is_none());
    }
    relay
}

fn outbox() -> Outbox {
    let mut outbox = Outbox::new(
        "public",
        "outbox",
        TopicPattern::parse("events.{kind}").unwrap(),
    );
    outbox.key = ColumnName::new("key");
    outbox
}

/// The topic, partition and key of a record.
type Destination = (String, i32, Option<Vec<u8>>);

fn destination(outcome: Outcome<'_>) -> Option<Destination> {
    let Outcome::Publish { record, .. } = outcome else {
        return None;
    };
    let key = record.has_key.then(|| record.key.to_vec());
    Some((record.topic.to_owned(), record.partition, key))
}

fn published(relay: &mut Relay, row: &[u8]) -> Option<Destination> {
    destination(relay.read(row, NOW).unwrap().unwrap())
}

#[test]
fn an_event_waits_until_its_topic_is_added_and_keeps_its_position() {
    let mut relay = relay(outbox());
    let row = wire::insert(7, &[Some("1"), Some("Order"), Some("k"), Some("{}")]);
    assert_eq!(published(&mut relay, &row), None);
    assert_eq!(
        relay.waiting_for(),
        Some(&Wait::Topic("events.Order".to_owned()))
    );
    assert!(
        matches!(relay.resume(NOW), Outcome::NeedsTopic(_)),
        "the topic has not been added"
    );
    relay.add_topic(topic("events.Order", 6));
    let key = b"k".to_vec();
    assert_eq!(
        destination(relay.resume(NOW)),
        Some(("events.Order".to_owned(), partition(&key, 6), Some(key)))
    );
    assert_eq!(relay.waiting_for(), None);
    assert_eq!(
        relay.driver.progress().in_flight(0).unwrap().place.ordinal,
        0,
        "the first attempt did not use an ordinal"
    );
    relay.add_topic(topic("events.Order", 12));
    assert_eq!(
        published(&mut relay, &row).unwrap().1,
        partition(b"k", 6),
        "keys keep their partitions"
    );
}

#[test]
fn a_blocked_partition_stops_only_its_own_events() {
    let mut relay = relay(outbox());
    relay.add_topic(topic("events.a", 1));
    relay.add_topic(topic("events.b", 1));
    let limits = WindowLimits {
        events: 10,
        bytes: 1000,
        alone_over_bytes: 1000,
        knows_topic_limits: true,
    };
    relay.driver = Driver::new(relay.driver.router, Some(limits));
    let row = |kind| wire::insert(7, &[Some("1"), Some(kind), Some("k"), None]);
    // The first record of a partition blocks it until it is acknowledged.
    assert_eq!(published(&mut relay, &row("a")).unwrap().0, "events.a");
    assert_eq!(published(&mut relay, &row("b")).unwrap().0, "events.b");
    assert_eq!(published(&mut relay, &row("a")), None);
    assert_eq!(
        relay.waiting_for(),
        Some(&Wait::Partition {
            topic: "events.a".to_owned(),
            partition: 0
        })
    );
    relay.acknowledge(0);
    assert_eq!(destination(relay.resume(NOW)).unwrap().0, "events.a");
}

#[test]
fn events_without_a_key_are_spread_only_if_configured() {
    let row = |id: &str| wire::insert(7, &[Some(id), Some("a"), None, None]);
    let mut refusing = relay(outbox());
    refusing.add_topic(topic("events.a", 6));
    assert!(matches!(
        refusing.read(&row("1"), NOW),
        Ok(Some(Outcome::Unpublishable(_)))
    ));
    let mut spreading = outbox();
    spreading.null_key = NullKey::Spread;
    let mut relay = relay(spreading);
    relay.add_topic(topic("events.a", 6));
    let mut partitions = std::collections::BTreeSet::new();
    for id in 0..50 {
        let (_, partition, key) = published(&mut relay, &row(&id.to_string())).unwrap();
        assert_eq!(key, None);
        partitions.insert(partition);
    }
    assert_eq!(partitions.len(), 6);
}

#[test]
fn the_partition_column_overrides_the_key_unless_it_is_null() {
    let mut outbox = outbox();
    outbox.partition = Some(ColumnName::new("payload"));
    let mut relay = relay(outbox);
    relay.add_topic(topic("events.a", 6));
    let row = |number: Option<&str>| wire::insert(7, &[Some("1"), Some("a"), Some("k"), number]);
    let other = (partition(b"k", 6) + 1) % 6;
    assert_eq!(
        published(&mut relay, &row(Some(&other.to_string())))
            .unwrap()
            .1,
        other
    );
    assert_eq!(
        published(&mut relay, &row(None)).unwrap().1,
        partition(b"k", 6)
    );
    assert!(matches!(
        relay.read(&row(Some("6")), NOW),
        Ok(Some(Outcome::Unpublishable(_)))
    ));
}

#[test]
fn a_null_or_invalid_topic_name_makes_the_event_unpublishable() {
    for kind in [None, Some("a b")] {
        let mut relay = relay(outbox());
        let row = wire::insert(7, &[Some("1"), kind, Some("k"), None]);
        let Ok(Some(Outcome::Unpublishable(poison))) = relay.read(&row, NOW) else {
            panic!("{kind:?}")
        };
        assert_eq!(
            (poison.event_id.as_str(), poison.table.as_str()),
            ("1", "public.outbox")
        );
    }
}

#[test]
fn null_headers_are_omitted_on_request_and_empty_ones_stay() {
    let names = |header: Header, value: Option<&str>| {
        let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("t"));
        outbox.key = ColumnName::new("key");
        outbox.omits_null_headers = true;
        outbox.headers = vec![header];
        let mut relay = relay(outbox);
        relay.add_topic(topic("t", 1));
        let row = wire::insert(7, &[Some("1"), value, Some("k"), None]);
        let Some(Outcome::Publish { record, .. }) = relay.read(&row, NOW).unwrap() else {
            panic!()
        };
        Vec::from_iter(record.headers.iter().map(|(name, _)| *name)).join(" ")
    };
    let column = || Header::Column("kind".to_owned(), ColumnName::new("kind"));
    assert_eq!(names(column(), None), "id");
    assert_eq!(names(column(), Some("")), "id kind");
    let spread = Header::Spread(ColumnName::new("kind"));
    assert_eq!(names(spread, Some(r#"{"a":null,"b":""}"#)), "id b");
}

#[test]
fn headers_keep_their_columns_beside_missing_and_spread_ones() {
    let column = |name: &str, column| Header::Column(name.to_owned(), ColumnName::new(column));
    let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("t"));
    outbox.key = ColumnName::new("key");
    outbox.leaves_out_missing = true;
    outbox.headers = vec![
        column("gone", "gone"),
        Header::Spread(ColumnName::new("payload")),
        Header::Constant("source".to_owned(), "shop".to_owned()),
        column("kind", "kind"),
    ];
    let mut relay = relay(outbox);
    relay.add_topic(topic("t", 1));
    let row = wire::insert(
        7,
        &[
            Some("1"),
            Some("Paid"),
            Some("k"),
            Some(r#"{"a":"x","b":null}"#),
        ],
    );
    let Some(Outcome::Publish { record, .. }) = relay.read(&row, NOW).unwrap() else {
        panic!()
    };
    let text =
        |value: Option<&[u8]>| value.map(|value| String::from_utf8_lossy(value).into_owned());
    let headers: Vec<_> = record
        .headers
        .iter()
        .map(|(name, value)| (*name, text(*value)))
        .collect();
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(
        headers,
        [
            ("id", some("1")),
            ("a", some("x")),
            ("b", None),
            ("source", some("shop")),
            ("kind", some("Paid"))
        ]
    );
}
