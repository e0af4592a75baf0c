//! Models the worker process, which applies the decisions of the real `Startup` and `SessionState`
//! to the models.
//!
//! [`Worker::step`] performs one startup step or one iteration of the session's loop. A crash, a
//! stall or another worker can intervene between any two steps.

use std::collections::VecDeque;
use std::time::Duration;

use outbox_tailer::core::driver;
use outbox_tailer::core::fallback::{Fallback, ServerProgress};
use outbox_tailer::core::logical::prefix_id;
use outbox_tailer::core::outbox_event::ColumnName;
use outbox_tailer::core::quarantine::Quarantine;
use outbox_tailer::core::record::{Limits, Record, TopicMetadata};
use outbox_tailer::core::routing::RouterOptions;
use outbox_tailer::core::session_state::{
    Advance, DeliveryError, DeliveryFault, Due, Report, SessionAction, SessionLimits, SessionState,
    StatusUpdate,
};
use outbox_tailer::core::start_check::consistent_point::{ConsistencyCheck, Verdict};
use outbox_tailer::core::start_check::{Checkpoint, Server, StartError};
use outbox_tailer::core::startup::{Claim, Startup, Step};
use outbox_tailer::core::streaming::{StreamMode, StreamedTransactions};
use outbox_tailer::core::topics::TopicPattern;
use outbox_tailer::core::updates::{Released, UpdateError, WaitingOptions, WaitingRows};
use outbox_tailer::core::{Lsn, Outbox, Relay, RelayError, Source, Sources, UnpublishableEvent};

use crate::broker::PARTITIONS;
use crate::disk::Disk;
use crate::quarantine::{DEAD_LETTER_TOPIC, ParkedRetry};
use crate::repeats::Repeats;
use crate::server::{Event, Message, Row, walsender};
use crate::streaming::PREFIX;
use crate::wire::OUTBOX_OID;
use crate::world::automatic::{self, Recovery};
use crate::world::{Env, Settings, Statement, note};

const TICK: Duration = Duration::from_secs(1);

pub struct Worker {
    pub name: char,
    /// The server that its configuration names.
    pub server: usize,
    pub phase: Phase,
    pub stalled: bool,
    startup: Startup<()>,
    fallback: Fallback,
    /// The position that the previous session persisted, as far as this worker knows.
    published: Lsn,
    /// The record of the previous session, if a rejection has ended it.
    rejected: Option<Repeats>,
    wait_until: Duration,
}

pub enum Phase {
    /// The process is not running.
    Down,
    Idle,
    Starting(Box<Start>),
    Streaming(Box<Session>),
    Recovering(Box<Recovery>),
    Refused,
}

/// The state of a startup attempt that the core does not hold.
pub struct Start {
    incarnation: u32,
    fallback: Fallback,
    row: Option<Row>,
    witnessed: Lsn,
    connection: Option<usize>,
    claim: Option<Claim>,
    quarantine: Option<Quarantine>,
    delivery: Option<ParkedRetry>,
    /// The producer that owns the `transactional.id`.
    producer: Option<usize>,
}

pub struct Session {
    pub state: SessionState,
    pub connection: usize,
    pub producer: usize,
    pub epoch: i64,
    incarnation: u32,
    /// The last known value of the position row, which the next compare-and-swap expects.
    position: u64,
    pub position_write: Option<Task<Advance>>,
    /// The witness write in progress, with its record.
    pub witness_write: Option<Task<Checkpoint>>,
    pub commit: Option<Task<Checkpoint>>,
    buffer: VecDeque<Message>,
    fallback: Fallback,
    /// The subtransactions whose status the session has asked for.
    unverified: Option<Vec<u32>>,
    /// The end of the WAL when the session asked to check the publication, until it has the answer.
    publication_check: Option<u64>,
    /// The original of the last message from `next_message`, if that is an updated row.
    inserted: Option<Vec<u8>>,
    /// The reason to report when the session ends.
    why: Option<End>,
    /// A rejected event that the next session must quarantine.
    refused: Option<UnpublishableEvent>,
    /// Whether the session is ending because the broker has rejected an event or a batch.
    is_rejected: bool,
    repeats: Repeats,
    /// Whether the session is restarting because an operator has asked to retry parked events.
    is_restarting: bool,
    began: Duration,
    ticked: Duration,
}

