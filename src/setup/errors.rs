//! Errors that several commands report in the same words.

use crate::core::quote::Command;
use crate::core::{Diagnostic, Step, plural::counted};
use crate::error::{Error, Result};
use crate::output::note;
use crate::state::undelivered::owed::Owed;

/// Prints all errors but the last, which it returns.
pub(crate) fn fail_with_all(mut errors: Vec<Error>) -> Result<()> {
    let last = errors.pop();
    errors.iter().for_each(|error| note(&error.line()));
    last.map_or(Ok(()), Err)
}

/// Returns the error for a command that needs an inactive slot.
pub(crate) fn slot_in_use(slot: &str, pid: impl std::fmt::Display) -> Error {
    Error::usage(format!("replication slot {slot} is in use (PID {pid})"))
        .with_hint("stop the worker or other client that is using it first")
}

/// Returns the error for a command that cannot run until an interrupted `handback` has finished.
pub(crate) fn handback_unfinished() -> Error {
    Error::usage("the handback of the outbox to the pollers has not finished").with_step(
        Step::run(Command::tailer("handback"))
            .followed_by(" to finish it first, which also drops the replication slot"),
    )
}

/// Says that a command would delete the kept values of dead letters.
pub(crate) fn kept_dead_letters(owed: &Owed) -> Diagnostic {
    let letters = counted(owed.kept_dead_letters, "dead letter");
    Diagnostic::new(format!("the kept value of {letters} would be deleted"))
        .with_detail(
            "it did not fit into the dead-letter topic, so the database might have the only copy",
        )
        .with_step(
            Step::with("list the dead letters with", Command::tailer("parked"))
                .followed_by(", and save the events that you need"),
        )
}
