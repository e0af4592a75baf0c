//! What becomes of each message of the stream: published, passed over, or made to wait; and which position its
//! acknowledgements make confirmable.
//!
//! No I/O, no clock, no tasks. One [`Relay`] lives as long as one `START_REPLICATION`: dropping it
//! drops everything in flight, so nothing of an earlier connection or producer can be mistaken for
//! something of this one.
//!
//! ```text
//! Wal, Keepalive ─▶ pgoutput ─▶ outbox ─▶ router ─▶ Publish(seq, record)
//!                      │ commit, keepalive             │
//!                      └───────▶ progress ◀────────────┘ Acked(seq)
//!                                   │
//!                                   ▼ confirmable position
//! ```

mod pass_over;
mod set_aside;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};

use crate::core::aside::Asides;
use crate::core::convert::unexpanded::Unexpanded;
use crate::core::event::{Header, Outbox, Time};
use crate::core::outbox::{BindError, ColumnName, Mapping, Owner, Shared};
use crate::core::pgoutput::{self, Begin, DecodeError, Message, Relation, Tuple};
use crate::core::place::{Lsn, Place, RowAt};
use crate::core::plan::{Bound, Met, Plan, Source, Sources};
use crate::core::progress::{InFlight, Position, Progress, Seq};
use crate::core::published::{Passing, Published};
use crate::core::quote;
use crate::core::router::{Record, Route, Timestamp, Topic, TopicName, Unpublishable};
use crate::core::topics::{TopicIndex, TopicPattern, Topics};
use pass_over::{Last, Pass};

/// What the relay is told.
#[derive(Debug, Clone, Copy)]
pub enum Input<'a> {
    /// The payload of one XLogData message.
    Wal(&'a [u8]),
    /// A primary keepalive: the server has sent everything before `wal_end`.
    Keepalive { wal_end: Lsn },
    /// The broker has stored the event on all in-sync replicas.
    Acked(Seq),
    /// The Kafka transaction with all events that are in flight is committed.
    Committed,
    /// The producer has given an event up; whether the broker has it is unknown. From now on
    /// nothing is published, and no position at or after the event becomes confirmable.
    Failed(Seq),
}

/// What the relay asks for.
#[derive(Debug, PartialEq, Eq)]
pub enum Output<'a> {
    Publish {
        seq: Seq,
        record: Record<'a>,
    },
    /// An operator has decided to go past this event; it counts as delivered.
    Skipped(Place),
}

/// The tables this relay publishes, in the order of the configuration.
#[derive(Debug, Clone)]
pub struct Table {
    pub mapping: Mapping,
    pub route: Route,
}

impl From<&Table> for Outbox {
    fn from(Table { mapping, route }: &Table) -> Self {
        let Topic::Fixed(topic) = &route.topic;
        let header = |(name, column): &(String, ColumnName)| Header::Column(name.clone(), column.clone());
        Outbox {
            id: mapping.id.clone(),
            key: mapping.key.clone(),
            payload: mapping.payload.clone(),
            headers: mapping.headers.iter().map(header).collect(),
            timestamp: match route.timestamp {
                Timestamp::Produce => Time::Produce,
                Timestamp::Commit => Time::Commit,
            },
            ..Outbox::new(&mapping.schema, &mapping.table, TopicPattern::constant(&topic.name))
        }
    }
}

/// An event that can never be published as it is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Poison {
    pub table: String,
    /// The event's id; its place in the WAL when that is NULL.
    pub event_id: String,
    pub key: Option<String>,
    pub place: Place,
    pub why: Unpublishable,
}

