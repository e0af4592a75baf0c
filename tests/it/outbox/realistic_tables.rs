//! Tests `prune`, `recover` and `backfill` on realistic outboxes: uuid keys, foreign keys, many
//! tables, and pollers.

use std::sync::Arc;

use outbox_tailer::internal::default_partition;

use crate::support::eventually;
use crate::support::findings::{grant_for, grant_passes};
use crate::support::oracle::Message;
use crate::support::outboxes::with_uuids;
use crate::support::poller::{self, Poller};
use crate::support::pruning::{calm, partitioned, prune, stored, watermark_passed};
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, TestEnv};
use crate::support::worker::Worker;

/// Runs `write`, and returns a worker that has delivered those events and passed a watermark after
/// them.
fn delivered(env: &mut TestEnv, write: impl FnOnce(&mut TestEnv)) -> Worker {
    env.init();
    let worker = env.start_streaming();
    write(env);
    env.wait_delivered();
    watermark_passed(env);
    worker
}

/// Five foreign keys with different actions, each referencing two events, and a trigger that
/// rejects one DELETE and silently suppresses another.
const REFERRING: &str = "
CREATE SCHEMA sagas;
CREATE TABLE sagas.saga (started_by uuid REFERENCES outbox_event);
CREATE TABLE late (event_id uuid REFERENCES outbox_event DEFERRABLE INITIALLY DEFERRED);
CREATE TABLE kept (event_id uuid REFERENCES outbox_event ON DELETE RESTRICT);
CREATE TABLE lost (event_id uuid REFERENCES outbox_event ON DELETE CASCADE);
CREATE TABLE forgetful (event_id uuid REFERENCES outbox_event ON DELETE SET NULL, n int) PARTITION BY LIST (n);
CREATE TABLE forgetful_1 PARTITION OF forgetful DEFAULT;
INSERT INTO sagas.saga SELECT event_id FROM outbox_event WHERE revision IN (1, 2001);
INSERT INTO late SELECT event_id FROM outbox_event WHERE revision IN (2, 2002);
INSERT INTO kept SELECT event_id FROM outbox_event WHERE revision IN (3, 2003);
INSERT INTO lost SELECT event_id FROM outbox_event WHERE revision IN (4, 2004);
INSERT INTO forgetful SELECT event_id, 1 FROM outbox_event WHERE revision IN (5, 2005);
CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
  IF OLD.revision = 2006 THEN RAISE 'not this one'; END IF;
  IF OLD.revision = 2007 THEN RETURN NULL; END IF;
  RETURN OLD; END $$;
CREATE TRIGGER keep BEFORE DELETE ON outbox_event FOR EACH ROW EXECUTE FUNCTION keep()";

const REFERRED: &str = "SELECT string_agg(revision::text, ' ' ORDER BY revision) FROM outbox_event";
const REFERRING_ROWS: &str = "SELECT (SELECT count(started_by) FROM sagas.saga) + (SELECT count(event_id) FROM late)
    + (SELECT count(event_id) FROM kept) + (SELECT count(event_id) FROM lost) + (SELECT count(event_id) FROM forgetful)";

