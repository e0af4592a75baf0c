//! Gives each inserted row the values with which its transaction has committed it.
//!
//! From a transaction's first outbox row until its Commit, [`HeldRows`] keeps the messages in their
//! order, and applies each Update to the row that has its key. A reader then sees one Insert with the
//! final values, in the place of the original one. Any other Update passes, and publishes nothing.
//!
//! The server sends only committed transactions, without their rolled-back savepoints. Streamed
//! ones must go through [`streaming`](super::streaming) first.

use std::borrow::Cow;
use std::collections::{BTreeMap, VecDeque};

use crate::core::delivery::relay::IgnoredChanges;
use crate::core::mapping::hazards::{Hazard, Hazards};
use crate::core::wal::event_position::Lsn;
use crate::core::wal::pgoutput::stream::relation_oid;
use crate::core::wal::pgoutput::update::{RowIdentity, Update};
use crate::core::wal::pgoutput::{self, Message, Tuple};

/// The memory that is charged for an entry besides its message: its place in a queue that may be
/// half empty, its place among the keys, and the allocator's overhead.
const ENTRY_BYTES: usize = 2 * size_of::<Held>() + 96;

/// A part of a transaction.
#[derive(Debug)]
pub enum Held {
    Message {
        lsn: Lsn,
        bytes: Vec<u8>,
        /// The original Insert message, if `bytes` is a row that was updated.
        inserted: Option<Vec<u8>>,
    },
    /// Changes of a streamed transaction, of which only the number and the place matter.
    Ignored(IgnoredChanges),
}

impl Held {
    /// An updated row is charged for the larger of its versions, so it takes at most twice that.
    fn charge(&self) -> usize {
        match self {
            Held::Message {
                bytes, inserted, ..
            } => ENTRY_BYTES + bytes.len().max(inserted.as_ref().map_or(0, Vec::len)),
            Held::Ignored(_) => ENTRY_BYTES,
        }
    }

    fn row(&self) -> Option<(u32, Tuple<'_>)> {
        match self {
            Held::Message { bytes, .. } if bytes.starts_with(b"I") => match pgoutput::decode(bytes)
            {
                Ok(Message::Insert { relation, new }) => Some((relation, new)),
                _ => None, // the reader reports it
            },
            _ => None,
        }
    }
}

#[derive(Default)]
struct Table {
    /// The body of its last Relation message, and what that says.
    description: Option<(Vec<u8>, RowIdentity)>,
    /// The number of the first entry with that description.
    described_at: u64,
    /// Whether a partition has another identity, so that an Update can omit a change of the key.
    has_odd_partition: bool,
    /// The number of each held row by its key.
    keys: BTreeMap<Vec<u8>, u64>,
    /// The last transaction that has inserted a row.
    inserted_in: Option<u64>,
    /// The last transaction with a row to which no update can be applied any more.
    missed_in: Option<u64>,
}

impl Table {
    /// Returns the identity if it proves which row an Update is of.
    fn identity(&self) -> Option<&RowIdentity> {
        let (_, identity) = self.description.as_ref()?;
        (identity.has_key() && !self.has_odd_partition).then_some(identity)
    }

    fn key_of(&self, row: Tuple<'_>) -> Option<Vec<u8>> {
        self.identity()?.key_of(row)
    }
}

/// Holds the rows of the transaction that is being read. The default holds nothing.
///
/// Call [`release`](Self::release) until it returns nothing. Then pass the next message to
/// [`hold`](Self::hold), and read it at once unless it was held.
#[derive(Default)]
pub struct HeldRows {
    /// The late updates that the caller has not taken yet.
    pub hazards: Hazards,
    tables: BTreeMap<u32, Table>,
    /// Above this many bytes, the oldest entries are released before the commit.
    limit: usize,
    /// A larger message might have been shortened, and an update must not make it seem whole.
    row_bytes_max: usize,
    entries: VecDeque<Held>,
    bytes: usize,
    /// The number of the first entry, counted over all transactions.
    first: u64,
    /// The rows before this number are in the `keys` of their tables. Only an Update advances it,
    /// so that a transaction without one pays nothing for them.
    indexed: u64,
    has_keys: bool,
    /// Whether all entries are due.
    is_draining: bool,
    /// The table that was just described. A partition's description follows that of its table
    /// (`maybe_send_schema` in `pgoutput.c`).
    described: Option<u32>,
    lacks_key: bool,
    /// Counts the transactions.
    transaction: u64,
}

