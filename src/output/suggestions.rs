//! Adds the user's `-c FILE`, `--slot` and similar options to the commands that messages suggest.
//!
//! This happens when a message is displayed, because many are stored in the database or come from a
//! worker on another host, and the options are valid only for the process that was given them.

use std::borrow::Cow;
use std::sync::OnceLock;

use crate::core::quote;

/// Begins a suggested command. Data cannot imitate it, because [`quote`] escapes backticks.
const PREFIX: &str = "`outbox-tailer ";

/// The long name of each option, and the option with its value as a shell would need it.
static OPTIONS: OnceLock<Vec<(&str, String)>> = OnceLock::new();

/// Sets the global options, by their long names, that suggested commands repeat from now on.
pub(crate) fn set_options<'a>(options: impl Iterator<Item = (&'static str, &'a str)>) {
    let options = options.map(|(name, value)| (name, quoted(name, value)));
    assert!(
        OPTIONS.set(options.collect()).is_ok(),
        "the options are set only once"
    );
}

fn quoted(name: &'static str, value: &str) -> String {
    // Only the long form can take a value that looks like an option.
    let is_short = name == "--config" && !value.starts_with('-');
    quote::option(if is_short { "-c" } else { name }, value)
}

/// Returns `text` with the options in each suggested command.
pub(crate) fn with_options(text: &str) -> Cow<'_, str> {
    OPTIONS
        .get()
        .map_or(text.into(), |options| insert(text, options).into())
}

/// Works like [`with_options`], for messages inside JSON strings.
pub(crate) fn with_options_in_json(json: &str) -> String {
    let escaped = OPTIONS.get().into_iter().flatten().map(|(name, option)| {
        let string = serde_json::Value::from(option.as_str()).to_string();
        (*name, string[1..string.len() - 1].to_owned())
    });
    insert(json, &Vec::from_iter(escaped))
}

fn insert(text: &str, options: &[(&str, String)]) -> String {
    let mut parts = text.split(PREFIX);
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        result.push_str(PREFIX);
        let command = part.split('`').next().unwrap_or_default();
        for (name, option) in options {
            if !command.split([' ', '=']).any(|word| word == *name) {
                result.push_str(option);
                result.push(' ');
            }
        }
        result.push_str(part);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_gets_the_options_that_it_does_not_have() {
        let options =
            [("--config", "a"), ("--slot", "s")].map(|(name, value)| (name, quoted(name, value)));
        let text = "outbox-tailer: `outbox-tailer init`, `psql`, `outbox-tailer --config b run`";
        let expected = "outbox-tailer: `outbox-tailer -c a --slot s init`, `psql`, `outbox-tailer --slot s --config b run`";
        assert_eq!(insert(text, &options), expected);
        assert_eq!(quoted("--config", "-h.toml"), "--config=-h.toml");
    }
}
