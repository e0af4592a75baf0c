//! How far a takeover from a poller has come. `worker.wait_for_takeover` waits for its end.

use tokio_postgres::error::SqlState;

use super::audit;
use super::rows::ownership::{Ownership, OwnershipPhase};
use super::schema::{self, SETUP_KEY};
use super::slot::{position, recovery::holders_sql};
use crate::core::{Diagnostic, Step, quote::Command};
use crate::error::Result;
use crate::postgres::{Query, catalog::slot::read_slot};

/// The stage of a takeover after which no worker may stream yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unfinished {
    NotBegun,
    /// `cutover` is waiting for the pollers, was interrupted, or has refused to finish.
    Cutover,
    /// A command might still be creating the stream, or granting its privileges.
    Setup,
    /// The cutover moves keys, and no operator has confirmed that consumers have caught up.
    Consumers,
}

impl Unfinished {
    /// Returns `None` if the takeover is complete, or if the stream has a fault that a worker must report.
    pub(crate) async fn read(client: &impl Query, slot: &str) -> Result<Option<Self>> {
        let mut row = None;
        if schema::exists(client).await? {
            row = match position::read(client, slot).await {
                // The takeover grants the privilege.
                Err(e) if e.sqlstate() == Some(SqlState::INSUFFICIENT_PRIVILEGE.code()) => None,
                found => found?,
            };
        }
        match row {
            Some(row) if row.instance.is_some() => return Ok(None),
            Some(_) => {
                if let Some(ownership) = Ownership::read(client, slot).await? {
                    return Self::of_cutover(client, &ownership).await;
                }
            }
            None if read_slot(client, slot).await?.is_none() => return Ok(Some(Self::NotBegun)),
            None => {}
        }
        let sql = format!("SELECT EXISTS (SELECT {})", holders_sql(SETUP_KEY));
        let is_locked: bool = client.one("read pg_locks", &sql, &[]).await?;
        Ok(is_locked.then_some(Self::Setup))
    }

    async fn of_cutover(client: &impl Query, ownership: &Ownership) -> Result<Option<Self>> {
        Ok(match ownership.phase {
            OwnershipPhase::Draining => Some(Self::Cutover),
            OwnershipPhase::Streaming => {
                let cutover = audit::last_cutover(client, &ownership.slot).await?;
                (cutover.keys_move && !ownership.consumers_caught_up).then_some(Self::Consumers)
            }
            OwnershipPhase::Returning | OwnershipPhase::Returned => None,
        })
    }

    pub(crate) fn describe(self) -> Diagnostic {
        match self {
            Self::NotBegun => {
                Diagnostic::new("no takeover has begun, and worker.wait_for_takeover is set")
                    .with_step(Step::with(
                        "for the steps of the takeover, run",
                        Command::tailer("compare"),
                    ))
                    .with_hint("if no poller delivers this outbox, remove the setting")
            }
            Self::Cutover => Diagnostic::new("the cutover is not complete").with_hint(
                "if that command has ended, follow its output or run it again, because new events wait meanwhile",
            ),
            Self::Setup => Diagnostic::new("a command is setting up a stream in this database"),
            Self::Consumers => Diagnostic::new(
                "new events wait, because the cutover moves keys to other partitions",
            )
            .with_step(go_ahead_step(Command::tailer("cutover"))),
        }
    }
}

/// Returns the step that ends [`Unfinished::Consumers`]. `cutover` is that command with its global options.
pub(crate) fn go_ahead_step(cutover: Command) -> Step {
    Step::with(
        "once consumers have read all of the poller's records, run",
        cutover.flag("--consumers-caught-up"),
    )
}
