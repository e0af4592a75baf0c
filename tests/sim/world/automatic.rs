//! Models `recover.automatic`: slots that are lost again and again, and workers that replace them as
//! far as the real `core::recovery` allows.
//!
//! A recovery takes one step at a time, so that a kill, a failover or another worker can intervene.
//! The other invariants stay in force: nothing is lost, and each key stays in order.

use std::collections::{HashSet, VecDeque};
use std::time::Duration;

use outbox_tailer::core::driver::{Driver, Goal, NextStep, Outcome};
use outbox_tailer::core::fork::HistoryLoss;
use outbox_tailer::core::pgoutput::{self, Message};
use outbox_tailer::core::recovery::{Admission, Decline, Evidence, Situation, admit, approve};
use outbox_tailer::core::routing::{Router, RouterOptions};
use outbox_tailer::core::row::{self, EventOrigin, RawRow};
use outbox_tailer::core::start_check;
use outbox_tailer::core::startup::Startup;
use outbox_tailer::core::window::WindowLimits;

use super::{Env, ExternalChange, World, note};
use crate::recovery::{committed_records, forks_as_of, unproven};
use crate::server::{self, Event, Server, Slot};
use crate::worker::sources;

/// The part of a server's state that only automatic recovery uses.
#[derive(Debug, Clone, Default)]
pub struct Records {
    /// The numbers of `recover-start` and `recover` audit records.
    started: u32,
    pub completed: i64,
    /// The events whose rows the application has deleted.
    deleted: Vec<u32>,
    /// The stored refusal. Once there is one, the statistics no longer show the deletes.
    declined: Option<Decline>,
}

/// The parameters and the shared state of a history with automatic recovery.
pub struct Automatic {
    has_counted_ids: bool,
    has_order_column: bool,
    deletes_rows: bool,
    started_max: u32,
    /// The slot is lost in about one of this many steps.
    loss_interval: u32,
    /// The incarnation of the server on which a worker holds the recovery lock.
    lock: Option<u32>,
    /// The events that a recovery has published, and those among them that may be duplicated.
    published: HashSet<u32>,
    may_repeat: HashSet<u32>,
    pub completed: u64,
    pub declined: Vec<Decline>,
}

impl Automatic {
    /// A promoted server can stream events again that a recovery on the old primary has published.
    pub(super) fn may_repeat(&self, id: u32, is_promoted: bool) -> bool {
        self.may_repeat.contains(&id) || (is_promoted && self.published.contains(&id))
    }
}

impl World {
    /// Lets the workers recover by themselves. The same seed then gives a different history.
    pub fn enable_recovery(&mut self) {
        let env = &mut self.env;
        let rng = &mut env.rng;
        env.automatic = Some(Automatic {
            has_counted_ids: rng.bool(),
            has_order_column: rng.u8(..8) > 0,
            deletes_rows: rng.u8(..6) == 0,
            started_max: if rng.u8(..4) == 0 { 2 } else { 100 },
            loss_interval: rng.u32(100..600),
            lock: None,
            published: HashSet::new(),
            may_repeat: HashSet::new(),
            completed: 0,
            declined: Vec::new(),
        });
        let settings = &mut env.settings;
        settings.unpublishable = None;
        settings.steps *= 3;
        // With `exactly_once`, only the stream reveals the restored copies of this model.
        let is_restore_seen = !settings.exactly_once;
        settings.foreign = settings.foreign.filter(|change| match change {
            ExternalChange::Fork | ExternalChange::Seal => true,
            ExternalChange::Restore => is_restore_seen,
            _ => false,
        });
    }
}

impl Env {
    fn automatic(&mut self) -> &mut Automatic {
        self.automatic.as_mut().expect("recovery is automatic")
    }

    pub fn is_being_recovered(&self) -> bool {
        let lock = self.automatic.as_ref().and_then(|automatic| automatic.lock);
        lock == Some(self.servers[0].incarnation)
    }

    /// Occasionally loses the slot, or does something that an automatic recovery must notice.
    pub(super) fn endanger_slot(&mut self) {
        let Some(automatic) = &self.automatic else {
            return;
        };
        if self.oracle.foreign.is_some() || self.rng.u32(..automatic.loss_interval) > 0 {
            return;
        }
        let deletes_rows = automatic.deletes_rows;
        match self.rng.u8(..32) {
            0..12 => {
                if let Some(standby) = &mut self.standby {
                    standby.slot = None;
                    self.promote();
                }
            }
            12..22 => {
                note!(self, "the slot is dropped or invalidated");
                self.close_walsender();
                self.servers[0].slot = None;
            }
            22..31 => {
                note!(self, "the slot is recreated");
                self.close_walsender();
                let server = &mut self.servers[0];
                server.slot = Some(Slot::at(server.end));
            }
            _ => {
                note!(self, "a dump is restored on another server");
                self.close_all(0);
                let server = &mut self.servers[0];
                server.restart(false);
                (server.identifier, server.slot) = ("8", None);
                self.oracle.must_refuse[0] = Some("this is another server");
                self.oracle.foreign = Some(ExternalChange::Restore);
                (self.standby, self.backup, self.settings.foreign) = (None, None, None);
            }
        }
        let server = &mut self.servers[0];
        let last = stored(server, 0).pop().filter(|_| deletes_rows);
        server.recoveries.deleted.extend(last.map(|event| event.id));
    }

