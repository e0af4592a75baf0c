//! Scans the selected rows, and builds the record of each with the worker's own router.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::pin::pin;
use std::time::{Duration, Instant};

use bytemuck::{Pod, Zeroable};
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;
use tokio_postgres::{Client, Transaction};

use super::avro_keys::AvroKeyRows;
use super::fingerprint::{Fingerprint, RecordHasher};
use super::history::StreamHistory;
use super::names::{EventNames, NameRef};
use super::row_query::RowQuery;
use super::sorter::{Entry, Sorter};
use super::verdict::Verdict;
use crate::config::{Config, TableConfig, qualified};
use crate::core::event::Time;
use crate::core::router::{Partitioner, TopicMetadata};
use crate::core::row::EventOrigin;
use crate::core::schemas::{InputKind, SchemaName};
use crate::core::{Outbox, Source, Sources};
use crate::error::{Error, Result};
use crate::outbox::key_versions::{KeyVersions, is_gone};
use crate::outbox::reading::{self, unreadable};
use crate::outbox::records::{NoRecord, RecordBuilder, unlimited_topic};
use crate::outbox::rows::StoredTable;
use crate::outbox::schemas::{FetchError, SchemaFetcher};
use crate::outbox::selection::{SelectedValue, Selection, selection_error};
use crate::outbox::topic::TopicReader;
use crate::outbox::topics::check_topic_count;
use crate::output::ProgressMeter;
use crate::postgres::catalog::columns::read_columns;
use crate::postgres::catalog::event::has_updates;
use crate::postgres::catalog::row_filters::RowFilters;
use crate::postgres::encoding::Utf8Converter;

/// The number of rows between two checks of the clock.
const PROGRESS_EVERY: u64 = 256;

/// What the comparison needs to know about one row. Entries sort by their fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RowEntry {
    pub fingerprint: Fingerprint,
    /// The hash of the table, topic and key, within which events are ordered.
    pub key: u64,
    /// The event's rank among those of its key. It is zero if that is unknown.
    pub order: [u64; 2],
    pub name: NameRef,
    /// The earliest timestamp that the record can have, which decides whether it can have expired.
    pub earliest_ms: i64,
    /// The index of the topic in [`ScannedRows::topics`].
    pub topic: u32,
    pub partition: i32,
    /// The key's hash with each partitioner that can have placed it before keys moved, and zero for the others.
    pub earlier_hashes: [u32; Partitioner::ALL.len()],
    /// The [`Verdict`] if no record matches and the topic does not explain that.
    pub if_absent: u8,
    pub flags: u8,
    pub were_keys_moved: u8,
    pub _padding: u8,
}

impl Entry for RowEntry {
    fn first_field(&self) -> u64 {
        self.fingerprint.identity
    }
}

impl RowEntry {
    /// Returns the partitions that the key can have had before keys moved, in a topic that now has this many.
    pub(super) fn earlier_partitions(&self, partitions: usize) -> impl Iterator<Item = i32> {
        let hashes = (self.earlier_hashes.into_iter()).filter(|_| self.were_keys_moved != 0);
        hashes.flat_map(move |hash| (1..=partitions as u32).map(move |n| (hash % n) as i32))
    }

    pub(super) const HAS_KEY: u8 = 1;
    /// The row might have been updated after it was published.
    pub(super) const MAYBE_UPDATED: u8 = 2;
    /// The order column follows commit order even if writers of one key overlap.
    pub(super) const EXACT_ORDER: u8 = 4;
    pub(super) const SELECTED: u8 = 8;
    /// The value is encoded as Avro, and [`EventNames`] has the payload.
    pub(super) const AVRO_VALUE: u8 = 16;
    /// That payload is JSON.
    pub(super) const JSON_VALUE: u8 = 32;
    /// That payload comes from a `bytea`.
    pub(super) const BYTES_VALUE: u8 = 64;
    /// The key is encoded as Avro, and the record can have another version of its schema.
    pub(super) const SEVERAL_KEY_SCHEMAS: u8 = 128;

    pub(super) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }
}

pub(super) struct ScannedRows {
    pub rows: Sorter<RowEntry>,
    pub names: EventNames,
    pub topics: Vec<String>,
    pub avro_keys: AvroKeyRows,
    /// The name and the verdict of each event that has no record to search for.
    pub decided: Sorter<[u64; 2]>,
    /// The selected ids and keys that a row has.
    pub matched: HashSet<SelectedValue>,
    /// How long the queries for the rows took.
    pub scan_time: Duration,
}

