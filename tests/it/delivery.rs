//! The stream: which records are published, and in which order.

pub mod computed;
pub mod consumers;
pub mod encodings;
pub mod error_causes;
pub mod exactly_once;
pub mod formats;
pub mod idle_server;
pub mod kills;
pub mod large_transactions;
pub mod logical_messages;
pub mod normal_operation;
pub mod not_streamed;
pub mod owed;
pub mod parked;
pub mod partitioners;
pub mod patterns;
pub mod pool;
pub mod quarantine;
pub mod record_bytes;
pub mod sender_choice;
pub mod senders;
pub mod sharding;
pub mod topics;
pub mod transactions;
pub mod updates;
