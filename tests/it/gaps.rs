//! `accept-gap` resumes after a gap and records its events as not streamed. `drop` removes what
//! `init` created.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::prune::{calm, prune, stored, watermark_passed};
use crate::support::test_env::{TestEnv, EVENTS, POSITIONS, Invariant};
use crate::support::worker::{self, CommandOutput, Worker};
use crate::support::{eventually, env_number};

/// Starts a worker, and waits until it has published five events of key 1 and passed a watermark.
/// The test's own slot sees the events that the worker's slot misses.
fn delivered(bed: &mut TestEnv) -> Worker {
    bed.use_separate_publication();
    bed.init();
    let worker = bed.start_streaming();
    bed.insert(1, 5);
    bed.wait_delivered();
    watermark_passed(bed);
    worker
}

fn of_key(bed: &mut TestEnv, key: i64) -> BTreeSet<String> {
    let rows =
        bed.client.query("SELECT event_id::text FROM outbox_event WHERE order_id = $1", &[&key]).unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

fn not_streamed(bed: &mut TestEnv) -> BTreeSet<String> {
    let rows = bed.client.query("SELECT event_id FROM outbox_tailer.not_streamed", &[]).unwrap();
    rows.iter().map(|row| row.get(0)).collect()
}

fn accept(bed: &mut TestEnv, arguments: &[&str]) -> CommandOutput {
    bed.wait_slot_released();
    let ended = bed.run(&[&["accept-gap"], arguments].concat());
    assert_eq!(ended.code, Some(0), "{}{}", ended.stdout, ended.stderr);
    ended
}

/// Asserts that exactly the events in `left_out` are recorded as not streamed, and that all others
/// are published and pruned.
fn assert_resumes_without(bed: &mut TestEnv, worker: &mut Worker, left_out: &BTreeSet<String>) {
    assert_eq!(&not_streamed(bed), left_out);
    crate::refusals::streams_on(worker);
    bed.insert(9, 5);
    let mut committed = bed.committed();
    committed.events.retain(|event| !left_out.contains(&event.id));
    let messages = bed.topic.wait_for(committed.ids());
    assert!(messages.iter().all(|message| !left_out.contains(&message.id())));
    bed.skipped_ids.extend(left_out.iter().cloned());
    watermark_passed(bed);
    prune(bed, &[]);
    assert_eq!(&stored(bed), left_out);
    worker.stop();
}

fn check_gap(bed: &mut TestEnv, make_gap: &str) {
    bed.exempt(&[Invariant::SlotBehindPosition], "the slot is moved by hand");
    let mut worker = delivered(bed);
    worker.stop();
    bed.wait_slot_released();
    bed.insert(2, 4);
    let tear = make_gap.replace("$S", &bed.slot);
    bed.sql(&tear);
    bed.insert(3, 3);
    let between = of_key(bed, 2);
    let mut worker = bed.start();
    worker.wait_for_refusal("gap");
    let row = "SELECT concat(confirmed_lsn, epoch, descriptor) FROM outbox_tailer.position";
    let before: String = bed.value(row);
    let dry = accept(bed, &["--dry-run"]);
    assert!(
        dry.stdout.contains("would accept") && dry.stdout.contains(": 4 events"),
        "{}",
        dry.stdout
    );
    assert_eq!((bed.value::<String>(row), not_streamed(bed).len()), (before, 0));
    let accepted = accept(bed, &["--reason", "a test", "--json"]);
    let report: serde_json::Value = serde_json::from_str(&accepted.stdout).unwrap();
    assert_eq!(report["rows_not_streamed"], 4, "{report}");
    let audit = "SELECT detail->>'reason' FROM outbox_tailer.audit WHERE action = 'accept-gap'";
    assert_eq!(bed.value::<String>(audit), "a test");
    assert_resumes_without(bed, &mut worker, &between);
}

#[apply(test)]
fn an_advanced_slot_records_exactly_the_skipped_events() {
    check_gap(&mut calm(), "SELECT pg_replication_slot_advance('$S', pg_current_wal_lsn())");
}

#[apply(test)]
fn a_recreated_slot_records_exactly_the_skipped_events() {
    let again =
        "SELECT pg_drop_replication_slot('$S'); SELECT pg_create_logical_replication_slot('$S', 'pgoutput')";
    check_gap(&mut calm(), again);
}

#[apply(test)]
fn an_externally_advanced_position_is_moved_back_without_loss() {
    for witness in ["", "kind = 'none'"] {
        let mut bed = calm();
        bed.settings.witness = witness.to_owned();
        bed.write_config();
        bed.exempt(POSITIONS, "the position is raised by hand");
        bed.exempt(&[Invariant::PositionBehindTopic], "the position is raised by hand");
        let mut worker = delivered(&mut bed);
        // The worker's next update of the position detects the change.
        bed.sql("UPDATE outbox_tailer.position SET confirmed_lsn = pg_current_wal_insert_lsn()");
        bed.insert(2, 4);
        worker.wait_for_refusal("gap");
        eventually("the refusal is in the row", || {
            bed.value::<bool>("SELECT refusal IS NOT NULL FROM outbox_tailer.position").then_some(())
        });
        let accepted = accept(&mut bed, &[]);
        assert!(
            accepted.stdout.contains("every event in the outbox is already published"),
            "{}",
            accepted.stdout
        );
        assert_resumes_without(&mut bed, &mut worker, &BTreeSet::new());
    }
}

#[apply(test)]
fn events_written_during_a_publication_change_are_recorded() {
    let mut bed = calm();
    let mut worker = delivered(&mut bed);
    worker.stop();
    bed.wait_slot_released();
    let publication = bed.publication.clone();
    bed.insert(2, 3); // streamed
    bed.sql(&format!("ALTER PUBLICATION {publication} SET (publish = 'update')"));
    bed.insert(3, 4); // never streamed
    let early = bed.run(&["accept-gap"]);
    assert_eq!(early.code, Some(2), "{early:#?}");
    assert!(
        early.stderr.contains("does not publish inserts") && early.stderr.contains("fix that before")
    );
    bed.sql(&format!("ALTER PUBLICATION {publication} SET (publish = 'insert')"));
    bed.insert(4, 3); // streamed
    let mut worker = bed.start();
    worker.wait_for_refusal("publication");
    accept(&mut bed, &[]);
    let missed = of_key(&mut bed, 3);
    assert_resumes_without(&mut bed, &mut worker, &missed);
}

/// Rows are decoded with the catalogs of their time, so the events that are already in the slot
/// cannot be streamed.
#[apply(test)]
fn a_recreated_publication_records_all_undelivered_events() {
    let mut bed = calm();
    let mut worker = delivered(&mut bed);
    let publication = bed.publication.clone();
    bed.sql(&format!("DROP PUBLICATION {publication}"));
    bed.insert(2, 3);
    bed.sql(&format!("CREATE PUBLICATION {publication} FOR TABLE outbox_event WITH (publish = 'insert')"));
    worker.wait_for_refusal("publication");
    bed.insert(3, 3);
    accept(&mut bed, &[]);
    let missed = &of_key(&mut bed, 2) | &of_key(&mut bed, 3);
    assert_resumes_without(&mut bed, &mut worker, &missed);
}

#[apply(test)]
fn accept_gap_waits_for_writers_that_started_before_the_repair() {
    let mut bed = calm();
    let mut worker = delivered(&mut bed);
    worker.stop();
    bed.wait_slot_released();
    let publication = bed.publication.clone();
    bed.sql(&format!("ALTER PUBLICATION {publication} SET (publish = 'update')"));
    let mut writer = bed.connect();
    let insert =
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (2, 1, 'OrderPaid', '{}')";
    writer.batch_execute(&format!("BEGIN; {insert}")).unwrap();
    bed.sql(&format!("ALTER PUBLICATION {publication} SET (publish = 'insert')"));
    let early = bed.run(&["accept-gap", "--wait", "2"]);
    assert_eq!(early.code, Some(4), "{early:#?}");
    writer.batch_execute("COMMIT").unwrap();
    accept(&mut bed, &[]);
    let missed = of_key(&mut bed, 2);
    assert_eq!(missed.len(), 1);
    let mut worker = bed.start_streaming();
    assert_resumes_without(&mut bed, &mut worker, &missed);
}

#[apply(test)]
fn accept_gap_fails_without_a_gap() {
    let mut bed = calm();
    bed.exempt(EVENTS, "the slot is dropped");
    let mut worker = delivered(&mut bed);
    let early = bed.run(&["accept-gap"]);
    assert_eq!(early.code, Some(2), "{early:#?}");
    assert!(early.stderr.contains("is in use") && early.stderr.contains("there is no gap to accept"));
    worker.stop();
    bed.wait_slot_released();
    bed.insert(2, 3);
    bed.assert_usage_error(&["accept-gap"], &["has no gap"]);
    let drop = format!("SELECT pg_drop_replication_slot('{}')", bed.slot);
    bed.sql(&drop);
    let gone = bed.run(&["accept-gap"]);
    assert_eq!(gone.code, Some(3), "{gone:#?}");
    assert!(gone.stderr.contains("does not exist"), "{}", gone.stderr);
}

#[apply(test)]
fn a_killed_accept_gap_can_be_run_again() {
    let mut bed = calm();
    bed.exempt(&[Invariant::SlotBehindPosition], "the slot is moved by hand");
    let mut worker = delivered(&mut bed);
    worker.stop();
    bed.wait_slot_released();
    let seed = env_number("OUTBOX_SEED", fastrand::u64(..));
    eprintln!("OUTBOX_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for round in 0..8 {
        bed.insert(2, 50);
        let advance = format!("SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())", bed.slot);
        bed.sql(&advance);
        bed.insert(3, 50);
        let mut accepting = worker::spawn(&bed.config, &["accept-gap"]);
        std::thread::sleep(Duration::from_millis(random.u64(0..800))); // randomizes the moment of the kill
        let _ = accepting.kill();
        accepting.wait().unwrap();
        bed.wait_slot_released();
        let again = bed.run(&["accept-gap"]);
        // The killed process might have finished.
        let done = again.code == Some(2) && again.stderr.contains("has no gap");
        assert!(again.code == Some(0) || done, "seed {seed}, round {round}: {again:#?}");
    }
    // Later gaps include the events of key 3 too, except those of the last round.
    let last = "SELECT event_id::text FROM outbox_event WHERE order_id = 3 ORDER BY revision DESC LIMIT 50";
    let last: BTreeSet<String> = bed.client.query(last, &[]).unwrap().iter().map(|row| row.get(0)).collect();
    let missed = &(&of_key(&mut bed, 2) | &of_key(&mut bed, 3)) - &last;
    let mut worker = bed.start_streaming();
    assert_resumes_without(&mut bed, &mut worker, &missed);
}

#[apply(test)]
fn drop_refuses_while_events_are_not_delivered() {
    let mut bed = calm();
    bed.exempt(EVENTS, "events are abandoned");
    bed.exempt(&[Invariant::SlotBehindPosition], "the slot is moved by hand");
    let mut worker = delivered(&mut bed);
    let slot = bed.slot.clone();
    let early = bed.run(&["drop"]);
    assert_eq!(early.code, Some(2), "{early:#?}");
    assert!(early.stderr.contains("is in use") && early.stderr.contains("stop the worker"));
    worker.stop();
    bed.wait_slot_released();
    bed.insert(2, 3);
    let before = bed.inventory();
    let kept = bed.run(&["drop"]);
    assert_eq!(kept.code, Some(3), "{kept:#?}");
    assert!(kept.stderr.contains(&format!("{slot} still holds 3 undelivered events")), "{}", kept.stderr);
    bed.assert_usage_error(&["drop", "--give-up-undelivered", "another"], &["does not match", &slot]);
    // After the slot was advanced, delivery cannot be verified.
    let advance = format!("SELECT pg_replication_slot_advance('{slot}', pg_current_wal_lsn())");
    let dry = bed.run(&["drop", "--dry-run", "--give-up-undelivered", &slot]);
    assert!(dry.stdout.contains(&format!("SELECT pg_drop_replication_slot('{slot}')")), "{}", dry.stdout);
    assert_eq!(bed.inventory(), before);
    bed.sql(&advance);
    let doubt = bed.run(&["drop"]);
    assert_eq!(doubt.code, Some(3), "{doubt:#?}");
    assert!(doubt.stderr.contains("could not verify"), "{}", doubt.stderr);
    let dropped = bed.run(&["drop", "--give-up-undelivered", &slot, "--reason", "a test"]);
    assert_eq!(dropped.code, Some(0), "{dropped:#?}");
    let audit = "SELECT detail->>'reason' FROM outbox_tailer.audit WHERE action = 'drop'";
    assert_eq!(bed.value::<String>(audit), "a test");
}

/// Asserts that the slot, its publication and its rows are gone. Audit records may remain.
fn nothing_is_left(bed: &mut TestEnv) {
    let left = format!(
        "SELECT (SELECT count(*) FROM pg_replication_slots WHERE slot_name = '{0}') + (SELECT count(*) FROM pg_publication WHERE pubname = '{1}')
              + (SELECT count(*) FROM outbox_tailer.position) + (SELECT count(*) FROM outbox_tailer.watermark)
              + (SELECT count(*) FROM outbox_tailer.not_streamed)",
        bed.slot, bed.publication
    );
    assert_eq!(bed.value::<i64>(&left), 0);
}

#[apply(test)]
fn drop_removes_everything_and_init_can_begin_again() {
    let mut bed = calm();
    bed.exempt(POSITIONS, "the slot and the position are recreated");
    let mut worker = delivered(&mut bed);
    worker.stop();
    bed.wait_slot_released();
    let dropped = bed.run(&["drop"]);
    assert_eq!(dropped.code, Some(0), "{dropped:#?}");
    nothing_is_left(&mut bed);
    bed.assert_usage_error(&["drop"], &["nothing to drop"]);
    let made = bed.run(&["init", "--from-now"]);
    assert_eq!(made.code, Some(0), "{made:#?}");
    let mut worker = bed.start_streaming();
    bed.insert(2, 3);
    bed.wait_delivered();
    worker.stop();
}

#[apply(test)]
fn drop_that_was_killed_after_dropping_the_slot_can_be_run_again() {
    let mut bed = calm();
    bed.exempt(EVENTS, "the slot is dropped");
    let mut worker = delivered(&mut bed);
    worker.stop();
    bed.wait_slot_released();
    let slot = bed.slot.clone();
    // Reproduce the state that such a kill leaves.
    bed.sql(&format!(
        "INSERT INTO outbox_tailer.audit (slot, action) VALUES ('{slot}', 'drop'); SELECT pg_drop_replication_slot('{slot}')"
    ));
    let again = bed.run(&["drop"]);
    assert_eq!(again.code, Some(0), "{again:#?}");
    nothing_is_left(&mut bed);
}

#[apply(test)]
fn drop_keeps_a_publication_that_another_slot_uses() {
    let mut bed = calm();
    let mut worker = delivered(&mut bed);
    worker.stop();
    let other = format!("{}_other", bed.slot);
    let made = bed.run(&["init", "--from-now", "--slot", &other]);
    assert_eq!(made.code, Some(0), "{made:#?}");
    let dropped = bed.run(&["drop", "--slot", &other]);
    assert_eq!(dropped.code, Some(0), "{dropped:#?}");
    assert!(dropped.stdout.contains("another replication slot uses it"), "{}", dropped.stdout);
    let mut worker = bed.start_streaming();
    bed.insert(2, 3);
    bed.wait_delivered();
    worker.stop();
}
