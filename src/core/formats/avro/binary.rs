//! Avro's variable-length integers, and the text formats of binary values.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};

use crate::core::formats::bytes::parse_hex;

/// Appends an `int` or a `long`: zig-zag coded, in groups of seven bits.
#[inline]
pub(super) fn write_long(value: i64, out: &mut Vec<u8>) {
    let mut bits = ((value << 1) ^ (value >> 63)) as u64;
    while bits >= 0x80 {
        out.push(bits as u8 | 0x80);
        bits >>= 7;
    }
    out.push(bits as u8);
}

/// Consumes an `int` or a `long`.
pub(super) fn read_long(input: &mut &[u8]) -> Option<i64> {
    let mut bits = 0_u128;
    for shift in (0..70).step_by(7) {
        let byte = *input.split_off_first()?;
        bits |= u128::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            let bits = u64::try_from(bits).ok()?;
            return Some((bits >> 1) as i64 ^ -((bits & 1) as i64));
        }
    }
    None
}

/// Appends `bytes` or a `string`.
#[inline]
pub(super) fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_long(bytes.len() as i64, out);
    out.extend_from_slice(bytes);
}

/// Inserts a count or a length before the bytes from `at` on.
pub(super) fn insert_count(at: usize, count: usize, out: &mut Vec<u8>) {
    let end = out.len();
    write_long(count as i64, out);
    let length = out.len() - end;
    out[at..].rotate_right(length);
}

/// Returns the bytes that `\x` and pairs of hexadecimal digits denote, or else base64 in either
/// alphabet of RFC 4648. Padding is optional, and line breaks are skipped, because PostgreSQL's
/// `encode` inserts them.
pub(super) fn parse_bytes(text: &[u8]) -> Option<Vec<u8>> {
    if let Some(hex) = text.strip_prefix(b"\\x") {
        return hex
            .chunks(2)
            .map(|pair| Some(parse_hex(pair.get(..2)?)? as u8))
            .collect();
    }
    let standard = Vec::from_iter(text.iter().filter_map(|byte| match byte {
        b'\n' | b'\r' => None,
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        other => Some(*other),
    }));
    let engine = if standard.ends_with(b"=") {
        &STANDARD
    } else {
        &STANDARD_NO_PAD
    };
    engine.decode(standard).ok()
}
