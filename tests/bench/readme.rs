//! The README's comparison of the default settings with Debezium.

use crate::contenders::Contender::{self, Debezium, DebeziumOnce, Tailer, TailerOnce};
use crate::figures::Measure;
use crate::ratio::Ratio;
use crate::report::{Results, cell};

pub const HEADINGS: &str = "measurement | outbox-tailer | Debezium | ratio";

const AT_LEAST_ONCE: [Contender; 2] = [Tailer, Debezium];
const EXACTLY_ONCE: [Contender; 2] = [TailerOnce, DebeziumOnce];
const ONE_BROKER: &str = "latency/tls/1000_per_s";
const CLUSTER: &str = "cluster/tls/72_partitions";

struct Row {
    label: &'static str,
    /// The key of the results, without the contender.
    workload: &'static str,
    contenders: [Contender; 2],
    measure: Measure,
}

const ROWS: [Row; 5] = [
    Row {
        label: "a backlog of small transactions, events/s",
        workload: "drain/tls/single",
        contenders: AT_LEAST_ONCE,
        measure: |figure| figure.events_per_s,
    },
    Row {
        label: "peak memory meanwhile, MB",
        workload: "drain/tls/single",
        contenders: AT_LEAST_ONCE,
        measure: |figure| figure.megabytes(),
    },
    latency(
        "median latency on one broker, ms",
        ONE_BROKER,
        AT_LEAST_ONCE,
    ),
    latency(
        "on three busy brokers with 72 partitions, ms",
        CLUSTER,
        AT_LEAST_ONCE,
    ),
    latency("the same, exactly once, ms", CLUSTER, EXACTLY_ONCE),
];

const fn latency(label: &'static str, workload: &'static str, contenders: [Contender; 2]) -> Row {
    Row {
        label,
        workload,
        contenders,
        measure: |figure| figure.p50_ms,
    }
}

impl Row {
    fn cells(&self, results: &Results<'_>) -> Option<String> {
        let result = |one: Contender| results.get(&format!("{}/{}", self.workload, one.name()));
        let [own, debezium] = self.contenders.map(result);
        let (own, debezium) = (own?, debezium?);
        let ratio = Ratio::of(own, debezium, self.measure)?.cell();
        let [own, debezium] = [own, debezium].map(|figure| cell((self.measure)(figure), 1));
        Some(format!("{} | {own} | {debezium} | {ratio}", self.label))
    }
}

/// Returns all rows, or none if a result is missing.
pub fn rows(results: &Results<'_>) -> Vec<String> {
    let rows = ROWS.iter().map(|row| row.cells(results));
    rows.collect::<Option<_>>().unwrap_or_default()
}
