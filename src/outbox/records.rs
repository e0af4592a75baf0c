//! Defines how a stored row becomes a record, and when a record in a topic belongs to that row.
//!
//! `verify`, `recover` and `adopt` ask different questions, but all answer them in these terms.

use sha2::{Digest as _, Sha256};
use tokio_postgres::Row;

use crate::core::convert::Column;
use crate::core::driver::Driver;
use crate::core::outbox_event::BindError;
use crate::core::pgoutput::Relation;
use crate::core::record::{Limits, Record, TopicMetadata};
use crate::core::routing::{Router, RouterOptions, RoutingDecision};
use crate::core::row::{Event, EventOrigin, RawRow, RowFormat};
use crate::core::schemas::{InputKind, SchemaCache, SchemaName, SchemaVersion};
use crate::core::{Outbox, Source, Sources, UnpublishableEvent};

/// The header that `backfill` and `repair` add to the records they publish.
pub(crate) const REPUBLISHED_HEADER: &str = "backfill";
/// The prefix of the headers in which Debezium describes its connector (`extended.headers.enabled`).
const DEBEZIUM_CONTEXT: &str = "__debezium.context.";

/// The name and the value of a record header.
pub(crate) type RecordHeader<'a> = (&'a str, Option<&'a [u8]>);

/// Builds the records of one table's rows with the worker's own router, without sending them.
///
/// Call [`RecordBuilder::with_record`] for each row.
pub(crate) struct RecordBuilder {
    pub driver: Driver,
    format: RowFormat,
}

impl RecordBuilder {
    /// Creates a builder for rows with the columns of `relation`, whose table must be in `sources`.
    pub(crate) fn new(sources: Sources, relation: Relation) -> Result<Self, BindError> {
        let router = Router::new(sources, RouterOptions::default());
        let format = router.bind(relation).expect("the table is a source")?;
        Ok(RecordBuilder {
            driver: Driver::new(router, None),
            format,
        })
    }

    /// Creates a builder that knows no topics. `columns` come from `read_columns`.
    pub(crate) fn for_table(
        outbox: Outbox,
        columns: Vec<Column>,
        relation: Relation,
    ) -> Result<Self, BindError> {
        let source = Source {
            columns,
            ..Source::new(outbox, relation.oid)
        };
        Self::new(Sources::new(vec![source], Vec::new()), relation)
    }

    /// Passes the record of a row to `read`, or returns the event if it is unpublishable. `topic` and
    /// `schema` are called for each that the builder does not know yet.
    pub(crate) async fn with_record<T, E>(
        &mut self,
        values: &[Option<&[u8]>],
        origin: EventOrigin,
        mut topic: impl FnMut(String) -> Result<TopicMetadata, E>,
        mut schema: impl AsyncFnMut(SchemaName) -> Result<SchemaVersion, E>,
        read: impl FnOnce(Record<'_>) -> T,
    ) -> Result<Result<T, Box<UnpublishableEvent>>, E> {
        loop {
            match self.build(values, origin) {
                RoutingDecision::Publish(routed) => return Ok(Ok(read(routed.record))),
                RoutingDecision::Unpublishable(event) => return Ok(Err(event)),
                RoutingDecision::NeedsTopic(name) => self.add_topic(topic(name)?),
                RoutingDecision::NeedsSchema(request) => {
                    self.add_schema(request.name.clone(), schema(request.name).await?)
                }
                _ => unreachable!("no event is skipped, quarantined or blocked"),
            }
        }
    }

    pub(crate) fn add_topic(&mut self, topic: TopicMetadata) {
        self.driver.router.add_topic(topic);
    }

    /// Adds a schema, which is not requested again: the rows were read before it was fetched.
    pub(crate) fn add_schema(&mut self, name: SchemaName, schema: SchemaVersion) {
        (self.driver.router.schemas).add(name, schema, u64::MAX.into());
    }

    pub(crate) fn clear_schemas(&mut self) {
        self.driver.router.schemas = SchemaCache::default();
    }

    /// Returns the kind of input from which an Avro key is encoded.
    pub(crate) fn key_kind(&self) -> InputKind {
        self.driver.router.key_kind(&self.format)
    }

    /// Returns the kind of input from which an Avro value is encoded.
    pub(crate) fn value_kind(&self) -> InputKind {
        self.driver.router.value_kind(&self.format)
    }

    /// Returns the name that `payload_record` gives a row's Avro record, if it gives one.
    pub(crate) fn record_name(&self, values: &[Option<&[u8]>]) -> Option<Vec<u8>> {
        self.driver
            .router
            .record_name(&event(&self.format, values, EventOrigin::stored(1, 0)))
    }

    /// Builds the record of a row, whose `values` are in the order of the relation's columns. If a
    /// topic or a schema is needed, add it and call this again.
    pub(crate) fn build<'a>(
        &'a mut self,
        values: &'a [Option<&'a [u8]>],
        origin: EventOrigin,
    ) -> RoutingDecision<'a> {
        self.driver.preview(&event(&self.format, values, origin))
    }
}

