//! Selects the Updates of a streamed transaction that can concern a row which it has inserted. A batch
//! job's updates of older rows then take no memory.

use std::collections::BTreeSet;

use crate::core::wal::pgoutput::stream::relation_oid;
use crate::core::wal::pgoutput::update::Update;
use crate::core::wal::updates::identity::Identities;
use crate::core::wal::updates::inserted_row;

/// The memory that is charged for a key, in a tree whose nodes may be half empty.
const KEY_BYTES: usize = 2 * size_of::<u64>();

/// The keys that a transaction's own rows have ever had. None is removed, because rolling back to a
/// savepoint can give a row its earlier key again.
#[derive(Default)]
pub(super) struct RowKeys {
    pub identities: Identities,
    /// Half of each key. A collision only keeps an Update that is not needed.
    keys: BTreeSet<u64>,
}

impl RowKeys {
    pub(super) fn bytes(&self) -> usize {
        self.keys.len() * KEY_BYTES
    }

    /// Forgets the keys, but not the descriptions of the tables.
    pub(super) fn begin_transaction(&mut self) {
        self.identities.begin_transaction();
        self.keys.clear();
    }

    /// Takes an Insert message, and returns whether it is into an outbox table.
    pub(super) fn insert(&mut self, message: &[u8]) -> bool {
        let Some((oid, row)) = inserted_row(message) else {
            return false;
        };
        (self.keys).extend(self.identities.key_of(oid, row).map(|key| key[0]));
        self.identities.note_insert(oid)
    }

    /// Takes the body of an Update message, and returns whether its old or its new key is one of these,
    /// or whether that is in doubt.
    pub(super) fn needs(&mut self, body: &[u8], row_bytes_max: usize) -> bool {
        if relation_oid(body).is_ok_and(|oid| !self.identities.has_rows(oid)) {
            return false;
        }
        let update = Update::decode(body).ok();
        match update.and_then(|it| self.identities.keys_of(&it, row_bytes_max).ok()) {
            Some(key) if self.keys.contains(&key.old[0]) => {
                self.keys.insert(key.new[0]);
                true
            }
            Some(key) => self.keys.contains(&key.new[0]),
            None => true,
        }
    }
}
