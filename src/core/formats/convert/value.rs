//! Writes a column value as a Kafka Connect converter writes the corresponding Java value.

use std::borrow::Cow;
use std::io::Write;

use super::column::{ColumnType, ScalarType, TimeEncoding};
use super::format::{ConvertError, Precision, Result};
use super::number::{self, Decimal};
use super::{text, time};
use crate::core::formats::bytes::split_at_any;
use crate::core::formats::json::Escapes::Jackson;

/// The converter whose output is reproduced.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Style {
    /// `JsonConverter`.
    Json,
    /// `SimpleHeaderConverter`, for a whole header value.
    Header,
    /// `SimpleHeaderConverter`, for an element of a list.
    HeaderElement,
    /// Java's `toString()`.
    Java,
}

impl Style {
    /// Returns whether the converter's output equals PostgreSQL's text output.
    pub(super) fn keeps(self, shape: ColumnType<'_>) -> bool {
        match shape.kind {
            _ if shape.array => false,
            ScalarType::Int(_) => true,
            ScalarType::Text(_) | ScalarType::Enum(_) => !self.quotes_strings(),
            _ => false,
        }
    }

    fn quotes_strings(self) -> bool {
        matches!(self, Style::Json | Style::HeaderElement)
    }
}

/// Returns whether Debezium replaces the value with null. That applies to a non-finite `numeric`,
/// and to values that `TableSchemaBuilder` cannot convert, such as a timestamp beyond 64-bit
/// nanoseconds.
pub(super) fn becomes_null(shape: ColumnType<'_>, precision: Precision, value: &[u8]) -> bool {
    match shape.kind {
        _ if shape.array => false,
        ScalarType::Numeric | ScalarType::Decimal(..) => {
            matches!(value, b"NaN" | b"Infinity" | b"-Infinity")
        }
        ScalarType::Timestamp(_) if precision == Precision::Nanoseconds => {
            time::timestamp(value).map(time::nanoseconds) == Ok(None)
        }
        _ => false,
    }
}

/// Appends a value or an array of them.
pub(super) fn write(
    shape: ColumnType<'_>,
    precision: Precision,
    style: Style,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result {
    let mut writer = ValueWriter {
        kind: shape.kind,
        encoding: shape.kind.time_encoding(precision),
        style,
        out,
    };
    if !shape.array {
        return writer.scalar(value);
    }
    if style == Style::Header {
        writer.style = Style::HeaderElement;
    }
    writer.out.push(b'[');
    let mut separator: &[u8] = b"";
    text::elements(value, |element| {
        writer.out.extend(separator);
        separator = if style == Style::Java { b", " } else { b"," };
        match element {
            Some(element) => writer.scalar(element),
            None => writer.literal("null"),
        }
    })?;
    writer.literal("]")
}

/// Appends a value as JSON that is as close as possible to PostgreSQL's text output. JSON and
/// numbers are unchanged, booleans become `true` or `false`, and other types become strings.
pub(super) fn write_as_printed(shape: ColumnType<'_>, value: &[u8], out: &mut Vec<u8>) -> Result {
    use ScalarType::{
        Boolean, Bytes, Decimal, DecimalString, Float32, Float64, Int, Numeric, Text,
    };
    match shape.kind {
        _ if shape.array => Jackson.quote(value, out),
        Text(Some("Json")) | Int(_) => out.extend(value),
        Float32 | Float64 | Numeric | DecimalString(_) | Decimal(Some(_), _)
            if value.last().is_some_and(u8::is_ascii_digit) =>
        {
            out.extend(value)
        }
        Boolean | Bytes => write(shape, Precision::default(), Style::Json, value, out)?,
        _ => Jackson.quote(value, out),
    }
    Ok(())
}

struct ValueWriter<'a> {
    kind: ScalarType<'a>,
    encoding: TimeEncoding,
    style: Style,
    out: &'a mut Vec<u8>,
}

