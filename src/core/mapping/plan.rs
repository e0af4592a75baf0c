//! Binds an outbox table's configuration to its topics and to the columns of a Relation message,
//! and drafts its records.

use std::collections::BTreeMap;

use crate::core::formats::convert::{self, Column};
use crate::core::formats::schemas::InputKind;
use crate::core::mapping::member::BoundMembers;
use crate::core::mapping::outbox_config::{ColumnLayout, NullKey, OnPoison, Outbox, Time};
use crate::core::mapping::outbox_event::{
    BYTEA_OID, BindError, Binding, ColumnName, Mapping, OutboxEvent, SharedOwnership,
};
use crate::core::mapping::record::{Draft, TopicMetadata, Unpublishable, unix_ms};
use crate::core::mapping::record_settings::RecordSettings;
use crate::core::mapping::row::{Event, RowFormat};
use crate::core::mapping::topics::{TopicIndex, Topics};
use crate::core::wal::pgoutput::Relation;

/// A table that the relay publishes.
#[derive(Debug, Clone)]
pub struct Source {
    pub outbox: Outbox,
    /// The table's OID when the publication definition was recorded.
    pub oid: u32,
    /// The cutover state if the table is shared with pollers, or `None` if the stream publishes
    /// every row.
    pub shared: Option<SharedOwnership>,
    /// Column details from the system catalogs that pgoutput does not provide: a domain's base
    /// type, the type modifier, and nullability.
    pub columns: Vec<Column>,
}

impl Source {
    pub fn new(outbox: Outbox, oid: u32) -> Self {
        Source {
            outbox,
            oid,
            shared: None,
            columns: Vec::new(),
        }
    }
}

/// All tables of a relay, and the topics that are known before the first event.
#[derive(Debug, Clone, Default)]
pub struct Sources {
    pub tables: Vec<Source>,
    pub topics: Vec<TopicMetadata>,
    /// The age in milliseconds at which a topic deletes a record by the producer's timestamp.
    pub retention_ms: BTreeMap<String, Option<i64>>,
}

impl Sources {
    pub fn new(tables: Vec<Source>, topics: Vec<TopicMetadata>) -> Self {
        Sources {
            tables,
            topics,
            retention_ms: BTreeMap::new(),
        }
    }
}

pub(in crate::core) struct TablePlan {
    outbox: Outbox,
    /// The column mapping. Its `headers` hold all the columns of `layout`, not only the record's headers.
    pub mapping: Mapping,
    pub layout: ColumnLayout,
    catalog: Vec<Column>,
    /// The destination topic, if it is the same for all events and was known at the start.
    pub fixed_topic: Option<TopicIndex>,
}

impl TablePlan {
    pub(in crate::core) fn new(
        Source {
            outbox,
            oid,
            shared,
            columns,
        }: Source,
        topics: &Topics,
    ) -> Self {
        let (layout, headers) = ColumnLayout::new(&outbox);
        let Outbox {
            schema,
            table,
            id,
            key,
            payload,
            ..
        } = outbox.clone();
        TablePlan {
            mapping: Mapping {
                schema,
                table,
                oid,
                id,
                key,
                payload,
                headers,
                shared,
            },
            layout,
            catalog: columns,
            fixed_topic: outbox.topic.fixed().and_then(|name| topics.find(name)),
            outbox,
        }
    }

    /// Finds the configured columns in `relation`. Fails if a required column is missing. `table` is
    /// this table's index.
    pub(in crate::core) fn bind(
        &self,
        table: u16,
        relation: Relation,
    ) -> Result<RowFormat, BindError> {
        let (outbox, mut extended) = (&self.outbox, relation.clone());
        // A message that is not delayed need not have the member that would say so.
        let is_absent = |column| {
            outbox.prefix.is_some()
                && outbox.member(column).is_none()
                && column.find(&relation).is_err()
        };
        let delayed = outbox
            .delayed
            .as_ref()
            .filter(|delayed| !is_absent(&delayed.column));
        let payload = outbox.member(&outbox.payload).filter(|_| {
            outbox.payload != outbox.id && !outbox.key_parts().contains(&outbox.payload)
        });
        let key = outbox
            .key_template()
            .filter(|_| outbox.key.find(&relation).is_err());
        let members = BoundMembers::bind(
            &outbox.members,
            payload,
            outbox.leaves_out_missing,
            key,
            delayed,
            &mut extended,
        )?;
        let binding = Binding::new(&self.mapping, &extended, self.layout.optional)?;

        let column = |names: &ColumnName| {
            let found = &extended.columns[names.find(&extended)?];
            let known = self
                .catalog
                .iter()
                .find(|known| known.name == found.name && outbox.member(names).is_none());
            Ok(known.cloned().unwrap_or_else(|| Column {
                name: found.name.clone(),
                type_oid: found.type_oid,
                type_modifier: -1,
                optional: true,
                ..Column::default()
            }))
        };
        let mut shown = self
            .mapping
            .columns()
            .take(3 + self.layout.headers.end)
            .map(column);
        let converts = RecordSettings::of(outbox).converts
            || !shown.all(|column: Result<_, BindError>| {
                column.is_ok_and(|column| column.type_oid != BYTEA_OID)
            });
        let (key, payload) = (column(&outbox.key)?, column(&outbox.payload)?);
        Ok(RowFormat {
            table,
            relation,
            binding,
            id: column(&outbox.id)?,
            key_kind: InputKind::of_type(key.type_oid),
            value_kind: if outbox.envelope.is_empty() {
                InputKind::of_type(payload.type_oid)
            } else {
                InputKind::Json
            },
            key,
            payload,
            others: self
                .mapping
                .headers
                .iter()
                .map(|(_, names)| column(names).ok())
                .collect(),
            converts,
            members,
            defect: None,
            lacks_payload: false,
        })
    }

