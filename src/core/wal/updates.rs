//! Gives each inserted row the values with which its transaction has committed it.
//!
//! From a transaction's first outbox row until its Commit, [`WaitingRows`] keeps the messages in their
//! order, and applies each Update to the row that has its key. A reader then sees one Insert with the
//! final values, in the place of the original one. An Update of an older row passes, and publishes
//! nothing. If an Update could be of either, the stream ends with an [`UnmatchedUpdate`].
//!
//! The server sends only committed transactions, without their rolled-back savepoints. Streamed
//! ones must go through [`streaming`](super::streaming) first.
//!
//! `identity` decides which key a row has, and `index` finds the row by it. `queue` stores both in a
//! buffer of `spill`, which keeps the part beyond the memory limit in a file.
//!
//! # What PostgreSQL sends
//!
//! PostgreSQL omits unchanged TOAST values from an Update, so the waiting row supplies them. The witness record has
//! the id of the INSERT, so that a session which applies fewer updates still recognizes the row. The INSERT also
//! decides whether the cutover trigger has given the row to the worker.
//!
//! A worker applies updates whatever the publication includes today, because the WAL is decoded with the
//! publication of its time. So `init` can switch them while the worker streams.
//!
//! The stream does not show an Update that the publication has excluded. But after `ALTER PUBLICATION`, PostgreSQL
//! describes each table again. So the first transaction after a description waits until the worker has checked the
//! publication's catalog row.

pub(super) mod identity;
mod index;
mod queue;
mod spill;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use identity::{Identities, Key};
pub use identity::{Mismatch, UNCUT_VALUE_BYTES, UnmatchedUpdate};
use index::{Holder, KeyIndex};
pub use queue::Released;
use queue::{Entry, Kind, Queue};
use spill::SpillBuffer;
pub use spill::{SpillError, SpillFile};

use crate::core::wal::event_position::Lsn;
use crate::core::wal::ignored::IgnoredChanges;
use crate::core::wal::pgoutput::stream::relation_oid;
use crate::core::wal::pgoutput::update::Update;
use crate::core::wal::pgoutput::{self, Message, Tuple};

/// The number of entries that one call indexes, so that a large transaction does not keep the caller
/// from its other work.
const ENTRIES_AT_ONCE: usize = 64;

/// The reason why a transaction's rows cannot get their committed values.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The rows keep their values, and reading can continue if those do not matter.
    #[error(transparent)]
    Unmatched(Box<UnmatchedUpdate>),
    #[error("could not keep a large transaction in a temporary file: {0}")]
    Spill(#[from] SpillError),
}

/// The settings of [`WaitingRows`].
pub struct WaitingOptions {
    /// The most memory that the rows and the index of their keys take. The rest goes to `file`.
    pub buffer_bytes: usize,
    pub file: Box<dyn SpillFile>,
    /// A larger row might have been shortened, and an update must not make it seem whole.
    pub row_bytes_max: usize,
    /// A random number, which keys the hash function.
    pub secret: u128,
}

impl Default for WaitingOptions {
    fn default() -> Self {
        WaitingOptions {
            buffer_bytes: usize::MAX,
            file: Box::new(Vec::new()),
            row_bytes_max: usize::MAX,
            secret: 0,
        }
    }
}

/// Holds the rows of the transaction that is being read. The default holds nothing.
///
/// Call [`release`](Self::release) until it returns nothing. Then pass the next message to
/// [`hold`](Self::hold), and read it at once unless it was held.
pub struct WaitingRows {
    tables: BTreeSet<u32>,
    identities: Identities,
    row_bytes_max: usize,
    queue: Queue,
    transaction: Transaction,
    /// Whether a table was described since [`Self::take_redescribed`].
    is_redescribed: bool,
}

/// The state of the transaction whose rows wait. Offsets are those of entries in the queue.
#[derive(Default)]
struct Transaction {
    keys: KeyIndex,
    /// The rows before this offset are in `keys`. Only an Update advances it, so that a transaction
    /// without one pays nothing for them.
    indexed: u64,
    unindexed_rows: u64,
    /// The body of an Update message that waits until all rows are indexed.
    deferred: Option<Vec<u8>>,
    /// For each table whose columns have changed, the offset before which rows have the earlier ones.
    altered: BTreeMap<u32, u64>,
    /// The offset of the next entry to release, once the Commit message has arrived.
    released: Option<u64>,
}

impl Default for WaitingRows {
    fn default() -> Self {
        Self::new([], WaitingOptions::default())
    }
}

