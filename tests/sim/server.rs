//! Models a PostgreSQL server as the worker sees it: transactions in commit order, the replication
//! slot, its walsender, and the position row.

use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;

use fastrand::Rng;
use outbox_tailer::core::Lsn;
use outbox_tailer::core::session_state::StatusUpdate;
use outbox_tailer::core::start_check::consistent_point::Signal;
use outbox_tailer::core::start_check::{self, Persisted, System};

use crate::quarantine::{Parked, RejectedEvent};
use crate::recovery::Counters;
use crate::streaming::{Change, Decoder, Record, Wal};
use crate::wire::{self, OTHER_OID, OUTBOX_OID};
use crate::world::automatic::Records;

/// The size of a commit record in the WAL.
const COMMIT_BYTES: u64 = 40;

/// One row of the outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    pub id: u32,
    pub key: u8,
    /// The size of the payload.
    pub bytes: u16,
}

#[derive(Debug)]
pub struct Transaction {
    pub commit_lsn: u64,
    pub end_lsn: u64,
    /// Each row with its LSN. `None` is a row of another published table.
    pub rows: Vec<(u64, Option<Event>)>,
}

impl Transaction {
    pub fn events(&self) -> impl Iterator<Item = Event> {
        self.rows.iter().filter_map(|(_, event)| *event)
    }
}

#[derive(Debug, Clone)]
pub struct OpenTransaction {
    pub xid: u32,
    rows: Vec<(u64, Option<Event>)>,
    savepoints: Vec<Savepoint>,
}

#[derive(Debug, Clone)]
struct Savepoint {
    xid: u32,
    rows_before: Vec<(u64, Option<Event>)>,
    /// The subtransactions that were released into this one.
    children: Vec<u32>,
}

#[derive(Debug, Clone)]
pub struct Slot {
    pub confirmed: u64,
    /// The confirmed LSN on disk, to which a crash reverts. The server only saves it occasionally.
    pub saved: u64,
    /// The connection whose walsender is using the slot.
    pub active: Option<usize>,
    /// The LSN at which decoding becomes consistent, for a copied slot without a saved snapshot.
    /// Every earlier commit is skipped.
    pub consistent_point: Option<u64>,
}

impl Slot {
    /// Returns a slot that was just created at this LSN.
    pub fn at(lsn: u64) -> Self {
        Slot {
            confirmed: lsn,
            saved: lsn,
            active: None,
            consistent_point: None,
        }
    }
}

#[derive(Debug, Clone)]
pub struct Row {
    pub timeline: u32,
    pub position: u64,
    pub epoch: i64,
    pub instance: String,
    /// Whether `handover --seal` has ended streaming on this server.
    pub sealed: bool,
}

#[derive(Clone)]
pub struct Server {
    pub identifier: &'static str,
    pub timeline: u32,
    pub history: Vec<(u32, Lsn)>,
    /// The end of the WAL.
    pub end: u64,
    pub open: Vec<OpenTransaction>,
    /// The WAL record by record, which only the histories with streaming need.
    pub wal: Option<Wal>,
    pub committed: Vec<Rc<Transaction>>,
    /// The end of the last commit other than a position update. A waiting command needs the
    /// slot to confirm this LSN.
    pub awaited: u64,
    pub slot: Option<Slot>,
    pub row: Row,
    /// `outbox_tailer.set_aside`.
    pub parked: Vec<Parked>,
    pub refused: Vec<RejectedEvent>,
    /// A counter that changes whenever all existing connections are lost.
    pub incarnation: u32,
    /// Whether a transaction without published rows is streamed as Begin and Commit, as in
    /// PostgreSQL 14.
    pub streams_empty: bool,
    /// Whether standby servers get the slot as a copy of its state file, as under Patroni.
    pub copies_slots: bool,
    pub counters: Counters,
    pub recoveries: Records,
}

impl Server {
    /// Creates a server in the state that `init` leaves.
    pub fn new(streams_empty: bool) -> Self {
        let start = 1000;
        Server {
            identifier: "7",
            timeline: 1,
            history: vec![],
            end: start,
            open: vec![],
            wal: None,
            committed: vec![],
            awaited: start,
            slot: Some(Slot::at(start)),
            row: Row {
                timeline: 1,
                position: start,
                epoch: 0,
                instance: String::new(),
                sealed: false,
            },
            parked: vec![],
            refused: vec![],
            incarnation: 0,
            streams_empty,
            copies_slots: false,
            counters: Counters::default(),
            recoveries: Records::default(),
        }
    }

