//! The Kafka clients: the producer, topic administration, topic readers and the witness record.
//!
//! The delivery path, in reading order:
//!
//! - `producer`: the idempotent producer.
//! - `batcher`, `pause`: keep at most one unacknowledged batch per partition.
//! - `pool`: spreads the partitions over several librdkafka producers.
//! - `polled_producer`: librdkafka's producer, and the callback that turns its answers into reports.
//! - `rejections`: classifies failed deliveries.
//! - [`witness`]: the copy of the position that is stored outside the database.
//! - [`transactions`]: Kafka transactions. `end_txn`: detects commits that were sent twice.
//!   [`previous_prefix`]: fences the producers that had another `transactional.id`.
//!
//! Around the producer:
//!
//! - `producer_setup`: its configuration and size limits. `delivery_errors`: the wording of its failures.
//! - `connections`: keeps every client's connections in use, and finds those that fail.
//! - `health`, [`statistics`]: probe its client. `broker_loss`: a client that has permanently
//!   lost its brokers. `fenced`: detects a broker that is cut off from the controller.
//!   `bootstrap`: keeps new clients away from it.
//! - [`offsets`]: detects topics that have lost acknowledged records.
//!
//! Everything else:
//!
//! - [`client`]: the configuration and callbacks that all clients share. [`certificate`]: detects a
//!   renewed client certificate. `keystore`: recognizes one in Java's format.
//! - [`broker_errors`]: reduces librdkafka's connection errors to one cause and a hint.
//! - [`cluster`]: the handle for metadata and administration. [`metadata`]: its blocking requests.
//!   `overview`: many topics in one request. `admin_token`: the OAuth token of its admin client.
//! - [`topics`]: what the brokers report about topics. `topic_creation`: creates them.
//! - [`reader`]: reads topics from given offsets, and the offsets of consumer groups. [`watchdog`]:
//!   abandons a consumer that has deadlocked.
//! - [`registry`]: the client of the schema registry, and the parser of its Avro schemas.
//! - [`tools`]: builds the commands for Kafka's own tools that hints suggest.

mod admin_token;
mod batcher;
mod bootstrap;
pub(crate) mod broker_errors;
mod broker_loss;
pub(crate) mod certificate;
pub(crate) mod client;
pub(crate) mod cluster;
mod connections;
mod delivery_errors;
mod end_txn;
mod fenced;
mod health;
mod keystore;
pub(crate) mod metadata;
pub(crate) mod offsets;
mod overview;
mod pause;
pub(crate) mod polled_producer;
mod pool;
pub(crate) mod previous_prefix;
mod producer;
mod producer_setup;
pub(crate) mod reader;
pub(crate) mod registry;
mod rejections;
pub(crate) mod statistics;
pub(crate) mod tools;
mod topic_creation;
pub(crate) mod topics;
pub(crate) mod transactions;
pub(crate) mod watchdog;
pub(crate) mod witness;

pub(crate) use client::check_properties;
pub(crate) use cluster::{Cluster, existing_topics, exists, preflight};
pub(crate) use delivery_errors::unacknowledged;
pub(crate) use health::{KafkaHealth, WatchedTopics};
pub(crate) use pool::Leaders;
pub(crate) use producer::Producer;
pub(crate) use producer_setup::{max_message_bytes, window};
pub(crate) use reader::consumer;
pub(crate) use topic_creation::{
    collision, collisions, create_dead_letter_topic, create_topic, create_topics,
    validate_dead_letter_topic, validate_new_topics, validate_topic, wait_for_topic,
    wait_for_topics,
};
pub(crate) use topics::{ClusterMetadata, TopicDescription, check_partition_counts};
