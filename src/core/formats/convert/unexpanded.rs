//! Tracks payloads that `payload_format` should have expanded, but that were published as a plain
//! string, as Debezium does.

use std::ops::Add;

use crate::core::text::plural::counted;
use crate::core::text::quote;

/// Why a payload that begins like a JSON object or array was not expanded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, thiserror::Error)]
#[strum(serialize_all = "snake_case")]
pub enum UnexpandedReason {
    #[error("it is nested too deeply (more than 1000 levels)")]
    TooDeep,
    #[error("it has a number of more than 1000 digits or a name of more than 50000 characters")]
    TooLong,
    #[error("it is not valid JSON")]
    InvalidJson,
    #[error(
        "it has no Kafka Connect schema (for example, it is an array, an array in it mixes types, or an integer exceeds 64 bits)"
    )]
    NoSchema,
}

impl UnexpandedReason {
    pub const ALL: [Self; 4] = [
        Self::TooDeep,
        Self::TooLong,
        Self::InvalidJson,
        Self::NoSchema,
    ];

    /// Returns the value of the metric's label.
    pub fn name(self) -> &'static str {
        self.into()
    }
}

/// The number of unexpanded payloads for each [`UnexpandedReason`].
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct UnexpandedCounts([u64; UnexpandedReason::ALL.len()]);

impl UnexpandedCounts {
    pub fn get(&self, reason: UnexpandedReason) -> u64 {
        self.0[reason as usize]
    }

    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }
}

impl Add for UnexpandedCounts {
    type Output = UnexpandedCounts;

    fn add(self, other: UnexpandedCounts) -> UnexpandedCounts {
        UnexpandedCounts(UnexpandedReason::ALL.map(|reason| self.get(reason) + other.get(reason)))
    }
}

/// Counts unexpanded payloads, and keeps the reports that have not been logged yet.
#[derive(Debug, Default)]
pub struct Unexpanded {
    pub counts: UnexpandedCounts,
    /// For each reason that has not been logged yet: the report of its first event, and how many
    /// events followed that.
    reports: Vec<(UnexpandedReason, String, u64)>,
}

impl Unexpanded {
    #[cold]
    pub(in crate::core) fn record(
        &mut self,
        reason: UnexpandedReason,
        table: String,
        event_id: String,
    ) {
        self.counts.0[reason as usize] += 1;
        if let Some((.., later)) = self.reports.iter_mut().find(|(known, ..)| *known == reason) {
            *later += 1;
            return;
        }
        let report = format!(
            "the payload of event {} of {} is published as a string, not expanded: {reason}",
            quote::value(&event_id),
            quote::text(&table)
        );
        self.reports.push((reason, report, 0));
    }

    /// Returns one log line for each reason that has occurred since the previous call.
    pub fn take_reports(&mut self) -> Vec<String> {
        Vec::from_iter(
            self.reports
                .drain(..)
                .map(|(_, report, later)| match later {
                    0 => report,
                    _ => format!(
                        "{report}; the same applies to {}",
                        counted(later, "later event")
                    ),
                }),
        )
    }
}
