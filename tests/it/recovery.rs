//! After a slot is lost, `recover` publishes the missing events from the table, in order and once,
//! even if it is killed and run again.

use std::collections::HashSet;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use rdkafka::config::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};
use serde_json::Value;

use crate::support::failovers::restore_a_copy;
use crate::support::findings::findings;
use crate::support::oracle::{self, Message, Topic};
use crate::support::progress::has_streamed;
use crate::support::pruning::{eager, partitioned, watermark_passed};
use crate::support::recovery::{PARTITIONED, drop_slot, stored};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, Load, OUTBOX, POSITIONS, TestEnv};
use crate::support::topics::delete_records;
use crate::support::worker::{self, CommandOutput, Worker};
use crate::support::{env_number, eventually};

mod automatic;
mod baseline;
mod deletes;
mod doubts;
mod filters;
mod gaps;
mod maintenance;
mod memory;
mod order;
mod progress;
mod revisions;
mod rewrites;
mod scale;
mod unpublishable;

/// Publishes 50 events, stops the worker, and commits 70 more.
fn half_delivered(env: &mut TestEnv) {
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    env.use_separate_publication();
    env.init();
    let mut worker = env.start_streaming();
    (1..6).for_each(|key| env.insert(key, 10));
    env.wait_delivered();
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    (1..8).for_each(|key| env.insert(key, 10));
}

fn recovers(env: &TestEnv, arguments: &[&str]) -> CommandOutput {
    env.run_ok(&[&["recover", "--wait", "100"], arguments].concat())
}

/// Checks that the worker publishes new events in order, and returns the number of duplicates in
/// the topic.
fn assert_resumes(env: &mut TestEnv, worker: &mut Worker) -> usize {
    worker.wait_until_streaming();
    (1..10).for_each(|key| env.insert(key, 2));
    let (_, verdict) = env.wait_delivered();
    env.wait_confirmed();
    worker.stop();
    verdict.duplicates
}

#[apply(test)]
fn a_dropped_slot_is_recovered_without_loss_or_duplicates() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    drop_slot(&mut env);
    env.insert(1, 5); // no slot of the worker ever has these
    let mut worker = env.start();
    let message = worker.wait_for_refusal("gap");
    assert!(message.contains("run `outbox-tailer recover`"), "{message}");
    // Keys keep their partitions although the topic has grown.
    env.topic.grow(9);
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 75 events"),
        "{}",
        output.stdout
    );
    assert!(
        output
            .stdout
            .contains(&format!("slot {} at position ", env.slot)),
        "{}",
        output.stdout
    );
    assert!(!output.stdout.contains("missing:"), "{}", output.stdout);
    let cause = output
        .stderr
        .lines()
        .find(|line| line.contains("recovering: "))
        .expect("the cause is printed");
    assert!(
        cause.contains("does not exist") && !cause.contains("outbox-tailer recover"),
        "{cause}"
    );
    // The halted worker resumes without a restart.
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
    let audit = "SELECT detail->>'published' FROM outbox_tailer.audit WHERE action = 'recover'";
    assert_eq!(env.value::<String>(audit), "75");
}

#[apply(test)]
fn a_dry_run_reports_missing_events_and_changes_nothing() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    let found = findings(&env, &["--publication", "other"]);
    let named = |name: &str| found.iter().any(|found| found["name"] == name);
    assert!(
        named("publication_name") && !named("publication_missing"),
        "{found:#?}"
    );
    drop_slot(&mut env);
    env.sql("DELETE FROM outbox_event WHERE order_id = 2 AND revision = 13");
    let before = env.inventory();
    let messages = env.topic.count();
    env.assert_usage_error(
        &["--publication", "other", "recover"],
        &["was set up with", &env.publication.clone()],
    );
    let output = recovers(&env, &["--dry-run"]);
    assert!(
        output.stdout.contains("would publish 69 events"),
        "{}",
        output.stdout
    );
    let report = recovers(&env, &["--dry-run", "--json"]).stdout;
    let report: Value = serde_json::from_str(&report).unwrap();
    assert_eq!(
        (&report["published"], &report["dry_run"]),
        (&69.into(), &true.into()),
        "{report}"
    );
    assert_eq!(report["missing"][0]["from"], 13, "{report}");
    assert_eq!((env.inventory(), env.topic.count()), (before, messages));
}

