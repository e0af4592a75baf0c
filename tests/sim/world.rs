//! Runs one history: schedules the workers, their environment and the faults, and checks the
//! invariants at each step.

pub mod automatic;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::Lsn;
use outbox_tailer::core::outbox_config::OnPoison;
use outbox_tailer::core::quarantine::QuarantinedEvent;
use outbox_tailer::core::recovery::Decline;
use outbox_tailer::core::session_state::SessionLimits;
use outbox_tailer::core::start_check::{Checkpoint, StartError};

use crate::broker::{Broker, PARTITIONS};
use crate::quarantine::UnpublishableEvents;
use crate::recovery::recover;
use crate::repeats;
use crate::server::{Connection, Event, Server};
use crate::streaming::Wal;
use crate::transactions::{LateCommit, State};
use crate::worker::{self, Outcome, Phase, Task, Worker};

/// Prints one line of the trace, if tracing is enabled.
macro_rules! note {
    ($env:expr, $($what:tt)*) => {
        if $env.trace {
            eprintln!("{:>10.3?} {}", $env.now, format_args!($($what)*));
        }
    };
}
pub(crate) use note;

const KEYS: u8 = 4;

/// An external change that happens once in some histories, after which the worker is expected to
/// halt.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExternalChange {
    AdvanceSlot,
    RecreateSlot,
    DropSlot,
    /// A standby without the slot is promoted.
    PromoteWithoutSlot,
    /// Another standby server replaces the promoted one, on a timeline with the same number.
    Fork,
    /// The data directory is restored from a backup.
    Restore,
    /// A copy runs alongside the original, with a worker of its own.
    Clone,
    /// The stream is sealed for the move to another server.
    Seal,
}

const EXTERNAL_CHANGES: [ExternalChange; 8] = [
    ExternalChange::AdvanceSlot,
    ExternalChange::RecreateSlot,
    ExternalChange::DropSlot,
    ExternalChange::PromoteWithoutSlot,
    ExternalChange::Fork,
    ExternalChange::Restore,
    ExternalChange::Clone,
    ExternalChange::Seal,
];

/// The parameters of one history. Each fault is disabled in some histories, so that the other
/// faults get further.
pub struct Settings {
    pub bounds: SessionLimits,
    pub witness: bool,
    /// Whether events are published in Kafka transactions.
    pub exactly_once: bool,
    /// The memory for streamed transactions, if the server streams them.
    pub streaming_bytes: Option<usize>,
    /// Whether the application updates rows, and the workers apply that.
    pub has_updates: bool,
    /// Whether a command waits for the position to pass each commit.
    has_waiters: bool,
    foreign: Option<ExternalChange>,
    steps: usize,
    workers: usize,
    pub unpublishable: Option<UnpublishableEvents>,
    /// See [`World::enable_rejections`].
    has_many_rejections: bool,
    faults: [u32; FAULTS.len()],
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// A statement, a query or a connection fails at any time.
    Sql,
    Kafka,
    Witness,
    Kill,
    Stop,
    Cut,
    BlackHole,
    Stall,
    Crash,
    Promote,
    Idle,
}

const FAULTS: [Fault; 11] = [
    Fault::Sql,
    Fault::Kafka,
    Fault::Witness,
    Fault::Kill,
    Fault::Stop,
    Fault::Cut,
    Fault::BlackHole,
    Fault::Stall,
    Fault::Crash,
    Fault::Promote,
    Fault::Idle,
];

impl Settings {
    fn new(seed: u64, rng: &mut Rng, has_waiters: bool, exactly_once: bool) -> Self {
        let foreign = if rng.u8(..) < 80 {
            rng.choice(EXTERNAL_CHANGES)
        } else {
            None
        };
        let mut faults = FAULTS.map(|_| if rng.bool() { rng.u32(1..8) } else { 0 });
        if foreign == Some(ExternalChange::Fork) {
            faults[Fault::Promote as usize] = 12; // there has to be a timeline 2 first
        }
        let poisoning = UnpublishableEvents::new(seed);
        let mut bounds = worker::bounds(rng);
        if poisoning
            .as_ref()
            .is_some_and(|poisoning| poisoning.limit_unknown)
        {
            (bounds.knows_limits, bounds.alone_over_bytes) = (false, usize::MAX);
        }
        Settings {
            bounds,
            witness: (rng.u8(..) < 200) | exactly_once,
            exactly_once,
            streaming_bytes: None,
            has_updates: false,
            has_waiters,
            foreign,
            steps: rng.usize(200..1500),
            workers: rng.usize(1..=2),
            unpublishable: poisoning,
            has_many_rejections: false,
            faults,
        }
    }
}

impl Settings {
    fn uses_dead_letters(&self) -> bool {
        let on_poison = self
            .unpublishable
            .as_ref()
            .map(|poisoning| &poisoning.on_poison);
        matches!(on_poison, Some(OnPoison::DeadLetter(_)))
    }
}

/// The statement that advances the position.
#[derive(Debug, Clone)]
pub struct Statement {
    pub server: usize,
    pub epoch: i64,
    pub from: u64,
    pub to: u64,
    /// The quarantined events that are committed with the position.
    pub quarantined: Vec<Arc<QuarantinedEvent>>,
}

