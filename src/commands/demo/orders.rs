//! The demo's application: pays and ships orders.

use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio_postgres::Client;
use uuid::Uuid;

use crate::error::Result;
use crate::postgres::sql_error;

/// Orders that are worked on at the same time.
const ORDERS: u64 = 40;

/// An order goes to the next state together with the event that says so: one statement, one
/// transaction. No row comes back when the order is not in the state before.
const NEXT_STATE: &str = "
WITH changed AS (
  UPDATE sales_order SET state = $2, revision = revision + 1
  WHERE order_id = $1 AND state = $3
  RETURNING order_id, revision)
INSERT INTO outbox_event (order_id, revision, event_type, payload)
SELECT order_id, revision, $4, jsonb_build_object('orderId', order_id, 'revision', revision, 'state', $2::text)
FROM changed
RETURNING event_id, revision";

/// (from, to, event), in a circle.
const STATES: [(&str, &str, &str); 3] = [
    ("pending", "paid", "OrderPaid"),
    ("paid", "shipped", "OrderShipped"),
    ("shipped", "pending", "OrderRepeated"),
];

/// Pays, ships and repeats orders until there are enough events or it is told to stop.
pub(crate) async fn produce(
    client: &Client,
    limit: Option<u64>,
    rate: u32,
    committed: &mpsc::UnboundedSender<Uuid>,
    stop: &watch::Receiver<bool>,
) -> Result<()> {
    let failed = |e| sql_error("could not write the demo's orders", e);
    client.batch_execute("SET search_path = public").await.map_err(failed)?;
    let orders = format!(
        "INSERT INTO sales_order (order_id, state) SELECT n, 'pending' FROM generate_series(1, {ORDERS}) n"
    );
    client.batch_execute(&orders).await.map_err(failed)?;
    let next = client.prepare(NEXT_STATE).await.map_err(failed)?;
    let started = Instant::now();
    let mut sent = 0;
    while limit.is_none_or(|limit| sent < limit) && !*stop.borrow() {
        let (from, to, event) = STATES[usize::try_from(sent / ORDERS).unwrap_or(0) % STATES.len()];
        let order = i64::try_from(1 + sent % ORDERS).unwrap_or(1);
        let row = client.query_one(&next, &[&order, &to, &from, &event]).await.map_err(failed)?;
        // The consumer may be faster than this line: the audience waits for both.
        let _ = committed.send(row.get(0));
        sent += 1;
        if rate > 0 {
            // Every tenth second ten times as fast, so that the lag goes up and down.
            let burst = started.elapsed().as_secs() % 10 == 9;
            let pause = Duration::from_secs(1) / rate / if burst { 10 } else { 1 };
            tokio::time::sleep(pause).await;
        }
    }
    Ok(())
}
