//! The start check: decides whether streaming may resume at the stored position without losing
//! events. It runs at every connect and reconnect, and does no I/O.
//!
//! It compares the slot's `confirmed_flush_lsn` (C), the position row (P), and the checkpoints in
//! this worker's memory and in the witness record (W). C ≤ W ≤ P holds after any crash, because the
//! position row is committed before the witness record is written, and that before the LSN is
//! confirmed to the slot.

pub mod consistent_point;

use crate::core::delivery::published::{LastPublished, ReplayFilter};
use crate::core::text::explanation::Explanation;
use crate::core::text::quote;
use crate::core::wal::event_position::Lsn;

/// The `application_name` of the worker's PostgreSQL connections.
pub const WORKER_NAME: &str = "outbox-tailer";

const RECOVER: &str = "; run `outbox-tailer recover`";

/// The server's response to `IDENTIFY_SYSTEM`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct System {
    pub identifier: String,
    pub timeline: u32,
    pub wal_end: Lsn,
}

/// The identity and timeline history of the PostgreSQL server, and the database that the worker is
/// connected to.
#[derive(Debug, Clone)]
pub struct Server {
    pub database: String,
    pub system: System,
    /// Each earlier timeline with the LSN at which the server switched away from it, oldest first.
    pub history: Vec<(u32, Lsn)>,
}

impl Server {
    pub fn new(database: String, system: System, history: Vec<(u32, Lsn)>) -> Self {
        Server {
            database,
            system,
            history,
        }
    }

    /// Returns the timeline history, preceded by the entries of `remembered` that are older than any which the server reports. A
    /// server whose history file is missing reports none, and the file of its next timeline then has only one.
    pub(crate) fn history_with(&self, remembered: &[(u32, Lsn)]) -> Vec<(u32, Lsn)> {
        let oldest = self.history.first();
        let oldest = oldest.map_or(self.system.timeline, |(timeline, _)| *timeline);
        let forgotten = remembered.iter().filter(|(timeline, _)| *timeline < oldest);
        forgotten.chain(&self.history).copied().collect()
    }

    /// Runs the start check ([`check_start`]) against this server.
    pub fn check_start(
        &self,
        slot_name: &str,
        slot: Option<&Slot>,
        row: Option<Persisted<'_>>,
        checkpoint: &[Checkpoint],
    ) -> Result<Start, StartError> {
        check_start(&Facts {
            slot_name,
            database: &self.database,
            system: &self.system,
            history: &self.history,
            slot,
            row,
            checkpoint,
        })
    }
}

/// A record of how far events were published, kept outside the database: in the worker's memory or
/// in the witness record. It survives a failover or a restore, and so reveals what the database has
/// lost.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Checkpoint {
    pub system_identifier: String,
    pub timeline: u32,
    /// Each earlier timeline with the LSN at which the server switched away from it, oldest first.
    pub history: Vec<(u32, Lsn)>,
    pub lsn: Lsn,
    /// The last position that the worker tried to write, which might have been committed without a
    /// reply. It is `None` if unknown, as in a witness record.
    pub requested: Option<Lsn>,
    pub epoch: i64,
    /// The worker instance that claimed the position row for `epoch`.
    pub instance: String,
    /// The commit LSN of the last quarantined event before `lsn` that is stored in the database.
    pub set_aside: Option<Lsn>,
    /// The last event published in a Kafka transaction, with `delivery = "exactly_once"`. It may be
    /// ahead of the position row, or on an earlier timeline.
    pub published: Option<LastPublished>,
}

impl Checkpoint {
    /// Returns the checkpoint of a slot from which nothing has been published.
    pub fn empty() -> Self {
        Checkpoint {
            system_identifier: String::new(),
            timeline: 0,
            history: Vec::new(),
            lsn: Lsn::from(0),
            requested: None,
            epoch: 0,
            instance: String::new(),
            set_aside: None,
            published: None,
        }
    }

    /// Returns the position that the position row held or was about to receive. The slot may be
    /// confirmed up to this LSN.
    pub fn reached(&self) -> Lsn {
        self.published_here()
            .map_or(self.lsn, |published| published.through.max(self.lsn))
    }

