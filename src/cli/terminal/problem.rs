//! Lays out a halt or a failure for a reader: the cause, the effect, and numbered steps.

use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};

use super::suggestions::with_options;
use crate::core::{Diagnostic, quote::visible};
use crate::error::{Error, ErrorKind, HALTED, Refusal};

/// A longer first line is split at a colon, unless that leaves less than the minimum.
const FIRST_LINE_MAX: usize = 100;
const FIRST_LINE_MIN: usize = 35;

/// The words after which a command is one to run, rather than one that is only mentioned.
const INTRODUCTIONS: [&str; 8] = ["run", "rerun", "with", "see", "use", "then", "and", "or"];

/// The words with which a clause of a message begins if it is advice.
const ADVICE: [&str; 7] = ["run ", "use ", "set ", "start ", "try ", "renew ", "if "];

/// The commands that any role may run if the worker's may.
const READ_ONLY: [&str; 8] = [
    "status",
    "check",
    "verify",
    "locate",
    "peek",
    "parked",
    "unverified",
    "run",
];

static IS_ONE_LINE: AtomicBool = AtomicBool::new(false);

/// Keeps problems on one line from now on, for a program that collects the output.
pub(crate) fn keep_on_one_line() {
    IS_ONE_LINE.store(true, Ordering::Relaxed);
}

pub(crate) fn is_one_line() -> bool {
    IS_ONE_LINE.load(Ordering::Relaxed)
}

/// A problem whose `Display` has several lines, with its data escaped.
pub(crate) struct Problem {
    pub diagnostic: Diagnostic,
    pub effect: String,
    /// The anchor of its section in the runbook.
    pub section: Option<&'static str>,
}

