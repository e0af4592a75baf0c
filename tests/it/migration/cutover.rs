//! Cutover from pollers and handback to them under load: every event is published once, in order
//! per key.

mod inserts;
mod migrations;
mod parked;

use std::collections::HashSet;
use std::io::{BufRead as _, BufReader, Read, Write as _};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use postgres::{Client, GenericClient};
use rdkafka::config::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer as _};

use crate::support::eventually;
use crate::support::failovers::restored;
use crate::support::findings::findings;
use crate::support::monitoring::{wait_for_metric, wait_for_readyz};
use crate::support::oracle::{self, Topic};
use crate::support::outboxes::configure;
use crate::support::outboxes::edited;
use crate::support::poller::{self, Poller};
use crate::support::progress::sessions_started;
use crate::support::pruning::{EAGER, eager, prune, watermark_passed};
use crate::support::recovery::stored;
use crate::support::servers::{self, Postgres};
use crate::support::settings::set;
use crate::support::test_env::{EVENTS, Invariant, POSITIONS, TestEnv};
use crate::support::topics::recreate;
use crate::support::worker::{self, Worker};

const ORDERS: i64 = 100;

/// Creates the sample tables with a pollers' column, on a server without long-running transactions.
fn shop(tables: &str) -> TestEnv {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        tables,
        &[],
    );
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position starts before the pollers' last events",
    );
    env.sql(&format!(
        "INSERT INTO sales_order SELECT generate_series(1, {ORDERS})"
    ));
    env.create_observer_now();
    env
}

/// Starts two pollers with two sessions each.
fn pollers(env: &TestEnv) -> [Poller; 2] {
    [2, 2].map(|at_once| Poller::start(&env.settings.url, &env.brokers, &env.topic.name, at_once))
}

/// Updates an order and inserts its event. Every other INSERT lists all columns, as an ORM would.
fn pay(client: &mut impl GenericClient, order: i64) {
    let next =
        "UPDATE sales_order SET revision = revision + 1 WHERE order_id = $1 RETURNING revision";
    let revision: i64 = client.query_one(next, &[&order]).unwrap().get(0);
    let insert = if revision % 2 == 0 {
        "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES ($1, $2, 'OrderPaid', '{}')"
    } else {
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, published_at) VALUES ($1, $2, 'OrderPaid', '{}', NULL)"
    };
    client.execute(insert, &[&order, &revision]).unwrap();
}

fn pay_all(env: &mut TestEnv, orders: std::ops::Range<i64>) {
    orders.for_each(|order| pay(&mut env.client, order));
}

/// Application threads that pay about 200 orders a second. Some transactions are slow, and some
/// roll back.
struct Producers {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Producers {
    fn start(env: &TestEnv) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let produce = |number: u64| {
            let stop = Arc::clone(&stop);
            let mut client = env.connect();
            std::thread::spawn(move || {
                let mut random = fastrand::Rng::with_seed(number);
                while !stop.load(Ordering::Relaxed) {
                    transaction(
                        &mut client,
                        random.i64(1..=ORDERS),
                        random.u8(..),
                        number == 0,
                    );
                    let pause = if number == 0 { 3000 } else { 15 };
                    std::thread::sleep(Duration::from_millis(pause)); // sets the rate of the load
                }
            })
        };
        let threads = (0..5).map(produce).collect();
        Producers { stop, threads }
    }

    fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().unwrap());
    }
}

fn transaction(client: &mut Client, order: i64, kind: u8, is_slow: bool) {
    let mut transaction = client.transaction().unwrap();
    pay(&mut transaction, order);
    match kind {
        _ if is_slow => std::thread::sleep(Duration::from_secs(3)), // simulates a long transaction
        0..20 => return transaction.rollback().unwrap(),
        20..50 => {
            let mut savepoint = transaction.transaction().unwrap();
            pay(&mut savepoint, order);
            savepoint.rollback().unwrap();
            pay(&mut transaction, order);
        }
        50..80 => {
            let mut savepoint = transaction.transaction().unwrap();
            pay(&mut savepoint, order);
            savepoint.commit().unwrap();
        }
        _ => {}
    }
    transaction.commit().unwrap();
}

/// Reruns a command until it finishes, killing each run at the first step that no earlier run has
/// reached. `between` receives the last line that the killed run printed.
fn killed_after_each_step(env: &TestEnv, arguments: &[&str], mut between: impl FnMut(&str)) {
    let mut steps = HashSet::new();
    loop {
        let mut command = worker::spawn(&env.config, arguments);
        let mut message = BufReader::new(command.stdout.take().unwrap())
            .lines()
            .map_while(Result::ok);
        // Names and numbers differ from run to run.
        let step = |line: &String| {
            line.chars()
                .filter(|c| c.is_alphabetic())
                .take(9)
                .collect::<String>()
        };
        let Some(last) = message.find(|line| !line.starts_with("kept") && steps.insert(step(line)))
        else {
            let output = command.wait_with_output().unwrap();
            assert!(
                output.status.success(),
                "{steps:?} {}",
                String::from_utf8_lossy(&output.stderr)
            );
            assert!(steps.len() > 4, "{steps:?}");
            return;
        };
        command.kill().unwrap();
        command.wait().unwrap();
        between(&last);
    }
}

/// Waits for 100 more events in the topic, from the pollers or the worker.
fn more_arrive(env: &TestEnv) {
    let before = env.topic.count();
    eventually("more events arrive", || {
        (env.topic.count() > before + 100).then_some(())
    });
}

/// Runs a cutover, starts the worker, and waits until it has published three events.
fn taken_over(mut env: TestEnv) -> (TestEnv, Worker) {
    env.run_ok(&["cutover"]);
    let worker = env.start_streaming();
    pay_all(&mut env, 1..4);
    env.wait_delivered();
    (env, worker)
}

#[apply(test)]
#[before_release]
fn cutover_handback_and_cutover_again_survive_load_and_kills() {
    let mut env = shop(poller::TABLES);
    let producers = Producers::start(&env);
    let pollers = pollers(&env);
    more_arrive(&env);
    let mut started: Option<Worker> = None;
    killed_after_each_step(&env, &["cutover", "--wait", "60"], |said| {
        if said.starts_with("created replication slot") && started.is_none() {
            let mut worker = env.start();
            assert_eq!(
                worker.wait_for_log("waiting: pollers deliver the outbox until")["ready"],
                false
            );
            started = Some(worker);
        }
    });
    let mut worker = started.expect("one step creates the slot");
    worker.wait_until_streaming();
    more_arrive(&env);
    killed_after_each_step(&env, &["handback", "--wait", "60"], |_| {});
    assert_eq!(
        worker.wait_for_log("waiting: the outbox was returned to the pollers")["ready"],
        false
    );
    more_arrive(&env);
    let streams = sessions_started(&worker);
    env.run_ok(&["cutover", "--wait", "60"]);
    worker.wait_for_session(streams + 1);
    more_arrive(&env);
    producers.stop();
    let (messages, verdict) = env.wait_delivered();
    pollers.into_iter().for_each(Poller::stop);
    assert_eq!(verdict.duplicates, 0, "of {} messages", messages.len());
    assert!(worker.halts().is_empty());
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
fn pollers_that_use_a_status_column_need_no_changes() {
    let status = "status text NOT NULL DEFAULT 'NEW' CHECK (status IN ('NEW', 'SENT'))";
    let mut env = shop(
        &poller::TABLES
            .replace("published_at timestamptz", status)
            .replace("published_at IS NULL", "status = 'NEW'"),
    );
    let cutover = [
        "cutover",
        "--flag",
        "status",
        "--pending",
        "NEW",
        "--delivered",
        "SENT",
        "--wait",
        "60",
    ];
    env.assert_usage_error(
        &cutover,
        &[
            "no column \"published_at\"",
            "add the column with type timestamptz",
        ],
    );
    env.assert_usage_error(
        &["cutover", "--column", "status"],
        &["has type text", "--flag"],
    );
    env.sql("ALTER TABLE outbox_event ADD COLUMN published_at timestamptz");
    env.assert_usage_error(
        &["cutover", "--flag", "state"],
        &["has no column \"state\""],
    );
    env.assert_usage_error(
        &["cutover", "--flag", "status"],
        &["constraint", "rejects --delivered \"true\""],
    );
    (0..3).for_each(|_| pay_all(&mut env, 1..11));
    let plan = [&cutover[..], &["--dry-run"]].concat();
    let before = env.inventory();
    let plan = env.run_ok(&plan).stdout;
    assert!(
        plan.contains("NEW.\"status\" := ''SENT''") && plan.contains("currently 30 events"),
        "{plan}"
    );
    let (_, locked) = plan.rsplit_once("LOCK TABLE").unwrap();
    let (locked, _) = locked.split_once("\nCOMMIT;").unwrap();
    assert!(
        plan.contains("= now() WHERE") && !locked.contains("= now() WHERE"),
        "producers would wait: {plan}"
    );
    assert_eq!(env.inventory(), before);

    let producers = Producers::start(&env);
    let pollers = [2, 2].map(|at_once| {
        Poller::by_status(&env.settings.url, &env.brokers, &env.topic.name, at_once)
    });
    more_arrive(&env);
    env.run_ok(&cutover);
    let mut worker = env.start_streaming();
    more_arrive(&env);
    // An ORM writes a row back with the values that it read earlier.
    env.sql("UPDATE outbox_event SET status = 'NEW', published_at = NULL");
    assert_eq!(count(&mut env, "status = 'NEW'"), 0);
    env.run_ok(&["handback", "--wait", "60"]);
    more_arrive(&env);
    let streams = sessions_started(&worker);
    env.run_ok(&cutover);
    worker.wait_for_session(streams + 1);
    more_arrive(&env);
    producers.stop();
    let (messages, verdict) = env.wait_delivered();
    pollers.into_iter().for_each(Poller::stop);
    assert_eq!(verdict.duplicates, 0, "of {} messages", messages.len());
    env.wait_confirmed();
    worker.stop();
}

/// Publishes keys with librdkafka's default partitioner, which differs from the worker's.
fn misplace_keys(env: &TestEnv) {
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &env.brokers)
        .create()
        .unwrap();
    for key in (0..20).map(|key| key.to_string()) {
        producer
            .send(BaseRecord::to(&env.topic.name).key(&key).payload(""))
            .unwrap();
    }
    producer.flush(Duration::from_secs(30)).unwrap();
}