    /// Returns an LSN that no event known to be published is beyond.
    fn end(&self) -> Lsn {
        self.published_here()
            .map_or(self.lsn, |published| published.end().max(self.lsn))
    }

    /// Returns the last published event if it is on this checkpoint's timeline. An LSN of an older
    /// timeline may be beyond the switch point, so it is not comparable.
    pub(in crate::core) fn published_here(&self) -> Option<&LastPublished> {
        self.published
            .as_ref()
            .filter(|published| published.timeline == self.timeline)
    }

    /// Returns the key by which witness records are ordered: the greatest is current. Topic order
    /// is not enough, because a stalled worker can write its record after another worker has taken
    /// over the slot.
    pub fn rank(&self) -> (i64, u32, Lsn) {
        (self.epoch, self.timeline, self.lsn)
    }
}

/// The contents of the position row that the start check reads.
#[derive(Debug, Clone, Copy)]
pub struct Persisted<'a> {
    pub system_identifier: &'a str,
    pub timeline: u32,
    pub position: Lsn,
    pub epoch: i64,
    pub instance: &'a str,
}

/// The slot's row in `pg_replication_slots`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Slot {
    pub plugin: Option<String>,
    pub slot_type: String,
    pub database: Option<String>,
    pub temporary: bool,
    pub two_phase: bool,
    pub active_pid: Option<i32>,
    /// The `application_name` of the connection that is using the slot.
    pub holder: Option<String>,
    pub wal_status: Option<String>,
    pub invalidation_reason: Option<String>,
    pub confirmed: Option<Lsn>,
}

/// The inputs of the start check.
#[derive(Debug, Clone)]
pub struct Facts<'a> {
    pub slot_name: &'a str,
    pub database: &'a str,
    pub system: &'a System,
    /// Each earlier timeline with the LSN at which the server switched away from it, oldest first.
    pub history: &'a [(u32, Lsn)],
    pub slot: Option<&'a Slot>,
    pub row: Option<Persisted<'a>>,
    /// The checkpoints from this worker's memory and from the witness record.
    pub checkpoint: &'a [Checkpoint],
}

/// The result of a successful start check: where streaming resumes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    /// The LSN to start at: the stored position, or the slot's `confirmed_flush_lsn` if slot
    /// synchronization put that ahead. The position row must then be advanced to it, because the
    /// checkpoint that justifies it might be gone at the next startup.
    pub from: Lsn,
    /// The LSN range whose events were published but no longer exist in the database, because a
    /// standby server that had not received them was promoted.
    pub phantom: Option<(Lsn, Lsn)>,
    /// The filter for already published events that the slot will stream again.
    pub passing: Option<ReplayFilter>,
}

/// The reason why streaming cannot start on this server.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StartError {
    /// Neither the slot nor the position row exists, because `outbox-tailer init` has not been run.
    #[error("{0}")]
    NotSetUp(Explanation),
    /// The slot or the position row is temporarily unavailable, so the startup should be retried.
    #[error("{0}")]
    NotYet(String),
    /// Another worker is using the slot.
    #[error("{0}")]
    InUse(String),
    /// Events might be missing from the replication stream.
    #[error("{0}")]
    Gap(Explanation),
    /// The slot is confirmed beyond the stored position. This is a gap, unless a witness record
    /// that has not been read yet proves that a worker confirmed that LSN.
    #[error("{0}")]
    Ahead(Explanation),
    /// The position row was modified externally. A later check could not detect this again, so the
    /// refusal must be stored.
    #[error("{0}")]
    ByHand(Explanation),
    /// This is a different server, a copy, or a server whose history lacks events that were
    /// published.
    #[error("{0}")]
    Identity(String),
}

