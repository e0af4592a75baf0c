//! Models what streamed transactions add to the server: subtransactions, a WAL with the records of
//! open transactions, and a walsender that sends them in blocks. In some histories the application
//! emits a part of its events as logical decoding messages, or updates its rows.

use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;
use outbox_tailer::core::Lsn;
use outbox_tailer::core::pgoutput::logical::LogicalMessage;
use outbox_tailer::core::pgoutput::stream::Control;
use outbox_tailer::core::pgoutput::{Begin, Commit};

use crate::server::{Event, Message, descriptions, insert_message, update_message};
use crate::wire::{self, Encode, with_xid};

pub const PREFIX: &str = "orders";

#[derive(Debug, Clone, Copy)]
pub enum Change {
    /// `None` is a row of another table.
    Insert(Option<Event>),
    Update {
        old: Event,
        new: Event,
    },
}

#[derive(Debug, Clone)]
pub enum Record {
    Change {
        subxid: u32,
        change: Change,
    },
    /// A rollback of these subtransactions: the children, and then their parent.
    RollBackTo(Vec<u32>),
    Abort,
    Commit {
        end_lsn: u64,
    },
}

/// The WAL records that logical decoding reads, and the status of their transactions.
#[derive(Clone)]
pub struct Wal {
    /// Each record with its LSN and its top-level transaction.
    records: Vec<(u64, u32, Record)>,
    next_xid: u32,
    rolled_back: BTreeSet<u32>,
    /// Selects the events that are logical decoding messages, if there are any.
    pub is_message: Option<fn(&Event) -> bool>,
    /// Whether the outbox has `REPLICA IDENTITY FULL`, and not its primary key.
    pub has_full_identity: bool,
}

impl Wal {
    pub fn new() -> Self {
        Wal {
            records: vec![],
            next_xid: u32::MAX - 20, // so that the ids wrap around
            rolled_back: BTreeSet::new(),
            is_message: None,
            has_full_identity: false,
        }
    }

    pub fn assign_xid(&mut self) -> u32 {
        self.next_xid = self.next_xid.wrapping_add(1);
        self.next_xid
    }

    pub fn write(&mut self, lsn: u64, xid: u32, record: Record) {
        if let Record::RollBackTo(subxids) = &record {
            self.rolled_back.extend(subxids);
        }
        self.records.push((lsn, xid, record));
    }

    /// Returns the pgoutput message of the change at `lsn`. Among messages, half of the changes that
    /// are no event have another prefix.
    fn encode(&self, lsn: u64, change: Change) -> Vec<u8> {
        let event = match change {
            Change::Insert(event) => event,
            Change::Update { old, new } => return update_message(old, new, self.has_full_identity),
        };
        let (prefix, content) = match (self.is_message, event) {
            (Some(is_message), Some(event @ Event { id, key, bytes })) if is_message(&event) => {
                let payload = match bytes {
                    0 => "null".to_owned(),
                    _ => format!("\"{}\"", "x".repeat(bytes.into())),
                };
                (
                    PREFIX,
                    format!(r#"{{"id":{id},"key":{key},"payload":{payload}}}"#),
                )
            }
            (Some(_), None) if lsn.is_multiple_of(20) => ("other", String::new()),
            _ => return insert_message(event),
        };
        let message = LogicalMessage {
            is_transactional: true,
            lsn: lsn.into(),
            prefix: prefix.as_bytes(),
            content: content.as_bytes(),
        };
        message.encode()
    }

    fn descriptions(&self) -> [Vec<u8>; 2] {
        match descriptions() {
            [outbox, other] if self.has_full_identity => [wire::with_full_identity(outbox), other],
            plain => plain,
        }
    }

    pub fn is_rolled_back(&self, subxid: u32) -> bool {
        self.rolled_back.contains(&subxid)
    }
}

/// A walsender's reorder buffer.
pub struct Decoder {
    /// Whether the client has asked for streaming.
    streams: bool,
    /// The index of the next WAL record.
    next: usize,
    open: BTreeMap<u32, Reordered>,
    /// Whether the client is assumed to know the tables outside a streamed transaction.
    is_described: bool,
}

#[derive(Default)]
struct Reordered {
    /// The rows that are not sent yet, each with its LSN and its subtransaction.
    rows: Vec<(u64, u32, Change)>,
    /// The transaction and the subtransactions of which a block was sent.
    streamed: BTreeSet<u32>,
    is_described: bool,
}

impl Decoder {
    pub fn new(streams: bool) -> Self {
        Decoder {
            streams,
            next: 0,
            open: BTreeMap::new(),
            is_described: false,
        }
    }

    /// Returns the LSN of the next record, up to which a keepalive may report.
    pub fn next_lsn(&self, wal: &Wal) -> Option<u64> {
        wal.records.get(self.next).map(|(lsn, ..)| *lsn)
    }

