//! Which updates are applied to waiting rows, and what the relay makes of those rows.

use std::time::Duration;

use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::flush::Flush;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::pgoutput::stream::Control;
use outbox_tailer::core::pgoutput::{self, Commit, Message, Value};
use outbox_tailer::core::published::ReplayFilter;
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::session_state::{Due, SessionState};
use outbox_tailer::core::streaming::{Replay, StreamMode, StreamedTransactions};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::updates::{
    Mismatch, Released, SpillError, SpillFile, UpdateError, WaitingOptions, WaitingRows,
};
use outbox_tailer::core::{Outbox, Relay, Source, Sources};

use crate::wire::{self, Encode as _, OTHER_OID, OUTBOX_OID, UNCHANGED};

const COLUMNS: [&str; 3] = ["id", "key", "payload"];
const LIMIT: usize = 16 << 20;

fn described(oid: u32, columns: &[&str]) -> Vec<u8> {
    wire::with_key(wire::relation(oid, "outbox", columns))
}

fn relation() -> Vec<u8> {
    described(OUTBOX_OID, &COLUMNS)
}

fn full(oid: u32) -> Vec<u8> {
    wire::with_full_identity(described(oid, &COLUMNS))
}

/// Encodes an Update under `REPLICA IDENTITY FULL`.
fn replace(id: &str, old: &str, new: &str) -> Vec<u8> {
    let row = |payload| [Some(id), Some("k"), Some(payload)];
    wire::update(OUTBOX_OID, Some(&row(old)), &row(new))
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

/// Returns the rows that a reader sees as "id=payload".
fn read(mut waiting: WaitingRows, messages: &[Vec<u8>]) -> Result<Vec<String>, UpdateError> {
    let mut rows = Vec::new();
    for bytes in waiting.pass(messages.iter().map(Vec::as_slice)) {
        if let Message::Insert { new, .. } = pgoutput::decode(&bytes?).unwrap() {
            let text = |at| match new.values().nth(at).unwrap() {
                Value::Text(text) => String::from_utf8(text.into()).unwrap(),
                Value::Null => "NULL".to_owned(),
            };
            rows.push(format!("{}={}", text(0), text(2)));
        }
    }
    Ok(rows)
}

fn holder(buffer_bytes: usize) -> WaitingRows {
    let options = WaitingOptions {
        buffer_bytes,
        ..WaitingOptions::default()
    };
    WaitingRows::new([OUTBOX_OID], options)
}

/// Checks a transaction that fits in memory, and the same one in the file.
#[track_caller]
fn check(changes: &[Vec<u8>], expected: &[&str]) {
    for limit in [LIMIT, 1] {
        assert_eq!(
            read(holder(limit), &transaction(changes)).unwrap(),
            expected
        );
    }
}

/// Checks that the stream ends for this reason before any row is released.
#[track_caller]
fn check_halt(mut waiting: WaitingRows, messages: &[Vec<u8>], why: Mismatch) {
    let mut passed = waiting.pass(messages.iter().map(Vec::as_slice));
    match passed.find(|it| it.as_ref().map_or(true, |bytes| bytes[0] == b'I')) {
        Some(Err(UpdateError::Unmatched(update))) => assert_eq!(update.why, why),
        other => panic!("{other:?}"),
    }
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
    check(&changes, &["1=d", "o=NULL", "2=NULL"]);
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
    check(&changes, &["3=c", "1=b"]);
}

#[test]
fn an_update_of_another_row_is_not_applied() {
    check(&[insert("1", "a"), update("2", "b")], &["1=a"]);
    // The transaction has deleted the first row with that key.
    let replaced = [insert("1", "a"), insert("1", "b"), update("1", "c")];
    check(&replaced, &["1=a", "1=c"]);
    let taken = [insert("1", "a"), change_id("7", "1"), update("1", "b")];
    check(&taken, &["1=a"]);

    let later = transaction(&[insert("2", "b"), update("1", "c")]);
    let both = [transaction(&[insert("1", "x"), update("1", "a")]), later].concat();
    assert_eq!(read(holder(LIMIT), &both).unwrap(), ["1=a", "2=b"]);
}

#[test]
fn with_a_full_identity_the_whole_old_row_finds_the_waiting_one() {
    let start = [full(OUTBOX_OID), insert("1", "a")];
    let updates = [
        replace("1", "a", UNCHANGED),
        replace("1", "a", "b"),
        replace("1", "of an older row", "c"),
        replace("1", "b", "d"),
    ];
    check(&[&start[..], &updates].concat(), &["1=d"]);
    let twins = [
        insert("1", "a"),
        insert("1", "a"),
        replace("1", "a", "b"),
        replace("1", "a", "b"),
    ];
    check(&[&start[..], &twins].concat(), &["1=a", "1=b", "1=b"]);

    let equal = [replace("1", "older", "a"), replace("1", "a", "b")];
    let messages = transaction(&[&start[..], &equal].concat());
    check_halt(holder(LIMIT), &messages, Mismatch::EqualRows);
}

#[test]
fn an_update_without_a_key_ends_the_stream_only_after_an_insert() {
    let keyless = || wire::relation(OUTBOX_OID, "outbox", &COLUMNS);
    check(&[keyless(), update("1", "b"), insert("1", "a")], &["1=a"]);
    let messages = transaction(&[keyless(), insert("1", "a"), update("1", "b")]);
    check_halt(holder(LIMIT), &messages, Mismatch::NoKey);
}

#[test]
fn a_partition_must_send_the_key_of_its_table() {
    let other_key = || described(300, &["key", "id", "payload"]);
    let changes = |table, partition| [table, partition, insert("1", "a"), update("1", "b")];
    for partition in [described(300, &["id", "payload", "key"]), full(300)] {
        check(&changes(relation(), partition), &["1=b"]);
    }
    check(
        &changes(relation(), described(OTHER_OID, &["of another table"])),
        &["1=b"],
    );
    for (table, partition) in [
        (relation(), other_key()),
        (full(OUTBOX_OID), described(300, &COLUMNS)),
    ] {
        let messages = transaction(&changes(table, partition));
        check_halt(holder(LIMIT), &messages, Mismatch::Partition);
    }
    let earlier = transaction(&[other_key(), update("0", "of a poller")]);
    let messages = [earlier, transaction(&[insert("1", "a"), update("1", "b")])].concat();
    check_halt(holder(LIMIT), &messages, Mismatch::EarlierPartition);
}

#[test]
fn after_an_alter_table_an_update_must_not_be_of_an_earlier_row() {
    let swapped = || described(OUTBOX_OID, &["id", "payload", "key"]);
    let changes = [
        insert("1", "a"),
        swapped(),
        insert("2", "b"),
        update("2", "d"),
        update("7", "older"),
    ];
    check(&changes, &["1=a", "2=d"]);
    let rekeyed = described(OUTBOX_OID, &["key", "id", "payload"]);
    for (altered, id) in [(swapped(), "1"), (rekeyed, "7")] {
        let messages = transaction(&[insert("1", "a"), altered, update(id, "c")]);
        check_halt(holder(LIMIT), &messages, Mismatch::Altered);
    }
}

#[test]
fn a_transaction_of_any_size_gets_every_update() {
    for (seed, limit) in (0..).zip([1, 700, 20_000, LIMIT]) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut rows, mut changes) = (Vec::new(), Vec::new());
        for n in 0..6000 {
            let (id, payload) = (n.to_string(), "x".repeat(rng.usize(..300)));
            // Many inserts come first, so that the first update has to wait for the index.
            if n < 1000 || rng.u8(..3) == 0 {
                changes.push(insert(&id, &payload));
                rows.push((id, payload));
                continue;
            }
            let at = rng.usize(..rows.len());
            let row = &mut rows[at];
            changes.push(match rng.u8(..3) {
                0 => change_id(&std::mem::replace(&mut row.0, id.clone()), &id),
                1 => update(&id, "of an older row"),
                _ => {
                    row.1 = payload;
                    update(&row.0, &row.1)
                }
            });
        }
        let expected = Vec::from_iter(rows.iter().map(|(id, payload)| format!("{id}={payload}")));
        let twice = [transaction(&changes), transaction(&changes)].concat();
        assert!(
            read(holder(limit), &twice).unwrap() == [&expected[..], &expected].concat(),
            "{limit}"
        );
    }
}

