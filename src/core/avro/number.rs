//! Converts between decimal text and integers exactly, without floating point.

use super::failure::Misfit;
use super::limits::MAX_DIGITS;

/// The number of decimal digits that always fit in a `u64`, and the power of ten with as many zeros.
const GROUP_DIGITS: usize = 19;
const GROUP: u64 = 10_u64.pow(GROUP_DIGITS as u32);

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
        // The least significant limb is first. The last one in use is zero, and holds the sign.
        let mut limbs = [0_u64; MAX_DIGITS / GROUP_DIGITS + 2];
        let mut used = 1;
        let mut append = |group: u64, factor: u64| {
            let mut carry = u128::from(group);
            for limb in &mut limbs[..used] {
                carry += u128::from(*limb) * u128::from(factor);
                *limb = carry as u64;
                carry >>= 64;
            }
            used += usize::from(limbs[used - 1] != 0);
        };
        let (mut group, mut factor) = (0, 1);
        for digit in self.unscaled(scale, precision)? {
            (group, factor) = (group * 10 + u64::from(digit), factor * 10);
            if factor == GROUP {
                append(group, factor);
                (group, factor) = (0, 1);
            }
        }
        append(group, factor);
        let limbs = &mut limbs[..used];
        if self.is_negative {
            negate(limbs);
        }
        let sign = limbs[used - 1];
        let sign_bits = match limbs.iter().rposition(|limb| *limb != sign) {
            Some(at) => (used - 1 - at) * 64 + (limbs[at] ^ sign).leading_zeros() as usize,
            None => used * 64,
        };
        let needed = (used * 64 - sign_bits) / 8 + 1;
        let size = size.unwrap_or(needed);
        if size < needed {
            return Err(Misfit::Range);
        }
        let byte = |at: usize| (limbs.get(at / 8).unwrap_or(&sign) >> (at % 8 * 8)) as u8;
        out.extend((0..size).rev().map(byte));
        Ok(())
    }
}

/// Negates a two's-complement integer whose least significant limb is first.
fn negate(limbs: &mut [u64]) {
    let mut carry = true;
    for limb in limbs {
        (*limb, carry) = (!*limb).overflowing_add(u64::from(carry));
    }
}

/// Converts a JSON number that has an integer value, such as `100`, `100.0` or `1e2`.
#[inline]
pub(super) fn to_long(text: &str) -> Result<i64, Misfit> {
    text.parse().or_else(|_| {
        let number = DecimalText::new(text);
        let digits = number.unscaled(0, GROUP_DIGITS)?;
        let value = digits.fold(0, |sum, digit| sum * 10 + i128::from(digit));
        i64::try_from(if number.is_negative { -value } else { value }).map_err(|_| Misfit::Range)
    })
}

/// Formats a big-endian two's-complement integer, divided by 10 to the power of `scale`, as a JSON
/// number. Returns `None` if the integer is empty or too long.
pub(super) fn format_decimal(bytes: &[u8], scale: i64) -> Option<String> {
    let is_negative = *bytes.first().filter(|_| bytes.len() <= MAX_DIGITS)? >= 0x80;
    let sign = if is_negative { u64::MAX } else { 0 };
    let limb = |bytes: &[u8]| bytes.iter().fold(sign, |sum, b| sum << 8 | u64::from(*b));
    let mut limbs: Vec<u64> = bytes.rchunks(8).map(limb).collect();
    if is_negative {
        negate(&mut limbs);
    }
    let mut digits = String::new();
    while limbs.iter().any(|limb| *limb != 0) {
        let mut rest = 0_u128;
        for limb in limbs.iter_mut().rev() {
            rest = rest << 64 | u128::from(*limb);
            *limb = (rest / u128::from(GROUP)) as u64;
            rest %= u128::from(GROUP);
        }
        digits.insert_str(0, &format!("{rest:0GROUP_DIGITS$}"));
    }
    let digits = digits.trim_start_matches('0');
    let sign = if is_negative { "-" } else { "" };
    Some(match usize::try_from(scale) {
        Ok(0) => format!("{sign}{digits:0>1}"),
        Ok(scale @ ..=MAX_DIGITS) => {
            let digits = format!("{digits:0>width$}", width = scale + 1);
            let (whole, fraction) = digits.split_at(digits.len() - scale);
            format!("{sign}{whole}.{fraction}")
        }
        _ => format!("{sign}{digits:0>1}e{}", -i128::from(scale)),
    })
}
