//! The start check: may the stream start at the persisted position, judged from what the server,
//! the slot, the row and our own memory say. Pure; made at each connect and reconnect.
//!
//! C is the slot's confirmed flush LSN, P the row's position, W what we still know from before (this
//! process's memory, the witness). In normal life C ≤ W ≤ P whatever crashes between, because the
//! row is committed before the witness is written, and that before the slot is told.

#[doc(hidden)]
pub mod consistent_point;

use crate::core::place::Lsn;
use crate::core::published::{Passing, Published};
use crate::core::quote;
use crate::core::why::Why;

/// `application_name` of the worker's sessions.
pub const WORKER_NAME: &str = "outbox-tailer";

const RECOVER: &str = "; run `outbox-tailer recover`";

/// Answer to `IDENTIFY_SYSTEM`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct System {
    pub identifier: String,
    pub timeline: u32,
    pub wal_end: Lsn,
}

/// Where a slot was found.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Server {
    pub database: String,
    pub system: System,
    /// (timeline, LSN at which it was left), oldest first.
    pub history: Vec<(u32, Lsn)>,
}

impl Server {
    pub fn new(database: String, system: System, history: Vec<(u32, Lsn)>) -> Self {
        Server { database, system, history }
    }

    /// As [`judge`].
    ///
    /// # Errors
    /// See [`NoStart`].
    pub fn judge(
        &self,
        slot_name: &str,
        slot: Option<&Slot>,
        row: Option<Persisted<'_>>,
        held: &[Held],
    ) -> Result<Start, NoStart> {
        let Server { database, system, history } = self;
        judge(&Facts { slot_name, database, system, history, slot, row, held })
    }
}

/// A position known from outside the database's own WAL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held {
    pub system_identifier: String,
    pub timeline: u32,
    /// (timeline, LSN at which it was left), oldest first.
    pub history: Vec<(u32, Lsn)>,
    pub lsn: Lsn,
    /// The last position we asked for: its write may have been committed unseen. `None` where that
    /// is not known.
    pub requested: Option<Lsn>,
    pub epoch: i64,
    /// Who took the slot for that epoch.
    pub instance: String,
    /// The commit record of the last event before `lsn` that the database keeps, set aside.
    pub set_aside: Option<Lsn>,
    /// With `delivery = "exactly_once"`: what the last Kafka transaction with events has published. It may be ahead of the row,
    /// or of a timeline before this one.
    pub published: Option<Published>,
}

impl Held {
    /// Of a slot from which nobody has published.
    pub fn nothing() -> Self {
        Held {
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

    /// The position that the row had, or was about to get: so much may be confirmed.
    pub fn reached(&self) -> Lsn {
        self.published_here().map_or(self.lsn, |published| published.through.max(self.lsn))
    }

    /// Everything that is known to be published lies at or before.
    fn end(&self) -> Lsn {
        self.published_here().map_or(self.lsn, |published| published.end().max(self.lsn))
    }

    /// An LSN of an older timeline may lie behind the point where that was left.
    fn published_here(&self) -> Option<&Published> {
        self.published.as_ref().filter(|published| published.timeline == self.timeline)
    }

    /// Of two records of the witness the greater one counts: one of a worker that was held up, written after another
    /// worker has taken the slot, would take the witness back.
    pub fn rank(&self) -> (i64, u32, Lsn) {
        (self.epoch, self.timeline, self.lsn)
    }
}

/// The position row.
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
    /// `application_name` of whoever has it.
    pub holder: Option<String>,
    pub wal_status: Option<String>,
    pub invalidation_reason: Option<String>,
    pub confirmed: Option<Lsn>,
}

/// What is compared.
#[derive(Debug, Clone)]
pub struct Facts<'a> {
    pub slot_name: &'a str,
    pub database: &'a str,
    pub system: &'a System,
    /// (timeline, LSN at which it was left), oldest first.
    pub history: &'a [(u32, Lsn)],
    pub slot: Option<&'a Slot>,
    pub row: Option<Persisted<'a>>,
    /// What this process and the witness know.
    pub held: &'a [Held],
}

/// Where to start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Start {
    /// The row's position, or the slot's where it was synchronised ahead of the row: the row is to
    /// follow, since what proves that the slot is right may be gone at the next start.
    pub from: Lsn,
    /// Events in this interval were published and are gone from the surviving database: a standby
    /// that had not received them was promoted.
    pub phantom: Option<(Lsn, Lsn)>,
    /// Events that come again, and are published already.
    pub passing: Option<Passing>,
}

