//! The format in which the parts of one transaction wait for its commit: entries that follow each
//! other in a [`SpillBuffer`], and that are known by their offset in it.

use super::spill::{SpillBuffer, SpillError};
use crate::core::wal::event_position::Lsn;
use crate::core::wal::ignored::IgnoredChanges;

const HEADER_BYTES: u64 = 5 * 8;

/// A part of a committed transaction, for the relay.
#[derive(Debug)]
pub enum Released {
    Message {
        lsn: Lsn,
        bytes: Vec<u8>,
        /// The original Insert message, if `bytes` is a row that was updated.
        inserted: Option<Vec<u8>>,
    },
    /// Changes of which only the number and the place matter. That number can be 0.
    Ignored(IgnoredChanges),
}

#[derive(Clone, Copy, PartialEq, strum::FromRepr)]
#[repr(u64)]
pub(super) enum Kind {
    /// An Insert message of an outbox table.
    Row,
    /// Any other message.
    Message,
    Ignored,
    /// A later version of a row, or a table of the index. It is not released.
    Internal,
}

/// The header of an entry.
#[derive(Clone, Copy)]
pub(super) struct Entry {
    pub at: u64,
    pub kind: Kind,
    len: u64,
    lsn: u64,
    /// The offset of the entry with the row's present values, which is `at` until an update.
    version: u64,
    /// The holder of the row's key in the index before this row.
    pub shadowed: u64,
}

impl Entry {
    pub(super) fn contents(&self) -> u64 {
        self.at + HEADER_BYTES
    }

    pub(super) fn end(&self) -> u64 {
        self.contents() + self.len
    }
}

pub(super) struct Queue {
    pub buffer: SpillBuffer,
}

impl Queue {
    pub(super) fn push(&mut self, kind: Kind, lsn: Lsn, bytes: &[u8]) -> Result<u64, SpillError> {
        let entry = self.begin(kind, lsn.into(), bytes.len() as u64)?;
        self.buffer.append_message(bytes).and(Ok(entry.at))
    }

    pub(super) fn push_ignored(&mut self, changes: IgnoredChanges) -> Result<(), SpillError> {
        let counts = [
            changes.inserts,
            changes.updates,
            changes.deletes,
            changes.truncates,
        ];
        let entry = self.begin(Kind::Ignored, 0, size_of_val(&counts) as u64)?;
        self.buffer.write_words(entry.contents(), counts)
    }

    /// Appends this many zeros for the index, and returns their offset.
    pub(super) fn allocate(&mut self, len: u64) -> Result<u64, SpillError> {
        let entry = self.begin(Kind::Internal, 0, len)?;
        self.buffer.append_zeros(len).and(Ok(entry.contents()))
    }

    /// Appends the header of an entry, whose contents must follow.
    fn begin(&mut self, kind: Kind, lsn: u64, len: u64) -> Result<Entry, SpillError> {
        let at = self.buffer.len();
        let entry = Entry {
            at,
            kind,
            len,
            lsn,
            version: at,
            shadowed: 0,
        };
        self.store(&entry).and(Ok(entry))
    }

    /// Writes the header of an entry.
    pub(super) fn store(&mut self, it: &Entry) -> Result<(), SpillError> {
        let header = [it.kind as u64, it.len, it.lsn, it.version, it.shadowed];
        self.buffer.write_words(it.at, header)
    }

    pub(super) fn entry(&mut self, at: u64) -> Result<Entry, SpillError> {
        let [kind, len, lsn, version, shadowed] = self.buffer.read_words(at)?;
        let damaged = || SpillError("the temporary file is damaged".to_owned());
        Ok(Entry {
            at,
            kind: Kind::from_repr(kind).ok_or_else(damaged)?,
            len,
            lsn,
            version,
            shadowed,
        })
    }

    /// Returns the message that an entry was pushed with.
    fn message(&mut self, entry: &Entry) -> Result<Vec<u8>, SpillError> {
        self.buffer
            .read_message(entry.contents(), entry.len as usize)
    }

    /// Returns an Insert message with a row's present values.
    pub(super) fn values(&mut self, row: &Entry) -> Result<Vec<u8>, SpillError> {
        if row.version == row.at {
            return self.message(row);
        }
        let version = self.entry(row.version)?;
        self.message(&version)
    }

    /// Gives a row the values of this Insert message.
    pub(super) fn set_values(&mut self, row: &mut Entry, values: &[u8]) -> Result<(), SpillError> {
        row.version = self.push(Kind::Internal, 0.into(), values)?;
        self.store(row)
    }

    /// Returns an entry in the form that the relay reads.
    pub(super) fn release(&mut self, entry: &Entry) -> Result<Released, SpillError> {
        match entry.kind {
            Kind::Row | Kind::Message => {
                let (mut bytes, mut inserted) = (self.message(entry)?, None);
                if entry.version != entry.at {
                    inserted = Some(std::mem::replace(&mut bytes, self.values(entry)?));
                }
                Ok(Released::Message {
                    lsn: entry.lsn.into(),
                    bytes,
                    inserted,
                })
            }
            Kind::Ignored => {
                let counts = self.buffer.read_words(entry.contents())?;
                let [inserts, updates, deletes, truncates] = counts;
                Ok(Released::Ignored(IgnoredChanges {
                    inserts,
                    updates,
                    deletes,
                    truncates,
                }))
            }
            Kind::Internal => Ok(Released::Ignored(IgnoredChanges::default())),
        }
    }
}
