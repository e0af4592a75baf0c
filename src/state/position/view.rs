//! Reads the position row for display.

use std::time::SystemTime;

use tokio_postgres::Client;

use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::sql_error;

#[derive(Debug, Clone)]
pub(crate) struct PositionView {
    pub confirmed: Lsn,
    pub updated_at: SystemTime,
    /// The commit time of the last event at or before `confirmed`.
    pub committed_at: Option<SystemTime>,
    pub instance: Option<String>,
    pub epoch: i64,
}

/// Reads the position row, or returns `None` if it is missing, unreadable, or locked for longer
/// than `lock_timeout`.
///
/// `to_local_clock` converts the server's times to the caller's clock.
pub(crate) async fn read_view(
    client: &Client,
    slot: &str,
    to_local_clock: impl Fn(SystemTime) -> SystemTime,
) -> Option<PositionView> {
    let sql = "SELECT confirmed_lsn, updated_at, committed_at, instance, epoch
               FROM outbox_tailer.position WHERE slot = $1";
    let row = client.query_opt(sql, &[&slot]).await.ok().flatten()?;
    Some(PositionView {
        confirmed: row.get(0),
        updated_at: to_local_clock(row.get(1)),
        committed_at: row.get::<_, Option<SystemTime>>(2).map(to_local_clock),
        instance: row.get(3),
        epoch: row.get(4),
    })
}

/// Returns the publications of all slots that have a position row in this database.
pub(crate) async fn publications(client: &Client) -> Result<Vec<String>> {
    let rows = client
        .query("SELECT publication FROM outbox_tailer.position", &[])
        .await;
    let rows = rows.map_err(|e| sql_error("could not read the position rows", e))?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
