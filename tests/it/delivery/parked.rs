//! Parking and `parked --retry` under stress: large rows, changed tables, kills, and a broker that does not answer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outbox_tailer::core::record::partition;

use crate::support::eventually;
use crate::support::kafka_proxy::{Action, KafkaProxy, NOT_LEADER_OR_FOLLOWER, POLICY_VIOLATION};
use crate::support::servers::{Postgres, free_port, shared_kafka};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, OUTBOX, TestEnv};
use crate::support::unpublishable::{
    configure_on_poison, insert, insert_large, insert_too_large, small_limit, text_outbox,
    wait_for_parked,
};
use crate::support::worker::Worker;

const MIB: u64 = 1 << 20;

fn start(env: &mut TestEnv) -> Worker {
    configure_on_poison(env, "park_key");
    env.init();
    env.log_in_as_tailer();
    env.start_and_deliver(2)
}

/// Raises the topic's limit and retries. The broker may apply the new limit a moment after it was set.
fn retry_all(env: &TestEnv) {
    env.topic.set("max.message.bytes", "3000000");
    eventually("the retry succeeds", || {
        (env.run(&["parked", "--retry"]).code == Some(0)).then_some(())
    });
}

fn insert_2_mb_rows(env: &mut TestEnv, rows: i64) {
    env.sql(&format!(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT 2, n, 'Large', to_jsonb(repeat('x', 2000000)) FROM generate_series(1, {rows}) n"
    ));
}

#[apply(test)]
#[before_release]
fn a_transaction_of_large_rows_is_parked_and_retried_in_bounded_memory() {
    let mut env = small_limit("");
    let mut worker = start(&mut env);
    env.exempt(EVENTS, "reading every row twice more would take too long");
    let idle = worker.peak_rss_bytes();
    insert_2_mb_rows(&mut env, 70);
    wait_for_parked(&mut env, 70);
    let parking = worker.peak_rss_bytes().saturating_sub(idle);
    retry_all(&env);
    let retrying = worker.peak_rss_bytes().saturating_sub(idle);
    eprintln!(
        "idle {} MiB, parking +{} MiB, retrying +{} MiB",
        idle / MIB,
        parking / MIB,
        retrying / MIB
    );
    assert!(retrying < 100 * MIB);
    assert_eq!(env.topic.count(), 72);
    worker.stop();
}