/// Why the stream cannot go on.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RelayError {
    /// The server (or something between) broke the protocol.
    #[error("cannot decode the WAL stream in the transaction at {at}: {source}")]
    Decode { at: Lsn, source: DecodeError },
    #[error("the WAL stream is out of order: {0}")]
    Protocol(&'static str),
    #[error("{table}, transaction at {at}: {source}")]
    Columns { table: String, at: Lsn, source: BindError },
    #[error(
        "{table} is now another table (OID {oid}, not {expected}): what was written to it before is not in the stream"
    )]
    Swapped { table: String, oid: u32, expected: u32 },
    #[error(
        "{} was called {} when the transaction at {at} wrote to it",
        quote::text(table),
        quote::text(now)
    )]
    Renamed { table: String, now: String, at: Lsn },
    #[error(
        "event {} of {}, key {}, transaction at {}, cannot be published: {}",
        quote::value(&.0.event_id), quote::text(&.0.table), quote::value(.0.key.as_deref().unwrap_or("NULL")),
        .0.place.commit_lsn, .0.why
    )]
    Poison(Box<Poison>),
    #[error(
        "event {} of {}, transaction at {at}, does not say that it is ours, and since {fence} every event must: something has written past the trigger of the cutover",
        quote::value(event_id),
        quote::text(table)
    )]
    Unfenced { table: String, event_id: String, at: Lsn, fence: Lsn },
    #[error(
        "the stream does not show event {} of transaction {} at {}, which was published last: the database is a restored copy, or has another history",
        quote::value(&.0.event_id), .0.xid, .0.at.commit_lsn
    )]
    Unmet(Box<Published>),
}

/// Counts of what came and made no record.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct Ignored {
    pub updates: u64,
    pub deletes: u64,
    /// TRUNCATE messages (one may name several tables).
    pub truncates: u64,
    /// Inserts into tables that are not configured.
    pub other_tables: u64,
    pub logical_messages: u64,
    pub skipped: u64,
    /// Inserts that pollers deliver.
    pub pollers: u64,
    /// Inserts that an earlier session has published.
    pub passed_over: u64,
}

impl std::ops::Add for Ignored {
    type Output = Ignored;

    fn add(self, other: Ignored) -> Ignored {
        Ignored {
            updates: self.updates + other.updates,
            deletes: self.deletes + other.deletes,
            truncates: self.truncates + other.truncates,
            other_tables: self.other_tables + other.other_tables,
            logical_messages: self.logical_messages + other.logical_messages,
            skipped: self.skipped + other.skipped,
            pollers: self.pollers + other.pollers,
            passed_over: self.passed_over + other.passed_over,
        }
    }
}

/// What a stream of the server's is held to besides. Stored rows come under the names that they are read by.
#[derive(Debug, Clone, Copy, Default)]
#[non_exhaustive]
pub struct Checks {
    /// A row that was written while its table had another name is not for us to publish.
    pub names: bool,
    /// The server has not turned the texts into UTF-8, and some may have no such form.
    pub texts: bool,
}

/// What an event waits for. Its message is to be given again once that has come.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Wait {
    /// [`Relay::meet`] is to say how many partitions it has.
    Topic(String),
    /// [`Relay::release`]: an earlier event there has to be acknowledged first.
    Partition { topic: String, partition: i32 },
}

pub struct Relay {
    tables: Vec<Plan>,
    topics: Topics,
    /// Partitions that take nothing for now.
    held: BTreeSet<(TopicIndex, i32)>,
    waits: Option<Wait>,
    /// Topics that cannot be created, each with the reason.
    rejected_topics: BTreeMap<String, String>,
    /// Room for a topic's name, and for what is written in another way than PostgreSQL prints it.
    text: Vec<u8>,
    made: Vec<u8>,
    checks: Checks,
    /// Rows an operator has decided to go past, with the id they had.
    skip: BTreeSet<(Place, String)>,
    asides: Asides,
    passing: Option<Box<Passing>>,
    /// `None`: nobody asks for it.
    last: Option<Last>,
    /// The next message was given before.
    again: bool,
    relations: BTreeMap<u32, Known>,
    transaction: Option<Transaction>,
    progress: Progress,
    failed: bool,
    /// Greatest position noted; the stream must not go back.
    last_lsn: Lsn,
    events_end: Lsn,
    commit_time_micros: Option<i64>,
    ignored: Ignored,
    unexpanded: Unexpanded,
}

/// A relation that the stream has described.
enum Known {
    Outbox { table: u16, bound: Box<Result<Bound, BindError>>, relation: Relation },
    Swapped { table: u16 },
    Renamed { table: u16, now: String },
    Other,
}

