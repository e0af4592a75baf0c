//! Finds the settings with which the worker would write a poller's records, without I/O.
//!
//! `discovery` finds those of a new configuration, and `suggestion` the `changes` to any. `recipes`
//! recognizes the tables of frameworks.

pub(super) mod changes;
pub(super) mod discovery;
mod equal_columns;
pub(super) mod recipes;
pub(super) mod routing;
pub(super) mod suggestion;
