//! A reference implementation of a polling outbox publisher. It locks an order that has pending
//! events, publishes the first one, waits for the acknowledgement, marks the event and commits.
//! Concurrent pollers never lock the same order, so each order's events stay in order.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread::JoinHandle;
use std::time::Duration;

use postgres::{Client, NoTls};
use rdkafka::ClientContext;
use rdkafka::config::ClientConfig;
use rdkafka::error::KafkaError;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseRecord, DeliveryResult, ProducerContext, ThreadedProducer};

/// The sample schema, with the column and index that a poller needs.
pub const TABLES: &str = "
CREATE TABLE sales_order (
    order_id bigint PRIMARY KEY, state text NOT NULL DEFAULT 'pending', revision bigint NOT NULL DEFAULT 0);
CREATE TABLE outbox_event (
    event_id uuid PRIMARY KEY DEFAULT gen_random_uuid(), order_id bigint NOT NULL REFERENCES sales_order, revision bigint NOT NULL,
    event_type text NOT NULL, payload jsonb NOT NULL, published_at timestamptz, UNIQUE (order_id, revision));
CREATE INDEX outbox_pending ON outbox_event (order_id, revision) WHERE published_at IS NULL";

const LOCK_ORDER: &str = "SELECT o.order_id FROM outbox_event e JOIN sales_order o USING (order_id)
    WHERE e.published_at IS NULL ORDER BY e.order_id, e.revision LIMIT 1 FOR UPDATE OF o SKIP LOCKED";
const FIRST_PENDING: &str =
    "SELECT event_id::text, revision::text, event_type, payload::text FROM outbox_event
    WHERE order_id = $1 AND published_at IS NULL ORDER BY outbox_event.revision LIMIT 1";
const MARK: &str = "UPDATE outbox_event SET published_at = now() WHERE event_id = $1::text::uuid";

/// How long to wait when nothing is pending.
const IDLE: Duration = Duration::from_millis(50);

/// Runs until it is stopped or dropped.
pub struct Poller {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Poller {
    pub fn start(url: &str, brokers: &str, topic: &str, at_once: usize) -> Self {
        Self::start_with_sql(url, brokers, topic, at_once, |sql| sql.to_owned())
    }

    /// Starts a poller that uses a status column instead of `published_at`.
    pub fn by_status(url: &str, brokers: &str, topic: &str, at_once: usize) -> Self {
        Self::start_with_sql(url, brokers, topic, at_once, |sql| {
            sql.replace("published_at IS NULL", "status = 'NEW'")
                .replace("published_at = now()", "status = 'SENT'")
        })
    }

    /// Starts a poller whose statements are rewritten by `sql`.
    fn start_with_sql(
        url: &str,
        brokers: &str,
        topic: &str,
        at_once: usize,
        sql: fn(&str) -> String,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let producer: ThreadedProducer<Acknowledge> = ClientConfig::new()
            .set("bootstrap.servers", brokers)
            .set("acks", "all")
            .set("enable.idempotence", "true")
            .set("linger.ms", "0")
            .set("partitioner", "murmur2_random") // matches Java's producers and the worker
            .create_with_context(Acknowledge)
            .unwrap();
        let producer = Arc::new(producer);
        let poll = |_| {
            let producer = Arc::clone(&producer);
            let stop = Arc::clone(&stop);
            let url = url.to_owned();
            let topic = topic.to_owned();
            std::thread::spawn(move || {
                let mut client = Client::connect(&url, NoTls).unwrap();
                let statements = [LOCK_ORDER, FIRST_PENDING, MARK].map(sql);
                while !stop.load(Ordering::Relaxed) {
                    if !publish_next(&mut client, &producer, &topic, &statements) {
                        std::thread::sleep(IDLE);
                    }
                }
            })
        };
        let threads = (0..at_once).map(poll).collect();
        Poller { stop, threads }
    }

    /// Stops the poller after its current transactions.
    pub fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.threads
            .into_iter()
            .for_each(|thread| thread.join().unwrap());
    }
}

/// Publishes one event in one transaction. Returns `false` if no unlocked order has pending events.
fn publish_next(
    client: &mut Client,
    producer: &ThreadedProducer<Acknowledge>,
    topic: &str,
    [lock_order, first_pending, mark]: &[String; 3],
) -> bool {
    let mut transaction = client.transaction().unwrap();
    let Some(order) = transaction.query_opt(lock_order, &[]).unwrap() else {
        return false;
    };
    let order: i64 = order.get(0);
    // Another poller may have published the last event between the snapshot and the lock.
    let Some(event) = transaction.query_opt(first_pending, &[&order]).unwrap() else {
        return true;
    };
    let [id, revision, event_type, payload] =
        [0, 1, 2, 3].map(|column| event.get::<_, String>(column));
    let headers = [
        ("id", &id),
        ("eventType", &event_type),
        ("revision", &revision),
    ]
    .into_iter()
    .fold(OwnedHeaders::new(), |all, (key, value)| {
        all.insert(Header {
            key,
            value: Some(value),
        })
    });
    let (acknowledge, acknowledged) = mpsc::channel();
    let key = order.to_string();
    let record = BaseRecord::with_opaque_to(topic, Box::new(acknowledge))
        .key(&key)
        .payload(&payload);
    producer
        .send(record.headers(headers))
        .map_err(|(e, _)| e)
        .unwrap();
    acknowledged.recv().unwrap().unwrap();
    transaction.execute(mark, &[&id]).unwrap();
    transaction.commit().unwrap();
    true
}

/// A producer context that sends each delivery result to the waiting thread.
struct Acknowledge;

impl ClientContext for Acknowledge {}

impl ProducerContext for Acknowledge {
    type DeliveryOpaque = Box<mpsc::Sender<Result<(), KafkaError>>>;

    fn delivery(&self, result: &DeliveryResult<'_>, acknowledge: Self::DeliveryOpaque) {
        let _ = acknowledge.send(result.as_ref().map(drop).map_err(|(e, _)| e.clone()));
    }
}