/// Runs the start check, and returns where streaming resumes or why it cannot start.
pub fn check_start(facts: &Facts<'_>) -> Result<Start, StartError> {
    let name = facts.slot_name;
    let (slot, row) = facts
        .slot_and_row()
        .map_err(|problem| facts.prefer_identity_error(problem))?;
    let mismatch = slot
        .kind_mismatch(name, facts.database)
        .map(|what| StartError::Gap(what.into()));
    if let Some(problem) = mismatch.or_else(|| slot.lost(name)) {
        return Err(facts.prefer_identity_error(problem));
    }
    facts.check_slot_is_free(slot, &row)?;
    facts.check_row_matches_server(&row)?;
    // `phantom` is the published range that a failover lost. `proven` is how far this server's
    // history was published.
    let (mut phantom, mut proven): (Option<(Lsn, Lsn)>, Option<Lsn>) = (None, None);
    for checkpoint in facts.checkpoint {
        facts.check_not_modified(&row, checkpoint)?;
        let (survives, lost) = facts.surviving_history(&row, checkpoint)?;
        if lost.is_some_and(|(_, to)| phantom.is_none_or(|(_, known)| known < to)) {
            phantom = lost;
        }
        proven = proven.max(Some(survives));
    }
    let position = row.position;
    let confirmed = slot.confirmed.ok_or_else(|| {
        StartError::NotYet(format!(
            "replication slot {name} is not ready yet: it has no confirmed_flush_lsn"
        ))
    })?;
    // After a failover, the synchronized slot can be ahead of the replicated position row. That is
    // safe if a checkpoint proves that a worker confirmed this LSN.
    if confirmed > position && proven.is_none_or(|proven| proven < confirmed) {
        let cause = format!(
            "replication slot {name} is confirmed up to {confirmed}, ahead of the stored position {position}: the slot was advanced or recreated externally, and events in ({position}, {confirmed}] might never be streamed"
        );
        return Err(StartError::Ahead(Explanation::new(cause, RECOVER)));
    }
    // A quarantined event is committed with the position row and exists nowhere else, so it is lost
    // with that update.
    let set_aside = facts
        .checkpoint
        .iter()
        .filter_map(|checkpoint| checkpoint.set_aside)
        .max();
    if let Some(last) = set_aside.filter(|last| confirmed > position && *last >= position) {
        return Err(gap(format!(
            "replication slot {name} was synchronized up to {confirmed}, ahead of the stored position {position}: events that were parked or dead-lettered in between, the last one at {last}, might have been lost with the old primary"
        )));
    }
    let from = position.max(confirmed);
    let passing = facts
        .checkpoint
        .iter()
        .filter_map(|checkpoint| facts.replay_filter(checkpoint, from).transpose())
        .next_back()
        .transpose()?;
    Ok(Start {
        from,
        phantom,
        passing,
    })
}

fn gap(cause: String) -> StartError {
    StartError::Gap(Explanation::new(cause, RECOVER))
}

fn identity<T>(what: String) -> Result<T, StartError> {
    Err(StartError::Identity(what))
}

impl<'a> Facts<'a> {
    /// Returns the slot and the position row, or an error if either is missing.
    fn slot_and_row(&self) -> Result<(&'a Slot, Persisted<'a>), StartError> {
        let name = self.slot_name;
        match (self.slot, self.row) {
            (Some(slot), Some(row)) => Ok((slot, row)),
            (None, None) => {
                let cause = format!(
                    "neither replication slot {name} nor its position row exists in database {}",
                    self.database
                );
                Err(StartError::NotSetUp(Explanation::new(
                    cause,
                    "; run `outbox-tailer init`",
                )))
            }
            (Some(_), None) => {
                let cause = format!(
                    "replication slot {name} exists but has no position row: the slot was not created by `outbox-tailer init`, or the row was deleted"
                );
                let remedy = format!(
                    "; to use the slot as it is, run `outbox-tailer init --adopt-slot {name}`, or `outbox-tailer adopt CONNECTOR_FILE` if it belongs to a Debezium connector"
                );
                Err(StartError::Gap(Explanation::new(cause, &remedy)))
            }
            (None, Some(row)) => Err(gap(format!(
                "replication slot {name} does not exist: unpublished events after position {} can only be recovered from the outbox table",
                row.position
            ))),
        }
    }

    /// Returns an identity error instead of `problem` if the server is a copy. A copy may lack its
    /// slots, and running `recover` on it would publish alongside the original.
    fn prefer_identity_error(&self, problem: StartError) -> StartError {
        let Some(row) = self.row else {
            return problem;
        };
        let checked = self.check_system_identifier(&row).and_then(|()| {
            self.checkpoint
                .iter()
                .try_for_each(|checkpoint| self.surviving_history(&row, checkpoint).map(drop))
        });
        checked.err().unwrap_or(problem)
    }

