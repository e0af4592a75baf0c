//! `accept-gap` resumes after a gap and records its events as not streamed. `drop` removes what
//! `init` created.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::pruning::{calm, prune, stored, watermark_passed};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, POSITIONS, TestEnv};
use crate::support::worker::{self, CommandOutput, Worker};
use crate::support::{env_number, eventually};

/// Starts a worker, and waits until it has published five events of key 1 and passed a watermark.
/// The test's own slot sees the events that the worker's slot misses.
fn delivered(env: &mut TestEnv) -> Worker {
    env.use_separate_publication();
    env.init();
    let worker = env.start_streaming();
    env.insert(1, 5);
    env.wait_delivered();
    watermark_passed(env);
    worker
}

fn of_key(env: &mut TestEnv, key: i64) -> BTreeSet<String> {
    let rows = env
        .client
        .query(
            "SELECT event_id::text FROM outbox_event WHERE order_id = $1",
            &[&key],
        )
        .unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

fn not_streamed(env: &mut TestEnv) -> BTreeSet<String> {
    let rows = env
        .client
        .query("SELECT event_id FROM outbox_tailer.not_streamed", &[])
        .unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

fn accept(env: &mut TestEnv, arguments: &[&str]) -> CommandOutput {
    env.wait_slot_released();
    env.run_ok(&[&["accept-gap"], arguments].concat())
}

/// Asserts that exactly the events in `left_out` are recorded as not streamed, and that all others
/// are published and pruned.
fn assert_resumes_without(env: &mut TestEnv, worker: &mut Worker, left_out: &BTreeSet<String>) {
    assert_eq!(&not_streamed(env), left_out);
    crate::support::progress::streams_on(worker);
    env.insert(9, 5);
    let mut committed = env.committed();
    committed
        .events
        .retain(|event| !left_out.contains(&event.id));
    let messages = env.topic.wait_for(committed.ids());
    assert!(
        messages
            .iter()
            .all(|message| !left_out.contains(&message.id()))
    );
    env.skipped_ids.extend(left_out.iter().cloned());
    watermark_passed(env);
    prune(env, &[]);
    assert_eq!(&stored(env), left_out);
    worker.stop();
}

fn check_gap(env: &mut TestEnv, make_gap: &str) {
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the slot is moved by hand",
    );
    let mut worker = delivered(env);
    worker.stop();
    env.wait_slot_released();
    env.insert(2, 4);
    let tear = make_gap.replace("$S", &env.slot);
    env.sql(&tear);
    env.insert(3, 3);
    let between = of_key(env, 2);
    let mut worker = env.start();
    worker.wait_for_refusal("gap");
    let row = "SELECT concat(confirmed_lsn, epoch, descriptor) FROM outbox_tailer.position";
    let before: String = env.value(row);
    let dry = accept(env, &["--dry-run"]);
    assert!(
        dry.stdout.contains("would accept") && dry.stdout.contains(": 4 events"),
        "{}",
        dry.stdout
    );
    assert_eq!(
        (env.value::<String>(row), not_streamed(env).len()),
        (before, 0)
    );
    let accepted = accept(env, &["--reason", "a test", "--json"]);
    let report = accepted.json();
    assert_eq!(report["rows_not_streamed"], 4, "{report}");
    let audit = "SELECT detail->>'reason' FROM outbox_tailer.audit WHERE action = 'accept-gap'";
    assert_eq!(env.value::<String>(audit), "a test");
    assert_resumes_without(env, &mut worker, &between);
}

#[apply(test)]
fn an_advanced_slot_records_exactly_the_skipped_events() {
    check_gap(
        &mut calm(),
        "SELECT pg_replication_slot_advance('$S', pg_current_wal_lsn())",
    );
}

#[apply(test)]
#[before_release]
fn a_recreated_slot_records_exactly_the_skipped_events() {
    let again = "SELECT pg_drop_replication_slot('$S'); SELECT pg_create_logical_replication_slot('$S', 'pgoutput')";
    check_gap(&mut calm(), again);
}

#[apply(test)]
#[before_release]
fn an_externally_advanced_position_is_moved_back_without_loss() {
    for witness in ["", "kind = 'none'"] {
        let mut env = calm();
        env.configure(set().witness(witness.to_owned()));
        env.exempt(POSITIONS, "the position is raised by hand");
        env.exempt(
            &[Invariant::PositionBehindTopic],
            "the position is raised by hand",
        );
        let mut worker = delivered(&mut env);
        // The worker's next update of the position detects the change.
        env.sql("UPDATE outbox_tailer.position SET confirmed_lsn = pg_current_wal_insert_lsn()");
        env.insert(2, 4);
        worker.wait_for_refusal("gap");
        eventually("the refusal is in the row", || {
            env.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position")
                .then_some(())
        });
        let accepted = accept(&mut env, &[]);
        assert!(
            accepted
                .stdout
                .contains("every event in the outbox is already published"),
            "{}",
            accepted.stdout
        );
        assert_resumes_without(&mut env, &mut worker, &BTreeSet::new());
    }
}

#[apply(test)]
#[before_release]
fn events_written_during_a_publication_change_are_recorded() {
    let mut env = calm();
    let mut worker = delivered(&mut env);
    worker.stop();
    env.wait_slot_released();
    let publication = env.publication.clone();
    env.insert(2, 3); // streamed
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'update')"
    ));
    env.insert(3, 4); // never streamed
    let early = env.run_retrying_timeouts(&["accept-gap"]);
    assert_eq!(early.code, Some(2), "{early:#?}");
    assert!(
        early.stderr.contains("does not publish inserts")
            && early.stderr.contains("then run this command again")
    );
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')"
    ));
    env.insert(4, 3); // streamed
    let mut worker = env.start();
    worker.wait_for_refusal("publication");
    accept(&mut env, &[]);
    let missed = of_key(&mut env, 3);
    assert_resumes_without(&mut env, &mut worker, &missed);
}

