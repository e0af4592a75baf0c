//! Checks the manual against the command-line definition, and checks the links between its pages.

use std::collections::{BTreeMap, BTreeSet};

use clap::error::ErrorKind;
use clap::{Arg, Command, CommandFactory, Parser};
use outbox_tailer::internal::cli::Cli;

use crate::files::{anchor, headings, read, root};

const COMMANDS: &str = "docs/commands.md";
const HEAD: &str = "| option | default | |\n|---|---|---|\n";

fn program() -> Command {
    let mut program = Cli::command().bin_name("outbox-tailer");
    program.build();
    program
}

/// Formats an argument as a row of an option table: syntax, default and description.
fn row(arg: &Arg) -> String {
    let values: String = match arg.get_value_names() {
        Some(names) if arg.get_action().takes_values() => {
            names.iter().map(|name| format!(" {name}")).collect()
        }
        _ => String::new(),
    };
    let long = arg.get_long().map(|long| format!("--{long}"));
    let short = arg.get_short().map(|short| format!("-{short}"));
    let names: Vec<String> = short.into_iter().chain(long).collect();
    let typed = format!("{}{values}", names.join(", "));
    let help = arg.get_help().map(ToString::to_string).unwrap_or_default();
    // A default that is not a single value is part of the help text.
    let (meaning, described_default) = help.split_once(" [default: ").unwrap_or((&help, ""));
    let value = arg
        .get_default_values()
        .first()
        .filter(|value| !value.is_empty() && !values.is_empty());
    let default = value.map_or(
        described_default.trim_end_matches(']').to_owned(),
        |value| format!("`{}`", value.to_string_lossy()),
    );
    format!("| `{}` | {default} | {meaning} |\n", typed.trim()).replace("|  |", "| |")
}

/// Formats a command's option table. `seen` has the command that first showed each row, to which
/// a repeated option refers.
fn table<'a>(
    command: &str,
    args: impl Iterator<Item = &'a Arg>,
    seen: &mut BTreeMap<String, String>,
) -> String {
    let mut table = HEAD.to_owned();
    let mut repeated: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for arg in args.filter(|arg| !["help", "version"].contains(&arg.get_id().as_str())) {
        let first = seen.entry(row(arg)).or_insert_with(|| command.to_owned());
        if first.as_str() == command {
            table += &row(arg);
        } else if let Some(name) = arg.get_long() {
            let names = repeated.entry(first.clone()).or_default();
            names.push(format!("`--{name}`"));
        }
    }
    for (first, names) in repeated {
        let names = names.join(", ");
        table += &format!("| {names} | | As for [`{first}`](#{first}) |\n");
    }
    table
}

/// Returns the section with the command's summary as its first sentence and an up-to-date option
/// table.
fn corrected(section: &str, about: Option<String>, table: &str) -> String {
    let (title, text) = section.split_once("\n\n").unwrap();
    let text = match &about {
        Some(about) if !text.starts_with(about.as_str()) => format!("{about}\n\n{text}"),
        _ => text.to_owned(),
    };
    let Some((before, rest)) = text.split_once(HEAD) else {
        panic!("{title}: no table of options")
    };
    let rest: String = rest
        .split_inclusive('\n')
        .skip_while(|line| line.starts_with("| `"))
        .collect();
    format!("{title}\n\n{before}{table}{rest}")
}

/// With `OUTBOX_WRITE_PAGES=1`, this test updates the page instead of failing.
#[test]
fn commands_page_lists_every_command_and_option() {
    let program = program();
    let page = read(COMMANDS);
    let mut sections: Vec<String> = page.split("\n## ").map(str::to_owned).collect();
    let titles: BTreeSet<String> = sections
        .iter()
        .filter_map(|section| Some(section.split_once('\n')?.0.to_owned()))
        .collect();
    let commands: Vec<&Command> = program
        .get_subcommands()
        .filter(|command| command.get_name() != "help")
        .collect();
    let names: BTreeSet<String> = commands
        .iter()
        .map(|command| command.get_name().to_owned())
        .collect();
    let others = ["# Commands", "Privileges", "Exit codes", "Global options"].map(str::to_owned);
    assert_eq!(
        titles,
        names.into_iter().chain(others).collect(),
        "the sections of {COMMANDS}"
    );
    let mut seen = BTreeMap::new();
    for section in &mut sections {
        let title = section.split('\n').next().unwrap().to_owned();
        if title == "Global options" {
            *section = corrected(
                section,
                None,
                &table(
                    &title,
                    program.get_arguments().filter(|arg| arg.is_global_set()),
                    &mut seen,
                ),
            );
        } else if let Some(command) = commands.iter().find(|command| command.get_name() == title) {
            let about = format!("{}.", command.get_about().unwrap());
            let own = command.get_arguments().filter(|arg| !arg.is_global_set());
            *section = corrected(section, Some(about), &table(&title, own, &mut seen));
        }
        assert!(!section.is_empty());
    }
    let wanted = sections.join("\n## ");
    if std::env::var_os("OUTBOX_WRITE_PAGES").is_some() {
        std::fs::write(root(COMMANDS), wanted).unwrap();
        return;
    }
    let new: Vec<&str> = wanted
        .lines()
        .filter(|line| !page.lines().any(|l| l == *line))
        .collect();
    let old: Vec<&str> = page
        .lines()
        .filter(|line| !wanted.lines().any(|l| l == *line))
        .collect();
    assert!(
        page == wanted,
        "{COMMANDS} lacks {new:#?} and has {old:#?}; OUTBOX_WRITE_PAGES=1 corrects it"
    );
}

