//! Names the oldest event that does not get through, so that an operator can skip it.

use std::collections::VecDeque;

use super::{Session, SessionStats};
use crate::core::Diagnostic;
use crate::core::progress::Seq;
use crate::core::router::{Record, Unpublishable};
use crate::state::blocked::BlockedEvent;

/// A key is only shown, so a prefix is enough.
const KEY_BYTES: usize = 128;

/// The ids and keys of the events from the oldest unacknowledged one on.
///
/// The relay keeps neither, and in a Kafka transaction it does not know which events the broker has acknowledged.
#[derive(Default)]
pub(super) struct Unacknowledged {
    /// One entry for each sequence number from `first` on, including those of commits.
    events: VecDeque<Sent>,
    first: Seq,
    /// The id and then the key of each event. One buffer avoids an allocation for each.
    bytes: VecDeque<u8>,
}

struct Sent {
    id_len: usize,
    key_len: Option<usize>,
    is_acknowledged: bool,
}

impl Unacknowledged {
    /// Adds an event. Sequence numbers increase, with gaps: commits have them, too.
    pub(crate) fn push(&mut self, seq: Seq, record: &Record<'_>) {
        let id = record
            .headers
            .first()
            .and_then(|(_, value)| *value)
            .unwrap_or_default();
        let key = &record.key[..record.key.len().min(KEY_BYTES)];
        self.bytes.extend(id);
        self.bytes.extend(key);
        let key_len = record.has_key.then_some(key.len());
        if self.events.is_empty() {
            self.first = seq;
        }
        while self.first + (self.events.len() as Seq) < seq {
            self.events.push_back(Sent {
                id_len: 0,
                key_len: None,
                is_acknowledged: true,
            });
        }
        self.events.push_back(Sent {
            id_len: id.len(),
            key_len,
            is_acknowledged: false,
        });
    }

    pub(crate) fn acknowledged(&mut self, seq: Seq) {
        self.events[(seq - self.first) as usize].is_acknowledged = true;
        while let Some(first) = self.events.front().filter(|first| first.is_acknowledged) {
            self.bytes
                .drain(..first.id_len + first.key_len.unwrap_or(0));
            self.events.pop_front();
            self.first += 1;
        }
    }

    /// Returns the sequence number, id header and key of the oldest event.
    fn oldest(&self) -> Option<(Seq, String, Option<String>)> {
        let Sent {
            id_len, key_len, ..
        } = *self.events.front()?;
        let text = |from: usize, len: usize| {
            String::from_utf8_lossy(
                &self
                    .bytes
                    .range(from..from + len)
                    .copied()
                    .collect::<Vec<u8>>(),
            )
            .into_owned()
        };
        Some((
            self.first,
            text(0, id_len),
            key_len.map(|len| text(id_len, len)),
        ))
    }
}

impl Session {
    pub(super) fn oldest_unacknowledged(&self, stats: &SessionStats) -> Option<BlockedEvent> {
        let (seq, id, key) = stats.unacknowledged.oldest()?;
        let event =
            self.state
                .relay
                .driver
                .poison(seq, &id, key, Unpublishable::Refused(String::new()))?;
        Some(BlockedEvent::new(
            &event,
            Some(self.state.progress().in_flight(seq)?.bytes),
        ))
    }

    /// Updates the event that an operator may skip: one that Kafka does not acknowledge, or one that waits for its topic or schema.
    pub(super) fn watch_blocked(&self, stats: &SessionStats) {
        let unacknowledged = stats
            .stuck
            .then(|| self.oldest_unacknowledged(stats))
            .flatten();
        let waiting = || {
            self.wait_reason()
                .and_then(|_| self.state.relay.waiting_event())
        };
        let blocked = unacknowledged.or_else(|| Some(BlockedEvent::new(&*waiting()?, None)));
        if *self.notes.blocked.borrow() != blocked {
            blocked
                .iter()
                .for_each(|event| tracing::info!("{}", event.describe()));
            self.notes.blocked.send_replace(blocked);
        }
    }

    /// Appends the blocked event, if there is one, to the reason why nothing gets through.
    pub(super) fn with_blocked(&self, reason: &str) -> Diagnostic {
        match &*self.notes.blocked.borrow() {
            Some(event) => event.append_to(reason),
            None => reason.into(),
        }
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
