//! Finds a waiting row by its key. The hash table is stored in the [`Queue`], so it shares the
//! memory limit and the file with the rows.

use super::identity::Key;
use super::queue::Queue;
use super::spill::SpillError;

/// A slot has the two halves of a key, which are 0 if it is empty, and a [`Holder`].
const SLOT_BYTES: u64 = 3 * 8;
const SLOTS_MIN: u64 = 8;

/// Which row has a key.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Holder {
    /// No waiting row.
    None,
    /// A waiting row and an older one, which an Update does not distinguish.
    Ambiguous,
    /// The waiting row whose entry has this offset.
    Row(u64),
}

impl From<u64> for Holder {
    fn from(word: u64) -> Self {
        match word {
            0 => Holder::None,
            1 => Holder::Ambiguous,
            _ => Holder::Row(word - 2),
        }
    }
}

impl From<Holder> for u64 {
    fn from(holder: Holder) -> Self {
        match holder {
            Holder::None => 0,
            Holder::Ambiguous => 1,
            Holder::Row(at) => at + 2,
        }
    }
}

/// A hash table with linear probing. The default has no slots, and [`Self::reserve`] must add some.
#[derive(Default)]
pub(super) struct KeyIndex {
    /// The offset of the first slot.
    at: u64,
    slots: u64,
    used: u64,
}

impl KeyIndex {
    pub(super) fn get(&self, queue: &mut Queue, key: Key) -> Result<Holder, SpillError> {
        Ok(self.find(queue, key)?.1.unwrap_or(Holder::None))
    }

    /// Gives a key to `holder`, and returns its previous holder.
    pub(super) fn replace(
        &mut self,
        queue: &mut Queue,
        key: Key,
        holder: Holder,
    ) -> Result<Holder, SpillError> {
        self.reserve(queue, 1)?;
        let (slot, previous) = self.find(queue, key)?;
        self.used += u64::from(previous.is_none());
        (queue.buffer).write_words(slot, [key[0], key[1], holder.into()])?;
        Ok(previous.unwrap_or(Holder::None))
    }

    /// Ensures that at most three quarters of the slots are used after `more` new keys.
    pub(super) fn reserve(&mut self, queue: &mut Queue, more: u64) -> Result<(), SpillError> {
        let needed = self.used + more;
        if 4 * needed <= 3 * self.slots {
            return Ok(());
        }
        let slots = (2 * needed).max(2 * self.slots).max(SLOTS_MIN);
        let at = queue.allocate(slots * SLOT_BYTES)?;
        let old = std::mem::replace(self, KeyIndex { at, slots, used: 0 });
        for slot in 0..old.slots {
            let [high, low, holder] = queue.buffer.read_words(old.at + slot * SLOT_BYTES)?;
            if Holder::from(holder) != Holder::None {
                self.replace(queue, [high, low], holder.into())?;
            }
        }
        Ok(())
    }

    /// Returns the offset of the key's slot and its holder, or that of the empty slot for the key.
    fn find(&self, queue: &mut Queue, key: Key) -> Result<(u64, Option<Holder>), SpillError> {
        // The slots are in the order of their keys, so a larger table is filled from start to end.
        let mut slot = ((u128::from(key[0]) * u128::from(self.slots)) >> 64) as u64;
        loop {
            let at = self.at + slot * SLOT_BYTES;
            match queue.buffer.read_words(at)? {
                [0, 0, _] => return Ok((at, None)),
                [high, low, holder] if [high, low] == key => return Ok((at, Some(holder.into()))),
                _ => slot = (slot + 1) % self.slots,
            }
        }
    }
}
