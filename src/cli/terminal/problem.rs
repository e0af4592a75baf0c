//! Lays out a halt or a failure for a reader: the cause, the effect, and numbered steps.

use std::fmt;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use super::suggestions::with_options;
use crate::config::{Config, RunbookUrl};
use crate::core::{Diagnostic, Step, quote::visible};
use crate::error::{Error, ErrorKind, Refusal};

static IS_ONE_LINE: AtomicBool = AtomicBool::new(false);

/// Keeps problems on one line from now on, for a program that collects the output.
pub(crate) fn keep_on_one_line() {
    IS_ONE_LINE.store(true, Ordering::Relaxed);
}

pub(crate) fn is_one_line() -> bool {
    IS_ONE_LINE.load(Ordering::Relaxed)
}

static RUNBOOK_URL: OnceLock<Option<RunbookUrl>> = OnceLock::new();

/// Prints the sections of the runbook as links from now on, if `observe.runbook_url` is set.
pub(crate) fn link_to_runbook(config: &Config) {
    RUNBOOK_URL.get_or_init(|| config.observe.runbook_url.clone());
}

/// Returns the printable address of a section of the manual, or else its path.
pub(crate) fn runbook(section: &str) -> String {
    let link = RUNBOOK_URL
        .get()
        .and_then(|url| url.as_ref()?.link(section));
    visible(link.as_deref().unwrap_or(section)).into_owned()
}

/// A problem whose `Display` has several lines, with its data escaped.
pub(crate) struct Problem {
    pub diagnostic: Diagnostic,
    pub effect: String,
    /// Its section in the runbook.
    pub runbook: Option<&'static str>,
}

impl Problem {
    /// Describes the error that has ended a command.
    pub(crate) fn of_command(error: &Error) -> Self {
        let effect = match error.kind {
            ErrorKind::Usage => "the command cannot continue until this is corrected",
            ErrorKind::Transient | ErrorKind::Standby => {
                "the command has not finished, and can be run again"
            }
            ErrorKind::Refusal(_) => {
                "the command has stopped, and an operator must decide what to do"
            }
            ErrorKind::Bug => "this is an internal error, which should be reported",
        };
        let mut diagnostic = error.diagnostic();
        if error.kind == ErrorKind::Refusal(Refusal::Poison) && diagnostic.hint().is_none() {
            diagnostic = diagnostic.with_hint("correct the row, or the limit or schema that rejects it, and run this command again");
        }
        Problem {
            effect: effect.to_owned(),
            ..Problem::of_halt(error.kind, diagnostic)
        }
    }

    /// Describes the error at which a worker halts.
    pub(crate) fn of_halt(kind: ErrorKind, diagnostic: Diagnostic) -> Self {
        Problem {
            diagnostic,
            effect: "no later event is published until this is resolved".to_owned(),
            runbook: kind.runbook(),
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", visible(self.diagnostic.message()))?;
        if let Some(detail) = self.diagnostic.detail() {
            write_line(f, "detail", detail)?;
        }
        write_line(f, "effect", &self.effect)?;
        write!(f, "{}", Fix(&self.diagnostic))?;
        if let Some(section) = self.runbook {
            writeln!(f, "{}{}", indent("runbook"), runbook(section))?;
        }
        Ok(())
    }
}

/// Displays the numbered steps of a diagnostic.
pub(crate) struct Fix<'a>(pub &'a Diagnostic);

impl fmt::Display for Fix<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, step) in self.0.steps().iter().enumerate() {
            let label = if index == 0 { "fix" } else { "" };
            write_step(f, [label, ""].map(indent), index + 1, step)?;
        }
        Ok(())
    }
}

/// Displays steps without a label, and numbers them from the given number on.
pub(crate) struct Steps<'a>(pub &'a [Step], pub usize);

impl fmt::Display for Steps<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut numbered = (self.1..).zip(self.0);
        numbered
            .try_for_each(|(number, step)| write_step(f, ["  "; 2].map(String::from), number, step))
    }
}

