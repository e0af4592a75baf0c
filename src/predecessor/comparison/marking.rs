//! Finds out how a poller tells its pending rows from the delivered ones.
//!
//! A row that has a record shows what the poller does to it. The names, defaults and constraints of
//! the columns say the rest. What they cannot decide becomes several choices.

use std::collections::{BTreeMap, BTreeSet};

use postgres_types::Type;
use serde::Serialize;

use super::pairing::{Pairs, content, member_names};
use super::recency::Recency;
use crate::core::{convert::Column, outbox_event::ColumnName};
use crate::predecessor::columns::{
    CREATED, DEADLINE, DELIVERED, PENDING, STATUS, UPDATED, as_written, constant_default, has_type,
    is_boolean, is_integer, is_text, is_time, starts_null,
};
use crate::predecessor::excerpts::EXCERPT_BYTES;
use crate::predecessor::sampling::sample::{PublishedTable, Sample, SampledRow};
use crate::state::rows::ownership::POLLERS_COLUMN;

/// The most values of a status column that are offered as the pending one, or listed as stuck.
const VALUES_MAX: usize = 5;
/// The number of pending rows that do not all have a column's default by chance.
const PENDING_MIN: usize = 3;

/// How a poller knows which rows it has delivered. A value that is `None` is for the user to supply.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub(crate) enum PollerKind {
    Timestamp {
        column: String,
    },
    Flag(FlagMark),
    /// It marks rows in a way that the cutover trigger cannot imitate.
    OtherMark {
        column: String,
    },
    RemembersId {
        column: Option<String>,
        /// Whether the column holds transaction ids, which several rows share.
        is_transaction_id: bool,
    },
    Deletes {
        /// Whether no stored row has a record, so that publishing all of them repeats no event.
        has_only_pending_rows: bool,
    },
}

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(crate) struct FlagMark {
    pub column: String,
    pub pending: Option<String>,
    pub delivered: Option<String>,
    /// The other values that the rows have, such as FAILED.
    pub others: Vec<String>,
    /// The other values that only rows with a record have, such as ARCHIVED.
    pub also_delivered: Vec<String>,
    /// The timestamp column for the cutover trigger.
    pub timestamp: String,
    pub has_timestamp: bool,
}

impl PollerKind {
    /// Returns whether the sample has left nothing of this kind open.
    pub(crate) fn is_complete(&self) -> bool {
        match self {
            PollerKind::Timestamp { .. } => true,
            PollerKind::OtherMark { .. } => false,
            PollerKind::Flag(flag) => flag.pending.is_some() && flag.delivered.is_some(),
            PollerKind::RemembersId { column, .. } => column.is_some(),
            PollerKind::Deletes {
                has_only_pending_rows,
            } => *has_only_pending_rows,
        }
    }

    /// Returns whether a row is marked as delivered, if this kind of poller marks rows.
    pub(crate) fn has_marked(&self, table: &PublishedTable, row: &SampledRow) -> Option<bool> {
        let value = |name| {
            let at = table.position(&ColumnName::new(name))?;
            Some(as_written(&table.columns[at], row.text(at)?))
        };
        match self {
            PollerKind::Timestamp { column } => Some(value(column).is_some()),
            PollerKind::Flag(flag) => Some(value(&flag.column) == Some(flag.delivered.as_ref()?)),
            PollerKind::OtherMark { .. }
            | PollerKind::RemembersId { .. }
            | PollerKind::Deletes { .. } => None,
        }
    }
}

/// A way in which the poller might mark rows.
struct Candidate<T> {
    mark: T,
    is_likely: bool,
}

/// The sampled rows of one table, by what they show about the poller.
pub(crate) struct MarkSearch<'a> {
    sample: &'a Sample,
    table: &'a PublishedTable,
    stored: Vec<&'a SampledRow>,
    /// The stored rows that have a record.
    recorded: Vec<&'a SampledRow>,
    /// The stored rows that have none although they are as recent. They are probably pending.
    unrecorded: Vec<&'a SampledRow>,
    /// Whether rows that have a record were seen to disappear.
    has_deletes: bool,
}

