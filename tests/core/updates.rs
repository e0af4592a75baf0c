//! Which updates are applied to held rows, and what the relay makes of those rows.

use std::time::Duration;

use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::hazards::Hazard;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::{self, Message, Value};
use outbox_tailer::core::published::ReplayFilter;
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::updates::{Held, HeldRows};
use outbox_tailer::core::{Outbox, Relay, Source, Sources};

use crate::wire::{self, OTHER_OID, OUTBOX_OID, UNCHANGED};

const COLUMNS: [&str; 3] = ["id", "key", "payload"];
const LIMIT: usize = 16 << 20;

fn relation() -> Vec<u8> {
    wire::with_key(wire::relation(OUTBOX_OID, "outbox", &COLUMNS))
}

fn insert(id: &str, payload: &str) -> Vec<u8> {
    wire::insert(OUTBOX_OID, &[Some(id), Some("k"), Some(payload)])
}

fn update(id: &str, payload: &str) -> Vec<u8> {
    wire::update(OUTBOX_OID, None, &[Some(id), Some("k"), Some(payload)])
}

fn change_id(old: &str, new: &str) -> Vec<u8> {
    let row = [Some(new), Some("k"), Some(UNCHANGED)];
    wire::update(OUTBOX_OID, Some(&[Some(old), None, None]), &row)
}

fn transaction(changes: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let head = [wire::begin(50), relation()];
    [&head, changes, &[wire::commit(50, 60)]].concat()
}

/// Returns the rows that a reader sees as "id=payload", and the number of late updates.
fn read(mut held: HeldRows, messages: &[Vec<u8>]) -> (Vec<String>, u64) {
    let row = |bytes: &[u8]| {
        let Message::Insert { new, .. } = pgoutput::decode(bytes).unwrap() else {
            return None;
        };
        let text = |at| match new.values().nth(at).unwrap() {
            Value::Text(text) => String::from_utf8(text.into()).unwrap(),
            Value::Null => "NULL".to_owned(),
        };
        Some(format!("{}={}", text(0), text(2)))
    };
    let passed = held.pass(messages.iter().map(Vec::as_slice));
    let rows = passed.filter_map(|bytes| row(&bytes)).collect();
    (rows, held.hazards.count(Hazard::LateUpdate))
}

fn holder(limit: usize) -> HeldRows {
    HeldRows::new([OUTBOX_OID], limit, usize::MAX)
}

#[track_caller]
fn check(changes: &[Vec<u8>], expected: &[&str], late: u64) {
    let (rows, counted) = read(holder(LIMIT), &transaction(changes));
    assert_eq!(rows, expected);
    assert_eq!(counted, late);
}

#[test]
fn a_row_keeps_its_place_and_gets_its_last_values() {
    let other = wire::insert(OTHER_OID, &[Some("o"), None, None]);
    let null = wire::update(OUTBOX_OID, None, &[Some("2"), Some("k"), None]);
    let changes = [
        insert("1", "a"),
        other,
        update("1", "b"),
        insert("2", "c"),
        relation(),
        update("1", "d"),
        update("1", UNCHANGED),
        null,
    ];
    check(&changes, &["1=d", "o=NULL", "2=NULL"], 0);
}

#[test]
fn an_update_follows_a_changed_key() {
    let changes = [
        insert("1", "a"),
        insert("2", "b"),
        change_id("1", "3"),
        change_id("2", "1"),
        update("3", "c"),
        update("2", "of another row"),
    ];
    check(&changes, &["3=c", "1=b"], 0);
}

#[test]
fn an_update_of_another_row_is_not_applied() {
    check(&[insert("1", "a"), update("2", "b")], &["1=a"], 0);
    // The transaction has deleted the first row with that key.
    let replaced = [insert("1", "a"), insert("1", "b"), update("1", "c")];
    check(&replaced, &["1=a", "1=c"], 0);
    let taken = [insert("1", "a"), change_id("7", "1"), update("1", "b")];
    check(&taken, &["1=a"], 0);

    let later = transaction(&[insert("2", "b"), update("1", "c")]);
    let both = [transaction(&[insert("1", "x"), update("1", "a")]), later].concat();
    assert_eq!(
        read(holder(LIMIT), &both),
        (vec!["1=a".into(), "2=b".into()], 0)
    );
}

#[test]
fn only_a_unique_key_proves_which_row_is_updated() {
    let mut full = relation();
    let identity = full.windows(8).position(|it| it == b"outbox\0d").unwrap() + 7;
    full[identity] = b'f';
    for relation in [full, wire::relation(OUTBOX_OID, "outbox", &COLUMNS)] {
        check(&[relation, insert("1", "a"), update("1", "b")], &["1=a"], 0);
    }
}

