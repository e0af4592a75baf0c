//! The pure core: what is decided, and nothing that does it. No I/O, no clock, no tasks; it builds without the `worker`
//! feature. The simulator (`tests/sim`) runs all of it.
//!
//! - [`opening`]: the way to a stream. [`start_check`]: may it start here?
//! - [`relay`] turns the WAL ([`pgoutput`]) into events (`row`). `driver` publishes events from any source: `routing` decides
//!   what becomes of each ([`outbox`], [`router`]), and `window` tracks the records in flight ([`progress`]).
//! - `fork`: whether a record in a topic proves that a stored row was published.
//! - [`aside`]: events that are set aside, so that the others go on. [`letter`]: what is published of one instead.
//! - [`mod@line`]: what a session does next. [`flush`]: how far the slot may be told.

pub mod aside;
#[doc(hidden)]
pub mod batches;
mod compose;
pub mod convert;
#[doc(hidden)]
pub mod diagnostic;
#[doc(hidden)]
pub mod driver;
pub mod event;
pub mod flush;
#[doc(hidden)]
pub mod fork;
pub mod letter;
pub mod line;
pub mod opening;
pub mod outbox;
pub mod pgoutput;
pub mod place;
mod plan;
#[doc(hidden)]
pub mod plural;
pub mod progress;
pub mod published;
#[doc(hidden)]
pub mod quote;
pub mod relay;
pub mod router;
#[doc(hidden)]
pub mod routing;
#[doc(hidden)]
pub mod row;
pub mod start_check;
pub mod topics;
pub mod why;
#[doc(hidden)]
pub mod window;

#[doc(hidden)]
pub use diagnostic::Diagnostic;
pub use event::Outbox;
pub use place::{Lsn, Place};
pub use plan::{Source, Sources};
pub use relay::{Checks, Ignored, Input, Output, Poison, Relay, RelayError, Table, Wait};
pub use why::Why;
