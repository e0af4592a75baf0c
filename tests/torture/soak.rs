//! Keeps one worker process running through many faults, and checks that its memory, its file
//! descriptors and its own tables do not grow. It exports a span for every event.

use std::fs;
use std::time::{Duration, Instant};

use crate::environment::{FaultKind, TortureEnv};
use crate::support::worker::status_bytes;

/// The faults that a worker survives. They are injected in turn, again and again.
pub const FAULTS: [FaultKind; 3] = [FaultKind::Postgres, FaultKind::Broker, FaultKind::Requests];

/// How long the worker streams undisturbed before each sample.
const CALM: Duration = Duration::from_secs(30);

/// The name of each measurement, and by how much it may grow beyond a quarter.
const MEASUREMENTS: [(&str, u64); 3] = [("memory_kb", 0), ("descriptors", 0), ("tables_kb", 64)];

pub fn run(torture: &mut TortureEnv<'_>, duration: Duration) {
    // The worker's tables need autovacuum, which by default would never run: the server crashes
    // again within a minute.
    torture.env.reload("SET autovacuum_naptime = '10s'");
    let began = Instant::now();
    let mut samples = Vec::new();
    while began.elapsed() < duration || samples.len() < 3 {
        torture.run(&FAULTS);
        let spans_before = span_count(torture);
        std::thread::sleep(CALM); // part of the load
        assert!(
            span_count(torture) > spans_before,
            "no span has arrived since the faults"
        );
        let sample = sample(torture);
        eprintln!("soak: {} s, {sample:?}", began.elapsed().as_secs());
        samples.push(sample);
    }
    println!("soak: {} spans arrived", span_count(torture));
    let third = samples.len() / 3;
    for (at, (name, slack)) in MEASUREMENTS.into_iter().enumerate() {
        let [first, last] = [&samples[..third], &samples[samples.len() - third..]]
            .map(|part| part.iter().map(|sample| sample[at]).max().unwrap());
        println!("soak: {name} reached {first} in the first third, and {last} in the last");
        if last > first + first / 4 + slack {
            let growth = format!("{name} grew from {first} to {last}");
            torture.figures.broken.push(growth);
        }
    }
}

fn span_count(torture: &TortureEnv<'_>) -> u64 {
    torture.collector.as_ref().unwrap().span_count()
}

fn sample(torture: &mut TortureEnv<'_>) -> [u64; MEASUREMENTS.len()] {
    let pid = torture.worker.pid();
    let tables: i64 = torture.env.value(
        "SELECT sum(pg_total_relation_size(oid))::bigint FROM pg_class
         WHERE relnamespace = 'outbox_tailer'::regnamespace AND relkind = 'r'",
    );
    [
        status_bytes(pid, "RssAnon").unwrap() >> 10,
        fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count() as u64,
        tables as u64 >> 10,
    ]
}
