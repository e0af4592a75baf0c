//! Counts events by `[[outbox]]` entry. All tables of a pattern share one entry, so the number of
//! label values does not grow with the tables.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use crate::config::Config;
use crate::core::quarantine::{Disposition, QuarantinedEvent};

/// The event counters of one entry.
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct EntryCounts {
    pub published: u64,
    pub acknowledged: u64,
    pub duplicates: u64,
    pub parked: u64,
    pub dead_letters: u64,
}

impl AddAssign for EntryCounts {
    fn add_assign(&mut self, more: EntryCounts) {
        self.published += more.published;
        self.acknowledged += more.acknowledged;
        self.duplicates += more.duplicates;
        self.parked += more.parked;
        self.dead_letters += more.dead_letters;
    }
}

/// The counts that a session has not added to the shared status yet.
pub(crate) struct EntryCounter {
    entries: Vec<(String, EntryCounts)>,
    /// The index in `entries` of each table, in the relay's order: the existing tables, the
    /// dropped ones, and the prefixes.
    by_index: Vec<usize>,
    by_name: BTreeMap<String, usize>,
}

impl EntryCounter {
    pub(crate) fn new(config: &Config) -> Self {
        let names = Vec::from_iter(config.entries().map(|entry| entry.name()));
        let indexes: BTreeMap<&String, usize> = names.iter().zip(0..).collect();
        let dropped = config.matches.dropped.iter().map(|dropped| &dropped.table);
        let tables = config.tables.iter().chain(dropped).chain(&config.prefixes);
        let tables = Vec::from_iter(tables.map(|table| (table.name(), indexes[&table.entry()])));
        EntryCounter {
            by_index: tables.iter().map(|(_, entry)| *entry).collect(),
            by_name: tables.into_iter().collect(),
            entries: names
                .into_iter()
                .map(|name| (name, EntryCounts::default()))
                .collect(),
        }
    }

    /// Returns the counters of the entry that the relay's table number `table` belongs to.
    #[inline]
    pub(crate) fn of(&mut self, table: u16) -> &mut EntryCounts {
        &mut self.entries[self.by_index[usize::from(table)]].1
    }

    pub(crate) fn count_quarantined(&mut self, event: &QuarantinedEvent) {
        let Some(&entry) = self.by_name.get(&event.table_name) else {
            return;
        };
        let counts = &mut self.entries[entry].1;
        match event.way {
            Disposition::Parked => counts.parked += 1,
            Disposition::DeadLetter => counts.dead_letters += 1,
        }
    }

    /// Moves the counts to `totals`.
    pub(super) fn drain_into(&mut self, totals: &mut BTreeMap<String, EntryCounts>) {
        for (name, counts) in &mut self.entries {
            *totals.entry(name.clone()).or_default() += std::mem::take(counts);
        }
    }
}
