//! Decides whether an event is published, parked, dead-lettered or skipped. Routing changes no
//! state, so it can be repeated and previewed.

use std::collections::{BTreeMap, BTreeSet};

use crate::core::delivery::quarantine::{Quarantine, QuarantinedEvent};
use crate::core::formats::convert::unexpanded::UnexpandedReason;
use crate::core::formats::schemas::{
    InputKind, SchemaCache, SchemaRequest, UnfitSchema, decode_key,
};
use crate::core::formats::serializer::{self, AvroSerializer, NoRecord};
use crate::core::mapping::compose::compose;
use crate::core::mapping::dead_letter::{self, DeadLetterBuilder};
use crate::core::mapping::member::MemberValues;
use crate::core::mapping::outbox_config::{OnPoison, Outbox};
use crate::core::mapping::outbox_event::{BindError, OutboxEvent};
use crate::core::mapping::plan::{Sources, TablePlan};
use crate::core::mapping::record::{Record, TopicMetadata, Unpublishable};
use crate::core::mapping::row::{Event, RowFormat};
use crate::core::mapping::topics::{TopicCache, TopicIndex, Topics};
pub use crate::core::mapping::unpublishable::UnpublishableEvent;
use crate::core::text::quote;
use crate::core::wal::event_position::{EventPosition, Lsn};
use crate::core::wal::pgoutput::{Relation, texts};

/// The router's decision on how to handle an event.
pub enum RoutingDecision<'a> {
    Publish(Routed<'a>),
    /// The event is unpublishable, and this dead letter is sent instead.
    DeadLetter(Routed<'a>, Box<QuarantinedEvent>),
    /// The event must be parked, because it is unpublishable or an earlier event of its key is
    /// parked.
    Park(Box<QuarantinedEvent>),
    /// The partitions of this topic are not known yet.
    NeedsTopic(String),
    /// This schema is not cached, or the event does not fit it and there might be a newer version.
    NeedsSchema(Box<SchemaRequest>),
    /// The record's partition is blocked until an earlier record is acknowledged.
    Blocked(Partition),
    /// The event is unpublishable, and `on_poison` cannot park or dead-letter it.
    Unpublishable(Box<UnpublishableEvent>),
    /// An operator has skipped the event.
    Skip,
}

/// A topic and one of its partitions.
pub type Partition = (TopicIndex, i32);

/// A record that is ready to be sent.
pub struct Routed<'a> {
    pub record: Record<'a>,
    pub(in crate::core) topic: TopicIndex,
    /// The size of key, value and headers.
    pub(in crate::core) bytes: usize,
    /// The reason why the payload was published as a string although its format is an expanded one.
    pub(in crate::core) unexpanded: Option<UnexpandedReason>,
    /// The number of objects that fit several branches of an Avro union.
    pub(in crate::core) ambiguous: u32,
    /// Whether the event lacks the member that is the payload.
    pub(in crate::core) lacks_payload: bool,
}

