//! The file for the rows of a large transaction.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;

use crate::core::updates::{SpillError, SpillFile};

/// A file in `TMPDIR`, which is created when it is first needed. It has no name, so it disappears even
/// if the process is killed.
#[derive(Default)]
pub(super) struct TemporaryFile(Option<File>);

impl TemporaryFile {
    fn with(&mut self, access: impl FnOnce(&File) -> io::Result<()>) -> Result<(), SpillError> {
        let failed = |e| SpillError(format!("directory {}: {e}", std::env::temp_dir().display()));
        let file = match &mut self.0 {
            Some(file) => file,
            none => none.insert(tempfile::tempfile().map_err(failed)?),
        };
        access(file).map_err(failed)
    }
}

impl SpillFile for TemporaryFile {
    fn write_at(&mut self, at: u64, bytes: &[u8]) -> Result<(), SpillError> {
        self.with(|file| file.write_all_at(bytes, at))
    }

    fn read_at(&mut self, at: u64, bytes: &mut [u8]) -> Result<(), SpillError> {
        self.with(|file| file.read_exact_at(bytes, at))
    }

    fn discard(&mut self) {
        self.0 = None;
    }
}
