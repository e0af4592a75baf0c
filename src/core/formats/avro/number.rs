//! Converts between decimal text and integers exactly, without floating point.

use num_bigint::{BigInt, Sign};

use super::failure::Misfit;
use super::limits::MAX_DIGITS;
use crate::core::formats::bytes::{parse, split_at_any};

/// The maximum number of digits of a `long`.
const LONG_DIGITS: usize = 19;

/// Returns the digits of a JSON number without its leading zeros and its exponent.
pub(super) fn significant_digits(number: &[u8]) -> impl Iterator<Item = u8> {
    let digits = split_at_any(number, b"eE")
        .0
        .iter()
        .filter(|byte| byte.is_ascii_digit());
    digits
        .map(|digit| digit - b'0')
        .skip_while(|digit| *digit == 0)
}

/// Returns the scale at which a JSON number is written, such as 2 for `1.50`.
pub(super) fn scale_of(number: &[u8]) -> i64 {
    let (mantissa, exponent) = split_at_any(number, b"eE");
    // A larger exponent is out of range for any text within the size limit.
    let add = |sum: i64, digit: &u8| (sum * 10 + i64::from(digit - b'0')).min(1 << 40);
    let shift = exponent
        .iter()
        .filter(|byte| byte.is_ascii_digit())
        .fold(0, add);
    let fraction = split_at_any(mantissa, b".").1.len().saturating_sub(1) as i64;
    if exponent.contains(&b'-') {
        fraction + shift
    } else {
        fraction - shift
    }
}

/// Returns the integer that is a JSON number times 10 to the power of `scale`.
pub(super) fn unscaled(number: &[u8], scale: i64, precision: usize) -> Result<BigInt, Misfit> {
    let mut digits = Vec::from_iter(significant_digits(number));
    let length = if digits.is_empty() {
        0
    } else {
        (digits.len() as i64 + scale - scale_of(number)).max(0) as usize
    };
    if digits.iter().skip(length).any(|digit| *digit != 0) {
        return Err(Misfit::Inexact);
    }
    if length > precision {
        return Err(Misfit::Range);
    }
    digits.resize(length, 0);
    let sign = if number[0] == b'-' {
        Sign::Minus
    } else {
        Sign::Plus
    };
    BigInt::from_radix_be(sign, &digits, 10).ok_or(Misfit::Type)
}

/// Converts a JSON number that has an integer value, such as `100`, `100.0` or `1e2`.
#[inline]
pub(super) fn to_long(number: &[u8]) -> Result<i64, Misfit> {
    parse(number).map_or_else(
        || {
            unscaled(number, 0, LONG_DIGITS)?
                .try_into()
                .or(Err(Misfit::Range))
        },
        Ok,
    )
}

/// Formats a big-endian two's-complement integer, divided by 10 to the power of `scale`, as a JSON
/// number. Returns `None` if the integer is empty or too long.
pub(super) fn format_decimal(bytes: &[u8], scale: i64) -> Option<String> {
    let is_negative = *bytes.first().filter(|_| bytes.len() <= MAX_DIGITS)? >= 0x80;
    let digits = BigInt::from_signed_bytes_be(bytes).magnitude().to_string();
    let sign = if is_negative { "-" } else { "" };
    Some(match usize::try_from(scale) {
        Ok(0) => format!("{sign}{digits}"),
        Ok(scale @ ..=MAX_DIGITS) => {
            let digits = format!("{digits:0>width$}", width = scale + 1);
            let (whole, fraction) = digits.split_at(digits.len() - scale);
            format!("{sign}{whole}.{fraction}")
        }
        _ => format!("{sign}{digits}e{}", -i128::from(scale)),
    })
}
