//! What `locate` has found, as text or JSON.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Write as _;
use std::ops::RangeInclusive;
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};
use uuid::Uuid;

use super::target::{FoundRecord, RecordIdentity, RecordPlace, Target};
use crate::config::TableConfig;
use crate::core::plural::counted;
use crate::core::quote;
use crate::error::Result;
use crate::kafka::groups::CommittedOffsets;
use crate::outbox::verification::summary::{Conclusion, KeptEvents, Summary, offsets_json};
use crate::outbox::verification::verdict::Verdict;

/// The number of holes that the text lists.
const HOLES_SHOWN: usize = 20;

#[derive(Default)]
struct LocatedEvent {
    table: usize,
    id: String,
    key: String,
    revision: Option<String>,
    committed_ms: Option<i64>,
    has_row: bool,
    /// `None` if there was no row to compare.
    verdict: Option<Verdict>,
    /// The partition and offset of the record that the comparison has attributed to the row.
    compared: Option<(i32, i64)>,
    /// The [`FoundRecord::content`] of the first record.
    content: Option<u64>,
    records: Vec<RecordPlace>,
    /// Whether an event without a row might have come from another table with the same topic.
    is_table_unknown: bool,
    /// The prefixes from which an event without a row might have come instead of the table.
    prefixes: Vec<String>,
}

impl LocatedEvent {
    /// Returns the name of the event's state, that of its reason, and a description for people.
    fn state(&self) -> (&'static str, Option<&'static str>, &'static str) {
        match self.verdict {
            Some(verdict) => verdict.describe(),
            None if self.has_row => (
                "not_compared",
                None,
                "the row is outside this slot's row filter, or was just deleted",
            ),
            None if !self.prefixes.is_empty() => (
                "no_row",
                None,
                "the topic has the event's record: it is a logical decoding message, or its row was deleted",
            ),
            None => (
                "row_gone",
                None,
                "the topic has the event's record, and the outbox has no row to compare it with",
            ),
        }
    }

    fn number(&self) -> Option<i64> {
        self.revision.as_ref()?.parse().ok()
    }
}

pub(crate) struct Story {
    tables: Vec<String>,
    events: Vec<LocatedEvent>,
    /// The revisions of a key that have neither a row nor a record.
    holes: Vec<RangeInclusive<i64>>,
    /// The offsets that were read, by topic and partition.
    searched: BTreeMap<String, Vec<(i64, i64)>>,
    pub(super) group: Option<(String, CommittedOffsets)>,
}

