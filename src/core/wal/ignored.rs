//! Counts the changes of a transaction that are not held until its commit.

/// Counts consecutive changes of a streamed transaction that were not held, because they produce no
/// event.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct IgnoredChanges {
    /// Inserts into tables that are not configured.
    pub inserts: u64,
    pub updates: u64,
    pub deletes: u64,
    pub truncates: u64,
}

impl IgnoredChanges {
    pub(crate) fn add(&mut self, more: IgnoredChanges) {
        self.inserts += more.inserts;
        self.updates += more.updates;
        self.deletes += more.deletes;
        self.truncates += more.truncates;
    }
}