/// A request to another task, and its result once it is there.
pub struct Task<T> {
    pub request: T,
    pub result: Option<Outcome>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Done,
    Busy,
    /// The request returned an error, and may or may not have taken effect.
    Error,
}

impl Worker {
    pub fn new(name: char, server: usize, settings: &Settings) -> Self {
        Worker {
            name,
            server,
            phase: Phase::Idle,
            stalled: false,
            startup: Startup::new("s", settings.witness).fencing(settings.exactly_once),
            fallback: Fallback::default(),
            published: Lsn::from(0),
            rejected: None,
            wait_until: Duration::ZERO,
        }
    }

    pub fn step(&mut self, env: &mut Env) {
        if self.stalled || env.now < self.wait_until {
            return;
        }
        match &mut self.phase {
            Phase::Down | Phase::Refused => {}
            Phase::Idle => {
                self.startup.begin();
                self.phase = Phase::Starting(Box::new(Start::new(env, self.server, self.fallback)));
            }
            Phase::Starting(start) => {
                match start.step(env, self.server, &mut self.startup, self.published) {
                    Ok(None) => {}
                    Ok(Some(mut session)) => {
                        note!(
                            env,
                            "{} streams from {}, epoch {}",
                            self.name,
                            session.position,
                            session.epoch
                        );
                        self.published = self.published.max(Lsn::from(session.position));
                        if let Some(previous) = self.rejected.take() {
                            session.repeats.follow(previous);
                        }
                        self.phase = Phase::Streaming(Box::new(session));
                    }
                    Err(why) => {
                        note!(env, "{} does not start: {why}", self.name);
                        start.abandon(env);
                        match why {
                            StartError::NotYet(_) | StartError::InUse(_) => self.wait(env),
                            StartError::Gap(_) | StartError::Ahead(_)
                                if env.automatic.is_some() =>
                            {
                                self.phase = Phase::Recovering(Box::new(Recovery::new(env)));
                            }
                            why => {
                                env.refused(self.server, &why);
                                self.phase = Phase::Refused;
                            }
                        }
                    }
                }
            }
            Phase::Streaming(session) => {
                if let Some(end) = session.turn(env) {
                    self.end(env, end);
                }
            }
            Phase::Recovering(recovery) => {
                let Err(end) = recovery.step(env, &self.startup) else {
                    return;
                };
                recovery.abandon(env);
                match end {
                    automatic::End::Restart(why) => {
                        note!(env, "{} ends its recovery: {why}", self.name);
                        self.wait(env);
                    }
                    automatic::End::Declined(reason) => {
                        note!(env, "{} declines to recover: {reason:?}", self.name);
                        self.phase = Phase::Refused;
                    }
                }
            }
        }
    }

    fn end(&mut self, env: &mut Env, end: End) {
        let Phase::Streaming(session) = &mut self.phase else {
            return;
        };
        note!(env, "{} ends its session: {end}", self.name);
        self.startup.ended(session.state.ended());
        self.startup
            .set_acknowledged_prefix(session.state.acknowledged_prefix());
        let is_rejected = session.is_rejected && session.state.moves_position();
        self.rejected = is_rejected.then(|| session.repeats.end(&session.state));
        self.published = session.state.flush.position();
        let refused = session.refused.take();
        let is_restarting = session.is_restarting || session.state.is_switching();
        self.fallback = session.fallback;
        if let Some(doubt) = session.state.streams.doubt() {
            note!(env, "{} falls back: {doubt:?}", self.name);
            self.fallback.begin(doubt, env.now);
            env.fallbacks += 1;
        }
        session.drop_all(env);
        if let Some(poison) = refused
            && !env.faulty(40)
        {
            env.servers[self.server].refused.push(poison.into());
        }
        match end {
            End::Stopped if is_restarting => self.wait(env),
            End::Stopped => self.exit(),
            End::Failed(_) => self.wait(env),
            End::Refused(why) => {
                env.refused(self.server, &why);
                self.phase = Phase::Refused;
            }
        }
        if is_rejected {
            env.after_rejection();
        }
    }

    fn wait(&mut self, env: &mut Env) {
        self.phase = Phase::Idle;
        self.wait_until = env.now + Duration::from_millis(env.rng.u64(0..20));
    }

