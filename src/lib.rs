//! `outbox-tailer` publishes the rows of a PostgreSQL outbox table to Kafka. It reads them from the
//! WAL through a logical replication slot. `docs/architecture.md` explains the design, and
//! `docs/how-it-works.md` its terms.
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
//!   slot confirmed. With `exactly_once`, it is: records acknowledged → witness written in the same
//!   Kafka transaction → commit → position row committed → slot confirmed. Both hold at shutdown.
//! - Only [`core::progress`] yields an LSN that may be confirmed. It is the end of a commit, or a
//!   keepalive's WAL end outside a transaction, and every event before it is acknowledged.
//! - After a failed delivery, the session's producers send nothing else. The stream restarts from
//!   the persisted position; an event is never retried on its own.
//! - A quarantined event is committed in the statement that moves the position past it, so a key is
//!   never parked before the stream has reached its first parked event.
//! - A streaming session owns its relay, producer, position writer and stream. Whatever is in flight
//!   ends with the session.
//! - If events might have been lost, the worker halts until an operator's command clears the refusal.
//!
//! # Modules
//!
//! Each module uses only those above it, and no two files depend on each other; `tests/structure.rs`
//! checks both. That test ignores a file's imports from its own submodules, so it misses a cycle that
//! passes through one. Items are public only for the binary, the tests and the benchmarks.
//!
//! - [`core`]: the decisions of streaming, without I/O, clock or tasks. It builds without the `worker`
//!   feature. Decisions about stored rows are in `state`, `prune`, `republish` and `recovery`, partly as SQL.
//! - `version`: the version and the commit of this build.
//! - `error`: the error type. `output`: results, notes and progress. `signals`: Ctrl-C and SIGTERM.
//! - `config`: settings from the file, the environment and flags.
//! - `http`: the HTTP client. `traces`: exports trace spans over OTLP.
//! - `kafka`: the producer, consumers, metadata requests, the witness and the schema registry.
//! - `postgres`: SQL connections, the replication connection and system catalog queries.
//! - `state`: the worker's own tables, such as the position row, and whether a row is delivered.
//! - `outbox`: the rows that an outbox table still holds, and their records in the topics.
//! - `predecessor`: compares the worker's records with those of a poller or of Debezium.
//! - `verification`: compares those rows with their records.
//! - `prune`: deletes the rows that are delivered and have expired.
//! - `republish`: publishes rows from the tables instead of the WAL.
//! - `setup`: creates, changes and removes the publication, slot, position row and cutover trigger.
//! - `recovery`: replaces a lost slot, after publishing the missing events.
//! - `debezium`: translates a connector's configuration.
//! - `worker_status`: the status that a running worker serves, and how commands read it.
//! - `check`: the checks of `outbox-tailer check`.
//! - `worker_role`: grants the worker's role its privileges.
//! - `migration`: takes an outbox over from pollers or Debezium, hands it back, or moves it to another server.
//! - `worker`: runs streaming sessions, and serves metrics, health checks and the status page.
//! - `status`: gathers the facts about a stream, judges them, and renders the result as text and JSON.
//! - `cli`: the command line. `cli/program` calls each command, in `cli/commands` or in a module above.
//! - `internal`: the items outside `core` that the binary and `tests/` use.
#![warn(unreachable_pub)]
#![cfg_attr(
    not(test),
    warn(clippy::unwrap_used, clippy::print_stdout, clippy::print_stderr)
)]

pub mod core;

#[cfg(feature = "worker")]
mod check;
#[cfg(feature = "worker")]
mod cli;
#[cfg(feature = "worker")]
mod config;
#[cfg(feature = "worker")]
mod debezium;
#[cfg(feature = "worker")]
mod error;
#[cfg(feature = "worker")]
mod http;
#[cfg(feature = "worker")]
pub mod internal;
#[cfg(feature = "worker")]
mod kafka;
#[cfg(feature = "worker")]
mod migration;
#[cfg(feature = "worker")]
mod outbox;
#[cfg(feature = "worker")]
mod output;
#[cfg(feature = "worker")]
mod postgres;
#[cfg(feature = "worker")]
mod predecessor;
#[cfg(feature = "worker")]
mod prune;
#[cfg(feature = "worker")]
mod recovery;
#[cfg(feature = "worker")]
mod republish;
#[cfg(feature = "worker")]
mod setup;
#[cfg(feature = "worker")]
mod signals;
#[cfg(feature = "worker")]
mod state;
#[cfg(feature = "worker")]
mod status;
#[cfg(feature = "worker")]
mod traces;
#[cfg(feature = "worker")]
mod verification;
#[cfg(feature = "worker")]
mod version;
#[cfg(feature = "worker")]
mod worker;
#[cfg(feature = "worker")]
mod worker_role;
#[cfg(feature = "worker")]
mod worker_status;
