//! `verify` finds and names each kind of discrepancy without false alarms, and `repair` fixes them.

mod changes;
mod load;
mod losses;
mod search_limit;

use std::time::Duration;

use rdkafka::producer::Producer as _;
use serde_json::{Value, json};

use crate::support::oracle::{Message, Topic};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Load, POSITIONS, TestEnv};
use crate::support::topics::{delete_records, open_transaction, produce};
use crate::support::unpublishable::{insert, insert_too_large, text_outbox};
use crate::support::verification::{named, sorted, verify};
use crate::support::{eventually, worker};

/// Shortens the time that each `verify` waits for an idle worker to advance its position.
const QUICK: &str = "idle_interval_ms = 100";

fn edited_env() -> TestEnv {
    let mut env = TestEnv::new();
    env.exempt(EVENTS, "the test edits the topic");
    env.exempt(POSITIONS, "the test edits the topic");
    env.configure(set().worker(QUICK));
    env
}

#[apply(test)]
fn each_planted_discrepancy_is_named_and_repair_leaves_nothing_missing() {
    let mut env = edited_env();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 5);
    env.insert(2, 5);
    let mut messages = env.topic.wait_for_count(10);
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 10);

    messages.sort_by_key(|message| (message.key(), message.offset));
    let ids = Vec::from_iter(messages.iter().map(Message::id));
    messages[1].value = Some(b"{}".to_vec());
    let extra = ("extra".to_owned(), Some("1".into()));
    messages[2].headers.push(extra.clone());
    // Neither of these headers is compared.
    messages[4].headers.push(("null".to_owned(), None));
    messages[4]
        .headers
        .push(("traceparent".to_owned(), Some("00-1".into())));
    let mut from_second_producer = messages[7].clone();
    from_second_producer.headers.push(extra);
    messages.push(from_second_producer);
    messages[3].partition = (messages[3].partition + 1) % 6;
    messages.swap(5, 6);
    // A hole and a duplicate must not cancel out.
    messages[9] = messages[8].clone();
    messages.remove(0);
    delete_records(&env, 0);
    produce(&env.topic, &messages);

    let report = verify(&env, &[], 3);
    let expected = [
        ("missing -", 0),
        ("different value", 1),
        ("different headers", 2),
        ("different partition", 3),
        ("out_of_order -", 5),
        ("missing -", 9),
    ];
    let lines = |expected: &[(&str, usize)]| {
        sorted(
            expected
                .iter()
                .map(|(verdict, at)| format!("{verdict} {}", ids[*at])),
        )
    };
    assert_eq!(named(&report), lines(&expected));
    assert_eq!(report["duplicates"], 1);
    assert_eq!(report["similar_records"], 1);
    assert_eq!(verify(&env, &["--key", "2"], 3)["compared"], 5);
    assert_eq!(verify(&env, &["--id", &ids[4]], 0)["compared"], 1);
    // Values are compared in the column's type, in which these spellings are equal.
    let absent = "00000000-0000-0000-0000-000000000000";
    let listed = [
        "--id",
        &ids[4].to_uppercase(),
        "--id",
        absent,
        "--key",
        "01",
        "--key",
        "9",
    ];
    assert_eq!(
        verify(&env, &listed, 6)["unmatched"],
        json!({ "ids": [absent], "keys": ["9"] })
    );
    let text = env.run_retrying_timeouts(&["verify"]).stdout;
    let found = format!("found {} discrepancies and 1 duplicate", expected.len());
    assert!(
        text.starts_with("DISCREPANCIES") && text.contains(&found) && text.contains(&ids[9]),
        "{text}"
    );
    assert!(
        text.contains("1 similar record") && text.contains("second producer"),
        "{text}"
    );

    let before = env.topic.count();
    env.run_ok(&["repair", "--dry-run"]);
    assert_eq!(env.topic.count(), before);
    let repaired = env.run_ok(&["repair"]);
    assert!(
        repaired.stdout.contains(&ids[0])
            && repaired.stdout.contains(&ids[9])
            && repaired.stderr.contains("1 event will arrive after newer"),
        "{repaired:#?}"
    );
    assert_eq!(env.topic.count(), before + 2);
    assert_eq!(named(&verify(&env, &[], 3)), lines(&expected[1..5]));
    env.run_ok(&["repair", "--different"]);
    assert_eq!(named(&verify(&env, &[], 3)), lines(&expected[4..5]));
    let audited = "SELECT sum(published)::bigint FROM outbox_tailer.backfill";
    assert_eq!(env.value::<i64>(audited), 5);
    worker.stop();
}

