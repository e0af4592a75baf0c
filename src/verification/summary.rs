//! Counts the verdicts, and presents them as text or JSON.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::hash::{BuildHasher as _, RandomState};
use std::ops::Range;

use serde::{Serialize, Serializer};
use serde_json::json;
use strum::VariantArray as _;

use super::judgement::{Fate, Judgement};
use super::names::{EventNames, NameRef};
use super::sorter::SmallSorter;
use super::verdict::{Verdict, VerdictClass};
use crate::core::plural::{counted, counted_as};
use crate::core::quote;
use crate::error::Result;
use crate::outbox::selection::{SelectedValue, Selection};
use crate::output::Report;
use crate::postgres::xid::Xid;
use crate::state::undelivered::unverified::UnverifiedEvent;

/// The offsets that were read in each partition, by topic.
pub(super) type ReadOffsets = BTreeMap<String, Vec<Range<i64>>>;

pub(crate) struct ComparedEvent {
    pub table: String,
    /// The index of the table in the configuration.
    pub table_index: usize,
    pub id: String,
    pub key: Option<String>,
    pub xmin: Xid,
    pub verdict: Verdict,
    pub fate: Fate,
    /// The partition and offset of the record that it was compared with.
    pub record: Option<(i32, i64)>,
    /// Whether a newer selected event with the same key is in the topic.
    pub has_newer: bool,
}

impl ComparedEvent {
    fn read(
        names: &EventNames,
        name: NameRef,
        Judgement { verdict, fate, .. }: Judgement,
        record: Option<(i32, i64)>,
        has_newer: bool,
    ) -> Result<Self> {
        let (scanned, [id, key, ..]) = names.get(name)?;
        let [id, key] = [id, key].map(|part| Some(String::from_utf8_lossy(&part?).into_owned()));
        Ok(ComparedEvent {
            table: names.tables[scanned].name.clone(),
            table_index: names.tables[scanned].index,
            id: id.unwrap_or_default(),
            key,
            xmin: names.xmin(name)?,
            verdict,
            fate,
            record,
            has_newer,
        })
    }

    /// Returns the event's entry for `outbox_tailer.unverified`.
    pub(crate) fn into_entry(self, table_oid: u32) -> UnverifiedEvent {
        let (class, reason, _) = self.verdict.describe();
        UnverifiedEvent {
            table_oid,
            table: self.table,
            id: self.id,
            key: self.key.unwrap_or_default(),
            verdict: class.name().into(),
            reason: reason.map(Into::into),
        }
    }
}

impl fmt::Display for ComparedEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = quote::value(self.key.as_deref().unwrap_or("NULL"));
        write!(
            f,
            "event {} of {}, key {key}",
            quote::value(&self.id),
            quote::text(&self.table)
        )?;
        self.record.map_or(Ok(()), |(partition, offset)| {
            write!(f, ", partition {partition}, offset {offset}")
        })
    }
}

/// The overall result of a comparison, with its exit code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "UPPERCASE")]
pub(crate) enum Conclusion {
    Verified = 0,
    Discrepancies = 3,
    /// Nothing is known to be wrong, but some events could not be decided, or the selection named some that do not exist.
    Incomplete = 6,
}

