//! Reads the replication slot's state from PostgreSQL, and derives lag and headroom from it.

use std::collections::VecDeque;
use std::time::{Duration, SystemTime};

use tokio_postgres::Client;

use crate::core::Lsn;
use crate::core::start_check::WORKER_NAME;
use crate::error::Result;
use crate::postgres::{Query, apply, from_row};
use crate::state::rows::ownership::{Ownership, OwnershipPhase};
use crate::state::slot::position::{self, PositionView};

/// The worker does not immediately confirm less than this much WAL that contains no events.
pub(crate) const IDLE_BYTES: u64 = 64 << 10;
/// Keeps a locked position row from delaying the sample of the slot.
const ROW_LOCK_TIMEOUT: &str = "SET lock_timeout = '500ms'";
/// The maximum number of samples in [`WalHistory`], which thins out the older ones.
const HISTORY_SAMPLES: usize = 2_000;

/// One reading of `pg_replication_slots`, the related settings and the position row.
#[derive(Debug, Clone)]
pub(crate) struct SlotSample {
    /// When the sample was taken. All times in a sample use this machine's clock.
    pub at: SystemTime,
    /// The server's current WAL write position.
    pub wal_end: Lsn,
    /// The slot, or `None` if it does not exist.
    pub slot: Option<SampledSlot>,
    /// Whether the slot is absent because pollers deliver the outbox, in which case nothing is
    /// lost.
    pub pollers_deliver: bool,
    /// The value of `max_slot_wal_keep_size`, or `None` if it is unlimited.
    pub keep_bytes: Option<u64>,
    /// The value of `idle_replication_slot_timeout` (PostgreSQL 18), or `None` if it is off or
    /// unsupported.
    pub idle_timeout: Option<Duration>,
    /// The position row, if it exists and could be read.
    pub row: Option<PositionView>,
    pub decoding: DecodingStats,
}

/// The server's work for the slot. The totals are from `pg_stat_replication_slots`, and count the
/// changes beyond `logical_decoding_work_mem`. A crash resets them.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct DecodingStats {
    pub spilled_bytes: Option<u64>,
    pub streamed_bytes: Option<u64>,
    /// Whether the walsender is computing or using the disk, rather than waiting for WAL, a standby
    /// or its client. It is false if this role may not see that.
    pub is_busy: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct SampledSlot {
    pub active_pid: Option<i32>,
    /// The `application_name` of the connection that is using the slot.
    pub holder: Option<String>,
    /// One of reserved, extended, unreserved and lost (PostgreSQL manual, "pg_replication_slots").
    pub wal_status: Option<String>,
    pub safe_wal_bytes: Option<i64>,
    pub restart: Option<Lsn>,
    pub confirmed: Option<Lsn>,
    /// How long the slot has been inactive (PostgreSQL 17 and later).
    pub inactive: Option<Duration>,
}

const SLOT_SQL: &str = "
SELECT pg_current_wal_lsn() AS wal_end, now(), s.slot_name, s.active_pid, a.application_name,
       CASE WHEN to_jsonb(s)->>'invalidation_reason' IS NOT NULL THEN 'lost' ELSE s.wal_status END AS wal_status,
       s.safe_wal_size, s.restart_lsn, s.confirmed_flush_lsn, stats.spill_bytes, stats.stream_bytes,
       extract(epoch FROM now() - (to_jsonb(s)->>'inactive_since')::timestamptz)::float8 AS inactive,
       pg_size_bytes(current_setting('max_slot_wal_keep_size')) AS keep_bytes,
       extract(epoch FROM current_setting('idle_replication_slot_timeout', true)::interval)::float8 AS idle_timeout,
       (a.state = 'active' AND coalesce(a.wait_event_type, 'IO') IN ('IO', 'LWLock')) IS TRUE AS is_busy
FROM (VALUES ($1::text)) wanted(name) LEFT JOIN pg_replication_slots s ON s.slot_name = wanted.name
LEFT JOIN pg_stat_replication_slots stats ON stats.slot_name = wanted.name
LEFT JOIN pg_stat_activity a ON a.pid = s.active_pid";

#[apply(from_row)]
struct SlotRow {
    wal_end: Lsn,
    now: SystemTime,
    slot_name: Option<String>,
    active_pid: Option<i32>,
    application_name: Option<String>,
    wal_status: Option<String>,
    safe_wal_size: Option<i64>,
    restart_lsn: Option<Lsn>,
    confirmed_flush_lsn: Option<Lsn>,
    spill_bytes: Option<i64>,
    stream_bytes: Option<i64>,
    inactive: Option<f64>,
    keep_bytes: i64,
    idle_timeout: Option<f64>,
    is_busy: bool,
}

