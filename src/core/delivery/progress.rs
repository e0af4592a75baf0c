//! Derives the LSN that may be confirmed to the replication slot from the broker's
//! acknowledgements.
//!
//! No other code in the worker produces a confirmable LSN.

use std::collections::VecDeque;

use crate::core::wal::event_position::{EventPosition, Lsn};

/// The sequence number of an event within one streaming session. It is never reused, and has no
/// meaning in another session.
pub type Seq = u64;

/// A WAL position that may be persisted and confirmed once the broker has acknowledged every event
/// before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub lsn: Lsn,
    /// The end LSN of the last commit at or before `lsn` that contained an outbox event, or 0 if
    /// there was none. The WAL beyond it has no events, so confirming it is not urgent.
    pub events_end: Lsn,
    /// The time of the commit that ends at `events_end`, in microseconds since 2000-01-01 UTC.
    pub commit_time_micros: Option<i64>,
}

/// The metadata that is kept for an event until the broker acknowledges it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct InFlight {
    /// The total size of the record's key, value and headers.
    pub bytes: u32,
    pub place: EventPosition,
    /// The index of the event's table among the configured outbox tables.
    pub table: u16,
    /// The transaction's commit time, in microseconds since 2000-01-01 UTC.
    pub commit_time_micros: i64,
}

#[derive(Debug)]
enum QueueEntry {
    Event { acked: bool, event: InFlight },
    Position(Position),
}

/// Tracks unacknowledged events to determine the highest position that may be confirmed.
///
/// It is one queue in WAL order. Call [`Progress::publish`] for each event before sending it, and
/// [`Progress::position`] for each commit's end LSN or keepalive's WAL end. Pass each
/// acknowledgement to [`Progress::acked`], in any order, or call [`Progress::committed`] after a
/// Kafka transaction. A position becomes [confirmable](Progress::confirmable) once every event
/// queued before it is acknowledged.
///
/// ```
/// use outbox_tailer::core::progress::{InFlight, Position, Progress};
/// use outbox_tailer::core::{EventPosition, Lsn};
///
/// let event = |ordinal| InFlight {
///     bytes: 100,
///     place: EventPosition { commit_lsn: Lsn::from(50), ordinal },
///     table: 0,
///     commit_time_micros: 0,
/// };
/// let end = Lsn::from(60);
/// let commit = Position { lsn: end, events_end: end, commit_time_micros: Some(0) };
///
/// let mut progress = Progress::new();
/// let first = progress.publish(event(0));
/// let second = progress.publish(event(1));
/// progress.position(commit);
///
/// progress.acked(second);
/// assert_eq!(progress.confirmable(), None);
/// progress.acked(first);
/// assert_eq!(progress.confirmable(), Some(commit));
/// ```
#[derive(Debug)]
pub struct Progress {
    /// Entry `i` of the queue has sequence number `front + i`.
    front: Seq,
    queue: VecDeque<QueueEntry>,
    in_flight_events: usize,
    in_flight_bytes: usize,
    confirmable: Option<Position>,
}

impl Progress {
    pub fn new() -> Self {
        Progress {
            front: 0,
            queue: VecDeque::new(),
            in_flight_events: 0,
            in_flight_bytes: 0,
            confirmable: None,
        }
    }

    /// Queues an event that is about to be passed to the producer, and returns its sequence number.
    #[inline]
    pub fn publish(&mut self, event: InFlight) -> Seq {
        let seq = self.front + self.queue.len() as Seq;
        self.queue.push_back(QueueEntry::Event {
            acked: false,
            event,
        });
        self.in_flight_events += 1;
        self.in_flight_bytes += event.bytes as usize;
        seq
    }

    /// Returns the event with sequence number `seq`, unless it is already acknowledged.
    pub fn in_flight(&self, seq: Seq) -> Option<InFlight> {
        match self.queue.get(self.index(seq)?)? {
            QueueEntry::Event {
                acked: false,
                event,
            } => Some(*event),
            _ => None,
        }
    }

    /// Returns all unacknowledged events, oldest first.
    pub fn all_in_flight(&self) -> impl Iterator<Item = InFlight> {
        self.queue.iter().filter_map(|entry| match entry {
            QueueEntry::Event {
                acked: false,
                event,
            } => Some(*event),
            _ => None,
        })
    }

