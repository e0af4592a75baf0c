//! The records and rows that a comparison has read, and the worker's records for those rows.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::FutureExt as _;

use crate::config::TableConfig;
use crate::core::convert::Column;
use crate::core::outbox_event::ColumnName;
use crate::core::pgoutput::{self, Relation};
use crate::core::row::EventOrigin;
use crate::core::schemas::{SchemaName, SchemaVersion};
use crate::core::{Outbox, outbox_config::Time, record::Record, topics::TopicPattern};
use crate::error::Error;
use crate::outbox::records::{RecordBuilder, RecordHeader, is_event_header_name, unlimited_topic};
use crate::predecessor::pending::backlog::Backlog;
use crate::state::rows::ownership::POLLERS_COLUMN;

/// An outbox table, and what is known about its earlier publisher.
#[derive(Clone)]
pub(crate) struct PublishedTable {
    pub config: TableConfig,
    /// The topics to which the predecessor publishes the rows.
    pub topic: TopicPattern,
    /// The topics that the user has named, if no configuration describes the table. `topic` and the
    /// columns of `config` are then unknown.
    pub named_topics: Vec<String>,
    /// The SQL condition that it has published the row `r`, or NULL if that is unknown. It cannot
    /// use members.
    pub is_delivered: String,
    /// Whether `is_delivered` is only an assumption, because the user has not said how the poller
    /// marks its rows.
    pub has_unknown_marks: bool,
    /// Whether the predecessor reads a replication slot. It then publishes in commit order, so an older
    /// row can still be in the slot when a newer one has its record.
    pub has_slot: bool,
    /// Whether the table is read even if its topics have no records, to learn about its poller.
    pub(crate) is_surveyed: bool,
    /// The columns whose stored values the WAL does not have at the INSERT. They are never suggested.
    pub late_columns: Vec<String>,
    pub(crate) columns: Vec<Column>,
    pub(crate) constraints: Constraints,
    /// Whether the table might have rows that the sample lacks.
    pub(crate) has_unread_rows: bool,
    /// The undelivered rows, if they were read by themselves.
    pub backlog: Option<Backlog>,
}

/// What the catalog says about a table's columns, beyond their types and defaults.
#[derive(Clone, Default)]
pub(crate) struct Constraints {
    /// The columns that identify a row by themselves. The primary key comes first.
    pub unique: Vec<String>,
    /// The columns that a sequence fills.
    pub serial: Vec<String>,
    /// The string constants in the CHECK constraints of each column.
    pub checked: BTreeMap<String, Vec<String>>,
}

/// The text of each column of a stored row.
#[derive(Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SampledRow {
    /// The index in [`Sample::tables`].
    pub table: usize,
    pub values: Vec<Option<Vec<u8>>>,
    pub is_delivered: Option<bool>,
    /// The number of transactions since the one that last wrote the row.
    pub age: i64,
    /// Whether that transaction ended only after the reading of the records had begun.
    pub is_new: bool,
    /// Whether the row was deleted while the table was being watched.
    pub is_deleted: bool,
}

/// A Kafka record as a consumer sees it.
#[derive(Clone, Default)]
pub(crate) struct ComparedRecord {
    pub topic: String,
    pub partition: i32,
    pub key: Option<Vec<u8>>,
    pub value: Option<Vec<u8>>,
    /// The result of [`event_headers`].
    pub headers: Vec<(String, Option<Vec<u8>>)>,
    pub timestamp_ms: Option<i64>,
    /// Whether the broker has replaced the producer's timestamp.
    pub has_append_time: bool,
}

/// Which of the records that were ever written to a partition the sample has.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Extent {
    All,
    /// It has all from some offset on.
    Newest,
    /// Compaction might have removed some between the others.
    Sparse,
    /// An open transaction hides the newest, including those of other producers.
    Hidden,
}

/// The reason why the worker has no record for a row.
#[derive(Clone)]
pub(crate) enum BuildError {
    /// [`Sample::schemas`] lacks this one.
    NeedsSchema(SchemaName),
    Unpublishable(String),
}

/// A record of the predecessor, and the row from which it was built.
pub(crate) type Pair<'a> = (&'a ComparedRecord, &'a SampledRow);

pub(crate) type BuiltRecord = Result<ComparedRecord, BuildError>;

#[derive(Default)]
pub(crate) struct Sample {
    /// The partition count of each topic that was read.
    pub partitions: BTreeMap<String, i32>,
    /// The extent of each partition, for the topics that were read to their end.
    pub extents: BTreeMap<String, Vec<Extent>>,
    /// Those of one partition are in the order of their offsets.
    pub records: Vec<ComparedRecord>,
    pub tables: Vec<PublishedTable>,
    pub rows: Vec<SampledRow>,
    pub schemas: Vec<(SchemaName, Result<SchemaVersion, BuildError>)>,
    /// Describes each topic or table that was not read.
    pub omissions: Vec<String>,
    /// The error behind the first omission that has one.
    pub failure: Option<Error>,
}

