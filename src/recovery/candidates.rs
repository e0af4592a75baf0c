//! Reads the rows to which the records that were found might belong.

use std::collections::BTreeMap;
use std::pin::pin;

use tokio_postgres::Transaction;

use crate::error::Result;
use crate::outbox::digest::digest_of;
use crate::outbox::reading;
use crate::postgres::catalog::event::output;
use crate::recovery::Recovery;
use crate::recovery::missing::UnprovenRows;
use crate::recovery::sightings::Candidate;

/// Identifies the version of row `r` that a snapshot sees.
const PLACE: &str = "(r.tableoid::text || r.ctid::text)";

impl Recovery<'_> {
    /// Returns the unproven rows, and all other rows with the key and id of one. Of those whose
    /// values are compared, it returns only the ones that a record matches.
    pub(super) async fn candidates(
        &mut self,
        transaction: &Transaction<'_>,
        unproven: &UnprovenRows,
    ) -> Result<Vec<Candidate>> {
        let mut candidates = unproven.without_values.clone();
        let twins = self.find_twins(transaction, unproven).await?;
        for (at, search) in unproven.tables.iter().enumerate() {
            let (table, labels) = (&self.tables[at], &mut self.labels[at]);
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
            let mut rows = pin!(reading::rows(transaction, &sql).await?);
            while let Some(row) = reading::next(&mut rows).await? {
                if let Some(label) = labels.read(&row, first + 2)
                    && let Some(schemas) = unproven.sightings.schemas_of(label.digest)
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
        &self,
        transaction: &Transaction<'_>,
        unproven: &UnprovenRows,
    ) -> Result<BTreeMap<usize, String>> {
        let (mut searched, mut others) = (Vec::new(), Vec::new());
        for (at, (table, search)) in self.tables.iter().zip(&unproven.tables).enumerate() {
            let event = &table.standings.event;
            let mut sharing = self.tables.iter().filter(|other| other.oid != table.oid);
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
        let nested_loops = async |setting: &str| {
            let sql = format!("SET LOCAL enable_nestloop TO {setting}");
            (transaction.batch_execute(&sql).await).map_err(reading::unreadable)
        };
        // The planner cannot estimate these expressions.
        nested_loops("off").await?;
        let mut twins = BTreeMap::new();
        let mut rows = pin!(reading::rows(transaction, &sql).await?);
        while let Some(row) = reading::next(&mut rows).await? {
            twins.insert(row.get::<_, i32>(0) as usize, row.get(1));
        }
        nested_loops("DEFAULT").await?;
        Ok(twins)
    }
}
