//! A client for a schema registry that has Confluent's REST API. It only reads, and it neither
//! caches schemas nor retries.
//!
//! - `client` fetches schemas with their references. `http` sends one request to one instance.

pub(crate) mod avro;
mod client;
mod error;
mod http;
mod rules;

pub use client::RegistryClient;
pub use error::{RegistryError, RegistryErrorKind};
