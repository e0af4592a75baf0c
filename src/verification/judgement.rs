//! Decides what happens to a row: whether it may be deleted, is kept, or is reported.
//!
//! The comparison with Kafka gives an [`Answer`], and [`judge`] combines it with the row's standing
//! and the topic's policy. Passes store the result, `verify` prints it, and `repair` acts on it.
//! `prune` calls [`judge`] for each standing, and turns the results into SQL.
//!
//! # The decision
//!
//! | answer | deleted | kept as incomparable | reported |
//! |---|---|---|---|
//! | the record is there | always. That includes a dead letter that was found, and a difference that new headers, a new column type or a blanked payload explain | | |
//! | it differs | with `prune.compare_values = false`, unless only the partition differs | if the format has changed since | otherwise |
//! | it is provably absent | if a newer record or a tombstone has replaced it in a compacted topic | the same, if the topic's settings are unknown | if the record or the dead letter is missing |
//! | we cannot tell | never | if the record is old enough to have expired, compaction is possible, or the row precedes a change | if a new row's record has left the topic early, the row is unpublishable, or an Avro schema is unknown |
//!
//! *Deleted* means that `prune` may delete the row once it has expired. *Reported* means that the row is kept too,
//! `unverified` lists it, and an alert fires.
//!
//! The standing comes first. A parked, skipped or never streamed row is kept whatever Kafka has, and a pending one
//! waits. A poller's mark of delivery needs no record, and neither does a released row. A row from before a takeover is
//! incomparable instead of missing. Compaction excuses no row that the stream might have omitted, such as one of an
//! attached partition.
//!
//! A change excuses only the part of the record that it has changed: after a new header, the value must still be
//! equal. No change clears a listed event, because the change would hide the fault for which the event was listed.

use strum::VariantArray as _;

use super::verdict::Verdict;
use crate::kafka::admin::topics::Retention;
use crate::state::rows::pruning::KeepReason;
use crate::state::rows::standing::Standing;

/// The allowance for differences between the clocks of the brokers, the database and this host.
pub(super) const CLOCK_MARGIN_MS: i64 = 60_000;

/// What Kafka shows about one row. Only a [`Proof`] or an [`Absence`] can let the row be deleted, unless
/// `prune.compare_values` is off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Answer {
    /// Kafka has the event's record or its dead letter.
    There(Proof),
    /// A record has the event's key and id, but another value, other headers or another partition.
    Differs(Verdict),
    /// Kafka provably has no record of the event.
    Absent(Absence),
    CannotTell(Verdict),
}

/// The record that counts as an event's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Proof {
    /// An exact copy.
    Present,
    /// An exact copy, which also fits another row.
    UnknownOrder,
    /// An exact copy in a partition that its key had earlier.
    PartitionCountChanged,
    /// A record that differs only where a column has changed its type.
    TypeChanged,
    /// A record from before a change of the headers, with the row's value.
    HeadersChanged,
    /// A record with the key and the id of a row whose payload is blank now.
    Blanked,
    DeadLetter,
}

/// The reason why Kafka has no record of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Absence {
    Missing,
    MissingDeadLetter,
    /// A newer record of its key, or a tombstone, has replaced it.
    Replaced,
}

/// How far the stream has come with a row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Progress {
    NotSetUp,
    Pending,
    Confirmed,
}

