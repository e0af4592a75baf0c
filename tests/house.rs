//! What keeps the house in order: rules about `src/` that the compiler does not know.

use std::fs;
use std::path::{Path, PathBuf};

/// Each file of `src/` outside of this folder, with its words one space apart.
fn files_outside(folder: &str) -> Vec<(PathBuf, String)> {
    let (mut folders, mut files) = (vec![PathBuf::from("src")], Vec::new());
    while let Some(at) = folders.pop() {
        for entry in fs::read_dir(at).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else if !path.starts_with(folder) {
                let text = fs::read_to_string(&path).unwrap();
                files.push((path, text.split_whitespace().collect::<Vec<_>>().join(" ")));
            }
        }
    }
    files
}

/// It looks into every folder that is not hidden, and does not choose between two packages with programs.
#[test]
fn cargo_install_from_git_finds_one_package() {
    let (mut folders, mut packages) = (vec![PathBuf::from(".")], Vec::new());
    while let Some(at) = folders.pop() {
        for entry in fs::read_dir(at).unwrap().map(|entry| entry.unwrap()) {
            let name = entry.file_name().into_string().unwrap();
            if name == "Cargo.toml" {
                packages.push(entry.path());
            } else if entry.file_type().unwrap().is_dir() && name != "target" && !name.starts_with('.') {
                folders.push(entry.path());
            }
        }
    }
    assert_eq!(packages, [PathBuf::from("./Cargo.toml")]);
}

#[test]
fn only_the_room_of_the_state_writes_to_the_position() {
    for (path, text) in files_outside("src/state") {
        let writes = ["INSERT INTO", "UPDATE", "DELETE FROM"]
            .into_iter()
            .find(|verb| text.contains(&format!("{verb} outbox_tailer.position")));
        if let Some(verb) = writes {
            panic!("{}: {verb} outbox_tailer.position belongs into src/state/position.rs", path.display());
        }
    }
}

/// But for what was applied to make them: the first release has its own table of that.
#[test]
fn only_the_room_of_the_state_asks_the_workers_tables() {
    for (path, text) in files_outside("src/state") {
        // `handback` tells its user what to delete.
        let text = text.split("#[cfg(test)]").next().unwrap().replace("DELETE FROM", "");
        let is_ownership = path == Path::new("src/ownership.rs");
        let text = if is_ownership { text.replace("outbox_tailer.ownership", "") } else { text };
        // Whether a slot that owns a table is still set up.
        let text = if is_ownership {
            text.replace("EXISTS (SELECT FROM outbox_tailer.position p", "")
        } else {
            text
        };
        let asked = ["FROM", "JOIN", "INSERT INTO", "UPDATE"]
            .into_iter()
            .find(|verb| text.contains(&format!("{verb} outbox_tailer.")));
        if let Some(verb) = asked {
            panic!("{}: {verb} outbox_tailer.… belongs into src/state", path.display());
        }
    }
}

#[test]
fn only_the_journal_knows_how_its_actions_are_written() {
    let journal = fs::read_to_string("src/state/audit.rs").unwrap();
    let names: Vec<&str> =
        journal.split("Action::").filter_map(|arm| arm.split_once(" => \"")?.1.split('"').next()).collect();
    assert!(names.contains(&"start-over"), "no actions found: {names:?}");
    for (path, text) in files_outside("src/state") {
        let named = names.iter().find(|name| text.contains(&format!("'{name}'")));
        if let Some(name) = named {
            panic!("{}: '{name}' is an Action, and a question for src/state/audit.rs", path.display());
        }
    }
}

/// A room may use those before it.
const ROOMS: [&str; 23] = [
    "core",
    "compat",
    "error",
    "output",
    "signals",
    "config",
    "postgres",
    "kafka",
    "catalog",
    "ownership",
    "state",
    "stored",
    "prune",
    "setup",
    "recovery",
    "debezium",
    "inspect",
    "worker",
    "cli",
    "commands",
    "terminal",
    "program",
    "internal",
];

/// `src/core/line.rs` is `core::line`.
fn module(path: &Path) -> String {
    let inner = path.strip_prefix("src").unwrap().with_extension("");
    inner.to_str().unwrap().replace('/', "::")
}

