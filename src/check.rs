//! Read-only checks of the worker's preconditions. Each problem becomes a [`Finding`] that says
//! what was found, what is needed, and which statement or setting fixes it.
//!
//! [`kinds`] lists the findings, and `grants` the privileges of each command. [`all`] and [`postgres`]
//! run the checks, which the other files hold by subject.

pub(crate) mod all;
mod brokers;
mod finding;
mod grants;
pub(crate) mod hazards;
pub(crate) mod kinds;
pub(crate) mod partitioner;
mod platform;
mod pollers;
pub(crate) mod postgres;
pub(crate) mod publication;
mod routed_topics;
pub(crate) mod schemas;
mod server;
mod settings;
pub(crate) mod slot;
pub(crate) mod tables;
mod topics;
mod undelivered;
pub(crate) mod worker;
pub(crate) mod worker_role;

pub(crate) use finding::{Finding, Severity, without_advice_to_run};
pub(crate) use grants::Purpose;
pub(crate) use {publication as subscription, tables as default_partition};
