//! An outbox table bound to the topics and to the columns that the stream describes.

use crate::core::compose::Given;
use crate::core::convert::unexpanded::Reason;
use crate::core::convert::{self, Column, Form};
use crate::core::event::{Header, Layout, NullKey, OnPoison, Outbox, Time};
use crate::core::outbox::{BYTEA_OID, BindError, Binding, Mapping, OutboxEvent, Shared};
use crate::core::pgoutput::Relation;
use crate::core::router::{Placement, Record, TopicName, Unpublishable, partition, record, unix_ms};
use crate::core::topics::{TopicCache, TopicIndex, Topics};

/// A table that the relay publishes.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Source {
    pub outbox: Outbox,
    /// OID of the table that the publication held when it was described.
    pub oid: u32,
    /// `None`: every row is ours.
    pub shared: Option<Shared>,
    /// What the catalogs say of its columns and the stream does not: the base type of a domain, its modifier, whether
    /// there may be NULL.
    pub columns: Vec<Column>,
}

impl Source {
    pub fn new(outbox: Outbox, oid: u32) -> Self {
        Source { outbox, oid, shared: None, columns: Vec::new() }
    }
}

/// All tables of a relay, and the topics that are known before the first event.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Sources {
    pub tables: Vec<Source>,
    pub topics: Vec<TopicName>,
}

impl Sources {
    pub fn new(tables: Vec<Source>, topics: Vec<TopicName>) -> Self {
        Sources { tables, topics }
    }
}

pub(super) struct Plan {
    outbox: Outbox,
    /// Its headers are all columns besides id, key and payload, as [`Outbox::others`] has them.
    pub mapping: Mapping,
    catalog: Vec<Column>,
    /// The topic, where it is the same for all events.
    fixed: Option<TopicIndex>,
    /// Of the mapping's headers.
    layout: Layout,
}

/// What a Relation message makes of it.
pub(super) struct Bound {
    pub binding: Binding,
    /// Id, key, payload, and the others; `None` where one is missing, and may be.
    columns: Vec<Option<Column>>,
    /// Some part is written in another way than PostgreSQL prints it.
    converts: bool,
}

impl Met {
    pub(crate) fn name<'a>(&'a self, topics: &'a Topics) -> &'a str {
        match self {
            Met::Known(at) => &topics.get(*at).name,
            Met::New(name) => name,
        }
    }
}

impl Bound {
    pub(crate) fn payload(&self) -> Option<&Column> {
        self.columns[2].as_ref()
    }
}

/// How the topic of an event is known.
pub(super) enum Met {
    Known(TopicIndex),
    /// Its name; nobody has said anything of it yet.
    New(String),
}

impl Plan {
    pub(crate) fn new(source: Source, topics: &Topics) -> Self {
        let Source { outbox, oid, shared, columns } = source;
        let headers = outbox.headers.iter().filter(|header| header.column().is_some()).map(Header::name);
        let envelope = outbox.envelope.iter().map(|(name, _)| name.as_str());
        // What only leads an event has no name in its record.
        let names = headers.chain(envelope).chain(std::iter::repeat(""));
        Plan {
            mapping: Mapping {
                schema: outbox.schema.clone(),
                table: outbox.table.clone(),
                oid,
                id: outbox.id.clone(),
                key: outbox.key.clone(),
                payload: outbox.payload.clone(),
                headers: names
                    .zip(outbox.others())
                    .map(|(name, (column, _))| (name.to_owned(), column))
                    .collect(),
                shared,
            },
            fixed: outbox.topic.fixed().and_then(|name| topics.find(name)),
            catalog: columns,
            layout: Layout::new(&outbox),
            outbox,
        }
    }

    /// # Errors
    /// As [`Binding::new`].
    pub(crate) fn bind(&self, relation: &Relation) -> Result<Bound, BindError> {
        let may_miss = self.outbox.others().map(|(_, may_miss)| may_miss).collect::<Vec<_>>();
        let binding = Binding::with_missing(&self.mapping, relation, &may_miss)?;
        let column = |names: &crate::core::outbox::ColumnName| {
            let found = names.0.iter().find_map(|name| relation.columns.iter().find(|c| c.name == *name));
            let found = found?;
            let known = self.catalog.iter().find(|known| known.name == found.name);
            Some(known.cloned().unwrap_or_else(|| Column {
                name: found.name.clone(),
                type_oid: found.type_oid,
                type_modifier: -1,
                optional: true,
                ..Column::default()
            }))
        };
        let Mapping { id, key, payload, headers, .. } = &self.mapping;
        let columns: Vec<Option<Column>> = [id, key, payload]
            .into_iter()
            .chain(headers.iter().map(|(_, column)| column))
            .map(column)
            .collect();
        let shown = &columns[..3 + self.layout.headers.end];
        let converts = self.outbox.converts()
            || shown.iter().any(|column| column.as_ref().is_none_or(|column| column.type_oid == BYTEA_OID));
        Ok(Bound { binding, columns, converts })
    }

