//! Exports trace spans over OTLP. The session creates them, and never waits for the collector.
//!
//! `parent` reads a record's trace context, and `settings` the `OTEL_*` variables. The thread in
//! `export` takes spans from the `queue`, encodes them with `otlp`, and sends them through `client`.
//! `response` reads the answers, and `stats` counts what becomes of the spans.
//!
//! The SDK's tracer and exporter allocate dozens of times for each span, which costs more than
//! publishing the event. So only its sampler, ids, resource and messages are used.

mod client;
pub(crate) mod export;
pub(crate) mod otlp;
pub(crate) mod parent;
pub(crate) mod queue;
mod response;
pub(crate) mod settings;
pub(crate) mod stats;
