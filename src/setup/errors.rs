//! Errors that several commands report in the same words.

use crate::core::quote::Command;
use crate::error::Error;

/// Returns the error for a command that needs an inactive slot.
pub(crate) fn slot_in_use(slot: &str, pid: impl std::fmt::Display) -> Error {
    Error::usage(format!("replication slot {slot} is in use (PID {pid})"))
        .with_hint("stop the worker or other client that is using it first")
}

/// Returns the error for a command that cannot run until an interrupted `handback` has finished.
pub(crate) fn handback_unfinished() -> Error {
    Error::usage("the handback of the outbox to the pollers has not finished")
        .with_hint("run `outbox-tailer handback` to finish it first, which also drops the replication slot")
        .suggesting(Command::tailer("handback"))
}
