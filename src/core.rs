//! The decision logic of the worker, without I/O, clocks or tasks. It builds without the `worker`
//! feature, and the simulator (`tests/sim`) runs all of it.
//!
//! - [`startup`] orders the steps before streaming, and [`start_check`] decides whether it is safe
//!   to start.
//! - [`relay`] turns the WAL ([`pgoutput`]) into events (`row`). `driver` publishes events from any
//!   source: `routing` decides how each is handled, `plan` drafts its record ([`outbox`], [`router`]),
//!   and `window` tracks the records in flight ([`progress`]).
//! - `compose` and [`convert`] produce the formats other than PostgreSQL's text, and `member` reads
//!   values inside JSON columns. They and `avro` share the scanner in `json`.
//! - `logical` turns a logical decoding message into a row.
//! - `serializer` encodes keys and values as Avro, with the cached `schemas` that their `subject`
//!   names.
//! - `streaming` holds the rows of streamed transactions until they commit, and `fallback` decides
//!   how long to do without streaming.
//! - `avro` encodes JSON against an Avro schema.
//! - `fork` decides whether a record in a topic proves that a stored row was published.
//! - `recovery` decides whether a worker may replace a lost slot without an operator.
//! - [`quarantine`] tracks parked and dead-lettered events, and [`dead_letter`] builds their
//!   records.
//! - [`session_state`] decides what a streaming session does next, and [`flush`] which LSN may be
//!   confirmed to the replication slot.

#[doc(hidden)]
pub mod avro;
#[doc(hidden)]
pub mod batches;
mod bytes;
mod calendar;
#[doc(hidden)]
pub mod canonical_json;
mod compose;
pub mod convert;
pub mod dead_letter;
#[doc(hidden)]
pub mod diagnostic;
#[doc(hidden)]
pub mod driver;
pub mod event;
pub mod event_position;
pub mod explanation;
#[doc(hidden)]
pub mod fallback;
pub mod flush;
#[doc(hidden)]
pub mod fork;
#[doc(hidden)]
pub mod hazards;
mod json;
mod limits;
#[doc(hidden)]
pub mod logical;
#[doc(hidden)]
pub mod member;
pub mod outbox;
pub mod pgoutput;
mod plan;
#[doc(hidden)]
pub mod plural;
pub mod progress;
pub mod published;
pub mod quarantine;
#[doc(hidden)]
pub mod quote;
#[doc(hidden)]
pub mod recovery;
mod regex_router;
pub mod relay;
pub mod router;
#[doc(hidden)]
pub mod routing;
#[doc(hidden)]
pub mod row;
#[doc(hidden)]
pub mod schemas;
mod serializer;
pub mod session_state;
pub mod start_check;
pub mod startup;
pub mod step;
#[doc(hidden)]
pub mod streaming;
#[doc(hidden)]
pub mod subject;
mod template;
pub mod topics;
mod unpublishable;
#[doc(hidden)]
pub mod window;

#[doc(hidden)]
pub use diagnostic::Diagnostic;
pub use event::Outbox;
pub use event_position::{EventPosition, Lsn};
pub use explanation::Explanation;
pub use plan::{Source, Sources};
pub use relay::{
    Checks, Ignored, Input, Output, Relay, RelayError, Table, UnpublishableEvent, Wait,
};
pub use step::Step;

#[allow(deprecated)]
pub use crate::compat::names::{Place, Poison, Why, aside, letter, line, opening, place, why};
