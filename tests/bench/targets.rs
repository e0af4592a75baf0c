//! Compares the results with the project's targets for speed and memory. A missed target is
//! reported, but does not fail the benchmark.

use self::Limit::{AtLeast, AtMost, Below};
use crate::contenders::Contender::{
    self, Builtin, BuiltinOnce, Debezium, DebeziumOnce, JavaProducer, Tailer, TailerOnce,
};
use crate::figures::Figure;
use crate::latency::LIGHT;
use crate::model;
use crate::report::{Results, cluster_load, format_ratio};

/// Ratios in this range show no difference.
const NOISE: (f64, f64) = (0.8, 1.2);

#[derive(Debug, Clone, Copy)]
enum Limit {
    Below(f64),
    AtMost(f64),
    AtLeast(f64),
}

/// Returns a line for each target for which the run has the figures.
pub fn lines(figures: &[Figure]) -> Vec<String> {
    let mut targets = Targets {
        results: Results(figures),
        lines: Vec::new(),
    };
    targets.cluster();
    targets.model();
    targets.one_broker();
    targets.formats();
    targets.traces();
    targets.verify();
    for figure in figures.iter().filter(|f| f.failed.is_none()) {
        if figure.contender == Builtin.name() {
            targets.builtin(figure);
        } else if figure.contender == BuiltinOnce.name() {
            targets.compare(figure, "p50", |f| f.p50_ms, DebeziumOnce, AtMost(0.5));
            targets.compare(figure, "rate", |f| f.events_per_s, TailerOnce, AtLeast(0.9));
            if matches!(cluster_load(figure), Some((72, _))) {
                targets.compare(figure, "p50", |f| f.p50_ms, TailerOnce, AtMost(1.0 / 3.0));
            }
        }
    }
    targets.lines
}

struct Targets<'a> {
    results: Results<'a>,
    lines: Vec<String>,
}

