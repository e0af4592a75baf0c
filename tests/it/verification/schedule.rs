//! An incident brings the next pass forward, and slow scans postpone it.

use std::time::SystemTime;

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, KafkaProxy, METADATA, rewrite_metadata};
use crate::support::proxied::behind_proxy;
use crate::support::pruning::{EAGER, calm};
use crate::support::servers::free_port;
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large, small_limit};
use crate::support::verification::{miss_event, unverified_ids};
use crate::support::worker::Worker;

fn every(interval: &str, mut env: TestEnv) -> TestEnv {
    env.configure(set().worker(format!("{EAGER}\n[verify]\ninterval = '{interval}'")));
    env
}

fn has_recent_pass(env: &mut TestEnv) -> bool {
    env.value("SELECT EXISTS (SELECT FROM outbox_tailer.verification WHERE finished_at > now() - interval '30 min')")
}

fn wait_for_pass(env: &mut TestEnv) {
    eventually("a pass is complete", || has_recent_pass(env).then_some(()));
}

/// Makes the last pass an hour old, which a worker reads at its next session.
fn backdate_pass(env: &mut TestEnv) {
    env.sql(
        "UPDATE outbox_tailer.verification SET finished_at = now() - interval '1 hour', written_by = DEFAULT",
    );
}

#[apply(test)]
fn a_loss_at_a_restart_is_reported_before_a_long_interval_ends() {
    let mut env = every("6h", calm());
    env.exempt(EVENTS, "the test makes the stream miss an event");
    env.exempt(POSITIONS, "the test advances the position");
    env.init();
    let mut worker = env.start_streaming();
    wait_for_pass(&mut env);
    worker.stop();
    let missed = miss_event(&mut env);
    backdate_pass(&mut env);
    let mut worker = env.start_streaming();
    wait_for_pass(&mut env);
    assert_eq!(unverified_ids(&env), [missed]);
    worker.stop();
}

/// Asserts that a pass follows the incident, but not the retry of parked events before it.
fn assert_pass_follows(incident: fn(&KafkaProxy, &mut Worker)) {
    let mut env = every("6h", small_limit(""));
    env.exempt(EVENTS, "an event stays parked");
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    configure_on_poison(&mut env, "park_key");
    let (mut env, proxy) = behind_proxy(env, false);
    let mut worker = env.start_streaming();
    insert_large(&mut env);
    env.wait_confirmed();
    wait_for_pass(&mut env);
    backdate_pass(&mut env);
    assert_eq!(
        env.run(&["parked", "--retry", "--wait", "100"]).code,
        Some(3)
    );
    worker.wait_for_session(2);
    // A pass that was due would start within a quarter of this.
    std::thread::sleep(std::time::Duration::from_secs(1));
    let began = SystemTime::now();
    incident(&proxy, &mut worker);
    wait_for_pass(&mut env);
    assert!(
        env.value::<SystemTime>("SELECT max(started_at) FROM outbox_tailer.verification") > began
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_kafka_outage_brings_the_next_pass_forward() {
    assert_pass_follows(|proxy, worker| {
        proxy.set_rule(|_| Action::DropResponse);
        eventually("the worker notices", || {
            (worker.get("/readyz").0 != 200).then_some(())
        });
        proxy.set_rule(|_| Action::Forward);
    });
}

#[apply(test)]
#[before_release]
fn a_change_of_leaders_brings_the_next_pass_forward() {
    assert_pass_follows(|proxy, _| {
        proxy.set_rule(|request| {
            let ports = [request.port; 2];
            match request.api_key {
                METADATA => Action::Rewrite(Box::new(move |response, version| {
                    rewrite_metadata(response, version, &ports, 2)
                })),
                _ => Action::Forward,
            }
        });
    });
}

#[apply(test)]
#[before_release]
fn a_stretched_pause_is_logged() {
    let mut env = every("1s", calm());
    env.init();
    env.note_bytes = 1000;
    env.insert_many(1, 20_000);
    let mut worker = env.start_streaming();
    let line = eventually("two scans are slow", || {
        // Each pass then reads all rows.
        env.sql("UPDATE outbox_event SET revision = revision");
        env.sql("VACUUM (TRUNCATE off) outbox_event");
        worker.logged("stretching the pause").pop()
    });
    assert_eq!(line["level"], "INFO");
    worker.stop();
}