#[apply(test)]
fn events_that_other_tables_reference_are_kept_and_the_others_are_pruned() {
    let mut env = calm();
    let mut worker = delivered(&mut env, |env| env.insert(1, 5000));
    worker.stop();
    env.sql(REFERRING);
    // With the README's grants the other tables cannot be read.
    let name = format!("pruner_{}", env.database);
    env.sql(&format!("CREATE ROLE {name} LOGIN"));
    let url = env.settings.url.clone();
    env.configure(set().url(url.replace("postgres@", &format!("{name}@"))));
    grant_for(&env, "prune");
    grant_passes(&mut env);
    let dry = prune(&env, &["--dry-run"]);
    assert!(
        dry.stdout
            .contains("referenced by table sagas.saga; this role cannot read that table"),
        "{}",
        dry.stdout
    );
    let output = prune(&env, &["--max-rows", "2500"]);
    assert!(
        output.stdout.starts_with("deleted 2500 delivered events"),
        "{}",
        output.stdout
    );
    assert_eq!(
        env.value::<i64>(REFERRING_ROWS),
        10,
        "a row of another table was changed"
    );
    let output = prune(&env, &[]);
    let stay = "1 2 3 4 5 2001 2002 2003 2004 2005 2006 2007";
    assert_eq!(env.value::<String>(REFERRED), stay, "{}", output.stdout);
    let reasons = [
        "2 delivered events: referenced by table sagas.saga\n",
        "2 delivered events: referenced by table public.late\n",
        "2 delivered events: referenced by table public.kept\n",
        "2 delivered events: referenced by table public.lost, whose rows would be deleted too (ON DELETE CASCADE)\n",
        "2 delivered events: referenced by table public.forgetful, whose rows would be updated (ON DELETE SET NULL)\n",
        "1 delivered event: not this one (SQLSTATE P0001)\n",
        "1 delivered event: a trigger or rule suppresses the DELETE\n",
    ];
    for reason in reasons {
        let line = format!("not pruned in public.outbox_event: {reason}");
        assert!(
            output.stdout.contains(&line),
            "{line} is not in {}",
            output.stdout
        );
    }
    assert_eq!(
        env.value::<i64>(REFERRING_ROWS),
        10,
        "a row of another table was changed"
    );

    // A role that can read the referencing tables queries them instead of attempting the DELETE. A
    // pruning worker logs the reason.
    env.settings.url = url;
    env.settings.worker.push_str("\n[prune]\nretention = '0s'");
    env.write_config();
    let dry = prune(&env, &["--dry-run"]);
    assert!(
        dry.stdout.starts_with("would delete 2 delivered events"),
        "{}",
        dry.stdout
    );
    for reason in &reasons[..5] {
        assert!(
            dry.stdout.contains(reason),
            "{reason} is not in {}",
            dry.stdout
        );
    }
    let mut worker = env.start_streaming();
    worker.wait_for_log("public.outbox_event: referenced by table sagas.saga");
    env.sql("TRUNCATE sagas.saga, late, kept, lost, forgetful");
    eventually("events that are no longer referenced are pruned", || {
        env.sql("SELECT pg_logical_emit_message(true, 'noise', repeat('x', 100000))");
        (env.value::<String>(REFERRED) == "2006 2007").then_some(())
    });
    worker.stop();
    env.sql(&format!("DROP OWNED BY {name}; DROP ROLE {name}"));
}

#[apply(test)]
fn events_that_refer_to_each_other_are_pruned() {
    let mut env = calm();
    env.sql("ALTER TABLE outbox_event ADD caused_by uuid REFERENCES outbox_event; CREATE INDEX ON outbox_event (caused_by)");
    let mut worker = delivered(&mut env, |env| {
        env.sql(
            "INSERT INTO outbox_event SELECT lpad(n::text, 32, '0')::uuid, 1, n, 'x', '{}',
               CASE WHEN n % 10 <> 1 THEN lpad((n - 1)::text, 32, '0')::uuid END
             FROM generate_series(1, 3000) n",
        );
    });
    worker.stop();
    env.sql(
        "INSERT INTO outbox_event SELECT gen_random_uuid(), 1, 3001, 'x', '{}', lpad('3000', 32, '0')::uuid",
    );
    let output = prune(&env, &["--batch-rows", "700"]);
    assert!(
        output.stdout.starts_with("deleted 2990 delivered events"),
        "{}",
        output.stdout
    );
    assert_eq!(
        stored(&mut env).len(),
        11,
        "one event is undelivered, and keeps the chain of events that it references"
    );
}

