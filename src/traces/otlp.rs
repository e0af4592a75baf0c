//! Encodes spans as OTLP requests.
//!
//! The record keeps the application's context. OpenTelemetry's messaging conventions then ask for a
//! span of kind CLIENT that links to that context.

use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use opentelemetry::trace::{TraceFlags, TraceState};
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use opentelemetry_proto::tonic::common::v1::any_value::Value;
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue};
use opentelemetry_proto::tonic::trace::v1::span::{Event, Link, SpanKind};
use opentelemetry_proto::tonic::trace::v1::status::StatusCode;
use opentelemetry_proto::tonic::trace::v1::{ResourceSpans, ScopeSpans, Span, SpanFlags, Status};
use opentelemetry_proto::transform::common::tonic::ResourceAttributesWithSchema;
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::trace::{IdGenerator as _, RandomIdGenerator};
use prost::Message as _;

use super::parent::Parent;

/// What a span says about its record.
pub(crate) struct TracedRecord {
    pub parent: Parent,
    pub id: String,
    pub topic: String,
    pub partition: i32,
    pub is_tombstone: bool,
    pub is_dead_letter: bool,
    pub enqueued: SystemTime,
}

pub(crate) struct EndedSpan {
    pub record: TracedRecord,
    pub table: Arc<str>,
    pub start: SystemTime,
    pub end: SystemTime,
    pub error: Option<&'static str>,
}

/// Overwrites one request with each batch, so that its strings are allocated only once.
pub(super) struct RequestEncoder(ExportTraceServiceRequest);

impl RequestEncoder {
    pub(super) fn new(resource: &Resource) -> Self {
        let mut scope_spans = ScopeSpans::default();
        scope_spans.scope.get_or_insert_default().name = "outbox-tailer".to_owned();
        let mut resource_spans = ResourceSpans::default();
        resource_spans.scope_spans.push(scope_spans);
        resource_spans.resource.get_or_insert_default().attributes =
            ResourceAttributesWithSchema::from(resource).attributes.0;
        RequestEncoder(ExportTraceServiceRequest {
            resource_spans: vec![resource_spans],
        })
    }

    pub(super) fn encode(&mut self, batch: &[EndedSpan]) -> Bytes {
        let messages = &mut self.0.resource_spans[0].scope_spans[0].spans;
        messages.resize_with(batch.len(), blank_message);
        for (message, span) in messages.iter_mut().zip(batch) {
            overwrite(message, span);
        }
        self.0.encode_to_vec().into()
    }
}

/// Returns a message with what all spans have in common.
fn blank_message() -> Span {
    let flags = u32::from(TraceFlags::SAMPLED.to_u8())
        | SpanFlags::ContextHasIsRemoteMask as u32
        | SpanFlags::ContextIsRemoteMask as u32;
    Span {
        flags,
        kind: SpanKind::Client.into(),
        events: vec![Event {
            name: "enqueued".to_owned(),
            ..Event::default()
        }],
        links: vec![Link {
            flags,
            ..Link::default()
        }],
        ..Span::default()
    }
}

fn overwrite(message: &mut Span, span: &EndedSpan) {
    message.name.clear();
    message.name.extend(["send ", &span.record.topic]);
    message.start_time_unix_nano = unix_nanos(span.start);
    message.events[0].time_unix_nano = unix_nanos(span.record.enqueued);
    message.end_time_unix_nano = unix_nanos(span.end);
    message.status = span.error.map(|error| Status {
        code: StatusCode::Error.into(),
        message: error.to_owned(),
    });
    overwrite_context(message, &span.record.parent);
    overwrite_attributes(&mut message.attributes, span);
}

fn overwrite_context(message: &mut Span, parent: &Parent) {
    let span_id = RandomIdGenerator::default().new_span_id();
    span_id.to_bytes()[..].clone_into(&mut message.span_id);
    parent.trace_id.to_bytes()[..].clone_into(&mut message.trace_id);
    parent.span_id.to_bytes()[..].clone_into(&mut message.parent_span_id);
    let state = parent.state.parse::<TraceState>().unwrap_or_default();
    message.trace_state = state.header();

    let link = &mut message.links[0];
    link.trace_id.clone_from(&message.trace_id);
    link.span_id.clone_from(&message.parent_span_id);
    link.trace_state.clone_from(&message.trace_state);
}

