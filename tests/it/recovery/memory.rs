//! An automatic recovery stays within the worker's memory limit, or declines.

use std::process::Command;
use std::time::Duration;

use crate::support::pruning::watermark_passed;
use crate::support::recovery::{RECOVERED, all_arrive, audited, drop_slot, environment, recovers};
use crate::support::test_env::TestEnv;
use crate::support::worker::{Worker, with_program};
use crate::support::{eventually, within};

const WRAPPER: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/tests/it/recovery/with-memory-limit.sh"
);

/// Returns the reason why these tests cannot run on this machine, if any.
fn missing() -> Option<String> {
    let probe = Command::new(WRAPPER).env("PROGRAM", "true").output();
    (!probe.is_ok_and(|probe| probe.status.success()))
        .then(|| "simulating a memory limit needs user and mount namespaces".to_owned())
}

fn start_with_limit(env: &TestEnv, mib: u64) -> Worker {
    let program = std::env::var("OUTBOX_TAILER_PROGRAM");
    let program = program
        .as_deref()
        .unwrap_or(env!("CARGO_BIN_EXE_outbox-tailer"));
    let limit = (mib << 20).to_string();
    let variables = [("PROGRAM", program), ("LIMIT_BYTES", &limit)];
    with_program(WRAPPER.into(), || {
        Worker::start_in(&variables, &env.config, &[])
    })
}

#[apply(test)]
#[before_release]
#[unless(missing)]
fn a_gap_above_the_memory_limit_is_recovered_once_the_limit_is_raised() {
    let mut env = environment("");
    let mut worker = env.start_streaming();
    env.insert(1, 1000);
    watermark_passed(&mut env);
    worker.stop();
    drop_slot(&mut env);
    env.insert(1, 2000);

    let mut worker = start_with_limit(&env, 1);
    eventually("the worker halts", || {
        assert_eq!(audited(&mut env, "recover-start"), 0);
        worker.halts().pop()
    });
    env.wait_refusal_recorded();
    let need = "recover needs about 72.7 MiB for 2000 unproven rows";
    for text in [
        worker.wait_for_refusal("gap"),
        env.status()["summary"].to_string(),
    ] {
        assert!(text.contains(need), "{text}");
    }
    assert_eq!(env.topic.count(), 1000);
    worker.stop();

    assert_eq!(recovers(&mut start_with_limit(&env, 73)), 2000);
    assert_eq!(all_arrive(&mut env), 0);
}

/// The second recovery finds a record for each row, which takes the most memory.
#[apply(test)]
#[before_release]
#[unless(missing)]
fn half_a_million_events_are_recovered_within_the_shipped_limit() {
    let mut env = environment("");
    drop_slot(&mut env);
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT n / 4, n % 4 + 1, 'E', to_jsonb(n) FROM generate_series(0, 499999) n",
    );
    for published in [500_000, 0] {
        let mut worker = start_with_limit(&env, 256);
        // A debug build on a busy machine needs longer than the usual limit.
        within(Duration::from_secs(900), "the recovery ends", &mut || {
            worker.logged(RECOVERED).pop().or(worker.halts().pop())
        });
        assert_eq!(recovers(&mut worker), published);
        let peak_mib = worker.peak_rss_bytes() >> 20;
        eprintln!("published={published} peak_mib={peak_mib}");
        assert!(peak_mib < 256);
        worker.stop();
        drop_slot(&mut env);
        env.sql(&format!(
            "DELETE FROM outbox_tailer.watermark WHERE slot = '{}'",
            env.slot
        ));
    }
}
