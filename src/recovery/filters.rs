//! Finds the rows that an UPDATE might have taken out of the publication's row filter during the gap.
//!
//! The stream would have published such a row when it was inserted. A recovery sees only its current
//! values, and PostgreSQL does not show which rows were updated.

use tokio::time::Instant;
use tokio_postgres::{Client, Transaction};

use super::rows::OutboxRows;
use crate::config::qualified;
use crate::core::{Diagnostic, plural::counted_as, quote};
use crate::error::Result;
use crate::outbox::reading::READ_TABLE;
use crate::postgres::Query;
use crate::postgres::catalog::event::output;
use crate::postgres::catalog::row_filters::{RowFilters, STATISTICS_DELAY, was_updated};

/// A finding names at most this many rows.
const IDS_SHOWN: usize = 5;

/// Describes, for each table whose rows get updated, the recent rows that do not match its filter.
pub(super) async fn updated_out_of_filter(
    rows: &OutboxRows<'_>,
    client: &Client,
    transaction: &Transaction<'_>,
) -> Result<Vec<Diagnostic>> {
    if !rows.config.postgres.row_filter {
        return Ok(Vec::new());
    }
    let counted_at = Instant::now() + STATISTICS_DELAY;
    let filters = RowFilters::of(transaction, rows.config).await?;
    let mut findings = Vec::new();
    for (table, settings) in rows.tables.iter().zip(&rows.config.tables) {
        if !filters
            .has_other_columns(transaction, settings, table.oid)
            .await?
        {
            continue;
        }
        let is_filtered_out = format!("NOT {}", filters.condition(table.oid));
        let sql = format!(
            "SELECT {}, count(*) OVER () FROM {} WHERE {} LIMIT {IDS_SHOWN}",
            output(&table.standings.event.id),
            table
                .members
                .relation(&qualified(settings), Some(&is_filtered_out)),
            rows.unproven(table)
        );
        let found: Vec<(String, i64)> = transaction.rows(READ_TABLE, &sql, &[]).await?;
        let Some((_, count)) = found.first() else {
            continue;
        };
        let mut may_be_updated = rows.was_promoted;
        if let Some(passed) = &rows.passed {
            let was_reset = format!("SELECT {}", passed.precedes_statistics());
            may_be_updated |= client
                .one::<bool>("read the server's statistics", &was_reset, &[])
                .await?;
        }
        if !may_be_updated && !was_updated(client, table.oid, counted_at).await? {
            continue;
        }
        let ids = Vec::from_iter(found.iter().map(|(id, _)| quote::value(id))).join(", ");
        let more = if *count > found.len() as i64 {
            ", ..."
        } else {
            ""
        };
        let finding = Diagnostic::new(format!(
            "{} the row filter of table {}, but might have matched it before an update ({ids}{more})",
            counted_as(
                *count,
                "recent row does not match",
                "recent rows do not match"
            ),
            table.name
        ));
        findings.push(finding.with_detail("recover does not publish such rows").with_hint(
            "if the application changes the filter's columns, check whether Kafka has these events, and insert the missing ones again unless a compacted topic has a later event of their key",
        ));
    }
    Ok(findings)
}
