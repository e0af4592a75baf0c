//! Rewrites a topic name as Kafka Connect's `RegexRouter` does.

use regex::{Captures, Regex};

/// If the expression matches the whole name, its first match is replaced (`Matcher.replaceFirst`),
/// which need not cover the whole name.
#[derive(Debug, Clone)]
pub(in crate::core) struct RegexRouter {
    whole: Regex,
    pub first: Regex,
    pub replacement: Vec<ReplacementPart>,
}

/// A part of a replacement. Its `Debug` output is stored, as part of `TopicPattern::route`.
#[derive(Debug, Clone)]
pub(in crate::core) enum ReplacementPart {
    Text(String),
    Group(usize),
}

impl RegexRouter {
    pub(in crate::core) fn new(regex: &str, replacement: &str) -> Result<Self, String> {
        let last_line = |error: regex::Error| {
            error
                .to_string()
                .lines()
                .last()
                .unwrap_or_default()
                .trim_start_matches("error: ")
                .to_owned()
        };
        let regex = ascii(regex);
        let whole = Regex::new(&format!("^(?:{regex})$")).map_err(last_line)?;
        let first = Regex::new(&regex).map_err(last_line)?;
        Ok(RegexRouter {
            whole,
            replacement: parse_replacement(replacement, &first)?,
            first,
        })
    }

    pub(in crate::core) fn rewrite(&self, name: &str) -> String {
        if !self.whole.is_match(name) {
            return name.to_owned();
        }
        let replacement = |found: &Captures<'_>| {
            self.replacement(|group| found.get(group).map_or("", |group| group.as_str()))
        };
        self.first.replace(name, replacement).into_owned()
    }

    /// Returns the replacement, given the text of each group.
    pub(in crate::core) fn replacement<'a>(&'a self, text_of: impl Fn(usize) -> &'a str) -> String {
        String::from_iter(self.replacement.iter().map(|part| match part {
            ReplacementPart::Text(text) => text.as_str(),
            ReplacementPart::Group(group) => text_of(*group),
        }))
    }
}

/// Restricts `\w`, `\d`, `\s` and `\b` in a regular expression to ASCII, which is their meaning in
/// Java.
fn ascii(regex: &str) -> String {
    let (mut out, mut characters) = (String::new(), regex.chars());
    while let Some(character) = characters.next() {
        let escaped = if character == '\\' {
            characters.next()
        } else {
            None
        };
        let unchanged = String::from_iter([character].into_iter().chain(escaped));
        out += match escaped {
            Some('w') => "[0-9A-Za-z_]",
            Some('W') => "[^0-9A-Za-z_]",
            Some('d') => "[0-9]",
            Some('D') => "[^0-9]",
            Some('s') => r"[\x20\t-\r]",
            Some('S') => r"[^\x20\t-\r]",
            Some('b') => r"(?-u:\b)",
            _ => &unchanged,
        };
    }
    out
}

/// Parses a replacement as `java.util.regex.Matcher` does: a further digit extends a group number
/// only if that group exists.
fn parse_replacement(text: &str, regex: &Regex) -> Result<Vec<ReplacementPart>, String> {
    let mut parts = vec![ReplacementPart::Text(String::new())];
    let mut characters = text.chars().peekable();
    while let Some(mut character) = characters.next() {
        if character != '$' {
            if character == '\\' {
                character = characters
                    .next()
                    .ok_or("the replacement ends with a backslash")?;
            }
            match parts.last_mut() {
                Some(ReplacementPart::Text(text)) => text.push(character),
                _ => parts.push(ReplacementPart::Text(character.into())),
            }
            continue;
        }
        let mut group = 0;
        if characters.next_if_eq(&'{').is_some() {
            let name: String = characters.by_ref().take_while(|c| *c != '}').collect();
            let found = regex.capture_names().position(|known| known == Some(&name));
            group = found.ok_or(format!("the regular expression has no group {name:?}"))?;
        } else if characters.peek().is_some_and(char::is_ascii_digit) {
            while let Some(digit) = characters.peek().and_then(|c| c.to_digit(10))
                && let longer = group * 10 + digit as usize
                && (group == 0 || longer < regex.captures_len())
            {
                group = longer;
                characters.next();
            }
        } else {
            return Err("a $ in the replacement is not followed by a group number or name (write \\$ for a literal dollar sign)".to_owned());
        }
        if group >= regex.captures_len() {
            return Err(format!("the regular expression has no group {group}"));
        }
        parts.push(ReplacementPart::Group(group));
    }
    Ok(parts)
}