/// Takes a sample of the slot, which needs only the worker's privileges. An unreadable position row
/// is treated as absent.
pub(crate) async fn read(client: &Client, name: &str) -> Result<SlotSample> {
    let found: SlotRow = client
        .one("read the replication slot", SLOT_SQL, &[&name])
        .await?;
    let at = SystemTime::now();
    let by_our_clock = |time| match found.now.duration_since(time) {
        Ok(ago) => at - ago,
        Err(ahead) => at + ahead.duration(),
    };
    client.script("set lock_timeout", ROW_LOCK_TIMEOUT).await?;
    let seconds = |n: Option<f64>| Duration::try_from_secs_f64(n?.max(0.0)).ok();
    Ok(SlotSample {
        at,
        wal_end: found.wal_end,
        row: position::read_view(client, name, by_our_clock).await,
        // Read the ownership after the slot, because a handback records it before dropping the slot.
        pollers_deliver: found.slot_name.is_none() && pollers_deliver(client, name).await,
        slot: found.slot_name.and(Some(SampledSlot {
            active_pid: found.active_pid,
            holder: found.application_name,
            wal_status: found.wal_status,
            safe_wal_bytes: found.safe_wal_size,
            restart: found.restart_lsn,
            confirmed: found.confirmed_flush_lsn,
            inactive: seconds(found.inactive),
        })),
        keep_bytes: found.keep_bytes.try_into().ok(),
        idle_timeout: seconds(found.idle_timeout).filter(|timeout| !timeout.is_zero()),
        decoding: DecodingStats {
            spilled_bytes: found.spill_bytes.map(i64::unsigned_abs),
            streamed_bytes: found.stream_bytes.map(i64::unsigned_abs),
            is_busy: found.is_busy,
        },
    })
}

/// Returns whether pollers deliver all rows: after a handback, or before a cutover has recorded its
/// LSN. Returns `false` if the ownership cannot be read.
async fn pollers_deliver(client: &Client, slot: &str) -> bool {
    let ownership = Ownership::read(client, slot).await.ok().flatten();
    ownership.is_some_and(|ownership| {
        ownership.phase == OwnershipPhase::Returned || ownership.cutover_lsn.is_none()
    })
}

impl SlotSample {
    /// Returns reserved, extended, unreserved, lost or missing, or `None` if pollers deliver and no
    /// slot is needed.
    pub(crate) fn wal_status(&self) -> Option<&str> {
        match &self.slot {
            None => (!self.pollers_deliver).then_some("missing"),
            // NULL: the slot has reserved no WAL yet.
            Some(slot) => Some(slot.wal_status.as_deref().unwrap_or("reserved")),
        }
    }

    /// Returns whether the slot is lost or missing.
    pub(crate) fn is_gone(&self) -> bool {
        matches!(self.wal_status(), Some("lost" | "missing"))
    }

    pub(crate) fn is_active(&self) -> bool {
        self.slot
            .as_ref()
            .is_some_and(|slot| slot.active_pid.is_some())
    }

    /// Returns the bytes of WAL after the slot's `confirmed_flush_lsn`, or `None` if there is no
    /// slot.
    pub(crate) fn unconfirmed_bytes(&self) -> Option<u64> {
        self.behind(self.slot.as_ref()?.confirmed)
    }

    /// Returns the bytes of WAL that the server retains for the slot, or `None` if it retains none,
    /// as for a lost slot.
    pub(crate) fn retained_bytes(&self) -> Option<u64> {
        self.behind(self.slot.as_ref()?.restart)
    }

    fn behind(&self, lsn: Option<Lsn>) -> Option<u64> {
        Some(u64::from(self.wal_end).saturating_sub(lsn?.into()))
    }

    /// Returns how much more WAL can be written before the slot is invalidated or, if the server
    /// has no limit, exceeds `budget_bytes`. Returns `None` if there is neither a limit nor a
    /// budget.
    pub(crate) fn headroom_bytes(&self, budget_bytes: Option<u64>) -> Option<u64> {
        if self.is_gone() {
            return Some(0);
        }
        match self.slot.as_ref()?.safe_wal_bytes {
            Some(safe) => Some(safe.max(0).unsigned_abs()),
            None => Some(
                self.keep_bytes
                    .or(budget_bytes)?
                    .saturating_sub(self.retained_bytes()?),
            ),
        }
    }

