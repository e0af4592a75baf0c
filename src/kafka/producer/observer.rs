//! The librdkafka client through which a producer watches topics, offsets and brokers.
//!
//! Beside the built-in sender it carries no record, so it can be replaced while the stream continues.

use std::sync::Arc;

use parking_lot::Mutex;
use rdkafka::ClientConfig;

use super::connections::Connections;
use super::polled::PolledProducer;
use super::statistics;
use super::stranding::watch_for_stranding;
use crate::config::KafkaConfig;
use crate::error::Result;
use crate::kafka::client::with_properties;
use crate::kafka::reading::offsets::HIGH_WATERMARK;
use crate::kafka::workarounds::broker_loss::STATISTICS_INTERVAL_MS;

pub(in crate::kafka) struct Observer {
    client: Mutex<Arc<PolledProducer>>,
    /// The watched clients, of which this one is the first.
    pub connections: Arc<Mutex<Connections>>,
}

impl Observer {
    pub(super) fn new(client: Arc<PolledProducer>, config: &ClientConfig) -> Arc<Self> {
        enable_diagnostics(&client, config);
        Arc::new(Observer {
            client: client.into(),
            connections: Arc::default(),
        })
    }

    pub(in crate::kafka) fn client(&self) -> Arc<PolledProducer> {
        self.client.lock().clone()
    }

    /// Replaces a lost client, which must not be one that sends records. Blocks.
    pub(super) fn replace_if_lost(&self) -> Result<()> {
        let lost = self.client();
        if !lost.must_be_replaced() {
            return Ok(());
        }
        let config = observer_config(&lost.kafka)?;
        let client = PolledProducer::start(&config, &lost.kafka)?;
        enable_diagnostics(&client, &config);
        if let Some(first) = self.connections.lock().producers.first_mut() {
            first.client = Arc::<PolledProducer>::downgrade(&client);
        }
        *self.client.lock() = client;
        tracing::info!("replaced the Kafka client that watches the topics; the stream continues");
        Ok(())
    }
}

fn enable_diagnostics(client: &Arc<PolledProducer>, config: &ClientConfig) {
    client.context().broker_errors.enable_warnings();
    watch_for_stranding(client, config);
}

/// Returns the configuration of the client that watches topics and offsets beside the built-in sender.
pub(super) fn observer_config(kafka: &KafkaConfig) -> Result<ClientConfig> {
    let mut config = with_properties(kafka)?;
    config.set(HIGH_WATERMARK.0, HIGH_WATERMARK.1);
    statistics::enable(&mut config, STATISTICS_INTERVAL_MS);
    Ok(config)
}
