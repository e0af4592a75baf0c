//! The result of a run, and the aggregation of several rounds into one result.

use serde::Serialize;

use crate::support::tally::Counts;

/// One entry of `results.json`. A measurement that does not apply to the contender is null.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Figure {
    pub experiment: String,
    pub contender: String,
    pub transport: String,
    pub workload: String,
    pub events: u64,
    pub rounds: usize,
    /// The rate from acquiring the slot to the last event.
    pub events_per_s: Option<f64>,
    pub events_per_s_of_each_round: Vec<f64>,
    /// The throughput relative to `pg_recvlogical` in the same round, as the median over all
    /// rounds.
    pub ratio_to_floor: Option<f64>,
    pub ratio_to_debezium: Option<f64>,
    /// The throughput relative to the worker with one topic that has the same total number of
    /// partitions.
    pub ratio_to_one_topic: Option<f64>,
    pub first_100_000_events_per_s: Option<f64>,
    /// The time from starting the process to acquiring the slot.
    pub slot_after_ms: Option<f64>,
    /// The user and system time of the contender's process, including its startup.
    pub cpu_us_per_event: Option<f64>,
    pub cpu_ratio_to_walsender: Option<f64>,
    pub cpu_ratio_to_debezium: Option<f64>,
    pub walsender_cpu_us_per_event: Option<f64>,
    pub broker_cpu_us_per_event: Option<f64>,
    pub rss_peak_bytes: Option<u64>,
    /// The share of the machine's CPU time that the hypervisor gave to other guests during the run.
    pub stolen_share: Option<f64>,
    pub lost: Option<u64>,
    pub inverted: Option<u64>,
    pub repeats: Option<u64>,
    /// The number of records that match no inserted event.
    pub foreign: Option<u64>,
    /// Commits per second while latency was measured.
    pub rate_per_s: Option<f64>,
    /// For latency, the time from the return of COMMIT until a consumer has the record. For
    /// startup, the time from starting the process until a consumer has its first record.
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    pub max_ms: Option<f64>,
    /// The latency measured from the moment when the INSERT was sent.
    pub p50_from_send_ms: Option<f64>,
    pub p99_from_send_ms: Option<f64>,
    /// The reason why the run is invalid, if it is.
    pub failed: Option<String>,
}

impl Figure {
    pub fn new(experiment: &str, contender: &str, transport: &str, workload: &str) -> Self {
        Figure {
            experiment: experiment.to_owned(),
            contender: contender.to_owned(),
            transport: transport.to_owned(),
            workload: workload.to_owned(),
            ..Figure::default()
        }
    }

    /// Marks the run as failed. Only the first reason is kept.
    pub fn fail(&mut self, why: &str) {
        self.failed.get_or_insert_with(|| why.to_owned());
    }

    pub fn count(&mut self, counts: Counts) {
        self.lost = Some(counts.lost);
        self.inverted = Some(counts.inverted);
        self.repeats = Some(counts.duplicates);
        self.foreign = Some(counts.spurious);
        if !counts.meets_guarantees() {
            self.fail(&format!("{counts:?}"));
        }
    }

    /// Sets the ratios to the other contenders on the same workload in `round`, and to this run's
    /// walsender.
    pub fn compare(&mut self, round: &[Figure]) {
        let other = |contender: &str, transport: &str| {
            let same = |f: &&Figure| {
                f.contender == contender && f.transport == transport && f.workload == self.workload
            };
            round.iter().find(same)
        };
        let ratio = |mine: Option<f64>, other: Option<f64>| Some(mine? / other?);
        let floor = other("pg_recvlogical", &self.transport).and_then(|f| f.events_per_s);
        let debezium = other("debezium", "tcp");
        self.ratio_to_floor = ratio(self.events_per_s, floor);
        let one = other("outbox-tailer", &self.transport)
            .filter(|_| self.contender == "outbox-tailer-topics");
        self.ratio_to_one_topic = ratio(self.events_per_s, one.and_then(|f| f.events_per_s));
        self.ratio_to_debezium = ratio(self.events_per_s, debezium.and_then(|f| f.events_per_s));
        self.cpu_ratio_to_debezium = ratio(
            self.cpu_us_per_event,
            debezium.and_then(|f| f.cpu_us_per_event),
        );
        self.cpu_ratio_to_walsender = ratio(self.cpu_us_per_event, self.walsender_cpu_us_per_event);
    }

