//! Finds the settings with which the worker would write a poller's records, without I/O.
//!
//! `discovery` finds those of a new configuration, and `suggestion` the `changes` to any. `recipes`
//! recognizes the tables of frameworks.
//!
//! # When a setting is suggested
//!
//! - Of columns that agree in every sampled row, the one that is NOT NULL is chosen, or else the only one that has
//!   no NULL there. A comment says so.
//! - If several columns still fit, or a value never varies, the sample cannot decide. A comment then lists the
//!   choices.
//! - `topic` stays open if it could never give a topic that you have named. It also stays open if rows without a
//!   record have another value in a column that might choose the topic.
//! - `null_key` stays open if only rows without a record have a NULL key.
//! - A column that the poller seems to update is never suggested. Its name shows that, or its value in the pending
//!   rows.
//! - No header is suggested that the poller does not write, except the id. The order of a key's rows stays: if the
//!   header `revision` changes, `order` is suggested too.
//! - A partitioner must fit every sampled topic, because one setting applies to all.

pub(super) mod changes;
pub(super) mod discovery;
mod equal_columns;
pub(super) mod recipes;
pub(super) mod routing;
pub(super) mod suggestion;