/// The state of everything outside the workers.
pub struct Env {
    pub rng: Rng,
    pub trace: bool,
    pub now: Duration,
    pub settings: Settings,
    /// The original server or its replacement, optionally followed by a clone.
    pub servers: Vec<Server>,
    pub connections: Vec<Connection>,
    pub broker: Broker,
    /// The current witness record.
    pub witness: Option<Checkpoint>,
    /// Whether a recovery has rewritten that record, so that it no longer claims to name the last event.
    pub is_witness_rewritten: bool,
    /// The statements of ended sessions, which may still take effect, as may their witness writes
    /// and commits.
    pub left: Vec<Statement>,
    pub late_witness: Vec<Checkpoint>,
    pub late_commits: Vec<LateCommit>,
    /// Each event's key, and the value that it got from its server's sequence.
    pub issued: HashMap<u32, (u8, u32)>,
    pub stream_commits: u64,
    pub fallbacks: u64,
    /// The number of events that a session has omitted after a rejection.
    pub omitted: u64,
    /// `None` unless the workers recover by themselves.
    pub automatic: Option<automatic::Automatic>,
    healing: bool,
    instances: u32,
    standby: Option<Server>,
    backup: Option<Server>,
    events: u32,
    oracle: Oracle,
}

/// The true state of the history, which only the invariant checks may use.
#[derive(Default)]
struct Oracle {
    committed: HashMap<u32, Event>,
    acked: HashSet<u32>,
    visible: HashSet<u32>,
    /// The visible events that have a record from a Kafka transaction.
    in_transactions: HashSet<u32>,
    /// The events that may be dead-lettered, so that later events of their keys need not wait for
    /// them.
    letters: HashSet<u32>,
    set_aside: u64,
    parked: HashSet<u32>,
    /// Whether a promoted server's position row is older than some quarantined events.
    lost_quarantined: bool,
    /// The event ids of each key on the first server, in commit order.
    order: HashMap<u8, Vec<u32>>,
    /// The offset up to which each partition's log has been checked.
    checked_offsets: [usize; PARTITIONS],
    /// The number of events in aborted Kafka transactions.
    aborted: usize,
    /// Whether a late EndTxn has committed events without their witness record, so that they may be
    /// duplicated. The real producers prevent that. It is injected to show that even then nothing is lost.
    torn: bool,
    /// The highest-ranking witness record ever written. `witnessed` is the highest position.
    best: Option<Checkpoint>,
    witnessed: u64,
    /// The timeline switch point and the end of the published events that a promotion has lost.
    phantom: Option<(u64, u64)>,
    promoted: bool,
    foreign: Option<ExternalChange>,
    /// The reason why no stream may start, for each server.
    must_refuse: [Option<&'static str>; 2],
    refusals: u32,
    /// Whether the server is a restored copy on which a stream may start but must not confirm
    /// anything.
    must_not_advance: bool,
}

impl Oracle {
    /// Returns whether a worker has got another history of the database than the one that was published.
    fn has_two_histories(&self) -> bool {
        use ExternalChange::{Clone, Fork, Restore};
        matches!(self.foreign, Some(Clone | Fork | Restore))
    }
}

pub struct World {
    env: Env,
    workers: Vec<Worker>,
}

/// The statistics of a finished history.
pub struct HistoryStats {
    pub steps: u64,
    pub events: u64,
    pub repeats: u64,
    pub sessions: u64,
    pub foreign: Option<ExternalChange>,
    pub refused: bool,
    pub set_aside: u64,
    pub stream_commits: u64,
    pub fallbacks: u64,
    pub omitted: u64,
    pub recoveries: u64,
    pub declined: Vec<Decline>,
}

impl Env {
    /// Returns whether an operation fails now, with probability `n`/256 if SQL faults are enabled.
    pub fn faulty(&mut self, n: u8) -> bool {
        !self.healing && self.settings.faults[Fault::Sql as usize] > 0 && self.rng.u8(..) < n
    }

    pub fn instance(&mut self) -> String {
        self.instances += 1;
        format!("i{}", self.instances)
    }

    pub fn start_replication(&mut self, at: usize, from: u64, streams: bool) -> usize {
        let index = self.connections.len();
        let server = &mut self.servers[at];
        self.connections
            .push(Connection::start(server, at, from, streams));
        if let Some(slot) = &mut server.slot {
            slot.active = Some(index);
        }
        index
    }

    /// Checks at the start of a session that every event which it will not receive is already in
    /// Kafka or parked. `remembered` is the highest position that the worker or the witness record
    /// knows.
    pub fn started(
        &mut self,
        at: usize,
        connection: usize,
        position: u64,
        phantom: Option<(Lsn, Lsn)>,
        remembered: Lsn,
    ) {
        if let Some(why) = self.oracle.must_refuse[at] {
            panic!("a stream starts, although {why}");
        }
        let start = self.connections[connection].start;
        let waits: HashSet<u32> = self.servers[at]
            .parked
            .iter()
            .map(|parked| parked.event.id)
            .collect();
        for transaction in self.servers[at]
            .committed
            .iter()
            .take_while(|t| t.commit_lsn < start)
        {
            for event in transaction.events() {
                let id = event.id;
                assert!(
                    self.oracle.acked.contains(&id) || waits.contains(&id),
                    "the stream starts at {start}, event {id} is not published"
                );
            }
        }
        assert!(
            start == position,
            "the stream starts at {start}, the position is {position}"
        );
        if let Some((left, to)) = self.oracle.phantom
            && u64::from(remembered) >= to
        {
            let is_reported = phantom
                .is_some_and(|(from, until)| u64::from(from) <= left && u64::from(until) >= to);
            assert!(
                is_reported,
                "events in ({left}, {to}] are lost, but the start check reports {phantom:?}"
            );
            self.oracle.phantom = None;
        }
    }

    pub fn refused(&mut self, at: usize, why: &StartError) {
        self.oracle.refusals += 1;
        // After a promotion, only a witness record can prove that a worker confirmed a slot that is
        // ahead of the position row.
        let unproven =
            self.oracle.promoted && !self.settings.witness && matches!(why, StartError::Ahead(_));
        let unproven =
            unproven || (self.oracle.lost_quarantined && matches!(why, StartError::Gap(_)));
        let unproven =
            unproven || (self.servers[at].skips_commits() && matches!(why, StartError::Gap(_)));
        let expected =
            self.oracle.foreign.is_some() || self.oracle.must_refuse[at].is_some() || unproven;
        assert!(expected, "refused without a cause: {why}");
    }

