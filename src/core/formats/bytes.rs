//! Reads numbers and parts from text that is held as bytes.

/// Works like `str::parse`.
#[inline]
pub(in crate::core) fn parse<T: std::str::FromStr>(text: &[u8]) -> Option<T> {
    str::from_utf8(text).ok()?.parse().ok()
}

/// Parses up to four hexadecimal digits. Unlike `from_str_radix`, it accepts no sign.
#[inline]
pub(in crate::core) fn parse_hex(digits: &[u8]) -> Option<u16> {
    digits.iter().try_fold(0, |sum, digit| {
        Some(sum << 4 | char::from(*digit).to_digit(16)? as u16)
    })
}

/// Returns the number of decimal digits that `text` begins with.
#[inline]
pub(in crate::core) fn count_digits(text: &[u8]) -> usize {
    text.iter().take_while(|byte| byte.is_ascii_digit()).count()
}

/// Splits `text` before the first of `separators`, or else at its end.
pub(in crate::core) fn split_at_any<'a>(text: &'a [u8], separators: &[u8]) -> (&'a [u8], &'a [u8]) {
    text.split_at(
        text.iter()
            .take_while(|byte| !separators.contains(byte))
            .count(),
    )
}