impl Known {
    /// The table's number and columns, if it is an outbox.
    #[inline]
    fn outbox(&self, tables: &[Plan], oid: u32, at: Lsn) -> Result<Option<(u16, &Bound)>, RelayError> {
        let mapping = |table: &u16| &tables[usize::from(*table)].mapping;
        match self {
            Known::Outbox { table, bound, .. } => match &**bound {
                Ok(bound) => Ok(Some((*table, bound))),
                Err(source) => {
                    Err(RelayError::Columns { table: name(mapping(table)), at, source: source.clone() })
                }
            },
            Known::Other => Ok(None),
            Known::Swapped { table } => {
                let mapping = mapping(table);
                Err(RelayError::Swapped { table: name(mapping), oid, expected: mapping.oid })
            }
            Known::Renamed { table, now } => {
                Err(RelayError::Renamed { table: name(mapping(table)), now: now.clone(), at })
            }
        }
    }
}

struct Transaction {
    begin: Begin,
    /// Those into an outbox.
    inserts: u64,
    /// All inserts.
    rows: u64,
}

impl Relay {
    pub fn new(tables: Vec<Table>, skip: BTreeSet<(Place, String)>) -> Self {
        Self::checking(tables, skip, Checks::default())
    }

    pub fn checking(tables: Vec<Table>, skip: BTreeSet<(Place, String)>, checks: Checks) -> Self {
        let topics = tables.iter().map(|table| {
            let Topic::Fixed(topic) = &table.route.topic;
            topic.clone()
        });
        let topics: Vec<TopicName> = topics.collect();
        let source = |table: Table| Source {
            outbox: Outbox::from(&table),
            oid: table.mapping.oid,
            shared: table.mapping.shared,
            columns: Vec::new(),
        };
        Self::of(Sources { tables: tables.into_iter().map(source).collect(), topics }, skip, checks)
    }

    /// What topics the events lead to besides those that are known is asked for, by [`Relay::waits`].
    pub fn of(sources: Sources, skip: BTreeSet<(Place, String)>, checks: Checks) -> Self {
        let mut known = Topics::default();
        for topic in sources.topics {
            known.add(topic);
        }
        Relay {
            tables: sources.tables.into_iter().map(|source| Plan::new(source, &known)).collect(),
            topics: known,
            held: BTreeSet::new(),
            waits: None,
            rejected_topics: BTreeMap::new(),
            text: Vec::new(),
            made: Vec::new(),
            checks,
            skip,
            asides: Asides::default(),
            passing: None,
            last: None,
            again: false,
            relations: BTreeMap::new(),
            transaction: None,
            progress: Progress::new(),
            failed: false,
            last_lsn: Lsn::from(0),
            events_end: Lsn::from(0),
            commit_time_micros: None,
            ignored: Ignored::default(),
            unexpanded: Unexpanded::default(),
        }
    }

    /// Takes one input. Only [`Input::Wal`] can lead to an output, and to at most one. Without one the message was passed
    /// over, or has to come again: see [`Relay::waits`].
    ///
    /// # Errors
    /// [`RelayError`], after which the relay is of no more use than for what it has in flight.
    ///
    /// # Panics
    /// When an acknowledgement names an event that is not in flight.
    pub fn handle<'a>(&'a mut self, input: Input<'a>) -> Result<Option<Output<'a>>, RelayError> {
        match input {
            Input::Wal(_) if self.failed => Ok(None),
            Input::Wal(bytes) => self.wal(bytes),
            Input::Keepalive { wal_end } => {
                // Inside a transaction the server may have sent part of it only.
                if self.transaction.is_none() && !self.failed {
                    self.pass_to(wal_end)?;
                    self.position(wal_end);
                }
                Ok(None)
            }
            Input::Acked(seq) => {
                self.progress.acked(seq);
                Ok(None)
            }
            Input::Committed => {
                self.progress.committed();
                Ok(None)
            }
            Input::Failed(_) => {
                self.failed = true;
                Ok(None)
            }
        }
    }

