//! Read-only checks of the worker's preconditions. Each problem becomes a [`Finding`] that says
//! what was found, what is needed, and which statement or setting fixes it.

mod brokers;
mod cluster_managers;
pub(crate) mod default_partition;
mod delayed;
mod finding;
mod grants;
pub(crate) mod hazards;
pub(crate) mod kafka;
mod login;
pub(crate) mod lost_topics;
pub(crate) mod missing_topics;
mod not_streamed;
pub(crate) mod partitioner;
mod patterns;
mod platform;
pub(crate) mod postgres;
mod prefixes;
mod publication;
mod purpose;
mod quarantine;
mod recovery;
mod replication;
mod rows;
pub(crate) mod schemas;
mod server;
mod settings;
mod setup;
mod slot;
pub(crate) mod standbys;
pub(crate) mod subscription;
pub(crate) mod topics;
pub(crate) mod transactions;
pub(crate) mod verification;
pub(crate) mod worker;
pub(crate) mod worker_role;

pub(crate) use finding::{Finding, Severity, without_advice_to_run};
pub(crate) use purpose::Purpose;
