//! Checks the structural rules for `src/` that the compiler cannot enforce.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns each file of `src/` outside `folder`, with runs of whitespace collapsed to one space.
fn files_outside(folder: &str) -> Vec<(PathBuf, String)> {
    let mut folders = vec![PathBuf::from("src")];
    let mut files = Vec::new();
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

/// `cargo install --git` searches every directory that is not hidden, and fails if two packages
/// have binaries.
#[test]
fn cargo_install_from_git_finds_one_package() {
    let mut folders = vec![PathBuf::from(".")];
    let mut packages = Vec::new();
    while let Some(at) = folders.pop() {
        for entry in fs::read_dir(at).unwrap().map(|entry| entry.unwrap()) {
            let name = entry.file_name().into_string().unwrap();
            if name == "Cargo.toml" {
                packages.push(entry.path());
            } else if entry.file_type().unwrap().is_dir()
                && name != "target"
                && !name.starts_with('.')
            {
                folders.push(entry.path());
            }
        }
    }
    assert_eq!(packages, [PathBuf::from("./Cargo.toml")]);
}

/// OpenSSL 4.1 rejects a certificate that has its host only as the common name, as those of many
/// brokers do. A plain `cargo update` would select it.
#[test]
fn the_packages_embed_openssl_4_0() {
    let lock = fs::read_to_string("Cargo.lock").unwrap();
    assert!(lock.contains("name = \"openssl-src\"\nversion = \"400.0."));
}

#[test]
fn only_the_state_module_writes_the_position_row() {
    for (path, text) in files_outside("src/state") {
        let writes = ["INSERT INTO", "UPDATE", "DELETE FROM"]
            .into_iter()
            .find(|verb| text.contains(&format!("{verb} outbox_tailer.position")));
        if let Some(verb) = writes {
            panic!(
                "{}: {verb} outbox_tailer.position belongs in src/state/slot/position.rs",
                path.display()
            );
        }
    }
}

#[test]
fn only_the_state_module_queries_the_workers_tables() {
    for (path, text) in files_outside("src/state") {
        let text = text.split("#[cfg(test)]").next().unwrap();
        let queried = ["FROM", "JOIN", "INSERT INTO", "UPDATE"]
            .into_iter()
            .find(|verb| text.contains(&format!("{verb} outbox_tailer.")));
        if let Some(verb) = queried {
            panic!(
                "{}: {verb} outbox_tailer.… belongs in src/state",
                path.display()
            );
        }
    }
}

#[test]
fn only_the_state_module_uses_audit_action_names() {
    let audit = fs::read_to_string("src/state/audit/action.rs").unwrap();
    let (_, variants) = audit.split_once("enum AuditAction {").unwrap();
    let kebab_case = |variant: &str| {
        let letters = variant.chars().map(|c| match c.is_uppercase() {
            true => format!("-{}", c.to_lowercase()),
            false => c.to_string(),
        });
        String::from_iter(letters).split_off(1)
    };
    let names: Vec<String> = variants
        .lines()
        .take_while(|line| *line != "}")
        .filter(|line| !line.contains("//"))
        .filter_map(|line| line.trim().strip_suffix(','))
        .map(kebab_case)
        .collect();
    assert!(
        names.contains(&"start-over".to_owned()),
        "no actions found: {names:?}"
    );
    for (path, text) in files_outside("src/state") {
        let named = names
            .iter()
            .find(|name| text.contains(&format!("'{name}'")));
        if let Some(name) = named {
            panic!(
                "{}: '{name}' is an Action, so the query belongs in src/state/audit.rs",
                path.display()
            );
        }
    }
}

/// The top-level modules in dependency order: each may only use those listed before it.
const LAYERS: [&str; 27] = [
    "core",
    "version",
    "error",
    "output",
    "signals",
    "config",
    "http",
    "traces",
    "kafka",
    "postgres",
    "state",
    "outbox",
    "predecessor",
    "verification",
    "prune",
    "republish",
    "setup",
    "recovery",
    "debezium",
    "worker_status",
    "check",
    "worker_role",
    "migration",
    "worker",
    "status",
    "cli",
    "internal",
];

/// SQL's `age()` turns negative after 2^31 transactions, so an old row seems new. `postgres::xid` has
/// the formulas for ids that can be old.
#[test]
fn the_signed_age_is_used_only_for_recent_transaction_ids() {
    // Each file with its number of calls.
    let allowed = [
        // This is the formula that corrects it.
        ("src/postgres/xid.rs", 1),
        // These ids are of running transactions, of a snapshot, or of a slot's `catalog_xmin`.
        ("src/outbox/gaps/predecessors.rs", 1),
        ("src/setup/open_transactions.rs", 4),
        ("src/setup/publication.rs", 1),
        ("src/worker/publication.rs", 1),
        // These test whether an id is between two recent ones, which no negative age is.
        ("src/verification/pass.rs", 3),
    ];
    // The command line and `status` have no such SQL, but a function of that name for times.
    let calls = files_outside("src/cli")
        .into_iter()
        .filter(|(path, _)| !path.starts_with("src/status"))
        .filter_map(|(path, _)| {
            let code = product_code(&path);
            let is_call = |(at, _): &(usize, &str)| {
                let before = &code[..*at];
                !before.ends_with(|c| is_in_name(c) || c == '.') && !before.ends_with("fn ")
            };
            let count = code.match_indices("age(").filter(is_call).count();
            (count > 0).then_some((path, count))
        });
    let allowed = allowed.map(|(path, count)| (PathBuf::from(path), count));
    assert_eq!(BTreeMap::from_iter(calls), BTreeMap::from(allowed));
}

/// Returns a file's module path, such as `core::relay` for `src/core/delivery/relay.rs`.
fn module(path: &Path) -> String {
    let inner = path.strip_prefix("src").unwrap().with_extension("");
    inner.to_str().unwrap().replace('/', "::")
}

/// Returns the code of a file without its unit tests and comment lines.
fn product_code(path: &Path) -> String {
    let text = fs::read_to_string(path).unwrap();
    let code = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with("//"))
        .collect::<Vec<_>>()
        .join(" ");
    let tests = [
        "#[cfg(test)] mod tests {",
        "#[cfg(test)] pub(crate) mod tests {",
        "#[cfg(test)] pub(super) mod tests {",
    ];
    let end = tests.iter().filter_map(|start| code.find(start)).min();
    code[..end.unwrap_or(code.len())].to_owned()
}

