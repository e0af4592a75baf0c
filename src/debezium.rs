//! Translates a Debezium connector's configuration into the worker's, and compares the records that
//! each produces.

pub(crate) mod compare;
pub(crate) mod connector;
mod converters;
pub(crate) mod differences;
mod event_router;
mod file;
mod logical_messages;
mod name_list;
pub(crate) mod plan;
mod rules;
mod servers;
mod settings;
mod tables;
mod trace_context;
mod transforms;