impl PublishedTable {
    pub(crate) fn new(config: &TableConfig, is_delivered: &str) -> Self {
        PublishedTable {
            config: config.clone(),
            topic: config.topic.clone(),
            named_topics: Vec::new(),
            is_delivered: is_delivered.to_owned(),
            has_unknown_marks: false,
            has_slot: false,
            is_surveyed: false,
            late_columns: vec![POLLERS_COLUMN.to_owned()],
            columns: Vec::new(),
            constraints: Constraints::default(),
            has_unread_rows: false,
            backlog: None,
        }
    }

    /// Returns whether a configuration describes the table.
    pub(crate) fn is_configured(&self) -> bool {
        self.named_topics.is_empty()
    }

    /// Returns whether the predecessor might publish a row to this topic.
    pub(crate) fn may_route_to(&self, topic: &str) -> bool {
        !self.is_configured() || self.topic.may_route_to(topic)
    }

    /// Returns each column that is final at the INSERT, as far as is known, with its index.
    pub(crate) fn final_columns(&self) -> impl Iterator<Item = (usize, &Column)> {
        let columns = self.columns.iter().enumerate();
        columns.filter(|(_, column)| !self.late_columns.contains(&column.name))
    }

    pub(crate) fn position(&self, column: &ColumnName) -> Option<usize> {
        let position = |name: &String| self.columns.iter().position(|found| found.name == *name);
        column.0.iter().find_map(position)
    }

    /// Returns the text of a column, a member or the key.
    pub(crate) fn value(&self, row: &SampledRow, column: &ColumnName) -> Option<Vec<u8>> {
        let position = |column: &ColumnName| self.position(column);
        (self.config).value_in(column, &position, &|at| row.values[at].as_deref())
    }

    pub(crate) fn id(&self, row: &SampledRow) -> String {
        String::from_utf8_lossy(&self.value(row, &self.config.id).unwrap_or_default()).into()
    }

    /// Returns the predecessor's topic for a row, if the row names a valid one.
    pub(crate) fn topic_of(&self, row: &SampledRow) -> Option<String> {
        let value = |name| self.value(row, &ColumnName::new(name));
        let values = Vec::from_iter(self.topic.columns().map(value));
        let topic = self.topic.topic(values.iter().map(Option::as_deref));
        let known = topic.ok().filter(|_| self.is_configured());
        known.map(String::from)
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

impl SampledRow {
    /// Returns the value of the column with this index, unless it is NULL.
    pub(crate) fn text(&self, column: usize) -> Option<&str> {
        str::from_utf8(self.values[column].as_deref()?).ok()
    }
}

impl ComparedRecord {
    /// Returns the values of a header, which can occur more than once. Null ones are left out.
    pub(crate) fn header(&self, name: &str) -> Vec<&[u8]> {
        let named = self.headers.iter().filter(|header| header.0 == name);
        named.filter_map(|(_, value)| value.as_deref()).collect()
    }

    pub(crate) fn header_names(&self) -> impl Iterator<Item = &str> {
        self.headers.iter().map(|(name, _)| &**name)
    }
}

impl Sample {
    /// Notes that `what` has failed.
    pub(crate) fn omit(&mut self, what: &str, error: Error) {
        self.omissions.push(format!("{what}: {}", error.line()));
        self.failure.get_or_insert(error);
    }

    /// Returns whether an open Kafka transaction hides records.
    pub(crate) fn has_hidden_records(&self) -> bool {
        let mut extents = self.extents.values().flatten();
        extents.any(|extent| *extent == Extent::Hidden)
    }

    /// Forgets all topics but these.
    pub(crate) fn retain_topics(&mut self, topics: &BTreeSet<String>) {
        self.partitions.retain(|topic, _| topics.contains(topic));
        self.extents.retain(|topic, _| topics.contains(topic));
        self.records.retain(|record| topics.contains(&record.topic));
    }

    /// Returns the worker's record for each row.
    pub(crate) fn build_all(&self) -> Vec<BuiltRecord> {
        self.rows.iter().map(self.builder(|_| {})).collect()
    }

    /// Returns a function that builds a row's record as the worker would after `change` to its settings.
    pub(crate) fn builder(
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
            has_append_time: false,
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
pub(crate) fn event_headers<'a>(
    headers: impl Iterator<Item = RecordHeader<'a>>,
) -> Vec<(String, Option<Vec<u8>>)> {
    headers
        .filter(|(name, _)| is_event_header_name(name))
        .map(|(name, value)| (name.into(), value.map(Vec::from)))
        .collect()
}
