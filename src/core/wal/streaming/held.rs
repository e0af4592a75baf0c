//! Holds the changes of one open streamed transaction.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::keys::RowKeys;
use crate::core::wal::ignored::IgnoredChanges;

/// The memory that is charged for an entry besides its message: its place in a queue that may be
/// half empty, and the allocator's overhead.
pub(super) const ENTRY_BYTES: usize = 2 * size_of::<(u32, Entry)>() + 16;

/// A part of a transaction. Messages are kept as protocol version 1 sends them.
pub(super) enum Entry {
    /// A Relation message. `serial` orders it among all those of the replication stream.
    Relation {
        oid: u32,
        serial: u64,
        message: Box<[u8]>,
    },
    /// An Insert or Update message of an outbox table.
    Change(Box<[u8]>),
    /// Consecutive changes that produce no event, of which only the number matters.
    Ignored(IgnoredChanges),
}

impl Entry {
    fn bytes(&self) -> usize {
        match self {
            Entry::Relation { message, .. } | Entry::Change(message) => ENTRY_BYTES + message.len(),
            Entry::Ignored(_) => ENTRY_BYTES,
        }
    }
}

#[derive(Default)]
pub(super) struct HeldTransaction {
    /// The entries in WAL order, each with the id of its transaction or subtransaction.
    pub entries: VecDeque<(u32, Entry)>,
    /// Whether each table that the server has described to this transaction is an outbox table.
    pub is_outbox: BTreeMap<u32, bool>,
    pub keys: RowKeys,
    /// The memory that the entries and the keys take.
    pub bytes: usize,
}

impl HeldTransaction {
    /// Appends an entry, and returns the additional memory that it takes.
    pub(super) fn push(&mut self, xid: u32, entry: Entry) -> usize {
        if let (Some((last, Entry::Ignored(sum))), Entry::Ignored(more)) =
            (self.entries.back_mut(), &entry)
            && *last == xid
        {
            sum.add(*more);
            return 0;
        }
        let bytes = entry.bytes();
        self.entries.push_back((xid, entry));
        self.bytes += bytes;
        bytes
    }

    /// Discards the entries of subtransaction `subxid` of transaction `top` and those of its
    /// children, and returns the memory that they took.
    ///
    /// A subtransaction gets its id after its parent (`AssignTransactionId` in `xact.c`), so its
    /// children are the later ids at the end of the queue. If a parent is rolled back with entries
    /// that follow its child's, the Stream Abort for the parent discards both.
    pub(super) fn roll_back(&mut self, top: u32, subxid: u32) -> usize {
        let before = self.bytes;
        let order = |xid: u32| xid.wrapping_sub(top);
        while let Some((xid, entry)) = self.entries.back()
            && order(*xid) >= order(subxid)
        {
            self.bytes -= entry.bytes();
            self.entries.pop_back();
        }
        self.entries.shrink_to(2 * self.entries.len());
        // The server describes each table again (`cleanup_rel_sync_cache` in `pgoutput.c`).
        self.is_outbox.clear();
        before - self.bytes
    }

    /// Returns the ids of the subtransactions of `top` that have entries.
    pub(super) fn subtransactions(&self, top: u32) -> Vec<u32> {
        let xids = self.entries.iter().map(|(xid, _)| *xid);
        Vec::from_iter(BTreeSet::from_iter(xids.filter(|xid| *xid != top)))
    }
}
