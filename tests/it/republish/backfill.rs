//! `backfill` republishes stored events, byte for byte, while a worker is streaming.

mod consumers;
mod dead_letters;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::support::cost::{beside_a_writer, measured};
use crate::support::eventually;
use crate::support::oracle::{self, Committed, Event, Message, Topic};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, Load, TestEnv};
use crate::support::topics::recreate;
use crate::support::worker::{self, CommandOutput, Worker};

fn backfill_ok(env: &TestEnv, arguments: &[&str]) -> CommandOutput {
    env.run_ok(&[&["backfill"], arguments].concat())
}

/// Returns a test environment whose worker advances its position promptly when idle.
fn env_on(server: Arc<Postgres>) -> TestEnv {
    let mut env = TestEnv::on(server, servers::shared_kafka());
    env.configure(set().worker("idle_interval_ms = 200"));
    env
}

fn new_env() -> TestEnv {
    env_on(servers::shared_postgres())
}

/// Splits messages into streamed and backfilled ones, and removes the `backfill` header from the
/// latter.
fn split_backfilled(messages: Vec<Message>) -> (Vec<Message>, Vec<Message>) {
    let (mut marked, streamed): (Vec<_>, Vec<_>) = messages
        .into_iter()
        .partition(|message| message.header("backfill").is_some());
    marked
        .iter_mut()
        .for_each(|message| message.headers.retain(|(name, _)| name != "backfill"));
    (streamed, marked)
}