    fn check_slot_is_free(&self, slot: &Slot, row: &Persisted<'_>) -> Result<(), StartError> {
        let Some(pid) = slot.active_pid else {
            return Ok(());
        };
        let name = self.slot_name;
        let last = row.instance;
        let is_own = |checkpoint: &Checkpoint| {
            checkpoint.requested.is_some()
                && (checkpoint.epoch, &*checkpoint.instance) == (row.epoch, last)
        };
        Err(match slot.holder.as_deref() {
            _ if self.checkpoint.iter().any(is_own) => {
                StartError::NotYet(held_by_previous_connection(name, pid))
            }
            None | Some(WORKER_NAME) => StartError::InUse(format!(
                "replication slot {name} is in use by another worker (active for PID {pid}, last claimed by {last})"
            )),
            Some(other) => StartError::NotYet(format!(
                "replication slot {name} is in use by {other:?}, which is not an outbox-tailer worker (active for PID {pid}): no events are being published"
            )),
        })
    }

    fn check_system_identifier(&self, row: &Persisted<'_>) -> Result<(), StartError> {
        let system = self.system;
        if row.system_identifier != system.identifier {
            return identity(format!(
                "this server has system identifier {}, but the position row was created on system {}: this is a different server, or it had a major version upgrade",
                system.identifier, row.system_identifier
            ));
        }
        Ok(())
    }

    fn check_row_matches_server(&self, row: &Persisted<'_>) -> Result<(), StartError> {
        self.check_system_identifier(row)?;
        let system = self.system;
        // The position row's timeline only shows that the server is not older than the row.
        if row.timeline > system.timeline {
            return identity(format!(
                "this server is on timeline {}, but the position row was written on the later timeline {}",
                system.timeline, row.timeline
            ));
        }
        if row.position > system.wal_end {
            let limit = format!("is beyond the end of the server's WAL ({})", system.wal_end);
            return Err(self.modified_externally(row, &limit));
        }
        Ok(())
    }

    fn modified_externally(&self, row: &Persisted<'_>, limit: &str) -> StartError {
        let cause = format!(
            "the position row of replication slot {} was modified externally: its position {} {limit}, so earlier events might not have been published",
            self.slot_name, row.position
        );
        StartError::ByHand(Explanation::new(cause, RECOVER))
    }

    fn check_not_modified(
        &self,
        row: &Persisted<'_>,
        checkpoint: &Checkpoint,
    ) -> Result<(), StartError> {
        if let Some(requested) = checkpoint.requested
            && (checkpoint.epoch, &*checkpoint.instance) == (row.epoch, row.instance)
            && row.position > requested
        {
            return Err(self.modified_externally(
                row,
                &format!("is beyond the last position that this worker wrote ({requested})"),
            ));
        }
        Ok(())
    }

    /// Compares a checkpoint with this server's history. Returns the LSN up to which the published
    /// WAL is part of that history, and the published range that was lost with the old primary, if
    /// any.
    fn surviving_history(
        &self,
        row: &Persisted<'_>,
        checkpoint: &Checkpoint,
    ) -> Result<(Lsn, Option<(Lsn, Lsn)>), StartError> {
        let system = self.system;
        let history = self.history;
        if checkpoint.system_identifier != system.identifier {
            return identity(format!(
                "this server has system identifier {}, but events were published from a server with system identifier {}",
                system.identifier, checkpoint.system_identifier
            ));
        }
        if checkpoint.timeline > system.timeline {
            return identity(format!(
                "this server is on timeline {}, but events were already published from timeline {}: the database is an older copy",
                system.timeline, checkpoint.timeline
            ));
        }
        // Two standby servers can both be promoted to timeline 2, so the switch points must match
        // too.
        let left = |(timeline, _): &&(u32, Lsn)| history.iter().find(|(t, _)| t == timeline);
        if let Some((timeline, was)) = checkpoint
            .history
            .iter()
            .find(|h| left(h).is_some_and(|now| now.1 != h.1))
        {
            return identity(format!(
                "this server did not branch off timeline {timeline} at {was}, as did the server that events were published from: a different standby server was promoted"
            ));
        }
        if checkpoint.timeline == system.timeline {
            return self
                .check_not_a_copy(row, checkpoint)
                .map(|()| (checkpoint.reached(), None));
        }
        let Some((_, switch)) = history
            .iter()
            .find(|(timeline, _)| *timeline == checkpoint.timeline)
        else {
            let (now, then) = (system.timeline, checkpoint.timeline);
            return identity(if history.iter().all(|(left, _)| *left > then) {
                format!(
                    "it is unknown whether this server's timeline {now} descends from timeline {then}, from which events were published: a timeline history file is missing from pg_wal"
                )
            } else {
                format!(
                    "this server's timeline {now} does not descend from timeline {then}, from which events were published"
                )
            });
        };
        let lost = (*switch < checkpoint.end()).then_some((*switch, checkpoint.end()));
        Ok((
            self.switches_since(checkpoint.timeline)
                .fold(checkpoint.reached(), Lsn::min),
            lost,
        ))
    }

