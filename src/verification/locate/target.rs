//! What `locate` searches for in one outbox table: its rows, and the bytes of their records.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use postgres_protocol::escape::escape_literal;
use rdkafka::message::{BorrowedMessage, Message as _};
use serde::Serialize;
use tokio_postgres::Client;

use crate::config::{Config, TableConfig, qualified};
use crate::core::convert::{self, Column, ConvertError, Written};
use crate::core::schemas::InputKind;
use crate::error::{ErrorKind, Result};
use crate::kafka::workarounds::headers::headers_of;
use crate::outbox::reading::{READ_TABLE, text};
use crate::outbox::record_schemas::{KeyTexts, RecordSchemas};
use crate::outbox::records::{REPUBLISHED_HEADER, is_event_header, is_trace_header};
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::{Selection, selection_error};
use crate::outbox::topic::header;
use crate::postgres::catalog::columns::{check_columns, read_columns};
use crate::postgres::xid::{FullXid, full_xid};
use crate::postgres::{Query, apply, from_row};
use crate::state::slot::position;
use crate::state::{audit, schema};
use crate::verification::verdict::Verdict;

pub(super) const KEY_HINT: &str = "if the value is a key and not an event id, pass it with --key";

/// An event's id and key, as its record has them. An Avro key is as its column has it.
pub(super) type RecordIdentity = (Option<Vec<u8>>, Option<Vec<u8>>);

/// An event that was found as a row, as records, or both.
#[derive(Clone, Default)]
pub(super) struct LocatedEvent {
    /// The index of the row's target, or else of the first one that recognizes the record.
    pub table: usize,
    pub id: String,
    pub key: String,
    pub identity: RecordIdentity,
    /// The value of the order column.
    pub revision: Option<String>,
    pub has_row: bool,
    pub xid: FullXid,
    pub committed_ms: Option<i64>,
    /// `None` if there was no row to compare.
    pub verdict: Option<Verdict>,
    /// The partition and offset of the record that the comparison has attributed to the row.
    pub compared: Option<(i32, i64)>,
    /// A hash of the value and the event's headers in the first record.
    pub content: Option<u64>,
    pub records: Vec<RecordPlace>,
    /// Whether an event without a row might have come from another table with the same topic.
    pub is_table_unknown: bool,
    /// The prefixes from which an event without a row might have come instead of the table.
    pub prefixes: Vec<String>,
}

#[derive(Clone, Serialize)]
pub(super) struct RecordPlace {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub timestamp_ms: Option<i64>,
    pub republished: bool,
}

#[apply(from_row)]
struct FoundRow {
    found_id: Option<Vec<u8>>,
    found_key: Option<Vec<u8>>,
    found_revision: Option<String>,
    found_xid: FullXid,
    committed_ms: Option<i64>,
}

#[derive(Clone)]
pub(super) struct Target {
    pub table: TableConfig,
    /// Whether its events are shown. Other tables are searched only to recognize their records.
    pub is_selected: bool,
    pub rows: Vec<LocatedEvent>,
    /// The header that numbers the events of a key consecutively.
    pub number_header: Option<String>,
    pub wanted: RecordIdentity,
    /// `None` unless the keys are encoded as Avro.
    avro_keys: Option<KeyTexts>,
    /// The wanted id, and why it has no record, if it was skipped or quarantined.
    pub accounted: Option<(String, Verdict)>,
    /// The topics that the worker has published to, with the partition count that it has always used.
    partition_counts: PartitionCounts,
}

type PartitionCounts = BTreeMap<String, Option<i32>>;

impl Target {
    /// Returns a target for each selected table whose columns can hold the wanted values, and then for
    /// such tables that share a topic with the selected one. Fails if there is no selected target.
    pub(super) async fn all(
        client: &Client,
        config: &Config,
        selection: &Selection,
    ) -> Result<Vec<Self>> {
        let mut tables = selection.restrict(config)?.tables;
        let selected = tables.len();
        if let [only] = &tables.clone()[..] {
            let shares_topic = |other: &&TableConfig| {
                other.name() != only.name() && other.topic.may_overlap(&only.topic)
            };
            tables.extend(config.tables.iter().filter(shares_topic).cloned());
        }
        check_columns(client, &tables).await?;
        let slot = &config.postgres.slot;
        let mut partition_counts = None;
        if schema::exists(client).await?
            && let Some(row) = position::read(client, slot).await?
        {
            let were_keys_moved = audit::overview(client, slot).await?.1
                || audit::last_cutover(client, slot).await?.keys_move
                || row.check_partitioner(config).is_err();
            let counts = row
                .partitions
                .into_iter()
                .map(|(topic, count)| (topic, (!were_keys_moved).then_some(count)));
            partition_counts = Some(counts.collect());
        }
        let mut targets = Vec::new();
        for (index, table) in tables.into_iter().enumerate() {
            let is_last_chance = targets.is_empty() && index + 1 == selected;
            match Self::read(client, slot, table, selection, partition_counts.clone()).await {
                Err(e)
                    if e.kind == ErrorKind::Usage && e.sqlstate().is_none() && !is_last_chance => {}
                target => targets.push(Target {
                    is_selected: index < selected,
                    ..target?
                }),
            }
        }
        Ok(targets)
    }

