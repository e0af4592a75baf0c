//! Servers, networks and disks that fail, and databases that change under the worker.

pub mod broker_errors;
pub mod brokers;
pub mod clock;
pub mod commit_markers;
pub mod copied_slots;
pub mod deadlocks;
pub mod disks;
pub mod failovers;
pub mod fenced_brokers;
pub mod limits;
pub mod lost_topics;
pub mod maintenance;
pub mod network_faults;
pub mod new_leaders;
pub mod producers;
pub mod publication_changes;
pub mod refusals;
pub mod reused_ids;
pub mod round_trips;
pub mod servers_fail;
pub mod witness;