    /// Returns the values from which an event's topic is built.
    pub(in crate::core) fn topic_values<'a>(
        &self,
        fields: &OutboxEvent<'a>,
    ) -> impl Iterator<Item = Option<&'a [u8]>> {
        fields.headers[self.layout.topic.clone()]
            .iter()
            .map(|(_, value)| *value)
    }

    /// Returns the topic that an event is meant for, if it has one.
    pub(in crate::core) fn topic_of(&self, fields: &OutboxEvent<'_>) -> Option<String> {
        let topic = self.outbox.topic.topic(self.topic_values(fields));
        Some(topic.ok()?.into_owned())
    }

    /// Drafts an event's record with the text of its key and its payload, and without headers.
    #[inline(always)]
    pub(in crate::core) fn draft<'a>(
        &self,
        event: &Event<'_>,
        fields: &OutboxEvent<'a>,
        topic: &TopicMetadata,
    ) -> Result<Draft<'a>, Unpublishable> {
        let Some(id) = fields.id else {
            return Err(Unpublishable::NullId);
        };
        if fields.key.is_none() && self.outbox.null_key == NullKey::Refuse {
            return Err(Unpublishable::NullKey);
        }
        // If the partition column is NULL or not configured, the key determines the partition.
        let partition = self.layout.partition.and_then(|at| fields.headers[at].1);
        Ok(Draft {
            id,
            key: fields.key,
            value: fields.payload,
            headers: Vec::new(),
            partition: partition
                .map(|value| parse_partition(value, topic))
                .transpose()?,
            partitioner: self.outbox.partitioner,
            timestamp_ms: self.timestamp_ms(event, fields),
        })
    }

    #[inline]
    fn timestamp_ms(&self, event: &Event<'_>, fields: &OutboxEvent<'_>) -> Option<i64> {
        let of_column = |unit| {
            let at = self.layout.time?;
            convert::time_ms(
                event.format.others[at].as_ref()?,
                unit,
                fields.headers[at].1?,
            )
            .ok()
        };
        let committed = || Some(unix_ms(event.origin.commit_time_micros));
        match self.outbox.timestamp {
            Time::Produce => None,
            Time::Commit => committed(),
            Time::Column(_, unit) => of_column(unit).or_else(committed),
        }
    }

    /// Returns the table's qualified name.
    pub(in crate::core) fn name(&self) -> String {
        self.outbox.name()
    }

    pub(in crate::core) fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    pub(in crate::core) fn is_named_as(&self, relation: &Relation) -> bool {
        self.mapping.schema == relation.schema && self.mapping.table == relation.name
    }

    pub(in crate::core) fn on_poison(&self) -> &OnPoison {
        &self.outbox.on_poison
    }

    /// Decodes the value of the id header back to the text of the id column.
    pub(crate) fn decode_id(&self, header: &str) -> String {
        String::from_utf8_lossy(&self.outbox.plain_header(header.as_bytes())).into_owned()
    }
}

fn parse_partition(value: &[u8], topic: &TopicMetadata) -> Result<i32, Unpublishable> {
    let text = String::from_utf8_lossy(value);
    let number = text
        .parse()
        .ok()
        .filter(|number| (0..topic.partitions).contains(number));
    number.ok_or_else(|| Unpublishable::Partition {
        partition: text.into_owned(),
        topic: topic.name.clone(),
        partitions: topic.partitions,
    })
}
