//! Detects that a librdkafka client has permanently lost all its brokers.
//!
//! The controller fences a broker that stalls for longer than `broker.session.timeout.ms`, and that
//! broker's metadata then lists no brokers at all. librdkafka closes its connections to unlisted
//! brokers, and a second such response cancels its fallback to `bootstrap.servers`
//! (`rd_kafka_rebootstrap_tmr_stop`; <https://github.com/confluentinc/librdkafka/issues/5301>, from
//! 2.10 to at least 2.16). No setting avoids this, so the client has to be replaced.

use std::sync::atomic::{AtomicBool, Ordering};

use rdkafka::Statistics;

use crate::error::{Error, Result};

/// The longest statistics interval, which bounds how long the loss of all brokers goes undetected.
pub(super) const STATISTICS_INTERVAL_MS: u32 = 5000;

/// Tracks whether a Kafka client has any broker left. Only librdkafka's statistics show this.
#[derive(Debug, Default)]
pub(crate) struct BrokerLoss {
    has_no_brokers: AtomicBool,
    is_disconnected: AtomicBool,
    is_marked_lost: AtomicBool,
}

impl BrokerLoss {
    pub(super) fn update(&self, statistics: &Statistics) {
        // A transactional producer always lists its coordinator, as a "logical" broker that only borrows the address of a real
        // one (librdkafka, `rd_kafka_txns_init` and `rd_kafka_broker_add_logical`).
        let brokers = || {
            statistics
                .brokers
                .values()
                .filter(|broker| broker.source != "logical")
        };
        self.has_no_brokers
            .store(brokers().next().is_none(), Ordering::Relaxed);
        self.is_disconnected.store(
            brokers().all(|broker| broker.state != "UP"),
            Ordering::Relaxed,
        );
    }

    /// Returns whether the last statistics showed no connection to any broker.
    pub(super) fn is_disconnected(&self) -> bool {
        self.is_disconnected.load(Ordering::Relaxed)
    }

    /// Marks the client as lost, whatever its statistics show from now on.
    pub(super) fn mark_lost(&self) {
        self.is_marked_lost.store(true, Ordering::Relaxed);
    }

    /// Returns a transient error if the client has lost all brokers. The caller must then create a
    /// new client.
    pub(super) fn check(&self) -> Result<()> {
        if self.has_no_brokers.load(Ordering::Relaxed)
            || self.is_marked_lost.load(Ordering::Relaxed)
        {
            return Err(Error::transient(
                "the Kafka client has permanently lost all its brokers, or follows one that the controller has fenced; the next attempt uses a new client",
            ));
        }
        Ok(())
    }
}