impl HeldRows {
    /// Holds the rows of the tables with these OIDs.
    pub fn new(tables: impl IntoIterator<Item = u32>, limit: usize, row_bytes_max: usize) -> Self {
        HeldRows {
            tables: (tables.into_iter().map(|oid| (oid, Table::default()))).collect(),
            limit,
            row_bytes_max,
            ..Self::default()
        }
    }

    /// Takes a message of protocol version 1. Returns `false` if the caller must read it now.
    #[inline]
    pub fn hold(&mut self, lsn: Lsn, message: &[u8]) -> bool {
        let mut is_held = !self.entries.is_empty();
        let described = self.described.take_if(|_| !message.starts_with(b"Y"));
        match message {
            [b'I', body @ ..] => {
                let (is_large, transaction) = (self.is_too_large(message), self.transaction);
                if let Some(table) = self.table(body) {
                    table.inserted_in = Some(transaction);
                    // A row can have a gigabyte, so one that cannot wait is copied only to keep the order.
                    if is_large {
                        table.missed_in = Some(transaction);
                    }
                    is_held |= !is_large;
                    self.is_draining = is_large && is_held;
                }
            }
            [b'U', body @ ..] => return self.update(body),
            [b'R', body @ ..] => self.describe(body, described),
            [b'B', ..] => self.transaction += 1,
            [b'C', ..] => {
                self.is_draining = is_held;
                if std::mem::take(&mut self.has_keys) {
                    (self.tables.values_mut()).for_each(|table| table.keys.clear());
                }
            }
            [b'D' | b'T', ..] => return false, // they are only counted
            _ => {}
        }
        if is_held {
            self.push(Held::Message {
                lsn,
                bytes: message.to_vec(),
                inserted: None,
            });
        }
        is_held
    }

    /// Works like [`Self::hold`] for the changes that a streamed transaction has only counted.
    pub(in crate::core) fn hold_ignored(&mut self, changes: IgnoredChanges) -> bool {
        let is_held = !self.entries.is_empty();
        if is_held {
            self.push(Held::Ignored(changes));
        }
        is_held
    }

    /// Returns the oldest entry if its transaction is complete, or if the limit is exceeded.
    #[inline]
    pub fn release(&mut self) -> Option<Held> {
        if !self.is_draining && self.bytes <= self.limit {
            return None;
        }
        let entry = self.entries.pop_front()?;
        if let Held::Message { bytes, .. } = &entry
            && let [b'I', body @ ..] = &bytes[..]
        {
            let (number, transaction) = (self.first, self.transaction);
            let row = self.has_keys.then(|| entry.row()).flatten();
            if let Some(table) = self.table(body) {
                table.missed_in = Some(transaction);
                if let Some(key) = row.and_then(|(_, row)| table.key_of(row))
                    && table.keys.get(&key) == Some(&number)
                {
                    table.keys.remove(&key);
                }
            }
        }
        self.first += 1;
        self.bytes -= entry.charge();
        if self.entries.is_empty() {
            self.is_draining = false;
            self.entries.shrink_to(1024);
        }
        Some(entry)
    }