    /// Returns the event's topic. `table` is this table's index.
    ///
    /// # Errors
    /// When the name cannot be one.
    #[inline]
    pub(crate) fn topic(
        &self,
        table: u16,
        event: &OutboxEvent<'_>,
        topics: &Topics,
        cache: &mut TopicCache,
    ) -> Result<Met, Unpublishable> {
        if let Some(at) = self.fixed {
            return Ok(Met::Known(at));
        }
        let text = &mut cache.text;
        text.clear();
        self.outbox
            .topic
            .write(event.headers[self.layout.topic.clone()].iter().map(|(_, value)| *value), text)?;
        if let Some(at) = cache.get(table) {
            return Ok(Met::Known(at));
        }
        let name = self.outbox.topic.name(&cache.text)?;
        Ok(match topics.find(&name) {
            Some(at) => {
                cache.insert(table, at);
                Met::Known(at)
            }
            None => Met::New(name),
        })
    }

    /// The record, and the bytes of it that the window counts. `made` is room for what PostgreSQL has not printed so.
    /// `unexpanded` is set if the payload stays a string although its format is an expanded one.
    ///
    /// # Errors
    /// [`Unpublishable`], which only an operator's decision gets past.
    #[inline(always)]
    pub(crate) fn record<'a>(
        &'a self,
        bound: &'a Bound,
        topic: &'a TopicName,
        mut event: OutboxEvent<'a>,
        commit_time_micros: i64,
        made: &'a mut Vec<u8>,
        unexpanded: &mut Option<Reason>,
    ) -> Result<(Record<'a>, usize), Unpublishable> {
        let Some(id) = event.id else { return Err(Unpublishable::NullId) };
        if event.key.is_none() && self.outbox.null_key == NullKey::Refuse {
            return Err(Unpublishable::NullKey);
        }
        let timestamp_ms = self.time(bound, &event, commit_time_micros);
        // Without a number the key decides.
        let placed = self.layout.partition.and_then(|at| event.headers[at].1);
        let placed = placed.map(|value| number(value, topic)).transpose()?;
        let (key, value, headers) = if bound.converts {
            let Plan { outbox, layout, .. } = self;
            made.clear();
            let parts =
                Given { outbox, layout, columns: &bound.columns, event: &event }.compose(made, unexpanded)?;
            parts.read(made)
        } else {
            event.headers.truncate(self.layout.headers.end);
            event.headers.insert(0, (self.outbox.id_header.as_str(), Some(id)));
            (event.key, event.payload, event.headers)
        };
        let spread = || partition(key.unwrap_or(id), topic.partitions);
        let placement = Placement { topic, partition: placed.unwrap_or_else(spread), timestamp_ms };
        record(placement, key, value, headers)
    }

    /// Returns the table's qualified name.
    pub(super) fn name(&self) -> String {
        format!("{}.{}", self.mapping.schema, self.mapping.table)
    }

    pub(super) fn is_named_as(&self, relation: &Relation) -> bool {
        self.mapping.schema == relation.schema && self.mapping.table == relation.name
    }

    pub(super) fn on_poison(&self) -> &OnPoison {
        &self.outbox.on_poison
    }

    pub(crate) fn id_header(&self) -> &str {
        &self.outbox.id_header
    }

    /// The configured headers that are columns, as the row has them.
    pub(crate) fn own_headers<'a>(
        &self,
        event: &OutboxEvent<'a>,
    ) -> impl Iterator<Item = (&'a str, Option<&'a [u8]>)> {
        event.headers[..self.layout.headers.end].iter().filter(|(name, _)| !name.is_empty()).copied()
    }

    /// The id as its column has it, out of the header.
    pub(crate) fn id_of(&self, header: &str) -> String {
        String::from_utf8_lossy(&self.outbox.plain_header(header.as_bytes())).into_owned()
    }

    fn time(&self, bound: &Bound, event: &OutboxEvent<'_>, commit_time_micros: i64) -> Option<i64> {
        let committed = || Some(unix_ms(commit_time_micros));
        match (&self.outbox.timestamp, self.layout.time) {
            (Time::Produce, _) => None,
            (Time::Column(_, unit), Some(at)) => {
                let time = bound.columns[3 + at].as_ref().zip(event.headers[at].1);
                let time = time.and_then(|(column, value)| convert::time_ms(column, *unit, value).ok());
                // Before 1970 there is none for Kafka.
                time.filter(|ms| *ms >= 0).or_else(committed)
            }
            _ => committed(),
        }
    }
}

impl Outbox {
    /// Whether a part is written in another way than PostgreSQL prints it.
    fn converts(&self) -> bool {
        let forms = [self.key_form, self.payload_form, self.header_form];
        self.tombstones
            || !self.envelope.is_empty()
            || forms.iter().any(|form| *form != Form::Text)
            || self.headers.iter().any(|header| !matches!(header, Header::Column(..)))
    }
}

fn number(value: &[u8], topic: &TopicName) -> Result<i32, Unpublishable> {
    let text = String::from_utf8_lossy(value);
    let number = text.parse().ok().filter(|number| (0..topic.partitions).contains(number));
    number.ok_or_else(|| Unpublishable::Partition {
        partition: text.into_owned(),
        topic: topic.name.clone(),
        partitions: topic.partitions,
    })
}
