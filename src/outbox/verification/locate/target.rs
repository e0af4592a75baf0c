//! What `locate` searches for in one outbox table: its rows, and the bytes of their records.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use postgres_protocol::escape::escape_literal;
use rdkafka::message::{BorrowedMessage, Message as _};
use tokio_postgres::Client;

use crate::config::{Config, TableConfig, qualified};
use crate::core::convert::{self, Column, Format, Written};
use crate::core::schemas::InputKind;
use crate::core::topics::TopicPattern;
use crate::error::{ErrorKind, Result};
use crate::outbox::reading::{text, unreadable};
use crate::outbox::record_schemas::{KeyTexts, RecordSchemas};
use crate::outbox::records::{REPUBLISHED_HEADER, headers_of, is_event_header};
use crate::outbox::rows::StoredTable;
use crate::outbox::selection::{Selection, selection_error};
use crate::outbox::topic::header;
use crate::outbox::verification::verdict::Verdict;
use crate::postgres::catalog::columns::{check_columns, read_columns};
use crate::state::{audit, position, schema};

/// An event's id and key, as its record has them. An Avro key is as its column has it.
pub(super) type RecordIdentity = (Option<Vec<u8>>, Option<Vec<u8>>);

pub(super) struct FoundRow {
    pub id: String,
    pub key: String,
    pub identity: RecordIdentity,
    /// The value of the order column.
    pub revision: Option<String>,
    pub xid: i64,
    pub committed_ms: Option<i64>,
}

pub(super) struct FoundRecord {
    /// The index of the first table whose pattern matches.
    pub table: usize,
    pub identity: RecordIdentity,
    pub revision: Option<Vec<u8>>,
    /// A hash of the value and the event's headers.
    pub content: u64,
    pub place: RecordPlace,
}

#[derive(Debug, Clone)]
pub(super) struct RecordPlace {
    pub topic: String,
    pub partition: i32,
    pub offset: i64,
    pub timestamp_ms: Option<i64>,
    pub is_republished: bool,
}

/// Recognizes the wanted records, whether or not their rows still exist.
#[derive(Clone)]
pub(super) struct RecordPattern {
    topic: TopicPattern,
    id_header: String,
    /// The header that numbers the events of a key consecutively.
    pub number_header: Option<String>,
    pub wanted: RecordIdentity,
    /// `None` unless the keys are encoded as Avro.
    avro_keys: Option<KeyTexts>,
}

impl RecordPattern {
    pub(super) fn matches(
        &mut self,
        table: usize,
        message: &BorrowedMessage<'_>,
        schemas: &mut RecordSchemas,
    ) -> Result<Option<FoundRecord>> {
        let (id, wanted_key) = &self.wanted;
        let has_id = |id: &[u8]| header(message, &self.id_header) == Some(id);
        if !id.as_deref().is_none_or(has_id) {
            return Ok(None);
        }
        let key = match (&mut self.avro_keys, message.key()) {
            (Some(keys), Some(key)) => Some(Cow::Owned(keys.text_of(schemas, key)?)),
            (_, key) => key.map(Cow::Borrowed),
        };
        let is_wanted = (wanted_key.is_none() || wanted_key.as_deref() == key.as_deref())
            && self.topic.may_route_to(message.topic());
        let value = |name: &str| header(message, name).map(<[u8]>::to_vec);
        let headers = headers_of(message).filter(|(name, _)| is_event_header(name));
        Ok(is_wanted.then(|| FoundRecord {
            content: BuildHasherDefault::<DefaultHasher>::new()
                .hash_one((message.payload(), Vec::from_iter(headers))),
            table,
            identity: (value(&self.id_header), key.map(Cow::into_owned)),
            revision: self.number_header.as_deref().and_then(value),
            place: RecordPlace {
                topic: message.topic().to_owned(),
                partition: message.partition(),
                offset: message.offset(),
                timestamp_ms: message.timestamp().to_millis(),
                is_republished: value(REPUBLISHED_HEADER).is_some(),
            },
        }))
    }
}