    /// Returns the time until PostgreSQL 18 invalidates the inactive slot, or `None` if the slot is
    /// active or has no timeout.
    pub(crate) fn until_idle_timeout(&self) -> Option<Duration> {
        let inactive = self.slot.as_ref()?.inactive.filter(|_| !self.is_active())?;
        Some(self.idle_timeout?.saturating_sub(inactive))
    }

    /// Returns the `application_name` of the client that is using the slot, if that client is not a
    /// worker.
    pub(crate) fn foreign_consumer(&self) -> Option<&str> {
        let holder = self.slot.as_ref()?.holder.as_deref()?;
        (self.is_active() && holder != WORKER_NAME).then_some(holder)
    }

    /// Returns whether a worker is using the slot and so little is unconfirmed that it may be only
    /// the WAL of other tables, which the worker confirms lazily.
    pub(crate) fn may_be_idle(&self) -> bool {
        self.is_active()
            && self.foreign_consumer().is_none()
            && self
                .unconfirmed_bytes()
                .is_some_and(|bytes| bytes < IDLE_BYTES)
    }

    /// Estimates the lag from this sample alone, as the time since the position row was last
    /// updated.
    pub(crate) fn estimated_lag(&self) -> Option<Duration> {
        // Events that another client has confirmed were not published, so they still count as lag.
        if (self.unconfirmed_bytes()? == 0 && self.foreign_consumer().is_none())
            || self.may_be_idle()
        {
            return Some(Duration::ZERO);
        }
        Some(
            self.at
                .duration_since(self.row.as_ref()?.updated_at)
                .unwrap_or_default(),
        )
    }
}

/// The end of WAL over time, which is used to convert a lag in bytes into a lag in seconds.
#[derive(Debug, Default)]
pub(crate) struct WalHistory {
    samples: VecDeque<(SystemTime, u64)>,
}

impl WalHistory {
    /// Records that the WAL ended at `wal_end` at time `at`.
    pub(crate) fn record(&mut self, at: SystemTime, wal_end: Lsn) {
        let wal_end = u64::from(wal_end);
        if self
            .samples
            .back()
            .is_some_and(|(last, end)| *last > at || *end > wal_end)
        {
            self.samples.clear(); // the clock was set back, or a failover started a new timeline
        }
        self.samples.push_back((at, wal_end));
        if self.samples.len() > HISTORY_SAMPLES {
            let mut nth = 0;
            let older = self.samples.len() / 2;
            self.samples.retain(|_| {
                nth += 1;
                nth > older || nth % 2 == 1
            });
        }
    }

    /// Returns how long before `now` the WAL ended at `position`. Returns zero if it still ends
    /// there, and `None` if that was before the oldest sample.
    pub(crate) fn since(&self, position: Lsn, now: SystemTime) -> Option<Duration> {
        let position = u64::from(position);
        let Some(next) = self.samples.iter().position(|(_, end)| *end > position) else {
            return Some(Duration::ZERO);
        };
        let ((from, start), (to, end)) = (self.samples[next.checked_sub(1)?], self.samples[next]);
        let part = (position - start) as f64 / (end - start) as f64;
        let then = from + to.duration_since(from).unwrap_or_default().mul_f64(part);
        Some(now.duration_since(then).unwrap_or_default())
    }

    /// Returns the time of the oldest sample.
    pub(crate) fn oldest_time(&self) -> Option<SystemTime> {
        self.samples.front().map(|(at, _)| *at)
    }
}

