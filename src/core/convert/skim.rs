//! Finds a member in JSON text that exceeds the parser's limits, in constant memory. It follows only
//! quotes, brackets and commas, so its result is meaningful only if the text is valid.

use super::document::{JsonDocument, decoded};

/// Returns the source text of the last value of member `name`, if `object` is an object.
pub(super) fn member<'a>(object: &'a [u8], name: &str) -> Option<&'a [u8]> {
    let mut rest = object.trim_ascii().strip_prefix(b"{")?;
    let mut found = None;
    while let Some((key, b':', after)) = item(rest) {
        let (value, separator, after) = item(after)?;
        if content(key).is_some_and(|key| *decoded(key) == *name.as_bytes()) {
            found = Some(value);
        }
        if separator != b',' {
            break;
        }
        rest = after;
    }
    found
}

/// Returns the text between the quotes, if `text` is a valid string.
pub(super) fn content(text: &[u8]) -> Option<&[u8]> {
    let content = text.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    let document = JsonDocument::parse(text, true).ok()?;
    document.is_complete().then_some(content)
}

/// Splits `text` at the first colon, comma or closing bracket that is not inside a string, array or
/// object.
fn item(text: &[u8]) -> Option<(&[u8], u8, &[u8])> {
    let (mut depth, mut is_quoted, mut is_escaped) = (0_usize, false, false);
    for (at, &byte) in text.iter().enumerate() {
        match byte {
            _ if is_escaped => is_escaped = false,
            b'\\' => is_escaped = true,
            b'"' => is_quoted = !is_quoted,
            _ if is_quoted => {}
            b':' | b',' | b'}' | b']' if depth == 0 => {
                return Some((text[..at].trim_ascii(), byte, &text[at + 1..]));
            }
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth -= 1,
            _ => {}
        }
    }
    None
}
