//! Encodes the key and the value of a drafted record as Avro, with the schemas of the event's subjects.

use crate::core::convert::unexpanded::UnexpandedReason;
use crate::core::event_position::Lsn;
use crate::core::outbox::OutboxEvent;
use crate::core::plan::{BoundColumns, DraftRecord, TablePlan};
use crate::core::router::{TopicMetadata, Unpublishable};
use crate::core::row::EventOrigin;
use crate::core::schemas::{AvroInput, SchemaCache, SchemaName, SchemaRequest};
use crate::core::subject::{SchemaChoice, subject_name};

/// The buffers that are reused for each event.
#[derive(Default)]
pub(super) struct AvroBuffers {
    key: PartBuffers,
    value: PartBuffers,
}

#[derive(Default)]
struct PartBuffers {
    subject: Vec<u8>,
    encoded: Vec<u8>,
}

/// The reason why an event has not been encoded.
pub(super) enum NotEncoded {
    NeedsSchema(Box<SchemaRequest>),
    Unpublishable(Unpublishable),
}

impl From<Unpublishable> for NotEncoded {
    fn from(why: Unpublishable) -> Self {
        NotEncoded::Unpublishable(why)
    }
}

/// Drafts the records of a table that uses Avro for its keys, its values or both.
pub(super) struct AvroSerializer<'a> {
    pub plan: &'a TablePlan,
    pub bound: &'a BoundColumns,
    pub topic: &'a TopicMetadata,
    pub schemas: &'a SchemaCache,
    pub origin: EventOrigin,
}

impl<'a> AvroSerializer<'a> {
    /// Works like [`TablePlan::draft`]. A null key or value stays null, and needs no schema.
    pub(super) fn draft(
        &self,
        event: OutboxEvent<'a>,
        buffer: &'a mut Vec<u8>,
        AvroBuffers { key, value }: &'a mut AvroBuffers,
        unexpanded: &mut Option<UnexpandedReason>,
    ) -> Result<DraftRecord<'a>, NotEncoded> {
        let AvroSerializer { plan, bound, .. } = *self;
        let subject = |choice: &'a Option<SchemaChoice>,
                       columns: &[(&str, Option<&'a [u8]>)],
                       out: &mut Vec<u8>| {
            let choice = choice.as_ref()?;
            let values = columns.iter().map(|(_, value)| *value);
            let written = choice.subject.write(&self.topic.name, values, out);
            Some(written.map(|()| choice.version))
        };
        let key_version = subject(
            &plan.outbox().key_schema,
            &event.headers[plan.layout.key_subject.clone()],
            &mut key.subject,
        );
        let value_version = subject(
            &plan.outbox().payload_schema,
            &event.headers[plan.layout.payload_subject.clone()],
            &mut value.subject,
        );
        let time = self.origin.commit_time_micros;
        let mut draft = plan.draft(bound, self.topic, event, time, buffer, unexpanded)?;
        if let Some((version, bytes)) = key_version.zip(draft.key) {
            let input = AvroInput {
                bytes,
                kind: bound.key_kind(),
                is_key: true,
            };
            draft.key = Some(self.encode(input, version?, key)?);
        }
        if let Some((version, bytes)) = value_version.zip(draft.value) {
            let input = AvroInput {
                bytes,
                kind: plan.value_kind(bound),
                is_key: false,
            };
            draft.value = Some(self.encode(input, version?, value)?);
        }
        Ok(draft)
    }

    fn encode(
        &self,
        input: AvroInput<'_>,
        version: Option<u32>,
        PartBuffers { subject, encoded }: &'a mut PartBuffers,
    ) -> Result<&'a [u8], NotEncoded> {
        let commit_lsn = self.origin.place.commit_lsn;
        let Some(cached) = self.schemas.get(subject, version, input.is_key) else {
            let name = SchemaName {
                subject: subject_name(subject)?.to_owned(),
                version,
                is_key: input.is_key,
            };
            return Err(request(name, commit_lsn));
        };
        let schema = &cached.schema;
        match input.encode(&schema.avro, schema.id, encoded) {
            Ok(()) => Ok(encoded.as_slice()),
            // The application might have been deployed with a newer schema.
            Err(_) if cached.name.follows_latest() && cached.current_until < commit_lsn => {
                Err(request(cached.name.clone(), commit_lsn))
            }
            Err(error) => {
                let what = if input.is_key { "key" } else { "payload" };
                let name = SchemaName {
                    version: Some(schema.version),
                    ..cached.name.clone()
                };
                let why = format!("the {what} does not fit {name}: {error}");
                Err(Unpublishable::Refused(why).into())
            }
        }
    }
}

#[cold]
fn request(name: SchemaName, commit_lsn: Lsn) -> NotEncoded {
    NotEncoded::NeedsSchema(Box::new(SchemaRequest { name, commit_lsn }))
}
