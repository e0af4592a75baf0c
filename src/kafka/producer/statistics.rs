//! Enables librdkafka's statistics, and summarizes them for the metrics and the client's diagnosis.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rdkafka::statistics::Broker;
use rdkafka::{ClientConfig, Statistics};

use crate::kafka::workarounds::broker_loss::STATISTICS_INTERVAL_MS;

/// Enables the statistics. A configured interval is kept if it is shorter than `interval_ms`.
pub(in crate::kafka) fn enable(config: &mut ClientConfig, interval_ms: u32) {
    let name = "statistics.interval.ms";
    let given = config.get(name).and_then(|given| given.parse().ok());
    if !(1..=interval_ms).contains(&given.unwrap_or(0)) {
        config.set(name, interval_ms.to_string());
    }
}

/// An open connection to a broker.
#[derive(Clone)]
pub(in crate::kafka) struct Connection {
    pub address: String,
    /// Whether no request awaits its response.
    pub is_idle: bool,
    /// Whether the broker has sent something lately. The connection to a frozen broker stays open.
    pub is_answering: bool,
    /// Until when a quota might keep the broker from reading requests.
    throttled_until: Option<Instant>,
}

impl Connection {
    /// Twice the interval at which [`super::connections`] uses an idle connection.
    const SILENT_AFTER_MICROS: i64 = 20_000_000;
    /// A probe has 3 s, so it outlasts a shorter pause.
    const LONG_PAUSE_MS: i64 = 2000;

    /// Returns a client's open connections, by the broker's id. `earlier` is the previous result,
    /// because the statistics report each pause only once.
    pub(in crate::kafka) fn all(
        statistics: &Statistics,
        earlier: &BTreeMap<i32, Self>,
    ) -> BTreeMap<i32, Self> {
        let brokers = statistics.brokers.values();
        let open = brokers.filter(|broker| broker.nodeid >= 0 && broker.state == "UP");
        BTreeMap::from_iter(open.map(|broker| {
            let known_end = earlier
                .get(&broker.nodeid)
                .and_then(|it| it.throttled_until);
            let connection = Connection {
                address: broker.nodename.clone(),
                is_idle: broker.waitresp_cnt == 0,
                is_answering: (0..Self::SILENT_AFTER_MICROS).contains(&broker.rxidle),
                throttled_until: Self::end_of_pause(broker).max(known_end),
            };
            (broker.nodeid, connection)
        }))
    }

    /// Returns when a long pause that the broker has just announced is over, and the statistics
    /// would have reported the next one.
    fn end_of_pause(broker: &Broker) -> Option<Instant> {
        let pause_ms = broker.throttle.as_ref()?.max;
        (pause_ms >= Self::LONG_PAUSE_MS).then(|| {
            let wait_ms = pause_ms.unsigned_abs() + u64::from(STATISTICS_INTERVAL_MS);
            Instant::now() + Duration::from_millis(wait_ms)
        })
    }

    /// Returns whether a probe must leave this connection alone. A broker enforces a quota by not
    /// reading from it (KIP-219), and librdkafka closes it when a ListOffsets request times out
    /// (`rd_kafka_broker_timeout_scan`).
    pub(in crate::kafka) fn is_throttled(&self) -> bool {
        self.throttled_until.is_some_and(|end| Instant::now() < end)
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
    /// Whether the client has [lost](crate::kafka::workarounds::broker_loss) all its brokers.
    pub(in crate::kafka) has_no_brokers: bool,
    /// Whether the client is connected to no broker.
    pub(in crate::kafka) is_disconnected: bool,
    pub(in crate::kafka) end_txn_requests: i64,
    /// The age of the client when the statistics were taken.
    pub(in crate::kafka) age: Duration,
}

impl ProducerStatistics {
    /// Adds the figures that the metrics show for another producer.
    pub(in crate::kafka) fn plus(self, other: Self) -> Self {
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

    pub(in crate::kafka) fn of(statistics: &Statistics) -> Self {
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

#[cfg(test)]
mod tests {
    use rdkafka::statistics::Window;

    use super::*;

    /// Returns statistics in which each broker has announced its pause.
    fn with_pauses(pauses_ms: [i64; 3]) -> Statistics {
        let brokers = (0_i32..).zip(pauses_ms).map(|(nodeid, max)| {
            let broker = Broker {
                nodeid,
                state: "UP".to_owned(),
                throttle: Some(Window {
                    max,
                    ..Window::default()
                }),
                ..Broker::default()
            };
            (nodeid.to_string(), broker)
        });
        Statistics {
            brokers: brokers.collect(),
            ..Statistics::default()
        }
    }

    #[test]
    fn a_long_pause_is_remembered_for_its_connection_only() {
        let first = Connection::all(&with_pauses([0, 1000, 60_000]), &BTreeMap::new());
        let next = Connection::all(&with_pauses([0; 3]), &first);
        for connections in [first, next] {
            let throttled = Vec::from_iter(connections.values().map(Connection::is_throttled));
            assert_eq!(throttled, [false, false, true]);
        }
    }
}
