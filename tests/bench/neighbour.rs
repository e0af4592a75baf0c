//! Measures how long events wait after the COMMIT of a batch job on another table, and how much of
//! that job the server writes to disk for the slot.

use std::time::{Duration, Instant};

use rdkafka::consumer::BaseConsumer;

use crate::arrivals;
use crate::backlog::{self, Workload};
use crate::contenders::{Contender, Transport};
use crate::figures::Figure;
use crate::processes;
use crate::site::BenchEnv;
use crate::steady::{Bench, KEYS, insert};
use crate::support::eventually;
use crate::support::tally::Tally;

/// The batch jobs, as (name, number of events that the job itself writes).
pub const JOBS: [(&str, u64); 2] = [("no_events", 0), ("100_events", 100)];

/// The job's statements. After each, it waits until a separately committed event has arrived, so
/// that what remains at its COMMIT is not simply a decoding backlog.
const STEPS: u64 = 50;
/// The number of events that are committed one after another after the job.
const EVENTS_AFTER: u64 = 20;

pub fn neighbour(
    contender: Contender,
    (workload, job_events): (&'static str, u64),
    rows: u64,
    site: &BenchEnv,
) -> Figure {
    let events = job_events + STEPS + EVENTS_AFTER;
    assert!(events <= KEYS, "each event needs a key of its own");
    let mut figure = Figure::new("batch", contender.name(), Transport::Tls.name(), workload);
    figure.events = events;
    let mut bench = Bench::new(Workload::single(workload, events), site);
    let process = bench.start(contender, site);
    bench.wait_until_streaming(contender, &process);
    let mut arrivals = Reader {
        consumer: arrivals::consumer(std::slice::from_ref(&bench.topic)),
        tally: Tally::new(events, KEYS),
        has_arrived: vec![false; events as usize],
    };
    let mut job_client = bench.backlog.server.connect(bench.backlog.database());
    let mut job = job_client.transaction().unwrap();
    let insert = insert(0);
    let mut commit = |n: u64| {
        let client = &mut bench.backlog.client;
        client.execute(&insert, &[&n.cast_signed()]).unwrap();
    };

    for step in 0..STEPS {
        job.batch_execute(&backlog::insert_other_rows(rows / STEPS))
            .unwrap();
        for n in step * job_events / STEPS..(step + 1) * job_events / STEPS {
            job.execute(&insert, &[&n.cast_signed()]).unwrap();
        }
        commit(job_events + step);
        arrivals.wait_for(job_events + step);
    }
    job.commit().unwrap();
    let mut since = Instant::now();
    let mut longest = Duration::ZERO;
    for n in events - EVENTS_AFTER..events {
        commit(n);
        (0..=n).for_each(|n| arrivals.wait_for(n));
        longest = longest.max(since.elapsed());
        since = Instant::now();
    }
    figure.max_ms = Some(longest.as_secs_f64() * 1e3);
    figure.count(arrivals.tally.counts());
    figure.rss_peak_bytes = processes::rss_peak_bytes(process.pid());
    bench.end(process, &mut figure);
    let spilled = "SELECT spill_bytes FROM pg_stat_replication_slots WHERE slot_name = $1";
    let row = eventually("the slot has statistics", || {
        bench
            .backlog
            .client
            .query_opt(spilled, &[&bench.slot])
            .unwrap()
    });
    figure.spilled_bytes = Some(row.get::<_, i64>(0).cast_unsigned());
    figure
}

struct Reader {
    consumer: BaseConsumer,
    tally: Tally,
    has_arrived: Vec<bool>,
}

impl Reader {
    fn wait_for(&mut self, n: u64) {
        let deadline = Instant::now() + Duration::from_secs(120);
        while !self.has_arrived[n as usize] {
            assert!(Instant::now() < deadline, "event {n} does not arrive");
            if let Some(Ok(message)) = self.consumer.poll(Duration::from_millis(100))
                && let Some(arrived) = arrivals::take(&mut self.tally, &message)
            {
                self.has_arrived[arrived as usize] = true;
            }
        }
    }
}
