//! Reads and writes the worker's own tables in schema `outbox_tailer`, and diagnoses their
//! contents.

pub(crate) mod acknowledged;
pub(crate) mod audit;
pub(crate) mod consistent_point;
pub(crate) mod context;
pub(crate) mod deletes;
pub(crate) mod diagnosis;
pub(crate) mod expired;
pub(crate) mod forks;
pub(crate) mod lost_topics;
pub(crate) mod not_streamed;
pub(crate) mod notes;
pub(crate) mod owed;
pub(crate) mod ownership;
pub(crate) mod parked;
pub(crate) mod position;
pub(crate) mod pruning;
pub(crate) mod quarantine;
pub(crate) mod recovery;
pub(crate) mod refusal;
pub(crate) mod schema;
pub(crate) mod snapshot;
pub(crate) mod split;
pub(crate) mod standing;
pub(crate) mod tables;
pub(crate) mod twins;
pub(crate) mod unverified;
pub(crate) mod verification;
pub(crate) mod watermark;
pub(crate) mod withheld;
