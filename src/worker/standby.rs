//! Whether a worker could take over that stands by while another one has the slot.
//!
//! It does all that a start does short of the slot, and only reads: whoever relies on it must hear of a wrong password, a
//! topic that is missing or a restored copy now, and not when the other worker is gone.

use std::time::{Duration, Instant};

use crate::catalog::columns::check_columns;
use crate::catalog::descriptor::Difference;
use crate::catalog::row_filters;
use crate::catalog::slot::read_slot;
use crate::config::Config;
use crate::core::Lsn;
use crate::core::start_check::{Held, Server, Slot, System};
use crate::error::{Error, Kind, Result};
use crate::kafka::{self, Preflight, witness};
use crate::postgres::Sql;
use crate::state::position;
use crate::state::refusal::publication_refusal;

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
                Error::wait(format!("this standby could not take over: {}", e.line()))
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
    server: &Server,
    kafka: impl Future<Output = Result<Preflight>>,
) -> Result<()> {
    let (client, slot_name) = (&sql.client, &config.postgres.slot);
    check_columns(client, &config.tables).await?;
    row_filters::check_keys(client, config).await?;
    let kafka = kafka.await?;
    // The worker at work moves the row, then the witness, then the slot: they are read the other way round.
    let slot = read_slot(client, slot_name).await?;
    let witness = witness::read(config, &server.system.identifier).await?;
    let held: Vec<Held> = witness.map(Held::from).into_iter().collect();
    let row = position::read(client, slot_name).await?;
    let idle = slot.map(|slot| Slot { active_pid: None, ..slot });
    // The log has grown since it was asked.
    let system = System { wal_end: Lsn::from(u64::MAX), ..server.system.clone() };
    let server = Server { system, ..server.clone() };
    let judged = server.judge(slot_name, idle.as_ref(), row.as_ref().map(position::Row::persisted), &held);
    judged.map_err(Error::no_start)?;
    let row = row.ok_or_else(|| Error::bug("the start check passed without a position row"))?;
    kafka::check_placement(row.kafka_cluster.as_deref(), &row.partitions, &kafka)?;
    let now = position::describe(client, config).await?;
    match row.descriptor.difference(&now, &config.postgres.publication) {
        Difference::Changed(what) => Err(publication_refusal(&what)),
        Difference::None | Difference::NewLeaves(_) => Ok(()),
    }
}