#[apply(test)]
#[before_release]
fn a_lost_slot_is_recovered_under_load() {
    let mut env = TestEnv::with_small_wal_limit();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    env.init();
    let mut worker = env.start_streaming();
    // `recover` publishes 300 events a second, so the load must be lower for it to catch up.
    let load = Load::start(&env, 3, Duration::from_millis(20));
    eventually("events flow", || (env.topic.count() > 300).then_some(()));
    worker.kill();
    env.lose_slot();
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    let wait_for_more = |env: &TestEnv, before: i64| {
        eventually("some are published", || {
            (env.topic.count() >= before + 30).then_some(())
        });
    };
    let slots =
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name ~ '^outbox_tailer_init_'";
    let mut open = env.connect();
    for kill in 0..4 {
        // The new slot waits for this transaction, so the run cannot finish before it is killed.
        open.batch_execute("BEGIN; SELECT pg_current_xact_id()")
            .unwrap();
        env.insert(1000, 30);
        let before = env.topic.count();
        let mut recover = worker::spawn(&env.config, &["recover", "--rate", "300"]);
        if kill % 2 == 0 {
            wait_for_more(&env, before);
        } else {
            eventually("a new slot is being created", || {
                (env.value::<i64>(slots) > 0).then_some(())
            });
        }
        if kill == 3 {
            // The last run is killed while it publishes these from the new slot's snapshot.
            env.insert(1000, 5000);
            let before = env.topic.count();
            open.batch_execute("ROLLBACK").unwrap();
            wait_for_more(&env, before);
        }
        recover.kill().unwrap();
        recover.wait().unwrap();
        open.batch_execute("ROLLBACK").unwrap();
        eventually("the new slot is gone", || {
            (env.value::<i64>(slots) == 0).then_some(())
        });
    }
    recovers(&env, &[]);
    worker.wait_until_streaming();
    load.stop();
    // Every row of the table has a record, in order for each key.
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    let verdict = oracle::check(&committed, &messages);
    eprintln!(
        "{} events, {} repeats",
        committed.events.len(),
        verdict.duplicates
    );
    assert_eq!(verdict.duplicates, 0);
    worker.stop();
}

/// If a transaction ends while the new slot still waits for older ones, the slot's snapshot has an
/// `xmax` below its `xmin`.
#[apply(test)]
fn events_committed_while_the_new_slot_waits_are_published() {
    let server = Arc::new(Postgres::start(&["autovacuum=off"]));
    let mut env = TestEnv::on(server, servers::shared_kafka());
    half_delivered(&mut env);
    drop_slot(&mut env);
    let began = |client: &mut postgres::Client| -> i64 {
        client.batch_execute("BEGIN").unwrap();
        client
            .query_one("SELECT pg_current_xact_id()::xid::text::bigint", &[])
            .unwrap()
            .get(0)
    };
    let mut first = env.connect();
    let mut second = env.connect();
    let mut third = env.connect();
    let waits_for = |env: &mut TestEnv, xid: i64| {
        let waits = format!(
            "SELECT EXISTS (SELECT FROM pg_locks WHERE NOT granted AND transactionid::text::bigint = {xid})"
        );
        eventually("the new slot waits", || {
            env.value::<bool>(&waits).then_some(())
        });
    };
    let old = began(&mut first);
    let recover = worker::spawn(&env.config, &["recover", "--wait", "100"]);
    waits_for(&mut env, old);
    let old = began(&mut second);
    env.insert(1, 1);
    first.batch_execute("COMMIT").unwrap();
    waits_for(&mut env, old);
    began(&mut third);
    second.batch_execute("COMMIT").unwrap();
    let output = recover.wait_with_output().unwrap();
    let message = String::from_utf8_lossy(&output.stdout);
    assert!(message.contains("published 71 events"), "{output:?}");
    third.batch_execute("COMMIT").unwrap();
    let mut worker = env.start();
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
}