impl<'a> MarkSearch<'a> {
    pub(crate) fn new(sample: &'a Sample, pairs: &Pairs, index: usize) -> Self {
        let (table, paired) = (&sample.tables[index], BTreeSet::from_iter(pairs.values()));
        let mut search = MarkSearch {
            sample,
            table,
            stored: Vec::new(),
            recorded: Vec::new(),
            unrecorded: Vec::new(),
            has_deletes: false,
        };
        let rows = sample.rows.iter().enumerate();
        for (at, row) in rows.filter(|(_, row)| row.table == index) {
            match (paired.contains(&at), row.is_deleted) {
                (is_paired, true) => search.has_deletes |= is_paired,
                (true, false) => search.recorded.push(row),
                (false, false) => search.unrecorded.push(row),
            }
        }
        search.stored = [&*search.recorded, &search.unrecorded].concat();
        let recency = |row: &&SampledRow| Recency::of(table, row);
        if let Some(oldest) = Recency::oldest(search.recorded.iter().map(recency)) {
            (search.unrecorded).retain(|row| recency(row).was_inserted_since(&oldest));
        }
        search
    }

    /// Returns the kinds that the poller might be of. There is at least one.
    pub(crate) fn kinds(&self) -> Vec<PollerKind> {
        let deletes = PollerKind::Deletes {
            has_only_pending_rows: self.has_only_pending_rows(),
        };
        if self.has_deletes && self.recorded.is_empty() {
            return vec![deletes];
        }
        let stamps = self.timestamps();
        let columns = 0..self.table.columns.len();
        let flags = Vec::from_iter(columns.flat_map(|at| self.flags(at, &stamps)));
        let has_likely_flag = flags.iter().any(|flag| flag.is_likely);
        let has_likely_stamp = stamps.iter().any(|stamp| stamp.is_likely);
        // A poller that sets a flag selects by it, even if it also writes a timestamp.
        let flags = flags
            .into_iter()
            .filter(|flag| flag.is_likely == has_likely_flag);
        let mut kinds = Vec::from_iter(flags.map(|flag| PollerKind::Flag(flag.mark)));
        if has_likely_flag {
            return kinds;
        }
        let stamps = stamps
            .iter()
            .filter(|stamp| stamp.is_likely == has_likely_stamp);
        kinds.extend(stamps.map(|stamp| PollerKind::Timestamp {
            column: self.table.columns[stamp.mark].name.clone(),
        }));
        if has_likely_stamp {
            return kinds;
        }
        if kinds.is_empty() {
            kinds.extend(self.other_mark());
        }
        let has_records = self.records() > 0;
        if !(self.has_deletes || (has_records && self.has_only_pending_rows())) {
            kinds.extend(self.id_columns());
        }
        // The few rows that have a record might be about to be deleted.
        if self.recorded.is_empty() || self.has_deletes || self.stored.len() * 2 < self.records() {
            kinds.push(deletes);
        }
        kinds
    }

    /// Returns a column that seems to mark the rows, although it is neither a flag nor a nullable time.
    fn other_mark(&self) -> Option<PollerKind> {
        let mut columns = self.table.columns.iter().enumerate();
        let (_, column) = columns.find(|(at, column)| {
            let initial = constant_default(column);
            let is_set = |row: &&SampledRow| self.value(row, *at) != initial.as_deref();
            // A default such as now() shows a time that the application sets.
            let is_named =
                DELIVERED.include(&column.name) && (initial.is_some() || column.default.is_none());
            (is_named && self.recorded.iter().any(is_set)) || self.changes_at_delivery(*at)
        })?;
        Some(PollerKind::OtherMark {
            column: column.name.clone(),
        })
    }

