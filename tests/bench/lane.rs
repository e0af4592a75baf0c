//! A contender that keeps running on its own server and topic, so that short rounds of several
//! contenders can alternate while all of them stay warm.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use rdkafka::Message as _;
use rdkafka::consumer::BaseConsumer;

use crate::arrivals;
use crate::backlog::Workload;
use crate::connect::{POLL_INTERVALS_MS, RestApi};
use crate::contenders::{Contender, Running};
use crate::figures::{Figure, median, quantile};
use crate::latency::Load;
use crate::site::BenchEnv;
use crate::steady::{Bench, KEYS, Route, Schedule};
use crate::support::eventually;
use crate::support::oracle::Topic;
use crate::support::tally::{Counts, Tally};
use crate::{processes, profile};

/// The number of events that a lane can write.
const CAPACITY: u64 = 10_000_000;
/// A round fails if no record arrives for this long.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The start of a short round, which is not measured, because the writers' sessions are new.
pub const LEAD_IN: Duration = Duration::from_millis(250);

pub struct Lane {
    pub contender: Contender,
    rate_per_s: u64,
    process: Running,
    consumer: BaseConsumer,
    bench: Bench,
    tally: Tally,
    written: u64,
    /// The events that did not arrive in their round, including those of the warm-up.
    lost: u64,
    /// The properties of Debezium's connector, and its current `poll.interval.ms`.
    connector: String,
    poll_interval_ms: Option<u32>,
}

/// The times of one event, in microseconds on its round's [`Schedule`].
#[derive(Debug, Clone, Copy)]
pub struct EventTimes {
    pub sent: i64,
    pub committed: i64,
    pub appended: i64,
    pub consumed: i64,
}

pub struct Round {
    pub schedule: Schedule,
    /// The events after the lead-in.
    pub events: Vec<EventTimes>,
    /// The counts, the rate and the contender's memory.
    pub figure: Figure,
}

impl Round {
    pub fn quantile_ms(&self, micros: fn(&EventTimes) -> i64, share: f64) -> Option<f64> {
        let all = self.events.iter().map(|event| micros(event) as f64 / 1e3);
        quantile(all.collect(), share)
    }
}

impl Lane {
    /// Starts a contender, and waits until it streams.
    pub fn start(contender: Contender, load: Load, route: Route<'_>, site: &BenchEnv) -> Self {
        let workload = Workload {
            other_rows: load.other_rows,
            ..Workload::single(load.name, CAPACITY)
        };
        let mut bench = Bench::with_route(workload, route);
        let process = bench.start(contender, site);
        let connector = bench.job(site).connector(contender);
        if contender == Contender::DebeziumOnce {
            RestApi::of(&process).put_connector(&connector);
        }
        bench.wait_until_streaming(contender, &process);
        let topics = std::slice::from_ref(&bench.topic);
        // Behind a proxy, only the append times count.
        let consumer = match route.proxy {
            Some(_) => arrivals::batching_consumer(topics),
            None => arrivals::consumer(topics),
        };
        let _ = consumer.poll(Duration::from_millis(500)); // lets the consumer fetch its metadata
        Lane {
            contender,
            rate_per_s: load.rate_per_s,
            process,
            consumer,
            bench,
            tally: Tally::new(CAPACITY, KEYS),
            written: 0,
            lost: 0,
            connector,
            poll_interval_ms: contender.is_debezium().then_some(POLL_INTERVALS_MS[0]),
        }
    }

    /// Gives Debezium the `poll.interval.ms` with the lower median latency in alternating rounds.
    pub fn tune(&mut self, rounds: u64, seconds: u64) -> Figure {
        let mut trials = POLL_INTERVALS_MS.map(|interval_ms| (interval_ms, Vec::new()));
        for _ in 0..rounds {
            for (interval_ms, latencies) in &mut trials {
                self.set_poll_interval(*interval_ms);
                latencies.extend(self.measure(seconds).p50_ms);
            }
            trials.reverse();
        }
        println!("p50 by poll.interval.ms: {trials:.1?}");
        let [(first, a), (second, b)] = trials;
        let better = if median(&a) <= median(&b) {
            first
        } else {
            second
        };
        self.set_poll_interval(better);
        self.measure(seconds)
    }