    pub fn check_position_write(&mut self, connection: usize, to: u64) {
        let confirmable = &self.connections[connection].confirmable;
        assert!(
            confirmable.contains(&to),
            "{to} is neither the end of a commit nor a keepalive between them"
        );
    }

    /// Returns whether a command is waiting for an LSN beyond the position row.
    pub fn is_awaited(&self, connection: usize) -> bool {
        let server = &self.servers[self.connections[connection].server];
        self.settings.has_waiters && server.awaited > server.row.position
    }

    /// Runs a position update, and checks that every event before the new position is acknowledged
    /// or parked.
    fn execute(&mut self, statement: Statement) -> bool {
        let Statement {
            server,
            epoch,
            from,
            to,
            quarantined: asides,
        } = statement;
        let server = &mut self.servers[server];
        if !server.advance(epoch, from, to) {
            return false;
        }
        assert!(
            !self.oracle.must_not_advance,
            "position {to} is persisted on a restored copy"
        );
        server.store_parked(&asides, to);
        for aside in &asides {
            note!(
                self,
                "event {} is quarantined at {}: {:?}",
                aside.event_id,
                aside.place,
                aside.why
            );
        }
        self.oracle.set_aside += asides.len() as u64;
        // The reason is lost if the event has become publishable, or a server lacks its rejection.
        if !self.broker.has_raised_limits && !self.oracle.promoted && self.oracle.foreign.is_none()
        {
            repeats::check_reasons(&asides);
        }
        self.oracle
            .parked
            .extend(server.parked.iter().map(|parked| parked.event.id));
        let waits: HashSet<u32> = server.parked.iter().map(|parked| parked.event.id).collect();
        let passed = server.committed.iter().skip_while(|t| t.commit_lsn < from);
        for event in passed
            .take_while(|t| t.commit_lsn < to)
            .flat_map(|t| t.events())
        {
            let id = event.id;
            assert!(
                self.oracle.acked.contains(&id)
                    || waits.contains(&id)
                    || self.oracle.has_two_histories(),
                "position {to} is persisted, event {id} before it is not acknowledged"
            );
            // With `exactly_once`, a failover can lose the entry of a dead letter.
            if !(self.settings.exactly_once && self.oracle.promoted) {
                repeats::check_stored(event, &asides, &self.broker);
            }
        }
        note!(self, "position {to} is persisted");
        true
    }

    /// Writes a witness record, and checks that it is not ahead of the position row.
    fn write_witness(&mut self, at: Option<usize>, record: Checkpoint) {
        let position = u64::from(record.lsn);
        let reached = u64::from(record.reached());
        if let Some(at) = at {
            let persisted = self.servers[at].row.position;
            assert!(
                position <= persisted || self.oracle.promoted || self.oracle.foreign.is_some(),
                "the witness has {position}, the row {persisted}"
            );
        }
        note!(
            self,
            "the witness has {position} of epoch {}, published {:?}",
            record.epoch,
            record.published
        );
        self.oracle.witnessed = self.oracle.witnessed.max(reached);
        // This is the check in `promote`, for a Kafka transaction that commits only after the
        // promotion.
        let timeline = self.servers[0].timeline;
        let row = self.servers[0].row.position;
        let is_late = self.settings.exactly_once && record.timeline < timeline;
        self.oracle.lost_quarantined |=
            is_late && record.set_aside.is_some_and(|at| u64::from(at) >= row);
        let rank = |record: &Checkpoint| (record.epoch, record.timeline, record.lsn);
        self.oracle.best = self
            .oracle
            .best
            .take()
            .into_iter()
            .chain([record.clone()])
            .max_by_key(rank);
        self.is_witness_rewritten &= self.witness.as_ref().map(rank) > Some(rank(&record));
        self.witness = self
            .witness
            .take()
            .into_iter()
            .chain([record])
            .max_by_key(Checkpoint::rank);
    }

    /// Processes one status update, and checks that the confirmed LSN is both persisted and
    /// witnessed.
    fn receive_status(&mut self, connection: usize) {
        let at = &mut self.connections[connection];
        let server = &mut self.servers[at.server];
        let Some(confirmed) = at.receive_status(server, &mut self.rng) else {
            return;
        };
        let persisted = server.row.position;
        let witnessed = self.oracle.witnessed;
        note!(self, "the slot is confirmed up to {confirmed}");
        if self.oracle.foreign.is_none() {
            assert!(
                confirmed <= persisted,
                "confirmed is {confirmed}, persisted only {persisted}"
            );
            let fits = !self.settings.witness || confirmed <= witnessed;
            assert!(fits, "confirmed is {confirmed}, witnessed only {witnessed}");
        }
    }

    /// Closes a connection from the server's side. Pending status updates may or may not be
    /// processed.
    fn close(&mut self, connection: usize) {
        if self.connections[connection].closed {
            return;
        }
        for _ in 0..self
            .rng
            .usize(..=self.connections[connection].statuses.len())
        {
            self.receive_status(connection);
        }
        let at = &mut self.connections[connection];
        at.statuses.clear();
        at.closed = true;
        at.socket.truncate(self.rng.usize(..=at.socket.len()));
        if let Some(slot) = &mut self.servers[at.server].slot
            && slot.active == Some(connection)
        {
            slot.active = None;
        }
    }

    fn close_all(&mut self, server: usize) {
        for connection in 0..self.connections.len() {
            if self.connections[connection].server == server {
                self.close(connection);
            }
        }
        self.left.retain(|statement| statement.server != server);
    }

    fn walsender(&self, server: usize) -> Option<usize> {
        self.servers[server].slot.as_ref()?.active
    }

