//! Turns streamed transactions (pgoutput protocol version 2) into ordinary ones.
//!
//! Once the changes that a walsender has decoded exceed `logical_decoding_work_mem`, it sends those
//! of the largest open transaction in a block, instead of spilling them to disk. This module holds
//! the outbox rows of such transactions, and the updates of those rows. At Stream Commit it
//! replays them between a Begin and a Commit message, so the [`Relay`] sees what protocol version 1
//! would have sent, and gives each event the same position and ordinal.
//! In any [`Doubt`] it stops, and the caller must [fall back](crate::core::wal::fallback) to
//! protocol version 1.
//!
//! The position may advance while a transaction is held. A slot skips only the transactions that
//! *commit* before the start position, and sends all others again from their first change
//! (`DecodeCommit` in `decode.c`, `ReorderBufferCanStartStreaming` in `reorderbuffer.c`). Nothing
//! after a Stream Commit is read until its replay is complete, so no position passes its events.

mod held;
mod keys;

use std::collections::{BTreeMap, VecDeque};

use held::{ENTRY_BYTES, Entry, HeldTransaction};
use keys::RowKeys;

use crate::core::delivery::relay::{Relay, RelayError};
use crate::core::mapping::hazards::Hazards;
use crate::core::wal::event_position::Lsn;
use crate::core::wal::fallback::{Doubt, FallbackReason};
use crate::core::wal::ignored::IgnoredChanges;
use crate::core::wal::pgoutput::logical::LogicalMessage;
use crate::core::wal::pgoutput::stream::{Change, Control, relation_oid};
use crate::core::wal::pgoutput::{self, Begin, Commit, DecodeError, Message};

/// How a session reads the slot.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub enum StreamMode {
    /// Protocol version 1.
    #[default]
    Off,
    /// Protocol version 2, holding at most this many bytes for all open transactions.
    On(usize),
    /// Protocol version 1, watching for transactions that would not fit in this many bytes.
    Fallback(usize),
}

/// The next step in the replay of a committed transaction.
#[derive(Debug, PartialEq, Eq)]
pub enum Replay {
    /// Ask the server whether any of these subtransactions was rolled back, and call
    /// [`StreamedTransactions::verified`].
    ///
    /// The server can omit a Stream Abort. It sends one only for a subtransaction that had changes
    /// in memory at the end of a block, and one that was read back from disk in several parts has
    /// none (`ReorderBufferTruncateTXN` and `ReorderBufferRestoreChanges` in `reorderbuffer.c`).
    /// Even with streaming, it spills after a reconnect and in the middle of a TOASTed row.
    Verify(Vec<u32>),
    /// Read this message like one from the server. The LSN is 0 except for the Commit message.
    Message(Lsn, Vec<u8>),
    /// Count these changes with [`Relay::ignore`].
    Ignored(IgnoredChanges),
}

/// Holds the open streamed transactions of one replication stream.
///
/// While [`is_readable`](Self::is_readable), call [`replay`](Self::replay). If that returns
/// nothing, pass the server's next message to [`hold`](Self::hold), and to the relay unless it was
/// held.
#[derive(Default)]
pub struct StreamedTransactions {
    /// The ignored messages that the caller has not taken yet.
    pub hazards: Hazards,
    mode: StreamMode,
    /// The transaction whose block is being received.
    block: Option<u32>,
    /// The open transactions that have sent changes. Most streamed transactions send none.
    open: BTreeMap<u32, HeldTransaction>,
    bytes: usize,
    committed: Option<Committed>,
    /// The most recently received Relation message of each table, among committed transactions.
    relations: BTreeMap<u32, Description>,
    /// The number of Relation messages so far.
    serial: u64,
    doubt: Option<Doubt>,
    /// In a fallback: the current transaction's commit LSN, and the size of its outbox rows.
    measured: Option<(Lsn, usize)>,
    measured_keys: RowKeys,
    last_large: Option<Lsn>,
}

struct Description {
    serial: u64,
    message: Box<[u8]>,
}

/// A transaction whose Stream Commit has arrived.
struct Committed {
    xid: u32,
    commit: Commit,
    entries: VecDeque<(u32, Entry)>,
    stage: Stage,
}

enum Stage {
    Unverified(Vec<u32>),
    Verifying,
    Begin,
    Changes,
}