/// Why the stream cannot start here.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NoStart {
    /// `init` was not run.
    #[error("{0}")]
    NotSetUp(Why),
    /// The slot is not ready.
    #[error("{0}")]
    NotYet(String),
    /// Another worker has the slot.
    #[error("{0}")]
    InUse(String),
    /// Events may be missing from the stream.
    #[error("{0}")]
    Gap(Why),
    /// A gap too, unless something that was not asked yet knows that we confirmed so much.
    #[error("{0}")]
    Ahead(Why),
    /// The position row was changed by another hand, which no later look would find again.
    #[error("{0}")]
    ByHand(Why),
    /// Another server, a copy, or a history that does not hold what was published.
    #[error("{0}")]
    Identity(String),
}

/// # Errors
/// See [`NoStart`]; the text names the positions.
pub fn judge(facts: &Facts<'_>) -> Result<Start, NoStart> {
    decide(facts, true)
}

/// Runs the start check for a caller that does not need the slot itself, so that another session may have it.
#[cfg(feature = "worker")]
pub(crate) fn judge_history(facts: &Facts<'_>) -> Result<Start, NoStart> {
    decide(facts, false)
}

fn decide(facts: &Facts<'_>, needs_slot: bool) -> Result<Start, NoStart> {
    let name = facts.slot_name;
    let (slot, row) = facts.set_up().map_err(|problem| facts.unless_a_copy(problem))?;
    if let Some(problem) = slot.unsuitable(name, facts.database) {
        return Err(facts.unless_a_copy(problem));
    }
    if needs_slot {
        facts.is_free(slot, &row)?;
    }
    facts.is_of_this_server(&row)?;
    // What was published and is gone, and how far what was published is in this server's history.
    let (mut phantom, mut proven): (Option<(Lsn, Lsn)>, Option<Lsn>) = (None, None);
    for held in facts.held {
        facts.is_moved_by_us(&row, held)?;
        let (survives, gone) = facts.survives(&row, held)?;
        if gone.is_some_and(|(_, to)| phantom.is_none_or(|(_, known)| known < to)) {
            phantom = gone;
        }
        proven = proven.max(Some(survives));
    }
    let position = row.position;
    let confirmed = slot.confirmed.ok_or_else(|| NoStart::NotYet(format!("replication slot {name} is not ready yet: it has no confirmed_flush_lsn")))?;
    // After a failover the slot may have been synchronised before the row: fine where we know that
    // we confirmed so much ourselves.
    if confirmed > position && proven.is_none_or(|proven| proven < confirmed) {
        let cause = format!(
            "replication slot {name} is confirmed up to {confirmed}, ahead of the stored position {position}: the slot was advanced or recreated externally, and events in ({position}, {confirmed}] might never be streamed"
        );
        return Err(NoStart::Ahead(Why::new(cause, RECOVER)));
    }
    // An event that was set aside went into the database with the row, and is nowhere else.
    let set_aside = facts.held.iter().filter_map(|held| held.set_aside).max();
    if let Some(last) = set_aside.filter(|last| confirmed > position && *last >= position) {
        let cause = format!(
            "replication slot {name} was synchronized up to {confirmed}, ahead of the stored position {position}: events that were parked or dead-lettered in between, the last one at {last}, might have been lost with the old primary"
        );
        return Err(NoStart::Gap(Why::new(cause, RECOVER)));
    }
    let from = position.max(confirmed);
    let passing =
        facts.held.iter().filter_map(|held| facts.passing(held, from).transpose()).next_back().transpose()?;
    Ok(Start { from, phantom, passing })
}

fn identity<T>(what: String) -> Result<T, NoStart> {
    Err(NoStart::Identity(what))
}

