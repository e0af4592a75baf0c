//! The permanent loss of all brokers by a librdkafka client, which only its statistics show.
//!
//! The controller fences a broker that stalls for longer than `broker.session.timeout.ms`, and that
//! broker's metadata then lists no brokers at all. librdkafka closes its connections to unlisted
//! brokers, and a second such response cancels its fallback to `bootstrap.servers`
//! (`rd_kafka_rebootstrap_tmr_stop`; <https://github.com/confluentinc/librdkafka/issues/5301>, from
//! 2.10 to at least 2.16). No setting avoids this, so the client has to be replaced.

use crate::error::Error;

/// The longest statistics interval, which bounds how long the loss of all brokers goes undetected.
pub(in crate::kafka) const STATISTICS_INTERVAL_MS: u32 = 5000;

/// Returns the transient error of a client that is lost. The caller must then create a new client.
pub(in crate::kafka) fn client_lost() -> Error {
    Error::transient(
        "the Kafka client has permanently lost all its brokers, or follows one that the controller has fenced; the next attempt uses a new client",
    )
}