impl<'a> Routed<'a> {
    #[inline(always)]
    fn new((record, bytes): (Record<'a>, usize), topic: TopicIndex) -> Self {
        Routed {
            record,
            topic,
            bytes,
            unexpanded: None,
            ambiguous: 0,
            lacks_payload: false,
        }
    }

    pub(in crate::core) fn partition(&self) -> Partition {
        (self.topic, self.record.partition)
    }
}

/// The router's settings for skipped events, UTF-8 validation and `on_poison`.
pub struct RouterOptions {
    /// The events that an operator has skipped, each with its id.
    pub skips: BTreeSet<(EventPosition, String)>,
    /// Whether to check that values are valid UTF-8, because the server has not converted them.
    pub check_text: bool,
    /// Whether to apply each table's `on_poison`. If `false`, an event that cannot be published is
    /// always [`RoutingDecision::Unpublishable`].
    pub apply_on_poison: bool,
    /// The OID and the qualified name of each table before a rename that was accepted. A row that was written
    /// under any other name might be no event.
    pub former_names: BTreeSet<(u32, String)>,
    /// The catalogs showed the configured columns after every transaction below this LSN had committed.
    pub catalogs_checked_at: Lsn,
}

impl Default for RouterOptions {
    fn default() -> Self {
        RouterOptions {
            skips: BTreeSet::new(),
            check_text: false,
            apply_on_poison: false,
            former_names: BTreeSet::new(),
            catalogs_checked_at: Lsn::from(0),
        }
    }
}

/// Buffers and caches that routing reuses. Their contents never affect a decision.
#[derive(Default)]
pub(in crate::core) struct Scratch {
    record: RecordBuffers,
    letter: DeadLetterBuilder,
    members: MemberValues,
    /// The topic of the last event that halted the stream.
    pub(in crate::core) halted_topic: Option<String>,
}

impl Scratch {
    pub(in crate::core) fn unfit_schema(&self, place: EventPosition) -> Option<&UnfitSchema> {
        let (at, schema) = self.record.avro.unfit.as_ref()?;
        (*at == place).then_some(schema)
    }
}

#[derive(Default)]
struct RecordBuffers {
    topics: TopicCache,
    converted: Vec<u8>,
    avro: AvroSerializer,
}

/// Routes events, using the outbox tables' configurations and the topics that are known so far.
pub struct Router {
    pub(in crate::core) tables: Vec<TablePlan>,
    pub(crate) topics: Topics,
    pub schemas: SchemaCache,
    /// See [`Sources::retention_ms`].
    pub retention_ms: BTreeMap<String, Option<i64>>,
    /// A larger row from the WAL might have been shortened, so it can only be skipped.
    pub row_bytes_max: usize,
    /// Topics that cannot be created, each with the reason.
    rejected_topics: BTreeMap<String, String>,
    pub(in crate::core) options: RouterOptions,
}

impl Router {
    pub fn new(sources: Sources, options: RouterOptions) -> Self {
        let mut topics = Topics::default();
        for topic in sources.topics {
            topics.add(topic);
        }
        let tables = sources
            .tables
            .into_iter()
            .map(|source| TablePlan::new(source, &topics))
            .collect();
        Router {
            tables,
            topics,
            schemas: SchemaCache::default(),
            retention_ms: sources.retention_ms,
            row_bytes_max: usize::MAX,
            rejected_topics: BTreeMap::new(),
            options,
        }
    }

    /// Binds the columns of a relation to the outbox table with its OID. Returns `None` if there is no such table.
    pub fn bind(&self, relation: Relation) -> Option<Result<RowFormat, BindError>> {
        let (table, plan) = (0..)
            .zip(&self.tables)
            .find(|(_, plan)| plan.mapping.oid == relation.oid)?;
        Some(plan.bind(table, relation))
    }

    pub fn add_topic(&mut self, topic: TopicMetadata) {
        self.topics.add(topic);
    }

    /// Makes every event for `topic` unpublishable for the reason `why`.
    pub fn reject_topic(&mut self, topic: String, why: String) {
        self.rejected_topics.insert(topic, why);
    }

    /// Clears the rejected topics, so that the next event for each one requests it again. The topic
    /// might exist by now.
    pub fn forget_rejected_topics(&mut self) {
        self.rejected_topics.clear();
    }

    pub(in crate::core) fn plan(&self, table: u16) -> &TablePlan {
        &self.tables[usize::from(table)]
    }

    /// Returns the qualified name of a table.
    pub fn table_name(&self, table: u16) -> String {
        self.plan(table).name()
    }

    /// Returns the configuration of a table.
    pub fn outbox(&self, table: u16) -> &Outbox {
        self.plan(table).outbox()
    }

    /// Returns the kind of input from which the Avro keys of these rows are encoded.
    pub fn key_kind(&self, format: &RowFormat) -> InputKind {
        format.key_kind
    }

    /// Returns the kind of input from which the Avro values of these rows are encoded.
    pub fn value_kind(&self, format: &RowFormat) -> InputKind {
        format.value_kind
    }

    /// Returns the name that `payload_record` gives an event's Avro record, if it gives one.
    pub fn record_name(&self, event: &Event<'_>) -> Option<Vec<u8>> {
        let (plan, mut members, mut name) = (
            self.plan(event.table()),
            MemberValues::default(),
            Vec::new(),
        );
        let fields = event.fields(&plan.mapping, event.members(&mut members));
        serializer::record_name(plan, &fields, &mut name)
            .ok()?
            .map(<[u8]>::to_vec)
    }

    /// Returns the key of a table's record for people to read, which means decoding an Avro key.
    pub fn shown_key(&self, table: u16, key: &[u8]) -> String {
        let decoded = self
            .outbox(table)
            .key_schema
            .as_ref()
            .and_then(|_| decode_key(&self.schemas.schema_of(key, true)?.avro, key));
        decoded.unwrap_or_else(|| String::from_utf8_lossy(key).into_owned())
    }

