//! Scans the selected rows, and builds the record of each with the worker's own router.

mod decisions;
mod query;

use std::collections::{BTreeMap, HashMap, HashSet};

use bytemuck::Zeroable as _;
use tokio::sync::{OnceCell, oneshot};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Transaction};

use super::avro_keys::{AvroKeyRows, KeyVersions};
use super::dead_letters::WantedLetter;
use super::detached::DetachedPartition;
use super::fingerprint::RecordHasher;
use super::history::StreamHistory;
use super::history::retyped::Alterations;
use super::identity_filter::IdentityFilter;
use super::names::{EventNames, ScannedTable};
use super::row_entry::{RowEntry, RowFlag};
use super::sorter::{SmallSorter, Sorter};
use crate::config::{Config, TableConfig, qualified};
use crate::core::fork::is_random_id;
use crate::core::outbox_config::{OnPoison, Time};
use crate::core::routing::RoutingDecision;
use crate::core::row::EventOrigin;
use crate::error::{Cause, Error, Result};
use crate::outbox::blanked::has_lasting_ids;
use crate::outbox::reading::{self, READ_TABLE, ScanInParts, ScanTimer, while_locked};
use crate::outbox::records::{RecordBuilder, unlimited_topic};
use crate::outbox::rows::StoredTable;
use crate::outbox::schemas::SchemaFetcher;
use crate::outbox::selection::{SelectedValue, Selection, probe};
use crate::outbox::topics::check_topic_count;
use crate::output::ProgressMeter;
use crate::postgres::Query;
use crate::postgres::catalog::columns::read_columns;
use crate::postgres::catalog::event::has_updates;
use crate::postgres::encoding::Utf8Converter;
use crate::postgres::page_ranges::PageRanges;
use crate::postgres::xid::Xid;
use crate::state::rows::standing::Standing;
use crate::state::undelivered::unverified::Recheck;
use decisions::TableChanges;
pub(super) use decisions::{OldRows, PassFacts};
use query::RowQuery;

/// Returns an SQL condition for the rows of a table.
pub(super) type RowCondition<'a> = &'a (dyn Fn(&StoredTable) -> String + Sync);

/// The number of rows between two checks of the clock.
const PROGRESS_EVERY: u64 = 256;

/// Returns whether the error is that the rows exceed [`RowScan::rows_max`].
pub(super) fn too_many(error: &Error) -> bool {
    error.typed_cause() == Some(&Cause::TooManyRows)
}

#[derive(Default)]
pub(super) struct ScannedRows {
    pub rows: Sorter<RowEntry>,
    pub identities: IdentityFilter,
    pub names: EventNames,
    pub topics: Vec<String>,
    topic_indexes: HashMap<String, u32>,
    pub avro_keys: AvroKeyRows,
    /// The selected rows from which no record can be built.
    pub unpublishable: SmallSorter<RowEntry>,
    pub letters: Vec<WantedLetter>,
    /// The record keys of the selected rows, if only rows with one of those are to be added.
    pub keys: Option<IdentityFilter>,
    /// The selected ids and keys that a row has.
    pub matched: HashSet<SelectedValue>,
    count: u64,
    /// The earliest timestamp that a record has if no row was updated or rewritten.
    pub likely_since_ms: Option<i64>,
}

impl ScannedRows {
    pub(super) fn with_memory(sort_bytes: usize) -> Self {
        ScannedRows {
            rows: Sorter::with_memory(sort_bytes),
            ..Self::default()
        }
    }

    fn add_unpublishable(&mut self, mut row: RowEntry) -> Result<()> {
        row.fingerprint.identity = row.name; // keeps the order of the scan
        self.unpublishable.push(row)
    }

    fn add_topic(&mut self, config: &Config, name: &str) -> Result<()> {
        if !self.topic_indexes.contains_key(name) {
            let index = self.topics.len() as u32;
            self.topic_indexes.insert(name.to_owned(), index);
            self.topics.push(name.to_owned());
        }
        if self.topics.len() > config.kafka.topics_max {
            check_topic_count(config, &self.topics.iter().cloned().collect())?;
        }
        Ok(())
    }
}