impl<'a> Facts<'a> {
    /// Slot and row, where both are there.
    fn set_up(&self) -> Result<(&'a Slot, Persisted<'a>), NoStart> {
        let name = self.slot_name;
        match (self.slot, self.row) {
            (Some(slot), Some(row)) => Ok((slot, row)),
            (None, None) => {
                let cause =
                    format!("neither replication slot {name} nor its position row exists in database {}", self.database);
                Err(NoStart::NotSetUp(Why::new(cause, "; run `outbox-tailer init`")))
            }
            (Some(_), None) => {
                let cause = format!(
                    "replication slot {name} exists but has no position row: the slot was not created by `outbox-tailer init`, or the row was deleted"
                );
                let remedy = format!(
                    "; to use the slot as it is, run `outbox-tailer init --adopt-slot {name}`, or `outbox-tailer adopt` if it belongs to a Debezium connector"
                );
                Err(NoStart::Gap(Why::new(cause, &remedy)))
            }
            (None, Some(row)) => {
                let cause = format!(
                    "replication slot {name} does not exist: unpublished events after position {} can only be recovered from the outbox table",
                    row.position
                );
                Err(NoStart::Gap(Why::new(cause, RECOVER)))
            }
        }
    }

    /// A copy of the server may come without its slots, and to recover there is to publish beside the original.
    fn unless_a_copy(&self, problem: NoStart) -> NoStart {
        let Some(row) = self.row.filter(|row| row.system_identifier == self.system.identifier) else {
            return problem;
        };
        let judged = self.held.iter().try_for_each(|held| self.survives(&row, held).map(drop));
        judged.err().unwrap_or(problem)
    }

    fn is_free(&self, slot: &Slot, row: &Persisted<'_>) -> Result<(), NoStart> {
        let Some(pid) = slot.active_pid else { return Ok(()) };
        let (name, last) = (self.slot_name, row.instance);
        let held =
            |held: &Held| held.requested.is_some() && (held.epoch, &*held.instance) == (row.epoch, last);
        Err(match slot.holder.as_deref() {
            _ if self.held.iter().any(held) => NoStart::NotYet(format!(
                "replication slot {name} is in use by this worker's previous connection, which the server has not closed yet (active for PID {pid})"
            )),
            None | Some(WORKER_NAME) => NoStart::InUse(format!(
                "replication slot {name} is in use by another worker (active for PID {pid}, last claimed by {last})"
            )),
            Some(other) => NoStart::NotYet(format!(
                "replication slot {name} is in use by {other:?}, which is not an outbox-tailer worker (active for PID {pid}): no events are being published"
            )),
        })
    }

    fn is_of_this_server(&self, row: &Persisted<'_>) -> Result<(), NoStart> {
        let system = self.system;
        if row.system_identifier != system.identifier {
            return identity(format!(
                "this server has system identifier {}, but the position row was created on system {}: this is a different server, or it had a major version upgrade",
                system.identifier, row.system_identifier
            ));
        }
        // The row's own timeline only tells that the server is not older than it.
        if row.timeline > system.timeline {
            return identity(format!(
                "this server is on timeline {}, but the position row was written on the later timeline {}",
                system.timeline, row.timeline
            ));
        }
        if row.position > system.wal_end {
            let limit = format!("is beyond the end of the server's WAL ({})", system.wal_end);
            return Err(self.by_hand(row, &limit));
        }
        Ok(())
    }

    fn by_hand(&self, row: &Persisted<'_>, limit: &str) -> NoStart {
        let cause = format!(
            "the position row of replication slot {} was modified externally: its position {} {limit}, so earlier events might not have been published",
            self.slot_name, row.position
        );
        NoStart::ByHand(Why::new(cause, RECOVER))
    }

    fn is_moved_by_us(&self, row: &Persisted<'_>, held: &Held) -> Result<(), NoStart> {
        if let Some(requested) = held.requested
            && (held.epoch, &*held.instance) == (row.epoch, row.instance)
            && row.position > requested
        {
            return Err(self.by_hand(row, &format!("is beyond the last position that this worker wrote ({requested})")));
        }
        Ok(())
    }

