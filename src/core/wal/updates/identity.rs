//! Decides by which key an Update names its row, or why that key does not show whether the row is one
//! that the same transaction has inserted.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;

use siphasher::sip128::{Hasher128 as _, SipHasher13};

use crate::core::text::quote;
use crate::core::wal::pgoutput::Tuple;
use crate::core::wal::pgoutput::update::{Cell, Layout, Update};

/// If a row exceeds `worker.row_bytes_max`, its values are cut as they arrive, but none to less than
/// this. An id or key after a large value therefore stays whole.
pub const UNCUT_VALUE_BYTES: usize = 4096;

/// A hash of a table's OID and the values of a row's replica identity. With 128 bits, equal hashes
/// are taken for equal values.
pub(in crate::core::wal) type Key = [u64; 2];

/// An Update that might be of a row which its transaction has inserted, and cannot be applied.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "could not apply an UPDATE of table {} to the rows that its transaction has inserted: {why}",
    quote::text(table)
)]
pub struct UnmatchedUpdate {
    pub table: String,
    pub why: Mismatch,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    #[error("the table has no primary key, or its replica identity does not use it")]
    NoKey,
    #[error("a partition has another replica identity than the table")]
    Partition,
    /// The partition might be gone or corrected by now, or not be part of this transaction. A new
    /// stream shows that, because it describes only the partitions that it needs.
    #[error(
        "an earlier transaction wrote to a partition with another replica identity than the table"
    )]
    EarlierPartition,
    #[error("the transaction altered the table between the INSERT and the UPDATE")]
    Altered,
    #[error("an older row has the same value in every column")]
    EqualRows,
    #[error("the row exceeds worker.row_bytes_max, and has a very long key")]
    LongKey,
}

/// The keys of an Update's row before and after it.
pub(in crate::core::wal) struct KeyChange {
    pub old: Key,
    pub new: Key,
}

/// The replica identity of a table or partition, whose columns can be in any order.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Identity {
    Full,
    Columns(BTreeSet<Vec<u8>>),
}

impl Identity {
    fn of(layout: &Layout) -> Self {
        match layout.is_full {
            true => Identity::Full,
            false => Identity::Columns(
                layout
                    .key_columns()
                    .map(|(_, it)| it.name.clone())
                    .collect(),
            ),
        }
    }

    /// Returns whether a partition with this identity sends the old values of its table's key
    /// whenever they change. One without any identity sends no Update at all.
    fn serves(&self, table: &Identity) -> bool {
        match self {
            Identity::Full => true,
            Identity::Columns(names) => names.is_empty() || self == table,
        }
    }
}

struct Table {
    layout: Layout,
    identity: Identity,
    /// The identities of its partitions, each with the last transaction that has described one.
    /// pgoutput labels an Update as the table's, but the partition decides which old values it has.
    partitions: BTreeMap<Identity, u64>,
    /// The last transaction that has inserted a row.
    inserted_in: Option<u64>,
    /// The last transaction that has changed the key's columns after it had inserted a row.
    rekeyed_in: Option<u64>,
}

/// Follows the Relation messages of the outbox tables and their partitions.
///
/// Pass the body of each to [`Self::describe`], and call [`Self::end_descriptions`] at any other
/// change.
#[derive(Default)]
pub(in crate::core::wal) struct Identities {
    tables: BTreeMap<u32, Table>,
    /// The table that was just described. A partition's description follows that of its table
    /// (`maybe_send_schema` in `pgoutput.c`).
    described: Option<u32>,
    /// Counts the transactions.
    transaction: u64,
    hasher: SipHasher13,
}

impl Identities {
    /// A random `secret` keeps anyone from choosing values whose hashes collide.
    pub(super) fn new(secret: u128) -> Self {
        Identities {
            hasher: SipHasher13::new_with_key(&secret.to_ne_bytes()),
            ..Self::default()
        }
    }

    pub(in crate::core::wal) fn begin_transaction(&mut self) {
        self.transaction += 1;
    }

    #[inline]
    pub(in crate::core::wal) fn end_descriptions(&mut self) {
        self.described = None;
    }

