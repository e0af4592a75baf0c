//! Counts the events that a likely configuration error destroys although nothing fails.

use std::collections::{BTreeMap, BTreeSet};

use crate::core::text::plural::counted;
use crate::core::text::quote;

/// The prefix of the messages with which this program advances the WAL.
pub const OWN_PREFIX: &str = "outbox-tailer";
/// The number of names that are kept for each hazard, and their length in bytes.
const NAMES_MAX: usize = 10;
const NAME_BYTES_MAX: usize = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum Hazard {
    /// A record's timestamp is already older than its topic's retention.
    ExpiredTimestamp,
    /// An event's JSON object lacks the member that is the payload. An explicit null is deliberate.
    MissingPayload,
    /// A logical decoding message has none of the configured prefixes.
    IgnoredPrefix,
}

impl Hazard {
    pub const ALL: [Self; 3] = [
        Self::ExpiredTimestamp,
        Self::MissingPayload,
        Self::IgnoredPrefix,
    ];

    /// Returns the name of the finding, which is also the value of the metric's label.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Describes the hazard in one or more topics, outboxes or prefixes.
    pub fn describe(self, names: &str) -> String {
        match self {
            Self::ExpiredTimestamp => format!(
                "the timestamp is already older than retention.ms of topic {names}, so Kafka can delete the record within minutes"
            ),
            Self::MissingPayload => format!(
                "the payload member is missing in {names}, which makes the event unpublishable, or with missing_columns = \"ignore\" its payload null"
            ),
            Self::IgnoredPrefix => format!(
                "prefix {names} is not configured, so the message is ignored and cannot be recovered"
            ),
        }
    }

    pub fn fix(self) -> &'static str {
        match self {
            Self::ExpiredTimestamp => {
                "raise the topic's retention.ms or set message.timestamp.type=LogAppendTime, or correct the timestamp settings in [[outbox]]"
            }
            Self::MissingPayload => {
                "correct the member's name, including its case; for a deliberate tombstone, write the member as null"
            }
            Self::IgnoredPrefix => {
                "add an [[outbox]] section for each prefix to publish; the whole prefix must match, without wildcards"
            }
        }
    }
}

/// The number of events with each hazard, and the first topics, outboxes or prefixes that had it.
#[derive(Debug, Default, Clone)]
pub struct Hazards(BTreeMap<Hazard, (u64, BTreeSet<String>)>);

impl Hazards {
    #[cold]
    pub fn record(&mut self, hazard: Hazard, name: &[u8]) {
        let (count, names) = self.0.entry(hazard).or_default();
        *count += 1;
        if names.len() < NAMES_MAX {
            let name = String::from_utf8_lossy(&name[..name.len().min(NAME_BYTES_MAX)]);
            names.insert(quote::value(&name));
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn count(&self, hazard: Hazard) -> u64 {
        self.0.get(&hazard).map_or(0, |(count, _)| *count)
    }

    /// Returns what was added after `earlier` was cloned.
    #[must_use]
    pub fn since(&self, earlier: &Hazards) -> Self {
        let mut added = self.clone();
        for (hazard, (count, _)) in &mut added.0 {
            *count -= earlier.count(*hazard);
        }
        added
    }

    /// Adds `more`, and returns a warning for each name that is new.
    pub fn add(&mut self, more: Hazards) -> Vec<String> {
        let mut warnings = Vec::new();
        for (hazard, (added, added_names)) in more.0 {
            let (count, names) = self.0.entry(hazard).or_default();
            *count += added;
            for name in added_names {
                if names.len() < NAMES_MAX && names.insert(name.clone()) {
                    warnings.push(format!("{}; {}", hazard.describe(&name), hazard.fix()));
                }
            }
        }
        warnings
    }

    /// Describes a hazard with its count, if it has occurred.
    pub fn summary(&self, hazard: Hazard) -> Option<String> {
        let (count, names) = self.0.get(&hazard)?;
        let names = Vec::from_iter(names.iter().map(String::as_str)).join(", ");
        let description = hazard.describe(&names);
        Some(format!("{}: {description}", counted(count, "event")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_event_is_counted_but_only_a_few_names_are_kept_and_reported_once() {
        let (mut total, mut warnings) = (Hazards::default(), Vec::new());
        for n in 0..1000 {
            let mut more = Hazards::default();
            let name = format!("{}\x1b{}", n / 2, "é".repeat(1000));
            more.record(Hazard::IgnoredPrefix, name.as_bytes());
            warnings.extend(total.add(more));
        }
        assert_eq!(warnings.len(), NAMES_MAX);
        let summary = total.summary(Hazard::IgnoredPrefix).unwrap();
        assert!(summary.starts_with("1000 events: ") && !summary.contains('\x1b'));
        assert!(summary.len() < 2 * NAMES_MAX * NAME_BYTES_MAX);
        assert_eq!(total.summary(Hazard::MissingPayload), None);
    }
}