/// A table with many column types, including those whose output function differs from their cast to
/// text.
const TYPES: &str = "
CREATE DOMAIN reference AS char(8);
CREATE TYPE state AS ENUM ('new', 'paid');
CREATE TABLE outbox_event (
    event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id reference NOT NULL, revision int NOT NULL,
    event_type text, payload text, flag boolean, address inet, ratio float8, amount numeric, at timestamptz,
    span interval, tags text[], state state, pair point, json json, code \"char\", net cidr)";

#[apply(test)]
fn backfilled_records_are_identical_to_streamed_ones() {
    for version in ["14", "18"] {
        let server = Arc::new(Postgres::start_version(
            version,
            &["DateStyle=SQL", "TimeZone=Asia/Tokyo"],
        ));
        let mut env = TestEnv::with(server, servers::shared_kafka(), TYPES, &[]);
        env.settings.worker = "idle_interval_ms = 200".to_owned();
        let columns = [
            "flag", "address", "ratio", "amount", "at", "span", "tags", "state", "pair", "json",
            "code", "net",
        ];
        let headers: Vec<String> = columns
            .iter()
            .map(|name| format!("{{ name = 'x-{name}', column = '{name}' }}"))
            .collect();
        env.configure(set().outbox(format!(
            "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}'\norder = 'revision'\nheaders = [{}]\n",
            env.topic.name,
            headers.join(", ")
        )));
        env.init();
        let mut worker = env.start_streaming();
        env.sql(
            r#"INSERT INTO outbox_event (order_id, revision, event_type, payload, flag, address, ratio, amount, at, span, tags, state, pair, json, code, net) VALUES
               ('a', 1, 'x', E'line\n\ttab \\ "quoted" é 😀', true, '10.0.0.1', 0.1::float8 + 0.2, 1.500, '2024-02-29 23:59:59.123456+02',
                '1 year 2 days 03:04:05', '{a,"b c",NULL}', 'paid', '(1,2)', '{"b":1,  "a":[]}', 'c', '10.0.0.0/8'),
               ('a', 2, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL, NULL),
               ('b b', 1, '', '', false, '::1/64', 'NaN', 'NaN', '-infinity', '-1 mon', '{}', 'new', '(-0.5,1e100)', 'null', '', '::/0')"#,
        );
        let streamed = env.topic.wait_for_count(3);
        assert_eq!(streamed[0].headers.len(), columns.len() + 1);
        let output = backfill_ok(&env, &[]);
        assert!(
            output.stdout.contains("published 3 events"),
            "{}",
            output.stdout
        );
        let (again, mut stored) = split_backfilled(env.topic.read());
        assert_eq!(again.len(), 3);
        assert_eq!(stored.len(), 3);
        for message in &again {
            let at = stored
                .iter()
                .position(|stored| stored.id() == message.id())
                .unwrap();
            let stored = stored.remove(at);
            assert_eq!(
                (
                    &stored.key,
                    &stored.value,
                    &stored.headers,
                    stored.partition
                ),
                (
                    &message.key,
                    &message.value,
                    &message.headers,
                    message.partition
                ),
                "PostgreSQL {version}"
            );
        }
        worker.stop();
    }
}

/// Returns the stored events that match `condition`, ordered by key and revision.
fn stored(env: &mut TestEnv, condition: &str) -> Committed {
    let sql = format!(
        "SELECT order_id::text, event_id::text FROM outbox_event WHERE {condition} ORDER BY order_id, revision"
    );
    let rows = env.client.query(&sql, &[]).unwrap();
    let events = rows
        .iter()
        .map(|row| Event {
            key: row.get(0),
            id: row.get(1),
            end_lsn: 0,
        })
        .collect();
    Committed { events }
}

#[apply(test)]
#[before_release]
fn a_backfill_to_another_topic_is_complete_and_ordered_under_load() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    eventually("events flow", || (env.topic.count() > 1000).then_some(()));
    let other = Topic::create(&env.brokers, &format!("{}.other", env.topic.name), 3, &[]);
    let before = stored(&mut env, "true");
    backfill_ok(&env, &["--topic", &other.name]);
    load.stop();
    let messages = other.read();
    assert!(
        messages
            .iter()
            .all(|message| message.header("backfill").is_some())
    );
    // The topic has every event committed before the backfill began, and possibly some later ones.
    let there: HashSet<String> = messages.iter().map(Message::id).collect();
    assert!(before.ids().all(|id| there.contains(id)));
    let mut all = stored(&mut env, "true");
    all.events.retain(|event| there.contains(&event.id));
    assert_eq!(oracle::check(&all, &messages).duplicates, 0);
    assert_eq!(
        env.wait_delivered().1.duplicates,
        0,
        "the backfill must not write to the worker's topic"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_backfill_to_the_same_topic_keeps_key_order_under_load() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_streaming();
    let load = Load::start(&env, 3, Duration::from_millis(1));
    eventually("events flow", || (env.topic.count() > 500).then_some(()));
    // With partial selections, a revision that is not streamed yet could overtake older ones.
    for round in 0..5 {
        backfill_ok(&env, &["--from-revision", &(round * 100).to_string()]);
    }
    load.stop();
    // Every backfilled message is a duplicate.
    let (messages, verdict) = env.wait_delivered();
    let marked = messages
        .iter()
        .filter(|message| message.header("backfill").is_some())
        .count();
    assert!(
        marked > 500 && verdict.duplicates == marked,
        "{marked} backfilled, {} duplicates",
        verdict.duplicates
    );
    worker.stop();
}

/// Without the wait, the last revisions would be published before the first ones.
#[apply(test)]
#[before_release]
fn backfill_waits_until_the_worker_has_published_the_selected_events() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_and_deliver(1);
    worker.signal("STOP");
    env.insert(1, 9);
    let backfill = worker::spawn(&env.config, &["backfill", "--from-revision", "6"]);
    let polls = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                 AND application_name = 'outbox-tailer' AND query LIKE 'SELECT confirmed_lsn FROM %'";
    let mut seen = 0;
    eventually("backfill polls the position", || {
        seen += env.value::<i64>(polls);
        (seen > 20).then_some(())
    });
    assert_eq!(env.topic.count(), 1);
    worker.signal("CONT");
    let output = backfill.wait_with_output().unwrap();
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (15, 5));
    worker.stop();
}