/// Returns the time until the headroom is used up if retained WAL keeps growing by `grown_bytes`
/// per `within`. Returns `None` if it is not growing or there is no limit.
pub(crate) fn until_lost(
    headroom_bytes: Option<u64>,
    grown_bytes: i64,
    within: Duration,
) -> Option<Duration> {
    let headroom = headroom_bytes?;
    if headroom == 0 {
        return Some(Duration::ZERO);
    }
    let rate = grown_bytes as f64 / within.as_secs_f64();
    Duration::try_from_secs_f64(headroom as f64 / rate).ok() // fails if it is negative or infinite
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn at(seconds: u64) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000 + seconds)
    }

    fn lsn(n: u64) -> Lsn {
        Lsn::from(n)
    }

    #[test]
    fn lag_is_the_time_since_the_wal_ended_at_the_position() {
        let mut track = WalHistory::default();
        track.record(at(0), lsn(1_000));
        track.record(at(10), lsn(2_000));
        track.record(at(20), lsn(2_000)); // time without writes adds no lag
        track.record(at(30), lsn(9_000));
        let lag = |position| track.since(lsn(position), at(31));
        assert_eq!(lag(9_000), Some(Duration::ZERO));
        assert_eq!(lag(2_000), Some(Duration::from_secs(11)));
        assert_eq!(lag(1_500), Some(Duration::from_secs(26)));
        assert_eq!(lag(999), None);
    }

    #[test]
    fn the_history_is_bounded_and_keeps_its_oldest_sample() {
        let mut track = WalHistory::default();
        for n in 0..100_000 {
            track.record(at(n), lsn(n * 100));
        }
        assert!(track.samples.len() <= HISTORY_SAMPLES);
        assert_eq!(track.oldest_time(), Some(at(0)));
        let lag = track.since(lsn(5_000_000), at(100_000)).unwrap();
        assert_eq!(lag, Duration::from_secs(50_000));
    }

    #[test]
    fn the_history_is_cleared_when_the_lsn_decreases() {
        let mut track = WalHistory::default();
        track.record(at(0), lsn(1_000));
        track.record(at(10), lsn(500));
        assert_eq!(track.samples.len(), 1);
    }

    pub(crate) fn sample() -> SlotSample {
        SlotSample {
            decoding: DecodingStats::default(),
            at: at(100),
            wal_end: lsn(1_000_000),
            slot: Some(SampledSlot {
                active_pid: None,
                holder: Some(WORKER_NAME.to_owned()),
                wal_status: Some("reserved".into()),
                safe_wal_bytes: None,
                restart: Some(lsn(400_000)),
                confirmed: Some(lsn(900_000)),
                inactive: Some(Duration::from_secs(40)),
            }),
            pollers_deliver: false,
            keep_bytes: None,
            idle_timeout: None,
            row: Some(PositionView {
                confirmed: lsn(900_000),
                updated_at: at(70),
                committed_at: None,
                instance: None,
                epoch: 1,
            }),
        }
    }

    #[test]
    fn headroom_is_the_servers_limit_or_else_the_budget() {
        let mut sample = sample();
        assert_eq!(sample.headroom_bytes(None), None);
        assert_eq!(sample.headroom_bytes(Some(700_000)), Some(100_000));
        sample.keep_bytes = Some(650_000);
        assert_eq!(sample.headroom_bytes(Some(700_000)), Some(50_000));
        sample.slot.as_mut().unwrap().safe_wal_bytes = Some(-5);
        assert_eq!(sample.headroom_bytes(None), Some(0), "never negative");
        sample.slot = None;
        assert_eq!(
            (sample.headroom_bytes(None), sample.wal_status()),
            (Some(0), Some("missing"))
        );
        sample.pollers_deliver = true;
        assert_eq!(
            (sample.headroom_bytes(Some(700_000)), sample.wal_status()),
            (None, None)
        );
    }

    #[test]
    fn a_slot_without_limit_or_growth_is_never_lost() {
        let minute = Duration::from_secs(60);
        assert_eq!(until_lost(None, 5, minute), None);
        assert_eq!(until_lost(Some(100), -5, minute), None);
        assert_eq!(
            until_lost(Some(100), 50, minute),
            Some(Duration::from_secs(120))
        );
        assert_eq!(until_lost(Some(0), 0, minute), Some(Duration::ZERO));
    }

    #[test]
    fn the_lag_of_an_inactive_slot_is_the_age_of_its_position_row() {
        let mut sample = sample();
        assert_eq!(sample.estimated_lag(), Some(Duration::from_secs(30)));
        sample.slot.as_mut().unwrap().active_pid = Some(1);
        assert_eq!(sample.estimated_lag(), Some(Duration::from_secs(30)));
        sample.wal_end = lsn(900_100);
        assert_eq!(sample.estimated_lag(), Some(Duration::ZERO));
    }

    #[test]
    fn only_an_idle_slot_has_an_idle_timeout() {
        let mut sample = sample();
        sample.idle_timeout = Some(Duration::from_secs(60));
        assert_eq!(sample.until_idle_timeout(), Some(Duration::from_secs(20)));
        sample.slot.as_mut().unwrap().active_pid = Some(1);
        assert_eq!(sample.until_idle_timeout(), None);
    }
}