    fn assign_xid(&mut self) -> u32 {
        self.wal.as_mut().map_or(0, Wal::assign_xid)
    }

    fn write(&mut self, xid: u32, record: Record) {
        if let Some(wal) = &mut self.wal {
            wal.write(self.end, xid, record);
        }
    }

    pub fn begin(&mut self) {
        let xid = self.assign_xid();
        self.open.push(OpenTransaction {
            xid,
            rows: vec![],
            savepoints: vec![],
        });
    }

    pub fn roll_back(&mut self, transaction: usize) {
        let xid = self.open.swap_remove(transaction).xid;
        self.write(xid, Record::Abort);
    }

    /// Defines a savepoint, releases one, or rolls back to one.
    pub fn use_savepoint(&mut self, transaction: usize, rng: &mut Rng) {
        let xid = self.assign_xid();
        let open = &mut self.open[transaction];
        let Some(mut last) = open.savepoints.pop_if(|_| rng.u8(..3) > 0) else {
            let rows_before = open.rows.clone();
            return open.savepoints.push(Savepoint {
                xid,
                rows_before,
                children: vec![],
            });
        };
        if rng.u8(..3) > 0 {
            open.rows = last.rows_before;
            last.children.push(last.xid);
            let top = open.xid;
            self.write(top, Record::RollBackTo(last.children));
            self.end += 30;
        } else if let Some(parent) = open.savepoints.last_mut() {
            parent.children.push(last.xid);
            parent.children.append(&mut last.children);
        }
    }

    pub fn insert(&mut self, transaction: usize, event: Option<Event>) {
        self.open[transaction].rows.push((self.end, event));
        self.change(transaction, Change::Insert(event));
    }

    /// Updates one of the transaction's own rows, or sometimes a committed one, as a poller does.
    pub fn update(
        &mut self,
        transaction: usize,
        rng: &mut Rng,
        change: impl FnOnce(Event) -> Event,
    ) {
        let committed = self
            .committed
            .iter()
            .rev()
            .flat_map(|it| it.events())
            .next();
        let mut committed = committed.filter(|_| rng.u8(..4) == 0);
        let own = self.open[transaction].rows.iter_mut();
        let own = rng.choice(Vec::from_iter(own.filter_map(|(_, row)| row.as_mut())));
        if let Some(row) = committed.as_mut().or(own) {
            let (old, new) = (*row, change(*row));
            *row = new;
            self.change(transaction, Change::Update { old, new });
        }
    }

    fn change(&mut self, transaction: usize, change: Change) {
        let open = &self.open[transaction];
        let xid = open.xid;
        let subxid = open.savepoints.last().map_or(xid, |last| last.xid);
        self.write(xid, Record::Change { subxid, change });
        self.end += 50;
    }

    pub fn commit(&mut self, transaction: usize) {
        let open = self.open.swap_remove(transaction);
        self.commit_rows(open.xid, open.rows);
        self.awaited = self.end;
    }

    fn commit_rows(&mut self, xid: u32, rows: Vec<(u64, Option<Event>)>) {
        let commit_lsn = self.end;
        self.write(
            xid,
            Record::Commit {
                end_lsn: commit_lsn + COMMIT_BYTES,
            },
        );
        self.end += COMMIT_BYTES;
        self.committed.push(Rc::new(Transaction {
            commit_lsn,
            end_lsn: self.end,
            rows,
        }));
    }

    /// Advances the position with a compare-and-swap on the epoch and the old LSN, and returns
    /// whether it succeeded.
    pub fn advance(&mut self, epoch: i64, from: u64, to: u64) -> bool {
        let moves = self.row.epoch == epoch && self.row.position == from;
        if moves {
            self.row.position = to;
            self.position_moves();
            self.end += 100;
            let xid = self.assign_xid();
            self.commit_rows(xid, vec![]);
        }
        moves
    }

