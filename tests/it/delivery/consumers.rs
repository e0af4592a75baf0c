//! The consumers in `examples/` apply each event's effect exactly once, even if the worker, the
//! consumer or the broker is killed.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use postgres::{Client, NoTls};

use crate::support::oracle::VISIBLE_LATER;
use crate::support::progress::wait_until_confirmed;
use crate::support::servers::{self, Kafka};
use crate::support::settings::set;
use crate::support::test_env::{Invariant, OUTBOX, TestEnv};
use crate::support::{env_number, eventually};

#[path = "../../../examples/effect_once.rs"]
mod effect_once;
#[path = "../../../examples/offset_with_effect.rs"]
mod offset_with_effect;

/// The environment variable that makes the test binary run an example consumer instead of the
/// tests.
const IS_CONSUMER: &str = "OUTBOX_TEST_CONSUMER";

/// The values of `IS_CONSUMER`, one for each example.
const ONCE: &str = "effect_once";
const WITH_OFFSET: &str = "offset_with_effect";

/// Runs an example consumer and never returns if `IS_CONSUMER` is set. A consumer needs its own
/// process so that a test can kill it.
pub fn consume_if_asked() {
    if let Ok(example) = std::env::var(IS_CONSUMER) {
        let output = if example == ONCE {
            effect_once::main()
        } else {
            offset_with_effect::main()
        };
        eprintln!("the consumer ended: {output:?}");
        std::process::exit(1);
    }
}

/// An example consumer process with its own database. It is restarted whenever it exits.
struct Consumer {
    example: &'static str,
    url: String,
    client: Client,
    brokers: String,
    topic: String,
    log: PathBuf,
    process: Child,
}

impl Consumer {
    fn start(env: &mut TestEnv, example: &'static str) -> Self {
        let database = format!("{}_reports", env.database);
        env.sql(&format!("CREATE DATABASE {database}"));
        let url = env.postgres.url(&database);
        let log = env.config.with_file_name("consumer.log");
        let brokers = env.kafka.brokers();
        let topic = env.topic.name.clone();
        let process = Self::spawn(example, &url, &brokers, &topic, &log);
        let client = Client::connect(&url, NoTls).unwrap();
        Consumer {
            example,
            url,
            client,
            brokers,
            topic,
            log,
            process,
        }
    }

    fn spawn(example: &str, url: &str, brokers: &str, topic: &str, log: &Path) -> Child {
        let log = std::fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(log)
            .unwrap();
        Command::new(std::env::current_exe().unwrap())
            .env_clear()
            .envs([
                (IS_CONSUMER, example),
                ("DATABASE_URL", url),
                ("KAFKA_BROKERS", brokers),
                ("TOPIC", topic),
            ])
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .unwrap()
    }

    fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.start_again();
    }

    fn start_again(&mut self) {
        self.process = Self::spawn(
            self.example,
            &self.url,
            &self.brokers,
            &self.topic,
            &self.log,
        );
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }

    /// Returns the order id, revision and amount that the consumer has derived from the events.
    fn totals(&mut self) -> Vec<(i64, i64, i64)> {
        // Restart it as a supervisor would. After a broker is killed, the consumer can be fenced as
        // a duplicate of itself, which is fatal.
        if self.process.try_wait().unwrap().is_some() {
            self.start_again();
        }
        let there = self
            .client
            .query_one("SELECT to_regclass('order_total') IS NOT NULL", &[]);
        if !there.unwrap().get::<_, bool>(0) {
            return Vec::new();
        }
        totals(&mut self.client, "order_total")
    }

    /// Waits until the consumer applies further effects.
    fn wait_for_progress(&mut self) {
        let amount =
            |totals: Vec<(i64, i64, i64)>| totals.iter().map(|(_, _, amount)| amount).sum::<i64>();
        let before = amount(self.totals());
        eventually("effects are applied", || {
            (amount(self.totals()) > before).then_some(())
        });
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn totals(client: &mut Client, table: &str) -> Vec<(i64, i64, i64)> {
    let sql = format!(
        "SELECT order_id, revision, amount FROM {table} WHERE revision > 0 ORDER BY order_id"
    );
    client
        .query(&sql, &[])
        .unwrap()
        .iter()
        .map(|row| (row.get(0), row.get(1), row.get(2)))
        .collect()
}

/// Writers that update orders and insert an outbox event for each update. The row lock is held
/// until commit, so an order's revisions are in commit order.
struct Orders {
    stop: Arc<AtomicBool>,
    writers: Vec<JoinHandle<()>>,
}

impl Orders {
    const TABLE: &str =
        "CREATE TABLE sales_order (order_id bigint PRIMARY KEY, revision bigint NOT NULL, amount bigint NOT NULL);
         INSERT INTO sales_order SELECT n, 0, 0 FROM generate_series(1, 20) n";
    const GROW: &str = "WITH grown AS (
          UPDATE sales_order SET revision = revision + 1, amount = amount + $2 WHERE order_id = $1 RETURNING *)
        INSERT INTO outbox_event (order_id, revision, event_type, payload)
        SELECT order_id, revision, 'OrderPaid', jsonb_build_object('amount', $2::bigint) FROM grown";

    fn start(env: &TestEnv, random: &mut fastrand::Rng) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let writer = |_| {
            let stop = Arc::clone(&stop);
            let mut client = env.connect();
            let mut random = random.fork();
            std::thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    let mut transaction = client.transaction().unwrap();
                    transaction
                        .execute(Self::GROW, &[&random.i64(1..=20), &random.i64(1..100)])
                        .unwrap();
                    if random.u8(0..8) == 0 {
                        transaction.rollback().unwrap();
                    } else {
                        transaction.commit().unwrap();
                    }
                    std::thread::sleep(Duration::from_millis(15)); // paces the load
                }
            })
        };
        let writers = (0..2).map(writer).collect();
        Orders { stop, writers }
    }

    fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.writers
            .into_iter()
            .for_each(|writer| writer.join().unwrap());
    }
}

