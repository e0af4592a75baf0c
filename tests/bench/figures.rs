//! The result of a run, and the aggregation of several rounds into one result.

use serde::Serialize;

use crate::support::tally::Counts;
use crate::warm_up::WARM_SHARE;

/// Selects one number of a result.
pub type Measure = fn(&Figure) -> Option<f64>;

/// One entry of `results.json`. A measurement that does not apply to the contender is null.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Figure {
    pub experiment: String,
    pub contender: String,
    pub transport: String,
    pub workload: String,
    pub events: u64,
    /// The results that [`Figure::of_rounds`] has combined into this one.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub each_round: Vec<Figure>,
    /// The rate from acquiring the slot to the last event.
    pub events_per_s: Option<f64>,
    /// The rate of the last nine tenths of the events, which excludes the contender's start.
    pub sustained_events_per_s: Option<f64>,
    /// The time from starting the process to acquiring the slot.
    pub slot_after_ms: Option<f64>,
    /// The user and system time of the contender's process. It includes the startup, except for Debezium.
    pub cpu_us_per_event: Option<f64>,
    pub walsender_cpu_us_per_event: Option<f64>,
    pub broker_cpu_us_per_event: Option<f64>,
    pub rss_peak_bytes: Option<u64>,
    /// The share of the machine's CPU time that the hypervisor gave to other guests during the run.
    pub stolen_share: Option<f64>,
    /// The share of the machine's CPU time that the JIT compilers of the brokers and contenders took.
    pub compiler_share: Option<f64>,
    /// The spans that the collector has received. Less than one means that the worker dropped some.
    pub spans_per_event: Option<f64>,
    pub lost: Option<u64>,
    pub inverted: Option<u64>,
    pub repeats: Option<u64>,
    /// How often the contender has restarted its stream.
    pub restarts: Option<u64>,
    /// The number of records that match no inserted event.
    pub foreign: Option<u64>,
    /// Commits per second while latency was measured.
    pub rate_per_s: Option<f64>,
    /// For latency, the time from sending the INSERT until a consumer has the record. For startup, the
    /// time from starting the process until a consumer has its first record.
    pub p50_ms: Option<f64>,
    pub p99_ms: Option<f64>,
    pub max_ms: Option<f64>,
    /// The median time from the COMMIT until the leader appends the record. Replication and the consumer
    /// take the rest of the latency.
    pub p50_append_ms: Option<f64>,
    /// The duration of the writer's INSERT and COMMIT, which is part of the latency.
    pub p99_commit_ms: Option<f64>,
    /// The `poll.interval.ms` with which Debezium's latency was measured.
    pub poll_interval_ms: Option<u32>,
    /// The mean time that an event spends in each phase of a Kafka transaction; see [`crate::profile`].
    pub phases_ms: Vec<f64>,
    /// The share of the machine's CPU time that was idle while latency was measured.
    pub idle_share: Option<f64>,
    /// The Produce requests that the brokers have received, including those for the witness.
    pub requests_per_event: Option<f64>,
    /// In the model, the mean time from COMMIT to the broker's append, in round trips.
    pub round_trips: Option<f64>,
    /// The longest chain of requests in the median Kafka transaction, and in the worst one.
    pub serial_round_trips: Option<f64>,
    pub serial_round_trips_max: Option<f64>,
    /// The share of the events that are in one of the first two Kafka transactions to commit after them.
    pub within_two_transactions_share: Option<f64>,
    /// The events that continuous verification compared during the run.
    pub compared_events: Option<u64>,
    /// The bytes that the slot's walsender wrote to the server's disk.
    pub spilled_bytes: Option<u64>,
    /// The duration of a command.
    pub seconds: Option<f64>,
    /// The CPU time of the server's backends for a command.
    pub server_cpu_s: Option<f64>,
    /// The share of one processor that the contender's sessions take while no event is written.
    pub idle_server_cpu_share: Option<f64>,
    /// The WAL that inserting and publishing an event writes.
    pub wal_bytes_per_event: Option<f64>,
    pub dead_rows_per_event: Option<f64>,
    /// The share of the keys with overlapping writers whose records are not in commit order.
    pub reordered_share: Option<f64>,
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

    pub fn is_worker(&self) -> bool {
        self.contender.starts_with("outbox-tailer") || self.contender == "control"
    }

    /// Returns whether the JIT compilers have slowed a rival in this round, which therefore does not
    /// count. The worker's rounds always count.
    pub fn is_unfair(&self) -> bool {
        !self.is_worker() && self.compiler_share >= Some(WARM_SHARE)
    }

    /// Returns whether at least half of the rounds count.
    pub fn is_warm(&self) -> bool {
        let unfair = self.each_round.iter().filter(|round| round.is_unfair());
        2 * unfair.count() <= self.each_round.len()
    }

    pub fn megabytes(&self) -> Option<f64> {
        self.rss_peak_bytes.map(|bytes| bytes as f64 / 1e6)
    }

    /// Formats the result as one line of progress output.
    pub fn line(&self) -> String {
        let mut line = format!("{:<44}", self.key().trim_end_matches('/'));
        let mut add = |what: &str, number: Option<f64>, unit: &str| {
            if let Some(number) = number {
                let digits = if number < 100.0 { 2 } else { 0 };
                line.push_str(&format!("  {what}{number:.digits$}{unit}"));
            }
        };
        add("", self.events_per_s, " events/s");
        add("sustained ", self.sustained_events_per_s, "");
        add("", self.seconds, " s");
        add("server ", self.server_cpu_s, " s");
        add("cpu ", self.cpu_us_per_event, " µs");
        add("walsender ", self.walsender_cpu_us_per_event, " µs");
        add("broker ", self.broker_cpu_us_per_event, " µs");
        add("", self.megabytes(), " MB");
        add("stolen ", self.stolen_share.map(|s| s * 100.0), " %");
        add("compilers ", self.compiler_share.map(|s| s * 100.0), " %");
        add("", self.spans_per_event, " spans/event");
        add("", self.rate_per_s, " commits/s");
        add("p50 ", self.p50_ms, " ms");
        add("p99 ", self.p99_ms, " ms");
        add("max ", self.max_ms, " ms");
        add("p50 append ", self.p50_append_ms, " ms");
        add("restarts ", self.restarts.map(|n| n as f64), "");
        add("p99 commit ", self.p99_commit_ms, " ms");
        add("machine idle ", self.idle_share.map(|s| s * 100.0), " %");
        add("", self.requests_per_event, " requests/event");
        add("", self.round_trips, " round trips");
        add("serial ", self.serial_round_trips, "");
        add("at most ", self.serial_round_trips_max, "");
        let within_two = self.within_two_transactions_share;
        add("within two ", within_two.map(|s| s * 100.0), " %");
        add("compared ", self.compared_events.map(|n| n as f64), "");
        add(
            "spilled ",
            self.spilled_bytes.map(|b| b as f64 / 1e6),
            " MB",
        );
        add("idle ", self.idle_server_cpu_share.map(|s| s * 100.0), " %");
        add("WAL ", self.wal_bytes_per_event, " B");
        add("dead rows ", self.dead_rows_per_event, "");
        add("reordered ", self.reordered_share.map(|s| s * 100.0), " %");
        if !self.phases_ms.is_empty() {
            line.push_str(&format!("  phases {:.1?} ms", self.phases_ms));
        }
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

    /// Combines rounds into one result: the maximum for error counts, sizes and maxima, the mean for
    /// a share of the events, and the median of the fair rounds for everything else.
    pub fn of_rounds(rounds: &[Figure]) -> Figure {
        // The progress output and `results.json` show a contender that was never warm, too.
        let is_any_fair = rounds.iter().any(|round| !round.is_unfair());
        let numbers = |get: Measure| -> Option<f64> {
            let counted = rounds.iter().filter(|it| !is_any_fair || !it.is_unfair());
            median(&Vec::from_iter(counted.filter_map(get)))
        };
        let worst = |get: fn(&Figure) -> Option<u64>| rounds.iter().filter_map(get).max();
        let largest = |get: Measure| rounds.iter().filter_map(get).reduce(f64::max);
        let shares = rounds.iter().map(|f| f.within_two_transactions_share);
        let phase = |at: usize| {
            let times = rounds.iter().filter_map(|f| f.phases_ms.get(at).copied());
            median(&Vec::from_iter(times))
        };
        Figure {
            phases_ms: (0..).map_while(phase).collect(),
            each_round: rounds.to_vec(),
            events_per_s: numbers(|f| f.events_per_s),
            sustained_events_per_s: numbers(|f| f.sustained_events_per_s),
            slot_after_ms: numbers(|f| f.slot_after_ms),
            cpu_us_per_event: numbers(|f| f.cpu_us_per_event),
            walsender_cpu_us_per_event: numbers(|f| f.walsender_cpu_us_per_event),
            broker_cpu_us_per_event: numbers(|f| f.broker_cpu_us_per_event),
            rss_peak_bytes: worst(|f| f.rss_peak_bytes),
            stolen_share: numbers(|f| f.stolen_share),
            compiler_share: numbers(|f| f.compiler_share),
            spans_per_event: numbers(|f| f.spans_per_event),
            lost: worst(|f| f.lost),
            inverted: worst(|f| f.inverted),
            repeats: worst(|f| f.repeats),
            restarts: worst(|f| f.restarts),
            foreign: worst(|f| f.foreign),
            rate_per_s: numbers(|f| f.rate_per_s),
            p50_ms: numbers(|f| f.p50_ms),
            p99_ms: numbers(|f| f.p99_ms),
            max_ms: largest(|f| f.max_ms),
            round_trips: numbers(|f| f.round_trips),
            serial_round_trips: numbers(|f| f.serial_round_trips),
            serial_round_trips_max: largest(|f| f.serial_round_trips_max),
            within_two_transactions_share: shares
                .sum::<Option<f64>>()
                .map(|sum| sum / rounds.len() as f64),
            compared_events: worst(|f| f.compared_events),
            p50_append_ms: numbers(|f| f.p50_append_ms),
            p99_commit_ms: numbers(|f| f.p99_commit_ms),
            idle_share: numbers(|f| f.idle_share),
            requests_per_event: numbers(|f| f.requests_per_event),
            spilled_bytes: worst(|f| f.spilled_bytes),
            seconds: numbers(|f| f.seconds),
            server_cpu_s: numbers(|f| f.server_cpu_s),
            idle_server_cpu_share: numbers(|f| f.idle_server_cpu_share),
            wal_bytes_per_event: numbers(|f| f.wal_bytes_per_event),
            dead_rows_per_event: numbers(|f| f.dead_rows_per_event),
            reordered_share: numbers(|f| f.reordered_share),
            failed: rounds.iter().find_map(|f| f.failed.clone()),
            ..rounds[0].clone()
        }
    }
}

/// Returns the number that this share of the numbers does not exceed.
pub fn quantile(mut numbers: Vec<f64>, share: f64) -> Option<f64> {
    numbers.sort_by(f64::total_cmp);
    let last = numbers.len().checked_sub(1)?;
    Some(numbers[(last as f64 * share).round() as usize])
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