    /// Restarts the server. With `rewinds`, the slot loses the confirmations that were not saved.
    pub fn restart(&mut self, rewinds: bool) {
        self.open.clear(); // no abort record is written
        self.incarnation += 1;
        if let Some(slot) = &mut self.slot {
            slot.active = None;
            if rewinds {
                slot.confirmed = slot.saved;
            }
            slot.saved = slot.confirmed;
        }
    }

    /// Promotes this standby server at the end of the WAL that it has replayed.
    pub fn promote(&mut self, incarnation: u32) {
        self.history.push((self.timeline, Lsn::from(self.end)));
        self.timeline += 1;
        self.end += 100;
        self.restart(false);
        self.incarnation = incarnation;
        if let Some(slot) = self.slot.as_mut().filter(|_| self.copies_slots) {
            // The consistent point can be any record between two commits, from shortly before the
            // confirmed LSN to the end of the WAL.
            let ends = self
                .committed
                .iter()
                .map(|t| t.end_lsn)
                .chain([slot.confirmed, self.end]);
            let candidates: Vec<u64> = ends.filter(|lsn| lsn + 500 >= slot.confirmed).collect();
            slot.consistent_point = slot
                .consistent_point
                .max(Rng::with_seed(self.end).choice(candidates));
        }
    }

    /// Returns whether a stream would begin after both the position and the confirmed LSN.
    pub fn skips_commits(&self) -> bool {
        self.slot
            .as_ref()
            .is_some_and(|slot| slot.consistent_point > Some(slot.confirmed.max(self.row.position)))
    }

    /// Returns what a new walsender reveals about its consistent point, in order.
    pub fn signals(&self) -> Vec<Signal> {
        let slot = self.slot.as_ref().expect("a walsender has a slot");
        let confirmed = Lsn::from(slot.confirmed);
        let Some(point) = slot.consistent_point else {
            return vec![
                Signal::ReadUpTo(confirmed),
                Signal::Restored {
                    at: confirmed,
                    restart: confirmed,
                },
            ];
        };
        let mut rng = Rng::with_seed(self.end);
        let mut steps: Vec<u64> = (0..rng.usize(..4))
            .map(|_| point - rng.u64(1..500))
            .collect();
        steps.sort_unstable();
        let step = |lsn| {
            if rng.bool() {
                Signal::Searching(lsn)
            } else {
                Signal::ReadUpTo(lsn)
            }
        };
        steps
            .into_iter()
            .map(Lsn::from)
            .map(step)
            .chain([Signal::Built(Lsn::from(point))])
            .collect()
    }

    pub fn system(&self) -> System {
        System {
            identifier: self.identifier.to_owned(),
            timeline: self.timeline,
            wal_end: Lsn::from(self.end),
        }
    }

    pub fn slot_facts(&self) -> Option<start_check::Slot> {
        let slot = self.slot.as_ref()?;
        Some(start_check::Slot {
            holder: None,
            plugin: Some("pgoutput".to_owned()),
            slot_type: "logical".to_owned(),
            database: Some("db".to_owned()),
            temporary: false,
            two_phase: false,
            active_pid: slot.active.map(walsender),
            wal_status: Some("reserved".to_owned()),
            invalidation_reason: None,
            confirmed: Some(Lsn::from(slot.confirmed)),
        })
    }

    /// Returns the end LSN of the last transaction with an outbox row.
    pub fn last_event_end(&self) -> u64 {
        let with_event = self
            .committed
            .iter()
            .rev()
            .find(|t| t.events().next().is_some());
        with_event.map_or(0, |t| t.end_lsn)
    }
}

impl Row {
    pub fn facts(&self) -> Persisted<'_> {
        Persisted {
            system_identifier: "7",
            timeline: self.timeline,
            position: Lsn::from(self.position),
            epoch: self.epoch,
            instance: &self.instance,
        }
    }
}

pub enum Message {
    Wal { lsn: u64, bytes: Vec<u8> },
    Keepalive { wal_end: u64, reply_requested: bool },
}

/// Returns the PID of the walsender that serves a connection.
pub fn walsender(connection: usize) -> i32 {
    connection as i32
}

