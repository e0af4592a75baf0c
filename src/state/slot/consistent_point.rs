//! Reads a slot's consistent point from its stream. [`crate::core::start_check::consistent_point`]
//! explains why and judges the result.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::Client;

use super::{diagnosis::StartProblem, position};
use crate::config::Config;
use crate::core::Lsn;
use crate::core::start_check::consistent_point::{
    ConsistencyCheck, ConsistencyGap, Signal, Verdict,
};
use crate::error::{Error, Result};
use crate::output::{Waiter, note};
use crate::postgres::replication::{Protocol, ReplicationSession, ReplicationStream};
use crate::postgres::{
    self, Query, SqlSession,
    catalog::slot::{active_pid, read_slot},
};

/// A walsender that sends nothing for this long is asked for a keepalive.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const RELEASE_POLL: Duration = Duration::from_millis(10);

/// Reads a newly started stream until the check has a verdict, and returns the gap if there is one.
///
/// It confirms nothing and leaves every decoded transaction in the stream. `client` is connected to
/// the same server, and `warn` receives the server's warnings.
pub(crate) async fn verify(
    stream: &mut ReplicationStream,
    client: &Client,
    config: &Config,
    check: ConsistencyCheck,
    warn: impl FnMut(&str),
) -> Result<Option<ConsistencyGap>> {
    Ok(
        match search(stream, client, config, warn, |signal| {
            check.evaluate(signal)
        })
        .await?
        {
            Verdict::Complete => None,
            Verdict::Gap(gap) => Some(gap),
        },
    )
}

/// Reads the signals of the walsender's search for the consistent point until `conclude` returns a result.
async fn search<T>(
    stream: &mut ReplicationStream,
    client: &Client,
    config: &Config,
    mut warn: impl FnMut(&str),
    conclude: impl Fn(Signal) -> Option<T>,
) -> Result<T> {
    let nothing = Lsn::from(0);
    let mut last_received = Instant::now();
    loop {
        let signal = if let Some((signal, reply_requested)) = stream.take_signal(&mut warn)? {
            if reply_requested {
                stream.status(nothing, nothing, false).await?;
            }
            signal
        } else if let Ok(filled) = timeout(PING_INTERVAL, stream.fill(false)).await {
            filled?;
            last_received = Instant::now();
            continue;
        } else if is_blocked(client, config, stream.walsender).await? {
            Signal::Blocked
        } else if last_received.elapsed() < config.postgres.silence_timeout.max(PING_INTERVAL * 2) {
            stream.status(nothing, nothing, true).await?;
            continue;
        } else {
            let silent = last_received.elapsed().as_secs();
            return Err(Error::transient(format!(
                "PostgreSQL has not answered keepalive requests on the replication connection for {silent} s"
            )));
        };
        if let Some(result) = conclude(signal) {
            return Ok(result);
        }
        last_received = Instant::now();
    }
}

async fn is_blocked(client: &Client, config: &Config, walsender: i32) -> Result<bool> {
    // Before its consistent point, a walsender waits for such a lock only in `SnapBuildWaitSnapshot`.
    let sql = "SELECT EXISTS (SELECT FROM pg_locks WHERE pid = $1 AND locktype = 'transactionid' AND NOT granted)";
    timeout(
        config.postgres.connect_timeout,
        client.one("read pg_locks", sql, &[&walsender]),
    )
    .await
    .map_err(|_| Error::transient("could not read pg_locks: PostgreSQL did not answer in time"))?
}

/// Ends a stream and waits until its slot is free. A walsender that waits for a transaction does not notice that its
/// client is gone, so it is terminated; a role may do that to its own sessions (PostgreSQL manual, "Server Signaling
/// Functions").
pub(crate) async fn release(
    stream: ReplicationStream,
    client: &Client,
    config: &Config,
    slot: &str,
) -> Result<()> {
    let walsender = stream.walsender;
    stream.finish().await;
    let waiting = Waiter::new(config.postgres.connect_timeout);
    let is_held = async || Ok::<_, Error>(active_pid(client, slot).await? == Some(walsender));
    if is_held().await?
        && client
            .execute("SELECT pg_terminate_backend($1)", &[&walsender])
            .await
            .is_ok()
    {
        while is_held().await? && !waiting.has_timed_out() {
            sleep(RELEASE_POLL).await;
        }
    }
    Ok(())
}

/// Returns the refusal for a gap after position `from`.
pub(crate) fn refusal(gap: ConsistencyGap, slot: &str, from: Lsn) -> Error {
    StartProblem::Gap(gap.explain(slot, from).cause().to_owned()).error()
}

/// Prints a warning from PostgreSQL to the user of a command.
pub(crate) fn print_warning(text: &str) {
    note(&format!("PostgreSQL sent a notice: {text}"));
}

/// Starts the configured slot, which must not be in use. Also returns the server's timeline.
async fn start(config: &Config, sql: &SqlSession) -> Result<(ReplicationStream, u32)> {
    let settings = &config.postgres;
    let mut session = ReplicationSession::connect(settings, &sql.endpoint).await?;
    let timeline = session.identify_system().await?.timeline;
    Ok((
        session
            .start_with(
                Protocol::Committed,
                false,
                &settings.slot,
                &settings.publication,
                Lsn::from(0),
            )
            .await?,
        timeline,
    ))
}

/// Returns the refusal that a worker starting at `from` would get, if the slot skips commits after
/// that LSN.
///
/// The slot must not be in use, and is not advanced.
pub(crate) async fn find_gap(config: &Config, from: Lsn) -> Result<Option<Error>> {
    let slot = &config.postgres.slot;
    let sql = postgres::connect(&config.postgres).await?;
    let client = &sql.client;
    let row = position::read(client, slot).await?;
    // A seal advances the slot beyond the position. The stream and its first keepalive start there.
    let confirmed = read_slot(client, slot)
        .await?
        .and_then(|slot| slot.confirmed);
    let from = confirmed.unwrap_or(from).max(from);
    let (mut stream, timeline) = start(config, &sql).await?;
    let check = ConsistencyCheck::new(from, row.map_or(timeline, |row| row.timeline), timeline);
    let gap = verify(&mut stream, client, config, check, print_warning).await;
    release(stream, client, config, slot).await?;
    Ok(gap?.map(|gap| refusal(gap, slot, from)))
}

/// Waits up to `limit` until the slot has a consistent point, and returns the signal that ended the
/// search.
///
/// The slot must not be in use, and is not advanced.
pub(crate) async fn locate(config: &Config, sql: &SqlSession, limit: Duration) -> Result<Signal> {
    let (client, slot) = (&sql.client, &config.postgres.slot);
    let (mut stream, _) = start(config, sql).await?;
    let waiting = Waiter::new(limit);
    let conclude = |signal| match signal {
        Signal::Searching(_) | Signal::ReadUpTo(_) | Signal::Blocked => {
            waiting.has_timed_out().then(|| {
                Err(Error::transient(format!(
                    "replication slot {slot} did not reach a consistent point within {} s",
                    limit.as_secs()
                ))
                .because("PostgreSQL waits for older transactions to end, including prepared ones")
                .with_hint("end those transactions, or raise --wait"))
            })
        }
        _ => Some(Ok(signal)),
    };
    let outcome = search(&mut stream, client, config, print_warning, conclude).await;
    release(stream, client, config, slot).await?;
    outcome?
}
