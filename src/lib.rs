//! `outbox-tailer` publishes the rows of a PostgreSQL outbox table to Kafka. It reads them from the
//! WAL through a logical replication slot. `docs/architecture.md` explains the design and its terms.
//!
//! ```text
//! slot ──CopyData──▶ pgoutput message ──▶ outbox event ──▶ record ──▶ Kafka
//!                                                                     │ ack
//! slot ◀──confirmed flush LSN── persisted position ◀── progress ◀──────┘
//! ```
//!
//! # Invariants
//!
//! - The order of durability is: broker acknowledged → position row committed → witness written →
//!   slot confirmed. This also holds at shutdown.
//! - Only [`core::progress`] yields an LSN that may be confirmed. It is the end of a commit, or a
//!   keepalive's WAL end outside a transaction, and every event before it is acknowledged.
//! - After a failed delivery, that producer sends nothing else. The stream restarts from the
//!   persisted position; an event is never retried on its own.
//! - A quarantined event is committed in the statement that moves the position past it, so a key is
//!   never parked before the stream has reached its first parked event.
//! - A streaming session owns its relay, producer, position writer and stream. Whatever is in flight
//!   ends with the session.
//! - If events might have been lost, the worker halts until an operator's command clears the refusal.
//!
//! # Modules
//!
//! Each module uses only those above it, and no two files depend on each other; `tests/structure.rs`
//! checks both. Other programs may build on [`core`] and [`relay`].
//!
//! - [`core`]: all decisions, without I/O, clock or tasks. It builds without the `worker` feature.
//! - `compat`: old paths and deprecated entry points of the library, which this crate does not use.
//! - `error`: the error type. `output`: results, notes and progress. `signals`: Ctrl-C and SIGTERM.
//! - `config`: settings from the file, the environment and flags.
//! - `tls`: OpenSSL contexts, from the certificate files.
//! - `avro`: parses Avro schemas. `registry`: the client that fetches them from a schema registry.
//! - `postgres`: SQL connections and the replication connection.
//! - `kafka`: the producer, consumers, metadata requests and the witness.
//! - `catalog`: system catalog queries about the publication, its tables, the slot and the server.
//! - `ownership`: whether the pollers or the stream deliver a row.
//! - `state`: the worker's own tables: position, audit records, watermarks and parked events.
//! - `stored`: reads the rows of an outbox table, republishes them, and finds them in topics.
//! - `verification`: compares the stored rows with the records in their topics.
//! - `prune`: deletes the rows that are known to be in Kafka.
//! - `setup`: creates, changes and removes the publication, slot, position row and cutover trigger.
//! - `recovery`: replaces a lost slot, after publishing the missing events.
//! - `debezium`: translates a connector's configuration.
//! - `inspect`: the checks of `outbox-tailer check`.
//! - `worker`: runs streaming sessions, and serves metrics, health checks and the status page.
//! - `cli`: the command line. `commands`: one file for each command.
//! - `terminal`: standard output and standard error. `program`: logging, signals and exit codes.
//! - `internal`: items beyond the library that the binary and `tests/` use.
#![warn(unreachable_pub)]
#![cfg_attr(
    not(test),
    warn(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)
)]

mod compat;
pub mod core;

pub use compat::relay;

#[cfg(feature = "worker")]
mod avro;
#[cfg(feature = "worker")]
mod catalog;
#[cfg(feature = "worker")]
mod cli;
#[cfg(feature = "worker")]
mod commands;
#[cfg(feature = "worker")]
mod config;
#[cfg(feature = "worker")]
mod debezium;
#[cfg(feature = "worker")]
mod error;
#[cfg(feature = "worker")]
mod inspect;
#[doc(hidden)]
#[cfg(feature = "worker")]
pub mod internal;
#[cfg(feature = "worker")]
mod kafka;
#[cfg(feature = "worker")]
mod output;
#[cfg(feature = "worker")]
mod ownership;
#[cfg(feature = "worker")]
mod postgres;
#[cfg(feature = "worker")]
mod program;
#[cfg(feature = "worker")]
mod prune;
#[cfg(feature = "worker")]
mod recovery;
#[cfg(feature = "worker")]
mod registry;
#[cfg(feature = "worker")]
mod setup;
#[cfg(feature = "worker")]
mod signals;
#[cfg(feature = "worker")]
mod state;
#[cfg(feature = "worker")]
mod stored;
#[cfg(feature = "worker")]
mod terminal;
#[cfg(feature = "worker")]
mod tls;
#[cfg(feature = "worker")]
mod verification;
#[cfg(feature = "worker")]
mod worker;
