//! The command line program.
//!
//! - `args`: the commands and their options, with their help. `commands`: one file for each command.
//! - `terminal`: standard output and standard error. `program`: logging, signals and exit codes.
//! - `tips`: advice for a command line that does not parse.

pub(crate) mod args;
mod commands;
pub(crate) mod program;
mod terminal;
mod tips;
