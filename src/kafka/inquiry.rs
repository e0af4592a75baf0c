//! Sends repeated metadata requests over the same connections, because connecting takes longer than
//! a request.

use std::sync::Arc;

use rdkafka::admin::AdminClient;
use rdkafka::client::DefaultClientContext;

use super::client::{admin, with_properties};
use super::served::{Queue, Served};
use super::topics::{ASK_TIMEOUT, Missing, Preflight, ask_brokers};
use crate::config::KafkaConfig;
use crate::error::{Error, Result};

pub(crate) struct Inquiry {
    kafka: KafkaConfig,
    /// Always `Some`, except during `drop`.
    clients: Option<(Arc<Served>, AdminClient<DefaultClientContext>)>,
}

impl Inquiry {
    pub(crate) fn new(kafka: &KafkaConfig) -> Result<Self> {
        let served = Served::start(&with_properties(kafka)?, kafka, &Queue::of(kafka))?;
        Ok(Inquiry { clients: Some((served, admin(kafka)?)), kafka: kafka.clone() })
    }

    /// Works like [`super::preflight`], but reuses this client's connections.
    pub(crate) async fn preflight(&self, topics: Vec<String>) -> Result<Preflight> {
        let (served, admin) = self.clients.as_ref().ok_or_else(|| Error::bug("the Kafka metadata clients were used after being closed"))?;
        let asked = ask_brokers(
            Arc::clone(served),
            Some(admin),
            &self.kafka,
            topics,
            ASK_TIMEOUT,
            Missing::IsToldAtOnce,
        );
        asked.await.map(|(_, facts, _)| facts)
    }
}

impl Drop for Inquiry {
    fn drop(&mut self) {
        let clients = self.clients.take();
        std::thread::spawn(move || drop(clients)); // destroying a client blocks
    }
}