#[apply(test)]
#[before_release]
fn a_slot_advanced_by_hand_is_recovered() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    ));
    env.insert(3, 5); // still in the slot
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    recovers(&env, &[]);
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
}

/// Events that the publication excluded are unavoidably published after later ones, and the report
/// says so.
#[apply(test)]
fn a_publication_change_is_recovered_and_out_of_order_keys_are_reported() {
    let mut env = TestEnv::new();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    env.exempt(EVENTS, "events come after later ones of their key");
    // With updates, the worker would notice the change before it publishes a later event.
    env.configure(
        set()
            .without_updates()
            .worker("position_interval_ms = 600000"),
    );
    env.init();
    let mut worker = env.start_streaming();
    let name = env.publication.clone();
    env.insert(1, 5);
    env.sql(&format!(
        "ALTER PUBLICATION {name} SET (publish = 'update')"
    ));
    env.insert(1, 5); // never streamed
    env.insert(2, 5);
    env.sql(&format!(
        "ALTER PUBLICATION {name} SET (publish = 'insert')"
    ));
    env.insert(1, 5);
    eventually("the events after the change are published", || {
        (env.topic.count() >= 10).then_some(())
    });
    env.terminate("walsender");
    worker.wait_for_refusal("publication");
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 10 events"),
        "{}",
        output.stdout
    );
    assert!(
        output.stdout.contains("1 key is now out of order"),
        "{}",
        output.stdout
    );
    worker.wait_for_session(2);
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(messages.len(), 20);
    worker.stop();
}

#[apply(test)]
fn a_deleted_position_row_is_recovered_from_the_topic_alone() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    env.sql("DELETE FROM outbox_tailer.position");
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    recovers(&env, &[]);
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
}

#[apply(test)]
#[before_release]
fn a_restored_copy_is_recovered_when_its_identity_is_accepted() {
    let mut env = restore_a_copy("");
    env.insert(3, 10);
    let before = env.topic.count();
    let refused = env.run_retrying_timeouts(&["recover"]);
    assert_eq!(refused.code, Some(3), "{}", refused.stderr);
    assert!(
        refused.line().contains("--accept-identity"),
        "{}",
        refused.stderr
    );
    assert_eq!(env.topic.count(), before);
    recovers(&env, &["--accept-identity"]);
    let mut worker = env.start_streaming();
    env.insert(3, 10);
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    // The events that the original published after the copy was made stay in the topic.
    assert_eq!(messages.len(), 40);
    worker.stop();
}

#[apply(test)]
fn deleted_events_are_reported_by_key_and_revision() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    env.exempt(EVENTS, "deleted events are lost");
    drop_slot(&mut env);
    env.sql(
        "DELETE FROM outbox_event WHERE order_id = 1 AND revision IN (11, 12, 15) OR order_id = 6 AND revision < 3
           OR order_id = 2 AND revision < 8", // delivered
    );
    let before = env.topic.count();
    for arguments in [&["recover"][..], &["recover", "--omit-unproven"]] {
        env.assert_usage_error(arguments, &["--accept-deleted-rows"]);
    }
    assert_eq!(env.topic.count(), before);
    let output = recovers(&env, &["--accept-deleted-rows"]);
    for gap in [
        "1, revisions 11 to 12:",
        "1, revision 15:",
        "6, revisions 1 to 2:",
    ] {
        assert!(
            output.stdout.contains(&format!("key {gap}")),
            "{gap}: {}",
            output.stdout
        );
    }
    assert_eq!(
        output.stdout.matches("missing: ").count(),
        3,
        "{}",
        output.stdout
    );
    let committed = stored(&mut env);
    env.topic.wait_for(committed.ids());
}

