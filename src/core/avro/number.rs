//! Converts between decimal text and integers exactly, without floating point.

use num_bigint::{BigInt, Sign};

use super::failure::Misfit;
use super::limits::MAX_DIGITS;

/// The maximum number of digits of a `long`.
const LONG_DIGITS: usize = 19;

/// The parts of a JSON number.
pub(super) struct DecimalText<'a> {
    is_negative: bool,
    whole: &'a [u8],
    fraction: &'a [u8],
    exponent: i64,
}

impl<'a> DecimalText<'a> {
    /// Splits `text`, which must have the syntax of a JSON number.
    pub(super) fn new(text: &'a str) -> Self {
        let digits = |bytes: &'a [u8]| {
            bytes.split_at(bytes.iter().take_while(|b| b.is_ascii_digit()).count())
        };
        let is_negative = text.starts_with('-');
        let (whole, rest) = digits(&text.as_bytes()[usize::from(is_negative)..]);
        let (fraction, rest) = digits(rest.strip_prefix(b".").unwrap_or(rest));
        // A larger exponent is out of range for any text within the size limit.
        let add = |sum: i64, digit: &u8| (sum * 10 + i64::from(digit - b'0')).min(1 << 40);
        let exponent = rest.iter().filter(|b| b.is_ascii_digit()).fold(0, add);
        let sign = if rest.get(1) == Some(&b'-') { -1 } else { 1 };
        DecimalText {
            is_negative,
            whole,
            fraction,
            exponent: sign * exponent,
        }
    }

    fn digits(&self) -> impl DoubleEndedIterator<Item = u8> {
        let digits = self.whole.iter().chain(self.fraction);
        digits.map(|digit| digit - b'0')
    }

    pub(super) fn is_zero(&self) -> bool {
        self.digits().all(|digit| digit == 0)
    }

    /// Returns the scale at which the number is written, such as 2 for `1.50`.
    pub(super) fn scale(&self) -> i64 {
        self.fraction.len() as i64 - self.exponent
    }

    /// Returns the digits of the integer that is this number times 10 to the power of `scale`.
    fn unscaled(&self, scale: i64, precision: usize) -> Result<impl Iterator<Item = u8>, Misfit> {
        let leading_zeros = self.digits().take_while(|digit| *digit == 0).count();
        let significant = self.whole.len() + self.fraction.len() - leading_zeros;
        let shift = scale - self.scale();
        let length = match significant {
            0 => 0,
            _ if shift < 0 && self.digits().rev().take(-shift as usize).any(|d| d != 0) => {
                return Err(Misfit::Inexact);
            }
            _ => significant as i64 + shift,
        };
        if length > precision as i64 {
            return Err(Misfit::Range);
        }
        let digits = self.digits().skip(leading_zeros);
        Ok(digits.chain(std::iter::repeat(0)).take(length as usize))
    }

    /// Appends the unscaled value as a big-endian two's-complement integer, in `size` bytes or in
    /// as few as possible.
    pub(super) fn write_unscaled(
        &self,
        scale: i64,
        precision: usize,
        size: Option<usize>,
        out: &mut Vec<u8>,
    ) -> Result<(), Misfit> {
        let sign = if self.is_negative {
            Sign::Minus
        } else {
            Sign::Plus
        };
        let digits = Vec::from_iter(self.unscaled(scale, precision)?);
        let unscaled = BigInt::from_radix_be(sign, &digits, 10).expect("the digits are decimal");
        let bytes = unscaled.to_signed_bytes_be();
        let padding = size.map_or(Some(0), |size| size.checked_sub(bytes.len()));
        let extension = if unscaled.sign() == Sign::Minus {
            0xff
        } else {
            0
        };
        out.resize(out.len() + padding.ok_or(Misfit::Range)?, extension);
        out.extend(bytes);
        Ok(())
    }
}

/// Converts a JSON number that has an integer value, such as `100`, `100.0` or `1e2`.
#[inline]
pub(super) fn to_long(text: &str) -> Result<i64, Misfit> {
    text.parse().or_else(|_| {
        let number = DecimalText::new(text);
        let digits = number.unscaled(0, LONG_DIGITS)?;
        let value = digits.fold(0, |sum, digit| sum * 10 + i128::from(digit));
        i64::try_from(if number.is_negative { -value } else { value }).map_err(|_| Misfit::Range)
    })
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
