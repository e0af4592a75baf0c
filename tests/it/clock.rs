//! The clock on the wall jumps.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::alerts::unpacked;
use crate::servers_fail::{all_is_well, flows};
use crate::support::bed::{Bed, Load};
use crate::support::worker::Worker;

/// Why these tests cannot run here.
fn missing() -> Option<String> {
    library().err()
}

/// Debian puts it below a folder that is named after the processor.
fn library() -> Result<PathBuf, String> {
    let folders = std::fs::read_dir(unpacked("libfaketime")?.join("usr/lib")).map_err(|e| e.to_string())?;
    let mut places = folders.flatten().map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"));
    places.find(|place| place.exists()).ok_or_else(|| "Debian's libfaketime has no library".to_owned())
}

/// At once: the worker reads the file whenever it asks for the time.
fn set(clock: &Path, to: &str) {
    let next = clock.with_extension("next");
    std::fs::write(&next, to).unwrap();
    std::fs::rename(next, clock).unwrap();
}

/// A worker whose clock goes by a file; only the one on the wall, because the kernel's monotonic one never jumps.
fn with_clock(bed: &Bed, clock: &Path) -> Worker {
    let library = library().unwrap();
    set(clock, "+0");
    let environment = [
        ("LD_PRELOAD", library.to_str().unwrap()),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let mut worker = Worker::start_in(&environment, &bed.config, &[]);
    worker.streams();
    worker
}

/// Since version 4.0 it takes no record that is more than an hour ahead (`message.timestamp.after.max.ms`).
#[apply(test)]
#[unless(missing)]
fn a_clock_that_kafka_does_not_believe_is_waited_for() {
    let mut bed = Bed::new();
    bed.settings.witness = "kind = 'none'".to_owned(); // it would be the first to fail
    bed.write_config();
    bed.init();
    let clock = bed.config.with_file_name("clock");
    let mut worker = with_clock(&bed, &clock);
    bed.insert(1, 5);
    bed.arrived();
    set(&clock, "+7200");
    bed.insert(2, 1); // the first of its partition goes alone, so that Kafka means this one
    worker.says("waiting: "); // for a clock that is right
    set(&clock, "+0");
    bed.arrived();
    assert!(worker.logged("refused: ").is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
#[unless(missing)]
fn a_clock_that_jumps_by_an_hour_disturbs_nothing() {
    let mut bed = Bed::new();
    bed.init();
    let clock = bed.config.with_file_name("clock");
    let jump = |to: &str| set(&clock, to);
    let mut worker = with_clock(&bed, &clock);
    let load = Load::start(&bed, 2, Duration::from_millis(2));
    for time in ["+3600", "-3600", "+0"] {
        flows(&bed, 200);
        jump(time);
    }
    flows(&bed, 200);
    load.stop();
    assert_eq!(all_is_well(&mut bed), 0);
    assert_eq!(worker.logged("streaming").len(), 1, "{:#?}", worker.log());
    let of_the_future = |ms: i64| ms > now_ms() + 3_000_000;
    let jumped = bed.topic.read().iter().any(|m| m.timestamp_ms.is_some_and(of_the_future));
    assert!(jumped, "the clock did not jump");
    worker.stop();
}

fn now_ms() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap();
    i64::try_from(now.as_millis()).unwrap()
}
