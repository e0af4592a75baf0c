//! A problem as an operator reads it: a message, a detail, a hint and the commands to run.

use std::fmt;

use super::explanation::Explanation;
use super::quote::{self, Command};

/// Describes a problem in the three parts of PostgreSQL's error style guide.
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
    serde(default)
)]
#[must_use]
pub struct Diagnostic {
    /// The whole line. Earlier releases send only this field, under this name.
    reason: String,
    message: String,
    detail: Option<String>,
    hint: Option<String>,
    commands: Vec<Command>,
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

    /// Adds a hint, which follows a semicolon in the line.
    pub fn with_hint(self, hint: impl fmt::Display) -> Self {
        self.with_hint_after("; ", hint)
    }

    pub fn with_hint_after(mut self, separator: &str, hint: impl fmt::Display) -> Self {
        self.reason += &format!("{separator}{hint}");
        self.hint = Some(self.hint.map_or(String::new(), |first| first + "; ") + &hint.to_string());
        self
    }

    /// Attaches a command that the hint mentions, so that the status page can offer it for copying.
    pub fn suggesting(mut self, command: Command) -> Self {
        self.commands.push(command);
        self
    }

    /// Works like [`Diagnostic::suggesting`], for a command that precedes the others.
    pub fn suggesting_first(mut self, command: Command) -> Self {
        self.commands.insert(0, command);
        self
    }

    /// Adds the hint to run `command`.
    pub fn run(self, command: Command) -> Self {
        self.with_hint(format!("run `{command}`"))
            .suggesting(command)
    }

    /// Adds the hint that `command` fixes what the line has said so far.
    pub fn fixed_by(self, command: Command) -> Self {
        let mut hinted = self.with_hint_after(" (", format!("run `{command}` to fix this"));
        hinted.reason.push(')');
        hinted.suggesting(command)
    }

    pub fn message(&self) -> &str {
        if self.message.is_empty() {
            &self.reason
        } else {
            &self.message
        }
    }

    pub fn detail(&self) -> Option<&str> {
        self.detail.as_deref()
    }

    pub fn hint(&self) -> Option<&str> {
        self.hint.as_deref()
    }

    pub fn commands(&self) -> &[Command] {
        &self.commands
    }

    /// Returns the message and the detail, without the hint.
    pub fn cause(&self) -> String {
        self.detail().map_or(self.message().to_owned(), |detail| {
            format!("{}: {detail}", self.message())
        })
    }

    /// Removes the line breaks, and escapes the other control characters, that came from servers and files.
    pub fn printable(mut self) -> Self {
        let optional = self.detail.iter_mut().chain(&mut self.hint);
        for text in [&mut self.reason, &mut self.message]
            .into_iter()
            .chain(optional)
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

impl<T: Into<String>> From<T> for Diagnostic {
    fn from(message: T) -> Self {
        Diagnostic::new(message)
    }
}

impl From<Explanation> for Diagnostic {
    fn from(why: Explanation) -> Self {
        Diagnostic {
            reason: why.to_string(),
            hint: why.hint().map(str::to_owned),
            ..Diagnostic::new(why.cause())
        }
    }
}

impl fmt::Display for Diagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}
