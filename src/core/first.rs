//! Sends a session's first record in each partition alone, so that a topic which rejects it names one event.
//!
//! This does not protect the order, since a broker can forget a producer at any time: see `core::batches`.

use std::collections::HashMap;

use crate::core::progress::Seq;
use crate::core::relay::Relay;
use crate::core::router::Record;

#[derive(Default)]
pub(super) struct Firsts {
    /// Whether a record was sent, by topic and partition.
    known: Vec<(String, Vec<bool>)>,
    places: HashMap<String, usize>,
    /// Where the last record went.
    last: usize,
    in_flight: Vec<First>,
}

struct First {
    seq: Seq,
    topic: String,
    partition: i32,
    /// The relay keeps other events from the partition.
    holds: bool,
}

impl Firsts {
    pub(crate) fn sent(&mut self, seq: Seq, record: &Record<'_>) {
        if self.is_first(record) {
            let (topic, partition) = (record.topic.to_owned(), record.partition);
            self.in_flight.push(First { seq, topic, partition, holds: false });
        }
    }

    /// To be called before the next event.
    pub(crate) fn hold(&mut self, relay: &mut Relay) {
        if let Some(first) = self.in_flight.last_mut().filter(|first| !first.holds) {
            relay.hold(&first.topic, first.partition);
            first.holds = true;
        }
    }

    pub(crate) fn acked(&mut self, seq: Seq, relay: &mut Relay) {
        if let Some(at) = self.in_flight.iter().position(|first| first.seq == seq) {
            let first = self.in_flight.remove(at); // the last one stays the last: see `hold`
            relay.release(&first.topic, first.partition);
        }
    }

    /// Whether the event was alone in its partition, and so in its batch.
    pub(crate) fn contains(&self, seq: Seq) -> bool {
        self.in_flight.iter().any(|first| first.seq == seq)
    }

    /// Returns whether no record was sent to this partition before.
    fn is_first(&mut self, record: &Record<'_>) -> bool {
        if self.known.get(self.last).is_none_or(|(topic, _)| topic != record.topic) {
            self.last = self.places.get(record.topic).copied().unwrap_or_else(|| {
                self.places.insert(record.topic.to_owned(), self.known.len());
                self.known.push((record.topic.to_owned(), Vec::new()));
                self.known.len() - 1
            });
        }
        let (partitions, partition) = (&mut self.known[self.last].1, record.partition as usize);
        if partitions.len() <= partition {
            partitions.resize(partition + 1, false);
        }
        !std::mem::replace(&mut partitions[partition], true)
    }
}
