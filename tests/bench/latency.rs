//! Measures the time from COMMIT until a consumer has the record, at a fixed rate of single-event
//! transactions, and the time from process start to the first record.
//!
//! The writers follow a fixed schedule, so a late write does not postpone the next one. Its
//! lateness is not measured, because an event's clock starts when its COMMIT returns. With
//! `synchronous_commit = on`, that is about when the server can send it.

use std::time::{Duration, Instant};

use crate::arrivals;
use crate::backlog::{OLTP_ROWS, Workload};
use crate::contenders::{Contender, Transport};
use crate::figures::Figure;
use crate::lane::{EventTimes, Lane};
use crate::processes;
use crate::site::BenchEnv;
use crate::steady::{Bench, KEYS, Route, insert};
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
    let mut lane = Lane::start(contender, load, Route::direct(&site.kafka.brokers()), site);
    let round = lane.round(Duration::from_secs(warm_up_s), seconds);
    let latency = |event: &EventTimes| event.consumed - event.committed;
    let mut figure = Figure {
        p50_ms: round.quantile_ms(latency, 0.5),
        p99_ms: round.quantile_ms(latency, 0.99),
        max_ms: round.quantile_ms(latency, 1.0),
        p99_commit_ms: round.quantile_ms(|event| event.committed - event.sent, 0.99),
        p99_appended_ms: round.quantile_ms(|event| event.appended - event.committed, 0.99),
        ..round.figure
    };
    lane.end(&mut figure);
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
