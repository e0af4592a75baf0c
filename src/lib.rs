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
//! # Modules
//!
//! Each module uses only those above it, and no two files need each other (`tests/structure.rs` checks both). Other programs
//! may build on [`core`] and [`relay`].
//!
//! - [`core`]: all decisions, without I/O, clock or tasks. It builds without the `worker` feature.
//!   - Starting: `opening` orders the reads of a start, and `start_check` judges whether the stream may start.
//!   - Publishing: `relay` turns the WAL into events (`row`); stored rows and parked copies are the other sources. `driver`
//!     publishes events from any of them: `routing` decides what becomes of each, `window` tracks the records in flight, and
//!     `aside` the parked events and dead letters. `plan`, `topics`, `convert`, `letter` and `router` build the record.
//!   - Confirming: `line` decides what a session does next, and `flush` how far the slot may be confirmed.
//! - `compat`: old paths and deprecated entry points of the library. Nothing else in this crate uses them.
//! - `error`: what went wrong and what to do about it. `output`: results, notes and progress. `signals`: interrupted work.
//! - `config`: file, environment and flags to settings, and which wins.
//! - `postgres`: SQL sessions, and the replication session that streams.
//! - `kafka`: the idempotent producer, what is asked of the brokers, and the witness: the record outside the database that
//!   shows what a failover or a restore has lost.
//! - `catalog`: what the system catalogs say about the publication, its tables, the slot and the server.
//! - `ownership`: whether pollers or the stream deliver a row.
//! - `state`: the worker's own tables: the position and who may move it (epoch), audit, parked events.
//! - `stored`: the rows that an outbox still holds: read in order, published again, found in a topic.
//! - `prune`: deletes the rows that are known to be in Kafka.
//! - `setup`: publication, slot, position row and fence: made, changed, removed.
//! - `recovery`: a new slot for a lost one, after publishing what the topics lack.
//! - `debezium`: translates a connector's configuration.
//! - `inspect`: what does not hold, and what mends it.
//! - `worker`: one stream after another, topics that are new to it, and what is told of it: metrics, health, the status page.
//! - `cli`: the command line. `commands`: one file for each command.
//! - `terminal`: standard output and standard error. `program`: logs, signals, exit codes.
//! - `internal`: what the binary and the tests in `tests/` use beyond the library.
#![warn(unreachable_pub)]
#![cfg_attr(not(test), warn(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr))]

mod compat;
pub mod core;

pub use compat::relay;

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
mod worker;