impl WaitingRows {
    /// Holds the rows of the tables with these OIDs.
    pub fn new(tables: impl IntoIterator<Item = u32>, options: WaitingOptions) -> Self {
        let buffer = SpillBuffer::new(options.buffer_bytes, options.file);
        WaitingRows {
            tables: tables.into_iter().collect(),
            identities: Identities::new(options.secret),
            row_bytes_max: options.row_bytes_max,
            queue: Queue { buffer },
            transaction: Transaction::default(),
            is_redescribed: false,
        }
    }

    /// Takes a message of protocol version 1. Returns `false` if the caller must read it now.
    #[inline]
    pub fn hold(&mut self, lsn: Lsn, message: &[u8]) -> Result<bool, UpdateError> {
        if !matches!(message, [b'R' | b'Y', ..]) {
            self.identities.end_descriptions();
        }
        let mut kind = Kind::Message;
        match message {
            [b'I', body @ ..]
                if relation_oid(body).is_ok_and(|oid| self.identities.note_insert(oid)) =>
            {
                kind = Kind::Row;
                self.transaction.unindexed_rows += 1;
            }
            [b'U', body @ ..] => return self.hold_update(body),
            [b'R', body @ ..] => self.describe(body),
            [b'B', ..] => self.identities.begin_transaction(),
            [b'D' | b'T', ..] => return Ok(false), // they are only counted
            _ => {}
        }
        if kind != Kind::Row && !self.has_rows() {
            return Ok(false);
        }
        self.queue.push(kind, lsn, message)?;
        if message.starts_with(b"C") {
            // A full disk must not interrupt the transaction once a part of it is published.
            self.queue.buffer.flush()?;
            self.transaction.released = Some(0);
        }
        Ok(true)
    }

    /// Works like [`Self::hold`] for the changes that a streamed transaction has only counted.
    pub(in crate::core) fn hold_ignored(
        &mut self,
        changes: IgnoredChanges,
    ) -> Result<bool, UpdateError> {
        self.identities.end_descriptions();
        if self.has_rows() {
            self.queue.push_ignored(changes)?;
        }
        Ok(self.has_rows())
    }

    /// Returns the next part of a transaction that is complete. Before that, it can return empty
    /// parts while it works on an Update.
    #[inline]
    pub fn release(&mut self) -> Result<Option<Released>, UpdateError> {
        if self.transaction.deferred.is_some() {
            return self.continue_update().map(Some);
        }
        let Some(at) = self.transaction.released else {
            return Ok(None);
        };
        let entry = self.queue.entry(at)?;
        let released = self.queue.release(&entry)?;
        self.transaction.released = Some(entry.end());
        if entry.end() == self.queue.buffer.len() {
            self.queue.buffer.clear();
            self.transaction = Transaction::default();
        }
        Ok(Some(released))
    }