/// Creates ten events, of which four are marked as delivered in a flag column.
fn with_a_flag(server: Arc<Postgres>) -> TestEnv {
    let mut env = TestEnv::with(server, servers::shared_kafka(), poller::TABLES, &[]);
    env.sql("INSERT INTO sales_order SELECT generate_series(1, 10)");
    pay_all(&mut env, 1..11);
    env.sql(
        "ALTER TABLE outbox_event ADD sent boolean; UPDATE outbox_event SET sent = order_id <= 4",
    );
    env
}

#[apply(test)]
fn a_row_with_a_pending_flag_and_a_timestamp_is_not_treated_as_delivered() {
    let mut env = with_a_flag(servers::shared_postgres());
    env.sql("UPDATE outbox_event SET published_at = now()"); // as a column default would
    let cutover = ["cutover", "--flag", "sent", "--drain", "--wait", "60"];
    let says = ["6 events are undelivered", "column that nothing else uses"];
    env.assert_usage_error(&cutover, &says);
    env.sql("UPDATE outbox_event SET sent = NULL WHERE NOT sent"); // a third status
    env.assert_usage_error(&cutover, &says);

    env.sql("UPDATE outbox_event SET sent = false WHERE sent IS NULL; ALTER TABLE outbox_event ADD own timestamptz");
    env.run_ok(&[&cutover[..], &["--column", "own"]].concat());
    assert_eq!(env.topic.count(), 6);
    assert_eq!(count(&mut env, "sent AND own IS NOT NULL"), 10);
}

