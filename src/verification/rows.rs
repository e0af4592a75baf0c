//! Scans the selected rows, and builds the record of each with the worker's own router.
//!
//! The server's time goes mostly into formatting values, so each is selected once, and common types
//! are converted to text here.

mod decisions;

use std::collections::{HashMap, HashSet};

use bytemuck::{Pod, Zeroable};
use tokio::sync::oneshot;
use tokio_postgres::types::Type;
use tokio_postgres::{Client, Row, Transaction};
use uuid::Uuid;

use super::avro_keys::{AvroKeyRows, KeyVersions};
use super::fingerprint::{Fingerprint, RecordHasher};
use super::history::StreamHistory;
use super::history::retyped::Alterations;
use super::names::{EventNames, NameRef, ScannedTable};
use super::sorter::{SmallSorter, Sorter};
use super::verdict::Verdict;
use crate::config::{Config, TableConfig, qualified};
use crate::core::event::Time;
use crate::core::router::Partitioner;
use crate::core::routing::RoutingDecision;
use crate::core::row::EventOrigin;
use crate::error::{Cause, Error, Result};
use crate::outbox::reading::{self, READ_TABLE, ScanInParts, ScanTimer, is_integer, while_locked};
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
use crate::state::standing::Standing;
use crate::state::unverified::Recheck;
use decisions::RowAge;

/// Returns an SQL condition for the rows of a table.
pub(super) type RowCondition<'a> = &'a (dyn Fn(&StoredTable) -> String + Sync);

/// The number of rows between two checks of the clock.
const PROGRESS_EVERY: u64 = 256;

/// Returns the number of rows so far, if the error is that they exceed [`RowScan::rows_max`].
pub(super) fn too_many(error: &Error) -> Option<u64> {
    match error.typed_cause()? {
        Cause::TooManyRows(count) => Some(*count),
        _ => None,
    }
}

/// What the comparison needs to know about one row. Entries sort by their fingerprint.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Pod, Zeroable)]
#[repr(C)]
pub(super) struct RowEntry {
    pub fingerprint: Fingerprint,
    /// The hash of the table, topic and key, within which events are ordered.
    pub key: u64,
    /// The [`RecordHasher::hash_key`] of the event's record.
    pub record_key: u64,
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
    /// A set of [`RowFlag`].
    pub flags: u16,
    /// The [`Verdict`] if no record matches and the topic does not explain that.
    pub if_absent: u8,
    _padding: [u8; 1],
}

pub(super) enum RowFlag {
    HasKey,
    /// The row might have been updated after it was published.
    MaybeUpdated,
    /// The order column follows commit order even if writers of one key overlap.
    ExactOrder,
    Selected,
    /// The value is encoded as Avro, and [`EventNames`] has the payload.
    AvroValue,
    /// The key is encoded as Avro, and the record can have another version of its schema.
    SeveralKeySchemas,
    KeysMoved,
    /// An earlier comparison has found the event missing, before retention or a change could explain that.
    WasMissing,
    /// The event can have been published before an accepted change or loss of its topic, or by a poller.
    EarlierTopic,
    /// The event can have been published before an accepted change of cluster.
    EarlierCluster,
    /// The event can have been published before an accepted change of its key or of its id header.
    EarlierFormat,
    /// A column of the value can have had another type when the event was published.
    ValueRetyped,
    /// The key, the id or a header can have had another type when the event was published.
    HeadersRetyped,
    /// The table publishes tombstones, after which compaction leaves no record of a key.
    Tombstones,
}

impl RowFlag {
    fn when(self, is_set: bool) -> u16 {
        u16::from(is_set) << self as u8
    }
}

impl RowEntry {
    pub(super) fn has(&self, flag: RowFlag) -> bool {
        self.flags & flag.when(true) != 0
    }

    /// Returns the partitions that the key can have had before keys moved, in a topic that now has this many.
    pub(super) fn earlier_partitions(&self, partitions: usize) -> impl Iterator<Item = i32> {
        let hashes = self
            .earlier_hashes
            .iter()
            .filter(|_| self.has(RowFlag::KeysMoved));
        hashes.flat_map(move |hash| (1..=partitions as u32).map(move |n| (hash % n) as i32))
    }
}

#[derive(Default)]
pub(super) struct ScannedRows {
    pub rows: Sorter<RowEntry>,
    pub names: EventNames,
    pub topics: Vec<String>,
    topic_indexes: HashMap<String, u32>,
    pub avro_keys: AvroKeyRows,
    /// The name and the verdict of each event that has no record to search for.
    pub decided: SmallSorter<[u64; 2]>,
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
}

