//! Checks of values that several sections share, and the wording of configuration errors.

use std::time::Duration;

use serde::{Deserialize, Deserializer};

use crate::core::topics::is_legal;
use crate::error::{Error, Result};

/// Longer names are not compared with the known ones: they are not typos, and the comparison would be slow.
const NAME_MAX: usize = 80;
/// A known name is suggested only if its Jaro-Winkler similarity to the unknown one is at least this.
const SIMILARITY_MIN: f64 = 0.7;

/// Returns a configuration error. An empty `hint` is omitted.
pub(super) fn usage_error(problem: impl Into<String>, hint: impl AsRef<str>) -> Error {
    match hint.as_ref() {
        "" => Error::usage(problem),
        hint => Error::usage(problem).with_hint(hint),
    }
}

/// Fails with a configuration error if `is_invalid`.
pub(crate) fn reject_if(is_invalid: bool, problem: impl Into<String>) -> Result<()> {
    reject_with_hint(is_invalid, problem, "")
}

/// Works like [`reject_if`], and adds a hint.
pub(crate) fn reject_with_hint(
    is_invalid: bool,
    problem: impl Into<String>,
    hint: impl AsRef<str>,
) -> Result<()> {
    if is_invalid {
        return Err(usage_error(problem, hint));
    }
    Ok(())
}

/// Begins the message of a configuration error with the section or key that it is about.
pub(super) fn within<T>(place: &str, result: Result<T>) -> Result<T> {
    result.map_err(|e| Error::usage(e.diagnostic().prefixed(&format!("{place}: "))))
}

pub(super) fn reject_zero<T: Default + PartialEq>(value: T, key: &str) -> Result<()> {
    reject_if(
        value == T::default(),
        format!("{key} = 0: must be at least 1"),
    )
}

pub(super) fn check_topic_name(topic: &str, key: &str) -> Result<()> {
    reject_if(
        !is_legal(topic),
        format!(
            "{key} {topic:?} is not a valid Kafka topic name: it must have 1 to 249 characters from a-z, A-Z, 0-9, '.', '_' and '-', and cannot be '.' or '..'"
        ),
    )
}

pub(super) fn check_identifier(name: &str, key: &str) -> Result<()> {
    // The limit is NAMEDATALEN - 1. The server would truncate a longer name with only a notice.
    reject_if(
        name.is_empty() || name.len() > 63 || name.contains('\0'),
        format!(
            "{key} = {name:?}: a PostgreSQL identifier must have 1 to 63 bytes, and no NUL character"
        ),
    )
}

/// Returns whether `name` is one of the words of `list`, each of which may have one `*` for any text.
pub(crate) fn is_listed(list: &str, name: &str) -> bool {
    list.split_whitespace()
        .any(|word| match word.split_once('*') {
            Some((start, end)) => name.starts_with(start) && name.ends_with(end),
            None => word == name,
        })
}

/// Returns whether `host` can be a host name or an IP address.
pub(super) fn is_host_name(host: &str) -> bool {
    !host.is_empty()
        && host
            .chars()
            .all(|c| c.is_alphanumeric() || ".-_:%[]".contains(c))
}

pub(super) fn millis<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    u64::deserialize(from).map(Duration::from_millis)
}

/// Deserializes a string and converts it. A failure is reported as `key = "text": why`.
pub(super) fn from_text<'de, D: Deserializer<'de>, T>(
    from: D,
    convert: fn(&str) -> Result<T, String>,
) -> Result<T, D::Error> {
    let text = String::deserialize(from)?;
    convert(&text).map_err(|why| serde::de::Error::custom(format!("= {text:?}: {why}")))
}

/// Reports invalid TOML in `text`, which is the content of `file`.
pub(super) fn syntax_error(file: &str, text: &str, error: &toml::de::Error) -> Error {
    const TYPOGRAPHIC: &str = "\u{a0}\u{202f}\u{3000}‘’“”„";
    let before = text.bytes().take(error.span().map_or(0, |span| span.start));
    let at = before.filter(|byte| *byte == b'\n').count();
    let problem = Error::usage(format!("{file}, line {}: {}", at + 1, error.message()));
    match text.lines().nth(at) {
        Some(line) if line.contains(|c| TYPOGRAPHIC.contains(c)) => problem
            .with_hint("replace the typographic quotes or spaces on that line with ASCII ones"),
        _ => problem.with_hint("correct the TOML syntax of that line"),
    }
}

