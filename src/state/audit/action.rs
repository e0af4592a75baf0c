//! The actions of audit records, and what each begins, resets or ends.
//!
//! Each question is an exhaustive match, so a new action does not compile until all are answered.
//! For a name that this release does not know, every answer is no.

use strum::VariantArray as _;

use self::AuditAction::*;

/// The action of an audit record. The stored name must not change, because other releases read it.
///
/// Each has one [`super::AuditDetail`], whose comment says who writes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub(crate) enum AuditAction {
    Init,
    InitDone,
    StartOver,
    AddTable,
    RemoveTable,
    RenameTable,
    AddPrefix,
    RemovePrefix,
    AcceptKafka,
    Partitioner,
    Sender,
    Destinations,
    AcceptLostTopic,
    Adopt,
    AdoptSlot,
    Cutover,
    CutoverForGood,
    Handback,
    Skip,
    AcceptGap,
    Recover,
    RecoverStart,
    Fork,
    Seal,
    Unseal,
    Handover,
    Drop,
    Prune,
    ReleaseUnverified,
    ReleaseNotStreamed,
    Backfill,
    PublishExisting,
}

/// Returns the list for an SQL `IN` of the actions for which `question` returns true.
pub(in crate::state) fn actions_sql(question: fn(AuditAction) -> bool) -> String {
    let actions = AuditAction::VARIANTS
        .iter()
        .filter(|action| question(**action));
    Vec::from_iter(actions.map(|action| format!("'{}'", action.name()))).join(", ")
}