#[apply(test)]
fn only_the_selected_events_are_published() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_streaming();
    (1..12).for_each(|key| env.insert(key, 10));
    env.wait_delivered();
    let one: String =
        env.value("SELECT event_id::text FROM outbox_event WHERE order_id = 9 AND revision = 4");
    let cases: [(&[&str], &str); 6] = [
        (&["--key", "3", "--key", "10"], "order_id IN (3, 10)"),
        (
            &["--from-key", "9", "--to-key", "10"],
            "order_id BETWEEN 9 AND 10",
        ),
        (&["--id", &one], "order_id = 9 AND revision = 4"),
        (&["--from-revision", "9"], "revision >= 9"),
        (
            &["--key", "5", "--from-revision", "3", "--to-revision", "4"],
            "order_id = 5 AND revision IN (3, 4)",
        ),
        (&["--table", "outbox_event", "--key", "5"], "order_id = 5"),
    ];
    for (arguments, condition) in cases {
        let expected = stored(&mut env, condition);
        let before = env.topic.count();
        let dry = backfill_ok(&env, &[&["--dry-run"], arguments].concat());
        let plural = if expected.events.len() == 1 { "" } else { "s" };
        assert_eq!(
            dry.stdout,
            format!("would publish {} event{plural}\n", expected.events.len()),
            "{arguments:?}"
        );
        assert_eq!(env.topic.count(), before);
        backfill_ok(&env, arguments);
        let run: String =
            env.value("SELECT max(id)::text FROM outbox_tailer.audit WHERE action = 'backfill'");
        let mut found = env.topic.read();
        found.retain(|message| message.header("backfill").as_ref() == Some(&run));
        assert_eq!(
            oracle::check(&expected, &found).duplicates,
            0,
            "{arguments:?}"
        );
    }
    worker.stop();
    env.assert_usage_error(&["backfill", "--key", "abc"], &["abc"]);
    env.assert_usage_error(
        &["backfill", "--table", "other"],
        &["not a configured outbox table", "public.outbox_event"],
    );
}

#[apply(test)]
#[before_release]
fn a_time_interval_needs_commit_times_or_a_column() {
    let mut env = env_on(Arc::new(Postgres::start(&["track_commit_timestamp=on"])));
    env.sql("ALTER TABLE outbox_event ADD written timestamptz DEFAULT clock_timestamp()");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 3);
    let between: String = env.value("SELECT clock_timestamp()::text");
    env.insert(1, 4);
    env.wait_delivered();
    for arguments in [
        &["--since", &between][..],
        &["--since", &between, "--time-column", "written"],
    ] {
        let output = backfill_ok(&env, arguments);
        assert!(
            output.stdout.contains("published 4 events"),
            "{arguments:?}: {}",
            output.stdout
        );
    }
    let output = backfill_ok(&env, &["--until", &between]);
    assert!(
        output.stdout.contains("published 3 events"),
        "{}",
        output.stdout
    );
    worker.stop();

    let mut env = self::new_env();
    env.init();
    env.assert_usage_error(
        &["backfill", "--since", "2024-01-01"],
        &["track_commit_timestamp", "--time-column"],
    );
}

#[apply(test)]
fn not_streamed_rows_are_published_and_removed_from_not_streamed() {
    let mut env = new_env();
    env.exempt(
        &[Invariant::Topic],
        "the first events are older than the test's own slot",
    );
    (1..4).for_each(|key| env.insert(key, 5));
    env.init_with(&["--from-now"]);
    let mut worker = env.start_streaming();
    env.insert(4, 5);
    env.topic.wait_for_count(5);
    let output = backfill_ok(&env, &["--not-streamed"]);
    assert!(
        output.stdout.contains("published 15 events"),
        "{}",
        output.stdout
    );
    let all = stored(&mut env, "true");
    assert_eq!(oracle::check(&all, &env.topic.read()).duplicates, 0);
    assert_eq!(
        env.value::<i64>("SELECT count(*) FROM outbox_tailer.not_streamed"),
        0
    );
    let output = backfill_ok(&env, &["--not-streamed"]);
    assert!(
        output.stdout.contains("published 0 events"),
        "{}",
        output.stdout
    );
    worker.stop();
}