/// Rows are decoded with the catalogs of their time, so the events that are already in the slot
/// cannot be streamed.
#[apply(test)]
#[before_release]
fn a_recreated_publication_records_all_undelivered_events() {
    let mut env = calm();
    let mut worker = delivered(&mut env);
    let publication = env.publication.clone();
    env.sql(&format!("DROP PUBLICATION {publication}"));
    env.insert(2, 3);
    env.sql(&format!(
        "CREATE PUBLICATION {publication} FOR TABLE outbox_event WITH (publish = 'insert, update')"
    ));
    worker.wait_for_refusal("publication");
    env.insert(3, 3);
    accept(&mut env, &[]);
    let missed = &of_key(&mut env, 2) | &of_key(&mut env, 3);
    assert_resumes_without(&mut env, &mut worker, &missed);
}

#[apply(test)]
#[before_release]
fn accept_gap_waits_for_writers_that_started_before_the_repair() {
    let mut env = calm();
    let mut worker = delivered(&mut env);
    worker.stop();
    env.wait_slot_released();
    let publication = env.publication.clone();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'update')"
    ));
    let mut writer = env.connect();
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'OrderPaid', '{}')";
    writer.batch_execute(&format!("BEGIN; {insert}")).unwrap();
    env.sql(&format!(
        "ALTER PUBLICATION {publication} SET (publish = 'insert, update')"
    ));
    let early = env.run(&["accept-gap", "--wait", "2"]);
    assert_eq!(early.code, Some(4), "{early:#?}");
    writer.batch_execute("COMMIT").unwrap();
    accept(&mut env, &[]);
    let missed = of_key(&mut env, 2);
    assert_eq!(missed.len(), 1);
    let mut worker = env.start_streaming();
    assert_resumes_without(&mut env, &mut worker, &missed);
}

#[apply(test)]
fn accept_gap_fails_without_a_gap() {
    let mut env = calm();
    env.exempt(EVENTS, "the slot is dropped");
    let mut worker = delivered(&mut env);
    let early = env.run(&["accept-gap"]);
    assert_eq!(early.code, Some(2), "{early:#?}");
    assert!(
        early.stderr.contains("is in use") && early.stderr.contains("there is no gap to accept")
    );
    worker.stop();
    env.wait_slot_released();
    env.insert(2, 3);
    env.assert_usage_error(&["accept-gap"], &["has no gap"]);
    let drop = format!("SELECT pg_drop_replication_slot('{}')", env.slot);
    env.sql(&drop);
    let gone = env.run_retrying_timeouts(&["accept-gap"]);
    assert_eq!(gone.code, Some(3), "{gone:#?}");
    assert!(gone.stderr.contains("does not exist"), "{}", gone.stderr);
}

#[apply(test)]
#[before_release]
fn a_killed_accept_gap_can_be_run_again() {
    let mut env = calm();
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the slot is moved by hand",
    );
    let mut worker = delivered(&mut env);
    worker.stop();
    env.wait_slot_released();
    let seed = env_number("OUTBOX_SEED", fastrand::u64(..));
    eprintln!("OUTBOX_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for round in 0..8 {
        env.insert(2, 50);
        let advance = format!(
            "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
            env.slot
        );
        env.sql(&advance);
        env.insert(3, 50);
        let mut accepting = worker::spawn(&env.config, &["accept-gap"]);
        std::thread::sleep(Duration::from_millis(random.u64(0..800))); // randomizes the moment of the kill
        let _ = accepting.kill();
        accepting.wait().unwrap();
        // Its sessions can still run a statement that takes the slot or commits.
        let sessions = "SELECT count(*) FROM pg_stat_activity
                        WHERE datname = current_database() AND application_name = 'outbox-tailer'";
        eventually("the sessions have ended", || {
            (env.value::<i64>(sessions) == 0).then_some(())
        });
        let again = env.run_retrying_timeouts(&["accept-gap"]);
        // The killed process might have finished.
        let done = again.code == Some(2) && again.stderr.contains("has no gap");
        assert!(
            again.code == Some(0) || done,
            "seed {seed}, round {round}: {again:#?}"
        );
    }
    // Later gaps include the events of key 3 too, except those of the last round.
    let last = "SELECT event_id::text FROM outbox_event WHERE order_id = 3 ORDER BY revision DESC LIMIT 50";
    let last: BTreeSet<String> = env.texts(last);
    let missed = &(&of_key(&mut env, 2) | &of_key(&mut env, 3)) - &last;
    let mut worker = env.start_streaming();
    assert_resumes_without(&mut env, &mut worker, &missed);
}