/// What the database shows about one row.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RowFacts {
    /// The standing that the row has once the stream has confirmed it.
    pub standing: Standing,
    pub progress: Progress,
    /// The longest time that can have passed since the event was published.
    pub age_ms: i64,
    /// Whether the row can be older than the previous pass: it is in the backlog, or was updated or rewritten.
    pub can_be_old: bool,
    /// Whether another publisher had the outbox when the row was written.
    pub precedes_takeover: bool,
    /// Whether a partition or a row filter casts doubt on whether the stream has included the row.
    pub might_be_unstreamed: bool,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Policy {
    /// The cleanup settings of the row's topic, or `None` if they are unknown.
    pub topic: Option<Retention>,
    /// Whether `prune.compare_values` is off.
    pub ignores_values: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fate {
    /// The row may be deleted when it is old enough.
    Delete,
    /// The row is kept without an alarm.
    Keep(KeepReason),
    /// The row is kept, and its event is listed for an operator.
    Report,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Judgement {
    pub verdict: Verdict,
    pub fate: Fate,
    /// Whether a record in Kafka counts as the event's.
    pub has_proof: bool,
}

pub(crate) fn judge(answer: Answer, row: RowFacts, policy: Policy) -> Judgement {
    use Answer::{Absent, CannotTell, Differs, There};
    use Verdict::*;

    let by_standing = kept_for(row.standing).map_or(Fate::Delete, Fate::Keep);
    let incomparable = Fate::Keep(KeepReason::Incomparable);
    let alarm = match row.precedes_takeover {
        true => incomparable,
        false => Fate::Report,
    };
    let without_proof = |verdict, fate| Judgement {
        verdict,
        fate,
        has_proof: false,
    };
    let with_proof = |verdict| Judgement {
        has_proof: true,
        ..without_proof(verdict, by_standing)
    };
    match row.explanation(answer) {
        None => {}
        Some(verdict @ (Pending | NotSetUp)) => {
            return without_proof(verdict, Fate::Keep(KeepReason::AwaitingVerification));
        }
        Some(Disputed) => return without_proof(Disputed, alarm),
        Some(verdict) => return without_proof(verdict, by_standing),
    }
    let is_compacted = policy.topic.is_some_and(|topic| topic.is_compacted);
    let max_age_ms = policy.topic.and_then(|topic| topic.max_age_ms);
    let has_expired = max_age_ms.is_some_and(|limit| row.age_ms > limit - CLOCK_MARGIN_MS);
    match answer {
        There(Proof::Present) => with_proof(Present),
        There(Proof::UnknownOrder) => with_proof(UnknownOrder),
        There(Proof::PartitionCountChanged) => with_proof(PartitionCountChanged),
        There(Proof::TypeChanged) => with_proof(TypeChanged),
        There(Proof::HeadersChanged) => with_proof(HeadersChanged),
        There(Proof::Blanked) => with_proof(Blanked),
        There(Proof::DeadLetter) => with_proof(DeadLetter),

        Differs(reason @ (DifferentValue | DifferentHeaders | RowUpdated | EarlierFormat))
            if policy.ignores_values =>
        {
            with_proof(reason)
        }
        Differs(EarlierFormat) => without_proof(EarlierFormat, incomparable),
        Differs(reason) => without_proof(reason, alarm),

        Absent(Absence::Replaced) | CannotTell(Compaction) if row.might_be_unstreamed => {
            without_proof(Compaction, alarm)
        }
        Absent(Absence::Replaced) if is_compacted => without_proof(Compaction, by_standing),
        Absent(Absence::Replaced) => without_proof(Compaction, incomparable),
        Absent(Absence::Missing) => without_proof(Missing, alarm),
        Absent(Absence::MissingDeadLetter) => without_proof(MissingDeadLetter, alarm),

        CannotTell(Retention) if row.can_be_old || has_expired => {
            without_proof(Retention, incomparable)
        }
        CannotTell(Unpublishable) => without_proof(Unpublishable, Fate::Report),
        CannotTell(reason @ (Retention | OpenTransaction | UnknownSchema)) => {
            without_proof(reason, alarm)
        }
        CannotTell(reason) => without_proof(reason, incomparable),
    }
}

/// Returns the reason to keep a row with this standing, whatever Kafka has.
fn kept_for(standing: Standing) -> Option<KeepReason> {
    match standing {
        Standing::Acknowledged | Standing::Polled | Standing::DeadLetter | Standing::Released => {
            None
        }
        Standing::Parked => Some(KeepReason::Parked),
        Standing::Skipped | Standing::PartialDeadLetter => Some(KeepReason::Skipped),
        Standing::NotStreamed => Some(KeepReason::NotStreamed),
        Standing::Disputed => Some(KeepReason::RepeatedId),
        Standing::Pollers | Standing::Bypassed | Standing::Unproven => {
            Some(KeepReason::Undelivered)
        }
    }
}

impl RowFacts {
    /// Describes a new row that the stream has passed.
    pub(crate) fn confirmed(standing: Standing) -> Self {
        RowFacts {
            standing,
            progress: Progress::Confirmed,
            age_ms: 0,
            can_be_old: false,
            precedes_takeover: false,
            might_be_unstreamed: false,
        }
    }

    /// Returns whether nothing in the database would explain the absence of the row's record.
    pub(super) fn needs_record(self) -> bool {
        self.standing != Standing::DeadLetter
            && (self.explanation(Answer::CannotTell(Verdict::Unpublishable))).is_none()
    }

    /// Returns why the database expects no record, unless `answer` has found an exact copy anyway.
    fn explanation(self, answer: Answer) -> Option<Verdict> {
        use Verdict::*;
        match (answer, self.progress, Verdict::from(self.standing)) {
            (Answer::There(Proof::Present | Proof::UnknownOrder), ..) => None,
            (Answer::Absent(_), Progress::NotSetUp, _) => Some(NotSetUp),
            (Answer::CannotTell(Retention | Compaction), Progress::NotSetUp, _) => Some(NotSetUp),
            (_, Progress::Pending, Missing | Disputed) => Some(Pending),
            (_, Progress::NotSetUp, _) | (_, _, Missing) => None,
            // Its dead letter is searched for instead.
            _ if self.standing == Standing::DeadLetter => None,
            (_, _, verdict) => Some(verdict),
        }
    }
}

impl Judgement {
    /// Returns whether a wider search of the topic could still let the row be deleted.
    pub(super) fn lacks_proof(self) -> bool {
        use KeepReason::{AwaitingVerification, Incomparable};
        matches!(
            self.fate,
            Fate::Report | Fate::Keep(Incomparable | AwaitingVerification)
        )
    }

    /// Returns whether an event that is listed for an operator can be taken off the list. A change of
    /// the configuration or of a type must not hide the fault for which it was listed.
    pub(super) fn clears_entry(self) -> bool {
        self.has_proof && !self.verdict.precedes_change()
    }

    /// Returns the form in which sorted entries store a judgement.
    pub(super) fn to_stored(self) -> u32 {
        let (fate, reason) = match self.fate {
            Fate::Delete => (0, 0),
            Fate::Keep(reason) => (1, reason as u8),
            Fate::Report => (2, 0),
        };
        u32::from_be_bytes([self.verdict as u8, fate, reason, self.has_proof.into()])
    }

    pub(super) fn from_stored(stored: u32) -> Self {
        let [verdict, fate, reason, has_proof] = stored.to_be_bytes().map(usize::from);
        let fates = [
            Fate::Delete,
            Fate::Keep(KeepReason::VARIANTS[reason]),
            Fate::Report,
        ];
        Judgement {
            verdict: Verdict::VARIANTS[verdict],
            fate: fates[fate],
            has_proof: has_proof == 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Answer::*;
    use super::Fate::*;
    use super::*;
    use crate::verification::verdict::Verdict as V;

    const HOUR: i64 = 3_600_000;
    const INCOMPARABLE: Fate = Keep(KeepReason::Incomparable);

    fn new_row() -> RowFacts {
        RowFacts::confirmed(Standing::Acknowledged)
    }

    fn topic(is_compacted: bool) -> Policy {
        Policy {
            topic: Some(Retention {
                is_compacted,
                max_age_ms: Some(HOUR),
                ..Retention::default()
            }),
            ignores_values: false,
        }
    }

    #[test]
    fn each_answer_has_its_fate() {
        for (answer, fate) in [
            (There(Proof::Present), Delete),
            (There(Proof::HeadersChanged), Delete),
            (There(Proof::Blanked), Delete),
            (Differs(V::DifferentValue), Report),
            (Differs(V::RowUpdated), Report),
            (Differs(V::EarlierFormat), INCOMPARABLE),
            (Absent(Absence::Missing), Report),
            (Absent(Absence::Replaced), Delete),
            (CannotTell(V::Compaction), INCOMPARABLE),
            (CannotTell(V::EarlierTopic), INCOMPARABLE),
            (CannotTell(V::Blanked), INCOMPARABLE),
            (CannotTell(V::Retention), Report),
            (CannotTell(V::UnknownSchema), Report),
        ] {
            let judgement = judge(answer, new_row(), topic(true));
            assert_eq!(judgement.fate, fate, "{answer:?}");
            assert_eq!(Judgement::from_stored(judgement.to_stored()), judgement);
        }
    }

    #[test]
    fn a_newer_record_is_proof_only_in_a_compacted_topic_that_has_streamed_the_row() {
        let fate = |row, policy| judge(Absent(Absence::Replaced), row, policy).fate;
        assert_eq!(fate(new_row(), Policy::default()), INCOMPARABLE);
        let attached = RowFacts {
            might_be_unstreamed: true,
            ..new_row()
        };
        assert_eq!(fate(attached, topic(true)), Report);
    }

    #[test]
    fn retention_raises_no_alarm_if_the_row_is_old_or_was_published_long_ago() {
        let fate = |row, policy| judge(CannotTell(V::Retention), row, policy).fate;
        let stopped = RowFacts {
            age_ms: HOUR,
            ..new_row()
        };
        assert_eq!(fate(stopped, topic(false)), INCOMPARABLE);
        assert_eq!(fate(stopped, Policy::default()), Report);
        let updated = RowFacts {
            can_be_old: true,
            ..new_row()
        };
        assert_eq!(fate(updated, Policy::default()), INCOMPARABLE);
    }

    #[test]
    fn without_comparing_values_a_record_must_still_be_in_its_partition() {
        let by_id = Policy {
            ignores_values: true,
            ..Policy::default()
        };
        let fate = |answer| judge(answer, new_row(), by_id).fate;
        assert_eq!(fate(Differs(V::DifferentValue)), Delete);
        assert_eq!(fate(Differs(V::DifferentPartition)), Report);
        assert_eq!(fate(Absent(Absence::Missing)), Report);
    }

    #[test]
    fn a_dead_letter_is_proof_only_if_it_was_found() {
        let row = RowFacts::confirmed(Standing::DeadLetter);
        let fate = |answer| judge(answer, row, Policy::default()).fate;
        assert_eq!(fate(There(Proof::DeadLetter)), Delete);
        assert_eq!(fate(Absent(Absence::MissingDeadLetter)), Report);
        assert_eq!(fate(CannotTell(V::UnseenDeadLetter)), INCOMPARABLE);
    }

    #[test]
    fn the_standing_explains_an_absence_and_keeps_the_row_of_a_record() {
        let of = |answer, standing, progress| {
            let row = RowFacts {
                progress,
                ..RowFacts::confirmed(standing)
            };
            let Judgement { verdict, fate, .. } = judge(answer, row, Policy::default());
            (verdict, fate)
        };
        let (absent, parked) = (Absent(Absence::Missing), Keep(KeepReason::Parked));
        let waits = Keep(KeepReason::AwaitingVerification);
        for (answer, standing, progress, expected) in [
            (
                absent,
                Standing::Parked,
                Progress::Pending,
                (V::Parked, parked),
            ),
            (
                There(Proof::Present),
                Standing::Parked,
                Progress::Confirmed,
                (V::Present, parked),
            ),
            (
                absent,
                Standing::Polled,
                Progress::Confirmed,
                (V::Pollers, Delete),
            ),
            (
                absent,
                Standing::Released,
                Progress::Confirmed,
                (V::Released, Delete),
            ),
            (
                absent,
                Standing::Disputed,
                Progress::Confirmed,
                (V::Disputed, Report),
            ),
            (
                absent,
                Standing::Disputed,
                Progress::Pending,
                (V::Pending, waits),
            ),
            (
                absent,
                Standing::Acknowledged,
                Progress::NotSetUp,
                (V::NotSetUp, waits),
            ),
        ] {
            assert_eq!(of(answer, standing, progress), expected);
        }
    }

    #[test]
    fn no_change_clears_a_listed_event() {
        let clears = |reason| judge(There(reason), new_row(), topic(false)).clears_entry();
        assert!(clears(Proof::Present) && clears(Proof::Blanked));
        assert!(!clears(Proof::HeadersChanged) && !clears(Proof::TypeChanged));
        assert!(!judge(Absent(Absence::Replaced), new_row(), topic(true)).clears_entry());
    }
}