/// Returns an environment with a compacted topic, whose key 1 has 30 events that were not streamed
/// and then one that was.
fn compacted_after_init_from_now() -> (TestEnv, Worker) {
    let mut env = new_env();
    env.exempt(
        &[Invariant::Topic],
        "the first events are older than the test's own slot",
    );
    env.topic.set("cleanup.policy", "compact");
    env.insert(1, 30);
    env.init_with(&["--from-now"]);
    let worker = env.start_streaming();
    env.insert(1, 1);
    env.topic.wait_for_count(1);
    (env, worker)
}

#[apply(test)]
fn not_streamed_rows_roll_a_compacted_key_back_only_on_request() {
    let (mut env, mut worker) = compacted_after_init_from_now();
    let says = ["is compacted", "rolls its key back", "--allow-rollback"];
    env.assert_usage_error(&["backfill", "--not-streamed"], &says);
    let plan = backfill_ok(&env, &["--not-streamed", "--dry-run"]).stderr;
    assert!(plan.contains("--allow-rollback"), "{plan}");
    backfill_ok(&env, &["--not-streamed", "--key", "2"]);
    assert_eq!(env.topic.count(), 1);

    backfill_ok(&env, &["--not-streamed", "--allow-rollback"]);
    assert_eq!(env.topic.count(), 31);
    let warnings = backfill_ok(&env, &[]).stderr;
    assert!(
        warnings.contains("is compacted") && warnings.contains("after newer events"),
        "{warnings}"
    );
    worker.stop();
}

#[apply(test)]
fn repair_rolls_a_compacted_key_back_only_on_request_and_warns_once() {
    let (mut env, mut worker) = compacted_after_init_from_now();
    let refused = env.assert_usage_error(&["backfill", "--not-streamed"], &["to release"]);
    let release = "unverified --release --verdict not_streamed --table public.outbox_event";
    assert!(refused.line().contains(release), "{refused:#?}");
    env.run_ok(&Vec::from_iter(
        release.split(' ').chain(["--reason", "a test"]),
    ));
    // A list that is too long to count is estimated from the audit records.
    let counted = "SELECT sum((detail->>'rows_not_streamed')::int) FROM outbox_tailer.audit";
    assert_eq!(env.value::<i64>(counted), 0);
    // Without their entries, the rows are missing, as after a release by an earlier program.
    env.sql("DELETE FROM outbox_tailer.released_row");
    let says = ["is compacted", "unverified --release", "--allow-rollback"];
    let refused = env.run_retrying_timeouts(&["repair"]);
    assert!(
        refused.code == Some(2) && says.iter().all(|text| refused.stderr.contains(text)),
        "{refused:#?}"
    );
    assert_eq!(env.topic.count(), 1);

    let repaired = env.run_ok(&["repair", "--allow-rollback"]);
    let text = repaired.stdout + &repaired.stderr;
    assert_eq!(text.matches("after newer events").count(), 1, "{text}");
    assert!(text.contains("and 10 more"), "{text}");
    assert_eq!(env.topic.count(), 31);
    worker.stop();
}

/// Waits until a running backfill has saved that Kafka has acknowledged more than `events` events.
fn wait_for_progress(env: &mut TestEnv, events: i64) {
    let saved =
        format!("SELECT EXISTS (SELECT FROM outbox_tailer.backfill WHERE published > {events})");
    eventually("progress is saved", || {
        env.value::<bool>(&saved).then_some(())
    });
}

