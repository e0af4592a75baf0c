//! Which rows and which records one comparison covers.

use std::time::Duration;

use rdkafka::message::BorrowedMessage;

use super::verdict::Verdict;
use crate::core::Lsn;
use crate::error::Result;
use crate::outbox::offsets::EndOffsets;
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::Selection;

pub(super) struct Scope<'a> {
    pub selection: &'a Selection,
    /// Returns a further SQL condition for the rows of a table.
    pub condition: &'a (dyn Fn(&StoredTable) -> String + Sync),
    /// An LSN before which all these rows were committed. With it, the comparison does not wait for the worker.
    pub committed_before: Option<Lsn>,
    pub records: RecordScope,
    /// How long to wait for the worker to catch up, and again for open Kafka transactions.
    pub wait: Duration,
    /// The number of events that the summary names for each verdict.
    pub limit: usize,
    /// The verdicts whose events are all returned.
    pub keep: fn(Verdict) -> bool,
}

impl<'a> Scope<'a> {
    /// Compares the selected rows with their whole topics.
    pub(super) fn new(selection: &'a Selection, wait: Duration) -> Self {
        Scope {
            selection,
            condition: &|_| "true".to_owned(),
            committed_before: None,
            records: RecordScope::default(),
            wait,
            limit: 0,
            keep: |_| false,
        }
    }
}

/// Sees every record that is read.
pub(super) type RecordObserver = Box<dyn FnMut(&BorrowedMessage<'_>) -> Result<()> + Send>;

/// The records to read. Only if that is everything can the absence of a record be trusted.
#[derive(Default)]
pub(super) struct RecordScope {
    pub span: RecordSpan,
    /// Whether to read only the partitions to which the rows are routed.
    pub is_limited_to_expected_partitions: bool,
    /// Topics to read even if no row is routed to them, each with its partition, or `None` for all.
    pub further_topics: Vec<(String, Option<i32>)>,
    /// The maximum number of records to read per second.
    pub rate: Option<u32>,
    pub observer: Option<RecordObserver>,
}

/// The part of each partition to read.
#[derive(Debug, Clone, Default)]
pub(super) enum RecordSpan {
    #[default]
    Whole,
    /// From these offsets to the end. Other topics and partitions are read from their start.
    From(EndOffsets),
    /// The records between two timestamps, in milliseconds since 1970, and `further` more.
    Between {
        since_ms: i64,
        until_ms: i64,
        further: i64,
    },
}