#[apply(test)]
fn a_partition_that_other_tables_refer_to_is_pruned() {
    let mut env = partitioned();
    let mut worker = delivered(&mut env, |env| {
        env.sql(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload, at)
             SELECT 1, n, 'x', '{}', '2020-06-01' FROM generate_series(1, 10) n",
        );
    });
    worker.stop();
    env.sql("CREATE TABLE saga (started_by uuid, at timestamptz, FOREIGN KEY (started_by, at) REFERENCES outbox_event (event_id, at))");
    env.sql("INSERT INTO saga SELECT event_id, at FROM outbox_event WHERE revision = 3");
    let output = prune(&env, &[]);
    assert!(
        output.stdout.starts_with("deleted 9 delivered events"),
        "{}",
        output.stdout
    );
    assert!(
        output
            .stdout
            .contains("public.past: 1 delivered event: referenced by table public.saga"),
        "{}",
        output.stdout
    );
    env.sql("TRUNCATE saga");
    let output = prune(&env, &[]);
    assert!(
        output.stdout.contains("dropped 1 partition: public.past\n"),
        "{}",
        output.stdout
    );
}

#[apply(test)]
#[before_release]
fn an_unreliable_order_column_causes_a_warning() {
    for (column, why) in [
        ("at", "the transaction's start time"),
        ("id", "its default is random"),
    ] {
        let mut env = with_uuids(servers::shared_postgres(), ", at timestamptz DEFAULT now()");
        env.settings
            .outbox
            .push_str(&format!("order = '{column}'\n"));
        env.write_config();
        write(&mut env, 0..1, 1..3);
        let checked = env.run(&["check", "--for", "recover"]);
        assert!(checked.stdout.contains(why), "{}", checked.stdout);
        lose_slot(&mut env);
        let output = env.run_ok(&["recover", "--wait", "100"]);
        assert!(output.stderr.contains(why), "{}", output.stderr);
        assert_eq!(env.topic.count(), 2);
    }
}

/// Inserts each event in its own transaction. The payload is the event's number within its key.
fn write(env: &mut TestEnv, keys: std::ops::Range<i64>, events: std::ops::Range<i64>) {
    for n in events {
        for key in keys.clone() {
            env.sql(&format!(
                "INSERT INTO outbox_event (aggregateid, type, payload) VALUES ({key}, 'x', '{n}')"
            ));
        }
    }
}

fn lose_slot(env: &mut TestEnv) {
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
}

/// Asserts that each key has the events 1 to `last`, in order.
fn assert_in_order(messages: &[Message], keys: std::ops::Range<i64>, last: i64) {
    for key in keys {
        let of_key = messages
            .iter()
            .filter(|message| message.key() == key.to_string());
        let numbers: Vec<String> = of_key
            .map(|message| String::from_utf8(message.value.clone().unwrap()).unwrap())
            .collect();
        let expected: Vec<String> = (1..=last).map(|n| n.to_string()).collect();
        assert_eq!(numbers, expected, "key {key}");
    }
}

#[apply(test)]
fn one_missing_event_of_each_key_is_recovered_without_an_order() {
    let mut env = with_uuids(servers::shared_postgres(), "");
    write(&mut env, 0..30, 1..2);
    lose_slot(&mut env);
    let output = env.run_ok(&["recover", "--wait", "100"]);
    assert!(
        output.stdout.contains("published 30 events"),
        "{}",
        output.stdout
    );
    write(&mut env, 0..30, 2..3);
    write(&mut env, 7..9, 3..4);
    lose_slot(&mut env);
    env.assert_usage_error(
        &["recover"],
        &["2 keys have several", "(7, 8)", "set order in"],
    );
    env.assert_usage_error(&["recover", "--dry-run"], &["2 keys have several"]);
    assert_eq!(env.topic.count(), 30);
}