pub fn pages() -> Vec<String> {
    let files = std::fs::read_dir(root("docs")).unwrap();
    let names = files.map(|file| format!("docs/{}", file.unwrap().file_name().to_str().unwrap()));
    names
        .chain(
            [
                "README.md",
                "CHANGELOG.md",
                "CONTRIBUTING.md",
                "SECURITY.md",
            ]
            .map(str::to_owned),
        )
        .filter(|name| name.ends_with(".md"))
        .collect()
}

pub fn without_code_blocks(page: &str) -> String {
    page.split("```").step_by(2).collect()
}

/// Returns the inline code spans of a page, ignoring fenced blocks.
fn code(page: &str) -> Vec<String> {
    without_code_blocks(page)
        .split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

#[test]
fn links_and_file_paths_in_the_manual_resolve() {
    for page in pages() {
        let text = read(&page);
        let folder = root(&page).parent().unwrap().to_owned();
        for link in without_code_blocks(&text)
            .split("](")
            .skip(1)
            .map(|rest| rest.split(')').next().unwrap())
        {
            let (file, place) = link.split_once('#').unwrap_or((link, ""));
            let file = if file.is_empty() {
                root(&page)
            } else {
                folder.join(file)
            };
            assert!(file.exists(), "{page}: {link}");
            if !place.is_empty() {
                let text = std::fs::read_to_string(&file).unwrap();
                assert!(
                    headings(&text).any(|heading| anchor(heading) == place),
                    "{page}: {link}"
                );
            }
        }
        for path in code(&text) {
            let ours = [
                "docker/",
                "examples/",
                "fuzz/",
                "migrations/",
                "scripts/",
                "src/",
                "tests/",
            ];
            if ours.iter().any(|folder| path.starts_with(folder)) && !path.contains(['*', ' ']) {
                assert!(root(&path).exists(), "{page}: {path}");
            }
        }
    }
}

#[test]
fn the_sections_that_the_program_and_the_deployment_files_name_exist() {
    let link = regex::Regex::new(r"(docs/[a-z-]+\.md)(?:#([a-z0-9-]+))?").unwrap();
    let folders = ["src", "docker", "packaging", "examples", "scripts"];
    let mut checked = 0;
    for file in folders
        .iter()
        .flat_map(|it| crate::files::files_under(&root(it)))
    {
        let text = std::fs::read_to_string(&file).unwrap_or_default();
        for found in link.captures_iter(&text) {
            let page = read(&found[1]);
            let has = |place: &str| headings(&page).any(|heading| anchor(heading) == place);
            assert!(
                found.get(2).is_none_or(|it| has(it.as_str())),
                "{file:?}: {}",
                &found[0]
            );
            checked += 1;
        }
    }
    assert!(checked > 50);
}

#[test]
fn the_index_links_to_every_page() {
    let index = read("docs/README.md");
    for page in pages().iter().filter_map(|page| page.strip_prefix("docs/")) {
        assert!(
            page == "README.md" || index.contains(&format!("]({page})")),
            "{page}"
        );
    }
}

#[test]
fn the_cloudnative_pg_example_is_valid_yaml() {
    let text = read("examples/cloudnative-pg.yaml");
    serde_saphyr::from_str::<serde_json::Value>(&text).unwrap();
}

/// Splits a command line into words, honouring quotes as a shell does.
pub fn words(line: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (at, part) in line.split(['\'', '"']).enumerate() {
        if at % 2 == 1 {
            words.push(part.to_owned());
        } else {
            words.extend(part.split_whitespace().map(str::to_owned));
        }
    }
    words
}

#[test]
fn example_commands_in_the_manual_and_the_help_parse() {
    let in_texts = pages().into_iter().flat_map(|page| code(&read(&page)));
    let program = program();
    let help = program
        .get_subcommands()
        .filter_map(|command| command.get_after_help());
    let examples: Vec<String> = help
        .flat_map(|text| {
            text.to_string()
                .lines()
                .map(|line| line.trim().to_owned())
                .collect::<Vec<_>>()
        })
        .collect();
    let lines = in_texts
        .chain(examples)
        .filter(|line| line.starts_with("outbox-tailer "));
    let mut seen = BTreeSet::new();
    for line in lines.filter(|line| !line.contains("COMMAND")) {
        let words = words(&line);
        if let Err(e) = Cli::try_parse_from(&words) {
            // Prose may mention a command without its required arguments.
            assert!(
                words.len() == 2 && e.kind() == ErrorKind::MissingRequiredArgument,
                "{line}: {e}"
            );
        }
        seen.insert(line);
    }
    let commands = program
        .get_subcommands()
        .map(Command::get_name)
        .filter(|name| *name != "help");
    for name in commands {
        assert!(
            seen.iter()
                .any(|line| line.split(' ').any(|word| word == name)),
            "no example of {name}"
        );
    }
}

/// Returns the numbers in a text, as it prints them.
fn numbers(text: &str) -> Vec<&str> {
    let words = text.split(|c: char| !(c.is_ascii_digit() || ",.".contains(c)));
    let numbers = words.map(|number| number.trim_matches([',', '.']));
    numbers.filter(|number| !number.is_empty()).collect()
}

#[test]
fn every_figure_of_the_readmes_comparison_is_in_the_benchmarks() {
    let (readme, benchmarks) = (read("README.md"), read("docs/benchmarks.md"));
    let (_, table) = readme.split_once("<!-- comparison -->\n").unwrap();
    let rows = Vec::from_iter(table.lines().take_while(|line| line.starts_with('|')));
    assert_eq!(rows.len(), 2 + 5, "{rows:#?}");
    for row in &rows[2..] {
        let [_, own, debezium, ratio] = Vec::from_iter(row.split(" | "))[..] else {
            panic!("{row}")
        };
        let has_line = |contender: &str, figure: &str, text: &str| {
            benchmarks.lines().any(|line| {
                line.contains(contender)
                    && line.contains("exactly once") == row.contains("exactly once")
                    && numbers(line).contains(&figure)
                    && line.contains(text)
            })
        };
        // Benchmarks has no column for the ratio of the memory.
        let ratio = if row.contains("memory") { "" } else { ratio };
        assert!(has_line("outbox-tailer", own, ratio), "{row}");
        assert!(has_line("Debezium", debezium, ""), "{row}");
    }
}

#[test]
fn the_tests_that_are_named_for_the_promises_exist() {
    let files = crate::files::files_under(&root("tests/it"));
    let sources = files
        .iter()
        .filter_map(|file| std::fs::read_to_string(file).ok());
    let sources: String = sources.collect();
    let promises = crate::files::section_text("docs/testing.md", "## The test of each promise");
    let names = code(&promises);
    let tests = Vec::from_iter(names.iter().filter(|name| name.matches('_').count() > 2));
    assert!(tests.len() >= 8, "{tests:?}");
    for test in tests {
        assert!(sources.contains(&format!("fn {test}(")), "{test}");
    }
}

#[test]
fn the_help_groups_every_command_and_keeps_overrides_out_of_the_short_form() {
    let help = |arguments: &[&str]| {
        let program = std::process::Command::new(env!("CARGO_BIN_EXE_outbox-tailer"))
            .args(arguments)
            .output();
        String::from_utf8(program.unwrap().stdout).unwrap()
    };
    let overview = help(&["--help"]);
    assert!(overview.contains("\nMigrate:\n  compare "), "{overview}");
    for command in program().get_subcommands() {
        let line = format!("\n  {} ", command.get_name());
        let is_listed = overview.contains(&line) || command.get_name() == "help";
        assert!(is_listed, "{line}: {overview}");
    }
    assert!(!help(&["init", "-h"]).contains("--start-over"));
    assert!(help(&["init", "--help"]).contains("--start-over"));
}