    /// Decodes the next record, and returns what to send: nothing, one block, one transaction or
    /// single messages. If they complete a transaction, also returns the end of its commit.
    pub fn decode(&mut self, wal: &Wal, start: u64, rng: &mut Rng) -> (Vec<Message>, Option<u64>) {
        let (lsn, xid, record) = &wal.records[self.next];
        let (lsn, xid) = (*lsn, *xid);
        let open = self.open.entry(xid).or_default();
        let abort = |subxid| message(lsn, Control::Abort { xid, subxid }.encode());
        let mut messages = vec![];
        let mut end = None;
        match record {
            Record::Change { subxid, change } => {
                open.rows.push((lsn, *subxid, *change));
                // The WAL before the start is only spilled.
                if self.streams && lsn >= start && rng.u8(..3) == 0 {
                    messages = open.block(wal, xid, rng);
                }
            }
            Record::RollBackTo(subxids) => {
                open.rows.retain(|(_, subxid, _)| !subxids.contains(subxid));
                // PostgreSQL forgets that it has streamed a subtransaction from disk.
                let is_reported = |subxid: &&u32| open.streamed.contains(subxid) && rng.u8(..6) > 0;
                messages.extend(subxids.iter().filter(is_reported).copied().map(abort));
                open.is_described &= messages.is_empty();
            }
            Record::Abort => {
                // PostgreSQL 18 can report a subtransaction that it never sent, in any protocol.
                let unsent = open.rows.iter().find(|(_, subxid, _)| *subxid != xid);
                messages.extend(unsent.map(|(_, subxid, _)| abort(*subxid)));
                messages.extend(open.streamed.contains(&xid).then(|| abort(xid)));
                self.open.remove(&xid);
            }
            // The last block precedes the Stream Commit, and a keepalive can come in between.
            Record::Commit { .. } if !open.streamed.is_empty() && !open.rows.is_empty() => {
                return (open.block(wal, xid, rng), None);
            }
            Record::Commit { end_lsn } => {
                let open = self.open.remove(&xid).expect("the entry was just created");
                if lsn >= start {
                    messages = self.commit(wal, xid, &open, lsn, *end_lsn);
                    end = Some(*end_lsn);
                }
            }
        }
        self.next += 1;
        (messages, end)
    }

    fn commit(
        &mut self,
        wal: &Wal,
        xid: u32,
        open: &Reordered,
        lsn: u64,
        end_lsn: u64,
    ) -> Vec<Message> {
        let commit = Commit {
            commit_lsn: Lsn::from(lsn),
            end_lsn: Lsn::from(end_lsn),
            commit_time_micros: 0,
        };
        if !open.streamed.is_empty() {
            self.is_described |= open.is_described;
            return vec![message(end_lsn, Control::Commit { xid, commit }.encode())];
        }
        let Some((first, ..)) = open.rows.first() else {
            return vec![];
        };
        let begin = Begin {
            commit_lsn: commit.commit_lsn,
            commit_time_micros: 0,
            xid,
        };
        let mut messages = vec![message(*first, begin.encode())];
        if !std::mem::replace(&mut self.is_described, true) {
            messages.extend(wal.descriptions().map(|bytes| message(*first, bytes)));
        }
        let encode = |(lsn, _, change): &(u64, u32, _)| message(*lsn, wal.encode(*lsn, *change));
        messages.extend(open.rows.iter().map(encode));
        messages.push(message(end_lsn, wire::commit(lsn, end_lsn)));
        messages
    }
}

impl Reordered {
    fn block(&mut self, wal: &Wal, xid: u32, rng: &mut Rng) -> Vec<Message> {
        let is_first = self.streamed.insert(xid);
        let first = self.rows[0].0;
        let mut messages = vec![message(first, Control::Start { xid, is_first }.encode())];
        self.is_described &= rng.u8(..8) > 0; // a cache invalidation
        for (lsn, subxid, change) in self.rows.drain(..) {
            self.streamed.insert(subxid);
            let plain = wal.encode(lsn, change);
            if plain[0] == b'M' {
                // A message carries the id of the top-level transaction even inside a savepoint.
                messages.push(message(lsn, with_xid(&plain, xid)));
                continue;
            }
            let change = |bytes: Vec<u8>| message(lsn, with_xid(&bytes, subxid));
            if !std::mem::replace(&mut self.is_described, true) {
                messages.extend(wal.descriptions().map(change));
            }
            messages.push(change(plain));
        }
        messages.push(message(first, Control::Stop.encode()));
        messages
    }
}

fn message(lsn: u64, bytes: Vec<u8>) -> Message {
    Message::Wal { lsn, bytes }
}
