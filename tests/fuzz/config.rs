//! Any file with any environment (given in lines `#!NAME=VALUE`) must give either a configuration
//! or a one-line error that names the location. The error must not change when a password changes.

use outbox_tailer::internal::config::{Config, Overrides, parse};
use outbox_tailer::internal::{ErrorKind, Result};
use toml::{Table, Value};

/// The placeholder for a password, which is replaced with each of two other values.
const PASSWORD: &str = "S3cr3t";
const OTHERS: [&str; 2] = ["pa55word", "k3yphr4s"];

pub fn check(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let _ = line(&load(text, |_, value| value));
    let secret = ["password", "sasl_password", "url"];
    let lines = OTHERS.map(|other| line(&replaced(text, &secret, other)));
    assert_eq!(lines[0], lines[1], "the output depends on a password");
    // A configuration's Debug output may include the URL, whose own Debug output hides the
    // password.
    let shown = OTHERS.map(|other| {
        replaced(text, &secret[..2], other)
            .ok()
            .map(|config| format!("{config:?}"))
    });
    assert_eq!(shown[0], shown[1], "the output depends on a password");
}

fn load(text: &str, env: impl Fn(&str, String) -> String) -> Result<Config> {
    let variables = text
        .lines()
        .filter_map(|line| line.strip_prefix("#!")?.split_once('='));
    let env = variables.map(|(name, value)| (name.to_owned(), env(name, value.to_owned())));
    parse(Some(text), "c.toml".to_owned(), env, &Overrides::default())
}

fn line(config: &Result<Config>) -> Option<String> {
    let error = config.as_ref().err()?;
    let line = error.line();
    assert_eq!(error.kind, ErrorKind::Usage, "{line}");
    assert!(!line.chars().any(char::is_control), "{line:?}");
    let sections = [
        "postgres", "kafka", "witness", "worker", "outbox", "prune", "observe",
    ];
    let locations = [&sections[..], &["OUTBOX_TAILER_", "c.toml, line "]].concat();
    assert!(
        locations.iter().any(|location| line.contains(location)),
        "the error names no location: {line:?}"
    );
    Some(line)
}

/// Loads the text with a different password under these keys, or everywhere if the text is not
/// valid TOML.
fn replaced(text: &str, keys: &[&str], other: &str) -> Result<Config> {
    let env = |name: &str, value: String| {
        let secret = keys.iter().any(|key| name.ends_with(&key.to_uppercase()));
        if secret {
            value.replace(PASSWORD, other)
        } else {
            value
        }
    };
    let Ok(mut table) = text.parse::<Table>() else {
        return load(&text.replace(PASSWORD, other), env);
    };
    for section in ["postgres", "kafka"] {
        if let Some(Value::Table(section)) = table.get_mut(section) {
            for (_, value) in section
                .iter_mut()
                .filter(|(key, _)| keys.contains(&key.as_str()))
            {
                replace(value, other);
            }
        }
    }
    let variables: String = text
        .lines()
        .filter(|line| line.starts_with("#!"))
        .flat_map(|l| [l, "\n"])
        .collect();
    let table = toml::to_string(&table).expect("a parsed table can be serialized");
    load(&format!("{variables}{table}"), env)
}

/// Replaces a password that is given as a string, as a number, or nested in an array or table.
fn replace(value: &mut Value, other: &str) {
    match value {
        Value::String(text) => *text = text.replace(PASSWORD, other),
        Value::Integer(number) => *number = i64::from(other.as_bytes()[0]),
        Value::Array(values) => values.iter_mut().for_each(|value| replace(value, other)),
        Value::Table(table) => table
            .iter_mut()
            .for_each(|(_, value)| replace(value, other)),
        _ => {}
    }
}