    /// Holds and releases for a reader that needs only the messages themselves.
    pub fn pass<'a>(
        &mut self,
        mut messages: impl Iterator<Item = &'a [u8]>,
    ) -> impl Iterator<Item = Result<Cow<'a, [u8]>, UpdateError>> {
        let mut next = move || loop {
            match self.release()? {
                Some(Released::Message { bytes, .. }) => return Ok(Some(bytes.into())),
                Some(Released::Ignored(_)) => {}
                None => match messages.next() {
                    Some(message) if self.hold(0.into(), message)? => {}
                    message => return Ok(message.map(Cow::from)),
                },
            }
        };
        std::iter::from_fn(move || next().transpose())
    }

    /// Returns whether a transaction is about to be released, and an outbox table was described since
    /// this last returned `true`.
    #[inline]
    pub(in crate::core) fn take_redescribed(&mut self) -> bool {
        self.transaction.released == Some(0) && std::mem::take(&mut self.is_redescribed)
    }

    fn has_rows(&self) -> bool {
        self.queue.buffer.len() > 0
    }

    fn describe(&mut self, body: &[u8]) {
        let Ok(oid) = relation_oid(body) else {
            return; // the reader reports it
        };
        let is_outbox = self.tables.contains(&oid);
        self.is_redescribed |= is_outbox;
        if self.identities.describe(oid, body, is_outbox) && self.has_rows() {
            (self.transaction.altered).insert(oid, self.queue.buffer.len());
        }
    }

    fn hold_update(&mut self, body: &[u8]) -> Result<bool, UpdateError> {
        if !relation_oid(body).is_ok_and(|oid| self.identities.has_rows(oid)) {
            return Ok(false);
        }
        let Ok(update) = Update::decode(body) else {
            return Ok(false); // the reader reports it
        };
        if self.index_rows()? {
            return self.apply(&update);
        }
        self.transaction.deferred = Some(body.to_vec());
        Ok(true)
    }

    /// Indexes more rows for the deferred Update, and applies it once all are indexed.
    fn continue_update(&mut self) -> Result<Released, UpdateError> {
        let mut ignored = IgnoredChanges::default();
        if self.index_rows()?
            && let Some(body) = self.transaction.deferred.take()
            && let Ok(update) = Update::decode(&body)
            && !self.apply(&update)?
        {
            ignored.updates = 1;
        }
        Ok(Released::Ignored(ignored))
    }

    /// Adds the keys of some of the new rows, and returns whether none is left.
    fn index_rows(&mut self) -> Result<bool, SpillError> {
        let rows = self.transaction.unindexed_rows;
        self.transaction.keys.reserve(&mut self.queue, rows)?;
        for _ in 0..ENTRIES_AT_ONCE {
            if self.transaction.unindexed_rows == 0 {
                break;
            }
            let entry = self.queue.entry(self.transaction.indexed)?;
            self.transaction.indexed = entry.end();
            if entry.kind == Kind::Row {
                self.transaction.unindexed_rows -= 1;
                let values = self.queue.values(&entry)?;
                if let Some((oid, row)) = inserted_row(&values)
                    && let Some(key) = self.identities.key_of(oid, row)
                {
                    self.give_key(oid, key, entry)?;
                }
            }
        }
        let is_done = self.transaction.unindexed_rows == 0;
        if is_done {
            self.transaction.indexed = self.queue.buffer.len();
        }
        Ok(is_done)
    }

    /// Applies an Update to the waiting row that has its key, and returns whether there is one.
    fn apply(&mut self, update: &Update<'_>) -> Result<bool, UpdateError> {
        let oid = update.relation;
        let key = self.identities.keys_of(update, self.row_bytes_max);
        let key = key.map_err(|why| self.unmatched(oid, why))?;
        let altered = self.transaction.altered.get(&oid);
        let mut entry = match self.transaction.keys.get(&mut self.queue, key.old)? {
            Holder::None => {
                self.give_key_to_older_row(oid, key.new)?;
                return Ok(false);
            }
            Holder::Ambiguous => return Err(self.unmatched(oid, Mismatch::EqualRows)),
            Holder::Row(at) if altered.is_some_and(|altered| at < *altered) => {
                return Err(self.unmatched(oid, Mismatch::Altered));
            }
            Holder::Row(at) => self.queue.entry(at)?,
        };
        let values = self.queue.values(&entry)?;
        match inserted_row(&values) {
            // A value that the update keeps might be shortened. The relay finds the row unpublishable.
            Some((_, row)) if row.bytes() > self.row_bytes_max && update.keeps_values() => {}
            Some((_, row)) if let Some(updated) = update.apply(row) => {
                self.queue.set_values(&mut entry, &updated)?;
            }
            _ => return Err(self.unmatched(oid, Mismatch::Altered)),
        }
        if key.new != key.old {
            let keys = &mut self.transaction.keys;
            keys.replace(&mut self.queue, key.old, entry.shadowed.into())?;
            self.give_key(oid, key.new, entry)?;
        }
        Ok(true)
    }

    /// Makes a waiting row the holder of a key. If keys are unique, the transaction has deleted any
    /// previous holder. Otherwise that one gets the key back when this row changes.
    fn give_key(&mut self, oid: u32, key: Key, mut row: Entry) -> Result<(), SpillError> {
        let keys = &mut self.transaction.keys;
        let previous = keys.replace(&mut self.queue, key, Holder::Row(row.at))?;
        if self.identities.allows_equal_rows(oid) && previous != row.shadowed.into() {
            row.shadowed = previous.into();
            self.queue.store(&row)?;
        }
        Ok(())
    }

    /// Notes an older row's new key. That can be the key of a waiting row, because the stream need
    /// not show that the transaction has deleted that row.
    fn give_key_to_older_row(&mut self, oid: u32, key: Key) -> Result<(), SpillError> {
        let keys = &mut self.transaction.keys;
        if keys.get(&mut self.queue, key)? != Holder::None {
            let holder = match self.identities.allows_equal_rows(oid) {
                true => Holder::Ambiguous,
                false => Holder::None,
            };
            keys.replace(&mut self.queue, key, holder)?;
        }
        Ok(())
    }

    #[cold]
    fn unmatched(&self, oid: u32, why: Mismatch) -> UpdateError {
        UpdateError::Unmatched(Box::new(self.identities.unmatched(oid, why)))
    }
}

/// Returns the table's OID and the row of an Insert message. The relay reports a malformed one.
pub(super) fn inserted_row(message: &[u8]) -> Option<(u32, Tuple<'_>)> {
    match pgoutput::decode(message) {
        Ok(Message::Insert { relation, new }) => Some((relation, new)),
        _ => None,
    }
}