#[apply(test)]
#[before_release]
fn an_unpublishable_event_is_reported_and_skipped_on_request() {
    let limit = [("max.message.bytes", "100000")];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        OUTBOX,
        &limit,
    );
    half_delivered(&mut env);
    let id: String = env.value(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 2, 21, 'OrderPaid', jsonb_build_object('large', string_agg(md5(random()::text), ''))
         FROM generate_series(1, 6250) RETURNING event_id::text",
    );
    env.skipped_ids.insert(id.clone());
    drop_slot(&mut env);
    let refused = env.run_retrying_timeouts(&["recover"]);
    assert_eq!(refused.code, Some(3), "{}", refused.stderr);
    let expected = [
        &*id,
        "key 2",
        "max.message.bytes is 100000",
        &format!("add --skip {id}"),
    ];
    for text in expected {
        assert!(refused.stderr.contains(text), "{text}: {}", refused.stderr);
    }
    let output = recovers(&env, &["--skip", &id]);
    assert!(
        output.stdout.contains(&format!(
            "skipped permanently: event {id} of public.outbox_event"
        )),
        "{}",
        output.stdout
    );
    let mut worker = env.start_streaming();
    env.insert(2, 5);
    let mut committed = env.committed();
    committed.events.retain(|event| event.id != id);
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(oracle::check(&committed, &messages).duplicates, 0);
    env.wait_confirmed();
    worker.stop();
    // The next recovery skips the event too.
    drop_slot(&mut env);
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 0 events"),
        "{}",
        output.stdout
    );
}

#[apply(test)]
fn events_before_a_watermark_are_not_republished_after_retention_deleted_them() {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the topic is emptied");
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    env.configure(set().worker("watermark_interval_ms = 1"));
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 50);
    env.topic.wait_for_count(50);
    let xid: String = env.value("SELECT pg_current_xact_id()::text");
    let passed = format!(
        "SELECT EXISTS (SELECT FROM outbox_tailer.watermark w JOIN outbox_tailer.position p ON p.confirmed_lsn >= w.lsn
                        WHERE pg_snapshot_xmin(w.snapshot) >= '{xid}'::xid8)"
    );
    let mut number = 0;
    eventually("a watermark after them is passed", || {
        number += 1;
        env.insert(2, 1);
        env.value::<bool>(&passed).then_some(())
    });
    env.wait_confirmed();
    worker.stop();
    delete_records(&env, 0);
    env.insert(1, 5);
    drop_slot(&mut env);
    let report = recovers(&env, &["--json"]).stdout;
    let report: Value = serde_json::from_str(report.lines().last().unwrap()).unwrap();
    let published = report["published"].as_u64().unwrap();
    assert!(
        (5..=5 + number).contains(&published),
        "{published} published, 5 were missing, {number} unproven"
    );
}

#[apply(test)]
fn unproven_events_are_republished_only_on_request() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    env.exempt(EVENTS, "the topic is emptied");
    env.sql("DELETE FROM outbox_tailer.watermark");
    delete_records(&env, 0);
    drop_slot(&mut env);
    let before = env.topic.count();
    env.assert_usage_error(
        &["recover"],
        &["120 events are not in the topic", "--repeat-unproven"],
    );
    assert_eq!(env.topic.count(), before);
    let output = recovers(&env, &["--repeat-unproven"]);
    assert!(
        output.stdout.contains("published 120 events"),
        "{}",
        output.stdout
    );
}

#[apply(test)]
fn rows_recorded_as_not_streamed_are_not_published() {
    let mut env = TestEnv::new();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    env.insert(1, 10);
    env.init_with(&["--from-now"]);
    env.insert(1, 5);
    drop_slot(&mut env);
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 5 events"),
        "{}",
        output.stdout
    );
    let mut worker = env.start();
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
}

#[apply(test)]
#[before_release]
fn a_kill_while_publishing_duplicates_only_events_in_flight() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    drop_slot(&mut env);
    env.insert(9, 1000);
    for _ in 1..4 {
        let before = env.topic.count();
        let mut recover = worker::spawn(&env.config, &["recover", "--rate", "50"]);
        eventually("some are published", || {
            (env.topic.count() >= before + 10).then_some(())
        });
        recover.kill().unwrap();
        recover.wait().unwrap();
        let refused = env.run(&["run", "--exit-on-refusal"]);
        assert_eq!(refused.code, Some(3), "{}", refused.stderr);
    }
    let before = env.topic.count();
    let recover = worker::spawn(&env.config, &["recover", "--rate", "20"]);
    eventually("some are published", || {
        (env.topic.count() >= before + 5).then_some(())
    });
    let interrupt = Command::new("kill")
        .args(["-s", "INT", &recover.id().to_string()])
        .status();
    assert!(interrupt.unwrap().success());
    let interrupted = recover.wait_with_output().unwrap();
    assert_eq!(interrupted.status.code(), Some(4));
    assert!(String::from_utf8_lossy(&interrupted.stderr).contains("again to resume"));
    recovers(&env, &[]);
    let mut worker = env.start();
    let repeats = assert_resumes(&mut env, &mut worker);
    assert!(
        repeats <= 6,
        "{repeats} duplicates after 3 kills at 50 events a second"
    );
}

