//! What `locate` has found, as text or JSON.

use std::collections::{BTreeSet, HashMap};
use std::fmt;

use serde::{Serialize, Serializer};
use serde_json::json;
use uuid::Uuid;

use super::target::{KEY_HINT, LocatedEvent, RecordPlace, Target};
use crate::config::TableConfig;
use crate::core::plural::counted;
use crate::core::quote;
use crate::error::Result;
use crate::kafka::reading::reader::CommittedOffsets;
use crate::outbox::gaps::range_text;
use crate::output::Report;
use crate::state::undelivered::lost_topics::has_dead_letters;
use crate::verification::summary::{Conclusion, ReadOffsets, Summary};
use crate::verification::verdict::Verdict;

/// The number of holes that the text lists.
const HOLES_SHOWN: usize = 20;
/// On a compacted topic, a late event would roll its key back.
const UNLESS_COMPACTED: &str = "unless its topic is compacted";

/// Returns the name of an event's state, that of its reason, and a description for people.
fn state(event: &LocatedEvent) -> (&str, Option<&str>, &str) {
    match event.verdict {
        Some(verdict) => {
            let (class, reason, description) = verdict.describe();
            (class.name(), reason, description)
        }
        None if event.has_row => (
            "not_compared",
            None,
            "the row is outside this slot's row filter, or was just deleted",
        ),
        None if event.prefixes.is_empty() => (
            "row_gone",
            None,
            "the topic has the event's record, and the outbox has no row to compare it with",
        ),
        None => (
            "no_row",
            None,
            "the topic has the event's record: it is a logical decoding message, or its row was deleted",
        ),
    }
}

fn number(event: &LocatedEvent) -> Option<i64> {
    event.revision.as_ref()?.parse().ok()
}

/// Revisions of a key that have neither a row nor a record.
#[derive(Serialize)]
struct Hole {
    first: i64,
    last: i64,
}

#[derive(Default)]
pub(super) struct Story {
    tables: Vec<String>,
    pub events: Vec<LocatedEvent>,
    holes: Vec<Hole>,
    searched: ReadOffsets,
    pub group: Option<(String, CommittedOffsets)>,
    /// The number of events to show.
    pub limit: usize,
    /// Whether the search was for a key.
    pub has_key: bool,
}

