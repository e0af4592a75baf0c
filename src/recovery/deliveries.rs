//! Tracks which of the unproven events Kafka has.

use std::collections::HashMap;

use crate::outbox::records::Digest;

/// What the topics show about an event. All but the last count as missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Delivery {
    #[default]
    NoRecord,
    /// A record has its topic, key and id, but another value.
    Different,
    /// A record fits it and another row, and so proves neither.
    Ambiguous,
    /// Its only records might be from a history that the database has lost.
    LostHistory,
    Delivered,
}

/// The rows that have one digest, and that can only be counted.
#[derive(Default)]
struct Event {
    rows: u32,
    delivered: u32,
    /// The number of rows that the current scan has passed.
    seen: u32,
    found: Delivery,
}

/// The stored events that no watermark proves delivered, by their digest.
#[derive(Default)]
pub(super) struct Deliveries(HashMap<Digest, Event>);

impl Deliveries {
    pub(super) fn add_row(&mut self, event: Digest, is_delivered: bool) {
        let event = self.0.entry(event).or_default();
        event.rows += 1;
        event.delivered += u32::from(is_delivered);
    }

    /// Records what the topics show. An event that was not added is ignored.
    pub(super) fn set(&mut self, event: Digest, found: Delivery) {
        if let Some(event) = self.0.get_mut(&event) {
            event.found = found;
            event.delivered = event.delivered.max((found == Delivery::Delivered).into());
        }
    }

    /// Forgets an event, and returns the number of its rows that were missing.
    pub(super) fn remove(&mut self, event: Digest) -> u64 {
        (self.0.remove(&event)).map_or(0, |event| u64::from(event.rows - event.delivered))
    }

    /// Returns the events that have a missing row.
    pub(super) fn missing_events(&self) -> Vec<Digest> {
        let missing = (self.0.iter()).filter(|(_, event)| event.delivered < event.rows);
        missing.map(|(digest, _)| *digest).collect()
    }

    /// Call this before each scan that calls [`Deliveries::take`].
    pub(super) fn rewind(&mut self) {
        self.0.values_mut().for_each(|event| event.seen = 0);
    }

    /// Returns whether the next row with this digest has to be published, and counts it as delivered.
    pub(super) fn take(&mut self, event: Digest) -> bool {
        let event = self.0.entry(event).or_default();
        event.seen += 1;
        event.rows = event.rows.max(event.seen);
        let is_missing = event.seen > event.delivered;
        event.delivered += u32::from(is_missing);
        is_missing
    }

    /// Returns `None` if the event was not searched for.
    pub(super) fn of(&self, event: Digest) -> Option<Delivery> {
        self.0.get(&event).map(|event| match event.delivered {
            delivered if delivered == event.rows => Delivery::Delivered,
            _ => event.found,
        })
    }

    pub(super) fn delivered(&self) -> u64 {
        self.0
            .values()
            .map(|event| u64::from(event.delivered))
            .sum()
    }

    /// Counts the missing rows for which the topics show `found`.
    pub(super) fn count(&self, found: Delivery) -> u64 {
        self.count_missing(|event| event.found == found)
    }

    pub(super) fn missing(&self) -> u64 {
        self.count_missing(|_| true)
    }

    fn count_missing(&self, filter: impl Fn(&&Event) -> bool) -> u64 {
        self.0
            .values()
            .filter(filter)
            .map(|event| u64::from(event.rows - event.delivered))
            .sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_of_several_equal_rows_is_published_once() {
        let mut events = Deliveries::default();
        events.add_row([1; 16], false);
        events.set([1; 16], Delivery::Delivered);
        events.add_row([2; 16], false);
        events.add_row([2; 16], false);
        assert_eq!((events.delivered(), events.missing()), (1, 2));
        let mut scan = |rows: &[u8]| {
            events.rewind();
            Vec::from_iter(rows.iter().map(|row| events.take([*row; 16])))
        };
        assert_eq!(scan(&[1, 2, 2]), [false, true, true]);
        assert_eq!(scan(&[1, 1, 2, 2, 3]), [false, true, false, false, true]);
    }
}