    /// Formats the result as one line of progress output.
    pub fn line(&self) -> String {
        let mut line = format!("{:<44}", self.key());
        let mut add = |what: &str, number: Option<f64>, unit: &str| {
            if let Some(number) = number {
                let digits = if number < 100.0 { 2 } else { 0 };
                line.push_str(&format!("  {what}{number:.digits$}{unit}"));
            }
        };
        add("", self.events_per_s, " events/s");
        add("", self.ratio_to_floor, " × floor");
        add("", self.ratio_to_one_topic, " × one topic");
        add("cpu ", self.cpu_us_per_event, " µs");
        add("walsender ", self.walsender_cpu_us_per_event, " µs");
        add("broker ", self.broker_cpu_us_per_event, " µs");
        add("", self.rss_peak_bytes.map(|b| b as f64 / 1e6), " MB");
        add("stolen ", self.stolen_share.map(|s| s * 100.0), " %");
        add("p50 ", self.p50_ms, " ms");
        add("p99 ", self.p99_ms, " ms");
        add("max ", self.max_ms, " ms");
        if let Some(why) = &self.failed {
            line.push_str(&format!("  FAILED: {why}"));
        }
        line
    }

    pub fn key(&self) -> String {
        format!(
            "{}/{}/{}/{}",
            self.experiment, self.transport, self.workload, self.contender
        )
    }

    /// Combines rounds into one result: the maximum for error counts and memory, and the median for
    /// everything else.
    pub fn of_rounds(rounds: &[Figure]) -> Figure {
        let numbers = |get: fn(&Figure) -> Option<f64>| -> Option<f64> {
            median(&rounds.iter().filter_map(get).collect::<Vec<_>>())
        };
        let worst = |get: fn(&Figure) -> Option<u64>| rounds.iter().filter_map(get).max();
        Figure {
            rounds: rounds.len(),
            events_per_s: numbers(|f| f.events_per_s),
            events_per_s_of_each_round: rounds.iter().filter_map(|f| f.events_per_s).collect(),
            ratio_to_floor: numbers(|f| f.ratio_to_floor),
            ratio_to_debezium: numbers(|f| f.ratio_to_debezium),
            ratio_to_one_topic: numbers(|f| f.ratio_to_one_topic),
            first_100_000_events_per_s: numbers(|f| f.first_100_000_events_per_s),
            slot_after_ms: numbers(|f| f.slot_after_ms),
            cpu_us_per_event: numbers(|f| f.cpu_us_per_event),
            cpu_ratio_to_walsender: numbers(|f| f.cpu_ratio_to_walsender),
            cpu_ratio_to_debezium: numbers(|f| f.cpu_ratio_to_debezium),
            walsender_cpu_us_per_event: numbers(|f| f.walsender_cpu_us_per_event),
            broker_cpu_us_per_event: numbers(|f| f.broker_cpu_us_per_event),
            rss_peak_bytes: worst(|f| f.rss_peak_bytes),
            stolen_share: numbers(|f| f.stolen_share),
            lost: worst(|f| f.lost),
            inverted: worst(|f| f.inverted),
            repeats: worst(|f| f.repeats),
            foreign: worst(|f| f.foreign),
            rate_per_s: numbers(|f| f.rate_per_s),
            p50_ms: numbers(|f| f.p50_ms),
            p99_ms: numbers(|f| f.p99_ms),
            max_ms: numbers(|f| f.max_ms),
            p50_from_send_ms: numbers(|f| f.p50_from_send_ms),
            p99_from_send_ms: numbers(|f| f.p99_from_send_ms),
            failed: rounds.iter().find_map(|f| f.failed.clone()),
            ..rounds[0].clone()
        }
    }
}

pub fn median(numbers: &[f64]) -> Option<f64> {
    let mut sorted = numbers.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        n if n % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}
