//! The names under which users see the result of comparing one event with its topic. What happens to the
//! row is decided in [`super::judgement`].

use std::collections::BTreeSet;

use strum::VariantArray;

use crate::core::{Diagnostic, Step, quote::Command};
use crate::state::rows::standing::Standing;

/// The result for one event, together with its reason. A variant's comment says what an operator can do, and
/// is part of `docs/reference.md`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, VariantArray)]
pub(crate) enum Verdict {
    /// Run `repair`.
    Missing,
    /// Remove the cause of the dead letter, and run `backfill --id` with `--include-dead-letters`.
    MissingDeadLetter,
    /// Correct the configuration, or run `repair --different` if consumers need the changed row.
    DifferentValue,
    /// Correct the configuration, or run `repair --different` if consumers need the changed row.
    DifferentHeaders,
    /// Correct the configuration.
    DifferentPartition,
    /// Check the consumers' state of that key.
    OutOfOrder,
    /// Check whether consumers got the event. If not, run `backfill --id`.
    Retention,
    /// Check whether consumers got the event. If not, let the application send its key's current state.
    Compaction,
    /// Grant the Read ACL on the dead-letter topic, or run `backfill --id` with `--include-dead-letters`.
    UnseenDeadLetter,
    /// Compare the record with the row, unless you know of the update.
    RowUpdated,
    /// If the table has a revision for each key, name it in `order`.
    UnknownOrder,
    /// Run `verify` again later.
    OpenTransaction,
    PartitionCountChanged,
    EarlierTopic,
    EarlierCluster,
    EarlierFormat,
    TypeChanged,
    HeadersChanged,
    Blanked,
    /// Check that the worker had this configuration at the time.
    Unpublishable,
    /// Decode that record with a consumer, and compare it with the row.
    UnknownSchema,
    /// Check whether consumers got the event. If not, run `backfill --id`.
    Disputed,
    /// Check that the configuration names the worker's slot.
    NotSetUp,
    /// Run `verify` again later.
    Pending,
    /// Remove the cause that `parked` shows, and run `parked --retry`.
    Parked,
    DeadLetter,
    Skipped,
    NotStreamed,
    Released,
    /// If consumers lack the event, run `backfill --id`.
    Pollers,
    Present,
}

/// Returns each verdict's variant, class, reason and description, for the manual.
pub fn verdicts() -> impl Iterator<Item = (String, &'static str, Option<&'static str>, &'static str)>
{
    Verdict::VARIANTS.iter().map(|verdict| {
        let (class, reason, description) = verdict.describe();
        (format!("{verdict:?}"), class.name(), reason, description)
    })
}

/// The verdict for a confirmed row without a record.
impl From<Standing> for Verdict {
    fn from(standing: Standing) -> Self {
        match standing {
            Standing::Parked => Verdict::Parked,
            Standing::Skipped => Verdict::Skipped,
            Standing::DeadLetter | Standing::PartialDeadLetter => Verdict::DeadLetter,
            Standing::Pollers | Standing::Polled => Verdict::Pollers,
            Standing::NotStreamed => Verdict::NotStreamed,
            Standing::Released => Verdict::Released,
            Standing::Disputed => Verdict::Disputed,
            Standing::Bypassed | Standing::Unproven | Standing::Acknowledged => Verdict::Missing,
        }
    }
}

/// A group of verdicts. Its name is stored, and appears in JSON and in metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub(crate) enum VerdictClass {
    Present,
    AccountedFor,
    Missing,
    Different,
    OutOfOrder,
    Pending,
    CannotTell,
}

impl VerdictClass {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    /// Returns how the class is shown to people.
    pub(crate) fn label(self) -> String {
        match self {
            VerdictClass::AccountedFor => "not published by the worker".to_owned(),
            _ => self.name().replace('_', " "),
        }
    }
}