    /// Up to where what was published is in this server's history, and what is not: it was published on a server that is
    /// lost.
    fn survives(&self, row: &Persisted<'_>, held: &Held) -> Result<(Lsn, Option<(Lsn, Lsn)>), NoStart> {
        let (system, history) = (self.system, self.history);
        if held.system_identifier != system.identifier {
            return identity(format!(
                "this server has system identifier {}, but events were published from a server with system identifier {}",
                system.identifier, held.system_identifier
            ));
        }
        if held.timeline > system.timeline {
            return identity(format!(
                "this server is on timeline {}, but events were already published from timeline {}: the database is an older copy",
                system.timeline, held.timeline
            ));
        }
        // Two standbys can both become timeline 2.
        let left = |(timeline, _): &&(u32, Lsn)| history.iter().find(|(t, _)| t == timeline);
        if let Some((timeline, was)) = held.history.iter().find(|h| left(h).is_some_and(|now| now.1 != h.1)) {
            return identity(format!(
                "this server did not branch off timeline {timeline} at {was}, as did the server that events were published from: a different standby server was promoted"
            ));
        }
        if held.timeline == system.timeline {
            return self.is_the_original(row, held).map(|()| (held.reached(), None));
        }
        let Some((_, switch)) = history.iter().find(|(timeline, _)| *timeline == held.timeline) else {
            return identity(format!(
                "this server's timeline {} does not descend from timeline {}, from which events were published",
                system.timeline, held.timeline
            ));
        };
        let gone = (*switch < held.end()).then_some((*switch, held.end()));
        let left = history.iter().filter(|(timeline, _)| *timeline >= held.timeline).map(|(_, lsn)| *lsn);
        Ok((left.fold(held.reached(), Lsn::min), gone))
    }

    /// What was published, and comes again in a stream from there.
    fn passing(&self, held: &Held, from: Lsn) -> Result<Option<Passing>, NoStart> {
        let published = held.published.as_ref().filter(|published| published.at.commit_lsn >= from);
        let Some(published) = published.cloned() else { return Ok(None) };
        let left = self.history.iter().filter(|(timeline, _)| *timeline >= published.timeline);
        let left = left.map(|(_, lsn)| *lsn).min();
        let at = published.at.commit_lsn;
        let left = left.filter(|left| at >= *left);
        if left.is_some_and(|left| from >= left) {
            return Ok(None);
        }
        if let Some(last) = published.kept.filter(|last| *last >= from) {
            let cause = format!(
                "parked or dead-lettered events, the last one at {last}, were lost with the old primary, and the already published events around them would be streamed again"
            );
            return Err(NoStart::Gap(Why::new(cause, RECOVER)));
        }
        if left.is_none() && at >= self.system.wal_end {
            return identity(format!(
                "the server's WAL ends at {}, but event {} of the transaction at {at} was already published: the database is a restored or older copy",
                self.system.wal_end, published.event_id
            ));
        }
        Ok(Some(Passing { published, left, is_met: false }))
    }

    /// On the timeline on which we have published: no copy, and no clone.
    fn is_the_original(&self, row: &Persisted<'_>, held: &Held) -> Result<(), NoStart> {
        if row.position < held.lsn {
            return identity(format!(
                "the stored position is {}, but events were already published up to {}: the database is a restored or older copy",
                row.position, held.lsn
            ));
        }
        if row.epoch < held.epoch || (row.epoch == held.epoch && row.instance != held.instance) {
            return identity(format!(
                "epoch {} was claimed by worker {} on a copy of this database: this server is the original or another clone, and only one of them may publish",
                held.epoch, held.instance
            ));
        }
        Ok(())
    }
}

impl Slot {
    fn unsuitable(&self, name: &str, database: &str) -> Option<NoStart> {
        if let Some(what) = self.wrong_kind(name, database) {
            return Some(NoStart::Gap(what.into()));
        }
        self.lost(name)
    }

    /// What to do where it is not of the right kind.
    pub fn right_kind(&self, database: &str) -> String {
        match &self.database {
            Some(other) if other != database => {
                format!(
                    "connect to database {} (postgres.url), or choose another name for postgres.slot",
                    quote::text(other)
                )
            }
            _ => "choose another name for postgres.slot".to_owned(),
        }
    }

    /// Why this is no slot of ours; `None` when it is of the right kind.
    pub fn wrong_kind(&self, name: &str, database: &str) -> Option<String> {
        if self.slot_type != "logical" {
            return Some(format!("replication slot {name} is a {} slot, but a logical slot is required", self.slot_type));
        }
        if self.plugin.as_deref() != Some("pgoutput") {
            return Some(format!(
                "replication slot {name} uses plugin {}, but pgoutput is required",
                self.plugin.as_deref().unwrap_or("none")
            ));
        }
        if self.database.as_deref() != Some(database) {
            return Some(format!(
                "replication slot {name} belongs to database {}, not {database}",
                self.database.as_deref().unwrap_or("none")
            ));
        }
        if self.temporary {
            return Some(format!("replication slot {name} is a temporary slot of another session"));
        }
        if self.two_phase {
            return Some(format!(
                "replication slot {name} decodes prepared transactions (two_phase), which is not supported"
            ));
        }
        None
    }

