//! Compares the results with the project's targets for speed and memory. A missed target is
//! reported, but does not fail the benchmark. A ratio is printed with its interval; see [`Ratio`].

use std::fmt::Display;

use self::Limit::{AtLeast, AtMost, Below};
use crate::contenders::Contender::{
    self, Bare, BareOnce, Baseline, Builtin, BuiltinOnce, Debezium, DebeziumOnce, JavaProducer,
    Librdkafka, LibrdkafkaOnce, Tailer, TailerAvro, TailerMessages, TailerOnce, TailerPool,
    TailerTracing, TailerUnpooled, TailerVerifying,
};
use crate::figures::{Figure, Measure};
use crate::ratio::{NOISE, Ratio};
use crate::report::Results;

/// A measure, with its name in `targets.txt`.
type Named = (&'static str, Measure);

const P50: Named = ("p50", |f| f.p50_ms);
const P99: Named = ("p99", |f| f.p99_ms);
const RATE: Named = ("rate", |f| f.events_per_s);
const MEMORY: Named = ("MB", Figure::megabytes);
const ROUND_TRIPS: Named = ("round trips", |f| f.round_trips);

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
    for figure in figures.iter().filter(|f| f.failed.is_none()) {
        let is = |contender: Contender| figure.contender == contender.name();
        if is(Tailer) {
            targets.defaults(figure);
        } else if is(Librdkafka) {
            targets.librdkafka(figure);
        } else if is(Builtin) {
            targets.builtin(figure);
        } else if is(TailerOnce) {
            targets.exactly_once(figure);
        } else if is(LibrdkafkaOnce) || is(BuiltinOnce) {
            targets.transactions(figure);
        } else if is(TailerPool) {
            targets.limit(figure, MEMORY, Below(128.0));
        } else if is(TailerMessages) {
            targets.compare(figure, RATE, Tailer, AtLeast(1.0));
        } else if is(TailerAvro) {
            targets.compare(figure, RATE, Tailer, AtLeast(0.7));
        } else if is(TailerTracing) || is(TailerVerifying) {
            targets.compare(figure, RATE, Tailer, AtLeast(NOISE.0));
        }
    }
    targets.lines
}

struct Targets<'a> {
    results: Results<'a>,
    lines: Vec<String>,
}

impl Targets<'_> {
    fn defaults(&mut self, own: &Figure) {
        let (lower, upper) = NOISE;
        for other in [Baseline, TailerUnpooled] {
            self.compare(own, RATE, other, AtLeast(lower));
            for measure in [P50, P99] {
                self.compare(own, measure, other, AtMost(upper));
            }
        }
        self.compare(own, MEMORY, Baseline, AtMost(upper));
        if matches!(own.experiment.as_str(), "latency" | "cluster") {
            self.compare(own, P50, Debezium, AtMost(0.5));
            self.compare(own, P50, Bare, AtMost(1.2));
        }
    }

    fn librdkafka(&mut self, own: &Figure) {
        self.compare(own, ROUND_TRIPS, Baseline, AtMost(NOISE.1));
        let java = self.results.get(&key_beside(own, JavaProducer));
        if let Some(java) = java.and_then(|java| java.round_trips) {
            self.limit(own, ROUND_TRIPS, AtMost(2.0 * java + 1.0));
        }
    }

    fn transactions(&mut self, own: &Figure) {
        let prompt: Named = ("share of the events within two Kafka transactions", |f| {
            f.within_two_transactions_share
        });
        self.limit(own, prompt, AtLeast(0.99));
        let serial: Named = ("most serial round trips in a Kafka transaction", |f| {
            f.serial_round_trips_max
        });
        self.limit(own, serial, AtMost(8.0));
    }

    fn builtin(&mut self, own: &Figure) {
        let (lower, upper) = NOISE;
        match (own.experiment.as_str(), own.workload.as_str()) {
            ("latency", _) => {
                self.compare(own, P50, Debezium, AtMost(0.7));
                self.compare(own, P50, Tailer, AtMost(upper));
            }
            ("failures", _) => {
                self.compare(own, ("stall", |f| f.p50_ms), Tailer, AtMost(upper));
                self.limit(
                    own,
                    ("duplicates", |f| Some(f.repeats? as f64)),
                    AtMost(0.0),
                );
                self.limit(own, ("restarts", |f| Some(f.restarts? as f64)), AtMost(0.0));
            }
            ("model", _) => {
                for other in [Librdkafka, JavaProducer] {
                    self.compare(own, ROUND_TRIPS, other, AtMost(1.3));
                }
            }
            ("drain", _) => {
                self.compare(own, RATE, Tailer, AtLeast(lower));
                self.compare(own, MEMORY, Tailer, AtMost(upper));
                if own.workload == "batched" {
                    self.compare(
                        own,
                        ("CPU time", |f| f.cpu_us_per_event),
                        Tailer,
                        AtMost(0.8),
                    );
                }
            }
            _ => {}
        }
        self.compare(own, P99, Debezium, AtMost(upper));
    }

    fn exactly_once(&mut self, own: &Figure) {
        self.compare(own, P50, DebeziumOnce, AtMost(0.5));
        self.compare(own, P50, BareOnce, AtMost(1.2));
        self.compare(own, RATE, LibrdkafkaOnce, AtLeast(0.9));
    }

    /// Adds a target for the ratio of `own` to `other`, if both have the measure.
    fn compare(&mut self, own: &Figure, (what, measure): Named, other: Contender, limit: Limit) {
        let theirs = self.results.get(&key_beside(own, other));
        if let Some(ratio) = theirs.and_then(|theirs| Ratio::of(own, theirs, measure)) {
            let what = format!("{what}, × that of {}", other.name());
            self.add(own, &what, ratio.mean, ratio, limit);
        }
    }

    /// Adds a target for a measure of `own`, if it has that.
    fn limit(&mut self, own: &Figure, (what, measure): Named, limit: Limit) {
        if let Some(number) = measure(own) {
            self.add(own, what, number, format!("{number:.2}"), limit);
        }
    }

    fn add(&mut self, own: &Figure, what: &str, number: f64, shown: impl Display, limit: Limit) {
        let (is_met, relation, limit) = match limit {
            Below(limit) => (number < limit, "below", limit),
            AtMost(limit) => (number <= limit, "at most", limit),
            AtLeast(limit) => (number >= limit, "at least", limit),
        };
        let (verdict, key) = (if is_met { "met" } else { "MISSED" }, own.key());
        let line = format!("{verdict:<6}  {key}: {what}: {shown} (target: {relation} {limit:.2})");
        self.lines.push(line);
    }
}

/// Returns the key of another contender's result in the same rounds.
fn key_beside(own: &Figure, other: Contender) -> String {
    let name = other.name();
    format!(
        "{}/{}/{}/{name}",
        own.experiment, own.transport, own.workload
    )
}
