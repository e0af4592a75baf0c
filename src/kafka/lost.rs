//! librdkafka can lose all brokers for good.
//!
//! A broker that stood still for longer than `broker.session.timeout.ms` is fenced by its controller, and then its
//! metadata names no broker at all. librdkafka closes its connections to whom metadata does not name, and a second answer
//! of that kind calls off the way back to `bootstrap.servers` that it was to take then
//! (`rd_kafka_rebootstrap_tmr_stop`; <https://github.com/confluentinc/librdkafka/issues/5301>, from 2.10 to at least 2.16).
//! No setting avoids it, and from then on that client does nothing: only a new one helps.

use std::sync::atomic::{AtomicBool, Ordering};

use rdkafka::Statistics;
use rdkafka::config::ClientConfig;

use crate::error::{Error, Result};

const INTERVAL: &str = "statistics.interval.ms";
/// So soon it shows.
const INTERVAL_MS: u32 = 5000;

/// Whether a client has no broker left, which only its statistics tell.
#[derive(Debug, Default)]
pub struct Lost {
    has_no_brokers: AtomicBool,
    is_disconnected: AtomicBool,
    is_given_up: AtomicBool,
}

impl Lost {
    /// Has the client tell; an operator may want that more often, not less.
    pub fn show(config: &mut ClientConfig) {
        let given = config.get(INTERVAL).and_then(|given| given.parse().ok());
        if !given.is_some_and(|given: u32| (1..=INTERVAL_MS).contains(&given)) {
            config.set(INTERVAL, INTERVAL_MS.to_string());
        }
    }

    pub fn hear(&self, statistics: &Statistics) {
        // A transactional producer always lists its coordinator, as a "logical" broker that only borrows the address of a real
        // one (librdkafka, `rd_kafka_txns_init` and `rd_kafka_broker_add_logical`).
        let brokers = || statistics.brokers.values().filter(|broker| broker.source != "logical");
        self.has_no_brokers.store(brokers().next().is_none(), Ordering::Relaxed);
        self.is_disconnected.store(brokers().all(|broker| broker.state != "UP"), Ordering::Relaxed);
    }

    /// Returns whether the last statistics showed no connection to any broker.
    pub fn is_disconnected(&self) -> bool {
        self.is_disconnected.load(Ordering::Relaxed)
    }

    /// Marks the client as lost, whatever its statistics show from now on.
    pub fn give_up(&self) {
        self.is_given_up.store(true, Ordering::Relaxed);
    }

    /// # Errors
    /// A wait, after which a new client is to be made.
    pub fn check(&self) -> Result<()> {
        if self.has_no_brokers.load(Ordering::Relaxed) || self.is_given_up.load(Ordering::Relaxed) {
            return Err(Error::wait(
                "the Kafka client has permanently lost all its brokers, which can happen after the controller fences a cluster's only broker; the next attempt uses a new client",
            ));
        }
        Ok(())
    }
}
