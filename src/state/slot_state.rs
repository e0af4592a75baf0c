//! Reads the replication slots that stream the outbox tables, and checks that their positions can
//! be trusted.

use tokio_postgres::Client;

use crate::core::Lsn;
use crate::error::{Error, Refusal, Result};
use crate::state::position::{self, PositionRow};
use crate::state::problem::StartProblem;
use crate::state::snapshot::{SnapshotScope, StateSnapshot};

/// A replication slot and its position row, which have passed the start check.
#[derive(Debug, Clone)]
pub(crate) struct SlotState {
    pub slot: String,
    pub row: PositionRow,
    /// The slot's `confirmed_flush_lsn`, which never exceeds the position or the witness record.
    pub confirmed: Lsn,
}

impl SlotState {
    /// Reads the configured slot and every other slot that streams one of its tables. Fails if
    /// [`Self::find`] fails for any.
    pub(crate) async fn all(client: &Client, slot: &str) -> Result<Vec<Self>> {
        let own = Self::find(client, slot).await?;
        let mut all = vec![own];
        for name in position::other_slots(client, slot).await? {
            let row = position::read(client, &name).await?;
            if row.is_some_and(|row| row.descriptor.shares_table(&all[0].row.descriptor)) {
                all.push(Self::find(client, &name).await?);
            }
        }
        Ok(all)
    }

    /// Reads one slot. Fails if it is missing, is invalidated, has a gap, or its worker has halted
    /// because of possible data loss.
    pub(crate) async fn find(client: &Client, name: &str) -> Result<Self> {
        let snapshot = StateSnapshot::read(client, name, SnapshotScope::default()).await?;
        if let Some(problem) = snapshot
            .problems()
            .into_iter()
            .find(|problem| !matches!(problem, StartProblem::Recorded(_)))
        {
            return Err(problem.error());
        }
        let (Some(row), Some(confirmed)) =
            (snapshot.row, snapshot.slot.and_then(|slot| slot.confirmed))
        else {
            return Err(Error::bug(
                "the start check passed although the replication slot or its position row is missing",
            ));
        };
        if let Some(refusal) = standing_refusal(name, &row) {
            return Err(refusal);
        }
        Ok(SlotState {
            slot: name.to_owned(),
            row,
            confirmed,
        })
    }
}

/// Returns the worker's recorded refusal, if that casts doubt on the events before the position.
fn standing_refusal(slot: &str, row: &PositionRow) -> Option<Error> {
    let refusal = row.refusal.as_ref()?;
    let kind = refusal.kind()?;
    // These refusals concern an event after the position.
    if matches!(kind, Refusal::Poison | Refusal::Columns | Refusal::Fence) {
        return None;
    }
    Some(Error::refusal(
        kind,
        format!(
            "the worker of replication slot {slot} has halted: {}",
            refusal.message()
        ),
    ))
}
