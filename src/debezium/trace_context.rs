//! Decides whether the generated configuration forwards the trace context.
//!
//! The event router traces whenever OpenTelemetry is on the class path, which no file shows. A
//! `tracing.*` setting or Debezium's tracing interceptor is taken as evidence of that.

use super::event_router::EventRouter;
use super::file::ConnectorFile;
use super::plan::span_context_header;
use super::rules::captures_column;
use super::tables::{CapturableTable, with_column};
use crate::output::visible;

const DEFAULT_COLUMN: &str = "tracingspancontext";
const INTERCEPTOR: &str = "io.debezium.tracing.DebeziumTracingProducerInterceptor";

/// Translates the `tracing.*` settings of a router that receives `tables`. `existing` is empty if
/// the database could not be queried.
pub(super) fn read(
    router: &mut EventRouter<'_>,
    connector: &ConnectorFile,
    tables: &[String],
    existing: &[CapturableTable],
) {
    let (tracker, prefix) = (&mut *router.tracker, router.prefix);
    let column_setting = format!("{prefix}tracing.span.context.field");
    let column = tracker
        .value(&column_setting)
        .unwrap_or(DEFAULT_COLUMN)
        .to_owned();
    let mut settings = tracker.names("*");
    settings.retain(|name| {
        name.strip_prefix(prefix)
            .unwrap_or(name)
            .starts_with("tracing.")
    });
    let is_traced = !settings.is_empty() || has_interceptor(connector);
    let with_context = with_column(existing, |name| *name == column);
    let has_column = |name: &String| with_context.contains(name);
    let is_captured =
        tables.iter().any(has_column) && captures_column(&connector.settings, tables, &column);

    let is_json = tracker.is(&format!("{prefix}tracing.span.context.format"), "json");
    let entry = span_context_header(&column, is_json);
    let header = visible(&entry).into_owned();
    if is_traced && is_captured && tables.iter().all(has_column) {
        tracker.note(
            &column_setting,
            format!(
                "becomes {header} in outbox.headers, which forwards the trace context unchanged"
            ),
        );
        router.outbox.span_context = Some(entry);
    } else if is_traced {
        let reason = if existing.is_empty() {
            "the tables' columns are unknown"
        } else {
            "its column is missing or excluded in an outbox table"
        };
        tracker.note(&column_setting, format!("the trace context is not forwarded, because {reason}; if your consumers receive traceparent, add {header} to outbox.headers for each table with that column"));
    } else if is_captured {
        tracker.note(&column_setting, format!("Debezium writes trace headers only if OpenTelemetry is installed; if your consumers receive traceparent, add {header} to outbox.headers"));
    }
    for name in settings {
        tracker.note_if_set(&name, "not needed: outbox-tailer exports its own span for each traced event if you set observe.traces");
    }
}

/// The connector's override replaces the interceptors of Kafka Connect, even if it is empty.
fn has_interceptor(connector: &ConnectorFile) -> bool {
    [
        (&connector.settings, "producer.override.interceptor.classes"),
        (&connector.settings, "producer.interceptor.classes"),
        (&connector.worker, "producer.interceptor.classes"),
    ]
    .into_iter()
    .find(|(settings, name)| settings.contains_key(*name))
    .is_some_and(|(settings, name)| settings.list(name).contains(&INTERCEPTOR))
}
