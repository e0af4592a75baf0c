//! Names the members in which two JSON values differ.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::predecessor::excerpts::{BeforeAndAfter, excerpt, excerpts, some_of};

/// The most paths in each set. The names of members can be data, such as ids.
const PATHS_MAX: usize = 100;
/// The most changed members whose values are shown.
const EXAMPLES_MAX: usize = 3;

/// The paths of the members that differ, such as `lines[].price`, escaped for a terminal.
#[derive(Default, Serialize)]
pub(crate) struct MemberChanges {
    removed: BTreeSet<String>,
    changed: BTreeSet<String>,
    added: BTreeSet<String>,
    #[serde(skip)]
    examples: BTreeMap<String, BeforeAndAfter>,
}

impl MemberChanges {
    /// Adds the differences between the predecessor's value and the worker's, if both are JSON.
    pub(crate) fn add(&mut self, values: [Option<&[u8]>; 2]) {
        let parse = |text: Option<&[u8]>| serde_json::from_slice::<Value>(text?).ok();
        if let [Some(theirs), Some(ours)] = values.map(parse) {
            self.add_at("", &theirs, &ours);
        }
    }

    fn add_at(&mut self, path: &str, theirs: &Value, ours: &Value) {
        let member = |name: &str| match path {
            "" => excerpt(name.as_bytes(), 0),
            _ => format!("{path}.{}", excerpt(name.as_bytes(), 0)),
        };
        match (theirs, ours) {
            (Value::Object(theirs), Value::Object(ours)) => {
                for (name, value) in theirs {
                    match ours.get(name) {
                        Some(other) => self.add_at(&member(name), value, other),
                        None => insert(&mut self.removed, member(name)),
                    }
                }
                for name in ours.keys().filter(|name| !theirs.contains_key(*name)) {
                    insert(&mut self.added, member(name));
                }
            }
            (Value::Array(theirs), Value::Array(ours)) if theirs.len() == ours.len() => {
                let path = format!("{path}[]");
                for (theirs, ours) in theirs.iter().zip(ours) {
                    self.add_at(&path, theirs, ours);
                }
            }
            _ if theirs != ours && !path.is_empty() => {
                insert(&mut self.changed, path.to_owned());
                if self.examples.len() < EXAMPLES_MAX && !self.examples.contains_key(path) {
                    let [theirs, ours] = [theirs, ours].map(Value::to_string);
                    let both = excerpts([Some(theirs.as_bytes()), Some(ours.as_bytes())]);
                    self.examples.insert(path.to_owned(), both);
                }
            }
            _ => {}
        }
    }

    /// Returns a line with both values for each of the first changed members.
    pub(crate) fn examples(&self) -> impl Iterator<Item = String> {
        let examples = self.examples.iter();
        examples.map(|(path, [before, after])| format!("{path}: {before} becomes {after}"))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.changed.is_empty() && self.added.is_empty()
    }
}

fn insert(paths: &mut BTreeSet<String>, path: String) {
    if paths.len() < PATHS_MAX {
        paths.insert(path);
    }
}

impl fmt::Display for MemberChanges {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sets = [
            ("removed", &self.removed),
            ("changed", &self.changed),
            ("added", &self.added),
        ];
        let sets = sets.into_iter().filter(|(_, paths)| !paths.is_empty());
        let parts = sets.map(|(how, paths)| format!("{how}: {}", some_of(paths.clone())));
        write!(f, "members {}", Vec::from_iter(parts).join("; "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_members_are_named_by_their_path() {
        let mut changes = MemberChanges::default();
        changes.add([Some(b"1"), Some(b"2")]);
        assert!(changes.is_empty());
        changes.add([
            Some(br#"{"lines":[{"n":1},{"n":2}],"sent":1,"same":{}}"#),
            Some(br#"{"lines":[{"n":1},{"n":3,"\u001b":0}],"same":{}}"#),
        ]);
        assert_eq!(
            changes.to_string(),
            r"members removed: sent; changed: lines[].n; added: lines[].\u{1b}"
        );
    }
}
