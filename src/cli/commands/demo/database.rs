//! Names and drops the demo's temporary database.

use std::time::{Duration, Instant};

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Client;

use crate::error::Result;
use crate::postgres::sql_error;

/// The name of the demo's database, replication slot and publication.
pub(crate) const NAME: &str = "outbox_tailer_demo";

/// Drops the database and replication slot of this demo or of an interrupted earlier one.
pub(crate) async fn remove(client: &Client) -> Result<()> {
    let failed = |e| sql_error("could not drop the demo's database", e);
    let slot = "SELECT pg_terminate_backend(active_pid) FROM pg_replication_slots WHERE slot_name = $1 AND active";
    client.execute(slot, &[&NAME]).await.map_err(failed)?;
    let deadline = Instant::now() + Duration::from_secs(10);
    while let Err(e) = client
        .execute(
            "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = $1",
            &[&NAME],
        )
        .await
    {
        if Instant::now() > deadline {
            return Err(failed(e));
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let drop = format!(
        "DROP DATABASE IF EXISTS {} WITH (FORCE)",
        escape_identifier(NAME)
    );
    client.batch_execute(&drop).await.map_err(failed)
}
