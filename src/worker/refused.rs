//! Handles a refusal: logs it, stores it in the position row for commands, and waits for an
//! operator.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use crate::config::Config;
use crate::error::{Error, Refusal, Result};
use crate::postgres;
use crate::state::{audit, position, refusal};
use crate::worker::parked;

/// How often a halted worker checks whether an operator has run a command.
const DECISION_POLL: Duration = Duration::from_secs(2);
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

/// Keeps the worker alive but not ready until an operator's command has written a new audit record.
pub(crate) async fn wait_for_decision(
    config: &Config,
    refusal: Refusal,
    error: &Error,
    mut seen: Option<i64>,
    stop: &mut watch::Receiver<bool>,
) {
    let mut is_recorded = false;
    // Store the refusal before logging it, because an operator might run a command at once. The
    // timeout keeps a database outage from delaying the log line.
    let recorded = timeout(
        RECORD_TIMEOUT,
        record_and_poll(config, refusal, error, seen, &mut is_recorded),
    )
    .await;
    tracing::error!(ready = false, refusal = refusal.name(), detail = %error.detail, "refused: {}", error.line());
    let mut polled =
        recorded.unwrap_or_else(|_| Err(Error::transient("PostgreSQL did not answer in time")));
    while !*stop.borrow() {
        match polled {
            Ok(last) if seen.is_some_and(|seen| seen != last) => {
                tracing::info!(
                    "an operator has run a command; checking whether the worker can resume"
                );
                return;
            }
            Ok(last) => seen = Some(last),
            Err(e) => tracing::debug!(
                "could not check outbox_tailer.audit for an operator's command: {}",
                e.line()
            ),
        }
        if refusal == Refusal::Poison && has_parked_request(config).await.unwrap_or(false) {
            tracing::info!(
                "an operator has asked to retry or skip parked events; checking whether the worker can resume"
            );
            return;
        }
        tokio::select! {
            _ = stop.changed() => return,
            () = tokio::time::sleep(DECISION_POLL) => {}
        }
        polled = record_and_poll(config, refusal, error, seen, &mut is_recorded).await;
    }
}

/// Returns whether an operator has asked to retry or skip parked events, which might free space to
/// park the unpublishable one.
async fn has_parked_request(config: &Config) -> Result<bool> {
    let sql = postgres::connect(&config.postgres).await?;
    parked::has_request(&sql.client, config).await
}

/// Stores the refusal in the position row if necessary, and returns the id of the newest audit
/// record.
async fn record_and_poll(
    config: &Config,
    refusal: Refusal,
    error: &Error,
    seen: Option<i64>,
    is_recorded: &mut bool,
) -> Result<i64> {
    let sql = postgres::connect(&config.postgres).await?;
    let (last, _) = audit::last_decision(&sql.client, &config.postgres.slot, i64::MAX).await?;
    // This worker must not write to a newer version's schema, or to a sealed database.
    let is_decided = *is_recorded && seen.is_some_and(|seen| seen != last);
    if !is_decided && !matches!(refusal, Refusal::Schema | Refusal::Sealed) {
        let record = refusal::refusal_record(refusal, error, seen);
        // Another worker clears the refusal when it tries to start, so it is written again.
        *is_recorded |=
            position::record_refusal(&sql.client, &config.postgres.slot, &record, *is_recorded)
                .await?;
    }
    Ok(last)
}

/// Stores the refusal in the position row before the worker exits. A failure is only logged.
pub(crate) async fn store_refusal(
    config: &Config,
    refusal: Refusal,
    error: &Error,
    seen: Option<i64>,
) {
    if let Err(e) = record_and_poll(config, refusal, error, seen, &mut false).await {
        tracing::warn!("could not record why the worker halted: {}", e.line());
    }
}
