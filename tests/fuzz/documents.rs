//! Fuzzes the stored JSON documents: witness records and the publication definition. Any bytes must
//! parse or give an error, and a parsed document must survive a round trip and be comparable with
//! another.
//!
//! The first byte of the input says where the rest is split into two documents.

use outbox_tailer::internal::{Descriptor, DescriptorDiff};
use outbox_tailer::internal::{WitnessRecord, newer_record};

pub fn check(input: &[u8]) {
    let Some((&cut, bytes)) = input.split_first() else {
        return;
    };
    // The split point is in 256ths of the input. With 0, both documents are the whole input.
    let (one, other) = match cut {
        0 => (bytes, bytes),
        cut => bytes.split_at(bytes.len() * usize::from(cut) / 256),
    };
    records(one, other);
    descriptors(one, other);
}

fn records(one: &[u8], other: &[u8]) {
    let read = |bytes: &[u8]| serde_json::from_slice::<WitnessRecord>(bytes).ok();
    for record in [one, other].into_iter().filter_map(read) {
        let again = serde_json::to_vec(&record).expect("a record can be written");
        assert_eq!(read(&again), Some(record));
    }
    assert_eq!(newer_record(None, one.to_vec()), one);
    let counts = newer_record(Some(one.to_vec()), other.to_vec());
    let rank = |record: WitnessRecord| (record.epoch, record.timeline, record.position);
    match (read(one).map(rank), read(other).map(rank)) {
        (Some(first), Some(second)) => assert_eq!(read(&counts).map(rank), Some(first.max(second))),
        // If either record is unreadable, the later one wins.
        _ => assert_eq!(counts, other),
    }
}

fn descriptors(one: &[u8], other: &[u8]) {
    let read = |bytes: &[u8]| serde_json::from_slice::<Descriptor>(bytes).ok();
    let (Some(accepted), Some(now)) = (read(one), read(other)) else {
        return;
    };
    let again = serde_json::to_vec(&accepted).expect("a descriptor can be written");
    assert_eq!(read(&again).as_ref(), Some(&accepted));
    let _ = (accepted.excess(), now.excess());
    let difference = accepted.difference(&now, "p");
    if accepted.problem_message("p").is_none() {
        assert_eq!(accepted.difference(&accepted, "p"), DescriptorDiff::None);
    }
    match difference {
        DescriptorDiff::None => {
            assert_eq!(accepted.publication, now.publication);
            let suits = |d: &Descriptor| d.tables.values().all(|table| table.is_some());
            assert!(
                accepted.tables.keys().eq(now.tables.keys()) && suits(&now),
                "a changed table was not detected"
            );
            let is_known = |(name, leaf)| {
                accepted
                    .leaves
                    .get(name)
                    .is_some_and(|was| was.is_same(leaf))
            };
            assert!(now.leaves.iter().all(is_known));
        }
        DescriptorDiff::NewPartitions(new) => {
            assert!(!new.is_empty() && new.keys().all(|name| !accepted.leaves.contains_key(name)));
        }
        DescriptorDiff::Changed(what) => assert!(!what.message().is_empty()),
    }
}
