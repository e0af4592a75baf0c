//! Creates a span for each traced event, from its commit to Kafka's acknowledgement.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use super::blocked::id_of;
use crate::core::EventPosition;
use crate::core::progress::InFlight;
use crate::core::record::Record;
use crate::postgres::time::system_time;
use crate::traces::otlp::{EndedSpan, TracedRecord};
use crate::traces::parent::{sampled_parent, unquoted};
use crate::traces::queue::SpanQueue;

const ID_MAX_BYTES: usize = 128;

/// The open spans of a session, whose window limits their number.
///
/// Call `sending`, `sent` and `acknowledged` for each event. Dropping this ends the remaining spans
/// as errors.
pub(super) struct Spans {
    queue: Arc<SpanQueue>,
    /// The record between `sending` and `sent`, if it is traced.
    current: Option<TracedRecord>,
    open: BTreeMap<EventPosition, OpenSpan>,
    table_names: BTreeMap<u16, Arc<str>>,
}

struct OpenSpan {
    record: TracedRecord,
    table: Arc<str>,
    committed: SystemTime,
}

impl Spans {
    pub(super) fn new(queue: Arc<SpanQueue>) -> Self {
        Spans {
            queue,
            current: None,
            open: BTreeMap::new(),
            table_names: BTreeMap::new(),
        }
    }

    pub(super) fn sending(&mut self, record: &Record<'_>, is_dead_letter: bool) {
        let id = unquoted(id_of(record));
        let parent =
            sampled_parent(&record.headers).filter(|parent| self.queue.samples(parent.trace_id));
        self.current = parent.map(|parent| TracedRecord {
            parent,
            id: String::from_utf8_lossy(&id[..id.len().min(ID_MAX_BYTES)]).into_owned(),
            topic: record.topic.to_owned(),
            partition: record.partition,
            is_tombstone: record.value.is_none(),
            is_dead_letter,
            enqueued: SystemTime::now(),
        });
    }

    pub(super) fn sent(&mut self, event: InFlight, table_name: impl FnOnce() -> String) {
        let Some(record) = self.current.take() else {
            return;
        };
        let table = self.table_names.entry(event.table);
        let span = OpenSpan {
            record,
            table: table.or_insert_with(|| table_name().into()).clone(),
            committed: system_time(event.commit_time_micros),
        };
        self.open.insert(event.place, span);
    }

    pub(super) fn acknowledged(&mut self, event: EventPosition, now: SystemTime) {
        if let Some(span) = self.open.remove(&event) {
            let error = span.record.is_dead_letter.then_some("dead_letter");
            self.queue.push(span.end(now, error));
        }
    }
}

impl Drop for Spans {
    fn drop(&mut self) {
        let now = SystemTime::now();
        for span in std::mem::take(&mut self.open).into_values() {
            self.queue.push(span.end(now, Some("unacknowledged")));
        }
    }
}

impl OpenSpan {
    fn end(self, now: SystemTime, error: Option<&'static str>) -> EndedSpan {
        EndedSpan {
            // PostgreSQL's clock might be ahead of the worker's.
            start: self.committed.min(self.record.enqueued),
            end: now.max(self.record.enqueued),
            record: self.record,
            table: self.table,
            error,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use opentelemetry_sdk::trace::Sampler;

    use super::*;
    use crate::core::Lsn;
    use crate::postgres::time::postgres_micros;

    /// Returns the span of a tombstone with a long id.
    fn span(committed: SystemTime, is_dead_letter: bool, is_acknowledged: bool) -> EndedSpan {
        let queue = Arc::new(SpanQueue::small(Sampler::AlwaysOn));
        let id = "x".repeat(1000);
        let parent = "00-0123456789abcdef0123456789abcdef-00000000000000a1-01";
        let record = Record {
            topic: "orders",
            partition: 0,
            key: b"1",
            has_key: true,
            value: None,
            headers: vec![
                ("id", Some(id.as_bytes())),
                ("traceparent", Some(parent.as_bytes())),
            ],
            timestamp_ms: None,
            batch_bytes: 0,
        };
        let event = InFlight {
            bytes: 0,
            place: EventPosition {
                commit_lsn: Lsn::from(50),
                ordinal: 0,
            },
            table: 0,
            commit_time_micros: postgres_micros(committed),
        };
        let mut spans = Spans::new(queue.clone());
        spans.sending(&record, is_dead_letter);
        spans.sent(event, String::new);
        if is_acknowledged {
            spans.acknowledged(event.place, SystemTime::now());
        }
        drop(spans);
        queue.close();
        let mut all = queue.next_batch().unwrap();
        assert_eq!(all.len(), 1);
        all.remove(0)
    }

    #[test]
    fn dead_letters_and_unacknowledged_events_are_errors() {
        let now = SystemTime::now();
        assert_eq!(span(now, false, true).error, None);
        assert_eq!(span(now, true, true).error, Some("dead_letter"));
        assert_eq!(span(now, false, false).error, Some("unacknowledged"));
    }

    #[test]
    fn a_span_starts_at_the_commit_unless_the_servers_clock_is_ahead() {
        assert_eq!(span(system_time(7), false, true).start, system_time(7));
        let ahead = span(SystemTime::now() + Duration::from_secs(3600), false, true);
        assert_eq!(ahead.start, ahead.record.enqueued);
    }

    #[test]
    fn a_tombstone_is_marked_and_a_long_id_is_truncated() {
        let record = span(SystemTime::now(), false, true).record;
        assert!(record.is_tombstone);
        assert_eq!(record.id, "x".repeat(128));
    }
}
