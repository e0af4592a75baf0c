//! The result of a failed check: what was found, what is needed, and how to fix it.

use std::fmt::{self, Display};
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use serde::Serialize;

use super::kinds::{Fault, Note, Warning};
use crate::core::{Diagnostic, Step, quote::Command, step};
use crate::error::Error;
use crate::output::visible;
use crate::state::slot::diagnosis::StartProblem;

/// Returns an error as the `found` text of a finding, without any advice to run `check`.
pub(crate) fn error_text(error: &Error) -> String {
    error
        .diagnostic()
        .without_advice_to_run("check")
        .to_string()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Information, or something that could not be verified. A note does not affect the exit code.
    Note,
    /// The worker can run, but the condition may cause trouble later.
    Warning,
    /// The worker would not start, or would stop or lose events, or the application's own statements fail.
    Fault,
}

/// The severity and the name of a finding: an entry of [`super::kinds`].
pub(crate) type Kind = (Severity, &'static str);

impl From<Fault> for Kind {
    fn from(name: Fault) -> Self {
        (Severity::Fault, name.into())
    }
}

impl From<Warning> for Kind {
    fn from(name: Warning) -> Self {
        (Severity::Warning, name.into())
    }
}

impl From<Note> for Kind {
    fn from(name: Note) -> Self {
        (Severity::Note, name.into())
    }
}

impl Warning {
    /// Returns the fault of the same name if `is_fault`, and otherwise this warning.
    pub(super) fn fault_if(self, is_fault: bool) -> Kind {
        (
            if is_fault {
                Severity::Fault
            } else {
                Severity::Warning
            },
            self.into(),
        )
    }

    /// Returns the note of the same name if `is_note`, and otherwise this warning.
    pub(super) fn note_if(self, is_note: bool) -> Kind {
        (
            if is_note {
                Severity::Note
            } else {
                Severity::Warning
            },
            self.into(),
        )
    }
}

/// A precondition that is not met.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// A machine-readable name that is stable across releases.
    pub name: &'static str,
    pub found: String,
    pub needed: String,
    pub steps: Vec<Step>,
    /// Whether this is a warning that `check --accept` names, which does not affect the exit code.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub accepted: bool,
}

impl Finding {
    pub(crate) fn new(
        kind: impl Into<Kind>,
        found: impl Display,
        needed: &str,
        fix: impl Into<Step>,
    ) -> Self {
        let (severity, name) = kind.into();
        Finding {
            severity,
            name,
            found: found.to_string(),
            needed: needed.to_owned(),
            steps: vec![fix.into()],
            accepted: false,
        }
    }

    /// Reports the diagnostic's cause as what was found, and its steps as the fix.
    pub(crate) fn of(kind: impl Into<Kind>, diagnostic: &Diagnostic, needed: &str) -> Self {
        let see = Step::with("see the worker's log and", Command::tailer("status"));
        let finding = Self::new(kind, diagnostic.cause(), needed, see);
        match diagnostic.clone().without_advice_to_run("check").steps() {
            steps if steps.is_empty() => finding,
            steps => finding.advising(steps),
        }
    }

    /// Replaces the fix.
    pub(super) fn advising(self, steps: Vec<Step>) -> Self {
        Finding { steps, ..self }
    }

    /// Returns the texts of the steps on one line.
    pub fn fix(&self) -> String {
        step::join(&self.steps)
    }

    pub(crate) fn is(&self, kind: impl Into<Kind>) -> bool {
        (self.severity, self.name) == kind.into()
    }

    pub(crate) fn is_fault(&self) -> bool {
        self.severity == Severity::Fault
    }
}

impl From<StartProblem> for Finding {
    fn from(problem: StartProblem) -> Self {
        let found = problem.explain();
        Finding::of(
            (Severity::Fault, found.name),
            &found.error.diagnostic(),
            found.needed,
        )
    }
}

impl Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (severity, advice) = match self.severity {
            Severity::Note => ("note", "see"),
            Severity::Warning => ("warning", "fix"),
            Severity::Fault => ("FAULT", "fix"),
        };
        let accepted = if self.accepted { " (accepted)" } else { "" };
        writeln!(f, "{severity}  {}{accepted}", self.name)?;
        for (what, text) in [
            ("found", &self.found),
            ("needed", &self.needed),
            (advice, &self.fix()),
        ] {
            writeln!(f, "  {what:<8}{}", visible(text))?;
        }
        Ok(())
    }
}

/// The list to which checks add their findings. Clones share it, so it outlives a check that fails or
/// times out.
#[derive(Clone, Default)]
pub(crate) struct Findings(Arc<Mutex<Vec<Finding>>>);

impl Findings {
    pub(super) fn add(
        &self,
        kind: impl Into<Kind>,
        found: impl Display,
        needed: &str,
        fix: impl Into<Step>,
    ) {
        self.list().push(Finding::new(kind, found, needed, fix));
    }

    /// Adds the finding that [`Finding::of`] creates.
    pub(super) fn explain(&self, kind: impl Into<Kind>, diagnostic: &Diagnostic, needed: &str) {
        self.list().push(Finding::of(kind, diagnostic, needed));
    }

    pub(crate) fn list(&self) -> MutexGuard<'_, Vec<Finding>> {
        self.0.lock()
    }

    pub(crate) fn faults(&self) -> usize {
        self.list().iter().filter(|found| found.is_fault()).count()
    }

    pub(crate) fn take(&self) -> Vec<Finding> {
        self.list().split_off(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_never_advises_running_check() {
        let failed = || Diagnostic::new("could not write").with_detail("timed out");
        let finding =
            |command| Finding::of(Fault::Gap, &failed().run(Command::tailer(command)), "");
        let circular = finding("check");
        assert_eq!(circular.found, "could not write: timed out");
        assert!(!circular.fix().contains("check"), "{circular}");
        assert_eq!(
            finding("recover").steps,
            [Step::run(Command::tailer("recover"))]
        );
    }
}
