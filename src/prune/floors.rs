//! Remembers which page ranges cannot have expired rows yet.
//!
//! The *floor* of a range is the lowest transaction id that one of its rows can have, now or later.
//! A scan determines it from the rows that remain, and from the `xmin` of its snapshot, which no row
//! that it could not see precedes. A wrong floor would only delay pruning.

use std::collections::{BTreeMap, BTreeSet};

use crate::postgres::xid::FullXid;

/// The floors of all tables and partitions, by OID.
#[derive(Default)]
pub(crate) struct Floors {
    session: u64,
    heaps: BTreeMap<u32, HeapFloors>,
}

impl Floors {
    /// Discards the floors of other streaming sessions, because a crash or a failover can issue
    /// transaction ids again.
    pub(super) fn enter_session(&mut self, session: u64) {
        if self.session != session {
            self.session = session;
            self.heaps.clear();
        }
    }

    /// Discards the floors of all other heaps, such as dropped partitions.
    pub(super) fn retain(&mut self, oids: &BTreeSet<u32>) {
        self.heaps.retain(|oid, _| oids.contains(oid));
    }

    /// Returns the floors of a heap. A new filenode has none, because CLUSTER moves rows and keeps
    /// their `xmin`.
    ///
    /// Read the filenode before scanning. The floors from a scan that overlaps a rewrite then belong
    /// to the old file, and the next call discards them.
    pub(super) fn of(&mut self, oid: u32, filenode: Option<u32>) -> &mut HeapFloors {
        let floors = self.heaps.entry(oid).or_default();
        if floors.filenode != filenode {
            floors.filenode = filenode;
            floors.by_first_page.clear();
        }
        floors
    }
}

#[derive(Default)]
pub(super) struct HeapFloors {
    filenode: Option<u32>,
    by_first_page: BTreeMap<u32, FullXid>,
}

impl HeapFloors {
    /// Returns whether a range can have a row with a transaction id below `xid`.
    pub(super) fn can_have_older(&self, first_page: u32, xid: FullXid) -> bool {
        let floor = self.by_first_page.get(&first_page);
        floor.is_none_or(|&floor| floor < xid)
    }

    pub(super) fn set(&mut self, first_page: u32, floor: FullXid) {
        self.by_first_page.insert(first_page, floor);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OID: u32 = 1;
    const FILE: Option<u32> = Some(7);

    #[test]
    fn only_a_known_range_without_older_rows_is_skipped() {
        let mut floors = HeapFloors::default();
        floors.set(0, FullXid(100));
        assert!(!floors.can_have_older(0, FullXid(100)));
        assert!(floors.can_have_older(0, FullXid(101)));
        assert!(floors.can_have_older(1024, FullXid(100)));
    }

    #[test]
    fn floors_end_with_their_session_file_or_heap() {
        let survives = |change: fn(&mut Floors)| {
            let mut floors = Floors::default();
            floors.enter_session(1);
            floors.of(OID, FILE).set(0, FullXid(100));
            change(&mut floors);
            !floors.of(OID, FILE).can_have_older(0, FullXid(100))
        };
        assert!(survives(|floors| floors.enter_session(1)));
        assert!(survives(|floors| floors.retain(&[OID].into())));
        assert!(survives(|floors| floors.of(2, Some(8)).set(0, FullXid(1))));
        assert!(!survives(|floors| floors.enter_session(2)));
        assert!(!survives(|floors| floors.retain(&[2].into())));
        assert!(!survives(|floors| _ = floors.of(OID, Some(8))));
    }
}