    /// Checks that the topic has only committed events, and each key's events in commit order.
    fn check_topic(&mut self) {
        self.oracle.acked.extend(self.broker.acked.drain(..));
        let has_two_histories = self.oracle.has_two_histories();
        for (partition, checked_offsets) in self
            .broker
            .partitions
            .iter()
            .zip(&mut self.oracle.checked_offsets)
        {
            for at in *checked_offsets..partition.high {
                match self.broker.transactions.state(partition.written_in[at]) {
                    State::Open => break, // a read_committed consumer stops here
                    State::Committed => {}
                    State::Aborted => {
                        *checked_offsets = at + 1;
                        self.oracle.aborted += 1;
                        continue;
                    }
                }
                *checked_offsets = at + 1;
                let event @ Event { id, key, .. } = &partition.log[at];
                let committed = self.oracle.committed.get(id);
                assert!(committed.is_some(), "event {id} was never committed");
                assert!(
                    committed == Some(event) || event.is_dead_letter(),
                    "{event:?} was committed as {committed:?}"
                );
                note!(self, "event {id} of key {key} is in Kafka");
                let is_new = self.oracle.visible.insert(*id);
                // Unlike the real retry of parked events, the simulated one has no Kafka transactions, so it
                // can repeat its own records. Only a failover lets it repeat the stream's, or the reverse.
                let is_own_repeat =
                    partition.written_in[at].is_none() && !self.oracle.in_transactions.contains(id);
                if partition.written_in[at].is_some() {
                    self.oracle.in_transactions.insert(*id);
                }
                assert!(
                    is_new
                        || !self.settings.exactly_once
                        || has_two_histories
                        || self.oracle.torn
                        || self.oracle.parked.contains(id)
                            && (is_own_repeat || self.oracle.promoted)
                        || (self.automatic.as_ref())
                            .is_some_and(|all| all.may_repeat(*id, self.oracle.promoted)),
                    "event {id} is duplicated"
                );
                if !is_new || has_two_histories || event.is_dead_letter() {
                    continue;
                }
                let order = self.oracle.order.get(key).map_or(&[][..], Vec::as_slice);
                // An event that was lost in a promotion has no place in the order.
                let Some(at) = order.iter().position(|other| other == id) else {
                    continue;
                };
                let is_missing = |other: &&u32| {
                    !self.oracle.visible.contains(other) && !self.oracle.letters.contains(other)
                };
                let earlier = order[..at].iter().find(is_missing);
                assert!(
                    earlier.is_none(),
                    "event {id} comes before event {earlier:?} of the same key"
                );
            }
        }
    }

    /// Performs one random action of the application or the server.
    fn work(&mut self) {
        let at = self.rng.usize(..self.servers.len());
        let server = &mut self.servers[at];
        if server.wal.is_some() && !server.open.is_empty() && self.rng.u8(..3) == 0 {
            server.use_savepoint(self.rng.usize(..server.open.len()), &mut self.rng);
        }
        if self.settings.has_updates && !server.open.is_empty() && self.rng.bool() {
            let transaction = self.rng.usize(..server.open.len());
            let key = self.rng.u8(..KEYS);
            let id = self.rng.bool().then(|| {
                self.events += 1;
                self.issued.insert(self.events, (key, server.nextval()));
                self.events
            });
            server.update(transaction, &mut self.rng, |old| {
                let id = id.unwrap_or(old.id);
                if self.oracle.letters.contains(&old.id) {
                    self.oracle.letters.insert(id);
                }
                Event { id, key, ..old }
            });
        }
        match self.rng.u8(..16) {
            0..3 if server.open.len() < 3 => server.begin(),
            3..9 if !server.open.is_empty() => {
                let transaction = self.rng.usize(..server.open.len());
                for _ in 0..self.rng.usize(1..4) {
                    self.events += 1;
                    let key = self.rng.u8(..KEYS);
                    let poisoning = self.settings.unpublishable.as_mut();
                    let bytes = poisoning.map_or(0, UnpublishableEvents::bytes);
                    let event = Event {
                        id: self.events,
                        key,
                        bytes,
                    };
                    if bytes > 0 && self.settings.uses_dead_letters() {
                        self.oracle.letters.insert(event.id);
                    }
                    self.issued.insert(event.id, (key, server.nextval()));
                    server.insert(transaction, (self.rng.u8(..8) > 0).then_some(event));
                }
            }
            9..11 if !server.open.is_empty() => {
                let transaction = self.rng.usize(..server.open.len());
                server.commit(transaction);
                let committed = server.committed.last().expect("just committed");
                for event in committed.events() {
                    self.oracle.committed.insert(event.id, event);
                    if at == 0 {
                        self.oracle
                            .order
                            .entry(event.key)
                            .or_default()
                            .push(event.id);
                    }
                }
            }
            11 if !server.open.is_empty() => server.roll_back(0),
            12 => server.end += self.rng.u64(1..200_000),
            13 => {
                if let Some(slot) = &mut server.slot {
                    slot.saved = slot.confirmed; // a checkpoint
                }
            }
            14 if self.oracle.foreign.is_none() && self.rng.bool() => {
                note!(
                    self,
                    "a standby has everything up to {}",
                    self.servers[0].end
                );
                self.standby = Some(self.copy());
            }
            _ => {
                // The slot is synchronized only as far as the standby server has the WAL.
                if let (Some(standby), Some(slot)) = (&mut self.standby, &self.servers[0].slot)
                    && let Some(synced) = &mut standby.slot
                    && slot.confirmed <= standby.end
                {
                    synced.confirmed = synced.confirmed.max(slot.confirmed);
                }
            }
        }
    }

    /// Sometimes promotes a standby server, which might have all WAL, before the next session starts.
    pub fn after_rejection(&mut self) {
        let may_promote =
            self.settings.has_many_rejections && !self.healing && self.oracle.foreign.is_none();
        if may_promote && self.rng.u8(..8) == 0 {
            if self.rng.bool() {
                self.standby = Some(self.copy());
            }
            self.promote();
        }
    }

