//! The programs of earlier releases, which `scripts/released.sh` builds from git.

use std::ffi::OsString;
use std::process::Command;

use super::servers::ROOT;

/// Returns the path of a release's program, or why it cannot be built. The first call takes minutes.
pub fn program(commit: &str) -> Result<OsString, String> {
    let script = format!("{ROOT}/scripts/released.sh");
    let output = Command::new(script).arg(commit).output().unwrap();
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout).into())
    } else {
        Err(text(&output.stderr))
    }
}

/// Builds the releases that tests run, and returns why that is impossible. They share most of a build.
pub fn missing() -> Option<String> {
    ["a8700472", "1b62d7af", "3c08a5d7", "4e5ef079"]
        .into_iter()
        .find_map(|commit| program(commit).err())
}
