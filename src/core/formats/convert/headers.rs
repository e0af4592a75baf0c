//! Reads several record headers from a single column.

use super::document::JsonDocument;
use super::format::{ConvertError, Result};
use super::object::JsonObject;
use super::text::decode_base64;

/// The whitespace of `java.util.Properties`.
const BLANK: [char; 3] = [' ', '\t', '\x0c'];

/// Calls `each` with the key and value of every member of a JSON object. A string is decoded, a
/// null becomes `None`, and any other value is passed as JSON text.
///
/// A top-level JSON `null` has no members, like SQL NULL. Any other value that is not an object is
/// an error.
pub fn spread(object: &[u8], mut each: impl FnMut(&str, Option<&[u8]>)) -> Result {
    if object.trim_ascii() != b"null" {
        for (name, value) in JsonObject::of(JsonDocument::parse(object, false).ok())?.members() {
            each(&String::from_utf8_lossy(&name), value.text().as_deref());
        }
    }
    Ok(())
}

/// Works like [`spread`] for an object whose values are null or strings in base64, which it decodes.
pub(in crate::core) fn spread_base64(
    object: &[u8],
    mut each: impl FnMut(&str, Option<&[u8]>),
) -> Result {
    if object.trim_ascii() != b"null" {
        for (name, value) in JsonObject::parse(object, false)?.members() {
            let (name, bytes) = (String::from_utf8_lossy(&name), value.base64());
            if bytes.is_none() && value.0 != b"null" {
                return Err(ConvertError::new(format!(
                    "member {name:.60} is not a base64 string"
                )));
            }
            each(&name, bytes.as_deref());
        }
    }
    Ok(())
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