impl Targets<'_> {
    fn cluster(&mut self) {
        let figures = self.results.0.iter();
        for figure in figures.filter(|f| f.contender == "debezium") {
            if cluster_load(figure).is_some_and(|(_, rate)| rate < LIGHT.rate_per_s) {
                let path = format!("cluster/tls/{}", figure.workload);
                let p50 = self.ratio(&path, "debezium", |f| f.p50_ms);
                self.add(&path, "p50, × Debezium's", p50, AtMost(0.7));
            }
        }
    }

    fn model(&mut self) {
        for partitions in model::PARTITIONS {
            for round_trip_ms in model::ROUND_TRIPS_MS {
                let path = format!("model/tls/{}", model::workload(partitions, round_trip_ms));
                let own = self.number(&path, "outbox-tailer", |f| f.round_trips);
                if let Some(java) = self.number(&path, "java-producer", |f| f.round_trips) {
                    self.add(&path, "round trips", own, AtMost(2.0 * java + 1.0));
                }
            }
        }
        let (partitions, round_trip_ms) = model::EXACTLY_ONCE;
        let path = format!("model/tls/{}", model::workload(partitions, round_trip_ms));
        let once = "outbox-tailer-exactly-once";
        let share = self.number(&path, once, |f| f.within_two_transactions_share);
        let what = "exactly_once, % of the events within two Kafka transactions";
        self.add(&path, what, share.map(|s| s * 100.0), AtLeast(99.0));
        let serial = self.number(&path, once, |f| f.serial_round_trips_max);
        let what = "exactly_once, most serial round trips in a Kafka transaction";
        self.add(&path, what, serial, AtMost(8.0));
    }

    fn one_broker(&mut self) {
        let (lower, upper) = NOISE;
        let (path, one) = ("latency/tls/1000_per_s", "outbox-tailer-one-producer");
        let p50 = self.ratio(path, one, |f| f.p50_ms);
        self.add(path, "p50, × one producer's", p50, AtMost(upper));
        let p99 = self.ratio(path, one, |f| f.p99_ms);
        self.add(path, "p99, × one producer's", p99, AtMost(upper));
        for path in ["pool/tls/batched", "pool/tls/single"] {
            let rate = self.ratio(path, one, |f| f.events_per_s);
            self.add(path, "rate, × one producer's", rate, AtLeast(lower));
        }
        for path in ["drain/tls/batched", "drain/tls/single"] {
            let rate = self.ratio(path, "baseline", |f| f.events_per_s);
            self.add(path, "rate, × the baseline's", rate, AtLeast(lower));
            let memory = self.ratio(path, "baseline", megabytes);
            self.add(path, "memory, × the baseline's", memory, AtMost(upper));
        }
        let path = "pool/remote/batched";
        let memory = self.number(path, "outbox-tailer-pool", megabytes);
        self.add(path, "MB with the largest pool", memory, Below(128.0));
    }

    fn formats(&mut self) {
        let figures = self.results.0;
        for figure in figures.iter().filter(|f| f.experiment == "formats") {
            let limit = match figure.contender.as_str() {
                "outbox-tailer-messages" => 1.0,
                "outbox-tailer-avro" => 0.7,
                _ => continue,
            };
            let ratio = format_ratio(figures, figure);
            let what = "rate, × that of rows as text";
            self.add(&figure.key(), what, ratio, AtLeast(limit));
        }
    }

    fn traces(&mut self) {
        let figures = self.results.0.iter();
        for figure in figures.filter(|f| f.failed.is_none()) {
            let Some(spans) = figure.spans_per_event else {
                continue;
            };
            let path = format!("drain/tls/{}", figure.workload);
            let without = self.results.get(&format!("{path}/outbox-tailer"));
            let ratio = without.and_then(|without| figure.ratio_to(without));
            let what = format!("rate with {spans:.2} exported spans/event, × that without traces");
            self.add(&path, &what, ratio, AtLeast(0.8));
        }
    }

    fn verify(&mut self) {
        for path in ["verify/tls/small", "verify/tls/large"] {
            let rate = self.ratio(path, "baseline", |f| f.events_per_s);
            self.add(path, "rate, × the baseline's", rate, AtLeast(NOISE.0));
        }
    }

    /// Adds the targets for one at-least-once result of the builtin sender.
    fn builtin(&mut self, own: &Figure) {
        let (lower, upper) = NOISE;
        match (own.experiment.as_str(), cluster_load(own)) {
            ("cluster", Some((_, rate))) if rate == LIGHT.rate_per_s => {
                self.compare(own, "p50", |f| f.p50_ms, Debezium, AtMost(1.0));
                let what = "requests/event";
                self.compare(own, what, |f| f.requests_per_event, Debezium, AtMost(1.5));
            }
            ("latency", _) | ("cluster", Some((18, _))) => {
                self.compare(own, "p50", |f| f.p50_ms, Debezium, AtMost(0.7));
                self.compare(own, "p50", |f| f.p50_ms, Tailer, AtMost(upper));
            }
            ("failures", _) => {
                for other in [Tailer, Debezium] {
                    self.compare(own, "median stall", |f| f.p50_ms, other, AtMost(upper));
                }
                for (what, count) in [("duplicates", own.repeats), ("restarts", own.restarts)] {
                    self.add(&own.key(), what, count.map(|n| n as f64), AtMost(0.0));
                }
            }
            ("model", _) => {
                for other in [Tailer, JavaProducer] {
                    self.compare(own, "round trips", |f| f.round_trips, other, AtMost(1.3));
                }
            }
            ("drain", _) => {
                self.compare(own, "rate", |f| f.events_per_s, Tailer, AtLeast(lower));
                self.compare(own, "memory", megabytes, Tailer, AtMost(upper));
                if own.workload == "batched" {
                    self.compare(own, "CPU time", |f| f.cpu_us_per_event, Tailer, AtMost(0.8));
                }
            }
            _ => {}
        }
        self.compare(own, "p99", |f| f.p99_ms, Debezium, AtMost(upper));
    }

    /// Adds a target for a figure of `own`, divided by that of `other` in the same rounds.
    fn compare(
        &mut self,
        own: &Figure,
        what: &str,
        get: fn(&Figure) -> Option<f64>,
        other: Contender,
        limit: Limit,
    ) {
        let path = format!("{}/{}/{}", own.experiment, own.transport, own.workload);
        let theirs = self.number(&path, other.name(), get);
        let ratio = get(own).zip(theirs).map(|(ours, theirs)| ours / theirs);
        let what = format!("{what}, × that of {}", other.name());
        self.add(&own.key(), &what, ratio, limit);
    }

    fn number(&self, path: &str, contender: &str, get: fn(&Figure) -> Option<f64>) -> Option<f64> {
        get(self.results.get(&format!("{path}/{contender}"))?)
    }

    /// Returns a figure of the worker, divided by that of `other`.
    fn ratio(&self, path: &str, other: &str, get: fn(&Figure) -> Option<f64>) -> Option<f64> {
        Some(self.number(path, "outbox-tailer", get)? / self.number(path, other, get)?)
    }

    fn add(&mut self, path: &str, what: &str, figure: Option<f64>, limit: Limit) {
        let Some(figure) = figure else { return };
        let (is_met, relation, limit) = match limit {
            Below(limit) => (figure < limit, "below", limit),
            AtMost(limit) => (figure <= limit, "at most", limit),
            AtLeast(limit) => (figure >= limit, "at least", limit),
        };
        let verdict = if is_met { "met" } else { "MISSED" };
        let line =
            format!("{verdict:<6}  {path}: {what}: {figure:.2} (target: {relation} {limit:.2})");
        self.lines.push(line);
    }
}

fn megabytes(figure: &Figure) -> Option<f64> {
    figure.rss_peak_bytes.map(|bytes| bytes as f64 / 1e6)
}
