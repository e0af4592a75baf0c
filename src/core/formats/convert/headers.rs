//! Reads several record headers from a single column.

use std::borrow::Cow;

use super::document::JsonDocument;
use super::format::{ConvertError, Result};
use super::object::{JsonValue, parse_strictly};
use super::properties::parse_properties;
use super::text::decode_base64;
use crate::core::formats::json::{JsonKind, unescaped};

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
    for (name, value) in parse_properties(text).map_err(|_| invalid())? {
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