impl Story {
    /// `records` are the results of [`Target::recognize`].
    pub(super) fn new(
        targets: &[Target],
        summary: Summary,
        records: impl Iterator<Item = LocatedEvent>,
    ) -> Result<Self> {
        let searched = summary.topics.clone();
        let tables = summary.tables.clone();
        let mut by_row: HashMap<_, Vec<_>> = HashMap::new();
        for event in summary.into_kept()? {
            let event = event?;
            // A record with the id of an event that is not due in Kafka belongs to another event.
            let is_due = event.verdict.is_found() || event.verdict.needs_operator();
            let row = (event.table_index, event.id, event.key.unwrap_or_default());
            by_row
                .entry(row)
                .or_default()
                .push((Some(event.verdict), event.record.filter(|_| is_due)));
        }
        let mut events = Vec::new();
        let mut by_identity: HashMap<_, Vec<usize>> = HashMap::new();
        for (table, target) in targets.iter().enumerate() {
            for row in target.rows.clone() {
                by_identity
                    .entry(row.identity.clone())
                    .or_default()
                    .push(events.len());
                let results = by_row.get_mut(&(table, row.id.clone(), row.key.clone()));
                let (verdict, compared) = results.and_then(Vec::pop).unwrap_or_default();
                events.push(LocatedEvent {
                    table,
                    verdict,
                    compared,
                    ..row
                });
            }
        }
        let with_rows = events.len();
        for mut found in records {
            let place = &found.records[0];
            let is_routed = |target: &Target| target.table.topic.may_route_to(&place.topic);
            let same = by_identity.entry(found.identity.clone()).or_default();
            let find = |is_owner: &dyn Fn(&LocatedEvent) -> bool| {
                same.iter()
                    .copied()
                    .find(|&at| is_routed(&targets[events[at].table]) && is_owner(&events[at]))
            };
            // Other ids than UUIDs can repeat with the same key, so a copy must also have the same
            // content, unless it was built again from the row or no record can be built to compare it with.
            let may_differ = |event: &LocatedEvent| {
                let table = std::slice::from_ref(&targets[event.table].table);
                Uuid::try_parse(&found.id).is_ok()
                    || (event.verdict == Some(Verdict::DeadLetter)
                        && has_dead_letters(table, &place.topic))
                    || place.republished
                    || (event.records.is_empty()
                        && matches!(event.verdict, None | Some(Verdict::Unpublishable)))
            };
            let known = find(&|event| event.compared == Some((place.partition, place.offset)))
                .or_else(|| find(&|event| event.content == found.content))
                .or_else(|| find(&may_differ));
            // A record without an id is an event of its own.
            let has_id = found.identity.0.is_some();
            if let Some(at) = known
                && has_id
            {
                let event = &mut events[at];
                event.content = event.content.or(found.content);
                event.records.extend(found.records);
            } else {
                found.is_table_unknown =
                    targets.iter().filter(|target| is_routed(target)).count() > 1;
                same.extend(has_id.then_some(events.len()));
                events.push(found);
            }
        }
        // Rows are deleted oldest first. Only timestamps order the records of different partitions.
        let without_rows = &mut events[with_rows..];
        if !without_rows.is_sorted_by(|a, b| a.records[0].partition == b.records[0].partition) {
            without_rows.sort_by_key(|event| event.records[0].timestamp_ms);
        }
        events.rotate_left(with_rows);
        let mut holes = Vec::new();
        for (table, target) in targets.iter().enumerate() {
            if let Some((id, verdict)) = target.accounted.clone()
                && events.iter().all(|event| event.table != table)
            {
                events.push(LocatedEvent {
                    table,
                    id,
                    verdict: Some(verdict),
                    ..LocatedEvent::default()
                });
            }
            if target.is_selected && target.number_header.is_some() && target.wanted.0.is_none() {
                let numbers = BTreeSet::from_iter(
                    events
                        .iter()
                        .filter(|event| event.table == table)
                        .filter_map(number),
                );
                let pairs = numbers.iter().zip(numbers.iter().skip(1));
                holes.extend(pairs.map(|(below, above)| Hole {
                    first: below + 1,
                    last: above - 1,
                }));
            }
        }
        holes.retain(|hole| hole.first <= hole.last);
        events.retain(|event| targets[event.table].is_selected);
        if events.iter().all(|event| number(event).is_some()) {
            events.sort_by_key(|event| (event.table, number(event)));
        }
        Ok(Story {
            tables,
            events,
            holes,
            searched,
            ..Story::default()
        })
    }

    /// Notes which events without a row might be messages with one of these prefixes.
    pub(super) fn attribute_to(&mut self, prefixes: &[TableConfig]) {
        for event in &mut self.events {
            for entry in prefixes {
                let is_routed = event
                    .records
                    .iter()
                    .any(|record| entry.topic.may_route_to(&record.topic));
                if is_routed && !event.has_row && event.verdict.is_none() {
                    event.prefixes.push(entry.name());
                }
            }
        }
    }

    pub(super) fn places(&self) -> impl Iterator<Item = &RecordPlace> {
        self.events.iter().flat_map(|event| &event.records)
    }

    /// Returns whether an event has such a verdict.
    pub(super) fn has(&self, is_kind: fn(Verdict) -> bool) -> bool {
        self.events
            .iter()
            .any(|event| event.verdict.is_some_and(is_kind))
    }

