//! Maps a row to a Kafka record.
//!
//! - `routing` decides whether a `row` is published, parked, dead-lettered or skipped.
//! - `plan` binds an `outbox_config` to a table's columns, extracts each `outbox_event`, and drafts
//!   its `record`. `compose` builds the parts that are not PostgreSQL's text, and `member` reads
//!   values inside JSON columns. `key_template` joins columns into a key.
//! - `record_settings` says which settings determine which part of a record.
//! - `topics`, `template` and `regex_router` choose the topic. A `value_map` chooses it, or a
//!   header's value, by the value of a column.
//! - `limits`, `unpublishable`, `dead_letter` and `hazards` concern the events that go wrong.

pub(super) mod compose;
pub mod dead_letter;
pub mod hazards;
pub mod key_template;
pub(super) mod limits;
pub mod member;
pub mod outbox_config;
pub mod outbox_event;
pub(super) mod plan;
pub mod record;
pub mod record_settings;
pub(super) mod regex_router;
pub mod routing;
pub mod row;
pub(super) mod template;
pub mod topics;
pub(super) mod unpublishable;
pub mod value_map;