    fn copy(&self) -> Server {
        let mut copy = self.servers[0].clone();
        copy.restart(false);
        copy
    }

    fn promote(&mut self) {
        let Some(mut standby) = self.standby.take() else {
            return;
        };
        self.close_all(0);
        standby.promote(self.servers[0].incarnation + 1);
        note!(
            self,
            "promoted: timeline {} from {:?}",
            standby.timeline,
            standby.history
        );
        let left = u64::from(standby.history.last().expect("just left").1);
        // A record of an older timeline says nothing about this one's WAL.
        if let Some(witness) = &self.oracle.best
            && witness.timeline == self.servers[0].timeline
        {
            let published = u64::from(witness.lsn);
            let mut lost = self.servers[0]
                .committed
                .iter()
                .filter(|t| t.commit_lsn >= left && t.end_lsn <= published);
            let last = lost.rfind(|t| t.events().next().is_some());
            let earlier = self.oracle.phantom.take();
            self.oracle.phantom = last.map(|t| (left, t.end_lsn)).or(earlier);
        }
        // The model does not distinguish whether the slot has already passed the lost parked
        // events.
        let behind = self.servers[0]
            .committed
            .iter()
            .filter(|t| t.commit_lsn >= standby.row.position);
        let is_lost = behind
            .flat_map(|t| t.events())
            .any(|event| self.oracle.parked.contains(&event.id));
        // The witness record may list a quarantined event that the position row was only about to
        // pass.
        let last = self.witness.as_ref().and_then(|witness| witness.set_aside);
        let may_be = self.settings.exactly_once
            && last.is_some_and(|at| u64::from(at) >= standby.row.position);
        self.oracle.lost_quarantined |= is_lost || may_be;
        self.oracle.promoted = true;
        self.oracle.witnessed = self.oracle.witnessed.min(left);
        self.replace(standby);
    }

    fn replace(&mut self, server: Server) {
        self.oracle.order.clear();
        for event in server.committed.iter().flat_map(|t| t.events()) {
            self.oracle
                .order
                .entry(event.key)
                .or_default()
                .push(event.id);
        }
        self.servers[0] = server;
    }

    fn foreign(&mut self, foreign: ExternalChange) -> bool {
        let end = self.servers[0].end;
        let position = self.servers[0].row.position;
        let free = self.walsender(0).is_none();
        match foreign {
            // PostgreSQL does not allow changes to a slot that is in use.
            ExternalChange::AdvanceSlot if free && end > position => {
                let to = self.rng.u64(position + 1..=end);
                // The slot always stops between two WAL records.
                let cut = self.servers[0]
                    .committed
                    .iter()
                    .find(|t| (t.commit_lsn..t.end_lsn).contains(&to));
                let to = cut.map_or(to, |t| t.end_lsn);
                let Some(slot) = &mut self.servers[0].slot else {
                    return false;
                };
                slot.confirmed = slot.confirmed.max(to);
            }
            ExternalChange::RecreateSlot if free && end > position => {
                let Some(slot) = &mut self.servers[0].slot else {
                    return false;
                };
                (slot.confirmed, slot.saved) = (end, end);
            }
            ExternalChange::DropSlot if free => {
                self.servers[0].slot = None;
                self.oracle.must_refuse[0] = Some("the slot is gone");
            }
            ExternalChange::PromoteWithoutSlot => {
                let Some(standby) = &mut self.standby else {
                    return false;
                };
                standby.slot = None;
                self.promote();
                self.oracle.must_refuse[0] = Some("the slot is gone");
            }
            ExternalChange::Fork => {
                let Some(mut other) = self.backup.take() else {
                    return false;
                };
                let Some(witness) = &self.oracle.best else {
                    return false;
                };
                let Some((_, left)) = witness
                    .history
                    .iter()
                    .find(|(timeline, _)| *timeline == other.timeline)
                else {
                    return false;
                };
                if *left == Lsn::from(other.end) {
                    return false;
                }
                self.close_all(0);
                while other.timeline < self.servers[0].timeline {
                    other.promote(self.servers[0].incarnation + 1);
                }
                self.oracle.must_refuse[0] = Some("the timeline is another one of the same number");
                self.replace(other);
            }
            ExternalChange::Restore => {
                let (Some(mut backup), Some(witness)) = (self.backup.take(), &self.oracle.best)
                else {
                    return false;
                };
                let is_old = u64::from(witness.lsn) > backup.row.position
                    || witness.epoch > backup.row.epoch;
                // Even if the position row looks current, the backup can lack the last published
                // event.
                let published = witness
                    .published
                    .as_ref()
                    .filter(|last| last.timeline == backup.timeline);
                let published = published.map(|last| last.at.commit_lsn);
                let lacks_event = published.is_some_and(|at| u64::from(at) >= backup.end);
                let is_detectable = if self.settings.exactly_once {
                    lacks_event && !is_old
                } else {
                    is_old
                };
                if !is_detectable || backup.timeline != witness.timeline {
                    return false;
                }
                self.close_all(0);
                backup.incarnation = self.servers[0].incarnation + 1;
                backup.end += self.rng.u64(0..10_000);
                if is_old {
                    self.oracle.must_refuse[0] = Some("the database is a restored copy");
                } else {
                    self.oracle.must_not_advance = true;
                }
                self.replace(backup);
            }
            ExternalChange::Clone if self.witness.is_some() => {
                let clone = self.copy();
                self.servers.push(clone);
            }
            ExternalChange::Seal => {
                let row = &mut self.servers[0].row;
                (row.sealed, row.epoch) = (true, row.epoch + 1);
                self.oracle.must_refuse[0] = Some("the stream is sealed");
            }
            _ => return false,
        }
        note!(self, "external change: {foreign:?}");
        (self.standby, self.backup) = (None, None); // no promotion or restore follows an external change
        self.oracle.foreign = Some(foreign);
        true
    }
}

impl World {
    pub fn new(seed: u64, exactly_once: bool, trace: bool) -> Self {
        let mut rng = Rng::with_seed(seed);
        // A separate generator keeps the histories of existing seeds unchanged.
        let standby = Rng::with_seed(!seed).u8(..4) == 3;
        let settings = Settings::new(seed, &mut rng, standby, exactly_once);
        let servers = vec![Server {
            copies_slots: seed % 16 == 14,
            ..Server::new(rng.bool())
        }];
        let worker = |name| Worker::new(name, 0, &settings);
        let workers = ['A', 'B']
            .into_iter()
            .take(settings.workers)
            .map(worker)
            .collect();
        let broker = Broker {
            mixes: !settings.bounds.knows_limits,
            ..Broker::default()
        };
        let env = Env {
            rng,
            trace,
            now: Duration::ZERO,
            settings,
            servers,
            connections: vec![],
            broker,
            witness: None,
            is_witness_rewritten: false,
            left: vec![],
            late_witness: vec![],
            late_commits: vec![],
            issued: HashMap::new(),
            stream_commits: 0,
            fallbacks: 0,
            omitted: 0,
            automatic: None,
            healing: false,
            instances: 0,
            standby: None,
            backup: None,
            events: 0,
            oracle: Oracle::default(),
        };
        World { env, workers }
    }

