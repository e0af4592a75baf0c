//! Parses PostgreSQL's text output of arrays and `bytea`, and converts to and from base64.

use base64::Engine;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD};

use super::format::{ConvertError, Result};
use crate::core::formats::bytes::{parse_hex, split_at_any};

/// Calls `each` for every element of an array such as `{a,"b c",NULL}`, with `None` for NULL.
pub(super) fn elements(text: &[u8], mut each: impl FnMut(Option<&[u8]>) -> Result) -> Result {
    let invalid = || ConvertError::invalid("a valid array");
    // An array whose lower bound is not 1 is printed as `[0:1]={a,b}`.
    let body = match text {
        [b'[', ..] => text.splitn(2, |&byte| byte == b'=').nth(1),
        _ => Some(text),
    };
    let Some([b'{', rest @ .., b'}']) = body else {
        return Err(invalid());
    };
    let (mut rest, mut unquoted) = (rest, Vec::new());
    while let [first, after @ ..] = rest {
        rest = match first {
            b'{' => {
                return Err(ConvertError::new(
                    "contains a multidimensional array, whose elements Debezium drops",
                ));
            }
            b'"' => {
                let after = unquote(after, &mut unquoted).ok_or_else(invalid)?;
                each(Some(&unquoted))?;
                after
            }
            _ => {
                let (element, after) = split_at_any(rest, b",");
                each((element != b"NULL").then_some(element))?;
                after
            }
        };
        rest = match rest {
            [] => rest,
            [b',', after @ ..] if !after.is_empty() => after,
            _ => return Err(invalid()),
        };
    }
    Ok(())
}

/// Replaces `out` with the value of a quoted element, and returns the text after its closing quote.
fn unquote<'a>(mut text: &'a [u8], out: &mut Vec<u8>) -> Option<&'a [u8]> {
    out.clear();
    loop {
        out.push(match text.split_off_first()? {
            b'"' => return Some(text),
            b'\\' => *text.split_off_first()?,
            byte => *byte,
        });
    }
}

/// Returns base64 in the standard alphabet, with padding (RFC 4648, section 4).
pub(in crate::core) fn base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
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
pub(in crate::core) fn bytea(mut text: &[u8], out: &mut Vec<u8>) {
    if let Some(hex) = text.strip_prefix(b"\\x") {
        let pairs = hex.as_chunks::<2>().0.iter();
        return out.extend(pairs.map(|pair| parse_hex(pair).unwrap_or(0) as u8));
    }
    let digit = |byte: &u8| byte - b'0';
    loop {
        let byte;
        (byte, text) = match text {
            [
                b'\\',
                a @ b'0'..=b'3',
                b @ b'0'..=b'7',
                c @ b'0'..=b'7',
                rest @ ..,
            ] => (digit(a) << 6 | digit(b) << 3 | digit(c), rest),
            [b'\\', byte @ b'\\', rest @ ..] | [byte, rest @ ..] => (*byte, rest),
            [] => return,
        };
        out.push(byte);
    }
}
