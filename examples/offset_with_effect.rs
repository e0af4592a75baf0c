//! A consumer that needs no table of event ids, because it stores its offsets in the same database
//! as its effects.
//!
//! With `kafka.delivery = "exactly_once"`, a `read_committed` consumer sees each event once. It is
//! therefore enough to write the offset in the transaction that applies the effect, and to resume
//! from that offset. Kafka's committed offsets are not used.
//!
//! The effects here are a count and a sum for each order. Run it on the events of the sample tables
//! (`outbox-tailer init --sample`), with a payload like `{"amount": 5}`:
//!
//! ```text
//! DATABASE_URL=postgres://app@localhost/reports KAFKA_BROKERS=localhost:9092 TOPIC=outbox.event.order \
//!     cargo run --example offset_with_effect
//! ```
//!
//! One process reads all partitions. If a second one is started, the primary key of `read_offset`
//! prevents any event from being applied twice. The process exits on any database error, so restart
//! it with a supervisor such as systemd.

use std::time::Duration;

use rdkafka::consumer::{Consumer as _, StreamConsumer};
use rdkafka::message::{BorrowedMessage, Message as _};
use rdkafka::{ClientConfig, Offset, TopicPartitionList};
use tokio_postgres::{Client, NoTls};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const TABLES: &str = "
    CREATE TABLE IF NOT EXISTS read_offset (topic text, partition int, next bigint NOT NULL, PRIMARY KEY (topic, partition));
    CREATE TABLE IF NOT EXISTS order_total (order_id bigint PRIMARY KEY, revision bigint NOT NULL, amount bigint NOT NULL)";

#[tokio::main(flavor = "current_thread")]
pub async fn main() -> Result<()> {
    let setting = |name: &str| std::env::var(name).map_err(|_| format!("{name} is not set"));
    let (mut database, connection) =
        tokio_postgres::connect(&setting("DATABASE_URL")?, NoTls).await?;
    tokio::spawn(connection);
    database.batch_execute(TABLES).await?;

    let topic = setting("TOPIC")?;
    let consumer: StreamConsumer = ClientConfig::new()
        .set("bootstrap.servers", setting("KAFKA_BROKERS")?)
        .set("isolation.level", "read_committed") // the default, which this example depends on
        .set("group.id", "order-totals") // required by the client, but unused
        .set("enable.auto.commit", "false")
        .create()?;
    consumer.assign(&offsets(&database, &consumer, &topic).await?)?;
    loop {
        match consumer.recv().await {
            Ok(message) => apply(&mut database, &message).await?,
            Err(e) => eprintln!("Kafka: {e}"), // the client reconnects automatically
        }
    }
}

/// Returns the offset at which to resume each partition.
async fn offsets(
    database: &Client,
    consumer: &StreamConsumer,
    topic: &str,
) -> Result<TopicPartitionList> {
    let metadata = consumer.fetch_metadata(Some(topic), Duration::from_secs(10))?;
    let mut offsets = TopicPartitionList::new();
    for partition in metadata
        .topics()
        .iter()
        .flat_map(|topic| topic.partitions())
    {
        let next = "SELECT next FROM read_offset WHERE topic = $1 AND partition = $2";
        let next = database.query_opt(next, &[&topic, &partition.id()]).await?;
        let next = next.map_or(Offset::Beginning, |row| Offset::Offset(row.get(0)));
        offsets.add_partition_offset(topic, partition.id(), next)?;
    }
    Ok(offsets)
}

async fn apply(database: &mut Client, message: &BorrowedMessage<'_>) -> Result<()> {
    let order: i64 = std::str::from_utf8(message.key().unwrap_or_default())?.parse()?;
    let payload = std::str::from_utf8(message.payload().unwrap_or(b"{}"))?;
    let transaction = database.transaction().await?;
    // This changes no row if another process has already applied the event.
    let read = "INSERT INTO read_offset VALUES ($1, $2, $3::bigint + 1)
                ON CONFLICT (topic, partition) DO UPDATE SET next = excluded.next WHERE read_offset.next <= $3::bigint";
    if transaction
        .execute(
            read,
            &[&message.topic(), &message.partition(), &message.offset()],
        )
        .await?
        == 0
    {
        return Ok(());
    }
    let effect = "INSERT INTO order_total AS t VALUES ($1, 1, coalesce(($2::text::jsonb->>'amount')::bigint, 0))
                  ON CONFLICT (order_id) DO UPDATE SET revision = t.revision + 1, amount = t.amount + excluded.amount";
    transaction.execute(effect, &[&order, &payload]).await?;
    transaction.commit().await?;
    Ok(())
}
