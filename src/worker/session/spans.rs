//! Creates a span for each traced event, from its commit to Kafka's acknowledgement.
//!
//! The record keeps the application's context. OpenTelemetry's messaging conventions then ask for a
//! span of kind CLIENT that links to that context.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use opentelemetry::trace::{
    Event, Link, Span as _, SpanBuilder, SpanContext, SpanKind, Status, TraceContextExt as _,
};
use opentelemetry::{Context, KeyValue};
use opentelemetry_sdk::trace::SdkTracer;

use super::blocked::id_of;
use crate::core::EventPosition;
use crate::core::progress::InFlight;
use crate::core::router::Record;
use crate::postgres::time::system_time;
use crate::traces::parent::{sampled_parent, unquoted};

const ID_MAX_BYTES: usize = 128;

/// The open spans of a session, whose window limits their number.
///
/// Call `sending`, `sent` and `acknowledged` for each event. Dropping this ends the remaining spans
/// as errors.
pub(super) struct Spans {
    tracer: SdkTracer,
    /// The record between `sending` and `sent`, if it is traced.
    current: Option<TracedRecord>,
    open: BTreeMap<EventPosition, OpenSpan>,
    table_names: BTreeMap<u16, Arc<str>>,
}

struct TracedRecord {
    parent: SpanContext,
    id: String,
    topic: String,
    partition: i32,
    is_tombstone: bool,
    is_dead_letter: bool,
    enqueued: SystemTime,
}

struct OpenSpan {
    record: TracedRecord,
    table: Arc<str>,
    committed: SystemTime,
}

impl Spans {
    pub(super) fn new(tracer: SdkTracer) -> Self {
        Spans {
            tracer,
            current: None,
            open: BTreeMap::new(),
            table_names: BTreeMap::new(),
        }
    }

    pub(super) fn sending(&mut self, record: &Record<'_>, is_dead_letter: bool) {
        let id = unquoted(id_of(record));
        self.current = sampled_parent(&record.headers).map(|parent| TracedRecord {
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
            span.end(&self.tracer, now, error);
        }
    }
}

impl Drop for Spans {
    fn drop(&mut self) {
        let now = SystemTime::now();
        for span in std::mem::take(&mut self.open).into_values() {
            span.end(&self.tracer, now, Some("unacknowledged"));
        }
    }
}

impl OpenSpan {
    fn end(self, tracer: &SdkTracer, now: SystemTime, error: Option<&'static str>) {
        let record = self.record;
        let parent = Context::new().with_remote_span_context(record.parent.clone());
        let mut span = SpanBuilder::from_name(format!("send {}", record.topic))
            .with_kind(SpanKind::Client)
            // PostgreSQL's clock might be ahead of the worker's.
            .with_start_time(self.committed.min(record.enqueued))
            .with_events(vec![Event::new("enqueued", record.enqueued, Vec::new(), 0)])
            .with_links(vec![Link::with_context(record.parent)])
            .with_attributes([
                KeyValue::new("messaging.system", "kafka"),
                KeyValue::new("messaging.operation.name", "send"),
                KeyValue::new("messaging.operation.type", "send"),
                KeyValue::new("messaging.destination.name", record.topic),
                KeyValue::new(
                    "messaging.destination.partition.id",
                    record.partition.to_string(),
                ),
                KeyValue::new("messaging.message.id", record.id),
                KeyValue::new("outbox_tailer.table", self.table),
            ])
            .start_with_context(tracer, &parent);
        if record.is_tombstone {
            span.set_attribute(KeyValue::new("messaging.kafka.message.tombstone", true));
        }
        if let Some(error) = error {
            span.set_attribute(KeyValue::new("error.type", error));
            span.set_status(Status::error(error));
        }
        span.end_with_timestamp(now.max(record.enqueued));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{Sender, channel};
    use std::time::Duration;

    use opentelemetry::trace::TracerProvider as _;
    use opentelemetry_sdk::error::OTelSdkResult;
    use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};

    use super::*;
    use crate::core::Lsn;
    use crate::postgres::time::postgres_micros;

    #[derive(Debug)]
    struct ToChannel(Sender<Vec<SpanData>>);

    impl SpanExporter for ToChannel {
        async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
            self.0.send(batch).unwrap();
            Ok(())
        }
    }

    /// Returns the span of a tombstone with a long id.
    fn span(committed: SystemTime, is_dead_letter: bool, is_acknowledged: bool) -> SpanData {
        let (sender, exported) = channel();
        let provider = SdkTracerProvider::builder()
            .with_simple_exporter(ToChannel(sender))
            .build();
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
        let mut spans = Spans::new(provider.tracer("test"));
        spans.sending(&record, is_dead_letter);
        spans.sent(event, String::new);
        if is_acknowledged {
            spans.acknowledged(event.place, SystemTime::now());
        }
        drop(spans);
        let mut all = Vec::from_iter(exported.try_iter().flatten());
        assert_eq!(all.len(), 1);
        all.remove(0)
    }

    #[test]
    fn dead_letters_and_unacknowledged_events_are_errors() {
        let now = SystemTime::now();
        assert_eq!(span(now, false, true).status, Status::Unset);
        assert_eq!(span(now, true, true).status, Status::error("dead_letter"));
        assert_eq!(
            span(now, false, false).status,
            Status::error("unacknowledged")
        );
    }

    #[test]
    fn a_span_starts_at_the_commit_unless_the_servers_clock_is_ahead() {
        assert_eq!(span(system_time(7), false, true).start_time, system_time(7));
        let ahead = span(SystemTime::now() + Duration::from_secs(3600), false, true);
        assert_eq!(ahead.start_time, ahead.events.events[0].timestamp);
    }

    #[test]
    fn a_tombstone_is_marked_and_a_long_id_is_truncated() {
        let attributes = span(SystemTime::now(), false, true).attributes;
        assert!(attributes.contains(&KeyValue::new("messaging.kafka.message.tombstone", true)));
        assert!(attributes.contains(&KeyValue::new("messaging.message.id", "x".repeat(128))));
    }
}
