//! Translates a Debezium connector's configuration into the worker's, and compares the records that
//! each produces.

mod avro;
pub(crate) mod columns;
pub(crate) mod compare;
pub(crate) mod connector;
mod converters;
mod database;
mod delivery;
pub(crate) mod differences;
mod event_router;
mod file;
mod logical_messages;
mod new_topics;
mod outbox;
mod patterns;
pub(crate) mod plan;
mod predicates;
mod server;
mod tables;
mod tracker;
mod transforms;