    /// Models SIGKILL: requests on the wire may still arrive, and all other state is lost.
    pub fn kill(&mut self, env: &mut Env) {
        match &mut self.phase {
            Phase::Starting(start) => start.abandon(env),
            Phase::Streaming(session) => session.drop_all(env),
            Phase::Recovering(recovery) => recovery.abandon(env),
            _ => {}
        }
        self.exit();
    }

    fn exit(&mut self) {
        self.phase = Phase::Down;
        self.stalled = false;
    }

    /// Models SIGTERM.
    pub fn stop(&mut self, env: &mut Env) {
        match &mut self.phase {
            Phase::Streaming(session) => {
                let now = env.now - session.began;
                if !session.state.is_ending() {
                    session.state.stop(now);
                }
            }
            _ => self.kill(env),
        }
    }

    /// Models a long period in which only the timer ticks.
    pub fn idle(&mut self, env: &mut Env) {
        if let Phase::Streaming(session) = &mut self.phase
            && !session.survives_idle(env)
        {
            self.end(env, End::Failed("nothing is acknowledged".to_owned()));
        }
    }

    pub fn session(&mut self) -> Option<&mut Session> {
        match &mut self.phase {
            Phase::Streaming(session) => Some(session),
            _ => None,
        }
    }
}

impl Start {
    fn new(env: &Env, server: usize, fallback: Fallback) -> Self {
        let incarnation = env.servers[server].incarnation;
        Start {
            incarnation,
            fallback,
            row: None,
            witnessed: Lsn::from(0),
            connection: None,
            claim: None,
            quarantine: None,
            delivery: None,
            producer: None,
        }
    }

    fn mode(&self, env: &Env) -> StreamMode {
        match env.settings.streaming_bytes {
            None => StreamMode::Off,
            Some(limit) if self.fallback.is_active() => StreamMode::Fallback(limit),
            Some(limit) => StreamMode::On(limit),
        }
    }

    fn abandon(&self, env: &mut Env) {
        if let Some(connection) = self.connection {
            env.connections[connection].abandoned = true;
        }
        if let Some(delivery) = &self.delivery {
            env.broker.purge(delivery.producer);
        }
    }

    fn step(
        &mut self,
        env: &mut Env,
        at: usize,
        opening: &mut Startup<()>,
        published: Lsn,
    ) -> Result<Option<Session>, StartError> {
        let not_yet = |why: &str| Err(StartError::NotYet(why.to_owned()));
        if env.servers[at].incarnation != self.incarnation || env.faulty(1) {
            return not_yet("the connection is lost");
        }
        if let Some(delivery) = &mut self.delivery {
            let epoch = self.claim.as_ref().map(|taken| taken.record.epoch);
            if epoch != Some(env.servers[at].row.epoch) {
                return not_yet("another worker claimed the position row");
            }
            match delivery.turn(&mut env.servers[at], &mut env.broker) {
                Ok(false) => return Ok(None),
                Ok(true) => env.broker.purge(delivery.producer),
                Err(why) => return not_yet(why),
            }
            self.delivery = None;
        }
        if let Some(session) = self.next(env, at, opening, published)? {
            return Ok(Some(session));
        }
        // In histories without quarantined events, the last steps run without interruption.
        while self.claim.is_some() && env.settings.unpublishable.is_none() {
            if let Some(session) = self.next(env, at, opening, published)? {
                return Ok(Some(session));
            }
        }
        Ok(None)
    }

