//! Kills sessions at random places and changes their prefixes, while the position row stays where it
//! was. With `exactly_once`, every event must still be published once.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::driver::Outcome;
use outbox_tailer::core::logical::prefix_id;
use outbox_tailer::core::pgoutput::logical::LogicalMessage;
use outbox_tailer::core::published::{LastPublished, ReplayFilter};
use outbox_tailer::core::record::{Limits, TopicMetadata};
use outbox_tailer::core::start_check::{Checkpoint, Facts, Persisted, Slot, System, check_start};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::{EventPosition, Lsn, Outbox, Relay, Source, Sources};

use crate::wire::{self, Encode, OTHER_OID, OUTBOX_OID};

const PREFIXES: [&str; 2] = ["a", "b"];

/// Returns the messages of each transaction, and the ids of all events. An id begins with the
/// message's prefix, or with `row`.
fn history(rng: &mut Rng) -> (Vec<Vec<Vec<u8>>>, Vec<String>) {
    let mut ids = Vec::new();
    let mut change = |lsn: u64| {
        let kind = ["a", "b", "row", "row", "foreign", "other"][rng.usize(..6)];
        let id = format!("{kind}{lsn}");
        ids.extend((kind.len() <= 3).then(|| id.clone()));
        match kind {
            "row" => wire::insert(OUTBOX_OID, &[Some(&id), Some("k"), None]),
            "other" => wire::insert(OTHER_OID, &[]),
            prefix => LogicalMessage {
                is_transactional: true,
                lsn: lsn.into(),
                prefix: prefix.as_bytes(),
                content: format!(r#"{{"id":"{id}","aggregateid":"k","payload":1}}"#).as_bytes(),
            }
            .encode(),
        }
    };
    let transaction = |n: u64| {
        let changes = (0..n * n).map(|at| change(n * 100 + at));
        let changes = Vec::from_iter(changes);
        let commit_lsn = n * 100 + 50;
        let (begin, commit) = (
            wire::begin(commit_lsn),
            wire::commit(commit_lsn, commit_lsn + 1),
        );
        [vec![begin], changes, vec![commit]].concat()
    };
    (Vec::from_iter((1..5).map(transaction)), ids)
}

fn new_relay(prefixes: &[&str]) -> Relay {
    let topic = || TopicPattern::constant("t");
    let mut sources = vec![Source::new(
        Outbox::new("public", "outbox", topic()),
        OUTBOX_OID,
    )];
    for prefix in prefixes {
        let mut outbox = Outbox::new("", "", topic());
        outbox.prefix = Some((*prefix).to_owned());
        sources.push(Source::new(outbox, prefix_id(prefix)));
    }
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
    let mut relay = Relay::with_options(Sources::new(sources, vec![topic]), Default::default());
    relay.track_last_published(1, None);
    for relation in [
        wire::relation(OUTBOX_OID, "outbox", &["id", "aggregateid", "payload"]),
        wire::relation(OTHER_OID, "other", &[]),
    ] {
        relay.read(&relation, Duration::ZERO).unwrap();
    }
    relay
}

/// Runs the start check for a witness record, with the position before the whole history.
fn replay_filter(published: Option<LastPublished>) -> Option<ReplayFilter> {
    let system = System {
        identifier: "7".into(),
        timeline: 1,
        wal_end: Lsn::from(1000),
    };
    let slot = Slot {
        holder: None,
        plugin: Some("pgoutput".into()),
        slot_type: "logical".into(),
        database: Some("db".into()),
        temporary: false,
        two_phase: false,
        active_pid: None,
        wal_status: None,
        invalidation_reason: None,
        confirmed: Some(Lsn::from(0)),
    };
    let row = Persisted {
        system_identifier: "7",
        timeline: 1,
        position: Lsn::from(0),
        epoch: 0,
        instance: "",
    };
    let witness = Checkpoint {
        system_identifier: "7".into(),
        timeline: 1,
        published,
        ..Checkpoint::empty()
    };
    let start = check_start(&Facts {
        slot_name: "s",
        database: "db",
        system: &system,
        history: &[],
        slot: Some(&slot),
        row: Some(row),
        checkpoint: &[witness],
    });
    start.unwrap().passing
}

/// Runs a session that is killed after `limit` records, and returns their ids and positions.
fn session(
    wal: &[Vec<Vec<u8>>],
    prefixes: &[&str],
    witness: &mut Option<LastPublished>,
    limit: usize,
) -> Vec<(String, EventPosition)> {
    let mut relay = new_relay(prefixes);
    let awaits_message = witness
        .as_ref()
        .is_some_and(|last| last.at.message.is_some());
    if let Some(filter) = replay_filter(witness.clone()) {
        relay.set_replay_filter(filter);
    }
    let is_sent = |bytes: &&Vec<u8>| bytes[0] != b'M' || awaits_message || !prefixes.is_empty();
    let transactions = wal
        .iter()
        .map(|all| Vec::from_iter(all.iter().filter(is_sent)));
    let mut published = Vec::new();
    // The server omits an empty transaction.
    for bytes in transactions.filter(|sent| sent.len() > 2).flatten() {
        if published.len() == limit {
            break;
        }
        if let Some(Outcome::Publish { seq, record }) = relay.read(bytes, Duration::ZERO).unwrap() {
            let id = String::from_utf8(record.headers[0].1.unwrap().to_vec()).unwrap();
            published.push((id, relay.driver.progress().in_flight(seq).unwrap().place));
        }
    }
    *witness = relay.last_published().or(witness.take());
    published
}

#[test]
fn a_change_of_prefixes_neither_loses_nor_duplicates_an_event() {
    for seed in 0..2000 {
        let mut rng = Rng::with_seed(seed);
        let (wal, mut expected) = history(&mut rng);
        let rows = BTreeMap::from_iter(session(&wal, &[], &mut None, usize::MAX));
        let (mut witness, mut ids) = (None, Vec::new());
        for remaining in (0..6).rev() {
            let is_last = remaining == 0;
            let prefixes = Vec::from_iter(PREFIXES.into_iter().filter(|_| is_last || rng.bool()));
            let limit = if is_last { usize::MAX } else { rng.usize(..6) };
            let published = session(&wal, &prefixes, &mut witness, limit);
            assert!(
                published.is_sorted_by(|a, b| a.1 < b.1),
                "seed {seed}: {published:?}"
            );
            for (id, place) in published {
                assert!(
                    rows.get(&id).is_none_or(|alone| *alone == place),
                    "seed {seed}: {id}"
                );
                ids.push(id);
            }
        }
        ids.sort();
        expected.sort();
        assert_eq!(ids, expected, "seed {seed}");
    }
}

/// Stored witness records and parked events depend on this value.
#[test]
fn the_id_of_a_prefix_is_stable() {
    assert_eq!(prefix_id("\u{1}"), 2_107_329_057 | 1 << 31); // see tests/golden/murmur2.txt
}