    /// Why the last message led to nothing, and has to come again.
    pub fn waits(&self) -> Option<&Wait> {
        self.waits.as_ref()
    }

    /// Says what there is to know of a topic.
    pub fn meet(&mut self, topic: TopicName) {
        self.topics.add(topic);
    }

    /// Keeps events from a partition for now.
    pub fn hold(&mut self, topic: &str, partition: i32) {
        self.held.extend(self.topics.find(topic).map(|topic| (topic, partition)));
    }

    pub fn release(&mut self, topic: &str, partition: i32) {
        if let Some(topic) = self.topics.find(topic) {
            self.held.remove(&(topic, partition));
        }
    }

    /// Whether the event that waits would still be kept from its partition.
    pub fn is_held(&self) -> bool {
        let Some(Wait::Partition { topic, partition }) = &self.waits else { return false };
        self.topics.find(topic).is_some_and(|topic| self.held.contains(&(topic, *partition)))
    }

    /// The greatest place before which every event is acknowledged.
    pub fn confirmable(&self) -> Option<Position> {
        self.progress.confirmable()
    }

    /// Number of the oldest event that is not acknowledged, or of the next one.
    pub fn oldest(&self) -> Seq {
        self.progress.oldest()
    }

    /// Events and positions from the oldest unacknowledged event on.
    pub fn queued(&self) -> usize {
        self.progress.queued()
    }

    pub fn in_flight_events(&self) -> usize {
        self.progress.in_flight_events()
    }

    pub fn in_flight_bytes(&self) -> usize {
        self.progress.in_flight_bytes()
    }

