//! A halt, an outage or a configuration error, during which no events are published.

use super::advice::{self, Advice};
use super::headline::Headline;
use super::headline::StatusLevel::{self, ConfigError, Refused, Unreachable};
use crate::core::{Diagnostic, Step, quote};
use crate::error::{ErrorKind, OUTAGE_RUNBOOK};

/// Why no events are being published.
pub(crate) struct Failure {
    pub level: StatusLevel,
    /// The words between the level and the cause.
    pub lead: &'static str,
    pub diagnostic: Diagnostic,
    pub effect: String,
    /// Its section in the manual.
    pub runbook: Option<&'static str>,
}

impl Failure {
    pub(super) fn halt(lead: &'static str, kind: ErrorKind, diagnostic: Diagnostic) -> Box<Self> {
        Box::new(Failure {
            level: Refused,
            lead,
            diagnostic,
            effect: "no later event is published until this is resolved".to_owned(),
            runbook: kind.runbook(),
        })
    }

    pub(super) fn configuration(diagnostic: Diagnostic) -> Box<Self> {
        Box::new(Failure {
            level: ConfigError,
            lead: "",
            diagnostic,
            effect: "a worker cannot start with this configuration".to_owned(),
            runbook: Some(advice::CONFIGURATION),
        })
    }

    /// `outlook` continues the effect, for example with the time to invalidation.
    pub(super) fn delay(diagnostic: Diagnostic, outlook: &str) -> Box<Self> {
        Box::new(Failure {
            level: Unreachable,
            lead: "",
            diagnostic,
            effect: format!("events are delayed{outlook}"),
            runbook: Some(OUTAGE_RUNBOOK),
        })
    }

    /// Returns a general step if the diagnostic has none.
    pub(crate) fn fallback_step(&self) -> Option<Step> {
        let lead = match self.level {
            Unreachable => {
                "restore what is unavailable, and the worker resumes by itself; to test the setup, run"
            }
            _ => "correct the cause, and then run",
        };
        let has_none = self.diagnostic.steps().is_empty();
        has_none.then(|| Step::with(lead, quote::Command::tailer("check")))
    }

    pub(super) fn headline(&self) -> Headline {
        let cause = self.diagnostic.line();
        let line = match self.level {
            Unreachable => format!("{}; {}", quote::visible(cause), self.effect),
            _ => format!("{}{cause}", self.lead),
        };
        let mut steps = self.diagnostic.steps();
        steps.extend(self.fallback_step());
        let advice = Advice::new(steps, self.runbook.unwrap_or(advice::NOT_READY));
        Headline::new(self.level, line, advice)
    }
}