#[apply(test)]
fn repair_fails_and_names_an_event_that_it_could_not_republish() {
    let mut env = edited_env();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 2);
    let messages = env.topic.wait_for_count(2);
    delete_records(&env, 0);

    // While `prune` holds this lock, `repair` waits between comparing and publishing.
    let lock = "(hashtextextended('outbox-tailer prune', 0))";
    env.sql(&format!("SELECT pg_advisory_lock{lock}"));
    let repair = worker::spawn(&env.config, &["repair", "--wait", "120"]);
    eventually("repair waits for the lock", || {
        let waits = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE datname = current_database()
                                      AND query LIKE 'SELECT pg_try_advisory_lock_shared%')";
        env.value::<bool>(waits).then_some(())
    });
    env.sql("DELETE FROM outbox_event WHERE revision = 1");
    env.sql(&format!("SELECT pg_advisory_unlock{lock}"));

    let output = repair.wait_with_output().unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(3), "{output:#?}");
    let is_named =
        |at: usize| text.contains(&format!("not republished: event {}", messages[at].id()));
    assert!(is_named(0) && !is_named(1), "{text}");
    assert_eq!(env.topic.read()[0].id(), messages[1].id());
    worker.stop();
}

#[apply(test)]
fn an_absence_is_missing_only_if_nothing_explains_it() {
    let mut env = edited_env();
    env.insert(7, 1);
    assert_eq!(
        verify(&env, &[], 6)["reasons"]["cannot_tell"],
        json!({ "not_set_up": 1 })
    );
    env.init_with(&["--from-now"]);
    assert_eq!(
        verify(&env, &[], 0)["reasons"]["accounted_for"],
        json!({ "not_streamed": 1 })
    );
    assert_eq!(verify(&env, &["--key", "1"], 6)["compared"], 0);
    env.insert(1, 2);
    assert_eq!(verify(&env, &[], 6)["verdicts"]["pending"], 2);
    env.assert_usage_error(&["verify", "--key", "one"], &["invalid row selection"]);

    let mut worker = env.start_streaming();
    let messages = env.topic.wait_for_count(2);
    delete_records(&env, 0);
    assert_eq!(verify(&env, &[], 3)["verdicts"]["missing"], 2);

    let other = open_transaction(&env.topic, &env.database, "other");
    assert_eq!(verify(&env, &["--wait", "3"], 6)["verdicts"]["missing"], 0);
    other.abort_transaction(Duration::from_secs(60)).unwrap();

    let becomes = |env: &TestEnv, reason: &str, count: u64| {
        eventually(reason, || {
            let report: Value =
                serde_json::from_str(&env.run(&["verify", "--json"]).stdout).ok()?;
            (report["reasons"]["cannot_tell"] == json!({ reason: count })).then_some(())
        });
    };
    env.topic.set("retention.ms", "30000");
    becomes(&env, "retention", 2);
    env.topic.set("cleanup.policy", "compact");
    eventually("compaction would have left a record of the key", || {
        (env.run(&["verify"]).code == Some(3)).then_some(())
    });

    produce(&env.topic, &messages);
    verify(&env, &[], 0);
    let mut updater = env.connect();
    updater
        .batch_execute("UPDATE outbox_event SET payload = '0' WHERE order_id = 1 AND revision = 1")
        .unwrap();
    updater.close().unwrap(); // flushes its statistics
    becomes(&env, "row_updated", 1);
    worker.stop();
}