#[apply(test)]
fn the_timestamp_of_a_failed_attempt_is_not_a_delivery() {
    let mut env = with_a_flag(servers::shared_postgres());
    // This attempt fails after the last check, and before the trigger exists.
    env.sql(
        "CREATE FUNCTION attempt() RETURNS event_trigger LANGUAGE plpgsql AS
           'BEGIN UPDATE public.outbox_event SET published_at = now() WHERE order_id = 5; END';
         CREATE EVENT TRIGGER attempt ON ddl_command_end WHEN TAG IN ('CREATE PUBLICATION') EXECUTE FUNCTION attempt()",
    );
    let mut cutover = worker::spawn(&env.config, &["cutover", "--flag", "sent", "--wait", "60"]);
    let mut lines = BufReader::new(cutover.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    let waiting = lines.find(|line| line.contains("still to be delivered"));

    env.sql("UPDATE outbox_event SET published_at = now() WHERE order_id = 6");
    env.sql("UPDATE outbox_event SET published_at = now(), sent = NULL WHERE order_id = 7");
    let pending = count(&mut env, "sent IS NOT TRUE AND published_at IS NULL");
    env.sql("UPDATE outbox_event SET published_at = now(), sent = true WHERE sent IS NOT TRUE");
    assert!(cutover.wait().unwrap().success());
    assert_eq!(pending, 6);
    assert!(waiting.unwrap().starts_with("6 events"));
}

#[apply(test)]
#[before_release]
fn flag_values_that_match_no_row_and_an_omitted_flag_are_rejected() {
    let mut env = with_a_flag(servers::shared_postgres());
    env.sql("ALTER TABLE outbox_event ALTER sent TYPE text USING CASE order_id WHEN 1 THEN 'FAILED' ELSE 'SENT' END");
    env.assert_usage_error(
        &["cutover", "--flag", "sent"],
        &["are 'FAILED', 'SENT'", "--pending and --delivered"],
    );
    let flag = [
        "cutover",
        "--flag",
        "sent",
        "--pending",
        "NEW",
        "--delivered",
        "SENT",
    ];
    let with = |more: &[&'static str]| [&flag, more].concat();
    env.assert_usage_error(
        &with(&["--wait", "0"]),
        &["stuck with 'FAILED'", "--leave-unpublished"],
    );
    let leave = ["--leave-unpublished", "sent = 'FAILED'", "--dry-run"];
    assert!(
        env.run_ok(&with(&leave))
            .stderr
            .contains("selects 1 pending event")
    );

    // A third value is accepted if the rows leave it while the command waits.
    let mut waits = worker::spawn(&env.config, &with(&["--dry-run", "--wait", "600"]));
    let mut reported = BufReader::new(waits.stderr.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(reported.any(|line| line.starts_with("waiting for the pollers to finish")));
    env.sql("UPDATE outbox_event SET sent = CASE order_id WHEN 2 THEN 'TAKEN' ELSE 'SENT' END");
    assert!(reported.any(|line| line.starts_with("warning: no row has \"sent\" = 'NEW'")));
    waits.wait().unwrap();

    env.sql("UPDATE outbox_event SET sent = 'SENT', published_at = now() WHERE sent = 'TAKEN'");
    env.sql("ALTER TABLE outbox_event ALTER sent SET DEFAULT 'NEW'");
    misplace_keys(&env);
    let output = env.run_ok(&with(&["--accept-differences", "--wait", "60"]));
    assert!(!output.stderr.contains("warning: no row"), "{output:#?}");
    env.log_in_as_tailer();
    let mut worker = Worker::start(&env.config, &[]);
    worker.wait_until_streaming();
    let owner = env.postgres.url(&env.database);
    let back = env.run_ok(&["--database-url", &owner, "handback", "--wait", "60"]);
    assert_eq!(
        back.stderr.contains("keys will move back"),
        output.stderr.contains("keys will move to")
    );
    worker.stop();
    let found = findings(&env, &[]);
    assert!(
        found.iter().all(|found| found["name"] != "ownership"),
        "`init` is not next: {found:#?}"
    );
    env.assert_usage_error(
        &["--database-url", &owner, "cutover"],
        &[&flag[1..].join(" "), "--no-flag"],
    );
    env.run_ok(&[
        "--database-url",
        &owner,
        "cutover",
        "--no-flag",
        "--dry-run",
        "--accept-differences",
    ]);
}

#[apply(test)]
#[before_release]
fn a_constraint_that_ties_the_flag_to_the_timestamp_holds_through_cutover_and_handback() {
    let mut env = with_a_flag(servers::shared_postgres());
    env.sql(
        "UPDATE outbox_event SET published_at = now() WHERE sent;
         ALTER TABLE outbox_event ADD CHECK ((sent IS TRUE) = (published_at IS NOT NULL))",
    );
    let unfenceable = |env: &TestEnv, arguments: &[&str]| {
        findings(env, arguments)
            .into_iter()
            .find(|found| found["name"] == "unfenceable")
    };
    env.assert_usage_error(
        &["cutover"],
        &["rejects the value", "name that with --flag"],
    );
    assert_eq!(
        unfenceable(&env, &["--for", "cutover"]).unwrap()["severity"],
        "fault"
    );
    assert_eq!(
        unfenceable(&env, &["--for", "cutover", "--flag", "sent"]),
        None
    );
    env.run_ok(&["cutover", "--flag", "sent", "--drain", "--wait", "60"]);
    assert_eq!(unfenceable(&env, &[]), None, "the trigger knows its flag");
    let mut worker = Worker::start(&env.config, &[]);
    pay_all(&mut env, 1..11);
    assert_eq!(env.topic.wait_for_count(16).len(), 16);
    env.run_ok(&["handback", "--wait", "60"]);
    worker.stop();
    pay_all(&mut env, 1..11);
    assert_eq!(
        (
            count(&mut env, "sent"),
            count(&mut env, "published_at IS NULL")
        ),
        (20, 10)
    );
}

#[apply(test)]
fn a_likely_flag_column_causes_a_warning_and_cannot_be_added_after_the_cutover() {
    let mut env = with_a_flag(servers::shared_postgres());
    env.sql("UPDATE outbox_event SET sent = true, published_at = now()");
    let reported = env.run_ok(&["cutover", "--dry-run"]).stderr;
    assert!(
        reported.contains("by column sent, name it with --flag"),
        "{reported}"
    );
    env.run_ok(&["cutover", "--wait", "60"]);
    env.assert_usage_error(
        &["cutover", "--flag", "sent"],
        &["was started without", "`outbox-tailer handback`"],
    );
}

#[apply(test)]
#[before_release]
fn an_event_that_pollers_abandon_during_the_cutover_is_reported() {
    let mut env = with_a_flag(servers::shared_postgres());
    let mut cutover = worker::spawn(&env.config, &["cutover", "--flag", "sent", "--wait", "60"]);
    let mut message = BufReader::new(cutover.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(message.any(|line| line.starts_with("6 events are still to be delivered")));
    env.sql("UPDATE outbox_event SET sent = nullif(order_id < 10, false)");
    let reported = BufReader::new(cutover.stderr.take().unwrap())
        .lines()
        .map_while(Result::ok);
    let line = reported
        .take(9)
        .find(|line| line.starts_with("events are stuck with NULL"))
        .unwrap();
    let rows = line.split('`').nth(1).unwrap();
    env.sql(&format!(
        "UPDATE outbox_event SET sent = true WHERE order_id = (SELECT order_id FROM ({rows}) r)"
    ));
    assert!(cutover.wait().unwrap().success());
}

#[apply(test)]
#[before_release]
fn a_row_that_is_left_unpublished_keeps_a_status_that_no_poller_selects() {
    let mut env = edited(with_a_flag(servers::shared_postgres()));
    env.sql(
        "ALTER TABLE outbox_event ADD status text NOT NULL DEFAULT 'NEW';
         UPDATE outbox_event SET status = CASE order_id WHEN 5 THEN 'FAILED' WHEN 6 THEN 'NEW' WHEN 7 THEN 'NEW' ELSE 'SENT' END;
         ALTER TABLE outbox_event ADD CONSTRAINT tied CHECK (published_at IS NULL OR status = 'SENT')",
    );
    let values = "cutover --flag status --pending NEW --delivered SENT --leave-unpublished";
    let cutover = Vec::from_iter(values.split(' '));
    let leaving = |condition| [&cutover[..], &[condition, "--wait", "60"]].concat();
    let refused = env.run(&leaving("order_id IN (5, 6)"));
    assert!(
        refused.code == Some(2) && refused.stderr.contains("tied"),
        "{refused:#?}"
    );
    env.sql("ALTER TABLE outbox_event DROP CONSTRAINT tied");
    // The poller has continued with a later event of a failed one's key.
    env.sql(
        "INSERT INTO outbox_event (order_id, revision, event_type, payload, status)
         SELECT 5, max(revision) + 1, 'OrderSent', '{}', 'SENT' FROM outbox_event",
    );

    // A poller gives another row up once the trigger exists.
    let mut waiting = worker::spawn(&env.config, &leaving("order_id IN (5, 6)"));
    assert!(lines(waiting.stdout.take()).any(|line| line.starts_with("1 event is still")));
    waiting.kill().unwrap();
    waiting.wait().unwrap();
    env.sql("UPDATE outbox_event SET status = 'REJECTED' WHERE order_id = 7");
    // The trigger of an earlier release lacks the step that keeps a status.
    env.sql(
        "UPDATE pg_proc SET prosrc = replace(prosrc, 'AND COALESCE(OLD', 'AND false AND COALESCE(OLD')
         WHERE oid = (SELECT tgfoid FROM pg_trigger WHERE tgname = '~outbox_tailer')",
    );
    env.run_ok(&leaving("order_id = 7"));

    let statuses = "SELECT string_agg(status, ' ' ORDER BY order_id) FROM outbox_event WHERE order_id IN (5, 6, 7) AND event_type <> 'OrderSent'";
    env.sql("UPDATE outbox_event SET published_at = NULL WHERE order_id IN (5, 6, 7) AND event_type <> 'OrderSent'");
    assert_eq!(env.value::<String>(statuses), "FAILED SENT REJECTED");
    env.drop_slot();
    let recovered = env.run_ok(&["recover", "--wait", "100"]);
    assert!(!recovered.stderr.contains("bypassed"), "{recovered:#?}");
    env.configure(set().worker(EAGER));
    let mut worker = env.start_streaming();
    watermark_passed(&mut env);
    prune(&env, &[]);
    assert_eq!(env.value::<String>(statuses), "FAILED SENT REJECTED");
    worker.stop();
    env.drop_slot();
    env.run_ok(&["recover", "--wait", "100"]);
    assert_eq!(env.topic.count(), 0);

    let mut worker = env.start_streaming();
    env.run_ok(&["backfill", "--not-streamed", "--wait", "100"]);
    assert_eq!(env.topic.count(), 3);
    worker.stop();
}

#[apply(test)]
fn a_delivered_event_without_a_timestamp_is_not_published_again() {
    let mut env = with_a_flag(servers::shared_postgres());
    env.sql(
        "CREATE FUNCTION nothing() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END';
         CREATE TRIGGER missed BEFORE UPDATE ON outbox_event FOR EACH ROW WHEN (OLD.order_id = 1) EXECUTE FUNCTION nothing()",
    );
    let cutover = ["cutover", "--flag", "sent", "--drain", "--wait", "60"];
    let output = env.run_retrying_timeouts(&cutover);
    assert!(
        output.code == Some(4) && output.stderr.contains("1 delivered event in"),
        "{output:#?}"
    );
    env.sql("DROP TRIGGER missed ON outbox_event");
    env.run_ok(&cutover);
    assert_eq!(env.topic.count(), 6);
}

#[apply(test)]
fn no_timestamp_is_set_while_an_open_transaction_blocks_slot_creation() {
    let mut env = with_a_flag(Arc::new(Postgres::start(&[])));
    let mut other = env.connect();
    let before = env.inventory();
    other
        .batch_execute("BEGIN; SELECT pg_current_xact_id()")
        .unwrap();
    let output = env.run_retrying_timeouts(&["cutover", "--flag", "sent", "--wait", "1"]);
    assert!(
        output.code == Some(4) && output.stderr.contains("waiting for PID"),
        "{output:#?}"
    );
    assert_eq!(
        (count(&mut env, "published_at IS NOT NULL"), env.inventory()),
        (0, before)
    );
}

/// Counts the outbox rows that match an SQL condition.
fn count(env: &mut TestEnv, condition: &str) -> i64 {
    env.value(&format!(
        "SELECT count(*) FROM outbox_event WHERE {condition}"
    ))
}

const STREAM_OWNED: &str = "published_at = '9000-01-01 00:00:00+00'";

/// Runs `write` with the cutover trigger disabled.
fn bypassing_trigger(env: &mut TestEnv, write: impl Fn(&mut TestEnv)) {
    env.sql("ALTER TABLE outbox_event DISABLE TRIGGER \"~outbox_tailer\"");
    write(env);
    env.sql("ALTER TABLE outbox_event ENABLE ALWAYS TRIGGER \"~outbox_tailer\"");
}

#[apply(test)]
#[before_release]
fn new_rows_are_stream_owned_whatever_the_application_writes() {
    let mut env = shop(poller::TABLES);
    env.configure(set().worker("watermark_interval_ms = 1\n[prune]\ncompare_values = false"));
    (0..3).for_each(|_| pay_all(&mut env, 1..11));
    let before = env.inventory();
    let plan = env.run_ok(&["cutover", "--dry-run"]);
    assert!(
        plan.stdout.contains("CREATE OR REPLACE TRIGGER")
            && plan.stdout.contains("currently 30 events"),
        "{}",
        plan.stdout
    );
    let triggers = "SELECT count(*) FROM pg_trigger WHERE NOT tgisinternal";
    assert_eq!(
        (
            env.inventory(),
            env.topic.count(),
            env.value::<i64>(triggers)
        ),
        (before, 0, 0)
    );

    // No poller is running, so the command delivers the pending rows.
    let output = env.run_ok(&["cutover", "--drain"]);
    assert!(
        output.stdout.contains("delivered 30 events on behalf"),
        "{}",
        output.stdout
    );
    assert_eq!(
        (env.topic.count(), count(&mut env, "published_at <= now()")),
        (30, 30)
    );
    assert!(
        env.run_ok(&["cutover"])
            .stdout
            .starts_with("nothing to do except start the worker")
    );
    let mut worker = env.start_streaming();

    pay_all(&mut env, 1..3);
    let row = "order_id, revision, event_type, payload, published_at";
    env.sql(&format!(
        "INSERT INTO outbox_event ({row}) VALUES (11, 1, 'x', '{{}}', now()), (11, 2, 'x', '{{}}', NULL)"
    ));
    env.sql(&format!(
        "INSERT INTO outbox_event ({row}) VALUES (11, 2, 'x', '{{}}', NULL)
         ON CONFLICT (order_id, revision) DO UPDATE SET published_at = excluded.published_at, payload = '[]'"
    ));
    env.sql("UPDATE outbox_event SET published_at = NULL"); // an ORM's value from before the cutover
    env.sql("UPDATE outbox_event SET published_at = now() WHERE order_id = 11");
    env.sql("SET session_replication_role = replica; SET TimeZone = 'Asia/Tokyo'");
    env.sql(&format!(
        "INSERT INTO outbox_event ({row}) VALUES (11, 3, 'x', '{{}}', NULL)"
    ));
    env.sql("RESET session_replication_role; RESET TimeZone");
    let mut copy = env
        .client
        .copy_in(&format!("COPY outbox_event ({row}) FROM STDIN"))
        .unwrap();
    writeln!(copy, "11\t4\tx\t{{}}\t\\N").unwrap();
    copy.finish().unwrap();
    assert_eq!(
        (
            count(&mut env, STREAM_OWNED),
            count(&mut env, "published_at <= now()")
        ),
        (6, 30)
    );
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (36, 0));
    env.wait_confirmed();

    // An existing cleanup job that deletes by age must not delete undelivered rows.
    worker.stop();
    pay_all(&mut env, 1..3);
    env.sql("UPDATE outbox_event SET published_at = NULL WHERE order_id = 5");
    let clean = "DELETE FROM outbox_event WHERE published_at < now() - interval '7 days'";
    assert_eq!(env.client.execute(clean, &[]).unwrap(), 0);

    // prune keeps pending rows, even one that was reset to pending manually.
    worker = env.start_streaming();
    let pending = "UPDATE outbox_event SET published_at = NULL WHERE order_id = 5 AND revision = 1";
    bypassing_trigger(&mut env, |env| env.sql(pending));
    eventually("everything delivered is pruned", || {
        pay(&mut env.client, 6); // moves position and watermark
        env.run_ok(&["prune", "--retention", "0s"]);
        (count(&mut env, "order_id <> 6") == 1).then_some(())
    });
    assert_eq!(count(&mut env, "order_id = 5 AND published_at IS NULL"), 1);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_event_that_bypassed_the_trigger_halts_the_worker_until_another_cutover() {
    let mut env = shop(poller::TABLES);
    pay_all(&mut env, 1..11);
    env.run_ok(&["cutover", "--drain"]);
    let mut worker = env.start_streaming();
    pay_all(&mut env, 1..11);
    env.wait_delivered();
    bypassing_trigger(&mut env, |env| pay_all(env, 1..4));
    pay_all(&mut env, 1..4);
    let message = worker.wait_for_refusal("fence");
    assert!(
        message.contains("rerun `outbox-tailer cutover`"),
        "{message}"
    );
    assert_eq!(env.topic.count(), 20);
    eventually("check reports the refusal", || {
        env.run(&["check", "--json"])
            .stdout
            .contains("\"fence\"")
            .then_some(())
    });
    let output = env.run_ok(&["cutover", "--drain"]);
    assert!(
        output.stdout.contains("delivered 3 events on behalf"),
        "{}",
        output.stdout
    );
    worker.wait_for_session(2);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (26, 0));
    env.wait_confirmed();

    // A leftover poller can deliver the row before the cutover is repeated.
    bypassing_trigger(&mut env, |env| pay(&mut env.client, 1));
    worker.wait_for_refusal("fence");
    let forgotten = pollers(&env);
    eventually("they deliver it", || {
        (count(&mut env, "published_at IS NULL") == 0).then_some(())
    });
    forgotten.into_iter().for_each(Poller::stop);
    eventually("the refusal is recorded", || {
        env.run(&["check", "--json"])
            .stdout
            .contains("\"fence\"")
            .then_some(())
    });
    env.run_ok(&["cutover"]);
    worker.wait_for_session(3);
    env.wait_confirmed();

    // The trigger can be removed only while no worker relies on it, and once the position has
    // passed the cutover LSN, which a later event ensures.
    pay(&mut env.client, 1);
    env.wait_confirmed();
    env.assert_usage_error(&["cutover", "--for-good"], &["in use", "stop the worker"]);
    worker.stop();
    env.wait_slot_released();
    env.assert_usage_error(&["drop"], &["outbox-tailer handback"]);
    env.run_ok(&["cutover", "--for-good"]);
    env.assert_usage_error(&["handback"], &["--for-good"]);
    env.sql("ALTER TABLE outbox_event DROP COLUMN published_at");
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (50, 1, 'x', '{}')";
    env.sql(insert);
    let mut worker = env.start_streaming();
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (29, 0));
    env.wait_confirmed();
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_partitioned_outbox_is_handed_back_before_and_after_streaming_has_started() {
    let part = |n| {
        format!(
            "CREATE TABLE part_{n} PARTITION OF outbox_event FOR VALUES WITH (MODULUS 3, REMAINDER {n});"
        )
    };
    let tables = format!(
        "CREATE TABLE sales_order (order_id bigint PRIMARY KEY, state text NOT NULL DEFAULT 'pending', revision bigint NOT NULL DEFAULT 0);
         CREATE TABLE outbox_event (event_id uuid DEFAULT gen_random_uuid(), order_id bigint, revision bigint, event_type text NOT NULL,
           payload jsonb NOT NULL, published_at timestamp, PRIMARY KEY (order_id, revision)) PARTITION BY HASH (order_id);
         {}",
        (0..3).map(part).collect::<String>()
    );
    let mut env = shop(&tables);
    pay_all(&mut env, 1..31);
    // No poller delivers the pending rows, and the operator cancels the cutover.
    let mut cutover = worker::spawn(&env.config, &["cutover"]);
    let mut message = BufReader::new(cutover.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(message.any(|line| line.starts_with("30 events are still to be delivered")));
    let mut worker = env.start();
    worker.wait_for_log("the pollers have delivered 30 pending events");
    pay_all(&mut env, 1..31);
    cutover.kill().unwrap();
    cutover.wait().unwrap();
    env.assert_usage_error(
        &["handover", "--seal"],
        &["during a cutover or handback", "`outbox-tailer cutover`"],
    );
    let output = env.run_ok(&["handback"]);
    assert!(
        output.stdout.contains("cancelled the unfinished cutover"),
        "{}",
        output.stdout
    );
    assert_eq!(
        (count(&mut env, "published_at IS NULL"), env.topic.count()),
        (60, 0)
    );

    let pollers = pollers(&env);
    env.run_ok(&["cutover"]);
    worker.wait_until_streaming();
    pay_all(&mut env, 1..31);
    // Insert directly into the partitions, in replica mode as logical replication does.
    env.sql("SET session_replication_role = replica");
    for part in 0..3 {
        let insert = format!(
            "INSERT INTO part_{part} (order_id, revision, event_type, payload)
             SELECT order_id, 1, 'x', '{{}}' FROM sales_order WHERE order_id > 50
               AND satisfies_hash_partition('outbox_event'::regclass, 3, {part}, order_id)"
        );
        env.sql(&insert);
    }
    env.sql("RESET session_replication_role");
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (140, 0));
    env.run_ok(&["handback"]);
    pay_all(&mut env, 1..31);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (170, 0));
    eventually("the pollers have marked everything", || {
        (count(&mut env, "published_at < '9000-01-01'") == 170).then_some(())
    });
    let left = "SELECT (SELECT count(*) FROM pg_replication_slots WHERE slot_name::text NOT LIKE 'observer%' AND database = current_database())
                     + (SELECT count(*) FROM pg_trigger WHERE tgname LIKE '%outbox_tailer%') + (SELECT count(*) FROM outbox_tailer.position)";
    assert_eq!(env.value::<i64>(left), 0);
    pollers.into_iter().for_each(Poller::stop);
    worker.stop();

    // The completed handback does not affect a new slot.
    env.slot.push_str("_anew");
    env.write_config();
    env.run_ok(&["init", "--from-now", "--accept-differences"]);
    pay_all(&mut env, 1..4);
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    let recovered = env.run_ok(&["recover"]);
    assert!(
        recovered.stdout.contains("published 3 events"),
        "{}",
        recovered.stdout
    );
}

#[apply(test)]
#[before_release]
fn cutover_after_id_starts_streaming_without_a_gap() {
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        "CREATE TABLE outbox_event (event_id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, order_id bigint NOT NULL,
           revision bigint NOT NULL, event_type text NOT NULL, payload jsonb NOT NULL)",
        &[],
    );
    env.exempt(
        &[Invariant::PositionBehindTopic],
        "the position starts after the events that the cutover publishes",
    );
    env.insert_many(1, 100); // the poller has published these
    env.create_observer_now();
    env.insert_many(2, 8_000);
    env.assert_usage_error(&["cutover", "--after-id", "soon"], &["event_id", "soon"]);
    let before = env.inventory();
    let plan = env.run_ok(&["cutover", "--after-id", "100", "--dry-run"]);
    assert!(
        plan.stdout.contains("would publish 8000 events"),
        "{}",
        plan.stdout
    );
    assert_eq!(env.inventory(), before);
    let mut killed = worker::spawn(&env.config, &["cutover", "--after-id", "100"]);
    eventually("some are published", || {
        (env.topic.count() > 1000).then_some(())
    });
    killed.kill().unwrap();
    killed.wait().unwrap();
    env.insert_many(3, 100);
    env.run_ok(&["cutover", "--after-id", "100"]);
    env.insert_many(4, 100);
    let mut worker = env.start_streaming();
    let (_, verdict) = env.wait_delivered();
    assert_eq!(
        verdict.duplicates, 0,
        "the events of the killed run are found in the topic"
    );
    env.wait_confirmed();
    worker.stop();
    assert!(
        env.run_ok(&["cutover", "--after-id", "100"])
            .stdout
            .starts_with("nothing to do")
    );
}

