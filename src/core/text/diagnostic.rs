//! A problem as an operator reads it: a message, a detail, and the steps that resolve it.

use std::fmt;

use super::explanation::Explanation;
use super::quote::{self, Command};
use super::step::{self, Step};

/// Describes a problem in the three parts of PostgreSQL's error style guide. The hint is a list of [`Step`]s.
///
/// `Display` prints the parts on one line, in the order in which they were added. That line may contain row data, so callers
/// read the fields and never search it.
///
/// ```
/// use outbox_tailer::core::{Diagnostic, quote::Command};
///
/// let diagnostic = Diagnostic::new("slot s is lost").with_detail("its WAL was removed").run(Command::tailer("recover"));
/// assert_eq!(diagnostic.to_string(), "slot s is lost: its WAL was removed; run `outbox-tailer recover`");
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[cfg_attr(
    feature = "worker",
    derive(serde::Serialize, serde::Deserialize),
    serde(from = "StoredDiagnostic")
)]
#[must_use]
pub struct Diagnostic {
    /// The whole line.
    reason: String,
    message: String,
    detail: Option<String>,
    steps: Vec<Step>,
}

/// A diagnostic in any format that a release has stored with a refusal.
#[cfg(feature = "worker")]
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct StoredDiagnostic {
    reason: String,
    message: String,
    detail: Option<String>,
    steps: Vec<Step>,
    hint: Option<String>,
    commands: Vec<Command>,
}

#[cfg(feature = "worker")]
impl From<StoredDiagnostic> for Diagnostic {
    /// The first format has no steps. Its hint is one, and so is each command if it has no hint.
    fn from(stored: StoredDiagnostic) -> Self {
        let steps = match stored.hint {
            _ if !stored.steps.is_empty() => stored.steps,
            Some(hint) => vec![Step::new(hint)],
            None => stored.commands.into_iter().map(Step::run).collect(),
        };
        Diagnostic {
            reason: stored.reason,
            message: stored.message,
            detail: stored.detail,
            steps,
        }
    }
}

impl Diagnostic {
    pub fn new(message: impl Into<String>) -> Self {
        let message = message.into();
        Diagnostic {
            reason: message.clone(),
            message,
            ..Diagnostic::default()
        }
    }

    /// Adds a detail, which follows a colon in the line.
    pub fn with_detail(self, detail: impl fmt::Display) -> Self {
        self.with_detail_after(": ", detail)
    }

    pub fn with_detail_after(mut self, separator: &str, detail: impl fmt::Display) -> Self {
        self.reason += &format!("{separator}{detail}");
        self.detail = Some(
            self.detail.map_or(String::new(), |first| first + separator) + &detail.to_string(),
        );
        self
    }

    /// Adds a step, which follows a semicolon in the line.
    pub fn with_step(self, step: impl Into<Step>) -> Self {
        self.with_step_after("; ", step.into())
    }

    pub fn with_steps(self, steps: impl IntoIterator<Item = Step>) -> Self {
        steps.into_iter().fold(self, Diagnostic::with_step)
    }

    /// Inserts a step before the first one that `follows` selects, or else last. The line stays as it is.
    #[cfg(feature = "worker")]
    pub(crate) fn with_step_before(mut self, step: Step, follows: fn(&Step) -> bool) -> Self {
        self.steps = self.steps();
        let at = self.steps.iter().position(follows);
        self.steps.insert(at.unwrap_or(self.steps.len()), step);
        self
    }

    fn with_step_after(mut self, separator: &str, step: Step) -> Self {
        put_harmless_first(&mut self.steps);
        self.reason += &format!("{separator}{}", step.text());
        self.steps.push(step);
        self
    }

    /// Adds one step without a command.
    pub fn with_hint(self, hint: impl fmt::Display) -> Self {
        self.with_hint_after("; ", hint)
    }

    pub fn with_hint_after(self, separator: &str, hint: impl fmt::Display) -> Self {
        self.with_step_after(separator, Step::new(hint.to_string()))
    }

    /// Gives `command` to the last step. If that has one already, running it becomes a further step.
    pub fn suggesting(mut self, command: Command) -> Self {
        self.steps = self.steps();
        let step = match self.steps.pop_if(|step| step.command().is_none()) {
            Some(step) => step.running(command),
            None => Step::run(command),
        };
        self.steps.push(step);
        self
    }

    /// Adds the step to run `command`.
    pub fn run(self, command: Command) -> Self {
        self.with_step(Step::run(command))
    }

