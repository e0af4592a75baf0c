//! Carries the messages in virtual time. Once the faults have stopped, only an answer or a time that
//! the sender has asked for wakes it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use fastrand::Rng;
use outbox_tailer::core::sender::codes::REQUEST_TIMED_OUT;
use outbox_tailer::core::sender::queues::Turn;
use outbox_tailer::core::sender::transaction::Call;
use outbox_tailer::core::sender::{Backoff, Limits, Next};

use super::cluster::{Cluster, Message, Reply};
use super::session::{Peer, Session, Stage};
use super::{BROKERS, Dice, Event, Fault, WITNESS_PARTITION};

const EVENTS: usize = 60;
/// Comes before the periodic lookup, which would otherwise hide a stuck sender.
const DEADLINE: Duration = Duration::from_secs(60);
const STEPS_MAX: usize = 10_000;

/// A peer, and the number of a request to it.
type Ticket = (Peer, u64);

#[derive(Debug)]
enum Step {
    /// The application writes events, and faults occur. Both end with the last event.
    Tick,
    /// Without a ticket, nobody waits for the answer.
    Arrive(Option<Ticket>, Message),
    Return(Ticket, Option<Reply>),
}

pub struct Network {
    pub dice: Dice,
    cluster: Cluster,
    session: Session,
    now: Duration,
    agenda: BTreeMap<(Duration, u64), Step>,
    scheduled: u64,
    awaited: BTreeMap<Peer, u64>,
    written: usize,
    /// Unlike the other faults, this one does not end.
    limits_requests: bool,
}

impl Network {
    pub fn new(seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let events = Vec::from_iter((0..EVENTS).map(|_| Event {
            partition: rng.usize(..WITNESS_PARTITION),
            bytes: rng.usize(1..400),
            turn: if rng.u8(..30) == 0 {
                Turn::Last
            } else {
                Turn::Any
            },
        }));
        let mut dice = Dice {
            enabled: rng.u32(..),
            rng,
            occurred: BTreeSet::new(),
        };
        let limits = Limits {
            batch_records: dice.pick(&[1, 3, 100]),
            batch_bytes: dice.pick(&[300, 1000]),
            request_bytes: dice.pick(&[300, 1000, 10_000]),
            safe_request_bytes: dice.pick(&[500, 10_000]),
            linger: Duration::from_millis(dice.pick(&[0, 5])),
            backoff: Backoff {
                first: dice.pause(20),
                max: Duration::from_millis(200),
            },
            metadata_age: DEADLINE * 5,
            missing_topic: DEADLINE,
            first_sequence: dice.pick(&[0, i32::MAX - 3, i32::MAX]),
        };
        let cluster = Cluster::new(&events, &mut dice);
        Network {
            limits_requests: dice.strikes(Fault::RequestLimit, 2),
            session: Session::new(events, 0, limits, &cluster),
            dice,
            cluster,
            now: Duration::ZERO,
            agenda: BTreeMap::new(),
            scheduled: 0,
            awaited: BTreeMap::new(),
            written: 0,
        }
    }

    pub fn run(&mut self, trace: bool) {
        self.schedule(1, Step::Tick);
        for _ in 0..STEPS_MAX {
            let wake = self.poll();
            if self.agenda.is_empty() && self.session.published(&self.cluster) == EVENTS {
                return;
            }
            let first = self.agenda.first_entry().filter(|it| it.key().0 <= wake);
            self.now = first.as_ref().map_or(wake, |it| it.key().0);
            assert!(self.now < DEADLINE, "the sender is stuck");
            if let Some(step) = first.map(|it| it.remove()) {
                if trace {
                    println!("{:?} {:?}: {step:?}", self.now, self.session.stage);
                }
                self.perform(step);
            }
        }
        panic!("the sender is in a busy loop");
    }

    fn schedule(&mut self, within_ms: u64, step: Step) {
        self.scheduled += 1;
        let due = self.now + self.dice.pause(within_ms);
        self.agenda.insert((due, self.scheduled), step);
    }

