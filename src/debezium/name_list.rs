//! Matches names against one of a connector's lists of regular expressions, such as `table.include.list`.
//!
//! Debezium matches whole names, ignoring case (`Strings.setOfRegex`). A long list consists mostly of
//! plain names, which are looked up instead of being compiled and tried one by one.

use std::collections::{BTreeMap, BTreeSet};

use regex::Regex;

use super::settings::whole_name;

#[derive(Default)]
pub(super) struct NameList {
    /// The plain names in lower case, by the positions of their unescaped dots, which match any character.
    plain: BTreeMap<Vec<usize>, BTreeSet<String>>,
    expressions: Vec<Regex>,
    /// Whether an expression is left out, because the regex crate cannot parse it.
    pub has_unparsed: bool,
}

impl NameList {
    pub(super) fn new(patterns: &[&str]) -> Self {
        let mut list = NameList::default();
        for pattern in patterns {
            if let Some((wildcards, name)) = plain_name(pattern) {
                list.plain.entry(wildcards).or_default().insert(name);
            } else if let Some(whole) = whole_name(&format!("(?i){pattern}")) {
                list.expressions.push(whole);
            } else {
                list.has_unparsed = true;
            }
        }
        list
    }

    pub(super) fn is_empty(&self) -> bool {
        self.plain.is_empty() && self.expressions.is_empty()
    }

    pub(super) fn matches(&self, name: &str) -> bool {
        let is_plain_match = self.plain.iter().any(|(wildcards, names)| {
            let masked = name.chars().enumerate().map(|(at, c)| {
                if wildcards.contains(&at) {
                    '.'
                } else {
                    c.to_ascii_lowercase()
                }
            });
            names.contains(&String::from_iter(masked))
        });
        is_plain_match || self.expressions.iter().any(|whole| whole.is_match(name))
    }
}

/// Returns the positions of a pattern's unescaped dots and its text in lower case, or `None` if it has
/// any other syntax.
fn plain_name(pattern: &str) -> Option<(Vec<usize>, String)> {
    let (mut wildcards, mut name) = (Vec::new(), String::new());
    let mut chars = pattern.chars();
    while let Some(c) = chars.next() {
        if c == '.' {
            wildcards.push(name.len());
        }
        name.push(match c {
            '\\' => chars.next().filter(|escaped| *escaped == '.')?,
            '.' | '_' | '-' | '0'..='9' | 'a'..='z' | 'A'..='Z' => c.to_ascii_lowercase(),
            _ => return None,
        });
    }
    Some((wildcards, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plain_name_matches_the_same_names_as_its_regular_expression() {
        let patterns = [r"a.b", r"A\.b", r"a\.b.c", r"a.b_1", r"a\wb", "a.b+", "é.b"];
        let names = [
            "a.b", "A.B", "a_b", "aéb", "ab", "a.bb", "a.b_c", "a_b.c", "a.B_1", "É.b", "",
        ];
        for pattern in patterns {
            let list = NameList::new(&["other.name", pattern]);
            let whole = whole_name(&format!("(?i){pattern}")).unwrap();
            for name in names {
                assert_eq!(list.matches(name), whole.is_match(name), "{pattern} {name}");
            }
        }
    }
}
