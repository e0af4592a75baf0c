//! Slots that carry the outbox tables, each as its worker has left it.

use tokio_postgres::Client;

use crate::core::Lsn;
use crate::error::{Error, Refusal, Result};
use crate::state::position::{self, PositionRow};
use crate::state::problem::Problem;
use crate::state::snapshot::{Scope, Snapshot};

/// A slot that carries outbox tables, just as its worker has left it.
#[derive(Debug, Clone)]
pub(crate) struct Carrier {
    pub slot: String,
    pub row: PositionRow,
    /// What the slot was told, which is never more than what the row and the witness had.
    pub confirmed: Lsn,
}

impl Carrier {
    /// The configured slot, and every other one that carries one of its tables.
    ///
    /// # Errors
    /// A refusal when one of them is gone, lost, behind a gap or refused by its worker.
    pub(crate) async fn all(client: &Client, slot: &str) -> Result<Vec<Self>> {
        let own = Self::find(client, slot).await?;
        let mut all = vec![own];
        for name in position::others(client, slot).await? {
            let row = position::read(client, &name).await?;
            if row.is_some_and(|row| row.descriptor.shares_table(&all[0].row.descriptor)) {
                all.push(Self::find(client, &name).await?);
            }
        }
        Ok(all)
    }

    /// One slot.
    ///
    /// # Errors
    /// As [`Carrier::all`].
    pub(crate) async fn find(client: &Client, name: &str) -> Result<Self> {
        let snapshot = Snapshot::read(client, name, Scope::default()).await?;
        if let Some(problem) =
            snapshot.problems().into_iter().find(|problem| !matches!(problem, Problem::Recorded(_)))
        {
            return Err(problem.error());
        }
        let (Some(row), Some(confirmed)) = (snapshot.row, snapshot.slot.and_then(|slot| slot.confirmed))
        else {
            return Err(Error::bug("the start check passed although the replication slot or its position row is missing"));
        };
        if let Some(refusal) = standing_refusal(name, &row) {
            return Err(refusal);
        }
        Ok(Carrier { slot: name.to_owned(), row, confirmed })
    }
}

/// Why the worker publishes nothing, where that puts in doubt what it has published.
fn standing_refusal(slot: &str, row: &PositionRow) -> Option<Error> {
    let refusal = row.refusal.as_ref()?;
    let kind = refusal.kind()?;
    // These are about an event that comes after the position.
    if matches!(kind, Refusal::Poison | Refusal::Columns | Refusal::Fence) {
        return None;
    }
    Some(Error::refusal(kind, format!("the worker of replication slot {slot} has halted: {}", refusal.message())))
}
