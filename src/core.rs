//! The logic of streaming, without I/O, clocks or tasks. It builds without the `worker` feature, and
//! the simulator (`tests/sim`) runs it against faults of the servers.
//!
//! | folder | decides | start with |
//! |---|---|---|
//! | `delivery` | what is sent next, and which LSN may be confirmed | [`progress`], [`flush`], [`relay`], [`session_state`] |
//! | `start` | whether a stream may start | [`startup`], [`start_check`] |
//! | `wal` | what the slot's messages mean | [`pgoutput`] |
//! | `mapping` | which record a row becomes | [`Outbox`], [`record::Record`] |
//! | `formats` | the bytes of keys, values and headers | [`convert`] |
//! | `text` | what an operator reads | [`Step`] |
//!
//! The folders are private. Their public modules are exported here, under the names of their files.

mod delivery;
mod formats;
mod mapping;
mod start;
mod text;
mod wal;

#[doc(hidden)]
pub use delivery::{acknowledged, batches, driver, resend, sender, window};
pub use delivery::{flush, progress, published, quarantine, relay, session_state};
pub use formats::convert;
#[doc(hidden)]
pub use formats::{avro, canonical_json, schemas, subject};
pub use mapping::{dead_letter, outbox_config, outbox_event, record, topics};
#[doc(hidden)]
pub use mapping::{hazards, key_template, member, routing, row, value_map};
#[doc(hidden)]
pub use start::{fork, recovery};
pub use start::{start_check, startup};
#[doc(hidden)]
pub use text::{diagnostic, plural, quote};
pub use text::{explanation, step};
pub use wal::{event_position, pgoutput};
#[doc(hidden)]
pub use wal::{fallback, full_xid, logical, streaming};

pub use delivery::relay::{
    Checks, Ignored, Input, Output, Relay, RelayError, Table, UnpublishableEvent, Wait,
};
pub use mapping::outbox_config::Outbox;
pub use mapping::plan::{Source, Sources};
#[doc(hidden)]
pub use text::diagnostic::Diagnostic;
pub use text::explanation::Explanation;
pub use text::step::Step;
pub use wal::event_position::{EventPosition, Lsn};

// The released names of three modules. This crate uses those of the files.
pub use mapping::{outbox_config as event, outbox_event as outbox, record as router};

#[allow(deprecated)]
pub use crate::compat::names::{Place, Poison, Why, aside, letter, line, opening, place, why};