    fn next(
        &mut self,
        env: &mut Env,
        at: usize,
        opening: &mut Startup<()>,
        published: Lsn,
    ) -> Result<Option<Session>, StartError> {
        let not_yet = |why: &str| Err(StartError::NotYet(why.to_owned()));
        let server = &env.servers[at];
        match opening.next_step()? {
            Step::Decision => {
                let newest = server.recoveries.completed;
                opening.decided(newest, opening.decision().is_some_and(|seen| newest > seen));
            }
            // The model has no publication changes, and creates the producer with the session.
            Step::Publication | Step::Kafka => {}
            Step::Slot => opening.slot(server.slot_facts())?,
            Step::Row => {
                opening.row(Some(server.row.facts()))?;
                self.row = Some(server.row.clone());
            }
            Step::Allowed if self.row.as_ref().is_some_and(|row| row.sealed) => {
                return Err(StartError::Gap("the stream is sealed".into()));
            }
            Step::Allowed if env.is_being_recovered() => return not_yet("a worker is recovering"),
            Step::Allowed => {}
            Step::Server => opening.server(Server::new(
                "db".to_owned(),
                server.system(),
                server.history.clone(),
            )),
            Step::Witness => {
                self.witnessed = env
                    .witness
                    .as_ref()
                    .map_or(self.witnessed, |witness| witness.lsn);
                opening.witness(env.witness.clone());
            }
            Step::System => opening.system(server.system()),
            Step::Stream => {
                if server
                    .slot
                    .as_ref()
                    .is_none_or(|slot| slot.active.is_some())
                {
                    return not_yet("the slot is gone or in use");
                }
                let streams = matches!(self.mode(env), StreamMode::On(_));
                let connection = env.start_replication(at, opening.start().from.into(), streams);
                self.connection = Some(connection);
                opening.stream_started(walsender(connection));
            }
            Step::Fence => {
                assert!(
                    self.connection.is_some(),
                    "a worker fences the producer without holding the slot"
                );
                self.producer = Some(env.broker.fence());
            }
            Step::Take => self.take(env, at, opening, published)?,
            Step::Parked => {
                self.delivery = server
                    .has_retry_request()
                    .then(|| ParkedRetry::new(sources(env), env))
            }
            Step::SetAside => self.quarantine = Some(server.load_quarantine()),
            Step::Begin => return Ok(Some(self.session(env, at, opening))),
        }
        Ok(None)
    }

    /// Claims the position row with a compare-and-swap on the epoch and the old LSN.
    fn take(
        &mut self,
        env: &mut Env,
        at: usize,
        opening: &mut Startup<()>,
        published: Lsn,
    ) -> Result<(), StartError> {
        let not_yet = |why: &str| Err(StartError::NotYet(why.to_owned()));
        let (Some(seen), Some(connection)) = (&self.row, self.connection) else {
            panic!(
                "the position row is claimed before it was read, or before the slot was acquired"
            );
        };
        let position = opening.start().from;
        let phantom = opening.start().phantom;
        let check = ConsistencyCheck::new(
            position,
            seen.timeline,
            opening.observed_server().system.timeline,
        );
        let verdict = env.connections[connection]
            .signals
            .iter()
            .find_map(|signal| check.evaluate(*signal));
        if let Verdict::Gap(gap) = verdict.expect("the last signal is the consistent point") {
            return Err(StartError::Gap(gap.explain("s", position)));
        }
        let instance = env.instance();
        let is_reply_lost = env.faulty(4);
        let kept = env.servers[at].last_parked_lsn(position);
        let row = &mut env.servers[at].row;
        if (row.epoch, row.position) != (seen.epoch, seen.position) {
            return not_yet("another worker claimed the position row at the same time");
        }
        row.position = position.into();
        row.epoch = row.epoch.max(opening.known_epoch()) + 1;
        row.instance.clone_from(&instance);
        row.timeline = opening.observed_server().system.timeline;
        if is_reply_lost {
            return not_yet("no reply to the statement that claims the position row");
        }
        self.claim = Some(opening.claimed(row.epoch, instance, kept));
        env.started(
            at,
            connection,
            position.into(),
            phantom,
            published.max(self.witnessed),
        );
        Ok(())
    }

