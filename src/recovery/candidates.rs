//! Reads the rows to which the records that were found might belong.

use std::collections::BTreeMap;

use tokio_postgres::Transaction;

use crate::error::Result;
use crate::outbox::reading::{READ_TABLE, Scan};
use crate::outbox::{digest::digest_of, fingerprints::Fingerprinter, rows::StoredTable};
use crate::postgres::{Query, catalog::event::output};
use crate::recovery::sightings::{Candidate, Sightings};

/// Identifies the version of row `r` that a snapshot sees.
const PLACE: &str = "(r.tableoid::text || r.ctid::text)";

pub(super) struct TableSearch {
    /// The SQL condition for the rows that are searched for.
    pub searched: String,
    /// The SQL condition that a row's value is not compared.
    pub any_value: String,
    /// Whether the value of some row is.
    pub has_values: bool,
}

/// Returns the unproven rows whose values are compared, and all other rows with the key and id of
/// an unproven one, if a record has their fingerprint.
pub(super) async fn candidates(
    transaction: &Transaction<'_>,
    tables: &[StoredTable],
    searches: &[TableSearch],
    labels: &mut [Fingerprinter],
    sightings: &Sightings,
) -> Result<Vec<Candidate>> {
    let mut candidates = Vec::new();
    let twins = find_twins(transaction, tables, searches).await?;
    for (at, search) in searches.iter().enumerate() {
        let (table, labels) = (&tables[at], &mut labels[at]);
        let (searched, any_value) = (&search.searched, &search.any_value);
        let is_twin = match twins.get(&at) {
            Some(places) => format!("{PLACE} = ANY ({places})"),
            None if search.has_values => "false".to_owned(),
            None => continue,
        };
        let condition = format!("CASE WHEN {searched} THEN NOT {any_value} ELSE {is_twin} END");
        let sql = format!(
            "SELECT {}, {any_value}, {}, {} FROM {} WHERE {}",
            table.select_list(),
            table.standings.event.digest(),
            labels.select_list(),
            table.from,
            table.without_unconvertible(&condition)
        );
        let first = table.columns.len();
        let mut rows = Scan::start(transaction, &sql).await?;
        while let Some(row) = rows.next().await? {
            if let Some(label) = labels.read(&row, first + 2)
                && let Some(schemas) = sightings.schemas_of(label.digest)
            {
                let is_compared = !row.get::<_, bool>(first);
                candidates.push(Candidate {
                    fingerprint: label.digest,
                    values: is_compared.then(|| labels.values(&table.values(&row), &schemas)),
                    event: digest_of(&row, first + 1),
                });
            }
        }
    }
    Ok(candidates)
}

/// Finds the rows that are not searched for, but have the key and id of one that is. One join
/// covers all tables. Returns an array literal of their [`PLACE`] for each table's index.
async fn find_twins(
    transaction: &Transaction<'_>,
    tables: &[StoredTable],
    searches: &[TableSearch],
) -> Result<BTreeMap<usize, String>> {
    let (mut searched, mut others) = (Vec::new(), Vec::new());
    for (at, (table, search)) in tables.iter().zip(searches).enumerate() {
        let event = &table.standings.event;
        let mut sharing = tables.iter().filter(|other| other.oid != table.oid);
        if event.is_id_unique && !sharing.any(|other| table.may_share_topic(other)) {
            continue;
        }
        let (key, id, from) = (output(&event.key), output(&event.id), &table.from);
        let select = format!("SELECT {at}, {PLACE}, {key}, {id} FROM {from} WHERE");
        searched.push(format!("{select} {}", search.searched));
        others.push(format!("{select} ({}) IS NOT TRUE", search.searched));
    }
    if searched.is_empty() {
        return Ok(BTreeMap::new());
    }
    let sql = format!(
        "SELECT n, quote_literal(array_agg(place)) FROM ({}) o (n, place, key, id)
             WHERE (key, id) IN (SELECT key, id FROM ({}) s (n, place, key, id)) GROUP BY n",
        others.join(" UNION ALL "),
        searched.join(" UNION ALL ")
    );
    // The planner cannot estimate these expressions.
    transaction
        .script(READ_TABLE, "SET LOCAL enable_nestloop TO off")
        .await?;
    let mut twins = BTreeMap::new();
    let mut rows = Scan::start(transaction, &sql).await?;
    while let Some(row) = rows.next().await? {
        twins.insert(row.get::<_, i32>(0) as usize, row.get(1));
    }
    transaction
        .script(READ_TABLE, "SET LOCAL enable_nestloop TO DEFAULT")
        .await?;
    Ok(twins)
}
