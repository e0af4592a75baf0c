//! Tests the worker while the wall clock jumps.

use std::path::{Path, PathBuf};
use std::time::Duration;

use crate::support::progress::{wait_for_more_events, wait_until_confirmed};
use crate::support::servers::debian_package;
use crate::support::test_env::{Load, TestEnv};
use crate::support::worker::Worker;

/// Returns the reason why these tests cannot run on this machine, if any.
fn missing() -> Option<String> {
    library().err()
}

/// Finds libfaketime, which Debian installs in an architecture-specific directory.
fn library() -> Result<PathBuf, String> {
    let folders = std::fs::read_dir(debian_package("libfaketime")?.join("usr/lib"))
        .map_err(|e| e.to_string())?;
    let mut places = folders
        .flatten()
        .map(|folder| folder.path().join("faketime/libfaketimeMT.so.1"));
    places
        .find(|place| place.exists())
        .ok_or_else(|| "Debian's libfaketime has no library".to_owned())
}

/// Sets the fake clock atomically, because the worker reads the file whenever it gets the time.
fn set(clock: &Path, to: &str) {
    let next = clock.with_extension("next");
    std::fs::write(&next, to).unwrap();
    std::fs::rename(next, clock).unwrap();
}

/// Starts a worker whose wall clock is controlled by a file. The monotonic clock stays real,
/// because it never jumps.
fn with_clock(env: &TestEnv, clock: &Path) -> Worker {
    let library = library().unwrap();
    set(clock, "+0");
    let environment = [
        ("LD_PRELOAD", library.to_str().unwrap()),
        ("FAKETIME_TIMESTAMP_FILE", clock.to_str().unwrap()),
        ("FAKETIME_NO_CACHE", "1"),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
    ];
    let mut worker = Worker::start_in(&environment, &env.config, &[]);
    worker.wait_until_streaming();
    worker
}

/// Since version 4.0, Kafka rejects records that are more than an hour in the future
/// (`message.timestamp.after.max.ms`).
#[apply(test)]
#[unless(missing)]
fn the_worker_waits_while_kafka_rejects_its_timestamps() {
    let mut env = TestEnv::new();
    env.settings.witness = "kind = 'none'".to_owned(); // the witness write would fail first
    env.write_config();
    env.init();
    let clock = env.config.with_file_name("clock");
    let mut worker = with_clock(&env, &clock);
    env.insert(1, 5);
    env.wait_delivered();
    set(&clock, "+7200");
    env.insert(2, 1); // a partition's first record is sent alone, so Kafka's error refers to this one
    worker.wait_for_log("waiting: "); // until the clock is correct
    set(&clock, "+0");
    env.wait_delivered();
    assert!(worker.halts().is_empty(), "{:#?}", worker.log());
    worker.stop();
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn a_clock_that_jumps_by_an_hour_has_no_effect() {
    let mut env = TestEnv::new();
    env.init();
    let clock = env.config.with_file_name("clock");
    let jump = |to: &str| set(&clock, to);
    let mut worker = with_clock(&env, &clock);
    let load = Load::start(&env, 2, Duration::from_millis(2));
    for time in ["+3600", "-3600", "+0"] {
        wait_for_more_events(&env, 200);
        jump(time);
    }
    wait_for_more_events(&env, 200);
    load.stop();
    assert_eq!(wait_until_confirmed(&mut env), 0);
    assert_eq!(worker.stream_starts().len(), 1, "{:#?}", worker.log());
    let of_the_future = |ms: i64| ms > now_ms() + 3_000_000;
    let jumped = env
        .topic
        .read()
        .iter()
        .any(|m| m.timestamp_ms.is_some_and(of_the_future));
    assert!(jumped, "the clock did not jump");
    worker.stop();
}

fn now_ms() -> i64 {
    let now = std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .unwrap();
    i64::try_from(now.as_millis()).unwrap()
}
