//! The first release's description of a table: one fixed topic, and headers from columns. [`Outbox`] replaces it.

use crate::core::event::{Header, Outbox, Time};
use crate::core::outbox::{ColumnName, Mapping, OutboxEvent};
use crate::core::router::{Draft, ID_HEADER, Record, TopicMetadata, Unpublishable, unix_ms};
use crate::core::topics::TopicPattern;

/// The destination topic and the timestamp source for the events of one outbox table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route {
    pub topic: Topic,
    pub timestamp: Timestamp,
}

/// How the topic of an event is chosen.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Topic {
    Fixed(TopicMetadata),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Timestamp {
    /// The record carries the time at which it is produced, as with Debezium.
    #[default]
    Produce,
    /// The record carries the transaction's commit time, by the database server's clock.
    Commit,
}

/// A table that a relay publishes.
#[derive(Debug, Clone)]
pub struct Table {
    pub mapping: Mapping,
    pub route: Route,
}

impl From<&Table> for Outbox {
    fn from(Table { mapping, route }: &Table) -> Self {
        let Topic::Fixed(topic) = &route.topic;
        let header =
            |(name, column): &(String, ColumnName)| Header::Column(name.clone(), column.clone());
        Outbox {
            id: mapping.id.clone(),
            key: mapping.key.clone(),
            payload: mapping.payload.clone(),
            headers: mapping.headers.iter().map(header).collect(),
            timestamp: match route.timestamp {
                Timestamp::Produce => Time::Produce,
                Timestamp::Commit => Time::Commit,
            },
            ..Outbox::new(
                &mapping.schema,
                &mapping.table,
                TopicPattern::constant(&topic.name),
            )
        }
    }
}

/// Builds the Kafka record for an event. Fails if the id or the key is NULL, or if the record is
/// too large.
pub fn route<'a>(
    route: &'a Route,
    event: OutboxEvent<'a>,
    commit_time_micros: i64,
) -> Result<Record<'a>, Unpublishable> {
    let Some(id) = event.id else {
        return Err(Unpublishable::NullId);
    };
    if event.key.is_none() {
        return Err(Unpublishable::NullKey);
    }
    let Topic::Fixed(topic) = &route.topic;
    let mut headers = event.headers;
    headers.insert(0, (ID_HEADER, Some(id)));
    let timestamp_ms = (route.timestamp == Timestamp::Commit).then(|| unix_ms(commit_time_micros));
    let draft = Draft {
        key: event.key,
        value: event.payload,
        headers,
        timestamp_ms,
        ..Draft::default()
    };
    Ok(draft.finish(topic)?.0)
}