struct FullDisk;

impl SpillFile for FullDisk {
    fn write_at(&mut self, _: u64, _: &[u8]) -> Result<(), SpillError> {
        Err(SpillError("full".to_owned()))
    }

    fn read_at(&mut self, _: u64, _: &mut [u8]) -> Result<(), SpillError> {
        unreachable!("nothing was written")
    }

    fn discard(&mut self) {}
}

#[test]
fn only_what_exceeds_the_limit_needs_the_file_and_the_index_counts() {
    let read_with = |last: Vec<u8>| {
        let options = WaitingOptions {
            buffer_bytes: 100_000,
            file: Box::new(FullDisk),
            ..WaitingOptions::default()
        };
        let inserts = (0..1000).map(|id| insert(&id.to_string(), "a"));
        let messages = transaction(&Vec::from_iter(inserts.chain([last])));
        read(WaitingRows::new([OUTBOX_OID], options), &messages)
    };
    assert_eq!(read_with(insert("last", "a")).unwrap().len(), 1001);
    assert!(matches!(
        read_with(update("1", "b")),
        Err(UpdateError::Spill(_))
    ));
}

#[test]
fn a_row_that_might_be_shortened_gets_only_an_update_with_every_value() {
    let holder = || {
        let options = WaitingOptions {
            row_bytes_max: 100,
            ..WaitingOptions::default()
        };
        WaitingRows::new([OUTBOX_OID], options)
    };
    let large = "x".repeat(5000);
    let changes = [
        insert("1", "a"),
        update("1", &large),
        change_id("1", "4"),
        insert("2", "a"),
        insert("3", &large),
        update("3", "b"),
        update("2", "b"),
    ];
    let expected = [format!("1={large}"), "2=b".into(), "3=b".into()];
    assert_eq!(read(holder(), &transaction(&changes)).unwrap(), expected);
    let long_key = transaction(&[insert("1", "a"), update(&large, "b")]);
    check_halt(holder(), &long_key, Mismatch::LongKey);
}