#[apply(test)]
fn rows_that_a_killed_worker_has_staged_are_invisible_and_parked_once() {
    let mut env = small_limit("");
    env.settings.worker = "window_events = 10".to_owned();
    let mut worker = start(&mut env);
    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    lock.batch_execute("SELECT FROM outbox_tailer.position FOR UPDATE")
        .unwrap();
    insert_large(&mut env);
    env.insert(2, 50);
    let all = "SELECT count(*) FROM outbox_tailer.set_aside";
    eventually("rows are staged", || {
        (env.value::<i64>(all) > 0).then_some(())
    });
    assert_eq!(
        env.run_ok(&["parked"]).stdout,
        "no events are parked or dead-lettered\n"
    );
    worker.kill();
    env.terminate("client backend");
    lock.rollback().unwrap();
    let mut worker = env.start_streaming();
    wait_for_parked(&mut env, 51);
    assert_eq!(env.value::<i64>(all), 51);
    retry_all(&env);
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn decoding_stops_when_unwritten_parked_rows_fill_the_window() {
    let mut env = small_limit("");
    env.settings.worker = "window_events = 10".to_owned();
    let mut worker = start(&mut env);
    insert_large(&mut env);
    wait_for_parked(&mut env, 1);
    let mut other = env.connect();
    let mut lock = other.transaction().unwrap();
    lock.batch_execute("LOCK outbox_tailer.set_aside IN SHARE MODE")
        .unwrap();
    worker.signal("STOP"); // so that it finds many rows in one read
    env.insert(2, 100);
    let end: String = env.value("SELECT pg_current_wal_flush_lsn()::text");
    let sent = format!(
        "SELECT count(*) > 0 FROM pg_stat_replication JOIN pg_replication_slots ON active_pid = pid
         WHERE database = current_database() AND sent_lsn >= '{end}'"
    );
    eventually("the rows are sent", || {
        env.value::<bool>(&sent).then_some(())
    });
    worker.signal("CONT");
    let parked = eventually("more rows are parked", || {
        let metrics = worker.get("/metrics").1;
        let count = metrics
            .lines()
            .find_map(|line| line.strip_prefix("outbox_tailer_parked_events "))?;
        count.parse::<f64>().ok().filter(|count| *count > 10.0)
    });
    assert_eq!(parked, 11.0);
    lock.rollback().unwrap();
    wait_for_parked(&mut env, 101);
    retry_all(&env);
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
}

/// Parks event 1, alters the table, and restarts the worker with the new columns as headers.
fn parked_before(change: &str, headers: &[&str]) -> (TestEnv, Worker) {
    let mut env = text_outbox("on_poison = 'park_key'");
    env.log_in_as_tailer();
    let mut worker = env.start_streaming();
    insert_too_large(&mut env, "1", "a");
    wait_for_parked(&mut env, 1);
    worker.stop();
    env.sql(&format!("ALTER TABLE texts {change}"));
    let headers: Vec<_> = headers
        .iter()
        .map(|name| format!("{{ name = '{name}', column = '{name}' }}"))
        .collect();
    env.settings.outbox += &format!("headers = [{}]\n", headers.join(", "));
    env.write_config();
    let worker = env.start_streaming();
    (env, worker)
}

#[apply(test)]
fn a_header_column_that_was_added_after_parking_has_the_value_of_the_row() {
    let change = "ADD kind text, ADD tenant text NOT NULL DEFAULT 'a \"b\", {c}', ADD tags int[] DEFAULT '{1,2}'";
    let (env, mut worker) = parked_before(change, &["kind", "tenant", "tags"]);
    retry_all(&env);
    let event = env.topic.wait_for_count(1).remove(0);
    assert_eq!(event.header("kind"), None);
    assert_eq!(event.header("tenant").as_deref(), Some("a \"b\", {c}"));
    assert_eq!(event.header("tags").as_deref(), Some("{1,2}"));
    worker.stop();
}

fn only_its_key_stays_parked(change: &str) {
    let (mut env, mut worker) = parked_before(change, &["kind"]);
    env.topic.set("max.message.bytes", "3000000");
    let retried = env.run(&["parked", "--retry", "--wait", "100"]);
    assert_eq!(retried.code, Some(3), "{retried:#?}");
    assert!(
        retried.stdout.contains("no column \"kind\"") && retried.stdout.contains("missing_columns"),
        "{retried:#?}"
    );
    insert(&mut env, "2", "b", "{}");
    assert_eq!(env.topic.wait_for_count(1)[0].key(), "b");
    worker.stop();
    env.settings.outbox += "missing_columns = 'ignore'\n";
    env.write_config();
    let mut worker = env.start_streaming();
    retry_all(&env);
    env.topic.wait_for_count(2);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_renamed_header_column_keeps_only_its_key_parked() {
    only_its_key_stays_parked("RENAME type TO kind");
}

#[apply(test)]
#[before_release]
fn a_header_column_with_a_volatile_default_keeps_only_its_key_parked() {
    only_its_key_stays_parked("ADD kind uuid DEFAULT gen_random_uuid()");
}

#[apply(test)]
fn an_event_just_below_the_limit_of_the_client_stays_parked_and_other_keys_continue() {
    const CLIENT_LIMIT: usize = 1_004_096;
    let mut env = text_outbox("on_poison = 'park_key'\nheaders = []");
    env.configure(set().properties("'compression.type' = 'lz4'"));
    let mut worker = env.start_streaming();
    insert(&mut env, "1", "a", &"x".repeat(CLIENT_LIMIT - 14));
    wait_for_parked(&mut env, 1);
    let retried = env.run(&["parked", "--retry", "--wait", "50"]);
    assert_eq!(retried.code, Some(3), "{retried:#?}");
    insert(&mut env, "2", "b", "{}");
    assert_eq!(env.topic.wait_for_count(1)[0].key(), "b");
    worker.stop();
}

/// The statement that ends a failed retry waits for the lock of `--give-up`, but has the older snapshot.
#[apply(test)]
#[before_release]
fn an_event_that_is_given_up_while_its_retry_fails_does_not_stay_parked() {
    let mut env = small_limit("");
    let mut worker = start(&mut env);
    let large = insert_large(&mut env);
    wait_for_parked(&mut env, 1);
    env.skipped_ids.insert(large);
    worker.stop();
    env.sql("UPDATE outbox_tailer.set_aside SET wanted = 'retry'");
    let mut operator = env.connect();
    let give_up = "BEGIN; UPDATE outbox_tailer.set_aside SET wanted = 'give_up'";
    operator.batch_execute(give_up).unwrap();
    let mut worker = env.start();
    let waits = "SELECT count(*) > 0 FROM pg_stat_activity
                 WHERE wait_event = 'transactionid' AND datname = current_database() AND query ~ 'wanted = NULL'";
    eventually("the worker waits for the row", || {
        env.value::<bool>(waits).then_some(())
    });
    operator.batch_execute("COMMIT").unwrap();
    wait_for_parked(&mut env, 0);
    worker.stop();
}

fn exactly_once(mut env: TestEnv) -> (TestEnv, Worker) {
    env.settings.kafka = "delivery = 'exactly_once'".to_owned();
    let worker = start(&mut env);
    (env, worker)
}

#[apply(test)]
#[before_release]
fn a_kill_during_an_exactly_once_retry_duplicates_nothing() {
    kill_during_a_retry(small_limit(""));
}

#[apply(test)]
#[before_release]
fn an_interrupted_exactly_once_retry_resumes_on_postgresql_14() {
    let postgres = Arc::new(Postgres::start_version("14", &[]));
    let limit = [("max.message.bytes", "100000")];
    kill_during_a_retry(TestEnv::with(postgres, shared_kafka(), OUTBOX, &limit));
}

/// The worker is killed after Kafka has committed event 25, and before the database has deleted it.
fn kill_during_a_retry(env: TestEnv) {
    let (mut env, mut worker) = exactly_once(env);
    let first = insert_large(&mut env);
    env.insert(2, 40);
    let last: String = env.value(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         VALUES (2, 1000, 'Large', to_jsonb(repeat('x', 200000))) RETURNING event_id::text",
    );
    wait_for_parked(&mut env, 42);
    env.sql(
        "CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(1); RETURN OLD; END';
         CREATE TRIGGER wait BEFORE DELETE ON outbox_tailer.set_aside FOR EACH ROW WHEN (OLD.ordinal = 25) EXECUTE FUNCTION wait();
         SELECT pg_advisory_lock(1)",
    );
    env.skipped_ids.extend([first.clone(), last.clone()]);
    env.log_in_as("postgres");
    env.run(&["parked", "--give-up", &first, "--wait", "0"]);
    let waiting =
        "FROM pg_stat_activity WHERE wait_event = 'advisory' AND datname = current_database()";
    eventually("the DELETE waits", || {
        env.value::<bool>(&format!("SELECT count(*) > 0 {waiting}"))
            .then_some(())
    });
    worker.kill();
    env.sql(&format!(
        "SELECT pg_terminate_backend(pid, 100000) {waiting}; SELECT pg_advisory_unlock(1)"
    ));
    let mut worker = env.start_streaming();
    wait_for_parked(&mut env, 1);
    env.run_ok(&["parked", "--give-up", &last, "--wait", "100"]);
    assert_eq!(env.wait_delivered_except_skipped().1.duplicates, 0);
    worker.stop();
}

/// A standby that has not received the retry holds the same rows as the ones that this test restores.
#[apply(test)]
#[before_release]
fn an_exactly_once_retry_that_the_database_has_lost_is_not_repeated() {
    let (mut env, mut worker) = exactly_once(small_limit(""));
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT key, n, 'Paid', to_jsonb(repeat('x', CASE n WHEN 1 THEN 200000 ELSE 1 END))
         FROM generate_series(1, 5) n, generate_series(2, 4) key ORDER BY n",
    );
    wait_for_parked(&mut env, 15);
    env.sql("CREATE TABLE standby AS TABLE outbox_tailer.set_aside");
    retry_all(&env);
    worker.stop();
    let columns = "id, slot, table_oid, event_id, key, commit_lsn, ordinal, committed_at, way, why, bytes, relation, message";
    env.sql(&format!("INSERT INTO outbox_tailer.set_aside ({columns}) OVERRIDING SYSTEM VALUE SELECT {columns} FROM standby"));
    env.insert(3, 2);
    let mut worker = env.start_streaming();
    wait_for_parked(&mut env, 17);
    retry_all(&env);
    assert_eq!(env.wait_delivered().1.duplicates, 0);
    worker.stop();
}

/// Starts a retry of key 2, whose partition answers with `error` while the returned flag is set.
fn failing_retry(error: i16) -> (TestEnv, Worker, Arc<AtomicBool>) {
    let mut env = small_limit("");
    let proxy = KafkaProxy::start(&env.brokers);
    env.brokers = proxy.brokers();
    env.settings.observe = format!("listen = '127.0.0.1:{}'", free_port());
    env.sql(&format!(
        "ALTER DATABASE {} SET wal_sender_timeout = '6s'",
        env.database
    ));
    let worker = start(&mut env);
    insert_large(&mut env);
    env.insert(2, 3);
    wait_for_parked(&mut env, 4);
    let fails = Arc::new(AtomicBool::new(true));
    let topic = env.topic.name.clone();
    let flag = Arc::clone(&fails);
    proxy.set_rule(move |request| match request.batch_for(&topic) {
        Some(batch) if batch.partition == partition(b"2", 6) && flag.load(Ordering::Relaxed) => {
            Action::Reject(error)
        }
        _ => Action::Forward,
    });
    // Skipping the first event retries the others.
    env.log_in_as("postgres");
    let first: String =
        env.value("SELECT event_id FROM outbox_tailer.set_aside ORDER BY id LIMIT 1");
    env.run(&["parked", "--give-up", &first, "--wait", "0"]);
    env.skipped_ids.insert(first);
    (env, worker, fails)
}

#[apply(test)]
#[before_release]
fn a_retry_that_waits_for_kafka_is_not_ready_keeps_its_stream_and_stops_on_sigterm() {
    let (mut env, mut worker, fails) = failing_retry(NOT_LEADER_OR_FOLLOWER);
    let names_the_retry = |text: &str| text.contains("the parked events that are being retried");
    eventually("the worker is not ready", || {
        let (code, text) = worker.get("/readyz");
        (code == 503 && names_the_retry(&text)).then_some(())
    });
    let status = env.run(&["status"]);
    assert!(
        status.code == Some(4) && names_the_retry(&status.stdout),
        "{status:#?}"
    );
    // The retry has now lasted longer than wal_sender_timeout.
    assert!(env.value::<bool>(&format!(
        "SELECT active FROM pg_replication_slots WHERE slot_name = '{}'",
        env.slot
    )));
    worker.stop();
    fails.store(false, Ordering::Relaxed);
    let mut worker = env.start_streaming();
    wait_for_parked(&mut env, 0);
    env.wait_delivered_except_skipped();
    worker.stop();
}

fn a_failed_retry_does_not_halt_the_stream(error: i16, reason: &str) {
    let (mut env, mut worker, fails) = failing_retry(error);
    worker.wait_for_log("still parked");
    let listed = env.run_ok(&["parked"]).stdout;
    assert!(
        listed.starts_with("3 parked") && listed.contains(reason),
        "{listed}"
    );
    env.insert(1, 1);
    env.topic.wait_for_count(3);
    fails.store(false, Ordering::Relaxed);
    retry_all(&env);
    env.wait_delivered_except_skipped();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_key_that_the_broker_rejects_stays_parked_and_other_keys_continue() {
    a_failed_retry_does_not_halt_the_stream(POLICY_VIOLATION, "POLICY_VIOLATION");
}

#[apply(test)]
#[before_release]
fn a_key_whose_partition_has_no_leader_stays_parked_and_other_keys_continue() {
    a_failed_retry_does_not_halt_the_stream(NOT_LEADER_OR_FOLLOWER, "within 60 s");
}

#[apply(test)]
fn an_id_with_a_newline_is_listed_differently_from_one_with_a_backslash() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    insert_too_large(&mut env, "a\nb", "1");
    insert_too_large(&mut env, r"a\nb", "2");
    wait_for_parked(&mut env, 2);
    let listed = env.run_ok(&["parked"]).stdout;
    assert!(
        listed.contains(r"$'a\012b' of public.texts, key 1"),
        "{listed}"
    );
    assert!(
        listed.contains(r" 'a\nb' of public.texts, key 2"),
        "{listed}"
    );
    let left = env
        .run_ok(&["parked", "--give-up", "a\nb", "--wait", "100"])
        .stdout;
    assert!(
        left.starts_with("1 parked") && left.contains("key 2"),
        "{left}"
    );
    worker.stop();
}

/// Writes the file for `--give-up-from`, and returns its path.
fn id_file(env: &TestEnv, content: impl AsRef<[u8]>) -> String {
    let path = env.config.with_file_name("ids.txt");
    std::fs::write(&path, content).unwrap();
    path.to_str().unwrap().to_owned()
}

#[apply(test)]
#[before_release]
fn the_events_in_a_file_are_discarded_and_each_is_audited_once() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO texts SELECT n, 'ä' || n, 'T', repeat('x', 10001) FROM generate_series(1, 2000) n");
    insert(&mut env, "listed", "ä1", "1");
    insert(&mut env, "follows", "ä1", "1");
    insert_too_large(&mut env, "stays", "other");
    wait_for_parked(&mut env, 2003);
    worker.stop();

    let ids = String::from_iter((1..=2000).map(|id| id.to_string() + "\r\n"));
    let file = id_file(&env, format!("\u{feff}{ids}listed\r\n\r\n"));
    let give_up = ["parked", "--give-up-from", &file, "--reason", "a test"];
    let audited = "SELECT count(*) FROM outbox_tailer.audit WHERE action = 'skip' AND detail->>'reason' = 'a test' AND detail->>'key' LIKE 'ä%'";
    let counts = "2001 events: 2000 that could not be published, and 1 healthy event";
    let dry = env.run_ok(&[&give_up[..], &["--dry-run"]].concat());
    assert!(dry.stdout.contains(counts), "{dry:#?}");
    assert_eq!(env.value::<i64>(audited), 0);
    for _ in 0..2 {
        let queued = env.run(&[&give_up[..], &["--wait", "0"]].concat());
        assert_eq!(queued.code, Some(4), "{queued:#?}");
        assert_eq!(env.value::<i64>(audited), 2001);
    }
    let mut worker = env.start_streaming();
    wait_for_parked(&mut env, 1);
    assert_eq!(
        env.topic.wait_for_count(1)[0].header("id").unwrap(),
        "follows"
    );

    id_file(&env, "stays");
    let done = env.run_ok(&[&give_up[..], &["--wait", "100"]].concat());
    assert!(done.stdout.contains("discarded 1 event:"), "{done:#?}");
    assert_eq!(env.topic.count(), 1);
    worker.stop();
}