impl Verdict {
    /// Returns the verdict's class, the name of its reason, and a description for people.
    pub(crate) fn describe(self) -> (VerdictClass, Option<&'static str>, &'static str) {
        let different = |reason, text| (VerdictClass::Different, Some(reason), text);
        let cannot_tell = |reason, text| (VerdictClass::CannotTell, Some(reason), text);
        let accounted_for = |reason, text| (VerdictClass::AccountedFor, Some(reason), text);
        match self {
            Verdict::Present => (
                VerdictClass::Present,
                None,
                "the topic has the event's record",
            ),
            Verdict::Missing => (
                VerdictClass::Missing,
                None,
                "the worker is past the event, but the topic has no record",
            ),
            Verdict::MissingDeadLetter => (
                VerdictClass::Missing,
                Some("dead_letter"),
                "the worker has sent a dead letter instead of the event, but its topic no longer has that",
            ),
            Verdict::OutOfOrder => (
                VerdictClass::OutOfOrder,
                None,
                "the record follows that of a newer event with the same key",
            ),
            Verdict::Pending => (
                VerdictClass::Pending,
                None,
                "the worker has not confirmed the event yet",
            ),
            Verdict::DifferentValue => different("value", "the record has another value"),
            Verdict::DifferentHeaders => different("headers", "the record has other headers"),
            Verdict::DifferentPartition => {
                different("partition", "the record is in another partition")
            }
            Verdict::Retention => {
                cannot_tell("retention", "retention might have deleted the record")
            }
            Verdict::Compaction => {
                cannot_tell("compaction", "compaction might have removed the record")
            }
            Verdict::UnseenDeadLetter => cannot_tell(
                "dead_letter",
                "the worker has sent a dead letter instead of the event, but that might have expired, or its topic cannot be read",
            ),
            Verdict::RowUpdated => cannot_tell(
                "row_updated",
                "the record differs, but the row might have been updated since",
            ),
            Verdict::UnknownOrder => cannot_tell(
                "order",
                "the event is in the topic, but its order cannot be judged, because no column shows in which order its key's events were committed",
            ),
            Verdict::OpenTransaction => cannot_tell(
                "open_transaction",
                "an open Kafka transaction might hide the record",
            ),
            Verdict::PartitionCountChanged => cannot_tell(
                "partition_count_changed",
                "the record is in the partition that its key had with fewer partitions or another partitioner",
            ),
            Verdict::EarlierTopic => cannot_tell(
                "earlier_topic",
                "the event precedes a change of topic that `init` has recorded, and the earlier topic is not read",
            ),
            Verdict::EarlierCluster => cannot_tell(
                "earlier_cluster",
                "the event precedes a change of Kafka cluster that `init --accept-kafka` has recorded",
            ),
            Verdict::EarlierFormat => cannot_tell(
                "earlier_format",
                "the event precedes a change of its record's key, id or value",
            ),
            Verdict::TypeChanged => cannot_tell(
                "type_changed",
                "the topic has a record with the event's key and id, whose text can differ because a column was altered since",
            ),
            Verdict::HeadersChanged => cannot_tell(
                "headers_changed",
                "the topic has a record with the event's key, id and value, and the worker's headers have changed since",
            ),
            Verdict::Blanked => cannot_tell(
                "blanked",
                "the topic has a record with the event's key and id, and the row's payload is blank now",
            ),
            Verdict::Unpublishable => cannot_tell(
                "unpublishable",
                "this configuration cannot build a record from the row",
            ),
            Verdict::UnknownSchema => cannot_tell(
                "unknown_schema",
                "a record might be the event's, but its Avro schema is unknown or does not distinguish the keys",
            ),
            Verdict::Disputed => cannot_tell(
                "repeated_id",
                "an event with this id is skipped, parked, dead-lettered or not streamed, but the row was written or updated later",
            ),
            Verdict::NotSetUp => cannot_tell(
                "not_set_up",
                "no record was found, but no replication slot is set up to publish one",
            ),
            Verdict::Parked => accounted_for("parked", "parked in the database"),
            Verdict::DeadLetter => accounted_for("dead_letter", "replaced by a dead letter"),
            Verdict::Skipped => accounted_for("skipped", "skipped by an operator"),
            Verdict::NotStreamed => accounted_for(
                "not_streamed",
                "written before the slot was created, or in an accepted gap",
            ),
            Verdict::Released => {
                accounted_for("released", "never streamed, and released by an operator")
            }
            Verdict::Pollers => accounted_for(
                "pollers",
                "the pollers' events; their records count only if they equal the worker's, so only a consumer can tell whether a poller has skipped one",
            ),
        }
    }

