//! Reads files up to a size limit, and decodes their text.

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
/// It quotes nothing, because the file can hold a secret.
fn decode(bytes: &[u8]) -> Result<String, Diagnostic> {
    let (text, encoding, is_malformed) = encoding_rs::UTF_8.decode(bytes);
    let (invalid, problem) = if is_malformed {
        let problem = format!("invalid {}", encoding.name());
        (char::REPLACEMENT_CHARACTER, problem)
    } else {
        ('\0', "a text file cannot contain a NUL byte".to_owned())
    };
    let Some((before, _)) = text.split_once(invalid) else {
        return Ok(text.into_owned());
    };
    let line = before.split('\n').count();
    Err(Diagnostic::new(format!(", line {line}: {problem}")).with_hint("save the file as UTF-8"))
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
        let cut_short = [&[0xff, 0xfe][..], &little, b"a"].concat();
        for (bytes, problem) in [
            (&b"a = 1\nb = '\xe4'\n"[..], "line 2: invalid UTF-8"),
            (&cut_short, "line 2: invalid UTF-16LE"),
            (
                b"a\0=\x001\0",
                "line 1: a text file cannot contain a NUL byte",
            ),
        ] {
            assert_eq!(
                decode(bytes).unwrap_err().to_string(),
                format!(", {problem}; save the file as UTF-8")
            );
        }
    }
}