    /// Returns the consumer group, and the offset that it has committed in a record's partition.
    fn committed(&self, record: &RecordPlace) -> Option<(&str, Option<i64>)> {
        let (group, committed) = self.group.as_ref()?;
        Some((
            group,
            committed
                .get(&(record.topic.clone(), record.partition))
                .copied(),
        ))
    }

    /// Returns the last `limit` events, and before them all earlier ones that are discrepancies.
    fn shown(&self) -> impl Iterator<Item = &LocatedEvent> {
        let (earlier, last) = self
            .events
            .split_at(self.events.len().saturating_sub(self.limit));
        let wrong = earlier
            .iter()
            .filter(|event| event.verdict.is_some_and(Verdict::is_discrepancy));
        wrong.take(self.limit).chain(last)
    }

    fn write_event(&self, f: &mut fmt::Formatter<'_>, event: &LocatedEvent) -> fmt::Result {
        let LocatedEvent {
            id, key, records, ..
        } = event;
        let table = &self.tables[event.table];
        write!(f, "event {} of {}", quote::value(id), quote::text(table))?;
        if event.is_table_unknown {
            write!(f, " or another table")?;
        }
        for prefix in &event.prefixes {
            write!(f, " or {prefix}")?;
        }
        if event.has_row || !records.is_empty() {
            write!(f, ", key {}", quote::value(key))?;
        }
        if let Some(revision) = &event.revision {
            write!(f, ", revision {}", quote::value(revision))?;
        }
        let committed = labeled_time(", committed at", event.committed_ms).unwrap_or_default();
        let (state, _, description) = state(event);
        let (label, description) = match event.verdict {
            Some(verdict) => (verdict.class().label(), verdict.explanation().to_string()),
            None => (state.replace('_', " "), description.to_owned()),
        };
        writeln!(f, "{committed}\n  {label}: {description}")?;
        let include = match event.verdict {
            Some(Verdict::Skipped) => Some(("after all", "--include-skipped")),
            Some(Verdict::DeadLetter | Verdict::UnseenDeadLetter) => {
                Some(("once the cause is fixed", "--include-dead-letters"))
            }
            _ => None,
        };
        if let Some((when, flag)) = include.filter(|_| event.has_row) {
            let mut undo = quote::Command::tailer("backfill").option("--id", id);
            if !key.is_empty() {
                undo = undo.option("--key", key);
            }
            let undo = undo.option("--table", table).flag(flag);
            writeln!(
                f,
                "  to publish it {when}, run `{undo}`, {UNLESS_COMPACTED}"
            )?;
        }
        if event.verdict == Some(Verdict::Missing) {
            let repair = quote::Command::tailer("repair").option("--id", id);
            let repair = repair.option("--table", table);
            writeln!(f, "  to publish it, run `{repair}`, {UNLESS_COMPACTED}")?;
        }
        for (index, record) in records.iter().enumerate() {
            let RecordPlace {
                topic,
                partition,
                offset,
                ..
            } = record;
            let kind = match index {
                _ if record.republished => "republished",
                0 => "record",
                _ => "duplicate",
            };
            let timestamp = labeled_time(", timestamp", record.timestamp_ms).unwrap_or_default();
            writeln!(
                f,
                "  {kind}: topic {topic}, partition {partition}, offset {offset}{timestamp}"
            )?;
            if let Some((group, committed)) = self.committed(record) {
                write!(f, "    consumer group {} ", quote::value(group))?;
                match committed {
                    None => writeln!(
                        f,
                        "has committed no offset in this partition, or does not exist"
                    ),
                    Some(next) if next > *offset => {
                        writeln!(f, "has committed past it, at offset {next}")
                    }
                    Some(next) => writeln!(
                        f,
                        "has not committed past it, and continues at offset {next}"
                    ),
                }?;
            }
        }
        Ok(())
    }
}

