//! Formats numbers as Java does.

use super::text;
use num_bigint::{BigInt, Sign};
use std::io::Write;

/// Appends an integer in decimal, like `Integer.toString()`.
pub(super) fn integer(value: i64, out: &mut Vec<u8>) {
    let _ = write!(out, "{value}"); // writing to a Vec cannot fail
}

/// Appends a number like `Double.toString()` in Java 19 and later, which writes the shortest digits
/// that identify the value. Older versions sometimes write one more digit: `2.0E-3` for `0.002`.
pub(super) fn double(value: f64, out: &mut Vec<u8>) {
    floating(
        value,
        |value, digits| {
            if digits {
                format!("{value:.1e}")
            } else {
                format!("{value:e}")
            }
        },
        out,
    );
}

/// Appends a number like `Float.toString()`.
pub(super) fn float(value: f32, out: &mut Vec<u8>) {
    let text = |_, digits| {
        if digits {
            format!("{value:.1e}")
        } else {
            format!("{value:e}")
        }
    };
    floating(f64::from(value), text, out);
}

fn floating(value: f64, text: impl Fn(f64, bool) -> String, out: &mut Vec<u8>) {
    if !value.is_finite() || value == 0.0 {
        let text = match value {
            f64::INFINITY => "Infinity",
            f64::NEG_INFINITY => "-Infinity",
            _ if value.is_nan() => "NaN",
            _ if value.is_sign_negative() => "-0.0",
            _ => "0.0",
        };
        return out.extend_from_slice(text.as_bytes());
    }
    let mut shortest = text(value, false);
    // Java writes at least two significant digits, and picks the closest such value, as in
    // 4.9E-324.
    if !shortest.contains('.') {
        shortest = text(value, true);
    }
    let (mantissa, exponent) = shortest.split_once('e').unwrap_or((&shortest, "0"));
    let exponent: i32 = exponent.parse().unwrap_or(0);
    let mantissa = mantissa
        .strip_prefix('-')
        .inspect(|_| out.push(b'-'))
        .unwrap_or(mantissa);
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    if !(-3..7).contains(&exponent) {
        let _ = write!(out, "{whole}.{fraction}E{exponent}");
        return;
    }
    let digits = [whole, if fraction == "0" { "" } else { fraction }].concat();
    if exponent < 0 {
        let _ = write!(
            out,
            "0.{:0>1$}",
            digits,
            digits.len() + exponent.unsigned_abs() as usize - 1
        );
        return;
    }
    let point = exponent as usize + 1;
    let (whole, fraction) = digits.split_at(point.min(digits.len()));
    let _ = write!(
        out,
        "{whole:0<point$}.{}",
        if fraction.is_empty() { "0" } else { fraction }
    );
}

/// A decimal number, split into its sign and the digits before and after the decimal point.
pub(super) struct Decimal<'a> {
    negative: bool,
    whole: &'a [u8],
    fraction: &'a [u8],
}

impl<'a> Decimal<'a> {
    /// Parses a number in plain notation. Returns `None` for `NaN`, `Infinity` and invalid input.
    pub(super) fn parse(text: &'a [u8]) -> Option<Self> {
        let (negative, digits) = match text {
            [b'-', digits @ ..] => (true, digits),
            digits => (false, digits),
        };
        let point = digits.iter().position(|&byte| byte == b'.');
        let (whole, fraction) =
            point.map_or((digits, &[][..]), |at| (&digits[..at], &digits[at + 1..]));
        let plain = |digits: &[u8]| digits.iter().all(u8::is_ascii_digit);
        (!whole.is_empty() && plain(whole) && plain(fraction)).then_some(Decimal {
            negative,
            whole,
            fraction,
        })
    }

    pub(super) fn scale(&self) -> usize {
        self.fraction.len()
    }

    /// Returns the number without trailing zeros in its fraction.
    pub(super) fn stripped(self) -> Self {
        let zeros = self
            .fraction
            .iter()
            .rev()
            .take_while(|&&digit| digit == b'0')
            .count();
        Decimal {
            fraction: &self.fraction[..self.fraction.len() - zeros],
            ..self
        }
    }

    /// Appends the number like `BigDecimal.toString()`: in plain notation, unless more than five
    /// zeros would follow the decimal point.
    pub(super) fn print(&self, out: &mut Vec<u8>) {
        let mut digits = self
            .whole
            .iter()
            .chain(self.fraction)
            .skip_while(|&&digit| digit == b'0')
            .peekable();
        let count = digits.clone().count().max(1);
        let exponent = count as i64 - 1 - self.fraction.len() as i64;
        if self.negative && digits.peek().is_some() {
            out.push(b'-');
        }
        if self.fraction.is_empty() || exponent >= -6 {
            out.extend_from_slice(self.whole);
            if !self.fraction.is_empty() {
                out.push(b'.');
                out.extend_from_slice(self.fraction);
            }
            return;
        }
        out.push(digits.next().copied().unwrap_or(b'0'));
        if count > 1 {
            out.push(b'.');
            out.extend(digits);
        }
        let _ = write!(out, "E{exponent}");
    }

    /// Appends the Base64 encoding of the unscaled value's `BigInteger.toByteArray()`.
    pub(super) fn base64(&self, out: &mut Vec<u8>) {
        let sign = if self.negative {
            Sign::Minus
        } else {
            Sign::Plus
        };
        let digits = self.whole.iter().chain(self.fraction);
        let digits = Vec::from_iter(digits.map(|digit| digit - b'0'));
        let unscaled = BigInt::from_radix_be(sign, &digits, 10).expect("the digits are decimal");
        text::base64(&unscaled.to_signed_bytes_be(), out);
    }
}