    /// Sends what is ready, and returns when the sender wants to be asked again.
    fn poll(&mut self) -> Duration {
        self.session.check_outcomes(&self.cluster);
        // An early commit would fail, and so hide that a denied witness partition holds up events.
        let commits_early = self.dice.rng.u8(..20) == 0 && !self.cluster.denies_witness;
        self.session
            .work(self.written, &self.cluster, self.now, commits_early);
        let mut wake = Duration::MAX;
        for broker in 0..BROKERS {
            let gives_up = self.cluster.is_fenced(broker) || self.dice.rng.bool();
            if gives_up && self.session.is_misdirected(broker) {
                self.receive(Peer::Leader(broker), None);
            }
        }
        for peer in (0..BROKERS)
            .map(Peer::Leader)
            .chain([Peer::Coordinator, Peer::Metadata])
        {
            if !self.awaited.contains_key(&peer) {
                match self.session.poll(peer, self.now) {
                    Next::Now(message) => self.send(peer, message),
                    Next::At(due) => {
                        assert!(due > self.now, "the sender waits for the past");
                        wake = wake.min(due);
                    }
                    Next::Nothing => {}
                }
                self.session.check_outcomes(&self.cluster);
            }
        }
        match self.session.stage {
            Stage::Failed if self.cluster.is_transactional => self.session.abort(),
            Stage::Failed | Stage::Over => self.restart(),
            // The worker waits only briefly for an abort, which a fenced broker can hold up.
            Stage::Aborting if self.agenda.is_empty() && !self.awaited.is_empty() => self.restart(),
            _ => return wake,
        }
        self.now
    }

    fn restart(&mut self) {
        self.dice.note(Fault::Successor, true);
        self.session = self.session.successor(&self.cluster);
        self.awaited.clear();
        self.cluster.denies_witness =
            self.cluster.is_transactional && self.dice.strikes(Fault::DeniedWitness, 4);
    }

    fn send(&mut self, peer: Peer, message: Message) {
        let ticket = (peer, self.scheduled);
        self.awaited.insert(peer, self.scheduled);
        let commits = matches!(message, Message::Call(Call::End { commits: true, .. }));
        let is_dropped = self.limits_requests && self.session.is_large(&message);
        if is_dropped || self.dice.strikes(Fault::LostRequest, 20) {
            self.schedule(50, Step::Return(ticket, None));
        } else if self.dice.strikes(Fault::LateRequest, 10)
            || commits && self.dice.strikes(Fault::LateCommit, 4)
        {
            let is_answered = commits && self.dice.strikes(Fault::ImpatientProxy, 2);
            self.schedule(
                20,
                Step::Return(
                    ticket,
                    is_answered.then_some(Reply::Ended(REQUEST_TIMED_OUT)),
                ),
            );
            self.schedule(200, Step::Arrive(None, message));
        } else {
            self.schedule(4, Step::Arrive(Some(ticket), message));
        }
    }

    fn receive(&mut self, peer: Peer, reply: Option<Reply>) {
        self.awaited.remove(&peer);
        self.session.receive(peer, reply, self.now);
    }

    fn perform(&mut self, step: Step) {
        match step {
            Step::Tick => self.tick(),
            Step::Arrive(ticket, message) => {
                if let Some((ticket, reply)) =
                    ticket.zip(self.cluster.serve(&message, &mut self.dice))
                {
                    let reply = (!self.dice.strikes(Fault::LostAnswer, 15)).then_some(reply);
                    let is_late = self.dice.strikes(Fault::LateAnswer, 15);
                    self.schedule(if is_late { 300 } else { 4 }, Step::Return(ticket, reply));
                }
            }
            Step::Return((peer, number), reply) => {
                if self.awaited.get(&peer) == Some(&number) {
                    self.receive(peer, reply);
                }
            }
        }
    }

    fn tick(&mut self) {
        let is_batch = |it: &Step| matches!(it, Step::Arrive(_, Message::Produce(..)));
        // A sender that has been fenced, but does not know it yet, can also send a late request.
        let has_late_requests = self.agenda.values().any(is_batch) || self.session.has_records();
        self.cluster.disturb(has_late_requests, &mut self.dice);
        let can_abort = self.cluster.is_transactional && self.session.stage != Stage::Aborting;
        if self.dice.strikes(Fault::Crash, 40) {
            self.restart();
        } else if can_abort && self.dice.strikes(Fault::Stop, 10) {
            self.session.abort();
        }
        self.written = EVENTS.min(self.written + self.dice.pick(&[0, 0, 1, 1, 1, 6]));
        match self.written {
            EVENTS => self.dice.enabled = 0,
            _ => self.schedule(60, Step::Tick),
        }
    }
}
