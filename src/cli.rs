//! The command line program.
//!
//! - `args`: the commands and their options, with their help. `commands`: one file for each command.
//! - `terminal`: standard output and standard error. `program`: logging, signals and exit codes.

pub(crate) mod args;
mod commands;
pub(crate) mod program;
mod terminal;