impl Story {
    pub(super) fn new(
        targets: &[Target],
        verdicts: &mut KeptEvents,
        records: impl Iterator<Item = FoundRecord>,
        summary: &Summary,
    ) -> Result<Self> {
        let mut by_row: HashMap<_, Vec<_>> = HashMap::new();
        while let Some(event) = verdicts.next()? {
            // A record with the id of an event that is not due in Kafka belongs to another event.
            let is_due = event.verdict.has_record() || event.verdict.needs_operator();
            by_row
                .entry((event.table, event.id, event.key))
                .or_default()
                .push((event.verdict, event.record.filter(|_| is_due)));
        }
        let mut events = Vec::new();
        let mut by_identity: HashMap<RecordIdentity, Vec<usize>> = HashMap::new();
        for (table, target) in targets.iter().enumerate() {
            for row in &target.rows {
                by_identity
                    .entry(row.identity.clone())
                    .or_default()
                    .push(events.len());
                let result = by_row
                    .get_mut(&(table, row.id.clone(), row.key.clone()))
                    .and_then(Vec::pop);
                let (verdict, compared) = result.unzip();
                events.push(LocatedEvent {
                    table,
                    id: row.id.clone(),
                    key: row.key.clone(),
                    revision: row.revision.clone(),
                    committed_ms: row.committed_ms,
                    has_row: true,
                    verdict,
                    compared: compared.flatten(),
                    ..LocatedEvent::default()
                });
            }
        }
        let with_rows = events.len();
        for record in records {
            let place = &record.place;
            let is_routed = |target: &&Target| target.table.topic.may_route_to(&place.topic);
            let same = by_identity.entry(record.identity.clone()).or_default();
            let find = |is_owner: &dyn Fn(&LocatedEvent) -> bool| {
                same.iter()
                    .copied()
                    .find(|&at| is_routed(&&targets[events[at].table]) && is_owner(&events[at]))
            };
            let own = LocatedEvent {
                is_table_unknown: targets.iter().filter(is_routed).count() > 1,
                ..without_row(&targets[record.table], &record)
            };
            // Other ids than UUIDs can repeat with the same key, so a copy must also have the same
            // content, unless it was built again from the row or no record can be built to compare it with.
            let may_differ = |event: &LocatedEvent| {
                Uuid::try_parse(&own.id).is_ok()
                    || place.is_republished
                    || (event.records.is_empty()
                        && event
                            .verdict
                            .is_none_or(|verdict| verdict == Verdict::Unpublishable))
            };
            let known = find(&|event| event.compared == Some((place.partition, place.offset)))
                .or_else(|| find(&|event| event.content == Some(record.content)))
                .or_else(|| find(&may_differ));
            // A record without an id is an event of its own.
            let at = known
                .filter(|_| record.identity.0.is_some())
                .unwrap_or_else(|| {
                    same.extend(record.identity.0.is_some().then_some(events.len()));
                    events.push(own);
                    events.len() - 1
                });
            events[at].content.get_or_insert(record.content);
            events[at].records.push(record.place);
        }
        // Rows are deleted oldest first. Only timestamps order the records of different partitions.
        if events[with_rows..]
            .iter()
            .any(|event| event.records[0].partition != events[with_rows].records[0].partition)
        {
            events[with_rows..].sort_by_key(|event| event.records[0].timestamp_ms);
        }
        events.rotate_left(with_rows);
        for (table, target) in targets.iter().enumerate() {
            if let Some((id, verdict)) = &target.accounted
                && !events.iter().any(|event| event.table == table)
            {
                events.push(LocatedEvent {
                    table,
                    id: id.clone(),
                    verdict: Some(*verdict),
                    ..LocatedEvent::default()
                });
            }
        }
        events.retain(|event| targets[event.table].is_selected);
        let mut holes = Vec::new();
        for (table, target) in targets.iter().enumerate() {
            if target.pattern.number_header.is_some() && target.pattern.wanted.0.is_none() {
                let of_table = events.iter().filter(|event| event.table == table);
                holes.extend(gaps(&of_table.filter_map(LocatedEvent::number).collect()));
            }
        }
        if events.iter().all(|event| event.number().is_some()) {
            events.sort_by_key(|event| (event.table, event.number()));
        }
        Ok(Story {
            tables: targets.iter().map(|target| target.table.name()).collect(),
            events,
            holes,
            searched: summary.offsets.clone(),
            group: None,
        })
    }