#[apply(test)]
fn drop_refuses_while_events_are_not_delivered() {
    let mut env = calm();
    env.exempt(EVENTS, "events are abandoned");
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the slot is moved by hand",
    );
    let mut worker = delivered(&mut env);
    let slot = env.slot.clone();
    let early = env.run(&["drop"]);
    assert_eq!(early.code, Some(2), "{early:#?}");
    assert!(early.stderr.contains("is in use") && early.stderr.contains("stop the worker"));
    worker.stop();
    env.wait_slot_released();
    env.insert(2, 3);
    let before = env.inventory();
    let kept = env.run(&["drop"]);
    assert_eq!(kept.code, Some(3), "{kept:#?}");
    assert!(
        kept.stderr
            .contains(&format!("{slot} still holds 3 undelivered events")),
        "{}",
        kept.stderr
    );
    env.assert_usage_error(
        &["drop", "--give-up-undelivered", "another"],
        &["does not match", &slot],
    );
    // After the slot was advanced, delivery cannot be verified.
    let advance = format!("SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())");
    let dry = env.run(&["drop", "--dry-run", "--give-up-undelivered", &slot]);
    assert!(
        dry.stdout
            .contains(&format!("SELECT pg_drop_replication_slot('{slot}')")),
        "{}",
        dry.stdout
    );
    assert_eq!(env.inventory(), before);
    env.sql(&advance);
    let doubt = env.run(&["drop"]);
    assert_eq!(doubt.code, Some(3), "{doubt:#?}");
    assert!(
        doubt.stderr.contains("could not verify"),
        "{}",
        doubt.stderr
    );
    let dropped = env.run(&["drop", "--give-up-undelivered", &slot, "--reason", "a test"]);
    assert_eq!(dropped.code, Some(0), "{dropped:#?}");
    let audit = "SELECT detail->>'reason' FROM outbox_tailer.audit WHERE action = 'drop'";
    assert_eq!(env.value::<String>(audit), "a test");
}

/// Asserts that the slot, its publication and its rows are gone. Audit records may remain.
fn nothing_is_left(env: &mut TestEnv) {
    let left = format!(
        "SELECT (SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{0}') + (SELECT count(*) FROM pg_publication WHERE pubname = '{1}')
              + (SELECT count(*) FROM outbox_tailer.position) + (SELECT count(*) FROM outbox_tailer.watermark)
              + (SELECT count(*) FROM outbox_tailer.not_streamed)",
        env.slot, env.publication
    );
    assert_eq!(env.value::<i64>(&left), 0);
}

#[apply(test)]
fn drop_removes_everything_and_init_can_begin_again() {
    let mut env = calm();
    env.exempt(POSITIONS, "the slot and the position are recreated");
    let mut worker = delivered(&mut env);
    worker.stop();
    env.wait_slot_released();
    let dropped = env.run(&["drop"]);
    assert_eq!(dropped.code, Some(0), "{dropped:#?}");
    nothing_is_left(&mut env);
    env.assert_usage_error(&["drop"], &["nothing to drop"]);
    env.run_ok(&["init", "--from-now", "--wait", "100"]);
    let mut worker = env.start_streaming();
    env.insert(2, 3);
    env.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn drop_that_was_killed_after_dropping_the_slot_can_be_run_again() {
    let mut env = calm();
    env.exempt(EVENTS, "the slot is dropped");
    let mut worker = delivered(&mut env);
    worker.stop();
    env.wait_slot_released();
    let slot = env.slot.clone();
    // Reproduce the state that such a kill leaves.
    env.sql(&format!(
        "INSERT INTO outbox_tailer.audit (slot, action) VALUES ('{slot}', 'drop'); SELECT pg_drop_replication_slot('{slot}')"
    ));
    let again = env.run(&["drop"]);
    assert_eq!(again.code, Some(0), "{again:#?}");
    nothing_is_left(&mut env);
}

#[apply(test)]
#[before_release]
fn drop_keeps_a_publication_that_another_slot_uses() {
    let mut env = calm();
    let mut worker = delivered(&mut env);
    worker.stop();
    let other = format!("{}_other", env.slot);
    env.init_second_slot(&other);
    let dropped = env.run(&["drop", "--slot", &other]);
    assert_eq!(dropped.code, Some(0), "{dropped:#?}");
    assert!(
        dropped.stdout.contains("another replication slot uses it"),
        "{}",
        dropped.stdout
    );
    let mut worker = env.start_streaming();
    env.insert(2, 3);
    env.wait_delivered();
    worker.stop();
}