    fn session(&mut self, env: &mut Env, at: usize, opening: &Startup<()>) -> Session {
        let (Some(taken), Some(connection)) = (self.claim.take(), self.connection) else {
            panic!("the session begins without having claimed the position row");
        };
        let mut relay = Relay::with_options(
            sources(env),
            RouterOptions {
                apply_on_poison: true,
                ..RouterOptions::default()
            },
        );
        relay.driver.waits_for_first_records = env.broker.pool.is_none();
        relay.set_quarantine(self.quarantine.take().expect("the quarantine was loaded"));
        note!(env, "replay filter: {:?}", opening.start().passing);
        if let Some(passing) = &opening.start().passing {
            relay.set_replay_filter(passing.clone());
        }
        relay.track_last_published(env.servers[at].timeline, taken.record.set_aside);
        let epoch = taken.record.epoch;
        let repeats = Repeats::new(&taken.record, env.settings.exactly_once);
        let position = taken.record.lsn.into();
        let mut line = opening.session_state(relay, taken, env.settings.bounds);
        line.streams = StreamedTransactions::new(self.mode(env));
        if env.settings.has_updates {
            let options = WaitingOptions {
                buffer_bytes: env.rng.choice([64, 500, 1 << 20]).unwrap(),
                file: Box::new(Disk::new(env.faulty(40).then(|| env.rng.u64(..1000)))),
                ..WaitingOptions::default()
            };
            line.rows = WaitingRows::new([crate::wire::OUTBOX_OID], options);
        }
        if self.producer.is_some() {
            line.publish_in_transactions(Duration::from_millis(50));
        }
        Session {
            state: line,
            connection,
            producer: self.producer.unwrap_or_else(|| env.broker.connect()),
            epoch,
            incarnation: self.incarnation,
            position,
            refused: None,
            is_rejected: false,
            repeats,
            is_restarting: false,
            position_write: None,
            witness_write: None,
            commit: None,
            buffer: VecDeque::new(),
            fallback: self.fallback,
            unverified: None,
            publication_check: None,
            inserted: None,
            why: None,
            began: env.now,
            ticked: env.now,
        }
    }
}

enum End {
    Stopped,
    Failed(String),
    Refused(StartError),
}

impl std::fmt::Display for End {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            End::Stopped => write!(f, "stop requested"),
            End::Failed(why) => write!(f, "{why}"),
            End::Refused(why) => write!(f, "refused: {why}"),
        }
    }
}

/// An input that the session's loop can wait for.
#[derive(Clone, Copy)]
enum Ready {
    PositionWrite,
    WitnessWrite,
    Commit,
    Reports,
    Tick,
    Fill,
    SqlGone,
    Verified,
    PublicationChecked,
}

impl Session {
    /// Runs one iteration of the session's loop.
    fn turn(&mut self, env: &mut Env) -> Option<End> {
        let now = env.now - self.began;
        self.publish_buffered(env);
        self.state
            .caught_up(self.buffer.is_empty() && self.state.relay.waiting_for().is_none());
        let reading = loop {
            let was_ending = self.state.is_ending();
            let action = self.state.next_action(now);
            if self.state.is_ending() && !was_ending {
                self.check_switch();
            }
            match action {
                SessionAction::Persist(advance) => self.persist(env, advance),
                SessionAction::Witness(record) => {
                    self.witness_write = Some(Task {
                        request: *record,
                        result: None,
                    })
                }
                SessionAction::Commit(record) => {
                    self.commit = Some(Task {
                        request: *record,
                        result: None,
                    })
                }
                SessionAction::Tell(status) => self.send_status(env, status),
                SessionAction::Wait { reads, .. } => break reads,
                SessionAction::End => return Some(self.why.take().unwrap_or(End::Stopped)),
            }
        };
        let ready = self.ready(env, reading);
        match *env.rng.choice(&ready)? {
            Ready::PositionWrite => {
                let Task { request, result } = self.position_write.take()?;
                match result {
                    Some(Outcome::Done) => {
                        self.position = request.position.lsn.into();
                        self.state.persisted(request.position.lsn, now);
                    }
                    Some(Outcome::Busy) => self.state.not_persisted(now),
                    _ => match self.explain(env) {
                        refused @ End::Refused(_) => {
                            self.state.end_without_position(now);
                            self.why = self.why.take().or(Some(refused));
                        }
                        failed => return Some(failed),
                    },
                }
            }
            Ready::WitnessWrite => {
                let Task { request, result } = self.witness_write.take()?;
                if result != Some(Outcome::Done) {
                    return Some(End::Failed("the witness cannot be written".to_owned()));
                }
                self.state.witnessed(request.lsn);
            }
            Ready::Commit => {
                let Task { result, .. } = self.commit.take()?;
                if result != Some(Outcome::Done) {
                    for report in env.broker.take_reports(self.producer) {
                        self.report(env, report);
                    }
                    return self
                        .why
                        .is_none()
                        .then(|| End::Failed("the transaction is not committed".to_owned()));
                }
                self.state.committed();
            }
            Ready::Reports => {
                for report in env.broker.take_reports(self.producer) {
                    self.report(env, report);
                }
            }
            Ready::Tick => {
                self.ticked = env.now;
                let at = env.connections[self.connection].server;
                if env.servers[at].has_retry_request() && !self.state.is_ending() {
                    self.is_restarting = true;
                    self.state.stop(now);
                }
                self.poll_fallback(env);
                match self.state.tick(now) {
                    Ok(status) => status
                        .into_iter()
                        .for_each(|status| self.send_status(env, status)),
                    Err(lost) => return Some(End::Failed(format!("{lost:?}"))),
                }
            }
            Ready::Fill => {
                let connection = &mut env.connections[self.connection];
                if connection.socket.is_empty() {
                    return Some(End::Failed("the stream has ended".to_owned()));
                }
                let some = env.rng.usize(1..=connection.socket.len());
                self.buffer.extend(connection.socket.drain(..some));
                self.state.reset_silence(now);
            }
            Ready::SqlGone => return Some(End::Failed("the SQL session has ended".to_owned())),
            Ready::PublicationChecked => {
                self.state
                    .publication_checked(self.publication_check.take()?.into());
            }
            Ready::Verified => {
                let wal = env.servers[env.connections[self.connection].server]
                    .wal
                    .as_ref()?;
                let is_intact = !self
                    .unverified
                    .take()?
                    .iter()
                    .any(|xid| wal.is_rolled_back(*xid));
                self.state.streams.verified(is_intact && !env.faulty(20));
            }
        }
        None
    }

