//! Reads the release's own files.

use std::path::Path;

pub fn read(path: &str) -> String {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/compat/released")
        .join(path);
    std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()))
}

/// Returns the unindented lines of each Markdown code block in this language. `""` selects blocks
/// without a language.
pub fn blocks(text: &str, language: &str) -> Vec<Vec<String>> {
    let mut found = Vec::new();
    let mut open = None::<(bool, Vec<String>)>;
    for line in text.lines().map(str::trim_start) {
        match (line.strip_prefix("```"), &mut open) {
            (Some(named), None) => open = Some((named == language, Vec::new())),
            (Some(_), Some(_)) => found.extend(
                open.take()
                    .filter(|(ours, _)| *ours)
                    .map(|(_, lines)| lines),
            ),
            (None, Some((_, lines))) => lines.push(line.to_owned()),
            (None, None) => {}
        }
    }
    found
}
