//! Reads the rows from which the sampled records might have been built, and some from all parts of
//! the table, in bounded time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use postgres_protocol::escape::escape_literal;
use postgres_types::{Json, Type};
use tokio_postgres::{Client, Transaction};
use uuid::Uuid;

use super::sample::{Constraints, PublishedTable, SampledRow};
use crate::config::qualified;
use crate::core::convert::Column;
use crate::error::Result;
use crate::outbox::reading::{self, READ_TABLE, Scan};
use crate::postgres::catalog::{columns::read_columns, row_filters::RowFilters, table_sample};
use crate::postgres::xid::long_age;
use crate::postgres::{CouldNot, Query, apply, from_row, use_walsender_search_path};

/// The number of pages that one query reads, starting at the end of a table. Its partitions share them.
const PAGES: i64 = 1_000;
/// Until this many rows are found, earlier pages are read too, for up to [`SEARCH_TIME`].
const ROWS_MIN: usize = 1_000;
const SEARCH_TIME: Duration = Duration::from_secs(2);
/// The number of pages from all parts of a table that are read, and of their rows that are kept.
const SPREAD_PAGES: i64 = 500;
const SPREAD_ROWS: usize = 1_000;
/// The number of partitions that are read, starting with the one that was created last.
const PARTITIONS_MAX: i64 = 100;
/// The most rows that one query returns.
const ROWS_MAX: usize = 4_000;
const IDS_MAX: usize = 20_000;
const IDS_PER_QUERY: usize = 500;
/// The number of rows that are fetched before their size is checked.
const ROWS_PER_FETCH: i32 = 20;

/// The transaction is short, because a migration that waits for it would block the application.
const SETTINGS: &str = "SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY; SET LOCAL statement_timeout = '10s';
                        SET LOCAL enable_seqscan = off; SET LOCAL jit = off";

/// Selects the [`TableFacts`] of table `$1`. A unique index of a partitioned table must include the
/// partition key, so its time columns do not count.
const CATALOG: &str = "
SELECT t.oid, ARRAY(SELECT attname::text FROM pg_attribute WHERE attrelid = t.oid AND attgenerated <> '') AS generated,
       ARRAY(SELECT attname::text FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = indkey[0]
             WHERE indrelid = t.oid AND indisvalid AND indpred IS NULL AND indcollation[0] = attcollation
               AND pg_index_has_property(indexrelid, 'index_scan')) AS indexed,
       ARRAY(SELECT min(attname::text) FROM pg_index
             JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY ((indkey::int2[])[:indnkeyatts - 1])
             WHERE indrelid = t.oid AND indisunique AND indpred IS NULL AND indexprs IS NULL
               AND (t.relkind <> 'p' OR atttypid <> ALL ('{date,timestamp,timestamptz}'::regtype[]))
             GROUP BY indexrelid, indisprimary HAVING count(*) = 1 ORDER BY indisprimary DESC, indexrelid) AS unique_columns,
       ARRAY(SELECT attname::text FROM pg_attribute LEFT JOIN pg_attrdef ON adrelid = attrelid AND adnum = attnum
             WHERE attrelid = t.oid AND (attidentity <> '' OR pg_get_expr(adbin, adrelid) LIKE 'nextval(%') ORDER BY attnum) AS serial,
       (SELECT coalesce(jsonb_object_agg(attname, constants), '{}') FROM (
          SELECT attname, array_agg(DISTINCT found[1]) AS constants
          FROM pg_constraint JOIN pg_attribute ON attrelid = conrelid AND conkey = ARRAY[attnum],
               regexp_matches(pg_get_expr(conbin, conrelid), $$'([^']+)'::$$, 'g') found
          WHERE conrelid = t.oid AND contype = 'c' GROUP BY attname) c) AS checked
FROM pg_class t WHERE t.oid = $1::text::regclass";

#[apply(from_row)]
struct TableFacts {
    oid: u32,
    generated: Vec<String>,
    /// The columns with which an index begins.
    indexed: Vec<String>,
    unique_columns: Vec<String>,
    serial: Vec<String>,
    checked: Json<BTreeMap<String, Vec<String>>>,
}

/// Selects a FROM item and the number of pages for table `$1`, or for up to `$2` of its partitions. The
/// privilege on a table does not extend to a partition, which is then read through the table.
const SIZES: &str = "
SELECT CASE WHEN relid = $1 OR has_table_privilege(relid, 'SELECT') THEN 'ONLY ' || relid::regclass
            ELSE format('(SELECT xmin, ctid, * FROM %s WHERE tableoid = %s)', $1::oid::regclass, relid) END,
       pg_relation_size(relid) / current_setting('block_size')::bigint
