//! How the command line presents the error that has ended a command.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::config::{Config, RunbookUrl};
use crate::error::{Error, ErrorKind, Refusal};
use crate::output::{problem::Problem, visible};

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
fn runbook(section: &str) -> String {
    let link = RUNBOOK_URL
        .get()
        .and_then(|url| url.as_ref()?.link(section));
    visible(link.as_deref().unwrap_or(section)).into_owned()
}

/// Describes the error that has ended a command.
pub(crate) fn of_command(error: &Error) -> Problem {
    let effect = match error.kind {
        ErrorKind::Usage => "the command cannot continue until this is corrected",
        ErrorKind::Transient | ErrorKind::Standby => {
            "the command has not finished, and can be run again"
        }
        ErrorKind::Refusal(_) => "the command has stopped, and an operator must decide what to do",
        ErrorKind::Bug => "this is an internal error, which should be reported",
    };
    let mut diagnostic = error.diagnostic();
    if error.kind == ErrorKind::Refusal(Refusal::Poison) && diagnostic.hint().is_none() {
        diagnostic = diagnostic.with_hint(
            "correct the row, or the limit or schema that rejects it, and run this command again",
        );
    }
    Problem {
        effect: effect.to_owned(),
        diagnostic,
        runbook: error.kind.runbook().map(runbook),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{Step, quote::Command};

    #[test]
    fn only_steps_are_printed_as_advice_and_a_mentioned_command_stays_in_its_sentence() {
        let error = Error::usage("no key 'a; run b'")
            .with_hint("if `outbox-tailer init` was interrupted, wait; it resumes")
            .with_step(Step::with("or see", Command::tailer("status")));
        let expected = "no key 'a; run b'
  effect  the command cannot continue until this is corrected
  fix     1. if `outbox-tailer init` was interrupted, wait; it resumes
          or see:
               outbox-tailer status
";
        assert_eq!(of_command(&error).to_string(), expected);
    }
}
