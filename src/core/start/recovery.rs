//! Decides whether a worker may replace a lost slot without an operator.
//!
//! A worker that has found a gap takes the recovery lock, reads the state again, and calls
//! [`admit`]. It then compares the stored rows with the topics, and calls [`approve`] before it
//! publishes anything, and again before it publishes the rows that were committed meanwhile.

use std::time::Duration;

use crate::core::start::fork::HistoryLoss;
use crate::core::start::start_check::{Checkpoint, Persisted, Server, Slot, StartError};

const RETRY_MIN: Duration = Duration::from_millis(250);
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Why a recovery is left to an operator.
///
/// The variants' comments are part of `docs/reference.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Decline {
    /// The database is not the one that events were published from, or is an older copy of it.
    OtherDatabase,
    /// The position row is missing, or was modified externally.
    Position,
    /// The slot's name belongs to a slot that this program cannot have created.
    ForeignSlot,
    /// The publication, the tables or their ownership are not as `init` or `cutover` left them.
    Setup,
    /// The slot carries logical decoding messages, which no table holds.
    Messages,
    /// `recover.max_per_day` recoveries have started in the last 24 hours.
    Limit,
    /// Something other than pruning deletes rows, so the table might lack unpublished events.
    DeletedRows,
    /// The database might have lost published events, and can issue their ids again.
    ReusedIds,
    /// A key has several missing events whose order is unknown.
    UnknownOrder,
    /// Neither the database nor the topics show whether some events were published.
    UnknownDelivery,
}

impl Decline {
    /// The reasons whose evidence can disappear, for example when a restart resets statistics. They
    /// stand until an operator has recovered.
    pub const LASTING: [Decline; 3] = [
        Decline::OtherDatabase,
        Decline::DeletedRows,
        Decline::ReusedIds,
    ];

    /// Returns the name that is logged, and stored with the refusal.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The state that a worker reads once it holds the recovery lock.
#[derive(Debug, Clone, Copy)]
pub struct Situation<'a> {
    pub server: &'a Server,
    pub slot: Option<&'a Slot>,
    pub row: Option<Persisted<'a>>,
    /// The checkpoints from this worker's memory and from the witness record.
    pub checkpoints: &'a [Checkpoint],
    /// Whether a command or another recovery has finished since the worker found the gap.
    pub is_outdated: bool,
    /// Whether evidence other than the checkpoints shows that this is another database.
    pub is_other_database: bool,
    /// Whether a worker has recorded that the position row was modified externally.
    pub is_position_modified: bool,
    pub is_setup_changed: bool,
    /// Whether the position row records a prefix of logical decoding messages.
    pub has_prefixes: bool,
    /// The reason for which a worker has declined to repair this gap before.
    pub declined: Option<Decline>,
    /// The number of automatic recoveries that have started recently, and the limit on it.
    pub started: u32,
    pub started_max: u32,
}

/// What a worker does about a gap.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// Compare the rows with the topics. The loss is [`HistoryLoss::Certain`] if a checkpoint is
    /// beyond this server's history.
    Examine(HistoryLoss),
    /// Run the start check again, because the gap might be gone.
    Restart,
    Decline(Decline),
}

/// Decides from the slot, the position row and the server whether a recovery may begin.
pub fn admit(now: &Situation<'_>) -> Admission {
    let is_in_use = now.slot.is_some_and(|slot| slot.active_pid.is_some());
    if now.is_outdated || is_in_use {
        return Admission::Restart;
    }
    match now.check() {
        Ok(loss) => Admission::Examine(loss),
        Err(reason) => Admission::Decline(reason),
    }
}

impl Situation<'_> {
    fn check(&self) -> Result<HistoryLoss, Decline> {
        // This comes first, because a decline for another reason would replace the stored one.
        if let Some(reason) = self.declined.filter(|r| Decline::LASTING.contains(r)) {
            return Err(reason);
        }
        let is_foreign = |slot: &Slot| slot.kind_mismatch("", &self.server.database).is_some();
        require(!self.slot.is_some_and(is_foreign), Decline::ForeignSlot)?;
        let row = self.row.ok_or(Decline::Position)?;
        require(!self.is_position_modified, Decline::Position)?;
        require(!self.is_other_database, Decline::OtherDatabase)?;
        let loss = self.check_history(row)?;
        require(!self.is_setup_changed, Decline::Setup)?;
        require(!self.has_prefixes, Decline::Messages)?;
        require(self.started < self.started_max, Decline::Limit)?;
        Ok(loss)
    }

    /// Runs the start check as if the slot were intact, because a lost slot ends that check before
    /// it has compared the server with the position row.
    fn check_history(&self, row: Persisted<'_>) -> Result<HistoryLoss, Decline> {
        let intact = Slot {
            plugin: Some("pgoutput".to_owned()),
            slot_type: "logical".to_owned(),
            database: Some(self.server.database.clone()),
            temporary: false,
            two_phase: false,
            active_pid: None,
            holder: None,
            wal_status: None,
            invalidation_reason: None,
            confirmed: Some(row.position),
        };
        let start = self
            .server
            .check_start("", Some(&intact), Some(row), self.checkpoints);
        match start {
            Err(StartError::Identity(_)) => Err(Decline::OtherDatabase),
            Err(StartError::ByHand(_)) => Err(Decline::Position),
            Ok(start) if start.phantom.is_some() => Ok(HistoryLoss::Certain),
            _ => Ok(HistoryLoss::Possible),
        }
    }
}

/// What the comparison of the stored rows with the topics has found.
#[derive(Debug, Clone, Copy)]
pub struct Evidence {
    /// The loss that [`admit`] has returned.
    pub admitted_loss: HistoryLoss,
    /// The loss that [`crate::core::start::fork::LossEvidence`] shows.
    pub loss: HistoryLoss,
    /// Whether the ids of any table come from a sequence or another counter.
    pub has_counted_ids: bool,
    /// Whether a topic has an id that the database has issued again, or has yet to issue.
    pub has_reused_ids: bool,
    pub has_deleted_rows: bool,
    pub is_order_known: bool,
    pub is_delivery_known: bool,
}

impl Evidence {
    /// The evidence if nothing has been found.
    pub const NONE: Evidence = Evidence {
        admitted_loss: HistoryLoss::RuledOut,
        loss: HistoryLoss::RuledOut,
        has_counted_ids: false,
        has_reused_ids: false,
        has_deleted_rows: false,
        is_order_known: true,
        is_delivery_known: true,
    };
}

/// Decides whether the missing events may be published and the slot replaced.
pub fn approve(found: &Evidence) -> Result<(), Decline> {
    let is_lost = [found.admitted_loss, found.loss].contains(&HistoryLoss::Certain);
    // The witness record lags behind the topics, so a small loss shows only in them.
    let is_lost = is_lost || (found.loss == HistoryLoss::Possible && found.has_reused_ids);
    require(!(is_lost && found.has_counted_ids), Decline::ReusedIds)?;
    require(!found.has_deleted_rows, Decline::DeletedRows)?;
    require(found.is_order_known, Decline::UnknownOrder)?;
    require(found.is_delivery_known, Decline::UnknownDelivery)
}

fn require(condition: bool, reason: Decline) -> Result<(), Decline> {
    if condition { Ok(()) } else { Err(reason) }
}

/// Returns the pause after `failures` earlier attempts in a row have failed. It grows beyond the
/// worker's other pauses, because each attempt scans tables and topics.
pub fn retry_delay(failures: u32) -> Duration {
    RETRY_MIN
        .saturating_mul(2u32.saturating_pow(failures))
        .min(RETRY_MAX)
}
