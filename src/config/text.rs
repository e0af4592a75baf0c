//! Decodes text files, which editors might save with a byte order mark, in UTF-16 or in a legacy
//! code page.

use std::path::Path;

use super::size::read_limited;
use crate::error::{Error, Result};

/// Reads and decodes a text file. `what` describes the file in errors.
pub(crate) fn read(path: &Path, what: &str) -> Result<String> {
    let description = format!("{what} {}", path.display());
    let bytes = read_limited(path).map_err(|e| {
        Error::usage(format!("could not read {}", description.trim())).with_source(e)
    })?;
    decode(&bytes).map_err(|e| Error::usage(format!("{}{e}", description.trim())))
}

/// Decodes UTF-8, or UTF-16 with a byte order mark. The error is text to append to the file's name.
pub(crate) fn decode(bytes: &[u8]) -> Result<String, String> {
    let as_utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let units = bytes.chunks_exact(2).map(|pair| unit([pair[0], pair[1]]));
        let text: Result<String, _> = char::decode_utf16(units).collect();
        text.map_err(|_| " is not valid UTF-16; save the file as UTF-8".to_owned())
    };
    match bytes {
        [0xef, 0xbb, 0xbf, rest @ ..] => as_utf8(rest),
        [0xff, 0xfe, rest @ ..] => as_utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => as_utf16(rest, u16::from_be_bytes),
        _ => as_utf8(bytes),
    }
}

fn as_utf8(bytes: &[u8]) -> Result<String, String> {
    // A code page cannot be detected reliably, and a wrong guess would change names and passwords.
    let line = |end: usize| 1 + bytes[..end].iter().filter(|b| **b == b'\n').count();
    if let Some(at) = bytes.iter().position(|b| *b == 0) {
        let line = line(at);
        return Err(format!(
            ", line {line}: found a NUL byte, which suggests UTF-16 without a byte order mark; save the file as UTF-8"
        ));
    }
    let text = std::str::from_utf8(bytes).map(str::to_owned);
    text.map_err(|e| {
        format!(
            ", line {}: invalid UTF-8; save the file as UTF-8",
            line(e.valid_up_to())
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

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
            decode(latin1).unwrap_err(),
            ", line 2: invalid UTF-8; save the file as UTF-8"
        );
        assert!(
            decode(&little)
                .unwrap_err()
                .contains("UTF-16 without a byte order mark")
        );
    }
}
