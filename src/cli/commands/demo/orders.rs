//! The demo's sample application, which pays and ships orders.

use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use uuid::Uuid;

use crate::error::Result;
use crate::postgres::{CouldNot, Query, SqlSession};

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
RETURNING event_id";

/// The cycle of order states, as (from, to, event type).
const STATES: [(&str, &str, &str); 3] = [
    ("pending", "paid", "OrderPaid"),
    ("paid", "shipped", "OrderShipped"),
    ("shipped", "pending", "OrderRepeated"),
];

/// Pays, ships and repeats orders until `limit` events are committed or `stop` is set.
pub(super) async fn produce(
    sql: SqlSession,
    limit: Option<u64>,
    rate: u32,
    committed: mpsc::UnboundedSender<Uuid>,
    stop: watch::Receiver<bool>,
) -> Result<()> {
    let what = "write the demo's orders";
    let orders = format!(
        "SET search_path = public;
         INSERT INTO sales_order (order_id, state) SELECT n, 'pending' FROM generate_series(1, {ORDERS}) n"
    );
    sql.client.script(what, &orders).await?;
    let next = sql.client.prepare(NEXT_STATE).await.could_not(what)?;
    let started = Instant::now();
    for sent in (0..limit.unwrap_or(u64::MAX)).take_while(|_| !*stop.borrow()) {
        let (from, to, event) = STATES[(sent / ORDERS) as usize % STATES.len()];
        let order = 1 + (sent % ORDERS) as i64;
        let row = sql
            .client
            .query_one(&next, &[&order, &to, &from, &event])
            .await;
        // The consumer can receive the event before this send, so the verifier accepts either
        // order.
        let _ = committed.send(row.could_not(what)?.get("event_id"));
        if rate > 0 {
            // Run ten times as fast during every tenth second, so that the lag visibly rises and
            // falls.
            let speed = if started.elapsed().as_secs() % 10 == 9 {
                10
            } else {
                1
            };
            tokio::time::sleep(Duration::from_secs(1) / rate / speed).await;
        }
    }
    Ok(())
}