pub(super) struct Target {
    pub table: TableConfig,
    /// Whether its events are shown. Other tables are searched only to recognize their records.
    pub is_selected: bool,
    pub rows: Vec<FoundRow>,
    pub pattern: RecordPattern,
    /// The wanted id, and why it has no record, if it was skipped or quarantined.
    pub accounted: Option<(String, Verdict)>,
    /// The topics that the worker has published to, with the partition count that it has always used.
    partition_counts: BTreeMap<String, Option<i32>>,
}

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
        for (index, table) in tables.iter().enumerate() {
            let is_last_chance = targets.is_empty() && index + 1 == selected;
            match Self::read(client, slot, table, selection, partition_counts.as_ref()).await {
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
        table: &TableConfig,
        selection: &Selection,
        partition_counts: Option<&BTreeMap<String, Option<i32>>>,
    ) -> Result<Self> {
        let oid = client
            .query_one("SELECT $1::text::regclass::oid", &[&qualified(table)])
            .await;
        let mut stored =
            StoredTable::describe(client, table, oid.map_err(unreadable)?.get(0)).await?;
        if partition_counts.is_some() && !selection.id.is_empty() {
            stored
                .standings
                .read_withheld(client, &[slot], table)
                .await?;
        }
        let columns = read_columns(client, table).await?;
        let column = |at: usize| {
            let column = columns
                .iter()
                .find(|column| column.name == stored.columns[at].name);
            column.cloned().unwrap_or_else(|| Column {
                type_oid: stored.columns[at].type_oid, // of a member
                optional: true,
                ..Column::default()
            })
        };
        let encoder = |format: Format, at: usize| {
            let column = column(at);
            move |value: Option<&[u8]>| encode(format, &column, value)
        };
        let encode_id = encoder(table.header_form, stored.id_at);
        let convert_key = encoder(table.key_form, stored.key_at);
        let encode_key = |key: Option<&[u8]>| match table.key_schema {
            Some(_) => key.map(<[u8]>::to_vec),
            None => convert_key(key),
        };
        let id = canonical(client, &stored, &stored.id, selection.id.first()).await?;
        let key = canonical(client, &stored, &stored.key, selection.key.first()).await?;
        let wanted = (
            id.as_deref().and_then(|id| encode_id(Some(id))),
            key.as_deref().and_then(|key| encode_key(Some(key))),
        );

        let revision = match (stored.order_source.columns(), &stored.order[..]) {
            ([_], [column]) => format!("{column}::text"),
            _ => "NULL::text".to_owned(),
        };
        let sql = format!(
            "SELECT {}, {}, {revision}, pg_snapshot_xmax(pg_current_snapshot())::text::bigint - age(r.xmin),
                    CASE WHEN current_setting('track_commit_timestamp')::boolean
                         THEN floor(extract(epoch FROM pg_xact_commit_timestamp(r.xmin)) * 1000)::bigint END
             FROM {} WHERE {} ORDER BY {}",
            text(&stored.id),
            text(&stored.key),
            stored.from,
            selection.condition(client, &stored).await?,
            Vec::from_iter(stored.order.iter().map(String::as_str).chain(["4"])).join(", ")
        );
        let lossy =
            |value: Option<&[u8]>| String::from_utf8_lossy(value.unwrap_or_default()).into_owned();
        let found = client.query(&sql, &[]).await.map_err(selection_error)?;
        let rows = found.iter().map(|row| FoundRow {
            id: lossy(row.get(0)),
            key: lossy(row.get(1)),
            identity: (encode_id(row.get(0)), encode_key(row.get(1))),
            revision: row.get(2),
            xid: row.get(3),
            committed_ms: row.get(4),
        });

        let keys = found
            .iter()
            .filter_map(|row| row.get::<_, Option<&[u8]>>(1));
        let keys = keys.chain(key.as_deref());
        let avro_keys = table
            .key_schema
            .is_some()
            .then(|| KeyTexts::new(InputKind::of_type(column(stored.key_at).type_oid), keys));

        let [id, key] = [id.as_deref(), key.as_deref()].map(|text| text.map(|_| lossy(text)));
        let accounted = id.and_then(|id| {
            let standing = stored.standings.withheld(&id, key.as_deref())?;
            Some((id, standing.into()))
        });
        Ok(Target {
            table: table.clone(),
            is_selected: true,
            rows: rows.collect(),
            pattern: RecordPattern {
                topic: table.topic.clone(),
                id_header: table.id_header.clone(),
                number_header: stored.number_header.clone(),
                wanted,
                avro_keys,
            },
            accounted,
            partition_counts: partition_counts.cloned().unwrap_or_default(),
        })
    }

    /// Returns the topics that can hold records whose rows are gone, each with the key's partition if that is known.
    pub(super) fn places(&self) -> Vec<(String, Option<i32>)> {
        let (id, key) = &self.pattern.wanted;
        let were_keys_moved = self.partition_counts.values().any(Option::is_none);
        if id.is_some() && !self.rows.is_empty() && !were_keys_moved {
            return Vec::new();
        }
        let topic = &self.table.topic;
        let used = self.partition_counts.keys().map(String::as_str);
        let topics = used.chain(topic.fixed()).chain(topic.allowed());
        let place = |name: &str| {
            let count = self.partition_counts.get(name).copied().flatten();
            // The partition of an Avro key depends on the schema with which it was written.
            let is_predictable = self.table.partition.is_none() && self.table.key_schema.is_none();
            let key = key.as_deref().filter(|_| is_predictable);
            (
                name.to_owned(),
                key.zip(count)
                    .map(|(key, count)| self.table.partitioner.partition(key, count)),
            )
        };
        topics
            .filter(|name| topic.may_route_to(name))
            .map(place)
            .collect()
    }
}

/// Returns a value that the user typed as its column prints it.
async fn canonical(
    client: &Client,
    table: &StoredTable,
    column: &str,
    value: Option<&String>,
) -> Result<Option<Vec<u8>>> {
    let Some(value) = value else {
        return Ok(None);
    };
    // UNION gives the literal the type of the column.
    let sql = format!(
        "SELECT {} FROM (SELECT {column} FROM {} WHERE false UNION ALL SELECT {}) typed (value)",
        text("value"),
        table.from,
        escape_literal(value)
    );
    Ok(client
        .query_one(&sql, &[])
        .await
        .map_err(selection_error)?
        .get(0))
}

/// Returns a column value as a record's key or header has it. A value that cannot be converted stays as it is.
fn encode(format: Format, column: &Column, value: Option<&[u8]>) -> Option<Vec<u8>> {
    let mut encoded = Vec::new();
    match convert::write(format, column, value, &mut encoded) {
        Ok(Written::Appended) => Some(encoded),
        Ok(Written::Null) => None,
        Ok(Written::AsIs) | Err(_) => value.map(<[u8]>::to_vec),
    }
}
