//! Adds the user's `-c FILE` to the commands that messages suggest.
//!
//! This happens when a message is displayed, because many are stored in the database or come from a
//! worker on another host, and the path is valid only for the process that was given it.

use std::borrow::Cow;
use std::path::Path;
use std::sync::OnceLock;

use crate::core::quote;

/// Begins a suggested command. Data cannot imitate it, because [`quote`] escapes backticks.
const PREFIX: &str = "`outbox-tailer ";

static CONFIG_OPTION: OnceLock<String> = OnceLock::new();

/// Sets the configuration file that suggested commands name from now on.
pub(crate) fn set_config_file(path: &Path) {
    let option = CONFIG_OPTION.set(quote::option("-c", path.display()));
    assert!(option.is_ok(), "the configuration file is set only once");
}

/// Returns `text` with the configuration file, if one was set, in each suggested command.
pub(crate) fn with_config_file(text: &str) -> Cow<'_, str> {
    CONFIG_OPTION
        .get()
        .map_or(text.into(), |option| insert(text, option).into())
}

/// Works like [`with_config_file`], for messages inside JSON strings.
pub(crate) fn with_config_file_in_json(json: &str) -> Cow<'_, str> {
    let Some(option) = CONFIG_OPTION.get() else {
        return json.into();
    };
    let quoted = serde_json::Value::from(option.as_str()).to_string();
    insert(json, &quoted[1..quoted.len() - 1]).into()
}

fn insert(text: &str, option: &str) -> String {
    let mut parts = text.split(PREFIX);
    let mut result = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        result.push_str(PREFIX);
        // A command that names a file of its own does so before the subcommand.
        if !part.starts_with("-c ") && !part.starts_with("--config") {
            result.push_str(option);
            result.push(' ');
        }
        result.push_str(part);
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_commands_without_a_file_get_the_option() {
        let text =
            "outbox-tailer: `outbox-tailer skip -- -c`, `psql`, `outbox-tailer --config b run`";
        let expected = "outbox-tailer: `outbox-tailer -c a skip -- -c`, `psql`, `outbox-tailer --config b run`";
        assert_eq!(insert(text, "-c a"), expected);
    }
}