    /// Holds and releases for a reader that needs only the messages themselves.
    pub fn pass<'a>(
        &mut self,
        mut messages: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = Cow<'a, [u8]>> {
        std::iter::from_fn(move || {
            loop {
                if let Some(Held::Message { bytes, .. }) = self.release() {
                    return Some(bytes.into());
                }
                let message = messages.next()?;
                if !self.hold(0.into(), message) {
                    return Some(message.into());
                }
            }
        })
    }

    /// Returns whether the stream has had a table to whose rows no update can be applied.
    pub fn lacks_key(&self) -> bool {
        self.lacks_key
    }

    fn is_too_large(&self, message: &[u8]) -> bool {
        message.len() > self.limit.min(self.row_bytes_max)
    }

    fn table(&mut self, body: &[u8]) -> Option<&mut Table> {
        self.tables.get_mut(&relation_oid(body).ok()?)
    }

    fn push(&mut self, entry: Held) {
        self.bytes += entry.charge();
        self.entries.push_back(entry);
    }

    fn next_number(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Takes the body of a Relation message. The server repeats one whenever its cache is
    /// invalidated. Only after a real change do later updates not fit the earlier rows.
    fn describe(&mut self, body: &[u8], previous: Option<u32>) {
        let (next, transaction) = (self.next_number(), self.transaction);
        let (oid, identity) = (relation_oid(body).ok(), RowIdentity::decode(body).ok());
        if let Some(table) = oid.and_then(|oid| self.tables.get_mut(&oid)) {
            if (table.description.as_ref()).is_none_or(|(known, _)| known != body) {
                table.description = identity.map(|identity| (body.into(), identity));
                table.described_at = next;
                table.keys.clear();
                if table.inserted_in == Some(transaction) {
                    table.missed_in = Some(transaction);
                }
            }
            self.lacks_key |= table.identity().is_none();
            self.described = oid;
        } else if let Some(root) = previous.and_then(|oid| self.tables.get_mut(&oid))
            && identity.is_some_and(|partition| partition.uses_index)
        {
            (root.has_odd_partition, self.lacks_key) = (true, true);
        }
    }

    /// Applies the body of an Update message to the held row that has its key, and returns whether
    /// there is one.
    fn update(&mut self, body: &[u8]) -> bool {
        let transaction = Some(self.transaction);
        if self
            .table(body)
            .is_none_or(|it| it.inserted_in != transaction)
        {
            return false;
        }
        let Ok(update) = Update::decode(body) else {
            return false; // the reader reports it
        };
        self.index();
        let Some(table) = self.tables.get_mut(&update.relation) else {
            return false;
        };
        let old_key = table.key_of(update.old.unwrap_or(update.new));
        let number = old_key.and_then(|key| table.keys.remove(&key));
        let entry = number.and_then(|number| self.entries.get_mut((number - self.first) as usize));
        let updated = entry.and_then(|entry| Some((update.apply(entry.row()?.1)?, entry)));
        let (Some(number), Some((updated, entry))) = (number, updated) else {
            // Deletes are not published, so an older row can take the key of a held one.
            if let Some(key) = table.key_of(update.new) {
                table.keys.remove(&key);
            }
            if let Some(identity) = table.identity()
                && table.missed_in == transaction
            {
                self.hazards.record(Hazard::LateUpdate, &identity.table);
            }
            return false;
        };
        self.is_draining = updated.len() > self.row_bytes_max;
        self.bytes -= entry.charge();
        if let Held::Message {
            bytes, inserted, ..
        } = entry
        {
            let before = std::mem::replace(bytes, updated);
            inserted.get_or_insert(before);
        }
        self.bytes += entry.charge();
        let key = entry.row().and_then(|(_, row)| table.key_of(row));
        table.keys.extend(key.map(|key| (key, number)));
        true
    }

    /// Adds the keys of the new rows. Of two rows with one key, the earlier one has been deleted.
    fn index(&mut self) {
        let from = self.indexed.max(self.first);
        let new = self.entries.range((from - self.first) as usize..);
        for (number, entry) in (from..).zip(new) {
            if let Some((oid, row)) = entry.row()
                && let Some(table) = self.tables.get_mut(&oid)
                && number >= table.described_at
                && let Some(key) = table.key_of(row)
            {
                table.keys.insert(key, number);
            }
        }
        self.indexed = self.next_number();
        self.has_keys = true;
    }
}
