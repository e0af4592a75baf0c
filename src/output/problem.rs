//! Lays out a halt or a failure for a reader: the cause, the effect, and numbered steps.

use std::fmt;

use super::suggestions::with_options;
use crate::core::{Diagnostic, Step, quote::visible};

/// A problem whose `Display` has several lines, with its data escaped.
pub(crate) struct Problem {
    pub diagnostic: Diagnostic,
    pub effect: String,
    /// The printable address or path of its section in the runbook.
    pub runbook: Option<String>,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", visible(self.diagnostic.message()))?;
        if let Some(detail) = self.diagnostic.detail() {
            write_line(f, "detail", detail)?;
        }
        write_line(f, "effect", &self.effect)?;
        write!(f, "{}", Fix(&self.diagnostic))?;
        if let Some(runbook) = &self.runbook {
            writeln!(f, "{}{runbook}", indent("runbook"))?;
        }
        Ok(())
    }
}

/// Displays the steps of a diagnostic.
pub(crate) struct Fix<'a>(pub &'a Diagnostic);

impl fmt::Display for Fix<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_steps(f, ["fix", ""].map(indent), 1, &self.0.steps())
    }
}

/// Displays steps without a label, and numbers them from the given number on.
pub(crate) struct Steps<'a>(pub &'a [Step], pub usize);

impl fmt::Display for Steps<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write_steps(f, ["  "; 2].map(String::from), self.1, self.0)
    }
}

/// Numbers the steps of a sequence. An alternative gets no number, so that no reader takes it for the next step.
/// The first line begins with `first`, and the others with `rest`.
fn write_steps(
    f: &mut fmt::Formatter<'_>,
    [first, rest]: [String; 2],
    mut number: usize,
    steps: &[Step],
) -> fmt::Result {
    for (index, step) in steps.iter().enumerate() {
        let mut lead = if index == 0 { &first } else { &rest }.clone();
        if index == 0 || !step.is_alternative() {
            lead += &format!("{number}. ");
            number += 1;
        }
        write_step(f, [&lead, &rest], step)?;
    }
    Ok(())
}

fn indent(label: &str) -> String {
    format!("  {label:<8}")
}

fn write_line(f: &mut fmt::Formatter<'_>, label: &str, text: &str) -> fmt::Result {
    writeln!(f, "{}{}", indent(label), visible(text))
}

/// Writes a step, with its command on a line of its own. Its first line begins with `first`, and the
/// others with `rest`.
fn write_step(f: &mut fmt::Formatter<'_>, [first, rest]: [&str; 2], step: &Step) -> fmt::Result {
    let role = (step.role()).map_or(String::new(), |role| format!(" (as {role})"));
    let Some(command) = step.command() else {
        return writeln!(f, "{first}{}{role}", visible(step.text()));
    };
    let (before, after) = step.around_command();
    let before = before.trim_end_matches([':', ' ']);
    let before = match before.strip_suffix(" with") {
        _ if step.text() == command.to_string() => "run",
        // The role would separate that word from the command.
        Some(lead) if step.role().is_some() => lead.trim_end_matches(','),
        _ => before,
    };
    writeln!(f, "{first}{}{role}:", visible(before))?;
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
          or, as a last resort, run (as the table owner):
               outbox-tailer skip 'a; run \u{60}b\u{60}'
             which leaves the event unpublished
  runbook docs/operations.md#an-unpublishable-event
";
        let problem = Problem {
            diagnostic: error.diagnostic(),
            effect: "no later event is published until this is resolved".to_owned(),
            runbook: error.kind.runbook().map(str::to_owned),
        };
        assert_eq!(problem.to_string(), expected);
    }

    #[test]
    fn an_alternative_has_no_number_and_does_not_interrupt_the_sequence() {
        let steps = [
            "order a disk",
            "or, if none is left, rent one",
            "otherwise wait",
            "restart",
        ];
        let expected = "  1. order a disk
  or, if none is left, rent one
  otherwise wait
  2. restart
";
        assert_eq!(Steps(&steps.map(Step::new), 1).to_string(), expected);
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
}