pub(super) struct RowScan<'a> {
    pub config: &'a Config,
    /// The configuration before the selection has restricted its tables.
    pub whole_config: &'a Config,
    /// What a pass knows about each table, by OID.
    pub facts: &'a BTreeMap<u32, PassFacts>,
    /// A partition to read instead of its table.
    pub detached: Option<&'a DetachedPartition>,
    pub client: &'a Client,
    pub snapshot: Transaction<'a>,
    pub history: &'a StreamHistory,
    pub hasher: &'a RecordHasher,
    /// `None` if the database stores UTF-8.
    pub encoding: Option<Utf8Converter>,
    /// Receives the topics that are known when the rows no longer fit in memory.
    pub on_spill: Option<oneshot::Sender<Vec<String>>>,
    /// The size at which values are cut off. The worker has not published a row with a larger one.
    pub value_bytes_max: Option<usize>,
    pub rows_max: Option<u64>,
    pub timer: Option<&'a ScanTimer>,
    pub scanned: ScannedRows,
}

impl RowScan<'_> {
    /// Reads the selected rows of a table. Without a selection its rows get no verdict, and only show whose
    /// their records are.
    ///
    /// The table is prepared in a second session, so the snapshot must hold no lock on it meanwhile.
    pub(super) async fn read_table(
        &mut self,
        table: &TableConfig,
        selection: Option<&Selection>,
        narrower: Option<RowCondition<'_>>,
    ) -> Result<()> {
        let RowScan {
            config,
            client,
            history,
            hasher,
            ..
        } = *self;
        let is_selected = selection.is_some();
        let (mut stored, changes) = self.describe(table).await?;
        let (mut source, mut source_oid) = (table, stored.oid);
        let partition = self.detached.map(|it| (it.as_table(table), it.oid));
        if let Some((partition, oid)) = &partition {
            (source, source_oid) = (partition, *oid);
            let filter = history.filters.condition(stored.oid);
            stored.from = stored.members.relation(&qualified(source), Some(&filter));
        }
        let mut condition = selection
            .unwrap_or(&Selection::default())
            .condition(client, &stored)
            .await?;
        let mut ranges = None;
        if let Some(narrower) = narrower {
            condition += &format!(" AND {}", narrower(&stored));
            ranges = Some(PageRanges::read(&self.snapshot, source_oid).await?);
        }
        let ranges = ranges.as_ref();
        let order_types = probe(client, &stored, &stored.order.join(", "), &condition).await?;
        let rank_columns = decisions::rank_columns(
            &stored.order_source,
            &stored.order,
            &order_types,
            narrower.is_none(),
        );
        let mut builder = self.add_table(table, &stored).await?;
        self.exclude_unconvertible(source, &mut stored, &condition, ranges, is_selected)
            .await?;

        let (snapshot, scanned) = (&self.snapshot, &mut self.scanned);
        let mut keys = KeyVersions::default();
        let fetcher = SchemaFetcher::new(config);
        let is_on_topic = |other: &&TableConfig| other.topic.may_overlap(&table.topic);
        let has_tombstones =
            (self.whole_config.outboxes().filter(is_on_topic)).any(|it| it.tombstones);
        let table_flags = RowFlag::Selected.when(is_selected)
            | RowFlag::NotSetUp.when(history.position.is_none())
            | RowFlag::ExactOrder.when(stored.order_source.is_revision())
            | RowFlag::Tombstones.when(has_tombstones);
        let was_missing = match &history.missing_list {
            Some(list) => list.rows(Recheck::Missing, &stored),
            None => "false".to_owned(),
        };
        let query = RowQuery::new(
            &stored,
            rank_columns,
            &condition,
            was_missing,
            self.value_bytes_max,
        );
        let mut buffers = vec![[0; _]; stored.columns.len()];
        let estimate = reading::estimate(snapshot, &query.sql);
        let estimate = while_locked(snapshot, source, estimate).await?;
        let mut progress =
            ProgressMeter::estimated(format!("rows of {} read", stored.name), estimate);
        let (placeholder, ids_last) = (placeholder(table, &stored), OnceCell::new());
        let mut rows = ScanInParts::new(snapshot, source, &query.sql, ranges, self.timer);
        let mut count = 0;
        let mut topic = 0;
        while let Some(row) = rows.next().await? {
            count += 1;
            scanned.count += 1;
            if self.rows_max.is_some_and(|limit| scanned.count > limit) {
                return Err(Error::transient("there are too many rows to compare")
                    .with_cause(Cause::TooManyRows));
            }
            if count % PROGRESS_EVERY == 0 {
                progress.update(count);
                if let Some(on_spill) = self
                    .on_spill
                    .take_if(|_| scanned.rows.in_memory().is_none())
                {
                    let _ = on_spill.send(scanned.topics.clone());
                }
            }
            let mut values = query.values(&row, &mut buffers);
            let xid = history.widen(query.xmin(&row)?);
            let mut entry = RowEntry {
                xmin: xid as u32,
                standing: query.standing(&row) as u32,
                flags: table_flags
                    | changes.pass_flags(xid)
                    | RowFlag::Pending.when(xid >= history.confirmed_before),
                ..RowEntry::zeroed()
            };
            // A blank payload can also be the event itself.
            if query.is_blank(&row) && !changes.is_untouched(xid) {
                if values[stored.id_at].is_some_and(is_random_id) {
                    entry.flags |= RowFlag::Blanked.when(true) | RowFlag::HasRandomId.when(true);
                } else if history.position.is_some() {
                    let read = || has_lasting_ids(client, self.whole_config, table);
                    entry.flags |= RowFlag::Blanked.when(*ids_last.get_or_try_init(read).await?);
                }
            }
            let needs_record = entry.facts(0).needs_record();
            keys.start_row(&mut builder);
            let record_name = table
                .payload_record
                .as_ref()
                .and_then(|_| builder.record_name(&values));
            let record = loop {
                let has_progressed = match builder.build(&values, EventOrigin::stored(count, 0)) {
                    RoutingDecision::Publish(routed) => break Some(routed.record),
                    // A blanked row needs only the key and the id of its record.
                    RoutingDecision::Unpublishable(_)
                        if entry.has(RowFlag::Blanked)
                            && !entry.has(RowFlag::HasPlaceholder)
                            && let Some((at, payload)) = placeholder =>
                    {
                        values[at] = Some(payload);
                        entry.flags |= RowFlag::HasPlaceholder.when(true);
                        true
                    }
                    RoutingDecision::Unpublishable(_) => keys.try_earlier(&mut builder),
                    RoutingDecision::NeedsSchema(request) => {
                        keys.supply(&mut builder, request.name, &fetcher, needs_record)
                            .await?
                    }
                    RoutingDecision::NeedsTopic(name) => {
                        scanned.add_topic(config, &name)?;
                        let partitions = history.partition_count(&name);
                        builder.add_topic(unlimited_topic(name, partitions));
                        true
                    }
                    _ => unreachable!("no event is skipped, quarantined or blocked"),
                };
                if !has_progressed {
                    break None;
                }
            };
            let key = (record.as_ref()).and_then(|record| record.has_key.then_some(record.key));
            entry.record_key =
                (record.as_ref()).map_or(0, |record| hasher.hash_key(record.topic, key));
            match &mut scanned.keys {
                Some(keys) if is_selected => keys.insert(entry.record_key),
                Some(keys) if !keys.might_contain(entry.record_key) => continue,
                _ => {}
            }
            let payload = record
                .as_ref()
                .and_then(|record| record.value)
                .filter(|_| table.payload_schema.is_some());
            entry.name = scanned.names.add(
                Xid(xid as u32),
                [
                    values[stored.id_at],
                    values[stored.key_at],
                    payload,
                    record_name.as_deref(),
                ],
            )?;
            let inserted_by = changes.inserted_by(xid);
            if is_selected
                && query.standing(&row) == Standing::DeadLetter
                && let OnPoison::DeadLetter(topic) = &table.on_poison
            {
                let moved_before = changes.mapping.dead_letter_topic.before_or_all();
                scanned.letters.push(WantedLetter {
                    name: entry.name,
                    topic: topic.clone(),
                    table: table.name(),
                    id: values[stored.id_at].unwrap_or_default().to_vec(),
                    key: values[stored.key_at].map(Vec::from),
                    earliest_publication_ms: history.earliest_publication_ms(inserted_by),
                    is_excused: moved_before.is_some_and(|before| inserted_by < Some(before.0))
                        || Some(xid) < history.excused_before(topic),
                });
            }
            let Some(record) = record else {
                if values[stored.id_at].is_none() {
                    entry.flags |= changes.flags(xid, None) & RowFlag::EarlierId.when(true);
                }
                if is_selected {
                    scanned.add_unpublishable(entry)?;
                }
                continue;
            };

            let column_ms = match (&table.timestamp, record.timestamp_ms) {
                (Time::Column(..), Some(timestamp_ms)) => timestamp_ms,
                _ => i64::MAX,
            };
            let earliest_ms = match table.timestamp {
                Time::Produce => history.earliest_publication_ms(inserted_by),
                _ => history.earliest_commit_ms(inserted_by).min(column_ms),
            };
            let likely_ms = history.earliest_commit_ms(Some(xid)).min(column_ms);
            let since_ms = scanned.likely_since_ms.get_or_insert(likely_ms);
            *since_ms = likely_ms.min(*since_ms);
            if scanned.topics[topic as usize] != record.topic {
                topic = scanned.topic_indexes[record.topic];
            }
            // The tag keeps the payload from matching a record that has it as text.
            let tagged =
                payload.map(|payload| hasher.hash(("avro", payload, &record_name)).to_ne_bytes());
            let value = tagged.as_ref().map(|tagged| &tagged[..]).or(record.value);
            let (fingerprint, _) =
                hasher.fingerprint(record.topic, key, value, record.headers.iter().copied());
            let has_avro_key = record.has_key && table.key_schema.is_some();
            if has_avro_key {
                scanned
                    .avro_keys
                    .add(hasher, &record, fingerprint.identity, entry.name)?;
            }
            scanned.identities.insert(fingerprint.identity);
            scanned.rows.push(RowEntry {
                fingerprint,
                key: hasher.hash((stored.oid, topic, key)),
                order: query.rank(&row),
                earliest_ms,
                topic,
                partition: record.partition,
                earlier_hashes: changes.earlier_hashes(record.key),
                flags: entry.flags
                    | changes.flags(xid, history.excused_before(record.topic))
                    | RowFlag::HasKey.when(record.has_key)
                    | RowFlag::IsTombstone.when(record.value.is_none())
                    | RowFlag::AvroValue.when(payload.is_some())
                    | RowFlag::SeveralKeySchemas.when(has_avro_key && keys.has_several)
                    | RowFlag::WasMissing.when(query.was_missing(&row)),
                ..entry
            })?;
        }
        if let Some(selection) = selection
            && (count > 0 || !stored.unconvertible.is_empty())
        {
            let matched = selection.matched(snapshot, &stored, &condition);
            let matched = while_locked(snapshot, source, matched).await?;
            scanned.matched.extend(matched);
        }
        Ok(())
    }

    /// Reads what the catalogs and the worker's tables say about a table.
    async fn describe(&self, table: &TableConfig) -> Result<(StoredTable, TableChanges)> {
        let (client, history) = (self.client, self.history);
        let sql = format!(
            "SELECT c.oid, {} FROM pg_class c WHERE c.oid = to_regclass($1)",
            has_updates("c.oid")
        );
        let found = client
            .optional(READ_TABLE, &sql, &[&qualified(table)])
            .await?;
        let (oid, has_updates) =
            found.ok_or_else(|| Error::usage(format!("table {} does not exist", table.name())))?;
        let changes = TableChanges {
            has_updates,
            ages: history.ages.clone(),
            alterations: Alterations::read(client, table, &history.chronology).await?,
            topic_before: history.earlier_destinations.topic_before(table),
            format_before: history.earlier_destinations.format_before(table),
            cluster_before: history.earlier_destinations.cluster_before,
            earlier_partitioners: history.earlier_partitioners.clone(),
            set_up_xid: history.set_up_xid,
            mapping: history.mappings.changes(table),
            pass: self.facts.get(&oid).copied().unwrap_or_default(),
        };
        // Before `init`, no row is skipped or filtered out.
        let stored = match history.position {
            None => StoredTable::describe(client, table, oid).await?,
            Some(_) => {
                let slot = &self.config.postgres.slot;
                let mut stored = StoredTable::read(client, slot, table, oid).await?;
                (stored.standings)
                    .read_never_streamed(&self.snapshot, &[slot])
                    .await?;
                stored.with_row_filters(&history.filters)
            }
        };
        Ok((stored, changes))
    }

    /// Starts the names of a table's events, and returns the builder for their records.
    async fn add_table(
        &mut self,
        table: &TableConfig,
        stored: &StoredTable,
    ) -> Result<RecordBuilder> {
        let name = table.name();
        // An Avro value is encoded later, with the schema of the record that is found.
        let mut outbox = table.outbox.clone();
        outbox.payload_schema = None;
        let columns = read_columns(self.client, table).await?;
        let builder = RecordBuilder::for_table(outbox, columns, stored.relation())
            .map_err(|why| Error::usage(format!("rows of {name} cannot be published: {why}")))?;
        let is_same = |it: &TableConfig| (&it.schema, &it.table) == (&table.schema, &table.table);
        self.scanned.names.tables.push(ScannedTable {
            // The rows of any other table get no verdict.
            index: self
                .config
                .tables
                .iter()
                .position(is_same)
                .unwrap_or(usize::MAX),
            name,
            key_kind: builder.key_kind(),
            value_kind: builder.value_kind(),
        });
        Ok(builder)
    }

    /// Excludes the rows that cannot be converted to UTF-8 from the scan, and gives the selected ones a verdict.
    async fn exclude_unconvertible(
        &mut self,
        table: &TableConfig,
        stored: &mut StoredTable,
        condition: &str,
        ranges: Option<&PageRanges>,
        is_selected: bool,
    ) -> Result<()> {
        let Some(encoding) = &self.encoding else {
            return Ok(());
        };
        let mut unconvertible = Vec::new();
        let whole = ["true".to_owned()];
        for part in ranges.map_or(&whole[..], |ranges| &ranges.conditions) {
            let condition = format!("{condition} AND {part}");
            let find = stored.find_unconvertible_in(&self.snapshot, encoding, &condition);
            unconvertible.extend(while_locked(&self.snapshot, table, find).await?);
        }
        for event in unconvertible {
            if is_selected {
                let withheld = stored.standings.withheld(&event.id, None);
                let standing = withheld.unwrap_or(Standing::Acknowledged);
                let (id, key) = (event.id.as_bytes(), event.key.as_bytes());
                // Such a row is always listed, so its age does not matter.
                let name = self
                    .scanned
                    .names
                    .add(Xid(0), [Some(id), Some(key), None, None])?;
                if let (Standing::DeadLetter, OnPoison::DeadLetter(topic)) =
                    (standing, &table.on_poison)
                {
                    self.scanned.letters.push(WantedLetter {
                        name,
                        topic: topic.clone(),
                        table: stored.name.clone(),
                        id: id.to_vec(),
                        key: None,
                        earliest_publication_ms: i64::MIN,
                        is_excused: true,
                    });
                }
                self.scanned.add_unpublishable(RowEntry {
                    name,
                    standing: standing as u32,
                    ..RowEntry::zeroed()
                })?;
            }
            stored.exclude(event);
        }
        Ok(())
    }
}

/// Returns the index of a table's payload among its columns, and a value that every format accepts there.
fn placeholder(table: &TableConfig, stored: &StoredTable) -> Option<(usize, &'static [u8])> {
    let position = |name: &String| stored.columns.iter().position(|it| it.name == *name);
    let at = table.payload.0.iter().find_map(position)?;
    match stored.columns[at].type_oid == Type::BYTEA.oid() {
        true => Some((at, br"\x7b7d")),
        false => Some((at, b"{}")),
    }
}
