//! Exports trace spans over OTLP. The session creates them, and never waits for the collector.
//!
//! `parent` reads a record's trace context, and `settings` the `OTEL_*` variables. `export` queues
//! spans for a thread that sends them through `client`. `stats` counts what becomes of them.

mod client;
pub(crate) mod export;
pub(crate) mod parent;
pub(crate) mod settings;
pub(crate) mod stats;
