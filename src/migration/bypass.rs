//! Names the keys in which a poller has published, or will publish, a row that bypassed the cutover
//! trigger. A poller does not wait for the key's earlier events, so no refusal could keep the order.

use crate::config::{Config, TableConfig};
use crate::core::{Diagnostic, quote};
use crate::error::Result;
use crate::outbox::{reading::READ_TABLE, rows::StoredTable};
use crate::output::note;
use crate::postgres::catalog::event::{EventSql, output};
use crate::postgres::{Query, xid::long_age};
use crate::state::rows::ownership::Ownership;
use crate::state::undelivered::not_streamed::Entries;

/// The number of each table's keys that are named.
const NAMED_KEYS: usize = 20;

/// Warns of each key whose newest row is the pollers', although an earlier one is not. A newer event
/// of the worker ends the warning. `includes_pending`: the pollers will publish the pending rows.
pub(crate) async fn warn_of_overtaken_keys(
    client: &impl Query,
    config: &Config,
    includes_pending: bool,
) {
    if let Err(e) = warn(client, config, includes_pending).await {
        note(&format!(
            "did not check whether a poller has overtaken the worker: {}",
            e.cause()
        ));
    }
}

async fn warn(client: &impl Query, config: &Config, includes_pending: bool) -> Result<()> {
    let Some(ownership) = Ownership::read(client, &config.postgres.slot).await? else {
        return Ok(());
    };
    for table in &config.tables {
        let Some(stored) = StoredTable::find(client, table).await? else {
            continue;
        };
        let Some(column) = ownership.columns.get(&stored.oid) else {
            continue;
        };
        let StoredTable { from, key, .. } = &stored;
        // Without an order column, a row is as new as its last change, which is a poller's mark.
        let newest_first = match stored.order.is_empty() {
            true => long_age("r.xmin"),
            false => format!("ROW({}) DESC", stored.order.join(", ")),
        };
        let (is_marked, is_pending) = (column.is_marked(), column.is_pending());
        let is_polled = format!("NOT {is_marked} AND ({includes_pending} OR NOT {is_pending})");
        let overtaken = |is_ours: &str| {
            format!(
                "SELECT key FROM (
                   SELECT {} AS key, {is_polled} AS is_polled, bool_or({is_ours}) OVER (PARTITION BY {key}) AS has_ours,
                          row_number() OVER (PARTITION BY {key} ORDER BY {newest_first}) AS place
                   FROM {from} WHERE {key} IN (SELECT {key} FROM {from} WHERE {is_polled}) AND NOT {}) rows
                 WHERE place = 1 AND is_polled AND has_ours ORDER BY key LIMIT {}",
                output(key),
                stored.is_delayed,
                NAMED_KEYS + 1
            )
        };
        let mut keys: Vec<String> = client.rows(READ_TABLE, &overtaken(&is_marked), &[]).await?;
        // A row of `--leave-unpublished` can have the worker's mark, but will not be published. The worker's role
        // might not be allowed to see which rows those are, and then gets the warning.
        if !keys.is_empty()
            && let Ok(Some(is_left)) = is_not_streamed(client, config, table, stored.oid).await
            && let sql = overtaken(&format!("{is_marked} AND NOT {is_left}"))
            && let Ok(fewer) = client.rows(READ_TABLE, &sql, &[]).await
        {
            keys = fewer;
        }
        let mut names = Vec::from_iter(keys.iter().map(|key| format!("key {}", quote::value(key))));
        if let Some(last) = names.get_mut(NAMED_KEYS) {
            *last = "...".to_owned();
        }
        if !names.is_empty() {
            let warning = Diagnostic::new(format!(
                "a row of table {} has bypassed the cutover trigger, so earlier events might arrive after it and roll its key back",
                stored.name
            ))
            .with_detail(names.join(", "))
            .with_hint("let the application write a new event for each such key, but only once the trigger is enabled again");
            note(&format!("warning: {warning}"));
        }
    }
    Ok(())
}

/// Returns the SQL condition that row `r` is recorded as not streamed, or `None` if no row is.
async fn is_not_streamed(
    client: &impl Query,
    config: &Config,
    table: &TableConfig,
    oid: u32,
) -> Result<Option<String>> {
    let event = EventSql::read(client, table, oid).await?;
    let entries = Entries::read(client, &[&config.postgres.slot], &event).await?;
    Ok(entries.map(|entries| format!("EXISTS (SELECT {})", entries.of_row)))
}