    /// Returns the LSNs at which this server left `timeline` and each later one.
    fn switches_since(&self, timeline: u32) -> impl Iterator<Item = Lsn> {
        self.history
            .iter()
            .filter_map(move |&(left, lsn)| (left >= timeline).then_some(lsn))
    }

    /// Returns the filter for already published events that a stream starting at `from` would
    /// deliver again.
    fn replay_filter(
        &self,
        checkpoint: &Checkpoint,
        from: Lsn,
    ) -> Result<Option<ReplayFilter>, StartError> {
        let published = checkpoint
            .published
            .as_ref()
            .filter(|published| published.at.commit_lsn >= from);
        let Some(published) = published.cloned() else {
            return Ok(None);
        };
        let at = published.at.commit_lsn;
        let left = self
            .switches_since(published.timeline)
            .min()
            .filter(|left| at >= *left);
        if left.is_some_and(|left| from >= left) {
            return Ok(None);
        }
        if let Some(last) = published.kept.filter(|last| *last >= from) {
            return Err(gap(format!(
                "parked or dead-lettered events, the last one at {last}, were lost with the old primary, and the already published events around them would be streamed again"
            )));
        }
        if left.is_none() && at >= self.system.wal_end {
            return identity(format!(
                "the server's WAL ends at {}, but event {} of the transaction at {at} was already published: the database is a restored or older copy",
                self.system.wal_end, published.event_id
            ));
        }
        Ok(Some(ReplayFilter {
            published,
            left,
            is_met: false,
        }))
    }

    /// Checks that a server on the checkpoint's own timeline is not an older copy or a clone.
    fn check_not_a_copy(
        &self,
        row: &Persisted<'_>,
        checkpoint: &Checkpoint,
    ) -> Result<(), StartError> {
        if row.position < checkpoint.lsn {
            return identity(format!(
                "the stored position is {}, but events were already published up to {}: the database is a restored or older copy",
                row.position, checkpoint.lsn
            ));
        }
        if row.epoch < checkpoint.epoch
            || (row.epoch == checkpoint.epoch && row.instance != checkpoint.instance)
        {
            return identity(format!(
                "epoch {} was claimed by worker {} on a copy of this database: this server is the original or another clone, and only one of them may publish",
                checkpoint.epoch, checkpoint.instance
            ));
        }
        Ok(())
    }
}

impl Slot {
    /// Returns the hint for a slot that [`Slot::kind_mismatch`] rejects.
    pub fn kind_mismatch_hint(&self, database: &str) -> String {
        match &self.database {
            Some(other) if other != database => {
                format!(
                    "all databases of a server share the slot names, so choose another name for postgres.slot, such as \"{}\"; if you meant the other stream, connect to database {} (postgres.url)",
                    Self::name_for(database),
                    quote::text(other)
                )
            }
            _ => "choose another name for postgres.slot".to_owned(),
        }
    }

    /// Suggests a valid slot name for a database. A checksum replaces what the name cannot hold.
    fn name_for(database: &str) -> String {
        let is_valid = |c: &char| matches!(c, 'a'..='z' | '0'..='9' | '_');
        let lowercase = database.to_ascii_lowercase().replace('-', "_");
        let kept: String = lowercase.chars().filter(is_valid).take(40).collect();
        if kept == database {
            return format!("outbox_tailer_{kept}");
        }
        let add = |sum: u16, byte: u8| sum.wrapping_mul(31).wrapping_add(byte.into());
        format!("outbox_tailer_{kept}_{:04x}", database.bytes().fold(0, add))
    }

