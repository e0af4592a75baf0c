//! Finds the commit that is being built, and passes it to `src/version.rs`.
//!
//! Cargo recompiles the whole crate whenever it reruns this script. So only a release build of the
//! worker asks git, and no other build depends on the repository. Cargo runs the script in the
//! package's root.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

/// The variable that supplies the commit. If it is empty, the build names none.
const VARIABLE: &str = "OUTBOX_COMMIT";
/// The files that the program is built from.
const SOURCES: [&str; 5] = ["Cargo.lock", "Cargo.toml", "build.rs", "migrations", "src"];
/// The number of digits that are shown of a hash.
const DIGITS: usize = 12;

struct Commit {
    hash: String,
    is_dirty: bool,
}

fn main() {
    // Without any such line, Cargo would rerun the script after a change to any file.
    println!("cargo::rerun-if-changed=build.rs");
    if env::var_os("CARGO_FEATURE_WORKER").is_none() {
        return;
    }
    println!("cargo::rerun-if-env-changed={VARIABLE}");
    let commit = if let Ok(text) = env::var(VARIABLE) {
        from_variable(&text)
    } else if let Ok(json) = fs::read_to_string(".cargo_vcs_info.json") {
        from_package(&json)
    } else if env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        from_checkout()
    } else {
        None
    };
    if let Some(Commit { hash, is_dirty }) = commit {
        let suffix = if is_dirty { "-dirty" } else { "" };
        println!("cargo::rustc-env=OUTBOX_BUILT_FROM={hash:.DIGITS$}{suffix}");
    }
}

fn from_variable(text: &str) -> Option<Commit> {
    if text.is_empty() {
        return None;
    }
    let hash = text.strip_suffix("-dirty").unwrap_or(text);
    if hash.len() < 7 || !hash.chars().all(|c| c.is_ascii_hexdigit()) {
        println!("cargo::error={VARIABLE} must be a commit's hash, but it is {text:?}");
        return None;
    }
    Some(Commit {
        hash: hash.to_owned(),
        is_dirty: hash != text,
    })
}

/// Reads the file that `cargo package` adds to a crate (Cargo Book, "cargo package").
fn from_package(json: &str) -> Option<Commit> {
    let json = String::from_iter(json.split_whitespace());
    // A crate that was packaged from a subdirectory has the commit of another project.
    if !json.contains(r#""path_in_vcs":"""#) {
        return None;
    }
    let (_, rest) = json.split_once(r#""sha1":""#)?;
    Some(Commit {
        hash: rest.split_once('"')?.0.to_owned(),
        is_dirty: json.contains(r#""dirty":true"#),
    })
}

fn from_checkout() -> Option<Commit> {
    let hash = git(&["rev-parse", "--verify", "HEAD"])?;
    // A commit or a checkout changes one of these.
    for name in ["HEAD", "refs/heads", "reftable"] {
        rerun_if_changed(&git(&["rev-parse", "--git-path", name])?);
    }
    for path in SOURCES {
        rerun_if_changed(path);
    }
    let changes = git(&[&["status", "--porcelain", "--"], &SOURCES[..]].concat())?;
    Some(Commit {
        hash,
        is_dirty: !changes.is_empty(),
    })
}

/// Ignores a missing path, for which Cargo would rerun the script in every build.
fn rerun_if_changed(path: &str) {
    if Path::new(path).exists() {
        println!("cargo::rerun-if-changed={path}");
    }
}

/// Returns git's output, or `None` if git fails or is not installed.
fn git(arguments: &[&str]) -> Option<String> {
    // With `--git-dir`, git does not fall back on a repository that merely contains this directory.
    let options = ["--git-dir=.git", "--work-tree=.", "--no-optional-locks"];
    let output = Command::new("git")
        .args(options)
        .args(arguments)
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
