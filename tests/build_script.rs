//! Builds a tiny program with this crate's `build.rs` and `src/version.rs`, and checks which commit it
//! names and when Cargo recompiles it. The tests need git.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

const MANIFEST: &str = r#"
[workspace]
[package]
name = "tiny"
version = "1.2.3"
edition = "2024"
[features]
default = ["worker"]
worker = []
"#;
const MAIN: &str = r#"mod version; fn main() { print!("{}", version::long()) }"#;
const WITHOUT_COMMIT: &str = "1.2.3";

/// Returns the result of a command that must succeed, as stdout and stderr. The command sees neither
/// the user's git configuration nor the repository of a hook that runs the tests.
fn run(folder: &Path, command: &mut Command) -> (String, String) {
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"GIT_") {
            command.env_remove(name);
        }
    }
    command
        .current_dir(folder)
        .env("GIT_CONFIG_GLOBAL", "/dev/null");
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (text(output.stdout), text(output.stderr))
}

fn git(folder: &Path, line: &str) -> String {
    let line = format!("-c user.name=test -c user.email=test@example.com {line}");
    run(folder, Command::new("git").args(line.split(' '))).0
}

fn cargo(line: &str) -> Command {
    let mut command = Command::new(env!("CARGO"));
    command
        .args(line.split(' '))
        .args(["--offline", "--color=never", "--target-dir=target"]);
    command
        .env_remove("OUTBOX_COMMIT")
        .env_remove("OUTBOX_BUILT_FROM");
    command
}

/// Creates a repository with the package at `path` in it, and returns the package's directory.
fn package(repository: &str, path: &str) -> PathBuf {
    let repository = Path::new(env!("CARGO_TARGET_TMPDIR")).join(repository);
    if repository.exists() {
        fs::remove_dir_all(&repository).unwrap();
    }
    let package = repository.join(path);
    fs::create_dir_all(package.join("src")).unwrap();
    for (name, text) in [
        (".gitignore", "/target"),
        ("Cargo.toml", MANIFEST),
        ("build.rs", include_str!("../build.rs")),
        ("src/main.rs", MAIN),
        ("src/version.rs", include_str!("../src/version.rs")),
    ] {
        fs::write(package.join(name), text).unwrap();
    }
    run(
        &package,
        Command::new(env!("CARGO")).args(["generate-lockfile", "--offline"]),
    );
    git(&repository, "init");
    git(&repository, "add --all");
    commit(&repository);
    package
}

/// Commits, and returns the version that names the new commit.
fn commit(folder: &Path) -> String {
    git(folder, "commit --allow-empty --message=test");
    format!("1.2.3 (commit {})", &git(folder, "rev-parse HEAD")[..12])
}

fn release_version(folder: &Path) -> String {
    run(folder, &mut cargo("run --release")).0
}

fn compiles(folder: &Path, line: &str) -> bool {
    run(folder, &mut cargo(line)).1.contains("Compiling")
}

/// Packages the crate, and returns the version of a program that is built from it.
fn packaged_version(folder: &Path) -> String {
    run(folder, &mut cargo("package --allow-dirty --no-verify"));
    let archives = folder.join("target/package");
    run(
        &archives,
        Command::new("tar").args(["-xzf", "tiny-1.2.3.crate"]),
    );
    release_version(&archives.join("tiny-1.2.3"))
}

#[test]
fn a_release_build_follows_the_checkout() {
    let folder = &package("checkout", "");
    let first = commit(folder);
    assert_eq!(release_version(folder), first);
    git(folder, "pack-refs --all");
    assert_eq!(release_version(folder), first);
    assert!(!compiles(folder, "build --release"));
    let second = commit(folder);
    assert_eq!(release_version(folder), second);
    git(folder, "checkout HEAD~");
    assert_eq!(release_version(folder), first);
    fs::write(folder.join("src/main.rs"), format!("{MAIN}\n")).unwrap();
    assert_eq!(release_version(folder), first.replace(')', "-dirty)"));
}

#[test]
fn a_commit_recompiles_neither_a_debug_build_nor_the_library() {
    let folder = &package("cached", "");
    for line in ["build", "build --release --no-default-features"] {
        assert!(compiles(folder, line), "{line}");
        fs::write(folder.join("README.md"), line).unwrap();
        commit(folder);
        assert!(!compiles(folder, line), "{line}");
    }
    assert_eq!(run(folder, &mut cargo("run")).0, WITHOUT_COMMIT);
}

#[test]
fn a_crate_names_the_commit_that_it_was_packaged_from() {
    let folder = &package("packaged", "");
    let version = commit(folder);
    assert_eq!(packaged_version(folder), version);
    fs::write(folder.join("src/main.rs"), format!("{MAIN}\n")).unwrap();
    fs::remove_dir_all(folder.join("target")).unwrap();
    assert_eq!(packaged_version(folder), version.replace(')', "-dirty)"));
}

#[test]
fn the_commit_of_a_surrounding_repository_is_not_named() {
    let folder = &package("vendored", "vendor/tiny");
    assert_eq!(release_version(folder), WITHOUT_COMMIT);
    assert_eq!(packaged_version(folder), WITHOUT_COMMIT);
}

#[test]
fn the_variable_overrides_the_checkout_and_must_be_a_hash() {
    let folder = &package("variable", "");
    for (value, version) in [
        ("0123456789abcdef", "1.2.3 (commit 0123456789ab)"),
        ("0123456-dirty", "1.2.3 (commit 0123456-dirty)"),
        ("", WITHOUT_COMMIT),
    ] {
        let (printed, _) = run(folder, cargo("run --release").env("OUTBOX_COMMIT", value));
        assert_eq!(printed, version);
    }
    let mut build = cargo("build --release");
    let output = build
        .current_dir(folder)
        .env("OUTBOX_COMMIT", "main")
        .output()
        .unwrap();
    let error = String::from_utf8(output.stderr).unwrap();
    assert!(
        !output.status.success() && error.contains("must be a commit's hash"),
        "{error}"
    );
}