impl Report for Story {
    fn exit_code(&self) -> u8 {
        let conclusion = if self.has(Verdict::is_discrepancy) {
            Conclusion::Discrepancies
        } else if self.has(|verdict| verdict.is_inconclusive() && !verdict.has_record())
            || self
                .events
                .iter()
                .any(|event| event.verdict.is_none() && event.records.is_empty())
            || self.events.is_empty()
            || !self.holes.is_empty()
        {
            Conclusion::Incomplete
        } else {
            Conclusion::Verified
        };
        conclusion as u8
    }
}

impl fmt::Display for Story {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let hidden @ 1.. = self.events.len() - self.shown().count() {
            writeln!(
                f,
                "not listing {}; raise --limit to list them",
                counted(hidden, "earlier event")
            )?;
        }
        self.shown()
            .try_for_each(|event| self.write_event(f, event))?;
        if self.events.is_empty() {
            writeln!(
                f,
                "found no row and no record: either no such event was committed, or both have been deleted"
            )?;
            if !self.has_key {
                writeln!(f, "{KEY_HINT}")?;
            }
        }
        if !self.holes.is_empty() {
            let holes = self.holes.iter().take(HOLES_SHOWN);
            let listed =
                Vec::from_iter(holes.map(|hole| range_text(hole.first, hole.last))).join(", ");
            let more = if self.holes.len() > HOLES_SHOWN {
                ", ..."
            } else {
                ""
            };
            writeln!(
                f,
                "revisions with neither a row nor a record: {listed}{more}"
            )?;
        }
        for (topic, ranges) in &self.searched {
            let read = Vec::from_iter((0..).zip(ranges).filter(|(_, range)| !range.is_empty()));
            let offsets: i64 = read.iter().map(|(_, range)| range.end - range.start).sum();
            write!(f, "searched topic {topic}: ")?;
            match read[..] {
                [] => writeln!(f, "the range in which the event could be is empty"),
                [(partition, range)] => writeln!(
                    f,
                    "offsets {} to {} of partition {partition}",
                    range.start,
                    range.end - 1
                ),
                _ => writeln!(
                    f,
                    "{} in {}",
                    counted(offsets, "offset"),
                    counted(read.len(), "partition")
                ),
            }?;
        }
        Ok(())
    }
}

impl Serialize for Story {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let record = |record: &RecordPlace| {
            let mut json = json!(record);
            json["group"] = json!(self.committed(record).map(|(name, committed)| {
                json!({ "name": name, "committed_offset": committed, "committed_past": committed > Some(record.offset) })
            }));
            json
        };
        let events = self.shown().map(|event| {
            let (state, reason, _) = state(event);
            json!({
                "table": self.tables[event.table], "prefixes": event.prefixes, "id": event.id, "key": event.key, "revision": event.revision,
                "committed_ms": event.committed_ms, "has_row": event.has_row, "state": state, "reason": reason,
                "records": Vec::from_iter(event.records.iter().map(record)),
            })
        });
        json!({ "count": self.events.len(), "events": Vec::from_iter(events), "holes": self.holes, "searched": self.searched }).serialize(to)
    }
}

/// Formats milliseconds since 1970 after a label. Returns `None` outside the years 1970 to 9999.
fn labeled_time(label: &str, ms: Option<i64>) -> Option<String> {
    let ms = ms.filter(|ms| *ms >= 0)?;
    let time = time::UtcDateTime::from_unix_timestamp(ms / 1000).ok()?;
    let (hour, minute, second) = time.as_hms();
    Some(format!(
        "{label} {}T{hour:02}:{minute:02}:{second:02}.{:03}Z",
        time.date(),
        ms % 1000
    ))
}

#[cfg(test)]
mod tests {
    use super::labeled_time;

    #[test]
    fn a_time_is_printed_in_rfc_3339_or_not_at_all() {
        let at = |ms| labeled_time("at", Some(ms));
        assert_eq!(at(951_786_123_004).unwrap(), "at 2000-02-29T01:02:03.004Z");
        assert_eq!(at(-1), None);
        assert_eq!(at(253_402_300_800_000), None);
    }
}