FROM (SELECT $1::oid UNION SELECT relid::oid FROM pg_partition_tree($1::oid)) tree (relid)
WHERE pg_relation_size(relid) > 0 ORDER BY relid DESC LIMIT $2";

/// Which rows of a table to read, besides those in its last pages.
pub(crate) struct RowRequest<'a> {
    /// The value for [`SampledRow::table`].
    pub table: usize,
    /// The ids to look up, the most likely first.
    pub ids: Vec<&'a str>,
    pub filters: &'a RowFilters,
    pub bytes_max: usize,
    /// The result of [`is_new_sql`].
    pub is_new: &'a str,
}

/// Returns the SQL condition that the writer of row `r` has not ended by now.
pub(crate) async fn is_new_sql(client: &Client) -> Result<String> {
    // A snapshot omits subtransactions, so the status of the recent ids is tested too.
    let sql = "SELECT pg_snapshot_xmax(s)::xid::text,
                      ARRAY(SELECT pg_snapshot_xip(s)::xid
                            UNION ALL SELECT id::text::xid8::xid FROM generate_series(greatest(oldest, next - 100000), next - 1) id
                            WHERE pg_xact_status(id::text::xid8) = 'in progress')::text
               FROM pg_current_snapshot() s,
                    LATERAL (VALUES (pg_snapshot_xmin(s)::text::bigint, pg_snapshot_xmax(s)::text::bigint)) ids (oldest, next)";
    let (xmax, running): (String, String) =
        client.one("read the current snapshot", sql, &[]).await?;
    let [row_age, xmax_age] = ["r.xmin", &format!("'{xmax}'::xid")].map(long_age);
    Ok(format!(
        "{row_age} <= {xmax_age} OR r.xmin = ANY ('{running}'::xid[])"
    ))
}

/// Reads a table's columns into `table`, and returns its rows.
pub(crate) async fn read(
    client: &mut Client,
    table: &mut PublishedTable,
    request: RowRequest<'_>,
) -> Result<BTreeSet<SampledRow>> {
    let transaction = client.transaction().await.could_not(READ_TABLE)?;
    transaction.script(READ_TABLE, SETTINGS).await?;
    let name = qualified(&table.config);
    let facts: TableFacts = transaction.one(READ_TABLE, CATALOG, &[&name]).await?;
    let oid = facts.oid;
    table.constraints = Constraints {
        unique: facts.unique_columns,
        serial: facts.serial,
        checked: facts.checked.0,
    };
    table.columns = read_columns(&transaction, &table.config).await?;
    // pgoutput leaves generated columns out.
    table
        .columns
        .retain(|column| !facts.generated.contains(&column.name));
    let filter = request.filters.condition(oid);
    let mut reader = RowReader {
        transaction: &transaction,
        table,
        index: request.table,
        is_new: request.is_new,
        rows: BTreeSet::new(),
        bytes: 0,
    };
    let may_be_id = |(at, column): &(usize, &Column)| match table.is_configured() {
        true => table.position(&table.config.id) == Some(*at),
        false => table.constraints.unique.contains(&column.name),
    };
    let ids = table.columns.iter().enumerate().filter(may_be_id);
    for (_, id) in ids.filter(|(_, id)| facts.indexed.contains(&id.name)) {
        let literals = request
            .ids
            .iter()
            .filter_map(|text| literal(id.type_oid, text));
        for ids in Vec::from_iter(literals.take(IDS_MAX)).chunks(IDS_PER_QUERY) {
            let (id, ids) = (reading::column(&id.name), ids.join(", "));
            let rows = format!("SELECT r.xmin, * FROM {name} r WHERE {id} IN ({ids}) AND {filter}");
            reader.read(&rows, request.bytes_max / 2).await?;
        }
    }
    let sizes = transaction
        .rows(READ_TABLE, SIZES, &[&oid, &PARTITIONS_MAX])
        .await?;
    let last_bytes_max = request.bytes_max / 8 * 7;
    let has_all_rows = reader.read_last(&sizes, &filter, last_bytes_max).await?;
    if !has_all_rows {
        let pages = table_sample::clause(&transaction, &table.config, SPREAD_PAGES).await?;
        let spread = format!(
            "SELECT * FROM (SELECT r.xmin, * FROM {name} r {pages} WHERE {filter} ORDER BY hashtid(r.ctid) LIMIT {SPREAD_ROWS}) r"
        );
        reader.read(&spread, request.bytes_max).await?;
    }
    let rows = reader.rows;
    table.has_unread_rows = !has_all_rows;
    transaction.rollback().await.could_not(READ_TABLE)?;
    Ok(rows)
}