    /// Whether events were given out of a transaction whose commit has not come yet.
    pub fn is_amid_events(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.inserts > 0)
    }

    /// An event, while it is in flight.
    pub fn in_flight(&self, seq: Seq) -> Option<InFlight> {
        self.progress.in_flight(seq)
    }

    /// Every event that is in flight, oldest first.
    pub fn all_in_flight(&self) -> impl Iterator<Item = InFlight> {
        self.progress.all_in_flight()
    }

    /// The oldest event that is not acknowledged.
    pub fn front(&self) -> Option<InFlight> {
        self.progress.front()
    }

    /// Everything before it was given out to be published.
    pub fn published(&self) -> Lsn {
        self.last_lsn
    }

    /// As errors name it.
    pub fn table_name(&self, event: InFlight) -> String {
        name(&self.tables[usize::from(event.table)].mapping)
    }

    /// Names an event in flight that the producer or the broker has refused for good. `event_id`: its first header.
    pub fn poison(
        &self,
        seq: Seq,
        event_id: &str,
        key: Option<String>,
        why: Unpublishable,
    ) -> Option<Poison> {
        let event = self.progress.in_flight(seq)?;
        let (table, plan) = (self.table_name(event), &self.tables[usize::from(event.table)]);
        let event_id = plan.id_of(event_id);
        let why = match self.asides.refused(event.place, &event_id) {
            Some(first) => {
                Unpublishable::Refused(format!("{}; and its dead letter is refused, too: {why}", first.why))
            }
            None => why,
        };
        Some(Poison { table, event_id, key, place: event.place, why })
    }

    pub fn ignored(&self) -> Ignored {
        self.ignored
    }

    /// Returns the counts of payloads that were published as a string although the format is an expanded one.
    #[doc(hidden)]
    pub fn unexpanded(&self) -> &Unexpanded {
        &self.unexpanded
    }

    #[doc(hidden)]
    pub fn unexpanded_mut(&mut self) -> &mut Unexpanded {
        &mut self.unexpanded
    }

    fn wal<'a>(&'a mut self, bytes: &'a [u8]) -> Result<Option<Output<'a>>, RelayError> {
        let message =
            pgoutput::decode(bytes).map_err(|source| RelayError::Decode { at: self.at(), source })?;
        if let Some(Wait::Topic(topic)) = &self.waits
            && self.topics.find(topic).is_none()
        {
            return Err(RelayError::Protocol("a topic that an event waits for was not told"));
        }
        let again = self.waits.take().is_some() | std::mem::take(&mut self.again);
        match message {
            Message::Insert { relation, new } => {
                if let Some(transaction) = &mut self.transaction {
                    transaction.rows += u64::from(!again);
                }
                if self.passing.is_none() && self.asides.are_none() {
                    return self.insert(relation, &new);
                }
                let letter = match self.pass(relation, &new)? {
                    Pass::Over => return Ok(None),
                    Pass::Letter(why) => Some(why),
                    Pass::Not => None,
                };
                return match letter.or_else(|| self.why_aside(relation, &new)) {
                    None => self.insert(relation, &new),
                    Some(why) => self.set_aside(relation, &new, bytes, why),
                };
            }
            Message::Begin(begin) => {
                if self.transaction.replace(Transaction { begin, inserts: 0, rows: 0 }).is_some() {
                    return Err(RelayError::Protocol("Begin inside a transaction"));
                }
                self.pass_to(begin.commit_lsn)?;
            }
            Message::Commit(commit) => {
                let Transaction { begin, inserts, .. } =
                    self.transaction.take().ok_or_else(|| protocol("Commit without Begin"))?;
                if begin.commit_lsn != commit.commit_lsn || commit.end_lsn < commit.commit_lsn {
                    return Err(RelayError::Protocol("Commit does not fit its Begin"));
                }
                if inserts > 0 {
                    self.events_end = commit.end_lsn;
                    self.commit_time_micros = Some(commit.commit_time_micros);
                }
                self.pass_to(commit.end_lsn)?;
                self.position(commit.end_lsn);
            }
            Message::Relation(relation) => {
                let known = self.known(&relation);
                self.relations.insert(relation.oid, known);
            }
            Message::Update { .. } => self.ignored.updates += 1,
            Message::Delete { .. } => self.ignored.deletes += 1,
            Message::Truncate { .. } => self.ignored.truncates += 1,
            Message::Logical { .. } => self.ignored.logical_messages += 1,
            Message::Origin | Message::Type => {}
        }
        Ok(None)
    }

    fn insert<'a>(&'a mut self, relation: u32, row: &Tuple<'a>) -> Result<Option<Output<'a>>, RelayError> {
        let transaction =
            self.transaction.as_mut().ok_or_else(|| protocol("Insert outside a transaction"))?;
        let at = transaction.begin.commit_lsn;
        let known = self.relations.get(&relation).ok_or_else(|| protocol("Insert before its Relation"))?;
        let Some((table_index, bound)) = known.outbox(&self.tables, relation, at)? else {
            self.ignored.other_tables += 1;
            return Ok(None);
        };
        let table = &self.tables[usize::from(table_index)];
        let event = bound
            .binding
            .event(&table.mapping, row)
            .ok_or_else(|| protocol("Insert does not fit its Relation"))?;
        let place = Place { commit_lsn: at, ordinal: transaction.inserts };
        transaction.inserts += 1;
        let (id, key) = (event.id, event.key);
        if let Some(shared) = &table.mapping.shared
            && !is_ours(shared, bound.binding.owner(row), table, id, place)?
        {
            self.ignored.pollers += 1;
            return Ok(None);
        }
        let poison = |why| Poison {
            table: name(&table.mapping),
            event_id: event_id(id, place),
            key: key.map(lossy),
            place,
            why,
        };
        if !self.skip.is_empty() && self.skip.contains(&(place, event_id(id, place))) {
            self.ignored.skipped += 1;
            return Ok(Some(Output::Skipped(place)));
        }
        if self.checks.texts
            && let Some(column) = event.no_text(&table.mapping)
        {
            let why = Unpublishable::NoText { column: column.clone() };
            return Err(RelayError::Poison(Box::new(poison(why))));
        }
        let poisoned = |why| RelayError::Poison(Box::new(poison(why)));
        let met = table.topic(table_index, &event, &mut self.topics, &mut self.text).map_err(poisoned)?;
        let topic = match met {
            Met::Known(topic) => topic,
            Met::New(topic) => {
                if let Some(why) = self.rejected_topics.get(&topic) {
                    return Err(poisoned(Unpublishable::Refused(why.clone())));
                }
                self.waits = Some(Wait::Topic(topic));
                transaction.inserts -= 1;
                return Ok(None);
            }
        };
        let commit_time_micros = transaction.begin.commit_time_micros;
        let name = self.topics.get(topic);
        let mut unexpanded = None;
        let (record, bytes) = table
            .record(bound, name, event, commit_time_micros, &mut self.made, &mut unexpanded)
            .map_err(poisoned)?;
        if !self.held.is_empty() && self.held.contains(&(topic, record.partition)) {
            self.waits = Some(Wait::Partition { topic: name.name.clone(), partition: record.partition });
            transaction.inserts -= 1;
            return Ok(None);
        }
        if let Some(reason) = unexpanded {
            self.unexpanded.record(reason, self::name(&table.mapping), event_id(id, place));
        }
        let bytes = bytes.try_into().unwrap_or(u32::MAX);
        let seq = self.progress.publish(InFlight { bytes, place, table: table_index, commit_time_micros });
        if let Some(passing) = &mut self.passing {
            passing.dealt_with(RowAt { commit_lsn: at, row: transaction.rows }); // later ones are published already
        } else if let Some(last) = &mut self.last {
            last.set(transaction.begin, transaction.rows, id, place);
        }
        Ok(Some(Output::Publish { seq, record }))
    }

    fn known(&self, relation: &Relation) -> Known {
        let same_name = |m: &Mapping| m.schema == relation.schema && m.table == relation.name;
        let find =
            |wanted: &dyn Fn(&Mapping) -> bool| (0u16..).zip(&self.tables).find(|(_, t)| wanted(&t.mapping));
        if let Some((index, table)) = find(&|m| m.oid == relation.oid) {
            if self.checks.names && !same_name(&table.mapping) {
                return Known::Renamed {
                    table: index,
                    now: format!("{}.{}", relation.schema, relation.name),
                };
            }
            let bound = Box::new(table.bind(relation));
            Known::Outbox { table: index, bound, relation: relation.clone() }
        } else if let Some((table, _)) = find(&same_name) {
            Known::Swapped { table }
        } else {
            Known::Other
        }
    }

    /// A keepalive may repeat an earlier WAL end or trail the last commit.
    fn position(&mut self, lsn: Lsn) {
        // Nothing is confirmed before it is certain that this is the history in which we have published.
        if lsn > self.last_lsn && self.passing.is_none() {
            self.last_lsn = lsn;
            let (events_end, commit_time_micros) = (self.events_end, self.commit_time_micros);
            self.progress.position(Position { lsn, events_end, commit_time_micros });
        }
    }

    /// Where the stream is, for messages.
    fn at(&self) -> Lsn {
        self.transaction.as_ref().map_or(self.last_lsn, |t| t.begin.commit_lsn)
    }
}

/// Whether a row of a table that pollers deliver, too, is for us.
///
/// # Errors
/// When something has written past the fence.
fn is_ours(
    shared: &Shared,
    owner: Owner,
    table: &Plan,
    id: Option<&[u8]>,
    place: Place,
) -> Result<bool, RelayError> {
    if owner == Owner::Pollers && place.commit_lsn >= shared.fence {
        return Err(RelayError::Unfenced {
            table: name(&table.mapping),
            event_id: event_id(id, place),
            at: place.commit_lsn,
            fence: shared.fence,
        });
    }
    Ok(owner == Owner::Us)
}

/// Made only when it is needed: it would be dropped for each event otherwise.
#[cold]
fn protocol(what: &'static str) -> RelayError {
    RelayError::Protocol(what)
}

fn name(mapping: &Mapping) -> String {
    format!("{}.{}", mapping.schema, mapping.table)
}

fn event_id(id: Option<&[u8]>, place: Place) -> String {
    id.map_or_else(|| place.to_string(), lossy)
}

fn lossy(bytes: &[u8]) -> String {
    pgoutput::texts::display(bytes).into_owned()
}