#[apply(test)]
#[before_release]
fn each_effect_is_applied_once_despite_kills_of_worker_consumer_and_broker() {
    check_effects_are_applied_once(ONCE, "at_least_once");
}

#[apply(test)]
#[before_release]
fn with_exactly_once_a_consumer_needs_no_ids() {
    check_effects_are_applied_once(WITH_OFFSET, "exactly_once");
}

fn check_effects_are_applied_once(example: &'static str, delivery: &str) {
    let kills = env_number("OUTBOX_EFFECT_KILLS", 8);
    let seed = env_number("OUTBOX_SEED", fastrand::u64(..));
    eprintln!("OUTBOX_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let tables = format!("{}; {OUTBOX}", Orders::TABLE);
    let kafka = match delivery {
        "exactly_once" => Kafka::start_keeping_markers(&[]),
        _ => Kafka::start(&[]),
    };
    let mut env = TestEnv::with(servers::shared_postgres(), Arc::new(kafka), &tables, &[]);
    env.configure(set().kafka(format!("delivery = '{delivery}'")));
    if delivery == "exactly_once" {
        env.exempt(&[Invariant::PositionBehindTopic], VISIBLE_LATER);
    }
    env.init();
    let orders = Orders::start(&env, &mut random);
    let mut worker = env.start_streaming();
    let mut consumer = Consumer::start(&mut env, example);
    consumer.wait_for_progress();
    let mut victims = Vec::new();
    for _ in 0..kills {
        if victims.is_empty() {
            victims = vec!["worker", "worker", "consumer", "consumer", "broker"];
            random.shuffle(&mut victims);
        }
        std::thread::sleep(Duration::from_millis(random.u64(0..400))); // kills at a random time
        match victims.pop().expect("the list was refilled") {
            "worker" => {
                worker.kill();
                worker = env.start();
            }
            "consumer" => consumer.kill(),
            _ => {
                env.kafka.stop("KILL");
                env.kafka.start_again();
            }
        }
        // Some kills happen while the previous victim is still recovering.
        if random.u8(0..4) > 0 {
            consumer.wait_for_progress();
        }
    }
    orders.stop();
    let expected = totals(&mut env.client, "sales_order");
    eventually("every effect is applied once", || {
        (consumer.totals() == expected).then_some(())
    });
    let repeats = wait_until_confirmed(&mut env);
    eprintln!(
        "kills={kills} events={} repeats={repeats}",
        env.committed().events.len()
    );
    // The totals must also match after the last duplicate has been consumed.
    assert_eq!(consumer.totals(), expected);
    assert!(!consumer.log().contains("came after"), "{}", consumer.log());
    worker.stop();
}

#[apply(test)]
fn the_consumer_logs_a_missing_or_late_revision() {
    let mut env = TestEnv::new();
    env.init();
    let mut worker = env.start_streaming();
    let mut consumer = Consumer::start(&mut env, ONCE);
    for revision in [1, 2, 5, 4] {
        env.sql(&format!(
            "INSERT INTO outbox_event (order_id, revision, event_type, payload) VALUES (7, {revision}, 'OrderPaid', '{{\"amount\": 1}}')"
        ));
    }
    eventually("all are applied", || {
        (consumer.totals() == [(7, 5, 4)]).then_some(())
    });
    let log = consumer.log();
    let warnings: Vec<&str> = log
        .lines()
        .filter(|line| line.contains("came after"))
        .collect();
    assert_eq!(
        warnings,
        [
            "order 7: revision 5 came after 2",
            "order 7: revision 4 came after 5"
        ]
    );
    worker.stop();
}
