//! Reads the position row together with the publication definition, and explains why a position
//! could not be moved.

use tokio_postgres::types::Json;

use super::connection::Connection;
use crate::config::Config;
use crate::core::Lsn;
use crate::error::{Error, Result};
use crate::postgres::catalog::descriptor::{Descriptor, descriptor_with_prefixes_sql};
use crate::postgres::catalog::synchronous_standby::NAMES_SQL;
use crate::postgres::{apply, from_row};
use crate::state::slot::diagnosis::StartProblem;
use crate::state::slot::position::{FROM_SQL, HAS_EPOCH_SQL};

const TAKEN_OVER: &str =
    "another worker or a command has taken over the position of replication slot";

/// The definitions are large if there are many tables, so they are left out if the position has moved.
#[apply(from_row)]
pub(super) struct ObservedRow {
    pub is_moved: bool,
    pub standby_names: String,
    pub wal_end: Lsn,
    definition: Option<Json<Descriptor>>,
    accepted: Option<Json<Descriptor>>,
    epoch: Option<i64>,
    confirmed_lsn: Option<Lsn>,
}

/// Returns a statement for an [`ObservedRow`]. `changes` has further `WITH` queries, which can read
/// the current definition from `now`.
pub(super) fn observe_sql(config: &Config, changes: &str, is_moved: &str) -> String {
    format!(
        "WITH now AS MATERIALIZED (SELECT {} AS descriptor){changes}
         SELECT {is_moved} AS is_moved, CASE WHEN NOT {is_moved} THEN now.descriptor END AS definition,
                CASE WHEN NOT {is_moved} THEN p.descriptor END AS accepted, p.epoch, p.confirmed_lsn,
                {NAMES_SQL} AS standby_names, pg_current_wal_flush_lsn() AS wal_end {FROM_SQL}",
        descriptor_with_prefixes_sql(config)
    )
}

impl ObservedRow {
    /// Fails unless the row has this worker's epoch and position. Returns the recorded and the
    /// current definition.
    pub(super) fn require_unchanged(
        self,
        slot: &str,
        our_epoch: i64,
        position: Lsn,
    ) -> Result<(Descriptor, Descriptor)> {
        let (Some(epoch), Some(confirmed), Some(Json(accepted)), Some(Json(now))) = (
            self.epoch,
            self.confirmed_lsn,
            self.accepted,
            self.definition,
        ) else {
            let what = format!("the position row of replication slot {slot} was deleted");
            return Err(StartProblem::Gap(what).error());
        };
        if epoch != our_epoch {
            return Err(Error::transient(format!(
                "{TAKEN_OVER} {slot} (its epoch is now {epoch}, this worker's is {our_epoch})"
            )));
        }
        if confirmed != position {
            let what = format!(
                "the position row of replication slot {slot} was modified externally, from {position} to {confirmed}"
            );
            return Err(StartProblem::ModifiedExternally(what).error());
        }
        Ok((accepted, now))
    }
}

/// Fails if another worker or a command has taken over the position row.
pub(super) async fn check_epoch(connection: &Connection, epoch: i64) -> Result<()> {
    let db = connection.to("read the position row");
    if db.one(HAS_EPOCH_SQL, &[&db.slot, &epoch]).await? {
        return Ok(());
    }
    Err(Error::transient(format!("{TAKEN_OVER} {}", db.slot)))
}