#[apply(test)]
#[before_release]
fn a_kill_between_the_new_slot_and_the_new_position_is_recovered() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    drop_slot(&mut env);
    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    // This lock takes no transaction id, for which the new slot would wait.
    lock.batch_execute("LOCK TABLE outbox_tailer.position IN SHARE MODE")
        .unwrap();
    let mut recover = worker::spawn(&env.config, &["recover"]);
    // Match only relation locks, because creating the slot waits for the transactions of other
    // tests.
    let waits = "SELECT count(*) FROM pg_stat_activity
                 WHERE wait_event_type = 'Lock' AND wait_event = 'relation' AND datname = current_database()";
    eventually("the new position waits for the lock", || {
        (env.value::<i64>(waits) == 1).then_some(())
    });
    let created = format!(
        "SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    );
    assert_eq!(env.value::<i64>(&created), 1);
    recover.kill().unwrap();
    recover.wait().unwrap();
    env.terminate("client backend");
    eventually("the write is aborted", || {
        (env.value::<i64>(waits) == 0).then_some(())
    });
    lock.rollback().unwrap();
    env.insert(1, 5); // these are in the new slot, which the worker must not use
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 5 events"),
        "{}",
        output.stdout
    );
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
}

#[apply(test)]
#[before_release]
fn recover_killed_at_any_moment_can_be_run_again() {
    let seed = env_number("OUTBOX_SEED", fastrand::u64(..));
    eprintln!("OUTBOX_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    let mut whole = Duration::from_secs(2);
    for round in 0..env_number("OUTBOX_KILLS", 5) {
        let sql = format!(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = '{}'",
            env.slot
        );
        eventually("the slot is dropped", || {
            env.client.batch_execute(&sql).ok()
        });
        (1..6).for_each(|key| env.insert(key, 3));
        let began = std::time::Instant::now();
        let mut recover = worker::spawn(&env.config, &["recover"]);
        if round > 0 {
            std::thread::sleep(whole.mul_f64(random.f64())); // randomizes the moment of the kill
            let _ = recover.kill();
        }
        recover.wait().unwrap();
        if round == 0 {
            whole = began.elapsed();
        }
        // Nothing is lost either way, and a worker streams only if the recovery finished.
        let mut worker = env.start();
        let state = eventually("the worker streams or halts", || {
            let streams = has_streamed(&worker);
            (streams || !worker.halts().is_empty()).then_some(streams)
        });
        if !state {
            recovers(&env, &[]);
        }
        eprintln!(
            "round {round}: {}",
            if state { "finished" } else { "was run again" }
        );
        worker.wait_until_streaming();
        env.insert(9, 1);
        env.wait_delivered();
        env.wait_confirmed();
        worker.stop();
    }
    let (messages, verdict) = env.wait_delivered();
    eprintln!(
        "{} messages, {} repeats",
        messages.len(),
        verdict.duplicates
    );
}

#[apply(test)]
fn a_partitioned_outbox_is_recovered() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        PARTITIONED,
        &[],
    );
    env.configure(set().worker("watermark_interval_ms = 1"));
    half_delivered(&mut env);
    drop_slot(&mut env);
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 70 events"),
        "{}",
        output.stdout
    );
    let mut worker = env.start();
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
}

