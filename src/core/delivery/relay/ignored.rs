//! Counts the changes that produce no record.

/// Counts the replication messages that did not produce a Kafka record, by reason.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Ignored {
    pub updates: u64,
    pub deletes: u64,
    /// TRUNCATE messages (one may name several tables).
    pub truncates: u64,
    /// Inserts into tables that are not configured.
    pub other_tables: u64,
    pub logical_messages: u64,
    pub skipped: u64,
    /// Inserts of poller-owned rows.
    pub pollers: u64,
    /// Inserts that an earlier streaming session has already published.
    pub passed_over: u64,
}

impl std::ops::Add for Ignored {
    type Output = Ignored;

    fn add(self, other: Ignored) -> Ignored {
        Ignored {
            updates: self.updates + other.updates,
            deletes: self.deletes + other.deletes,
            truncates: self.truncates + other.truncates,
            other_tables: self.other_tables + other.other_tables,
            logical_messages: self.logical_messages + other.logical_messages,
            skipped: self.skipped + other.skipped,
            pollers: self.pollers + other.pollers,
            passed_over: self.passed_over + other.passed_over,
        }
    }
}