/// One replication connection, with the walsender at the other end.
pub struct Connection {
    pub server: usize,
    /// The messages that the server has sent and the worker has not read yet.
    pub socket: VecDeque<Message>,
    /// The status updates that the worker has sent and the server has not read yet.
    pub statuses: VecDeque<StatusUpdate>,
    /// Whether the server has closed the connection. Messages in the socket can still be read.
    pub closed: bool,
    /// Whether the client has dropped the connection, which the server might not know yet.
    pub abandoned: bool,
    /// Whether the network silently drops all traffic.
    pub black_hole: bool,
    /// The LSN at which the stream began.
    pub start: u64,
    /// The signals that the walsender sends before the first transaction.
    pub signals: Vec<Signal>,
    /// The LSNs that this connection may confirm: the ends of commits, and keepalives between
    /// transactions.
    pub confirmable: BTreeSet<u64>,
    /// The highest LSN that was sent.
    sent: u64,
    /// The index of the next transaction to send. `rest` holds the unsent messages of the current
    /// one.
    next: usize,
    rest: VecDeque<Message>,
    described: bool,
    /// Replaces `next` and `described` if the server has a [`Wal`].
    decoder: Option<Decoder>,
}

impl Connection {
    /// Runs `START_REPLICATION` from the requested LSN, the confirmed LSN or the consistent point,
    /// whichever is greatest.
    pub fn start(server: &Server, index: usize, requested: u64, streams: bool) -> Self {
        let start = server.slot.as_ref().map_or(requested, |slot| {
            slot.confirmed
                .max(requested)
                .max(slot.consistent_point.unwrap_or(0))
        });
        Connection {
            server: index,
            socket: VecDeque::new(),
            statuses: VecDeque::new(),
            closed: false,
            abandoned: false,
            black_hole: false,
            start,
            signals: server.signals(),
            confirmable: BTreeSet::new(),
            sent: start,
            next: server.committed.partition_point(|t| t.commit_lsn < start),
            rest: VecDeque::new(),
            described: false,
            decoder: server.wal.is_some().then(|| Decoder::new(streams)),
        }
    }

    /// Lets the walsender put its next message, if any, into the socket.
    pub fn send(&mut self, server: &Server, rng: &mut Rng) {
        if self.closed || self.black_hole {
            return;
        }
        let reply_requested = rng.u8(..) < 40;
        if !self.rest.is_empty() {
            // Inside a transaction, a keepalive does not mean that everything before it was sent.
            // The protocol only defines its LSN as the current end of WAL on the server.
            if rng.u8(..) < 25 {
                let wal_end = rng.u64(self.sent..=server.end);
                self.socket.push_back(Message::Keepalive {
                    wal_end,
                    reply_requested,
                });
            }
            self.socket.extend(self.rest.pop_front());
            return;
        }
        if let Some(wal) = &server.wal {
            return self.decode(wal, server.end, reply_requested, rng);
        }
        while let Some(transaction) = server.committed.get(self.next)
            && transaction.rows.is_empty()
            && !server.streams_empty
        {
            self.next += 1;
            self.sent = self.sent.max(transaction.end_lsn);
        }
        let transaction = server.committed.get(self.next);
        // The WAL between commits is read without sending anything.
        let read_to = transaction.map_or(server.end, |t| t.commit_lsn);
        if rng.u8(..) < 50 || (transaction.is_none() && self.sent < read_to) {
            self.sent = rng.u64(self.sent..=read_to).max(self.sent);
            if transaction.is_none() && rng.bool() {
                self.sent = read_to;
            }
            self.confirmable.insert(self.sent);
            self.socket.push_back(Message::Keepalive {
                wal_end: self.sent,
                reply_requested,
            });
        } else if let Some(transaction) = transaction {
            self.rest = messages(transaction, !self.described);
            self.described = true;
            self.next += 1;
            self.sent = transaction.end_lsn;
            self.confirmable.insert(transaction.end_lsn);
            self.socket.extend(self.rest.pop_front());
        }
    }