    /// Makes the server stream open transactions. The same seed then gives a different history.
    pub fn enable_streaming(&mut self) {
        let env = &mut self.env;
        env.servers[0].wal = Some(Wal::new());
        env.settings.streaming_bytes = env.rng.choice([1500, 4000, 1 << 20, 1 << 20]);
    }

    /// Works like [`Self::enable_streaming`], and makes some events logical decoding messages.
    pub fn enable_messages(&mut self) {
        self.enable_streaming();
        // A key is parked in one outbox only, so with parking it must not span both.
        let is_message: fn(&Event) -> bool = match self.env.settings.unpublishable {
            Some(_) => |event| event.key % 2 == 1,
            None => |event| event.id % 3 == 0,
        };
        self.env.servers[0].wal.as_mut().unwrap().is_message = Some(is_message);
    }

    /// Works like [`Self::enable_streaming`], but not every worker streams, and the application
    /// updates the ids and keys of rows.
    pub fn enable_updates(&mut self) {
        self.enable_streaming();
        let env = &mut self.env;
        env.settings.has_updates = true;
        env.servers[0].wal.as_mut().unwrap().has_full_identity = env.rng.bool();
        env.settings
            .streaming_bytes
            .take_if(|_| env.rng.u8(..4) == 0);
    }

    pub fn enable_pool(&mut self) {
        self.env.broker.pool = Some(if self.env.settings.exactly_once { 1 } else { 2 });
    }

    /// Makes the broker reject many events. They arrive in bursts, so that several are in flight at
    /// once. Other faults become rare, except for a failover right after a rejection.
    pub fn enable_rejections(&mut self) {
        let env = &mut self.env;
        let events = UnpublishableEvents::frequent(&mut env.rng);
        let settings = &mut env.settings;
        env.broker.mixes = events.limit_unknown;
        settings.bounds.knows_limits = !events.limit_unknown;
        settings.bounds.alone_over_bytes = if events.limit_unknown {
            usize::MAX
        } else {
            1000
        };
        settings.unpublishable = Some(events);
        settings.has_many_rejections = true;
        settings.faults = settings.faults.map(|rate| rate / 4);
        settings.bounds.window_events += 4;
        settings.bounds.window_bytes = 100_000; // a rejected event does not fill the window
        settings.steps *= 3;
        match env.rng.u8(..4) {
            0 => self.enable_pool(),
            1 => self.enable_messages(),
            _ => {}
        }
    }

    /// Runs the history to its end, and panics if an invariant is violated.
    pub fn run(mut self) -> HistoryStats {
        let steps = self.env.settings.steps;
        let mut foreign_from = self.env.rng.usize(..steps);
        let backup_at = self.env.rng.usize(..steps / 2);
        for step in 0..steps {
            let pause = if self.env.rng.u8(..) < 4 {
                3_000_000
            } else {
                5_000
            };
            self.env.now += Duration::from_micros(self.env.rng.u64(0..pause));
            if step == backup_at {
                self.env.backup = Some(self.env.copy());
            }
            // Take a backup that is barely older than the witness record, so that only the last
            // event distinguishes them.
            let is_copied = self.env.settings.exactly_once
                && self.env.settings.foreign == Some(ExternalChange::Restore);
            if is_copied && self.env.oracle.foreign.is_none() && self.env.rng.u8(..) < 2 {
                self.env.backup = Some(self.env.copy());
            }
            if step >= foreign_from
                && let Some(foreign) = self.env.settings.foreign
                && self.env.foreign(foreign)
            {
                foreign_from = usize::MAX;
                if foreign == ExternalChange::Clone {
                    self.workers.push(Worker::new('C', 1, &self.env.settings));
                }
            }
            self.env.endanger_slot();
            self.step();
            self.env.check_topic();
        }
        let healed = self.heal();
        // `recover` does not apply to a clone that publishes alongside the original.
        if self.env.servers.len() == 1 {
            recover(&self.env, self.env.oracle.torn);
        }
        HistoryStats {
            steps: (steps + healed) as u64,
            events: self.env.oracle.visible.len() as u64,
            repeats: (self.env.oracle.checked_offsets.iter().sum::<usize>()
                - self.env.oracle.aborted
                - self.env.oracle.visible.len()) as u64,
            sessions: self.env.broker.producers.len() as u64,
            foreign: self.env.oracle.foreign,
            refused: self.env.oracle.refusals > 0,
            set_aside: self.env.oracle.set_aside,
            stream_commits: self.env.stream_commits,
            fallbacks: self.env.fallbacks,
            omitted: self.env.omitted,
            recoveries: self.env.automatic.as_ref().map_or(0, |all| all.completed),
            declined: self.env.automatic.map_or(Vec::new(), |all| all.declined),
        }
    }

