//! Avro's variable-length integers, and the text formats of binary values.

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

const NOT_A_DIGIT: u8 = 0xff;

/// Returns a table of the value of each digit in `alphabets`.
const fn digit_values(alphabets: [&[u8]; 2]) -> [u8; 256] {
    let mut values = [NOT_A_DIGIT; 256];
    let mut value = 0;
    while value < alphabets[0].len() {
        values[alphabets[0][value] as usize] = value as u8;
        values[alphabets[1][value] as usize] = value as u8;
        value += 1;
    }
    values
}

const BASE64: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
const BASE64_URL: &[u8] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
static BASE64_VALUES: [u8; 256] = digit_values([BASE64, BASE64_URL]);
static HEX_VALUES: [u8; 256] = digit_values([b"0123456789abcdef", b"0123456789ABCDEF"]);

#[inline]
fn hex_byte(high: u8, low: u8) -> Option<u8> {
    let (high, low) = (HEX_VALUES[usize::from(high)], HEX_VALUES[usize::from(low)]);
    (high | low != NOT_A_DIGIT).then_some(high << 4 | low)
}

/// Appends the bytes that pairs of hexadecimal digits denote.
pub(super) fn from_hex(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let (pairs, rest) = text.as_bytes().as_chunks::<2>();
    for [high, low] in pairs {
        out.push(hex_byte(*high, *low)?);
    }
    rest.is_empty().then_some(())
}

/// Appends the bytes that base64 denotes, in either alphabet of RFC 4648. Padding is optional, and
/// line breaks are skipped, because PostgreSQL's `encode` inserts them.
pub(super) fn from_base64(text: &str, out: &mut Vec<u8>) -> Option<()> {
    let (mut bits, mut count, mut padding) = (0_u32, 0, 0);
    for byte in text.bytes() {
        match (byte, BASE64_VALUES[usize::from(byte)]) {
            (b'\n' | b'\r', _) => {}
            (b'=', _) => padding += 1,
            (_, value) if value == NOT_A_DIGIT || padding > 0 => return None,
            (_, value) => {
                bits = bits << 6 | u32::from(value);
                count += 6;
                if count >= 8 {
                    count -= 8;
                    out.push((bits >> count) as u8);
                    bits &= (1 << count) - 1;
                }
            }
        }
    }
    (count < 6 && bits == 0 && (padding == 0 || padding == count / 2)).then_some(())
}

/// Parses a UUID in the format of RFC 9562, in either case.
#[inline]
pub(super) fn parse_uuid(text: &str) -> Option<[u8; 16]> {
    const PAIRS: [usize; 16] = [0, 2, 4, 6, 9, 11, 14, 16, 19, 21, 24, 26, 28, 30, 32, 34];
    let text: &[u8; 36] = text.as_bytes().try_into().ok()?;
    let mut bytes = [0; 16];
    for (byte, at) in bytes.iter_mut().zip(PAIRS) {
        *byte = hex_byte(text[at], text[at + 1])?;
    }
    ([text[8], text[13], text[18], text[23]] == *b"----").then_some(bytes)
}

pub(super) fn format_uuid(bytes: [u8; 16]) -> String {
    let mut text = format!("{:032x}", u128::from_be_bytes(bytes));
    for at in [8, 13, 18, 23] {
        text.insert(at, '-');
    }
    text
}
