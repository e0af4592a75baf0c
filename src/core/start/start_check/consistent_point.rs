//! Decides whether a slot decodes every transaction that commits after the start position.
//!
//! PostgreSQL reads WAL from the slot's `restart_lsn`, and decodes nothing until it has a catalog snapshot: its *consistent
//! point*. Normally it restores a snapshot that it saved at `restart_lsn`. A slot whose state file was copied to a standby,
//! as Patroni does, comes without that snapshot. The server then builds a new one and silently skips every commit before it
//! (`SnapBuildFindSnapshot` and `SnapBuildCommitTxn` in `snapbuild.c`), although slot, position row and witness agree.
//!
//! After `START_REPLICATION` the caller passes each [`Signal`] from the server to
//! [`ConsistencyCheck::evaluate`] until it returns a verdict. The caller must not publish or
//! confirm anything before [`Verdict::Complete`].

use crate::core::text::explanation::Explanation;
use crate::core::wal::event_position::Lsn;

/// A message from the server that reveals the progress of its search for the slot's consistent
/// point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    /// The server started the stream without the LOG message that always comes with that, so it will not announce its
    /// consistent point either.
    Silent,
    /// The WAL record at this LSN was only a step towards the consistent point, which comes later.
    Searching(Lsn),
    /// A keepalive reports that the server has read the WAL before this LSN.
    ReadUpTo(Lsn),
    /// The search waits for a transaction that is still open.
    Blocked,
    /// The server has built a snapshot at this LSN.
    Built(Lsn),
    /// The server has restored a saved snapshot `at` this LSN. It began to read WAL at `restart`.
    Restored { at: Lsn, restart: Lsn },
    /// A decoded transaction is next in the stream.
    Decoded,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// The stream has every transaction that commits at or after the start position.
    Complete,
    Gap(ConsistencyGap),
}

/// The reason why a slot's consistent point might cause events to be missing from the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsistencyGap {
    /// The consistent point is after the start position; `None` if the server has not reached it yet.
    Skipped(Option<Lsn>),
    /// Transactions that were open at this LSN lack the rows that they wrote before it.
    Partial(Lsn),
    /// The server does not announce its consistent point.
    Unannounced,
}

#[derive(Debug, Clone, Copy)]
pub struct ConsistencyCheck {
    from: Lsn,
    /// Whether the server is on a later timeline than the position row, so that the slot might be a
    /// copy which no worker has checked.
    promoted: bool,
}

impl ConsistencyCheck {
    /// Creates the check that the stream has every transaction whose commit record begins at or after `from`.
    pub fn new(from: Lsn, row_timeline: u32, server_timeline: u32) -> Self {
        ConsistencyCheck {
            from,
            promoted: row_timeline < server_timeline,
        }
    }

    /// Returns the verdict, or `None` if it takes a later signal to reach one.
    pub fn evaluate(&self, signal: Signal) -> Option<Verdict> {
        let gap = match signal {
            Signal::Built(at) | Signal::Restored { at, .. } if at > self.from => {
                ConsistencyGap::Skipped(Some(at))
            }
            // The snapshot is another slot's. It does not bring back the changes that the server ignored since `restart`
            // (`SnapBuildProcessChange`). On the server that created the slot this is harmless: the creation waited until
            // those transactions had ended.
            Signal::Restored { at, restart } if self.promoted && at > restart => {
                ConsistencyGap::Partial(at)
            }
            Signal::Built(_) | Signal::Restored { .. } => return Some(Verdict::Complete),
            Signal::Searching(at) if at < self.from => return None,
            // The server announces the point while it processes that record, before a keepalive can pass it.
            Signal::ReadUpTo(end) if end <= self.from => return None,
            Signal::Searching(_) | Signal::ReadUpTo(_) | Signal::Blocked => {
                ConsistencyGap::Skipped(None)
            }
            // A server that sends no LOG messages must stay usable. After a promotion, `recover`
            // replaces the slot with a newly created one.
            Signal::Silent if !self.promoted => return Some(Verdict::Complete),
            Signal::Silent | Signal::Decoded => ConsistencyGap::Unannounced,
        };
        Some(Verdict::Gap(gap))
    }
}

impl ConsistencyGap {
    /// Describes the gap after position `from`, and how to repair it.
    pub fn explain(self, slot: &str, from: Lsn) -> Explanation {
        const COPIED: &str =
            "this happens when a slot is copied to a standby server, for example by Patroni";
        let cause = match self {
            ConsistencyGap::Skipped(Some(at)) => format!(
                "replication slot {slot} reaches its consistent point at {at}, after the stored position {from}: PostgreSQL skips the events that were committed in between ({COPIED})"
            ),
            ConsistencyGap::Skipped(None) => format!(
                "replication slot {slot} has no consistent point at or before the stored position {from}: PostgreSQL skips the events that are committed until it finds one ({COPIED})"
            ),
            ConsistencyGap::Partial(at) => format!(
                "replication slot {slot} takes its consistent point at {at} from another slot's snapshot: events after the stored position {from} might be missing from transactions that were open at that point ({COPIED})"
            ),
            ConsistencyGap::Unannounced => format!(
                "PostgreSQL did not report the consistent point of replication slot {slot}, so it might skip events that were committed after the stored position {from}"
            ),
        };
        Explanation::new(cause, "; run `outbox-tailer recover`")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const COMPLETE: Option<Verdict> = Some(Verdict::Complete);

    fn lsn(value: u64) -> Lsn {
        Lsn::from(value)
    }

    fn judge(promoted: bool, signal: Signal) -> Option<Verdict> {
        ConsistencyCheck {
            from: lsn(100),
            promoted,
        }
        .evaluate(signal)
    }

    #[test]
    fn a_consistent_point_after_the_position_is_a_gap() {
        let skipped = Some(Verdict::Gap(ConsistencyGap::Skipped(Some(lsn(101)))));
        for promoted in [false, true] {
            for (at, verdict) in [
                (lsn(99), COMPLETE),
                (lsn(100), COMPLETE),
                (lsn(101), skipped),
            ] {
                assert_eq!(judge(promoted, Signal::Built(at)), verdict);
                assert_eq!(
                    judge(promoted, Signal::Restored { at, restart: at }),
                    verdict
                );
            }
        }
    }

    #[test]
    fn a_search_that_passes_the_position_is_a_gap() {
        let skipped = Some(Verdict::Gap(ConsistencyGap::Skipped(None)));
        assert_eq!(judge(false, Signal::Searching(lsn(99))), None);
        assert_eq!(judge(false, Signal::Searching(lsn(100))), skipped);
        assert_eq!(judge(false, Signal::ReadUpTo(lsn(100))), None);
        assert_eq!(judge(false, Signal::ReadUpTo(lsn(101))), skipped);
        assert_eq!(judge(false, Signal::Blocked), skipped);
        assert_eq!(
            judge(false, Signal::Decoded),
            Some(Verdict::Gap(ConsistencyGap::Unannounced))
        );
    }

    #[test]
    fn doubt_is_a_gap_only_after_a_promotion() {
        let borrowed = Signal::Restored {
            at: lsn(90),
            restart: lsn(50),
        };
        assert_eq!(judge(false, borrowed), COMPLETE);
        assert_eq!(
            judge(true, borrowed),
            Some(Verdict::Gap(ConsistencyGap::Partial(lsn(90))))
        );
        assert_eq!(judge(false, Signal::Silent), COMPLETE);
        assert_eq!(
            judge(true, Signal::Silent),
            Some(Verdict::Gap(ConsistencyGap::Unannounced))
        );
    }
}