    fn step(&mut self) {
        let env = &mut self.env;
        if let Some(poisoning) = &mut env.settings.unpublishable {
            poisoning.operate(&mut env.servers[0], &mut env.broker.has_raised_limits);
        }
        match self.env.rng.u8(..100) {
            0..12 => self.env.work(),
            12..45 => {
                let worker = self.env.rng.usize(..self.workers.len());
                self.workers[worker].step(&mut self.env);
            }
            45..57 => self.serve(),
            57..63 => self.run_position_update(),
            63..68 if self.env.settings.exactly_once => self.commit(),
            63..68 => self.write_witness(),
            68..94 => {
                let env = &mut self.env;
                if env.rng.u32(..64) < env.settings.faults[Fault::Kafka as usize] {
                    env.broker.fault(&mut env.rng, env.now);
                } else {
                    env.broker.step(&mut env.rng, env.now);
                }
            }
            _ => self.fault(),
        }
    }

    /// Lets a server send messages and process status updates.
    fn serve(&mut self) {
        let env = &mut self.env;
        let at = env.rng.usize(..env.servers.len());
        if let Some(connection) = env.walsender(at) {
            let burst = if env.settings.has_many_rejections {
                40
            } else {
                4
            };
            for _ in 0..env.rng.usize(1..burst) {
                env.connections[connection].send(&env.servers[at], &mut env.rng);
            }
        }
        let Some(last) = env.connections.len().checked_sub(1) else {
            return;
        };
        let connection = last - env.rng.usize(..=last.min(2));
        let at = &env.connections[connection];
        if at.closed || at.black_hole {
            // The server might not notice that the client is gone.
            if at.black_hole && !at.closed && env.rng.u8(..) < 30 {
                env.close(connection);
            }
        } else if at.abandoned && env.rng.u8(..) < 60 {
            env.close(connection);
        } else {
            env.receive_status(connection);
        }
    }

    /// Runs a position update of a current session or of one that has ended.
    fn run_position_update(&mut self) {
        let env = &mut self.env;
        if !env.left.is_empty() && env.rng.u8(..) < 100 {
            let statement = env.left.swap_remove(env.rng.usize(..env.left.len()));
            if env.rng.bool() {
                env.execute(statement);
            }
            return;
        }
        let worker = env.rng.usize(..self.workers.len());
        let Some(session) = self.workers[worker].session() else {
            return;
        };
        let Some(statement) = session.statement(env) else {
            if let Some(task) = &mut session.position_write {
                task.result = task.result.or(Some(Outcome::Error)); // the server is gone
            }
            return;
        };
        let outcome = match env.rng.u8(..) {
            0..10 if env.faulty(200) => Outcome::Busy,
            10..20 if env.faulty(200) => Outcome::Error,
            20..30 if env.faulty(200) => {
                env.execute(statement);
                Outcome::Error
            }
            _ if env.execute(statement) => Outcome::Done,
            _ => Outcome::Error,
        };
        if let Some(task) = &mut session.position_write {
            task.result = Some(outcome);
        }
    }

    fn write_witness(&mut self) {
        let env = &mut self.env;
        if !env.late_witness.is_empty() && env.rng.u8(..) < 100 {
            let record = env
                .late_witness
                .swap_remove(env.rng.usize(..env.late_witness.len()));
            if env.rng.bool() {
                env.write_witness(None, record);
            }
            return;
        }
        let worker = env.rng.usize(..self.workers.len());
        let Some(session) = self.workers[worker].session() else {
            return;
        };
        let Some(Task {
            request,
            result: None,
        }) = &session.witness_write
        else {
            return;
        };
        let fails = env.settings.faults[Fault::Witness as usize] > 0 && !env.healing;
        let roll = env.rng.u8(..);
        if !fails || roll >= 10 {
            let at = env.connections[session.connection].server;
            env.write_witness(Some(at), request.clone());
        }
        if let Some(task) = &mut session.witness_write {
            task.result = Some(if fails && roll < 20 {
                Outcome::Error
            } else {
                Outcome::Done
            });
        }
    }

    /// Lets the Kafka transaction coordinator commit or abort a transaction.
    fn commit(&mut self) {
        let env = &mut self.env;
        if !env.late_commits.is_empty() && env.rng.u8(..) < 100 {
            let late = env
                .late_commits
                .swap_remove(env.rng.usize(..env.late_commits.len()));
            if env.rng.bool() && env.broker.arrives(&late) {
                env.write_witness(None, late.record);
            }
            return;
        }
        if env.faulty(60)
            && let Some(producer) = env.broker.deliver_repeated_end_txn()
        {
            // The witness record is in the transaction from the moment that the worker asks for the commit.
            let session = self
                .workers
                .iter_mut()
                .filter_map(Worker::session)
                .find(|s| s.producer == producer);
            let record = session
                .and_then(|session| session.commit.as_ref())
                .filter(|task| task.result.is_none());
            note!(
                env,
                "a late EndTxn commits the open transaction; with its witness record: {}",
                record.is_some()
            );
            match record {
                Some(task) => env.write_witness(None, task.request.clone()),
                None => env.oracle.torn = true,
            }
            return;
        }
        if env.faulty(3) {
            env.broker.abort();
        }
        let worker = env.rng.usize(..self.workers.len());
        let Some(session) = self.workers[worker].session() else {
            return;
        };
        let Some(Task {
            request,
            result: None,
        }) = &session.commit
        else {
            return;
        };
        let Some(is_committed) = env.broker.commit(session.producer) else {
            return;
        };
        if is_committed {
            let at = env.connections[session.connection].server;
            env.write_witness(Some(at), request.clone());
        }
        if is_committed && env.faulty(20) {
            env.broker.repeat_end_txn(session.producer);
        }
        let is_answered = is_committed && !env.faulty(10);
        if let Some(task) = &mut session.commit {
            task.result = Some(if is_answered {
                Outcome::Done
            } else {
                Outcome::Error
            });
        }
    }