/// A record whose `xmin` is not the transaction that it names counts as a copy from a dump.
#[apply(test)]
fn the_audit_record_of_a_discarded_event_names_the_transaction_that_wrote_it() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    insert_too_large(&mut env, "a", "ä");
    wait_for_parked(&mut env, 1);
    env.run_ok(&["parked", "--give-up", "a", "--wait", "100"]);
    let is_original =
        "SELECT xmin = written_by::xid FROM outbox_tailer.audit WHERE action = 'skip'";
    assert!(env.value::<bool>(is_original));
    worker.stop();
}

#[apply(test)]
fn a_file_of_ids_is_read_as_it_was_saved_and_one_bad_line_changes_nothing() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    let ids = ["a", "b c", "b c ", "d\ne", "twin", "twin", "letter", "same"];
    for (key, id) in ids.iter().enumerate() {
        insert_too_large(&mut env, id, &key.to_string());
    }
    insert(&mut env, "same", "7", "1");
    wait_for_parked(&mut env, 9);
    worker.stop();
    env.sql("UPDATE outbox_tailer.set_aside SET way = 'dead_letter', message = NULL WHERE event_id = 'letter'");

    let file = id_file(&env, "");
    let give_up = ["parked", "--give-up-from", &file, "--reason", "a test"];
    let utf16 = "\u{feff}a\r\nb c\r\n".encode_utf16();
    for content in [
        &Vec::from_iter(utf16.flat_map(u16::to_le_bytes))[..],
        b"\r a\t\r \r'b c'",
        b"b c\nb c \n",
        b"\"a\"\n'd\\ne'\n",
        b"public.texts/a\npublic.texts/twin/5\n",
    ] {
        id_file(&env, content);
        let dry = env.run_ok(&[&give_up[..], &["--dry-run"]].concat());
        assert!(dry.stdout.starts_with("would discard 2 "), "{dry:#?}");
    }
    for (content, says) in [
        ("\r\n", "no event ids"),
        ("a\r\n\r\nall", "line 3: all is not parked"),
        ("a\ntwin", "public.texts/twin/4 or public.texts/twin/5"),
        ("a\nsame", "ambiguous even within its key"),
        ("a\npublic.texts/a", "repeats line 1"),
        ("a\nletter", "is a dead letter"),
    ] {
        id_file(&env, content);
        env.assert_usage_error(&give_up, &[says]);
    }
    id_file(&env, "a");
    env.assert_usage_error(&give_up[..3], &["needs a --reason"]);
    for arguments in [
        &["parked", "--give-up-from", &file, "--reason", " "][..],
        &["parked", "--give-up", "a", "--dry-run"],
        &["parked", "--retry", "--dry-run"],
    ] {
        assert_eq!(env.run(arguments).code, Some(2), "{arguments:?}");
    }
    let requests = "SELECT count(wanted) FROM outbox_tailer.set_aside";
    assert_eq!(env.value::<i64>(requests), 0);
}