pub(super) struct RowScan<'a> {
    config: &'a Config,
    history: &'a StreamHistory,
    hasher: &'a RecordHasher,
    /// Returns a further SQL condition for the selected rows of a table.
    condition: &'a (dyn Fn(&StoredTable) -> String + Sync),
    /// The current partition count of every topic in the cluster, unless the history has all that are needed.
    cluster_topics: BTreeMap<String, i32>,
    topic_indexes: HashMap<String, u32>,
    /// `None` if the database stores UTF-8.
    encoding: Option<Utf8Converter>,
    filters: RowFilters,
    schemas: SchemaFetcher,
    /// The subjects that are known not to exist.
    missing_subjects: HashSet<String>,
    tables_read: usize,
    /// Receives the topics that are known when the rows no longer fit in memory.
    on_spill: Option<oneshot::Sender<Vec<String>>>,
    scanned: ScannedRows,
}

impl<'a> RowScan<'a> {
    pub(super) async fn new(
        client: &Client,
        config: &'a Config,
        history: &'a StreamHistory,
        hasher: &'a RecordHasher,
        condition: &'a (dyn Fn(&StoredTable) -> String + Sync),
        on_spill: oneshot::Sender<Vec<String>>,
    ) -> Result<Self> {
        let kafka = config.kafka.clone();
        let is_known = |table: &TableConfig| {
            table
                .topic
                .fixed()
                .is_some_and(|topic| history.partition_counts.contains_key(topic))
        };
        let listed = if config.tables.iter().all(is_known) {
            Ok(Ok(BTreeMap::new()))
        } else {
            spawn_blocking(move || TopicReader::new(&kafka)?.topics()).await
        };
        Ok(RowScan {
            config,
            history,
            hasher,
            condition,
            cluster_topics: listed
                .map_err(|e| Error::bug("the task that lists topics failed").with_source(e))??,
            topic_indexes: HashMap::new(),
            encoding: Utf8Converter::of(&config.postgres).await?,
            filters: RowFilters::read(client, &[&config.postgres.publication]).await?,
            schemas: SchemaFetcher::new(config),
            missing_subjects: HashSet::new(),
            tables_read: 0,
            on_spill: Some(on_spill),
            scanned: ScannedRows {
                rows: Sorter::new(),
                names: EventNames::new(),
                topics: Vec::new(),
                avro_keys: AvroKeyRows::default(),
                decided: Sorter::small(),
                matched: HashSet::new(),
                scan_time: Duration::ZERO,
            },
        })
    }

    pub(super) fn finish(self) -> ScannedRows {
        self.scanned
    }

