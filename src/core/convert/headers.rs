//! Reads several record headers from a single column.

use super::document::{JsonDocument, JsonKind, decoded};
use super::format::{ConvertError, excerpt};
use super::json::{JsonObject, JsonType};
use super::text::decode_base64;

/// Calls `each` with the key and value of every member of a JSON object. A string is decoded, a
/// null becomes `None`, and any other value is passed as JSON text.
///
/// A top-level JSON `null` has no members, like SQL NULL. Any other value that is not an object is
/// an error.
pub fn spread(
    object: &[u8],
    mut each: impl FnMut(&str, Option<&[u8]>),
) -> Result<(), ConvertError> {
    if object.trim_ascii() == b"null" {
        return Ok(());
    }
    let document = JsonDocument::parse(object, false)
        .ok()
        .filter(|document| document.node(0).kind == JsonKind::Object);
    let document = document.ok_or_else(|| {
        ConvertError::new(format!(
            "does not contain a JSON object: {}",
            excerpt(object)
        ))
    })?;
    for member in document.children(0) {
        let node = document.node(member);
        let name = document.name(node.name);
        let text = document.text(node.text);
        let name = String::from_utf8_lossy(&name);
        match node.kind {
            JsonKind::Null => each(&name, None),
            JsonKind::String => each(&name, Some(&decoded(text))),
            _ => each(&name, Some(text)),
        }
    }
    Ok(())
}

/// Works like [`spread`] for an object whose values are null or strings in base64, which it decodes.
pub(in crate::core) fn spread_base64(
    object: &[u8],
    mut each: impl FnMut(&str, Option<&[u8]>),
) -> Result<(), ConvertError> {
    if object.trim_ascii() == b"null" {
        return Ok(());
    }
    for (name, value) in JsonObject::parse(object)?.members() {
        let name = String::from_utf8_lossy(&name);
        let decode = |text: &[u8]| {
            let bytes = decode_base64(text).filter(|_| value.kind == JsonType::String);
            bytes.ok_or_else(|| {
                ConvertError::new(format!(
                    "member {} is not a base64 string: {}",
                    excerpt(name.as_bytes()),
                    excerpt(value.json())
                ))
            })
        };
        let bytes = value.text().as_deref().map(decode).transpose()?;
        each(&name, bytes.as_deref());
    }
    Ok(())
}

/// Decodes a header value that is stored in base64.
pub(in crate::core) fn base64_header(text: &[u8]) -> Result<Vec<u8>, ConvertError> {
    decode_base64(text)
        .ok_or_else(|| ConvertError::new(format!("{} is not valid base64", excerpt(text))))
}

/// Calls `each` for every entry of a serialized `java.util.Properties`, the format in which
/// Debezium's outbox extension for Quarkus stores `traceparent` and similar headers. Invalid UTF-8
/// or a malformed escape is an error.
pub fn span_context(
    properties: &[u8],
    mut each: impl FnMut(&str, Option<&[u8]>),
) -> Result<(), ConvertError> {
    let invalid = || {
        ConvertError::new(format!(
            "does not contain valid Java properties: {}",
            excerpt(properties)
        ))
    };
    let text = std::str::from_utf8(properties).map_err(|_| invalid())?;
    let mut entries: Vec<(String, String)> = Vec::new();
    for line in lines(text) {
        let (name, value) = entry(&line).ok_or_else(invalid)?;
        match entries.iter_mut().find(|(known, _)| *known == name) {
            Some((_, known)) => *known = value,
            None => entries.push((name, value)),
        }
    }
    entries
        .iter()
        .for_each(|(name, value)| each(name, Some(value.as_bytes())));
    Ok(())
}

/// Returns the logical lines, without comments. A line that ends in a backslash continues on the
/// next line.
fn lines(text: &str) -> Vec<String> {
    const BLANK: [char; 3] = [' ', '\t', '\u{c}'];
    let mut all: Vec<String> = Vec::new();
    let mut continues = false;
    for line in text.split(['\n', '\r']) {
        let line = line.trim_start_matches(BLANK);
        if !continues && (line.is_empty() || line.starts_with(['#', '!'])) {
            continue;
        }
        let backslashes = line.bytes().rev().take_while(|byte| *byte == b'\\').count();
        let part = if backslashes % 2 == 1 {
            &line[..line.len() - 1]
        } else {
            line
        };
        match all.last_mut().filter(|_| continues) {
            Some(last) => last.push_str(part),
            None => all.push(part.to_owned()),
        }
        continues = backslashes % 2 == 1;
    }
    all
}

/// Parses a line of the form `name=value`, `name: value` or `name value`.
fn entry(line: &str) -> Option<(String, String)> {
    let mut escaped = false;
    let end = line.find(|c| {
        let ends = !escaped && matches!(c, '=' | ':' | ' ' | '\t' | '\u{c}');
        escaped = !escaped && c == '\\';
        ends
    });
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let blank = [' ', '\t', '\u{c}'];
    let rest = rest.trim_start_matches(blank);
    let value = rest
        .strip_prefix(['=', ':'])
        .unwrap_or(rest)
        .trim_start_matches(blank);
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
