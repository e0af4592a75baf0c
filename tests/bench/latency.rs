//! The loads under which latency is measured, and the time from process start to the first record.

use std::time::{Duration, Instant};

use crate::arrivals;
use crate::backlog::{OLTP_ROWS, Workload};
use crate::contenders::{Contender, Transport};
use crate::figures::Figure;
use crate::processes;
use crate::site::BenchEnv;
use crate::steady::{Bench, KEYS, insert};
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