    /// Reads the selected rows of a table. Without a selection its rows get no verdict, and only keep
    /// their records from being taken for those of another table.
    pub(super) async fn read_table(
        &mut self,
        client: &Client,
        snapshot: &Transaction<'_>,
        table: &TableConfig,
        selection: Option<&Selection>,
    ) -> Result<()> {
        let table_index = self.tables_read;
        self.tables_read += 1;
        let storage = TableStorage::read(client, table).await?;
        let mut stored = self.describe(client, table, storage.oid).await?;
        let mut condition = selection
            .unwrap_or(&Selection::default())
            .condition(client, &stored)
            .await?;
        if selection.is_some() {
            condition = format!("{condition} AND {}", (self.condition)(&stored));
        }
        let probe = format!(
            "SELECT {} FROM {} WHERE {condition}",
            stored.order.join(", "),
            stored.from
        );
        let probe = client.prepare(&probe).await.map_err(selection_error)?;
        let order_types =
            Vec::from_iter(probe.columns().iter().map(|column| column.type_().clone()));

        if let Some(encoding) = &self.encoding {
            for event in stored
                .find_unconvertible(self.config, encoding, &condition)
                .await?
            {
                let verdict = (stored.standings)
                    .withheld(&event.id, None)
                    .map_or(Verdict::Unpublishable, Verdict::from);
                let name = self.scanned.names.add(
                    table_index,
                    event.id.as_bytes(),
                    Some(event.key.as_bytes()),
                )?;
                if selection.is_some() {
                    self.scanned.decided.push([name, verdict as u64])?;
                }
                stored.exclude(event);
            }
        }

        let columns = read_columns(client, table).await?;
        // An Avro value is encoded later, with the schema of the record that is found.
        let outbox = Outbox {
            payload_schema: None,
            ..table.outbox.clone()
        };
        let source = Source {
            columns,
            ..Source::new(outbox, stored.oid)
        };
        let sources = Sources::new(vec![source], Vec::new());
        let mut builder = RecordBuilder::new(sources, stored.relation()).map_err(|why| {
            Error::usage(format!(
                "rows of {} cannot be published: {why}",
                stored.name
            ))
        })?;
        let (key_kind, kind) = (builder.key_kind(), builder.value_kind());
        let mut keys = KeyVersions::default();

        let query = RowQuery::new(&stored, &order_types);
        let sql = query.sql(&stored, &stored.without_unconvertible(&condition));
        let mut buffers = vec![[0; _]; stored.columns.len()];
        let estimate = reading::estimate(snapshot, &sql).await?;
        let mut progress =
            ProgressMeter::estimated(format!("rows of {} read", stored.name), estimate);
        let began = Instant::now();
        let mut rows = pin!(reading::rows(snapshot, &sql).await?);
        let mut count = 0;
        let mut topic = 0;
        while let Some(row) = reading::next(&mut rows).await? {
            count += 1;
            if count % PROGRESS_EVERY == 0 {
                progress.update(count);
                let has_spilled = self.scanned.rows.in_memory().is_none();
                if let Some(on_spill) = self.on_spill.take_if(|_| has_spilled) {
                    let _ = on_spill.send(self.scanned.topics.clone());
                }
            }
            let values = query.values(&row, &mut buffers);
            let (id, stored_key) = (
                values[stored.id_at].unwrap_or_default(),
                values[stored.key_at],
            );
            let name = self.scanned.names.add(table_index, id, stored_key)?;
            let xid = self.history.widen(query.xmin(&row)?.into());
            let if_absent = match query.standing(&row).into() {
                _ if self.history.position.is_none() => Verdict::NotSetUp,
                Verdict::Missing | Verdict::Disputed if !self.history.is_confirmed(xid) => {
                    Verdict::Pending
                }
                verdict => verdict,
            };

            let origin = EventOrigin::stored(count, 0);
            let is_unexplained = matches!(if_absent, Verdict::Missing | Verdict::NotSetUp);
            keys.start_row(&mut builder);
            let record_name =
                (table.payload_record.as_ref()).and_then(|_| builder.record_name(&values));
            let record = loop {
                match builder.build(&values, origin) {
                    Ok(record) => break Some(record),
                    Err(NoRecord::Unpublishable(_)) => {
                        if !keys.try_earlier(&mut builder) {
                            break None;
                        }
                    }
                    Err(NoRecord::NeedsTopic(topic)) => builder.add_topic(self.add_topic(topic)?),
                    Err(NoRecord::NeedsSchema(name)) => {
                        if !self
                            .add_schema(&mut builder, &mut keys, name, is_unexplained)
                            .await?
                        {
                            break None;
                        }
                    }
                }
            };
            let Some(record) = record else {
                let verdict = if is_unexplained {
                    Verdict::Unpublishable
                } else {
                    if_absent
                };
                if selection.is_some() {
                    self.scanned.decided.push([name, verdict as u64])?;
                }
                continue;
            };

            // An UPDATE or a rewrite of the table replaces the id of the inserting transaction.
            let is_original = !storage.has_updates && xid > self.history.widen(storage.altered_by);
            let mut earliest_ms = self.history.earliest_commit_ms(is_original.then_some(xid));
            if let (Time::Column(..), Some(timestamp_ms)) = (&table.timestamp, record.timestamp_ms)
            {
                earliest_ms = earliest_ms.min(timestamp_ms);
            }
            if self
                .scanned
                .topics
                .get(topic as usize)
                .is_none_or(|last| last != record.topic)
            {
                topic = self.topic_indexes[record.topic];
            }
            let key = record.has_key.then_some(record.key);
            let headers = record.headers.iter().copied();
            let mut value = record.value;
            let is_avro = table.payload_schema.is_some() && value.is_some();
            let tagged;
            if let Some(payload) = value.filter(|_| is_avro) {
                self.scanned
                    .names
                    .add_payload(payload, record_name.as_deref())?;
                // The tag keeps the payload from matching a record that has it as text.
                tagged = self
                    .hasher
                    .hash(("avro", payload, &record_name))
                    .to_ne_bytes();
                value = Some(&tagged[..]);
            }
            let (fingerprint, _) = self.hasher.fingerprint(record.topic, key, value, headers);
            let has_avro_key = record.has_key && table.key_schema.is_some();
            if has_avro_key {
                let rows = &mut self.scanned.avro_keys;
                rows.add(self.hasher, &record, key_kind, fingerprint.identity, name)?;
            }
            let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
            self.scanned.rows.push(RowEntry {
                fingerprint,
                key: self.hasher.hash((table_index, topic, key)),
                order: query.rank(&row),
                name,
                earliest_ms,
                topic,
                partition: record.partition,
                earlier_hashes: Partitioner::ALL.map(|by| {
                    let was_used = self.history.earlier_partitioners.contains(&by);
                    if was_used { by.hash(record.key) } else { 0 }
                }),
                were_keys_moved: u8::from(!self.history.earlier_partitioners.is_empty()),
                if_absent: if_absent as u8,
                flags: flag(record.has_key, RowEntry::HAS_KEY)
                    | flag(selection.is_some(), RowEntry::SELECTED)
                    | flag(storage.has_updates, RowEntry::MAYBE_UPDATED)
                    | flag(
                        has_avro_key && keys.has_several(),
                        RowEntry::SEVERAL_KEY_SCHEMAS,
                    )
                    | flag(is_avro, RowEntry::AVRO_VALUE)
                    | flag(kind == InputKind::Json, RowEntry::JSON_VALUE)
                    | flag(kind == InputKind::Bytes, RowEntry::BYTES_VALUE)
                    | flag(query.is_order_exact, RowEntry::EXACT_ORDER),
                _padding: 0,
            })?;
        }
        self.scanned.scan_time += began.elapsed();
        if let Some(selection) = selection.filter(|_| count > 0 || !stored.unconvertible.is_empty())
        {
            let matched = selection.matched(snapshot, &stored, &condition).await?;
            self.scanned.matched.extend(matched);
        }
        Ok(())
    }