#[apply(test)]
#[before_release]
fn events_written_to_a_detached_partition_are_recovered() {
    let mut env = partitioned();
    env.exempt(
        EVENTS,
        "rows written to a detached partition are in no slot",
    );
    env.exempt(POSITIONS, "the new slot is there before the new position");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    env.wait_delivered();
    env.sql("ALTER TABLE outbox_event DETACH PARTITION past");
    env.sql("INSERT INTO past (order_id, revision, event_type, payload, at) VALUES (2, 1, 'Unseen', '{}', '2020-06-01')");
    env.insert(1, 5);
    watermark_passed(&mut env);
    env.sql(
        "ALTER TABLE outbox_event ATTACH PARTITION past FOR VALUES FROM ('2020-01-01') TO ('2021-01-01')",
    );
    env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))"); // makes the worker check the publication
    let message = worker.wait_for_refusal("publication");
    assert!(message.contains("detached and attached again"), "{message}");
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 1 event missing"),
        "{}",
        output.stdout
    );
    worker.wait_for_session(2);
    env.insert(1, 5);
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(
        (
            messages.len(),
            oracle::check(&committed, &messages).duplicates
        ),
        (16, 0)
    );
    worker.stop();
}

/// The test simulates a transaction that was open for ten hours by changing the recorded times.
#[apply(test)]
#[before_release]
fn events_delivered_during_a_long_transaction_are_not_republished() {
    let mut env = eager(TestEnv::on(
        Arc::new(Postgres::start(&[])),
        servers::shared_kafka(),
    ));
    env.exempt(EVENTS, "the topic is recreated");
    env.exempt(POSITIONS, "the new slot is there before the new position");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    watermark_passed(&mut env);
    let mut old = env.connect();
    old.batch_execute("BEGIN").unwrap();
    let begun = old.query_one("SELECT pg_current_xact_id()::text", &[]);
    let xid: String = begun.unwrap().get(0);
    let beside = format!(
        "SELECT count(*) FROM outbox_tailer.watermark WHERE pg_snapshot_xmin(snapshot) = '{xid}' AND pg_snapshot_xmax(snapshot) > '{xid}'"
    );
    eventually("a watermark is taken during the transaction", || {
        env.insert(2, 1);
        (env.value::<i64>(&beside) > 0).then_some(())
    });
    let (messages, _) = env.wait_delivered();
    env.wait_confirmed();
    worker.stop();
    // While the worker runs, the statement could miss a watermark that is about to be committed.
    env.sql(&format!(
        "UPDATE outbox_tailer.watermark SET written_by = DEFAULT, taken_at = taken_at - interval '11 hours'
         WHERE pg_snapshot_xmin(snapshot) < '{xid}' OR pg_snapshot_xmax(snapshot) <= '{xid}'"
    ));
    old.batch_execute("ROLLBACK").unwrap();
    drop_slot(&mut env);
    env.topic.delete();
    eventually("the topic is gone", || (!env.topic.exists()).then_some(()));
    env.topic = Topic::create(&env.brokers, &env.topic.name, 6, &[]);
    publish_as_of(&env.topic, &messages, Duration::from_secs(10 * 3600));
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 0 events"),
        "{}",
        output.stdout
    );
}

/// Publishes the records again, with their timestamps moved back by `ago`.
fn publish_as_of(topic: &Topic, messages: &[Message], ago: Duration) {
    let mut config = ClientConfig::new();
    let producer: BaseProducer = config
        .set("bootstrap.servers", &topic.brokers)
        .create()
        .unwrap();
    for message in messages {
        let headers = message
            .headers
            .iter()
            .fold(OwnedHeaders::new(), |headers, (key, value)| {
                headers.insert(Header {
                    key,
                    value: value.as_deref(),
                })
            });
        let at = message.timestamp_ms.unwrap() - i64::try_from(ago.as_millis()).unwrap();
        let record = BaseRecord::to(&topic.name)
            .partition(message.partition)
            .headers(headers)
            .timestamp(at);
        let key = message.key.as_deref().unwrap();
        let value = message.value.as_deref().unwrap();
        producer
            .send(record.key(key).payload(value))
            .map_err(|(e, _)| e)
            .unwrap();
    }
    producer.flush(Duration::from_secs(60)).unwrap();
}

