//! The benchmarked stages of the core, each run over the same thousand 330-byte events in
//! single-event transactions. A stage does its setup, and passes the harness a closure that runs
//! one round.

use std::hint::black_box;
use std::time::Duration;

use outbox_tailer::core::driver::{Outcome, Report};
use outbox_tailer::core::outbox_config::{Header, OnPoison};
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::{self, Message, Tuple};
use outbox_tailer::core::progress::{InFlight, Position, Progress};
use outbox_tailer::core::quarantine::Quarantine;
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::routing::{RouterOptions, RoutingDecision};
use outbox_tailer::core::row::{Event, EventOrigin, RawRow};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{EventPosition, Lsn, Outbox, Relay, Source, Sources};

#[path = "../../tests/core/wire.rs"]
#[allow(dead_code)] // the tests use the rest
mod wire;

/// The number of events in one round.
pub const EVENTS: u64 = 1_000;

pub type Measure<'a> = &'a mut dyn FnMut(&mut dyn FnMut());
pub type Stage = (&'static str, fn(Measure<'_>));

pub const STAGES: [Stage; 8] = [
    ("decode", decode),
    ("route", route),
    ("progress", progress),
    ("relay", relay),
    // These measure the overhead of `on_poison` when every event is publishable, and with one
    // parked key.
    ("stops", |measure| {
        relay_with_policy(measure, OnPoison::Stop, None)
    }),
    ("parks", |measure| {
        relay_with_policy(measure, OnPoison::ParkKey, None)
    }),
    ("letters", |measure| {
        relay_with_policy(measure, OnPoison::DeadLetter("dead".to_owned()), None)
    }),
    ("beside", |measure| {
        relay_with_policy(measure, OnPoison::ParkKey, Some("another"))
    }),
];

/// Decodes bytes into messages.
fn decode(measure: Measure<'_>) {
    let inserts = inserts();
    measure(&mut || {
        for bytes in &inserts {
            black_box(pgoutput::decode(black_box(bytes)).unwrap());
        }
    });
}

/// Builds the records of decoded rows.
fn route(measure: Measure<'_>) {
    let mut driver = Relay::from_sources(sources(OnPoison::Stop)).driver;
    let Message::Relation(relation) = pgoutput::decode(&relation()).unwrap() else {
        panic!("not a Relation message")
    };
    let format = driver.router.bind(relation).unwrap().unwrap();
    let inserts = inserts();
    let event = |tuple| Event::new(&format, RawRow::Tuple(tuple), EventOrigin::stored(1, 0));
    let events = Vec::from_iter(
        tuples(&inserts)
            .into_iter()
            .map(|tuple| event(tuple).unwrap()),
    );
    measure(&mut || {
        for event in &events {
            let decision = black_box(driver.preview(black_box(event)));
            assert!(matches!(decision, RoutingDecision::Publish(_)));
        }
    });
}

/// Derives the confirmable position from acknowledgements.
fn progress(measure: Measure<'_>) {
    let mut progress = Progress::new();
    let place = EventPosition {
        commit_lsn: Lsn::from(1),
        ordinal: 0,
    };
    let position = Position {
        lsn: Lsn::from(2),
        events_end: Lsn::from(2),
        commit_time_micros: Some(0),
    };
    let mut published = Vec::new();
    measure(&mut || {
        for _ in 0..EVENTS {
            published.push(progress.publish(InFlight {
                bytes: 330,
                place,
                table: 0,
                commit_time_micros: 0,
            }));
            progress.position(position);
        }
        published.drain(..).for_each(|seq| progress.acked(seq));
        black_box(progress.confirmable());
    });
}

/// Runs the whole path from bytes and acknowledgements to records and the confirmable position.
fn relay(measure: Measure<'_>) {
    relay_with_policy(measure, OnPoison::Stop, None);
}

fn relay_with_policy(measure: Measure<'_>, on_poison: OnPoison, parked: Option<&str>) {
    let options = RouterOptions {
        apply_on_poison: true,
        ..RouterOptions::default()
    };
    let mut relay = Relay::with_options(sources(on_poison), options);
    let mut asides = Quarantine::default();
    if let Some(key) = parked {
        asides.record_parked(wire::OUTBOX_OID, Some(key.into()), 1);
    }
    relay.set_quarantine(asides);
    measure_relay(measure, relay);
}

fn measure_relay(measure: Measure<'_>, mut relay: Relay) {
    let begin = wire::begin(1);
    let commit = wire::commit(1, 2);
    let inserts = inserts();
    assert!(relay.read(&relation(), Duration::ZERO).unwrap().is_none());
    let mut published = Vec::new();
    measure(&mut || {
        for insert in &inserts {
            let None = relay.read(black_box(&begin), Duration::ZERO).unwrap() else {
                panic!("only an insert has an outcome")
            };
            match black_box(relay.read(black_box(insert), Duration::ZERO).unwrap()) {
                Some(Outcome::Publish { seq, .. }) => published.push(seq),
                other => panic!("{other:?}"),
            }
            let None = relay.read(black_box(&commit), Duration::ZERO).unwrap() else {
                panic!("only an insert has an outcome")
            };
        }
        for seq in published.drain(..) {
            relay.driver.report(Report::Acked(seq)).unwrap();
        }
        black_box(relay.driver.progress().confirmable());
    });
}

fn sources(on_poison: OnPoison) -> Sources {
    let limits = Limits {
        topic: Some(1_048_588),
        client: 1_000_000,
        compressed: false,
    };
    let topic = TopicMetadata {
        name: "outbox.event.order".into(),
        partitions: 6,
        limits,
    };
    let header = |name: &str, column| Header::Column(name.to_owned(), ColumnName::new(column));
    let outbox = Outbox {
        id: ColumnName::new("event_id"),
        key: ColumnName::new("order_id"),
        headers: vec![
            header("eventType", "event_type"),
            header("revision", "revision"),
        ],
        on_poison,
        ..Outbox::new(
            "public",
            "outbox_event",
            TopicPattern::constant(&topic.name),
        )
    };
    Sources::new(vec![Source::new(outbox, wire::OUTBOX_OID)], vec![topic])
}

fn relation() -> Vec<u8> {
    let columns = ["event_id", "order_id", "revision", "event_type", "payload"];
    wire::relation(wire::OUTBOX_OID, "outbox_event", &columns)
}

fn inserts() -> Vec<Vec<u8>> {
    let insert = |n: u64| {
        let id = format!("00000000-0000-0000-0000-{n:012x}");
        let key = n % 100;
        let revision = n / 100 + 1;
        let payload = format!(r#"{{"note": "{}", "orderId": {key}}}"#, "x".repeat(180));
        let values: [&str; 5] = [
            &id,
            &key.to_string(),
            &revision.to_string(),
            "OrderPaid",
            &payload,
        ];
        wire::insert(wire::OUTBOX_OID, &values.map(Some))
    };
    (0..EVENTS).map(insert).collect()
}

fn tuples(inserts: &[Vec<u8>]) -> Vec<Tuple<'_>> {
    let tuple = |bytes| match pgoutput::decode(bytes).unwrap() {
        Message::Insert { new, .. } => new,
        other => panic!("{other:?}"),
    };
    inserts.iter().map(|bytes| tuple(bytes)).collect()
}
