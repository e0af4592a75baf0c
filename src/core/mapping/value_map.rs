//! A map from the values of a column to topics, or to the values of a header or an envelope's field.

use std::collections::{BTreeMap, BTreeSet};

use crate::core::mapping::unpublishable::Unpublishable;
use crate::core::text::quote;

/// How PostgreSQL prints a boolean, and how a user writes it.
const BOOLEANS: [(&str, &str); 2] = [("t", "true"), ("f", "false")];

/// The text that stands for each listed value of a column.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ValueMap {
    pub entries: BTreeMap<String, String>,
    /// The text for every other value, and for NULL.
    pub default: Option<String>,
}

impl ValueMap {
    /// Returns the text for a value in PostgreSQL's text format. A value that is not listed as it is
    /// can be listed without the padding of a `char(n)`, or as `true` or `false`.
    pub fn get(&self, value: Option<&[u8]>) -> Option<&str> {
        let listed = |value: &str| {
            self.entries.get(value).or_else(|| {
                let (_, word) = BOOLEANS.iter().find(|(printed, _)| *printed == value)?;
                self.entries.get(*word)
            })
        };
        let text = value.and_then(|value| str::from_utf8(value).ok());
        text.and_then(|text| listed(text).or_else(|| listed(text.trim_end_matches(' '))))
            .or(self.default.as_ref())
            .map(String::as_str)
    }

    /// Returns the entries, and those for `t` and `f` that [`ValueMap::get`] derives from them.
    pub fn spellings(&self) -> BTreeMap<&str, &str> {
        let booleans = BOOLEANS
            .iter()
            .filter_map(|(printed, word)| Some((*printed, &**self.entries.get(*word)?)));
        let entries = self.entries.iter().map(|(value, text)| (&**value, &**text));
        booleans.chain(entries).collect()
    }

    /// Returns every text that a value can have.
    pub fn texts(&self) -> BTreeSet<&str> {
        let all = self.entries.values().chain(&self.default);
        all.map(String::as_str).collect()
    }

    /// Returns the map in ASCII, with one line for each entry. This text is stored, so it must not change.
    pub(in crate::core) fn stored_text(&self) -> String {
        let entries = (self.entries.iter()).map(|(value, text)| line(Some(value), text));
        let default = self.default.iter().map(|text| line(None, text));
        Vec::from_iter(entries.chain(default)).join("\n")
    }

    /// Returns whether this map differs from the one with the [`ValueMap::stored_text`] `stored` only
    /// in values for which that one had no text.
    pub(in crate::core) fn extends(&self, stored: &str) -> bool {
        let lines = BTreeSet::from_iter(stored.lines());
        let mut earlier = self.clone();
        (earlier.entries).retain(|value, text| lines.contains(&*line(Some(value), text)));
        (earlier.default).take_if(|text| !lines.contains(&*line(None, text)));
        let is_kept = |(value, text): (&String, &String)| {
            (earlier.get(Some(value.as_bytes()))).is_none_or(|before| before == text)
        };
        earlier.stored_text() == stored && self.entries.iter().all(is_kept)
    }
}

/// Returns the stored text of an entry, or of the default.
fn line(value: Option<&str>, text: &str) -> String {
    let text = text.as_bytes().escape_ascii();
    match value {
        Some(value) => format!("\"{}\" => {text}", value.as_bytes().escape_ascii()),
        None => format!("default => {text}"),
    }
}

/// Returns the reason why an event is unpublishable if the map of `setting` lacks its `value`.
#[cold]
pub(in crate::core) fn unlisted(setting: &str, column: &str, value: &[u8]) -> Unpublishable {
    Unpublishable::Refused(format!(
        "column {column:?} has the value {}, but the map of {setting} has neither that value nor a default",
        quote::value(&String::from_utf8_lossy(value))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(entries: &[(&str, &str)], default: Option<&str>) -> ValueMap {
        let owned = |(value, text): &(&str, &str)| (value.to_string(), text.to_string());
        ValueMap {
            entries: entries.iter().map(owned).collect(),
            default: default.map(str::to_owned),
        }
    }

    #[test]
    fn a_value_is_found_as_it_is_or_without_padding_or_as_a_boolean() {
        let entries = [
            ("a", "1"),
            ("a ", "2"),
            ("true", "3"),
            ("f", "4"),
            ("false", "5"),
        ];
        let strict = map(&entries, None);
        for (value, expected) in [
            ("a", Some("1")),
            ("a ", Some("2")),
            ("a  ", Some("1")),
            ("t", Some("3")),
            ("f", Some("4")),
            ("A", None),
            (" a", None),
            ("", None),
        ] {
            assert_eq!(strict.get(Some(value.as_bytes())), expected, "{value:?}");
        }
        assert_eq!(strict.get(None), None);
        assert_eq!(
            (strict.spellings()["t"], strict.spellings()["f"]),
            ("3", "4")
        );
        let lenient = map(&entries, Some("other"));
        assert_eq!(
            [lenient.get(Some(b"A")), lenient.get(None)],
            [Some("other"); 2]
        );
    }

    #[test]
    fn a_map_extends_another_only_if_no_value_gets_another_text() {
        let (a, b) = (("a", "x"), ("b\n\"é", "y"));
        for (before, after, expected) in [
            (map(&[a], None), map(&[a], None), true),
            (map(&[b], None), map(&[a, b], None), true),
            (map(&[a], None), map(&[a], Some("z")), true),
            (map(&[a], Some("y")), map(&[a, b], Some("y")), true),
            (map(&[a], Some("z")), map(&[a, b], Some("z")), false),
            (map(&[a], Some("z")), map(&[a], Some("y")), false),
            (map(&[a], Some("z")), map(&[a], None), false),
            (map(&[a, b], None), map(&[a], None), false),
            (map(&[a], None), map(&[("a", "y")], None), false),
            (map(&[a], None), map(&[a, ("a ", "y")], None), false),
        ] {
            let found = after.extends(&before.stored_text());
            assert_eq!(found, expected, "{before:?} to {after:?}");
        }
    }
}
