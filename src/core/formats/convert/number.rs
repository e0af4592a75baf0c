//! Formats numbers as Java does.

use std::fmt::{Debug, UpperExp};
use std::io::Write;
use std::str::FromStr;

use num_bigint::BigInt;

use super::format::{ConvertError, Result};
use super::text::base64;
use crate::core::formats::bytes::{self, count_digits, split_at_any};

pub(super) fn parse<T: FromStr>(text: &[u8]) -> Result<T> {
    bytes::parse(text).ok_or_else(|| ConvertError::invalid("a valid number"))
}

/// Parses a number, and appends it like `Double.toString()` or `Float.toString()` in Java 19 and
/// later, which write the shortest digits that identify the value. Older versions sometimes write one
/// more digit. In JSON, the values that are not finite are strings.
pub(super) fn write_float<T>(text: &[u8], is_json: bool, out: &mut Vec<u8>) -> Result
where
    T: FromStr + Into<f64> + Debug + UpperExp + Copy,
{
    let value: T = parse(text)?;
    let quote = if is_json { "\"" } else { "" };
    let _ = match value.into() {
        f64::INFINITY => write!(out, "{quote}Infinity{quote}"),
        f64::NEG_INFINITY => write!(out, "{quote}-Infinity{quote}"),
        wide if wide.is_nan() => write!(out, "{quote}NaN{quote}"),
        wide if wide == 0.0 || (1e-3..1e7).contains(&wide.abs()) => write!(out, "{value:?}"),
        _ if format!("{value:E}").contains('.') => write!(out, "{value:E}"),
        // Java writes at least two significant digits, and picks the closest such value, as in
        // 4.9E-324.
        _ => write!(out, "{value:.1E}"),
    };
    Ok(())
}

/// A decimal number, split into its sign and the digits before and after the decimal point.
pub(super) struct Decimal<'a> {
    sign: &'a [u8],
    whole: &'a [u8],
    pub fraction: &'a [u8],
}

impl<'a> Decimal<'a> {
    /// Parses a number in plain notation. Returns `None` for `NaN`, `Infinity` and invalid input.
    pub(super) fn parse(text: &'a [u8]) -> Option<Self> {
        let (sign, digits) = text.split_at(text.starts_with(b"-").into());
        let (whole, fraction) = split_at_any(digits, b".");
        let fraction = fraction.get(1..).unwrap_or_default();
        let is_plain = [whole, fraction]
            .iter()
            .all(|digits| count_digits(digits) == digits.len());
        (is_plain && !whole.is_empty()).then_some(Decimal {
            sign,
            whole,
            fraction,
        })
    }

    /// Appends the number like `BigDecimal.toString()`: in plain notation, unless more than five
    /// zeros would follow the decimal point.
    pub(super) fn write(&self, out: &mut Vec<u8>) {
        let mut digits = self
            .whole
            .iter()
            .chain(self.fraction)
            .skip_while(|digit| **digit == b'0');
        let count = digits.clone().count();
        let exponent = count.max(1) as i64 - 1 - self.fraction.len() as i64;
        if count > 0 {
            out.extend(self.sign);
        }
        if exponent >= -6 {
            out.extend(self.whole);
            out.extend(self.fraction.first().and(Some(b'.')));
            return out.extend(self.fraction);
        }
        out.push(*digits.next().unwrap_or(&b'0'));
        out.extend((count > 1).then_some(b'.'));
        out.extend(digits);
        let _ = write!(out, "E{exponent}");
    }

    /// Returns the base64 encoding of the unscaled value's `BigInteger.toByteArray()`.
    pub(super) fn base64(&self) -> String {
        let unscaled = BigInt::parse_bytes(&[self.sign, self.whole, self.fraction].concat(), 10);
        base64(
            &unscaled
                .expect("the digits are decimal")
                .to_signed_bytes_be(),
        )
    }
}