/// Returns the lines of a command's output.
fn lines(pipe: Option<impl Read>) -> impl Iterator<Item = String> {
    BufReader::new(pipe.unwrap()).lines().map_while(Result::ok)
}

/// Opens a transaction in another session. Returns it with the text by which a command identifies
/// it as a lock holder.
fn in_transaction(env: &TestEnv, statement: &str) -> (Client, String) {
    let mut client = env.connect();
    client
        .batch_execute(&format!("BEGIN; {statement}"))
        .unwrap();
    let pid: i32 = client
        .query_one("SELECT pg_backend_pid()", &[])
        .unwrap()
        .get(0);
    (
        client,
        format!("by PID {pid} (postgres, idle in transaction, open for "),
    )
}

fn assert_events_are_reported_as_held(env: &TestEnv) {
    let status = eventually("both servers answer in time", || {
        Some(env.run(&["status"])).filter(|status| status.code != Some(4))
    });
    assert!(
        status.code == Some(6) && status.stdout.starts_with("LAGGING: new events are held"),
        "{status:#?}"
    );
    assert!(
        findings(env, &[])
            .iter()
            .any(|found| found["name"] == "handback_unfinished")
    );
}

#[apply(test)]
#[before_release]
fn an_interrupted_handback_is_reported_until_it_is_finished() {
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    worker.signal("STOP");
    let mut handback = worker::spawn(&env.config, &["handback"]);
    assert!(lines(handback.stdout.take()).any(|line| line.starts_with("new events are now held")));
    handback.kill().unwrap();
    handback.wait().unwrap();
    worker.kill();
    env.wait_slot_released(); // each attempt to start logs the warning
    worker = env.start_streaming();
    assert_eq!(worker.logged("new events are held back until").len(), 1);
    pay_all(&mut env, 1..11);
    assert_events_are_reported_as_held(&env);
    env.run_ok(&["handback"]);
    assert_eq!(count(&mut env, "published_at IS NULL"), 10);
    eventually("status reports that pollers deliver the outbox", || {
        env.run(&["status"])
            .stdout
            .starts_with("FINE: pollers deliver the outbox")
            .then_some(())
    });
    env.exempt(
        EVENTS,
        "the last events are left to pollers, and none is running",
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_handback_reports_blocking_sessions_and_can_be_resumed() {
    let mut env = shop(poller::TABLES);
    env.run_ok(&["cutover"]);
    pay_all(&mut env, 1..11);
    let mut worker = env.start_streaming();
    env.wait_delivered();
    worker.stop();
    env.wait_slot_released();
    // Without a worker, the handback could not finish, so it does not start.
    let before = env.inventory();
    assert!(
        env.run_ok(&["handback", "--dry-run"])
            .stdout
            .contains("-- no worker is streaming")
    );
    let alone = env.run(&["handback", "--wait", "1"]);
    assert!(
        alone.code == Some(4) && alone.stderr.contains("needs a running worker"),
        "{alone:#?}"
    );
    assert_eq!(env.inventory(), before);
    worker = env.start_streaming();
    worker.signal("STOP");
    let mut handback = worker::spawn(&env.config, &["handback"]);
    let mut message = lines(handback.stdout.take());
    assert!(message.any(|line| line.starts_with("new events are now held")));
    pay_all(&mut env, 1..11);
    let (locker, named) = in_transaction(
        &env,
        "SELECT FROM outbox_event WHERE order_id = 5 FOR UPDATE",
    );
    worker.signal("CONT");
    let mut message = lines(handback.stderr.take());
    assert!(message.any(|line| line.contains(&named)));
    let interrupted = Command::new("kill")
        .args(["-s", "TERM", &handback.id().to_string()])
        .status();
    assert!(interrupted.unwrap().success());
    assert_eq!(handback.wait().unwrap().code(), Some(4));
    let last = message.last().unwrap();
    assert!(
        last.contains("new events are held back") && last.contains("`outbox-tailer handback`"),
        "{last}"
    );
    env.wait_slot_released();
    env.assert_usage_error(&["drop"], &["has not finished", "outbox-tailer handback"]);
    assert_events_are_reported_as_held(&env);

    // The next handback waits without a limit while events are held. Afterwards, --wait applies to
    // a blocking reader.
    let (reader, reads) = in_transaction(&env, "SELECT count(*) FROM outbox_event");
    handback = worker::spawn(&env.config, &["handback", "--wait", "2"]);
    let mut message = lines(handback.stderr.take());
    assert!(message.any(|line| line.contains(&named)));
    assert_eq!(count(&mut env, "published_at IS NULL"), 0);
    drop(locker);
    let last = message.last().unwrap();
    assert!(
        last.contains("position row could not be removed") && last.contains(&reads),
        "{last}"
    );
    assert_eq!(handback.wait().unwrap().code(), Some(4));
    for command in ["init", "recover"] {
        env.assert_usage_error(
            &[command],
            &["has not finished", "run `outbox-tailer handback`"],
        );
    }
    eventually("nothing is lost", || {
        env.run(&["status"])
            .stdout
            .starts_with("FINE: pollers deliver the outbox")
            .then_some(())
    });

    // An ORM writes back stale values of delivered rows.
    env.sql("UPDATE outbox_event SET published_at = NULL");
    assert_eq!(count(&mut env, "published_at IS NULL"), 10);
    for stamp in ["9000-01-01 00:00:00+00", "9000-01-02 00:00:00+00"] {
        env.sql(&format!("UPDATE outbox_event SET published_at = '{stamp}'"));
        assert_eq!(count(&mut env, "published_at IS NULL"), 10, "{stamp}");
    }
    drop(reader);
    let pollers = pollers(&env);
    env.run_ok(&["handback"]);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (20, 0));
    pollers.into_iter().for_each(Poller::stop);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn after_a_handback_no_slot_is_reported_missing_and_only_cutover_creates_one() {
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    env.exempt(POSITIONS, "there are several slots, one after the other");
    wait_for_metric(
        &mut worker,
        "slot_wal_status{wal_status=\"reserved\"}",
        |reserved| reserved == 1.0,
    );
    env.run_ok(&["handback"]);
    wait_for_readyz(
        &mut worker,
        503,
        "standby: the outbox was returned to the pollers",
    );
    let all = wait_for_metric(&mut worker, "slot_retained_bytes", f64::is_nan);
    let reported = all
        .iter()
        .filter(|(name, value)| name.starts_with("slot_wal_status") && **value != 0.0);
    assert_eq!(reported.count(), 0, "{all:#?}");
    assert!(all["slot_sampled_timestamp_seconds"] > 0.0, "{all:#?}");
    for never in [
        "slot_headroom_bytes",
        "slot_seconds_until_lost",
        "slot_seconds_until_idle_timeout",
    ] {
        assert_eq!(all[never], f64::INFINITY, "{never}");
    }

    let pollers = pollers(&env);
    pay_all(&mut env, 1..4);
    let found = env.run(&["check"]).stdout;
    assert!(!found.contains("--from-now"), "{found}");
    for arguments in [
        &["init"][..],
        &["init", "--from-now"],
        &["init", "--sample"],
        &["recover"],
    ] {
        env.assert_usage_error(
            arguments,
            &["handed back to the pollers", "`outbox-tailer cutover`"],
        );
    }
    for command in ["prune", "accept-gap"] {
        env.assert_usage_error(&[command], &["returned to the pollers"]);
    }
    // An operator recreates the slot manually anyway.
    let slot = env.slot.clone();
    env.sql(&format!(
        "SELECT pg_create_logical_replication_slot('{slot}', 'pgoutput')"
    ));
    let drop = ["drop", "--give-up-undelivered", &slot];
    env.assert_usage_error(
        &["init", "--adopt-slot", &slot],
        &[&format!("`outbox-tailer {}`", drop.join(" "))],
    );
    env.run_ok(&drop);
    env.run_ok(&["cutover"]);
    worker.wait_for_session(2);
    pay_all(&mut env, 1..4);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (9, 0));

    // Once their column is dropped, the pollers are assumed to be gone.
    env.run_ok(&["handback"]);
    pollers.into_iter().for_each(Poller::stop);
    env.sql("ALTER TABLE outbox_event DROP COLUMN published_at");
    env.run_ok(&["init", "--from-now"]);
    worker.wait_for_session(3);
    worker.stop();
}

#[apply(test)]
#[before_release]
fn rerunning_a_cutover_does_not_move_the_cutover_lsn() {
    const FENCE: &str = "SELECT fence_lsn || ' ' || phase || ' ' || epoch
                         FROM outbox_tailer.ownership JOIN outbox_tailer.position USING (slot)";
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    let fence: String = env.value(FENCE);
    assert!(
        env.run_ok(&["cutover"])
            .stdout
            .starts_with("nothing to do: ")
    );
    // A row that was reset to pending is not drained while a worker might have events in flight.
    bypassing_trigger(&mut env, |env| {
        env.sql("UPDATE outbox_event SET published_at = NULL WHERE order_id = 1")
    });
    let output = env.run_retrying_timeouts(&["cutover", "--drain"]);
    assert!(
        output.code == Some(2) && output.line().contains("stop the worker"),
        "{output:?}"
    );
    assert_eq!(env.value::<String>(FENCE), fence);
    bypassing_trigger(&mut env, |env| {
        env.sql(&format!(
            "UPDATE outbox_event SET {STREAM_OWNED} WHERE order_id = 1"
        ))
    });

    bypassing_trigger(&mut env, |env| pay_all(env, 1..4));
    worker.wait_for_refusal("fence");
    eventually("the refusal is recorded", || {
        env.run(&["check", "--json"])
            .stdout
            .contains("\"fence\"")
            .then_some(())
    });
    worker.stop();
    env.wait_slot_released();
    env.run_ok(&["cutover", "--drain"]);
    let fence: String = env.value(FENCE);
    assert!(
        env.run_ok(&["cutover"])
            .stdout
            .starts_with("nothing to do except start the worker")
    );
    assert_eq!(env.value::<String>(FENCE), fence);
    worker = env.start_streaming();
    pay_all(&mut env, 1..4);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (9, 0));
    worker.stop();

    // The slot cannot take over a table that it was created without.
    env.sql("CREATE TABLE other_event (LIKE outbox_event INCLUDING ALL)");
    let entry = |table| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(["outbox_event", "other_event"].map(entry).concat()));
    env.assert_usage_error(&["cutover"], &["was created without table", "other_event"]);
}

