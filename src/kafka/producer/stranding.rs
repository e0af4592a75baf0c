//! Detects a librdkafka client that reaches no broker, although a new one would.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rdkafka::ClientConfig;

use super::polled::PolledProducer;
use crate::kafka::admin::metadata;
use crate::kafka::client::{RECOVERY_STRATEGY, REQUEST_TIMEOUT};

const STRANDED_INTERVAL: Duration = Duration::from_secs(2);

/// Watches the client for as long as it lives, and marks it as [lost](crate::kafka::workarounds::broker_loss) once only
/// other clients reach Kafka, although its statistics still list a broker. That happens if the
/// brokers move and the client may not bootstrap again.
///
/// A transactional client also keeps a reference to the broker that was its transaction coordinator
/// (librdkafka, `rd_kafka_txn_coord_set`), and a decommissioned broker stays listed until its last
/// reference is gone (`rd_kafka_broker_terminating`). That looks like an outage, except that a new
/// client gets an answer.
pub(in crate::kafka) fn watch_for_stranding(client: &Arc<PolledProducer>, config: &ClientConfig) {
    if config.get("transactional.id").is_none() && config.get(RECOVERY_STRATEGY) != Some("none") {
        return;
    }
    let client = Arc::downgrade(client);
    let watch = move || {
        loop {
            std::thread::sleep(STRANDED_INTERVAL);
            match client.upgrade() {
                None => return,
                Some(client) if is_stranded(&client) => {
                    return client.is_lost.store(true, Ordering::Relaxed);
                }
                Some(_) => {}
            }
        }
    };
    if let Err(e) = std::thread::Builder::new()
        .name("kafka stranded".to_owned())
        .spawn(watch)
    {
        tracing::warn!(error = %e, "could not start the thread that detects a Kafka client without brokers");
    }
}

fn is_stranded(client: &PolledProducer) -> bool {
    let is_answered =
        |client: &PolledProducer| metadata::fetch(client, None, REQUEST_TIMEOUT).is_ok();
    let is_cut_off = || client.statistics().is_disconnected && !is_answered(client);
    // The second attempt gives the client time to reconnect after an outage that has just ended.
    is_cut_off()
        && metadata::connect(&client.kafka).is_ok_and(|new| is_answered(&new))
        && is_cut_off()
}