fn is_in_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// Adds the paths of the use tree at the start of `text`, resolved from `base`, and returns the text after it.
fn parse_tree<'a>(text: &'a str, base: &[&'a str], paths: &mut Vec<String>) -> &'a str {
    let text = text.trim_start();
    if let Some(mut rest) = text.strip_prefix('{') {
        loop {
            rest = rest.trim_start_matches([' ', ',']);
            if let Some(after) = rest.strip_prefix('}') {
                return after;
            }
            rest = parse_tree(rest, base, paths);
            rest = &rest[rest.find([',', '}']).unwrap()..]; // past `as name` or `*`
        }
    }
    let (name, rest) = text.split_at(text.find(|c| !is_in_name(c)).unwrap_or(text.len()));
    let mut path = base.to_vec();
    match name {
        "crate" => path.clear(),
        "super" => path.truncate(path.len().saturating_sub(1)),
        "self" | "" => {}
        name => path.push(name),
    }
    match rest.strip_prefix("::") {
        Some(rest) => parse_tree(rest, &path, paths),
        None => {
            paths.push(path.join("::"));
            rest
        }
    }
}

/// Returns the absolute form of each path that begins with `crate`, `super` or `self`, in imports
/// and elsewhere.
fn paths_in(code: &str, module: &str) -> Vec<String> {
    let base: Vec<&str> = module.split("::").collect();
    let mut paths = Vec::new();
    for start in ["crate::", "super::", "self::"] {
        for (at, _) in code.match_indices(start) {
            if !code[..at].ends_with(|c| is_in_name(c) || c == ':') {
                parse_tree(&code[at..], &base, &mut paths);
            }
        }
    }
    paths
}

/// Returns the paths in this crate that a file depends on.
fn used(path: &Path) -> Vec<String> {
    paths_in(&product_code(path), &module(path))
}

#[test]
fn relative_nested_and_inline_paths_are_seen() {
    let code = "use crate::{a::{self, b::{C as D, *}}, e,}; use super::super::f::G; use self::h::I; fn j() { super::k::<L>() }";
    let expected = [
        "a",
        "a::b::C",
        "a::b",
        "e",
        "x::f::G",
        "x::y::k",
        "x::y::z::h::I",
    ];
    assert_eq!(paths_in(code, "x::y::z"), expected);
}

/// Returns the index in [`LAYERS`] of a path's top-level module.
fn layer(path: &str) -> usize {
    let top = path.split("::").next().unwrap();
    LAYERS
        .iter()
        .position(|layer| *layer == top)
        .unwrap_or_else(|| panic!("add the module of {path} to LAYERS"))
}

/// Returns every Rust file in `src/` except the crate roots.
fn module_files() -> Vec<PathBuf> {
    let is_root = |path: &PathBuf| {
        ["src/lib.rs", "src/main.rs"]
            .iter()
            .any(|root| path == Path::new(root))
    };
    let paths = files_outside("-").into_iter().map(|(path, _)| path);
    paths
        .filter(|path| {
            path.extension().is_some_and(|extension| extension == "rs") && !is_root(path)
        })
        .collect()
}

#[test]
fn each_module_uses_only_those_before_it() {
    for path in module_files() {
        let own = layer(&module(&path));
        for used in &used(&path) {
            assert!(layer(used) <= own, "{} uses {used}", path.display());
        }
    }
}

#[test]
fn neither_kafka_engine_uses_the_other() {
    let engine_of = |path: &str| {
        let engines = ["kafka::librdkafka", "kafka::sender"];
        engines.into_iter().find(|engine| path.starts_with(engine))
    };
    for path in module_files() {
        let Some(own) = engine_of(&module(&path)) else {
            continue;
        };
        for used in &used(&path) {
            let is_allowed = engine_of(used).is_none_or(|engine| engine == own);
            assert!(is_allowed, "{} uses {used}", path.display());
        }
    }
}

#[test]
fn only_the_command_line_uses_the_terminal() {
    for path in module_files()
        .iter()
        .filter(|path| layer(&module(path)) < layer("cli"))
    {
        let code = product_code(path);
        for name in [
            "io::stdout",
            "io::stderr",
            "print!",
            "println!",
            "IsTerminal",
            "set_sink(&",
        ] {
            assert!(
                !code.contains(name),
                "{} uses {name}; user-facing text must go through `output`",
                path.display()
            );
        }
    }
}

#[test]
fn no_two_files_depend_on_each_other() {
    let files = module_files();
    let modules: Vec<String> = files.iter().map(|path| module(path)).collect();
    // A path depends on the module that it names, or else on the module that contains the named
    // item.
    let needs = |at: usize| {
        let own = modules[at].clone();
        let found = used(&files[at]).into_iter().filter_map(|path| {
            let exact = modules.iter().position(|module| *module == path);
            exact.or_else(|| {
                modules
                    .iter()
                    .position(|module| Some(&**module) == path.rsplit_once("::").map(|(m, _)| m))
            })
        });
        found
            .filter(|other| modules[*other] != own)
            .collect::<Vec<usize>>()
    };
    let needs: Vec<Vec<usize>> = (0..files.len()).map(needs).collect();
    for start in 0..files.len() {
        let mut open = needs[start].clone();
        let mut seen = vec![false; files.len()];
        while let Some(at) = open.pop() {
            assert!(
                at != start,
                "{} is part of a dependency cycle",
                files[start].display()
            );
            if !std::mem::replace(&mut seen[at], true) {
                open.extend(&needs[at]);
            }
        }
    }
}
