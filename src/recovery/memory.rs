//! Keeps an automatic recovery within the worker's memory limit.
//!
//! A recovery holds several hashes of each unproven row. A worker that is killed for that would meet
//! the same rows at each restart, so it counts them first.

use serde_json::json;
use tokio_postgres::Transaction;

use crate::config::memory_limit;
use crate::core::plural::counted;
use crate::error::{DECLINED, Error, Refusal, Result};
use crate::outbox::{reading, rows::StoredTable};
use crate::output::bytes;
use crate::postgres::Query;
use crate::recovery::rows::OutboxRows;

/// The name of the decline. It is not lasting, so a worker with a higher limit tries again.
const MEMORY: &str = "memory";

/// The memory for a row whose record is in the topic, when the hash tables have just doubled.
const ROW_BYTES: u64 = 380;
/// With an Avro key, the key's text and its encodings are held too.
const AVRO_KEY_ROW_BYTES: u64 = 1000;
/// The memory for the program, and for the Kafka clients when their buffers are full.
const RESERVED_BYTES: u64 = 72 << 20;

/// A worker's limits, in bytes.
#[derive(Clone, Copy)]
struct Limits {
    memory: Option<usize>,
    row: usize,
}

/// The unproven rows of one table.
struct UnprovenRows<'a> {
    table: &'a str,
    count: u64,
    largest_bytes: u64,
    has_avro_keys: bool,
}

impl UnprovenRows<'_> {
    fn memory(&self) -> u64 {
        match self.has_avro_keys {
            true => self.count * AVRO_KEY_ROW_BYTES,
            false => self.count * ROW_BYTES,
        }
    }
}

/// Returns a refusal if a worker is recovering, and the unproven rows are too many or too large for it.
pub(super) async fn shortage(
    rows: &OutboxRows<'_>,
    transaction: &Transaction<'_>,
) -> Result<Option<Error>> {
    // With a memory limit, `row_bytes_max` has a default.
    let (Some(row), Some(_)) = (rows.config.worker.row_bytes_max, rows.plan.automatic) else {
        return Ok(None);
    };
    let mut tables = Vec::new();
    for (table, settings) in rows.tables.iter().zip(&rows.config.tables) {
        let (count, largest_bytes) = measure(transaction, table, &rows.condition(table)).await?;
        tables.push(UnprovenRows {
            table: &table.name,
            count,
            largest_bytes,
            has_avro_keys: settings.key_schema.is_some(),
        });
    }
    let memory = memory_limit();
    Ok(Limits { memory, row }.exceeded_by(&tables))
}

/// Returns the number of rows that match `condition`, and the size of the largest as text.
async fn measure(
    transaction: &Transaction<'_>,
    table: &StoredTable,
    condition: &str,
) -> Result<(u64, u64)> {
    let sizes = table.columns.iter().map(|column| {
        let text = reading::text(&reading::column(&column.name));
        format!("coalesce(octet_length({text}), 0)::bigint")
    });
    let sql = format!(
        "SELECT count(*), coalesce(max({}), 0) FROM {} WHERE {condition}",
        Vec::from_iter(sizes).join(" + "),
        table.from
    );
    let (count, largest): (i64, i64) = transaction.one(reading::READ_TABLE, &sql, &[]).await?;
    Ok((count.unsigned_abs(), largest.unsigned_abs()))
}

impl Limits {
    fn exceeded_by(self, tables: &[UnprovenRows<'_>]) -> Option<Error> {
        self.too_many(tables).or_else(|| self.too_large(tables))
    }

    fn too_many(self, tables: &[UnprovenRows<'_>]) -> Option<Error> {
        let limit = self.memory? as u64;
        let for_rows: u64 = tables.iter().map(UnprovenRows::memory).sum();
        // Under a low limit, the whole reserve would rule out even the smallest gap.
        if for_rows + RESERVED_BYTES.min(limit / 2) <= limit {
            return None;
        }
        let count: u64 = tables.iter().map(|rows| rows.count).sum();
        let problem = format!(
            "the gap is too large for the memory limit of {}",
            bytes(limit)
        );
        let refusal = Error::refusal(Refusal::Gap, problem)
            .because(format!(
                "recover needs about {} for {}, and more as the application writes",
                bytes(for_rows + RESERVED_BYTES),
                counted(count, "unproven row")
            ))
            .with_hint("raise the limit and restart the worker, or take the next step where that much memory is available");
        Some(refusal.with_detail(json!({ DECLINED: MEMORY })))
    }

    fn too_large(self, tables: &[UnprovenRows<'_>]) -> Option<Error> {
        let limit = self.row as u64;
        let table = tables.iter().find(|rows| rows.largest_bytes > limit)?.table;
        let problem = format!(
            "a row of table {table} has more than {limit} bytes (worker.row_bytes_max), which only the command can read"
        );
        Some(Error::refusal(Refusal::Poison, problem))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::slot::refusal::refusal_record;

    fn rows(count: u64) -> UnprovenRows<'static> {
        UnprovenRows {
            table: "t",
            count,
            largest_bytes: 1000,
            has_avro_keys: false,
        }
    }

    fn refusal(mib: Option<usize>, tables: &[UnprovenRows<'_>]) -> Option<Error> {
        let memory = mib.map(|mib| mib << 20);
        Limits { memory, row: 1000 }.exceeded_by(tables)
    }

    #[test]
    fn the_shipped_limit_allows_half_a_million_rows_in_all_tables_together() {
        assert!(refusal(Some(256), &[rows(500_000)]).is_none());
        assert!(refusal(Some(256), &[rows(300_000), rows(300_000)]).is_some());
        let avro = UnprovenRows {
            has_avro_keys: true,
            ..rows(300_000)
        };
        assert!(refusal(Some(256), &[avro]).is_some());
    }

    #[test]
    fn the_decline_names_a_limit_that_is_enough_and_is_not_lasting() {
        let gap = [rows(1_000_000)];
        let error = refusal(Some(256), &gap).unwrap();
        assert!(error.line().contains("about 434.4 MiB"), "{error}");
        assert!(refusal(Some(435), &gap).is_none());
        let stored = refusal_record(Refusal::Gap, &error, None);
        assert!(stored.is_declined() && stored.decline().is_none() && !stored.is_persistent());
    }

    #[test]
    fn a_low_limit_allows_a_small_gap() {
        assert!(refusal(Some(64), &[rows(10_000)]).is_none());
        assert!(refusal(Some(64), &[rows(200_000)]).is_some());
    }

    #[test]
    fn without_a_memory_limit_only_the_size_of_a_row_counts() {
        assert!(refusal(None, &[rows(1_000_000_000)]).is_none());
        let large = UnprovenRows {
            largest_bytes: 1001,
            ..rows(1)
        };
        assert!(refusal(None, &[rows(1), large]).is_some());
    }
}
