//! Checks the examples that `tests/it/manual.rs` does not run, because their state is costly to set up.
//!
//! An *excerpt* is a `text` block that begins with `$ outbox-tailer`, and shows a part of that
//! command's output. Its wording must occur in the program's source.

use clap::Parser;
use outbox_tailer::internal::cli::Cli;
use regex::Regex;

use crate::files::{files_under, read, root};
use crate::pages::{pages, without_code_blocks, words};

/// The parts of a line that the program fills in or joins, and those that a page omits.
const NOT_LITERAL: [&str; 4] = [
    r"\.\.\.|[.:;] |  +|[()]",
    r"public\.\w+|\borders\b|\boutbox_tailer\b|\bcolumn id\b",
    r"\d+ (recent rows? (does|do) not match|duplicate records?|unverified event is|deleted row|old rows)",
    r"\d[\d.]*( \w+)?( (is|are|was|were|has|have)\b)?",
];
/// A single word would be found by chance.
const PHRASE_WORDS_MIN: usize = 2;

/// Returns the program's source without its unit tests, whose assertions repeat the messages.
fn source() -> String {
    let mut source = String::new();
    for path in files_under(&root("src")) {
        let name = path.to_str().unwrap();
        if name.ends_with(".rs") && !name.ends_with("tests.rs") {
            let text = std::fs::read_to_string(&path).unwrap();
            source += text.split("#[cfg(test)]\nmod tests {").next().unwrap();
        }
    }
    source
}

/// Returns the lines of each of a page's blocks in this language.
fn blocks<'a>(page: &'a str, language: &str) -> Vec<Vec<&'a str>> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks
        .filter_map(|block| block.strip_prefix(language)?.strip_prefix('\n'))
        .map(|block| block.lines().collect())
        .collect()
}

fn excerpts(page: &str) -> Vec<Vec<&str>> {
    let mut blocks = blocks(page, "text");
    blocks.retain(|lines| lines[0].starts_with("$ outbox-tailer "));
    blocks
}

#[test]
fn excerpts_of_output_have_the_wording_of_the_program() {
    let source = source();
    let not_literal = Regex::new(&NOT_LITERAL.join("|")).unwrap();
    let (mut checked, mut stale) = (0, Vec::new());
    for page in pages() {
        for excerpt in excerpts(&read(&page)) {
            let phrases = excerpt[1..].iter().flat_map(|line| not_literal.split(line));
            let mut phrases = Vec::from_iter(phrases.map(|it| it.trim_matches([' ', ','])));
            phrases.retain(|phrase| phrase.split(' ').count() >= PHRASE_WORDS_MIN);
            assert!(!phrases.is_empty(), "{page}: too short: {excerpt:#?}");
            phrases.retain(|phrase| !source.contains(phrase));
            stale.extend(phrases.iter().map(|phrase| format!("{page}: {phrase}")));
            checked += 1;
        }
    }
    assert!(checked > 0);
    assert!(stale.is_empty(), "the source lacks {stale:#?}");
}

#[test]
fn the_messages_that_recovery_and_verification_quote_exist() {
    let source = source();
    for page in ["docs/recovery.md", "docs/verification.md"] {
        let prose = without_code_blocks(&read(page));
        let prose: String = prose.split('`').step_by(2).collect();
        let quotes = Vec::from_iter(prose.split('"').skip(1).step_by(2));
        assert!(!quotes.is_empty(), "{page}");
        for quote in quotes {
            assert!(source.contains(quote), "{page}: {quote}");
        }
    }
}

#[test]
fn the_commands_of_excerpts_and_shell_blocks_parse() {
    for page in pages() {
        let text = read(&page);
        let mut lines = blocks(&text, "sh").concat();
        lines.extend(excerpts(&text).iter().map(|lines| &lines[0]["$ ".len()..]));
        lines.retain(|line| line.starts_with("outbox-tailer "));
        for line in lines {
            if let Err(e) = Cli::try_parse_from(words(line)) {
                panic!("{page}: {line}: {e}");
            }
        }
    }
}
