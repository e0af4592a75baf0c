//! Enables librdkafka's statistics, and summarizes them for the metrics and the client's diagnosis.

use std::collections::BTreeMap;
use std::time::Duration;

use rdkafka::{ClientConfig, Statistics};

/// Enables the statistics. A configured interval is kept if it is shorter than `interval_ms`.
pub(super) fn enable(config: &mut ClientConfig, interval_ms: u32) {
    let name = "statistics.interval.ms";
    let given = config.get(name).and_then(|given| given.parse().ok());
    if !(1..=interval_ms).contains(&given.unwrap_or(0)) {
        config.set(name, interval_ms.to_string());
    }
}

/// An open connection to a broker.
#[derive(Clone, Copy)]
pub(super) struct Connection {
    /// Whether no request awaits its response.
    pub is_idle: bool,
    /// Whether the broker has sent something lately. The connection to a frozen broker stays open.
    pub is_answering: bool,
}

impl Connection {
    /// Twice the interval at which [`super::connections`] uses an idle connection.
    const SILENT_AFTER_MICROS: i64 = 20_000_000;

    /// Returns a client's open connections, by the broker's id.
    pub(super) fn all(statistics: &Statistics) -> BTreeMap<i32, Self> {
        let brokers = statistics.brokers.values();
        let open = brokers.filter(|broker| broker.nodeid >= 0 && broker.state == "UP");
        BTreeMap::from_iter(open.map(|broker| {
            let connection = Connection {
                is_idle: broker.waitresp_cnt == 0,
                is_answering: (0..Self::SILENT_AFTER_MICROS).contains(&broker.rxidle),
            };
            (broker.nodeid, connection)
        }))
    }
}

/// A summary of librdkafka's statistics (see its STATISTICS.md).
#[derive(Debug, Default, Clone, Copy)]
pub(crate) struct ProducerStatistics {
    pub queue_messages: u64,
    pub request_errors: u64,
    pub retries: u64,
    /// The average request round-trip time of the slowest broker.
    pub round_trip_micros: i64,
    /// Whether an idempotent producer has obtained a producer id.
    pub has_producer_id: bool,
    /// Whether the client has [lost](super::broker_loss) all its brokers.
    pub(super) has_no_brokers: bool,
    /// Whether the client is connected to no broker.
    pub(super) is_disconnected: bool,
    pub(super) end_txn_requests: i64,
    /// The age of the client when the statistics were taken.
    pub(super) age: Duration,
}

impl ProducerStatistics {
    /// Adds the figures that the metrics show for another producer.
    pub(super) fn plus(self, other: Self) -> Self {
        ProducerStatistics {
            queue_messages: self.queue_messages + other.queue_messages,
            request_errors: self.request_errors + other.request_errors,
            retries: self.retries + other.retries,
            round_trip_micros: self.round_trip_micros.max(other.round_trip_micros),
            ..self
        }
    }

    /// Updates these totals from two successive readings. The counters never fall, although
    /// librdkafka's do when it forgets a broker, and begin at 0 in each session.
    pub(crate) fn advance(&mut self, before: Self, now: Self) {
        *self = ProducerStatistics {
            request_errors: self.request_errors
                + now.request_errors.saturating_sub(before.request_errors),
            retries: self.retries + now.retries.saturating_sub(before.retries),
            ..now
        };
    }

    pub(super) fn of(statistics: &Statistics) -> Self {
        let all = || statistics.brokers.values();
        let brokers = || all().filter(|broker| broker.nodeid >= 0);
        // A transactional producer always lists its coordinator, as a "logical" broker that only borrows the address of a real
        // one (librdkafka, `rd_kafka_txns_init` and `rd_kafka_broker_add_logical`).
        let physical = || all().filter(|broker| broker.source != "logical");
        let eos = statistics.eos.as_ref();
        ProducerStatistics {
            queue_messages: statistics.msg_cnt,
            request_errors: brokers().map(|b| b.txerrs + b.req_timeouts).sum(),
            retries: brokers().map(|b| b.txretries).sum(),
            round_trip_micros: brokers()
                .filter_map(|b| Some(b.rtt.as_ref()?.avg))
                .max()
                .unwrap_or(0),
            has_producer_id: eos.is_some_and(|eos| eos.idemp_state == "Assigned"),
            has_no_brokers: physical().next().is_none(),
            is_disconnected: physical().all(|broker| broker.state != "UP"),
            end_txn_requests: all().filter_map(|b| b.req.get("EndTxn")).sum(),
            age: Duration::from_micros(statistics.age.try_into().unwrap_or(0)),
        }
    }
}