    /// Queues a position, which becomes confirmable once every earlier event is acknowledged.
    ///
    /// # Panics
    /// Panics if the position is lower than the previous one, which is a bug because WAL is read in
    /// order.
    pub fn position(&mut self, position: Position) {
        let last = match self.queue.back() {
            Some(QueueEntry::Position(last)) => Some(*last),
            Some(QueueEntry::Event { .. }) => None,
            None => self.confirmable,
        };
        assert!(
            last.is_none_or(|last| position.lsn >= last.lsn),
            "position {} was queued after the later position {last:?}",
            position.lsn
        );
        match self.queue.back_mut() {
            None => self.confirmable = Some(position),
            Some(QueueEntry::Position(last)) => *last = position,
            Some(QueueEntry::Event { .. }) => self.queue.push_back(QueueEntry::Position(position)),
        }
    }

    /// Notes the broker's acknowledgement of one event.
    ///
    /// # Panics
    /// Panics if the event is unknown or already acknowledged, because a miscount could confirm an
    /// event that was never delivered.
    pub fn acked(&mut self, seq: Seq) {
        match self.index(seq).and_then(|i| self.queue.get_mut(i)) {
            Some(QueueEntry::Event {
                acked: acked @ false,
                event,
            }) => {
                *acked = true;
                self.in_flight_events -= 1;
                self.in_flight_bytes -= event.bytes as usize;
            }
            _ => panic!("acknowledgement of event {seq}, which is not in flight"),
        }
        while let Some(QueueEntry::Event { acked: true, .. } | QueueEntry::Position(_)) =
            self.queue.front()
        {
            if let Some(QueueEntry::Position(position)) = self.queue.pop_front() {
                self.confirmable = Some(position);
            }
            self.front += 1;
        }
    }

    /// Marks all in-flight events as acknowledged, after their Kafka transaction is committed.
    pub fn committed(&mut self) {
        self.front += self.queue.len() as Seq;
        let last = self.queue.drain(..).rev().find_map(|entry| match entry {
            QueueEntry::Position(position) => Some(position),
            QueueEntry::Event { .. } => None,
        });
        self.confirmable = last.or(self.confirmable);
        (self.in_flight_events, self.in_flight_bytes) = (0, 0);
    }

    /// Returns the highest queued position, whether or not it is confirmable yet.
    pub fn last_position(&self) -> Option<Position> {
        let last = self.queue.iter().rev().find_map(|entry| match entry {
            QueueEntry::Position(position) => Some(*position),
            QueueEntry::Event { .. } => None,
        });
        last.or(self.confirmable)
    }

    fn index(&self, seq: Seq) -> Option<usize> {
        usize::try_from(seq.checked_sub(self.front)?).ok()
    }

    /// Returns the highest position before which every event is acknowledged.
    pub fn confirmable(&self) -> Option<Position> {
        self.confirmable
    }

    /// Returns the oldest unacknowledged event.
    pub fn front(&self) -> Option<InFlight> {
        match self.queue.front()? {
            QueueEntry::Event { event, .. } => Some(*event),
            QueueEntry::Position(_) => None,
        }
    }

    /// Returns the position of the last event that was sent, unless all events are acknowledged.
    pub(in crate::core) fn last_sent(&self) -> Option<EventPosition> {
        self.queue.iter().rev().find_map(|entry| match entry {
            QueueEntry::Event { event, .. } => Some(event.place),
            QueueEntry::Position(_) => None,
        })
    }

    /// Returns the sequence number of the oldest unacknowledged event, or of the next event if none
    /// is in flight.
    pub fn oldest(&self) -> Seq {
        self.front
    }

    /// Returns the number of events and positions in the queue, starting at the oldest
    /// unacknowledged event. This determines its memory use.
    pub fn queued(&self) -> usize {
        self.queue.len()
    }

    pub fn in_flight_events(&self) -> usize {
        self.in_flight_events
    }