impl StreamedTransactions {
    pub fn new(mode: StreamMode) -> Self {
        StreamedTransactions {
            mode,
            ..Self::default()
        }
    }

    /// Returns whether the stream may continue: there is no doubt, and no verification is pending.
    #[inline]
    pub fn is_readable(&self) -> bool {
        let is_verifying = |committed: &Committed| matches!(committed.stage, Stage::Verifying);
        self.doubt.is_none() && !self.committed.as_ref().is_some_and(is_verifying)
    }

    /// Returns whether the stream is between Stream Start and Stream Stop.
    pub fn is_in_block(&self) -> bool {
        self.block.is_some()
    }

    /// Returns the reason why the stream must be read again without streaming, if there is one.
    pub fn doubt(&self) -> Option<Doubt> {
        self.doubt
    }

    /// Returns the memory that the open transactions take.
    pub fn held_bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the commit LSN of the last transaction in a fallback that could not have been held.
    pub fn last_large(&self) -> Option<Lsn> {
        self.last_large
    }

    /// Takes a message of a streamed transaction. Returns `false` for any other message, which the
    /// caller must pass to the relay.
    #[inline]
    pub fn hold(&mut self, bytes: &[u8], relay: &Relay) -> Result<bool, RelayError> {
        let is_plain = self.block.is_none() && matches!(bytes.first(), Some(b'B' | b'I' | b'C'));
        match self.mode {
            StreamMode::Off => Ok(false),
            StreamMode::On(_) if is_plain => Ok(false),
            StreamMode::On(limit) => self.receive(bytes, limit, relay),
            StreamMode::Fallback(limit) => {
                self.measure(bytes, limit, relay);
                Ok(false)
            }
        }
    }

    fn receive(&mut self, bytes: &[u8], limit: usize, relay: &Relay) -> Result<bool, RelayError> {
        assert!(
            self.doubt.is_none() && self.committed.is_none(),
            "a message was read past a streamed transaction that is not settled"
        );
        let malformed = |source| RelayError::Decode {
            at: relay.published(),
            source,
        };
        match (Control::decode(bytes).map_err(malformed)?, self.block) {
            (None, None) => {
                self.note_relation(bytes);
                return Ok(false);
            }
            (None, Some(top)) => self.change(top, bytes, limit, relay).map_err(malformed)?,
            (Some(Control::Stop), Some(_)) => self.block = None,
            (Some(_), Some(_)) | (Some(Control::Stop), None) => {
                return Err(RelayError::Protocol(
                    "Stream Start and Stream Stop messages do not alternate",
                ));
            }
            (Some(_), None) if relay.is_in_transaction() => {
                return Err(RelayError::Protocol(
                    "message of a streamed transaction inside another transaction",
                ));
            }
            (Some(Control::Start { xid, is_first }), None) => {
                self.block = Some(xid);
                if is_first && self.open.contains_key(&xid) {
                    self.give_up(xid, FallbackReason::Unexpected);
                }
            }
            (Some(Control::Commit { xid, commit }), None) => self.commit(xid, commit),
            (Some(Control::Abort { xid, subxid }), None) if xid == subxid => drop(self.take(xid)),
            (Some(Control::Abort { xid, subxid }), None) => {
                if let Some(held) = self.open.get_mut(&xid) {
                    self.bytes -= held.roll_back(xid, subxid);
                    if held.entries.is_empty() {
                        self.take(xid);
                    }
                }
            }
        }
        Ok(true)
    }