/// Returns the key that could not be deserialized, which the last line of the error's text names.
pub(super) fn key_of(error: &toml::de::Error) -> String {
    let text = error.to_string();
    let key = text.lines().find_map(|line| line.strip_prefix("in `"));
    key.unwrap_or_default().trim_end_matches('`').to_owned()
}

/// Reports an unknown key or an invalid value in the layer `origin`. `misplaced` takes a section and a
/// key that it does not have, and says where that key belongs.
pub(super) fn key_error(
    origin: &str,
    error: &toml::de::Error,
    misplaced: fn(&str, &str) -> Option<String>,
) -> Error {
    let key = key_of(error);
    let line = error.message().trim().replace('\n', " ");
    let report = |problem: &str, hint: &str| match &*key {
        "" => usage_error(format!("{origin}: {problem}"), hint),
        _ => usage_error(format!("{origin}, key `{key}`: {problem}"), hint),
    };
    let pieces = Vec::from_iter(line.split('`'));
    let is_string_for = |wanted| line.contains("invalid type: string") && line.contains(wanted);
    if line.starts_with("= ") {
        Error::usage(format!("{key} {line}"))
    } else if let [kind, unknown, rest @ ..] = &pieces[..]
        && kind.starts_with("unknown ")
    {
        let known = Vec::from_iter(rest.iter().copied().skip(1).step_by(2));
        let hint = match misplaced(&key, unknown).filter(|_| *kind == "unknown field ") {
            Some(hint) => format!("{hint}. Valid names here: {}", known.join(", ")),
            None => did_you_mean(unknown, &known.join(" ")),
        };
        report(&format!("{kind}`{}`", shortened(unknown)), &hint)
    } else if key == "outbox" && line.contains("expected a sequence") {
        report(
            "expected an array of tables",
            "write [[outbox]] with double brackets, once for each table",
        )
    } else if is_listed("prune.retention verify.interval", &key) {
        report(
            "expected a duration",
            r#"write a number and a unit in quotes, such as "7d", "12h", "45min" or "90s""#,
        )
    } else if line.contains("HeaderKeys") || key.ends_with("headers") {
        report(
            "expected a list of inline tables",
            r#"write headers = [{ name = "eventType", column = "event_type" }], with one entry for each header"#,
        )
    } else if is_string_for("expected u") || is_string_for("expected i") {
        report("the value is a string", "write a number without quotes")
    } else if is_string_for("expected a boolean") {
        report(
            "the value is a string",
            "write true or false without quotes",
        )
    } else if let Some(("invalid type" | "invalid value", rest)) = line.split_once(": ")
        && let Some((_, wanted)) = line.rsplit_once(", expected ")
    {
        let wanted = match wanted {
            "u16" | "u32" | "u64" | "usize" => "a non-negative integer",
            "string only" => "a quoted string",
            _ => wanted,
        };
        // Omit the value, which might be a secret under the wrong key.
        let found = rest
            .split(' ')
            .next()
            .unwrap_or_default()
            .replace("unit", "another type");
        let found = if found == "integer" && wanted.ends_with("integer") {
            "one that is out of range"
        } else {
            &found
        };
        report(&format!("expected {wanted}, found {found}"), "")
    } else {
        report(&line, "")
    }
}

/// Returns a hint that lists the words of `known`, and suggests the closest one if it is similar. The
/// comparison ignores case, and treats `-` and `_` as equal.
pub(crate) fn did_you_mean(unknown: &str, known: &str) -> String {
    let plain = |name: &str| name.to_lowercase().replace('_', "-");
    let similarity = |name| strsim::jaro_winkler(&plain(unknown), &plain(name));
    let known = Vec::from_iter(known.split_whitespace());
    let near = known
        .iter()
        .filter(|name| unknown.len() <= NAME_MAX && similarity(name) >= SIMILARITY_MIN)
        .max_by(|a, b| similarity(a).total_cmp(&similarity(b)));
    let names = known.join(", ");
    match near {
        Some(name) => format!("did you mean `{name}`? Valid names: {names}"),
        None if known.is_empty() => names,
        None => format!("valid names: {names}"),
    }
}

/// Truncates a long name for use in a message.
pub(super) fn shortened(name: &str) -> String {
    match name.char_indices().nth(NAME_MAX) {
        Some((end, _)) => format!("{}...", &name[..end]),
        None => name.to_owned(),
    }
}
