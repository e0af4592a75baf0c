//! Adds tips to the errors of command lines that would work with other programs.

use std::path::Path;

use clap::error::{ContextKind, ContextValue, Error, ErrorKind};

use crate::config::is_listed;
use crate::core::quote;

/// Words that are not commands, and what to do instead.
const NOT_COMMANDS: [(&str, &str); 7] = [
    (
        "start serve up worker daemon stream tail",
        "to start the worker, use 'outbox-tailer run'",
    ),
    (
        "stop restart down",
        "to stop the worker, press Ctrl-C or send it SIGTERM",
    ),
    (
        "setup install create",
        "to set up the database, use 'outbox-tailer init'",
    ),
    (
        "validate test doctor",
        "to test the setup, use 'outbox-tailer check'",
    ),
    (
        "health info lag",
        "to see whether events flow, use 'outbox-tailer status'",
    ),
    (
        "replay resend republish",
        "to publish stored events again, use 'outbox-tailer backfill'",
    ),
    (
        "version",
        "to print the version, use 'outbox-tailer --version'",
    ),
];

/// Replaces clap's suggestion, which goes by spelling, if the meaning of the rejected word is known.
pub(super) fn with_tip(mut error: Error) -> Error {
    if let Some(tip) = tip(&mut error) {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(
            ContextKind::Suggested,
            ContextValue::StyledStrs(vec![tip.into()]),
        );
    }
    error
}

/// Also hides a rejected URL, which can have a password.
fn tip(error: &mut Error) -> Option<String> {
    let rejected = match error.kind() {
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        _ => return None,
    };
    let word = error.get(rejected)?.to_string();
    if rejected == ContextKind::InvalidSubcommand
        && let Some((_, tip)) = NOT_COMMANDS
            .iter()
            .find(|(words, _)| is_listed(words, &word))
    {
        Some((*tip).to_owned())
    } else if is_listed("postgres://* postgresql://*", &word) {
        error.insert(rejected, ContextValue::String("postgres://...".to_owned()));
        Some("set the connection string in OUTBOX_TAILER_DATABASE_URL".to_owned())
    } else if word.ends_with(".toml") || Path::new(&word).is_file() {
        let option = quote::option("--config", &word);
        Some(format!("to name the configuration file, write {option}"))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::args::Cli;

    #[test]
    fn a_habit_from_another_program_gets_one_tip() {
        for (line, expected) in [
            ("start", "use 'outbox-tailer run'"),
            ("stop", "SIGTERM"),
            ("run shop.toml", "write --config shop.toml"),
            ("check Makefile", "write --config Makefile"),
            ("a;b.toml", "write --config 'a;b.toml'"),
            ("init postgres://u:secret@h/d", "OUTBOX_TAILER_DATABASE_URL"),
            ("statsu", "'status'"),
        ] {
            let words = ["outbox-tailer"].into_iter().chain(line.split(' '));
            let error = with_tip(Cli::try_parse_from(words).unwrap_err());
            let text = error.to_string();
            assert!(
                text.contains(expected) && !text.contains("secret"),
                "{text}"
            );
            assert_eq!((text.matches("tip:").count(), error.exit_code()), (1, 2));
        }
    }
}