/// Streams a transaction within a small limit, and returns the updates that it replays.
fn streamed_updates(changes: &[Vec<u8>]) -> Vec<Vec<u8>> {
    let (xid, relay) = (7, relay());
    let commit = Commit {
        commit_lsn: 50.into(),
        end_lsn: 60.into(),
        commit_time_micros: 0,
    };
    let mut messages = vec![
        Control::Start {
            xid,
            is_first: true,
        }
        .encode(),
    ];
    messages.extend(changes.iter().map(|it| wire::with_xid(it, xid)));
    messages.extend([
        Control::Stop.encode(),
        Control::Commit { xid, commit }.encode(),
    ]);
    let mut streams = StreamedTransactions::new(StreamMode::On(5000));
    for message in messages {
        assert!(streams.hold(&message, &relay).unwrap() && streams.is_readable());
    }
    let steps = std::iter::from_fn(|| streams.replay());
    let update = |step| match step {
        Replay::Message(_, bytes) if bytes[0] == b'U' => Some(bytes),
        _ => None,
    };
    steps.filter_map(update).collect()
}

#[test]
fn a_streamed_transaction_keeps_only_the_updates_that_can_be_of_its_rows() {
    // The last two have a key that a row had earlier, and might have again after a rollback.
    let needed = [
        change_id("1", "2"),
        update("2", "b"),
        update("1", "c"),
        change_id("7", "2"),
    ];
    let batch = Vec::from_iter((10..10_000).map(|id| update(&id.to_string(), "older")));
    let changes = [&[relation(), insert("1", "a")][..], &batch, &needed].concat();
    assert_eq!(streamed_updates(&changes), needed);

    let needed = [
        replace("1", "a", UNCHANGED),
        replace("1", "a", "b"),
        replace("1", "b", "c"),
    ];
    let start = [
        full(OUTBOX_OID),
        insert("1", "a"),
        replace("1", "older", "d"),
    ];
    assert_eq!(streamed_updates(&[&start[..], &needed].concat()), needed);

    let odd_partition = described(300, &["key", "id", "payload"]);
    let in_doubt = [
        relation(),
        odd_partition,
        insert("1", "a"),
        update("7", "b"),
    ];
    assert_eq!(streamed_updates(&in_doubt), [update("7", "b")]);
}

