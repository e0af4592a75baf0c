//! Keeps a test from passing by not running.

use std::fs::OpenOptions;
use std::io::Write as _;

/// Reports a test that cannot run on this machine. `scripts/test.sh` lists the file
/// `OUTBOX_SKIPPED` at its end.
///
/// # Panics
/// With `CI=true`, where every test must run.
pub fn skip(test: &str, reason: &str) {
    let line = format!("{test}: {}\n", reason.replace('\n', " "));
    if let Some(path) = std::env::var_os("OUTBOX_SKIPPED") {
        let file = OpenOptions::new().append(true).create(true).open(path);
        file.unwrap().write_all(line.as_bytes()).unwrap();
    } else {
        eprint!("skipped {line}");
    }
    let is_ci = std::env::var_os("CI").is_some_and(|value| value == "true");
    assert!(!is_ci, "{test} must run with CI=true: {reason}");
}
