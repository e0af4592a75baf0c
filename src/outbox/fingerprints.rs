//! Computes the hashes by which a stored event's record is found and compared.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio_postgres::Row;

use super::reading::select_list;
use super::record_schemas::value_encodings;
use super::records::{Digest, RecordBuilder, RecordIdentity, digest, fingerprint, unlimited_topic};
use super::rows::StoredTable;
use crate::core::avro::AvroSchema;
use crate::core::canonical_json::canonical;
use crate::core::pgoutput::Relation;
use crate::core::record::Record;
use crate::core::routing::RoutingDecision;
use crate::core::row::EventOrigin;
use crate::core::schemas::InputKind;
use crate::core::{Outbox, Source};

/// Identifies the record of a row.
pub(crate) struct RowFingerprint {
    pub topic: String,
    pub digest: Digest,
    /// If the key is encoded as Avro, the [`event_digest`] and the kind of the key.
    pub avro_key: Option<(Digest, InputKind)>,
}

/// Returns the hash of a record's topic and event id.
pub(crate) fn event_digest(identity: RecordIdentity<'_>) -> Digest {
    digest([Some(identity.topic.as_bytes()), identity.id])
}

/// Returns the fingerprint of an event with an Avro key. It has the text of the key column, because
/// the bytes in the record depend on the schema version.
pub(crate) fn avro_fingerprint(event: Digest, key_text: &[u8]) -> Digest {
    digest([Some(&event[..]), Some(key_text)])
}

/// Returns the hash of a record's value. A table rewrite can have changed the type of the payload, so
/// after one, all texts of a JSON document have the same hash.
pub(crate) fn value_digest(value: Option<&[u8]>, is_rewritten: bool) -> Digest {
    match value.filter(|_| is_rewritten).and_then(canonical) {
        Some(document) => digest([None, Some(&document[..])]),
        None => digest([value]),
    }
}

/// Returns the settings that determine a record's topic, key and id header.
fn identity_only(full: &Outbox) -> Outbox {
    // Every field is named, so that a new one must be considered here.
    let Outbox {
        schema,
        table,
        topic,
        id,
        id_header,
        key,
        key_form,
        null_key,
        header_form,
        decimals,
        prefix: _,
        key_schema: _,
        partitioner: _,
        partition: _,
        payload: _,
        payload_form: _,
        payload_schema: _,
        payload_record: _,
        tombstones: _,
        envelope: _,
        omits_null_fields: _,
        envelope_payload: _,
        embedded_json: _,
        envelope_schema: _,
        headers: _,
        omits_null_headers: _,
        leaves_out_missing: _,
        timestamp: _,
        on_poison: _,
        members: _,
        delayed: _,
    } = full.clone();
    Outbox {
        payload: id.clone(), // every record needs one
        id,
        id_header,
        header_form,
        decimals,
        key,
        key_form,
        null_key,
        ..Outbox::new(&schema, &table, topic)
    }
}

/// Builds the parts of one table's records by which they are recognized.
pub(crate) struct Fingerprinter {
    /// Builds only a [`RecordIdentity`], so that an event is found whatever has become of its payload.
    builder: RecordBuilder,
    /// Builds whole records, but encodes no Avro.
    value_builder: RecordBuilder,
    id_header: [String; 1],
    has_ids: bool,
    select_list: String,
    /// The number of items in `select_list`.
    width: usize,
    /// The kind of the keys, if they are encoded as Avro.
    pub avro_keys: Option<InputKind>,
}