    /// Adds the hint that `command` fixes what the line has said so far.
    pub fn fixed_by(self, command: Command) -> Self {
        let mut hinted = self.with_step_after(" (", Step::run(command).followed_by(" to fix this"));
        hinted.reason.push(')');
        hinted
    }

    /// Returns what `Display` prints.
    pub fn line(&self) -> &str {
        &self.reason
    }

    pub fn message(&self) -> &str {
        &self.message
    }

    pub fn detail(&self) -> Option<&str> {
        self.detail.as_deref()
    }

    /// Returns the texts of the steps on one line, or `None` if there are no steps.
    pub fn hint(&self) -> Option<String> {
        (!self.steps.is_empty()).then(|| step::join(&self.steps))
    }

    pub fn commands(&self) -> Vec<&Command> {
        self.steps.iter().filter_map(Step::command).collect()
    }

    /// Returns the steps, of which the first gives nothing up unless all do.
    pub fn steps(&self) -> Vec<Step> {
        let mut steps = self.steps.clone();
        put_harmless_first(&mut steps);
        steps
    }

    /// Puts `prefix`, such as the name of a file, before the message.
    pub fn prefixed(mut self, prefix: &str) -> Self {
        self.message.insert_str(0, prefix);
        self.reason.insert_str(0, prefix);
        self
    }

    /// Removes the steps that run `subcommand`, so that a command does not recommend itself.
    pub fn without_advice_to_run(self, subcommand: &'static str) -> Self {
        let own = Command::tailer(subcommand).to_string();
        let is_own = |step: &Step| {
            step.command()
                .is_some_and(|it| it.to_string().starts_with(&own))
        };
        let (own, others): (Vec<_>, Vec<_>) = self.steps().into_iter().partition(is_own);
        if own.is_empty() {
            return self;
        }
        let cause = Diagnostic::new(self.message());
        let cause = self.detail.into_iter().fold(cause, Diagnostic::with_detail);
        cause.with_steps(others)
    }

    /// Returns the message and the detail, without the hint.
    pub fn cause(&self) -> String {
        self.detail().map_or(self.message().to_owned(), |detail| {
            format!("{}: {detail}", self.message())
        })
    }

    /// Removes the line breaks, and escapes the other control characters, that came from servers and files.
    pub fn printable(mut self) -> Self {
        self.steps = self.steps();
        for text in [&mut self.reason, &mut self.message]
            .into_iter()
            .chain(&mut self.detail)
            .chain(self.steps.iter_mut().map(|step| &mut step.text))
        {
            let lines = text
                .split(['\n', '\r'])
                .map(str::trim)
                .filter(|line| !line.is_empty());
            *text = quote::visible(&lines.collect::<Vec<_>>().join("; ").replace('\t', " "))
                .into_owned();
        }
        self
    }
}

/// Moves the first step that gives nothing up to the front.
fn put_harmless_first(steps: &mut [Step]) {
    if let Some(harmless) = steps.iter().position(|step| !step.gives_up()) {
        steps[..=harmless].rotate_right(1);
    }
}

impl<T: Into<String>> From<T> for Diagnostic {
    fn from(message: T) -> Self {
        Diagnostic::new(message)
    }
}

impl From<Explanation> for Diagnostic {
    fn from(why: Explanation) -> Self {
        Diagnostic {
            reason: why.to_string(),
            steps: Vec::from_iter(why.hint().map(Step::new)),
            ..Diagnostic::new(why.cause())
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(diagnostic: &Diagnostic) -> Vec<String> {
        Vec::from_iter(diagnostic.steps().iter().map(|step| step.text().to_owned()))
    }

    #[test]
    fn a_step_that_gives_something_up_is_not_first_if_another_exists() {
        let lossy = Diagnostic::new("halted").with_step(Step::new("skip it").lossy());
        assert_eq!(texts(&lossy), ["skip it"]);
        assert_eq!(
            texts(&lossy.with_hint("fix it").with_hint("restart")),
            ["fix it", "skip it", "restart"]
        );
    }

    #[test]
    fn the_hint_and_the_commands_follow_the_steps() {
        let both = Diagnostic::new("halted")
            .with_hint("wait")
            .run(Command::tailer("status"));
        assert_eq!(
            both.hint().as_deref(),
            Some("wait; run `outbox-tailer status`")
        );
        assert_eq!(both.commands(), [&Command::tailer("status")]);
        assert_eq!(
            both.without_advice_to_run("status"),
            Diagnostic::new("halted").with_hint("wait")
        );
    }
}
