//! Delays a start until the slot's consistent point is known to be at or before the position.

use tokio_postgres::Client;

use crate::config::Config;
use crate::core::Lsn;
use crate::core::start_check::consistent_point::ConsistencyCheck;
use crate::error::Result;
use crate::output::Throttle;
use crate::postgres::replication::ReplicationStream;
use crate::state::consistent_point::{ConsistentPointSearch, refusal, release};
use crate::worker::observe::{SharedStatus, WorkerState};

/// Returns the stream once it is known to have every commit at or after `from`.
///
/// This has no time limit while the server answers: it might have to read much WAL first, or wait for a standby in
/// `synchronized_standby_slots`.
///
/// Fails with a refusal if the slot skips commits. The slot is released first, so that the refusal
/// can be recorded.
pub(crate) async fn verify(
    mut stream: ReplicationStream,
    client: &Client,
    config: &Config,
    shared_status: &SharedStatus,
    check: ConsistencyCheck,
    from: Lsn,
) -> Result<ReplicationStream> {
    // The server can repeat a warning thousands of times.
    let mut log = Throttle::default();
    let warn = |text: &str| {
        if log.allows("") {
            let text = format!("PostgreSQL sent a notice: {text}");
            tracing::warn!(ready = false, "{text}");
            shared_status.set_state(WorkerState::Blocked, &text);
        }
    };
    match (ConsistentPointSearch {
        stream: &mut stream,
        client,
        config,
    })
    .verify(check, warn)
    .await?
    {
        None => Ok(stream),
        Some(gap) => {
            release(stream, client, config, &config.postgres.slot).await?;
            Err(refusal(gap, &config.postgres.slot, from))
        }
    }
}