#[apply(test)]
fn parked_events_are_accounted_for_and_an_unknown_order_is_not_verified() {
    let mut env = text_outbox("on_poison = 'park_key'");
    let mut worker = env.start_streaming();
    insert_too_large(&mut env, "1", "a");
    for (id, key) in [("2", "a"), ("3", "b"), ("4", "b"), ("5", "c")] {
        insert(&mut env, id, key, "{}");
    }
    let expected = [
        "accounted_for parked 1",
        "accounted_for parked 2",
        "cannot_tell order 3",
        "cannot_tell order 4",
    ];
    assert_eq!(named(&verify(&env, &["--wait", "120"], 6)), expected);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn only_a_revision_proves_that_overlapping_writers_are_out_of_order() {
    let mut env = edited_env();
    env.sql(
        "ALTER TABLE outbox_event ADD serial bigserial, ADD cached int GENERATED ALWAYS AS IDENTITY (CACHE 10),
           ADD clock timestamptz DEFAULT clock_timestamp(), ADD supplied_time timestamptz, ADD supplied_id int UNIQUE",
    );
    env.init();
    let mut worker = env.start_streaming();
    let insert = |n: i32| {
        format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload, supplied_time, supplied_id)
             VALUES (1, {n}, 'Paid', '0', clock_timestamp(), {n})"
        )
    };
    let mut slow = env.connect();
    slow.batch_execute(&format!("BEGIN; {}", insert(1)))
        .unwrap();
    env.sql(&insert(2));
    slow.batch_execute("COMMIT").unwrap();
    let late = env.topic.wait_for_count(2)[1].id();

    let mut verdicts = |order: &str, code| {
        let topic = &env.topic.name;
        env.configure(set().outbox(format!(
            "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\norder = '{order}'\n"
        )));
        named(&verify(&env, &[], code))
    };
    for order in ["serial", "cached", "clock", "supplied_time", "supplied_id"] {
        assert_eq!(
            verdicts(order, 6),
            [format!("cannot_tell order {late}")],
            "{order}"
        );
    }
    assert_eq!(verdicts("revision", 3), [format!("out_of_order - {late}")]);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn kills_under_load_raise_no_false_alarm() {
    for delivery in ["at_least_once", "exactly_once"] {
        let mut env = TestEnv::new();
        env.configure(
            set()
                .kafka(format!("delivery = '{delivery}'"))
                .worker(QUICK),
        );
        env.init();
        let load = Load::start(&env, 2, Duration::from_millis(10));
        for _ in 0..2 {
            let mut worker = env.start_streaming();
            for wait in ["30", "0"] {
                let output = env.run(&["verify", "--wait", wait]);
                assert!(matches!(output.code, Some(0 | 6)), "{output:#?}");
                worker.kill();
            }
            env.wait_slot_released();
        }
        load.stop();
        let mut worker = env.start_streaming();
        let (messages, verdict) = env.wait_delivered();
        let report = verify(&env, &["--wait", "120"], 0);
        assert_eq!(report["duplicates"], verdict.duplicates);
        assert_eq!(
            report["verdicts"]["present"],
            messages.len() - verdict.duplicates
        );
        worker.stop();
    }
}

