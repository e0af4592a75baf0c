//! Metadata and administration.
//!
//! - [`cluster`]: the handle. [`metadata`]: its blocking requests. `overview`: many topics in one request.
//! - [`topics`]: what the brokers report about topics. `topic_creation`: creates them.
//!   `durability`: chooses their replication.
//! - [`tools`]: builds the commands for Kafka's own tools that hints suggest.

pub(crate) mod cluster;
mod durability;
pub(crate) mod metadata;
pub(super) mod overview;
pub(crate) mod tools;
pub(super) mod topic_creation;
pub(crate) mod topics;
