//! Checks whether a standby worker could take over from the worker that has the slot.
//!
//! It runs the read-only startup checks, so that a wrong password, a missing topic or a restored
//! database is reported before the active worker fails.

use std::time::{Duration, Instant};

use tokio_postgres::Client;

use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::row_filters;
use crate::postgres::replication::ReplicationSession;
use crate::state::problem::StartProblem;
use crate::state::snapshot::StateSnapshot;
use crate::worker::destination::{PendingProducer, connect};

/// How long a successful check stays valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The time of the last successful takeover check.
#[derive(Default)]
pub(crate) struct StandbyCheck(Option<Instant>);

impl StandbyCheck {
    pub(crate) fn is_fresh(&self) -> bool {
        self.0.is_some_and(|at| at.elapsed() < CHECK_INTERVAL)
    }

    /// Fails with the error that would prevent a takeover. `check` runs only if the last result has
    /// expired.
    pub(crate) async fn evaluate(&mut self, check: impl Future<Output = Result<()>>) -> Result<()> {
        if !self.is_fresh() {
            check.await.map_err(|e| match e.kind {
                // Only the active worker halts and waits for an operator. A standby worker keeps
                // retrying.
                ErrorKind::Refusal(_) => Error::transient(format!(
                    "this standby worker would not be able to take over: {}",
                    e.line()
                )),
                _ => e,
            })?;
            self.0 = Some(Instant::now());
        }
        Ok(())
    }
}

/// Runs the read-only startup checks, and fails with the error that a real start would get.
pub(crate) async fn check(
    config: &Config,
    client: &Client,
    replication: &mut ReplicationSession,
    connecting: Option<PendingProducer>,
) -> Result<()> {
    check_columns(client, &config.tables).await?;
    row_filters::check_keys(client, config).await?;
    let kafka = connecting
        .unwrap_or_else(|| connect(config, None))
        .join()
        .await?
        .1;
    let snapshot = StateSnapshot::of(client, config, Some(replication))
        .await?
        .require_witness()?;
    let is_obstacle = |problem: &StartProblem| {
        !matches!(
            problem,
            StartProblem::PublicationAltered(_) | StartProblem::Recorded(_)
        )
    };
    if let Some(problem) = snapshot.problems().into_iter().find(is_obstacle) {
        return Err(problem.error());
    }
    let row = snapshot
        .row
        .ok_or_else(|| Error::bug("the start check passed although the position row is missing"))?;
    row.placement(config, &kafka).map(drop)
}
