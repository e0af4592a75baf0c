//! The worker chooses the interval. An incident brings the next pass forward, and slow scans postpone it.

use std::time::SystemTime;

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, KafkaProxy, METADATA, rewrite_metadata};
use crate::support::monitoring::{scrape, wait_for_metric};
use crate::support::proxied::behind_proxy;
use crate::support::pruning::{EAGER, PARTITIONED, calm, partitioned};
use crate::support::servers::{free_port, shared_kafka, shared_postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, POSITIONS, TestEnv};
use crate::support::unpublishable::{configure_on_poison, insert_large, small_limit};
use crate::support::verification::{miss_event, unverified_ids};
use crate::support::worker::Worker;

const INTERVAL: &str = "verification_interval_seconds";
const BROUGHT_FORWARD: &str = "brings the next verification pass forward";
const EMPTY_PARTITION: &str =
    "CREATE TABLE empty PARTITION OF outbox_event FOR VALUES FROM ('2018-01-01') TO ('2019-01-01')";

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

/// Lets a worker with `on_poison = "park_key"` read that its last pass is an hour old. The retry of a
/// parked event starts a session, and is no incident.
fn backdate_pass_of(worker: &mut Worker, env: &mut TestEnv) {
    insert_large(env);
    env.wait_confirmed();
    wait_for_pass(env);
    backdate_pass(env);
    assert_eq!(
        env.run(&["parked", "--retry", "--wait", "100"]).code,
        Some(3)
    );
    worker.wait_for_session(2);
}

/// Asserts that a pass follows the incident, but not the retry of parked events before it.
fn assert_pass_follows(incident: fn(&KafkaProxy, &mut Worker)) {
    let mut env = every("6h", small_limit(""));
    env.exempt(EVENTS, "an event stays parked");
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    configure_on_poison(&mut env, "park_key");
    let (mut env, proxy) = behind_proxy(env, false);
    let mut worker = env.start_streaming();
    backdate_pass_of(&mut worker, &mut env);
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

/// Attaches a partition that has a row, and returns the id of that event.
fn attach_with_row(env: &mut TestEnv) -> String {
    env.sql("CREATE TABLE filled (LIKE outbox_event INCLUDING ALL)");
    let id = env.value(
        "INSERT INTO filled (order_id, revision, event_type, payload, at)
         VALUES (-1, 1, 'Missed', '1', '2019-06-01') RETURNING event_id::text",
    );
    env.sql(
        "ALTER TABLE outbox_event ATTACH PARTITION filled FOR VALUES FROM ('2019-01-01') TO ('2020-01-01')",
    );
    id
}

/// Asserts that a pass lists the event that `lose` returns, long before the interval ends.
fn assert_loss_is_reported_early(lose: fn(&mut TestEnv) -> String) {
    let limit = [("max.message.bytes", "100000")];
    let env = TestEnv::with(shared_postgres(), shared_kafka(), PARTITIONED, &limit);
    let mut env = every("6h", env);
    env.exempt(EVENTS, "the stream misses an event, and one stays parked");
    configure_on_poison(&mut env, "park_key");
    env.init();
    let mut worker = env.start_streaming();
    // None of these is suspicious. The worker reads the catalog again for its second session.
    env.sql(EMPTY_PARTITION);
    env.sql("VACUUM (FREEZE, ANALYZE) outbox_event");
    backdate_pass_of(&mut worker, &mut env);
    assert!(worker.logged(BROUGHT_FORWARD).is_empty());

    let missed = lose(&mut env);
    wait_for_pass(&mut env);
    assert_eq!(unverified_ids(&env), [missed]);
    assert_eq!(worker.wait_for_log(BROUGHT_FORWARD)["level"], "INFO");
    assert!(worker.halts().is_empty(), "{:#?}", worker.halts());
    worker.stop();
}

#[apply(test)]
fn a_loss_in_a_briefly_unlogged_partition_is_reported_before_a_long_interval_ends() {
    assert_loss_is_reported_early(|env| {
        env.sql("BEGIN; ALTER TABLE present SET UNLOGGED");
        let id = env.value(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload)
             VALUES (-1, 1, 'Missed', '1') RETURNING event_id::text",
        );
        env.sql("ALTER TABLE present SET LOGGED; COMMIT");
        id
    });
}

#[apply(test)]
#[before_release]
fn the_rows_of_an_attached_partition_are_reported_before_a_long_interval_ends() {
    assert_loss_is_reported_early(attach_with_row);
}

#[apply(test)]
fn without_verification_a_new_partition_with_rows_is_logged() {
    let mut env = partitioned();
    env.exempt(EVENTS, "the attached row is not published");
    env.init();
    let mut worker = env.start_streaming();
    env.sql(EMPTY_PARTITION);
    attach_with_row(&mut env);
    let line = worker.wait_for_log("new partition public.filled has rows");
    let names_verify = line.to_string().contains("`outbox-tailer verify`");
    assert!(line["level"] == "INFO" && names_verify, "{line:#}");
    assert_eq!(worker.logged("has rows").len(), 1);
    worker.stop();
}

/// Asserts that the metric and `status` show this interval with these settings.
fn assert_interval(env: &mut TestEnv, sections: &str, seconds: u64) {
    env.configure(set().worker(sections.to_owned()));
    eventually("status works out the interval without a worker", || {
        (env.status()[INTERVAL] == seconds).then_some(())
    });
    let mut worker = env.start_streaming();
    wait_for_metric(&mut worker, INTERVAL, |shown| shown == seconds as f64);
    wait_for_pass(env);
    eventually("status shows the worker's interval", || {
        (env.status()["worker"][INTERVAL] == seconds).then_some(())
    });
    worker.stop();
}

#[apply(test)]
fn the_automatic_interval_follows_the_table_and_the_topic() {
    let mut env = calm();
    env.configure(set().observe(format!("listen = '127.0.0.1:{}'", free_port())));
    // Each row leaves an empty page. Scanning them every 11 minutes reads 50 GB a day.
    env.sql(
        "ALTER TABLE outbox_event SET (fillfactor = 10, autovacuum_enabled = false);
         INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT n, 1, repeat('x', 500), '1' FROM generate_series(1, 46600) n;
         DELETE FROM outbox_event",
    );
    env.init();
    let written = "[verify]\ninterval = 'auto'";
    assert_interval(&mut env, written, 660);
    assert_interval(&mut env, "[prune]\nretention = '7d'", 660);
    env.topic.set("retention.bytes", "1000000000");
    assert_interval(&mut env, written, 600);
    env.topic.set("retention.ms", "3000000");
    assert_interval(&mut env, written, 300);
}

#[apply(test)]
#[before_release]
fn a_stretched_pause_is_logged_and_shown() {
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
    // The metric has whole seconds.
    eventually("the metric shows a longer pause", || {
        env.sql("UPDATE outbox_event SET revision = revision");
        (scrape(&mut worker)[INTERVAL] > 1.0).then_some(())
    });
    worker.stop();
}