/// The verdicts of a comparison, and what it covered.
#[derive(Default)]
pub(crate) struct Summary {
    pub slot: String,
    pub selection: Selection,
    pub counts: BTreeMap<Verdict, u64>,
    /// The judgements of the rows that a wider search could still prove.
    pub(super) unproven: BTreeSet<Judgement>,
    /// The first events of each verdict other than [`Verdict::Present`].
    pub events: Vec<ComparedEvent>,
    /// The selected ids and keys that no row has.
    pub unmatched: Vec<SelectedValue>,
    /// The selected outboxes that were not compared, each with the reason.
    pub uncovered: Vec<(String, &'static str)>,
    pub duplicates: u64,
    /// The number of records that have a present row's key, id and value, but are a copy of no row
    /// and were not republished.
    pub similar_records: u64,
    pub tables: Vec<String>,
    pub topics: ReadOffsets,
    pub lsn: String,
    pub position: Option<String>,
    pub(super) names: EventNames,
    /// The number of `events` for each verdict.
    pub limit: usize,
    /// Selects the events that [`Summary::into_kept`] returns.
    pub keep: Option<fn(Judgement) -> bool>,
    /// The name, the judgement, the partition or -1, and the offset of each such event.
    pub(super) kept: SmallSorter<[u64; 4]>,
}

impl Summary {
    pub(super) fn add(
        &mut self,
        name: NameRef,
        judgement: Judgement,
        record: Option<(i32, i64)>,
        has_newer: bool,
    ) -> Result<()> {
        let verdict = judgement.verdict;
        if judgement.lacks_proof() {
            self.unproven.insert(judgement);
        }
        let count = self.counts.entry(verdict).or_default();
        *count += 1;
        if self.keep.is_some_and(|keep| keep(judgement)) {
            let (partition, offset) = record.unwrap_or((-1, 0));
            self.kept.push([
                name,
                judgement.to_stored().into(),
                partition as u64,
                offset as u64,
            ])?;
        }
        if verdict != Verdict::Present && *count <= self.limit as u64 {
            self.events.push(ComparedEvent::read(
                &self.names,
                name,
                judgement,
                record,
                has_newer,
            )?);
        }
        Ok(())
    }

    /// Returns the kept events in the order in which their rows were read. They need not fit in memory.
    pub(crate) fn into_kept(self) -> Result<impl Iterator<Item = Result<ComparedEvent>>> {
        let mut kept = self.kept.into_sorted()?;
        Ok(
            std::iter::from_fn(move || kept.pop().transpose()).map(move |entry| {
                let [name, judgement, partition, offset] = entry?;
                let record = i32::try_from(partition).ok().zip(Some(offset as i64));
                ComparedEvent::read(
                    &self.names,
                    name,
                    Judgement::from_stored(judgement as u32),
                    record,
                    false,
                )
            }),
        )
    }

    /// Returns the events whose entries in `outbox_tailer.unverified` can be deleted. An entry stands for
    /// all rows with its id and key, so each of them must be cleared. All verdicts must have been kept.
    pub(crate) fn into_cleared(
        self,
        is_cleared: fn(Judgement) -> bool,
    ) -> Result<impl Iterator<Item = Result<ComparedEvent>>> {
        let (names, hasher) = (self.names, RandomState::new());
        let mut kept = self.kept.into_sorted()?;
        // Within an entry, the rows that are not cleared sort first.
        let mut by_entry = SmallSorter::default();
        while let Some([name, judgement, ..]) = kept.pop()? {
            let (table, [id, key, ..]) = names.get(name)?;
            let entry = hasher.hash_one((table, id.unwrap_or_default(), key.unwrap_or_default()));
            let cleared = u64::from(is_cleared(Judgement::from_stored(judgement as u32)));
            by_entry.push([entry, cleared, name, judgement])?;
        }
        let mut by_entry = by_entry.into_sorted()?;
        let mut staying = None;
        let mut next = move || {
            while let Some([entry, cleared, name, judgement]) = by_entry.pop()? {
                if cleared == 0 {
                    staying = Some(entry);
                } else if staying != Some(entry) {
                    let judgement = Judgement::from_stored(judgement as u32);
                    return ComparedEvent::read(&names, name, judgement, None, false).map(Some);
                }
            }
            Ok(None)
        };
        Ok(std::iter::from_fn(move || next().transpose()))
    }

    pub(crate) fn count(&self, is_counted: impl Fn(Verdict) -> bool) -> u64 {
        self.counts
            .iter()
            .filter_map(|(&verdict, count)| is_counted(verdict).then_some(count))
            .sum()
    }

