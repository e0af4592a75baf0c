//! The records and rows that a comparison has read, and the worker's records for those rows.

use std::collections::BTreeMap;

use futures_util::FutureExt as _;

use crate::config::TableConfig;
use crate::core::convert::Column;
use crate::core::outbox::ColumnName;
use crate::core::pgoutput::{self, Relation};
use crate::core::row::EventOrigin;
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Outbox, event::Time, router::Record, topics::TopicPattern};
use crate::outbox::records::{RecordBuilder, RecordHeader, is_event_header, unlimited_topic};
use crate::state::rows::ownership::POLLERS_COLUMN;

/// An outbox table, and what is known about its earlier publisher.
#[derive(Clone)]
pub(crate) struct PublishedTable {
    pub config: TableConfig,
    /// The topics to which the predecessor publishes the rows.
    pub topic: TopicPattern,
    /// The SQL condition that it has published the row `r`, or NULL if that is unknown. It cannot
    /// use members.
    pub is_delivered: String,
    /// The columns whose stored values the WAL does not have at the INSERT. They are never suggested.
    pub late_columns: Vec<String>,
    pub(super) columns: Vec<Column>,
}

/// The text of each column of a stored row.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SampledRow {
    /// The index in [`Sample::tables`].
    pub table: usize,
    pub values: Vec<Option<Vec<u8>>>,
    pub is_delivered: Option<bool>,
}

/// A Kafka record as a consumer sees it.
#[derive(Clone, Default)]
pub(crate) struct ComparedRecord {
    pub topic: String,
    pub partition: i32,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    /// The result of [`event_headers`].
    pub headers: Vec<(String, Vec<u8>)>,
    pub timestamp_ms: Option<i64>,
}

/// The reason why the worker has no record for a row.
#[derive(Clone)]
pub(super) enum BuildError {
    /// [`Sample::schemas`] lacks this one.
    NeedsSchema(SchemaName),
    Unpublishable(String),
}

pub(super) type BuiltRecord = Result<ComparedRecord, BuildError>;

#[derive(Default)]
pub(super) struct Sample {
    /// The partition count of each topic that was read.
    pub partitions: BTreeMap<String, i32>,
    pub records: Vec<ComparedRecord>,
    pub tables: Vec<PublishedTable>,
    pub rows: Vec<SampledRow>,
    pub schemas: Vec<(SchemaName, Result<SchemaVersion, BuildError>)>,
    /// Describes each topic or table that was not read.
    pub omissions: Vec<String>,
}

impl PublishedTable {
    pub(crate) fn new(config: &TableConfig, is_delivered: &str) -> Self {
        PublishedTable {
            config: config.clone(),
            topic: config.topic.clone(),
            is_delivered: is_delivered.to_owned(),
            late_columns: vec![POLLERS_COLUMN.to_owned()],
            columns: Vec::new(),
        }
    }

    pub(super) fn position(&self, column: &ColumnName) -> Option<usize> {
        let position = |name: &String| self.columns.iter().position(|found| found.name == *name);
        column.0.iter().find_map(position)
    }

    /// Returns the text of a column, a member or the key.
    pub(super) fn value(&self, row: &SampledRow, column: &ColumnName) -> Option<Vec<u8>> {
        let position = |column: &ColumnName| self.position(column);
        (self.config).value_in(column, &position, &|at| row.values[at].as_deref())
    }

    pub(super) fn id(&self, row: &SampledRow) -> String {
        String::from_utf8_lossy(&self.value(row, &self.config.id).unwrap_or_default()).into()
    }

    /// Returns the predecessor's topic for a row, if the row names a valid one.
    pub(super) fn topic_of(&self, row: &SampledRow) -> Option<String> {
        let value = |name| self.value(row, &ColumnName::new(name));
        let values = Vec::from_iter(self.topic.columns().map(value));
        let topic = self.topic.topic(values.iter().map(Option::as_deref));
        topic.ok().map(String::from)
    }

    fn builder(&self, change: impl Fn(&mut Outbox)) -> Result<RecordBuilder, BuildError> {
        let mut outbox = self.config.outbox.clone();
        change(&mut outbox);
        let column = |column: &Column| pgoutput::Column {
            name: column.name.clone(),
            type_oid: column.type_oid,
        };
        let relation = Relation {
            oid: 1, // the builder knows only this table
            schema: outbox.schema.clone(),
            name: outbox.table.clone(),
            columns: self.columns.iter().map(column).collect(),
        };
        RecordBuilder::for_table(outbox, self.columns.clone(), relation)
            .map_err(|e| BuildError::Unpublishable(e.to_string()))
    }
}

impl ComparedRecord {
    /// Returns the values of a header, which can occur more than once.
    pub(super) fn header(&self, name: &str) -> Vec<&[u8]> {
        let named = self.headers.iter().filter(|header| header.0 == name);
        named.map(|(_, value)| &**value).collect()
    }

    pub(super) fn header_names(&self) -> impl Iterator<Item = &str> {
        self.headers.iter().map(|(name, _)| &**name)
    }
}

impl Sample {
    /// Returns the worker's record for each row.
    pub(super) fn build_all(&self) -> Vec<BuiltRecord> {
        self.rows.iter().map(self.builder(|_| {})).collect()
    }

    /// Returns a function that builds a row's record as the worker would after `change` to its settings.
    pub(super) fn builder(
        &self,
        change: impl Fn(&mut Outbox),
    ) -> impl FnMut(&SampledRow) -> BuiltRecord {
        let mut builders = BTreeMap::new();
        move |row| {
            let builder = builders
                .entry(row.table)
                .or_insert_with(|| self.tables[row.table].builder(&change));
            self.build(builder.as_mut().map_err(|e| e.clone())?, row)
        }
    }

    fn build(&self, builder: &mut RecordBuilder, row: &SampledRow) -> BuiltRecord {
        let topic = |name: String| {
            // No partition is compared in a topic that was not read.
            let partitions = *self.partitions.get(&name).unwrap_or(&i32::MAX);
            Ok(unlimited_topic(name, partitions))
        };
        let schema = async |name| match self.schemas.iter().find(|(known, _)| *known == name) {
            Some((_, fetched)) => fetched.clone(),
            None => Err(BuildError::NeedsSchema(name)),
        };
        let has_time = matches!(self.tables[row.table].config.timestamp, Time::Column(..));
        let copy = |record: Record<'_>| ComparedRecord {
            topic: record.topic.into(),
            partition: record.partition,
            key: record.has_key.then(|| record.key.to_vec()),
            value: record.value.map(Vec::from),
            headers: event_headers(record.headers.iter().copied()),
            timestamp_ms: record.timestamp_ms.filter(|_| has_time),
        };
        let values = Vec::from_iter(row.values.iter().map(Option::as_deref));
        builder
            .with_record(&values, EventOrigin::stored(1, 0), topic, schema, copy)
            .now_or_never()
            .expect("`schema` does not wait")?
            .map_err(|event| BuildError::Unpublishable(event.why.to_string()))
    }
}

/// Copies the headers that are compared.
pub(super) fn event_headers<'a>(
    headers: impl Iterator<Item = RecordHeader<'a>>,
) -> Vec<(String, Vec<u8>)> {
    headers
        .filter(is_event_header)
        .filter_map(|(name, value)| Some((name.into(), value?.into())))
        .collect()
}
