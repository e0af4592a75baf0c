//! Decides what a pass's verdict means for the row.

use crate::verification::verdict::Verdict;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    /// Verification has no objection to deleting the row.
    Settled,
    /// The event is parked or was not streamed. A pass compares it once it is published.
    Postponed,
    /// The row can no longer be compared, and is kept with all others of its kind.
    Incomparable,
    /// The row is kept, and its event is listed for an operator.
    Unverified,
}

/// What is known about a row besides its verdict.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct RowFacts {
    /// Whether the row can be older than the previous pass: it is in the backlog, or was updated or rewritten.
    pub can_be_old: bool,
    /// Whether another publisher had the outbox when the row was written.
    pub precedes_takeover: bool,
    /// Whether a partition or a row filter casts doubt on whether the stream has included the row.
    pub might_be_unstreamed: bool,
}

/// Returns the test for whether a verdict shows the event's record, given `prune.compare_values`.
pub(crate) fn shows_record(compares_values: bool) -> fn(Verdict) -> bool {
    use Verdict::{DifferentHeaders, DifferentValue, RowUpdated};
    match compares_values {
        true => Verdict::is_found,
        false => |it| it.is_found() || matches!(it, DifferentValue | DifferentHeaders | RowUpdated),
    }
}

impl Outcome {
    pub(super) fn of(verdict: Verdict, row: RowFacts, compares_values: bool) -> Self {
        match verdict {
            _ if shows_record(compares_values)(verdict) => Self::Settled,
            Verdict::Parked | Verdict::NotStreamed => Self::Postponed,
            // The row's standing decides.
            Verdict::DeadLetter | Verdict::Skipped | Verdict::Pollers => Self::Settled,
            Verdict::Compaction if !row.might_be_unstreamed => Self::Settled,
            Verdict::Retention if row.can_be_old => Self::Incomparable,
            _ if verdict.precedes_change() || row.precedes_takeover => Self::Incomparable,
            _ => Self::Unverified,
        }
    }
}

#[cfg(test)]
mod tests {
    use strum::VariantArray as _;

    use super::Outcome::*;
    use super::*;
    use crate::verification::verdict::Verdict::*;

    const NEW: RowFacts = RowFacts {
        can_be_old: false,
        precedes_takeover: false,
        might_be_unstreamed: false,
    };
    const OLD: RowFacts = RowFacts {
        can_be_old: true,
        ..NEW
    };

    fn verdicts(outcome: Outcome, row: RowFacts, compares_values: bool) -> Vec<Verdict> {
        let mut verdicts = Verdict::VARIANTS.to_vec();
        verdicts.retain(|&verdict| Outcome::of(verdict, row, compares_values) == outcome);
        verdicts
    }

    #[test]
    fn only_a_record_compaction_or_the_standing_settles_a_row() {
        let settled = [
            OutOfOrder,
            Compaction,
            UnknownOrder,
            PartitionCountChanged,
            TypeChanged,
            DeadLetter,
            Skipped,
            Pollers,
            Present,
        ];
        let taken_over = RowFacts {
            precedes_takeover: true,
            ..OLD
        };
        for row in [NEW, OLD, taken_over] {
            assert_eq!(verdicts(Settled, row, true), settled);
        }
        let unstreamed = RowFacts {
            might_be_unstreamed: true,
            ..NEW
        };
        let without_compaction = [&settled[..1], &settled[2..]].concat();
        assert_eq!(verdicts(Settled, unstreamed, true), without_compaction);
        let by_id = [DifferentValue, DifferentHeaders, RowUpdated];
        let mut all = [&settled[..], &by_id].concat();
        all.sort();
        assert_eq!(verdicts(Settled, NEW, false), all);
    }

    #[test]
    fn retention_makes_only_an_old_row_incomparable() {
        let changes = [EarlierTopic, EarlierCluster, EarlierFormat];
        assert_eq!(verdicts(Incomparable, NEW, true), changes);
        let with_retention = [&[Retention][..], &changes].concat();
        assert_eq!(verdicts(Incomparable, OLD, true), with_retention);
    }
}