#[apply(test)]
fn a_cutover_does_not_report_success_after_the_slot_was_dropped() {
    let mut env = shop(poller::TABLES);
    env.run_ok(&["cutover"]);
    env.sql(&format!("SELECT pg_drop_replication_slot('{}')", env.slot));
    for arguments in [&["cutover"][..], &["cutover", "--drain"]] {
        let output = env.run_retrying_timeouts(arguments);
        assert_eq!(output.code, Some(3), "{output:#?}");
        assert!(
            output.stderr.contains("`outbox-tailer recover`"),
            "{output:#?}"
        );
    }
}

#[apply(test)]
#[before_release]
fn a_drain_that_is_killed_is_finished_by_the_next() {
    const BATCH: i64 = 1000; // the drain's batch size
    let mut env = shop(poller::TABLES);
    let insert = "INSERT INTO outbox_event (order_id, revision, event_type, payload)
                  SELECT order_id, n, 'x', '{}' FROM sales_order, generate_series(1, 25) n";
    env.sql(insert);
    let mut cutover = worker::spawn(&env.config, &["cutover"]);
    assert!(
        lines(cutover.stdout.take())
            .any(|line| line.starts_with("2500 events are still to be delivered"))
    );
    cutover.kill().unwrap();
    cutover.wait().unwrap();
    for arrive in [1, BATCH] {
        let before = env.topic.count();
        let (update_blocker, _) = in_transaction(&env, "LOCK TABLE outbox_event IN SHARE MODE");
        let mut drain = worker::spawn(&env.config, &["cutover", "--drain"]);
        eventually("events arrive", || {
            (env.topic.count() >= before + arrive).then_some(())
        });
        drain.kill().unwrap();
        drain.wait().unwrap();
        drop(update_blocker);
        assert_eq!(count(&mut env, "published_at IS NULL"), 2500);
    }
    // The drain reports a session that holds a row lock, and waits for it.
    let (holder, named) = in_transaction(
        &env,
        "SELECT FROM outbox_event WHERE (order_id, revision) = (1, 20) FOR UPDATE",
    );
    let mut drain = worker::spawn(&env.config, &["cutover", "--drain"]);
    assert!(lines(drain.stderr.take()).any(|line| line.contains(&named)));
    drop(holder);
    let output = drain.wait_with_output().unwrap();
    let message = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.success() && message.contains("delivered 2500 events"),
        "{message}"
    );
    let mut worker = env.start_streaming();
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 26, 'x', '{}')");
    let (_, verdict) = env.wait_delivered();
    assert!(
        verdict.duplicates > 0,
        "events that were not marked are published again"
    );
    worker.stop();
}

