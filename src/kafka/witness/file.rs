//! Stores the witness record in a file.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::config::read_limited;
use crate::error::{Error, Result};

pub(super) fn read_file(path: &Path) -> Result<Option<Vec<u8>>> {
    match read_limited(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some).map_err(|e| could_not("read", path, e)),
    }
}

/// Replaces the file atomically and durably: writes a temporary file, renames it (POSIX), and syncs
/// the directory. Blocks.
pub(super) fn write_file(path: &Path, slot: &str, bytes: &[u8]) -> Result<()> {
    let temporary = temporary_path(path, slot);
    let replace = || {
        let mut file = create_anew(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, path)?;
        let folder = path.parent().filter(|p| !p.as_os_str().is_empty());
        File::open(folder.unwrap_or(Path::new(".")))?.sync_all()
    };
    replace().map_err(|e| could_not("write", path, e))
}

pub(super) fn check_writable(path: &Path, slot: &str) -> Result<()> {
    let temporary = temporary_path(path, slot);
    let tried = create_anew(&temporary).and_then(|_| fs::remove_file(&temporary));
    tried.map_err(|e| could_not("write", path, e))
}

/// Creates a file without following a link of that name, which the owner of the directory might have
/// left for a command that runs as root.
fn create_anew(path: &Path) -> io::Result<File> {
    match fs::remove_file(path) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => File::create_new(path),
    }
}

/// Returns the path of the temporary file. It includes the slot name, so that two workers never
/// share one.
fn temporary_path(path: &Path, slot: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(format!(".{slot}.new"));
    name.into()
}

fn could_not(verb: &str, path: &Path, e: io::Error) -> Error {
    Error::transient(format!("could not {verb} witness file {}", path.display())).with_source(e)
}
