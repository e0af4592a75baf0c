//! Command lines that the release's documents show are understood.

use clap::Parser;
use clap::error::ErrorKind;
use outbox_tailer::internal::cli::Cli;

use crate::released::{blocks, read};

/// What is typed, without the prompt and a comment.
fn typed(line: &str) -> Option<String> {
    let line = line.trim_start_matches("$ ").split(" #").next().unwrap_or_default().trim();
    line.starts_with("outbox-tailer ").then(|| line.to_owned())
}

fn shown(file: &str) -> Vec<String> {
    let text = read(file);
    let in_blocks = blocks(&text, "").into_iter().flatten();
    let in_text = text.lines().flat_map(|line| line.split('`').skip(1).step_by(2)).map(str::to_owned);
    in_blocks.chain(in_text).filter_map(|line| typed(&line)).collect()
}

#[test]
fn each_command_line_of_the_documents_is_understood() {
    let mut all: Vec<String> =
        ["README.md", "docs/operations.md", "docs/migration.md"].into_iter().flat_map(shown).collect();
    all.sort();
    all.dedup();
    for line in &all {
        let Err(e) = Cli::try_parse_from(line.split_whitespace()) else { continue };
        // The text may name a command without what it needs.
        let is_a_name =
            line.split_whitespace().count() == 2 && e.kind() == ErrorKind::MissingRequiredArgument;
        assert!(is_a_name, "{line}: {e}");
    }
    for known in ["outbox-tailer skip EVENT_ID", "outbox-tailer cutover --after-id 100"] {
        assert!(all.iter().any(|line| line == known), "{known} is not among {all:#?}");
    }
    assert!(all.len() > 25, "{all:#?}");
}