    /// Checks that a session which ends to switch the protocol version leaves nothing to duplicate.
    fn check_switch(&self) {
        let progress = self.state.progress();
        let events_end = progress.last_position().map(|last| last.events_end);
        assert!(
            progress.in_flight_events() == 0 && events_end <= Some(self.state.flush.position()),
            "the protocol is switched before the position covers all published events"
        );
    }

    fn poll_fallback(&mut self, env: &Env) {
        let server = &env.servers[env.connections[self.connection].server];
        let progress = ServerProgress {
            is_running: server
                .open
                .iter()
                .any(|open| Some(open.xid) == self.fallback.xid()),
            wal_end: Lsn::from(server.end),
            restart_lsn: Lsn::from(server.slot.as_ref().map_or(0, |slot| slot.saved)),
        };
        if self
            .fallback
            .try_end(progress, self.state.read_progress(), env.now)
        {
            self.state.switch_protocol();
        }
    }

    /// Returns the next message for the relay: from a streamed transaction that has committed, or
    /// else from the server. Returns `None` if there is none, or if the session may read no more.
    fn next_message(&mut self, env: &mut Env) -> Result<Option<Message>, RelayError> {
        while self.state.is_readable() {
            match self.state.replay()? {
                Some(Due::Released(Released::Message {
                    lsn,
                    bytes,
                    inserted,
                })) => {
                    self.inserted = inserted;
                    return Ok(Some(Message::Wal {
                        lsn: lsn.into(),
                        bytes,
                    }));
                }
                Some(Due::Released(Released::Ignored(changes))) => {
                    self.state.relay.ignore(changes)?
                }
                Some(Due::Verify(xids)) => self.unverified = Some(xids),
                Some(Due::PublicationCheck) => {
                    let server = &env.servers[env.connections[self.connection].server];
                    self.publication_check = Some(server.end);
                }
                None => match self.buffer.pop_front() {
                    Some(Message::Wal { lsn, bytes }) if self.state.hold(lsn.into(), &bytes)? => {
                        env.stream_commits += u64::from(bytes[0] == b'c');
                    }
                    other => return Ok(other),
                },
            }
        }
        Ok(None)
    }

    fn persist(&mut self, env: &mut Env, advance: Advance) {
        env.check_position_write(self.connection, advance.position.lsn.into());
        if advance.if_awaited && !env.is_awaited(self.connection) {
            self.state
                .persisted(Lsn::from(self.position), env.now - self.began);
        } else {
            self.position_write = Some(Task {
                request: advance,
                result: None,
            });
        }
    }

