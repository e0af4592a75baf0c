//! The demo's sample application, which pays and ships orders.

use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio_postgres::Client;
use uuid::Uuid;

use crate::error::Result;
use crate::postgres::sql_error;

/// The number of orders that the demo cycles through.
const ORDERS: u64 = 40;

/// Moves an order to its next state and inserts the matching event, atomically. Returns no row if
/// the order is not in the expected state.
const NEXT_STATE: &str = "
WITH changed AS (
  UPDATE sales_order SET state = $2, revision = revision + 1
  WHERE order_id = $1 AND state = $3
  RETURNING order_id, revision)
INSERT INTO outbox_event (order_id, revision, event_type, payload)
SELECT order_id, revision, $4, jsonb_build_object('orderId', order_id, 'revision', revision, 'state', $2::text)
FROM changed
RETURNING event_id, revision";

/// The cycle of order states, as (from, to, event type).
const STATES: [(&str, &str, &str); 3] = [
    ("pending", "paid", "OrderPaid"),
    ("paid", "shipped", "OrderShipped"),
    ("shipped", "pending", "OrderRepeated"),
];

/// Pays, ships and repeats orders until `limit` events are committed or `stop` is set.
pub(crate) async fn produce(
    client: &Client,
    limit: Option<u64>,
    rate: u32,
    committed: &mpsc::UnboundedSender<Uuid>,
    stop: &watch::Receiver<bool>,
) -> Result<()> {
    let failed = |e| sql_error("could not write the demo's orders", e);
    client
        .batch_execute("SET search_path = public")
        .await
        .map_err(failed)?;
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
        let row = client
            .query_one(&next, &[&order, &to, &from, &event])
            .await
            .map_err(failed)?;
        // The consumer can receive the event before this send, so the verifier accepts either
        // order.
        let _ = committed.send(row.get(0));
        sent += 1;
        if rate > 0 {
            // Run ten times as fast during every tenth second, so that the lag visibly rises and
            // falls.
            let burst = started.elapsed().as_secs() % 10 == 9;
            let pause = Duration::from_secs(1) / rate / if burst { 10 } else { 1 };
            tokio::time::sleep(pause).await;
        }
    }
    Ok(())
}
