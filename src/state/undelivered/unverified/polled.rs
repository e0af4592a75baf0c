//! Clears the entries of rows that a poller had delivered before `cutover --after-id`.
//!
//! Earlier releases took those rows for the worker's, and listed them if their records had expired or
//! differed. No comparison would clear them, because their verdict no longer depends on a record.

use std::collections::HashMap;

use postgres_protocol::escape::escape_literal;
use tokio_postgres::Client;

use super::{ACCESS, IS_PROBLEM, hash, recount};
use crate::config::{Config, TableConfig, qualified};
use crate::core::{plural::counted, quote};
use crate::error::Result;
use crate::output::note;
use crate::postgres::page_ranges::{IN_PAGES, PageRanges, bounds};
use crate::postgres::repeated::RepeatedStatement;
use crate::postgres::{self, CouldNot, Query};
use crate::state::rows::pruning::add_without_record;
use crate::state::rows::standing::Standings;
use crate::state::undelivered::lost_topics::NoteAccess;

/// Deletes those entries of the configured tables from `list`, and reports and counts them.
pub(crate) async fn clear(config: &Config, list: &str) -> Result<()> {
    let mut session = postgres::connect(&config.postgres).await?;
    let (client, slot) = (&mut session.client, &config.postgres.slot);
    for table in &config.tables {
        let entries = find(client, slot, list, table).await?;
        if entries.is_empty() {
            continue;
        }
        let transaction = client.transaction().await.could_not(ACCESS)?;
        let sql = "DELETE FROM outbox_tailer.unverified WHERE id IN (SELECT unnest($1::bigint[]))";
        let cleared = transaction.run(ACCESS, sql, &[&entries]).await?;
        recount(&transaction, list).await?;
        if NoteAccess::of(&transaction).await? == NoteAccess::Write {
            add_without_record(&transaction, slot, cleared).await?;
        }
        transaction.commit().await.could_not(ACCESS)?;
        note(&format!(
            "cleared {} of {}: rows from before `cutover --after-id` count as the poller's, so prune may delete them",
            counted(cleared, "unverified event"),
            quote::text(&table.name())
        ));
    }
    Ok(())
}

/// Returns the `id` of each entry that names only such rows. An entry stands for all rows with its id
/// and key, and one without a row might be the worker's.
async fn find(
    client: &mut Client,
    slot: &str,
    list: &str,
    table: &TableConfig,
) -> Result<Vec<i64>> {
    let name = qualified(table);
    let entries = format!(
        "u.slot = {} AND u.table_oid = to_regclass({}) AND {IS_PROBLEM}",
        escape_literal(list),
        escape_literal(&name)
    );
    let sql =
        format!("SELECT u.table_oid::oid FROM outbox_tailer.unverified u WHERE {entries} LIMIT 1");
    let Some(oid) = client.optional(ACCESS, &sql, &[]).await? else {
        return Ok(Vec::new());
    };
    let mut standings = Standings::without_state(&*client, table, oid).await?;
    standings.read_state(&*client, &[slot], table).await?;
    let Some(is_polled) = standings.is_polled_up_to_last_id() else {
        return Ok(Vec::new());
    };
    let mut scan = RepeatedStatement::new(format!(
        "SELECT u.id, {is_polled} FROM outbox_tailer.unverified u, {name} r
         WHERE {entries} AND u.id_hash = {} AND u.key_hash = {} AND {IN_PAGES}",
        hash(&standings.event.id),
        hash(&standings.event.key)
    ));
    let mut are_all_polled = HashMap::new();
    let ranges = PageRanges::read(&*client, oid).await?;
    for pages in &ranges.pages {
        let [start, end] = bounds(pages.clone());
        let transaction = client.transaction().await.could_not(ACCESS)?;
        let rows = scan.query(&transaction, &[&start, &end]).await;
        for row in rows.could_not(ACCESS)? {
            let (entry, is_polled): (i64, bool) = (row.get(0), row.get(1));
            *are_all_polled.entry(entry).or_insert(true) &= is_polled;
        }
        transaction.commit().await.could_not(ACCESS)?;
    }
    ranges.check_not_rewritten(&*client).await?;
    are_all_polled.retain(|_, are_polled| *are_polled);
    Ok(are_all_polled.into_keys().collect())
}
