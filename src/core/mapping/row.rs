//! The form in which every source passes an event to the driver: the WAL, a table scan, or a parked
//! event's stored copy.

use std::borrow::Cow;

use crate::core::formats::convert::Column;
use crate::core::formats::schemas::InputKind;
use crate::core::mapping::member::{BoundMembers, MemberValues};
use crate::core::mapping::outbox_event::{Binding, Mapping, OutboxEvent};
use crate::core::wal::event_position::{EventPosition, Lsn, RowPosition};
use crate::core::wal::pgoutput::{Relation, Tuple, Value, texts};

/// The columns of an outbox table's rows, bound to its configuration by [`super::routing::Router::bind`].
pub struct RowFormat {
    /// The table's index in the router.
    pub(in crate::core) table: u16,
    pub(in crate::core) relation: Relation,
    pub(in crate::core) binding: Binding,
    /// The types of the id, key and payload columns.
    pub(in crate::core) id: Column,
    pub(in crate::core) key: Column,
    pub(in crate::core) payload: Column,
    /// The types of the other configured columns. `None` is an optional column that the table lacks.
    pub(in crate::core) others: Vec<Option<Column>>,
    /// The kinds of input from which an Avro key and an Avro value are encoded.
    pub(in crate::core) key_kind: InputKind,
    pub(in crate::core) value_kind: InputKind,
    /// Whether any part of the record differs from PostgreSQL's text output.
    pub(in crate::core) converts: bool,
    /// The members that follow the relation's columns in `binding`, or `None` if the table has
    /// no members, no template for its key and no delayed rows.
    pub(in crate::core) members: Option<Box<BoundMembers>>,
    /// The reason why no row of this format can be published.
    pub(in crate::core) defect: Option<String>,
    /// Whether the row stands for a message whose content lacks the payload.
    pub(in crate::core) lacks_payload: bool,
}

/// The values of a row in text format, in the order of its [`RowFormat`].
#[derive(Clone, Copy)]
pub enum RawRow<'a> {
    Tuple(Tuple<'a>),
    /// One value for each column, where `None` is SQL NULL.
    Values(&'a [Option<&'a [u8]>]),
}

/// The WAL position and commit time of an event.
#[derive(Debug, Clone, Copy)]
pub struct EventOrigin {
    pub place: EventPosition,
    /// The row's number among all inserts of its transaction, from 1; 0 if it does not come from the WAL.
    pub row: u64,
    /// The LSN of a logical decoding message, for which `row` is the number of inserts before it.
    pub message: Option<Lsn>,
    /// The transaction's commit time, in microseconds since 2000-01-01 UTC.
    pub commit_time_micros: i64,
    /// Whether an earlier session published the event's dead letter without recording it in the
    /// database.
    pub has_dead_letter: bool,
}

impl EventOrigin {
    /// Returns the origin of a row that was read by a table scan. Such a row has no LSN, so its
    /// number in the scan is used instead.
    pub fn stored(number: u64, commit_time_micros: i64) -> Self {
        let place = EventPosition {
            commit_lsn: number.into(),
            ordinal: 0,
        };
        EventOrigin {
            place,
            row: 0,
            message: None,
            commit_time_micros,
            has_dead_letter: false,
        }
    }

    pub(in crate::core) fn row_position(&self) -> RowPosition {
        RowPosition {
            commit_lsn: self.place.commit_lsn,
            row: self.row,
            message: self.message,
        }
    }
}

/// One row of an outbox table.
#[derive(Clone, Copy)]
pub struct Event<'a> {
    pub(in crate::core) format: &'a RowFormat,
    pub(in crate::core) row: RawRow<'a>,
    pub origin: EventOrigin,
}

impl<'a> Event<'a> {
    /// Creates an event, or returns `None` if the row's column count differs from its format's.
    #[inline]
    pub fn new(format: &'a RowFormat, row: RawRow<'a>, origin: EventOrigin) -> Option<Self> {
        let columns = match row {
            RawRow::Tuple(tuple) => tuple.len(),
            RawRow::Values(values) => values.len(),
        };
        (columns == format.relation.columns.len()).then_some(Event {
            format,
            row,
            origin,
        })
    }

    /// Returns the size of a row from the WAL, and zero for a scanned one.
    #[inline(always)]
    pub(in crate::core) fn tuple_bytes(&self) -> usize {
        match self.row {
            RawRow::Tuple(tuple) => tuple.bytes(),
            RawRow::Values(_) => 0,
        }
    }

    #[inline(always)]
    pub(in crate::core) fn values(&self) -> impl Iterator<Item = Option<&'a [u8]>> + use<'a> {
        let (tuple, values) = match self.row {
            RawRow::Tuple(tuple) => (tuple, &[][..]),
            RawRow::Values(values) => (Tuple::default(), values),
        };
        tuple
            .values()
            .map(Value::text)
            .chain(values.iter().copied())
    }

    /// Reads the row's members into `buffer`. Returns `None` if the table has none.
    #[inline(always)]
    pub(in crate::core) fn members(
        &self,
        buffer: &'a mut MemberValues,
    ) -> Option<&'a MemberValues> {
        self.format
            .members
            .as_ref()?
            .read(|at| self.values().nth(at)?, buffer);
        Some(buffer)
    }

    /// Extracts the columns that the table's mapping names. `members` is the result of
    /// [`Event::members`].
    #[inline(always)]
    pub(in crate::core) fn fields(
        &self,
        mapping: &'a Mapping,
        members: Option<&'a MemberValues>,
    ) -> OutboxEvent<'a> {
        let binding = &self.format.binding;
        match (self.row, members) {
            // This is the usual case, which is faster on its own.
            (RawRow::Tuple(tuple), None) => {
                binding.extract(mapping, tuple.values().map(Value::text))
            }
            _ => binding.extract(
                mapping,
                self.values()
                    .chain(members.into_iter().flat_map(MemberValues::iter)),
            ),
        }
    }

    pub(in crate::core) fn id(&self) -> Option<Cow<'a, [u8]>> {
        self.column_or_member(self.format.binding.id)
    }

    pub(in crate::core) fn key(&self) -> Option<Cow<'a, [u8]>> {
        self.column_or_member(self.format.binding.key)
    }

    fn column_or_member(&self, at: usize) -> Option<Cow<'a, [u8]>> {
        let column = |at| self.values().nth(at)?;
        match at.checked_sub(self.format.relation.columns.len()) {
            None => column(at).map(Cow::Borrowed),
            Some(member) => self
                .format
                .members
                .as_ref()?
                .one(member, column)
                .map(Cow::Owned),
        }
    }

    /// Returns the index of the event's table in the router.
    pub fn table(&self) -> u16 {
        self.format.table
    }

    /// Returns the id that identifies the event in messages and to `outbox-tailer skip`. If the id
    /// is NULL, returns the event's WAL position instead.
    pub fn name(&self) -> String {
        self.id().map_or_else(
            || self.origin.place.to_string(),
            |id| texts::display(&id).into_owned(),
        )
    }
}