/// Routes the tables `a` and `b` to one topic.
fn set_up_a_and_b(env: &mut TestEnv) {
    let outbox = |table: &str| {
        format!(
            "[[outbox]]\ntable = '{table}'\npreset = 'debezium'\ntopic = '{}'\norder = 'id'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(outbox("a") + &outbox("b")));
    env.init();
}

#[apply(test)]
#[before_release]
fn json_columns_can_be_the_id_the_key_and_the_order() {
    let mut env = edited_env();
    env.sql(
        "CREATE TABLE a (id json NOT NULL, aggregateid json NOT NULL, payload text, type text);
         ALTER TABLE a REPLICA IDENTITY FULL",
    );
    env.sql("CREATE TABLE b (id smallint PRIMARY KEY, aggregateid uuid NOT NULL, payload jsonb, type text)");
    set_up_a_and_b(&mut env);
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO a VALUES ('[1]', '[ 7]', 'streamed')");
    env.sql("INSERT INTO b SELECT n, md5('k')::uuid, '{\"a\":1}' FROM generate_series(-2, 1) n");
    env.topic.wait_for_count(5);
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    env.sql("INSERT INTO a VALUES ('[2]', '[ 7]', 'in a gap')");
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    env.run_ok(&["recover", "--wait", "100"]);

    let mut worker = env.start_streaming();
    assert_eq!(verify(&env, &[], 0)["verdicts"]["present"], 6);
    let located = env.run_ok(&["locate", "--key", "[ 7]"]).stdout;
    assert!(
        located.contains("[1]") && located.contains("[2]"),
        "{located}"
    );
    let unfit = env.run(&["verify", "--id", "[1]"]);
    assert!(
        unfit.code == Some(2) && unfit.stderr.contains("--table"),
        "{unfit:#?}"
    );
    env.run_ok(&["backfill", "--table", "a", "--id", "[1]"]);
    assert_eq!(env.topic.count(), 7);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn ids_that_repeat_in_other_keys_and_tables_are_distinguished() {
    let mut env = edited_env();
    env.sql("CREATE TABLE a (id int NOT NULL, aggregateid text NOT NULL, payload text, type text); CREATE TABLE b (LIKE a)");
    env.configure(set().without_updates());
    set_up_a_and_b(&mut env);
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO a VALUES (1, 'x', repeat('x', 2000000))");
    worker.wait_for_refusal("poison");
    env.wait_refusal_recorded();
    env.run_ok(&["skip", "1"]);
    env.sql("INSERT INTO b VALUES (3, 'w', 'same'), (1, 'y', 'of b')");
    env.sql("INSERT INTO a VALUES (2, 'w', 'same'), (3, 'w', 'same'), (1, 'y', 'lost'), (5, 'y', 'lost'), (5, 'z', 'kept')");
    let mut messages = env.topic.wait_for_count(7);
    messages.retain(|message| !message.value().contains("lost"));
    delete_records(&env, 0);
    produce(&env.topic, &messages);

    let expected = [
        "accounted_for skipped 1",
        "cannot_tell order 3",
        "missing - 1",
        "missing - 5",
    ];
    assert_eq!(named(&verify(&env, &["--table", "a"], 3)), expected);
    let before = env.topic.count();
    env.run_ok(&["repair", "--id", "5"]);
    assert_eq!(env.topic.count(), before + 1);
    assert_eq!(verify(&env, &["--id", "5"], 0)["compared"], 2);

    let unmatched = env.run_retrying_timeouts(&["verify", "--key", "z", "--key", r#"a,"b\"#]);
    assert!(
        unmatched.code == Some(6) && unmatched.stdout.contains("no selected row has key 'a,"),
        "{unmatched:#?}"
    );

    // Id 1 was skipped with key x, which says nothing about key y.
    let dry_run = env.run_ok(&[
        "backfill",
        "--table",
        "a",
        "--id",
        "1",
        "--dry-run",
        "--json",
    ]);
    let counts = dry_run.json();
    assert_eq!([&counts["events"], &counts["omitted"]["skipped"]], [1, 1]);
    env.run_ok(&["repair", "--id", "1"]);
    assert_eq!(env.topic.count(), before + 2);
    assert_eq!(named(&verify(&env, &["--id", "1"], 0)), expected[..1]);
    worker.stop();

    env.wait_slot_released();
    env.sql("INSERT INTO a VALUES (1, 'v', 'in a gap')");
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let recovered = env.run_ok(&[
        "recover",
        "--whole-topic",
        "--repeat-unproven",
        "--wait",
        "100",
    ]);
    assert!(
        recovered.stderr.contains("`outbox-tailer verify`"),
        "{recovered:#?}"
    );
    assert_eq!(verify(&env, &["--key", "v"], 0)["verdicts"]["present"], 1);
}

#[apply(test)]
#[before_release]
fn topics_read_during_a_large_scan_and_after_it_are_each_read_once() {
    // More rows than fit in memory. The second topic first appears after that point.
    const ROWS: u64 = 450_000;
    let mut env = edited_env();
    env.sql(
        "CREATE TABLE large (id int PRIMARY KEY, aggregateid int NOT NULL, payload text, type text)",
    );
    let prefix = env.topic.name.clone();
    let topics = ["first", "second"].map(|name| format!("{prefix}.{name}"));
    let topics = Topic::create_all(&env.brokers, &topics, 2, &[]);
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'large'\npreset = 'debezium'\ntopic = '{prefix}.{{type}}'\norder = 'id'\n"
    )));
    env.init();
    let mut worker = env.start_streaming();
    env.sql(&format!(
        "INSERT INTO large SELECT n, n % 100, 'x', CASE WHEN n <= {ROWS} THEN 'first' ELSE 'second' END
         FROM generate_series(1, {ROWS} + 10) n"
    ));
    // An update is not published, so these two ids have no record.
    env.sql(&format!(
        "UPDATE large SET id = -id WHERE id IN (1, {ROWS} + 1)"
    ));
    let mut published = 0;
    while published < ROWS + 10 {
        published = eventually("more events are published", || {
            let count: i64 = topics.iter().map(Topic::count).sum();
            Some(count as u64).filter(|count| *count > published)
        });
    }

    let report = verify(&env, &["--wait", "150"], 3);
    assert_eq!(named(&report), ["missing - -1", "missing - -450001"]);
    assert_eq!(report["verdicts"]["present"], ROWS + 8);
    assert_eq!(report["duplicates"], 0);
    worker.stop();
}

/// `make image` also runs this test, on the image's read-only root.
#[apply(test)]
fn a_small_comparison_needs_no_temporary_directory() {
    let mut env = TestEnv::new();
    // The commands must not depend on this timer either.
    env.configure(set().worker("idle_interval_ms = 600000"));
    env.init();
    let mut worker = env.start_and_deliver(5);
    env.sql("CREATE TABLE other ()");
    let run = |arguments: &[&str]| {
        let config = env.config.to_str().unwrap();
        let variables = [("TMPDIR", "/none"), ("OUTBOX_TAILER_CONFIG", config)];
        worker::run_in(&variables, arguments)
    };
    for command in [&["verify"][..], &["locate", "--key", "1"], &["repair"]] {
        let output = run(command);
        assert_eq!(output.code, Some(0), "{output:#?}");
    }
    let found = run(&["check", "--for", "verify"]).stdout;
    assert!(found.contains("warning  temporary_directory"), "{found}");
    worker.stop();
}
