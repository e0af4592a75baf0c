//! Builds the records of a table's newest rows, so that a migration can compare them with those of
//! the producer that it replaces.

use std::collections::HashMap;

use tokio::runtime::Handle;
use tokio_postgres::{Client, Row};

use super::reading::{self, Scan};
use super::records::{RecordBuilder, RecordHeader, is_event_header, unlimited_topic};
use super::schemas::SchemaFetcher;
use crate::config::{TableConfig, qualified};
use crate::core::convert::Column;
use crate::core::event::Time;
use crate::core::pgoutput::{self, Relation};
use crate::core::router::Record;
use crate::core::row::EventOrigin;
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Outbox, RelayError};
use crate::error::Result;
use crate::postgres::catalog::columns::read_columns;

/// The number of newest rows per table to compare.
const ROWS: i64 = 100;

/// A Kafka record as a consumer sees it.
#[derive(Clone)]
pub(crate) struct ComparedRecord {
    pub topic: String,
    pub partition: i32,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    pub timestamp_ms: Option<i64>,
}

/// Returns a table's columns, and the text of the rows that were written last among those that
/// match `condition`. That SQL refers to the table as `r`, and cannot use its members.
pub(crate) async fn newest_rows(
    client: &mut Client,
    table: &TableConfig,
    condition: &str,
) -> Result<(Vec<Column>, Vec<Row>)> {
    let columns = read_columns(client, table).await?;
    let transaction = reading::snapshot_of(client, std::slice::from_ref(table)).await?;
    let values = reading::select_list(columns.iter().map(|column| &*column.name));
    // With the subquery, only the selected rows are converted to text.
    let sql = format!(
        "SELECT {values} FROM (SELECT * FROM {} r WHERE {condition} ORDER BY age(r.xmin), r.ctid DESC LIMIT {ROWS}) r",
        qualified(table)
    );
    let mut scan = Scan::start(&transaction, &sql).await?;
    let mut rows = Vec::new();
    while let Some(row) = scan.next().await? {
        rows.push(row);
    }
    Ok((columns, rows))
}

/// Builds the records that the worker would write, and requests each topic and Avro schema once.
pub(crate) struct WorkerRecords<'a> {
    /// Returns the partition count of a topic that exists.
    count: &'a dyn Fn(&str) -> Option<i32>,
    fetcher: SchemaFetcher,
    /// The partition count of each topic, or 0 if it does not exist.
    partitions: HashMap<String, i32>,
    schemas: Vec<(SchemaName, Result<SchemaVersion, String>)>,
}

impl<'a> WorkerRecords<'a> {
    pub(crate) fn new(count: &'a dyn Fn(&str) -> Option<i32>, fetcher: SchemaFetcher) -> Self {
        WorkerRecords {
            count,
            fetcher,
            partitions: HashMap::new(),
            schemas: Vec::new(),
        }
    }

    /// Returns the record of a row, or the reason why the worker cannot write it. Blocks.
    pub(crate) fn build(
        &mut self,
        outbox: &Outbox,
        columns: &[Column],
        values: &[Option<&[u8]>],
    ) -> Result<ComparedRecord, String> {
        let column = |column: &Column| pgoutput::Column {
            name: column.name.clone(),
            type_oid: column.type_oid,
        };
        let relation = Relation {
            oid: 1, // the builder knows only this table
            schema: outbox.schema.clone(),
            name: outbox.table.clone(),
            columns: columns.iter().map(column).collect(),
        };
        let mut builder = RecordBuilder::for_table(outbox.clone(), columns.to_vec(), relation)
            .map_err(|e| e.to_string())?;
        let topic = |name: String| match *self
            .partitions
            .entry(name.clone())
            .or_insert_with(|| (self.count)(&name).unwrap_or(0))
        {
            0 => Err(format!("topic {name} does not exist")),
            partitions => Ok(unlimited_topic(name, partitions)),
        };
        let schema = async |name| {
            if let Some((_, known)) = self.schemas.iter().find(|(known, _)| *known == name) {
                return known.clone();
            }
            let fetched = self.fetcher.fetch(&name).await;
            let fetched = fetched.map_err(|e| {
                format!(
                    "outbox-tailer would wait for its schema: {}",
                    e.into_error().line()
                )
            });
            self.schemas.push((name, fetched.clone()));
            fetched
        };
        let copy = |record: Record<'_>| ComparedRecord {
            topic: record.topic.into(),
            partition: record.partition,
            key: record.has_key.then(|| record.key.to_vec()),
            value: record.value.map(Vec::from),
            headers: event_headers(record.headers.iter().copied()),
            timestamp_ms: record
                .timestamp_ms
                .filter(|_| matches!(outbox.timestamp, Time::Column(..))),
        };
        let record = builder.with_record(values, EventOrigin::stored(1, 0), topic, schema, copy);
        Handle::current()
            .block_on(record)?
            .map_err(|event| RelayError::Poison(event).to_string())
    }
}

/// Copies the headers that are compared.
pub(crate) fn event_headers<'a>(
    headers: impl Iterator<Item = RecordHeader<'a>>,
) -> Vec<(String, Option<Vec<u8>>)> {
    headers
        .filter(is_event_header)
        .map(|(name, value)| (name.into(), value.map(Vec::from)))
        .collect()
}
