//! Shortens and escapes the data of records and rows for a terminal.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use crate::core::quote;

/// The most bytes of a key, a value or a header that are shown. SECURITY.md states this limit.
pub(super) const EXCERPT_BYTES: usize = 60;

/// The value that the predecessor wrote, and the one that the worker would write. Both are escaped for a terminal.
pub(super) type BeforeAndAfter = [String; 2];

/// Formats both values. Long ones start shortly before the first byte that differs.
pub(super) fn excerpts(both: [Option<&[u8]>; 2]) -> BeforeAndAfter {
    let [theirs, ours] = both.map(Option::unwrap_or_default);
    let equal = theirs.iter().zip(ours).take_while(|(a, b)| a == b).count();
    let from = match theirs.len().max(ours.len()) {
        ..=EXCERPT_BYTES => 0,
        _ => equal.saturating_sub(EXCERPT_BYTES / 3),
    };
    both.map(|bytes| bytes.map_or("(none)".to_owned(), |bytes| excerpt(bytes, from)))
}

pub(super) fn excerpt(bytes: &[u8], from: usize) -> String {
    if bytes.is_empty() {
        return "(empty)".to_owned();
    }
    // Text is cut between its characters.
    let boundary = |at| str::from_utf8(bytes).map_or(at, |text| text.floor_char_boundary(at));
    let from = boundary(from);
    let end = boundary(bytes.len().min(from + EXCERPT_BYTES));
    let mut text = String::from(if from > 0 { "..." } else { "" });
    for chunk in bytes[from..end].utf8_chunks() {
        let _ = write!(
            text,
            "{}{}",
            quote::text(chunk.valid()),
            chunk.invalid().escape_ascii()
        );
    }
    text + if end < bytes.len() { "..." } else { "" }
}

/// Formats a name that comes from a record.
pub(super) fn header_name(name: &str) -> String {
    format!("\"{}\"", excerpt(name.as_bytes(), 0))
}

/// Joins the first few names.
pub(super) fn some_of(names: impl IntoIterator<Item = String>) -> String {
    const SHOWN: usize = 10;
    let mut names = Vec::from_iter(BTreeSet::from_iter(names));
    if names.len() > SHOWN {
        let more = names.split_off(SHOWN).len();
        names.push(format!("and {more} more"));
    }
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_excerpt_is_short_escaped_and_shows_the_first_difference() {
        let accents = "é".repeat(40) + "x";
        let [cut, _] = excerpts([
            Some(accents.as_bytes()),
            Some(format!("{accents}y").as_bytes()),
        ]);
        assert_eq!(cut, format!("...{}x", "é".repeat(10)));
        let long = |middle| format!("{}{middle}{}", "a".repeat(100), "b".repeat(100));
        let [before, _] = excerpts([Some(long('x').as_bytes()), Some(long('y').as_bytes())]);
        assert_eq!(
            before,
            format!("...{}x{}...", "a".repeat(20), "b".repeat(39))
        );
        assert_eq!(
            excerpts([Some(b"\x1b`\xff"), None]),
            [r"\u{1b}\u{60}\xff", "(none)"]
        );
    }
}
