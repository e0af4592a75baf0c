//! Names the oldest event that does not get through, so that an operator can skip it.

use std::collections::VecDeque;

use crate::core::progress::Seq;
use crate::core::record::{Record, Unpublishable};
use crate::core::session_state::SessionState;
use crate::state::undelivered::blocked::BlockedEvent;

/// A key is only shown, so a prefix is enough.
const KEY_BYTES: usize = 128;

/// The ids and keys of the events from the oldest unacknowledged one on.
///
/// The relay keeps neither, and in a Kafka transaction it does not know which events the broker has acknowledged.
#[derive(Default)]
pub(crate) struct Unacknowledged {
    /// One entry for each sequence number from `first` on, including those of commits.
    events: VecDeque<Sent>,
    first: Seq,
    /// The id and then the key of each event. One buffer avoids an allocation for each.
    bytes: VecDeque<u8>,
}

#[derive(Default)]
struct Sent {
    id_len: usize,
    key_len: Option<usize>,
    is_pending: bool,
}

/// Returns the value of a record's id header.
pub(super) fn id_of<'a>(record: &Record<'a>) -> &'a [u8] {
    record
        .headers
        .first()
        .and_then(|(_, value)| *value)
        .unwrap_or_default()
}

impl Unacknowledged {
    /// Adds an event. Sequence numbers increase, with gaps: commits have them, too.
    pub(super) fn push(&mut self, seq: Seq, record: &Record<'_>) {
        let id = id_of(record);
        let key = &record.key[..record.key.len().min(KEY_BYTES)];
        self.bytes.extend(id);
        self.bytes.extend(key);
        if self.events.is_empty() {
            self.first = seq;
        }
        self.events
            .resize_with((seq - self.first) as usize, Sent::default);
        self.events.push_back(Sent {
            id_len: id.len(),
            key_len: record.has_key.then_some(key.len()),
            is_pending: true,
        });
    }

    pub(super) fn acknowledged(&mut self, seq: Seq) {
        self.events[(seq - self.first) as usize].is_pending = false;
        while let Some(first) = self.events.front().filter(|first| !first.is_pending) {
            self.bytes
                .drain(..first.id_len + first.key_len.unwrap_or(0));
            self.events.pop_front();
            self.first += 1;
        }
    }

    /// Returns the sequence number, id header and key of the oldest event.
    fn oldest(&self) -> Option<(Seq, String, Option<String>)> {
        let sent = self.events.front()?;
        let mut bytes = self.bytes.iter().copied();
        let mut text =
            |len| String::from_utf8_lossy(&Vec::from_iter(bytes.by_ref().take(len))).into_owned();
        Some((self.first, text(sent.id_len), sent.key_len.map(text)))
    }

    pub(super) fn blocked_event(&self, state: &SessionState) -> Option<BlockedEvent> {
        let (seq, id, key) = self.oldest()?;
        let event =
            (state.relay.driver).poison(seq, &id, key, Unpublishable::Refused(String::new()))?;
        Some(BlockedEvent::new(
            &event,
            Some(state.progress().in_flight(seq)?.bytes),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_event_is_the_first_without_an_acknowledgement() {
        let mut events = Unacknowledged::default();
        for (seq, id, key) in [(7, "a", Some("k")), (9, "bb", None), (12, "ccc", Some(""))] {
            let record = Record {
                topic: "t",
                partition: 0,
                key: key.unwrap_or_default().as_bytes(),
                has_key: key.is_some(),
                value: None,
                headers: vec![("id", Some(id.as_bytes()))],
                timestamp_ms: None,
                batch_bytes: 0,
            };
            events.push(seq, &record);
        }
        events.acknowledged(9);
        assert_eq!(
            events.oldest(),
            Some((7, "a".to_owned(), Some("k".to_owned())))
        );
        events.acknowledged(7);
        assert_eq!(
            events.oldest(),
            Some((12, "ccc".to_owned(), Some(String::new())))
        );
        events.acknowledged(12);
        assert!(events.oldest().is_none() && events.bytes.is_empty());
    }
}
