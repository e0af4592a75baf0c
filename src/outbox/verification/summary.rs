//! Counts the verdicts, and presents them as text or JSON.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::time::Duration;

use serde_json::{Value, json};

use super::history::StreamHistory;
use super::names::{EventNames, NameRef};
use super::sorter::{Sorted, Sorter};
use super::topic_log::TopicLog;
use super::verdict::{CLASSES, Verdict};
use crate::core::plural::counted;
use crate::core::{Lsn, quote};
use crate::error::Result;
use crate::outbox::selection::SelectedValue;

/// An event that is named in the output, because it is not present.
pub(crate) struct NamedEvent {
    pub table: String,
    pub id: String,
    pub key: Option<String>,
    /// The partition and offset of the record that differs or is out of order.
    pub record: Option<(i32, i64)>,
    /// Whether a newer selected event with the same key is in the topic.
    pub has_newer: bool,
}

impl fmt::Display for NamedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "event {} of {}, key {}",
            quote::value(&self.id),
            quote::text(&self.table),
            quote::value(self.key.as_deref().unwrap_or("NULL"))
        )?;
        self.record.map_or(Ok(()), |(partition, offset)| {
            write!(f, ", partition {partition}, offset {offset}")
        })
    }
}

/// The events that have one verdict.
#[derive(Default)]
pub(crate) struct VerdictGroup {
    pub count: u64,
    pub named: Vec<NamedEvent>,
}

/// An event whose verdict the caller of a comparison has asked for.
pub(super) struct KeptEvent {
    /// The index of its table in the configuration.
    pub table: usize,
    pub id: String,
    pub key: String,
    pub verdict: Verdict,
    /// The partition and offset of the record that it was compared with.
    pub record: Option<(i32, i64)>,
}

/// The name, the verdict, the partition or -1, and the offset of a [`KeptEvent`].
type KeptEntry = [u64; 4];

/// The kept events in the order in which their rows were read. They need not fit in memory.
pub(super) struct KeptEvents {
    names: EventNames,
    verdicts: Sorted<KeptEntry>,
}

impl KeptEvents {
    pub(super) fn next(&mut self) -> Result<Option<KeptEvent>> {
        let Some([name, verdict, partition, offset]) = self.verdicts.pop_if(|_| true)? else {
            return Ok(None);
        };
        let (table, id, key) = self.names.get(name)?;
        Ok(Some(KeptEvent {
            table,
            id,
            key: key.unwrap_or_default(),
            verdict: Verdict::from_stored(verdict as u8),
            record: i32::try_from(partition).ok().zip(Some(offset as i64)),
        }))
    }
}

/// Collects the verdicts during the comparison.
pub(super) struct Tally {
    names: EventNames,
    tables: Vec<String>,
    limit: usize,
    keep: fn(Verdict) -> bool,
    kept: Sorter<KeptEntry>,
    verdicts: BTreeMap<Verdict, VerdictGroup>,
    pub duplicates: u64,
}

impl Tally {
    pub(super) fn new(
        names: EventNames,
        tables: Vec<String>,
        limit: usize,
        keep: fn(Verdict) -> bool,
    ) -> Self {
        Tally {
            names,
            tables,
            limit,
            keep,
            kept: Sorter::small(),
            verdicts: BTreeMap::new(),
            duplicates: 0,
        }
    }

    pub(super) fn add(
        &mut self,
        name: NameRef,
        verdict: Verdict,
        record: Option<(i32, i64)>,
        has_newer: bool,
    ) -> Result<()> {
        let group = self.verdicts.entry(verdict).or_default();
        group.count += 1;
        if (self.keep)(verdict) {
            let (partition, offset) = record.unwrap_or((-1, 0));
            self.kept
                .push([name, verdict as u64, partition as u64, offset as u64])?;
        }
        if verdict != Verdict::Present && group.named.len() < self.limit {
            let (table, id, key) = self.names.get(name)?;
            group.named.push(NamedEvent {
                table: self.tables[table].clone(),
                id,
                key,
                record,
                has_newer,
            });
        }
        Ok(())
    }

    pub(super) fn finish(
        self,
        history: &StreamHistory,
        logs: &[TopicLog],
        unmatched: Vec<SelectedValue>,
        scan_time: Duration,
    ) -> Result<(Summary, KeptEvents)> {
        let offsets = |log: &TopicLog| {
            log.partitions
                .iter()
                .map(|partition| (partition.start.max(partition.from), partition.end))
                .collect()
        };
        let summary = Summary {
            verdicts: self.verdicts,
            unmatched,
            uncovered: Vec::new(),
            scan_time,
            duplicates: self.duplicates,
            tables: self.tables,
            wal_end: history.wal_end,
            position: history.position,
            offsets: logs
                .iter()
                .map(|log| (log.name.clone(), offsets(log)))
                .collect(),
        };
        let kept = KeptEvents {
            names: self.names,
            verdicts: self.kept.into_sorted()?,
        };
        Ok((summary, kept))
    }
}

/// The overall result of a comparison.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Conclusion {
    Verified,
    Discrepancies,
    /// Nothing is known to be wrong, but some events could not be decided, or the selection named some that do not exist.
    Incomplete,
}

impl Conclusion {
    pub(crate) fn exit_code(self) -> u8 {
        match self {
            Conclusion::Verified => 0,
            Conclusion::Discrepancies => 3,
            Conclusion::Incomplete => 6,
        }
    }
}