    /// Returns the description, and what an operator can do.
    pub(crate) fn explanation(self) -> Diagnostic {
        let step = match self {
            Verdict::Pending => Some(Step::with(
                "to see whether it is streaming, run",
                Command::tailer("status"),
            )),
            Verdict::UnknownOrder => Some(Step::new(
                "nothing needs doing, but if the table has a per-key revision number, name it as order in [[outbox]]",
            )),
            Verdict::MissingDeadLetter => Some(
                Step::with(
                    "once the event can be published, run",
                    Command::tailer("backfill --include-dead-letters --id EVENT_ID"),
                )
                .giving_up("puts it behind newer events"),
            ),
            _ => None,
        };
        Diagnostic::new(self.describe().2).with_steps(step)
    }

    pub(crate) fn class(self) -> VerdictClass {
        self.describe().0
    }

    /// Returns whether the topic is known to be wrong.
    pub(crate) fn is_discrepancy(self) -> bool {
        matches!(
            self.class(),
            VerdictClass::Missing | VerdictClass::Different | VerdictClass::OutOfOrder
        )
    }

    /// Returns whether the comparison could not decide.
    pub(crate) fn is_inconclusive(self) -> bool {
        matches!(
            self.class(),
            VerdictClass::Pending | VerdictClass::CannotTell
        )
    }

    /// Returns whether the topic has a record with the event's key, value and headers.
    pub(crate) fn has_record(self) -> bool {
        matches!(
            self,
            Verdict::Present
                | Verdict::OutOfOrder
                | Verdict::UnknownOrder
                | Verdict::PartitionCountChanged
        )
    }

    /// Returns whether a record has the event's key and id, and anything else differs for a known reason.
    pub(crate) fn is_found(self) -> bool {
        use Verdict::{Blanked, HeadersChanged, TypeChanged};
        self.has_record() || matches!(self, TypeChanged | HeadersChanged | Blanked)
    }

    /// Returns whether a pass can list an event with this verdict for an operator.
    pub(crate) fn needs_operator(self) -> bool {
        let is_unproven = self.class() == VerdictClass::CannotTell && !self.is_found();
        self.is_discrepancy() || (is_unproven && !self.precedes_change())
    }

    /// Returns whether a later pass must compare the row, once its event has been published.
    pub(crate) fn is_postponed(self) -> bool {
        matches!(self, Verdict::Parked | Verdict::NotStreamed)
    }

    /// Returns whether an intended change since the event was published prevents the comparison.
    pub(crate) fn precedes_change(self) -> bool {
        matches!(
            self,
            Verdict::EarlierTopic
                | Verdict::EarlierCluster
                | Verdict::EarlierFormat
                | Verdict::TypeChanged
                | Verdict::HeadersChanged
        )
    }

    /// Returns the names of the classes and reasons of the verdicts that need an operator.
    pub(crate) fn unverified_names() -> BTreeSet<&'static str> {
        let verdicts = Verdict::VARIANTS
            .iter()
            .filter(|verdict| verdict.needs_operator());
        verdicts
            .map(|verdict| verdict.describe())
            .flat_map(|(class, reason, _)| reason.into_iter().chain([class.name()]))
            .chain(["not_streamed", "skipped"])
            .collect()
    }
}