    fn ready(&self, env: &Env, reading: bool) -> Vec<Ready> {
        let connection = &env.connections[self.connection];
        let readable =
            !connection.black_hole && (connection.closed || !connection.socket.is_empty());
        let at = connection.server;
        let candidates = [
            (
                Ready::PositionWrite,
                self.position_write
                    .as_ref()
                    .is_some_and(|task| task.result.is_some()),
            ),
            (
                Ready::WitnessWrite,
                self.witness_write
                    .as_ref()
                    .is_some_and(|task| task.result.is_some()),
            ),
            (
                Ready::Commit,
                self.commit
                    .as_ref()
                    .is_some_and(|task| task.result.is_some()),
            ),
            (Ready::Reports, env.broker.has_reports(self.producer)),
            (Ready::Tick, env.now >= self.ticked + TICK),
            (Ready::Fill, reading && readable),
            (
                Ready::SqlGone,
                env.servers[at].incarnation != self.incarnation,
            ),
            (
                Ready::PublicationChecked,
                self.publication_check.is_some() && env.servers[at].incarnation == self.incarnation,
            ),
            (
                Ready::Verified,
                self.unverified.is_some() && env.servers[at].incarnation == self.incarnation,
            ),
        ];
        candidates
            .iter()
            .filter(|(_, is_ready)| *is_ready)
            .map(|(ready, _)| *ready)
            .collect()
    }

    fn publish_buffered(&mut self, env: &mut Env) {
        let now = env.now - self.began;
        while self.state.has_room(now) {
            let message;
            let outcome = if self.state.relay.waiting_for().is_some() {
                Ok(Some(self.state.relay.resume(now)))
            } else {
                match self.next_message(env) {
                    Err(error) => Err(error),
                    Ok(None) => return,
                    Ok(Some(Message::Wal { lsn, bytes })) => {
                        message = bytes;
                        let inserted = self.inserted.take();
                        self.state
                            .read(Lsn::from(lsn), &message, inserted.as_deref(), now)
                    }
                    Ok(Some(Message::Keepalive {
                        wal_end,
                        reply_requested,
                    })) => self
                        .state
                        .keepalive(Lsn::from(wal_end), reply_requested)
                        .map(|()| None),
                }
            };
            match outcome {
                Ok(Some(
                    driver::Outcome::Publish { seq, record }
                    | driver::Outcome::DeadLetter { seq, record, .. },
                )) => {
                    let partition = record.partition as usize;
                    let event = event(&record);
                    note!(
                        env,
                        "event {} of key {} is sent as number {seq}",
                        event.id,
                        event.key
                    );
                    self.repeats.sent(event);
                    if env
                        .broker
                        .send(self.producer, partition, seq, event)
                        .is_err()
                    {
                        let why = DeliveryError::Other("the producer has failed".to_owned());
                        self.report(
                            env,
                            Report::Failed {
                                seq,
                                why: Box::new(why),
                            },
                        );
                        return;
                    }
                }
                Ok(Some(driver::Outcome::Parked(event))) => self.repeats.parked(&event),
                Ok(Some(driver::Outcome::Ignored(driver::IgnoreReason::AlreadyPublished)))
                    if !env.settings.exactly_once =>
                {
                    self.repeats.omitted();
                    env.omitted += 1;
                }
                Ok(None | Some(driver::Outcome::Ignored(_) | driver::Outcome::Blocked { .. })) => {}
                Err(unmet @ RelayError::Unmet(_)) => {
                    self.why = Some(End::Refused(StartError::Identity(unmet.to_string())));
                    self.state.end(now, false);
                    return;
                }
                Err(RelayError::Update(UpdateError::Spill(full))) => {
                    self.why.get_or_insert(End::Failed(full.to_string()));
                    self.state.end(now, true);
                    return;
                }
                other => panic!("{other:?}"),
            }
        }
    }

    fn report(&mut self, env: &mut Env, report: Report) {
        if let Err(fault) = self.state.report(report, env.now - self.began) {
            env.broker.purge(self.producer);
            self.why = Some(End::Failed(format!("{fault:?}")));
            self.is_rejected = matches!(
                fault,
                DeliveryFault::ToSetAside(_) | DeliveryFault::Batch(_)
            );
            if let DeliveryFault::ToSetAside(poison) = fault {
                self.refused = Some(*poison);
            }
        }
    }

    fn send_status(&self, env: &mut Env, status: StatusUpdate) {
        assert!(
            status.flushed <= status.received,
            "{status:?} confirms more than was received"
        );
        env.connections[self.connection].statuses.push_back(status);
    }

