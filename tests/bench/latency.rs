//! Measures the time from COMMIT until a consumer has the record, at a fixed rate of single-event
//! transactions, and the time from process start to the first record.
//!
//! The writers follow a fixed schedule, so a late write does not postpone the next one. Its
//! lateness is not measured, because an event's clock starts when its COMMIT returns. With
//! `synchronous_commit = on`, that is about when the server can send it.

use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use crate::arrivals;
use crate::contenders::{Contender, Transport};
use crate::figures::Figure;
use crate::processes;
use crate::site::BenchEnv;
use crate::steady::{Bench, KEYS, Schedule, insert};
use crate::support::tally::Tally;

/// The workload name of the startup experiment.
pub const FIRST_MESSAGE: &str = "first_message";
pub const RATES_PER_S: [(u64, &str); 3] = [
    (100, "100_per_s"),
    (1_000, "1000_per_s"),
    (5_000, "5000_per_s"),
];

pub fn latency(
    contender: Contender,
    (rate_per_s, workload): (u64, &str),
    seconds: u64,
    warm_up_s: u64,
    site: &BenchEnv,
) -> Figure {
    let events = rate_per_s * (warm_up_s + seconds);
    let mut bench = Bench::new(events, site);
    let mut figure = Figure::new("latency", contender.name(), Transport::Tcp.name(), workload);
    figure.events = events;
    let process = bench.start(contender, site);
    bench.wait_until_streaming(&process);

    let mut readable = vec![-1_i64; events as usize];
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
    let since = |times: &[AtomicI64]| -> Vec<f64> {
        let since = |n: usize| (readable[n] - times[n].load(Ordering::Relaxed)) as f64 / 1e3;
        let mut all: Vec<f64> = counted.clone().map(since).collect();
        all.sort_by(f64::total_cmp);
        all
    };
    let committed = since(&times.committed);
    let sent = since(&times.sent);
    let quantile =
        |sorted: &[f64], of: f64| Some(sorted[((sorted.len() - 1) as f64 * of).round() as usize]);
    figure.p50_ms = quantile(&committed, 0.5);
    figure.p99_ms = quantile(&committed, 0.99);
    figure.max_ms = quantile(&committed, 1.0);
    figure.p50_from_send_ms = quantile(&sent, 0.5);
    figure.p99_from_send_ms = quantile(&sent, 0.99);
    let last = times
        .committed
        .iter()
        .map(|t| t.load(Ordering::Relaxed))
        .max()
        .unwrap_or(0);
    let reached_per_s = events as f64 * 1e6 / last as f64;
    figure.rate_per_s = Some(reached_per_s);
    if reached_per_s < 0.95 * rate_per_s as f64 {
        figure.fail(&format!(
            "the writers reached only {reached_per_s:.0} commits a second"
        ));
    }
    figure
}

/// Measures the time from process start until a connected consumer has an event that was already
/// waiting.
pub fn start_up(contender: Contender, times: u64, site: &BenchEnv) -> Figure {
    let mut figure = Figure::new(
        "startup",
        contender.name(),
        Transport::Tcp.name(),
        FIRST_MESSAGE,
    );
    figure.events = times;
    let mut bench = Bench::new(times, site);
    let consumer = arrivals::consumer(std::slice::from_ref(&bench.topic));
    let mut tally = Tally::new(times, KEYS);
    let mut all = Vec::new();
    let insert = bench.backlog.client.prepare(&insert()).unwrap();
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
