//! Looks at every precondition, and says of each that does not hold what was found, what is needed, and the statement or
//! setting that mends it. It changes nothing.

mod brokers;
pub mod default_partition;
mod finding;
mod grants;
pub mod kafka;
mod login;
pub mod lost_topics;
pub mod missing_topics;
mod not_streamed;
mod partitioner;
pub mod postgres;
mod publication;
mod replication;
mod rows;
mod server;
mod set_aside;
mod settings;
mod setup;
mod slot;
pub mod standbys;
pub mod subscription;
pub mod topics;
pub mod transactions;
pub mod worker;

pub use finding::{Finding, Severity};
pub use publication::changes;
pub use slot::NOT_SET_UP;