#[apply(test)]
#[before_release]
fn an_event_that_bypassed_the_trigger_within_a_gap_is_recovered() {
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is created before the new position is stored",
    );
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    pay_all(&mut env, 1..4);
    bypassing_trigger(&mut env, |env| pay_all(env, 1..4));
    pay_all(&mut env, 1..4);
    let advance = format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    );
    env.sql(&advance);
    env.assert_usage_error(
        &["accept-gap"],
        &["bypassed the cutover trigger", "outbox-tailer recover"],
    );
    let recovered = env.run_ok(&["recover"]);
    assert!(
        recovered.stdout.contains("published 9 events"),
        "{}",
        recovered.stdout
    );
    assert_eq!(count(&mut env, "published_at IS NULL"), 0);
    let mut worker = env.start_streaming();
    pay_all(&mut env, 1..4);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (15, 0));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_repeated_cutover_does_not_make_a_later_event_the_pollers() {
    let table = |name| {
        format!(
            "CREATE TABLE {name} (id bigserial PRIMARY KEY, aggregateid text NOT NULL, type text, payload text, published_at timestamptz);"
        )
    };
    let tables = table("outbox_event") + &table("second");
    let mut env = edited(TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &tables,
        &[],
    ));
    let topic = env.topic.name.clone();
    let entry =
        |name| format!("[[outbox]]\ntable = '{name}'\npreset = 'debezium'\ntopic = '{topic}'\n");
    let insert = |name, payload| {
        format!("INSERT INTO {name} (aggregateid, payload) VALUES ('k', '{payload}')")
    };
    env.configure(set().outbox(entry("outbox_event")));
    env.run_ok(&["cutover"]);
    env.configure(set().outbox(entry("outbox_event") + &entry("second")));
    env.run_ok(&["init", "--accept", "shared-ids"]);
    let mut worker = env.start_streaming();
    env.sql(&insert("outbox_event", "first table"));
    env.topic.wait_for_count(1);
    env.sql("DELETE FROM outbox_event");
    bypassing_trigger(&mut env, |env| env.sql(&insert("outbox_event", "bypassed")));
    worker.wait_for_refusal("fence");
    worker.stop();
    env.wait_slot_released();
    // This event has the id and the key of the first record.
    env.sql(&insert("second", "second table"));
    env.run_ok(&["cutover", "--drain"]);
    env.drop_slot();
    env.run_ok(&["recover", "--accept-deleted-rows"]);
    assert_eq!(env.topic.count(), 3);
}

#[apply(test)]
#[before_release]
fn events_in_the_slot_are_published_before_those_that_bypassed_the_trigger() {
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    env.wait_confirmed();
    worker.stop();
    env.wait_slot_released();
    pay_all(&mut env, 1..4);
    bypassing_trigger(&mut env, |env| pay_all(env, 1..4));
    env.assert_usage_error(
        &["cutover", "--drain"],
        &["still holds 6 events", "start the worker"],
    );
    let mut worker = env.start();
    worker.wait_for_refusal("fence");
    eventually("the refusal is recorded", || {
        env.run(&["check", "--json"])
            .stdout
            .contains("\"fence\"")
            .then_some(())
    });
    env.run_ok(&["cutover", "--drain"]);
    worker.wait_for_session(2);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (9, 0));
    worker.stop();
}

#[apply(test)]
fn a_topic_that_is_recreated_after_a_drain_is_reported_as_lost() {
    let mut env = shop(poller::TABLES);
    env.exempt(EVENTS, "the topic is recreated");
    pay_all(&mut env, 1..4);
    env.run_ok(&["cutover", "--drain"]);
    recreate(&mut env, 6);
    eventually("status reports the loss", || {
        let status = env.run(&["status"]).stdout;
        status.contains("has lost events").then_some(())
    });
}

#[apply(test)]
fn a_configuration_that_lacks_a_streamed_table_cannot_hand_back() {
    let mut env = shop(poller::TABLES);
    env.sql("CREATE TABLE extra (LIKE outbox_event INCLUDING ALL)");
    configure(&mut env, &["outbox_event", "extra"]);
    env.run_ok(&["cutover"]);
    configure(&mut env, &["outbox_event"]);
    let says = ["table public.extra", "use the worker's configuration"];
    env.assert_usage_error(&["handback", "--wait", "1"], &says);
}

#[apply(test)]
fn a_table_that_never_had_pollers_is_not_handed_back() {
    let mut env = shop(poller::TABLES);
    env.run_ok(&["cutover"]);
    env.sql("CREATE TABLE other_event (LIKE outbox_event INCLUDING ALL)");
    let entry = |table| {
        format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )
    };
    env.configure(set().outbox(["outbox_event", "other_event"].map(entry).concat()));
    env.run_ok(&["init"]);
    env.assert_usage_error(&["handback"], &["other_event never had pollers"]);
}

#[apply(test)]
#[before_release]
fn an_outbox_that_routes_by_a_column_is_handed_back() {
    let mut env = shop(poller::TABLES);
    let topic =
        |kind: &str| Topic::create(&env.brokers, &format!("{}.{kind}", env.topic.name), 2, &[]);
    let topics = ["OrderPaid", "OrderLost"].map(topic);
    env.settings.outbox = format!(
        "[[outbox]]\ntable = 'outbox_event'\ntopic = '{}.{{event_type}}'\n",
        env.topic.name
    );
    env.exempt(EVENTS, "they are in topics of their own");
    env.write_config();
    env.run_ok(&["cutover"]);
    let mut worker = env.start_streaming();
    pay_all(&mut env, 1..21);
    env.sql("INSERT INTO outbox_event (order_id, revision, event_type, payload) SELECT n, 9, 'OrderLost', '{}' FROM generate_series(1, 5) n");
    env.run_ok(&["handback"]);
    assert_eq!(topics.each_ref().map(|topic| topic.count()), [20, 5]);
    assert_eq!(
        count(&mut env, "published_at < '9000-01-01'"),
        25,
        "all are marked as delivered"
    );
    // New rows are poller-owned.
    pay_all(&mut env, 1..4);
    assert_eq!(count(&mut env, "published_at IS NULL"), 3);
    worker.wait_for_log("waiting: the outbox was returned to the pollers");
    assert_eq!(topics.each_ref().map(|topic| topic.count()), [20, 5]);
    worker.stop();
    topics.iter().for_each(Topic::delete);
}

