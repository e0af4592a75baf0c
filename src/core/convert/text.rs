//! Encodes and decodes strings as Java's libraries do.

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD};

/// Returns whether Jackson escapes this byte: a quote, a backslash, a control character, or the
/// first byte of a character that needs a surrogate pair.
const fn needs_escape(byte: u8) -> bool {
    byte < 0x20 || byte == b'"' || byte == b'\\' || byte >= 0xf0
}

/// Appends `text` as a JSON string, escaped as by Jackson's `UTF8JsonGenerator`.
pub(super) fn json_string(text: &[u8], out: &mut Vec<u8>) {
    out.reserve(text.len() + 2);
    out.push(b'"');
    escape_json(text, out);
    out.push(b'"');
}

fn escape_json(text: &[u8], out: &mut Vec<u8>) {
    let mut from = 0;
    while let Some(at) = text[from..].iter().position(|&byte| needs_escape(byte)) {
        out.extend_from_slice(&text[from..from + at]);
        from += at;
        from += match text[from] {
            byte @ (b'"' | b'\\') => {
                out.extend_from_slice(&[b'\\', byte]);
                1
            }
            byte @ ..0x20 => {
                control(byte, out);
                1
            }
            _ => surrogates(&text[from..], out),
        };
    }
    out.extend_from_slice(&text[from..]);
}

fn control(byte: u8, out: &mut Vec<u8>) {
    let short = match byte {
        0x08 => b'b',
        b'\t' => b't',
        b'\n' => b'n',
        0x0c => b'f',
        b'\r' => b'r',
        _ => return unit(u16::from(byte), out),
    };
    out.extend_from_slice(&[b'\\', short]);
}

/// Appends one UTF-16 code unit as an escape, such as `\uD83D`.
fn unit(unit: u16, out: &mut Vec<u8>) {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    out.extend_from_slice(b"\\u");
    out.extend([12, 8, 4, 0].map(|shift| HEX[usize::from(unit >> shift & 15)]));
}

/// Escapes the four-byte character at the start of `text` as a surrogate pair, and returns the
/// number of bytes consumed. An invalid UTF-8 byte is copied unchanged.
fn surrogates(text: &[u8], out: &mut Vec<u8>) -> usize {
    let four = text
        .get(..4)
        .and_then(|four| std::str::from_utf8(four).ok());
    let Some(character) = four.and_then(|four| four.chars().next()) else {
        out.push(text[0]);
        return 1;
    };
    let mut units = [0; 2];
    character.encode_utf16(&mut units);
    units.iter().for_each(|&one| unit(one, out));
    4
}

/// Appends the content of a JSON string with its escapes normalized, as if Jackson had parsed and
/// rewritten it.
pub(super) fn rewrite_json(raw: &[u8], out: &mut Vec<u8>) {
    let mut from = 0;
    while let Some(at) = raw[from..]
        .iter()
        .position(|&byte| byte == b'\\' || byte >= 0xf0)
    {
        out.extend_from_slice(&raw[from..from + at]);
        from += at;
        from += match (raw[from], raw.get(from + 1)) {
            (b'\\', Some(b'/')) => {
                out.push(b'/');
                2
            }
            (b'\\', Some(b'u')) => {
                let code = hex(&raw[from + 2..]);
                match char::from_u32(u32::from(code)) {
                    Some(character) => {
                        escape_json(character.encode_utf8(&mut [0; 4]).as_bytes(), out)
                    }
                    None => unit(code, out),
                }
                6
            }
            (b'\\', Some(&byte)) => {
                out.extend_from_slice(&[b'\\', byte]);
                2
            }
            _ => surrogates(&raw[from..], out),
        };
    }
    out.extend_from_slice(&raw[from..]);
}

/// Parses the four hex digits after `\u`, which the JSON parser has already validated.
fn hex(digits: &[u8]) -> u16 {
    digits.iter().take(4).fold(0, |code, &digit| {
        code << 4
            | char::from(digit)
                .to_digit(16)
                .map_or(0, |digit| digit as u16)
    })
}