/// Returns `text` as an SQL constant that cannot fail in a comparison with a column of this type.
fn literal(type_oid: u32, text: &str) -> Option<String> {
    match Type::from_oid(type_oid)? {
        Type::UUID => Some(format!("'{}'::uuid", Uuid::try_parse(text).ok()?)),
        // Every server encoding has these characters.
        Type::TEXT | Type::VARCHAR | Type::BPCHAR => text
            .bytes()
            .all(|byte| matches!(byte, b' '..=b'~'))
            .then(|| escape_literal(text)),
        Type::INT2 | Type::INT4 | Type::INT8 | Type::NUMERIC => {
            Some(text.parse::<i64>().ok()?.to_string())
        }
        _ => None,
    }
}

/// Returns a query for the rows in some pages of these relations, the newest first. `from_end`
/// counts the pages backwards.
fn last_pages(
    table: &PublishedTable,
    sizes: &[(String, i64)],
    from_end: Range<i64>,
    filter: &str,
) -> String {
    // A partition can have its columns in another order.
    let columns = Vec::from_iter(
        table
            .columns
            .iter()
            .map(|column| reading::column(&column.name)),
    )
    .join(", ");
    let select = |(relation, pages): &(String, i64)| {
        let first = (pages - from_end.end).max(0);
        let end = match from_end.start {
            0 => u32::MAX.into(), // the table might have grown
            skipped => (pages - skipped).max(0),
        };
        format!(
            "SELECT r.xmin, r.ctid, {columns} FROM {relation} r WHERE r.ctid >= '({first},0)' AND r.ctid < '({end},0)' AND {filter}"
        )
    };
    let all = Vec::from_iter(sizes.iter().map(select)).join(" UNION ALL ");
    let age = long_age("r.xmin");
    format!("SELECT * FROM ({all}) r ORDER BY {age}, r.ctid DESC")
}

struct RowReader<'a> {
    transaction: &'a Transaction<'a>,
    table: &'a PublishedTable,
    index: usize,
    is_new: &'a str,
    rows: BTreeSet<SampledRow>,
    bytes: usize,
}

impl RowReader<'_> {
    /// Adds the rows of the last pages that have any. Until a vacuum, the very last ones can be dead.
    /// Returns whether the table has no other rows.
    async fn read_last(
        &mut self,
        sizes: &[(String, i64)],
        filter: &str,
        bytes_max: usize,
    ) -> Result<bool> {
        let longest = sizes.iter().map(|(_, pages)| *pages).max().unwrap_or(0);
        let (mut done, mut found, began) = (0, 0, Instant::now());
        while done < longest
            && found < ROWS_MIN
            && self.bytes < bytes_max
            && began.elapsed() < SEARCH_TIME
        {
            let pages = done..done + PAGES / sizes.len() as i64;
            done = pages.end;
            found += self
                .read(&last_pages(self.table, sizes, pages, filter), bytes_max)
                .await?;
        }
        let has_all_pages = done >= longest && (sizes.len() as i64) < PARTITIONS_MAX;
        Ok(has_all_pages && found < ROWS_MAX && self.bytes < bytes_max)
    }

    /// Adds the rows of a query until `bytes_max` have been read in all, and counts them.
    async fn read(&mut self, rows: &str, bytes_max: usize) -> Result<usize> {
        let PublishedTable {
            columns,
            is_delivered,
            ..
        } = self.table;
        let values = reading::select_list(columns.iter().map(|column| &*column.name));
        // With the subquery, only the fetched rows are converted to text.
        let sql = format!(
            "SELECT {values}, ({is_delivered})::boolean, {}, {} FROM ({rows} LIMIT {ROWS_MAX}) r",
            long_age("r.xmin"),
            self.is_new
        );
        let portal = self
            .transaction
            .bind(&*sql, &[])
            .await
            .could_not(READ_TABLE)?;
        use_walsender_search_path(self.transaction, true)
            .await
            .could_not(READ_TABLE)?;
        let (mut fetched, mut count) = (ROWS_PER_FETCH, 0);
        while fetched == ROWS_PER_FETCH && self.bytes < bytes_max {
            let mut scan = Scan::fetch(self.transaction, &portal, ROWS_PER_FETCH).await?;
            fetched = 0;
            while let Some(row) = scan.next().await? {
                fetched += 1;
                count += 1;
                self.bytes += row.raw_size_bytes();
                self.rows.insert(SampledRow {
                    table: self.index,
                    values: (0..columns.len()).map(|at| row.get(at)).collect(),
                    is_delivered: row.get(columns.len()),
                    age: row.get(columns.len() + 1),
                    is_new: row.get(columns.len() + 2),
                    is_deleted: false,
                });
            }
        }
        use_walsender_search_path(self.transaction, false)
            .await
            .could_not(READ_TABLE)?;
        Ok(count)
    }
}