    /// `partition_counts` is `None` if the slot is not set up.
    async fn read(
        client: &Client,
        slot: &str,
        table: TableConfig,
        selection: &Selection,
        partition_counts: Option<PartitionCounts>,
    ) -> Result<Self> {
        let oid = client
            .one(
                READ_TABLE,
                "SELECT $1::text::regclass::oid",
                &[&qualified(&table)],
            )
            .await?;
        let mut stored = StoredTable::describe(client, &table, oid).await?;
        if partition_counts.is_some() && !selection.id.is_empty() {
            stored
                .standings
                .read_withheld(client, &[slot], &table)
                .await?;
        }
        let columns = read_columns(client, &table).await?;
        let [id_column, key_column] = [stored.id_at, stored.key_at].map(|at| {
            let wanted = &stored.columns[at];
            let member = Column {
                type_oid: wanted.type_oid,
                optional: true,
                ..Column::default()
            };
            columns
                .iter()
                .find(|column| column.name == wanted.name)
                .unwrap_or(&member)
                .clone()
        });
        let encode_id = |id: &Option<Vec<u8>>| {
            encode(id, |id, out| {
                convert::write(table.header_form, &id_column, id, out)
            })
        };
        let encode_key = |key: &Option<Vec<u8>>| match table.key_schema {
            Some(_) => key.clone(),
            None => encode(key, |key, out| {
                convert::write_key(table.key_form, &key_column, key, out)
            }),
        };
        let id = canonical(client, &stored, &stored.id, &selection.id).await;
        let id = id.map_err(|e| match (e.kind, e.sqlstate()) {
            (ErrorKind::Usage, None) if selection.key.is_empty() => e.with_hint(KEY_HINT),
            _ => e,
        })?;
        let key = canonical(client, &stored, &stored.key, &selection.key).await?;

        let revision = match (stored.order_source.columns(), &stored.order[..]) {
            ([_], [column]) => column,
            _ => "NULL",
        };
        let sql = format!(
            "SELECT {} AS found_id, {} AS found_key, {revision}::text AS found_revision,
                    {} AS found_xid,
                    CASE WHEN current_setting('track_commit_timestamp')::boolean
                         THEN floor(extract(epoch FROM pg_xact_commit_timestamp(r.xmin)) * 1000)::bigint END AS committed_ms
             FROM {} WHERE {} ORDER BY {}",
            text(&stored.id),
            text(&stored.key),
            full_xid("r.xmin"),
            stored.from,
            selection.condition(client, &stored).await?,
            [&stored.order[..], &["4".into()]].concat().join(", ")
        );
        let found: Vec<FoundRow> = client
            .rows(READ_TABLE, &sql, &[])
            .await
            .map_err(selection_error)?;
        let keys = found
            .iter()
            .map(|row| &row.found_key)
            .chain([&key])
            .filter_map(Option::as_deref);
        let avro_keys = table
            .key_schema
            .is_some()
            .then(|| KeyTexts::new(InputKind::of_type(key_column.type_oid), keys));
        let rows = found.into_iter().map(|row| LocatedEvent {
            identity: (encode_id(&row.found_id), encode_key(&row.found_key)),
            id: lossy(row.found_id.unwrap_or_default()),
            key: lossy(row.found_key.unwrap_or_default()),
            revision: row.found_revision,
            has_row: true,
            xid: row.found_xid,
            committed_ms: row.committed_ms,
            ..LocatedEvent::default()
        });
        Ok(Target {
            is_selected: true,
            rows: rows.collect(),
            number_header: stored.number_header,
            wanted: (
                id.as_ref().and_then(|_| encode_id(&id)),
                key.as_ref().and_then(|_| encode_key(&key)),
            ),
            avro_keys,
            accounted: id.map(lossy).and_then(|id| {
                let standing = stored.standings.withheld(&id, key.map(lossy).as_deref())?;
                Some((id, standing.into()))
            }),
            partition_counts: partition_counts.unwrap_or_default(),
            table,
        })
    }