    /// Returns why the worker cannot use this kind of slot, or `None` if it can.
    pub fn kind_mismatch(&self, name: &str, database: &str) -> Option<String> {
        let [plugin, owner] =
            [&self.plugin, &self.database].map(|name| name.as_deref().unwrap_or("none"));
        let problem = if self.slot_type != "logical" {
            &format!(
                "is a {} slot, but a logical slot is required",
                self.slot_type
            )
        } else if plugin != "pgoutput" {
            &format!("uses plugin {plugin}, but pgoutput is required")
        } else if self.database.as_deref() != Some(database) {
            &format!("belongs to database {owner}, not {database}")
        } else if self.temporary {
            "is a temporary slot of another session"
        } else if self.two_phase {
            "decodes prepared transactions (two_phase), which is not supported"
        } else {
            return None;
        };
        Some(format!("replication slot {name} {problem}"))
    }

    pub fn lost(&self, name: &str) -> Option<StartError> {
        let lost = self.wal_status.as_deref() == Some("lost");
        (lost || self.invalidation_reason.is_some()).then(|| {
            let reason = self.invalidation_reason.as_deref();
            gap(format!(
                "replication slot {name} is lost ({}): the server has removed WAL that was not streamed yet",
                reason.unwrap_or("it exceeded max_slot_wal_keep_size, or was invalidated on a standby server")
            ))
        })
    }
}

pub(crate) fn held_by_previous_connection(name: &str, pid: i32) -> String {
    format!(
        "replication slot {name} is in use by this worker's previous connection, which the server has not closed yet (active for PID {pid})"
    )
}

#[cfg(test)]
mod tests {
    use std::mem::discriminant;

    use super::*;

    fn lsn(n: u64) -> Lsn {
        Lsn::from(n)
    }

    struct World {
        system: System,
        history: Vec<(u32, Lsn)>,
        slot: Option<Slot>,
        row: Option<Persisted<'static>>,
        held: Vec<Checkpoint>,
    }

    /// Returns a state in which slot, position row and checkpoint are all at 100 on timeline 1, and
    /// the WAL ends at 200.
    fn world() -> World {
        World {
            system: System {
                identifier: "7".into(),
                timeline: 1,
                wal_end: lsn(200),
            },
            history: vec![],
            slot: Some(Slot {
                plugin: Some("pgoutput".into()),
                slot_type: "logical".into(),
                database: Some("db".into()),
                temporary: false,
                two_phase: false,
                active_pid: None,
                holder: None,
                wal_status: Some("reserved".into()),
                invalidation_reason: None,
                confirmed: Some(lsn(100)),
            }),
            row: Some(Persisted {
                system_identifier: "7",
                timeline: 1,
                position: lsn(100),
                epoch: 5,
                instance: "a",
            }),
            held: vec![Checkpoint {
                system_identifier: "7".into(),
                timeline: 1,
                history: vec![],
                lsn: lsn(100),
                requested: Some(lsn(110)),
                epoch: 5,
                instance: "a".into(),
                set_aside: None,
                published: None,
            }],
        }
    }

