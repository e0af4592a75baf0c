//! Adds prefixes of logical decoding messages to an existing setup.
//!
//! The position row records the prefixes with the publication definition, so a worker with other
//! prefixes cannot move the position past their messages.

use serde_json::json;

use crate::core::event::prefix_name;
use crate::error::Result;
use crate::output::outln;
use crate::postgres::sql_error;
use crate::setup::init::{Init, SetupOutcome};
use crate::setup::tables::store_descriptor;
use crate::state::audit::AuditAction;
use crate::state::position::{self, PositionRow};

impl Init<'_> {
    /// Records the configured prefixes that are new. Returns whether there were any.
    pub(super) async fn add_prefixes(
        &mut self,
        row: &PositionRow,
        outcome: &mut SetupOutcome,
    ) -> Result<bool> {
        let slot = &self.config.postgres.slot;
        let failed = |e| sql_error("could not record the prefixes in the position row", e);
        let mut added = self.config.prefix_ids();
        added.retain(|prefix, _| !row.descriptor.prefixes.contains_key(prefix));
        for (prefix, id) in &added {
            outcome.added.push(prefix_name(prefix));
            if self.args.dry_run {
                outln!("-- record prefix {prefix:?} in the position row");
                continue;
            }
            let transaction = self.sql.client.transaction().await.map_err(failed)?;
            let mut recorded = position::lock_descriptor(&transaction, slot).await?;
            let locked = position::read(&transaction, slot).await?;
            let from = locked.map_or(row.confirmed, |locked| locked.confirmed);
            recorded.prefixes.insert(prefix.clone(), *id);
            let detail = json!({ "prefix": prefix, "from": from.to_string() });
            store_descriptor(
                &transaction,
                slot,
                &recorded,
                AuditAction::AddPrefix,
                &detail,
            )
            .await?;
            transaction.commit().await.map_err(failed)?;
            outln!(
                "added prefix {prefix:?}: its messages that commit after position {from} will be published"
            );
        }
        Ok(!added.is_empty())
    }
}
