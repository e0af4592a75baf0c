//! Tests that `docs/configuration.md` lists exactly the keys, defaults and variables that the
//! program reads.

use std::collections::BTreeSet;

use serde::Deserialize as _;

use super::layers::{COMMAND_LINE, ENV_PREFIX, FLAGS, env_name, variables, with_defaults};
use super::{Sections, tests::with};

/// A row of a table in `docs/configuration.md`.
struct DocumentedKey {
    section: &'static str,
    keys: Vec<String>,
    default: String,
    variable: String,
}

const SECTIONS: [&str; 10] = [
    "postgres",
    "kafka",
    "schema_registry",
    "outbox",
    "witness",
    "worker",
    "prune",
    "recover",
    "verify",
    "observe",
];

fn page() -> String {
    std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/docs/configuration.md"
    ))
    .unwrap()
}

fn code(cell: &str) -> Vec<String> {
    cell.split('`')
        .skip(1)
        .step_by(2)
        .map(str::to_owned)
        .collect()
}

fn rows() -> Vec<DocumentedKey> {
    let page = page();
    let mut rows = Vec::new();
    for section in SECTIONS {
        let heading = if section == "outbox" {
            "[[outbox]]".to_owned()
        } else {
            format!("[{section}]")
        };
        let text = page
            .split(&format!("\n## `{heading}`\n"))
            .nth(1)
            .expect(&heading);
        let text = text.split("\n## ").next().unwrap();
        for line in text.lines().filter(|line| line.starts_with("| `")) {
            let cells: Vec<&str> = line.trim_matches('|').split(" | ").map(str::trim).collect();
            let variable = if section == "outbox" {
                String::new()
            } else {
                code(cells[2]).remove(0)
            };
            rows.push(DocumentedKey {
                section,
                keys: code(cells[0]),
                default: cells[1].to_owned(),
                variable,
            });
        }
    }
    rows
}

/// Returns the keys of a section, which serde lists in its error for an unknown key.
fn known(section: &str) -> BTreeSet<String> {
    let table = if section == "outbox" {
        "[[outbox]]".to_owned()
    } else {
        format!("[{section}]")
    };
    let file: toml::Table = format!("{table}\nno_such_key = 1").parse().unwrap();
    let error = Sections::deserialize(with_defaults(file)).err().unwrap();
    let (_, expected) = error.message().split_once("expected").unwrap();
    code(expected).into_iter().collect()
}

#[test]
fn the_page_has_every_key_and_no_other() {
    let rows = rows();
    for section in SECTIONS {
        let of_section = rows.iter().filter(|row| row.section == section);
        let shown: BTreeSet<String> = of_section.flat_map(|row| row.keys.clone()).collect();
        assert_eq!(shown, known(section), "[{section}]");
    }
}

#[test]
fn the_page_has_every_variable_and_no_other() {
    let rows = rows();
    let shown: BTreeSet<String> = rows
        .iter()
        .filter(|row| row.section != "outbox")
        .map(|row| row.variable.clone())
        .collect();
    let read = variables().into_iter().map(|(key, _)| key);
    let read = read.filter(|(section, _)| !section.is_empty());
    let read: BTreeSet<String> = read.map(env_name).collect();
    assert_eq!(shown, read);
    for row in rows.iter().filter(|row| row.section != "outbox") {
        assert_eq!(row.variable, env_name((row.section, &row.keys[0])));
    }
    let text = page();
    for name in FLAGS
        .iter()
        .map(|(flag, ..)| flag)
        .chain(COMMAND_LINE)
        .chain(&["OUTBOX"])
    {
        assert!(text.contains(&format!("`{ENV_PREFIX}{name}`")), "{name}");
    }
}

#[test]
fn a_key_that_is_set_to_its_default_changes_nothing() {
    let base = |section: &str, line: &str| {
        let mut file = String::new();
        for name in SECTIONS {
            file += &if name == "outbox" {
                "[[outbox]]\n".to_owned()
            } else {
                format!("[{name}]\n")
            };
            file += match name {
                "postgres" => "url = 'postgres://u@localhost/db'\n",
                "kafka" => "brokers = 'b:9092'\n",
                "outbox" => "table = 'public.outbox_event'\n",
                _ => "",
            };
            if name == section {
                file += line;
                file.push('\n');
            }
        }
        let mut config = with(&file, &[]).unwrap_or_else(|e| panic!("{line}: {}", e.line()));
        // This list records which keys were set, and affects only the hints of errors.
        config.tables[0].preset_columns.clear();
        format!("{config:?}")
    };
    let unset = base("", "");
    let mut compared = 0;
    for DocumentedKey {
        section,
        keys,
        default,
        ..
    } in rows()
    {
        let Some(value) = default
            .strip_prefix('`')
            .and_then(|rest| rest.strip_suffix('`'))
        else {
            continue;
        };
        assert_eq!(
            base(section, &format!("{} = {value}", keys[0])),
            unset,
            "{section}.{} = {value}",
            keys[0]
        );
        compared += 1;
    }
    assert!(compared > 25, "{compared}");
}

#[test]
fn the_effective_settings_have_every_default_of_the_page() {
    let flags = super::Overrides {
        url: Some("host=localhost user=u".into()),
        brokers: Some("localhost".into()),
        ..Default::default()
    };
    let loaded = super::offline::load(None, std::iter::empty(), &flags).unwrap();
    // The default preset appears as the source of its values.
    for row in rows().iter().filter(|row| row.keys != ["preset"]) {
        if row.default.starts_with('`') && row.default.ends_with('`') {
            let key = format!(
                "{}.{}",
                row.section.replace("outbox", "outbox[0]"),
                row.keys[0]
            );
            let setting = loaded.settings.iter().find(|setting| setting.key == key);
            assert_eq!(
                format!("`{}`", setting.expect(&key).value),
                row.default,
                "{key}"
            );
        }
    }
}
