//! The doubts about a recovery, and what follows from them.
//!
//! A worker and `recover` collect the same doubts. The worker declines if there is any. The command
//! prints them all before it publishes anything, and stops if one needs a choice that the operator
//! has not made.

use serde::Serialize;
use serde_json::json;

use crate::core::{Diagnostic, Step, recovery::Decline};
use crate::error::{DECLINED, Error, Refusal, Result};
use crate::output::note;
use crate::recovery::plan::RecoveryPlan;

/// A reason why a recovery might lose, repeat or reorder events.
#[derive(Debug)]
pub(super) struct Doubt {
    reason: Decline,
    /// The finding, with counts. Its steps are the operator's choices.
    finding: Diagnostic,
    stops: Stops,
}

/// Which runs of the command a doubt ends with a usage error.
#[derive(Debug, Clone, Copy)]
enum Stops {
    Never,
    UnlessDryRun,
    Always,
}

impl Doubt {
    /// Creates a doubt that the command only prints.
    pub(super) fn new(reason: Decline, finding: impl Into<Diagnostic>) -> Self {
        Doubt {
            reason,
            finding: finding.into(),
            stops: Stops::Never,
        }
    }

    /// Creates the doubt that unpublished rows were deleted, which only `--accept-deleted-rows` settles.
    pub(super) fn of_deleted_rows(plan: &RecoveryPlan, evidence: Diagnostic) -> Self {
        let is_chosen = plan.args.accept_deleted_rows;
        let mut finding = evidence;
        if !is_chosen && plan.automatic.is_none() {
            let accept = "then, to publish the stored events and give up any deleted ones, add --accept-deleted-rows";
            finding = finding
                .with_hint("if unpublished rows were deleted, stop what deletes them, and insert again those that you can restore")
                .with_step(Step::new(accept).lossy());
        }
        Doubt::new(Decline::DeletedRows, finding).needs_choice(is_chosen)
    }

    /// Makes the command stop before it publishes, unless the operator has chosen with an option.
    pub(super) fn needs_choice(self, is_chosen: bool) -> Self {
        let stops = match is_chosen {
            true => Stops::Never,
            false => Stops::UnlessDryRun,
        };
        Doubt { stops, ..self }
    }

    /// Makes the command fail, even in a dry run.
    pub(super) fn needs_remedy(self) -> Self {
        let stops = Stops::Always;
        Doubt { stops, ..self }
    }

    fn line(&self) -> String {
        let finding = self.finding.clone().printable();
        format!("{}: {finding}", problem(self.reason))
    }
}

impl Serialize for Doubt {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        json!({ "reason": self.reason.name(), "finding": self.finding.cause() })
            .serialize(serializer)
    }
}

#[derive(Debug, Default, Serialize)]
pub(crate) struct Assessment(Vec<Doubt>);

impl Assessment {
    pub(super) fn add(&mut self, doubt: Doubt) {
        self.0.push(doubt);
    }

    /// Returns whether `text` contains the finding of a doubt.
    pub(super) fn is_quoted_in(&self, text: &str) -> bool {
        (self.0.iter()).any(|doubt| text.contains(doubt.finding.message()))
    }

    /// Returns `Ok` if the recovery may publish. Otherwise a worker gets a refusal, and the command
    /// a usage error.
    pub(super) fn settle(&self, plan: &RecoveryPlan) -> Result<()> {
        if plan.automatic.is_some() {
            // Only one reason is stored, so those come first whose evidence can disappear.
            let gravest = self.0.iter().min_by_key(|Doubt { reason, .. }| {
                let is_lasting = Decline::LASTING.contains(reason);
                (*reason != Decline::ReusedIds, !is_lasting, *reason)
            });
            return gravest.map_or(Ok(()), |doubt| {
                Err(declined(doubt.reason, Some(doubt.finding.clone())))
            });
        }
        let open = self.0.iter().position(|doubt| match doubt.stops {
            Stops::Never => false,
            Stops::UnlessDryRun => !plan.args.dry_run,
            Stops::Always => true,
        });
        let Some(open) = open else {
            self.0.iter().for_each(|doubt| note(&doubt.line()));
            return Ok(());
        };
        for (_, doubt) in self.0.iter().enumerate().filter(|(at, _)| *at != open) {
            tracing::warn!("{}", doubt.line());
        }
        Err(Error::usage(self.0[open].finding.clone()))
    }
}

fn problem(reason: Decline) -> &'static str {
    match reason {
        Decline::OtherDatabase => "this is not the database that events were published from",
        Decline::Position => "the position row is missing or was modified externally",
        Decline::ForeignSlot => "the slot was not created by outbox-tailer for this database",
        Decline::Setup => "the setup has changed or is incomplete",
        Decline::Messages => "the logical decoding messages in the gap cannot be recovered",
        Decline::Limit => "the slot is lost too often",
        Decline::DeletedRows => "undelivered rows might have been deleted",
        Decline::ReusedIds => {
            "the database might have lost published events, and their ids can be issued again"
        }
        Decline::UnknownOrder => "the order of the missing events is unknown",
        Decline::UnknownDelivery => "it is unknown which events were published",
    }
}

/// Returns the refusal for a decline. `evidence` describes the cause.
pub(super) fn declined(reason: Decline, evidence: Option<Diagnostic>) -> Error {
    let mut error = Error::refusal(Refusal::Gap, problem(reason));
    if let Some(evidence) = evidence {
        error = error.because(evidence.cause()).with_steps(evidence.steps());
    }
    error.with_detail(json!({ DECLINED: reason.name() }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::fork::HistoryLoss;
    use crate::recovery::plan::AutomaticRun;

    #[test]
    fn a_worker_declines_for_the_reason_whose_evidence_can_disappear() {
        let loss = HistoryLoss::RuledOut;
        let plan = RecoveryPlan {
            automatic: Some(AutomaticRun { loss }),
            ..RecoveryPlan::default()
        };
        let mut assessment = Assessment::default();
        assert!(assessment.settle(&plan).is_ok());
        for graver in [Decline::Setup, Decline::DeletedRows, Decline::ReusedIds] {
            assessment.add(Doubt::new(graver, "found"));
            let refusal = assessment.settle(&plan).unwrap_err();
            assert_eq!(refusal.detail[DECLINED], graver.name());
        }
    }

    #[test]
    fn only_their_own_option_accepts_deleted_rows() {
        let mut plan = RecoveryPlan::default();
        let settle = |plan: &RecoveryPlan| {
            Assessment(vec![Doubt::of_deleted_rows(plan, "found".into())]).settle(plan)
        };
        plan.args.unproven.omit_unproven = true;
        let line = settle(&plan).unwrap_err().line();
        assert!(line.contains("--accept-deleted-rows"), "{line}");
        plan.args.accept_deleted_rows = true;
        assert!(settle(&plan).is_ok());
    }

    #[test]
    fn the_command_stops_for_an_open_choice_and_a_dry_run_only_for_a_remedy() {
        let doubt = || Doubt::new(Decline::UnknownDelivery, "found");
        for (doubt, expected) in [
            (doubt(), [false, false]),
            (doubt().needs_choice(true), [false, false]),
            (doubt().needs_choice(false), [true, false]),
            (doubt().needs_remedy(), [true, true]),
        ] {
            let (assessment, mut plan) = (Assessment(vec![doubt]), RecoveryPlan::default());
            let stops = [false, true].map(|dry_run| {
                plan.args.dry_run = dry_run;
                assessment.settle(&plan).is_err()
            });
            assert_eq!(stops, expected, "{assessment:?}");
        }
    }
}