#[apply(test)]
#[before_release]
fn the_ownership_column_cannot_be_dropped_before_the_trigger() {
    const DROP: &str = "ALTER TABLE outbox_event DROP COLUMN published_at";
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    env.wait_confirmed();
    let refused = env.client.batch_execute(DROP).unwrap_err();
    assert!(
        format!("{refused:?}").contains("~outbox_tailer"),
        "{refused:?}"
    );
    env.sql(&format!("{DROP} CASCADE"));
    env.insert(4, 2);
    let message = worker.wait_for_refusal("columns");
    assert!(
        message.contains("run `outbox-tailer cutover --for-good`"),
        "{message}"
    );
    // The server may still be ending the worker's session.
    eventually("the cutover is made permanent", || {
        (env.run(&["cutover", "--for-good"]).code == Some(0)).then_some(())
    });
    worker.wait_for_session(2);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (5, 0));
    worker.stop();
}

#[apply(test)]
fn rows_that_a_policy_hides_are_not_treated_as_delivered() {
    let mut env = shop(poller::TABLES);
    pay_all(&mut env, 1..11);
    let role = format!("r_{}", env.database);
    env.sql(&format!(
        "CREATE ROLE {role} LOGIN REPLICATION; ALTER TABLE outbox_event OWNER TO {role};
         ALTER TABLE outbox_event ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY nothing ON outbox_event USING (false)"
    ));
    env.log_in_as(&role);
    env.assert_usage_error(&["cutover"], &["row-level security", "BYPASSRLS"]);
    env.log_in_as("postgres");
    let mut cutover = worker::spawn(&env.config, &["cutover"]);
    assert!(
        lines(cutover.stdout.take())
            .any(|line| line.starts_with("10 events are still to be delivered"))
    );
    cutover.kill().unwrap();
    cutover.wait().unwrap();
    env.sql(&format!("GRANT USAGE ON SCHEMA outbox_tailer TO {role}; GRANT ALL ON ALL TABLES IN SCHEMA outbox_tailer TO {role}"));
    env.log_in_as(&role);
    env.assert_usage_error(&["run"], &["row-level security"]);
}

#[apply(test)]
#[before_release]
fn a_table_unsuitable_for_the_trigger_is_reported_before_any_change() {
    let table = |name: &str, column: &str, rest: &str| {
        format!(
            "CREATE TABLE {name} (event_id uuid NOT NULL, order_id bigint NOT NULL, revision bigint NOT NULL,
               event_type text, payload jsonb{column}){rest};"
        )
    };
    let tables = [
        table("without", "", ""),
        table("flags", ", published_at boolean", ""),
        table("strict", ", published_at timestamptz NOT NULL", ""),
        table("computed", ", published_at date GENERATED ALWAYS AS ('2020-01-01'::date) STORED", ""),
        table("by_time", ", published_at timestamptz", " PARTITION BY LIST (published_at)"),
        table("dated", ", published_at timestamptz CHECK (published_at < '3000-01-01')", ""),
        table("stateful", ", published_at timestamptz, CHECK ((event_type = 'sent') = (published_at IS NOT NULL))", ""),
        "INSERT INTO stateful VALUES (gen_random_uuid(), 1, 1, 'new', '{}');".to_owned(),
        table("unknown", ", published_at timestamptz, CHECK (published_at IS NULL OR event_type <> 'new')", ""),
        table("single", ", published_at timestamptz", ""),
        "CREATE UNIQUE INDEX one_pending ON single (order_id) WHERE published_at IS NULL;".to_owned(),
        table("overwritten", ", published_at timestamptz", ""),
        "CREATE FUNCTION overwrite() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.published_at := NULL; RETURN NEW; END';
         CREATE TRIGGER \"~~last\" BEFORE INSERT ON overwritten FOR EACH ROW EXECUTE FUNCTION overwrite()"
            .to_owned(),
    ];
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        &tables.concat(),
        &[],
    );
    env.sql(poller::TABLES);
    env.configure(set().without_updates()); // those tables have no primary key
    let configure = |env: &mut TestEnv, table: &str| {
        env.configure(set().outbox(format!(
            "[[outbox]]\ntable = '{table}'\ntopic = '{}'\n",
            env.topic.name
        )));
    };
    for (table, expected) in [
        ("without", "no column \"published_at\""),
        ("flags", "has type boolean"),
        ("strict", "NOT NULL"),
        ("computed", "is generated"),
        ("by_time", "partition key"),
        ("dated", "\"dated_published_at_check\" rejects"),
        ("stateful", "\"stateful_check\" rejects"),
        ("unknown", "try again while an event is pending"),
        ("single", "unique index public.one_pending depends on"),
        ("overwritten", "\"~~last\" fires after the cutover trigger"),
    ] {
        configure(&mut env, table);
        env.assert_usage_error(&["cutover"], &[expected, "cannot use the cutover trigger"]);
        if table != "without" {
            let found = env.run(&["check", "--json"]).stdout;
            assert!(found.contains("\"unfenceable\""), "{table}: {found}");
        }
    }
    env.settings.updates.clear();
    configure(&mut env, "outbox_event");
    env.configure(set().postgres("row_filter = true"));
    env.assert_usage_error(
        &["cutover"],
        &["postgres.row_filter", "take over the whole outbox"],
    );
    env.settings.postgres.clear();
    env.write_config();
    // An existing row shows that this constraint allows the trigger's value.
    env.sql(
        "ALTER TABLE outbox_event ADD CHECK (published_at IS NULL OR published_at > to_timestamp(revision));
         INSERT INTO sales_order VALUES (1);
         INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (1, 1, 'x', '{}')",
    );
    env.run_ok(&["cutover", "--dry-run"]);
    env.sql(
        "DELETE FROM outbox_event; ALTER TABLE outbox_event DROP CONSTRAINT outbox_event_check",
    );
    misplace_keys(&env);
    // No record has the key of the delivered row.
    env.sql(
        "ALTER TABLE outbox_event ADD created_at timestamptz;
         INSERT INTO sales_order VALUES (987654);
         INSERT INTO outbox_event (order_id, revision, event_type, payload, created_at, published_at)
         VALUES (987654, 1, 'x', '{}', now() - interval '3 days', now()),
                (1, 1, 'x', '{}', now() - interval '2 days', NULL), (1, 2, 'x', '{}', now(), NULL)",
    );
    let dry_run = [
        "cutover",
        "--dry-run",
        "--accept-differences",
        "--wait",
        "0",
    ];
    let refused = env.run_retrying_timeouts(&dry_run);
    let is_named = refused
        .stderr
        .contains("1 pending event that the poller has passed over");
    assert!(refused.code == Some(2) && is_named, "{refused:#?}");
    let plan = env.run_ok(&[&dry_run[..], &["--drain"]].concat());
    for expected in [
        "keys will move",
        "no recent message has a key that the worker would write",
        "1 pending event older than",
        "turn that off only after the takeover",
        "pollers that delete rows",
    ] {
        assert!(
            plan.stderr.contains(expected),
            "{expected}: {}",
            plan.stderr
        );
    }
    env.sql("DELETE FROM outbox_event");
    env.run(&["init", "--accept-differences"]);
    env.assert_usage_error(&["cutover"], &["was created by init"]);
    env.assert_usage_error(&["handback"], &["was never taken over"]);
}

#[apply(test)]
#[before_release]
fn a_restored_outbox_keeps_its_cutover_state_and_can_be_handed_back() {
    // On the new server the table has a different OID, and the LSNs are lower.
    let old = Arc::new(Postgres::start(&["autovacuum=off"]));
    old.connect("postgres")
        .batch_execute(ADVANCE_COUNTERS)
        .unwrap();
    let mut env = TestEnv::with(old, servers::shared_kafka(), poller::TABLES, &[]);
    env.exempt(
        EVENTS,
        "the test compares the topic with the table at the end",
    );
    env.exempt(POSITIONS, "the two servers have unrelated LSNs");
    env.sql("INSERT INTO sales_order SELECT generate_series(1, 10)");
    pay_all(&mut env, 1..11);
    env.run_ok(&["cutover", "--drain"]);
    let mut worker = env.start_streaming();
    pay_all(&mut env, 1..11);
    let record =
        "INSERT INTO outbox_tailer.not_streamed SELECT $1, 'outbox_event'::regclass, 'an id'";
    env.client.execute(record, &[&env.slot]).unwrap();
    env.run_ok(&["handover", "--seal"]);
    worker.wait_for_refusal("sealed");
    worker.stop();
    let new = restored(&env, "--create");
    let table = "SELECT 'outbox_event'::regclass::oid";
    let before: u32 = env.value(table);
    env.move_to(Arc::new(new));
    assert_ne!(before, env.value::<u32>(table));

    pay_all(&mut env, 1..11);
    env.run_ok(&["handover", "--accept"]);
    let on_record = "SELECT count(*) FROM outbox_tailer.not_streamed WHERE table_oid = 'outbox_event'::regclass";
    assert_eq!((env.topic.count(), env.value::<i64>(on_record)), (30, 1));
    let mut worker = env.start_streaming();
    env.sql("ALTER TABLE outbox_event DISABLE TRIGGER \"~outbox_tailer\"");
    pay(&mut env.client, 1);
    env.sql("ALTER TABLE outbox_event ENABLE ALWAYS TRIGGER \"~outbox_tailer\"");
    worker.wait_for_refusal("fence");
    eventually("the refusal is recorded", || {
        env.run(&["check", "--json"])
            .stdout
            .contains("\"fence\"")
            .then_some(())
    });
    let verified = env.run(&["verify", "--wait", "1"]);
    assert!(matches!(verified.code, Some(3 | 6)), "{verified:#?}");
    env.run_ok(&["cutover", "--drain"]);
    worker.wait_for_session(2);

    worker.signal("STOP");
    let mut handback = worker::spawn(&env.config, &["handback"]);
    let mut message = BufReader::new(handback.stdout.take().unwrap())
        .lines()
        .map_while(Result::ok);
    assert!(message.any(|line| line.starts_with("new events are now held")));
    pay_all(&mut env, 1..11);
    assert_eq!(
        count(&mut env, "published_at = '9000-01-02 00:00:00+00'"),
        10
    );
    worker.signal("CONT");
    assert!(message.any(|line| line.starts_with("removed the cutover trigger")));
    assert!(handback.wait().unwrap().success());
    worker.stop();
    assert_eq!(
        (count(&mut env, "published_at IS NULL"), env.topic.count()),
        (10, 31)
    );
    let pollers = pollers(&env);
    let committed = stored(&mut env);
    let messages = env.topic.wait_for(committed.ids());
    assert_eq!(oracle::check(&committed, &messages).duplicates, 0);
    pollers.into_iter().for_each(Poller::stop);
}