/// The verdicts of a comparison, and what it covered.
pub(crate) struct Summary {
    pub verdicts: BTreeMap<Verdict, VerdictGroup>,
    /// The selected ids and keys that no row has.
    pub unmatched: Vec<SelectedValue>,
    /// The selected outboxes that were not compared, each with the reason.
    pub uncovered: Vec<(String, &'static str)>,
    duplicates: u64,
    tables: Vec<String>,
    wal_end: Lsn,
    position: Option<Lsn>,
    /// How long the queries for the rows took.
    pub(super) scan_time: Duration,
    /// The start and end offset of each partition that was read, by topic.
    pub(super) offsets: BTreeMap<String, Vec<(i64, i64)>>,
}

impl Summary {
    pub(crate) fn count(&self, is_counted: impl Fn(Verdict) -> bool) -> u64 {
        self.verdicts
            .iter()
            .filter(|(verdict, _)| is_counted(**verdict))
            .map(|(_, group)| group.count)
            .sum()
    }

    pub(crate) fn conclusion(&self) -> Conclusion {
        if self.count(Verdict::is_discrepancy) > 0 {
            Conclusion::Discrepancies
        } else if self.count(Verdict::is_inconclusive) > 0
            || self.verdicts.is_empty()
            || !self.unmatched.is_empty()
            || !self.uncovered.is_empty()
        {
            Conclusion::Incomplete
        } else {
            Conclusion::Verified
        }
    }

    fn conclusion_name(&self) -> &'static str {
        match self.conclusion() {
            Conclusion::Verified => "verified",
            Conclusion::Discrepancies => "discrepancies",
            Conclusion::Incomplete => "incomplete",
        }
    }

    pub(crate) fn text(&self) -> String {
        let conclusion = self.conclusion_name().to_uppercase();
        if self.verdicts.is_empty() {
            return format!(
                "{conclusion}: there is nothing to compare, because the outbox holds no selected events\n{}",
                self.uncovered_lines()
            );
        }
        let mut text = format!(
            "{conclusion}: compared {} with {} and found {}\n",
            counted(self.count(|_| true), "event"),
            counted(self.offsets.len(), "topic"),
            counted(self.duplicates, "duplicate record"),
        );
        for (verdict, group) in &self.verdicts {
            let (class, _, description) = verdict.describe();
            let _ = writeln!(
                text,
                "{} {}: {description}",
                group.count,
                class.replace('_', " ")
            );
            for event in &group.named {
                let _ = writeln!(text, "  {event}");
            }
            let unnamed = group.count - group.named.len() as u64;
            if unnamed > 0 && !group.named.is_empty() {
                let _ = writeln!(text, "  and {unnamed} more; raise --limit to list them");
            }
        }
        text + &self.unmatched_lines()
    }

    pub(crate) fn unmatched_lines(&self) -> String {
        let line = |(option, value): &SelectedValue| {
            format!(
                "not compared: no selected row has {option} {}\n",
                quote::value(value)
            )
        };
        String::from_iter(self.unmatched.iter().map(line)) + &self.uncovered_lines()
    }

    fn uncovered_lines(&self) -> String {
        let line = |(name, why): &(String, _)| {
            format!("not compared: {}, because {why}\n", quote::text(name))
        };
        self.uncovered.iter().map(line).collect()
    }

    pub(crate) fn json(&self) -> Value {
        let counts: Value = CLASSES
            .iter()
            .map(|class| (*class, self.count(|verdict| verdict.class() == *class)))
            .collect();
        let mut reasons = json!({});
        let mut events = Vec::new();
        for (verdict, group) in &self.verdicts {
            let (class, reason, _) = verdict.describe();
            if let Some(reason) = reason {
                reasons[class][reason] = group.count.into();
            }
            events.extend(group.named.iter().map(|event| {
                let (partition, offset) = event.record.unzip();
                json!({
                    "verdict": class, "reason": reason, "table": event.table, "id": event.id, "key": event.key,
                    "partition": partition, "offset": offset,
                })
            }));
        }
        let unmatched = |wanted: &str| {
            let values = self
                .unmatched
                .iter()
                .filter(|(option, _)| *option == wanted);
            Value::from_iter(values.map(|(_, value)| value.as_str()))
        };
        json!({
            "unmatched": { "ids": unmatched("id"), "keys": unmatched("key") },
            "not_compared": Vec::from_iter(self.uncovered.iter().map(|(name, _)| name)),
            "result": self.conclusion_name(), "compared": self.count(|_| true), "verdicts": counts, "reasons": reasons,
            "duplicates": self.duplicates, "events": events, "tables": self.tables, "topics": offsets_json(&self.offsets),
            "lsn": self.wal_end.to_string(), "position": self.position.map(|lsn| lsn.to_string()),
        })
    }
}

/// Formats the start and end offset of each partition that was read, by topic.
pub(super) fn offsets_json(offsets: &BTreeMap<String, Vec<(i64, i64)>>) -> Value {
    let range = |(start, end): &(i64, i64)| json!({ "start": start, "end": end });
    let topics = offsets.iter();
    topics
        .map(|(topic, ranges)| (topic.clone(), Value::from_iter(ranges.iter().map(range))))
        .collect()
}