    pub fn lost(&self, name: &str) -> Option<NoStart> {
        let lost = self.wal_status.as_deref() == Some("lost");
        (lost || self.invalidation_reason.is_some()).then(|| {
            let reason = self.invalidation_reason.as_deref();
            let cause = format!(
                "replication slot {name} is lost ({}): the server has removed WAL that was not streamed yet",
                reason.unwrap_or("it exceeded max_slot_wal_keep_size, or was invalidated on a standby server")
            );
            NoStart::Gap(Why::new(cause, RECOVER))
        })
    }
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
        held: Vec<Held>,
    }

    /// C = 100, P = 100, W = 100 on timeline 1, WAL end 200.
    fn world() -> World {
        World {
            system: System { identifier: "7".into(), timeline: 1, wal_end: lsn(200) },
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
            held: vec![Held {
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

    fn judged(edit: impl FnOnce(&mut World)) -> Result<Start, NoStart> {
        let mut w = world();
        edit(&mut w);
        judge(&Facts {
            slot_name: "s",
            database: "db",
            system: &w.system,
            history: &w.history,
            slot: w.slot.as_ref(),
            row: w.row,
            held: &w.held,
        })
    }

    fn starts(edit: impl FnOnce(&mut World), from: u64, phantom: Option<(u64, u64)>) {
        let start = judged(edit).expect("should start");
        let phantom = phantom.map(|(a, b)| (lsn(a), lsn(b)));
        assert_eq!(start, Start { from: lsn(from), phantom, passing: None });
    }

    fn refuses<T: From<String>>(edit: impl FnOnce(&mut World), kind: fn(T) -> NoStart, says: &str) {
        let error = judged(edit).expect_err("should not start");
        assert_eq!(discriminant(&error), discriminant(&kind(String::new().into())));
        assert!(error.to_string().contains(says), "{error} does not say {says:?}");
    }

    const GAP: fn(Why) -> NoStart = NoStart::Gap;
    const BY_HAND: fn(Why) -> NoStart = NoStart::ByHand;
    const IDENTITY: fn(String) -> NoStart = NoStart::Identity;

    #[test]
    fn the_stream_starts_at_the_persisted_position() {
        starts(|_| {}, 100, None);
        starts(|w| w.held.clear(), 100, None);
        // A crash of the server forgets confirmations that were not checkpointed.
        starts(|w| w.slot.as_mut().unwrap().confirmed = Some(lsn(40)), 100, None);
        // A write whose answer we did not get.
        starts(|w| w.row().position = lsn(110), 110, None);
        // Another worker moved on while we were away.
        starts(|w| (w.row().position, w.row().epoch) = (lsn(150), 6), 150, None);
        // The same, and the witness knows it.
        let other = |w: &mut World| {
            (w.row().position, w.row().epoch, w.row().instance) = (lsn(150), 6, "b");
            let witness =
                Held { lsn: lsn(140), requested: None, epoch: 6, instance: "b".into(), ..w.held[0].clone() };
            w.held.push(witness);
        };
        starts(other, 150, None);
        // A crash between the row and the witness.
        let behind = |w: &mut World| {
            w.held[0].requested = None;
            (w.row().position, w.row().epoch, w.row().instance) = (lsn(120), 6, "b");
        };
        starts(behind, 120, None);
    }

    #[test]
    fn a_position_that_another_hand_has_raised_is_refused() {
        refuses(|w| w.row().position = lsn(111), BY_HAND, "beyond the last position that this worker wrote");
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
    fn a_slot_or_a_row_alone_is_refused_and_neither_is_a_mistake() {
        refuses(|w| (w.slot, w.row) = (None, None), NoStart::NotSetUp, "init");
        refuses(|w| w.row = None, GAP, "no position row");
        refuses(|w| w.slot = None, GAP, "slot s does not exist");
    }

    #[test]
    fn a_slot_ahead_of_the_position_is_a_gap_that_names_both() {
        let advance = |w: &mut World| w.slot.as_mut().unwrap().confirmed = Some(lsn(0x1_0000_0000));
        refuses(advance, NoStart::Ahead, "(0/64, 1/0]");
        refuses(|w| (advance(w), w.held.clear()).0, NoStart::Ahead, "(0/64, 1/0]");
    }

    #[test]
    fn a_slot_that_is_lost_busy_or_of_another_kind_is_told_apart() {
        let slot = |edit: fn(&mut Slot)| move |w: &mut World| edit(w.slot.as_mut().unwrap());
        refuses(slot(|s| s.wal_status = Some("lost".into())), GAP, "is lost");
        refuses(slot(|s| s.invalidation_reason = Some("idle_timeout".into())), GAP, "idle_timeout");
        refuses(slot(|s| s.active_pid = Some(42)), NoStart::NotYet, "previous connection");
        let by = |holder: &'static str| {
            move |w: &mut World| {
                w.held.clear();
                let slot = w.slot.as_mut().unwrap();
                (slot.active_pid, slot.holder) = (Some(42), Some(holder.to_owned()));
            }
        };
        refuses(by(WORKER_NAME), NoStart::InUse, "PID 42, last claimed by a");
        refuses(by("psql"), NoStart::NotYet, "not an outbox-tailer worker");
        refuses(slot(|s| s.plugin = Some("test_decoding".into())), GAP, "test_decoding");
        refuses(slot(|s| s.slot_type = "physical".into()), GAP, "physical");
        refuses(slot(|s| s.database = Some("other".into())), GAP, "database other");
        refuses(slot(|s| s.two_phase = true), GAP, "two_phase");
    }

    #[test]
    fn another_server_and_restored_copies_are_refused() {
        refuses(|w| w.system.identifier = "8".into(), IDENTITY, "system identifier 8");
        refuses(|w| w.held[0].lsn = lsn(120), IDENTITY, "restored or older copy");
        refuses(
            |w| (w.held[0].lsn, w.system.wal_end) = (lsn(100), lsn(99)),
            BY_HAND,
            "beyond the end of the server's WAL (0/63)",
        );
        refuses(|w| w.held[0].timeline = 2, IDENTITY, "older copy");
        refuses(|w| (w.held[0].lsn, w.slot) = (lsn(120), None), IDENTITY, "restored or older copy");
        refuses(|w| w.row().timeline = 3, IDENTITY, "timeline 3");
    }

    /// Timeline 2, left timeline 1 at `switch`.
    fn promoted(w: &mut World, switch: u64) {
        w.system.timeline = 2;
        w.history = vec![(1, lsn(switch))];
    }

    #[test]
    fn a_promotion_that_lost_nothing_goes_on() {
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
    fn a_slot_synchronised_ahead_of_the_row_is_fine_only_below_what_we_know() {
        let synced = |confirmed| {
            move |w: &mut World| {
                promoted(w, 95);
                w.row().position = lsn(70);
                w.slot.as_mut().unwrap().confirmed = Some(lsn(confirmed));
            }
        };
        starts(synced(90), 90, Some((95, 100)));
        refuses(synced(97), NoStart::Ahead, "might never be streamed");
    }

    #[test]
    fn a_clone_and_its_original_are_told_apart_by_the_epoch() {
        refuses(|w| w.row().epoch = 4, IDENTITY, "epoch 5 was claimed by worker a on a copy");
        refuses(|w| w.row().instance = "b", IDENTITY, "epoch 5 was claimed by worker a on a copy");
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
    fn a_timeline_that_does_not_descend_from_ours_is_refused() {
        let fork = |w: &mut World| {
            w.system.timeline = 3;
            w.history = vec![(1, lsn(50))];
            w.held[0].timeline = 2;
        };
        refuses(fork, IDENTITY, "does not descend from timeline 2");
    }

    #[test]
    fn what_was_set_aside_is_gone_where_the_slot_is_ahead_of_the_row() {
        let start = |set_aside: Option<u64>| {
            judged(|w| {
                (w.system.timeline, w.history) = (2, vec![(1, lsn(150))]);
                w.slot.as_mut().unwrap().confirmed = Some(lsn(130));
                (w.held[0].lsn, w.held[0].set_aside) = (lsn(130), set_aside.map(lsn));
            })
        };
        assert_eq!(start(None).unwrap().from, lsn(130));
        assert_eq!(start(Some(99)).unwrap().from, lsn(130), "the position row was replicated together with the event");
        let gap = start(Some(120)).unwrap_err();
        assert!(
            matches!(&gap, NoStart::Gap(_))
                && gap.to_string().contains("in between, the last one at 0/78"),
            "{gap}"
        );
    }
}
