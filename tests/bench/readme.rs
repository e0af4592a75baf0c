//! The README's comparison of both senders with Debezium.

use crate::contenders::Contender::{
    self, Builtin, BuiltinOnce, Debezium, DebeziumOnce, Tailer, TailerOnce,
};
use crate::figures::Measure;
use crate::ratio::Ratio;
use crate::report::{Results, cell};

pub const HEADINGS: &str = "measurement | default sender | built-in sender | Debezium";

const AT_LEAST_ONCE: [Contender; 3] = [Tailer, Builtin, Debezium];
const EXACTLY_ONCE: [Contender; 3] = [TailerOnce, BuiltinOnce, DebeziumOnce];
const SATURATED: &str = "cluster/tls/72_partitions_saturated";

struct Row {
    label: &'static str,
    /// The key of the results, without the contender.
    workload: &'static str,
    contenders: [Contender; 3],
    measure: Measure,
}

const ROWS: [Row; 6] = [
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
        "latency/tls/1000_per_s",
        AT_LEAST_ONCE,
    ),
    latency(
        "on three busy brokers, ms",
        "cluster/tls/72_partitions_busy",
        AT_LEAST_ONCE,
    ),
    latency("on three saturated brokers, ms", SATURATED, AT_LEAST_ONCE),
    latency("the same, exactly once, ms", SATURATED, EXACTLY_ONCE),
];

const fn latency(label: &'static str, workload: &'static str, contenders: [Contender; 3]) -> Row {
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
        let [default, builtin, debezium] = self.contenders.map(result);
        let debezium = debezium?;
        let mut cells = vec![self.label.to_owned()];
        for own in [default?, builtin?] {
            let is_tie = Ratio::of(own, debezium, self.measure)?.is_tie();
            cells.push(cell((self.measure)(own), 1) + if is_tie { ", a tie" } else { "" });
        }
        cells.push(cell((self.measure)(debezium), 1));
        Some(cells.join(" | "))
    }
}

/// Returns all rows, or none if a result is missing.
pub fn rows(results: &Results<'_>) -> Vec<String> {
    let rows = ROWS.iter().map(|row| row.cells(results));
    rows.collect::<Option<_>>().unwrap_or_default()
}