#[test]
fn a_partition_with_another_identity_proves_nothing() {
    for (identity, expected) in [(b'd', "1=b"), (b'i', "1=a")] {
        let mut partition = wire::with_key(wire::relation(300, "part", &COLUMNS));
        let at = partition
            .windows(6)
            .position(|it| it == b"part\0d")
            .unwrap();
        partition[at + 5] = identity;
        check(
            &[partition, insert("1", "a"), update("1", "b")],
            &[expected],
            0,
        );
    }
}

#[test]
fn an_update_after_an_alter_table_is_late_for_the_earlier_rows() {
    let swapped = wire::with_key(wire::relation(
        OUTBOX_OID,
        "outbox",
        &["id", "payload", "key"],
    ));
    let changes = [
        insert("1", "a"),
        swapped,
        insert("2", "b"),
        update("1", "c"),
        update("2", "d"),
    ];
    check(&changes, &["1=a", "2=d"], 1);
}

#[test]
fn ten_thousand_events_of_a_kilobyte_fit_the_default_limit() {
    let ids = || (0..10_000).map(|id| format!("{id:036}"));
    let (before, after) = ("a".repeat(1024), "b".repeat(1024));
    let inserts = ids().map(|id| insert(&id, &before));
    let changes = Vec::from_iter(inserts.chain(ids().map(|id| update(&id, &after))));
    let expected = ids().map(|id| format!("{id}={after}")).collect();
    assert!(read(holder(LIMIT), &transaction(&changes)) == (expected, 0));
}

#[test]
fn beyond_the_limit_the_oldest_rows_pass_and_their_updates_are_counted() {
    let mut changes = vec![insert("0", "a"), update("0", "b")];
    changes.extend((1..100).map(|id| insert(&id.to_string(), "a")));
    changes.extend([update("0", "c"), update("99", "c")]);
    let next = transaction(&[insert("100", "a"), update("0", "of a poller")]);
    let (rows, late) = read(holder(2000), &[transaction(&changes), next].concat());
    assert_eq!((rows.len(), late), (101, 1));
    assert_eq!([&rows[0], &rows[99]], ["0=b", "99=c"]);
}

#[test]
fn a_row_that_might_be_shortened_is_not_updated() {
    let large = "x".repeat(200);
    let changes = [
        insert("1", "a"),
        update("1", &large),
        update("1", "b"),
        insert("2", "a"),
        insert("3", &large),
        update("3", "b"),
    ];
    let held = HeldRows::new([OUTBOX_OID], LIMIT, 100);
    let expected = vec![format!("1={large}"), "2=a".into(), format!("3={large}")];
    assert_eq!(read(held, &transaction(&changes)), (expected, 2));
}

/// Returns a relay that has read the messages, and the ids of its records.
fn publish(
    mut held: HeldRows,
    filter: Option<ReplayFilter>,
    messages: &[Vec<u8>],
) -> (Relay, Vec<Vec<u8>>) {
    let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("t"));
    outbox.key = ColumnName::new("key");
    let limits = Limits {
        topic: None,
        client: 1000,
        compressed: false,
    };
    let topic = TopicMetadata {
        name: "t".into(),
        partitions: 1,
        limits,
    };
    let sources = Sources::new(vec![Source::new(outbox, OUTBOX_OID)], vec![topic]);
    let mut relay = Relay::from_sources(sources);
    relay.track_last_published(1, None);
    filter
        .into_iter()
        .for_each(|filter| relay.set_replay_filter(filter));
    let mut ids = Vec::new();
    let mut read = |bytes: &[u8], inserted| {
        relay.inserted = inserted;
        if let Some(Outcome::Publish { record, .. }) = relay.read(bytes, Duration::ZERO).unwrap() {
            ids.push(record.headers[0].1.unwrap().to_vec());
        }
    };
    for message in messages {
        if !held.hold(0.into(), message) {
            read(message, None);
        }
        while let Some(Held::Message {
            bytes, inserted, ..
        }) = held.release()
        {
            read(&bytes, inserted);
        }
    }
    (relay, ids)
}

#[test]
fn the_witness_record_has_the_inserted_id_whether_or_not_updates_are_applied() {
    let messages = transaction(&[insert("1", "a"), change_id("1", "2"), change_id("2", "3")]);
    let (relay, ids) = publish(holder(LIMIT), None, &messages);
    let published = relay.last_published().unwrap();
    assert_eq!((ids, &*published.event_id), (vec![b"3".to_vec()], "1"));
    for held in [holder(LIMIT), HeldRows::default()] {
        let filter = ReplayFilter {
            published: published.clone(),
            left: None,
            is_met: false,
        };
        assert!(publish(held, Some(filter), &messages).1.is_empty());
    }
}