    /// Decides how to handle an event, given the quarantine and the blocked partitions.
    #[inline(always)] // saves copying the record
    pub(in crate::core) fn route<'a>(
        &'a self,
        event: &Event<'a>,
        quarantine: &Quarantine,
        blocked: &BTreeSet<Partition>,
        scratch: &'a mut Scratch,
    ) -> RoutingDecision<'a> {
        if event.tuple_bytes() > self.row_bytes_max {
            return self.oversized(event);
        }
        let plan = self.plan(event.table());
        let members = event.members(&mut scratch.members);
        // Building a record consumes its fields, so the rare cases extract them again.
        let fields = || event.fields(&plan.mapping, members);
        let own = event.fields(&plan.mapping, members);
        let place = event.origin.place;
        let rejection = || {
            quarantine
                .is_rejected(place)
                .then(|| quarantine.rejection(place, &event.name()))?
        };

        // The reason is `None` for an event that is only parked behind an earlier event of its key.
        let reason = if event.origin.has_dead_letter {
            // The witness record does not hold the reason, so it is determined again.
            Some(match rejection() {
                Some(rejection) => rejection.why.clone(),
                None => match self.record(plan, event, own, members, &mut scratch.record) {
                    Ok(_) => {
                        "the event's dead letter was published by an earlier streaming session"
                            .to_owned()
                    }
                    Err(NoRecord::Unpublishable(why)) => why.to_string(),
                    Err(needed) => return self.without_record(event, needed),
                },
            })
        } else if !self.options.skips.is_empty() && self.is_skipped(event) {
            return RoutingDecision::Skip;
        } else if !quarantine.is_empty() && quarantine.is_parked(plan.mapping.oid, own.key) {
            None
        } else if !quarantine.is_empty()
            && let Some(rejection) = rejection()
        {
            Some(rejection.why.clone())
        } else {
            match self.record(plan, event, own, members, &mut scratch.record) {
                Ok(routed) if !blocked.is_empty() && blocked.contains(&routed.partition()) => {
                    return RoutingDecision::Blocked(routed.partition());
                }
                Ok(routed) => return RoutingDecision::Publish(routed),
                Err(NoRecord::Unpublishable(why))
                    if self.options.apply_on_poison && *plan.on_poison() != OnPoison::Stop =>
                {
                    Some(why.to_string())
                }
                Err(problem) => {
                    scratch.halted_topic = plan.topic_of(&fields());
                    return self.without_record(event, problem);
                }
            }
        };
        let mut quarantined = dead_letter::parked(plan, event, reason);
        let (OnPoison::DeadLetter(topic), Some(_)) = (plan.on_poison(), &quarantined.why) else {
            return RoutingDecision::Park(quarantined);
        };
        if let Some(request) = self.unseen_schema(plan, event, &fields()) {
            return RoutingDecision::NeedsSchema(request);
        }
        let letter = self
            .topics
            .find(topic)
            .ok_or_else(|| self.unknown_topic(topic.clone()))
            .and_then(|topic| {
                let may_have_payload =
                    rejection().is_none_or(|rejection| !rejection.dead_letter_rejected);
                let letter = scratch.letter.build(
                    plan,
                    event,
                    fields(),
                    may_have_payload,
                    &mut quarantined,
                    self.topics.get(topic),
                )?;
                Ok(Routed::new(letter, topic))
            });
        match letter {
            Ok(routed) if blocked.contains(&routed.partition()) => {
                RoutingDecision::Blocked(routed.partition())
            }
            Ok(routed) => RoutingDecision::DeadLetter(routed, quarantined),
            Err(problem) => self.without_record(event, problem),
        }
    }

    /// Requests a schema that an unpublishable event's record would have had. A dead letter has the
    /// event in clear, so it must wait as well if that schema wants encryption.
    #[cold]
    fn unseen_schema(
        &self,
        plan: &TablePlan,
        event: &Event<'_>,
        fields: &OutboxEvent<'_>,
    ) -> Option<Box<SchemaRequest>> {
        let topic = plan.topic_of(fields)?;
        self.topics.find(&topic)?; // otherwise its subject might never exist
        let parts = [(fields.key, None), (None, fields.payload)];
        parts.into_iter().find_map(|part| {
            let mut avro = AvroSerializer::default();
            match avro.encode(plan, event, fields, &topic, &self.schemas, part) {
                Err(NoRecord::NeedsSchema(request)) => Some(request),
                _ => None,
            }
        })
    }

    #[cold]
    fn oversized(&self, event: &Event<'_>) -> RoutingDecision<'static> {
        if self.is_skipped(event) {
            return RoutingDecision::Skip;
        }
        let why = Unpublishable::Refused(format!(
            "its row has more than {} bytes (worker.row_bytes_max, by default a quarter of the memory limit)",
            self.row_bytes_max
        ));
        RoutingDecision::Unpublishable(self.unpublishable_event(event, why))
    }

    /// Returns the id under which an operator has skipped the event at `place`.
    pub fn skipped_id(&self, place: EventPosition) -> Option<&str> {
        let (at, id) = self.options.skips.range((place, String::new())..).next()?;
        (*at == place).then_some(id)
    }

    #[inline(never)]
    fn is_skipped(&self, event: &Event<'_>) -> bool {
        let place = event.origin.place;
        let from_here = self.options.skips.range((place, String::new())..);
        from_here
            .take_while(|(at, _)| *at == place)
            .any(|(_, id)| quote::is_stored_as(&event.name(), id))
    }

    /// Builds an event's own record: finds its topic, drafts it, converts it, encodes it, and places it.
    #[inline(always)]
    fn record<'a>(
        &'a self,
        plan: &'a TablePlan,
        event: &Event<'a>,
        fields: OutboxEvent<'a>,
        members: Option<&MemberValues>,
        buffers: &'a mut RecordBuffers,
    ) -> Result<Routed<'a>, NoRecord> {
        if let Some(problem) = members
            .and_then(|members| members.problem.as_ref())
            .or(event.format.defect.as_ref())
        {
            return Err(Unpublishable::Refused(problem.clone()).into());
        }
        if self.options.check_text
            && let Some(column) = fields.first_non_utf8_column(&plan.mapping)
        {
            return Err(Unpublishable::NoText {
                column: column.clone(),
            }
            .into());
        }
        let outbox = plan.outbox();
        let index = match plan.fixed_topic {
            Some(index) => index,
            None => (buffers.topics)
                .resolve(
                    event.table(),
                    &outbox.topic,
                    plan.topic_values(&fields),
                    &self.topics,
                )?
                .map_err(|name| self.unknown_topic(name))?,
        };
        let (topic, mut unexpanded, mut ambiguous) = (self.topics.get(index), None, 0);
        let mut draft = plan.draft(event, &fields, topic)?;
        let converts = event.format.converts;
        if converts {
            (draft.key, draft.value, draft.headers, unexpanded) =
                compose(plan, event.format, &fields, &mut buffers.converted)?;
        }
        if outbox.uses_avro() {
            let plain = (draft.key, draft.value);
            ((draft.key, draft.value), ambiguous) =
                (buffers.avro).encode(plan, event, &fields, &topic.name, &self.schemas, plain)?;
        }
        // This comes last because it consumes the fields, which saves an allocation.
        if !converts {
            draft.headers = fields.headers;
            draft.headers.truncate(plan.layout.headers.end);
            draft.headers.insert(0, (&outbox.id_header, Some(draft.id)));
        }
        let lacks_payload =
            event.format.lacks_payload || members.is_some_and(|members| members.lacks_payload);
        Ok(Routed {
            unexpanded,
            ambiguous,
            lacks_payload,
            ..Routed::new(draft.finish(topic)?, index)
        })
    }

    #[cold]
    fn unknown_topic(&self, name: String) -> NoRecord {
        match self.rejected_topics.get(&name) {
            Some(why) => Unpublishable::Refused(why.clone()).into(),
            None => NoRecord::NeedsTopic(name),
        }
    }

    #[cold]
    fn without_record(&self, event: &Event<'_>, problem: NoRecord) -> RoutingDecision<'static> {
        match problem {
            NoRecord::NeedsTopic(name) => RoutingDecision::NeedsTopic(name),
            NoRecord::NeedsSchema(request) => RoutingDecision::NeedsSchema(request),
            NoRecord::Unpublishable(why) => {
                RoutingDecision::Unpublishable(self.unpublishable_event(event, why))
            }
        }
    }

    #[cold]
    pub(in crate::core) fn unpublishable_event(
        &self,
        event: &Event<'_>,
        why: Unpublishable,
    ) -> Box<UnpublishableEvent> {
        Box::new(UnpublishableEvent {
            table: self.table_name(event.format.table),
            event_id: event.name(),
            key: event.key().map(|key| shortened_key(&key)),
            place: event.origin.place,
            why,
        })
    }
}

/// Returns a key as text. A long one is cut, because a refusal is logged, stored and served many times.
fn shortened_key(key: &[u8]) -> String {
    const WHOLE_BYTES_MAX: usize = 4096;
    const SHOWN_BYTES: usize = 100;
    if key.len() <= WHOLE_BYTES_MAX {
        return texts::display(key).into_owned();
    }
    format!("{}...", texts::display(&key[..SHOWN_BYTES]))
}
