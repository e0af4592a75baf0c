//! `outbox-tailer` tails a PostgreSQL outbox table through a logical replication slot into Kafka.
//!
//! One direction, one noun for each stage:
//!
//! ```text
//! slot ──CopyData──▶ pgoutput message ──▶ outbox event ──▶ record ──▶ Kafka
//!                                                                     │ ack
//! slot ◀──confirmed flush LSN── persisted position ◀── progress ◀──────┘
//! ```
//!
//! # What always holds
//!
//! - Order of truth: broker acknowledged → position row committed → witness written → slot told.
//!   Never otherwise, not even at shutdown.
//! - Only [`core::progress`] yields an LSN that may be confirmed: the end of a commit, or a
//!   keepalive's WAL end outside a transaction ([`core::relay`] sees to that), with everything before it acknowledged.
//! - After a failed delivery nothing else is sent by that producer. The stream restarts from the
//!   persisted position; one event is never retried alone.
//! - An event that is set aside is committed in the statement that moves the position past it, so no key is known as
//!   parked whose first event is still to come.
//! - A session owns relay, producer, keeper and stream. What was in flight ends with it.
//! - Whatever may mean lost history stops the stream until an operator's command clears it.
//!
//! # The house
//!
//! Each room uses only those above it, and in a room no two files need each other (`tests/house` keeps it so). Other programs
//! may build on [`core`] and [`relay`]; the rest is public for this program and its tests alone.
//!
//! - [`core`]: what is decided. No I/O, no clock, no tasks; builds without the `worker` feature. `opening` has the order of looks
//!   at a start, `start_check` whether the stream may start, `line` what a session does next, `flush` how far the slot may be told.
//!   `relay` decides what becomes of each message: published, passed over, set aside, or made to wait. `aside` knows what is set
//!   aside, `letter` what is published of it instead.
//!   Of an event `event` says what can be asked for, `topics` and `plan` decide topic, partition and whether it can be published,
//!   `convert::value` how a value is written, `router` has partitions and sizes.
#![cfg_attr(
    feature = "worker",
    doc = "
- [`error`], [`terminal`]: what went wrong and what to do about it; what is printed for people.
- [`config`]: file, environment and flags to settings, and which wins. [`cli`]: the command line.
- [`postgres`]: SQL sessions, and the replication session that streams.
- [`kafka`]: the idempotent producer, what is asked of the brokers, and the witness: the record outside the database that
  shows what a failover or a restore has lost.
- [`state`]: what is kept in the database: position and who may move it (epoch), audit, whether pollers or the stream deliver a
  row, which rows are acknowledged and may be pruned.
- [`stored`]: the rows that an outbox still holds: read in order, published again, found in a topic, pruned.
- [`setup`]: publication, slot, position row and fence: made, changed, removed.
- [`inspect`]: what does not hold, and what mends it.
- [`worker`]: one stream after another, topics that are new to it, and what is told of it: metrics, health, the status page.
- [`commands`]: one file for each command.
"
)]
#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr))]

pub mod core;

#[cfg(feature = "worker")]
pub mod cli;
#[cfg(feature = "worker")]
pub mod commands;
#[cfg(feature = "worker")]
pub mod config;
#[cfg(feature = "worker")]
pub mod error;
#[cfg(feature = "worker")]
pub mod inspect;
#[cfg(feature = "worker")]
pub mod kafka;
#[cfg(feature = "worker")]
pub mod postgres;
#[cfg(feature = "worker")]
pub mod setup;
#[cfg(feature = "worker")]
pub mod state;
#[cfg(feature = "worker")]
pub mod stored;
#[cfg(feature = "worker")]
pub mod terminal;
#[cfg(feature = "worker")]
pub mod worker;

/// The core by the paths of the first release, for programs written against it.
pub mod relay {
    pub use crate::core::{Checks, Ignored, Input, Lsn, Output, Place, Poison, Relay, RelayError, Table};
    pub use crate::core::{line, outbox, pgoutput, progress, router};
    pub mod truth {
        pub use crate::core::flush::Flush as Truth;
    }
}
