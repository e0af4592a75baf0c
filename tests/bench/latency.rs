//! Measures the time from COMMIT until a consumer has the record, at a fixed rate of single-event
//! transactions, and the time from process start to the first record.
//!
//! The writers follow a fixed schedule, so a late write does not postpone the next one. Its
//! lateness is not measured, because an event's clock starts when its COMMIT returns. With
//! `synchronous_commit = on`, that is about when the server can send it.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use rdkafka::Message as _;

use crate::arrivals;
use crate::backlog::{OLTP_ROWS, Workload};
use crate::contenders::{Contender, Transport};
use crate::figures::Figure;
use crate::processes;
use crate::site::BenchEnv;
use crate::steady::{Bench, KEYS, Schedule, insert};
use crate::support::tally::Tally;

/// The workload name of the startup experiment.
pub const FIRST_MESSAGE: &str = "first_message";

/// A steady load of single-event transactions.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    pub name: &'static str,
    pub rate_per_s: u64,
    /// The number of rows that each transaction also inserts into a table that is not published.
    pub other_rows: u64,
}

pub const LIGHT: Load = Load {
    name: "1000_per_s",
    rate_per_s: 1_000,
    other_rows: 0,
};
pub const HEAVY: Load = Load {
    name: "5000_per_s",
    rate_per_s: 5_000,
    other_rows: 0,
};
pub const OLTP: Load = Load {
    name: "oltp",
    rate_per_s: 500,
    other_rows: OLTP_ROWS,
};

pub fn latency(
    contender: Contender,
    load: Load,
    seconds: u64,
    warm_up_s: u64,
    site: &BenchEnv,
) -> Figure {
    let Load {
        name: workload,
        rate_per_s,
        other_rows,
    } = load;
    let events = rate_per_s * (warm_up_s + seconds);
    let mut bench = Bench::new(
        Workload {
            other_rows,
            ..Workload::single(workload, events)
        },
        site,
    );
    let mut figure = Figure::new("latency", contender.name(), Transport::Tls.name(), workload);
    figure.events = events;
    let process = bench.start(contender, site);
    bench.wait_until_streaming(contender, &process);

    let mut readable = vec![-1_i64; events as usize];
    let mut appended = readable.clone();
    let consumer = arrivals::consumer(std::slice::from_ref(&bench.topic));
    let mut tally = Tally::new(events, KEYS);
    let _ = consumer.poll(Duration::from_secs(1)); // lets the consumer fetch its metadata
    let times = Schedule::new(events, rate_per_s);
    std::thread::scope(|scope| {
        times.write(scope, &bench.backlog);
        let mut open = events;
        let mut last_progress = Instant::now();
        let limit = Duration::from_secs(60);
        while open > 0 && last_progress.elapsed() < limit {
            if let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) {
                last_progress = Instant::now();
                if let Some(n) = arrivals::take(&mut tally, &message)
                    && readable[n as usize] < 0
                {
                    readable[n as usize] = times.micros(last_progress);
                    let timestamp_ms = message.timestamp().to_millis().unwrap_or(0);
                    appended[n as usize] = times.micros_of_timestamp(timestamp_ms);
                    open -= 1;
                }
            }
        }
    });
    figure.count(tally.counts());
    figure.cpu_us_per_event =
        processes::usage(process.pid()).map(|u| u.cpu_s * 1e6 / events as f64);
    figure.rss_peak_bytes = processes::rss_peak_bytes(process.pid());
    bench.end(process, &mut figure);

    let counted = (rate_per_s * warm_up_s) as usize..events as usize;
    let load_all = |times: &[AtomicI64]| -> Vec<i64> {
        times.iter().map(|t| t.load(Ordering::Relaxed)).collect()
    };
    let (sent, committed) = (load_all(&times.sent), load_all(&times.committed));
    let quantile_ms = |from: &[i64], to: &[i64], quantile: f64| {
        let mut all: Vec<i64> = counted.clone().map(|n| to[n] - from[n]).collect();
        all.sort_unstable();
        Some(all[((all.len() - 1) as f64 * quantile).round() as usize] as f64 / 1e3)
    };
    figure.p50_ms = quantile_ms(&committed, &readable, 0.5);
    figure.p99_ms = quantile_ms(&committed, &readable, 0.99);
    figure.max_ms = quantile_ms(&committed, &readable, 1.0);
    figure.p99_commit_ms = quantile_ms(&sent, &committed, 0.99);
    figure.p99_appended_ms = quantile_ms(&committed, &appended, 0.99);
    let last = committed.iter().copied().max().unwrap_or(0);
    let reached_per_s = events as f64 * 1e6 / last as f64;
    figure.rate_per_s = Some(reached_per_s);
    figure
}

/// Measures the time from process start until a connected consumer has an event that was already
/// waiting.
pub fn start_up(contender: Contender, times: u64, site: &BenchEnv) -> Figure {
    let mut figure = Figure::new(
        "startup",
        contender.name(),
        Transport::Tls.name(),
        FIRST_MESSAGE,
    );
    figure.events = times;
    let mut bench = Bench::new(Workload::single(FIRST_MESSAGE, times), site);
    let consumer = arrivals::consumer(std::slice::from_ref(&bench.topic));
    let mut tally = Tally::new(times, KEYS);
    let mut all = Vec::new();
    let insert = bench.backlog.client.prepare(&insert(0)).unwrap();
    for n in 0..times {
        bench
            .backlog
            .client
            .execute(&insert, &[&n.cast_signed()])
            .unwrap();
        let _ = consumer.poll(Duration::from_millis(500));
        let began = Instant::now();
        let process = bench.start(contender, site);
        loop {
            assert!(
                began.elapsed() < Duration::from_secs(60),
                "no message: {}",
                process.last_log_line()
            );
            if let Some(Ok(message)) = consumer.poll(Duration::from_millis(100)) {
                let elapsed = began.elapsed();
                if arrivals::take(&mut tally, &message) == Some(n) {
                    all.push((elapsed - bench.prepared_in).as_secs_f64() * 1e3);
                    break;
                }
            }
        }
        figure.rss_peak_bytes = processes::rss_peak_bytes(process.pid());
        bench.stop(process, &mut figure);
    }
    bench.topic.delete();
    figure.count(tally.counts());
    figure.p50_ms = crate::figures::median(&all);
    figure.max_ms = all.iter().copied().reduce(f64::max);
    figure
}