    /// Describes a table. Before `init`, no row is skipped or filtered out.
    async fn describe(
        &self,
        client: &Client,
        table: &TableConfig,
        oid: u32,
    ) -> Result<StoredTable> {
        let slot = &self.config.postgres.slot;
        if self.history.position.is_none() {
            return StoredTable::describe(client, table, oid).await;
        }
        let stored = StoredTable::read(client, slot, table, oid).await?;
        Ok(stored.with_row_filters(&self.filters))
    }

    fn add_topic(&mut self, name: String) -> Result<TopicMetadata> {
        if !self.topic_indexes.contains_key(&name) {
            let topics = &mut self.scanned.topics;
            self.topic_indexes.insert(name.clone(), topics.len() as u32);
            topics.push(name.clone());
            if topics.len() > self.config.kafka.topics_max {
                check_topic_count(self.config, &BTreeSet::from_iter(topics.iter().cloned()))?;
            }
        }
        let partitions = self
            .history
            .partition_counts
            .get(&name)
            .or(self.cluster_topics.get(&name));
        let partitions = partitions.copied().unwrap_or(1).max(1);
        let earlier = &self.history.earlier_partitioners;
        (self.scanned.avro_keys).add_topic(&name, partitions, self.config, earlier);
        Ok(unlimited_topic(name, partitions))
    }

    /// Adds a key schema to `builder`. Returns `false` if it does not exist, unless it `is_required`: an
    /// event that is pending or was skipped need not have one. Any other failure is an error.
    async fn add_schema(
        &mut self,
        builder: &mut RecordBuilder,
        keys: &mut KeyVersions,
        name: SchemaName,
        is_required: bool,
    ) -> Result<bool> {
        if !is_required && self.missing_subjects.contains(&name.subject) {
            return Ok(false);
        }
        let subject = name.subject.clone();
        match keys.supply(builder, name, &self.schemas).await {
            Err(e) if !is_required && is_gone(&e) => {
                self.missing_subjects.insert(subject);
                Ok(false)
            }
            supplied => supplied.map_err(FetchError::into_error),
        }
    }
}

/// What the catalogs and statistics reveal about changes to a table's rows.
struct TableStorage {
    oid: u32,
    has_updates: bool,
    /// The 32-bit id of the last transaction that altered the table, and so might have rewritten it.
    altered_by: i64,
}

impl TableStorage {
    async fn read(client: &Client, table: &TableConfig) -> Result<Self> {
        let sql = format!(
            "SELECT c.oid, c.xmin::text::bigint, {} FROM pg_class c WHERE c.oid = to_regclass($1)",
            has_updates("c.oid")
        );
        let row = client
            .query_opt(&sql, &[&qualified(table)])
            .await
            .map_err(unreadable)?;
        let row =
            row.ok_or_else(|| Error::usage(format!("table {} does not exist", table.name())))?;
        Ok(TableStorage {
            oid: row.get(0),
            altered_by: row.get(1),
            has_updates: row.get(2),
        })
    }
}
