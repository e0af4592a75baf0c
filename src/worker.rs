//! The worker: one stream after another, until it is stopped.
//!
//! - [`run`]: the loop around all of it. `refused`: waiting for an operator's decision.
//! - `start`: the way to a stream. `publication` and `settle`: has a change of the publication left rows out?
//!   `destination`: the producer, and where the keys are placed. `parked`: what is delivered first, `retried` what was. `standby`: could this worker take over?
//!   `reused_ids`: warns when a sequence repeats published ids.
//! - [`session`]: one stream, from its first byte to its end. `keeper`: the task that stores its position. `memory`: what outlives it.
//! - [`observe`]: metrics, health, the status page.

mod destination;
mod keeper;
mod memory;
mod new_topic;
pub(crate) mod observe;
mod parked;
mod publication;
mod refused;
mod retried;
mod reused_ids;
pub(crate) mod run;
pub(crate) mod session;
mod settle;
mod standby;
mod start;
mod task;