#[test]
fn a_batch_job_does_not_prolong_a_fallback() {
    let relay = relay();
    for (step, is_large) in [(1, false), (0, true)] {
        let updates = (1..1000).map(|n| update(&(1 + step * n).to_string(), "b"));
        let changes = Vec::from_iter([insert("1", "a")].into_iter().chain(updates));
        let mut streams = StreamedTransactions::new(StreamMode::Fallback(5000));
        for message in transaction(&changes) {
            assert!(!streams.hold(&message, &relay).unwrap());
        }
        assert_eq!(streams.last_large().is_some(), is_large);
    }
}

#[test]
fn rows_that_follow_a_description_wait_for_a_check_of_the_publication() {
    let limits = crate::session_state::bounds();
    let mut session = SessionState::new(relay(), Flush::new(1.into(), None), limits);
    session.rows = holder(LIMIT);
    let mut needs_check = |commit_lsn: u64, first: Vec<u8>| {
        let (begin, commit) = (
            wire::begin(commit_lsn),
            wire::commit(commit_lsn, commit_lsn + 1),
        );
        for message in [begin, first, insert("1", "a"), commit] {
            if !session.hold(0.into(), &message).unwrap() {
                session
                    .read(0.into(), &message, None, Duration::ZERO)
                    .unwrap();
            }
        }
        let mut was_checked = false;
        for step in 0.. {
            match session.replay().unwrap() {
                Some(Due::Released(Released::Message { bytes, .. })) if bytes[0] == b'I' => {}
                Some(Due::Released(Released::Message { lsn, bytes, .. })) => {
                    session.read(lsn, &bytes, None, Duration::ZERO).unwrap();
                }
                Some(Due::PublicationCheck) => {
                    assert!(step == 0 && !session.has_room(Duration::ZERO));
                    session.publication_checked(100.into());
                    was_checked = true;
                }
                _ => break,
            }
        }
        was_checked
    };
    assert!(needs_check(10, relation()));
    assert!(
        !needs_check(20, relation()),
        "the last check has covered it"
    );
    assert!(!needs_check(110, insert("2", "a")));
    assert!(needs_check(120, relation()));
}

fn relay() -> Relay {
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
    Relay::from_sources(sources)
}

/// Returns a relay that has read the messages, and the ids of its records.
fn publish(
    mut held: WaitingRows,
    filter: Option<ReplayFilter>,
    messages: &[Vec<u8>],
) -> (Relay, Vec<Vec<u8>>) {
    let mut relay = relay();
    relay.track_last_published(1, None);
    filter
        .into_iter()
        .for_each(|filter| relay.set_replay_filter(filter));
    let mut ids = Vec::new();
    let mut read = |bytes: &[u8], inserted: Option<&[u8]>| {
        if let Some(Outcome::Publish { record, .. }) =
            relay.read_updated(bytes, inserted, Duration::ZERO).unwrap()
        {
            ids.push(record.headers[0].1.unwrap().to_vec());
        }
    };
    for message in messages {
        if !held.hold(0.into(), message).unwrap() {
            read(message, None);
        }
        while let Some(released) = held.release().unwrap() {
            if let Released::Message {
                bytes, inserted, ..
            } = released
            {
                read(&bytes, inserted.as_deref());
            }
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
    for held in [holder(LIMIT), WaitingRows::default()] {
        let filter = ReplayFilter {
            published: published.clone(),
            left: None,
            is_met: false,
        };
        assert!(publish(held, Some(filter), &messages).1.is_empty());
    }
}