impl ValueWriter<'_> {
    fn scalar(&mut self, value: &[u8]) -> Result {
        let (is_json, is_java) = (self.style == Style::Json, self.style == Style::Java);
        match self.kind {
            ScalarType::Text(_) | ScalarType::Enum(_) => self.string(value),
            ScalarType::Int(_) => {
                self.out.extend(value);
                Ok(())
            }
            ScalarType::Boolean | ScalarType::Bit => {
                self.literal(matches!(value, b"t" | b"true" | b"1"))
            }
            ScalarType::Float32 => number::write_float::<f32>(value, is_json, self.out),
            ScalarType::Float64 => number::write_float::<f64>(value, is_json, self.out),
            ScalarType::Bytes => {
                let mut bytes = Vec::with_capacity(value.len() / 2);
                text::bytea(value, &mut bytes);
                if is_java {
                    return self.literal(format_args!(
                        "java.nio.HeapByteBuffer[pos=0 lim={0} cap={0}]",
                        bytes.len()
                    ));
                }
                self.quoted(|out| out.extend(text::base64(&bytes).as_bytes()))
            }
            ScalarType::Numeric if is_java => only_an_address("a numeric without a scale"),
            ScalarType::Numeric => self.variable_scale_decimal(value),
            // Non-finite values get the names from Debezium's `SpecialValueDecimal`.
            ScalarType::DecimalString(_) => self.string(match value {
                b"NaN" => b"NAN",
                b"Infinity" => b"POSITIVE_INFINITY",
                b"-Infinity" => b"NEGATIVE_INFINITY",
                number => number,
            }),
            ScalarType::Decimal(precision, scale) => {
                self.decimal(precision.is_none(), scale, value)
            }
            ScalarType::Date => self.date(time::date(value)?),
            ScalarType::Time(_) => self.time(time::time(value)?, time::iso_time),
            ScalarType::Timestamp(_) => self.time(time::timestamp(value)?, time::iso_timestamp),
            ScalarType::TimeTz => {
                let micros = time::time(value)?;
                self.quoted(|out| time::iso_time(micros, None, out))
            }
            ScalarType::TimestampTz(_) if value.ends_with(b"infinity") => self.string(value),
            ScalarType::TimestampTz(digits) => {
                let micros = time::timestamp(value)?;
                self.quoted(|out| time::iso_timestamp(micros, Some(digits), out))
            }
            ScalarType::Interval => {
                let invalid = || ConvertError::invalid("an interval in IntervalStyle postgres");
                self.literal(time::interval(value).ok_or_else(invalid)?)
            }
            ScalarType::Bits(_) if is_java => only_an_address("a bit string"),
            ScalarType::Bits(_) => self.string(text::base64(&bits(value)).as_bytes()),
        }
    }

    fn literal(&mut self, value: impl std::fmt::Display) -> Result {
        let _ = write!(self.out, "{value}"); // writing to a Vec cannot fail
        Ok(())
    }

    /// Calls `write`, and surrounds its output with quotes if strings have them in this style.
    fn quoted(&mut self, write: impl FnOnce(&mut Vec<u8>)) -> Result {
        let quote = self.style.quotes_strings().then_some(b'"');
        self.out.extend(quote);
        write(self.out);
        self.out.extend(quote);
        Ok(())
    }

    fn string(&mut self, value: &[u8]) -> Result {
        match self.style {
            Style::Json => Jackson.quote(value, self.out),
            // Kafka Connect's `Values` escapes only quotes and backslashes.
            Style::HeaderElement => self.quoted(|out| {
                for byte in value {
                    out.extend(b"\"\\".contains(byte).then_some(b'\\'));
                    out.push(*byte);
                }
            })?,
            Style::Header | Style::Java => self.out.extend(value),
        }
        Ok(())
    }

    /// Appends a `numeric` without a declared scale as Debezium's `VariableScaleDecimal`.
    fn variable_scale_decimal(&mut self, value: &[u8]) -> Result {
        let Some(mut number) = Decimal::parse(value) else {
            return self.literal("null");
        };
        while let [digits @ .., b'0'] = number.fraction {
            number.fraction = digits;
        }
        self.literal(format_args!(
            r#"{{"scale":{},"value":"{}"}}"#,
            number.fraction.len(),
            number.base64()
        ))
    }

    fn decimal(&mut self, is_money: bool, scale: u32, value: &[u8]) -> Result {
        let mut text = Cow::Borrowed(value);
        if is_money {
            // The server formats money according to lc_monetary, as in `-$1,234.50`.
            text.to_mut()
                .retain(|byte| byte.is_ascii_digit() || b"-.".contains(byte));
        }
        match Decimal::parse(&text) {
            None => self.literal("null"),
            Some(number) if number.fraction.len() != scale as usize => Err(ConvertError::invalid(
                &format!("a number with scale {scale}"),
            )),
            Some(number) if self.style == Style::Json => self.string(number.base64().as_bytes()),
            Some(number) => {
                number.write(self.out);
                Ok(())
            }
        }
    }

    fn date(&mut self, days: i64) -> Result {
        match self.encoding {
            TimeEncoding::Iso => self.quoted(|out| {
                time::iso_date(days, out);
                out.push(b'Z');
            }),
            TimeEncoding::Java if self.style != Style::Json => {
                self.java_date(days.saturating_mul(time::MILLIS_PER_DAY))
            }
            _ => self.literal(days),
        }
    }

    /// Appends a time or a timestamp, which `iso` formats as a string.
    fn time(&mut self, micros: i64, iso: fn(i64, Option<u32>, &mut Vec<u8>)) -> Result {
        let overflow =
            || ConvertError::new("contains a timestamp that does not fit in 64-bit nanoseconds");
        match self.encoding {
            TimeEncoding::Iso => self.quoted(|out| iso(micros, None, out)),
            TimeEncoding::Java if self.style != Style::Json => {
                self.java_date(micros.div_euclid(1000))
            }
            TimeEncoding::Java | TimeEncoding::Milliseconds => {
                self.literal(micros.div_euclid(1000))
            }
            TimeEncoding::Microseconds => self.literal(micros),
            TimeEncoding::Nanoseconds => {
                self.literal(time::nanoseconds(micros).ok_or_else(overflow)?)
            }
        }
    }

    fn java_date(&mut self, milliseconds: i64) -> Result {
        match self.style {
            Style::Java => time::java_date(milliseconds, self.out),
            _ => time::connect_date(milliseconds, self.out),
        }
        Ok(())
    }
}

fn only_an_address(what: &str) -> Result {
    Err(ConvertError::new(format!(
        "is {what}, for which Kafka Connect's StringConverter writes only a memory address"
    )))
}

/// Converts a bit string to bytes as Debezium does: the last bit is the lowest bit of the first
/// byte, and trailing zero bytes are dropped.
fn bits(value: &[u8]) -> Vec<u8> {
    let significant = split_at_any(value, b"1").1;
    let byte = |bits: &[u8]| {
        bits.iter()
            .fold(0, |byte, bit| byte << 1 | u8::from(*bit == b'1'))
    };
    significant.rchunks(8).map(byte).collect()
}
