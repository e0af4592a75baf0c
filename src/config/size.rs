//! The size limit for every file that the program reads.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

/// The limit in MiB. It is many times the size of a system's CA bundle, and parsing that much TOML is still quick.
const MAX_MIB: u64 = 4;
const MAX_BYTES: u64 = MAX_MIB << 20;

/// Reads a whole file. Returns [`io::ErrorKind::FileTooLarge`] as soon as the size limit is
/// exceeded, even for an endless device or pipe.
pub(crate) fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    read_to_limit(File::open(path)?)
}

/// Reads a stream to its end, with the limit of [`read_limited`].
pub(super) fn read_to_limit(stream: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if stream.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
        return Err(io::Error::new(
            io::ErrorKind::FileTooLarge,
            format!("it exceeds the size limit of {MAX_MIB} MiB"),
        ));
    }
    Ok(bytes)
}

/// Applies the size limit to a file that a library will read, and leaves other errors to that
/// library. A pipe is not checked, because that would consume its content.
pub(crate) fn check_size(path: &Path) -> io::Result<()> {
    if path.metadata().is_ok_and(|file| file.file_type().is_fifo()) {
        return Ok(());
    }
    match read_limited(path) {
        Err(e) if e.kind() == io::ErrorKind::FileTooLarge => Err(e),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_itself_is_accepted() {
        let read =
            |bytes| read_to_limit(io::repeat(b'#').take(bytes)).map(|read| read.len() as u64);
        assert_eq!(read(MAX_BYTES).unwrap(), MAX_BYTES);
        assert_eq!(
            read(MAX_BYTES + 1).unwrap_err().kind(),
            io::ErrorKind::FileTooLarge
        );
    }
}
