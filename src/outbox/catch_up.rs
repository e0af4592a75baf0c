//! Waits for the worker to publish all committed events.

use std::time::{Duration, Instant};

use tokio_postgres::{Client, error::SqlState};

use crate::core::Diagnostic;
use crate::core::Lsn;
use crate::core::Step;
use crate::core::quote::Command;
use crate::error::Result;
use crate::output::Waiter;
use crate::postgres::Query;
use crate::state::slot::position;

/// How long a busy worker gets to pass the LSN by itself. An idle one needs a [`nudge`].
const NUDGE_AFTER: Duration = Duration::from_millis(100);
const NOTE_AFTER: Duration = Duration::from_secs(1);

/// Waits until the worker has published all events committed before `end`. Returns a transient
/// error after `wait`.
pub(crate) async fn wait_until_published(
    client: &Client,
    slot: &str,
    end: Lsn,
    wait: Duration,
) -> Result<()> {
    let announce = async |function: &str| {
        let sql = format!("SELECT {function}({})", position::WAITERS_LOCK);
        client.write("signal the worker", &sql, &[&slot]).await
    };
    announce("pg_advisory_lock_shared").await?;
    let waited = async {
    let mut waiting = Waiter::new(wait);
    let mut nudge_at = Some(Instant::now() + NUDGE_AFTER);
    let mut may_emit = true;
    loop {
        let position = position::confirmed(client, slot).await?;
        if position >= Some(end) {
            return Ok(());
        }
        if waiting.needs_note(NOTE_AFTER) {
            waiting.note_once("", || {
                format!("waiting for the worker to publish the events committed before LSN {end}; `outbox-tailer status` shows whether it is blocked")
            });
        }
        if nudge_at.take_if(|at| *at <= Instant::now()).is_some()
            && let Err(e) = nudge(client).await
        {
            // Where PUBLIC may not emit messages, other sessions' WAL can still move the position.
            if e.sqlstate() != Some(SqlState::INSUFFICIENT_PRIVILEGE.code()) {
                return Err(e);
            }
            may_emit = false;
        }
        let given_up = || {
            let position = position.map_or("missing".to_owned(), |lsn| lsn.to_string());
            Diagnostic::new(format!("the worker of replication slot {slot} has not published all events committed before LSN {end}"))
                .with_detail(format!("its position is {position}"))
                .with_step(Step::run(Command::tailer("status")).followed_by(" to see why"))
                .with_steps((!may_emit).then(|| Step::new("grant this role EXECUTE on pg_logical_emit_message, with which it makes an idle worker advance")))
        };
        waiting.pause(Duration::from_millis(50), given_up).await?;
    }
}.await;
    let released = announce("pg_advisory_unlock_shared").await;
    waited.and(released)
}

/// Writes 64 KiB to the WAL, because an idle worker advances its position only after that much WAL
/// has been written.
pub(crate) async fn nudge(client: &Client) -> Result<()> {
    let sql = "SELECT pg_logical_emit_message(true, 'outbox-tailer', repeat(' ', 65536))";
    client
        .write("write a logical decoding message to the WAL", sql, &[])
        .await
}