    /// Takes the body of a Relation message, and returns whether an outbox table's columns have
    /// changed. The server repeats the message whenever its cache is invalidated.
    pub(in crate::core::wal) fn describe(
        &mut self,
        oid: u32,
        body: &[u8],
        is_outbox: bool,
    ) -> bool {
        let previous = std::mem::replace(&mut self.described, is_outbox.then_some(oid));
        let Ok(layout) = Layout::decode(body) else {
            return false; // the relay reports it
        };
        let identity = Identity::of(&layout);
        if !is_outbox {
            if let Some(table) = previous.and_then(|oid| self.tables.get_mut(&oid))
                && column_names(&table.layout) == column_names(&layout)
            {
                table.partitions.insert(identity, self.transaction);
            }
            return false;
        }
        let Some(table) = self.tables.get_mut(&oid) else {
            let table = Table {
                layout,
                identity,
                partitions: BTreeMap::new(),
                inserted_in: None,
                rekeyed_in: None,
            };
            self.tables.insert(oid, table);
            return false;
        };
        if table.identity != identity || table.layout.key_columns().ne(layout.key_columns()) {
            table.rekeyed_in = table.inserted_in;
        }
        let has_changed = table.layout.columns != layout.columns;
        (table.layout, table.identity) = (layout, identity);
        has_changed
    }

    /// Notes an Insert, and returns whether it is into an outbox table.
    #[inline]
    pub(in crate::core::wal) fn note_insert(&mut self, oid: u32) -> bool {
        let table = self.tables.get_mut(&oid);
        table
            .map(|it| it.inserted_in = Some(self.transaction))
            .is_some()
    }

    /// Returns whether the present transaction has inserted into this outbox table.
    pub(in crate::core::wal) fn has_rows(&self, oid: u32) -> bool {
        (self.tables.get(&oid)).is_some_and(|table| table.inserted_in == Some(self.transaction))
    }

    /// Returns whether two rows of this table can have the same key.
    pub(super) fn allows_equal_rows(&self, oid: u32) -> bool {
        (self.tables.get(&oid)).is_some_and(|table| table.layout.is_full)
    }

    pub(in crate::core::wal) fn key_of(&self, oid: u32, row: Tuple<'_>) -> Option<Key> {
        self.hash(oid, row.cells())
    }

    /// Returns the keys of an Update of a table that [has rows](Self::has_rows).
    pub(in crate::core::wal) fn keys_of(
        &self,
        update: &Update<'_>,
        row_bytes_max: usize,
    ) -> Result<KeyChange, Mismatch> {
        let table = self.tables.get(&update.relation).ok_or(Mismatch::NoKey)?;
        if table.rekeyed_in == Some(self.transaction) {
            return Err(Mismatch::Altered);
        }
        if table.layout.key_columns().next().is_none() {
            return Err(Mismatch::NoKey);
        }
        let odd =
            (table.partitions.iter()).filter(|(identity, _)| !identity.serves(&table.identity));
        match odd.map(|(_, described_in)| *described_in).max() {
            Some(last) if last < self.transaction => return Err(Mismatch::EarlierPartition),
            Some(_) => return Err(Mismatch::Partition),
            None if table.layout.is_full && update.old.is_none() => {
                return Err(Mismatch::Partition);
            }
            None => {}
        }
        let might_be_cut = |(cell, is_key)| {
            is_key && matches!(cell, Cell::Text(text) if text.len() >= UNCUT_VALUE_BYTES)
        };
        let is_key = table.layout.columns.iter().map(|column| column.is_key);
        if update.new.bytes() > row_bytes_max
            && !table.layout.is_full
            && update.new.cells().zip(is_key).any(might_be_cut)
        {
            return Err(Mismatch::LongKey);
        }
        let new = (self.hash(update.relation, update.new_cells())).ok_or(Mismatch::NoKey)?;
        let old = match update.old {
            Some(old) => self.key_of(update.relation, old).ok_or(Mismatch::NoKey)?,
            None => new,
        };
        Ok(KeyChange { old, new })
    }

    pub(super) fn unmatched(&self, oid: u32, why: Mismatch) -> UnmatchedUpdate {
        let name = self.tables.get(&oid).map(|table| &table.layout.table[..]);
        let table = String::from_utf8_lossy(name.unwrap_or_default()).into_owned();
        UnmatchedUpdate { table, why }
    }

    /// Returns `None` if a value of the key is missing.
    fn hash<'a>(&self, oid: u32, cells: impl Iterator<Item = Cell<'a>>) -> Option<Key> {
        let layout = &self.tables.get(&oid)?.layout;
        let mut hasher = self.hasher;
        hasher.write_u32(oid);
        for (cell, _) in cells.zip(&layout.columns).filter(|(_, it)| it.is_key) {
            match cell {
                Cell::Text(text) => {
                    hasher.write_usize(text.len());
                    hasher.write(text);
                }
                Cell::Null if layout.is_full => hasher.write_usize(usize::MAX),
                Cell::Null | Cell::Unchanged => return None,
            }
        }
        Some(hasher.finish128().as_u64().into())
    }
}

fn column_names(layout: &Layout) -> BTreeSet<&[u8]> {
    layout.columns.iter().map(|it| &it.name[..]).collect()
}