    /// Holds or counts a change inside a block of transaction `top`.
    fn change(
        &mut self,
        top: u32,
        bytes: &[u8],
        limit: usize,
        relay: &Relay,
    ) -> Result<(), DecodeError> {
        if matches!(bytes.first(), Some(b'O' | b'Y')) {
            return Ok(()); // the relay ignores Origin and Type messages
        }
        let change = Change::decode(bytes)?;
        // A logical message carries the id of the top-level transaction even inside a savepoint
        // (`pgoutput_message`), so neither a Stream Abort nor the server can show whether it was
        // rolled back. For the same reason, one with another prefix is only counted as a hazard.
        if change.tag == b'M' {
            let message = LogicalMessage::decode(change.body)?;
            if relay.needs(&message) {
                self.give_up(top, FallbackReason::LogicalMessage);
            } else {
                (relay.messages).count_ignored(message.prefix, &mut self.hazards);
            }
            return Ok(());
        }
        let held = self.open.entry(top).or_default();
        let (mut entry, mut ignored) = (None, IgnoredChanges::default());
        let key_bytes = held.keys.bytes();
        if change.tag != b'R' {
            held.keys.identities.end_descriptions();
        }
        match change.tag {
            b'R' => {
                let (oid, message) = (relation_oid(change.body)?, change.to_plain());
                held.is_outbox.insert(oid, is_outbox(&message, relay));
                (held.keys.identities).describe(oid, change.body, relay.has_table(oid));
                self.serial += 1;
                entry = Some(Entry::Relation {
                    oid,
                    serial: self.serial,
                    message: message.into(),
                });
            }
            b'I' => match held.is_outbox.get(&relation_oid(change.body)?) {
                // A row can have a gigabyte, so do not copy one that cannot be held.
                Some(true) if bytes.len() > limit => {
                    self.give_up(top, FallbackReason::Memory);
                    return Ok(());
                }
                Some(true) => {
                    let message = change.to_plain();
                    held.keys.insert(&message);
                    entry = Some(Entry::Change(message.into()));
                }
                Some(false) => ignored.inserts = 1,
                None => {
                    self.give_up(top, FallbackReason::Unexpected);
                    return Ok(());
                }
            },
            b'U' if (held.keys).needs(change.body, relay.driver.router.row_bytes_max) => {
                if bytes.len() > limit {
                    self.give_up(top, FallbackReason::Memory);
                    return Ok(());
                }
                entry = Some(Entry::Change(change.to_plain().into()));
            }
            b'U' => ignored.updates = 1,
            b'D' => ignored.deletes = 1,
            b'T' => ignored.truncates = 1,
            other => return Err(DecodeError::UnknownType(other)),
        }
        let new_key_bytes = held.keys.bytes() - key_bytes;
        held.bytes += new_key_bytes;
        self.bytes += new_key_bytes;
        self.bytes += held.push(change.xid, entry.unwrap_or(Entry::Ignored(ignored)));
        if self.bytes > limit {
            let largest = self.open.iter().max_by_key(|(_, held)| held.bytes);
            self.give_up(largest.map_or(top, |(xid, _)| *xid), FallbackReason::Memory);
        }
        Ok(())
    }

    fn take(&mut self, xid: u32) -> HeldTransaction {
        let held = self.open.remove(&xid).unwrap_or_default();
        self.bytes -= held.bytes;
        held
    }

    /// Prepares the replay of a transaction.
    ///
    /// The server now assumes that the transaction's Relation messages apply to later transactions
    /// too (`cleanup_rel_sync_cache` in `pgoutput.c`), unless it has described the table again in
    /// the meantime. In that case the replay ends by restoring the newer description.
    fn commit(&mut self, xid: u32, commit: Commit) {
        let held = self.take(xid);
        let subtransactions = held.subtransactions(xid);
        let mut entries = held.entries;
        let mut own = BTreeMap::new();
        for (_, entry) in &entries {
            if let Entry::Relation {
                oid,
                serial,
                message,
            } = entry
            {
                own.insert(*oid, (*serial, message));
            }
        }
        let mut restored = Vec::new();
        for (oid, (serial, message)) in own {
            match self.relations.get(&oid) {
                Some(newer) if newer.serial > serial => restored.push(Entry::Relation {
                    oid,
                    serial: newer.serial,
                    message: newer.message.clone(),
                }),
                _ => self.describe(oid, serial, message),
            }
        }
        entries.extend(restored.into_iter().map(|entry| (xid, entry)));
        let stage = if subtransactions.is_empty() {
            Stage::Begin
        } else {
            Stage::Unverified(subtransactions)
        };
        self.committed = Some(Committed {
            xid,
            commit,
            entries,
            stage,
        });
    }

    /// Records a message outside a block if it is a Relation message.
    fn note_relation(&mut self, bytes: &[u8]) {
        if let [b'R', body @ ..] = bytes
            && let Ok(oid) = relation_oid(body)
        {
            self.serial += 1;
            self.describe(oid, self.serial, bytes);
        }
    }

