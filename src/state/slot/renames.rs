//! Lets a stream follow a table to its new name. The slot decodes by OID, so a rename alone hides no row.

use std::collections::BTreeSet;

use serde_json::Value;

use super::position::{self, destinations};
use crate::config::Config;
use crate::error::Result;
use crate::postgres::catalog::descriptor::{Descriptor, Rename};
use crate::postgres::{self, CouldNot, Query};
use crate::state::audit::{self, AuditDetail as _, RenameTableDetail};
use crate::state::undelivered::skips::is_table_removed;

const RECORD: &str = "record the new name of the outbox table";

/// Returns the renames that a worker or `init` accepts. Any other needs `recover`.
pub(crate) async fn find(
    client: &impl Query,
    config: &Config,
    accepted: &Descriptor,
    now: &Descriptor,
) -> Result<Vec<Rename>> {
    let mut renames = accepted.renames(now);
    let member = |of: &Descriptor, name: &str| of.table(name).map(|table| table.member.clone());
    let pattern = |name: &str| config.pattern_for(name).map(|it| it.mapping.name());
    // Another `[[outbox]]` entry has other settings, under which verification would not find the earlier events.
    let keeps_entry = |Rename { old, new }: &Rename| {
        let table = config.tables.iter().find(|table| table.name() == *new);
        table.is_some_and(|table| table.pattern == pattern(old))
    };
    renames.retain(|it| member(accepted, &it.old) == member(now, &it.new) && keeps_entry(it));
    if renames.is_empty() {
        return Ok(renames);
    }
    // The application might be writing to a table that has taken the old name. A view has no rows of its own.
    let sql =
        "SELECT nspname || '.' || relname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace
               WHERE nspname || '.' || relname = ANY ($1) AND relkind IN ('r', 'p', 'f')";
    let old_names = Vec::from_iter(renames.iter().map(|it| &it.old));
    let taken: Vec<String> = client
        .rows("read the system catalogs", sql, &[&old_names])
        .await?;
    renames.retain(|it| !taken.contains(&it.old));
    Ok(renames)
}

/// Moves everything that is stored under the old names of [`find`] to the new ones, and returns those renames.
pub(crate) async fn accept(config: &Config) -> Result<Vec<Rename>> {
    let slot = &config.postgres.slot;
    let mut sql = postgres::connect(&config.postgres).await?;
    let transaction = sql.client.transaction().await.could_not(RECORD)?;
    let mut recorded = position::lock_descriptor(&transaction, slot).await?;
    let now = position::describe(&transaction, config).await?;
    let renames = find(&transaction, config, &recorded, &now).await?;
    // A skip of a table that was removed from the stream has ended, and must not begin again.
    let move_rows = format!(
        "WITH skips AS (UPDATE outbox_tailer.skip s SET table_name = $3 WHERE slot = $1 AND table_name = $2 AND NOT {}),
              blocked AS (UPDATE outbox_tailer.blocked_event SET table_name = $3 WHERE slot = $1 AND table_name = $2)
         UPDATE outbox_tailer.mapping SET table_name = $3 WHERE slot = $1 AND table_name = $2",
        is_table_removed()
    );
    let forget_earlier = "DELETE FROM outbox_tailer.mapping WHERE slot = $1 AND table_name = $2";
    for rename @ Rename { old, new } in &renames {
        recorded.rename(rename);
        transaction
            .write(RECORD, forget_earlier, &[slot, new])
            .await?;
        transaction
            .write(RECORD, &move_rows, &[slot, old, new])
            .await?;
        destinations::rename_entry(&transaction, config, rename).await?;
        let detail = RenameTableDetail {
            oid: now.require_oid(new)?,
            old: old.clone(),
            new: new.clone(),
        };
        audit::record(&transaction, slot, &detail).await?;
    }
    if !renames.is_empty() {
        position::accept(&transaction, slot, &recorded).await?;
    }
    transaction.commit().await.could_not(RECORD)?;
    Ok(renames)
}

/// Returns the OID and the old name of each table whose rename was accepted.
pub(crate) async fn former_names(
    client: &impl Query,
    slot: &str,
) -> Result<BTreeSet<(u32, String)>> {
    let sql = "SELECT detail FROM outbox_tailer.audit WHERE slot = $1 AND action = $2";
    let action = RenameTableDetail::ACTION.name();
    let details: Vec<Value> = client.rows(audit::READ, sql, &[&slot, &action]).await?;
    let details = details.into_iter().map(RenameTableDetail::from_stored);
    Ok(details.map(|it| (it.oid, it.old)).collect())
}