#[apply(test)]
fn a_killed_backfill_resumes_where_it_stopped() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_streaming();
    (1..51).for_each(|key| env.insert(key, 20));
    env.wait_delivered();
    let other = Topic::create(&env.brokers, &format!("{}.other", env.topic.name), 3, &[]);
    let arguments = ["backfill", "--topic", &other.name, "--rate", "50"];
    let mut killed = worker::spawn(&env.config, &arguments);
    wait_for_progress(&mut env, 80);
    killed.kill().unwrap();
    killed.wait().unwrap();
    let published = usize::try_from(other.count()).unwrap();
    let arguments = ["--topic", &other.name];
    let output = backfill_ok(&env, &arguments);
    assert!(
        output.stderr.contains("resuming from key "),
        "{}",
        output.stderr
    );
    let messages = other.read();
    let verdict = oracle::check(&stored(&mut env, "true"), &messages);
    assert!(
        verdict.duplicates < published,
        "{} duplicates of {published}",
        verdict.duplicates
    );
    let runs: HashSet<_> = messages
        .iter()
        .map(|message| message.header("backfill"))
        .collect();
    assert_eq!(runs.len(), 1);
    // After a finished backfill, the same command starts from the beginning.
    let output = backfill_ok(&env, &arguments);
    assert!(
        output.stdout.contains("published 1000 events"),
        "{}",
        output.stdout
    );
    worker.stop();
}

#[apply(test)]
fn a_killed_backfill_starts_again_if_its_topic_was_recreated() {
    let mut env = new_env();
    env.exempt(EVENTS, "only the backfill publishes");
    env.init();
    (1..51).for_each(|key| env.insert(key, 20));
    let topic = env.topic.name.clone();
    let mut killed = worker::spawn(
        &env.config,
        &["backfill", "--topic", &topic, "--rate", "100"],
    );
    wait_for_progress(&mut env, 40);
    killed.kill().unwrap();
    killed.wait().unwrap();
    recreate(&mut env, 6);
    backfill_ok(&env, &["--topic", &topic]);
    assert_eq!(env.topic.count(), 1000);
}

#[apply(test)]
fn a_killed_backfill_resumes_among_events_without_a_key() {
    let mut env = new_env();
    env.sql("ALTER TABLE outbox_event ALTER order_id DROP NOT NULL");
    let topic = &env.topic.name;
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{topic}'\nnull_key = 'spread'\n"
    )));
    env.exempt(&[Invariant::Topic], "without a key there is no order");
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 10);
    env.sql("INSERT INTO outbox_event (revision, event_type, payload) SELECT n, 'a', '{}' FROM generate_series(1, 2000) n");
    env.topic.wait_for_count(2010);
    let other = Topic::create(&env.brokers, &format!("{}.other", env.topic.name), 3, &[]);
    let mut killed = worker::spawn(
        &env.config,
        &["backfill", "--topic", &other.name, "--rate", "100"],
    );
    wait_for_progress(&mut env, 150);
    killed.kill().unwrap();
    killed.wait().unwrap();
    let published = other.count();
    let output = backfill_ok(&env, &["--topic", &other.name]);
    assert!(
        output.stderr.contains("resuming from event "),
        "{}",
        output.stderr
    );
    let messages = other.read();
    let ids: HashSet<String> = messages.iter().map(Message::id).collect();
    assert_eq!(ids.len(), 2010);
    let repeats = i64::try_from(messages.len() - ids.len()).unwrap();
    assert!(
        repeats < published - 50,
        "{repeats} duplicates of {published}"
    );
    worker.stop();
}

#[apply(test)]
fn prune_refuses_while_a_backfill_is_running() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 4000); // at 20 events a second, the backfill outlasts every timeout in this test
    env.wait_delivered();
    let other = Topic::create(&env.brokers, &format!("{}.other", env.topic.name), 3, &[]);
    let mut backfill = worker::spawn(
        &env.config,
        &["backfill", "--topic", &other.name, "--rate", "20"],
    );
    eventually("some are published", || (other.count() >= 5).then_some(()));
    let pruned = env.run(&["prune", "--retention", "0s"]);
    assert!(
        pruned.code != Some(0) && pruned.line().contains("a backfill is running"),
        "{pruned:#?}"
    );
    backfill.kill().unwrap();
    backfill.wait().unwrap();
    worker.stop();
}

