//! Writes JSON in a format that is the same for all texts of one document.
//!
//! A cast to `jsonb` changes whitespace, escapes, the order of members and the notation of numbers,
//! and keeps only the last of several members with one name. The result here is only for comparison.

use std::collections::BTreeMap;

use crate::core::formats::json::{JsonKind, JsonScanner, unescaped};

/// Deeper documents have no canonical format, which bounds the stack.
const DEPTH_MAX: usize = 64;

/// Returns the canonical format of a JSON text, or `None` if it is not one.
pub fn canonical(text: &[u8]) -> Option<Vec<u8>> {
    document(text, 0)
}

fn document(text: &[u8], depth: usize) -> Option<Vec<u8>> {
    let mut scanner = JsonScanner::new(text, 0);
    value(&mut scanner, depth).filter(|_| scanner.peek().is_none())
}

fn value(scanner: &mut JsonScanner<'_>, depth: usize) -> Option<Vec<u8>> {
    let (kind, text) = scanner.token().filter(|_| depth < DEPTH_MAX)?;
    Some(match kind {
        JsonKind::Object => {
            let mut members = BTreeMap::new();
            while scanner.has_item(b'}', members.is_empty())? {
                let name = tagged(b'"', &unescaped(scanner.name()?));
                members.insert(name, value(scanner, depth + 1)?);
            }
            let members = members.into_iter().flat_map(<[_; 2]>::from);
            tagged(b'{', &Vec::from_iter(members).concat())
        }
        JsonKind::Array => {
            let mut items = Vec::new();
            while scanner.has_item(b']', items.is_empty())? {
                items.extend(value(scanner, depth + 1)?);
            }
            tagged(b'[', &items)
        }
        JsonKind::String => {
            // Kafka Connect's JSON format puts an unexpanded payload into a string.
            let text = unescaped(text);
            let is_nested = matches!(text.trim_ascii_start(), [b'{' | b'[', ..]);
            match is_nested.then(|| document(&text, depth + 1)).flatten() {
                Some(nested) => tagged(b'\'', &nested),
                None => tagged(b'"', &text),
            }
        }
        JsonKind::Integer | JsonKind::Real => tagged(b'0', number(text)?.as_bytes()),
        JsonKind::Null | JsonKind::Boolean | JsonKind::Plain => tagged(b'w', text),
    })
}

/// Prefixes a value with its kind and length, so that no two sequences of values are equal.
fn tagged(kind: u8, content: &[u8]) -> Vec<u8> {
    [&[kind], &content.len().to_le_bytes()[..], content].concat()
}

/// Returns a number's significant digits and its exponent. No precision is lost.
fn number(text: &[u8]) -> Option<String> {
    let text = str::from_utf8(text).ok()?;
    let (sign, text) = text.split_at(usize::from(text.starts_with('-')));
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = format!("{whole}{fraction}");
    let significant = digits.trim_end_matches('0');
    let exponent =
        i64::from(exponent.parse::<i32>().ok()?) + whole.len() as i64 - significant.len() as i64;
    Some(match significant.trim_start_matches('0') {
        "" => "0".to_owned(),
        significant => format!("{sign}{significant}e{exponent}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn are_equal(a: &str, b: &str) -> bool {
        canonical(a.as_bytes()).unwrap() == canonical(b.as_bytes()).unwrap()
    }

    #[test]
    fn what_jsonb_changes_is_ignored() {
        assert!(are_equal(
            r#"{"bb":1,"a":[],"bb":2}"#,
            r#"{"a": [], "bb": 2}"#
        ));
        assert!(are_equal(
            r#"["\u00e9\/",1e2,-0,1.5E-3]"#,
            r#"["é/", 100, 0, 0.0015]"#
        ));
        assert!(are_equal(r#""{\"a\":1}""#, r#""{\"a\": 1}""#));
    }

    #[test]
    fn other_documents_differ() {
        assert!(!are_equal(
            "12345678901234567890123",
            "12345678901234567890124"
        ));
        assert!(!are_equal("[1,2]", "[2,1]"));
        assert!(!are_equal("[[1],2]", "[[1,2]]"));
        assert!(!are_equal("10", "1"));
        assert!(!are_equal("-1", "1"));
        assert!(!are_equal(r#""{}""#, "{}"));
        assert!(!are_equal(r#""a b""#, r#""ab""#));
    }

    #[test]
    fn other_texts_have_no_canonical_format() {
        let deep = "[".repeat(100) + &"]".repeat(100);
        for text in ["", "{", "{} x", "1e99999999999", &deep] {
            assert_eq!(canonical(text.as_bytes()), None);
        }
    }
}