/// Decodes the content of a JSON string. An unpaired surrogate becomes `lone`, the character that
/// Java substitutes.
pub(super) fn decode_json(raw: &[u8], lone: char, out: &mut Vec<u8>) {
    let mut from = 0;
    while let Some(at) = raw[from..].iter().position(|&byte| byte == b'\\') {
        out.extend_from_slice(&raw[from..from + at]);
        from += at + 2;
        let character = match raw.get(from - 1) {
            Some(b'u') => {
                let (code, length) = code_point(&raw[from..]);
                from += length;
                char::from_u32(code).unwrap_or(lone)
            }
            Some(b'b') => '\u{8}',
            Some(b'f') => '\u{c}',
            Some(b'n') => '\n',
            Some(b'r') => '\r',
            Some(b't') => '\t',
            Some(&byte) => char::from(byte),
            None => break,
        };
        out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
    }
    out.extend_from_slice(raw.get(from..).unwrap_or_default());
}

/// Decodes the digits of a `\u` escape, or of two escapes that form a surrogate pair. Returns the
/// code point and the number of bytes consumed.
fn code_point(digits: &[u8]) -> (u32, usize) {
    let high = u32::from(hex(digits));
    let low = digits
        .get(4..6)
        .filter(|mark| *mark == b"\\u")
        .map(|_| u32::from(hex(&digits[6..])));
    match (high, low) {
        (0xd800..0xdc00, Some(low @ 0xdc00..0xe000)) => {
            (0x10000 + ((high - 0xd800) << 10) + (low - 0xdc00), 10)
        }
        _ => (high, 4),
    }
}

/// Appends a string as Kafka Connect's `Values` writes it inside a list.
pub(super) fn quoted(text: &[u8], out: &mut Vec<u8>) {
    out.push(b'"');
    for &byte in text {
        if matches!(byte, b'"' | b'\\') {
            out.push(b'\\');
        }
        out.push(byte);
    }
    out.push(b'"');
}

/// Appends base64 in the standard alphabet, with padding (RFC 4648, section 4).
pub(in crate::core) fn base64(bytes: &[u8], out: &mut Vec<u8>) {
    out.extend_from_slice(STANDARD.encode(bytes).as_bytes());
}

/// Decodes base64 in the standard alphabet, with or without padding (RFC 4648, section 4).
pub(in crate::core) fn decode_base64(text: &[u8]) -> Option<Vec<u8>> {
    const UNPADDED: GeneralPurpose = GeneralPurpose::new(
        &base64::alphabet::STANDARD,
        NO_PAD.with_decode_allow_trailing_bits(true),
    );
    let digits = match text {
        [digits @ .., b'=', b'='] | [digits @ .., b'='] if text.len().is_multiple_of(4) => digits,
        _ => text,
    };
    UNPADDED.decode(digits).ok()
}

/// Decodes the text output of a `bytea`, in either `bytea_output` format.
pub(super) fn bytea(text: &[u8], out: &mut Vec<u8>) {
    if let Some(hex) = text.strip_prefix(b"\\x") {
        let digit = |byte: u8| char::from(byte).to_digit(16).unwrap_or(0) as u8;
        out.extend(
            hex.chunks_exact(2)
                .map(|pair| digit(pair[0]) << 4 | digit(pair[1])),
        );
        return;
    }
    let mut rest = text;
    while let [first, after @ ..] = rest {
        rest = after;
        out.push(match (first, after) {
            (
                b'\\',
                [
                    a @ b'0'..=b'3',
                    b @ b'0'..=b'7',
                    c @ b'0'..=b'7',
                    after @ ..,
                ],
            ) => {
                rest = after;
                (a - b'0') << 6 | (b - b'0') << 3 | (c - b'0')
            }
            (b'\\', [b'\\', after @ ..]) => {
                rest = after;
                b'\\'
            }
            _ => *first,
        });
    }
}
