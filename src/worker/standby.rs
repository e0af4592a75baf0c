//! Whether a worker could take over that stands by while another one has the slot.
//!
//! It does all that a start does short of the slot, and only reads: whoever relies on it must hear of a wrong password, a
//! topic that is missing or a restored copy now, and not when the other worker is gone.

use std::time::{Duration, Instant};

use crate::catalog::columns::check_columns;
use crate::catalog::row_filters;
use crate::config::Config;
use crate::error::{Error, Kind, Result};
use crate::kafka::{self, Preflight};
use crate::postgres::Sql;
use crate::postgres::replication::Session;
use crate::state::problem::Problem;
use crate::state::snapshot::Snapshot;

/// How long a good answer holds.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// When everything was last found in order.
#[derive(Debug, Default)]
pub(crate) struct Standby(Option<Instant>);

impl Standby {
    pub(crate) fn is_sure(&self) -> bool {
        self.0.is_some_and(|at| at.elapsed() < LOOK_INTERVAL)
    }

    /// Gives why it stands by, or what would keep it from taking over.
    pub(crate) async fn judge(&mut self, in_use: Error, look: impl Future<Output = Result<()>>) -> Error {
        if self.is_sure() {
            return in_use;
        }
        self.0 = None;
        match look.await {
            Ok(()) => {
                self.0 = Some(Instant::now());
                in_use
            }
            // The worker at work tells a refusal, and an operator's decision is meant for that one. This one looks again.
            Err(e) if matches!(e.kind, Kind::Refusal(_)) => {
                Error::wait(format!("this standby worker would not be able to take over: {}", e.line()))
            }
            Err(e) => e,
        }
    }
}

/// # Errors
/// What a start would end with.
pub(crate) async fn look(
    config: &Config,
    sql: &Sql,
    replication: &mut Session,
    kafka: impl Future<Output = Result<Preflight>>,
) -> Result<()> {
    let client = &sql.client;
    check_columns(client, &config.tables).await?;
    row_filters::check_keys(client, config).await?;
    let kafka = kafka.await?;
    let snapshot = Snapshot::of(client, config, Some(replication)).await?.complete()?;
    let is_obstacle =
        |problem: &Problem| !matches!(problem, Problem::PublicationAltered(_) | Problem::Recorded(_));
    if let Some(problem) = snapshot.problems().into_iter().find(is_obstacle) {
        return Err(problem.error());
    }
    let row = snapshot.row.ok_or_else(|| Error::bug("the start check passed although the position row is missing"))?;
    kafka::check_placement(row.kafka_cluster.as_deref(), &row.partitions, &kafka).map(drop)
}
