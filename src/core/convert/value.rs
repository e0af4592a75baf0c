//! Writes a column value as a Kafka Connect converter writes the corresponding Java value.

use super::column::{ColumnType, ScalarType, TimeEncoding};
use super::digits::{self, Decimal};
use super::format::{ConvertError, Precision, excerpt};
use super::{array, text, time};
use std::borrow::Cow;
use std::io::Write;

/// The converter whose output is reproduced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ConverterStyle {
    /// `JsonConverter`.
    Json,
    /// `SimpleHeaderConverter`. `part` is true for an element of a list, and false for a whole
    /// header value.
    Header { part: bool },
    /// Java's `toString()`.
    Java,
}

/// Returns whether the converter's output equals PostgreSQL's text output.
pub(super) fn is_unchanged(shape: ColumnType<'_>, style: ConverterStyle) -> bool {
    match shape.kind {
        _ if shape.array => false,
        ScalarType::Int16 | ScalarType::Int32 | ScalarType::Int64 => true,
        ScalarType::Text(_) | ScalarType::Enum(_) => matches!(
            style,
            ConverterStyle::Header { part: false } | ConverterStyle::Java
        ),
        _ => false,
    }
}

/// Returns the value, or `None` if Debezium replaces it with null. That applies to a non-finite
/// `numeric`, and to values that `TableSchemaBuilder` cannot convert, such as a timestamp beyond
/// 64-bit nanoseconds.
pub(super) fn representable<'a>(
    shape: ColumnType<'_>,
    precision: Precision,
    value: Option<&'a [u8]>,
) -> Option<&'a [u8]> {
    let nanoseconds = shape.kind.time_encoding(precision) == TimeEncoding::Nanoseconds;
    value.filter(|value| match shape.kind {
        _ if shape.array => true,
        ScalarType::Numeric | ScalarType::Decimal { .. } => {
            !matches!(*value, b"NaN" | b"Infinity" | b"-Infinity")
        }
        ScalarType::Timestamp(_) if nanoseconds => {
            time::timestamp(value).map_or(true, |micros| time::nanoseconds(micros).is_some())
        }
        _ => true,
    })
}

/// Appends a value or an array of them.
pub(super) fn write(
    shape: ColumnType<'_>,
    precision: Precision,
    style: ConverterStyle,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    if !shape.array {
        return write_scalar(shape.kind, precision, style, value, out);
    }
    let (part, comma) = match style {
        ConverterStyle::Java => (style, &b", "[..]),
        ConverterStyle::Header { .. } => (ConverterStyle::Header { part: true }, &b","[..]),
        ConverterStyle::Json => (style, &b","[..]),
    };
    out.push(b'[');
    let mut first = true;
    array::elements(value, |element| {
        if !std::mem::take(&mut first) {
            out.extend_from_slice(comma);
        }
        match element {
            Some(element) => write_scalar(shape.kind, precision, part, element, out)?,
            None => out.extend_from_slice(b"null"),
        }
        Ok(())
    })?;
    out.push(b']');
    Ok(())
}

fn write_scalar(
    kind: ScalarType<'_>,
    precision: Precision,
    style: ConverterStyle,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    match kind {
        ScalarType::Text(_) | ScalarType::Enum(_) => string(style, value, out),
        ScalarType::Int16 | ScalarType::Int32 | ScalarType::Int64 => out.extend_from_slice(value),
        ScalarType::Boolean | ScalarType::Bit => {
            let text: &[u8] = if matches!(value, b"t" | b"true" | b"1") {
                b"true"
            } else {
                b"false"
            };
            out.extend_from_slice(text);
        }
        ScalarType::Float32 => {
            let value = parse::<f32>(value)?;
            in_quotes(
                style == ConverterStyle::Json && !value.is_finite(),
                out,
                |out| digits::float(value, out),
            );
        }
        ScalarType::Float64 => {
            let value = parse::<f64>(value)?;
            in_quotes(
                style == ConverterStyle::Json && !value.is_finite(),
                out,
                |out| digits::double(value, out),
            );
        }
        ScalarType::Bytes => {
            let mut bytes = Vec::with_capacity(value.len() / 2);
            text::bytea(value, &mut bytes);
            return binary(style, &bytes, out);
        }
        ScalarType::Numeric => return variable_scale_decimal(style, value, out),
        ScalarType::DecimalString(_) => string(style, decimal_string(value), out),
        ScalarType::Decimal { precision, scale } => {
            return decimal(style, precision.is_none(), scale, value, out);
        }
        ScalarType::Date => date(
            kind.time_encoding(precision),
            style,
            time::date(value)?,
            out,
        ),
        ScalarType::Time(_) => {
            let micros = time::time(value)?;
            time_or_timestamp(
                kind.time_encoding(precision),
                style,
                micros,
                |out| time::iso_time(micros, None, out),
                out,
            )?;
        }
        ScalarType::Timestamp(_) => {
            let micros = time::timestamp(value)?;
            let iso = |out: &mut Vec<u8>| time::iso_timestamp(micros, None, out);
            time_or_timestamp(kind.time_encoding(precision), style, micros, iso, out)?;
        }
        ScalarType::TimeTz => {
            let micros = time::time(value)?;
            in_quotes(style.quotes(), out, |out| time::iso_time(micros, None, out));
        }
        ScalarType::TimestampTz(_) if value.ends_with(b"infinity") => string(style, value, out),
        ScalarType::TimestampTz(digits) => {
            let micros = time::timestamp(value)?;
            in_quotes(style.quotes(), out, |out| {
                time::iso_timestamp(micros, Some(digits), out)
            });
        }
        ScalarType::Interval => digits::integer(time::interval(value)?, out),
        ScalarType::Bits(_) if style == ConverterStyle::Java => {
            return Err(unsupported_by_string_converter("a bit string"));
        }
        ScalarType::Bits(_) => {
            in_quotes(style.quotes(), out, |out| text::base64(&bits(value), out))
        }
    }
    Ok(())
}

