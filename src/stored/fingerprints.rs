//! Computes the fingerprint of a stored event's record without reading the row's payload.

use postgres_protocol::escape::escape_identifier;
use tokio_postgres::Row;

use crate::core::pgoutput::Relation;
use crate::core::row::EventOrigin;
use crate::core::{Outbox, Source, Sources};
use crate::error::Result;
use crate::stored::key_versions::KeyVersions;
use crate::stored::record_schemas::KeySchemaIds;
use crate::stored::records::{NoRecord, RecordBuilder, RecordIdentity, unlimited_topic};
use crate::stored::rows::StoredTable;
use crate::stored::schemas::SchemaFetcher;
use crate::stored::topic_events::{Digest, fingerprint};

/// Builds records that have only the parts of a [`RecordIdentity`]. An event is therefore found in its topic even if its payload
/// has been updated or has become unpublishable.
pub(crate) struct Fingerprinter {
    builder: RecordBuilder,
    keys: KeyVersions,
    table: String,
    id_header: [String; 1],
    has_ids: bool,
    columns: Vec<String>,
    /// The schemas of the keys so far, if they are encoded as Avro.
    pub key_schemas: Option<KeySchemaIds>,
}

impl Fingerprinter {
    pub(crate) fn new(source: &Source, table: &StoredTable) -> Self {
        let full = &source.outbox;
        let outbox = Outbox {
            id: full.id.clone(),
            id_header: full.id_header.clone(),
            header_form: full.header_form,
            key: full.key.clone(),
            key_form: full.key_form,
            key_schema: full.key_schema.clone(),
            null_key: full.null_key,
            payload: full.id.clone(), // every record needs one
            ..Outbox::new(&full.schema, &full.table, full.topic.clone())
        };
        let key_subject = full.key_schema.iter().flat_map(|key| key.subject.columns());
        let find = |name: &str| table.columns.iter().find(|column| column.name == name);
        let columns = [&table.columns[table.key_at], &table.columns[table.id_at]]
            .into_iter()
            .chain(full.topic.columns().chain(key_subject).filter_map(find));
        let relation = Relation {
            columns: columns.cloned().collect(),
            ..table.relation()
        };
        let columns = relation.columns.iter();
        let columns = columns
            .map(|column| format!("r.{}", escape_identifier(&column.name)))
            .collect();
        let reduced = Source {
            columns: source.columns.clone(),
            ..Source::new(outbox, table.oid)
        };
        let builder = RecordBuilder::new(Sources::new(vec![reduced], Vec::new()), relation);
        Fingerprinter {
            builder: builder.expect("a stored table has its configured columns"),
            table: table.name.clone(),
            keys: KeyVersions::default(),
            id_header: [full.id_header.clone()],
            has_ids: full.has_ids(&source.columns),
            columns,
            key_schemas: full.key_schema.as_ref().map(|_| KeySchemaIds::default()),
        }
    }

    /// Returns whether the table's records carry an event id by which they can be found.
    pub(crate) fn has_ids(&self) -> bool {
        self.has_ids
    }

    /// Returns the SQL select list that [`Fingerprinter::read`] needs: the key, the id, then the
    /// columns of the topic and of the key's subject.
    pub(crate) fn columns(&self) -> &[String] {
        &self.columns
    }

    /// Returns the topic and the fingerprint of a row's record, or `None` if the row is
    /// unpublishable. `first` is the index in `row` of the first of [`Fingerprinter::columns`].
    pub(crate) async fn read(
        &mut self,
        row: &Row,
        first: usize,
        schemas: &SchemaFetcher,
    ) -> Result<Option<(String, Digest)>> {
        let values = Vec::from_iter((0..self.columns.len()).map(|at| row.get(first + at)));
        self.keys.start_row(&mut self.builder);
        let record = loop {
            match self.builder.build(&values, EventOrigin::stored(1, 0)) {
                Ok(record) => break record,
                Err(NoRecord::NeedsTopic(name)) => self.builder.add_topic(unlimited_topic(name, 1)),
                Err(NoRecord::NeedsSchema(name)) => {
                    let supplied = self.keys.supply(&mut self.builder, name, schemas).await;
                    let id = String::from_utf8_lossy(values[1].unwrap_or_default());
                    if !supplied.map_err(|error| error.into_error_of(&self.table, &id))? {
                        return Ok(None);
                    }
                }
                Err(NoRecord::Unpublishable(_)) => {
                    if !self.keys.try_earlier(&mut self.builder) {
                        return Ok(None);
                    }
                }
            }
        };
        let key = record.has_key.then_some(record.key);
        if let Some((used, key)) = self.key_schemas.as_mut().zip(key) {
            used.add(record.topic, key);
        }
        let headers = record.headers.iter().copied();
        let identity = RecordIdentity::new(record.topic, key, headers, &self.id_header);
        Ok(Some((record.topic.to_owned(), fingerprint(identity))))
    }
}