pub(super) struct RowScan<'a> {
    pub config: &'a Config,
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
    /// Reads the selected rows of a table. Without a selection its rows get no verdict, and only keep
    /// their records from being taken for those of another table.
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
            ref snapshot,
            ref mut scanned,
            ..
        } = *self;
        let sql = format!(
            "SELECT c.oid, {} FROM pg_class c WHERE c.oid = to_regclass($1)",
            has_updates("c.oid")
        );
        let found = client
            .optional(READ_TABLE, &sql, &[&qualified(table)])
            .await?;
        let name = table.name();
        let (oid, has_updates): (_, bool) =
            found.ok_or_else(|| Error::usage(format!("table {name} does not exist")))?;
        let alterations = Alterations::read(client, table).await?;
        let topic_before = history.earlier_destinations.topic_before(table);
        let format_before = history.earlier_destinations.format_before(table);
        let cluster_before = history.earlier_destinations.cluster_before;
        // Before `init`, no row is skipped or filtered out.
        let mut stored = match history.position {
            None => StoredTable::describe(client, table, oid).await?,
            Some(_) => StoredTable::read(client, &config.postgres.slot, table, oid)
                .await?
                .with_row_filters(&history.filters),
        };
        let mut condition = selection
            .unwrap_or(&Selection::default())
            .condition(client, &stored)
            .await?;
        let mut parts = vec!["true".to_owned()];
        if let Some(narrower) = narrower {
            condition += &format!(" AND {}", narrower(&stored));
            parts = PageRanges::read(snapshot, oid).await?.conditions;
        }
        let order_types = probe(client, &stored, &stored.order.join(", "), &condition).await?;
        let rank_columns = decisions::rank_columns(
            &stored.order_source,
            &stored.order,
            &order_types,
            narrower.is_none(),
        );

        // An Avro value is encoded later, with the schema of the record that is found.
        let mut outbox = table.outbox.clone();
        outbox.payload_schema = None;
        let mut builder = RecordBuilder::for_table(
            outbox,
            read_columns(client, table).await?,
            stored.relation(),
        )
        .map_err(|why| Error::usage(format!("rows of {name} cannot be published: {why}")))?;
        let mut keys = KeyVersions::default();
        let fetcher = SchemaFetcher::new(config);
        scanned.names.tables.push(ScannedTable {
            name,
            key_kind: builder.key_kind(),
            value_kind: builder.value_kind(),
        });

        let mut decide = |name, verdict: Verdict| match selection {
            Some(_) => scanned.decided.push([name, verdict as u64]),
            None => Ok(()),
        };
        if let Some(encoding) = &self.encoding {
            let mut unconvertible = Vec::new();
            for part in &parts {
                let condition = format!("{condition} AND {part}");
                let find = stored.find_unconvertible_in(snapshot, encoding, &condition);
                unconvertible.extend(while_locked(snapshot, table, find).await?);
            }
            for event in unconvertible {
                let withheld = stored.standings.withheld(&event.id, None);
                let name = scanned.names.add([
                    Some(event.id.as_bytes()),
                    Some(event.key.as_bytes()),
                    None,
                    None,
                ])?;
                decide(name, withheld.map_or(Verdict::Unpublishable, Verdict::from))?;
                stored.exclude(event);
            }
        }

        let was_missing = match &history.missing_list {
            Some(list) => Recheck::Missing.rows(list, oid, &stored.id, &stored.key),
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
        let estimate = while_locked(snapshot, table, estimate).await?;
        let mut progress =
            ProgressMeter::estimated(format!("rows of {} read", stored.name), estimate);
        let confirmed_before = history.position.map(|_| history.confirmed_before);
        let mut rows = ScanInParts::new(snapshot, table, &query.sql, &parts, self.timer);
        let mut count = 0;
        let mut topic = 0;
        while let Some(row) = rows.next().await? {
            count += 1;
            scanned.count += 1;
            if self.rows_max.is_some_and(|limit| scanned.count > limit) {
                return Err(Error::transient("there are too many rows to compare")
                    .with_cause(Cause::TooManyRows(scanned.count)));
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
            let values = query.values(&row, &mut buffers);
            let xmin =
                reading::bytes(&row, query.xmin).ok_or_else(|| Error::bug("a row has no xmin"))?;
            let xid = history.widen(integer(xmin));
            let standing = Standing::of(&row, query.standing);
            let if_absent = decisions::if_absent(standing, xid, confirmed_before);

            let is_unexplained = decisions::is_unexplained(if_absent);
            keys.start_row(&mut builder);
            let record_name = table
                .payload_record
                .as_ref()
                .and_then(|_| builder.record_name(&values));
            let record = loop {
                let has_progressed = match builder.build(&values, EventOrigin::stored(count, 0)) {
                    RoutingDecision::Publish(routed) => break Some(routed.record),
                    RoutingDecision::Unpublishable(_) => keys.try_earlier(&mut builder),
                    RoutingDecision::NeedsSchema(request) => {
                        keys.supply(&mut builder, request.name, &fetcher, is_unexplained)
                            .await?
                    }
                    RoutingDecision::NeedsTopic(name) => {
                        let topics = &mut scanned.topics;
                        scanned
                            .topic_indexes
                            .entry(name.clone())
                            .or_insert_with(|| {
                                topics.push(name.clone());
                                topics.len() as u32 - 1
                            });
                        if topics.len() > config.kafka.topics_max {
                            check_topic_count(config, &topics.iter().cloned().collect())?;
                        }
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
            let payload = record
                .as_ref()
                .and_then(|record| record.value)
                .filter(|_| table.payload_schema.is_some());
            let name = scanned.names.add([
                values[stored.id_at],
                values[stored.key_at],
                payload,
                record_name.as_deref(),
            ])?;
            let Some(record) = record else {
                decide(name, decisions::if_unpublishable(if_absent))?;
                continue;
            };

            let age = RowAge {
                xid,
                is_rewrite: alterations.is_rewrite(xid),
                is_copy_or_update: has_updates || alterations.may_be_copy(xid),
            };
            let column_ms = match (&table.timestamp, record.timestamp_ms) {
                (Time::Column(..), Some(timestamp_ms)) => timestamp_ms,
                _ => i64::MAX,
            };
            let earliest_ms = history.earliest_commit_ms(age.inserted_by()).min(column_ms);
            let likely_ms = history.earliest_commit_ms(Some(xid)).min(column_ms);
            let since_ms = scanned.likely_since_ms.get_or_insert(likely_ms);
            *since_ms = likely_ms.min(*since_ms);
            if scanned.topics[topic as usize] != record.topic {
                topic = scanned.topic_indexes[record.topic];
            }
            let key = record.has_key.then_some(record.key);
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
                    .add(hasher, &record, fingerprint.identity, name)?;
            }
            let earlier = &history.earlier_partitioners;
            let excused_before = history.excused_before(record.topic);
            let is_retyped =
                |columns| alterations.might_have_retyped(columns, xid, history.set_up_xid);
            scanned.rows.push(RowEntry {
                fingerprint,
                key: hasher.hash((oid, topic, key)),
                record_key: hasher.hash_key(record.topic, key),
                order: query.rank(&row),
                name,
                earliest_ms,
                topic,
                partition: record.partition,
                earlier_hashes: Partitioner::ALL.map(|by| {
                    if earlier.contains(&by) {
                        by.hash(record.key)
                    } else {
                        0
                    }
                }),
                if_absent: if_absent as u8,
                flags: RowFlag::HasKey.when(record.has_key)
                    | RowFlag::MaybeUpdated.when(has_updates)
                    | RowFlag::ExactOrder.when(stored.order_source.is_revision())
                    | RowFlag::Selected.when(selection.is_some())
                    | RowFlag::AvroValue.when(payload.is_some())
                    | RowFlag::SeveralKeySchemas.when(has_avro_key && keys.has_several)
                    | RowFlag::KeysMoved.when(!earlier.is_empty())
                    | RowFlag::WasMissing.when(row.get(query.was_missing))
                    | RowFlag::EarlierTopic.when(age.may_precede(topic_before.max(excused_before)))
                    | RowFlag::EarlierCluster.when(age.may_precede(cluster_before))
                    | RowFlag::EarlierFormat.when(age.may_precede(format_before))
                    | RowFlag::ValueRetyped.when(is_retyped(&alterations.value))
                    | RowFlag::HeadersRetyped.when(is_retyped(&alterations.headers))
                    | RowFlag::HeadersRetyped.when(is_retyped(&alterations.identity))
                    | RowFlag::Tombstones.when(table.tombstones),
                _padding: [0; _],
            })?;
        }
        if let Some(selection) = selection
            && (count > 0 || !stored.unconvertible.is_empty())
        {
            let matched = selection.matched(snapshot, &stored, &condition);
            let matched = while_locked(snapshot, table, matched).await?;
            scanned.matched.extend(matched);
        }
        Ok(())
    }
}

/// Room for the text of a UUID or an integer.
type TextBuffer = [u8; 36];

/// The query for a table's rows. The numbers are indexes in its select list.
struct RowQuery {
    columns: Vec<usize>,
    xmin: usize,
    /// The [`decisions::rank_columns`].
    order: Vec<usize>,
    /// The standing that the row has once the worker has confirmed it.
    standing: usize,
    was_missing: usize,
    sql: String,
}

impl RowQuery {
    fn new(
        table: &StoredTable,
        rank_columns: Vec<String>,
        condition: &str,
        was_missing: String,
        value_bytes_max: Option<usize>,
    ) -> Self {
        let mut items = Vec::new();
        let mut select = |item: String| {
            items
                .iter()
                .position(|known| *known == item)
                .unwrap_or_else(|| {
                    items.push(item);
                    items.len() - 1
                })
        };
        RowQuery {
            columns: table
                .columns
                .iter()
                .map(|column| select(column_sql(&column.name, column.type_oid, value_bytes_max)))
                .collect(),
            xmin: select("r.xmin".to_owned()),
            order: rank_columns.into_iter().map(&mut select).collect(),
            standing: select(table.standings.sql("true")),
            was_missing: select(was_missing),
            sql: format!(
                "SELECT {} FROM {} WHERE {}",
                items.join(", "),
                table.from,
                table.without_unconvertible(condition)
            ),
        }
    }

    /// Returns the event's columns as pgoutput would send them. Pass one buffer for each.
    fn values<'a>(&self, row: &'a Row, buffers: &'a mut [TextBuffer]) -> Vec<Option<&'a [u8]>> {
        let text = |(&at, buffer): (&usize, &'a mut TextBuffer)| {
            let kind = row.columns()[at].type_();
            reading::bytes(row, at).map(|binary| to_text(kind, binary, buffer))
        };
        self.columns.iter().zip(buffers).map(text).collect()
    }

    /// Returns the event's rank among those of its key, or zero if that is unknown.
    fn rank(&self, row: &Row) -> [u64; 2] {
        let mut rank = [0; 2];
        for (index, &at) in self.order.iter().enumerate() {
            let Some(binary) = reading::bytes(row, at) else {
                return [0; 2];
            };
            match binary.as_chunks() {
                (&[high, low], _) => return [high, low].map(u64::from_be_bytes),
                _ => rank[index] = integer(binary).cast_unsigned() ^ (1 << 63),
            }
        }
        rank
    }
}

/// Returns the cheapest expression from which [`to_text`] gets the text of a column.
fn column_sql(name: &str, type_oid: u32, bytes_max: Option<usize>) -> String {
    let column = reading::column(name);
    let bytes_max = bytes_max.and_then(|bytes| i32::try_from(bytes).ok());
    let bytes = match Type::from_oid(type_oid) {
        Some(kind) if kind == Type::UUID || is_integer(&kind) => return column,
        // These casts call the output function: pg_cast.dat has no function for them.
        Some(Type::TIMESTAMP | Type::TIMESTAMPTZ) => return format!("{column}::text"),
        Some(Type::TEXT | Type::VARCHAR | Type::JSON | Type::JSONB) if bytes_max.is_none() => {
            return column;
        }
        _ => reading::text(&column),
    };
    match bytes_max {
        Some(limit) => format!("substr({bytes}, 1, {limit})"),
        None => bytes,
    }
}

/// Converts a value from the binary format to the text format. For strings and `json`, the two are
/// the same.
fn to_text<'a>(kind: &Type, binary: &'a [u8], buffer: &'a mut TextBuffer) -> &'a [u8] {
    match *kind {
        // The text follows a version byte (`jsonb_send`).
        Type::JSONB => binary.strip_prefix(&[1]).unwrap_or(binary),
        Type::UUID => match Uuid::from_slice(binary) {
            Ok(uuid) => uuid.as_hyphenated().encode_lower(buffer).as_bytes(),
            Err(_) => binary,
        },
        _ if is_integer(kind) => {
            let mut digits = itoa::Buffer::new();
            let digits = digits.format(integer(binary)).as_bytes();
            let text = &mut buffer[..digits.len()];
            text.copy_from_slice(digits);
            text
        }
        _ => binary,
    }
}

/// Reads a signed big-endian integer of up to 8 bytes.
fn integer(binary: &[u8]) -> i64 {
    let sign = binary
        .first()
        .map_or(0, |byte| i64::from(byte.cast_signed() >> 7));
    (binary.iter()).fold(sign, |number, byte| number << 8 | i64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn binary_values_become_the_output_of_their_type() {
        let uuid = 0xA0EE_BC99_9C0B_4EF8_BB6D_6BB9_BD38_0A11_u128.to_be_bytes();
        let cases: [(Type, &[u8], &str); 8] = [
            (Type::INT2, &(-2_i16).to_be_bytes(), "-2"),
            (Type::INT4, &i32::MAX.to_be_bytes(), "2147483647"),
            (Type::INT4, &[0; 4], "0"),
            (Type::INT8, &i64::MIN.to_be_bytes(), "-9223372036854775808"),
            (Type::UUID, &uuid, "a0eebc99-9c0b-4ef8-bb6d-6bb9bd380a11"),
            (Type::JSONB, b"\x01{\"a\": 1}", "{\"a\": 1}"),
            (Type::TEXT, b"\x01a", "\x01a"),
            (Type::BYTEA, b"t", "t"),
        ];
        for (kind, binary, text) in cases {
            assert_eq!(to_text(&kind, binary, &mut [0; _]), text.as_bytes());
        }
    }
}