    /// Returns whether all pending rows have a column's default, and no row with a record has it.
    fn changes_at_delivery(&self, at: usize) -> bool {
        let initial = constant_default(&self.table.columns[at]);
        let is_initial = |row: &&SampledRow| self.value(row, at) == initial.as_deref();
        self.unrecorded.len() >= PENDING_MIN
            && !self.recorded.is_empty()
            && self.unrecorded.iter().all(is_initial)
            && !self.recorded.iter().any(is_initial)
    }

    /// Returns the columns that the poller seems to update.
    pub(crate) fn updated_columns(&self) -> Vec<String> {
        let stamps = self.timestamps();
        let is_updated = |(at, column): &(usize, &Column)| {
            self.changes_at_delivery(*at)
                || UPDATED.include(&column.name)
                || (DELIVERED.include(&column.name) && starts_null(column) && !is_text(column))
                || (stamps.iter()).any(|stamp| stamp.mark == *at && stamp.is_likely)
                || self.flags(*at, &stamps).iter().any(|flag| flag.is_likely)
        };
        let updated = self.table.columns.iter().enumerate().filter(is_updated);
        updated.map(|(_, column)| column.name.clone()).collect()
    }

    /// Returns the index of each column that might hold the time of delivery.
    fn timestamps(&self) -> Vec<Candidate<usize>> {
        let candidate = |(at, column): (usize, &Column)| {
            let is_set = |row: &&&SampledRow| row.values[at].is_some();
            let is_named = DELIVERED.include(&column.name);
            let marked = self.recorded.iter().filter(is_set).count();
            let is_usual = marked * 2 >= self.recorded.len();
            let has_other_use = [&CREATED, &DEADLINE, &UPDATED]
                .iter()
                .any(|words| words.include(&column.name));
            let is_likely = if self.recorded.is_empty() {
                is_named.then(|| self.stored.iter().any(|row| is_set(&row)))?
            } else if is_named {
                (marked > 0).then_some(is_usual)?
            } else {
                (is_usual && !has_other_use).then_some(false)?
            };
            Some(Candidate {
                mark: at,
                is_likely,
            })
        };
        let columns = self.table.columns.iter().enumerate();
        let times = columns.filter(|(_, column)| is_time(column) && starts_null(column));
        times.filter_map(candidate).collect()
    }

    /// Returns a candidate for each value that might be the pending one, if this column might be a flag.
    fn flags(&self, at: usize, stamps: &[Candidate<usize>]) -> Vec<Candidate<FlagMark>> {
        let column = &self.table.columns[at];
        let is_flag_type = is_boolean(column) || has_type(column, &[Type::INT2, Type::INT4]);
        let is_named =
            STATUS.include(&column.name) || (DELIVERED.include(&column.name) && is_flag_type);
        if !(is_boolean(column) || is_text(column) || (is_integer(column) && is_named)) {
            return Vec::new();
        }
        let default = constant_default(column);
        let (delivered, marked) = self.delivered_value(at, default.as_deref()).unzip();
        let marked = marked.unwrap_or(0);
        let is_default_pending = default.is_some() && default.as_deref() != delivered;
        let says_delivered = delivered.is_some_and(|value| match is_text(column) {
            true => DELIVERED.include(value),
            false => is_named,
        });
        let is_in_use = |value: &str| self.values(&self.stored, at).contains_key(value);
        // The poller has sent its last batch, but might not have marked it yet.
        let is_usual = marked * 10 >= self.recorded.len() * if says_delivered { 5 } else { 9 };
        let is_likely = match delivered {
            // Without a row that has a record, only the name can show a flag.
            _ if self.recorded.is_empty() && !is_named => return Vec::new(),
            _ if self.recorded.is_empty() => says_delivered && delivered.is_some_and(is_in_use),
            Some(_) if is_named => is_usual && (says_delivered || is_default_pending),
            Some(_) if is_usual && is_default_pending => says_delivered,
            _ => return Vec::new(),
        };
        let mut others = self.values(&self.stored, at);
        others.retain(|value, _| Some(*value) != delivered);
        let pending = match default.as_deref() {
            // `cutover` cannot take NULL for the pending value.
            _ if self.unrecorded.iter().any(|row| row.values[at].is_none()) => Vec::new(),
            Some(default) if is_default_pending => vec![default],
            _ => self.pending_values(at, others.keys().copied(), delivered),
        };
        let mut pending = Vec::from_iter(pending.into_iter().map(Some));
        if pending.is_empty() {
            pending.push(None);
        }
        let (timestamp, has_timestamp) = self.trigger_timestamp(at, delivered, stamps);
        let (recorded, unrecorded) = (
            self.values(&self.recorded, at),
            self.values(&self.unrecorded, at),
        );
        let listed = |pending: Option<&str>, has_records: bool| {
            let values = others.keys().filter(|value| Some(**value) != pending);
            let values = values.filter(|value| {
                has_records == (recorded.contains_key(*value) && !unrecorded.contains_key(*value))
            });
            values
                .take(VALUES_MAX)
                .map(|value| value.to_string())
                .collect()
        };
        let candidate = |pending: Option<&str>| Candidate {
            mark: FlagMark {
                column: column.name.clone(),
                pending: pending.map(String::from),
                delivered: delivered.map(String::from),
                others: listed(pending, false),
                also_delivered: listed(pending, true),
                timestamp: timestamp.clone(),
                has_timestamp,
            },
            is_likely,
        };
        pending.into_iter().map(candidate).collect()
    }