fn event<'a>(format: &'a RowFormat, values: &'a [Option<&[u8]>], origin: EventOrigin) -> Event<'a> {
    Event::new(format, RawRow::Values(values), origin).expect("the row has a value for each column")
}

/// Describes a topic that accepts records of any size, because the limits that applied when an event was published are unknown.
pub(crate) fn unlimited_topic(name: String, partitions: i32) -> TopicMetadata {
    TopicMetadata {
        name,
        partitions,
        limits: Limits {
            topic: None,
            client: usize::MAX,
            compressed: false,
        },
    }
}

/// The parts by which a record belongs to a row: it does if they equal those of the record that is built from the row.
#[derive(Clone, Copy, Hash)]
pub(crate) struct RecordIdentity<'a> {
    pub topic: &'a str,
    pub key: Option<&'a [u8]>,
    /// The event id, in the header's format.
    pub id: Option<&'a [u8]>,
}

impl<'a> RecordIdentity<'a> {
    /// Takes the id from the first header that has a value and one of the names in `id_headers`. No later header is consumed.
    pub(crate) fn new<'h: 'a>(
        topic: &'a str,
        key: Option<&'a [u8]>,
        headers: impl Iterator<Item = RecordHeader<'h>>,
        id_headers: &[String],
    ) -> Self {
        let id = headers
            .filter(|(name, _)| id_headers.iter().any(|header| header == name))
            .find_map(|(_, value)| value);
        RecordIdentity { topic, key, id }
    }
}

/// Returns whether a header is part of the event. The others are not compared: they say who
/// published the record, or are null, which counts as absent.
pub(crate) fn is_event_header(&(name, value): &RecordHeader<'_>) -> bool {
    value.is_some() && is_event_header_name(name)
}

pub(crate) fn is_event_header_name(name: &str) -> bool {
    name != REPUBLISHED_HEADER && !name.starts_with(DEBEZIUM_CONTEXT)
}

/// Returns whether a header holds the W3C trace context, which a tracing Debezium rewrites in each
/// record. A header that carries the event id does not count.
pub(crate) fn is_trace_header(name: &str, id_headers: &[String]) -> bool {
    matches!(name, "traceparent" | "tracestate") && !id_headers.iter().any(|id| id == name)
}

/// The first 128 bits of a SHA-256 hash, enough to make collisions negligible.
pub(crate) type Digest = [u8; 16];

/// Hashes a list of optional byte strings. Length prefixes keep different lists from hashing the
/// same input.
pub(crate) fn digest<'a>(parts: impl IntoIterator<Item = Option<&'a [u8]>>) -> Digest {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update(part.map_or(-1, |part| part.len() as i64).to_be_bytes());
        digest.update(part.unwrap_or_default());
    }
    let digest = digest.finalize();
    std::array::from_fn(|at| digest[at])
}

/// Returns the fingerprint that identifies an event's record.
pub(crate) fn fingerprint(RecordIdentity { topic, key, id }: RecordIdentity<'_>) -> Digest {
    digest([Some(topic.as_bytes()), key, id])
}

/// Reads the value of [`crate::postgres::catalog::event::EventSql::digest`].
pub(crate) fn digest_of(row: &Row, at: usize) -> Digest {
    let digest: &[u8] = row.get(at);
    std::array::from_fn(|at| digest[at])
}