    fn close_walsender(&mut self) {
        if let Some(connection) = self.walsender(0) {
            self.close(connection);
        }
    }

    /// Returns whether `topic` has a value of the sequence that belongs to another stored event, or
    /// that the sequence has yet to issue.
    fn has_reused_ids(&self, topic: &[Event]) -> bool {
        let server = &self.servers[0];
        let value = |event: &Event| self.issued[&event.id].1;
        let rows = stored(server, 0);
        let ids: HashSet<u32> = rows.iter().map(|event| event.id).collect();
        let values: HashSet<u32> = rows.iter().map(value).collect();
        let mut lost = topic.iter().filter(|event| !ids.contains(&event.id));
        lost.any(|event| value(event) > server.last_value() || values.contains(&value(event)))
    }
}

/// Returns the rows that the transactions from index `first` on have left in the table.
fn stored(server: &Server, first: usize) -> Vec<Event> {
    let events = server.committed[first..].iter().flat_map(|t| t.events());
    events
        .filter(|event| !server.recoveries.deleted.contains(&event.id))
        .collect()
}

/// How an attempt to recover ends.
pub enum End {
    /// The worker runs its start check again.
    Restart(&'static str),
    Declined(Decline),
}

#[derive(Debug, Clone, Copy)]
enum Stage {
    Admit,
    Examine(HistoryLoss),
    PublishMissing,
    Snapshot,
    /// From here on, the new slot's consistent point is known.
    PublishRest(u64),
    DropSlot(u64),
    CreateSlot(u64),
    WritePosition(u64),
}

/// One worker's attempt to recover.
pub struct Recovery {
    stage: Stage,
    /// The server's incarnation, once the worker holds the lock.
    lock: Option<u32>,
    /// The epoch and the position of the row at the admission.
    row: (i64, u64),
    /// The number of transactions that the first pass has seen.
    seen: usize,
    queue: VecDeque<Event>,
    producer: Option<usize>,
    driver: Driver,
    rows: u64,
}

impl Recovery {
    pub fn new(env: &Env) -> Self {
        let bounds = env.settings.bounds;
        let limits = WindowLimits {
            events: bounds.window_events,
            bytes: bounds.window_bytes,
            alone_over_bytes: bounds.alone_over_bytes,
            knows_topic_limits: bounds.knows_limits,
        };
        let router = Router::new(sources(env), RouterOptions::default());
        Recovery {
            stage: Stage::Admit,
            lock: None,
            row: (0, 0),
            seen: 0,
            queue: VecDeque::new(),
            producer: None,
            driver: Driver::new(router, Some(limits)),
            rows: 0,
        }
    }

    /// Releases the lock and the producer. Records on the wire may still arrive.
    pub fn abandon(&self, env: &mut Env) {
        if let Some(producer) = self.producer {
            env.broker.purge(producer);
        }
        env.automatic()
            .lock
            .take_if(|lock| Some(*lock) == self.lock);
    }

    /// Takes one step. The result is an error once the attempt has ended, even if it has succeeded.
    pub fn step(&mut self, env: &mut Env, startup: &Startup<()>) -> Result<(), End> {
        let incarnation = env.servers[0].incarnation;
        if self.lock.is_some_and(|lock| lock != incarnation) || env.faulty(1) {
            return Err(End::Restart("the connection is lost"));
        }
        note!(env, "recovery: {:?}", self.stage);
        let is_publishing = matches!(self.stage, Stage::PublishMissing | Stage::PublishRest(_));
        if is_publishing && !self.publish(env)? {
            return Ok(());
        }
        self.stage = match self.stage {
            Stage::Admit => Stage::Examine(self.admit(env, startup)?),
            Stage::Examine(loss) => {
                self.examine(env, loss)?;
                Stage::PublishMissing
            }
            Stage::PublishMissing => Stage::Snapshot,
            Stage::Snapshot => {
                let rest = stored(&env.servers[0], self.seen);
                self.approve(env, rest, Evidence::NONE)?;
                Stage::PublishRest(env.servers[0].end)
            }
            Stage::PublishRest(point) => Stage::DropSlot(point),
            Stage::DropSlot(_) if env.walsender(0).is_some() => {
                return Err(End::Restart("the old slot is in use"));
            }
            Stage::DropSlot(point) => {
                env.servers[0].slot = None;
                Stage::CreateSlot(point)
            }
            Stage::CreateSlot(_) if env.servers[0].slot.is_some() => {
                return Err(End::Restart("the slot already exists"));
            }
            Stage::CreateSlot(point) => {
                env.servers[0].slot = Some(Slot::at(point));
                Stage::WritePosition(point)
            }
            Stage::WritePosition(point) => return Err(self.write_position(env, point)),
        };
        Ok(())
    }