#[apply(test)]
fn events_of_two_tables_with_the_same_ids_are_distinguished() {
    let table =
        "CREATE TABLE $T (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, aggregateid text NOT NULL,
                   type text NOT NULL DEFAULT 'x', payload jsonb)";
    let tables = format!(
        "{}; {}",
        table.replace("$T", "orders"),
        table.replace("$T", "invoices")
    );
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &tables,
        &[],
    );
    env.exempt(EVENTS, "the test's own slot assumes that ids are unique");
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    let outbox = |table: &str| {
        format!(
            "[[outbox]]\ntable = '{table}'\npreset = 'debezium'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(outbox("orders") + &outbox("invoices")));
    env.init_with(&["--accept", "shared-ids"]);
    let insert = |table: &str, rows: i64| {
        format!(
            "INSERT INTO {table} (aggregateid) SELECT '{table} ' || n % 3 FROM generate_series(1, {rows}) n"
        )
    };
    let mut worker = env.start_streaming();
    env.sql(&insert("orders", 10));
    env.sql(&insert("invoices", 5));
    env.topic.wait_for_count(15);
    worker.stop();
    env.sql(&insert("invoices", 5));
    drop_slot(&mut env);
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 5 events"),
        "{}",
        output.stdout
    );
    let messages = env.topic.wait_for_count(20);
    let events: HashSet<_> = messages
        .iter()
        .map(|message| (message.key(), message.id()))
        .collect();
    assert_eq!((messages.len(), events.len()), (20, 20));

    // If the key is the same too, the records cannot be distinguished.
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO orders (aggregateid) VALUES ('42')");
    env.topic.wait_for_count(21);
    worker.stop();
    env.sql("INSERT INTO invoices (aggregateid) VALUES ('42')");
    assert_eq!(
        env.value::<i64>("SELECT max(id) FROM orders"),
        env.value::<i64>("SELECT max(id) FROM invoices")
    );
    drop_slot(&mut env);
    let output = recovers(&env, &[]);
    assert!(
        output.stderr.contains("might already be in Kafka"),
        "{}",
        output.stderr
    );
    let of_42 = |message: &Message| message.key() == "42";
    assert!(
        env.topic.read().into_iter().filter(of_42).count() > 1,
        "the invoice is not there"
    );
}

#[apply(test)]
fn a_table_that_the_slot_never_streamed_does_not_count_as_delivered() {
    let extra = OUTBOX
        .replace("outbox_event (", "extra (")
        .replace("outbox_order_revision_key", "extra_key");
    let tables = format!("{OUTBOX}; {extra}");
    let mut env = eager(TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &tables,
        &[],
    ));
    env.exempt(EVENTS, "the test's own slot does not see all tables");
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is there before the new position",
    );
    env.init();
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO extra (order_id, revision, event_type, payload) VALUES (100, 1, 'Extra', '{}')");
    env.insert(1, 5);
    watermark_passed(&mut env);
    worker.stop();
    let topic = env.topic.name.clone();
    let entry = |table: &str| format!("[[outbox]]\ntable = '{table}'\ntopic = '{topic}'\n");
    env.configure(set().outbox(entry("outbox_event") + &entry("extra")));
    env.sql(&format!(
        "ALTER PUBLICATION {} ADD TABLE extra",
        env.publication
    ));
    env.wait_slot_released();
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("published 1 event missing"),
        "{}",
        output.stdout
    );
    let mut worker = env.start_streaming();
    assert!(
        env.topic
            .read()
            .iter()
            .any(|message| message.key() == "100")
    );
    worker.stop();

    // Conversely, the events of a table that is no longer configured would be lost with the slot.
    env.configure(set().outbox(entry("outbox_event")));
    env.sql(&format!(
        "ALTER PUBLICATION {} SET (publish = 'insert, update')",
        env.publication
    ));
    env.wait_slot_released();
    env.assert_usage_error(
        &["recover"],
        &["table public.extra", "restore its [[outbox]]"],
    );
}