#[apply(test)]
#[before_release]
fn a_column_assigned_on_insert_orders_recovered_events() {
    let columns = [
        ", n bigint GENERATED ALWAYS AS IDENTITY",
        ", n bigserial, at timestamptz DEFAULT now()",
        ", at timestamptz NOT NULL DEFAULT clock_timestamp()",
    ];
    for column in columns {
        let mut env = with_uuids(servers::shared_postgres(), column);
        write(&mut env, 0..10, 1..9);
        lose_slot(&mut env);
        env.run_ok(&["recover", "--wait", "100"]);
        assert_in_order(&env.topic.read(), 0..10, 8);
    }
    // These give no order: a cached sequence, the transaction's start time, and a timestamp that is
    // too coarse.
    let others = [
        ", n bigint GENERATED ALWAYS AS IDENTITY (CACHE 20)",
        ", at timestamptz DEFAULT now()",
        ", at timestamptz(0) DEFAULT clock_timestamp()",
    ];
    for column in others {
        let mut env = with_uuids(servers::shared_postgres(), column);
        env.sql("INSERT INTO outbox_event (aggregateid, type) SELECT 'a', 'x' FROM generate_series(1, 50)");
        lose_slot(&mut env);
        env.assert_usage_error(&["recover"], &["1 key has several", "(a)"]);
    }
}

#[apply(test)]
#[before_release]
fn commit_timestamps_order_recovered_events_until_an_event_is_updated() {
    let server = Arc::new(Postgres::start(&["track_commit_timestamp=on"]));
    let mut env = with_uuids(server, "");
    // The transaction that begins first commits last.
    let mut late = env.connect();
    late.batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    write(&mut env, 0..10, 1..9);
    late.batch_execute(
        "INSERT INTO outbox_event (aggregateid, type, payload) VALUES (3, 'x', '9'); COMMIT",
    )
    .unwrap();
    write(&mut env, 0..3, 9..10);
    write(&mut env, 4..10, 9..10);
    lose_slot(&mut env);
    env.run_ok(&["recover", "--wait", "100"]);
    assert_in_order(&env.topic.read(), 0..10, 9);
    let extension = "SELECT count(*) FROM pg_extension WHERE extname = 'pageinspect'";
    assert_eq!(env.value::<i64>(extension), 0);

    write(&mut env, 5..7, 10..12);
    env.sql("UPDATE outbox_event SET type = 'y' WHERE aggregateid = '5' AND payload = '10'");
    env.sql("VACUUM (FREEZE) outbox_event");
    lose_slot(&mut env);
    env.assert_usage_error(&["recover"], &["1 key has several", "(5)"]);
}

#[apply(test)]
fn backfill_waits_once_for_many_tables_and_accepts_their_configured_names() {
    const TABLES: usize = 8;
    let mut env = TestEnv::with(
        Arc::new(Postgres::start(&["log_statement=all"])),
        servers::shared_kafka(),
        "CREATE SCHEMA \"Sales App\"",
        &[],
    );
    env.exempt(
        &[Invariant::Topic, Invariant::PositionBehindTopic],
        "the test's own slot covers only one table",
    );
    env.settings.worker = "idle_interval_ms = 3000".to_owned();
    for n in 0..TABLES {
        env.sql(&format!(
            "CREATE TABLE \"Sales App\".\"Outbox.{n}\" (event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id bigint, revision bigint,
             event_type text, payload jsonb)"
        ));
        let entry = format!(
            "[[outbox]]\ntable = '\"Sales App\".\"Outbox.{n}\"'\ntopic = '{}'\n",
            env.topic.name
        );
        env.settings.outbox.push_str(&entry);
    }
    env.write_config();
    env.run_ok(&["init", "--wait", "100"]);
    let mut worker = env.start_streaming();
    for n in 0..TABLES {
        env.sql(&format!("INSERT INTO \"Sales App\".\"Outbox.{n}\" (order_id, revision, event_type, payload) VALUES ({n}, 1, 'x', '{{}}')"));
    }
    env.topic.wait_for_count(TABLES);
    let before = env.postgres.log().len();
    let output = env.run_ok(&["backfill"]);
    let published = format!("published {TABLES} events");
    assert!(output.stdout.contains(&published), "{output:#?}");
    // Each wait is for the end of the WAL, which `backfill` reads after it has taken a snapshot.
    let log = env.postgres.log().split_off(before);
    let waits = log.matches(": SELECT pg_current_wal_insert_lsn()\n");
    assert_eq!(waits.count(), 1);
    for name in ["\"Sales App\".\"Outbox.3\"", "Sales App.\"Outbox.3\""] {
        assert_eq!(
            env.run_ok(&["backfill", "--dry-run", "--table", name])
                .stdout,
            "would publish 1 event\n"
        );
    }
    worker.stop(); // the worker's position updates would look like changes to the next check
    env.assert_usage_error(
        &["backfill", "--table", "\"sales app\".\"Outbox.3\""],
        &["not a configured outbox table"],
    );
}

