//! Enforces the order of durability: the broker acknowledges an event, the position row is
//! committed, the witness record is written, and only then is the LSN confirmed to the replication
//! slot.
//!
//! Each stage may only record an LSN that the previous stage has completed. At most one position
//! write and one witness write are in progress at a time.

use crate::core::delivery::progress::Position;
use crate::core::wal::event_position::Lsn;

/// Tracks how far the position row and the witness record have advanced, and so which LSN may be
/// confirmed to the slot.
#[derive(Debug)]
pub struct Flush {
    persisted: WriteState,
    /// The state of the witness record, or `None` if no witness topic is configured.
    witnessed: Option<WriteState>,
}

#[derive(Debug, Clone, Copy)]
struct WriteState {
    done: Lsn,
    /// The LSN of the most recent write. A write that reported failure might still have been
    /// committed.
    requested: Lsn,
    /// The previous value of `requested`, which is restored if the write turns out to change
    /// nothing.
    previous_requested: Lsn,
    writing: bool,
}

impl WriteState {
    fn at(lsn: Lsn) -> Self {
        WriteState {
            done: lsn,
            requested: lsn,
            previous_requested: lsn,
            writing: false,
        }
    }

    fn begin(&mut self, lsn: Lsn) -> Lsn {
        self.writing = true;
        self.previous_requested = std::mem::replace(&mut self.requested, lsn);
        lsn
    }

    fn end(&mut self, lsn: Lsn) {
        assert!(
            self.writing && lsn <= self.requested,
            "a write of position {lsn} completed without having been requested"
        );
        self.writing = false;
        if lsn == self.done {
            self.requested = self.previous_requested; // the write changed nothing
        }
        self.done = self.done.max(lsn);
    }
}

impl Flush {
    /// Creates the state at the start of a session, from the LSNs in the position row and the
    /// witness record. After a crash, `witnessed` may lag behind `persisted`. It is `None` if there
    /// is no witness topic.
    pub fn new(persisted: Lsn, witnessed: Option<Lsn>) -> Self {
        Flush {
            persisted: WriteState::at(persisted),
            witnessed: witnessed.map(|lsn| WriteState::at(lsn.min(persisted))),
        }
    }

    /// Returns whether `acknowledged` is ahead of the position row and no position write is in
    /// progress.
    pub fn may_persist(&self, acknowledged: Position) -> bool {
        !self.persisted.writing && acknowledged.lsn > self.persisted.done
    }

    pub fn persist(&mut self, acknowledged: Position) -> Position {
        self.persisted.begin(acknowledged.lsn);
        acknowledged
    }

    /// Notes that the position row was committed with `lsn`, which may be lower than the LSN that
    /// was requested.
    pub fn persisted(&mut self, lsn: Lsn) {
        self.persisted.end(lsn);
    }

    /// Notes that the position write ended without advancing the position.
    pub fn not_persisted(&mut self) {
        self.persisted.writing = false;
    }

    /// Starts a witness write and returns its LSN. Returns `None` if the witness record is up to
    /// date or is being written.
    pub fn witness(&mut self) -> Option<Lsn> {
        let step = self
            .witnessed
            .as_mut()
            .filter(|step| !step.writing && step.done < self.persisted.done)?;
        Some(step.begin(self.persisted.done))
    }

    /// Notes that a witness record with `lsn` is durably stored.
    pub fn witnessed(&mut self, lsn: Lsn) {
        if let Some(step) = &mut self.witnessed {
            step.end(lsn);
        }
    }

    /// Returns whether the position row is ahead of the witness record and no witness write is in
    /// progress.
    pub fn wants_witness(&self) -> bool {
        self.witnessed
            .is_some_and(|step| !step.writing && step.done < self.persisted.done)
    }

    /// Notes that a committed Kafka transaction contained a witness record for `position`, which
    /// the position row will receive next.
    pub fn committed(&mut self, position: Lsn) {
        if let Some(step) = &mut self.witnessed {
            step.done = step.done.max(position);
        }
    }

    /// Returns the highest LSN that may be confirmed to the replication slot as flushed.
    pub fn confirmed_flush_lsn(&self) -> Lsn {
        self.witnessed.map_or(self.persisted.done, |step| {
            step.done.min(self.persisted.done)
        })
    }

    /// Returns the last position that is known to be committed in the position row.
    pub fn position(&self) -> Lsn {
        self.persisted.done
    }

    /// Returns the highest position that the position row might hold, including a write whose
    /// result is unknown.
    pub fn requested(&self) -> Lsn {
        self.persisted.requested
    }

    /// Returns whether everything acknowledged has reached both the position row and the witness
    /// record.
    pub fn is_settled(&self, acknowledged: Option<Position>) -> bool {
        self.is_persisted(acknowledged) && self.confirmed_flush_lsn() == self.persisted.done
    }

    /// Returns whether the position row has everything that is acknowledged.
    pub(in crate::core) fn is_persisted(&self, acknowledged: Option<Position>) -> bool {
        !self.persisted.writing && acknowledged.is_none_or(|p| p.lsn <= self.persisted.done)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lsn(n: u64) -> Lsn {
        Lsn::from(n)
    }

    fn position(n: u64) -> Position {
        Position {
            lsn: lsn(n),
            events_end: lsn(n),
            commit_time_micros: None,
        }
    }

    #[test]
    fn only_a_persisted_and_witnessed_lsn_is_confirmed() {
        let mut flush = Flush::new(lsn(10), Some(lsn(5)));
        assert_eq!(
            flush.confirmed_flush_lsn(),
            lsn(5),
            "the witness lags after a crash"
        );
        assert_eq!(flush.witness(), Some(lsn(10)));
        flush.witnessed(lsn(10));
        assert_eq!(flush.confirmed_flush_lsn(), lsn(10));

        assert!(flush.may_persist(position(20)));
        flush.persist(position(20));
        assert!(!flush.may_persist(position(30)), "one write at a time");
        assert_eq!(
            (flush.confirmed_flush_lsn(), flush.witness()),
            (lsn(10), None)
        );
        flush.persisted(lsn(20));
        assert_eq!(flush.confirmed_flush_lsn(), lsn(10));
        assert_eq!(flush.witness(), Some(lsn(20)));
        assert_eq!(flush.witness(), None, "one write at a time");
        flush.witnessed(lsn(20));
        assert_eq!(flush.confirmed_flush_lsn(), lsn(20));
        assert!(flush.is_settled(Some(position(20))));
    }

    #[test]
    fn without_a_witness_the_row_is_enough() {
        let mut flush = Flush::new(lsn(10), None);
        flush.persist(position(20));
        flush.not_persisted();
        assert_eq!(
            (flush.confirmed_flush_lsn(), flush.requested()),
            (lsn(10), lsn(20))
        );
        flush.persist(position(20));
        flush.persisted(lsn(20));
        assert_eq!(
            (flush.confirmed_flush_lsn(), flush.witness()),
            (lsn(20), None)
        );
    }

    #[test]
    fn a_witness_ahead_of_the_position_is_not_confirmed() {
        assert_eq!(
            Flush::new(lsn(10), Some(lsn(50))).confirmed_flush_lsn(),
            lsn(10)
        );
    }
}
