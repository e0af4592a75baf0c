//! Taking over from pollers, from Debezium and from another server.

pub mod adopt;
pub mod compare;
pub mod cutover;
pub mod debezium_connectors;
pub mod frameworks;
pub mod handover;
pub mod takeover;
pub mod worker_first;
