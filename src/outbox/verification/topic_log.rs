//! Decides whether Kafka can have removed a record, or might be hiding it.

use super::verdict::Verdict;
use crate::kafka::retention::Retention;

/// The allowance for a broker whose clock is ahead of the database's or of this host's.
const CLOCK_MARGIN_MS: i64 = 60_000;

/// The part of a topic that was read. A topic that does not exist has no partitions.
#[derive(Debug, Default)]
pub(super) struct TopicLog {
    pub name: String,
    /// `None` if the topic's configuration cannot be read.
    pub retention: Option<Retention>,
    pub partitions: Vec<PartitionLog>,
    /// When the read ended, in milliseconds since 1970.
    pub read_at_ms: i64,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct PartitionLog {
    /// The log start offset after the read.
    pub start: i64,
    /// The offset at which the read started, or 0 if it started at the beginning.
    pub from: i64,
    /// The offset at which the read ended, which is at most the last stable offset.
    pub end: i64,
    /// The number of offsets after `end`, at the end of the read.
    pub later_offsets: i64,
    pub has_open_transaction: bool,
    /// The number of committed records that were read.
    pub records: i64,
    /// An upper bound for the size of the records read, as the broker stores them.
    pub bytes: i64,
    pub largest_record_bytes: i64,
}

impl TopicLog {
    pub(super) fn partition(&self, partition: i32) -> PartitionLog {
        self.partitions
            .get(partition as usize)
            .copied()
            .unwrap_or_default()
    }

    /// Returns whether retention or compaction can have removed any record of a partition.
    pub(super) fn might_have_holes(&self, partition: i32) -> bool {
        let log = self.partition(partition);
        log.start > log.from || self.might_be_compacted(log)
    }

    /// Transaction markers and aborted records also take offsets, so a gap is no proof.
    fn might_be_compacted(&self, log: PartitionLog) -> bool {
        self.retention
            .is_none_or(|retention| retention.is_compacted)
            && log.records < log.end - log.from
    }

    /// Returns the verdict for a confirmed event without a record, whose timestamp would be
    /// `earliest_ms` or later.
    pub(super) fn explain_absence(&self, partition: i32, earliest_ms: i64) -> Verdict {
        let log = self.partition(partition);
        // `kafka-delete-records.sh` moves the log start offset too, so that alone explains nothing.
        let might_have_expired = self.retention.is_none_or(|retention| {
            let age_ms = self
                .read_at_ms
                .saturating_sub(earliest_ms)
                .saturating_add(CLOCK_MARGIN_MS);
            // A broker deletes a segment for its size only if the rest still reaches the limit
            // (`UnifiedLog.deleteRetentionSizeBreachedSegments`).
            let unseen = (log.end - log.start - log.records).max(0) + log.later_offsets;
            let size = log
                .bytes
                .saturating_add(unseen.saturating_mul(log.largest_record_bytes));
            retention.max_age_ms.is_some_and(|limit| age_ms > limit)
                || retention.max_bytes.is_some_and(|limit| size >= limit)
        });
        if log.has_open_transaction {
            Verdict::OpenTransaction
        } else if log.start > 0 && might_have_expired {
            Verdict::Retention
        } else if self.might_be_compacted(log) {
            Verdict::Compaction
        } else {
            Verdict::Missing
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000;

    /// Explains the absence of an event from a partition that ends at 10 and holds 100 bytes.
    fn explain(retention: Option<Retention>, start: i64, records: i64, age_ms: i64) -> Verdict {
        let log = PartitionLog {
            start,
            end: 10,
            records,
            bytes: 100,
            ..PartitionLog::default()
        };
        TopicLog {
            retention,
            partitions: vec![log],
            ..TopicLog::default()
        }
        .explain_absence(0, -age_ms)
    }

    #[test]
    fn retention_explains_only_what_its_limits_allow() {
        let by_age = Some(Retention {
            max_age_ms: Some(HOUR),
            ..Retention::default()
        });
        assert_eq!(explain(by_age, 4, 6, 2 * HOUR), Verdict::Retention);
        assert_eq!(explain(by_age, 4, 6, HOUR / 2), Verdict::Missing);
        assert_eq!(explain(by_age, 0, 10, 2 * HOUR), Verdict::Missing);
        let by_size = |limit| {
            Some(Retention {
                max_bytes: Some(limit),
                ..Retention::default()
            })
        };
        assert_eq!(explain(by_size(100), 4, 6, 0), Verdict::Retention);
        assert_eq!(explain(by_size(101), 4, 6, 0), Verdict::Missing);
        assert_eq!(explain(None, 4, 6, 0), Verdict::Retention);
    }

    #[test]
    fn compaction_explains_nothing_in_a_partition_without_gaps() {
        let compacted = Some(Retention {
            is_compacted: true,
            ..Retention::default()
        });
        assert_eq!(explain(compacted, 0, 9, 0), Verdict::Compaction);
        assert_eq!(explain(compacted, 0, 10, 0), Verdict::Missing);
        assert_eq!(explain(None, 0, 9, 0), Verdict::Compaction);
        assert_eq!(
            explain(Some(Retention::default()), 0, 9, 0),
            Verdict::Missing
        );
    }
}
