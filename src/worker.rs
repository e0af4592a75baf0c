//! The worker, which runs one streaming session after another until it is stopped.
//!
//! - [`run`] is the main loop. `recovery` replaces a lost slot, `refused` waits for an operator
//!   after the worker has halted, `standby` waits for the slot, and `takeover` for a cutover.
//! - `start` prepares a session. `publication` checks for publication changes, `destination` creates
//!   the producer, `parked` retries parked events, and `reused_ids` warns when a sequence repeats
//!   published ids.
//! - `session` streams. `position_writer` stores its position, `new_topic` and `schemas` fetch what
//!   an event waits for, and `carry_over` keeps state between sessions.
//! - [`observe`] serves the metrics, the health checks and the status page.
//! - `verifier` runs continuous verification at the `pass_interval`, and sooner after one of the `incidents`.

mod carry_over;
mod destination;
mod incidents;
mod new_topic;
pub(crate) mod observe;
mod parked;
mod pass_interval;
mod position_writer;
pub(crate) mod publication;
mod recovery;
mod refused;
mod reused_ids;
pub(crate) mod run;
mod schemas;
mod session;
mod size_limits;
mod standby;
mod start;
mod takeover;
mod task;
mod verifier;
