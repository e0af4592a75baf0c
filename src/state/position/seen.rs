//! The row as somebody sees it who only watches.

use std::time::SystemTime;

use tokio_postgres::Client;

use crate::core::Lsn;
use crate::error::Result;
use crate::postgres::sql_error;

#[derive(Debug, Clone)]
pub(crate) struct Seen {
    pub confirmed: Lsn,
    pub updated_at: SystemTime,
    /// Commit of the last event at or before `confirmed`.
    pub committed_at: Option<SystemTime>,
    pub instance: Option<String>,
    pub epoch: i64,
}

/// `None` where it may not be read, or is locked for longer than `lock_timeout`. `by_clock`: what the server's times are
/// by the clock of whoever asks.
pub(crate) async fn see(
    client: &Client,
    slot: &str,
    by_clock: impl Fn(SystemTime) -> SystemTime,
) -> Option<Seen> {
    let sql = "SELECT confirmed_lsn, updated_at, committed_at, instance, epoch
               FROM outbox_tailer.position WHERE slot = $1";
    let row = client.query_opt(sql, &[&slot]).await.ok().flatten()?;
    Some(Seen {
        confirmed: row.get(0),
        updated_at: by_clock(row.get(1)),
        committed_at: row.get::<_, Option<SystemTime>>(2).map(by_clock),
        instance: row.get(3),
        epoch: row.get(4),
    })
}

/// The publications of all slots that have a position here.
pub(crate) async fn publications(client: &Client) -> Result<Vec<String>> {
    let rows = client.query("SELECT publication FROM outbox_tailer.position", &[]).await;
    let rows = rows.map_err(|e| sql_error("could not read the position rows", e))?;
    Ok(rows.iter().map(|row| row.get(0)).collect())
}
