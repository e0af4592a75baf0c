//! The Kafka clients.
//!
//! - [`producer`]: the delivery path. `librdkafka` or the built-in [`sender`] sends its records.
//! - [`sender_choice`]: which of the two a new stream gets.
//! - [`witness`]: the copy of the position that is stored outside the database.
//! - [`admin`]: metadata and administration.
//! - [`reading`]: consumers and offsets.
//! - [`client`]: the configuration and callbacks that all clients share.
//! - [`workarounds`]: what exists only because of librdkafka.
//! - [`registry`]: the client of the schema registry, and the parser of its Avro schemas.

pub(crate) mod admin;
pub(crate) mod client;
pub(crate) mod commit_markers;
mod librdkafka;
pub(crate) mod producer;
pub(crate) mod reading;
pub(crate) mod registry;
pub(crate) mod sender;
pub(crate) mod sender_choice;
pub(crate) mod witness;
pub(crate) mod workarounds;

pub(crate) use admin::cluster::{Cluster, existing_topics, exists, preflight};
pub(crate) use admin::metadata::Leaders;
pub(crate) use admin::topic_creation::{
    collision, collisions, create_dead_letter_topic, create_topic, create_topics,
    validate_dead_letter_topic, validate_new_topics, validate_topic, wait_for_topic,
    wait_for_topics,
};
pub(crate) use admin::topics::{ClusterMetadata, TopicDescription, check_partition_counts};
pub(crate) use client::check_properties;
pub(crate) use producer::Producer;
pub(crate) use producer::delivery_errors::unacknowledged;
pub(crate) use producer::health::WatchedTopics;
pub(crate) use producer::probe::KafkaHealth;
pub(crate) use producer::setup::{max_message_bytes, try_builtin_sender, window};
pub(crate) use reading::reader::consumer;
