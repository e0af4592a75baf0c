//! The version and the commit of this build.

use std::sync::LazyLock;

/// The commit that `build.rs` has found, abbreviated. It ends in `-dirty` if the sources differed from it.
pub(crate) const COMMIT: Option<&str> = option_env!("OUTBOX_BUILT_FROM");

/// Returns the text that `--version` prints after the program's name.
pub(crate) fn long() -> &'static str {
    static TEXT: LazyLock<String> = LazyLock::new(|| {
        let commit = COMMIT.map_or(String::new(), |commit| format!(" (commit {commit})"));
        format!("{}{commit}", env!("CARGO_PKG_VERSION"))
    });
    &TEXT
}
