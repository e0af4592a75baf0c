//! Stores the witness record in a file.

use std::io::Write;
use std::path::{Path, PathBuf};

use super::record::witness_unavailable;
use crate::config::read_limited;
use crate::error::Result;

pub(crate) fn read_file(path: &Path) -> Result<Option<Vec<u8>>> {
    match read_limited(path) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => Ok(None),
        Err(e) => Err(witness_unavailable(
            &format!("could not read witness file {}", path.display()),
            e,
        )),
    }
}

/// Replaces the file atomically and durably: writes `temporary`, renames it (POSIX), and syncs the
/// directory.
pub(crate) fn write_file(path: &Path, temporary: &Path, bytes: &[u8]) -> std::io::Result<()> {
    let mut file = std::fs::File::create(temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(temporary, path)?;
    let folder = path
        .parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    std::fs::File::open(folder)?.sync_all()
}

/// Returns the path of the temporary file. It includes the slot name, so that two workers never
/// share one.
pub(crate) fn temporary_path(path: &Path, slot: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{slot}.new"));
    PathBuf::from(name)
}
