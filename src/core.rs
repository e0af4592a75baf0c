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

pub use delivery::relay::{Ignored, Relay, RelayError, UnpublishableEvent, Wait};
pub use delivery::{
    acknowledged, batches, driver, flush, progress, published, quarantine, relay, resend, sender,
    session_state, window,
};
pub use formats::{avro, canonical_json, convert, schemas, subject};
pub use mapping::outbox_config::Outbox;
pub use mapping::plan::{Source, Sources};
pub use mapping::{
    dead_letter, hazards, key_template, member, outbox_config, outbox_event, record,
    record_settings, routing, row, topics, value_map,
};
pub use start::{fork, recovery, start_check, startup};
pub use text::diagnostic::Diagnostic;
pub use text::explanation::Explanation;
pub use text::step::Step;
pub use text::{diagnostic, explanation, plural, quote, step};
pub use wal::event_position::{EventPosition, Lsn};
pub use wal::{event_position, fallback, full_xid, ignored, logical, pgoutput, streaming, updates};
