//! Everything that talks to Kafka goes through here.
//!
//! - [`client`]: what all clients begin with.
//! - [`heard`]: what librdkafka says, as one cause with its remedy.
//! - [`lost`]: clients that have no broker left, and never will.
//! - [`producer`]: the idempotent producer and its delivery reports. [`refused`]: what a broker does not take, by
//!   whose fault it is.
//! - `batcher`, `pause`: one unresolved batch per partition. `end_txn`: commits that were sent twice.
//! - [`topics`]: what is asked of the brokers before a start; [`inquiry`]: one question after another. [`topic_settings`]: what
//!   a topic's settings forbid.
//! - [`offsets`]: topics that have lost acknowledged records. [`mod@collision`]: names that Kafka will not create.
//! - [`served`]: the client below them, and the thread that takes its events.
//! - [`reader`]: reading topics from given offsets.
//! - [`tools`]: Kafka's own programs, for those who put something right.
//! - [`transactions`]: records that become visible together.
//! - [`witness`]: the record that tells a later start how far the slot was told.

mod batcher;
pub(crate) mod client;
pub(crate) mod collision;
mod end_txn;
pub(crate) mod figures;
pub(crate) mod heard;
pub(crate) mod inquiry;
pub(crate) mod lost;
pub(crate) mod make;
pub(crate) mod offsets;
mod pause;
pub(crate) mod producer;
pub(crate) mod reader;
pub(crate) mod refused;
pub(crate) mod served;
mod stranded;
pub(crate) mod tools;
pub(crate) mod topic_settings;
pub(crate) mod topics;
pub(crate) mod transactions;
pub(crate) mod witness;

pub(crate) use client::{admin, check_properties, property_error};
pub(crate) use inquiry::Inquiry;
pub(crate) use make::{
    become_known, collision, make_dead_letters, make_topic, try_dead_letters, try_new_topics, try_topic,
};
pub(crate) use producer::{Answer, Producer, Watched, max_message_bytes, window};
pub(crate) use reader::{Reader, consumer};
pub(crate) use topics::{Preflight, TopicFacts, check_placement, exists, found, preflight, preflight_within};