    fn admit(&mut self, env: &mut Env, startup: &Startup<()>) -> Result<HistoryLoss, End> {
        if env.is_being_recovered() {
            return Err(End::Restart("another worker has the lock"));
        }
        self.lock = Some(env.servers[0].incarnation);
        env.automatic().lock = self.lock;
        let started_max = env.automatic().started_max;
        let server = &env.servers[0];
        let records = &server.recoveries;
        let known = startup.last_checkpoint().into_iter().chain(&env.witness);
        let is_outdated = startup.decision() != Some(records.completed);
        let admission = admit(&Situation {
            server: &start_check::Server::new("db".into(), server.system(), server.history.clone()),
            slot: server.slot_facts().as_ref(),
            row: Some(server.row.facts()),
            checkpoints: &Vec::from_iter(known.cloned()),
            is_outdated,
            is_other_database: false,
            is_position_modified: false,
            is_setup_changed: server.row.sealed,
            has_prefixes: false,
            declined: records.declined,
            started: records.started,
            started_max,
        });
        let loss = match admission {
            Admission::Examine(loss) => loss,
            Admission::Restart => return Err(End::Restart("the gap might be gone")),
            Admission::Decline(reason) => return Err(decline(env, reason)),
        };
        if let Some(why) = env.oracle.must_refuse[0] {
            panic!("a recovery begins, although {why}");
        }
        let is_intact = |slot: &Slot| slot.confirmed <= server.row.position;
        assert!(
            !is_outdated || server.skips_commits() || !server.slot.as_ref().is_some_and(is_intact),
            "a second worker recovers from a gap that is repaired"
        );
        self.row = (server.row.epoch, server.row.position);
        Ok(loss)
    }

    /// Finds the missing events, and decides whether they may be published.
    fn examine(&mut self, env: &mut Env, admitted_loss: HistoryLoss) -> Result<(), End> {
        self.producer = Some(if env.settings.exactly_once {
            env.broker.fence()
        } else {
            env.broker.connect()
        });
        let topic = committed_records(env);
        let (forks, loss) = forks_as_of(env, &topic, env.oracle.torn);
        let server = &env.servers[0];
        let mut missing = unproven(env, &forks, &topic);
        missing.retain(|event| !server.recoveries.deleted.contains(&event.id));
        self.seen = server.committed.len();
        let is_promoted = server.row.timeline < server.timeline;
        let has_reused_ids = env.has_reused_ids(&topic);
        let automatic = env.automatic();
        let has_counted_ids = automatic.has_counted_ids;
        if !forks.is_empty() {
            let ids = missing.iter().map(|event| event.id);
            automatic.may_repeat.extend(ids);
        }
        let evidence = Evidence {
            admitted_loss,
            loss,
            has_counted_ids,
            has_reused_ids,
            ..Evidence::NONE
        };
        self.approve(env, missing, evidence)?;
        // The exact witness of `exactly_once` shows that any such record is from an earlier failover.
        assert!(
            !(has_counted_ids && has_reused_ids && is_promoted && loss != HistoryLoss::RuledOut),
            "a recovery publishes, although the sequence issues ids that are in Kafka"
        );
        env.is_witness_rewritten = true;
        env.servers[0].recoveries.started += 1;
        let started = env.servers[0].recoveries.started;
        assert!(
            started <= env.automatic().started_max,
            "recovery number {started} begins to publish"
        );
        Ok(())
    }

    /// Adds what the table shows to the evidence, and queues `events` if they may be published.
    fn approve(
        &mut self,
        env: &mut Env,
        mut events: Vec<Event>,
        evidence: Evidence,
    ) -> Result<(), End> {
        let keys: HashSet<u8> = events.iter().map(|event| event.key).collect();
        let has_order_column = env.automatic().has_order_column;
        let records = &env.servers[0].recoveries;
        let evidence = Evidence {
            has_deleted_rows: !records.deleted.is_empty() && records.declined.is_none(),
            is_order_known: has_order_column || keys.len() == events.len(),
            ..evidence
        };
        approve(&evidence).map_err(|reason| decline(env, reason))?;
        if !has_order_column {
            env.rng.shuffle(&mut events);
        }
        self.queue = events.into();
        Ok(())
    }