impl Fingerprinter {
    pub(crate) fn new(source: &Source, table: &StoredTable) -> Self {
        let full = &source.outbox;
        let outbox = identity_only(full);
        let find = |name: &str| table.columns.iter().find(|column| column.name == name);
        let columns = [&table.columns[table.key_at], &table.columns[table.id_at]]
            .into_iter()
            .chain(full.topic.columns().filter_map(find));
        let relation = Relation {
            columns: columns.cloned().collect(),
            ..table.relation()
        };
        let select_list = select_list(relation.columns.iter().map(|column| &*column.name));
        let width = relation.columns.len();
        let builder = |outbox, relation| {
            RecordBuilder::for_table(outbox, source.columns.clone(), relation)
                .expect("a stored table has its configured columns")
        };
        let plain = Outbox {
            key_schema: None,
            payload_schema: None,
            partition: None, // the builder does not know how many partitions a topic has
            ..full.clone()
        };
        let value_builder = builder(plain, table.relation());
        let builder = builder(outbox, relation);
        Fingerprinter {
            avro_keys: full.key_schema.as_ref().map(|_| builder.key_kind()),
            builder,
            value_builder,
            id_header: [full.id_header.clone()],
            has_ids: full.has_ids(&source.columns),
            select_list,
            width,
        }
    }

    /// Returns whether the table's records carry an event id by which they can be found.
    pub(crate) fn has_ids(&self) -> bool {
        self.has_ids
    }

    /// Returns the SQL select list that [`Fingerprinter::read`] needs: the key, the id, then the
    /// columns of the topic.
    pub(crate) fn select_list(&self) -> String {
        self.select_list.clone()
    }

    /// Returns the fingerprint of a row's record, or `None` if the row is unpublishable. `first` is
    /// the index in `row` of the first of [`Fingerprinter::select_list`].
    pub(crate) fn read(&mut self, row: &Row, first: usize) -> Option<RowFingerprint> {
        let values = Vec::from_iter((0..self.width).map(|at| row.get(first + at)));
        let (id_header, avro_keys) = (&self.id_header, self.avro_keys);
        with_record(&mut self.builder, &values, |record| {
            let key = record.has_key.then_some(record.key);
            let headers = record.headers.iter().copied();
            let identity = RecordIdentity::new(record.topic, key, headers, id_header);
            let kind = avro_keys.filter(|_| record.has_key);
            let avro_key = kind.map(|kind| (event_digest(identity), kind));
            RowFingerprint {
                topic: record.topic.to_owned(),
                digest: match avro_key {
                    Some((event, _)) => avro_fingerprint(event, values[0].unwrap_or_default()),
                    None => fingerprint(identity),
                },
                avro_key,
            }
        })
    }

    /// Returns the topic and the timestamp of a row's record, if the row determines them.
    pub(crate) fn timestamp(&mut self, row: &[Option<&[u8]>]) -> Option<(String, i64)> {
        with_record(&mut self.value_builder, row, |record| {
            Some((record.topic.to_owned(), record.timestamp_ms?))
        })?
    }

    /// Returns the hashes of a row's value: as it is, and encoded with each of these schemas. An
    /// unpublishable row has none. `is_rewritten` is passed to [`value_digest`].
    pub(crate) fn values(
        &mut self,
        row: &[Option<&[u8]>],
        schemas: &BTreeMap<u32, &[Arc<AvroSchema>]>,
        is_rewritten: bool,
    ) -> Box<[Digest]> {
        let kind = self.value_builder.value_kind();
        let name = self.value_builder.record_name(row).unwrap_or_default();
        let hashes = with_record(&mut self.value_builder, row, |record| {
            let mut hashes = vec![value_digest(record.value, is_rewritten)];
            for (payload, (id, schemas)) in record.value.into_iter().cycle().zip(schemas) {
                let encoded = value_encodings(kind, payload, &name, schemas, *id);
                hashes.extend(encoded.map(|value| value_digest(Some(&value), is_rewritten)));
            }
            hashes.into_boxed_slice()
        });
        hashes.unwrap_or_default()
    }
}

/// Passes the record of a row to `read`. Returns `None` if the row is unpublishable.
fn with_record<T>(
    builder: &mut RecordBuilder,
    row: &[Option<&[u8]>],
    read: impl FnOnce(Record<'_>) -> T,
) -> Option<T> {
    loop {
        match builder.build(row, EventOrigin::stored(1, 0)) {
            RoutingDecision::Publish(routed) => return Some(read(routed.record)),
            RoutingDecision::NeedsTopic(name) => builder.add_topic(unlimited_topic(name, 1)),
            RoutingDecision::Unpublishable(_) => return None,
            _ => unreachable!("the builder encodes no Avro, and withholds no event"),
        }
    }
}