#[apply(test)]
fn the_rate_limit_is_respected() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_streaming();
    env.insert(1, 300);
    env.wait_delivered();
    let began = Instant::now();
    backfill_ok(&env, &["--rate", "100"]);
    let took = began.elapsed();
    assert!(
        took > Duration::from_millis(2900),
        "300 events at 100 a second took {took:?}"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn backfill_waits_for_an_idle_worker_and_times_out_without_one() {
    let mut env = new_env();
    env.init();
    let mut worker = env.start_and_deliver(5);
    // An idle worker does not advance its position for a few small writes to other tables.
    env.sql("CREATE TABLE noise AS SELECT 1 AS n");
    backfill_ok(&env, &[]);
    worker.stop();
    env.insert(1, 5);
    let before = env.topic.count();
    let output = env.run_retrying_timeouts(&["backfill", "--wait", "2"]);
    assert_eq!(output.code, Some(4), "{}", output.stderr);
    assert!(
        output.stderr.contains("has not published all events"),
        "{}",
        output.stderr
    );
    assert_eq!(env.topic.count(), before);
    let mut worker = env.start_streaming();
    backfill_ok(&env, &["--wait", "60"]);
    env.wait_delivered();
    worker.stop();
}

const DEBEZIUM: &str =
    "CREATE TABLE outbox_event (id $ID PRIMARY KEY $DEFAULT, aggregatetype text NOT NULL DEFAULT 'order',
    aggregateid text NOT NULL, type text NOT NULL, payload jsonb)";

fn debezium(id: &str, default: &str) -> TestEnv {
    let table = DEBEZIUM.replace("$ID", id).replace("$DEFAULT", default);
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &table,
        &[],
    );
    env.configure(set().worker("idle_interval_ms = 200").outbox(format!(
        "[[outbox]]\ntable = 'outbox_event'\npreset = 'debezium'\ntopic = '{}'\n",
        env.topic.name
    )));
    env.init();
    env
}

#[apply(test)]
fn backfill_refuses_if_the_order_of_a_key_is_unknown() {
    let mut env = debezium("uuid", "DEFAULT gen_random_uuid()");
    env.sql(
        "INSERT INTO outbox_event (aggregateid, type) VALUES ('a', 'x'), ('b', 'x'), ('a', 'x')",
    );
    env.assert_usage_error(&["backfill"], &["set order in", "1 key has several", "(a)"]);
    backfill_ok(&env, &["--dry-run", "--key", "b"]);
    env.settings.outbox.push_str("order = 'id'\n");
    env.write_config();
    backfill_ok(&env, &["--dry-run"]);
}

#[apply(test)]
fn the_primary_key_orders_where_no_column_is_configured() {
    let mut env = debezium("bigint", "GENERATED ALWAYS AS IDENTITY");
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO outbox_event (aggregateid, type, payload) SELECT n % 7, 'x', to_jsonb(n) FROM generate_series(1, 200) n");
    env.wait_delivered();
    backfill_ok(&env, &[]);
    let (_, stored) = split_backfilled(env.topic.read());
    assert_eq!(stored.len(), 200);
    let mut last: HashMap<String, i64> = HashMap::new();
    for message in stored {
        let id: i64 = message.id().parse().unwrap();
        let before = last.insert(message.key(), id);
        assert!(before < Some(id), "{before:?} before {id}");
    }
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_large_table_takes_little_memory_and_does_not_block_writers() {
    let mut env = TestEnv::new();
    let rows = env.rows_exceeding_memory();
    let limit = if rows > 100_000 { 168 << 20 } else { 40 << 20 };
    // A slow broker fills the window, and the default one holds a quarter of these rows.
    env.configure(set().worker("window_bytes = 2000000"));
    env.init();
    env.insert_in_transactions(1, rows, 1000);
    let other = Topic::create(&env.brokers, &format!("{}.other", env.topic.name), 6, &[]);
    let backfill = ["backfill", "--topic", &other.name];
    let (peak, _) = beside_a_writer(&env, || measured(&env, &backfill));
    assert!(peak < limit, "the backfill took {peak} bytes");
    assert!(other.count() >= rows);
    env.drop_slot();
    let (peak, _) = measured(&env, &["recover", "--wait", "100"]);
    assert!(peak < limit, "recover took {peak} bytes");
    assert!(env.topic.count() >= rows);
}