#[apply(test)]
#[before_release]
fn a_drain_stops_if_a_poller_is_running_and_loses_nothing() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        poller::TABLES,
        &[],
    );
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position begins before the last events of the pollers",
    );
    env.create_observer_now();
    env.sql(
        "INSERT INTO sales_order SELECT generate_series(1, 100);
         INSERT INTO outbox_event (order_id, revision, event_type, payload)
         SELECT order_id, n, 'x', '{}' FROM sales_order, generate_series(1, 60) n",
    );
    let poller = Poller::start(&env.settings.url, &env.brokers, &env.topic.name, 1);
    eventually("the poller works", || {
        (env.topic.count() > 10).then_some(())
    });
    let output = env.run_retrying_timeouts(&["cutover", "--drain", "--wait", "100"]);
    assert_eq!(output.code, Some(2), "{output:?}");
    assert!(
        output.line().contains("a poller is still running"),
        "{}",
        output.line()
    );
    poller.stop();
    env.run_ok(&["cutover", "--drain", "--wait", "100"]);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (6000, 0));
}

#[apply(test)]
fn events_can_leave_the_default_partition_without_being_published_again() {
    let mut env = partitioned();
    env.sql("CREATE TABLE rest PARTITION OF outbox_event DEFAULT");
    let finds = |env: &TestEnv| {
        let url = env.settings.url.clone();
        tokio::runtime::Runtime::new()
            .unwrap()
            .block_on(async move {
                let (client, connection) = tokio_postgres::connect(&url, tokio_postgres::NoTls)
                    .await
                    .unwrap();
                tokio::spawn(connection);
                let table = client
                    .query_one("SELECT 'outbox_event'::regclass::oid", &[])
                    .await
                    .unwrap()
                    .get(0);
                default_partition(&client, table).await.unwrap()
            })
    };
    assert_eq!(finds(&env), None);
    env.init();
    let mut worker = env.start_streaming();
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload, at)
                  SELECT 1, n, 'x', '{}', '2019-06-01' FROM generate_series(1, 20) n";
    env.sql(insert);
    env.wait_delivered();
    let found = finds(&env).expect("the DEFAULT partition holds rows");
    assert!(
        found
            .found
            .starts_with("rest, the DEFAULT partition of outbox_event, contains events"),
        "{found}"
    );
    let moved = found
        .fix()
        .replace("new", "y2019")
        .replace("WHERE ...", "WHERE at < '2020-01-01'");
    env.sql(&moved.replace("VALUES ...", "VALUES FROM ('2019-01-01') TO ('2020-01-01')"));
    assert_eq!(env.value::<i64>("SELECT count(*) FROM y2019"), 20);
    assert_eq!(finds(&env), None);
    env.insert(2, 5);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (25, 0));

    // Moving the rows as partition managers do publishes each event again.
    env.exempt(&[Invariant::Topic], "some events are written twice");
    env.sql(
        &insert
            .replace("2019", "2018")
            .replace("SELECT 1", "SELECT 3"),
    );
    env.topic.wait_for_count(45);
    env.sql(
        "BEGIN; CREATE TEMPORARY TABLE moved AS SELECT * FROM rest; DELETE FROM rest;
         CREATE TABLE y2018 PARTITION OF outbox_event FOR VALUES FROM ('2018-01-01') TO ('2019-01-01');
         INSERT INTO outbox_event SELECT * FROM moved; COMMIT",
    );
    env.topic.wait_for_count(65);
    worker.stop();
}
