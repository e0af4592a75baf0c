//! Reads examples from the manual.

use std::path::Path;

use super::blocks::{PagePart, parts};
use super::servers::ROOT;

/// Returns the text of each `yaml` block of a page.
pub fn yaml_blocks(page: &str) -> Vec<String> {
    let text = std::fs::read_to_string(format!("{ROOT}/{page}")).unwrap();
    let yaml = |part| match part {
        PagePart::Yaml(text) => Some(text),
        _ => None,
    };
    parts(&text).into_iter().filter_map(yaml).collect()
}

/// Returns the line of a manual page that sets `key` and contains `word`.
pub fn recipe(page: &str, key: &str, word: &str) -> String {
    let text = std::fs::read_to_string(Path::new(ROOT).join(page)).unwrap();
    let is_meant = |line: &&str| line.starts_with(key) && line.contains(word);
    text.lines().find(is_meant).expect(key).to_owned()
}
