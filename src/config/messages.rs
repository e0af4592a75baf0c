//! Wording of configuration errors: translates serde's messages and suggests corrections.

use crate::core::Diagnostic;
use crate::error::Error;

/// Longer names are not compared with the known ones: they are not typos, and the comparison would be slow.
const NAME_MAX: usize = 80;
/// A known name is suggested only if its Jaro-Winkler similarity to the unknown one is at least this.
const SIMILARITY_MIN: f64 = 0.7;

/// Returns a configuration error. An empty `hint` is omitted.
pub(super) fn usage_error(problem: impl Into<String>, hint: impl AsRef<str>) -> Error {
    match hint.as_ref() {
        "" => Error::usage(Diagnostic::new(problem)),
        hint => Error::usage(Diagnostic::new(problem).with_hint(hint)),
    }
}

/// Translates serde's message about the value of `key` into a problem and a hint, which may be empty.
pub(super) fn explain(key: &str, message: &str) -> (String, String) {
    let line = message.trim().replace('\n', " ");
    let quoted: Vec<String> = line
        .split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect();
    if let (true, Some((unknown, known))) = (line.starts_with("unknown "), quoted.split_first()) {
        let kind = line.split('`').next().unwrap_or_default().trim();
        return (
            format!("{kind} `{}`", shortened(unknown)),
            did_you_mean(unknown, known),
        );
    }
    if key == "outbox" && line.contains("expected a sequence") {
        let hint = "write [[outbox]] with double brackets, once for each table";
        return ("expected an array of tables".to_owned(), hint.to_owned());
    }
    if line.contains("RawHeader") || key.ends_with("headers") {
        let hint = "write headers = [{ name = \"eventType\", column = \"event_type\" }], with one entry for each header";
        return (
            "expected a list of inline tables".to_owned(),
            hint.to_owned(),
        );
    }
    if line.contains("invalid type: string") {
        let wanted = [
            ("expected u", "a number"),
            ("expected i", "a number"),
            ("expected a boolean", "true or false"),
        ];
        if let Some((_, expected)) = wanted.iter().find(|(wanted, _)| line.contains(wanted)) {
            return (
                "the value is a string".to_owned(),
                format!("write {expected} without quotes"),
            );
        }
    }
    // Omit the value, which might be a secret under the wrong key.
    if let (Some(("invalid type", rest) | ("invalid value", rest)), Some((_, wanted))) =
        (line.split_once(": "), line.rsplit_once(", expected "))
    {
        let kind = rest.split(' ').next().unwrap_or("value");
        let wanted = match wanted {
            "u16" | "u32" | "u64" | "usize" => "a non-negative integer",
            "string only" => "a quoted string",
            wanted => wanted,
        };
        let kind = if kind == "unit" { "another type" } else { kind };
        return (format!("expected {wanted}, found {kind}"), String::new());
    }
    (line, String::new())
}

/// Returns a hint if a line of invalid TOML contains typographic quotes or spaces, and an empty string otherwise.
pub(super) fn typography_hint(line: &str) -> &'static str {
    let typographic = [
        '\u{a0}', '\u{202f}', '\u{3000}', '\u{2018}', '\u{2019}', '\u{201c}', '\u{201d}',
        '\u{201e}',
    ];
    if line.contains(typographic) {
        "replace the typographic quotes or spaces on that line with ASCII ones"
    } else {
        ""
    }
}

/// Returns a hint that lists the known names, and suggests the closest one if it is similar. The
/// comparison ignores case, and treats `-` and `_` as equal.
pub(super) fn did_you_mean(unknown: &str, known: &[String]) -> String {
    let plain = |name: &str| name.to_lowercase().replace('_', "-");
    let unknown = plain(unknown);
    let near = known
        .iter()
        .filter(|_| unknown.len() <= NAME_MAX)
        .map(|name| (name, strsim::jaro_winkler(&unknown, &plain(name))))
        .filter(|(_, similarity)| *similarity >= SIMILARITY_MIN)
        .max_by(|(_, a), (_, b)| a.total_cmp(b));
    match near {
        Some((name, _)) => format!("did you mean `{name}`? Valid names: {}", known.join(", ")),
        None if known.is_empty() => String::new(),
        None => format!("valid names: {}", known.join(", ")),
    }
}

/// Truncates a long name for use in a message.
pub(super) fn shortened(name: &str) -> String {
    match name.char_indices().nth(NAME_MAX) {
        Some((end, _)) => format!("{}...", &name[..end]),
        None => name.to_owned(),
    }
}