    /// Sends some of the queued events, and returns whether all of them are in Kafka.
    fn publish(&mut self, env: &mut Env) -> Result<bool, End> {
        let failed = || End::Restart("Kafka did not accept an event");
        let producer = self.producer.expect("the topic was examined");
        for report in env.broker.take_reports(producer) {
            let _ = self.driver.report(report); // `next_step` reports the failure
        }
        loop {
            let next = self.queue.front().copied();
            let goal = next.map_or(Goal::Drained, |_| Goal::Room);
            match (self.driver.next_step(goal, Duration::ZERO), next) {
                (NextStep::Done, Some(event)) => {
                    if !self.send(env, producer, event).map_err(|()| failed())? {
                        return Ok(false);
                    }
                }
                (NextStep::Done, None) if env.settings.exactly_once => {
                    return match env.broker.commit(producer) {
                        Some(false) => Err(failed()),
                        committed => Ok(committed.is_some()),
                    };
                }
                (NextStep::Done, None) => return Ok(true),
                (NextStep::AwaitReport, _) => return Ok(false),
                (NextStep::Failed, _) => return Err(failed()),
                (NextStep::Commit, _) => unreachable!("the driver knows of no transactions"),
            }
        }
    }

    /// Returns whether the window had capacity for the event.
    fn send(&mut self, env: &mut Env, producer: usize, event: Event) -> Result<bool, ()> {
        let [relation, _] = server::descriptions();
        let insert = server::insert_message(Some(event));
        let (Ok(Message::Relation(relation)), Ok(Message::Insert { new, .. })) =
            (pgoutput::decode(&relation), pgoutput::decode(&insert))
        else {
            panic!("the row of event {} cannot be decoded", event.id);
        };
        let format = self.driver.router.bind(relation).unwrap().unwrap();
        let origin = EventOrigin::stored(self.rows + 1, 0);
        let row = row::Event::new(&format, RawRow::Tuple(new), origin).unwrap();
        match self.driver.submit(&row, Duration::ZERO) {
            Outcome::Publish { seq, record } => {
                self.rows += 1;
                self.queue.pop_front();
                env.automatic().published.insert(event.id);
                let partition = record.partition as usize;
                env.broker.send(producer, partition, seq, event)?;
                Ok(true)
            }
            Outcome::Blocked { .. } => Ok(false),
            other => panic!("{other:?}"),
        }
    }

    fn write_position(&self, env: &mut Env, point: u64) -> End {
        env.check_topic();
        let server = &mut env.servers[0];
        if (server.row.epoch, server.row.position) != self.row {
            return End::Restart("the position row has changed");
        }
        let before = server.committed.iter().filter(|t| t.commit_lsn < point);
        for Event { id, .. } in before.flat_map(|t| t.events()) {
            assert!(
                env.oracle.visible.contains(&id),
                "a recovery moves the position to {point}, but event {id} is not published"
            );
            env.oracle.acked.insert(id);
        }
        server.row.position = point;
        server.row.epoch += 1;
        server.row.timeline = server.timeline;
        server.position_moves();
        server.end += 100;
        server.recoveries.completed += 1;
        env.oracle.phantom = None; // the recovery has reported it
        env.automatic().completed += 1;
        End::Restart("the recovery is complete")
    }
}

/// Stores the refusal, and checks that it has a cause.
fn decline(env: &mut Env, reason: Decline) -> End {
    let automatic = env.automatic.as_mut().expect("recovery is automatic");
    let records = &mut env.servers[0].recoveries;
    let has_cause = match reason {
        Decline::OtherDatabase | Decline::Setup => env.oracle.foreign.is_some(),
        Decline::Limit => records.started >= automatic.started_max,
        Decline::DeletedRows => !records.deleted.is_empty(),
        Decline::ReusedIds => automatic.has_counted_ids && env.oracle.promoted,
        Decline::UnknownOrder => !automatic.has_order_column,
        Decline::Position | Decline::ForeignSlot | Decline::Messages | Decline::UnknownDelivery => {
            false
        }
    };
    assert!(has_cause, "recovery declines without a cause: {reason:?}");
    if reason == Decline::DeletedRows {
        records.declined = Some(reason);
    }
    automatic.declined.push(reason);
    env.oracle.refusals += 1;
    End::Declined(reason)
}