    /// Returns the value that a delivered row would have in a flag column, and how many of the rows
    /// with a record have it.
    fn delivered_value(&self, at: usize, default: Option<&str>) -> Option<(&'a str, usize)> {
        if self.recorded.is_empty() {
            let stored = self.values(&self.stored, at).into_keys();
            let mut known = stored.chain(self.allowed(at));
            let found = known.find(|value| DELIVERED.include(value) || *value == "true");
            return found.map(|value| (value, 0));
        }
        let values = self.values(&self.recorded, at).into_iter();
        let is_pending = |value| default.map_or(PENDING.include(value), |default| default == value);
        let marks = values.filter(|(value, _)| !is_pending(value));
        marks.max_by_key(|(value, rows)| (DELIVERED.include(value), *rows))
    }

    /// Returns the values that might be the pending one, of a column without a default.
    fn pending_values(
        &self,
        at: usize,
        stored: impl Iterator<Item = &'a str>,
        delivered: Option<&str>,
    ) -> Vec<&'a str> {
        let mut known = BTreeSet::from_iter(stored.chain(self.allowed(at)));
        known.retain(|value| Some(*value) != delivered);
        // An idle table has no pending row, so its only other value might be that of a failure.
        let is_only_other = known.len() == 1 && self.allowed(at).len() == 2;
        known.retain(|value| is_only_other || PENDING.include(value));
        known.into_iter().take(VALUES_MAX).collect()
    }

    /// Returns the column in which the cutover trigger can keep the time of delivery beside a flag,
    /// and whether it exists. `cutover` refuses one that is set in an undelivered row.
    fn trigger_timestamp(
        &self,
        flag: usize,
        delivered: Option<&str>,
        stamps: &[Candidate<usize>],
    ) -> (String, bool) {
        let Self { table, stored, .. } = self;
        let usual = table.position(&ColumnName::new(POLLERS_COLUMN));
        let likely = stamps.iter().filter(|stamp| stamp.is_likely);
        let is_suitable = |&at: &usize| {
            let mut undelivered = stored
                .iter()
                .filter(|row| self.value(row, flag) != delivered);
            is_time(&table.columns[at])
                && starts_null(&table.columns[at])
                && undelivered.all(|row| row.values[at].is_none())
        };
        match (
            likely
                .map(|stamp| stamp.mark)
                .chain(usual)
                .find(is_suitable),
            usual,
        ) {
            (Some(at), _) => (table.columns[at].name.clone(), true),
            (None, None) => (POLLERS_COLUMN.to_owned(), false),
            (None, Some(_)) => (format!("outbox_tailer_{POLLERS_COLUMN}"), false),
        }
    }

    /// Returns a choice for each column whose highest delivered value the poller might remember.
    fn id_columns(&self) -> Vec<PollerKind> {
        let Self { table, stored, .. } = self;
        let constraints = &table.constraints;
        let grows = |(at, column): &(usize, &Column)| {
            let is_unique = constraints.unique.contains(&column.name);
            // The version of a UUID is its fifteenth character.
            let is_ordered = |row: &&SampledRow| {
                (row.text(*at)).is_some_and(|id| matches!(id.as_bytes().get(14), Some(b'6' | b'7')))
            };
            constraints.serial.contains(&column.name)
                || has_type(column, &[Type::XID8])
                || (is_unique && is_integer(column))
                || (is_unique && has_type(column, &[Type::UUID]) && stored.iter().all(is_ordered))
        };
        let kind = |column: Option<&Column>| PollerKind::RemembersId {
            column: column.map(|column| column.name.clone()),
            is_transaction_id: column.is_some_and(|column| has_type(column, &[Type::XID8])),
        };
        let columns = table.columns.iter().enumerate().filter(grows);
        let kinds = Vec::from_iter(columns.map(|(_, column)| kind(Some(column))));
        if kinds.is_empty() {
            vec![kind(None)]
        } else {
            kinds
        }
    }

    /// Returns whether the sample shows that no stored row has a record.
    ///
    /// Records might have stayed unpaired only because the poller changes their payloads. So unless
    /// others were paired, they must look like the stored payloads, without being one of them.
    fn has_only_pending_rows(&self) -> bool {
        let Self { table, stored, .. } = self;
        let records = self.sample.records.iter();
        let values = Vec::from_iter(records.map(|record| record.value.as_deref()));
        let contents = BTreeSet::from_iter(values.iter().copied().map(content));
        let shapes = BTreeSet::from_iter(values.iter().copied().map(member_names));
        let payloads = || (stored.iter()).map(|row| table.value(row, &table.config.payload));
        let looks_like_record = |payload: Option<Vec<u8>>| {
            let names = member_names(payload.as_deref());
            !names.is_empty() && shapes.contains(&names)
        };
        let is_unsent = stored.len() < self.records()
            && payloads().any(looks_like_record)
            && !payloads().any(|payload| contents.contains(&content(payload.as_deref())));
        let is_shown = match stored.is_empty() {
            true => self.has_deletes || !table.has_unread_rows,
            false if self.sample.has_hidden_records() => false,
            false => self.has_deletes || (is_unsent && !table.has_unread_rows),
        };
        self.recorded.is_empty() && is_shown
    }

    /// Returns the number of records that might belong to the table.
    fn records(&self) -> usize {
        let records = self.sample.records.iter();
        (records.filter(|record| self.table.may_route_to(&record.topic))).count()
    }

    /// Returns the values that the type or a CHECK constraint of a column allows.
    fn allowed(&self, at: usize) -> Vec<&'a str> {
        let column = &self.table.columns[at];
        let checked = self.table.constraints.checked.get(&column.name);
        let listed = column.labels.iter().chain(checked.into_iter().flatten());
        match is_boolean(column) {
            true => vec!["false", "true"],
            false => listed.map(String::as_str).collect(),
        }
    }

    /// Counts the rows with each value of a column, except values that are too long for a flag.
    fn values(&self, rows: &[&'a SampledRow], at: usize) -> BTreeMap<&'a str, usize> {
        let mut counts = BTreeMap::new();
        let values = rows.iter().filter_map(|row| self.value(row, at));
        for value in values.filter(|value| value.len() <= EXCERPT_BYTES) {
            *counts.entry(value).or_default() += 1;
        }
        counts
    }

    fn value(&self, row: &'a SampledRow, at: usize) -> Option<&'a str> {
        Some(as_written(&self.table.columns[at], row.text(at)?))
    }
}
