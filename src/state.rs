//! Reads and writes the worker's own tables in schema `outbox_tailer`, and diagnoses their
//! contents. `docs/stored-state.md` says what is stored where, and why.

pub(crate) mod audit;
pub(crate) mod chronology;
pub(crate) mod context;
mod dating;
pub(crate) mod milestones;
pub(crate) mod privileges;
pub(crate) mod rows;
pub(crate) mod schema;
pub(crate) mod slot;
pub(crate) mod tables;
pub(crate) mod takeover;
pub(crate) mod undelivered;
