//! Decides when a worker that had to stop [streaming](crate::core::wal::streaming) open transactions may
//! resume it.
//!
//! In a fallback the worker reads with protocol version 1, which needs no memory but never reports
//! a rollback. So it asks the server whether the transaction has ended, and then reads up to the end
//! of the WAL at that time. That guarantees progress, and covers a whole backlog with one switch.

use std::time::Duration;

use crate::core::wal::event_position::Lsn;

/// The time without a large transaction after which the first fallback ends. It doubles with each
/// fallback that begins within `QUIET_MAX` of the previous one.
const QUIET_MIN: Duration = Duration::from_secs(5);
const QUIET_MAX: Duration = Duration::from_secs(640);
/// The minimum after a publication change, because migrations tend to make several.
const QUIET_AFTER_PUBLICATION_CHANGE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum FallbackReason {
    /// The outbox rows of the open transactions exceed the limit.
    Memory,
    /// A subtransaction might have been rolled back without a Stream Abort.
    Subtransaction,
    /// The server failed, or omitted rows, while it decoded an open transaction.
    Server,
    /// A streamed transaction contains a message that cannot be held.
    Unexpected,
    /// The publication was changed. The check that no row is missing holds only for protocol
    /// version 1, because a streamed transaction is decoded with the caches of another moment.
    Publication,
    /// A streamed transaction contains a logical decoding message with a configured prefix.
    LogicalMessage,
}

impl FallbackReason {
    pub const ALL: [Self; 6] = [
        Self::Memory,
        Self::Subtransaction,
        Self::Server,
        Self::Unexpected,
        Self::Publication,
        Self::LogicalMessage,
    ];

    /// Returns the name used in the log and the metrics.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The cause of a fallback.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Doubt {
    /// The transaction that must be read without streaming.
    pub xid: Option<u32>,
    pub reason: FallbackReason,
}

/// The server's state during a fallback. `is_running` must be read before `wal_end`.
#[derive(Debug, Clone, Copy)]
pub struct ServerProgress {
    /// Whether the transaction in [`Fallback::xid`] is still open or prepared.
    pub is_running: bool,
    pub wal_end: Lsn,
    pub restart_lsn: Lsn,
}

/// A session's progress during a fallback.
#[derive(Debug, Clone, Copy)]
pub struct ReadProgress {
    /// Every event before this LSN is acknowledged.
    pub acknowledged: Lsn,
    /// The end of the last acknowledged transaction with events.
    pub events_end: Lsn,
    /// The commit LSN of the last transaction that could not have been held.
    pub last_large: Option<Lsn>,
}

/// Tracks the fallbacks of one worker across its sessions. All times are on one monotonic clock.
///
/// Call [`Fallback::begin`] for a [`Doubt`]. While [`Fallback::is_active`], start sessions without
/// streaming and call [`Fallback::try_end`] about once a second.
#[derive(Debug, Default, Clone, Copy)]
pub struct Fallback {
    active: Option<Active>,
    /// When the previous fallback ended, and its quiet period.
    previous: Option<(Duration, Duration)>,
}

#[derive(Debug, Clone, Copy)]
struct Active {
    xid: Option<u32>,
    quiet: Duration,
    /// The LSN up to which to read. It is known once the transaction has ended.
    until: Option<Lsn>,
    /// When a large transaction was last open or being read.
    busy_at: Duration,
    /// The end of the last transaction with events, and when it was first seen.
    last_event: (Lsn, Duration),
}

impl Fallback {
    pub fn begin(&mut self, doubt: Doubt, now: Duration) {
        let mut quiet = match self.previous {
            Some((ended, quiet)) if now < ended + QUIET_MAX => (quiet * 2).min(QUIET_MAX),
            _ => QUIET_MIN,
        };
        if doubt.reason == FallbackReason::Publication {
            quiet = quiet.max(QUIET_AFTER_PUBLICATION_CHANGE);
        }
        self.active = Some(Active {
            xid: doubt.xid.or(self.xid()),
            quiet,
            until: None,
            busy_at: now,
            last_event: (Lsn::from(0), now),
        });
    }

    pub fn is_active(&self) -> bool {
        self.active.is_some()
    }

    /// Returns the transaction whose end the fallback is waiting for.
    pub fn xid(&self) -> Option<u32> {
        self.active?.xid
    }

    /// Ends the fallback if it is time to stream again, and returns whether it did.
    pub fn try_end(&mut self, server: ServerProgress, read: ReadProgress, now: Duration) -> bool {
        let Some(active) = &mut self.active else {
            return false;
        };
        if server.is_running {
            active.busy_at = now;
            return false;
        }
        active.xid = None;
        let known = active.until.unwrap_or(server.wal_end);
        let past_large = read.last_large.map(|lsn| Lsn::from(u64::from(lsn) + 1));
        // After a failover or a restore, the WAL can end before an LSN that was seen earlier.
        let until = past_large.map_or(known, |past| past.max(known));
        let until = until.min(server.wal_end);
        active.until = Some(until);
        if until > known || read.acknowledged < until {
            active.busy_at = now;
        }
        if read.events_end > active.last_event.0 {
            active.last_event = (read.events_end, now);
        }
        // A new walsender decodes the WAL from `restart_lsn` again, and events would wait for that.
        // On an idle server `restart_lsn` might not advance, but then no event waits.
        let is_harmless = server.restart_lsn >= until || now >= active.last_event.1 + active.quiet;
        let is_over = is_harmless && now >= active.busy_at + active.quiet;
        if is_over {
            self.previous = Some((now, active.quiet));
            self.active = None;
        }
        is_over
    }
}