    fn describe(&mut self, oid: u32, serial: u64, message: &[u8]) {
        let description = Description {
            serial,
            message: message.into(),
        };
        self.relations.insert(oid, description);
    }

    /// Returns the next step in the replay of a committed transaction, or `None` if there is none.
    #[inline]
    pub fn replay(&mut self) -> Option<Replay> {
        let committed = self.committed.as_mut()?;
        let message = |bytes| Some(Replay::Message(Lsn::from(0), bytes));
        let commit = committed.commit;
        match &mut committed.stage {
            Stage::Unverified(xids) => {
                let xids = std::mem::take(xids);
                committed.stage = Stage::Verifying;
                return Some(Replay::Verify(xids));
            }
            Stage::Verifying => panic!("a replay was continued before its verification"),
            Stage::Begin => {
                committed.stage = Stage::Changes;
                let begin = Begin {
                    commit_lsn: commit.commit_lsn,
                    commit_time_micros: commit.commit_time_micros,
                    xid: committed.xid,
                };
                return message(begin.encode());
            }
            Stage::Changes => {}
        }
        match committed.entries.pop_front() {
            Some((_, Entry::Relation { message: bytes, .. } | Entry::Change(bytes))) => {
                message(bytes.into())
            }
            Some((_, Entry::Ignored(changes))) => Some(Replay::Ignored(changes)),
            None => {
                self.committed = None;
                Some(Replay::Message(commit.end_lsn, commit.encode()))
            }
        }
    }

    /// Takes the answer to [`Replay::Verify`]: whether it is certain that none of the
    /// subtransactions was rolled back.
    pub fn verified(&mut self, is_intact: bool) {
        let Some(committed) = &mut self.committed else {
            return;
        };
        if is_intact {
            committed.stage = Stage::Begin;
        } else {
            let xid = committed.xid;
            self.give_up(xid, FallbackReason::Subtransaction);
        }
    }

    /// Notes that the server has reported an error or omitted rows. Returns whether that concerns a
    /// streamed transaction, which might yet be rolled back, so that only a fallback can show
    /// whether it matters.
    pub fn server_failed(&mut self) -> bool {
        let block = self.block;
        block
            .inspect(|xid| self.give_up(*xid, FallbackReason::Server))
            .is_some()
    }

    fn give_up(&mut self, xid: u32, reason: FallbackReason) {
        self.doubt = Some(Doubt {
            xid: Some(xid),
            reason,
        });
        self.open.clear();
        self.bytes = 0;
        self.committed = None;
    }

    /// Adds a message of protocol version 1 to the size that its transaction would take if it were
    /// held. The relay reports a malformed message.
    fn measure(&mut self, bytes: &[u8], limit: usize, relay: &Relay) {
        let keys = &mut self.measured_keys;
        if !matches!(bytes, [b'R' | b'Y', ..]) {
            keys.identities.end_descriptions();
        }
        match (bytes, &mut self.measured) {
            ([tag @ (b'I' | b'U'), body @ ..], Some((commit_lsn, size))) if *size <= limit => {
                let is_held = match tag {
                    b'I' => keys.insert(bytes),
                    _ => keys.needs(body, relay.driver.router.row_bytes_max),
                };
                if is_held {
                    *size += ENTRY_BYTES + bytes.len();
                    if *size + keys.bytes() > limit {
                        self.last_large = Some(*commit_lsn);
                    }
                }
            }
            ([b'B', ..], _) => {
                if let Ok(Message::Begin(begin)) = pgoutput::decode(bytes) {
                    self.measured = Some((begin.commit_lsn, 0));
                    keys.begin_transaction();
                }
            }
            ([b'R', body @ ..], _) if let Ok(oid) = relation_oid(body) => {
                keys.identities.describe(oid, body, relay.has_table(oid));
            }
            _ => {}
        }
    }
}

/// Returns whether the rows of the table that a Relation message describes must be held. That is
/// always safe, and so is the answer for a message whose names are not converted to UTF-8 yet.
fn is_outbox(message: &[u8], relay: &Relay) -> bool {
    match pgoutput::decode(message) {
        Ok(Message::Relation(relation)) => !relay.is_other_table(&relation),
        _ => true,
    }
}