/// Appends a value as JSON that is as close as possible to PostgreSQL's text output. JSON and
/// numbers are unchanged, booleans become `true` or `false`, and other types become strings.
pub(super) fn as_json(shape: ColumnType<'_>, value: Option<&[u8]>, out: &mut Vec<u8>) {
    const JSON: ScalarType<'_> = ScalarType::Text(Some("io.debezium.data.Json"));
    let Some(value) = value else {
        return out.extend_from_slice(b"null");
    };
    let is_number = || value.last().is_some_and(u8::is_ascii_digit);
    match shape.kind {
        _ if shape.array => text::json_string(value, out),
        JSON => out.extend_from_slice(value),
        ScalarType::Int16 | ScalarType::Int32 | ScalarType::Int64 => out.extend_from_slice(value),
        ScalarType::Float32
        | ScalarType::Float64
        | ScalarType::Numeric
        | ScalarType::DecimalString(_)
        | ScalarType::Decimal {
            precision: Some(_), ..
        } if is_number() => {
            out.extend_from_slice(value);
        }
        ScalarType::Boolean => {
            let is_true = matches!(value, b"t" | b"true");
            out.extend_from_slice(if is_true { b"true" } else { b"false" })
        }
        ScalarType::Bytes => {
            let mut bytes = Vec::with_capacity(value.len() / 2);
            text::bytea(value, &mut bytes);
            in_quotes(true, out, |out| text::base64(&bytes, out));
        }
        _ => text::json_string(value, out),
    }
}

impl ConverterStyle {
    /// Returns whether strings are quoted in this style.
    fn quotes(self) -> bool {
        matches!(
            self,
            ConverterStyle::Json | ConverterStyle::Header { part: true }
        )
    }
}

/// Calls `write`, and surrounds its output with quotes if `quotes` is true. The output must not
/// need escaping.
fn in_quotes(quotes: bool, out: &mut Vec<u8>, write: impl FnOnce(&mut Vec<u8>)) {
    let quote: &[u8] = if quotes { b"\"" } else { b"" };
    out.extend_from_slice(quote);
    write(out);
    out.extend_from_slice(quote);
}

pub(super) fn string(style: ConverterStyle, value: &[u8], out: &mut Vec<u8>) {
    match style {
        ConverterStyle::Json => text::json_string(value, out),
        ConverterStyle::Header { part: true } => text::quoted(value, out),
        ConverterStyle::Header { part: false } | ConverterStyle::Java => {
            out.extend_from_slice(value)
        }
    }
}

fn binary(style: ConverterStyle, bytes: &[u8], out: &mut Vec<u8>) -> Result<(), ConvertError> {
    if style == ConverterStyle::Java {
        let _ = write!(
            out,
            "java.nio.HeapByteBuffer[pos=0 lim={0} cap={0}]",
            bytes.len()
        );
    } else {
        in_quotes(style.quotes(), out, |out| text::base64(bytes, out));
    }
    Ok(())
}