    /// Loads Debezium with each `poll.interval.ms`. The JVM recompiles much after the first changes
    /// of it, which would otherwise count against the new value.
    fn load_with_each_interval(&mut self, seconds: u64) -> [Round; 2] {
        POLL_INTERVALS_MS.map(|interval_ms| {
            self.set_poll_interval(interval_ms);
            self.round(Duration::ZERO, seconds.div_ceil(2))
        })
    }

    /// Restarts Debezium's connector in its warm JVM, and waits until it has published again.
    fn set_poll_interval(&mut self, interval_ms: u32) {
        if self.poll_interval_ms.replace(interval_ms) == Some(interval_ms) {
            return;
        }
        let connector = format!("{}poll.interval.ms={interval_ms}", self.connector);
        let Bench { backlog, slot, .. } = &mut self.bench;
        let previous = backlog.walsender(slot);
        RestApi::of(&self.process).put_connector(&connector);
        eventually("Debezium streams again", || {
            backlog.walsender(slot).filter(|pid| Some(*pid) != previous)
        });
        self.round(Duration::ZERO, 2);
    }

    pub fn pid(&self) -> i32 {
        self.process.pid()
    }

    pub fn topic(&self) -> Topic {
        let topic = &self.bench.topic;
        Topic::at(&topic.brokers, &topic.name, topic.partitions)
    }

    fn schedule(&mut self, events: u64) -> Schedule {
        self.written += events;
        Schedule::of_numbers(self.written - events..self.written, self.rate_per_s)
    }

    /// Returns a schedule that is meant to be stopped. It would last an hour.
    pub fn open_schedule(&mut self) -> Schedule {
        self.schedule(self.rate_per_s * 3_600)
    }

    /// Writes events until the schedule is stopped, and measures the longest time from a commit to
    /// the broker's append. The consumer's own recovery therefore does not count.
    pub fn measure_stall(&mut self, schedule: &Schedule) -> Figure {
        let ended_sessions = |lane: &Self| lane.process.log().matches("session ended").count();
        let (sessions, duplicates) = (ended_sessions(self), self.tally.counts().duplicates);
        std::thread::scope(|scope| schedule.write(scope, &self.bench.backlog));
        let commits = schedule
            .committed
            .iter()
            .map(|time| time.load(Ordering::Relaxed));
        let written = commits.clone().filter(|time| *time >= 0).count();
        let arrived = consume(&self.consumer, &mut self.tally, schedule, written);
        let waits = Vec::from_iter(
            commits
                .zip(arrived)
                .filter_map(|(commit, times)| Some(times?.0 - commit)),
        );
        let stall_ms = waits.iter().max().map(|micros| *micros as f64 / 1e3);
        let restarts = ended_sessions(self) - sessions;
        let mut figure = Figure {
            events: written as u64,
            // `Figure::of_rounds` takes the median of the first, and the maximum of the second.
            p50_ms: stall_ms,
            max_ms: stall_ms,
            restarts: Some(restarts as u64),
            ..Figure::default()
        };
        figure.count(Counts {
            lost: (written - waits.len()) as u64,
            duplicates: self.tally.counts().duplicates - duplicates,
            ..self.tally.counts()
        });
        figure
    }

    /// Writes events for `lead_in` and then for `seconds`, and waits until all have been consumed.
    pub fn round(&mut self, lead_in: Duration, seconds: u64) -> Round {
        let rate_per_s = self.rate_per_s;
        let skipped = rate_per_s * lead_in.as_millis() as u64 / 1_000;
        let count = skipped + rate_per_s * seconds;
        let schedule = self.schedule(count);
        let cpu_s = |process: &Running| processes::usage(process.pid()).map_or(0.0, |u| u.cpu_s);
        let cpu_before = cpu_s(&self.process);
        let (arrived, idle_share) = std::thread::scope(|scope| {
            schedule.write_and_announce(scope, &self.bench.backlog, self.process.input());
            let idle = scope.spawn(move || idle_share(lead_in, Duration::from_secs(seconds)));
            let arrived = consume(&self.consumer, &mut self.tally, &schedule, count as usize);
            (arrived, idle.join().unwrap())
        });

        let time = |times: &[AtomicI64], at: usize| times[at].load(Ordering::Relaxed);
        let times_of = |at: usize| {
            arrived[at].map(|(appended, consumed)| EventTimes {
                sent: time(&schedule.sent, at),
                committed: time(&schedule.committed, at),
                appended,
                consumed,
            })
        };
        let events: Vec<EventTimes> = (skipped as usize..count as usize)
            .filter_map(times_of)
            .collect();
        let last_commit = events.iter().map(|event| event.committed).max();
        let mut figure = Figure {
            events: count,
            idle_share: Some(idle_share),
            rate_per_s: last_commit.map(|micros| count as f64 * 1e6 / micros as f64),
            cpu_us_per_event: Some((cpu_s(&self.process) - cpu_before) * 1e6 / count as f64),
            rss_peak_bytes: processes::rss_peak_bytes(self.process.pid()),
            ..Figure::default()
        };
        if self.process.has_ended() {
            figure.fail(&self.process.last_log_line());
        }
        self.lost += arrived.iter().filter(|times| times.is_none()).count() as u64;
        figure.count(Counts {
            lost: self.lost,
            ..self.tally.counts()
        });
        Round {
            schedule,
            events,
            figure,
        }
    }