    pub(crate) fn has(&self, verdict: Verdict) -> bool {
        self.counts.contains_key(&verdict)
    }

    /// Returns whether a row with one of these verdicts lacks proof.
    pub(super) fn lacks_proof_for(&self, verdicts: &[Verdict]) -> bool {
        (self.unproven.iter()).any(|judgement| verdicts.contains(&judgement.verdict))
    }

    pub(crate) fn conclusion(&self) -> Conclusion {
        if self.count(Verdict::is_discrepancy) > 0 {
            Conclusion::Discrepancies
        } else if self.count(Verdict::is_inconclusive) > 0
            || self.counts.is_empty()
            || !self.unmatched.is_empty()
            || !self.uncovered.is_empty()
        {
            Conclusion::Incomplete
        } else {
            Conclusion::Verified
        }
    }

    /// Returns whether an unknown order is the only verdict that keeps the events from being verified.
    fn lacks_only_order(&self) -> bool {
        let is_open = |verdict: &&Verdict| verdict.is_discrepancy() || verdict.is_inconclusive();
        let open = self.counts.keys().filter(is_open);
        open.eq([&Verdict::UnknownOrder]) && self.not_compared().is_empty()
    }

    /// Returns whether the text names the events of a verdict. It omits those that need nothing, unless
    /// the selection names events or keys.
    fn lists(&self, verdict: Verdict) -> bool {
        !matches!(verdict, Verdict::Pollers | Verdict::UnknownOrder)
            || self.selection.values().next().is_some()
    }

    /// Returns a line for each selected id, key and outbox that was not compared.
    pub(crate) fn not_compared(&self) -> String {
        let mut text = String::new();
        for (option, value) in &self.unmatched {
            text += &format!(
                "not compared: no selected row has {option} {}\n",
                quote::value(value)
            );
        }
        text + &self.uncovered_lines()
    }