    /// Decodes WAL records until one produces messages. Between any two, also while transactions
    /// are partly streamed, it may send a keepalive instead.
    fn decode(&mut self, wal: &Wal, end: u64, reply_requested: bool, rng: &mut Rng) {
        let decoder = self.decoder.as_mut().expect("the server has a WAL");
        loop {
            let next = decoder.next_lsn(wal);
            let read_to = next.unwrap_or(end);
            if read_to >= self.sent && (rng.u8(..) < 30 || (next.is_none() && self.sent < end)) {
                self.sent = read_to;
                self.confirmable.insert(read_to);
                return self.socket.push_back(Message::Keepalive {
                    wal_end: read_to,
                    reply_requested,
                });
            }
            if next.is_none() {
                return;
            }
            let (messages, commit_end) = decoder.decode(wal, self.start, rng);
            if let Some(commit_end) = commit_end.filter(|_| !messages.is_empty()) {
                self.sent = commit_end;
                self.confirmable.insert(commit_end);
            }
            match messages.first() {
                None => {}
                Some(Message::Wal { bytes, .. }) if bytes[0] == b'A' => {
                    return self.socket.extend(messages);
                }
                Some(_) => {
                    self.rest = messages.into();
                    return self.socket.extend(self.rest.pop_front());
                }
            }
        }
    }

    /// Processes one status update, and returns the slot's new confirmed LSN if it has advanced.
    pub fn receive_status(&mut self, server: &mut Server, rng: &mut Rng) -> Option<u64> {
        let status = self.statuses.pop_front()?;
        let slot = server.slot.as_mut()?;
        let flushed = u64::from(status.flushed);
        if flushed <= slot.confirmed {
            return None;
        }
        slot.confirmed = flushed;
        if rng.u8(..) < 80 {
            slot.saved = flushed; // restart_lsn advanced too, which saves the slot
        }
        Some(flushed)
    }
}

fn messages(transaction: &Transaction, describe: bool) -> VecDeque<Message> {
    let commit_lsn = transaction.commit_lsn;
    let end_lsn = transaction.end_lsn;
    let first = transaction.rows.first().map_or(commit_lsn, |(lsn, _)| *lsn);
    let mut messages = VecDeque::from([Message::Wal {
        lsn: first,
        bytes: wire::begin(commit_lsn),
    }]);
    if describe {
        messages.extend(descriptions().map(|bytes| Message::Wal { lsn: first, bytes }));
    }
    for (lsn, event) in &transaction.rows {
        let bytes = insert_message(*event);
        messages.push_back(Message::Wal { lsn: *lsn, bytes });
    }
    messages.push_back(Message::Wal {
        lsn: end_lsn,
        bytes: wire::commit(commit_lsn, end_lsn),
    });
    messages
}

/// Returns the Relation messages of both tables.
pub fn descriptions() -> [Vec<u8>; 2] {
    [
        wire::with_key(wire::relation(
            OUTBOX_OID,
            "outbox",
            &["id", "key", "payload"],
        )),
        wire::relation(OTHER_OID, "other", &["id", "key"]),
    ]
}

pub fn insert_message(event: Option<Event>) -> Vec<u8> {
    let Some(Event { id, key, bytes }) = event else {
        return wire::insert(OTHER_OID, &[Some("x"), Some("y")]);
    };
    let payload = (bytes > 0).then(|| "x".repeat(bytes.into()));
    wire::insert(
        OUTBOX_OID,
        &[
            Some(&id.to_string()),
            Some(&key.to_string()),
            payload.as_deref(),
        ],
    )
}

/// Encodes an update that keeps the payload, which is TOASTed unless it is NULL.
pub fn update_message(old: Event, new: Event, has_full_identity: bool) -> Vec<u8> {
    let [old_id, id] = [old.id, new.id].map(|id| id.to_string());
    let [old_key, key] = [old.key, new.key].map(|key| key.to_string());
    let old_payload = (old.bytes > 0).then(|| "x".repeat(old.bytes.into()));
    let identity = match has_full_identity {
        true => Some([Some(&*old_id), Some(&*old_key), old_payload.as_deref()]),
        false => (old.id != new.id).then_some([Some(&*old_id), None, None]),
    };
    let payload = (new.bytes > 0).then_some(wire::UNCHANGED);
    let identity = identity.as_ref().map(|values| &values[..]);
    wire::update(OUTBOX_OID, identity, &[Some(&id), Some(&key), payload])
}