    /// Measures a short round, from sending the INSERT until the consumer has the record.
    pub fn measure(&mut self, seconds: u64) -> Figure {
        let round = self.round(LEAD_IN, seconds);
        let latency = |event: &EventTimes| event.consumed - event.sent;
        Figure {
            p50_ms: round.quantile_ms(latency, 0.5),
            p99_ms: round.quantile_ms(latency, 0.99),
            max_ms: round.quantile_ms(latency, 1.0),
            p50_append_ms: round.quantile_ms(|event| event.appended - event.committed, 0.5),
            p99_commit_ms: round.quantile_ms(|event| event.committed - event.sent, 0.99),
            poll_interval_ms: self.poll_interval_ms,
            phases_ms: profile::phases_ms(&round, &self.process.log()),
            ..round.figure
        }
    }

    /// Stops the contender, and deletes its topic.
    pub fn end(mut self, figure: &mut Figure) {
        drop(self.consumer);
        self.bench.end(self.process, figure);
    }
}

/// Returns the machine's idle share in the period that begins `after` from now.
fn idle_share(after: Duration, period: Duration) -> f64 {
    std::thread::sleep(after); // the lead-in
    let before = processes::Host::now();
    std::thread::sleep(period); // the length of the measurement
    before.idle_since()
}

/// Returns when each of the events was appended and consumed, or `None` if it did not arrive.
/// `open` is the number of events to wait for.
fn consume(
    consumer: &BaseConsumer,
    tally: &mut Tally,
    schedule: &Schedule,
    mut open: usize,
) -> Vec<Option<(i64, i64)>> {
    let mut arrived = vec![None; schedule.sent.len()];
    let numbers = schedule.first..schedule.first + arrived.len() as u64;
    let mut last_progress = Instant::now();
    while open > 0 && last_progress.elapsed() < STALL_TIMEOUT {
        let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) else {
            continue;
        };
        last_progress = Instant::now();
        if let Some(n) = arrivals::take(tally, &message).filter(|n| numbers.contains(n))
            && let times @ None = &mut arrived[(n - numbers.start) as usize]
        {
            let timestamp_ms = message.timestamp().to_millis().unwrap_or(0);
            let appended = schedule.micros_of_timestamp(timestamp_ms);
            *times = Some((appended, schedule.micros(last_progress)));
            open -= 1;
        }
    }
    arrived
}

/// Loads the lanes for about `seconds`, as one step of a warm-up. Debezium is loaded throughout, and
/// the others take turns. The result has only the first failure, if there is one.
pub fn load(lanes: &mut [Lane], seconds: u64) -> Figure {
    let (debezium, others): (Vec<&mut Lane>, Vec<&mut Lane>) = lanes
        .iter_mut()
        .partition(|lane| lane.contender.is_debezium());
    let failed = std::thread::scope(|scope| {
        let debezium = (debezium.into_iter())
            .map(|lane| scope.spawn(move || lane.load_with_each_interval(seconds)));
        let threads = Vec::from_iter(debezium);
        let turn = seconds.div_ceil(others.len().max(1) as u64);
        let mut rounds = Vec::new();
        for lane in others {
            rounds.push(lane.round(Duration::ZERO, turn));
        }
        rounds.extend(
            threads
                .into_iter()
                .flat_map(|thread| thread.join().unwrap()),
        );
        rounds.into_iter().find_map(|round| round.figure.failed)
    });
    Figure {
        failed,
        ..Figure::default()
    }
}