/// The paths of this crate that a file names with `use`, each whole.
fn used((path, text): &(PathBuf, String)) -> Vec<String> {
    let product = text.split("#[cfg(test)]").next().unwrap();
    // A re-export that keeps an old path of the library alive is no dependency.
    let product = if path.starts_with("src/core") || path == Path::new("src/core.rs") {
        product.replace("pub use crate::compat::", "")
    } else {
        product.to_owned()
    };
    let own = module(path);
    let above = own.rsplit_once("::").map_or("", |(above, _)| above);
    let uses = product.split(';').filter_map(|item| {
        let of_crate = item.rsplit_once("use crate::").map(|(_, path)| path.to_owned());
        of_crate.or_else(|| item.rsplit_once("use super::").map(|(_, path)| format!("{above}::{path}")))
    });
    let mut paths = Vec::new();
    for path in uses {
        let Some((before, members)) = path.split_once('{') else {
            paths.push(path);
            continue;
        };
        let members = members.trim_end_matches('}').split(',').map(|member| member.trim());
        paths.extend(members.map(|member| format!("{before}{member}")));
    }
    paths.iter().map(|path| path.trim_end_matches("::self").to_owned()).collect()
}

#[test]
fn each_room_uses_only_those_before_it() {
    for file in files_outside("-") {
        let path = &file.0;
        let place = |name: &str| ROOMS.iter().position(|room| *room == name);
        let own = path.components().nth(1).unwrap().as_os_str().to_str().unwrap().trim_end_matches(".rs");
        let Some(own) = place(own) else { continue };
        for used in used(&file) {
            let room = used.split("::").next().unwrap();
            assert!(room != "compat" || ROOMS[own] == "compat", "{} uses {used}", path.display());
            assert!(place(room).is_none_or(|room| room <= own), "{} uses {used}", path.display());
        }
    }
}

#[test]
fn no_two_files_need_each_other() {
    let files = files_outside("-");
    let modules: Vec<String> = files.iter().map(|(path, _)| module(path)).collect();
    // A hub hands on what its files hold: whoever uses that needs the file, which the paths of the same room name.
    let needs = |at: usize| {
        let own = modules[at].clone();
        let found = used(&files[at]).into_iter().filter_map(|path| {
            let exact = modules.iter().position(|module| *module == path);
            exact.or_else(|| {
                modules.iter().position(|module| Some(&**module) == path.rsplit_once("::").map(|(m, _)| m))
            })
        });
        found.filter(|other| modules[*other] != own).collect::<Vec<usize>>()
    };
    let needs: Vec<Vec<usize>> = (0..files.len()).map(needs).collect();
    for start in 0..files.len() {
        let (mut open, mut seen) = (needs[start].clone(), vec![false; files.len()]);
        while let Some(at) = open.pop() {
            assert!(at != start, "{} needs itself, by way of others", files[start].0.display());
            if !std::mem::replace(&mut seen[at], true) {
                open.extend(&needs[at]);
            }
        }
    }
}

/// Of each file of the core, the types that the first release let other programs fill or match whole.
const RELEASED: [(&str, &str); 8] = [
    ("line", "Bounds Report DeliveryError Fault Lost Status Write Line"),
    ("outbox", "Mapping Shared Owner ColumnName OutboxEvent Binding BindError"),
    ("pgoutput", "Message Begin Commit Relation Column Value DecodeError"),
    ("place", "Place"),
    ("progress", "Position InFlight"),
    ("relay", "Input Output Table Poison RelayError Ignored"),
    ("router", "Route Topic TopicName Limits Timestamp Record Unpublishable"),
    ("start_check", "System Held Persisted Slot Facts Start NoStart"),
];

#[test]
fn a_new_type_of_the_core_can_grow_without_breaking_a_program() {
    for (path, text) in files_outside("-") {
        let module = module(&path);
        let Some(file) = module.strip_prefix("core::") else { continue };
        let parent = fs::read_to_string(path.parent().unwrap().with_extension("rs")).unwrap();
        if parent.contains(&format!("#[doc(hidden)]\npub mod {};", path.file_stem().unwrap().display())) {
            continue; // not offered to other programs
        }
        let released = RELEASED.iter().find(|(name, _)| *name == file).map_or("", |(_, types)| types);
        for (at, kind) in text.match_indices("pub enum ").chain(text.match_indices("pub struct ")) {
            let rest = &text[at + kind.len()..];
            let name = rest.split(|c: char| !c.is_alphanumeric()).next().unwrap();
            let end = if rest[name.len()..].starts_with('(') { ");" } else { " } " };
            let shows_parts = kind == "pub enum " || rest.split(end).next().unwrap().contains("pub ");
            if shows_parts && !released.split(' ').any(|old| old == name) {
                assert!(
                    text[..at].ends_with("#[non_exhaustive] "),
                    "{module}::{name} lacks #[non_exhaustive]"
                );
            }
        }
    }
}