impl AuditAction {
    pub(crate) fn name(self) -> &'static str {
        self.into()
    }

    /// Returns whether the position can no longer be compared with what was published before.
    pub(in crate::state) fn resets_position(self) -> bool {
        match self {
            StartOver | Recover | AcceptGap | Drop | Handback | Handover => true,
            Init | InitDone | AddTable | RemoveTable | RenameTable | AddPrefix | RemovePrefix
            | AcceptKafka | Partitioner | Sender | Destinations | AcceptLostTopic | Adopt
            | AdoptSlot | Cutover | CutoverForGood | Skip | RecoverStart | Fork | Seal | Unseal
            | Prune | ReleaseUnverified | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether it only notes a recovery's progress, which gives a halted worker no reason to resume.
    pub(in crate::state) fn is_recovery_progress(self) -> bool {
        match self {
            Fork | RecoverStart => true,
            Init | InitDone | StartOver | AddTable | RemoveTable | RenameTable | AddPrefix
            | RemovePrefix | AcceptKafka | Partitioner | Sender | Destinations
            | AcceptLostTopic | Adopt | AdoptSlot | Cutover | CutoverForGood | Handback | Skip
            | AcceptGap | Recover | Seal | Unseal | Handover | Drop | Prune | ReleaseUnverified
            | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether it shows how far a setup has come.
    pub(in crate::state) fn is_setup_stage(self) -> bool {
        match self {
            Init | InitDone | AdoptSlot | Cutover => true,
            StartOver | AddTable | RemoveTable | RenameTable | AddPrefix | RemovePrefix
            | AcceptKafka | Partitioner | Sender | Destinations | AcceptLostTopic | Adopt
            | CutoverForGood | Handback | Skip | AcceptGap | Recover | RecoverStart | Fork
            | Seal | Unseal | Handover | Drop | Prune | ReleaseUnverified | ReleaseNotStreamed
            | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether it shows who created the slot, or that the slot is gone.
    pub(in crate::state) fn decides_origin(self) -> bool {
        match self {
            Init | Adopt | AdoptSlot | Drop => true,
            InitDone | StartOver | AddTable | RemoveTable | RenameTable | AddPrefix
            | RemovePrefix | AcceptKafka | Partitioner | Sender | Destinations
            | AcceptLostTopic | Cutover | CutoverForGood | Handback | Skip | AcceptGap
            | Recover | RecoverStart | Fork | Seal | Unseal | Handover | Prune
            | ReleaseUnverified | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether an earlier `cutover --after-id` can no longer be resumed, and says nothing about the rows.
    pub(in crate::state) fn ends_cutover_after_id(self) -> bool {
        match self {
            Drop | Init => true,
            InitDone | StartOver | AddTable | RemoveTable | RenameTable | AddPrefix
            | RemovePrefix | AcceptKafka | Partitioner | Sender | Destinations
            | AcceptLostTopic | Adopt | AdoptSlot | Cutover | CutoverForGood | Handback | Skip
            | AcceptGap | Recover | RecoverStart | Fork | Seal | Unseal | Handover | Prune
            | ReleaseUnverified | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether it sets or removes a seal.
    pub(in crate::state) fn decides_seal(self) -> bool {
        match self {
            Seal | Unseal | Handover | Init | AdoptSlot | StartOver | Recover | AcceptGap
            | Drop => true,
            InitDone | AddTable | RemoveTable | RenameTable | AddPrefix | RemovePrefix
            | AcceptKafka | Partitioner | Sender | Destinations | AcceptLostTopic | Adopt
            | Cutover | CutoverForGood | Handback | Skip | RecoverStart | Fork | Prune
            | ReleaseUnverified | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether older rows were another publisher's.
    pub(in crate::state) fn is_takeover(self) -> bool {
        match self {
            AdoptSlot | Cutover => true,
            Init | InitDone | StartOver | AddTable | RemoveTable | RenameTable | AddPrefix
            | RemovePrefix | AcceptKafka | Partitioner | Sender | Destinations
            | AcceptLostTopic | Adopt | CutoverForGood | Handback | Skip | AcceptGap | Recover
            | RecoverStart | Fork | Seal | Unseal | Handover | Drop | Prune | ReleaseUnverified
            | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether the position row's last update still shows how far the stream had come.
    pub(in crate::state) fn keeps_update_credible(self) -> bool {
        match self {
            Init | InitDone | Recover | RecoverStart | Fork | Prune | Partitioner | Sender
            | Destinations => true,
            StartOver | AddTable | RemoveTable | RenameTable | AddPrefix | RemovePrefix
            | AcceptKafka | AcceptLostTopic | Adopt | AdoptSlot | Cutover | CutoverForGood
            | Handback | Skip | AcceptGap | Seal | Unseal | Handover | Drop | ReleaseUnverified
            | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether its detail has the LSN at which the present stream began.
    pub(in crate::state) fn begins_stream(self) -> bool {
        match self {
            Init | AdoptSlot | Recover | Handover => true,
            InitDone | StartOver | AddTable | RemoveTable | RenameTable | AddPrefix
            | RemovePrefix | AcceptKafka | Partitioner | Sender | Destinations
            | AcceptLostTopic | Adopt | Cutover | CutoverForGood | Handback | Skip | AcceptGap
            | RecoverStart | Fork | Seal | Unseal | Drop | Prune | ReleaseUnverified
            | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether it starts over, or makes an earlier start-over irrelevant to the search for lost commits.
    pub(in crate::state) fn decides_start_over(self) -> bool {
        match self {
            StartOver | Recover | Fork => true,
            Init | InitDone | AddTable | RemoveTable | RenameTable | AddPrefix | RemovePrefix
            | AcceptKafka | Partitioner | Sender | Destinations | AcceptLostTopic | Adopt
            | AdoptSlot | Cutover | CutoverForGood | Handback | Skip | AcceptGap | RecoverStart
            | Seal | Unseal | Handover | Drop | Prune | ReleaseUnverified | ReleaseNotStreamed
            | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether the slot stops streaming a table or a prefix.
    pub(in crate::state) fn removes_source(self) -> bool {
        match self {
            RemoveTable | RemovePrefix => true,
            Init | InitDone | StartOver | AddTable | RenameTable | AddPrefix | AcceptKafka
            | Partitioner | Sender | Destinations | AcceptLostTopic | Adopt | AdoptSlot
            | Cutover | CutoverForGood | Handback | Skip | AcceptGap | Recover | RecoverStart
            | Fork | Seal | Unseal | Handover | Drop | Prune | ReleaseUnverified
            | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether it can end the recorded loss of a topic.
    pub(in crate::state) fn can_end_loss(self) -> bool {
        match self {
            AcceptLostTopic | AcceptKafka | Drop | Handback => true,
            Init | InitDone | StartOver | AddTable | RemoveTable | RenameTable | AddPrefix
            | RemovePrefix | Partitioner | Sender | Destinations | Adopt | AdoptSlot | Cutover
            | CutoverForGood | Skip | AcceptGap | Recover | RecoverStart | Fork | Seal | Unseal
            | Handover | Prune | ReleaseUnverified | ReleaseNotStreamed | Backfill
            | PublishExisting => false,
        }
    }

    /// Returns whether it ends the stream, together with what that owes and knows of its topics.
    pub(in crate::state) fn ends_stream(self) -> bool {
        match self {
            Drop | Handback => true,
            Init | InitDone | StartOver | AddTable | RemoveTable | RenameTable | AddPrefix
            | RemovePrefix | AcceptKafka | Partitioner | Sender | Destinations
            | AcceptLostTopic | Adopt | AdoptSlot | Cutover | CutoverForGood | Skip | AcceptGap
            | Recover | RecoverStart | Fork | Seal | Unseal | Handover | Prune
            | ReleaseUnverified | ReleaseNotStreamed | Backfill | PublishExisting => false,
        }
    }

    /// Returns whether it can record rows as not streamed that no other publisher has delivered.
    pub(in crate::state) fn can_leave_gap(self) -> bool {
        match self {
            AcceptGap | Recover | Seal | StartOver => true,
            Init | InitDone | AddTable | RemoveTable | RenameTable | AddPrefix | RemovePrefix
            | AcceptKafka | Partitioner | Sender | Destinations | AcceptLostTopic | Adopt
            | AdoptSlot | Cutover | CutoverForGood | Handback | Skip | RecoverStart | Fork
            | Unseal | Handover | Drop | Prune | ReleaseUnverified | ReleaseNotStreamed
            | Backfill | PublishExisting => false,
        }
    }
}
