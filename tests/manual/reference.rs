//! Generates the tables of `docs/reference.md` and `docs/json.md` from the program. With
//! `OUTBOX_WRITE_PAGES=1`, these tests write them.

use std::collections::{BTreeMap, BTreeSet};

use outbox_tailer::internal::verdicts;
use serde_json::Value;

use crate::files::{read, root};
use crate::rules::assert_reference;

/// Returns the name and the doc comment of each variant of an enum without fields.
fn variants(file: &str, name: &str) -> Vec<(String, String)> {
    let source = read(file);
    let (_, rest) = source.split_once(&format!("enum {name} {{\n")).expect(name);
    let (mut variants, mut comment) = (Vec::new(), Vec::new());
    for line in rest.lines().take_while(|line| *line != "}").map(str::trim) {
        match line.strip_prefix("/// ") {
            Some(text) => comment.push(text),
            None => variants.push((
                line.replace(',', ""),
                std::mem::take(&mut comment).join(" "),
            )),
        }
    }
    variants
}

/// Returns a table of an enum's variants. `separator` joins the words of their names.
fn table(file: &str, name: &str, separator: char) -> String {
    let mut table = "| name | meaning |\n|---|---|\n".to_owned();
    for (variant, meaning) in variants(file, name) {
        assert!(!meaning.is_empty(), "{name}::{variant} has no comment");
        let letters = variant.chars().flat_map(|c| {
            let start = c.is_uppercase().then_some(separator);
            start.into_iter().chain(c.to_lowercase())
        });
        let name = String::from_iter(letters.skip(1));
        table += &format!("| `{name}` | {meaning} |\n");
    }
    table
}

fn findings() -> String {
    let mut content =
        "`check` reports these names, which do not change between releases.\n".to_owned();
    for severity in ["Fault", "Warning", "Note"] {
        let table = table("src/check/kinds.rs", severity, '_');
        content += &format!("\n### {severity}s\n\n{table}");
    }
    content
}

fn verdict_table() -> String {
    let advice = BTreeMap::from_iter(variants("src/verification/verdict.rs", "Verdict"));
    let mut table = "| verdict | reason | meaning | what to do |\n|---|---|---|---|\n".to_owned();
    let mut verdicts = Vec::from_iter(verdicts());
    verdicts.sort_by_key(|&(_, class, reason, _)| (class, reason));
    for (variant, class, reason, meaning) in verdicts {
        let reason = reason.map_or(String::new(), |reason| format!("`{reason}`"));
        let row = format!(
            "| `{class}` | {reason} | {meaning} | {} |\n",
            advice[&variant]
        );
        table += &row.replace("|  |", "| |");
    }
    table
}

/// One test writes all sections, because they share a file.
#[test]
fn the_reference_has_the_names_and_meanings_of_the_program() {
    assert_reference("Findings", &findings());
    let sections = [
        (
            "Halts",
            "The log, the alert and `status --json` name the kind of a [halt](operations.md#outboxtailerrefused) in `refusal`.",
            table("src/error.rs", "Refusal", '_'),
        ),
        (
            "Verdicts",
            "[`verify`](verification.md), `locate` and `unverified` give each event one of these results. `repair` and `backfill` publish an event after the newer ones of its key. On a compacted topic, let the application send the key's current state instead.",
            verdict_table(),
        ),
        (
            "Kept rows",
            "[Pruning](verification.md#rows-that-prune-keeps) keeps an expired row for these reasons. A reason of any slot counts, even outside that slot's row filter. A row that matches no slot's filter is never deleted. A backfill puts events behind newer ones, which on a compacted topic rolls their keys back.",
            table("src/state/rows/pruning.rs", "KeepReason", '_'),
        ),
        (
            "Doubts",
            "A worker [leaves a recovery to you](recovery.md#when-the-worker-declines) for these reasons, which its log names.",
            table("src/core/start/recovery.rs", "Decline", '_'),
        ),
        (
            "Findings of a takeover",
            "`compare`, `cutover` and the first `init` [refuse](migration.md#what-a-takeover-refuses) these findings. `--accept NAME` accepts one.",
            table("src/config/accept.rs", "Acceptable", '-'),
        ),
        (
            "Reasons for a sender",
            "The log, `status`, `check` and the metrics name the reason for [a stream's sender](senders.md).",
            table("src/config/sender.rs", "SenderReason", '_'),
        ),
    ];
    for (heading, introduction, table) in sections {
        assert_reference(heading, &format!("{introduction}\n\n{table}"));
    }
}

/// Returns the path and the type of each value, as the snapshot writes them.
fn leaves(path: &str, value: &Value) -> Vec<(String, &'static str)> {
    let kind = match value {
        Value::Object(members) => {
            let below = |(key, member)| leaves(&format!("{path} {key}"), member);
            return members.iter().flat_map(below).collect();
        }
        Value::Array(elements) if !elements.is_empty() => {
            let below = |element| leaves(&format!("{path} []"), element);
            return elements.iter().flat_map(below).collect();
        }
        Value::Array(_) => "list",
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "number",
        Value::String(_) => "text",
    };
    vec![(path.to_owned(), kind)]
}

/// `tests/it/compat/surface.rs` compares that snapshot with the output of real commands.
#[test]
fn the_json_page_has_the_keys_and_types_of_the_snapshot() {
    let snapshot = read("tests/compat/surface/documents.txt");
    let mut documents: BTreeMap<_, BTreeMap<_, BTreeSet<_>>> = BTreeMap::new();
    for (path, kind) in snapshot.lines().filter_map(|line| line.split_once(": ")) {
        let (document, key) = path.split_once(' ').unwrap_or((path, "."));
        let key = key.replace(" []", "[]").replace(' ', ".");
        // The names of the test's second topic and of its headers are not the program's.
        let key = key.replace("{name}.refunds", "{name}");
        let is_header = key.starts_with("headers.");
        let key = if is_header { "headers.{name}" } else { &key };
        // `worker` repeats `/status.json`.
        if document != "status" || !key.starts_with("worker.") {
            let keys = documents.entry(document).or_default();
            keys.entry(key.to_owned()).or_default().insert(kind);
        }
    }
    // Stored state describes the witness record.
    documents.remove("witness");
    let page = read("docs/json.md");
    let mut wanted = page.split("\n## ").next().unwrap().to_owned();
    for (document, keys) in documents {
        let heading = format!("\n## {document}\n");
        let (_, section) = page.split_once(&heading).expect(document);
        let (introduction, _) = section.split_once("| key | type |").unwrap();
        let example = introduction.split("```").nth(1).expect(document);
        let example = example.strip_prefix("json").unwrap().parse().unwrap();
        for (key, kind) in leaves(document, &example) {
            let line = format!("{key}: {kind}");
            assert!(snapshot.lines().any(|known| known == line), "{line}");
        }
        wanted += &format!("{heading}{introduction}| key | type |\n|---|---|\n");
        for (key, kinds) in keys {
            wanted += &format!("| `{key}` | {} |\n", Vec::from_iter(kinds).join(", or "));
        }
    }
    if std::env::var_os("OUTBOX_WRITE_PAGES").is_some() {
        std::fs::write(root("docs/json.md"), wanted).unwrap();
    } else {
        assert_eq!(page, wanted, "OUTBOX_WRITE_PAGES=1 corrects the page");
    }
}