    fn uncovered_lines(&self) -> String {
        self.uncovered
            .iter()
            .map(|(name, why)| format!("not compared: {}, because {why}\n", quote::text(name)))
            .collect()
    }
}

impl Report for Summary {
    fn exit_code(&self) -> u8 {
        self.conclusion() as u8
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let conclusion = self.conclusion();
        if self.counts.is_empty() {
            return write!(
                f,
                "{conclusion}: there is nothing to compare, because the outbox holds no selected events\n{}",
                self.uncovered_lines()
            );
        }
        let discrepancies = match self.count(Verdict::is_discrepancy) {
            0 => String::new(),
            count => counted_as(count, "discrepancy", "discrepancies") + " and ",
        };
        let similar = counted(self.similar_records, "similar record");
        let also_found = match self.similar_records {
            0 => String::new(),
            _ => format!(", as well as {similar}"),
        };
        let remark = match self.count(|verdict| !verdict.has_record()) {
            _ if self.lacks_only_order() => {
                let events = counted(self.counts[&Verdict::UnknownOrder], "event");
                format!("; nothing is missing, but the order of {events} cannot be judged")
            }
            count @ 1.. if conclusion == Conclusion::Verified => {
                format!(
                    "; {} no record, for the reasons below",
                    counted_as(count, "event needs", "events need")
                )
            }
            _ => String::new(),
        };
        writeln!(
            f,
            "{conclusion}: compared {} with {} and found {discrepancies}{}{also_found}{remark}",
            counted(self.count(|_| true), "event"),
            counted(self.topics.len(), "topic"),
            counted(self.duplicates, "duplicate record"),
        )?;
        for (&verdict, &count) in &self.counts {
            let (class, description) = (verdict.class(), verdict.explanation());
            writeln!(f, "{count} {}: {description}", class.label())?;
            if !self.lists(verdict) {
                continue;
            }
            let mut unnamed = count;
            for event in self.events.iter().filter(|event| event.verdict == verdict) {
                writeln!(f, "  {event}")?;
                unnamed -= 1;
            }
            if (1..count).contains(&unnamed) {
                writeln!(f, "  and {unnamed} more; raise --limit to list them")?;
            }
        }
        if self.similar_records > 0 {
            writeln!(
                f,
                "{similar}: the key, id and value are those of a present event, but the headers or the partition differ; a second producer, such as the application or a poller, might also be sending the events"
            )?;
        }
        f.write_str(&self.not_compared())
    }
}

impl Serialize for Summary {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let count = |class| self.count(|verdict| verdict.class() == class);
        let classes = VerdictClass::VARIANTS.iter();
        let classes = classes.map(|&class| (class.name(), count(class)));
        let mut reasons = json!({});
        for (verdict, &count) in &self.counts {
            if let (class, Some(reason), _) = verdict.describe() {
                reasons[class.name()][reason] = count.into();
            }
        }
        let events = self.events.iter().map(|ComparedEvent { table, id, key, verdict, record, .. }| {
            let (class, reason, _) = verdict.describe();
            let (partition, offset) = record.unzip();
            json!({ "verdict": class.name(), "reason": reason, "table": table, "id": id, "key": key, "partition": partition, "offset": offset })
        });
        let unmatched = |wanted| {
            Vec::from_iter(
                self.unmatched
                    .iter()
                    .filter_map(|(option, value)| (*option == wanted).then_some(value)),
            )
        };
        json!({
            "slot": self.slot, "selection": self.selection,
            "unmatched": { "ids": unmatched("id"), "keys": unmatched("key") },
            "not_compared": Vec::from_iter(self.uncovered.iter().map(|(name, _)| name)),
            "result": self.conclusion().to_string().to_lowercase(), "compared": self.count(|_| true),
            "verdicts": BTreeMap::from_iter(classes), "reasons": reasons, "duplicates": self.duplicates,
            "similar_records": self.similar_records,
            "events": Vec::from_iter(events), "tables": self.tables, "topics": self.topics,
            "lsn": self.lsn, "position": self.position,
        })
        .serialize(to)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(verdicts: &[Verdict]) -> String {
        let summary = Summary {
            counts: verdicts.iter().map(|&verdict| (verdict, 2)).collect(),
            ..Summary::default()
        };
        summary.to_string()
    }

    #[test]
    fn nothing_is_missing_if_only_the_order_is_unknown() {
        let remark = "nothing is missing, but the order of 2 events cannot be judged";
        let healthy = text(&[Verdict::Present, Verdict::UnknownOrder]);
        assert!(healthy.starts_with("INCOMPLETE") && healthy.contains(remark));
        for other in [Verdict::Missing, Verdict::Retention, Verdict::Pending] {
            assert!(!text(&[Verdict::UnknownOrder, other]).contains(remark));
        }
    }

    #[test]
    fn events_that_need_nothing_are_listed_only_if_they_were_selected() {
        let verdicts = [Verdict::Pollers, Verdict::UnknownOrder, Verdict::Parked];
        let event = |verdict| ComparedEvent {
            table: "outbox".to_owned(),
            table_index: 0,
            id: "1".to_owned(),
            key: None,
            xmin: Xid(1),
            verdict,
            fate: Fate::Delete,
            record: None,
            has_newer: false,
        };
        let mut summary = Summary {
            counts: verdicts.map(|verdict| (verdict, 1)).into(),
            events: verdicts.map(event).into(),
            ..Summary::default()
        };
        assert_eq!(summary.to_string().matches("  event 1 ").count(), 1);
        summary.selection.id.push("1".to_owned());
        assert_eq!(summary.to_string().matches("  event 1 ").count(), 3);
    }

    #[test]
    fn the_events_of_the_pollers_call_for_no_backfill() {
        let polled = text(&[Verdict::Pollers]);
        assert!(polled.starts_with("VERIFIED") && !polled.contains("backfill"));
    }
}