    /// Returns how the session ends after a position write that failed or whose result is unknown.
    fn explain(&self, env: &Env) -> End {
        let server = &env.servers[env.connections[self.connection].server];
        let row = &server.row;
        if server.incarnation == self.incarnation
            && row.epoch == self.epoch
            && row.position != self.position
            && row.position != self.requested()
        {
            return End::Refused(StartError::ByHand(
                "the position row was modified externally".into(),
            ));
        }
        End::Failed("the position write failed, or its result is unknown".to_owned())
    }

    fn requested(&self) -> u64 {
        self.state.flush.requested().into()
    }

    /// Drops the session's in-flight state. Requests that were already sent may still take effect.
    fn drop_all(&mut self, env: &mut Env) {
        if let Some(Task {
            request,
            result: None,
        }) = self.commit.take()
        {
            env.late_commits
                .extend(env.broker.late_commit(self.producer, request));
        }
        env.broker.purge(self.producer);
        env.connections[self.connection].abandoned = true;
        env.left.extend(self.statement(env));
        if let Some(Task {
            request,
            result: None,
        }) = self.witness_write.take()
        {
            env.late_witness.push(request);
        }
    }

    /// Returns the statement for the position write in progress, if the server can still run it.
    pub fn statement(&self, env: &Env) -> Option<Statement> {
        let task = self
            .position_write
            .as_ref()
            .filter(|task| task.result.is_none())?;
        let server = env.connections[self.connection].server;
        let to = task.request.position.lsn.into();
        let asides = self
            .state
            .relay
            .quarantine()
            .events_before(task.request.position.lsn);
        (env.servers[server].incarnation == self.incarnation).then_some(Statement {
            server,
            epoch: self.epoch,
            from: self.position,
            to,
            quarantined: asides,
        })
    }

    /// Lets time pass with occasional keepalives, and returns whether the session survives.
    fn survives_idle(&mut self, env: &mut Env) -> bool {
        let now = env.now - self.began;
        self.state.reset_silence(now);
        match self.state.tick(now) {
            Ok(status) => status
                .into_iter()
                .for_each(|status| self.send_status(env, status)),
            Err(_) => return false,
        }
        true
    }
}

pub fn sources(env: &Env) -> Sources {
    let limit = if env.broker.has_raised_limits {
        100_000
    } else {
        3000
    };
    let topic = |name: &str, limit| {
        let limits = Limits {
            topic: Some(limit),
            client: 100_000,
            compressed: false,
        };
        TopicMetadata {
            name: name.into(),
            partitions: PARTITIONS as i32,
            limits,
        }
    };
    let mut outbox = Outbox::new("public", "outbox", TopicPattern::constant("t"));
    outbox.key = ColumnName::new("key");
    if let Some(poisoning) = &env.settings.unpublishable {
        outbox.on_poison = poisoning.on_poison.clone();
    }
    let mut sources = vec![Source::new(outbox.clone(), OUTBOX_OID)];
    let wal = env.servers[0].wal.as_ref();
    if wal.is_some_and(|wal| wal.is_message.is_some()) {
        (outbox.schema, outbox.table) = Default::default();
        outbox.prefix = Some(PREFIX.to_owned());
        sources.push(Source::new(outbox, prefix_id(PREFIX)));
    }
    let topics = vec![topic("t", limit), topic(DEAD_LETTER_TOPIC, 100_000)];
    Sources::new(sources, topics)
}

pub fn event(record: &Record<'_>) -> Event {
    let number = |bytes: &[u8]| std::str::from_utf8(bytes).ok()?.parse::<u32>().ok();
    let id = record.headers[0].1.and_then(number).expect("an id");
    let bytes = record.value.map_or(0, |value| value.len() as u16);
    let event = Event {
        id,
        key: number(record.key).expect("a key") as u8,
        bytes,
    };
    if record.topic == DEAD_LETTER_TOPIC {
        event.dead_letter()
    } else {
        event
    }
}

/// Picks random limits for a session.
pub fn bounds(rng: &mut fastrand::Rng) -> SessionLimits {
    SessionLimits {
        window_events: rng.usize(1..12),
        window_bytes: 1000,
        alone_over_bytes: 1000,
        knows_limits: true,
        position_interval: Duration::from_millis(rng.u64(0..50)),
        idle_interval: Duration::from_millis(500),
        status_interval: Duration::from_secs(10),
        silence_timeout: Duration::from_secs(30),
        shutdown_timeout: Duration::from_secs(2),
    }
}