/// Consumes OIDs and WAL segments, so that the server's counters are ahead of a new server's.
const ADVANCE_COUNTERS: &str = "
    SELECT count(lo_unlink(lo_create(0))) FROM generate_series(1, 1000);
    CREATE TABLE noise (t text);
    DO $do$ BEGIN FOR i IN 1..5 LOOP INSERT INTO noise VALUES ('x'); PERFORM pg_switch_wal(); END LOOP; END $do$";

#[apply(test)]
fn accept_gap_sees_a_row_that_bypassed_the_trigger_while_it_waited() {
    let mut env = shop(poller::TABLES);
    env.exempt(EVENTS, "no worker runs");
    env.exempt(POSITIONS, "the slot is advanced manually");
    env.run_ok(&["cutover"]);
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    ));
    let mut writer = env.connect();
    let begin = "BEGIN; ALTER TABLE outbox_event DISABLE TRIGGER USER";
    writer.batch_execute(begin).unwrap();
    let mut accept = worker::spawn(&env.config, &["accept-gap", "--wait", "100"]);
    let mut errors = lines(accept.stderr.take());
    assert!(errors.any(|line| line.starts_with("waiting for a lock")));
    pay(&mut writer, 1);
    writer.batch_execute("COMMIT").unwrap();
    let errors = String::from_iter(errors);
    assert_eq!(accept.wait().unwrap().code(), Some(2), "{errors}");
    assert!(
        errors.contains("1 event bypassed the cutover trigger"),
        "{errors}"
    );
}

#[apply(test)]
fn unpublished_events_are_not_handed_back_as_delivered() {
    let (mut env, mut worker) = taken_over(eager(shop(poller::TABLES)));
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the slot is advanced manually",
    );
    watermark_passed(&mut env);
    worker.stop();
    env.wait_slot_released();
    pay_all(&mut env, 1..4); // these fall into the gap
    env.sql(&format!(
        "SELECT pg_replication_slot_advance('{}', pg_current_wal_lsn())",
        env.slot
    ));
    env.run_ok(&["accept-gap"]);
    env.assert_usage_error(
        &["handback"],
        &[
            "3 unpublished events",
            "outbox-tailer backfill --not-streamed",
        ],
    );
    let mut worker = env.start_streaming();
    env.run_ok(&["backfill", "--not-streamed"]);
    env.run_ok(&["handback"]);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (6, 0));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn cutover_after_id_works_after_a_handback() {
    let mut env = shop(poller::TABLES);
    env.exempt(
        EVENTS,
        "the position starts after the events that the cutover publishes",
    );
    env.exempt(POSITIONS, "there are two slots, one after the other");
    env.run_ok(&["cutover"]);
    let mut worker = env.start_streaming();
    env.run_ok(&["handback"]);
    pay_all(&mut env, 1..4);
    env.run_ok(&["cutover", "--after-id", "0", "--id-column", "revision"]);
    worker.wait_for_session(2);
    pay_all(&mut env, 1..4);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (6, 0));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn events_interleaved_with_those_that_bypassed_the_trigger_are_recovered_in_order() {
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    env.exempt(
        &[Invariant::SlotBehindPosition],
        "the new slot is created before the new position is stored",
    );
    bypassing_trigger(&mut env, |env| pay_all(env, 1..4));
    pay_all(&mut env, 1..4);
    bypassing_trigger(&mut env, |env| pay_all(env, 1..4));
    worker.wait_for_refusal("fence");
    eventually("the refusal is recorded", || {
        env.run(&["check", "--json"])
            .stdout
            .contains("\"fence\"")
            .then_some(())
    });
    env.wait_slot_released();
    env.assert_usage_error(
        &["cutover", "--drain"],
        &["alternate with", "outbox-tailer recover"],
    );
    let recovered = env.run_ok(&["recover"]);
    assert!(
        recovered.stdout.contains("published 9 events"),
        "{}",
        recovered.stdout
    );
    worker.wait_for_session(2);
    pay_all(&mut env, 1..4);
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (15, 0));
    worker.stop();
}

#[apply(test)]
#[before_release]
fn a_halted_worker_resumes_when_a_drain_has_unblocked_a_handback() {
    let (mut env, mut worker) = taken_over(shop(poller::TABLES));
    // A handback does not begin once the worker has halted.
    worker.signal("STOP");
    bypassing_trigger(&mut env, |env| pay_all(env, 1..2));
    let mut handback = worker::spawn(&env.config, &["handback"]);
    let mut output = lines(handback.stdout.take());
    assert!(output.any(|line| line.contains("held back")));
    // The second row follows a held one, so only the row from before the handback may be drained.
    pay_all(&mut env, 1..2);
    bypassing_trigger(&mut env, |env| pay_all(env, 1..2));
    worker.signal("CONT");
    assert_eq!(handback.wait().unwrap().code(), Some(3));
    let drain = env.run(&["cutover", "--drain"]);
    assert!(
        drain.stdout.contains("delivered 1 event ") && !drain.stderr.contains("roll"),
        "{drain:#?}"
    );
    worker.wait_for_session(2);
    assert_eq!(crate::support::recovery::audited(&mut env, "cutover"), 1);
    env.run_ok(&["handback"]);
    let pollers = pollers(&env);
    let (messages, verdict) = env.wait_delivered();
    pollers.into_iter().for_each(Poller::stop);
    assert_eq!((messages.len(), verdict.duplicates), (6, 0));
    worker.stop();
}

#[apply(test)]
fn a_drain_marks_rows_with_fixed_length_ids() {
    let tables = poller::TABLES.replace(
        "event_id uuid PRIMARY KEY DEFAULT gen_random_uuid()",
        "event_id char(36) PRIMARY KEY DEFAULT gen_random_uuid()::text",
    );
    let mut env = shop(&tables);
    pay_all(&mut env, 1..4);
    let output = env.run_ok(&["cutover", "--drain"]);
    assert!(
        output.stdout.contains("delivered 3 events on behalf"),
        "{}",
        output.stdout
    );
    let (messages, verdict) = env.wait_delivered();
    assert_eq!((messages.len(), verdict.duplicates), (3, 0));
}

#[apply(test)]
#[before_release]
fn cutover_works_with_a_custom_schema_and_ownership_column() {
    let tables = "CREATE SCHEMA sales;
                  CREATE TABLE sales.events (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, order_id bigint NOT NULL,
                                             payload jsonb, processed_at timestamptz);
                  INSERT INTO sales.events (order_id) VALUES (1)";
    let mut env = TestEnv::with(
        servers::shared_postgres(),
        servers::shared_kafka(),
        tables,
        &[],
    );
    env.configure(set().outbox(format!(
        "[[outbox]]\ntable = 'sales.events'\ntopic = {:?}\nid = 'id'\nkey = 'order_id'\nheaders = []\n",
        env.topic.name
    )));
    let check = |more: &[&str]| {
        env.run(&[&["check", "--for", "cutover"], more].concat())
            .stdout
    };
    assert!(
        check(&[]).contains("no column \"published_at\""),
        "{}",
        check(&[])
    );
    let fits = check(&["--column", "processed_at"]);
    assert!(
        !fits.contains("unfenceable") && fits.contains("fix     run `outbox-tailer cutover`"),
        "{fits}"
    );

    let mut cutover = worker::spawn(&env.config, &["cutover", "--column", "processed_at"]);
    let mut output = BufReader::new(cutover.stdout.take().unwrap());
    let mut message = String::new();
    while !message.contains("1 event is still to be delivered") {
        assert!(output.read_line(&mut message).unwrap() > 0, "{message}");
    }
    // The worker's role has no access to the schema, so the worker waits for the command to finish.
    let owner = env.settings.url.clone();
    env.log_in_as_tailer();
    let mut worker = env.start();
    worker.wait_for_log("lacks the privilege to read the ownership column");
    env.sql("UPDATE sales.events SET processed_at = now()");
    output.read_to_string(&mut message).unwrap();
    assert!(cutover.wait().unwrap().success(), "{message}");
    env.sql("INSERT INTO sales.events (order_id) VALUES (2)");
    assert_eq!(env.topic.wait_for_count(1)[0].key(), "2");
    worker.stop();
    // The column name is recorded, so a rerun does not need --column.
    let again = env.run(&["--database-url", &owner, "cutover"]);
    assert_eq!(again.code, Some(0), "{again:#?}");
}