fn indent(label: &str) -> String {
    format!("  {label:<8}")
}

fn write_line(f: &mut fmt::Formatter<'_>, label: &str, text: &str) -> fmt::Result {
    writeln!(f, "{}{}", indent(label), visible(text))
}

/// Writes a step, with its command on a line of its own. Its first line begins with `first`, and the
/// others with `rest`.
fn write_step(
    f: &mut fmt::Formatter<'_>,
    [first, rest]: [String; 2],
    number: usize,
    step: &Step,
) -> fmt::Result {
    let role = (step.role()).map_or(String::new(), |role| format!(" (as {role})"));
    let Some(command) = step.command() else {
        return writeln!(f, "{first}{number}. {}{role}", visible(step.text()));
    };
    let (before, after) = step.around_command();
    let before = before.trim_end_matches([':', ' ']);
    let before = match before.strip_suffix(" with") {
        _ if step.text() == command.to_string() => "run",
        // The role would separate that word from the command.
        Some(lead) if step.role().is_some() => lead.trim_end_matches(','),
        _ => before,
    };
    writeln!(f, "{first}{number}. {}{role}:", visible(before))?;
    let command = format!("`{command}`");
    writeln!(
        f,
        "{rest}     {}",
        visible(with_options(&command).trim_matches('`'))
    )?;
    match after.trim_start_matches([',', ' ']) {
        "" => Ok(()),
        after => writeln!(f, "{rest}   {}", visible(after)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::quote::Command;
    use crate::core::{EventPosition, UnpublishableEvent, record::Unpublishable};
    use crate::error::poison_error;

    #[test]
    fn a_halt_has_a_short_cause_and_each_command_on_its_own_line() {
        let event = UnpublishableEvent {
            table: "public.outbox".to_owned(),
            event_id: "a; run `b`".to_owned(),
            key: Some("7".to_owned()),
            place: EventPosition {
                commit_lsn: 1.into(),
                ordinal: 0,
            },
            why: Unpublishable::NullId,
        };
        let raise = Step::run(Command::new("kafka-configs.sh --alter")).followed_by(", and wait");
        let error = poison_error(&event, [raise]);
        let expected = r"event 'a; run \u{60}b\u{60}' of public.outbox (key 7, commit LSN 0/1) cannot be published
  detail  the event id is NULL
  effect  no later event is published until this is resolved
  fix     1. run (as a Kafka administrator):
               kafka-configs.sh --alter
             and wait
          2. as a last resort, run (as the table owner):
               outbox-tailer skip 'a; run \u{60}b\u{60}'
             which leaves the event unpublished
  runbook docs/operations.md#an-unpublishable-event
";
        assert_eq!(
            Problem::of_halt(error.kind, error.diagnostic()).to_string(),
            expected
        );
    }

    #[test]
    fn a_role_fits_into_the_sentence_of_its_step() {
        let steps = [
            Step::with("raise the limit with", Command::new("kafka-configs.sh")),
            Step::with("list them with", Command::tailer("parked")),
            Step::sql("GRANT DELETE ON outbox TO tailer;"),
        ];
        let expected = "  1. raise the limit (as a Kafka administrator):
       kafka-configs.sh
  2. list them with:
       outbox-tailer parked
  3. run (as the object's owner):
       GRANT DELETE ON outbox TO tailer;
";
        assert_eq!(Steps(&steps, 1).to_string(), expected);
    }

    #[test]
    fn only_steps_are_printed_as_advice_and_a_mentioned_command_stays_in_its_sentence() {
        let error = Error::usage("no key 'a; run b'")
            .with_hint("if `outbox-tailer init` was interrupted, wait; it resumes")
            .with_step(Step::with("or see", Command::tailer("status")));
        let expected = "no key 'a; run b'
  effect  the command cannot continue until this is corrected
  fix     1. if `outbox-tailer init` was interrupted, wait; it resumes
          2. or see:
               outbox-tailer status
";
        assert_eq!(Problem::of_command(&error).to_string(), expected);
    }
}
