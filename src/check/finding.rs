//! The result of a failed check: what was found, what is needed, and how to fix it.

use std::fmt;

use serde::Serialize;

use crate::core::Diagnostic;
use crate::core::quote::Command;
use crate::error::Error;
use crate::output::visible;

/// Removes the hint if it advises running `subcommand`, so that a command does not recommend
/// itself.
pub(crate) fn without_advice_to_run(subcommand: &str, diagnostic: Diagnostic) -> Diagnostic {
    // Backticks in data are escaped, so only a suggested command can match.
    let advice = format!("`outbox-tailer {subcommand}");
    // Some texts, such as those of earlier releases, have the advice as the last clause of the message.
    if let Some((before, _)) = diagnostic.message().split_once(&advice)
        && let Some(end) = before.rfind("; ").max(before.rfind(": "))
    {
        return Diagnostic::new(&before[..end]);
    }
    if !diagnostic.hint().is_some_and(|hint| hint.contains(&advice)) {
        return diagnostic;
    }
    diagnostic.detail().into_iter().fold(
        Diagnostic::new(diagnostic.message()),
        Diagnostic::with_detail,
    )
}

/// Returns an error as the `found` text of a finding, without any advice to run `check`.
pub(crate) fn error_text(error: &Error) -> String {
    without_advice_to_run("check", error.diagnostic()).to_string()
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

/// A precondition that is not met.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub severity: Severity,
    /// A machine-readable name that is stable across releases.
    pub name: &'static str,
    pub found: String,
    pub needed: String,
    pub fix: String,
    /// The commands suggested by the diagnostic that this finding was created from.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub commands: Vec<Command>,
}

impl Finding {
    pub fn new(
        severity: Severity,
        name: &'static str,
        found: impl Into<String>,
        needed: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Finding {
            severity,
            name,
            found: found.into(),
            needed: needed.into(),
            fix: fix.into(),
            commands: Vec::new(),
        }
    }

    /// Reports the diagnostic's cause as what was found, and its hint as the fix.
    pub fn of(
        severity: Severity,
        name: &'static str,
        diagnostic: &Diagnostic,
        needed: &str,
    ) -> Self {
        let diagnostic = without_advice_to_run("check", diagnostic.clone());
        let fix = diagnostic
            .hint()
            .unwrap_or("see the worker's log and `outbox-tailer status`");
        Finding {
            commands: diagnostic.commands().to_vec(),
            ..Self::new(severity, name, diagnostic.cause(), needed, fix)
        }
    }

    pub fn fault(
        name: &'static str,
        found: impl Into<String>,
        needed: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self::new(Severity::Fault, name, found, needed, fix)
    }

    pub fn warning(
        name: &'static str,
        found: impl Into<String>,
        needed: impl Into<String>,
        fix: impl Into<String>,
    ) -> Self {
        Self::new(Severity::Warning, name, found, needed, fix)
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let severity = match self.severity {
            Severity::Note => "note",
            Severity::Warning => "warning",
            Severity::Fault => "FAULT",
        };
        writeln!(f, "{severity}  {}", self.name)?;
        let third = if self.severity == Severity::Note {
            "see"
        } else {
            "fix"
        };
        for (what, text) in [
            ("found", &self.found),
            ("needed", &self.needed),
            (third, &self.fix),
        ] {
            writeln!(f, "  {what:<8}{}", visible(text))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_finding_never_advises_running_check() {
        let failed = || Diagnostic::new("could not write").with_detail("timed out");
        let finding = |command| {
            Finding::of(
                Severity::Fault,
                "a",
                &failed().run(Command::tailer(command)),
                "",
            )
        };
        let circular = finding("check");
        assert_eq!(circular.found, "could not write: timed out");
        assert!(
            !circular.fix.contains("check") && circular.commands.is_empty(),
            "{circular}"
        );
        assert!(finding("recover").fix.contains("`outbox-tailer recover`"));
        for text in [
            "it is stuck; run `outbox-tailer check` to see why",
            "it is stuck: see `outbox-tailer check`",
        ] {
            assert_eq!(
                Finding::of(Severity::Fault, "a", &text.into(), "").found,
                "it is stuck"
            );
        }
    }
}
