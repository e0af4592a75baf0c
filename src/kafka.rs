//! The Kafka clients: the producer, topic administration, topic readers and the witness record.
//!
//! - [`client`]: the configuration and callbacks that all clients share.
//! - [`broker_errors`]: reduces librdkafka's connection errors to one cause and a hint.
//! - [`broker_loss`], `stranded`: detect a client that has permanently lost its brokers.
//! - `fenced`: detects metadata from a broker that is cut off from the controller.
//! - [`producer`]: the idempotent producer. [`rejections`]: classifies failed deliveries.
//! - `batcher`, `pause`: keep at most one unacknowledged batch per partition.
//! - [`transactions`]: Kafka transactions. `end_txn`: detects commits that were sent twice.
//! - [`previous_prefix`]: fences the producers that had another `transactional.id`.
//! - [`topics`], [`metadata_client`], [`topic_settings`], [`retention`]: read cluster and topic
//!   metadata. [`describe_configs`]: the request for topic settings, which a broker need not support.
//! - [`topic_creation`]: creates topics. [`mod@collision`]: names that Kafka will not create.
//! - [`offsets`]: detects topics that have lost acknowledged records.
//! - [`polled_producer`]: librdkafka's producer and the thread that polls it.
//! - [`reader`]: reads topics from given offsets. [`groups`]: reads the offsets of consumer groups.
//! - [`registry`]: the client of the schema registry, and the parser of its Avro schemas.
//! - [`tools`]: builds the commands for Kafka's own tools that hints suggest.
//! - [`witness`]: the copy of the position that is stored outside the database.

mod batcher;
pub(crate) mod broker_errors;
pub(crate) mod broker_loss;
pub(crate) mod client;
pub(crate) mod collision;
pub(crate) mod describe_configs;
mod end_txn;
mod fenced;
pub(crate) mod groups;
pub(crate) mod metadata_client;
pub(crate) mod offsets;
mod pause;
pub(crate) mod polled_producer;
pub(crate) mod previous_prefix;
pub(crate) mod producer;
pub(crate) mod reader;
pub(crate) mod registry;
pub(crate) mod rejections;
pub(crate) mod retention;
pub(crate) mod statistics;
mod stranded;
pub(crate) mod tools;
pub(crate) mod topic_creation;
pub(crate) mod topic_settings;
pub(crate) mod topics;
pub(crate) mod transactions;
pub(crate) mod witness;

pub(crate) use client::{admin, check_properties, property_error};
pub(crate) use metadata_client::MetadataClient;
pub(crate) use producer::{KafkaHealth, Producer, WatchedTopics, max_message_bytes, window};
pub(crate) use reader::{PartitionReader, consumer, current_consumer};
pub(crate) use topic_creation::{
    collision, collisions, create_dead_letter_topic, create_topic, create_topics,
    validate_dead_letter_topic, validate_new_topics, validate_topic, wait_for_topic,
};
pub(crate) use topics::{
    ClusterMetadata, TopicDescription, check_partition_counts, existing_topics, exists, preflight,
    preflight_within,
};