    fn fault(&mut self) {
        let env = &mut self.env;
        let at = env.rng.usize(..FAULTS.len());
        if env.rng.u32(..16) >= env.settings.faults[at] {
            return;
        }
        let index = env.rng.usize(..self.workers.len());
        let worker = &mut self.workers[index];
        match FAULTS[at] {
            Fault::Sql | Fault::Witness | Fault::Kafka => {} // injected where these operations run
            Fault::Kill => {
                note!(env, "{} is killed", worker.name);
                worker.kill(env);
                *worker = Worker::new(worker.name, worker.server, &env.settings);
            }
            Fault::Stop if matches!(worker.phase, Phase::Down) => {
                *worker = Worker::new(worker.name, worker.server, &env.settings);
            }
            Fault::Stop => worker.stop(env),
            Fault::Cut | Fault::BlackHole => {
                let Some(session) = worker.session() else {
                    return;
                };
                if let Fault::Cut = FAULTS[at] {
                    env.close(session.connection);
                } else {
                    env.connections[session.connection].black_hole = true;
                }
            }
            Fault::Stall => {
                worker.stalled = !worker.stalled;
                note!(env, "{} stalls: {}", worker.name, worker.stalled);
                // The server closes a silent connection after a timeout.
                if worker.stalled
                    && let Some(session) = worker.session()
                    && env.rng.bool()
                {
                    env.close(session.connection);
                }
            }
            Fault::Crash => {
                let at = env.rng.usize(..env.servers.len());
                note!(env, "server {at} crashes");
                env.close_all(at);
                let rewinds = env.rng.u8(..4) > 0;
                env.servers[at].restart(rewinds);
            }
            Fault::Promote => env.promote(),
            // The model assumes that no process is suspended for a day and then sends what it had
            // prepared.
            Fault::Idle if self.workers.iter().any(|worker| worker.stalled) => {}
            Fault::Idle => {
                for hours in [2, 25] {
                    env.now += Duration::from_secs(hours * 3600);
                    self.workers.iter_mut().for_each(|worker| worker.idle(env));
                }
                env.broker.forget(env.now);
                (0..20).for_each(|_| env.work()); // a burst follows the idle period
            }
        }
    }

    /// Runs without faults until every committed event is published or a worker halts.
    fn heal(&mut self) -> usize {
        note!(self.env, "healing");
        self.env.healing = true;
        self.env.broker.has_raised_limits = true;
        self.workers
            .iter_mut()
            .for_each(|worker| worker.stalled = false);
        // A worker only checks the server's history at startup, so force some restarts.
        let restarts = if self.env.oracle.foreign.is_some() {
            6
        } else {
            0
        };
        for restart in 0..restarts {
            let index = restart % self.workers.len();
            if let Some(session) = self.workers[index].session() {
                let connection = session.connection;
                self.env.close(connection);
            }
            for _ in 0..60 {
                self.step_without_faults();
            }
        }
        for round in 0..5000 {
            if self.is_done() {
                self.env.check_topic();
                return round;
            }
            self.step_without_faults();
            if round % 100 == 99 {
                self.env.servers[0].request_retry_of_all();
                self.env.now += Duration::from_secs(10);
            }
        }
        let missing: Vec<u32> = self.missing();
        panic!(
            "the history does not converge: events {missing:?} are missing, {:?}",
            self.env.servers[0].row
        );
    }

    fn step_without_faults(&mut self) {
        let env = &mut self.env;
        env.now += Duration::from_millis(5);
        for at in 0..env.servers.len() {
            if let Some(connection) = env.walsender(at) {
                for _ in 0..4 {
                    env.connections[connection].send(&env.servers[at], &mut env.rng);
                }
            }
        }
        for connection in 0..env.connections.len() {
            let at = &env.connections[connection];
            if !at.closed && (at.abandoned || at.black_hole) {
                env.close(connection);
            }
            while !env.connections[connection].closed
                && !env.connections[connection].statuses.is_empty()
            {
                env.receive_status(connection);
            }
        }
        env.broker.heal(env.now);
        env.check_topic();
        for worker in &mut self.workers {
            if let Phase::Down = worker.phase {
                *worker = Worker::new(worker.name, worker.server, &env.settings);
            }
            worker.step(env);
        }
        for _ in 0..4 {
            self.run_position_update();
            if self.env.settings.exactly_once {
                self.commit()
            } else {
                self.write_witness()
            }
        }
    }

    fn is_done(&self) -> bool {
        if self.env.oracle.foreign == Some(ExternalChange::Clone) {
            return self.env.oracle.refusals > 0;
        }
        if self
            .workers
            .iter()
            .any(|worker| matches!(worker.phase, Phase::Refused))
        {
            return true;
        }
        let server = &self.env.servers[0];
        let end = server.last_event_end();
        self.env.oracle.must_refuse[0].is_none()
            && self.missing().is_empty()
            && server.parked.is_empty()
            && server.row.position >= end
            && server.slot.as_ref().is_some_and(|slot| {
                slot.confirmed >= end
                    && (!self.env.settings.has_waiters || slot.confirmed >= server.awaited)
            })
    }

    fn missing(&self) -> Vec<u32> {
        let events = self.env.servers[0]
            .committed
            .iter()
            .flat_map(|t| t.events());
        events
            .map(|event| event.id)
            .filter(|id| !self.env.oracle.visible.contains(id))
            .collect()
    }
}