    impl World {
        fn row(&mut self) -> &mut Persisted<'static> {
            self.row.as_mut().unwrap()
        }
    }

    fn checked(edit: impl FnOnce(&mut World)) -> Result<Start, StartError> {
        let mut w = world();
        edit(&mut w);
        check_start(&Facts {
            slot_name: "s",
            database: "db",
            system: &w.system,
            history: &w.history,
            slot: w.slot.as_ref(),
            row: w.row,
            checkpoint: &w.held,
        })
    }

    fn starts(edit: impl FnOnce(&mut World), from: u64, phantom: Option<(u64, u64)>) {
        let start = checked(edit).expect("should start");
        let phantom = phantom.map(|(a, b)| (lsn(a), lsn(b)));
        assert_eq!(
            start,
            Start {
                from: lsn(from),
                phantom,
                passing: None
            }
        );
    }

    fn refuses<T: From<String>>(
        edit: impl FnOnce(&mut World),
        kind: fn(T) -> StartError,
        expected: &str,
    ) {
        let error = checked(edit).expect_err("should not start");
        assert_eq!(
            discriminant(&error),
            discriminant(&kind(String::new().into()))
        );
        assert!(
            error.to_string().contains(expected),
            "{error} does not say {expected:?}"
        );
    }

    const GAP: fn(Explanation) -> StartError = StartError::Gap;
    const BY_HAND: fn(Explanation) -> StartError = StartError::ByHand;
    const IDENTITY: fn(String) -> StartError = StartError::Identity;

    #[test]
    fn the_stream_starts_at_the_persisted_position() {
        starts(|_| {}, 100, None);
        starts(|w| w.held.clear(), 100, None);
        // A server crash loses confirmations that were not checkpointed.
        starts(
            |w| w.slot.as_mut().unwrap().confirmed = Some(lsn(40)),
            100,
            None,
        );
        // A position write was committed, but its reply was lost.
        starts(|w| w.row().position = lsn(110), 110, None);
        // Another worker advanced the position in the meantime.
        starts(
            |w| (w.row().position, w.row().epoch) = (lsn(150), 6),
            150,
            None,
        );
        // Another worker advanced the position and wrote a witness record.
        let other = |w: &mut World| {
            (w.row().position, w.row().epoch, w.row().instance) = (lsn(150), 6, "b");
            let witness = Checkpoint {
                lsn: lsn(140),
                requested: None,
                epoch: 6,
                instance: "b".into(),
                ..w.held[0].clone()
            };
            w.held.push(witness);
        };
        starts(other, 150, None);
        // Another worker crashed between the position write and the witness write.
        let behind = |w: &mut World| {
            w.held[0].requested = None;
            (w.row().position, w.row().epoch, w.row().instance) = (lsn(120), 6, "b");
        };
        starts(behind, 120, None);
    }

    #[test]
    fn an_externally_advanced_position_is_refused() {
        refuses(
            |w| w.row().position = lsn(111),
            BY_HAND,
            "beyond the last position that this worker wrote",
        );
        refuses(
            |w| {
                w.held.clear();
                w.row().position = lsn(201);
            },
            BY_HAND,
            "beyond the end of the server's WAL",
        );
    }

    #[test]
    fn a_missing_slot_or_row_is_a_gap_unless_both_are_missing() {
        refuses(
            |w| (w.slot, w.row) = (None, None),
            StartError::NotSetUp,
            "init",
        );
        refuses(|w| w.row = None, GAP, "no position row");
        refuses(|w| w.slot = None, GAP, "slot s does not exist");
    }

    #[test]
    fn a_slot_ahead_of_the_position_is_a_gap_that_names_both() {
        let advance = |w: &mut World| w.slot.as_mut().unwrap().confirmed = Some(lsn(0x1_0000_0000));
        refuses(advance, StartError::Ahead, "(0/64, 1/0]");
        refuses(
            |w| (advance(w), w.held.clear()).0,
            StartError::Ahead,
            "(0/64, 1/0]",
        );
    }

    #[test]
    fn lost_busy_and_unsuitable_slots_have_distinct_errors() {
        let slot = |edit: fn(&mut Slot)| move |w: &mut World| edit(w.slot.as_mut().unwrap());
        refuses(slot(|s| s.wal_status = Some("lost".into())), GAP, "is lost");
        refuses(
            slot(|s| s.invalidation_reason = Some("idle_timeout".into())),
            GAP,
            "idle_timeout",
        );
        refuses(
            slot(|s| s.active_pid = Some(42)),
            StartError::NotYet,
            "previous connection",
        );
        let by = |holder: &'static str| {
            move |w: &mut World| {
                w.held.clear();
                let slot = w.slot.as_mut().unwrap();
                (slot.active_pid, slot.holder) = (Some(42), Some(holder.to_owned()));
            }
        };
        refuses(
            by(WORKER_NAME),
            StartError::InUse,
            "PID 42, last claimed by a",
        );
        refuses(
            by("psql"),
            StartError::NotYet,
            "not an outbox-tailer worker",
        );
        refuses(
            slot(|s| s.plugin = Some("test_decoding".into())),
            GAP,
            "test_decoding",
        );
        refuses(slot(|s| s.slot_type = "physical".into()), GAP, "physical");
        refuses(
            slot(|s| s.database = Some("other".into())),
            GAP,
            "database other",
        );
        refuses(slot(|s| s.two_phase = true), GAP, "two_phase");
    }

    #[test]
    fn another_server_and_restored_copies_are_refused() {
        refuses(
            |w| w.system.identifier = "8".into(),
            IDENTITY,
            "system identifier 8",
        );
        refuses(
            |w| w.held[0].lsn = lsn(120),
            IDENTITY,
            "restored or older copy",
        );
        refuses(
            |w| (w.held[0].lsn, w.system.wal_end) = (lsn(100), lsn(99)),
            BY_HAND,
            "beyond the end of the server's WAL (0/63)",
        );
        refuses(|w| w.held[0].timeline = 2, IDENTITY, "older copy");
        refuses(
            |w| (w.held[0].lsn, w.slot) = (lsn(120), None),
            IDENTITY,
            "restored or older copy",
        );
        refuses(|w| w.row().timeline = 3, IDENTITY, "timeline 3");
    }

    /// Promotes the server to timeline 2, which branches off timeline 1 at `switch`.
    fn promoted(w: &mut World, switch: u64) {
        w.system.timeline = 2;
        w.history = vec![(1, lsn(switch))];
    }

    #[test]
    fn a_promotion_that_lost_nothing_starts_normally() {
        starts(|w| promoted(w, 110), 100, None);
    }

    #[test]
    fn a_promotion_of_a_lagging_standby_names_the_phantom_interval() {
        let lagging = |w: &mut World| {
            promoted(w, 80);
            w.row().position = lsn(70);
            w.slot.as_mut().unwrap().confirmed = Some(lsn(60));
        };
        starts(lagging, 70, Some((80, 100)));
    }

    #[test]
    fn a_synchronized_slot_may_be_ahead_of_the_row_only_up_to_the_checkpoint() {
        let synced = |confirmed| {
            move |w: &mut World| {
                promoted(w, 95);
                w.row().position = lsn(70);
                w.slot.as_mut().unwrap().confirmed = Some(lsn(confirmed));
            }
        };
        starts(synced(90), 90, Some((95, 100)));
        refuses(synced(97), StartError::Ahead, "might never be streamed");
    }

    #[test]
    fn a_clone_and_its_original_are_distinguished_by_the_epoch() {
        refuses(
            |w| w.row().epoch = 4,
            IDENTITY,
            "epoch 5 was claimed by worker a on a copy",
        );
        refuses(
            |w| w.row().instance = "b",
            IDENTITY,
            "epoch 5 was claimed by worker a on a copy",
        );
    }

    #[test]
    fn another_standby_on_the_same_timeline_is_refused() {
        let other = |w: &mut World| {
            promoted(w, 90);
            w.held[0].timeline = 2;
            w.held[0].history = vec![(1, lsn(95))];
        };
        refuses(other, IDENTITY, "did not branch off timeline 1 at 0/5F");
    }

    #[test]
    fn a_timeline_that_does_not_descend_from_the_published_one_is_refused() {
        let fork = |w: &mut World| {
            w.system.timeline = 3;
            w.history = vec![(1, lsn(50))];
            w.held[0].timeline = 2;
        };
        refuses(fork, IDENTITY, "does not descend from timeline 2");
    }

    #[test]
    fn a_quarantined_event_between_the_row_and_the_slot_is_a_gap() {
        let start = |set_aside: Option<u64>| {
            checked(|w| {
                (w.system.timeline, w.history) = (2, vec![(1, lsn(150))]);
                w.slot.as_mut().unwrap().confirmed = Some(lsn(130));
                (w.held[0].lsn, w.held[0].set_aside) = (lsn(130), set_aside.map(lsn));
            })
        };
        assert_eq!(start(None).unwrap().from, lsn(130));
        assert_eq!(
            start(Some(99)).unwrap().from,
            lsn(130),
            "the position row was replicated together with the event"
        );
        let gap = start(Some(120)).unwrap_err();
        assert!(
            matches!(&gap, StartError::Gap(_))
                && gap.to_string().contains("in between, the last one at 0/78"),
            "{gap}"
        );
    }
}