    pub fn in_flight_bytes(&self) -> usize {
        self.in_flight_bytes
    }
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn at(lsn: u64) -> Position {
        Position {
            lsn: Lsn::from(lsn),
            events_end: Lsn::from(0),
            commit_time_micros: None,
        }
    }

    fn event(bytes: u32) -> InFlight {
        InFlight {
            bytes,
            place: EventPosition {
                commit_lsn: Lsn::from(0),
                ordinal: 0,
            },
            table: 0,
            commit_time_micros: 0,
        }
    }

    #[test]
    fn a_position_waits_for_every_event_before_it() {
        let mut p = Progress::new();
        let a = p.publish(event(1));
        let b = p.publish(event(2));
        p.position(at(10));
        p.acked(b);
        assert_eq!(p.confirmable(), None);
        p.acked(a);
        assert_eq!(p.confirmable(), Some(at(10)));
        assert_eq!((p.in_flight_events(), p.in_flight_bytes()), (0, 0));
    }

    #[test]
    fn a_position_with_nothing_in_flight_is_confirmable_at_once() {
        let mut p = Progress::new();
        p.position(at(10));
        assert_eq!(p.confirmable(), Some(at(10)));
    }

    #[test]
    fn entries_behind_an_unacknowledged_event_count_as_queued() {
        let mut p = Progress::new();
        let oldest = p.publish(event(1));
        for lsn in 1..10 {
            let seq = p.publish(event(1));
            p.position(at(lsn));
            p.acked(seq);
        }
        assert_eq!(
            (p.in_flight_events(), p.queued(), p.oldest()),
            (1, 19, oldest)
        );
        p.acked(oldest);
        assert_eq!((p.queued(), p.confirmable()), (0, Some(at(9))));
    }

    #[test]
    #[should_panic(expected = "not in flight")]
    fn a_duplicate_acknowledgement_panics() {
        let mut p = Progress::new();
        let a = p.publish(event(1));
        let _b = p.publish(event(1));
        p.acked(a);
        p.acked(a);
    }

    #[test]
    #[should_panic(expected = "after")]
    fn a_decreasing_position_panics() {
        let mut p = Progress::new();
        p.position(at(10));
        p.position(at(9));
    }

    #[derive(Debug, Clone)]
    enum Op {
        Publish,
        Position(u64),
        /// Acknowledges the in-flight event at this index.
        Ack(prop::sample::Index),
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(3_000))]
        /// Any order of events, positions and acknowledgements agrees with a list scanned from
        /// the start each time.
        #[test]
        fn the_queue_agrees_with_a_naive_model(ops in prop::collection::vec(prop_oneof![
            3 => Just(Op::Publish),
            2 => (0u64..3).prop_map(Op::Position),
            4 => any::<prop::sample::Index>().prop_map(Op::Ack),
        ], 0..120)) {
            let mut progress = Progress::new();
            let mut model: Vec<Result<(Seq, bool), Position>> = Vec::new();
            let mut lsn = 0;
            for op in ops {
                match op {
                    Op::Publish => model.push(Ok((progress.publish(event(3)), false))),
                    Op::Position(step) => {
                        lsn += step;
                        progress.position(at(lsn));
                        model.push(Err(at(lsn)));
                    }
                    Op::Ack(index) => {
                        let mut open: Vec<_> = model.iter_mut().filter_map(|e| e.as_mut().ok()).filter(|e| !e.1).collect();
                        if !open.is_empty() {
                            let chosen = index.index(open.len());
                            open[chosen].1 = true;
                            progress.acked(open[chosen].0);
                        }
                    }
                }
                let prefix = model.iter().take_while(|e| !matches!(e, Ok((_, false))));
                let expected = prefix.filter_map(|e| e.err_position()).last();
                prop_assert_eq!(progress.confirmable(), expected);
                let open = model.iter().filter(|e| matches!(e, Ok((_, false)))).count();
                prop_assert_eq!(progress.in_flight_events(), open);
                prop_assert_eq!(progress.in_flight_bytes(), open * 3);
            }
        }
    }

    trait ErrPosition {
        fn err_position(&self) -> Option<Position>;
    }
    impl ErrPosition for Result<(Seq, bool), Position> {
        fn err_position(&self) -> Option<Position> {
            self.err()
        }
    }
}
