//! The command lines in the released documentation still parse.

use clap::Parser;
use clap::error::ErrorKind;
use outbox_tailer::internal::cli::Cli;

use crate::released::{blocks, read};

/// Returns the command on a line, without the prompt and any comment.
fn command_line(line: &str) -> Option<String> {
    let line = line
        .trim_start_matches("$ ")
        .split(" #")
        .next()
        .unwrap_or_default()
        .trim();
    line.starts_with("outbox-tailer ").then(|| line.to_owned())
}

fn documented_commands(file: &str) -> Vec<String> {
    let text = read(file);
    let in_blocks = blocks(&text, "").into_iter().flatten();
    let in_text = text
        .lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2))
        .map(str::to_owned);
    in_blocks
        .chain(in_text)
        .filter_map(|line| command_line(&line))
        .collect()
}

#[test]
fn each_documented_command_line_parses() {
    let mut all: Vec<String> = ["README.md", "docs/operations.md", "docs/migration.md"]
        .into_iter()
        .flat_map(documented_commands)
        .collect();
    all.sort();
    all.dedup();
    for line in &all {
        let Err(e) = Cli::try_parse_from(line.split_whitespace()) else {
            continue;
        };
        // Prose can name a command without its required arguments.
        let is_a_name =
            line.split_whitespace().count() == 2 && e.kind() == ErrorKind::MissingRequiredArgument;
        assert!(is_a_name, "{line}: {e}");
    }
    for known in [
        "outbox-tailer skip EVENT_ID",
        "outbox-tailer cutover --after-id 100",
    ] {
        assert!(
            all.iter().any(|line| line == known),
            "{known} is not among {all:#?}"
        );
    }
    assert!(all.len() > 25, "{all:#?}");
}