    /// Returns the event of a wanted record, whether or not its row still exists. `index` is that of this target.
    pub(super) fn recognize(
        &mut self,
        index: usize,
        message: &BorrowedMessage<'_>,
        schemas: &mut RecordSchemas,
    ) -> Result<Option<LocatedEvent>> {
        let table = &self.table;
        let (wanted_id, wanted_key) = &self.wanted;
        let id = header(message, &table.id_header);
        if wanted_id.is_some() && wanted_id.as_deref() != id {
            return Ok(None);
        }
        let key = match (&mut self.avro_keys, message.key()) {
            (Some(keys), Some(key)) => Some(Cow::Owned(keys.text_of(schemas, key)?)),
            (_, key) => key.map(Cow::Borrowed),
        };
        let key = key.as_deref();
        let is_wanted = (wanted_key.is_none() || wanted_key.as_deref() == key)
            && table.topic.may_route_to(message.topic());
        let plain = |value| lossy(table.plain_header(value));
        let headers = headers_of(message)
            .filter(is_event_header)
            .filter(|(name, _)| !is_trace_header(name, std::slice::from_ref(&table.id_header)));
        Ok(is_wanted.then(|| LocatedEvent {
            table: index,
            id: id.map(plain).unwrap_or_default(),
            key: key
                .map(|key| lossy(table.plain_key(key)))
                .unwrap_or_default(),
            identity: (id.map(Vec::from), key.map(Vec::from)),
            revision: self
                .number_header
                .as_ref()
                .and_then(|name| header(message, name))
                .map(plain),
            content: Some(
                BuildHasherDefault::<DefaultHasher>::new()
                    .hash_one((message.payload(), Vec::from_iter(headers))),
            ),
            records: vec![RecordPlace {
                topic: message.topic().into(),
                partition: message.partition(),
                offset: message.offset(),
                timestamp_ms: message.timestamp().to_millis(),
                republished: header(message, REPUBLISHED_HEADER).is_some(),
            }],
            ..LocatedEvent::default()
        }))
    }

    /// Returns the topics that can hold records whose rows are gone, each with the key's partition if that is known.
    pub(super) fn places(&self) -> Vec<(String, Option<i32>)> {
        let Target {
            table,
            partition_counts,
            wanted: (id, key),
            ..
        } = self;
        let were_keys_moved = partition_counts.values().any(Option::is_none);
        if id.is_some() && !self.rows.is_empty() && !were_keys_moved {
            return Vec::new();
        }
        // The partition of an Avro key depends on the schema with which it was written.
        let key = key
            .as_ref()
            .filter(|_| table.partition.is_none() && table.key_schema.is_none());
        let partition = |name| {
            Some(
                table
                    .partitioner
                    .partition(key?, (*partition_counts.get(name)?)?),
            )
        };
        let topic = &table.topic;
        let topics = partition_counts
            .keys()
            .map(String::as_str)
            .chain(topic.fixed())
            .chain(topic.allowed());
        topics
            .filter(|name| topic.may_route_to(name))
            .map(|name| (name.into(), partition(name)))
            .collect()
    }
}

fn lossy(bytes: impl AsRef<[u8]>) -> String {
    String::from_utf8_lossy(bytes.as_ref()).into()
}

/// Returns the value that the user typed, if any, as its column prints it.
async fn canonical(
    client: &Client,
    table: &StoredTable,
    column: &str,
    typed: &[String],
) -> Result<Option<Vec<u8>>> {
    let [value] = typed else {
        return Ok(None);
    };
    // UNION gives the literal the type of the column.
    let sql = format!(
        "SELECT {} FROM (SELECT {column} FROM {} WHERE false UNION ALL SELECT {}) typed (value)",
        text("value"),
        table.from,
        escape_literal(value)
    );
    client
        .one(READ_TABLE, &sql, &[])
        .await
        .map_err(selection_error)
}

/// Returns a column value as a record's key or header has it. A value that cannot be converted stays as it is.
fn encode(
    value: &Option<Vec<u8>>,
    write: impl Fn(Option<&[u8]>, &mut Vec<u8>) -> Result<Written, ConvertError>,
) -> Option<Vec<u8>> {
    let mut encoded = Vec::new();
    match write(value.as_deref(), &mut encoded) {
        Ok(Written::Appended) => Some(encoded),
        Ok(Written::Null) => None,
        Ok(Written::AsIs) | Err(_) => value.clone(),
    }
}