impl Problem {
    /// Describes the error that has ended a command.
    pub(crate) fn of_command(error: &Error) -> Self {
        let effect = match error.kind {
            _ if error.cause().ends_with(HALTED) => HALTED,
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
        let section = match kind {
            ErrorKind::Refusal(Refusal::Poison) => Some("an-unpublishable-event"),
            ErrorKind::Refusal(Refusal::Gap) => Some("a-lost-slot"),
            ErrorKind::Refusal(_) => Some("outboxtailerrefused"),
            _ => None,
        };
        Problem {
            diagnostic,
            effect: HALTED.to_owned(),
            section,
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let diagnostic = &self.diagnostic;
        let mut facts = split(diagnostic.message(), "; ");
        facts.extend(split(diagnostic.detail().unwrap_or_default(), "; "));
        facts.retain(|fact| *fact != self.effect);
        let first = if facts.is_empty() {
            ""
        } else {
            facts.remove(0)
        };
        let (cause, rest) = shortened(first);
        facts.splice(0..0, rest);
        // Some messages, such as those of earlier releases, end with their advice.
        let is_advice = |fact: &&str| {
            ADVICE.iter().any(|start| fact.starts_with(start)) || fact.contains("run `")
        };
        let advice = facts.iter().position(is_advice);
        let mut steps = facts.split_off(advice.unwrap_or(facts.len()));
        steps.extend(split(diagnostic.hint().unwrap_or_default(), "; "));
        let line = diagnostic.to_string();
        let commands = diagnostic.commands().iter().map(ToString::to_string);
        let unmentioned = commands.filter(|command| !line.contains(command));
        let unmentioned = Vec::from_iter(unmentioned.map(|command| format!("run `{command}`")));
        steps.extend(unmentioned.iter().map(String::as_str));

        writeln!(f, "{}", visible(cause))?;
        for (index, fact) in facts.iter().enumerate() {
            write_line(f, if index == 0 { "detail" } else { "" }, fact)?;
        }
        write_line(f, "effect", &self.effect)?;
        for (index, step) in steps.iter().enumerate() {
            let label = if index == 0 { "fix" } else { "" };
            for (at, line) in lines_of_step(step).iter().enumerate() {
                match at {
                    0 => write_line(f, label, &format!("{}. {line}", index + 1))?,
                    _ => write_line(f, "", &format!("   {line}"))?,
                }
            }
        }
        if let Some(section) = self.section {
            write_line(f, "runbook", &format!("docs/operations.md#{section}"))?;
        }
        Ok(())
    }
}

/// Returns the part of a sentence that goes on the first line, and the rest.
fn shortened(sentence: &str) -> (&str, Option<&str>) {
    let mut end = 0;
    for part in split(sentence, ": ") {
        end += sentence[end..].find(part).unwrap_or(0) + part.len();
        if sentence.len() > FIRST_LINE_MAX && end >= FIRST_LINE_MIN {
            return (&sentence[..end], sentence[end..].strip_prefix(": "));
        }
    }
    (sentence, None)
}

fn write_line(f: &mut fmt::Formatter<'_>, label: &str, text: &str) -> fmt::Result {
    writeln!(f, "  {label:<8}{}", visible(text))
}

/// Splits text at each `separator` that is not within backticks, parentheses or quotes.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let (mut parts, mut start) = (Vec::new(), 0);
    // The characters that will close what is open, the innermost last.
    let mut closers = Vec::new();
    let mut previous = ' ';
    for (at, c) in text.char_indices() {
        let innermost = closers.last().copied();
        match c {
            _ if innermost == Some(c) => _ = closers.pop(),
            ']' if innermost == Some(')') && previous.is_ascii_hexdigit() => _ = closers.pop(), // a range of LSNs
            _ if innermost.is_some_and(|closer| closer != ')') => {}
            '(' => closers.push(')'),
            '`' | '"' => closers.push(c),
            // Otherwise it is an apostrophe.
            '\'' if !previous.is_alphanumeric() => closers.push(c),
            _ if innermost.is_none() && text[at..].starts_with(separator) => {
                parts.push(&text[start..at]);
                start = at + separator.len();
            }
            _ => {}
        }
        previous = c;
    }
    parts.push(&text[start..]);
    parts.retain(|part| !part.is_empty());
    parts
}

/// Puts each command of a step on its own line. Backticks in data are escaped, so they delimit only
/// our own text.
fn lines_of_step(step: &str) -> Vec<String> {
    let mut lines = Vec::new();
    let mut text = String::new();
    let mut end_text = |text: &mut String, suffix: &str, command: Option<&str>| {
        let sentence = std::mem::take(text);
        let sentence = sentence
            .trim_start_matches([',', ' '])
            .trim_end_matches([':', ' ']);
        if !sentence.is_empty() {
            lines.push(format!("{sentence}{suffix}"));
        }
        if let Some(command) = command {
            let command = format!("`{command}`");
            lines.push(format!("  {}", with_options(&command).trim_matches('`')));
        }
    };
    // These words would be left alone on the line after their command.
    let mut step = step.replace("` to fix this", "`");
    for (word, verb) in [
        ("again", "rerun"),
        ("instead", "instead run"),
        ("first", "first run"),
    ] {
        if let Some(start) = step.strip_suffix(&format!("` {word}"))
            && let Some((before, command)) = start.rsplit_once("run `")
        {
            step = format!("{before}{verb} `{command}`");
        }
    }
    for (index, part) in step.split('`').enumerate() {
        let last_word = text.split_whitespace().next_back().unwrap_or_default();
        let is_introduced = INTRODUCTIONS.contains(&last_word) || last_word.ends_with(':');
        if index % 2 == 0 {
            text += part;
        } else if is_introduced && part.contains(' ') {
            let role = role_for(part).filter(|role| !text.contains(role));
            let role = role.map_or(String::new(), |role| format!(" (as {role})"));
            end_text(&mut text, &format!("{role}:"), Some(part));
        } else {
            text += &format!("`{part}`");
        }
    }
    end_text(&mut text, "", None);
    lines
}

/// Returns the role that a command needs, unless the worker's is enough.
fn role_for(command: &str) -> Option<&'static str> {
    let words = Vec::from_iter(command.split(' '));
    let is_change = words.contains(&"--give-up") || words.contains(&"--release");
    match words[..] {
        ["outbox-tailer", name, ..] if READ_ONLY.contains(&name) && !is_change => None,
        ["outbox-tailer", ..] | ["ALTER", "PUBLICATION" | "TABLE", ..] => Some("the table owner"),
        ["ALTER" | "CREATE", "SYSTEM" | "ROLE", ..] => Some("a superuser"),
        ["GRANT", ..] => Some("the object's owner"),
        [program, ..] if program.starts_with("kafka-") => Some("a Kafka administrator"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::quote::Command;
    use crate::core::{EventPosition, UnpublishableEvent, router::Unpublishable};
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
        let error = poison_error(&event, Some("run `kafka-configs.sh --alter`, and wait"));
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
    fn a_long_sentence_is_split_after_its_cause() {
        let rest =
            "the slot was advanced externally, and events in (0/1, 0/2] might never be streamed";
        let message = format!(
            "slot: it is ahead of the stored position: {rest}; run `outbox-tailer init` again"
        );
        let expected = format!(
            "slot: it is ahead of the stored position
  detail  {rest}
  effect  the command cannot continue until this is corrected
  fix     1. rerun (as the table owner):
               outbox-tailer init
"
        );
        assert_eq!(
            Problem::of_command(&Error::usage(message)).to_string(),
            expected
        );
    }

    #[test]
    fn a_mentioned_command_stays_in_its_sentence_and_a_missing_one_is_added() {
        let error = Error::usage("the worker's table isn't there")
            .with_hint("if `outbox-tailer init` was interrupted, see `outbox-tailer status`")
            .suggesting(Command::tailer("recover"));
        let expected = "the worker's table isn't there
  effect  the command cannot continue until this is corrected
  fix     1. if `outbox-tailer init` was interrupted, see:
               outbox-tailer status
          2. run (as the table owner):
               outbox-tailer recover
";
        assert_eq!(Problem::of_command(&error).to_string(), expected);
    }
}