    /// Notes which events without a row might be messages with one of these prefixes.
    pub(super) fn attribute_to(&mut self, prefixes: &[TableConfig]) {
        let unexplained = |event: &&mut LocatedEvent| !event.has_row && event.verdict.is_none();
        for event in self.events.iter_mut().filter(unexplained) {
            let is_routed = |entry: &&TableConfig| {
                let mut records = event.records.iter();
                records.any(|record| entry.topic.may_route_to(&record.topic))
            };
            let names = prefixes.iter().filter(is_routed).map(|entry| entry.name());
            event.prefixes = names.collect();
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    pub(super) fn has_records(&self) -> bool {
        self.events.iter().any(|event| !event.records.is_empty())
    }

    /// Returns the topic and partition of every record.
    pub(super) fn partitions(&self) -> BTreeSet<(String, i32)> {
        let records = self.events.iter().flat_map(|event| &event.records);
        records
            .map(|record| (record.topic.clone(), record.partition))
            .collect()
    }

    /// Returns whether an event has such a verdict.
    pub(super) fn has(&self, is_kind: impl Fn(Verdict) -> bool) -> bool {
        self.events
            .iter()
            .filter_map(|event| event.verdict)
            .any(is_kind)
    }

    pub(crate) fn conclusion(&self) -> Conclusion {
        let is_unknown = |event: &LocatedEvent| event.verdict.is_none() && event.records.is_empty();
        if self.has(Verdict::is_discrepancy) {
            Conclusion::Discrepancies
        } else if self.has(|verdict| verdict.is_inconclusive() && !verdict.has_record())
            || self.events.iter().any(is_unknown)
            || self.events.is_empty()
            || !self.holes.is_empty()
        {
            Conclusion::Incomplete
        } else {
            Conclusion::Verified
        }
    }

    /// Returns the offset that the consumer group has committed in a record's partition.
    fn committed(&self, record: &RecordPlace) -> Option<i64> {
        let (_, committed) = self.group.as_ref()?;
        committed
            .get(&(record.topic.clone(), record.partition))
            .copied()
    }

    /// Returns the last `limit` events, and before them all earlier ones that are discrepancies.
    fn shown(&self, limit: usize) -> impl Iterator<Item = &LocatedEvent> {
        let (earlier, last) = self
            .events
            .split_at(self.events.len().saturating_sub(limit));
        let wrong = earlier
            .iter()
            .filter(|event| event.verdict.is_some_and(Verdict::is_discrepancy));
        wrong.take(limit).chain(last)
    }

    pub(crate) fn text(&self, limit: usize) -> String {
        let mut text = String::new();
        let hidden = self.events.len() - self.shown(limit).count();
        if hidden > 0 {
            let _ = writeln!(
                text,
                "not listing {}; raise --limit to list them",
                counted(hidden, "earlier event")
            );
        }
        self.shown(limit)
            .for_each(|event| self.write_event(event, &mut text));
        if self.events.is_empty() {
            text.push_str("found no row and no record: either no such event was committed, or both have been deleted\n");
        }
        if !self.holes.is_empty() {
            let hole = |hole: &RangeInclusive<i64>| match (hole.start(), hole.end()) {
                (first, last) if first == last => first.to_string(),
                (first, last) => format!("{first} to {last}"),
            };
            let listed = Vec::from_iter(self.holes.iter().take(HOLES_SHOWN).map(hole)).join(", ");
            let more = if self.holes.len() > HOLES_SHOWN {
                ", ..."
            } else {
                ""
            };
            let _ = writeln!(
                text,
                "revisions with neither a row nor a record: {listed}{more}"
            );
        }
        for (topic, ranges) in &self.searched {
            let read = Vec::from_iter(
                ranges
                    .iter()
                    .enumerate()
                    .filter(|(_, (start, end))| start < end),
            );
            let part = match read[..] {
                [] => "no records".to_owned(),
                [(partition, (start, end))] => {
                    format!("offsets {start} to {} of partition {partition}", end - 1)
                }
                _ => format!(
                    "{} in {}",
                    counted(
                        read.iter()
                            .map(|(_, (start, end))| end - start)
                            .sum::<i64>(),
                        "offset"
                    ),
                    counted(read.len(), "partition")
                ),
            };
            let _ = writeln!(text, "searched topic {topic}: {part}");
        }
        text
    }

    fn write_event(&self, event: &LocatedEvent, text: &mut String) {
        let _ = write!(
            text,
            "event {} of {}",
            quote::value(&event.id),
            quote::text(&self.tables[event.table])
        );
        if event.is_table_unknown {
            text.push_str(" or another table");
        }
        for prefix in &event.prefixes {
            let _ = write!(text, " or {prefix}");
        }
        if event.has_row || !event.records.is_empty() {
            let _ = write!(text, ", key {}", quote::value(&event.key));
        }
        if let Some(revision) = &event.revision {
            let _ = write!(text, ", revision {}", quote::value(revision));
        }
        if let Some(committed) = event.committed_ms.and_then(rfc3339) {
            let _ = write!(text, ", committed at {committed}");
        }
        let (state, _, description) = event.state();
        let _ = writeln!(text, "\n  {}: {description}", state.replace('_', " "));
        if event.has_row && event.verdict == Some(Verdict::Skipped) {
            let mut undo = quote::Command::tailer("backfill").option("--id", &event.id);
            if !event.key.is_empty() {
                undo = undo.option("--key", &event.key);
            }
            let undo = undo.option("--table", &self.tables[event.table]);
            let undo = undo.flag("--include-skipped");
            let _ = writeln!(text, "  to publish it after all, run `{undo}`");
        }
        for (index, record) in event.records.iter().enumerate() {
            let kind = match index {
                _ if record.is_republished => "republished",
                0 => "record",
                _ => "duplicate",
            };
            let _ = write!(
                text,
                "  {kind}: topic {}, partition {}, offset {}",
                record.topic, record.partition, record.offset
            );
            if let Some(timestamp) = record.timestamp_ms.and_then(rfc3339) {
                let _ = write!(text, ", timestamp {timestamp}");
            }
            text.push('\n');
            if let Some((group, _)) = &self.group {
                let progress = match self.committed(record) {
                    None => "has committed no offset in this partition".to_owned(),
                    Some(next) if next > record.offset => {
                        format!("has committed past it, at offset {next}")
                    }
                    Some(next) => {
                        format!("has not committed past it, and continues at offset {next}")
                    }
                };
                let _ = writeln!(
                    text,
                    "    consumer group {} {progress}",
                    quote::value(group)
                );
            }
        }
    }

    pub(crate) fn json(&self, limit: usize) -> Value {
        let record = |record: &RecordPlace| {
            let committed = self.committed(record);
            let group = self.group.as_ref().map(|(name, _)| {
                json!({ "name": name, "committed_offset": committed, "committed_past": committed > Some(record.offset) })
            });
            json!({
                "topic": record.topic, "partition": record.partition, "offset": record.offset,
                "timestamp_ms": record.timestamp_ms, "republished": record.is_republished, "group": group,
            })
        };
        let event = |event: &LocatedEvent| {
            let (state, reason, _) = event.state();
            json!({
                "table": self.tables[event.table], "prefixes": event.prefixes, "id": event.id, "key": event.key, "revision": event.revision,
                "committed_ms": event.committed_ms, "has_row": event.has_row, "state": state, "reason": reason,
                "records": Value::from_iter(event.records.iter().map(record)),
            })
        };
        let hole =
            |hole: &RangeInclusive<i64>| json!({ "first": hole.start(), "last": hole.end() });
        json!({
            "count": self.events.len(), "events": Value::from_iter(self.shown(limit).map(event)),
            "holes": Value::from_iter(self.holes.iter().map(hole)), "searched": offsets_json(&self.searched),
        })
    }
}

fn without_row(target: &Target, record: &FoundRecord) -> LocatedEvent {
    let table = &target.table;
    let lossy = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let header = |value: &Vec<u8>| lossy(&table.plain_header(value));
    let (id, key) = &record.identity;
    LocatedEvent {
        table: record.table,
        id: id.as_ref().map(header).unwrap_or_default(),
        key: key
            .as_ref()
            .map(|key| lossy(&table.plain_key(key)))
            .unwrap_or_default(),
        revision: record.revision.as_ref().map(header),
        ..LocatedEvent::default()
    }
}

/// Returns the ranges between the smallest and the greatest number that contain none of them.
fn gaps(numbers: &BTreeSet<i64>) -> Vec<RangeInclusive<i64>> {
    let pairs = numbers.iter().zip(numbers.iter().skip(1));
    pairs
        .map(|(below, above)| below + 1..=above - 1)
        .filter(|gap| !gap.is_empty())
        .collect()
}

/// Formats milliseconds since 1970. Returns `None` outside the years 1970 to 9999.
fn rfc3339(ms: i64) -> Option<String> {
    let time = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(ms.try_into().ok()?))?;
    let mut text = String::new();
    write!(text, "{}", humantime::format_rfc3339_millis(time)).ok()?;
    Some(text)
}
