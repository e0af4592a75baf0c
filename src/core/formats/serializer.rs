//! Encodes the key and the value of a drafted record as Avro, with the schemas of the event's subjects.

use crate::core::formats::schemas::{
    AvroInput, SchemaCache, SchemaName, SchemaRequest, UnfitSchema,
};
use crate::core::formats::subject::subject_name;
use crate::core::mapping::outbox_event::OutboxEvent;
use crate::core::mapping::plan::TablePlan;
use crate::core::mapping::record::Unpublishable;
use crate::core::mapping::row::Event;
use crate::core::wal::event_position::EventPosition;

/// The reason why an event has no record, for now or for good.
pub(in crate::core) enum NoRecord {
    NeedsTopic(String),
    NeedsSchema(Box<SchemaRequest>),
    Unpublishable(Unpublishable),
}

impl From<Unpublishable> for NoRecord {
    fn from(why: Unpublishable) -> Self {
        NoRecord::Unpublishable(why)
    }
}

/// Returns the name that `payload_record` gives an event's Avro record, or `None` if it is not set.
pub(in crate::core) fn record_name<'a>(
    plan: &TablePlan,
    fields: &OutboxEvent<'_>,
    buffer: &'a mut Vec<u8>,
) -> Result<Option<&'a [u8]>, Unpublishable> {
    let Some(template) = &plan.outbox().payload_record else {
        return Ok(None);
    };
    template.write("", &fields.headers[plan.layout.subjects.clone()], buffer)?;
    Ok(Some(buffer))
}

/// Encodes one event after another, and reuses its buffers.
#[derive(Default)]
pub(in crate::core) struct AvroSerializer {
    subject: Vec<u8>,
    record: Vec<u8>,
    key: Vec<u8>,
    value: Vec<u8>,
    /// The last event that did not fit its schema.
    pub unfit: Option<(EventPosition, UnfitSchema)>,
}

type KeyAndValue<'a> = (Option<&'a [u8]>, Option<&'a [u8]>);

impl AvroSerializer {
    /// Encodes a key and a value, and returns them with the number of objects in them that fit
    /// several branches of a union. A null stays null, and needs no schema.
    #[inline(never)]
    pub(in crate::core) fn encode<'a>(
        &'a mut self,
        plan: &TablePlan,
        event: &Event<'_>,
        fields: &OutboxEvent<'_>,
        topic: &str,
        schemas: &SchemaCache,
        (mut key, mut value): KeyAndValue<'a>,
    ) -> Result<(KeyAndValue<'a>, u32), NoRecord> {
        let (outbox, place, mut ambiguous) = (plan.outbox(), event.origin.place, 0);
        let request = |name| {
            NoRecord::NeedsSchema(Box::new(SchemaRequest {
                name,
                commit_lsn: place.commit_lsn,
            }))
        };
        for (is_key, choice, part, encoded) in [
            (true, &outbox.key_schema, &mut key, &mut self.key),
            (false, &outbox.payload_schema, &mut value, &mut self.value),
        ] {
            let (Some(choice), Some(bytes)) = (choice, *part) else {
                continue;
            };
            let (kind, record) = if is_key {
                (event.format.key_kind, None)
            } else {
                (
                    event.format.value_kind,
                    record_name(plan, fields, &mut self.record)?,
                )
            };
            let input = AvroInput {
                bytes,
                kind,
                is_key,
                record,
            };
            let columns = &fields.headers[plan.layout.subjects.clone()];
            choice.subject.write(topic, columns, &mut self.subject)?;
            let Some(cached) = schemas.get(&self.subject, choice.version, input) else {
                return Err(request(SchemaName {
                    subject: subject_name(&self.subject)?.to_owned(),
                    version: choice.version,
                    is_key,
                    is_record_named: record.is_some(),
                }));
            };
            let (name, schema) = (&cached.name, &cached.schema);
            match input.encode(&schema.avro, schema.id, encoded) {
                Ok(objects) => ambiguous += objects,
                // The application might have been deployed with a newer schema.
                Err(_) if name.follows_latest() && cached.current_until < place.commit_lsn => {
                    return Err(request(name.clone()));
                }
                Err(error) => {
                    let (mut name, id) = (name.clone(), schema.id);
                    self.unfit = Some((
                        place,
                        UnfitSchema {
                            name: name.clone(),
                            id,
                        },
                    ));
                    name.version = Some(schema.version);
                    let why = format!("the {} does not fit {name}: {error}", name.part());
                    return Err(Unpublishable::Refused(why).into());
                }
            }
            *part = Some(encoded);
        }
        Ok(((key, value), ambiguous))
    }
}