pub(super) fn parse<T: std::str::FromStr>(value: &[u8]) -> Result<T, ConvertError> {
    let number = std::str::from_utf8(value)
        .ok()
        .and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        ConvertError::new(format!(
            "does not contain a valid number: {}",
            excerpt(value)
        ))
    })
}

fn unsupported_by_string_converter(what: &str) -> ConvertError {
    ConvertError::new(format!(
        "is {what}, for which Kafka Connect's StringConverter writes only a memory address"
    ))
}

/// Returns a `numeric` as a string. Non-finite values get the names from Debezium's
/// `SpecialValueDecimal`.
fn decimal_string(value: &[u8]) -> &[u8] {
    match value {
        b"NaN" => b"NAN",
        b"Infinity" => b"POSITIVE_INFINITY",
        b"-Infinity" => b"NEGATIVE_INFINITY",
        number => number,
    }
}

/// Appends a `numeric` without a declared scale as Debezium's `VariableScaleDecimal`.
fn variable_scale_decimal(
    style: ConverterStyle,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    if style == ConverterStyle::Java {
        return Err(unsupported_by_string_converter("a numeric without a scale"));
    }
    let Some(number) = Decimal::parse(value).map(Decimal::stripped) else {
        out.extend_from_slice(b"null");
        return Ok(());
    };
    let _ = write!(out, r#"{{"scale":{},"value":""#, number.scale());
    number.base64(out);
    out.extend_from_slice(b"\"}");
    Ok(())
}

fn decimal(
    style: ConverterStyle,
    money: bool,
    scale: u32,
    value: &[u8],
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    let text: Cow<'_, [u8]> = if money {
        // The server formats money according to lc_monetary, as in `-$1,234.50`.
        value
            .iter()
            .copied()
            .filter(|byte| byte.is_ascii_digit() || matches!(byte, b'-' | b'.'))
            .collect()
    } else {
        value.into()
    };
    let Some(number) = Decimal::parse(&text) else {
        out.extend_from_slice(b"null");
        return Ok(());
    };
    if number.scale() != scale as usize {
        return Err(ConvertError::new(format!(
            "does not contain a number with scale {scale}: {}",
            excerpt(value)
        )));
    }
    match style {
        ConverterStyle::Json => in_quotes(true, out, |out| number.base64(out)),
        _ => number.print(out),
    }
    Ok(())
}

fn date(measure: TimeEncoding, style: ConverterStyle, days: i64, out: &mut Vec<u8>) {
    match (measure, style) {
        (TimeEncoding::Iso, _) => in_quotes(style.quotes(), out, |out| {
            time::iso_date(days, out);
            out.push(b'Z');
        }),
        (TimeEncoding::Java, ConverterStyle::Header { .. }) => {
            time::connect_date(days.saturating_mul(86_400_000), out)
        }
        (TimeEncoding::Java, ConverterStyle::Java) => {
            time::java_date(days.saturating_mul(86_400_000), out)
        }
        _ => digits::integer(days, out),
    }
}

fn time_or_timestamp(
    measure: TimeEncoding,
    style: ConverterStyle,
    micros: i64,
    iso: impl FnOnce(&mut Vec<u8>),
    out: &mut Vec<u8>,
) -> Result<(), ConvertError> {
    let milliseconds = micros.div_euclid(1000);
    match (measure, style) {
        (TimeEncoding::Iso, _) => in_quotes(style.quotes(), out, iso),
        (TimeEncoding::Java, ConverterStyle::Header { .. }) => {
            time::connect_date(milliseconds, out)
        }
        (TimeEncoding::Java, ConverterStyle::Java) => time::java_date(milliseconds, out),
        (TimeEncoding::Milliseconds | TimeEncoding::Java, _) => digits::integer(milliseconds, out),
        (TimeEncoding::Microseconds, _) => digits::integer(micros, out),
        (TimeEncoding::Nanoseconds, _) => {
            let overflow = || {
                ConvertError::new("contains a timestamp that does not fit in 64-bit nanoseconds")
            };
            digits::integer(time::nanoseconds(micros).ok_or_else(overflow)?, out);
        }
    }
    Ok(())
}

/// Converts a bit string to bytes as Debezium does: the last bit is the lowest bit of the first
/// byte, and trailing zero bytes are dropped.
fn bits(value: &[u8]) -> Vec<u8> {
    let byte = |bits: &[u8]| {
        bits.iter()
            .fold(0, |byte, bit| byte << 1 | u8::from(*bit == b'1'))
    };
    let mut bytes: Vec<u8> = value.rchunks(8).map(byte).collect();
    while bytes.last() == Some(&0) {
        bytes.pop();
    }
    bytes
}
