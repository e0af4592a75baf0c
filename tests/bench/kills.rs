//! Measures the interruption after a kill: the time from the signal until a consumer has an event
//! that was committed after it.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crate::arrivals;
use crate::backlog::Workload;
use crate::contenders::{Contender, Transport};
use crate::figures::{Figure, median};
use crate::site::BenchEnv;
use crate::steady::{Bench, KEYS, Schedule};
use crate::support::tally::Tally;

/// The two kinds of successor: a worker started right after the kill, or a standby worker.
pub const NEXT: [(bool, &str); 2] = [(false, "next_start"), (true, "standby")];

const RATE_PER_S: u64 = 1_000;
/// The time that a successor has to take over and catch up.
const RECOVERY: Duration = Duration::from_secs(4);
/// How long a standby worker waits before the kill. Its backoff has then reached the limit.
const STANDING_BY: Duration = Duration::from_secs(15);

pub fn kills(
    contender: Contender,
    (standby, workload): (bool, &'static str),
    times: u32,
    site: &BenchEnv,
) -> Figure {
    let between = RECOVERY + STANDING_BY * u32::from(standby);
    let events = RATE_PER_S * (between * times + RECOVERY).as_secs();
    let mut bench = Bench::new(Workload::single(workload, events), site);
    let mut figure = Figure::new("kill", contender.name(), Transport::Tls.name(), workload);
    figure.events = times.into();
    let mut ready: Vec<_> = (0..=times + 1)
        .map(|_| bench.prepare(contender, site))
        .collect();
    let mut start = || ready.pop().expect("one more than are killed").start();
    let mut working = start();
    bench.wait_until_streaming(contender, &working);
    let mut waiting = standby.then(&mut start);

    let consumer = arrivals::consumer(std::slice::from_ref(&bench.topic));
    let _ = consumer.poll(Duration::from_secs(1)); // lets the consumer fetch its metadata
    let mut tally = Tally::new(events, KEYS);
    let mut readable = vec![-1_i64; events as usize];
    let mut killed = Vec::new();
    let times_of = Schedule::new(events, RATE_PER_S);
    std::thread::scope(|scope| {
        times_of.write(scope, &bench.backlog);
        let mut open = events;
        let mut last_progress = Instant::now();
        let mut next_kill = Instant::now() + between;
        while open > 0 && last_progress.elapsed() < Duration::from_secs(60) {
            if killed.len() < times as usize && Instant::now() > next_kill {
                killed.push(times_of.micros(Instant::now()));
                working.kill();
                working = waiting.take().unwrap_or_else(&mut start);
                next_kill += between;
            }
            // Start the next standby only after the previous one has the slot, so that they do not
            // race.
            if standby && waiting.is_none() && Instant::now() + STANDING_BY > next_kill {
                waiting = Some(start());
            }
            if let Some(Ok(message)) = consumer.poll(Duration::from_millis(20)) {
                last_progress = Instant::now();
                if let Some(n) = arrivals::take(&mut tally, &message)
                    && readable[n as usize] < 0
                {
                    readable[n as usize] = times_of.micros(last_progress);
                    open -= 1;
                }
            }
        }
    });
    let after = |kill: &i64| {
        let later = |&n: &usize| times_of.committed[n].load(Ordering::Relaxed) > *kill;
        let first = (0..events as usize)
            .filter(later)
            .map(|n| readable[n])
            .min();
        (first.unwrap_or(i64::MAX) - kill) as f64 / 1e3
    };
    let waited: Vec<f64> = killed.iter().map(after).collect();
    figure.p50_ms = median(&waited);
    figure.max_ms = waited.iter().copied().reduce(f64::max);
    figure.count(tally.counts());
    if contender == Contender::TailerOnce && figure.repeats != Some(0) {
        figure.fail("an event was duplicated");
    }
    drop(waiting);
    bench.end(working, &mut figure);
    figure
}
