//! Reads files, up to a size limit, and decodes text, which editors might save with a byte order
//! mark, in UTF-16 or in a legacy code page.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;

use crate::core::Diagnostic;
use crate::error::{Error, Result};

/// The limit in MiB. It is many times the size of a system's CA bundle, and parsing that much TOML is still quick.
const MAX_MIB: u64 = 4;
const MAX_BYTES: u64 = MAX_MIB << 20;

/// Reads a whole file. Returns [`ErrorKind::FileTooLarge`] as soon as the size limit is
/// exceeded, even for an endless device or pipe.
pub(crate) fn read_limited(path: &Path) -> io::Result<Vec<u8>> {
    read_to_limit(File::open(path)?)
}

/// Reads a stream to its end, with the limit of [`read_limited`].
pub(super) fn read_to_limit(stream: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if stream.take(MAX_BYTES + 1).read_to_end(&mut bytes)? as u64 > MAX_BYTES {
        return Err(io::Error::new(
            ErrorKind::FileTooLarge,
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
        Err(e) if e.kind() == ErrorKind::FileTooLarge => Err(e),
        _ => Ok(()),
    }
}

/// Reads and decodes a text file. `what` describes the file in errors.
pub(crate) fn read(path: &Path, what: &str) -> Result<String> {
    let file = format!("{what} {}", path.display());
    let file = file.trim();
    let bytes = read_limited(path).map_err(|e| {
        let hint = match e.kind() {
            ErrorKind::FileTooLarge => "shorten the file, if it is the one that you meant",
            _ => "correct the path, or make the file readable by this user",
        };
        Error::usage(format!("could not read {file}"))
            .with_source(e)
            .with_hint(hint)
    })?;
    decode(&bytes).map_err(|e| Error::usage(e.prefixed(file)))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The error's message continues the file's name.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, Diagnostic> {
    let as_utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.as_chunks().0.iter().copied().map(unit);
        String::from_utf16(&Vec::from_iter(units)).or(Err(" is not valid UTF-16".to_owned()))
    };
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => as_utf8(rest),
        [0xff, 0xfe, rest @ ..] => as_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => as_utf16(rest, u16::from_be_bytes),
        _ => as_utf8(bytes),
    }
    .map_err(|problem| Diagnostic::new(problem).with_hint("save the file as UTF-8"))
}

fn as_utf8(bytes: &[u8]) -> Result<String, String> {
    // A code page cannot be detected reliably, and a wrong guess would change names and passwords.
    let (at, problem) = match (
        bytes.iter().position(|byte| *byte == 0),
        str::from_utf8(bytes),
    ) {
        (Some(at), _) => (
            at,
            "found a NUL byte, which suggests UTF-16 without a byte order mark",
        ),
        (None, Err(e)) => (e.valid_up_to(), "invalid UTF-8"),
        (None, Ok(text)) => return Ok(text.to_owned()),
    };
    let line = bytes[..at].split(|byte| *byte == b'\n').count();
    Err(format!(", line {line}: {problem}"))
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
            ErrorKind::FileTooLarge
        );
    }

    #[test]
    fn an_oversized_file_and_a_missing_one_get_different_advice() {
        let error = |path: &str| read(Path::new(path), "file").unwrap_err().line();
        assert!(error("/dev/zero").contains("shorten the file"));
        assert!(error("/no/such/file").contains("correct the path"));
    }

    #[test]
    fn the_encoding_follows_the_byte_order_mark_and_is_never_guessed() {
        let text = "slot = 'ä'\n";
        let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let marked = [
            text.as_bytes().to_vec(),
            [&[0xef, 0xbb, 0xbf], text.as_bytes()].concat(),
            [&[0xff, 0xfe][..], &little].concat(),
            [&[0xfe, 0xff][..], &big].concat(),
        ];
        for bytes in marked {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:?}");
        }
        let latin1 = b"a = 1\nb = '\xe4'\n";
        assert_eq!(
            decode(latin1).unwrap_err().to_string(),
            ", line 2: invalid UTF-8; save the file as UTF-8"
        );
        assert!(
            decode(&little)
                .unwrap_err()
                .message()
                .contains("UTF-16 without a byte order mark")
        );
    }
}
