//! Checks whether a standby worker could take over from the worker that has the slot.
//!
//! It runs the read-only startup checks, so that a wrong password, a missing topic or a restored
//! database is reported before the active worker fails.

use std::time::{Duration, Instant};

use crate::config::Config;
use crate::error::{Error, ErrorKind, Result};
use crate::kafka::ClusterMetadata;
use crate::postgres::SqlSession;
use crate::postgres::catalog::columns::check_columns;
use crate::postgres::catalog::row_filters;
use crate::postgres::replication::ReplicationSession;
use crate::state::problem::StartProblem;
use crate::state::snapshot::StateSnapshot;

/// How long a successful check stays valid.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The time of the last successful takeover check.
#[derive(Debug, Default)]
pub(crate) struct StandbyCheck(Option<Instant>);

impl StandbyCheck {
    pub(crate) fn is_fresh(&self) -> bool {
        self.0.is_some_and(|at| at.elapsed() < CHECK_INTERVAL)
    }

    /// Returns `in_use` if this worker could take over, or else the error that would prevent it.
    /// `check` runs only if the last result has expired.
    pub(crate) async fn evaluate(
        &mut self,
        in_use: Error,
        check: impl Future<Output = Result<()>>,
    ) -> Error {
        if self.is_fresh() {
            return in_use;
        }
        self.0 = None;
        match check.await {
            Ok(()) => {
                self.0 = Some(Instant::now());
                in_use
            }
            // Only the active worker halts and waits for an operator. A standby worker keeps
            // retrying.
            Err(e) if matches!(e.kind, ErrorKind::Refusal(_)) => Error::transient(format!(
                "this standby worker would not be able to take over: {}",
                e.line()
            )),
            Err(e) => e,
        }
    }
}

/// Runs the read-only startup checks, and fails with the error that a real start would get.
pub(crate) async fn check(
    config: &Config,
    sql: &SqlSession,
    replication: &mut ReplicationSession,
    kafka: impl Future<Output = Result<ClusterMetadata>>,
) -> Result<()> {
    let client = &sql.client;
    check_columns(client, &config.tables).await?;
    row_filters::check_keys(client, config).await?;
    let kafka = kafka.await?;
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