fn overwrite_attributes(attributes: &mut Vec<KeyValue>, span: &EndedSpan) {
    let record = &span.record;
    let partition = record.partition.to_string();
    let always_present = [
        ("messaging.system", "kafka"),
        ("messaging.operation.name", "send"),
        ("messaging.operation.type", "send"),
        ("messaging.destination.name", &record.topic),
        ("messaging.destination.partition.id", &partition),
        ("messaging.message.id", &record.id),
        ("outbox_tailer.table", &span.table),
    ];
    attributes.resize_with(always_present.len(), KeyValue::default);
    for (pair, (key, text)) in attributes.iter_mut().zip(always_present) {
        match pair.value.as_mut().and_then(|any| any.value.as_mut()) {
            Some(Value::StringValue(previous)) => text.clone_into(previous),
            _ => *pair = attribute(key, Value::StringValue(text.to_owned())),
        }
    }
    if record.is_tombstone {
        let key = "messaging.kafka.message.tombstone";
        attributes.push(attribute(key, Value::BoolValue(true)));
    }
    if let Some(error) = span.error {
        attributes.push(attribute("error.type", Value::StringValue(error.into())));
    }
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        ..KeyValue::default()
    }
}

fn unix_nanos(time: SystemTime) -> u64 {
    let elapsed = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    elapsed.as_nanos() as u64
}

#[cfg(test)]
impl EndedSpan {
    /// Returns a successful span whose ids, names and times all depend on `number`.
    pub(super) fn example(number: u16) -> Self {
        let time = UNIX_EPOCH + std::time::Duration::from_secs(number.into());
        let record = TracedRecord {
            parent: Parent {
                trace_id: u128::from(number).into(),
                span_id: u64::from(number).into(),
                state: format!("shop={number}"),
            },
            id: format!("id{number}"),
            topic: format!("topic{number}"),
            partition: number.into(),
            is_tombstone: false,
            is_dead_letter: false,
            enqueued: time,
        };
        EndedSpan {
            record,
            table: format!("table{number}").into(),
            start: time,
            end: time,
            error: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes the batches with one encoder, and returns the spans of all requests.
    fn encoded(batches: &[&[EndedSpan]]) -> Vec<Span> {
        let mut encoder = RequestEncoder::new(&Resource::builder_empty().build());
        let mut spans = Vec::new();
        for batch in batches {
            let mut request = ExportTraceServiceRequest::decode(encoder.encode(batch)).unwrap();
            spans.append(&mut request.resource_spans[0].scope_spans[0].spans);
        }
        spans
    }

    fn failed_tombstone() -> EndedSpan {
        let mut span = EndedSpan::example(1000);
        span.record.is_tombstone = true;
        span.error = Some("unacknowledged");
        span
    }

    #[test]
    fn errors_and_tombstones_are_marked() {
        let span = encoded(&[&[failed_tombstone()]]).remove(0);
        assert_eq!(span.status.unwrap().code(), StatusCode::Error);
        assert!(span.attributes.ends_with(&[
            attribute("messaging.kafka.message.tombstone", Value::BoolValue(true)),
            attribute("error.type", Value::StringValue("unacknowledged".into())),
        ]));
    }

    #[test]
    fn a_request_keeps_nothing_of_the_previous_one() {
        let batch = [EndedSpan::example(1)];
        let spans = encoded(&[&[failed_tombstone(), failed_tombstone()], &batch]);
        assert_ne!(spans[0].span_id, spans[2].span_id);
        let mut expected = encoded(&[&batch]);
        expected[0].span_id.clone_from(&spans[2].span_id);
        assert_eq!(spans[2..], expected);
    }

    #[test]
    fn an_invalid_tracestate_is_left_out() {
        let mut span = EndedSpan::example(1);
        span.record.parent.state = "invalid".to_owned();
        assert_eq!(encoded(&[&[span]])[0].trace_state, "");
    }
}
