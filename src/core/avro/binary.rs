//! Avro's variable-length integers, and the text formats of binary values.

use base64::Engine;
use base64::engine::general_purpose::{STANDARD, STANDARD_NO_PAD};
use uuid::Uuid;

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

/// Appends a placeholder for a count that is not yet known, and returns its offset.
#[inline]
pub(super) fn reserve_count(out: &mut Vec<u8>) -> usize {
    out.push(0);
    out.len() - 1
}

/// Replaces the placeholder at `at`. A count that needs more than one byte shifts the later bytes.
#[inline]
pub(super) fn set_count(at: usize, count: usize, out: &mut Vec<u8>) {
    if count < 64 {
        out[at] = count as u8 * 2;
        return;
    }
    let end = out.len();
    write_long(count as i64, out);
    let length = out.len() - end;
    let mut encoded = [0; 10];
    encoded[..length].copy_from_slice(&out[end..]);
    out.copy_within(at + 1..end, at + length);
    out[at..at + length].copy_from_slice(&encoded[..length]);
    out.pop();
}

/// Replaces the placeholder at `at` with the number of bytes that follow it.
pub(super) fn set_length(at: usize, out: &mut Vec<u8>) {
    set_count(at, out.len() - at - 1, out);
}

/// Appends the bytes that pairs of hexadecimal digits denote.
pub(super) fn from_hex(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    for [high, low] in pairs {
        out.push((digit(high)? << 4 | digit(low)?) as u8);
    }
    rest.is_empty().then_some(())
}

/// Appends the bytes that base64 denotes, in either alphabet of RFC 4648. Padding is optional, and
/// line breaks are skipped, because PostgreSQL's `encode` inserts them.
pub(super) fn from_base64(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let standard = text.bytes().filter_map(|byte| match byte {
        b'\n' | b'\r' => None,
        b'-' => Some(b'+'),
        b'_' => Some(b'/'),
        other => Some(other),
    });
    let text = Vec::from_iter(standard);
    let engine = if text.ends_with(b"=") {
        &STANDARD
    } else {
        &STANDARD_NO_PAD
    };
    engine.decode_vec(text, out).ok()
}

/// Parses a UUID in the hyphenated format of RFC 9562, in either case.
pub(super) fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    let uuid = Uuid::try_parse(text).ok()?;
    (text.len() == uuid::fmt::Hyphenated::LENGTH).then_some(uuid.into_bytes())
}
