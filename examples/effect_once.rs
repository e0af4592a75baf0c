//! A consumer that applies the effect of each event once, although Kafka may deliver duplicates.
//!
//! After a crash, the worker republishes the events that were in flight, and Kafka redelivers those
//! whose offsets this consumer had not committed. Duplicates have the same id, so the consumer
//! records each id in the transaction that applies the effect. The offset is committed afterwards.
//! If that commit is lost, the redelivered event is recognized by its id.
//!
//! The events of an order arrive in sequence, with consecutive revisions. The consumer logs any
//! other revision, because it means that events are missing or that another producer writes to the
//! topic.
//!
//! The effect here is a sum, which would reveal an event that was applied twice. Run it on the
//! events of the sample tables (`outbox-tailer init --sample`), with a payload like `{"amount":
//! 5}`:
//!
//! ```text
//! DATABASE_URL=postgres://app@localhost/reports KAFKA_BROKERS=localhost:9092 TOPIC=outbox.event.order \
//!     cargo run --example effect_once
//! ```
//!
//! The process exits on any database error and on fatal Kafka client errors. Restart it with a
//! supervisor such as systemd: no effect is lost or duplicated.

use rdkafka::ClientConfig;
use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::message::{BorrowedMessage, Headers as _, Message as _};
use tokio_postgres::{Client, NoTls};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// The consumer's tables. Keep an id until its outbox row is deleted, and then for the topic's
/// retention. A backfill can publish the event again for as long as the row exists.
const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS applied_event (event_id uuid PRIMARY KEY, applied_at timestamptz NOT NULL DEFAULT now());
    CREATE TABLE IF NOT EXISTS order_total (order_id bigint PRIMARY KEY, revision bigint NOT NULL, amount bigint NOT NULL)";

#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<()> {
    let setting = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let (mut database, connection) =
        tokio_postgres::connect(&setting("DATABASE_URL")?, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(TABLES).await?;

    let consumer: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", setting("KAFKA_BROKERS")?)
        .set("group.id", "order-totals")
        // With static membership, a restarted process gets its partitions back immediately. Each
        // process needs its own id.
        .set("group.instance.id", "order-totals-1")
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.offset.store", "false")
        .set("reconnect.backoff.max.ms", "1000")
        .create()?;
    consumer.subscribe(&[&setting("TOPIC")?])?;
    loop {
        let message = match consumer.recv().await {
            Err(e) if consumer.client().fatal_error().is_none() => {
                eprintln!("Kafka: {e}"); // the client reconnects automatically
                continue;
            }
            received => received?,
        };
        apply(&mut database, &message).await?;
        // Store the offset only after the effect is applied, because stored offsets are committed
        // in the background.
        if let Err(e) = consumer.store_offset_from_message(&message) {
            eprintln!(
                "could not store the offset, probably because the partition was reassigned: {e}"
            );
        }
    }
}

async fn apply(database: &mut Client, message: &BorrowedMessage<'_>) -> Result<()> {
    let header = |name: &str| {
        let mut headers = message
            .headers()
            .into_iter()
            .flat_map(|headers| headers.iter());
        let value = headers
            .find(|header| header.key == name)
            .and_then(|header| header.value);
        std::str::from_utf8(value.ok_or_else(|| format!("the message has no {name} header"))?)
            .map_err(|e| e.to_string())
    };
    let id = header("id")?;
    let revision = header("revision")?.parse::<i64>()?;
    let order: i64 = std::str::from_utf8(message.key().unwrap_or_default())?.parse()?;
    let payload = std::str::from_utf8(message.payload().unwrap_or(b"{}"))?;

    let transaction = database.transaction().await?;
    let record =
        "INSERT INTO applied_event (event_id) VALUES ($1::text::uuid) ON CONFLICT DO NOTHING";
    if transaction.execute(record, &[&id]).await? == 0 {
        return Ok(()); // a duplicate
    }
    let last = "SELECT revision FROM order_total WHERE order_id = $1";
    let last: i64 = transaction
        .query_opt(last, &[&order])
        .await?
        .map_or(0, |row| row.get(0));
    if revision != last + 1 {
        eprintln!("order {order}: revision {revision} came after {last}");
    }
    let effect = "INSERT INTO order_total AS t VALUES ($1, $2, coalesce(($3::text::jsonb->>'amount')::bigint, 0))
                  ON CONFLICT (order_id) DO UPDATE SET revision = greatest(t.revision, excluded.revision), amount = t.amount + excluded.amount";
    transaction
        .execute(effect, &[&order, &revision, &payload])
        .await?;
    transaction.commit().await?;
    Ok(())
}
