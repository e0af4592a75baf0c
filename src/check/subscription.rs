//! Detects logical replication subscriptions that write into an outbox table.

use tokio_postgres::Client;

use crate::error::Result;
use crate::postgres::catalog::descriptor::Descriptor;
use crate::postgres::sql_error;

/// Returns the name of an enabled subscription that writes into one of the outbox tables, if there
/// is one.
pub(crate) async fn subscription(client: &Client, now: &Descriptor) -> Result<Option<String>> {
    let sql = "SELECT s.subname::text FROM pg_subscription s JOIN pg_subscription_rel r ON r.srsubid = s.oid
               WHERE s.subenabled AND r.srrelid = ANY ($1::oid[]) LIMIT 1";
    let tables: Vec<u32> = now
        .tables
        .values()
        .flatten()
        .map(|table| table.oid)
        .collect();
    let found = client.query_opt(sql, &[&tables]).await;
    Ok(found
        .map_err(|e| sql_error("could not read the subscriptions", e))?
        .map(|row| row.get(0)))
}
