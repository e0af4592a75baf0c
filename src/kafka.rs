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
pub mod client;
pub mod collision;
mod end_txn;
pub mod figures;
pub mod heard;
pub mod inquiry;
pub mod lost;
pub mod make;
pub mod offsets;
mod pause;
pub mod producer;
pub mod reader;
pub mod refused;
pub mod served;
mod stranded;
pub mod tools;
pub mod topic_settings;
pub mod topics;
pub mod transactions;
pub mod witness;

pub use client::{admin, check_properties, client_config, property_error};
pub use inquiry::Inquiry;
pub use make::{
    become_known, collision, make_dead_letters, make_topic, try_dead_letters, try_new_topics, try_topic,
};
pub use producer::{Answer, Producer, Watched, max_message_bytes, window};
pub use reader::{Reader, consumer};
pub use topics::{Preflight, TopicFacts, check_placement, exists, found, preflight, preflight_within};
