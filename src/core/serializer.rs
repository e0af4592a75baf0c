//! Encodes the key and the value of a drafted record as Avro, with the schemas of the event's subjects.

use crate::core::event::Outbox;
use crate::core::event_position::EventPosition;
use crate::core::outbox::OutboxEvent;
use crate::core::plan::TablePlan;
use crate::core::router::Unpublishable;
use crate::core::row::{Event, RowFormat};
use crate::core::schemas::{
    AvroInput, InputKind, SchemaCache, SchemaName, SchemaRequest, UnfitSchema,
};
use crate::core::subject::{SchemaChoice, subject_name};

/// The reason why an event has no record, for now or for good.
pub(super) enum NoRecord {
    NeedsTopic(String),
    NeedsSchema(Box<SchemaRequest>),
    Unpublishable(Unpublishable),
}

impl From<Unpublishable> for NoRecord {
    fn from(why: Unpublishable) -> Self {
        NoRecord::Unpublishable(why)
    }
}

/// Returns whether the value of a drafted record is JSON, bytes or text.
pub(super) fn value_kind(outbox: &Outbox, format: &RowFormat) -> InputKind {
    if outbox.envelope.is_empty() {
        InputKind::of_type(format.payload.type_oid)
    } else {
        InputKind::Json
    }
}

/// Returns the name that `payload_record` gives an event's Avro record, or `None` if it is not set.
pub(super) fn record_name<'a>(
    plan: &TablePlan,
    fields: &OutboxEvent<'_>,
    buffer: &'a mut Vec<u8>,
) -> Result<Option<&'a [u8]>, Unpublishable> {
    let Some(template) = &plan.outbox().payload_record else {
        return Ok(None);
    };
    template.write(
        "",
        &fields.headers[plan.layout.payload_record.clone()],
        buffer,
    )?;
    Ok(Some(buffer))
}

/// Encodes one event after another, and reuses its buffers.
#[derive(Default)]
pub(super) struct AvroSerializer {
    key: Part,
    value: Part,
    /// The last event that did not fit its schema.
    unfit: Option<(EventPosition, UnfitSchema)>,
}

/// The key or the value of the current event.
#[derive(Default)]
struct Part {
    subject: Vec<u8>,
    record: Vec<u8>,
    /// The reason why the subject or the record has no name. It does not matter for a null.
    unnamed: Option<Unpublishable>,
    encoded: Vec<u8>,
}

/// The key and the value of a record, and the number of objects in them that fit several branches of a union.
type Encoded<'a> = (Option<&'a [u8]>, Option<&'a [u8]>, u32);

impl AvroSerializer {
    pub(super) fn unfit_schema(&self, place: EventPosition) -> Option<&UnfitSchema> {
        let (at, schema) = self.unfit.as_ref()?;
        (*at == place).then_some(schema)
    }

    /// Derives the subjects and the record's name from an event's columns.
    pub(super) fn choose_schemas(
        &mut self,
        plan: &TablePlan,
        fields: &OutboxEvent<'_>,
        topic: &str,
    ) {
        let (outbox, layout) = (plan.outbox(), &plan.layout);
        for (part, choice, columns) in [
            (&mut self.key, &outbox.key_schema, &layout.key_subject),
            (
                &mut self.value,
                &outbox.payload_schema,
                &layout.payload_subject,
            ),
        ] {
            let columns = &fields.headers[columns.clone()];
            part.unnamed = choice.as_ref().and_then(|choice| {
                choice
                    .subject
                    .write(topic, columns, &mut part.subject)
                    .err()
            });
        }
        if let Err(why) = record_name(plan, fields, &mut self.value.record) {
            self.value.unnamed = Some(why);
        }
    }

    /// Encodes the key and the value that were drafted after [`Self::choose_schemas`]. A null stays
    /// null, and needs no schema.
    #[inline(never)]
    pub(super) fn encode<'a>(
        &'a mut self,
        outbox: &Outbox,
        event: &Event<'_>,
        schemas: &SchemaCache,
        key: Option<&'a [u8]>,
        value: Option<&'a [u8]>,
    ) -> Result<Encoded<'a>, NoRecord> {
        let (place, mut ambiguous) = (event.origin.place, 0);
        let request = |name| {
            NoRecord::NeedsSchema(Box::new(SchemaRequest {
                name,
                commit_lsn: place.commit_lsn,
            }))
        };
        let mut encode =
            |part: &'a mut Part, choice: &Option<SchemaChoice>, bytes, kind, is_key: bool| {
                let (&Some(SchemaChoice { version, .. }), Some(bytes)) = (choice, bytes) else {
                    return Ok(bytes);
                };
                part.unnamed.take().map_or(Ok(()), Err)?;
                let is_record_named = !is_key && outbox.payload_record.is_some();
                let input = AvroInput {
                    bytes,
                    kind,
                    is_key,
                    record: is_record_named.then_some(&part.record),
                };
                let Some(cached) = schemas.get(&part.subject, version, input) else {
                    return Err(request(SchemaName {
                        subject: subject_name(&part.subject)?.to_owned(),
                        version,
                        is_key,
                        is_record_named,
                    }));
                };
                let schema = &cached.schema;
                ambiguous += input
                    .encode(&schema.avro, schema.id, &mut part.encoded)
                    .map_err(|error| {
                        let mut name = cached.name.clone();
                        // The application might have been deployed with a newer schema.
                        if name.follows_latest() && cached.current_until < place.commit_lsn {
                            return request(name);
                        }
                        self.unfit = Some((
                            place,
                            UnfitSchema {
                                name: name.clone(),
                                id: schema.id,
                            },
                        ));
                        name.version = Some(schema.version);
                        let what = if is_key { "key" } else { "payload" };
                        Unpublishable::Refused(format!("the {what} does not fit {name}: {error}"))
                            .into()
                    })?;
                Ok(Some(&part.encoded[..]))
            };
        let key = encode(
            &mut self.key,
            &outbox.key_schema,
            key,
            InputKind::of_type(event.format.key.type_oid),
            true,
        )?;
        let value = encode(
            &mut self.value,
            &outbox.payload_schema,
            value,
            value_kind(outbox, event.format),
            false,
        )?;
        Ok((key, value, ambiguous))
    }
}