/// An application may delete outbox rows right after it inserts them.
#[apply(test)]
fn events_that_only_the_slot_has_are_not_discarded() {
    let mut env = TestEnv::new();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the commands read the slot",
    );
    env.init();
    let mut worker = env.start_and_deliver(5);
    worker.stop();
    env.wait_slot_released();
    env.insert(2, 3);
    env.sql("DELETE FROM outbox_event WHERE order_id = 2");
    env.sql(&format!(
        "ALTER PUBLICATION {} SET (publish = 'update')",
        env.publication
    ));
    env.insert(3, 1);
    env.sql("DELETE FROM outbox_event WHERE order_id = 3");
    env.sql(&format!(
        "ALTER PUBLICATION {} SET (publish = 'insert, update')",
        env.publication
    ));
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    env.wait_slot_released();
    eventually("the refusal is in the row", || {
        env.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
            .then_some(())
    });
    let expected = ["3 events are in replication slot", "test_decoding"];
    let stopped = env.assert_usage_error(&["recover"], &expected);
    // That command still works, but loses the event of key 3.
    assert!(!stopped.stderr.contains("accept-gap"), "{stopped:#?}");
    env.run_ok(&["accept-gap"]);
    worker.wait_for_session(1);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (8, 0));
    worker.stop();
}

#[apply(test)]
fn a_slot_of_the_wrong_kind_is_not_replaced() {
    let mut env = TestEnv::new();
    half_delivered(&mut env);
    drop_slot(&mut env);
    env.sql(&format!(
        "SELECT pg_create_physical_replication_slot('{}')",
        env.slot
    ));
    env.assert_usage_error(
        &["recover"],
        &[
            "is a physical slot",
            "choose another name for postgres.slot",
        ],
    );
    drop_slot(&mut env);
    recovers(&env, &[]);
}

#[apply(test)]
fn while_the_stream_runs_there_is_nothing_to_recover() {
    let mut env = TestEnv::new();
    env.settings.worker = "idle_interval_ms = 600000".to_owned(); // the position stays where it is
    env.write_config();
    env.init();
    let mut worker = env.start_and_deliver(5);
    env.assert_usage_error(&["recover"], &["in use", "nothing to recover"]);
    worker.stop();
    env.wait_slot_released();
    env.insert(1, 5);
    let before = env.inventory();
    let messages = env.topic.count();
    let output = recovers(&env, &[]);
    assert!(
        output.stdout.contains("nothing to recover"),
        "{}",
        output.stdout
    );
    let json = recovers(&env, &["--json"]).stdout;
    let report: Value = serde_json::from_str(json.lines().last().unwrap()).unwrap();
    assert_eq!(report["published"], 0, "{json}");
    assert!(report["position"].is_null(), "{json}");
    assert_eq!((env.inventory(), env.topic.count()), (before, messages));
}

#[apply(test)]
#[before_release]
fn recover_works_on_postgresql_14() {
    let server = Arc::new(Postgres::start_version("14", &["max_replication_slots=10"]));
    let mut env = TestEnv::on(server, servers::shared_kafka());
    half_delivered(&mut env);
    drop_slot(&mut env);
    recovers(&env, &[]);
    let mut worker = env.start();
    assert_eq!(assert_resumes(&mut env, &mut worker), 0);
}

#[apply(test)]
fn a_slot_that_has_the_only_copy_of_an_event_is_kept() {
    let mut env = TestEnv::on(Arc::new(Postgres::start(&[])), servers::shared_kafka());
    env.init();
    env.insert(1, 1);
    let slot = env.slot.clone();
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())"
    ));
    let before = env.positions();
    let found = format!("1 event is in replication slot {slot} but no longer in the outbox table");

    // The event is committed after the first check, while the new slot waits for its transaction.
    let mut writer = env.connect();
    let write = "BEGIN; INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'E', '{}');
                 DELETE FROM outbox_event WHERE order_id = 2";
    writer.batch_execute(write).unwrap();
    let recovering = worker::spawn(&env.config, &["recover", "--wait", "100"]);
    eventually("the first pass ends", || {
        (env.topic.count() == 1).then_some(())
    });
    writer.batch_execute("COMMIT").unwrap();
    let output = recovering.wait_with_output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(2) && errors.contains(&found),
        "{output:#?}"
    );
    assert_eq!(env.positions(), before);
    env.assert_usage_error(&["recover"], &[&found]);
}
