//! Reads several record headers from a single column.

use std::borrow::Cow;

use super::document::JsonDocument;
use super::format::{ConvertError, Result};
use super::object::{JsonValue, parse_strictly};
use super::text::decode_base64;
use crate::core::formats::json::{JsonKind, unescaped};

/// The whitespace of `java.util.Properties`.
const BLANK: [char; 3] = [' ', '\t', '\x0c'];

/// Calls `each` with the key and value of every member of a JSON object, or of every pair in a list
/// such as `[{"key": "a", "value": 1}]`, whose keys can repeat. A string is decoded, a null becomes
/// `None`, and any other value is passed as JSON text.
///
/// A top-level JSON `null` has no members, like SQL NULL. Any other value is an error.
pub fn spread(json: &[u8], mut each: impl FnMut(&str, Option<&[u8]>)) -> Result {
    let document = JsonDocument::parse(json, false).map_err(|_| not_spreadable());
    for_each_header(json, document, |name, value| {
        each(name, value.text().as_deref());
        Ok(())
    })
}

/// Works like [`spread`] for values that are null or strings in base64, which it decodes.
pub(in crate::core) fn spread_base64(
    json: &[u8],
    mut each: impl FnMut(&str, Option<&[u8]>),
) -> Result {
    for_each_header(json, parse_strictly(json, false), |name, value| {
        let bytes = value.base64();
        if bytes.is_none() && value.0 != b"null" {
            return Err(ConvertError::new(format!(
                "member {name:.60} is not a base64 string"
            )));
        }
        each(name, bytes.as_deref());
        Ok(())
    })
}

fn not_spreadable() -> ConvertError {
    ConvertError::invalid(
        r#"a JSON object, or a list of objects with a string "key" and a "value""#,
    )
}

/// Calls `each` for the members or pairs of `document`, which is the result of parsing `json`.
fn for_each_header(
    json: &[u8],
    document: Result<JsonDocument<'_>>,
    mut each: impl FnMut(&str, JsonValue<'_>) -> Result,
) -> Result {
    if json.trim_ascii() == b"null" {
        return Ok(());
    }
    let document = document?;
    let is_list = match document.kind(0) {
        JsonKind::Object => false,
        JsonKind::Array if document.is_complete => true,
        _ => return Err(not_spreadable()),
    };
    for at in document.children(0) {
        let (name, value) = if is_list {
            pair(&document, at).ok_or_else(not_spreadable)?
        } else {
            (document.name(at), at)
        };
        each(
            &String::from_utf8_lossy(&name),
            JsonValue(document.text(value)),
        )?;
    }
    Ok(())
}

/// Returns the decoded key of the pair at node `at`, and the node of its value.
fn pair<'a>(document: &JsonDocument<'a>, at: usize) -> Option<(Cow<'a, [u8]>, usize)> {
    let [b'"', key @ .., _] = document.text(document.member(at, "key")?) else {
        return None;
    };
    Some((unescaped(key), document.member(at, "value")?))
}

/// Decodes a header value that is stored in base64.
pub(in crate::core) fn base64_header(text: &[u8]) -> Result<Vec<u8>> {
    decode_base64(text).ok_or_else(|| ConvertError::new("it is not valid base64"))
}

/// Calls `each` for every entry of a serialized `java.util.Properties`, the format in which
/// Debezium's outbox extension for Quarkus stores `traceparent` and similar headers. Invalid UTF-8
/// or a malformed escape is an error.
pub fn span_context(properties: &[u8], mut each: impl FnMut(&str, Option<&[u8]>)) -> Result {
    let invalid = || ConvertError::invalid("valid Java properties");
    let text = str::from_utf8(properties).map_err(|_| invalid())?;
    let mut entries: Vec<(String, String)> = Vec::new();
    for line in lines(text) {
        let (name, value) = entry(&line).ok_or_else(invalid)?;
        match entries.iter_mut().find(|(known, _)| *known == name) {
            Some((_, known)) => *known = value,
            None => entries.push((name, value)),
        }
    }
    for (name, value) in entries {
        each(&name, Some(value.as_bytes()));
    }
    Ok(())
}

/// Returns the logical lines, without comments. A line that ends in a backslash continues on the
/// next line.
fn lines(text: &str) -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    let mut continues = false;
    for line in text.lines().flat_map(|line| line.split('\r')) {
        let line = line.trim_start_matches(BLANK);
        if !continues && (line.is_empty() || line.starts_with(['#', '!'])) {
            continue;
        }
        let backslashes = line.len() - line.trim_end_matches('\\').len();
        let part = &line[..line.len() - backslashes % 2];
        match all.last_mut() {
            Some(last) if continues => last.push_str(part),
            _ => all.push(part.to_owned()),
        }
        continues = backslashes % 2 == 1;
    }
    all
}

/// Parses a line of the form `name=value`, `name: value` or `name value`.
fn entry(line: &str) -> Option<(String, String)> {
    let mut escaped = false;
    let end = line.find(|c| {
        let ends = !escaped && (c == '=' || c == ':' || BLANK.contains(&c));
        escaped = !escaped && c == '\\';
        ends
    });
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let rest = rest.trim_start_matches(BLANK);
    let value = rest
        .strip_prefix(['=', ':'])
        .unwrap_or(rest)
        .trim_start_matches(BLANK);
    Some((unescape(name)?, unescape(value)?))
}

fn unescape(text: &str) -> Option<String> {
    let mut units = Vec::with_capacity(text.len());
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let decoded_char = match character {
            '\\' => match characters.next()? {
                't' => '\t',
                'n' => '\n',
                'r' => '\r',
                'f' => '\u{c}',
                'u' => {
                    let digits = characters.as_str().get(..4)?;
                    units.push(u16::from_str_radix(digits, 16).ok()?);
                    characters = characters.as_str()[4..].chars();
                    continue;
                }
                other => other,
            },
            other => other,
        };
        units.extend_from_slice(decoded_char.encode_utf16(&mut [0; 2]));
    }
    Some(String::from_utf16_lossy(&units))
}
