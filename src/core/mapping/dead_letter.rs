//! Builds what replaces an unpublishable event: its stored copy, or its dead letter. That has the
//! row's raw bytes, with headers that identify the event and give the reason.

use std::borrow::Cow;

use crate::core::delivery::quarantine::{Disposition, QuarantinedEvent};
use crate::core::formats::convert::bytea;
use crate::core::mapping::outbox_event::{BYTEA_OID, OutboxEvent};
use crate::core::mapping::plan::TablePlan;
use crate::core::mapping::record::{Draft, Record, TopicMetadata, Unpublishable};
use crate::core::mapping::row::Event;
use crate::core::wal::pgoutput::encode;
use crate::core::wal::pgoutput::texts::unmarked;

/// The dead-letter header that says why the event could not be published.
pub const REASON: &str = "dead_letter_reason";
pub const TABLE: &str = "dead_letter_table";
pub const LSN: &str = "dead_letter_lsn";
pub const TOPIC: &str = "dead_letter_topic";
pub const KEY: &str = "dead_letter_key";
/// The header that names the table which holds the payload, if the dead letter could not include
/// it.
pub const KEPT: &str = "dead_letter_kept_in";

/// Describes an event as parked, with its row as pgoutput's Relation and Insert messages. The stored
/// row of a logical decoding message has only its content.
#[cold]
pub(in crate::core) fn parked(
    plan: &TablePlan,
    event: &Event<'_>,
    why: Option<String>,
) -> Box<QuarantinedEvent> {
    let (relation, origin, mut insert) = (&event.format.relation, event.origin, Vec::new());
    let description = match content(plan, event) {
        Some(content) => {
            encode::insert(relation.oid, [Some(content)].into_iter(), &mut insert);
            encode::relation(
                relation.oid,
                &relation.schema,
                &relation.name,
                [("content", BYTEA_OID, -1)].into_iter(),
            )
        }
        None => {
            encode::insert(relation.oid, event.values(), &mut insert);
            relation.encode()
        }
    };
    insert.shrink_to_fit();
    Box::new(QuarantinedEvent {
        table: relation.oid,
        table_name: plan.name(),
        place: origin.place,
        row: origin.row,
        message: origin.message,
        commit_time_micros: origin.commit_time_micros,
        event_id: event.name(),
        key: event.key().map(Cow::into_owned),
        way: Disposition::Parked,
        why,
        bytes: insert.len() as u64,
        messages: Some((description, insert)),
    })
}

/// Returns the content of a logical decoding message, which is its row's last column.
fn content<'a>(plan: &TablePlan, event: &Event<'a>) -> Option<&'a [u8]> {
    plan.outbox().prefix.as_ref().and(event.values().last()?)
}

/// Builds dead letters, and keeps the parts of the last one that its event does not hold.
#[derive(Default)]
pub(in crate::core) struct DeadLetterBuilder {
    event_id: String,
    details: Vec<(&'static str, String)>,
    payload: Vec<u8>,
}

impl DeadLetterBuilder {
    /// Builds the dead letter, omitting the payload if it does not fit, and updates `quarantined`.
    /// Returns the record and its size.
    #[cold]
    pub(in crate::core) fn build<'a>(
        &'a mut self,
        plan: &'a TablePlan,
        event: &Event<'a>,
        fields: OutboxEvent<'a>,
        may_have_payload: bool,
        quarantined: &mut QuarantinedEvent,
        topic: &'a TopicMetadata,
    ) -> Result<(Record<'a>, usize), Unpublishable> {
        let why = quarantined.why.clone().unwrap_or_default();
        self.event_id.clone_from(&quarantined.event_id);
        self.details = vec![
            (REASON, why.clone()),
            (TABLE, plan.name()),
            (LSN, quarantined.place.to_string()),
        ];
        self.details
            .extend(plan.topic_of(&fields).map(|topic| (TOPIC, topic)));
        // No table keeps the other members of a message, so its dead letter has the whole content.
        let content = content(plan, event);
        let mut payload = content.or(fields.payload).map(unmarked);
        if let (None, Some(text), BYTEA_OID) = (content, payload, event.format.payload.type_oid) {
            self.payload.clear();
            bytea(text, &mut self.payload);
            payload = Some(&self.payload);
        }
        let (id, key) = (
            fields.id.map_or(self.event_id.as_bytes(), unmarked),
            fields.key.map(unmarked),
        );
        let mut details = vec![(plan.outbox().id_header.as_str(), Some(id))];
        details.extend(
            self.details
                .iter()
                .map(|(name, value)| (*name, Some(value.as_bytes()))),
        );
        details.extend(key.and(Some((KEY, key))));
        let build = |value, more: Vec<_>| {
            let headers = [details.clone(), more].concat();
            Draft {
                id,
                key,
                value,
                headers,
                partitioner: plan.outbox().partitioner,
                ..Draft::default()
            }
            .finish(topic)
        };

        quarantined.way = Disposition::DeadLetter;
        let columns = fields.headers[plan.layout.headers.clone()]
            .iter()
            .filter(|(name, _)| !name.is_empty())
            .filter(|(_, value)| value.is_some() || !plan.outbox().omits_null_headers);
        if may_have_payload
            && let Ok(whole) = build(
                payload,
                columns
                    .map(|(name, value)| (*name, value.map(unmarked)))
                    .collect(),
            )
        {
            quarantined.messages = None;
            return Ok(whole);
        }
        build(None, vec![(KEPT, Some(b"outbox_tailer.set_aside"))]).or(Err(Unpublishable::Refused(
            format!(
                "{why}; the event's dead letter is too large as well, even without the payload"
            ),
        )))
    }
}
